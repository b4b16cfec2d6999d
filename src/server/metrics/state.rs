//! Metrics that are computed from the state at scrape time: objects, database sizes, service allocators, the timing of
//! peers, caches, the process.

use std::fmt::{self, Write};
use std::sync::LazyLock;
use std::time::Duration;

use ipnet::IpNet;
use kontiki_api::cache::budgets::POLICY_PARAMS;
use kontiki_api::discovery::documents;
use kontiki_api::object::Fields;
use kontiki_api::release::Release;
use kontiki_base::metrics::family;
use kontiki_raft::{PeerTiming, Replica};
use kontiki_storage::{DatabaseStats, Stats, View};
use serde_json::Value;

use crate::aggregator::services::is_available;
use crate::config::Settings;
use kontiki_resources::kinds::services::{allocated_addresses, allocated_ports, pools};

/// The sources of these metrics.
pub struct State<'a> {
    pub store: &'a Stats,
    pub log: &'a DatabaseStats,
    pub view: &'a View,
    pub settings: &'a Settings,
}

impl State<'_> {
    pub fn write(&self, text: &mut String) -> fmt::Result {
        self.objects(text)?;
        self.allocators(text)?;
        self.api_services(text)?;
        database_metrics(text, &[("state", &self.store.database), ("log", self.log)])?;
        cache_metrics(text)?;
        process_metrics(text)?;
        build_info(self.settings.gates.release(), text)
    }

    fn objects(&self, text: &mut String) -> fmt::Result {
        let stats = self.store;
        // Tables with an underscore are internal.
        let tables = || stats.tables.iter().filter(|table| !table.name.as_str().starts_with('_'));
        family(text, "apiserver_resource_objects", "gauge", "Number of stored objects by resource.")?;
        for table in tables() {
            let (resource, group) = table.name.as_str().split_once('.').unwrap_or((table.name.as_str(), ""));
            writeln!(text, "apiserver_resource_objects{{group=\"{group}\",resource=\"{resource}\"}} {}", table.keys)?;
        }
        family(text, "apiserver_storage_objects", "gauge", "Number of stored objects by resource.")?;
        for table in tables() {
            writeln!(text, "apiserver_storage_objects{{resource=\"{}\"}} {}", table.name, table.keys)?;
        }
        // The files of both databases. Only the log has a write-ahead log, which duplicates its memtables.
        let size = stats.database.sst_bytes + self.log.sst_bytes + self.log.memtable_bytes;
        let name = "apiserver_storage_size_bytes{storage_cluster_id=\"kontiki\"}";
        gauge(text, name, "Size of the databases on disk in bytes.", size)?;
        for (name, help, value) in [
            ("kontiki_store_revision", "Newest applied revision.", stats.revision),
            ("kontiki_store_compacted_revision", "Oldest readable revision.", stats.compacted),
            ("kontiki_store_history_events", "Number of retained watch events.", stats.history_events),
            ("kontiki_store_history_bytes", "Size of the retained history in bytes.", stats.history_bytes),
            (
                "kontiki_store_dedup_clients",
                "Number of proposers whose outcomes are retained for deduplication.",
                stats.dedup_clients,
            ),
        ] {
            gauge(text, name, help, value)?;
        }
        Ok(())
    }

    /// Cluster IPs and node ports in use.
    fn allocators(&self, text: &mut String) -> fmt::Result {
        let ranges = pools(self.view, self.settings).unwrap_or_else(|_| self.settings.service_ranges.clone());
        let allocated = |range: &IpNet| allocated_addresses(self.view).filter(|ip| range.contains(ip)).count() as u128;
        let allocated: Vec<(&IpNet, u128)> = ranges.iter().map(|range| (range, allocated(range))).collect();
        let name = "kube_apiserver_clusterip_allocator_allocated_ips";
        family(text, name, "gauge", "Number of allocated cluster IPs by range.")?;
        for (range, allocated) in &allocated {
            writeln!(text, "{name}{{cidr=\"{range}\"}} {allocated}")?;
        }
        let name = "kube_apiserver_clusterip_allocator_available_ips";
        family(text, name, "gauge", "Number of free cluster IPs by range.")?;
        for (range, allocated) in &allocated {
            writeln!(text, "{name}{{cidr=\"{range}\"}} {}", usable(range).saturating_sub(*allocated))?;
        }
        let allocated = allocated_ports(self.view);
        let total = self.settings.node_ports.len();
        let name = "kube_apiserver_nodeport_allocator_allocated_ports";
        gauge(text, name, "Number of allocated node ports.", allocated)?;
        let name = "kube_apiserver_nodeport_allocator_available_ports";
        gauge(text, name, "Number of free node ports.", total.saturating_sub(allocated))
    }

    fn api_services(&self, text: &mut String) -> fmt::Result {
        let name = "aggregator_unavailable_apiservice";
        family(text, name, "gauge", "1 for APIs whose server is unavailable, by the name of their APIService.")?;
        for record in self.view.range("apiservices.apiregistration.k8s.io/", std::ops::Bound::Unbounded) {
            let Ok(object) = serde_json::from_slice::<Value>(&record.value) else { continue };
            let service = object.text_at(&["metadata", "name"]);
            writeln!(text, "{name}{{name=\"{service}\"}} {}", u8::from(is_unavailable(&object)))?;
        }
        Ok(())
    }
}

/// Whether an APIService belongs to another server that can't be used.
fn is_unavailable(service: &Value) -> bool {
    service.at(&["spec", "service"]).is_some() && !is_available(service)
}

/// The number of usable addresses in a range, without the network address and the broadcast address of IPv4.
fn usable(range: &IpNet) -> u128 {
    let bits = u32::from(range.max_prefix_len() - range.prefix_len());
    let total = 1_u128.checked_shl(bits).unwrap_or(u128::MAX);
    total.saturating_sub(if matches!(range, IpNet::V4(_)) { 2 } else { 1 })
}

/// Name, type, help text, and the value.
type DatabaseMetric = (&'static str, &'static str, &'static str, fn(&DatabaseStats) -> f64);

/// RocksDB metrics for both databases of a replica.
const DATABASE: [DatabaseMetric; 12] = [
    ("sst_bytes", "gauge", "Size of all SST files.", |db| db.sst_bytes as f64),
    ("live_sst_bytes", "gauge", "Size of the SST files in the current version.", |db| db.live_sst_bytes as f64),
    ("memtable_bytes", "gauge", "Size of the memtables.", |db| db.memtable_bytes as f64),
    ("block_cache_bytes", "gauge", "Size of the block cache.", |db| db.block_cache_bytes as f64),
    ("pending_compaction_bytes", "gauge", "Estimated bytes to be compacted.", |db| db.pending_compaction_bytes as f64),
    ("wal_bytes_total", "counter", "Bytes written to the write-ahead log.", |db| db.wal_bytes as f64),
    ("flushed_bytes_total", "counter", "Bytes written by memtable flushes.", |db| db.flushed_bytes as f64),
    ("compacted_bytes_total", "counter", "Bytes written by compactions.", |db| db.compacted_bytes as f64),
    ("stall_seconds_total", "counter", "Time for which writes were stalled.", |db| db.stalled_micros as f64 / 1e6),
    ("writes_stopped", "gauge", "1 if writes are stopped.", |db| u8::from(db.writes_stopped).into()),
    ("write_rate", "gauge", "Write rate limit in bytes per second, 0 if writes are not delayed.", |db| {
        db.write_rate as f64
    }),
    ("background_errors", "gauge", "Number of background errors.", |db| db.background_errors as f64),
];

fn database_metrics(text: &mut String, databases: &[(&str, &DatabaseStats)]) -> fmt::Result {
    for (name, kind, help, value) in DATABASE {
        family(text, &format!("kontiki_rocksdb_{name}"), kind, help)?;
        for (database, stats) in databases {
            writeln!(text, "kontiki_rocksdb_{name}{{database=\"{database}\"}} {}", value(stats))?;
        }
    }
    Ok(())
}

/// Name, help text, and the value.
type PeerMetric = (&'static str, &'static str, fn(&PeerTiming) -> Duration);

const PEERS: [PeerMetric; 3] = [
    ("kontiki_peer_round_trip_seconds", "Estimated round-trip time to a peer.", |peer| peer.round_trip),
    ("kontiki_peer_sync_seconds", "Estimated log fsync latency of a peer.", |peer| peer.sync),
    (
        "kontiki_peer_timeout_seconds",
        "Time without contact after which a peer is suspected to have failed, if it is the leader.",
        |peer| peer.timeout,
    ),
];

/// The measurements from which Raft derives its timeouts.
pub fn timing_metrics(text: &mut String, replica: &Replica) -> fmt::Result {
    let timing = replica.timing();
    let members = replica.members();
    let help = "Estimated log fsync latency of this replica.";
    gauge(text, "kontiki_sync_seconds", help, timing.sync.as_secs_f64())?;
    for (name, help, value) in PEERS {
        family(text, name, "gauge", help)?;
        for info in &members {
            if let Some(peer) = timing.peers.get(&info.id) {
                writeln!(text, "{name}{{peer=\"{}\"}} {}", info.member.name, value(peer).as_secs_f64())?;
            }
        }
    }
    Ok(())
}

fn gauge(text: &mut String, name: &str, help: &str, value: impl fmt::Display) -> fmt::Result {
    let family = name.split('{').next().unwrap_or(name);
    self::family(text, family, "gauge", help)?;
    writeln!(text, "{name} {value}")
}

fn cache_metrics(text: &mut String) -> fmt::Result {
    let caches = kontiki_api::cache::sizes();
    let name = "kontiki_cache_bytes";
    family(text, name, "gauge", "Estimated memory of each cache, including its keys and its table.")?;
    for (cache, usage) in &caches {
        writeln!(text, "{name}{{cache=\"{cache}\"}} {}", usage.bytes)?;
    }
    let name = "kontiki_policy_params_bytes";
    family(text, name, "gauge", "Estimated memory of the cached parameters of admission policies.")?;
    writeln!(text, "{name} {}", caches.get(POLICY_PARAMS.name).map_or(0, |usage| usage.bytes))?;
    let name = "kontiki_cache_entries";
    family(text, name, "gauge", "Number of entries by cache, including expired ones that are not evicted yet.")?;
    for (cache, usage) in &caches {
        writeln!(text, "{name}{{cache=\"{cache}\"}} {}", usage.entries)?;
    }
    let name = "kontiki_cache_fill_ratio";
    family(text, name, "gauge", "Size of each cache divided by its limit. Near 1, it evicts entries.")?;
    for (cache, usage) in &caches {
        writeln!(text, "{name}{{cache=\"{cache}\"}} {}", usage.fill_ratio)?;
    }
    Ok(())
}

/// The number behind a name in a file such as `/proc/stat`.
fn number_in(path: &str, name: &str) -> u64 {
    let text = std::fs::read_to_string(path).unwrap_or_default();
    text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok()).unwrap_or_default()
}

/// Read from `/proc`. The collector of the crate prometheus counts CPU time only in whole seconds.
pub fn process_metrics(text: &mut String) -> fmt::Result {
    // `USER_HZ` is 100 on all supported platforms.
    const TICKS_PER_SECOND: f64 = 100.0;
    // Field numbers of `/proc/PID/stat`, from proc(5).
    const USER_TIME: usize = 14;
    const SYSTEM_TIME: usize = 15;
    const START_TIME: usize = 22;
    const VIRTUAL_SIZE: usize = 23;
    // Read once: it moves when the clock is set, and alerts take each change of the start time for a restart.
    static BOOTED: LazyLock<u64> = LazyLock::new(|| number_in("/proc/stat", "btime"));
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // The command name may contain spaces. The fields after it start with number 3.
    let fields: Vec<&str> = stat.rsplit_once(')').map_or(Vec::new(), |(_, rest)| rest.split_whitespace().collect());
    let field = |number: usize| fields.get(number - 3).and_then(|f| f.parse::<u64>().ok()).unwrap_or_default();
    let cpu = (field(USER_TIME) + field(SYSTEM_TIME)) as f64 / TICKS_PER_SECOND;
    writeln!(
        text,
        "# HELP process_cpu_seconds_total Total user and system CPU time spent in seconds.\n\
         # TYPE process_cpu_seconds_total counter\nprocess_cpu_seconds_total {cpu}"
    )?;
    let started = *BOOTED as f64 + field(START_TIME) as f64 / TICKS_PER_SECOND;
    let files = std::fs::read_dir("/proc/self/fd").map_or(0, Iterator::count);
    let limit = number_in("/proc/self/limits", "Max open files");
    let resident = number_in("/proc/self/status", "VmRSS:") << 10;
    gauge(text, "process_resident_memory_bytes", "Resident memory size in bytes.", resident)?;
    gauge(text, "process_virtual_memory_bytes", "Virtual memory size in bytes.", field(VIRTUAL_SIZE))?;
    gauge(text, "process_start_time_seconds", "Start time of the process since unix epoch in seconds.", started)?;
    gauge(text, "process_open_fds", "Number of open file descriptors.", files)?;
    gauge(text, "process_max_fds", "Maximum number of open file descriptors.", limit)
}

/// The version as in `/version`.
fn build_info(release: Release, text: &mut String) -> fmt::Result {
    let version = documents::version_of(release);
    let labels = [
        ("build_date", "buildDate"),
        ("compiler", "compiler"),
        ("git_commit", "gitCommit"),
        ("git_tree_state", "gitTreeState"),
        ("git_version", "gitVersion"),
        ("go_version", "goVersion"),
        ("major", "major"),
        ("minor", "minor"),
        ("platform", "platform"),
    ];
    let labels = labels.map(|(label, field)| format!("{label}=\"{}\"", version.text_at(&[field])));
    let name = format!("kubernetes_build_info{{{}}}", labels.join(","));
    gauge(text, &name, "Constant 1, labeled with the version.", 1)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn api_service_is_unavailable_unless_its_server_passes_the_checks() {
        let of = |service: Value, status: &str| {
            is_unavailable(&json!({
                "spec": service, "status": {"conditions": [{"type": "Available", "status": status}]},
            }))
        };
        let remote = json!({"service": {"name": "metrics-server"}});
        assert_eq!([of(remote.clone(), "True"), of(remote, "False"), of(json!({}), "False")], [false, true, false]);
    }
}
