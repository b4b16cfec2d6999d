//! The configuration of a replica: the validated flags of `kontiki serve`.

pub mod fields;
pub mod file;
pub mod serving;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use clap::ValueEnum;
use ipnet::IpNet;
use kontiki_api::discovery::RuntimeConfig;
use kontiki_api::features::Gates;
use kontiki_api::kinds::core::pods::admission::TOLERATION_SECONDS;

use crate::backup::Location;
use crate::backup::cipher::Key;
use crate::credentials::join_token::Token;

#[derive(Debug, Clone)]
pub struct Config {
    /// The value of every flag as text, without secrets, for `/flagz`.
    pub flags: BTreeMap<String, String>,
    /// The names of the flags that were given. A replica may inherit others from its cluster.
    pub told: BTreeSet<String>,
    pub name: String,
    pub data_dir: PathBuf,
    pub storage_memory_budget: usize,
    /// `--encryption-provider-config`. `None`: data is not encrypted.
    pub encryption_file: Option<PathBuf>,
    pub cluster: Cluster,
    pub join: Option<Join>,
    pub pki_dir: Option<PathBuf>,
    pub kubeadm: Option<Kubeadm>,
    /// `--cert-dir`, where clients expect the serving certificate. Only without `serving_files`.
    pub cert_dir: Option<PathBuf>,
    pub lease_reads: bool,
    /// The faults that this replica carries out on request.
    pub allowed_faults: BTreeSet<Fault>,
    pub listen: SocketAddr,
    /// The address at which other machines reach the API of this replica.
    pub advertise: SocketAddr,
    /// DNS names and IP addresses of the serving certificate, in addition to those of this machine.
    pub extra_names: Vec<String>,
    /// Files with the certificate and the private key.
    pub serving_files: Option<(PathBuf, PathBuf)>,
    /// Files with the certificate and the private key that identify this server to aggregated API servers.
    pub front_proxy_files: Option<(PathBuf, PathBuf)>,
    /// Further serving certificates, for clients that ask for their names.
    pub sni_certificates: Vec<serving::SniCertificate>,
    /// The origins whose scripts may call the API from a browser.
    pub cors_origins: Vec<kontiki_api::kinds::go_regex::Pattern>,
    /// The parts of the header `Strict-Transport-Security`. Empty: there is no such header.
    pub hsts_directives: Vec<String>,
    pub tls_min_version: TlsVersion,
    /// Enabled cipher suites of TLS 1.2. Empty: all.
    pub tls_cipher_suites: Vec<String>,
    pub http2_streams: u32,
    /// If true, the sum of the next two limits is shared by all requests. Otherwise each is a limit of its own.
    pub priority_and_fairness: bool,
    pub max_reading: u32,
    pub max_writing: u32,
    pub shutdown_delay: Duration,
    /// The share of HTTP/2 requests after which their connection is closed gracefully.
    pub goaway_chance: f64,
    /// Whether containers may be privileged.
    pub allow_privileged: bool,
    pub authentication: Authentication,
    pub authorization: Authorization,
    pub admission: Admission,
    pub audit: Audit,
    pub kubelets: KubeletClient,
    /// `None`: no snapshots are taken.
    pub snapshots: Option<Snapshots>,
    /// File with an `EgressSelectorConfiguration`.
    pub egress_file: Option<PathBuf>,
    /// File with a `TracingConfiguration`.
    pub tracing_file: Option<PathBuf>,
    pub settings: Settings,
}

/// A fault that a drill can request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Fault {
    Transfer,
    Crash,
    Pause,
    Isolate,
}

impl std::fmt::Display for Fault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

/// Scheduled snapshots.
#[derive(Debug, Clone)]
pub struct Snapshots {
    pub location: Location,
    pub interval: Duration,
    /// The number of snapshots to keep.
    pub keep: usize,
    /// `None`: snapshots are not encrypted.
    pub key: Option<Key>,
}

/// The members of a new cluster.
#[derive(Debug, Clone, Default)]
pub struct Cluster {
    /// The address of this replica for others.
    pub peer_address: Option<String>,
    /// The address to listen on, if it differs from `peer_address`.
    pub peer_bind: Option<SocketAddr>,
    /// Peer addresses by name. Empty for a cluster of one replica.
    pub members: BTreeMap<String, String>,
    /// Peer addresses at which members may answer that have moved.
    pub hints: Vec<String>,
}

/// A control plane whose flags and certificates come from kubeadm.
#[derive(Debug, Clone)]
pub struct Kubeadm {
    /// The directory with kubeadm's certificates and keys. It is read-only.
    pub pki_dir: PathBuf,
    /// `host:port` of the load balancer in front of the replicas. `None`: the control plane has one machine.
    pub endpoint: Option<String>,
}

/// An existing cluster to join.
#[derive(Debug, Clone)]
pub struct Join {
    /// URL of the API of any replica.
    pub url: String,
    pub token: Token,
    pub learner: bool,
}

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

/// The enabled admission plugins.
#[derive(Debug, Clone, Default)]
pub struct Admission {
    /// Plugins to enable in addition to the defaults.
    pub enable: Vec<String>,
    pub disable: Vec<String>,
    pub configuration_file: Option<PathBuf>,
}

/// What is audited, and where audit events go.
#[derive(Debug, Clone, Default)]
pub struct Audit {
    /// Without a policy, nothing is audited.
    pub policy_file: Option<PathBuf>,
    pub log: Option<AuditLog>,
    pub webhook: Option<AuditWebhook>,
}

#[derive(Debug, Clone)]
pub struct AuditLog {
    /// `-`: stdout.
    pub path: PathBuf,
    pub format: AuditFormat,
    /// Each record contains the hash of the one before.
    pub chain: bool,
    /// The size at which the file is rotated. 0: never.
    pub max_bytes: u64,
    /// The number of rotated files to retain. 0: all.
    pub max_backups: usize,
    /// The time to retain rotated files. `None`: forever.
    pub max_age: Option<Duration>,
    /// Compress rotated files.
    pub compress: bool,
    pub delivery: AuditDelivery,
}

#[derive(Debug, Clone)]
pub struct AuditWebhook {
    pub kubeconfig: PathBuf,
    /// The time before the first retry.
    pub initial_backoff: Duration,
    pub delivery: AuditDelivery,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum AuditFormat {
    Json,
    /// One line of text for each event, without objects and annotations.
    Legacy,
}

/// How events reach a receiver.
#[derive(Debug, Clone)]
pub struct AuditDelivery {
    pub mode: AuditMode,
    /// The maximum number of waiting events.
    pub buffer_events: usize,
    pub max_batch_events: usize,
    /// The time to wait for a full batch.
    pub max_batch_wait: Duration,
    /// Maximum number of batches per second, and of batches at once after a pause.
    pub throttle: Option<(f32, u32)>,
    pub truncation: Option<AuditTruncation>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum AuditMode {
    /// Events are queued, and dropped if the queue is full.
    Batch,
    /// A response waits until its events are written, or have failed.
    Blocking,
    /// In addition, a request is refused if its first event can't be written.
    BlockingStrict,
}

#[derive(Debug, Clone, Copy)]
pub struct AuditTruncation {
    pub max_event_bytes: usize,
    pub max_batch_bytes: usize,
}

/// How to connect to kubelets.
#[derive(Debug, Clone)]
pub struct KubeletClient {
    /// Files with the client certificate and the private key. `None`: the replica issues its own certificate.
    pub files: Option<(PathBuf, PathBuf)>,
    /// File with the CAs of kubelets. `None`: the certificates of kubelets are not verified.
    pub authority_file: Option<PathBuf>,
    /// Types of node addresses in order of preference.
    pub address_types: Vec<String>,
    /// The port for nodes whose status doesn't report one.
    pub port: u16,
    /// Timeout for connecting.
    pub timeout: Duration,
}

impl Default for KubeletClient {
    fn default() -> KubeletClient {
        KubeletClient {
            files: None,
            authority_file: None,
            address_types: ["Hostname", "InternalDNS", "InternalIP", "ExternalDNS", "ExternalIP"]
                .map(Into::into)
                .into(),
            port: 10250,
            timeout: Duration::from_secs(5),
        }
    }
}

/// An invalid flag, with a suggested fix.
#[derive(Debug, thiserror::Error)]
#[error("{flag}: {problem}; {fix}")]
pub struct ConfigError {
    pub flag: &'static str,
    pub problem: String,
    pub fix: String,
}

/// Settings that affect requests.
#[derive(Debug, Clone)]
pub struct Settings {
    /// `--service-cluster-ip-range`. The first range decides the default IP family.
    pub service_ranges: Vec<IpNet>,
    /// `--service-node-port-range`.
    pub node_ports: RangeInclusive<u16>,
    /// `--event-ttl`. Less than a second: events don't expire.
    pub event_ttl: Duration,
    /// `--default-not-ready-toleration-seconds`.
    pub not_ready_toleration_seconds: i64,
    /// `--default-unreachable-toleration-seconds`.
    pub unreachable_toleration_seconds: i64,
    pub endpoint_reconciler: EndpointReconciler,
    /// `--min-request-timeout`: a watch without `timeoutSeconds` gets a random timeout between this value and twice
    /// this value.
    pub min_request_timeout: Duration,
    /// `--request-timeout`: timeout of all requests that are not long-running.
    pub request_timeout: Duration,
    /// The maximum size of a request body in bytes.
    pub max_body: usize,
    /// `--feature-gates`.
    pub gates: Gates,
    /// `--runtime-config`.
    pub runtime_config: RuntimeConfig,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            service_ranges: Vec::new(),
            node_ports: 30000..=32767,
            event_ttl: Duration::from_secs(3600),
            not_ready_toleration_seconds: TOLERATION_SECONDS,
            unreachable_toleration_seconds: TOLERATION_SECONDS,
            endpoint_reconciler: EndpointReconciler::Lease,
            min_request_timeout: Duration::from_secs(1800),
            request_timeout: Duration::from_secs(60),
            max_body: 3 << 20,
            gates: Gates::default(),
            runtime_config: RuntimeConfig::default(),
        }
    }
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

/// Who maintains the endpoints of the `kubernetes` service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum EndpointReconciler {
    /// The endpoints are the replicas that renew their leases
    Lease,
    /// Replicas neither create nor change the endpoints
    None,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum TlsVersion {
    #[value(name = "VersionTLS12")]
    Tls12,
    #[value(name = "VersionTLS13")]
    Tls13,
}

impl Config {
    /// The directory with the certificates of this replica.
    pub fn own_pki(&self) -> PathBuf {
        self.data_dir.join("pki")
    }

    /// The directory with the CAs and keys that all replicas share.
    pub fn shared_pki(&self) -> PathBuf {
        self.pki_dir.clone().unwrap_or_else(|| self.own_pki())
    }

    /// Both of them, or one if they are the same.
    pub fn pki_dirs(&self) -> Vec<PathBuf> {
        let mut dirs = vec![self.own_pki(), self.shared_pki()];
        dirs.dedup();
        dirs
    }

    /// The URL of the API for clients on this machine.
    pub fn local_url(&self) -> String {
        let host = match self.listen.ip() {
            ip if ip.is_unspecified() => IpAddr::V4(Ipv4Addr::LOCALHOST),
            ip => ip,
        };
        format!("https://{}", SocketAddr::new(host, self.listen.port()))
    }

    /// The cluster IP of the `kubernetes` service: the first address of the first service range.
    pub fn service_address(&self) -> Option<IpAddr> {
        self.settings.service_ranges.first().and_then(|range| range.hosts().next())
    }

    /// The DNS names and IP addresses of the serving certificate.
    pub fn serving_hosts(&self) -> Vec<String> {
        let mut hosts: Vec<String> = [
            "localhost",
            "kubernetes",
            "kubernetes.default",
            "kubernetes.default.svc",
            "kubernetes.default.svc.cluster.local",
        ]
        .map(str::to_owned)
        .to_vec();
        hosts.extend(hostname());
        hosts.extend(self.extra_names.iter().cloned());
        let mut addresses = vec!["127.0.0.1".to_owned(), "::1".to_owned()];
        let bind = Some(self.listen.ip()).filter(|ip| !ip.is_unspecified());
        addresses.extend(
            [bind, Some(self.advertise.ip()), self.service_address()].into_iter().flatten().map(|a| a.to_string()),
        );
        hosts.extend(addresses);
        let mut seen = std::collections::HashSet::new();
        hosts.retain(|host| seen.insert(host.clone()));
        hosts
    }
}

/// Whether `url` is a valid URL of an API server.
pub fn is_server(url: &str) -> bool {
    let uri = url.parse::<http::Uri>().ok();
    uri.is_some_and(|uri| uri.scheme_str() == Some("https") && uri.host().is_some_and(|host| !host.is_empty()))
}

/// Whether `text` is a valid name for a replica: a DNS label.
pub fn is_name(text: &str) -> bool {
    (1..=63).contains(&text.len())
        && text.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-')
        && !text.starts_with('-')
        && !text.ends_with('-')
}

/// Whether `text` is a valid peer address, `host:port`.
pub fn is_address(text: &str) -> bool {
    let port = text.rsplit_once(':').filter(|(host, _)| !host.is_empty()).map(|(_, port)| port.parse::<u16>());
    matches!(port, Some(Ok(1..)))
}

/// The host of a peer address, unless it is a name.
pub fn ip_of(address: &str) -> Option<IpAddr> {
    address.rsplit_once(':')?.0.trim_matches(['[', ']']).parse().ok()
}

/// Whether the host of a peer address is `0.0.0.0` or `::`.
pub fn is_wildcard(address: &str) -> bool {
    ip_of(address).is_some_and(|ip| ip.to_canonical().is_unspecified())
}

pub fn hostname() -> Option<String> {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").ok()?;
    Some(name.trim().to_ascii_lowercase()).filter(|name| !name.is_empty())
}
