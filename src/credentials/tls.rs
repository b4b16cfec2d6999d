//! TLS for clients: which certificates of servers are accepted.

use std::ops::RangeInclusive;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WantsClientCert, WebPkiServerVerifier, verify_server_name};
use rustls::crypto::{CryptoProvider, aws_lc_rs, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, ConfigBuilder, DigitallySignedStruct, SignatureScheme};
use x509_parser::prelude::{FromDer, X509Certificate};

use super::issuers::{Issuers, validity};
use super::pki::Pair;

/// How a server's certificate is verified.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Trust {
    /// Against these certificate authorities (PEM).
    Bundle(String),
    /// Against the certificate authorities that the operating system trusts.
    System,
    /// Not at all: `insecureSkipTLSVerify`.
    Anybody,
}

/// The message of client-go for a CA bundle without certificates.
pub const UNREADABLE_BUNDLE: &str = "unable to load root certificates: unable to parse bytes as PEM block";

/// Returns the TLS configuration of a client that verifies servers by `trust` and shows the certificate `identity`.
pub fn client_config(trust: &Trust, identity: Option<&Pair>) -> Result<ClientConfig, String> {
    let trusted = match trust {
        Trust::Anybody => None,
        Trust::System => Some(rustls_native_certs::load_native_certs().certs),
        Trust::Bundle(pem) => {
            let trusted: Vec<_> = CertificateDer::pem_slice_iter(pem.as_bytes()).flatten().collect();
            if trusted.is_empty() {
                return Err(UNREADABLE_BUNDLE.into());
            }
            Some(trusted)
        }
    };
    let builder = trusting(trusted).map_err(|error| error.to_string())?;
    let Some(pair) = identity else { return Ok(builder.with_no_client_auth()) };
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pair.certificate.as_bytes()).collect();
    let key = PrivateKeyDer::from_pem_slice(pair.key.as_bytes()).map_err(|error| error.to_string())?;
    builder.with_client_auth_cert(chain.map_err(|error| error.to_string())?, key).map_err(|error| error.to_string())
}

/// Begins the configuration of a client that trusts these certificates. With `None`, it accepts any server.
pub fn trusting(
    trusted: Option<Vec<CertificateDer<'static>>>,
) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, rustls::Error> {
    let provider = Arc::new(aws_lc_rs::default_provider());
    let builder = ClientConfig::builder_with_provider(provider.clone()).with_safe_default_protocol_versions()?;
    let verifier: Arc<dyn ServerCertVerifier> = match trusted {
        Some(trusted) => Arc::new(Verifier::new(trusted, provider)),
        None => Arc::new(AnyServer(provider)),
    };
    Ok(builder.dangerous().with_custom_certificate_verifier(verifier))
}

/// Verifies certificates like Go. A trusted certificate needs no issuer, even if it is marked as a certificate
/// authority: operators create such certificates for their webhooks, for example with `openssl req -x509`.
#[derive(Debug)]
struct Verifier {
    issuers: Issuers,
    trusted: Vec<CertificateDer<'static>>,
    provider: Arc<CryptoProvider>,
}

impl Verifier {
    fn new(trusted: Vec<CertificateDer<'static>>, provider: Arc<CryptoProvider>) -> Verifier {
        Verifier { issuers: Issuers::among(&trusted), trusted, provider }
    }

    fn verify(
        &self,
        certificate: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let parsed = X509Certificate::from_der(certificate).ok().map(|(_, parsed)| parsed);
        let is_trusted = self.trusted.contains(certificate);
        // webpki refuses certificates of CAs. Go accepts them, and operators create them for their webhooks.
        if let Some(parsed) = parsed.filter(|parsed| is_trusted || parsed.is_ca()) {
            if !is_trusted && !self.issuers.have_signed(&parsed, now) {
                return Err(CertificateError::UnknownIssuer.into());
            }
            let uses = parsed.extended_key_usage().map_err(|_| CertificateError::BadEncoding)?;
            if uses.is_some_and(|uses| !uses.value.any && !uses.value.server_auth) {
                return Err(CertificateError::InvalidPurpose.into());
            }
            check_dates(&validity(&parsed), now)?;
            verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
            return Ok(ServerCertVerified::assertion());
        }
        let verifier = WebPkiServerVerifier::builder_with_provider(self.issuers.roots(now), self.provider.clone());
        verifier.build().map_err(|_| CertificateError::UnknownIssuer)?.verify_server_cert(
            certificate,
            issuers,
            name,
            ocsp,
            now,
        )
    }
}

fn check_dates(validity: &RangeInclusive<UnixTime>, time: UnixTime) -> Result<(), CertificateError> {
    match (*validity.start(), *validity.end()) {
        (_, not_after) if time > not_after => Err(CertificateError::ExpiredContext { time, not_after }),
        (not_before, _) if time < not_before => Err(CertificateError::NotValidYetContext { time, not_before }),
        _ => Ok(()),
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let verified = self.verify(certificate, issuers, name, ocsp, now);
        // A CA that is not valid now is not among the roots, but it is not unknown.
        if matches!(verified, Err(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)))
            && let Ok((_, last)) = X509Certificate::from_der(issuers.last().unwrap_or(certificate))
            && let Some(validity) = self.issuers.out_of_date(&last, now)
        {
            check_dates(validity, now)?;
        }
        verified
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signed, &self.provider.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signed, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// Accepts any server, whatever its certificate. Signatures prove nothing if everybody may sign, and webpki can only
/// verify them for X.509 version 3. `openssl x509 -req` creates version 1 by default.
#[derive(Debug)]
struct AnyServer(Arc<CryptoProvider>);

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        _certificate: &CertificateDer<'_>,
        _issuers: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rustls::ServerConfig;
    use rustls::sign::{CertifiedKey, SingleCertAndKey};
    use tokio_rustls::{TlsAcceptor, TlsConnector};

    use super::*;

    #[tokio::test]
    async fn unverified_servers_may_have_unreadable_certificates() {
        let provider = Arc::new(aws_lc_rs::default_provider());
        let key = PrivateKeyDer::try_from(rcgen::KeyPair::generate().unwrap().serialize_der()).unwrap();
        let key = provider.key_provider.load_private_key(key).unwrap();
        let shown = CertifiedKey::new(vec![CertificateDer::from(vec![0x30, 0])], key);
        let server = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
        let server = server.with_no_client_auth().with_cert_resolver(Arc::new(SingleCertAndKey::from(shown)));
        let client = client_config(&Trust::Anybody, None).unwrap();
        let (near, far) = tokio::io::duplex(16 << 10);
        let connecting = TlsConnector::from(Arc::new(client)).connect("localhost".try_into().unwrap(), near);
        tokio::try_join!(connecting, TlsAcceptor::from(Arc::new(server)).accept(far)).unwrap();
    }

    #[test]
    fn trusted_ca_certificate_is_valid_for_its_names() {
        let mut parameters = rcgen::CertificateParams::new(vec!["hook.dev.svc".to_owned()]).unwrap();
        parameters.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate = parameters.self_signed(&key).unwrap().der().clone();
        let provider = Arc::new(aws_lc_rs::default_provider());
        let verifier = Verifier::new(vec![certificate.clone()], provider.clone());
        let verify = |verifier: &Verifier, name: &'static str| {
            let name = ServerName::try_from(name).unwrap();
            verifier.verify_server_cert(&certificate, &[], &name, &[], UnixTime::now()).map(drop)
        };
        assert_eq!(verify(&verifier, "hook.dev.svc"), Ok(()));
        assert!(verify(&verifier, "other.dev.svc").is_err());
        assert!(verify(&Verifier::new(Vec::new(), provider), "hook.dev.svc").is_err());
    }

    #[test]
    fn server_certificate_may_be_that_of_a_ca() {
        let authority = |name: &str| {
            let mut parameters = rcgen::CertificateParams::new(vec![name.to_owned()]).unwrap();
            parameters.distinguished_name.push(rcgen::DnType::CommonName, name);
            parameters.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
            parameters
        };
        let (root, own) = (rcgen::KeyPair::generate().unwrap(), rcgen::KeyPair::generate().unwrap());
        let trusted = authority("root").self_signed(&root).unwrap().der().clone();
        let issuer = rcgen::Issuer::from_ca_cert_der(&trusted, &root).unwrap();
        let signed = authority("hook.dev.svc").signed_by(&own, &issuer).unwrap().der().clone();
        let stranger = authority("hook.dev.svc").self_signed(&own).unwrap().der().clone();
        let verifier = Verifier::new(vec![trusted], Arc::new(aws_lc_rs::default_provider()));
        let verify = |certificate, name: &'static str| {
            let name = ServerName::try_from(name).unwrap();
            verifier.verify_server_cert(certificate, &[], &name, &[], UnixTime::now()).map(drop)
        };
        assert_eq!(verify(&signed, "hook.dev.svc"), Ok(()));
        assert!(verify(&signed, "other.dev.svc").is_err());
        assert_eq!(verify(&stranger, "hook.dev.svc"), Err(CertificateError::UnknownIssuer.into()));
    }

    #[test]
    fn issuer_must_be_a_valid_ca_for_the_name_and_the_purpose() {
        use rcgen::{CertificateParams, GeneralSubtree, IsCa, KeyPair, NameConstraints};
        const CA: IsCa = IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        // For an ordinary server certificate, and for one that belongs to a CA.
        let accepted = |change: fn(&mut CertificateParams, &mut CertificateParams)| {
            [IsCa::NoCa, CA].map(|is_ca| {
                let (mut root, mut own) =
                    (CertificateParams::default(), CertificateParams::new(["a.svc".into()]).unwrap());
                (root.is_ca, own.is_ca) = (CA, is_ca);
                change(&mut root, &mut own);
                let key = KeyPair::generate().unwrap();
                let trusted = root.self_signed(&key).unwrap().der().clone();
                let own = own.signed_by(&KeyPair::generate().unwrap(), &rcgen::Issuer::new(root, key)).unwrap();
                let verifier = Verifier::new(vec![trusted], Arc::new(aws_lc_rs::default_provider()));
                verifier.verify_server_cert(own.der(), &[], &"a.svc".try_into().unwrap(), &[], UnixTime::now()).is_ok()
            })
        };
        assert_eq!(accepted(|_, _| ()), [true; 2]);
        assert_eq!(accepted(|root, _| root.is_ca = IsCa::ExplicitNoCa), [false; 2]);
        assert_eq!(accepted(|root, _| root.not_after = rcgen::date_time_ymd(2020, 1, 1)), [false; 2]);
        assert_eq!(
            accepted(|_, own| own.extended_key_usages.push(rcgen::ExtendedKeyUsagePurpose::ClientAuth)),
            [false; 2]
        );
        let constrained = accepted(|root, _| {
            let permitted_subtrees = vec![GeneralSubtree::DnsName("b.svc".into())];
            root.name_constraints = Some(NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() });
        });
        assert_eq!(constrained, [false; 2]);
    }
}
