//! The validated flags of authentication and authorization.

use std::path::PathBuf;
use std::time::Duration;

use clap::ValueEnum;

#[derive(Debug, Clone)]
pub struct Authentication {
    /// `--authentication-config`.
    pub configuration_file: Option<PathBuf>,
    pub openid_connect: Option<OpenIdConnect>,
    /// `--anonymous-auth`, if it is set.
    pub anonymous: Option<bool>,
    /// Whether the authorizer allows everything. Then anonymous access is disabled.
    pub allows_all: bool,
    pub client_ca_file: Option<PathBuf>,
    pub front_proxy: FrontProxy,
    pub token_file: Option<PathBuf>,
    pub token_webhook: Option<TokenWebhook>,
    pub bootstrap_tokens: bool,
    pub service_accounts: ServiceAccounts,
}

/// The issuer of tokens that the `--oidc-*` flags describe.
#[derive(Debug, Clone, Default)]
pub struct OpenIdConnect {
    pub issuer_url: String,
    pub client_id: String,
    /// `None`: the CAs of the operating system.
    pub ca_file: Option<PathBuf>,
    pub username_claim: String,
    pub username_prefix: String,
    pub groups_claim: String,
    pub groups_prefix: String,
    pub signing_algorithms: Vec<String>,
    /// Claims and their values.
    pub required_claims: Vec<(String, String)>,
}

/// A webhook that authenticates bearer tokens.
#[derive(Debug, Clone)]
pub struct TokenWebhook {
    pub kubeconfig: PathBuf,
    /// The version of TokenReviews.
    pub version: String,
    pub cache_lifetime: Duration,
}

/// The usual headers in which front proxies pass the authenticated user. Aggregated API servers expect them.
pub const REMOTE_USER: &str = "X-Remote-User";
pub const REMOTE_UID: &str = "X-Remote-Uid";
pub const REMOTE_GROUP: &str = "X-Remote-Group";
pub const REMOTE_EXTRA_PREFIX: &str = "X-Remote-Extra-";

/// Front proxies that may pass the user in headers, and the names of these headers.
#[derive(Debug, Clone, Default)]
pub struct FrontProxy {
    /// File with the CAs of front proxies. `None`: the cluster's own CA.
    pub client_ca_file: Option<PathBuf>,
    /// Accepted common names of their certificates. Empty: any.
    pub allowed_names: Vec<String>,
    pub username_headers: Vec<String>,
    pub uid_headers: Vec<String>,
    pub group_headers: Vec<String>,
    pub extra_header_prefixes: Vec<String>,
}

#[derive(Debug, Clone)]
pub struct ServiceAccounts {
    /// The first one issues new tokens, all are accepted.
    pub issuers: Vec<String>,
    pub audiences: Vec<String>,
    pub key_files: Vec<PathBuf>,
    pub signing_key_file: Option<PathBuf>,
    /// The Unix domain socket of an external signer.
    pub signing_endpoint: Option<String>,
    /// The URL of the keys in the discovery document. `None`: that of this server.
    pub jwks_uri: Option<String>,
    pub max_expiration: Option<Duration>,
    pub extend_expiration: bool,
}

/// The chain of authorizers.
#[derive(Debug, Clone, Default)]
pub struct Authorization {
    /// Ignored if there is a file.
    pub modes: Vec<AuthorizationMode>,
    /// File with an `AuthorizationConfiguration`.
    pub file: Option<PathBuf>,
    /// The webhook of the mode `Webhook`.
    pub webhook: Option<AuthorizationWebhook>,
}

#[derive(Debug, Clone)]
pub struct AuthorizationWebhook {
    pub kubeconfig: PathBuf,
    /// The version of SubjectAccessReviews.
    pub version: String,
    pub authorized_ttl: Duration,
    pub unauthorized_ttl: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum AuthorizationMode {
    #[value(name = "AlwaysAllow")]
    AlwaysAllow,
    #[value(name = "AlwaysDeny")]
    AlwaysDeny,
    #[value(name = "Node")]
    Node,
    #[value(name = "RBAC")]
    Rbac,
    #[value(name = "Webhook")]
    Webhook,
}
