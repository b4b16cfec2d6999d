//! TLS configuration of the API's listener.

use std::net::IpAddr;
use std::sync::Arc;

use arc_swap::ArcSwap;
use kontiki_api::cache::{Cache, budgets};
use kontiki_base::config::ConfigError;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ClientHello, ResolvesServerCert, StoresServerSessions};
use rustls::sign::CertifiedKey;
use rustls::{ServerConfig, SupportedCipherSuite, version};

use super::sni::Sni;
use crate::config::TlsVersion;

pub use kontiki_outgoing::tls_files::read_pair;
pub use kontiki_pki::tls::certified_key;

/// The serving certificates, which can be replaced while the server runs.
#[derive(Debug)]
pub struct Certificate {
    default: ArcSwap<CertifiedKey>,
    sni: ArcSwap<Sni>,
}

impl Certificate {
    pub fn new(key: CertifiedKey) -> Arc<Certificate> {
        Certificate::with_sni(key, Sni::default())
    }

    pub fn with_sni(default: CertifiedKey, sni: Sni) -> Arc<Certificate> {
        Arc::new(Certificate { default: ArcSwap::from_pointee(default), sni: ArcSwap::from_pointee(sni) })
    }

    /// Replaces the default certificate. Returns whether it has changed.
    pub fn replace(&self, key: CertifiedKey) -> bool {
        let has_changed = self.default.load().cert != key.cert;
        if has_changed {
            self.default.store(Arc::new(key));
        }
        has_changed
    }

    pub fn reload_sni(&self) {
        self.sni.store(Arc::new(self.sni.load().reloaded()));
    }

    /// The configuration for a connection to the `local` address. It differs if that address has a certificate.
    pub fn config_at(self: &Arc<Self>, local: Option<IpAddr>, config: Arc<ServerConfig>) -> Arc<ServerConfig> {
        let sni = self.sni.load();
        let Some(unnamed) = local.filter(|_| !sni.is_empty()).and_then(|local| sni.for_address(local)) else {
            return config;
        };
        let mut config = ServerConfig::clone(&config);
        config.cert_resolver = Arc::new(AtAddress { unnamed, named: self.clone() });
        Arc::new(config)
    }
}

impl ResolvesServerCert for Certificate {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let default = self.default.load_full();
        let sni = self.sni.load();
        let name = hello.server_name().filter(|_| !sni.is_empty());
        name.and_then(|name| sni.for_name(name, &default)).or(Some(default))
    }
}

/// The certificates at an IP address that has one of its own. Clients that ask for an address send no server name.
#[derive(Debug)]
struct AtAddress {
    unnamed: Arc<CertifiedKey>,
    named: Arc<Certificate>,
}

impl ResolvesServerCert for AtAddress {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        if hello.server_name().is_some() { self.named.resolve(hello) } else { Some(self.unnamed.clone()) }
    }
}

/// Limits the cipher suites of TLS 1.2 to `suites`. Empty: all.
fn provider_with(suites: &[String]) -> CryptoProvider {
    let mut provider = aws_lc_rs::default_provider();
    provider.cipher_suites.retain(|suite| {
        suites.is_empty() || suite.tls13().is_some() || suites.iter().any(|name| has_name(suite, name))
    });
    provider
}

/// The name in the registry of IANA, which Go uses. rustls has a prefix of its own for TLS 1.3.
fn standard_name(suite: &SupportedCipherSuite) -> String {
    format!("{:?}", suite.suite()).replace("TLS13_", "TLS_")
}

fn has_name(suite: &SupportedCipherSuite, name: &str) -> bool {
    let standard = standard_name(suite);
    // Go has two names for the ChaCha20 suites. Earlier releases took the names of rustls.
    standard == name.replace("TLS13_", "TLS_") || standard.strip_suffix("_SHA256") == Some(name)
}

/// Validates the value of `--tls-cipher-suites`. Insecure suites that kube-apiserver knows are accepted, but not used.
pub fn cipher_suites(names: Vec<String>) -> Result<Vec<String>, ConfigError> {
    let names: Vec<String> = names.into_iter().filter(|name| !name.is_empty()).collect();
    let strong = aws_lc_rs::default_provider().cipher_suites;
    let known =
        |name: &String| INSECURE_SUITES.contains(&name.as_str()) || strong.iter().any(|suite| has_name(suite, name));
    match names.iter().find(|name| !known(name)) {
        None => Ok(names),
        Some(name) => Err(ConfigError {
            flag: "--tls-cipher-suites",
            problem: format!("unknown cipher suite {name}"),
            fix: format!("choose from {}", strong.iter().map(standard_name).collect::<Vec<_>>().join(", ")),
        }),
    }
}

/// Insecure cipher suites that kube-apiserver supports and Kontiki never uses.
const INSECURE_SUITES: &[&str] = &[
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_RSA_WITH_RC4_128_SHA",
];

pub fn server_config(
    minimum: TlsVersion,
    suites: &[String],
    certificate: Arc<Certificate>,
    clients: Arc<dyn ClientCertVerifier>,
) -> Result<ServerConfig, rustls::Error> {
    let versions: &[&rustls::SupportedProtocolVersion] = match minimum {
        TlsVersion::Tls12 => &[&version::TLS13, &version::TLS12],
        TlsVersion::Tls13 => &[&version::TLS13],
    };
    for name in suites.iter().filter(|name| INSECURE_SUITES.contains(&name.as_str())) {
        tracing::warn!("--tls-cipher-suites: {name} is rejected on purpose, because it is weak: no client can use it");
    }
    let provider = provider_with(suites);
    if versions.len() > 1 && provider.cipher_suites.iter().all(|suite| suite.tls13().is_some()) {
        tracing::warn!("--tls-cipher-suites has no secure TLS 1.2 suite, so clients need TLS 1.3");
    }
    let mut config = ServerConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(versions)?
        .with_client_cert_verifier(clients)
        .with_cert_resolver(certificate);
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    config.session_storage = Arc::new(Sessions(Cache::within(budgets::TLS_SESSIONS)));
    Ok(config)
}

/// The TLS sessions that clients can resume. Each contains the client's certificate chain, so they are limited by size.
#[derive(Debug)]
struct Sessions(Cache<Vec<u8>, Vec<u8>>);

impl StoresServerSessions for Sessions {
    fn put(&self, id: Vec<u8>, session: Vec<u8>) -> bool {
        self.0.put(id, session);
        true
    }

    fn get(&self, id: &[u8]) -> Option<Vec<u8>> {
        self.0.get(id)
    }

    fn take(&self, id: &[u8]) -> Option<Vec<u8>> {
        self.0.take(id)
    }

    fn can_cache(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suites_of_tls13_have_their_standard_names() {
        let read = |names: &str| cipher_suites(names.split(',').map(str::to_owned).collect());
        let names =
            "TLS_AES_128_GCM_SHA256,TLS_AES_256_GCM_SHA384,TLS_CHACHA20_POLY1305_SHA256,TLS13_AES_128_GCM_SHA256";
        let enabled = provider_with(&read(names).unwrap()).cipher_suites;
        assert!(enabled.len() == 3 && enabled.iter().all(|suite| suite.tls13().is_some()));
        assert!(read("TLS_AES_128_CCM_SHA256").unwrap_err().fix.contains("TLS_AES_256_GCM_SHA384"));
    }

    #[test]
    fn only_selected_cipher_suites_are_enabled() {
        let all = provider_with(&[]).cipher_suites.len();
        let named = |names: &[&str]| provider_with(&names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>());
        let some = named(&["TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384", "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305"]);
        let older = |provider: &CryptoProvider| provider.cipher_suites.iter().filter(|s| s.tls13().is_none()).count();
        assert_eq!(older(&some), 2);
        let weak = named(&["TLS_RSA_WITH_AES_128_CBC_SHA"]);
        assert_eq!((older(&weak), weak.cipher_suites.len()), (0, all - older(&provider_with(&[]))));
    }
}
