//! Authentication: finds the user of a request. As in kube-apiserver, the headers of a front proxy are checked first,
//! then the client certificate, then bearer tokens. Requests without credentials are anonymous.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use http::HeaderMap;
use http::header::{AUTHORIZATION, CONNECTION, HeaderValue, SEC_WEBSOCKET_PROTOCOL, UPGRADE};
use kontiki_api::error::{ApiError, Result};
use kontiki_api::features::{Gate, Gates};
use kontiki_api::field::aggregate;
use kontiki_base::config::ConfigError;
use kontiki_base::records::internal::Unreadable;
use kontiki_outgoing::egress::Egress;
use kontiki_outgoing::external::Revocable;
use kontiki_pki::inventory::KeyId;
use kontiki_pki::issuers::unix;
use kontiki_pki::rotation::Slot;
use kontiki_pki::{Authority, KUBELET_CLIENT};
use kontiki_pki::{pem, text};
use kontiki_raft::{NodeId, Replica};
use kontiki_storage::{Key, View, Write};
use parking_lot::Mutex;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::certificates::{self, Authorities, Handshake};
use super::holders::{self, Connection, Event, Holders, Holding, Use};
use super::jwt::Token;
use super::jwt::configuration::Anonymous;
use super::jwt::issuers::{Configuration, Issuers};
use super::metrics::TOKENS;
use super::recent::{InUse, JOINING_REPLICA, NOTE_INTERVAL, RecentClients};
use super::relayed;
use super::revocations::{Credential, LastVerification, Proof, TokenSource};
use super::service_accounts::ServiceAccounts;
use super::stolen_tokens::{FileTimes, TokenFile};
use super::token_cache::{CachedToken, TokenCache};
use super::token_webhook::TokenWebhook;
use super::{ANONYMOUS, AUTHENTICATED, MASTERS, UNAUTHENTICATED, User, bootstrap_tokens, front_proxy, tokens};
use crate::config::{Authentication, FrontProxy};
use crate::metrics::METRICS;

/// The maximum number of certificates in a client's chain. Each may cost a signature check.
const MAX_CHAIN: usize = 8;
/// Timeout for the read barrier that confirms the refusal of a token.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(5);

/// The authentication state of a connection.
pub struct Peer {
    pub address: SocketAddr,
    /// The client's certificate, followed by intermediate certificates.
    chain: Arc<[CertificateDer<'static>]>,
    identity: ArcSwap<Identity>,
    /// The user of a connection within this process, which needs no credentials.
    in_process_user: Option<Arc<Credential>>,
}

impl Peer {
    /// Whether this process is its own client.
    pub fn is_in_process(&self) -> bool {
        self.in_process_user.is_some()
    }

    /// Whether a request with these headers has credentials, valid or not.
    pub fn has_credentials(&self, headers: &HeaderMap) -> bool {
        self.identity.load().certificate.is_some() || has_token(headers)
    }

    /// The usage record of the connection's client certificate, if there is one and `selects` accepts it. See `crate::holders`.
    #[doc(hidden)]
    pub fn holder_if(&self, selects: impl FnOnce(&Connection) -> bool) -> Option<Arc<Connection>> {
        self.identity.load().holder.as_ref().filter(|it| selects(it)).cloned()
    }
}

/// The result of checking a connection's certificate.
struct Identity {
    /// The CAs that the certificate was checked against.
    trust: Arc<Trust>,
    certificate: Option<Certificate>,
    /// The keys of the chain, if it is that of a front proxy.
    front_proxy: Option<Vec<KeyId>>,
    /// When to repeat the check: when a certificate or CA expires, or when the client is due to be recorded as recent again.
    valid_until: Option<UnixTime>,
    /// The certificate's usage record for key rotation.
    holder: Option<Arc<Connection>>,
    /// Guards that mark the certificate as in use for as long as the connection is open.
    _in_use: Vec<InUse>,
}

enum Certificate {
    /// A verified certificate, and its expiration time in Unix seconds.
    Good(Arc<Credential>, i64),
    Bad,
}

/// The trusted CAs.
pub struct Trust {
    pub clients: Authorities,
    pub front_proxies: Authorities,
}

/// The certificates of the cluster's own CAs in PEM.
#[derive(Clone, Copy)]
pub struct OwnAuthorities<'a> {
    pub clients: &'a str,
    pub front_proxies: &'a str,
}

impl Trust {
    /// Combines the cluster's own CAs with those from flags. `proxies` has the rotation history of the own front proxy CA.
    fn read(
        config: &Authentication,
        own: OwnAuthorities<'_>,
        proxies: Option<&Authority>,
    ) -> std::result::Result<Trust, ConfigError> {
        const CLIENTS: &str = "--client-ca-file";
        const PROXIES: &str = "--requestheader-client-ca-file";
        let error = |flag, problem| ConfigError { flag, problem, fix: "use a PEM file with CA certificates".into() };
        let parse_pem = |flag, pem| certificates::read_pem(pem).map_err(|problem| error(flag, problem));
        let file = |flag, path: &Path| {
            let file_error = |problem: String| error(flag, format!("{}: {problem}", path.display()));
            let text = text::read(path).map_err(|e| file_error(e.to_string()))?;
            match certificates::read_pem(&text).map_err(file_error)? {
                none if none.is_empty() => Err(file_error(pem::lacks(&text, "certificate"))),
                some => Ok(some),
            }
        };
        let mut clients = parse_pem(CLIENTS, own.clients)?;
        if let Some(path) = &config.client_ca_file {
            clients.extend(file(CLIENTS, path)?);
        }
        let front_proxies = match &config.front_proxy.client_ca_file {
            // The flag's file has an earlier generation of the cluster's CA, so the rotation applies to it.
            Some(path) if proxies.zip(text::read(path).ok()).is_some_and(|(own, given)| own.succeeds(&given)) => {
                [parse_pem(PROXIES, own.front_proxies)?, file(PROXIES, path)?].concat()
            }
            Some(path) => file(PROXIES, path)?,
            None => parse_pem(PROXIES, own.front_proxies)?,
        };
        let trust = Trust {
            clients: Authorities::new(clients).map_err(|problem| error(CLIENTS, problem))?,
            front_proxies: Authorities::new(front_proxies).map_err(|problem| error(PROXIES, problem))?,
        };
        if trust.confuses_clients_with_proxies(&config.front_proxy) {
            tracing::error!(
                "requests from front proxies are rejected, because a CA in {PROXIES} is also trusted for client \
                 certificates; set --requestheader-allowed-names, or use a separate CA"
            );
        }
        Ok(trust)
    }

    /// Whether an ordinary client certificate would pass as that of a front proxy, which may claim to be any user.
    fn confuses_clients_with_proxies(&self, config: &FrontProxy) -> bool {
        let client_cas = self.clients.certificates();
        config.allowed_names.is_empty() && self.front_proxies.certificates().iter().any(|ca| client_cas.contains(ca))
    }
}

/// The audit annotations of a token, by which administrators find the clients that use stale or legacy tokens.
#[doc(hidden)]
pub type AuditAnnotations = Vec<(&'static str, String)>;

/// A valid token.
pub struct Verified {
    pub user: Arc<User>,
    /// The requested audiences that the token is valid for.
    pub audiences: Vec<String>,
    pub warnings: Vec<String>,
    /// The Secret whose last-used label should be updated.
    pub used_secret: Option<Key>,
}

impl From<User> for Verified {
    fn from(user: User) -> Verified {
        Verified { user: Arc::new(user), audiences: Vec::new(), warnings: Vec::new(), used_secret: None }
    }
}

/// The reason why a token is refused.
#[derive(Debug)]
pub struct Refusal {
    pub message: String,
    /// The rejection depends on this replica's state, which may be older than the token.
    pub by_state: bool,
    pub used_secret: Option<Key>,
}

impl Refusal {
    pub fn of_token(message: String) -> Refusal {
        Refusal { message, by_state: false, used_secret: None }
    }

    pub fn of_state(message: String) -> Refusal {
        Refusal { by_state: true, ..Refusal::of_token(message) }
    }
}

pub struct Authenticator {
    anonymous: Anonymous,
    anonymous_user: Arc<Credential>,
    config: Authentication,
    trust: ArcSwap<Trust>,
    tokens: tokens::Tokens,
    token_file_times: FileTimes,
    pub service_accounts: ServiceAccounts,
    /// The external issuers of tokens.
    pub issuers: Arc<Issuers>,
    webhook: Option<TokenWebhook>,
    verified: TokenCache,
    /// Receives the Secrets of legacy tokens that are used, for the task that labels them.
    used_secrets: mpsc::Sender<Key>,
    gates: Gates,
    recent: RecentClients,
}

/// Why nobody has accepted a token.
struct Invalid {
    message: String,
    /// False if the token webhook failed, so that the token may be valid after all.
    is_certain: bool,
}

const INVALID: &str = "invalid bearer token";

impl Authenticator {
    /// `service_account_key` is the cluster's own key in PEM. `configuration` was read from the same `config`.
    pub async fn through(
        egress: &Egress,
        config: &Authentication,
        configuration: &Configuration,
        own: OwnAuthorities<'_>,
        service_account_key: &str,
        used_secrets: mpsc::Sender<Key>,
    ) -> std::result::Result<Authenticator, ConfigError> {
        let anonymous = User { name: ANONYMOUS.into(), groups: vec![UNAUTHENTICATED.into()], ..User::default() };
        let audiences = &config.service_accounts.audiences;
        let webhook = config.token_webhook.as_ref().map(|webhook| TokenWebhook::new(egress, webhook, audiences));
        Ok(Authenticator {
            anonymous: configuration.anonymous.clone(),
            anonymous_user: Credential::new(Arc::new(anonymous), Proof::None, Vec::new()),
            trust: ArcSwap::from_pointee(Trust::read(config, own, None)?),
            token_file_times: FileTimes::now(config.token_file.as_deref()),
            tokens: config.token_file.as_deref().map(tokens::read).transpose()?.unwrap_or_default(),
            webhook: webhook.transpose()?,
            issuers: Arc::default(),
            service_accounts: ServiceAccounts::new(&config.service_accounts, service_account_key).await?,
            config: config.clone(),
            verified: TokenCache::new(),
            used_secrets,
            gates: Gates::default(),
            recent: RecentClients::default(),
        })
    }

    /// Applies the feature gates, or refuses flags that need a gate that is off.
    pub fn with_gates(self, gates: Gates) -> std::result::Result<Authenticator, ConfigError> {
        if !gates.is_on(Gate::RemoteRequestHeaderUID) && !self.config.front_proxy.uid_headers.is_empty() {
            return Err(ConfigError {
                flag: "--requestheader-uid-headers",
                problem: "requires the \"RemoteRequestHeaderUID\" feature to be enabled".into(),
                fix: "remove the flag, or enable the gate".into(),
            });
        }
        Ok(Authenticator { gates, ..self })
    }

    /// Checks the certificate of a new connection, once for all its requests.
    pub fn peer(&self, address: SocketAddr, chain: Option<&[CertificateDer<'_>]>) -> Peer {
        let chain: Arc<[_]> = chain.unwrap_or_default().iter().cloned().map(CertificateDer::into_owned).collect();
        let identity = self.identify(address, &chain);
        Peer { address, chain, identity: ArcSwap::from_pointee(identity), in_process_user: None }
    }

    /// This process as its own client, with the name and the groups that kube-apiserver gives itself.
    pub fn in_process_peer(&self, address: SocketAddr) -> Peer {
        let groups = vec![AUTHENTICATED.into(), MASTERS.into()];
        let user = User { name: "system:apiserver".into(), groups, ..User::default() };
        Peer {
            in_process_user: Some(Credential::new(Arc::new(user), Proof::None, Vec::new())),
            ..self.peer(address, None)
        }
    }

    /// Verifies a connection's certificate chain, as that of a client and as that of a front proxy.
    fn identify(&self, address: SocketAddr, chain: &Arc<[CertificateDer<'static>]>) -> Identity {
        let trust = self.trust.load_full();
        let nobody = |trust, certificate| Identity {
            trust,
            certificate,
            front_proxy: None,
            valid_until: None,
            holder: None,
            _in_use: Vec::new(),
        };
        let Some(own) = chain.first() else { return nobody(trust, None) };
        let now = UnixTime::now();
        let refused = |error: &String| tracing::debug!(%address, error, "rejected a client certificate");
        if chain.len() > MAX_CHAIN {
            refused(&format!("the chain has more than {MAX_CHAIN} certificates"));
            return nobody(trust, Some(Certificate::Bad));
        }

        let named = certificates::name_with(own, self.gates).and_then(refuse_kubelet_client).inspect_err(refused).ok();
        let is_allowed = |named: &certificates::Named| {
            let names = &self.config.front_proxy.allowed_names;
            names.is_empty() || named.user.as_ref().is_some_and(|user| names.contains(&user.name))
        };
        let may_be_proxy = named.as_ref().is_some_and(is_allowed);
        let front_proxy = if may_be_proxy { trust.front_proxies.keys_of_chain(chain, now).ok() } else { None };
        let verified = trust.clients.keys_of_chain(chain, now).inspect_err(refused);

        let seconds = now.as_secs() as i64;
        let client_expiry = trust.clients.next_expiry(chain, now);
        let proxy_expiry = trust.front_proxies.next_expiry(chain, now);
        let next_note = unix(seconds + NOTE_INTERVAL.as_secs() as i64);
        let valid_until = [client_expiry, proxy_expiry, Some(next_note)].into_iter().flatten().min();

        let mut in_use = Vec::new();
        let mut connection = None;
        if let Some(certificates::Named { user: Some(user), expires }) = &named {
            // The status reports expiring certificates. Anybody can present any name and dates, so only one that was once valid counts.
            if verified.is_ok() || was_valid_until_expiry(&trust.clients, chain, seconds) {
                let guards = self.recent.note(&user.name, chain, verified.as_deref().unwrap_or_default(), seconds);
                in_use.extend(guards.into_iter().flatten());
            }

            // A rotation must know who still uses which CA.
            if let Some([key, .., issuer]) = verified.as_deref().ok().or(front_proxy.as_deref())
                && !user.name.starts_with(JOINING_REPLICA)
            {
                let holding = Holding {
                    user: user.name.clone(),
                    issuer: issuer.clone(),
                    key: Some(key.clone()),
                    expires: *expires,
                    ..Holding::default()
                };
                let holder = self.holders().of_certificate(&user.name, address.ip());
                let used = Use::new(holder.clone(), holding.clone()).with_groups(&user.groups);
                connection = Some(Arc::new(Connection::new(used)));
                in_use.extend(self.holders().note(holder, holding, Event::Connects));
            }
        }

        let certificate = match (verified, named) {
            (Ok(keys), Some(certificates::Named { user: Some(user), expires })) => {
                let verified =
                    Mutex::new(LastVerification { trust: Arc::downgrade(&trust), valid_until: client_expiry });
                let proof = Proof::Certificate { chain: chain.clone(), is_of_proxy: false, verified };
                Some(Certificate::Good(Credential::new(Arc::new(user), proof, keys), expires))
            }
            // A certificate without a common name counts as no certificate.
            (Ok(_), Some(_)) => None,
            _ => Some(Certificate::Bad),
        };
        Identity { trust, certificate, front_proxy, valid_until, holder: connection, _in_use: in_use }
    }

    /// The verifier for client certificates in TLS handshakes.
    pub fn handshake(&self) -> Arc<dyn ClientCertVerifier> {
        let trust = self.trust.load();
        Arc::new(Handshake::new([&trust.clients, &trust.front_proxies]))
    }

    #[doc(hidden)]
    pub fn recent_clients(&self) -> &RecentClients {
        &self.recent
    }

    #[doc(hidden)]
    pub fn holders(&self) -> &Holders {
        &self.service_accounts.holders
    }

    #[doc(hidden)]
    pub fn is_in_token_file(&self, user: &str) -> bool {
        self.tokens.values().any(|it| it.name == user)
    }

    fn token_file(&self, member: NodeId) -> TokenFile {
        TokenFile { member, times: self.token_file_times }
    }

    /// The next writes that register this replica's static tokens and report its authenticators. See `crate::stolen_tokens`.
    #[doc(hidden)]
    pub fn register_tokens(&self, view: &View, member: NodeId) -> std::result::Result<Vec<Write>, Unreadable> {
        let tokens = Vec::from_iter(self.tokens.keys().map(String::as_str));
        self.token_file(member).register(view, &tokens, self.external_tokens())
    }

    /// Describes the accepted tokens that Kontiki doesn't issue, and so can't invalidate.
    #[doc(hidden)]
    pub fn external_tokens(&self) -> Vec<String> {
        let of_issuers =
            self.issuers.urls().into_iter().map(|url| format!("tokens from the OIDC identity provider {url}"));
        let of_webhook = self
            .webhook
            .as_ref()
            .map(|_| "tokens that the authentication webhook accepts (--authentication-token-webhook-config-file)");
        let others = of_webhook.into_iter().chain(self.service_accounts.external_tokens());
        of_issuers.chain(others.map(str::to_owned)).collect()
    }

    /// The current trusted CAs.
    pub fn trust(&self) -> Arc<Trust> {
        self.trust.load_full()
    }

    pub fn front_proxy(&self) -> &FrontProxy {
        &self.config.front_proxy
    }

    /// Reloads the CA files, also for open connections. Returns whether they have changed.
    pub fn renew(&self, own: OwnAuthorities<'_>) -> std::result::Result<bool, ConfigError> {
        self.renew_with(own, None)
    }

    /// Reloads the service account keys. `own` is the content of `sa.key`, and `slot` its latest rotation.
    #[doc(hidden)]
    pub fn renew_token_keys(&self, own: &str, slot: Option<&Slot>) -> std::result::Result<(), ConfigError> {
        self.service_accounts.renew(&self.config.service_accounts, own, slot).map(|()| self.forget_tokens())
    }

    /// Clears the token cache, so that invalidated tokens stop working at once.
    #[doc(hidden)]
    pub fn forget_tokens(&self) {
        self.verified.clear();
    }

    /// Like [`Authenticator::renew`], and also applies the rotation of the front proxy CA to `--requestheader-client-ca-file`.
    #[doc(hidden)]
    pub fn renew_with(
        &self,
        own: OwnAuthorities<'_>,
        proxies: Option<&Authority>,
    ) -> std::result::Result<bool, ConfigError> {
        let trust = Trust::read(&self.config, own, proxies)?;
        let certificates = |trust: &Trust| [&trust.clients, &trust.front_proxies].map(|a| a.certificates().to_vec());
        let changed = certificates(&trust) != certificates(&self.trust.load());
        if changed {
            self.trust.store(Arc::new(trust));
        }
        Ok(changed)
    }

    /// Finds the user of a request to `path`, and removes the credentials from its headers, so that they are not forwarded.
    pub async fn authenticate(
        &self,
        peer: &Peer,
        path: &str,
        headers: &mut HeaderMap,
        replica: &Replica,
        warnings: &mut Vec<String>,
    ) -> Result<Arc<User>> {
        let credential = self.credential(peer, path, headers, replica, warnings, &mut Vec::new()).await?;
        Ok(credential.user.clone())
    }

    /// Like [`Authenticator::authenticate`], but returns the whole credential, so that it can be checked again later.
    #[doc(hidden)]
    pub async fn credential(
        &self,
        peer: &Peer,
        path: &str,
        headers: &mut HeaderMap,
        replica: &Replica,
        warnings: &mut Vec<String>,
        annotations: &mut AuditAnnotations,
    ) -> Result<Arc<Credential>> {
        let credential = self.find(peer, path, headers, replica, warnings, annotations).await?;
        if credential.is_revoked(&replica.store().view()) && Box::pin(is_still_revoked(&credential, replica)).await {
            tracing::debug!(address = %peer.address, user = credential.user.name, "rejected a revoked credential");
            return Err(ApiError::unauthorized());
        }
        front_proxy::remove_credentials(&self.config.front_proxy, headers);
        remove_websocket_token(headers);
        Ok(credential)
    }

    /// Whether a credential that was accepted has expired, or has lost its CA, its key or its account. False if that is unknown.
    #[doc(hidden)]
    pub async fn is_withdrawn(&self, credential: &Credential, replica: &Replica) -> bool {
        match &credential.proof {
            Proof::None => false,
            Proof::Certificate { chain, is_of_proxy, verified } => {
                let trust = self.trust();
                let now = UnixTime::now();
                let mut verified = verified.lock();
                let trust_has_changed = verified.trust.as_ptr() != Arc::as_ptr(&trust);
                if trust_has_changed || verified.valid_until.is_some_and(|end| now > end) {
                    let authorities = if *is_of_proxy { &trust.front_proxies } else { &trust.clients };
                    if authorities.verify(chain, now).is_err() {
                        return true;
                    }
                    *verified = LastVerification {
                        trust: Arc::downgrade(&trust),
                        valid_until: authorities.next_expiry(chain, now),
                    };
                }
                false
            }
            Proof::Token(token, _) if self.verified.get(token, std::time::Instant::now()).is_some() => false,
            Proof::Token(token, _) => matches!(
                self.verify(token, &self.service_accounts.audiences, replica, &mut Vec::new()).await,
                Ok(Err(Invalid { is_certain: true, .. }))
            ),
        }
    }

    /// Tries each kind of credential in turn. Revocations are not checked here.
    async fn find(
        &self,
        peer: &Peer,
        path: &str,
        headers: &HeaderMap,
        replica: &Replica,
        warnings: &mut Vec<String>,
        annotations: &mut AuditAnnotations,
    ) -> Result<Arc<Credential>> {
        if let Some(user) = &peer.in_process_user {
            return Ok(user.clone());
        }
        if peer.chain.first().is_some_and(|certificate| relayed::is_marked(headers, replica.cluster(), certificate)) {
            tracing::debug!(
                address = %peer.address,
                "rejected a request that an API server has sent to a kubelet or a service"
            );
            return Err(ApiError::unauthorized());
        }

        let mut identity = peer.identity.load_full();
        let now = UnixTime::now();
        if !Arc::ptr_eq(&identity.trust, &self.trust.load()) || identity.valid_until.is_some_and(|until| now > until) {
            identity = Arc::new(self.identify(peer.address, &peer.chain));
            peer.identity.store(identity.clone());
        }

        if let Some(keys) = &identity.front_proxy
            && let Some(user) = front_proxy::user(&self.config.front_proxy, headers)
        {
            // Ignoring the headers instead would give a real proxy's users the permissions of the proxy itself.
            if identity.trust.confuses_clients_with_proxies(&self.config.front_proxy) {
                return Err(ApiError::unauthorized());
            }
            let proof = Proof::Certificate { chain: peer.chain.clone(), is_of_proxy: true, verified: Mutex::default() };
            return Ok(Credential::new(Arc::new(user), proof, keys.clone()));
        }
        if let Some(Certificate::Good(user, until)) = &identity.certificate {
            METRICS.certificates.observe((*until - now.as_secs() as i64) as f64);
            return Ok(user.clone());
        }
        if let Some(token) = bearer_token(headers, warnings) {
            return self.bearer(token, replica, warnings, annotations).await;
        }
        if let Some(token) = websocket_token(headers)? {
            return self.bearer(&token, replica, warnings, annotations).await;
        }
        // Invalid credentials are an error, not an anonymous request.
        if identity.certificate.is_none() && self.anonymous.allows(path) {
            Ok(self.anonymous_user.clone())
        } else {
            Err(ApiError::unauthorized())
        }
    }

    /// Authenticates a bearer token, from the cache if possible.
    async fn bearer(
        &self,
        token: &str,
        replica: &Replica,
        warnings: &mut Vec<String>,
        annotations: &mut AuditAnnotations,
    ) -> Result<Arc<Credential>> {
        let known = self.verified.get(token, std::time::Instant::now());
        TOKENS.looked_up(known.is_some());
        let verified = match known {
            Some(verified) => verified,
            None => {
                // Boxed, so that this rare step doesn't enlarge the future of every request.
                let verified =
                    Box::pin(self.verify(token, &self.service_accounts.audiences, replica, annotations)).await?;
                let (Verified { user, warnings, .. }, source) = verified.map_err(|invalid| {
                    tracing::debug!(error = invalid.message, "rejected a bearer token");
                    ApiError::unauthorized()
                })?;
                // During a rotation, the signing key tells whether the token's user has moved to the new key.
                if let TokenSource::Signed(issuer) = &source
                    && self.service_accounts.is_rotating()
                    && let Some(holder) = holders::of_token(&user)
                {
                    self.holders().note(
                        holder,
                        Holding { user: user.name.clone(), issuer: issuer.clone(), ..Holding::default() },
                        Event::UsesToken,
                    );
                }
                // A second cache would extend the TTL of a webhook's answer.
                let has_own_cache = matches!(source, TokenSource::Webhook);
                let credential = Credential::of_token(user, token, source);
                let verified = Arc::new(CachedToken { credential, warnings, annotations: std::mem::take(annotations) });
                if !has_own_cache {
                    self.verified.insert(token, verified.clone(), std::time::Instant::now());
                }
                verified
            }
        };
        warnings.extend_from_slice(&verified.warnings);
        annotations.extend_from_slice(&verified.annotations);
        Ok(verified.credential.clone())
    }

    /// Verifies a token for one of the audiences. The inner error says why the token is invalid, in the words of a
    /// TokenReview. The outer error means that the token can't be checked now.
    pub async fn token(
        &self,
        text: &str,
        audiences: &[String],
        replica: &Replica,
    ) -> Result<std::result::Result<Verified, String>> {
        // A TokenReview's audit event describes the caller's token, not the reviewed token.
        let verified = self.verify(text, audiences, replica, &mut Vec::new()).await?;
        Ok(verified.map_err(|invalid| invalid.message).and_then(|(verified, source)| {
            let credential = Credential::of_token(verified.user.clone(), text, source);
            if credential.is_revoked(&replica.store().view()) { Err(INVALID.into()) } else { Ok(verified) }
        }))
    }

    /// Like [`Authenticator::token`], without checking revocations. Also returns where the token comes from.
    async fn verify(
        &self,
        text: &str,
        audiences: &[String],
        replica: &Replica,
        annotations: &mut AuditAnnotations,
    ) -> Result<std::result::Result<(Verified, TokenSource), Invalid>> {
        // kube-apiserver reports the result of its service account authenticators first, which always have this error.
        let mut errors = vec![INVALID.to_owned()];
        let is_ours = |audience: &&String| self.service_accounts.audiences.contains(audience);
        let ours: Vec<String> = audiences.iter().filter(is_ours).cloned().collect();
        let verified_for_api =
            |user| Verified { user, audiences: ours.clone(), warnings: Vec::new(), used_secret: None };

        if let Some(user) = self.tokens.get(text).filter(|_| !ours.is_empty()) {
            return Ok(Ok((verified_for_api(user.clone()), TokenSource::File(self.token_file(replica.id())))));
        }

        let token = Token::parse(text);
        if let Some(token) = token.as_ref().filter(|token| self.service_accounts.issued(token)) {
            match self.service_accounts.signed_claims(token).await {
                Ok((claims, signer)) => {
                    let check = |view: &View| {
                        // Only the check on the newest state counts.
                        annotations.clear();
                        self.service_accounts.check(view, text, &claims, audiences, annotations)
                    };
                    match self.check(replica, check).await? {
                        Ok(verified) => {
                            return Ok(Ok((verified, signer.map_or(TokenSource::External, TokenSource::Signed))));
                        }
                        Err(error) => errors.push(error),
                    }
                }
                Err(error) => errors.push(error),
            }
        } else if self.config.bootstrap_tokens && bootstrap_tokens::is_bootstrap_token(text) && !ours.is_empty() {
            let refusal = || Refusal::of_state(INVALID.into());
            let check = |view: &View| bootstrap_tokens::verify(view, text).map(verified_for_api).ok_or_else(refusal);
            if let Ok(verified) = self.check(replica, check).await? {
                return Ok(Ok((verified, TokenSource::Bootstrap)));
            }
        }

        // Other servers are asked last, and only if the token may be theirs.
        if let Some(token) = token.filter(|_| !ours.is_empty()) {
            match self.issuers.verify(&token).await {
                Some(Ok(user)) => return Ok(Ok((verified_for_api(Arc::new(user)), TokenSource::External))),
                Some(Err(error)) => errors.push(error),
                None => {}
            }
        }
        let mut is_certain = true;
        if let Some(webhook) = &self.webhook {
            match webhook.authenticate(text, audiences).await {
                Ok(Some((user, audiences))) => {
                    return Ok(Ok((Verified { audiences, ..verified_for_api(user) }, TokenSource::Webhook)));
                }
                Ok(None) => {}
                Err(error) => {
                    is_certain = false;
                    errors.push(error.to_string());
                }
            }
        }
        Ok(Err(Invalid { message: aggregate(&errors), is_certain }))
    }

    /// Checks a token against the state. A refusal is confirmed by the newest state, because another replica may have
    /// created the token a moment ago.
    async fn check(
        &self,
        replica: &Replica,
        mut check: impl FnMut(&View) -> std::result::Result<Verified, Refusal>,
    ) -> Result<std::result::Result<Verified, String>> {
        let mut verified = check(&replica.store().view());
        if let Err(Refusal { by_state: true, .. }) = &verified {
            let current = kontiki_store::fresh_view(replica, Instant::now() + CONFIRMATION_TIMEOUT).await?;
            verified = check(&current);
        }
        let used_secret = match &verified {
            Ok(Verified { used_secret, .. }) | Err(Refusal { used_secret, .. }) => used_secret,
        };
        if let Some(secret) = used_secret {
            // If the queue is full, the next use of the token reports it again.
            let _ = self.used_secrets.try_send(secret.clone());
        }
        Ok(verified.map_err(|refusal| refusal.message))
    }
}

/// Whether a chain has expired, but verifies at the last second of its validity.
fn was_valid_until_expiry(authorities: &Authorities, chain: &[CertificateDer<'_>], now: i64) -> bool {
    let first_expiry = chain.iter().filter_map(certificates::expiry).min();
    first_expiry.is_some_and(|end| end < now && authorities.verify(chain, unix(end)).is_ok())
}

/// Confirms a revocation on current state, because a revoked user's new key may have been admitted a moment ago. Without a quorum,
/// the local state counts.
async fn is_still_revoked(credential: &Credential, replica: &Replica) -> bool {
    let current = replica.read_barrier(Instant::now() + kontiki_store::round_timeout(replica)).await;
    current.map_or(true, |view| credential.is_revoked(&view))
}

/// Refuses the client certificate that API servers use for kubelets. Otherwise a user who can write the address of a
/// node could route a proxied request back to an API server, where it would have all permissions of that certificate.
fn refuse_kubelet_client(named: certificates::Named) -> std::result::Result<certificates::Named, String> {
    match &named.user {
        Some(user) if user.name == KUBELET_CLIENT => Err(format!("{KUBELET_CLIENT} is for kubelets only")),
        _ => Ok(named),
    }
}

fn bearer_token<'h>(headers: &'h HeaderMap, warnings: &mut Vec<String>) -> Option<&'h str> {
    // `HeaderValue::to_str` accepts ASCII only, so that an invalid token would count as none.
    let header = std::str::from_utf8(headers.get(AUTHORIZATION)?.as_bytes()).ok()?;
    let mut words = header.trim().splitn(3, ' ');
    words.next().filter(|scheme| scheme.eq_ignore_ascii_case("bearer"))?;
    let token = words.next()?;
    if token.is_empty() && words.next().is_some() {
        let warning = "the provided Authorization header contains extra space before the bearer token, and is ignored";
        warnings.push(warning.to_owned());
    }
    (!token.is_empty()).then_some(token)
}

fn has_token(headers: &HeaderMap) -> bool {
    bearer_token(headers, &mut Vec::new()).is_some() || !matches!(websocket_token(headers), Ok(None))
}

/// The prefix of the WebSocket subprotocol in which browsers send a token, since they can't set headers.
const WEBSOCKET_TOKEN: &str = "base64url.bearer.authorization.k8s.io.";

fn websocket_protocols(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    let values = headers.get_all(SEC_WEBSOCKET_PROTOCOL).iter();
    values.filter_map(|value| value.to_str().ok()).flat_map(|value| value.split(',')).map(str::trim)
}

fn websocket_token(headers: &HeaderMap) -> Result<Option<String>> {
    let header_contains = |name, word: &str| {
        let value = headers.get(name).and_then(|value: &HeaderValue| value.to_str().ok()).unwrap_or_default();
        value.to_ascii_lowercase().contains(word)
    };
    if !header_contains(UPGRADE, "websocket") || !header_contains(CONNECTION, "upgrade") {
        return Ok(None);
    }
    let mut tokens = websocket_protocols(headers).filter_map(|protocol| protocol.strip_prefix(WEBSOCKET_TOKEN));
    let token = tokens.next();
    let another = tokens.next();
    let Some(token) = token.filter(|token| !token.is_empty()) else { return Ok(None) };
    // The server selects one of the other protocols, since it must not send back the token.
    let others = websocket_protocols(headers).any(|protocol| !protocol.starts_with(WEBSOCKET_TOKEN));
    let decoded = BASE64_URL_SAFE_NO_PAD.decode(token).ok().and_then(|token| String::from_utf8(token).ok());
    decoded.filter(|_| another.is_none() && others).map(Some).ok_or_else(ApiError::unauthorized)
}

fn remove_websocket_token(headers: &mut HeaderMap) {
    if !websocket_protocols(headers).any(|protocol| protocol.starts_with(WEBSOCKET_TOKEN)) {
        return;
    }
    let rest = websocket_protocols(headers).filter(|protocol| !protocol.starts_with(WEBSOCKET_TOKEN));
    let rest = HeaderValue::from_str(&rest.collect::<Vec<_>>().join(","));
    headers.remove(SEC_WEBSOCKET_PROTOCOL);
    if let Ok(rest) = rest {
        headers.insert(SEC_WEBSOCKET_PROTOCOL, rest);
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderName;

    use super::*;

    fn headers(pairs: &[(HeaderName, &str)]) -> HeaderMap {
        pairs.iter().map(|(name, value)| (name.clone(), HeaderValue::from_bytes(value.as_bytes()).unwrap())).collect()
    }

    #[test]
    fn bearer_tokens_are_parsed_like_in_kube_apiserver() {
        for (value, token, warned) in [
            ("Bearer abc", Some("abc"), false),
            ("bearer abc def", Some("abc"), false),
            ("Bearer é", Some("é"), false),
            ("Bearer  abc", None, true),
            ("Bearer", None, false),
            ("Basic abc", None, false),
        ] {
            let mut warnings = Vec::new();
            let headers = headers(&[(AUTHORIZATION, value)]);
            assert_eq!(bearer_token(&headers, &mut warnings), token, "{value}");
            assert_eq!(!warnings.is_empty(), warned, "{value}");
            assert_eq!(has_token(&headers), token.is_some(), "{value}");
        }
    }

    #[test]
    fn websocket_token_is_read_from_the_subprotocols() {
        let of = |protocols: &str| {
            let upgrade = [(UPGRADE, "websocket"), (CONNECTION, "Upgrade"), (SEC_WEBSOCKET_PROTOCOL, protocols)];
            websocket_token(&headers(&upgrade)).map_err(|error| error.code)
        };
        let token = format!("{WEBSOCKET_TOKEN}YWJj");
        assert_eq!(of(&format!("{token}, v4.channel.k8s.io")), Ok(Some("abc".to_owned())));
        assert_eq!(of("v4.channel.k8s.io"), Ok(None));
        assert_eq!(of(&token), Err(401));
        assert_eq!(of(&format!("{token},{token},x")), Err(401));
        assert_eq!(of(&format!("{WEBSOCKET_TOKEN}Y,x")), Err(401));
        assert_eq!(websocket_token(&headers(&[(SEC_WEBSOCKET_PROTOCOL, &token)])).unwrap(), None);

        let mut sent = headers(&[(SEC_WEBSOCKET_PROTOCOL, &format!("a, {token}, b"))]);
        remove_websocket_token(&mut sent);
        assert_eq!(sent[SEC_WEBSOCKET_PROTOCOL], "a,b");
    }
}
