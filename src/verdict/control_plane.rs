//! The members and their health, from a status response. A field that an older version lacks is empty.

use std::net::{IpAddr, SocketAddr};

use serde::Deserialize;
use serde_json::Value;

/// A voter that lacks more log entries would delay commits. A learner isn't promoted with such a lag either.
const MAX_LAG_ENTRIES: u64 = 1000;

/// A member's health.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Condition {
    Healthy,
    Down,
    /// Reachable, but follows no leader.
    Leaderless,
    Diverged,
    /// Reachable, but reports a problem, such as a failing disk or link.
    Impaired,
    Behind,
    /// Reports a role that only a newer Kontiki version knows.
    #[default]
    Unknown,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ControlPlane {
    /// The name of the replica that has answered.
    pub reported_by: String,
    #[serde(rename = "replicas")]
    pub members: Vec<Member>,
    findings: Option<Vec<Finding>>,
    /// The replicas that lack entries which the witness has purged.
    stranded: Vec<String>,
    #[serde(rename = "virtualIP")]
    pub(crate) virtual_ip: Option<VirtualIp>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Member {
    pub name: String,
    #[serde(rename = "witness")]
    pub is_witness: bool,
    /// Why the member is impaired, in sentences.
    pub problems: Vec<String>,
    #[serde(skip)]
    pub condition: Condition,
    /// Whether the member's only problem is that it serves no clients. It still votes.
    #[serde(skip)]
    pub only_votes: bool,
    /// Why the member is unreachable.
    error: Option<String>,
    role: String,
    voter: Option<bool>,
    diverged: bool,
    last_log_index: Option<u64>,
    applied_index: Option<u64>,
}

/// The fields of a finding that bear on a verdict. docs/reference/findings.md lists the parts and causes.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Finding {
    pub member: String,
    pub message: String,
    part: String,
    cause: String,
    subject: String,
}

#[derive(Debug, Deserialize)]
pub(crate) struct VirtualIp {
    pub address: SocketAddr,
    pub holders: Vec<String>,
    pub standbys: Vec<String>,
    /// The problems of this address and of `second`.
    pub problems: Vec<VirtualIpProblem>,
    /// The address of the other IP family.
    second: Option<Box<VirtualIp>>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct VirtualIpProblem {
    pub cause: String,
    pub message: String,
}

impl VirtualIp {
    pub fn each(&self) -> impl Iterator<Item = &VirtualIp> {
        [self].into_iter().chain(self.second.as_deref())
    }
}

impl Finding {
    fn is(&self, part: &str, cause: &str) -> bool {
        self.part == part && self.cause == cause
    }

    /// Whether the member wouldn't start again, or would then lock out its clients.
    pub fn forbids_restart(&self) -> bool {
        self.is("start", "would_not_start") || self.is("start", "would_refuse")
    }

    pub fn forbids_reboot(&self) -> bool {
        self.is("start", "would_not_boot")
    }

    /// Whether the member would serve another virtual IP or port after a restart. The message ends with the changed flags.
    pub fn moves_virtual_ip(&self) -> bool {
        let mut words = self.message.split([' ', ',']);
        self.is("start", "changed") && words.any(|word| word == "--virtual-ip" || word == "--secure-port")
    }

    pub fn is_wrong_clock(&self) -> bool {
        self.is("clocks", "differ")
    }

    pub(crate) fn is_shutdown(&self) -> bool {
        self.is("process", "shutting_down")
    }

    fn is_missing_listener(&self) -> bool {
        self.is("process", "no_listener")
    }

    /// Whether the member is about to stop, or may be unable to serve new connections, although Raft has noticed nothing.
    pub fn impairs_member(&self) -> bool {
        let is_untested = self.is("connections", "untried") || self.is("connections", "silent");
        let has_other_authority = self.is("start", "credentials_differ") && self.subject == "the CA";
        let is_unreachable = self.is_missing_listener() || self.is("connections", "no_new_connection");
        is_untested || has_other_authority || is_unreachable || self.is_shutdown()
    }
}

impl Member {
    /// Whether the member votes. The first Kontiki version doesn't report this, so its unreachable members count as voters.
    pub fn is_voter(&self) -> bool {
        self.voter.unwrap_or(self.role != "Learner")
    }

    pub fn is_healthy(&self) -> bool {
        self.condition == Condition::Healthy
    }

    /// Takes the member's problems from its findings, unless Raft has found some.
    fn add_problems(&mut self, findings: &[Finding]) {
        if self.error.is_some() || !self.problems.is_empty() {
            return;
        }
        let own = findings.iter().filter(|finding| finding.member == self.name && finding.impairs_member());
        let own = Vec::from_iter(own);
        self.problems = own.iter().map(|finding| finding.message.clone()).collect();
        self.only_votes = matches!(own[..], [only] if only.is_missing_listener());
    }

    fn judge(&self, newest_index: u64, is_stranded: bool) -> Condition {
        let is_known_role = ["Leader", "Follower", "Learner", "Candidate", "NoQuorum"].contains(&self.role.as_str());
        let lag = self.applied_index.map_or(0, |applied| newest_index.saturating_sub(applied));
        match self.role.as_str() {
            _ if self.error.is_some() => Condition::Down,
            "Stopped" => Condition::Down,
            _ if !is_known_role => Condition::Unknown,
            _ if self.diverged => Condition::Diverged,
            _ if !self.problems.is_empty() => Condition::Impaired,
            "NoQuorum" | "Candidate" => Condition::Leaderless,
            _ if lag > MAX_LAG_ENTRIES || is_stranded => Condition::Behind,
            _ => Condition::Healthy,
        }
    }
}

impl ControlPlane {
    /// Parses a status response, and judges the health of each member.
    pub fn read(status: &Value) -> serde_json::Result<ControlPlane> {
        let mut control_plane = ControlPlane::deserialize(status)?;
        let ControlPlane { members, findings, stranded, .. } = &mut control_plane;

        let newest_index = members.iter().filter_map(|member| member.last_log_index).max().unwrap_or(0);
        for member in members {
            member.add_problems(findings.as_deref().unwrap_or_default());
            member.condition = member.judge(newest_index, stranded.contains(&member.name));
        }
        Ok(control_plane)
    }

    pub fn findings(&self) -> &[Finding] {
        self.findings.as_deref().unwrap_or_default()
    }

    pub fn member(&self, name: &str) -> Option<&Member> {
        self.members.iter().find(|member| member.name == name)
    }

    pub fn is_healthy(&self, name: &str) -> bool {
        self.member(name).is_some_and(Member::is_healthy)
    }

    pub fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.is_voter())
    }

    /// Whether the answering replica reaches a leader, and a majority of the voters.
    pub fn has_quorum(&self) -> bool {
        let answering = self.voters().filter(|voter| voter.condition != Condition::Down).count();
        self.voters().any(|voter| voter.role == "Leader") && answering >= quorum_of(self.voters().count())
    }

    /// The virtual IP that most replicas run with.
    pub fn virtual_ip(&self) -> Option<IpAddr> {
        self.virtual_ip.as_ref().map(|state| state.address.ip())
    }
}

pub(crate) fn quorum_of(voters: usize) -> usize {
    voters / 2 + 1
}
