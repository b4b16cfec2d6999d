//! Maintains the `kubernetes` Service and its endpoints, which are the replicas that serve.
//!
//! With a virtual IP, that address is the only ready endpoint: the connections of pods then follow it at once when a machine
//! fails. The replicas are then listed as not ready, so that they remain discoverable. They become ready again if the virtual IP is
//! unreachable, or if no other replica could take it over. A replica with a wrong clock is listed as not ready too.
//!
//! A change of leader must neither remove a running replica from the endpoints, nor bring back a crashed one. A Lease is deleted
//! only after it has expired, and only if it hasn't been renewed since.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};

use kontiki_api::discovery::Registry;
use kontiki_api::error::Result;
use kontiki_api::kinds::core::service_alloc::address_object;
use kontiki_api::object::Fields;
use kontiki_base::protocol::VIRTUAL_HOSTNAME;
use kontiki_storage::{Record, Revision, Transaction, View};
use kontiki_store::decode_stored;
use kontiki_store::internal;
use serde_json::{Value, json};
use tokio::time::{Duration, Instant};

use super::identity::{ADDRESS, Identity, LABEL, lease_name};
use crate::store_deadline;
use kontiki_operations::Server;
use kontiki_operations::clocks::LEASE_TIMEOUT;
use kontiki_operations::virtual_ip::LEASES;
use kontiki_server::config::EndpointReconciler;
use kontiki_virtual_ip::report::{Report, is_unreachable};

const ENDPOINTS: &str = "endpoints/default/kubernetes";
const SLICES: &str = "endpointslices.discovery.k8s.io/default/kubernetes";
/// A member's expired lease is deleted after this time. Any other lease is deleted as soon as it expires.
const LEASE_RETENTION: Duration = Duration::from_secs(3600);

/// The addresses at which the API is served.
#[derive(Default)]
struct Live {
    replicas: BTreeSet<SocketAddr>,
    /// Those of `replicas` that have a wrong clock.
    wrong_clocks: BTreeSet<SocketAddr>,
    virtual_ips: BTreeSet<SocketAddr>,
}

impl Live {
    /// All addresses, and whether each is ready.
    fn all(&self) -> impl Iterator<Item = (SocketAddr, bool)> {
        let are_all_wrong = self.replicas.is_subset(&self.wrong_clocks);
        let replicas = self.replicas.iter().map(move |address| {
            let has_best_clock = are_all_wrong || !self.wrong_clocks.contains(address);
            (*address, self.virtual_ips.is_empty() && has_best_clock)
        });
        self.virtual_ips.iter().map(|address| (*address, true)).chain(replicas)
    }
}

/// The last observed renewal of a lease.
#[derive(Clone, Copy)]
struct Renewal {
    revision: Revision,
    /// Counted from when the leader saw the renewal, because the clocks of machines differ.
    expires_at: Instant,
}

/// The state of one term of leadership.
#[derive(Default)]
pub struct Reconciler {
    /// The renewals by the key of their lease.
    leases: HashMap<String, Renewal>,
}

impl Reconciler {
    pub async fn reconcile(&mut self, server: &Server, identity: &Identity) -> Result<()> {
        let registry = server.context.registry();
        let view = server.context.replica.store().view();
        let mut transactions = Vec::new();
        let live = self.live(server, &view, &mut transactions)?;
        if !live.replicas.is_empty() {
            service(server, &registry, &view, identity.address.port(), &mut transactions)?;
            if are_maintained(server) {
                endpoints(&registry, &view, &live, &mut transactions)?;
                slices(&registry, &view, &live, &mut transactions)?;
            }
        }
        for transaction in transactions {
            // After a conflict, the next round continues with the new state.
            server.context.proposer.propose(transaction, store_deadline(&server.context.replica)).await?;
        }
        Ok(())
    }

    /// Returns the addresses of the replicas that serve, and adds deletions of obsolete leases to `transactions`.
    fn live(&mut self, server: &Server, view: &View, transactions: &mut Vec<Transaction>) -> Result<Live> {
        let now = Instant::now();
        let mut live = Live::default();
        let is_first_round = self.leases.is_empty();
        let wrong_clocks = leases_with_wrong_clocks(server);
        let mut seen = HashMap::new();
        let mut reports: BTreeMap<SocketAddr, Vec<Report>> = BTreeMap::new();
        for record in view.prefix(LEASES) {
            let lease = decode_stored(record)?;
            if lease.text_at(&["metadata", "labels", LABEL]) != "kube-apiserver" {
                continue;
            }
            let address = lease.text_at(&["metadata", "annotations", ADDRESS]).parse::<SocketAddr>().ok();

            let expires_at = match self.leases.get(record.key.as_str()) {
                Some(renewal) if renewal.revision == record.modified => renewal.expires_at,
                None if is_first_round && was_dropped(view, record, address)? => now,
                _ => now + LEASE_TIMEOUT,
            };
            seen.insert(record.key.as_str().to_owned(), Renewal { revision: record.modified, expires_at });

            if now < expires_at {
                let Some(address) = address else { continue };
                live.replicas.insert(address);
                if wrong_clocks.contains(lease.text_at(&["metadata", "name"])) {
                    live.wrong_clocks.insert(address);
                }
                if let Some(report) =
                    Report::from_lease(&lease).into_iter().find(|report| report.address.is_ipv4() == address.is_ipv4())
                {
                    reports.entry(report.address).or_default().push(report);
                }
            } else if now - expires_at > LEASE_RETENTION || !belongs_to_member(server, &lease) {
                transactions.push(internal::delete(record));
            }
        }
        self.leases = seen;
        // A virtual IP that only one of several replicas is configured for is never checked, and would be lost with that replica.
        reports.retain(|_, reports| reports.len() >= live.replicas.len().min(2) && !is_unreachable(&*reports));
        live.virtual_ips = reports.into_keys().collect();
        Ok(live)
    }
}

/// The Lease names of the replicas whose clocks are wrong.
fn leases_with_wrong_clocks(server: &Server) -> BTreeSet<String> {
    let members = server.context.replica.members();
    let clocks = server.status.clocks.lock();
    members.iter().filter(|info| clocks.wrong().contains(&info.id)).map(|info| lease_name(&info.member.name)).collect()
}

/// Whether the endpoints were written after the lease's last renewal, and without its address. That is how a new leader learns
/// that an earlier one has seen the lease expire.
fn was_dropped(view: &View, lease: &Record, address: Option<SocketAddr>) -> Result<bool> {
    let Some(address) = address else { return Ok(false) };
    let endpoints_are_newer = view.get(ENDPOINTS).is_some_and(|endpoints| endpoints.modified > lease.modified);
    Ok(endpoints_are_newer && !listed(view)?.replicas.contains(&address))
}

fn belongs_to_member(server: &Server, lease: &Value) -> bool {
    let name = lease.text_at(&["metadata", "name"]);
    server.context.replica.members().iter().any(|info| lease_name(&info.member.name) == name)
}

/// False with `--endpoint-reconciler-type=none`, which leaves the endpoints to somebody else.
pub fn are_maintained(server: &Server) -> bool {
    server.context.settings.endpoint_reconciler == EndpointReconciler::Lease
}

/// The addresses in the stored endpoints.
fn listed(view: &View) -> Result<Live> {
    let endpoints = view.get(ENDPOINTS).map(|record| decode_stored(record)).transpose()?.unwrap_or_default();
    let mut live = Live::default();
    for subset in endpoints.list_at(&["subsets"]) {
        let port = subset.list_at(&["ports"]).iter().find_map(|port| u16::try_from(port.int_at(&["port"])?).ok());
        let address = |entry: &Value| entry.text_at(&["ip"]).parse::<IpAddr>().ok().zip(port).map(SocketAddr::from);
        let not_ready = subset.list_at(&["notReadyAddresses"]);
        for entry in subset.list_at(&["addresses"]).iter().chain(not_ready) {
            let is_virtual = entry.text_at(&["hostname"]) == VIRTUAL_HOSTNAME;
            let list = if is_virtual { &mut live.virtual_ips } else { &mut live.replicas };
            list.extend(address(entry));
        }
        // Without a virtual IP, only a wrong clock makes a replica not ready. With one, the clocks don't matter.
        live.wrong_clocks.extend(not_ready.iter().filter_map(address));
    }
    Ok(live)
}

/// The changes that remove an address from the endpoints. The last one stays: clients have no better one to try.
pub fn without(registry: &Registry, view: &View, address: SocketAddr) -> Result<Vec<Transaction>> {
    let mut live = listed(view)?;
    let mut transactions = Vec::new();
    if live.replicas.remove(&address) && !live.replicas.is_empty() {
        endpoints(registry, view, &live, &mut transactions)?;
        slices(registry, view, &live, &mut transactions)?;
    }
    Ok(transactions)
}

/// Creates the `kubernetes` Service, so that it exists when a replica is ready.
pub async fn ensure_service(server: &Server, identity: &Identity) -> Result<()> {
    let registry = server.context.registry();
    let view = server.context.replica.store().view();
    let mut transactions = Vec::new();
    service(server, &registry, &view, identity.address.port(), &mut transactions)?;
    for transaction in transactions {
        // In a conflict, another replica has created it.
        server.context.proposer.propose(transaction, store_deadline(&server.context.replica)).await?;
    }
    Ok(())
}

/// The `kubernetes` Service with its fixed cluster IP.
fn service(
    server: &Server,
    registry: &Registry,
    view: &View,
    port: u16,
    transactions: &mut Vec<Transaction>,
) -> Result<()> {
    let Some(address) = server.context.settings.service_ranges.first().and_then(|range| range.hosts().next()) else {
        return Ok(());
    };
    let family = if address.is_ipv4() { "IPv4" } else { "IPv6" };
    let service = json!({
        "kind": "Service",
        "apiVersion": "v1",
        "metadata": {
            "name": "kubernetes",
            "namespace": "default",
            "labels": {"component": "apiserver", "provider": "kubernetes"},
        },
        "spec": {
            "ports": [{"name": "https", "protocol": "TCP", "port": 443, "targetPort": port}],
            "clusterIP": address.to_string(),
            "clusterIPs": [address.to_string()],
            "type": "ClusterIP",
            "sessionAffinity": "None",
            "ipFamilies": [family],
            "ipFamilyPolicy": "SingleStack",
            "internalTrafficPolicy": "Cluster",
        },
        "status": {"loadBalancer": {}},
    });
    if internal::find(registry, view, &service)?.is_some() {
        return Ok(());
    }
    let mut creation = internal::create(registry, service, internal::MANAGER)?;
    let claim = address_object(address, "default", "kubernetes");
    if internal::find(registry, view, &claim)?.is_some() {
        tracing::warn!(%address, "another service uses the address of the kubernetes service");
        return Ok(());
    }
    let claim = internal::create(registry, claim, internal::MANAGER)?;
    creation.conditions.extend(claim.conditions);
    creation.writes.extend(claim.writes);
    transactions.push(creation);
    Ok(())
}

/// Groups the addresses by port. Usually all replicas have the same.
fn by_port(live: &Live) -> BTreeMap<u16, Vec<(IpAddr, bool)>> {
    let mut groups: BTreeMap<u16, Vec<(IpAddr, bool)>> = BTreeMap::new();
    for (address, is_ready) in live.all() {
        groups.entry(address.port()).or_default().push((address.ip(), is_ready));
    }
    groups
}

fn ports(port: u16) -> Value {
    json!([{"name": "https", "port": port, "protocol": "TCP"}])
}

fn endpoints(registry: &Registry, view: &View, live: &Live, transactions: &mut Vec<Transaction>) -> Result<()> {
    let subset = |(port, addresses): (u16, Vec<(IpAddr, bool)>)| {
        let entry = |(ip, _): &(IpAddr, bool)| {
            if live.virtual_ips.contains(&SocketAddr::new(*ip, port)) {
                json!({"ip": ip.to_string(), "hostname": VIRTUAL_HOSTNAME})
            } else {
                json!({"ip": ip.to_string()})
            }
        };
        let mut subset = json!({});
        for (list, is_ready) in [("addresses", true), ("notReadyAddresses", false)] {
            let entries: Vec<Value> = addresses.iter().filter(|address| address.1 == is_ready).map(entry).collect();
            if !entries.is_empty() {
                subset[list] = entries.into();
            }
        }
        subset["ports"] = ports(port);
        subset
    };
    let wanted = json!({
        "kind": "Endpoints",
        "apiVersion": "v1",
        "metadata": {
            "name": "kubernetes",
            "namespace": "default",
            "labels": {"endpointslice.kubernetes.io/skip-mirror": "true"},
        },
        "subsets": by_port(live).into_iter().map(subset).collect::<Vec<_>>(),
    });
    create_or_update(registry, view, wanted, &["subsets"], transactions)
}

/// An EndpointSlice has one port and one IP family. The first one has the name of the Service.
fn slices(registry: &Registry, view: &View, live: &Live, transactions: &mut Vec<Transaction>) -> Result<()> {
    let mut groups: BTreeMap<(bool, u16), Vec<(IpAddr, bool)>> = BTreeMap::new();
    for (address, is_ready) in live.all() {
        groups.entry((address.is_ipv6(), address.port())).or_default().push((address.ip(), is_ready));
    }
    let mut names = BTreeSet::new();
    for (index, ((ipv6, port), addresses)) in groups.into_iter().enumerate() {
        let family = if ipv6 { "IPv6" } else { "IPv4" };
        let name = match index {
            0 => "kubernetes".to_owned(),
            _ => format!("kubernetes-{}-{port}", family.to_ascii_lowercase()),
        };
        let endpoint =
            |(ip, is_ready): &(IpAddr, bool)| json!({"addresses": [ip.to_string()], "conditions": {"ready": is_ready}});
        let wanted = json!({
            "kind": "EndpointSlice",
            "apiVersion": "discovery.k8s.io/v1",
            "metadata": {
                "name": name,
                "namespace": "default",
                "labels": {"kubernetes.io/service-name": "kubernetes"},
            },
            "addressType": family,
            "endpoints": addresses.iter().map(endpoint).collect::<Vec<_>>(),
            "ports": ports(port),
        });
        names.insert(name);
        create_or_update(registry, view, wanted, &["addressType", "endpoints", "ports"], transactions)?;
    }
    for record in view.prefix(SLICES) {
        let slice = decode_stored(record)?;
        // Only slices that this loop created.
        if slice.text_at(&["metadata", "labels", "kubernetes.io/service-name"]) == "kubernetes"
            && slice.at(&["metadata", "labels", "endpointslice.kubernetes.io/managed-by"]).is_none()
            && !names.contains(slice.text_at(&["metadata", "name"]))
        {
            transactions.push(internal::delete(record));
        }
    }
    Ok(())
}

/// Creates the object, or restores its labels and these fields. Other labels stay.
fn create_or_update(
    registry: &Registry,
    view: &View,
    wanted: Value,
    fields: &[&str],
    transactions: &mut Vec<Transaction>,
) -> Result<()> {
    let Some(record) = internal::find(registry, view, &wanted)? else {
        transactions.push(internal::create(registry, wanted, internal::MANAGER)?);
        return Ok(());
    };
    let existing = decode_stored(record)?;
    let labels = wanted["metadata"]["labels"].as_object().into_iter().flat_map(|labels| labels.keys());
    let mut paths: Vec<Vec<&str>> = labels.map(|label| vec!["metadata", "labels", label]).collect();
    paths.extend(fields.iter().map(|field| vec![*field]));

    paths.retain(|path| existing.at(path) != wanted.at(path));
    if !paths.is_empty() {
        transactions.push(internal::update(registry, record, |object| {
            for path in &paths {
                object.set(path, wanted.at(path).cloned().unwrap_or_default());
            }
        })?);
    }
    Ok(())
}
