//! The validated flags that affect requests for resources.

use std::ops::RangeInclusive;
use std::time::Duration;

use clap::ValueEnum;
use ipnet::IpNet;
use kontiki_api::discovery::RuntimeConfig;
use kontiki_api::features::Gates;
use kontiki_api::kinds::core::pods::admission::TOLERATION_SECONDS;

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

/// Who maintains the endpoints of the `kubernetes` service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum EndpointReconciler {
    /// The endpoints are the replicas that renew their leases
    Lease,
    /// Replicas neither create nor change the endpoints
    None,
}
