//! The flags of `kontiki serve`. Names, meanings and defaults are those of kube-apiserver where it has the flag.
//!
//! `pflag` rewrites the command line for clap, `configure` converts the parsed flags into a [`Config`], and [`start`] runs the
//! replica. The doc comments of the flags are the `--help` text, and `value_name` is the flag's pflag type.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU16;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Args, CommandFactory, FromArgMatches, ValueHint};
use ipnet::IpNet;
use kontiki_api::quantity::Quantity;
use kontiki_arguments::InputFile;
use kontiki_arguments::secrets::hide_tokens;
use kontiki_install::witnesses::disk_budget;
use kontiki_limits::sizing::{MIN_LIMIT_BYTES, MemoryLimit};
use kontiki_pki::join_token::Token;
use kontiki_proxy::config::KubeletClient;

use super::audit_flags::AuditFlags;
use super::authentication_flags::AuthenticationFlags;
use super::config_file::ConfigFile;
use super::logging::Logging;
use super::metric_flags::MetricFlags;
use super::pflag::Notes;
use super::{configure, flag_checks, join_token};
use kontiki_console::duration;
use kontiki_replica as replica;
use kontiki_replica::checks::{NextStart, ReadFlags};
use kontiki_replica::threads::Runtimes;
use kontiki_server::config::{AuthorizationMode, Config, TlsVersion, serving};

/// The flags that `-h` shows. `--help` has all.
const SHORT_HELP_FLAGS: [&str; 13] = [
    "config",
    "data-dir",
    "name",
    "peer-address",
    "join",
    "token",
    "token-file",
    "virtual-ip",
    "witness",
    "memory-limit",
    "secure-port",
    "tls-san",
    "snapshot-dir",
];

fn limit_short_help(flag: Arg) -> Arg {
    let is_common = flag.get_long().is_some_and(|name| SHORT_HELP_FLAGS.contains(&name));
    flag.hide_short_help(!is_common)
}

#[derive(Args)]
#[command(mut_args = limit_short_help, after_help = "Examples:\n  \
    kontiki serve --data-dir ./data --secure-port 6443\n\n  \
    kontiki serve --name n1 --data-dir ./n1 --secure-port 6443 --pki-dir ./pki \\\n      \
    --peer-address 127.0.0.1:7001 \\\n      \
    --initial-cluster n1=127.0.0.1:7001,n2=127.0.0.1:7002,n3=127.0.0.1:7003\n\n  \
    # Join an existing cluster; `kontiki token create` prints this command\n  \
    kontiki serve --name n4 --data-dir ./n4 --peer-address 192.168.10.4:7001 \\\n      \
    --join https://192.168.10.1:6443 --token …\n\n  \
    # Join as a witness; `kontiki token create --witness` prints this command\n  \
    kontiki serve --witness --name w1 --data-dir ./w1 --peer-address 192.168.10.3:7001 \\\n      \
    --join https://192.168.10.1:6443 --token …")]
pub struct ServeFlags {
    #[command(flatten)]
    pub(super) file: ConfigFile,
    /// Second YAML file with flags, which --config and the command line override. `kontiki init` and `kontiki join`
    /// generate one
    #[arg(long, value_name = "file")]
    config_defaults: Option<InputFile>,
    /// Directory for the Raft log, the objects and the certificates of this replica
    #[arg(long, value_name = "dir", help_heading = REPLICA)]
    pub data_dir: PathBuf,
    /// Name of this replica, unique in the cluster
    #[arg(long, value_name = "string", default_value = "kontiki", help_heading = REPLICA)]
    pub name: String,
    /// Address at which the other replicas reach this one. Required in multi-replica clusters
    #[arg(long, value_name = "host:port", help_heading = REPLICA)]
    pub peer_address: Option<String>,
    /// Address to listen on for other replicas, if it differs from --peer-address (behind a proxy or a forwarded port)
    #[arg(long, value_name = "ip:port", requires = "peer_address", help_heading = REPLICA)]
    pub peer_bind_address: Option<SocketAddr>,
    /// Additional peer addresses to try if other members have moved. One reachable address is enough
    #[arg(long, value_name = "host:port,...", value_delimiter = ',', help_heading = REPLICA)]
    pub peer_hint: Vec<String>,
    /// All members of a new cluster, including this replica. Once the data directory has a cluster, the addresses are
    /// only hints, like --peer-hint
    #[arg(long, value_name = "name=host:port,...", value_delimiter = ',', help_heading = REPLICA)]
    pub initial_cluster: Vec<String>,
    /// Directory with the shared certificates and keys from `kontiki pki init`. A single replica creates its own
    #[arg(long, value_name = "dir", help_heading = REPLICA)]
    pub pki_dir: Option<PathBuf>,
    /// URL of the API server of a cluster to join, for example https://192.168.10.1:6443. With this flag, the replica
    /// never bootstraps a new cluster. A replica with data checks that the URL belongs to its own cluster
    #[arg(long, value_name = "url", requires = "join_token", conflicts_with = "initial_cluster", help_heading = REPLICA)]
    pub join: Option<String>,
    /// Join token printed by `kontiki token create`
    #[arg(long, value_name = "string", value_parser = join_token::parse, group = "join_token", requires = "join", help_heading = REPLICA)]
    pub token: Option<Token>,
    /// File with the join token, or - for stdin. It can be deleted after the join
    #[arg(long, value_name = "file", group = "join_token", requires = "join", help_heading = REPLICA)]
    pub(super) token_file: Option<InputFile>,
    /// Exit instead of creating a new cluster if the data directory has no data and --join is not set
    #[arg(long, conflicts_with = "initial_cluster", help_heading = REPLICA)]
    never_bootstrap: bool,
    /// Join as a permanent learner, which serves requests but has no vote
    #[arg(long, requires = "join", help_heading = REPLICA)]
    pub learner: bool,
    /// Let a replica that joins without data replace the voter with the same name, after observing that voter
    /// unresponsive for this long. By default, you must remove the old member first
    #[arg(long, value_name = "duration", value_parser = duration, help_heading = REPLICA)]
    pub(super) replace_member_after: Option<Duration>,
    /// Cap the cluster's feature level, so that the previous Kontiki version can still open the data. Default: the
    /// level rises when all members support the next one
    #[arg(long, value_name = "int", value_parser = clap::value_parser!(u32).range(1..), help_heading = REPLICA)]
    pub(super) max_feature_level: Option<u32>,
    /// Virtual IP for the API: an unused address in the replicas' subnet, or one per IP family. One replica owns it at
    /// a time, and another takes over if the owner fails. Requires CAP_NET_ADMIN and CAP_NET_RAW
    #[arg(long, value_name = "ip", value_delimiter = ',', action = ArgAction::Set, help_heading = REPLICA)]
    pub(super) virtual_ip: Vec<IpAddr>,
    /// Network interface on which the virtual IP is announced. Default: the interface whose subnet contains the address
    #[arg(long, value_name = "string", requires = "virtual_ip", help_heading = REPLICA)]
    pub(super) virtual_ip_interface: Option<String>,
    /// Run a witness, which votes but holds no objects and serves no API. It joins with a token from `kontiki token
    /// create --witness`, and rejects flags that apply only to replicas
    #[arg(long, requires = "peer_address", help_heading = REPLICA)]
    pub witness: bool,
    /// Maximum size of the log that a witness keeps for a replica that is down or behind. Above this size, the cluster
    /// has no redundancy until that replica has caught up. Default: 1Gi, or half of --witness-disk-budget
    #[arg(long, value_name = "bytes", value_parser = log_budget, requires = "witness", help_heading = REPLICA)]
    pub witness_log_budget: Option<u64>,
    /// Disk space above which a witness rejects log entries, as on a full disk. Default: no limit
    #[arg(long, value_name = "bytes", value_parser = disk_budget, requires = "witness", help_heading = REPLICA)]
    pub(super) witness_disk_budget: Option<u64>,
    /// For metered links: while all replicas work, send this witness only keepalives. Failovers take longer
    #[arg(long, requires = "witness", help_heading = REPLICA)]
    pub(super) witness_sleep: bool,
    /// Instead of joining, wait until `kontiki witness add` connects from the replicas' site. The token for that command
    /// is in enrollment.json in the data directory
    #[arg(long, requires = "witness", conflicts_with = "join", help_heading = REPLICA)]
    pub(super) witness_enroll: bool,
    /// Address on which a witness serves /metrics, /livez and /readyz over HTTP. Default: none
    #[arg(long, value_name = "ip:port", requires = "witness", help_heading = REPLICA)]
    pub metrics_bind_address: Option<SocketAddr>,

    /// Memory limit used to size this replica's budgets for objects, caches and buffers. Default: the cgroup limit, or
    /// the machine's total memory
    #[arg(long, value_name = "bytes", value_parser = memory_limit, help_heading = REPLICA)]
    pub memory_limit: Option<MemoryLimit>,
    /// Memory for the caches and write buffers of the database. Objects and their history are kept in memory in
    /// addition to this. auto means 1/16 of the memory limit, from 8Mi to 48Mi
    #[arg(long, value_name = "bytes", default_value = "auto", value_parser = storage_budget, help_heading = REPLICA)]
    pub storage_memory_budget: usize,
    /// File with an EncryptionConfiguration: which resources are encrypted on disk, and with which keys. It is reloaded when it
    /// changes
    #[arg(long, value_name = "file", help_heading = REPLICA)]
    pub encryption_provider_config: Option<PathBuf>,
    /// Serve linearizable reads from the leader's lease instead of confirming leadership with a quorum. Safe only if
    /// the machines' clocks run at nearly the same speed, and no hypervisor freezes the clock of a paused VM
    #[arg(long, help_heading = REPLICA)]
    pub leader_lease_reads: bool,
    /// Faults that `kontiki-chaos drill` may inject into this replica. Allow crash only if a supervisor restarts the
    /// process. Default: none
    #[arg(long, value_name = "strings", value_delimiter = ',', help_heading = REPLICA)]
    pub allow_faults: Vec<kontiki_server::config::Fault>,

    /// IP address on which to listen for --secure-port. 0.0.0.0 and :: mean all interfaces, in IPv4 and IPv6
    #[arg(long, value_name = "ip", default_value = "0.0.0.0", help_heading = SECURE)]
    pub bind_address: IpAddr,
    /// Port on which to serve HTTPS
    #[arg(long, value_name = "int", default_value_t = 6443, help_heading = SECURE)]
    pub secure_port: u16,
    /// File with the certificate for HTTPS, followed by intermediate certificates. By default, a certificate is created
    /// in --data-dir
    #[arg(long, value_name = "file", requires = "tls_private_key_file", help_heading = SECURE)]
    pub tls_cert_file: Option<PathBuf>,
    /// File with the private key for --tls-cert-file
    #[arg(long, value_name = "file", requires = "tls_cert_file", help_heading = SECURE)]
    pub tls_private_key_file: Option<PathBuf>,
    /// Additional DNS names and IP addresses for the generated serving certificate, for example those of a load
    /// balancer
    #[arg(long, value_name = "strings", value_delimiter = ',', help_heading = SECURE)]
    pub tls_san: Vec<String>,
    /// Additional serving certificate, selected by SNI: cert,key or cert,key:name,name. Names may be wildcards such as
    /// *.example.com, or IP addresses of this machine. Can be repeated
    #[arg(long, value_name = "namedCertKey", help_heading = SECURE)]
    pub tls_sni_cert_key: Vec<serving::SniCertificate>,
    /// Minimum TLS version
    #[arg(long, value_name = "string", default_value = "VersionTLS12", help_heading = SECURE)]
    pub tls_min_version: TlsVersion,
    /// Cipher suites for TLS 1.2. Default: all secure suites. Insecure suites are never used, and TLS 1.3 suites can't
    /// be configured
    #[arg(long, value_name = "strings", value_delimiter = ',', help_heading = SECURE)]
    pub tls_cipher_suites: Vec<String>,
    /// Maximum number of concurrent requests on an HTTP/2 connection. 0 means 100
    #[arg(long, value_name = "int", default_value_t = 250, value_parser = streams, help_heading = SECURE)]
    pub http2_max_streams_per_connection: u32,

    /// IP address at which clients in the cluster reach this replica (endpoint of the kubernetes service). Default:
    /// --bind-address, or the address of the default network interface, or that of --peer-address
    #[arg(long, value_name = "ip", help_heading = GENERIC)]
    pub advertise_address: Option<IpAddr>,
    /// Port at which clients in the cluster reach this replica, if it differs from --secure-port (behind a proxy)
    #[arg(long, value_name = "int", help_heading = GENERIC)]
    pub advertise_port: Option<u16>,
    /// Host name of the API server for clients, optionally with a port. It is included in the serving certificate, and
    /// in the default of --service-account-jwks-uri
    #[arg(long, value_name = "string", help_heading = GENERIC)]
    pub external_hostname: Option<String>,
    /// API versions to enable or disable: group/version=true, group/version/resource=false, or api/all, api/ga,
    /// api/beta and api/alpha for whole sets. Default: the stable versions
    #[arg(long, value_name = "mapStringString", value_delimiter = ',', help_heading = GENERIC)]
    pub runtime_config: Vec<String>,
    /// Maximum number of concurrent read requests. 0 means no limit. With --enable-priority-and-fairness, the sum of
    /// this flag and --max-mutating-requests-inflight is the total concurrency that is divided among priority levels
    #[arg(long, value_name = "int", default_value_t = 400, help_heading = GENERIC)]
    pub max_requests_inflight: u32,
    /// Maximum number of concurrent write requests. 0 means no limit. See --max-requests-inflight
    #[arg(long, value_name = "int", default_value_t = 200, help_heading = GENERIC)]
    pub max_mutating_requests_inflight: u32,
    /// Queue and schedule requests by FlowSchemas and PriorityLevelConfigurations. If false, requests are only limited
    /// by --max-requests-inflight and --max-mutating-requests-inflight
    #[arg(long, value_name = "bool", default_value = "true", action = ArgAction::Set, num_args = 0..=1,
          require_equals = true, default_missing_value = "true", help_heading = GENERIC)]
    pub enable_priority_and_fairness: bool,
    /// Serve /debug/flags/v, which changes the log level at run time. There is no /debug/pprof
    // A string, because earlier releases started with any value.
    #[arg(long, value_name = "bool", default_value = "true", num_args = 0..=1, require_equals = true,
          default_missing_value = "true", help_heading = GENERIC)]
    profiling: String,
    /// Timeout for all requests except long-running ones such as watches
    #[arg(long, value_name = "duration", default_value = "1m0s", value_parser = duration, help_heading = GENERIC)]
    pub request_timeout: Duration,
    /// Minimum timeout of watches in seconds. A watch without timeoutSeconds gets a random timeout between this value
    /// and twice this value. 0 means no timeout
    #[arg(long, value_name = "int", default_value_t = 1800, help_heading = GENERIC)]
    pub min_request_timeout: u64,
    /// Time to continue serving after SIGTERM while /readyz fails, so that load balancers can remove this replica
    #[arg(long, value_name = "duration", default_value = "0s", value_parser = duration, help_heading = GENERIC)]
    pub shutdown_delay_duration: Duration,
    /// Period over which watches are closed during shutdown, so that clients don't all reconnect at once. At least 200
    /// are closed per second. 0 closes all at once
    #[arg(long, value_name = "duration", default_value = "0s", value_parser = duration, help_heading = GENERIC)]
    pub shutdown_watch_termination_grace_period: Duration,
    /// Fraction of HTTP/2 requests after which the client is asked to reconnect (GOAWAY), so that a load balancer can
    /// rebalance connections. Requests in progress continue. From 0 (off) to 0.02; 0.001 is a good start
    #[arg(long, value_name = "float", default_value_t = 0.0, value_parser = goaway_chance, allow_negative_numbers = true,
          help_heading = GENERIC)]
    pub goaway_chance: f64,
    /// Kubernetes version to serve: 1.34 to 1.37 (1.37 is a preview). Changing the value upgrades or rolls back an
    /// existing cluster, like `kontiki upgrade`. Default: the cluster's current version, or 1.36 for a new cluster
    #[arg(long, value_name = "strings", value_delimiter = ',', help_heading = GENERIC)]
    pub emulated_version: Vec<String>,
    /// Kubernetes feature gates to enable or disable, for example HPAScaleToZero=true,WatchList=false. AllBeta sets all
    /// beta gates. Gates of other components are accepted
    #[arg(long, value_name = "strings", value_delimiter = ',', help_heading = GENERIC)]
    pub feature_gates: Vec<String>,
    /// Regular expressions for the origins whose scripts may call the API from a browser (CORS). Each must match the
    /// start and the end of the host, for example //example\.com(:|$)
    #[arg(long, value_name = "strings", value_delimiter = ',', value_parser = serving::cors_origin,
          help_heading = GENERIC)]
    pub cors_allowed_origins: Vec<kontiki_api::kinds::go_regex::Pattern>,
    /// Directives for the Strict-Transport-Security header, for example max-age=31536000,includeSubDomains,preload
    #[arg(long, value_name = "strings", value_delimiter = ',', value_parser = serving::hsts_directive,
          help_heading = GENERIC)]
    pub strict_transport_security_directives: Vec<String>,

    #[command(flatten)]
    pub authentication: AuthenticationFlags,

    /// Ordered list of authorizers. Default: Node,RBAC
    #[arg(long, value_name = "strings", value_delimiter = ',', help_heading = AUTHORIZATION)]
    pub authorization_mode: Vec<AuthorizationMode>,
    /// File with an AuthorizationConfiguration, instead of the other flags of this section. Changes take effect without a
    /// restart
    #[arg(long, value_name = "file", help_heading = AUTHORIZATION)]
    pub authorization_config: Option<PathBuf>,
    /// Kubeconfig of the webhook for --authorization-mode=Webhook
    #[arg(long, value_name = "file", help_heading = AUTHORIZATION)]
    pub authorization_webhook_config_file: Option<PathBuf>,
    /// Version of the SubjectAccessReviews that the webhook receives: v1 or v1beta1. Default: v1beta1
    #[arg(long, value_name = "string", help_heading = AUTHORIZATION)]
    pub authorization_webhook_version: Option<String>,
    /// How long to cache authorized responses from the webhook. Default: 5m
    #[arg(long, value_name = "duration", value_parser = duration, help_heading = AUTHORIZATION)]
    pub authorization_webhook_cache_authorized_ttl: Option<Duration>,
    /// How long to cache unauthorized responses from the webhook. Default: 30s
    #[arg(long, value_name = "duration", value_parser = duration, help_heading = AUTHORIZATION)]
    pub authorization_webhook_cache_unauthorized_ttl: Option<Duration>,

    /// Admission plugins to enable in addition to the defaults of kube-apiserver and NodeRestriction
    #[arg(long, value_name = "strings", value_delimiter = ',', help_heading = ADMISSION)]
    pub enable_admission_plugins: Vec<String>,
    /// Default admission plugins to disable
    #[arg(long, value_name = "strings", value_delimiter = ',', help_heading = ADMISSION)]
    pub disable_admission_plugins: Vec<String>,
    /// File with an AdmissionConfiguration for PodSecurity, EventRateLimit, ImagePolicyWebhook, PodNodeSelector and
    /// PodTolerationRestriction
    #[arg(long, value_name = "file", help_heading = ADMISSION)]
    pub admission_control_config_file: Option<PathBuf>,
    /// Seconds that a pod stays on a node that is not ready, unless the pod has its own toleration
    #[arg(long, value_name = "int", default_value = "300", help_heading = ADMISSION)]
    pub default_not_ready_toleration_seconds: i64,
    /// Seconds that a pod stays on a node that is unreachable, unless the pod has its own toleration
    #[arg(long, value_name = "int", default_value = "300", help_heading = ADMISSION)]
    pub default_unreachable_toleration_seconds: i64,

    #[command(flatten)]
    pub audit: AuditFlags,

    /// File with the client certificate for connections to kubelets. By default, the cluster's CA issues one in the
    /// group system:masters
    #[arg(long, value_name = "file", requires = "kubelet_client_key", help_heading = KUBELETS)]
    pub kubelet_client_certificate: Option<PathBuf>,
    /// File with the private key for --kubelet-client-certificate
    #[arg(long, value_name = "file", requires = "kubelet_client_certificate", help_heading = KUBELETS)]
    pub kubelet_client_key: Option<PathBuf>,
    /// File with the CA of kubelets' serving certificates. Without it, these certificates are not verified
    #[arg(long, value_name = "file", help_heading = KUBELETS)]
    pub kubelet_certificate_authority: Option<PathBuf>,
    /// Types of node addresses for connections to kubelets, in order of preference
    #[arg(long, value_name = "strings", value_delimiter = ',',
          default_value = "Hostname,InternalDNS,InternalIP,ExternalDNS,ExternalIP", help_heading = KUBELETS)]
    pub kubelet_preferred_address_types: Vec<String>,
    /// Port of kubelets on nodes whose status doesn't report one
    #[arg(long, value_name = "int", default_value_t = 10250, help_heading = KUBELETS)]
    pub kubelet_port: u16,
    /// Timeout for connecting to kubelets, pods and services, and again for the TLS handshake. Unless this flag is set, the
    /// handshake of exec, attach and port forwarding has no timeout. 0 means no timeout
    #[arg(long, value_name = "duration", default_value = "30s", value_parser = duration, help_heading = KUBELETS)]
    pub kubelet_timeout: Duration,

    /// Directory or s3://bucket/prefix for scheduled snapshots. One replica at a time takes them, so all replicas need
    /// the same flags, and a shared directory or S3. S3 credentials are read from the AWS environment variables
    #[arg(long, value_name = "dir", value_hint = ValueHint::DirPath, help_heading = SNAPSHOTS)]
    pub snapshot_dir: Option<String>,
    /// Time between snapshots
    #[arg(long, value_name = "duration", default_value = "1h0m0s", value_parser = duration, requires = "snapshot_dir",
          help_heading = SNAPSHOTS)]
    pub snapshot_interval: Duration,
    /// Number of recent snapshots to keep with their full change history. They cover this many snapshot intervals of
    /// cluster uptime, including the current interval. Older snapshots are deleted once a newer one is verified
    #[arg(long, value_name = "int", default_value = "24", requires = "snapshot_dir",
          help_heading = SNAPSHOTS)]
    pub snapshot_keep: NonZeroU16,
    /// Also keep the first snapshot of each hour, for this many hours of cluster uptime
    #[arg(long, value_name = "int", default_value = "0", requires = "snapshot_dir", help_heading = SNAPSHOTS)]
    pub(super) snapshot_keep_hourly: u16,
    /// Also keep the first snapshot of each day, for this many days of cluster uptime
    #[arg(long, value_name = "int", default_value = "0", requires = "snapshot_dir", help_heading = SNAPSHOTS)]
    pub(super) snapshot_keep_daily: u16,
    /// Also keep the first snapshot of each week, for this many weeks of cluster uptime
    #[arg(long, value_name = "int", default_value = "0", requires = "snapshot_dir", help_heading = SNAPSHOTS)]
    pub(super) snapshot_keep_weekly: u16,
    /// File with the key to encrypt snapshots: 32 random bytes in base64. Without it, everyone with access to the files
    /// can read all Secrets
    #[arg(long, value_name = "file", requires = "snapshot_dir", help_heading = SNAPSHOTS)]
    pub snapshot_encryption_key_file: Option<PathBuf>,
    /// URL of an S3-compatible server. Default: AWS
    #[arg(long, value_name = "url", requires = "snapshot_dir", help_heading = SNAPSHOTS)]
    pub snapshot_s3_endpoint: Option<String>,
    /// Declare that --snapshot-dir is off-site even though it looks local, as with a gateway or a directory that is
    /// synced elsewhere. This only affects `kontiki status`
    #[arg(long, requires = "snapshot_dir", help_heading = SNAPSHOTS)]
    pub(super) snapshot_off_site: bool,
    /// How long to keep earlier object versions on disk for `kontiki history` and `kontiki undo`. The change history
    /// uses at most 1 GiB or 5% of the disk. 0 disables and deletes it
    #[arg(long, value_name = "duration", default_value = "24h0m0s", value_parser = duration, help_heading = SNAPSHOTS)]
    pub history_retention: Duration,
    /// Additional changes to keep and list: leases, events and status-only updates. Status-only updates other than node
    /// heartbeats are kept even without this flag
    #[arg(long, value_name = "strings", value_delimiter = ',', value_parser = ["leases", "events", "status"], help_heading = SNAPSHOTS)]
    pub history_include: Vec<String>,

    /// Allow privileged containers. They are allowed by default, unlike in kube-apiserver
    #[arg(long, value_name = "bool", default_value = "true", action = ArgAction::Set, num_args = 0..=1,
          require_equals = true, default_missing_value = "true", help_heading = MISC)]
    pub allow_privileged: bool,
    /// IP range for cluster IPs of services, or one range of each IP family
    #[arg(long, value_name = "string", value_delimiter = ',', default_value = "10.0.0.0/24", help_heading = MISC)]
    pub service_cluster_ip_range: Vec<IpNet>,
    /// Port range for services of type NodePort
    #[arg(long, value_name = "portRange", default_value = "30000-32767", value_parser = port_range,
          help_heading = MISC)]
    pub service_node_port_range: RangeInclusive<u16>,
    /// Time to retain events. 0 means forever
    #[arg(long, value_name = "duration", default_value = "1h0m0s", value_parser = duration, help_heading = MISC)]
    pub event_ttl: Duration,
    /// How the endpoints of the kubernetes service are maintained
    #[arg(long, value_name = "string", default_value = "lease", help_heading = MISC)]
    pub endpoint_reconciler_type: kontiki_server::config::EndpointReconciler,

    /// File with an EgressSelectorConfiguration: proxies for connections to the cluster's nodes, pods and services, and to
    /// webhooks, for example Konnectivity
    #[arg(long, value_name = "file", help_heading = EGRESS)]
    pub egress_selector_config_file: Option<PathBuf>,

    /// File with a TracingConfiguration: sends request spans to an OpenTelemetry collector over OTLP. The endpoint is
    /// localhost:4317 by default
    #[arg(long, value_name = "file", help_heading = TRACES)]
    pub tracing_config_file: Option<PathBuf>,

    #[command(flatten)]
    metrics: MetricFlags,

    #[command(flatten)]
    pub logging: Logging,
}

impl ServeFlags {
    /// Whether the flags can be read a second time. They can't if one of their files is stdin or a pipe.
    pub(super) fn is_repeatable(&self) -> bool {
        self.config_is_repeatable() && !self.token_file.as_ref().is_some_and(InputFile::is_stream)
    }

    fn config_is_repeatable(&self) -> bool {
        self.file.is_repeatable() && !self.config_defaults.as_ref().is_some_and(InputFile::is_stream)
    }

    /// Whether the data directory has a Raft log. The log isn't opened, because a running member checks its flags too.
    pub(super) fn has_data(&self) -> bool {
        self.data_dir.join("log").read_dir().is_ok_and(|mut files| files.next().is_some())
    }
}

// The headings in `--help`.
const REPLICA: &str = "Replica flags";
const GENERIC: &str = "Generic flags";
const SECURE: &str = "Secure serving flags";
const AUTHORIZATION: &str = "Authorization flags";
const ADMISSION: &str = "Admission flags";
const KUBELETS: &str = "Kubelet flags";
const SNAPSHOTS: &str = "Snapshot flags";
const MISC: &str = "Misc flags";
const EGRESS: &str = "Egress selector flags";
const TRACES: &str = "Traces flags";

/// All flags that a witness has.
const WITNESS_FLAGS: [&str; 18] = [
    "config",
    "config-defaults",
    "data-dir",
    "name",
    "peer-address",
    "peer-bind-address",
    "peer-hint",
    "join",
    "token",
    "token-file",
    "witness",
    "witness-log-budget",
    "witness-disk-budget",
    "witness-sleep",
    "witness-enroll",
    "metrics-bind-address",
    "v",
    "logging-format",
];

/// Whether an empty value means that a flag is not set, as in kube-apiserver. For Kontiki's own flags it is an error: an
/// unset variable in `--join=$URL` must not found a cluster. Flags that are repeated for each item have no empty items.
pub fn may_be_empty(flag: &Arg) -> bool {
    let is_kontiki_flag = matches!(flag.get_help_heading(), None | Some(REPLICA | SNAPSHOTS));
    let is_repeated_per_item = matches!(flag.get_action(), ArgAction::Append) && flag.get_value_delimiter().is_none();
    (!is_kontiki_flag && !is_repeated_per_item) || flag.get_long() == Some("encryption-provider-config")
}

/// Parses the HTTP/2 stream limit. As in kube-apiserver, a number that is not positive means 100.
fn streams(text: &str) -> Result<u32, std::num::ParseIntError> {
    let streams: i64 = text.parse()?;
    Ok(if streams > 0 { u32::try_from(streams).unwrap_or(u32::MAX) } else { 100 })
}

/// Parses a quantity such as `48Mi`.
fn bytes(text: &str) -> Option<usize> {
    usize::try_from(Quantity::parse(text).ok()?.value()).ok()
}

/// Parses `--storage-memory-budget`. Returns 0 for `auto`.
fn storage_budget(text: &str) -> Result<usize, &'static str> {
    let bytes = if text == "auto" { Some(0) } else { bytes(text).filter(|bytes| *bytes >= 8 << 20) };
    bytes.ok_or("expected auto or an amount of memory like 48Mi, at least 8Mi")
}

fn memory_limit(text: &str) -> Result<MemoryLimit, &'static str> {
    let bytes = bytes(text).map(|bytes| bytes as u64).filter(|bytes| *bytes >= MIN_LIMIT_BYTES);
    bytes.map(MemoryLimit).ok_or("expected an amount of memory like 512Mi, at least 96M")
}

fn log_budget(text: &str) -> Result<u64, &'static str> {
    let bytes = bytes(text).map(|bytes| bytes as u64).filter(|bytes| *bytes >= 1 << 20);
    bytes.ok_or("expected a size like 256Mi, at least 1Mi")
}

/// Parses `FIRST-LAST`, `FIRST+OFFSET` or a single port.
fn port_range(text: &str) -> Result<RangeInclusive<u16>, String> {
    let wrong = || "expected a port range like 30000-32767 or 30000+100".to_owned();
    let text = text.trim();
    let number = |text: &str| text.parse::<u16>().map_err(|_| wrong());
    let range = if let Some((first, last)) = text.split_once('-') {
        number(first)?..=number(last)?
    } else if let Some((first, offset)) = text.split_once('+') {
        let first = number(first)?;
        first..=first.checked_add(number(offset)?).ok_or_else(wrong)?
    } else {
        let port = number(text)?;
        port..=port
    };
    if range.is_empty() { Err(wrong()) } else { Ok(range) }
}

fn goaway_chance(text: &str) -> Result<f64, &'static str> {
    text.parse().ok().filter(|chance| (0.0..=0.02).contains(chance)).ok_or("expected a number from 0 to 0.02")
}

/// Returns the value of every flag as text, for `/flagz`. Secrets are replaced as in kube-apiserver.
pub fn values(matches: &ArgMatches) -> BTreeMap<String, String> {
    let command = ServeFlags::augment_args(clap::Command::new("serve"));
    let flags = command.get_arguments().filter_map(|flag| Some((flag.get_long()?, flag.get_id().as_str())));
    let name_and_value = |(name, id): (&str, &str)| {
        let items: Vec<_> = matches.get_raw(id).into_iter().flatten().map(|item| item.to_string_lossy()).collect();
        let value = items.join(",");
        // URLs can contain a password.
        let is_secret = name == "token" || value.split_once("://").is_some_and(|(_, rest)| rest.contains('@'));
        (name.to_owned(), if is_secret { "CLASSIFIED".to_owned() } else { value })
    };
    flags.map(name_and_value).collect()
}

/// The names of the flags that were given, on the command line or in the file of `--config`.
pub(super) fn explicit_flags(matches: &ArgMatches) -> BTreeSet<String> {
    let command = ServeFlags::augment_args(clap::Command::new("serve"));
    let is_given = |id: &str| matches.value_source(id) == Some(ValueSource::CommandLine);
    let given = command.get_arguments().filter(|flag| is_given(flag.get_id().as_str()));
    given.filter_map(|flag| flag.get_long().map(str::to_owned)).collect()
}

pub fn run(flags: ServeFlags, matches: &ArgMatches, notes: Notes) -> anyhow::Result<()> {
    let is_small = flags.memory_limit.is_some_and(|limit| limit.0 < kontiki_limits::allocator::SMALL_BYTES);
    if flags.config_is_repeatable() {
        if flags.witness || is_small {
            kontiki_limits::allocator::save_memory();
        }
        kontiki_limits::allocator::return_write_buffers();
    }

    let is_repeatable = flags.is_repeatable();
    let read_again = || read(std::env::args_os().collect());
    start(prepare(flags, matches, notes)?, is_repeatable.then(|| Arc::new(read_again) as ReadFlags))
}

/// Validates a whole command line of `kontiki serve`, and starts nothing.
pub fn read(arguments: Vec<std::ffi::OsString>) -> anyhow::Result<Config> {
    let line = super::pflag::read(super::Cli::command(), arguments).map_err(first_line)?;
    let matches = kontiki_arguments::parse(line.cli, line.arguments).map_err(first_line)?;
    let matches = matches.subcommand_matches("serve").context("the command is not serve")?;
    validate(ServeFlags::from_arg_matches(matches)?, matches, line.notes)
}

/// An error in the flags, without the usage that follows it.
pub fn first_line(error: clap::Error) -> anyhow::Error {
    let message = kontiki_arguments::redacted_message(&error).unwrap_or_else(|| error.to_string());
    anyhow::anyhow!("{}", message.trim_start_matches("error: ").lines().next().unwrap_or_default())
}

/// Starts the log, and validates the flags.
pub fn prepare(flags: ServeFlags, matches: &ArgMatches, notes: Notes) -> anyhow::Result<Config> {
    let set_log_level = flags.logging.start_for_member()?;
    match super::pflag::boolean(&flags.profiling) {
        Some(true) => kontiki_server::log_level::enable(set_log_level),
        Some(false) => {}
        None => tracing::warn!("--profiling is neither true nor false, so /debug/flags/v is disabled"),
    }
    flags.file.log();
    flags.metrics.enforce();
    validate(flags, matches, notes)
}

/// Validates the flags, logs their warnings, and returns the complete configuration. A running replica repeats this to check
/// whether its next start would succeed.
pub fn validate(mut flags: ServeFlags, matches: &ArgMatches, notes: Notes) -> anyhow::Result<Config> {
    if flags.witness
        && let Some(other) = notes.given.iter().find(|name| !WITNESS_FLAGS.contains(&name.as_str()))
    {
        let problem = format!("--{other} does not apply to a witness, which holds no objects and serves no API");
        return Err(configure::error("--witness", problem, "remove that flag").into());
    }
    if flags.never_bootstrap && flags.join.is_none() && !flags.has_data() {
        let problem = format!("{} has no data, and this replica must not create a cluster", flags.data_dir.display());
        let fix = "if the disk is not mounted, mount it. If the data is lost, run `kontiki reset --force`, and then \
                   `kontiki join --replace` or `kontiki init --restore`";
        return Err(configure::error("--never-bootstrap", problem, fix).into());
    }

    let explicit = explicit_flags(matches);
    for warning in notes.warnings.into_iter().chain(flag_checks::warnings(&flags, &explicit)) {
        tracing::warn!("{}", hide_tokens(&warning));
    }
    match flag_checks::check_listeners(&flags) {
        // A member with data can still vote while it waits for its other port.
        Err(clash) if flags.has_data() => tracing::warn!("{clash}"),
        result => result?,
    }

    let told = explicit.into_iter().chain(notes.empty_lists).collect();
    let requested = configure::asked_release(flags.emulated_version.iter().map(String::as_str))?;
    let mut values = values(matches);
    values.insert(
        kontiki_resources::release::FLAG.into(),
        requested.map(|requested| requested.to_string()).unwrap_or_default(),
    );

    // A replica with data starts even if the backup location or key is unusable.
    let backup_error = configure::snapshots(&flags).err().filter(|error| error.flag != "--snapshot-interval");
    if backup_error.is_some() {
        flags.snapshot_dir = None;
    }
    let mut config = Config { flags: values, told, ..configure(flags)? };
    if !config.told.contains("kubelet-timeout") {
        config.kubelets.timeout = KubeletClient::default().timeout;
    }
    config.backup.error = backup_error.map(Arc::new);
    Ok(config)
}

/// Runs a replica or a witness until it stops. `read_flags` reads the flags again, and is `None` if they can only be read once.
pub fn start(config: Config, read_flags: Option<ReadFlags>) -> anyhow::Result<()> {
    let next_start = NextStart { read_flags, boot_problems: super::service::boot_check(&config) };
    if let Some(witness) = &config.witness {
        return replica::witness::run_with(&config, witness, next_start);
    }
    let runtimes = Runtimes::within(config.memory_limit, config.cluster.peer_address.is_some())?;
    runtimes.threads.serving.runtime().block_on(replica::run_with(config, runtimes.threads.clone(), next_start))
}

#[cfg(test)]
mod tests {
    use kontiki_replica::checks::baseline::{NEEDLESS, RELOADED, is_of_file};

    use super::*;

    #[test]
    fn every_setting_has_its_flags_and_is_documented() {
        let command = ServeFlags::augment_args(clap::Command::new("serve"));
        for flag in replica::cluster_wide_flags() {
            assert!(command.get_arguments().any(|argument| argument.get_long() == Some(flag)), "--{flag}");
            assert!(
                include_str!("../../docs/operations/configuration.md").contains(&format!("`--{flag}`")),
                "--{flag}"
            );
        }
    }

    #[test]
    fn baseline_lists_existing_flags_and_overlooks_no_flag_for_a_file() {
        let command = ServeFlags::augment_args(clap::Command::new("serve"));
        let flags: Vec<_> = command.get_arguments().filter_map(|flag| Some((flag.get_long()?, flag))).collect();
        for name in RELOADED.iter().chain(&NEEDLESS) {
            assert!(flags.iter().any(|(flag, _)| flag == name), "--{name}");
        }
        for (name, flag) in flags {
            if flag.get_value_names().is_some_and(|names| names[0] == "file") {
                assert!(is_of_file(name) || name == "audit-log-path", "--{name}");
            }
        }
    }

    #[test]
    fn values_of_flags_contain_no_secrets() {
        let token = format!("{}.{}.{}", "0".repeat(8), "1".repeat(32), "2".repeat(64));
        let line = format!(
            "serve --data-dir=d --join=https://a --token={token} --tls-san=a,b --tls-san=c --learner \
             --snapshot-dir=s3://b --snapshot-s3-endpoint=http://user:password@c"
        );
        let command = ServeFlags::augment_args(clap::Command::new("serve"));
        let found = values(&command.try_get_matches_from(line.split(' ')).unwrap());
        for (name, value) in [
            ("token", "CLASSIFIED"),
            ("snapshot-s3-endpoint", "CLASSIFIED"),
            ("join", "https://a"),
            ("tls-san", "a,b,c"),
            ("learner", "true"),
            ("request-timeout", "1m0s"),
            ("audit-log-path", ""),
        ] {
            assert_eq!(found[name], value, "--{name}");
        }
    }
}
