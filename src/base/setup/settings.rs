//! The choices of `kontiki init` that all machines of a cluster share, and their validation.
//!
//! Machines write these values into configuration files as root. Validation therefore admits no character that means
//! something to a shell, to systemd or to CoreDNS.

use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

use ipnet::Ipv4Net;
use kontiki_api::kinds::names;
use serde::{Deserialize, Serialize};

/// The port on which the replicas of `kontiki init` and `kontiki join` serve the API.
pub const API_PORT: u16 = 6443;

/// By convention, the cluster DNS has the tenth address of the Service range.
const DNS_ADDRESS_INDEX: u32 = 10;
const SERVICE_PREFIX_LENGTHS: RangeInclusive<u8> = 12..=28;
/// Each node gets a /24, and the controller manager allocates at most 2^16 of them.
const POD_PREFIX_LENGTHS: RangeInclusive<u8> = 8..=24;
/// The built-in pod network uses the last octet of a node's address as the third octet of its pods' addresses.
const BUILT_IN_POD_PREFIX_LENGTH: u8 = 16;
const MAX_LOCATION_BYTES: usize = 512;

/// Unknown fields are an error, so that a machine never ignores a setting of a newer Kontiki version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ClusterSettings {
    pub api_address: ApiAddress,
    #[serde(with = "cidr")]
    pub service_range: Ipv4Net,
    #[serde(with = "cidr")]
    pub pod_range: Ipv4Net,
    pub dns_domain: String,
    /// Whether Kontiki runs CoreDNS.
    pub dns: bool,
    /// Whether nodes run the built-in pod network.
    pub pod_network: bool,
    /// Whether nodes run kube-proxy.
    pub kube_proxy: bool,
    pub fast_failover: bool,
    pub backup: Option<BackupSettings>,
}

/// Where nodes and clients reach the API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub enum ApiAddress {
    /// An address that moves among the replicas.
    VirtualIp(Ipv4Addr),
    /// The operator's load balancer. The host is a DNS name or an IPv4 address.
    LoadBalancer { host: String, port: u16 },
    /// One replica's own address.
    Machine(Ipv4Addr),
}

/// The backup location. It never includes credentials.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct BackupSettings {
    /// An absolute path, or `s3://bucket/prefix`.
    pub location: String,
    /// The URL of an S3-compatible server.
    pub s3_endpoint: Option<String>,
}

impl ClusterSettings {
    /// Settings with all parts enabled, and without fast failover or a backup.
    pub fn new(api_address: ApiAddress, service_range: Ipv4Net, pod_range: Ipv4Net) -> ClusterSettings {
        ClusterSettings {
            api_address,
            service_range,
            pod_range,
            dns_domain: "cluster.local".into(),
            dns: true,
            pod_network: true,
            kube_proxy: true,
            fast_failover: false,
            backup: None,
        }
    }

    /// The cluster IP of the `kube-dns` Service.
    pub fn dns_address(&self) -> Ipv4Addr {
        Ipv4Addr::from_bits(self.service_range.network().to_bits().saturating_add(DNS_ADDRESS_INDEX))
    }

    /// Everything that is wrong with these settings. Check this before using settings from any source.
    pub fn problems(&self) -> Vec<String> {
        let ClusterSettings { service_range, pod_range, dns_domain, .. } = self;
        let mut problems = Vec::from_iter(self.api_address.problem());

        for (name, range, lengths) in
            [("Service range", service_range, SERVICE_PREFIX_LENGTHS), ("pod range", pod_range, POD_PREFIX_LENGTHS)]
        {
            problems.extend(range_problem(*range, &lengths).map(|problem| format!("the {name} {range} {problem}")));
            if let Some(address) = self.api_address.ip().filter(|address| range.contains(address)) {
                problems.push(format!("the {name} {range} contains the API address {address}"));
            }
        }
        if service_range.contains(pod_range) || pod_range.contains(service_range) {
            problems.push(format!("the Service range {service_range} overlaps the pod range {pod_range}"));
        }
        if self.pod_network && pod_range.prefix_len() != BUILT_IN_POD_PREFIX_LENGTH {
            problems.push(format!(
                "the built-in pod network needs a /{BUILT_IN_POD_PREFIX_LENGTH} pod range, not {pod_range}"
            ));
        }

        if !is_dns_name(dns_domain) {
            problems.push(format!("the DNS domain {dns_domain:?} is not a lowercase DNS name like cluster.local"));
        }
        problems.extend(self.backup.as_ref().and_then(BackupSettings::problem).map(str::to_owned));
        problems
    }

    /// The changes from `self` to `next` that a cluster can't make, because its Services and pods use the old values.
    pub fn forbidden_changes(&self, next: &ClusterSettings) -> Vec<String> {
        let fixed = [
            ("Service range", self.service_range.to_string(), next.service_range.to_string()),
            ("pod range", self.pod_range.to_string(), next.pod_range.to_string()),
            ("DNS domain", self.dns_domain.clone(), next.dns_domain.clone()),
        ];
        let changed = fixed.into_iter().filter(|(_, old, new)| old != new);
        changed.map(|(name, old, new)| format!("the cluster's {name} is {old}, and can't change to {new}")).collect()
    }
}

impl ApiAddress {
    /// Parses a load balancer's `host` or `host:port`, with or without `https://`.
    pub fn load_balancer(text: &str) -> Result<ApiAddress, String> {
        let authority = text.strip_prefix("https://").unwrap_or(text).trim_end_matches('/');
        let (host, port) = match authority.rsplit_once(':') {
            Some((host, port)) => (host, port.parse().map_err(|_| "expected HOST or HOST:PORT")?),
            None => (authority, API_PORT),
        };
        let address = ApiAddress::LoadBalancer { host: host.to_ascii_lowercase(), port };
        address.problem().map_or(Ok(address), Err)
    }

    pub fn host(&self) -> String {
        match self {
            ApiAddress::VirtualIp(address) | ApiAddress::Machine(address) => address.to_string(),
            ApiAddress::LoadBalancer { host, .. } => host.clone(),
        }
    }

    /// The host, unless it is a DNS name.
    pub fn ip(&self) -> Option<Ipv4Addr> {
        self.host().parse().ok()
    }

    pub fn port(&self) -> u16 {
        if let ApiAddress::LoadBalancer { port, .. } = self { *port } else { API_PORT }
    }

    pub fn url(&self) -> String {
        format!("https://{}:{}", self.host(), self.port())
    }

    fn problem(&self) -> Option<String> {
        let host = self.host();
        let problem = match self.ip() {
            Some(address) if !is_routable(address) => "is not an address that other machines can reach",
            None if !is_dns_name(&host) => "is neither a DNS name nor an IPv4 address",
            _ if self.port() == 0 => "needs a port between 1 and 65535",
            _ => return None,
        };
        Some(format!("the API address {host:?} {problem}"))
    }
}

impl BackupSettings {
    /// The messages don't quote the values, because a mistaken URL may contain a password.
    fn problem(&self) -> Option<&'static str> {
        let bucket_and_prefix = self.location.strip_prefix("s3://");
        let Some(path) = bucket_and_prefix.or(self.location.strip_prefix('/')) else {
            return Some("the backup location must be an absolute path or s3://bucket/prefix");
        };
        if !is_plain_path(path, "._-+=") {
            return Some(
                "the backup location must name a directory or bucket, using at most 512 letters, digits and \
                 characters from /._-+=, without `.` or `..` segments",
            );
        }

        let endpoint = self.s3_endpoint.as_deref()?;
        if bucket_and_prefix.is_none() {
            return Some("an S3 endpoint needs a backup location like s3://bucket/prefix");
        }
        let server = endpoint.strip_prefix("https://").or(endpoint.strip_prefix("http://"));
        let is_valid = server.is_some_and(|server| is_plain_path(server, "._-:[]"));
        (!is_valid).then_some("the S3 endpoint must be a URL like https://s3.example.com:9000, without credentials")
    }
}

fn range_problem(range: Ipv4Net, lengths: &RangeInclusive<u8>) -> Option<String> {
    if !lengths.contains(&range.prefix_len()) {
        Some(format!("must have a size between /{} and /{}", lengths.start(), lengths.end()))
    } else if range != range.trunc() {
        Some(format!("must start at its network address: use {}", range.trunc()))
    } else if !is_routable(range.network()) || !is_routable(range.broadcast()) {
        Some("contains reserved addresses".into())
    } else {
        None
    }
}

fn is_routable(address: Ipv4Addr) -> bool {
    let is_local = address.octets()[0] == 0 || address.is_loopback() || address.is_link_local();
    !is_local && !address.is_multicast() && !address.is_broadcast()
}

/// Whether the text is an RFC 1123 name, and not a mistyped IP address.
fn is_dns_name(text: &str) -> bool {
    let is_label = |label| names::dns_label(label).is_empty();
    text.len() <= 253 && text.split('.').all(is_label) && text.contains(|c: char| c.is_ascii_lowercase())
}

/// Whether a relative path has only ordinary segments, made of letters, digits and `punctuation`.
fn is_plain_path(path: &str, punctuation: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || punctuation.contains(c);
    let is_plain = |segment: &str| !matches!(segment, "" | "." | "..") && segment.chars().all(is_allowed);
    path.len() <= MAX_LOCATION_BYTES && path.trim_end_matches('/').split('/').all(is_plain)
}

/// Encodes a range as text, such as `10.96.0.0/16`.
mod cidr {
    use ipnet::Ipv4Net;
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(range: &impl std::fmt::Display, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(range)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Ipv4Net, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map_err(|_| D::Error::custom("expected an IPv4 range like 10.96.0.0/16"))
    }
}
