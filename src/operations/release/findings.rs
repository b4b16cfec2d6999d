//! Collects the problems that the checks before a Kubernetes upgrade or rollback find, each with the affected objects.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_storage::Record;

use super::Verdict;

/// A finding names this many examples.
const MAX_EXAMPLES: usize = 20;
/// Validation errors may quote values, so each object could have a distinct finding. Findings are stored, so they need a limit.
const MAX_FINDINGS: usize = 50;

#[derive(Clone, Copy)]
pub(super) enum Severity {
    /// Prevents the switch, unless it is forced.
    Risk,
    Warning,
}

/// Maps the text of each finding to the names of the affected objects.
#[derive(Default)]
pub(super) struct Findings {
    risks: BTreeMap<String, BTreeSet<String>>,
    warnings: BTreeMap<String, BTreeSet<String>>,
}

impl Findings {
    pub(super) fn add_record(&mut self, severity: Severity, finding: String, record: &Record) {
        self.add_name(severity, finding, name_of(record).to_owned());
    }

    pub(super) fn add_name(&mut self, severity: Severity, finding: String, name: String) {
        let findings = match severity {
            Severity::Risk => &mut self.risks,
            Severity::Warning => &mut self.warnings,
        };
        let has_room = findings.len() < MAX_FINDINGS || findings.contains_key(&finding);
        findings
            .entry(if has_room { finding } else { "there are more findings about".into() })
            .or_default()
            .insert(name);
    }

    pub(super) fn add_to(self, verdict: &mut Verdict) {
        let sentence = |(finding, names)| format!("{finding}: {}", examples(&Vec::from_iter(names)));
        let Findings { risks, warnings } = self;
        verdict.risks.extend(risks.into_iter().map(sentence));
        verdict.warnings.extend(warnings.into_iter().map(sentence));
    }
}

/// The object's `namespace/name` or `name`.
pub(super) fn name_of(record: &Record) -> &str {
    record.key.as_str().split_once('/').map_or("", |(_, name)| name)
}

/// Turns `spec.containers[2].image` into `spec.containers[].image`, so that similar findings merge.
pub(super) fn without_indexes(path: &str) -> String {
    path.split(['[', ']']).step_by(2).collect::<Vec<_>>().join("[]")
}

/// Joins up to [`MAX_EXAMPLES`] names, and counts the rest.
pub(super) fn examples(names: &[String]) -> String {
    match names.split_at_checked(MAX_EXAMPLES) {
        Some((first, rest)) if !rest.is_empty() => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}
