//! The checks behind "Can run applications?". Each module adds the symptoms of one subject to a [`Run`].

pub(super) mod certificates;
mod control_plane;
mod extensions;
pub(super) mod network;
mod nodes;
#[cfg(test)]
pub(super) mod tests;
mod webhooks;
mod workloads;

use std::collections::{BTreeMap, VecDeque};

use kontiki_storage::Revision;

use self::extensions::ConversionWebhooks;
use super::facts::Facts;
use super::nodes::{Node, NodeIndex};
use super::problem::{Assessment, Problems};
use crate::status::reports::Freshness;

/// The grace period of most problems. It covers the restart of a process or the replacement of a pod.
const GRACE_SECONDS: i64 = 120;
/// The grace period of a new node, which may have to pull the images of its pod network and DNS.
const STARTUP_SECONDS: i64 = 300;
/// The grace period of a cordoned node, which is probably being rebooted.
const MAINTENANCE_SECONDS: i64 = 1800;
/// The average rate at which periodic checks scan large tables. It makes their cost independent of the cluster's size.
const SCANNED_OBJECTS_PER_SECOND: usize = 25;
/// A write counts as recent for at most this long.
const RECENT_SECONDS: i64 = 70;

/// What the checks remember between runs.
#[derive(Default)]
pub(super) struct Checker {
    nodes: NodeIndex,
    conversion_webhooks: ConversionWebhooks,
    /// See [`Run::first_seen`].
    onsets: BTreeMap<String, i64>,
    /// The revisions of the runs in the last [`RECENT_SECONDS`], at most one per second.
    recent_runs: VecDeque<PastRun>,
    /// The result of the last scan of large tables, and its time.
    scanned: Problems,
    scanned_at: i64,
}

struct PastRun {
    time: i64,
    revision: Revision,
}

/// One run of the checks.
struct Run<'a> {
    facts: &'a Facts,
    nodes: &'a BTreeMap<String, Node>,
    problems: Problems,
    earlier_onsets: &'a BTreeMap<String, i64>,
    onsets: BTreeMap<String, i64>,
}

impl Checker {
    pub fn nodes(&mut self, facts: &Facts) -> &BTreeMap<String, Node> {
        self.nodes.update(&facts.view, facts.now);
        &self.nodes.by_name
    }

    pub fn run(&mut self, facts: &Facts, freshness: Freshness) -> Assessment {
        let Facts { view, now, .. } = facts;
        self.nodes.update(view, *now);
        let recent_revision = self.record_run(facts);
        let mut run = Run {
            facts,
            nodes: &self.nodes.by_name,
            problems: Problems::default().at_time(*now),
            earlier_onsets: &self.onsets,
            onsets: BTreeMap::new(),
        };

        let scan_interval = (workloads::count(view) + run.nodes.len()) / SCANNED_OBJECTS_PER_SECOND;
        if matches!(freshness, Freshness::Now) || now.abs_diff(self.scanned_at) >= scan_interval as u64 {
            nodes::check_heartbeats(&mut run, recent_revision);
            workloads::check(&mut run);
            self.scanned = run.problems;
            self.scanned_at = *now;
        }
        run.problems = self.scanned.clone().at_time(*now);

        control_plane::check(&mut run);
        network::check_service_cidrs(&mut run);
        webhooks::check(&mut run, &extensions::admission_webhooks(facts));
        webhooks::check(&mut run, self.conversion_webhooks.current(view));
        extensions::check_api_services(&mut run);
        if facts.has_had_nodes() {
            nodes::check(&mut run);
            network::check_dns(&mut run);
        }

        let ready_nodes = run.nodes.values().filter(|node| node.is_ready()).count();
        let Run { problems, onsets, .. } = run;
        self.onsets = onsets;
        problems.assess(facts.has_had_nodes().then_some(ready_nodes))
    }

    /// Returns a revision after which all writes are recent.
    fn record_run(&mut self, facts: &Facts) -> Revision {
        let revision = facts.view.revision();
        self.recent_runs.retain(|run| (0..RECENT_SECONDS).contains(&(facts.now - run.time)));
        if self.recent_runs.back().is_none_or(|run| run.time != facts.now) {
            self.recent_runs.push_back(PastRun { time: facts.now, revision });
        }
        self.recent_runs.front().map_or(revision, |run| run.revision)
    }
}

impl Run<'_> {
    /// Since when every run has seen a symptom that has no `lastTransitionTime`. `known_since` is an earlier time that the objects
    /// prove, so that restarting the replica doesn't restart the grace period.
    fn first_seen(&mut self, symptom: &str, known_since: Option<i64>) -> i64 {
        let earlier = [self.earlier_onsets.get(symptom).copied(), known_since];
        let since = earlier.into_iter().flatten().fold(self.facts.now, i64::min);
        self.onsets.insert(symptom.to_owned(), since);
        since
    }

    /// The grace period of something that needs any node. It is longer while all nodes are new, or the only node is drained.
    fn cluster_grace(&self) -> i64 {
        match self.nodes.values().next() {
            Some(only) if self.nodes.len() == 1 && only.is_cordoned => MAINTENANCE_SECONDS,
            Some(_)
                if self
                    .nodes
                    .values()
                    .all(|node| self.facts.now - node.created.min(node.ready_changed) < STARTUP_SECONDS) =>
            {
                i64::MAX
            }
            _ => GRACE_SECONDS,
        }
    }
}
