//! Groups the findings by cause, so that `kontiki status` prints one *diagnosis* for each thing to fix.
//!
//! Findings are observations, and one fault produces several: every peer reports a dead member, and every member reports a typo
//! in a shared file. The JSON output, the metrics and the exit codes use the ungrouped findings.
//!
//! Grouping must never hide an independent problem. A finding's message is therefore omitted only if the diagnosis already says
//! the same. A likely consequence loses its remedy, but its message is still printed.

use std::fmt;

use kontiki_console::terminal::inline;
use kontiki_operations::settings::BACKUP;
use kontiki_operations::status::finding::*;

use super::answer::{Member, Status};
use super::tolerance::Tolerance;

/// Each cause, with the findings that it is likely to produce on the same member. A cause is listed before its consequences.
const CONSEQUENCES: &[(Kind, &[Kind])] = &[
    (DATA_GONE, &[WOULD_NOT_START, STATE_DAMAGED]),
    (DISK_FULL, &[DISK_FILLS]),
    (DISK_HUNG, &[SILENT, UNREHEARSED, UNTRIED, TASK_OVERDUE, NO_QUORUM]),
    (TOO_MANY_FILES, &[SILENT, UNREHEARSED, UNTRIED, WOULD_NOT_START]),
    (LARGE_MESSAGES_LOST, &[LARGE_MESSAGES_LOST, WITNESS_NOT_READY, ENTRIES_NOT_TAKEN, SILENT, UNTRIED, NO_QUORUM]),
    (UNREACHABLE, &[UNREACHABLE, WITNESS_NOT_READY, ENTRIES_NOT_TAKEN, SILENT, UNTRIED, NO_QUORUM]),
    (UNSTABLE_LINK, &[UNSTABLE_LINK, ENTRIES_NOT_TAKEN, SILENT, UNTRIED]),
    (WITNESS_NOT_READY, &[SILENT]),
];

/// The TLS alert with which a witness without data rejects Raft's connections.
const AWAITS_ENROLLMENT: &str = "NoApplicationProtocol";

/// How a finding relates to a cause.
#[derive(Clone, Copy, PartialEq)]
enum Relation {
    /// The finding adds nothing to the description of the cause.
    Restatement,
    /// Another member has the identical problem.
    SameOnOtherMember,
    /// The finding will probably clear once the cause is fixed.
    Consequence,
}

/// One cause, its remedy, and the findings that it accounts for.
pub struct Diagnosis<'s> {
    severity: Severity,
    headline: String,
    remedy: String,
    findings: Vec<(Relation, &'s Finding)>,
}

/// Assigns every finding to exactly one diagnosis. Returns the diagnoses, most severe first.
pub fn diagnose<'s>(status: &'s Status, tolerance: &Tolerance) -> Vec<Diagnosis<'s>> {
    let mut remaining: Vec<&Finding> = status.findings().iter().collect();
    remaining.sort_by_key(|finding| precedence(finding));

    let mut diagnoses = Vec::new();
    for member in status.replicas.iter().filter(|member| member.error.is_some()) {
        let mut diagnosis = Diagnosis::of_unreachable(member, status, tolerance);
        diagnosis.absorb(&mut remaining, |finding| relation_to_unreachable(member, finding, tolerance));
        diagnoses.push(diagnosis);
    }

    while !remaining.is_empty() {
        let cause = remaining.remove(0);
        let mut diagnosis = Diagnosis::of_finding(cause);
        diagnosis
            .absorb(&mut remaining, |finding| is_same_problem(cause, finding).then_some(Relation::SameOnOtherMember));
        for (_, occurrence) in diagnosis.findings.clone() {
            diagnosis.absorb(&mut remaining, |finding| relation(occurrence, finding));
        }
        diagnoses.push(diagnosis);
    }

    diagnoses.sort_by_key(|diagnosis| diagnosis.severity);
    diagnoses
}

/// The text that stands for `finding` in the diagnoses.
pub fn printed_message<'a>(diagnoses: &'a [Diagnosis<'_>], finding: &'a Finding) -> &'a str {
    let restated = diagnoses.iter().find(|diagnosis| diagnosis.findings.contains(&(Relation::Restatement, finding)));
    restated.map_or(&finding.message, |diagnosis| &diagnosis.headline)
}

/// A sort key that puts causes before the findings that they explain.
fn precedence(finding: &Finding) -> usize {
    let mut causes = CONSEQUENCES.iter().map(|(cause, _)| *cause).chain([DIVIDED]);
    causes.position(|cause| cause.has(finding)).unwrap_or(usize::MAX)
}

fn is_any(kinds: &[Kind], finding: &Finding) -> bool {
    kinds.iter().any(|kind| kind.has(finding))
}

fn relation(cause: &Finding, finding: &Finding) -> Option<Relation> {
    if cause.member != finding.member {
        return None;
    }
    // A missing directory counts as having no free space.
    if is_any(&[DISK_FULL, DATA_GONE], cause) && DISK_SHORT.has(finding) {
        return Some(Relation::Restatement);
    }

    let is_listed = CONSEQUENCES.iter().any(|(kind, consequences)| kind.has(cause) && is_any(consequences, finding));
    let is_backup_setting = SETTINGS_DIFFER.has(finding) && BACKUP.contains(&finding.subject.as_str());
    (is_listed || (DIVIDED.has(cause) && is_backup_setting)).then_some(Relation::Consequence)
}

fn relation_to_unreachable(member: &Member, finding: &Finding, tolerance: &Tolerance) -> Option<Relation> {
    let is_about_member = finding.member == member.name;
    if observer(member, finding).is_some() || (is_about_member && SILENT.has(finding)) {
        return Some(Relation::Restatement);
    }

    let follows = is_about_member && is_any(&[UNREACHABLE, ENTRIES_NOT_TAKEN, LACKS_KEYS, WITNESS_NOT_READY], finding);
    let explains_lost_quorum = NO_QUORUM.has(finding) && member.is_voter() && !tolerance.has_quorum;
    (follows || explains_lost_quorum).then_some(Relation::Consequence)
}

/// The peer that can't reach `member`, if that is what the finding says. Only the message names both ends of the link.
fn observer<'f>(member: &Member, finding: &'f Finding) -> Option<&'f str> {
    let rest = finding.message.strip_prefix(&member.name).filter(|_| UNREACHABLE.has(finding))?;
    rest.strip_prefix(" is unreachable from ")
}

/// Whether two members' findings are identical, except that each message may name its own member once.
fn is_same_problem(first: &Finding, second: &Finding) -> bool {
    let are_two_members = first.member != second.member && !first.member.is_empty() && !second.member.is_empty();
    let is_same_kind = || first.cause == second.cause && first.subject == second.subject;
    let differs_only_here = |(start, name): (usize, &str)| {
        let before = &first.message[..start];
        let after = &first.message[start + name.len()..];
        second.message == format!("{before}{}{after}", second.member)
    };
    are_two_members
        && is_same_kind()
        && (first.message == second.message || first.message.match_indices(&first.member).any(differs_only_here))
}

/// A member's connection error, without its name, its address and the OS error number.
fn connection_error(member: &Member) -> &str {
    let error = member.error.as_deref().unwrap_or_default();
    let error = error.strip_prefix(&format!("{} doesn't answer: ", member.name)).unwrap_or(error);
    let error = error.strip_prefix(&format!("{}: ", member.address)).unwrap_or(error);
    let is_error_number = |text: &str| text.trim_end_matches(')').parse::<u32>().is_ok();
    error.rsplit_once(" (os error ").filter(|(_, rest)| is_error_number(rest)).map_or(error, |(text, _)| text)
}

fn remedy_for_unreachable(member: &Member, tolerance: &Tolerance) -> String {
    let Member { name, address, .. } = member;
    let error = connection_error(member);
    // Removing a member needs a healthy quorum. A leader keeps its role for a while after it has lost that.
    let can_remove = tolerance.has_quorum && tolerance.healthy_voters > tolerance.voters / 2;

    if member.witness && error.contains(AWAITS_ENROLLMENT) {
        if !member.is_voter() {
            return format!("{name} seems to be waiting for enrollment. Repeat `kontiki witness add`.");
        }
        let first_step = if can_remove { "follow" } else { "make sure that the replicas are healthy, then follow" };
        return format!(
            "{name} seems to have lost its data. If its directory can't be put back, {first_step} \"Replace a witness\" in docs/operations/witness-server.md."
        );
    }

    // A witness is often behind a slow uplink, so only a refusal shows that its process is down.
    let mut remedy = if member.witness && !error.contains("Connection refused") {
        format!("Check whether the link to {address} is down, slow or congested, and read the log of {name}.")
    } else {
        format!("Start or restart {name}, or check the network path to {address}.")
    };
    if can_remove {
        remedy += &format!(" If it is permanently lost, run `kontiki member remove {name}` and join a replacement.");
    }
    remedy
}

/// Formats names like `n1, n2 and n3`.
fn list(mut names: Vec<&str>) -> String {
    names.sort_unstable();
    names.dedup();
    match names.split_last() {
        Some((last, others)) if !others.is_empty() => format!("{} and {last}", others.join(", ")),
        _ => names.concat(),
    }
}

impl<'s> Diagnosis<'s> {
    fn of_finding(finding: &'s Finding) -> Diagnosis<'s> {
        Diagnosis {
            severity: finding.severity,
            headline: finding.message.clone(),
            remedy: finding.action.clone(),
            findings: vec![(Relation::Restatement, finding)],
        }
    }

    /// Describes a member that didn't answer the status request. Raft may not have noticed that yet.
    fn of_unreachable(member: &Member, status: &Status, tolerance: &Tolerance) -> Diagnosis<'s> {
        let name = &member.name;
        let observers = status.findings().iter().filter_map(|finding| observer(member, finding));
        let observers = list(observers.chain([status.reported_by.as_str()]).collect());
        let headline = format!("{name} is unreachable from {observers}: {}", connection_error(member));
        let remedy = remedy_for_unreachable(member, tolerance);

        let blocks_writes = member.is_voter() && !tolerance.has_quorum;
        let severity = if blocks_writes { Severity::Critical } else { Severity::Warning };
        Diagnosis { severity, headline, remedy, findings: Vec::new() }
    }

    /// Moves the related findings from `remaining` into this diagnosis, which takes on the highest severity among them.
    fn absorb(&mut self, remaining: &mut Vec<&'s Finding>, relation_of: impl Fn(&Finding) -> Option<Relation>) {
        remaining.retain(|finding| {
            let Some(relation) = relation_of(finding) else { return true };
            self.severity = self.severity.min(finding.severity);
            self.findings.push((relation, *finding));
            false
        });
    }

    fn related(&self, wanted: Relation) -> impl Iterator<Item = &'s Finding> {
        self.findings.iter().filter(move |(relation, _)| *relation == wanted).map(|(_, finding)| *finding)
    }

    /// When the cause was first noticed. Findings of another kind don't count: a disk is low on space long before it is full.
    fn since(&self) -> Option<&str> {
        let first = self.related(Relation::Restatement).next()?;
        let same_kind = self.findings.iter().filter(|(_, finding)| finding.cause == first.cause);
        same_kind.filter_map(|(_, finding)| finding.since.as_deref()).min()
    }
}

impl fmt::Display for Diagnosis<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "\n{:?}: {}", self.severity, inline(&self.headline))?;

        let members: Vec<_> = self.related(Relation::SameOnOtherMember).map(|other| other.member.as_str()).collect();
        if !members.is_empty() {
            writeln!(f, "  Also on {}.", inline(&list(members)))?;
        }
        for finding in self.related(Relation::Consequence) {
            writeln!(f, "  Related: {}", inline(&finding.message))?;
        }

        let since = self.since().map(|since| format!("Since {since}. ")).unwrap_or_default();
        writeln!(f, "  {}", inline(&format!("{since}{}", self.remedy)))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The printed diagnoses for three voters, as the leader n1 sees them.
    fn printed(down: &[&str], findings: &[Finding]) -> Vec<String> {
        let member = |(name, role)| {
            let error = down.contains(&name).then(|| format!("{name}:7001: Connection refused (os error 111)"));
            json!({"name": name, "address": format!("{name}:7001"), "role": role, "error": error})
        };
        let replicas = [("n1", "Leader"), ("n2", "Follower"), ("n3", "Follower")].map(member);
        let status = Status::read(&json!({"reportedBy": "n1", "replicas": replicas, "findings": findings})).unwrap();
        diagnose(&status, &Tolerance::of(&status)).iter().map(|diagnosis| diagnosis.to_string().trim().into()).collect()
    }

    #[test]
    fn lost_quorum_is_attributed_to_the_dead_members() {
        let texts = printed(&["n2", "n3"], &[NO_QUORUM.at("n1", "no quorum"), SILENT.at("n2", "silent")]);
        let expected = "Critical: n2 is unreachable from n1: Connection refused\n  Related: no quorum\n  \
                        Start or restart n2, or check the network path to n2:7001.";
        assert_eq!((texts.len(), texts[0].as_str()), (2, expected));

        // One dead member of three doesn't explain it.
        assert_eq!(printed(&["n3"], &[NO_QUORUM.at("n2", "no quorum")]).len(), 2);
    }

    #[test]
    fn only_a_stopped_witness_needs_a_restart() {
        let alert = "w1:7100: received fatal alert: NoApplicationProtocol";
        for (error, is_voter, expected) in [
            ("w1:7100: Connection refused (os error 111)", true, "Start or restart w1"),
            ("w1 doesn't answer: no answer in time", true, "slow or congested"),
            ("timed out connecting to w1:7100", true, "slow or congested"),
            ("w1 doesn't answer: w1:7100: Connection refused", true, "unreachable from n1: Connection refused"),
            (alert, true, "can't be put back, follow \"Replace a witness\""),
            (alert, false, "Repeat `kontiki witness add`"),
        ] {
            let replicas = json!([
                {"name": "n1", "role": "Leader"},
                {"name": "n2", "role": "Follower"},
                {"name": "w1", "address": "w1:7100", "witness": true, "voter": is_voter, "error": error},
            ]);
            let status = Status::read(&json!({"reportedBy": "n1", "replicas": replicas, "findings": []})).unwrap();
            let text = diagnose(&status, &Tolerance::of(&status))[0].to_string();
            assert!(text.contains(expected), "{text}");
            assert_eq!(text.contains("restart"), error.contains("refused"), "{text}");
        }
    }

    #[test]
    fn both_directions_of_a_cut_link_are_one_diagnosis() {
        let messages = ["n2 is unreachable from n3", "n3 is unreachable from n2"];
        let texts = printed(&[], &messages.map(|message| UNREACHABLE.at("n3", message)));
        assert!(texts.len() == 1 && messages.iter().all(|message| texts[0].contains(message)), "{texts:?}");
    }

    #[test]
    fn full_disks_explain_low_space_only_on_their_own_members() {
        let full = ["n1", "n2"].map(|name| DISK_FULL.at(name, format!("the disk of {name} is full")));
        let low = ["n1", "n2", "n3"].map(|name| DISK_SHORT.at(name, format!("{name} is low")));
        let texts = printed(&[], &[&low[..], &full[..]].concat());
        assert_eq!(texts.len(), 2, "{texts:?}");
        assert!(texts[0].starts_with("Critical: the disk of n1 is full\n  Also on n2.\n  Free up"), "{texts:?}");
        assert!(texts[1].starts_with("Warning: n3 is low\n  Free up"), "{texts:?}");
    }

    #[test]
    fn clients_named_after_members_stay_apart() {
        let expiring = |member, node| CLIENT_ENDS_SOON.at(member, format!("node {node} expires")).about(node);
        assert_eq!(printed(&[], &[expiring("n1", "n1"), expiring("n2", "n2")]).len(), 2);
        assert_eq!(printed(&[], &[expiring("n1", "n1"), expiring("n2", "n1")]).len(), 1);
    }

    #[test]
    fn no_pair_of_findings_loses_a_message_or_its_severity() {
        let grouped = CONSEQUENCES.iter().flat_map(|(cause, consequences)| consequences.iter().chain([cause]));
        let kinds: Vec<_> = grouped.chain(&[LACKS_KEYS, DIVIDED, SETTINGS_DIFFER, NOT_VALID]).collect();
        let pairs = kinds.iter().flat_map(|first| kinds.iter().map(move |second| (first, second)));
        for (first, second) in pairs {
            for (down, member) in [(&[][..], "n1"), (&[], "n2"), (&["n3"], "n2"), (&["n2", "n3"], "n1")] {
                let findings = [first.at("n1", "<first>"), second.at(member, "<second>")];
                let text = printed(down, &findings).concat();
                for finding in &findings {
                    assert_eq!(text.matches(&finding.message).count(), 1, "{findings:?}: {text}");
                    assert!(finding.severity != Severity::Critical || text.starts_with("Critical"), "{text}");
                }
            }
        }
    }
}
