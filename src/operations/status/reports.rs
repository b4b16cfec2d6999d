//! Fetches and caches the members' *reports*: the results of the checks that each member runs on itself
//! (`kontiki_replica::checks`).

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use kontiki_api::time::Time;
use kontiki_raft::{MemberInfo, NoReport, NodeId, Replica};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::access::Fingerprints;
use super::compare::{self, Clock};
use super::finding::{EARLIER_RELEASE, Finding, NO_LISTENER, NO_QUORUM, SILENT, UNREHEARSED, UNTRIED};
use super::off_site::{MemberSite, SiteReport};
use super::witness;
use crate::applications::Observations;

/// How often a replica fetches the reports in the background, for its log and its metrics.
pub const INTERVAL: Duration = Duration::from_secs(30);
/// The key of the cluster CA in [`Report::credentials`]. Unlike other credentials, the CA is reloaded without a restart.
pub const AUTHORITY: &str = "the CA";
/// The key of the service account signing key in [`Report::credentials`]. Released versions send this spelling.
pub const SIGNING_KEY: &str = "the key of tokens";
/// A report counts as missing once it has been due for this long.
const LIFETIME: Duration = INTERVAL.saturating_mul(3);
/// How long a replica counts as starting after it has become ready. Its peers need a few seconds to confirm it.
pub const STARTING_TIME: Duration = Duration::from_secs(10);
/// The time for a report to arrive, on a fast link.
const TRANSFER_TIME: Duration = Duration::from_secs(1);

/// How fresh the evidence in a report must be.
#[derive(Clone, Copy)]
pub enum Freshness {
    /// Like `Now`, and includes the checks that cross the metered link to a sleeping witness.
    NowWithWitness,
    /// For an operator's request. Results are still reused for a second, so that many requests don't overload a member.
    Now,
    Periodic,
}

impl Freshness {
    pub fn max_age(self) -> Duration {
        match self {
            Freshness::NowWithWitness => Duration::from_millis(500),
            Freshness::Now => Duration::from_secs(1),
            Freshness::Periodic => INTERVAL * 2 / 3,
        }
    }

    /// Whether `max_age` stands for [`Freshness::NowWithWitness`]. A report request carries nothing but the age.
    pub fn includes_witness(max_age: Duration) -> bool {
        max_age <= Freshness::NowWithWitness.max_age()
    }

    /// How long a member waits for its checks, before it reports their last result.
    pub fn wait_for(max_age: Duration) -> Duration {
        Duration::from_millis(1500).max(max_age / 2)
    }
}

/// A member's report. Sent as JSON, so that later releases can add fields. A missing list makes the report unreadable, not healthy.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    pub findings: Vec<Finding>,
    /// The seconds since the member's checks began. `None` if a check has no result yet.
    pub age: Option<f64>,
    /// Unix seconds.
    pub clock: i64,
    /// The peers to which this member can't open a new connection, each with the error.
    pub refusals: BTreeMap<String, String>,
    /// For each credential, the IDs of the keys that the member would trust after a restart. The first key signs.
    pub credentials: BTreeMap<String, Vec<String>>,
    /// The leases of the control plane, and the seconds since a standby has last asked this member for each.
    pub standbys: BTreeMap<String, u64>,
    /// The memory of its process. `None` for a witness, and in earlier releases.
    pub memory_used_bytes: Option<u64>,
    /// How `memory_used_bytes` divides into parts. `None` for a witness, and in earlier releases.
    pub memory_part_bytes: Option<BTreeMap<String, u64>>,
    /// Where the member and its backup are. `None` for a replica without a backup, if the check hangs, and in earlier releases.
    pub site: Option<SiteReport>,
    /// The evidence for the application checks. `None` in earlier releases.
    pub observations: Option<Observations>,
    /// `None` for a witness, if the check hangs, and in earlier releases.
    pub access_settings: Option<Fingerprints>,
    /// Whether the replica has been ready for less than [`STARTING_TIME`], or not at all.
    #[serde(default)]
    pub is_starting: bool,
}

impl Report {
    /// Whether nothing in the report is likely to change within seconds.
    fn is_settled(&self) -> bool {
        let is_transient = |finding: &Finding| [NO_QUORUM, UNTRIED, UNREHEARSED].iter().any(|kind| kind.has(finding));
        self.refusals.is_empty() && !self.findings.iter().any(is_transient)
    }
}

struct Received {
    at: Instant,
    /// The time after which the next report is due. Zero, except for a sleeping witness.
    due_after: Duration,
    /// How far the member's clock is ahead of this replica's, in seconds.
    seconds_ahead: i64,
    report: Result<Report, NoReport>,
}

impl Received {
    fn is_current(&self) -> bool {
        self.at.elapsed() < self.due_after + LIFETIME
    }

    /// The report, unless it has expired or the member didn't send one.
    fn current_report(&self) -> Option<&Report> {
        self.report.as_ref().ok().filter(|_| self.is_current())
    }
}

/// The findings that result from the reports.
pub(super) struct MemberFindings {
    /// The members' own findings, which already have a `since` time.
    pub reported: Vec<Finding>,
    /// This replica's findings about missing reports and differences between reports.
    pub derived: Vec<Finding>,
}

/// The last report of each member.
#[derive(Default)]
pub struct Reports {
    latest: Mutex<BTreeMap<NodeId, Received>>,
    /// The last [`Report::site`] of each member. It stays valid while the member is down, because that doesn't move the backup.
    sites: Mutex<BTreeMap<NodeId, Option<SiteReport>>>,
}

impl Reports {
    pub async fn fetch(&self, replica: &Replica, members: impl Iterator<Item = NodeId>, freshness: Freshness) {
        let max_age = freshness.max_age();
        let sleeper = witness::member(replica);
        let sleeper_id = sleeper.as_ref().map(|info| info.id);
        // On a faulty link, the report could take the rest of a command's time. The periodic fetch still tries.
        let is_unready = replica.witness_readiness().is_some_and(|readiness| readiness.problem.is_some());
        let would_delay_operator = is_unready && matches!(freshness, Freshness::Now);
        let is_sleeper_wanted = sleeper.is_some_and(|info| {
            witness::known_outage(replica, &info).is_none()
                && !would_delay_operator
                && (Freshness::includes_witness(max_age) || self.is_due(info.id))
        });
        let wanted: Vec<NodeId> = members.filter(|id| Some(*id) != sleeper_id || is_sleeper_wanted).collect();

        let fetch = |id| async move {
            let bytes = replica.report_of(id, max_age, Freshness::wait_for(max_age) + TRANSFER_TIME).await;
            let not_understood = |error| NoReport::Failed(format!("the report can't be parsed: {error}"));
            let report: Result<Report, _> =
                bytes.and_then(|bytes| serde_json::from_slice(&bytes).map_err(not_understood));
            let seconds_ahead = report.as_ref().map_or(0, |report| report.clock.saturating_sub(Time::now().seconds));
            if !matches!(report, Err(NoReport::Failed(_))) {
                self.sites.lock().insert(id, report.as_ref().ok().and_then(|report| report.site.clone()));
            }
            let is_reusable = Some(id) == sleeper_id && report.as_ref().is_ok_and(Report::is_settled);
            let due_after = if is_reusable { witness::REFRESH_INTERVAL } else { Duration::ZERO };
            self.latest.lock().insert(id, Received { at: Instant::now(), due_after, seconds_ahead, report });
        };
        join_all(wanted.into_iter().map(fetch)).await;

        let membership = replica.members();
        self.sites.lock().retain(|id, _| membership.iter().any(|info| info.id == *id));
    }

    fn is_due(&self, member: NodeId) -> bool {
        self.latest.lock().get(&member).is_none_or(|received| received.at.elapsed() >= received.due_after)
    }

    /// What is known about the machines of `members`, sorted by name.
    pub(super) fn sites(&self, members: &[MemberInfo]) -> Vec<MemberSite> {
        let reported = self.sites.lock();
        let site = |info: &MemberInfo| MemberSite {
            name: info.member.name.clone(),
            peer_address: info.member.address.clone(),
            is_witness: info.is_witness(),
            report: reported.get(&info.id).cloned().flatten(),
        };
        let mut sites: Vec<MemberSite> = members.iter().map(site).collect();
        sites.sort_by(|left, right| left.name.cmp(&right.name));
        sites
    }

    /// The seconds since the checks of a member began.
    pub fn age(&self, member: NodeId) -> Option<f64> {
        let latest = self.latest.lock();
        let received = latest.get(&member)?;
        Some(received.report.as_ref().ok()?.age? + received.at.elapsed().as_secs_f64())
    }

    pub fn memory_used_bytes(&self, member: NodeId) -> Option<u64> {
        self.latest.lock().get(&member)?.current_report()?.memory_used_bytes
    }

    pub fn memory_part_bytes(&self, member: NodeId) -> Option<BTreeMap<String, u64>> {
        self.latest.lock().get(&member)?.current_report()?.memory_part_bytes.clone()
    }

    pub(crate) fn observations(&self, member: NodeId) -> Option<Observations> {
        self.latest.lock().get(&member)?.current_report()?.observations.clone()
    }

    /// The access settings of the replicas that report them, by name.
    pub(super) fn access_settings(&self, members: &[MemberInfo]) -> BTreeMap<String, Fingerprints> {
        let latest = self.latest.lock();
        let settings = |info: &MemberInfo| latest.get(&info.id)?.current_report()?.access_settings.clone();
        members.iter().filter_map(|info| Some((info.member.name.clone(), settings(info)?))).collect()
    }

    /// Whether the member has just reported that it is starting.
    pub(crate) fn is_starting(&self, member: NodeId) -> bool {
        let latest = self.latest.lock();
        let received = latest.get(&member).filter(|received| received.at.elapsed() < STARTING_TIME);
        received.and_then(Received::current_report).is_some_and(|report| report.is_starting)
    }

    /// The findings about the members whose clocks are wrong. `cluster_time` is in Unix seconds.
    pub(super) fn wrong_clocks(&self, members: &[MemberInfo], cluster_time: Option<i64>) -> Vec<Finding> {
        let latest = self.latest.lock();
        let clocks = members.iter().filter_map(|info| {
            let received = latest.get(&info.id).filter(|received| received.current_report().is_some())?;
            Some(Clock {
                seconds_ahead: received.seconds_ahead,
                member: &info.member.name,
                is_witness: info.is_witness(),
            })
        });
        compare::wrong_clocks(
            &Vec::from_iter(clocks),
            cluster_time.map(|time| time.saturating_sub(Time::now().seconds)),
        )
    }

    /// Whether the member takes part in Raft, but can't serve the API because its listener is down.
    pub fn only_votes(&self, member: NodeId) -> bool {
        let latest = self.latest.lock();
        let report = latest.get(&member).and_then(|received| received.report.as_ref().ok());
        report.is_some_and(|report| report.findings.iter().any(|finding| NO_LISTENER.has(finding)))
    }

    /// Keeps only the reports of the members for which `keep` returns true.
    pub fn retain(&self, keep: impl Fn(NodeId) -> bool) {
        self.latest.lock().retain(|id, _| keep(*id));
    }

    /// `is_up` is false for a member with a known Raft problem, which already explains its failed connections.
    pub(super) fn findings(&self, members: &[MemberInfo], is_up: impl Fn(&str) -> bool) -> MemberFindings {
        let latest = self.latest.lock();
        let mut reported = Vec::new();
        let mut derived = Vec::new();
        let mut reports = BTreeMap::new();
        let mut silent = Vec::new();
        for MemberInfo { id, member, .. } in members {
            let name = member.name.as_str();
            let Some(received) = latest.get(id).filter(|received| received.is_current()) else {
                silent.push(SILENT.at(name, format!("{name} has sent no health report")));
                continue;
            };
            match &received.report {
                Ok(report) => {
                    // A member can't report findings in another member's name.
                    let attribute = |finding: &Finding| Finding { member: name.to_owned(), ..finding.clone() };
                    reported.extend(report.findings.iter().map(attribute));
                    reports.insert(name, report);
                }
                Err(NoReport::EarlierRelease) => {
                    let message = format!("{name} runs an older Kontiki version without self-checks");
                    derived.push(EARLIER_RELEASE.at(name, message));
                }
                Err(NoReport::Failed(why)) => {
                    silent.push(SILENT.at(name, format!("{name} has sent no health report: {why}")))
                }
            }
        }

        let is_member = |name: &str| members.iter().any(|info| info.member.name == name);
        let is_silent = |name: &str| silent.iter().any(|finding| finding.member == name);
        let is_healthy = |name: &str| is_member(name) && is_up(name) && !is_silent(name);
        let failed_connections = compare::failed_connections(&reports, is_healthy);

        derived.extend(silent);
        derived.extend(failed_connections);
        derived.extend(compare::differing_credentials(&reports));
        MemberFindings { reported, derived }
    }

    /// The seconds since a standby has last asked for a lease. `None` unless all replicas have reported.
    pub(crate) fn standby(&self, members: &[MemberInfo], lease: &str) -> Option<u64> {
        let latest = self.latest.lock();
        let age = |info: &MemberInfo| {
            let report = latest.get(&info.id)?.current_report()?;
            Some(report.standbys.get(lease).copied().unwrap_or(u64::MAX))
        };
        // `None` sorts first, so one missing report makes the result unknown.
        members.iter().filter(|info| !info.is_witness()).map(age).min()?
    }
}
