//! Whether the controller manager and the scheduler have a leader and a standby. A leader renews its lease, and a standby reads it
//! every few seconds. Neither is judged by the times in the lease, which come from another clock.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use http::HeaderMap;
use http::header::USER_AGENT;
use kontiki_api::object::Fields;
use kontiki_base::request::{RequestInfo, Verb};
use kontiki_base::user::User;
use kontiki_raft::Replica;
use kontiki_storage::Revision;
use kontiki_store::decode_stored;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::finding::{Finding, NO_LEADER, NO_STANDBY};
use super::reports::Reports;
use kontiki_admission::COMPONENTS;

const LEASES: &str = "leases.coordination.k8s.io/kube-system/";
/// Added to the duration of a lease, for a standby to take over or to find another replica.
const GRACE_SECONDS: u64 = 10;

/// The observed activity on the leader election lease of each of [`COMPONENTS`].
#[derive(Default)]
pub struct Controllers(Mutex<[LeaseActivity; COMPONENTS.len()]>);

#[derive(Default)]
struct LeaseActivity {
    /// The connection of the last write at this replica. Its reads are not those of a standby.
    writer: Option<SocketAddr>,
    /// The connection and time of the last read by a standby.
    standby: Option<(SocketAddr, Instant)>,
    /// The lease's revision, and since when this replica has seen it unchanged while it had a quorum.
    version: Option<(Revision, Instant)>,
}

/// For a leader election request, returns the component's position in [`COMPONENTS`].
pub(crate) fn elected_component(info: &RequestInfo, user: &User, headers: &HeaderMap) -> Option<usize> {
    if info.resource != "leases" || info.namespace != "kube-system" {
        return None;
    }
    let index = COMPONENTS.iter().position(|name| *name == info.name)?;
    let is_elector = headers.get(USER_AGENT).is_some_and(|agent| agent.as_bytes().ends_with(b"/leader-election"));
    (is_elector || user.name.strip_prefix("system:") == Some(&info.name)).then_some(index)
}

impl Controllers {
    /// Records a request if it is a leader election request. Call this for every authorized request.
    pub fn note(&self, info: &RequestInfo, user: &User, headers: &HeaderMap, from: SocketAddr) {
        let Some(index) = elected_component(info, user, headers) else { return };
        let lease = &mut self.0.lock()[index];
        if info.verb != Verb::Get {
            lease.writer = Some(from);
            lease.standby.take_if(|(standby, _)| *standby == from);
        } else if lease.writer != Some(from) {
            lease.standby = Some((from, Instant::now()));
        }
    }

    /// For each component, the seconds since a standby last read its lease at this replica.
    pub fn standbys(&self) -> BTreeMap<String, u64> {
        let age = |(name, lease): (&str, &LeaseActivity)| Some((name.to_owned(), lease.standby?.1.elapsed().as_secs()));
        COMPONENTS.into_iter().zip(&*self.0.lock()).filter_map(age).collect()
    }

    /// Reports missing leaders and standbys. Skips a component without a lease, which has never run or doesn't use leader election.
    pub(super) fn findings(&self, replica: &Replica, reports: &Reports) -> Vec<Finding> {
        let view = replica.store().view();
        let members = replica.members();
        let mut findings = Vec::new();
        let has_several_replicas = members.iter().filter(|info| !info.is_witness()).count() > 1;
        for (name, lease) in COMPONENTS.into_iter().zip(&mut *self.0.lock()) {
            let record = view.get(&format!("{LEASES}{name}")).filter(|_| replica.has_quorum());
            lease.version.take_if(|(version, _)| record.is_none_or(|record| record.modified != *version));
            let Some(record) = record else { continue };
            let (_, since) = *lease.version.get_or_insert((record.modified, Instant::now()));
            let seconds = decode_stored(record).ok().and_then(|lease| lease.int_at(&["spec", "leaseDurationSeconds"]));
            let limit = seconds.unwrap_or(0).unsigned_abs() + GRACE_SECONDS;
            if since.elapsed() > Duration::from_secs(limit) {
                findings.push(
                    NO_LEADER.at("", format!("{name} has no leader: its lease is not being renewed")).about(name),
                );
            } else if has_several_replicas && reports.standby(&members, name).is_some_and(|age| age > limit) {
                findings.push(NO_STANDBY.at("", format!("{name} has no standby")).about(name));
            }
        }
        findings
    }
}
