//! The answer to "Can run applications?", and the problems behind it. Its size doesn't depend on the size of the cluster.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_api::time::Time;
use serde::{Deserialize, Serialize};

use super::kinds::{self, Kind};

const MAX_DETAILS: usize = 3;
/// The number of names in a [`Detail`].
const MAX_OBJECTS: usize = 20;
const MAX_MESSAGE_CHARS: usize = 700;
/// A start time further in the future comes from a wrong clock, which must not extend a grace period.
const MAX_CLOCK_LEAD_SECONDS: i64 = 120;

/// Ordered from most to least severe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Severity {
    Critical,
    Warning,
    Unknown,
    /// Within its grace period, so not an alarm yet.
    Pending,
    /// Never an alarm, because it may be intended or concern only one application.
    Note,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Verdict {
    Yes,
    Pending,
    Degraded,
    No,
    Unknown,
    /// The cluster has never had a node.
    #[serde(rename = "n/a")]
    NotApplicable,
}

impl Verdict {
    pub fn is_alarm(self) -> bool {
        matches!(self, Verdict::Degraded | Verdict::No | Verdict::Unknown)
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Assessment {
    pub answer: Verdict,
    /// Names no objects.
    pub reason: String,
    /// The most severe first.
    pub problems: Vec<Problem>,
}

/// All objects that are affected by one cause with one severity.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Problem {
    pub cause: String,
    pub severity: Severity,
    /// Names no objects.
    pub message: String,
    pub count: usize,
    pub since: Option<String>,
    /// The first few distinct explanations.
    pub details: Vec<Detail>,
    pub action: String,
    /// The resources that `details` and `action` reveal.
    #[serde(skip)]
    pub(super) reveals: BTreeSet<&'static str>,
}

/// An explanation, and the objects to which it applies.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Detail {
    pub message: String,
    pub count: usize,
    pub objects: Vec<String>,
}

impl Assessment {
    pub fn unknown(reason: impl Into<String>) -> Assessment {
        Assessment { answer: Verdict::Unknown, reason: reason.into(), problems: Vec::new() }
    }

    /// Removes all details that reveal one of these resources.
    pub(super) fn hide(&mut self, forbidden: &BTreeSet<&'static str>) {
        for problem in &mut self.problems {
            let missing: Vec<&str> = problem.reveals.intersection(forbidden).copied().collect();
            if !missing.is_empty() {
                problem.details.clear();
                problem.action = format!("To see the details, you need permission to list {}.", missing.join(", "));
            }
        }
    }
}

/// One object's share of a problem.
pub(super) struct Symptom<'a> {
    kind: &'static Kind,
    object: &'a str,
    message: &'a str,
    since: Option<i64>,
    grace_seconds: i64,
    reveals: Option<&'static str>,
}

impl Kind {
    /// `object` is empty if the whole cluster is affected.
    pub fn at<'a>(&'static self, object: &'a str, message: &'a str) -> Symptom<'a> {
        Symptom { kind: self, object, message, since: None, grace_seconds: 0, reveals: None }
    }
}

impl Symptom<'_> {
    /// Sets the start time in Unix seconds, and the grace period that counts from it.
    pub fn since(self, since: i64, grace_seconds: i64) -> Self {
        Symptom { since: Some(since), grace_seconds, ..self }
    }

    /// Names the object's resource, for a kind that covers several.
    pub fn revealing(self, resource: &'static str) -> Self {
        Symptom { reveals: Some(resource), ..self }
    }
}

/// Groups symptoms into problems.
#[derive(Clone, Default)]
pub(super) struct Problems {
    now: i64,
    groups: BTreeMap<(Severity, &'static str), Group>,
}

#[derive(Clone)]
struct Group {
    kind: &'static Kind,
    count: usize,
    since: Option<i64>,
    details: Vec<Detail>,
    reveals: BTreeSet<&'static str>,
}

impl Problems {
    /// Sets the time against which the grace periods of further symptoms are measured.
    pub fn at_time(self, now: i64) -> Problems {
        Problems { now, ..self }
    }

    /// Adds a symptom. During its grace period, an alarm is pending, and a note is dropped.
    pub fn add(&mut self, symptom: Symptom<'_>) {
        let Symptom { kind, object, message, since, grace_seconds, reveals } = symptom;
        let grace_period = -MAX_CLOCK_LEAD_SECONDS..grace_seconds;
        let severity = match since.filter(|since| grace_period.contains(&(self.now - since))) {
            None => kind.severity,
            Some(_) if kind.severity == Severity::Note => return,
            Some(_) => Severity::Pending,
        };

        let group = self.groups.entry((severity, kind.cause)).or_insert_with(|| Group {
            kind,
            count: 0,
            since,
            details: Vec::new(),
            reveals: kind.reveals.iter().copied().collect(),
        });
        group.count += 1;
        group.since = group.since.into_iter().chain(since).min();
        group.reveals.extend(reveals);
        group.add_detail(object, truncate(message));
    }

    /// `ready_nodes` is `None` if the cluster has never had a node.
    pub fn assess(self, ready_nodes: Option<usize>) -> Assessment {
        let mut problems: Vec<Problem> =
            self.groups.into_iter().map(|((severity, _), group)| group.into_problem(severity)).collect();
        problems
            .sort_by_key(|problem| (problem.severity, kinds::ALL.iter().position(|kind| kind.cause == problem.cause)));

        let worst = problems.first();
        let answer = match worst.map(|problem| problem.severity) {
            Some(Severity::Critical) => Verdict::No,
            Some(Severity::Warning) => Verdict::Degraded,
            Some(Severity::Unknown) => Verdict::Unknown,
            Some(Severity::Pending) => Verdict::Pending,
            Some(Severity::Note) | None if ready_nodes.is_some() => Verdict::Yes,
            Some(Severity::Note) | None => Verdict::NotApplicable,
        };

        let ready = counted("[node is|nodes are] Ready", ready_nodes.unwrap_or(0));
        let others = if problems.len() > 1 { format!(" (and {} more)", problems.len() - 1) } else { String::new() };
        let reason = match (answer, worst) {
            (Verdict::NotApplicable, _) => "this control plane has no nodes".to_owned(),
            (_, None) => format!("{ready}, and the API shows no problem; `kontiki check` tests a machine's network"),
            (Verdict::Yes, Some(note)) => format!("{ready}, but {}{others}", note.message),
            (_, Some(problem)) => format!("{}{others}", problem.message),
        };
        Assessment { answer, reason, problems }
    }
}

impl Group {
    fn add_detail(&mut self, object: &str, message: &str) {
        let index = match self.details.iter().position(|detail| detail.message == message) {
            Some(index) => index,
            None if self.details.len() == MAX_DETAILS => return,
            None => {
                self.details.push(Detail { message: message.to_owned(), count: 0, objects: Vec::new() });
                self.details.len() - 1
            }
        };
        let detail = &mut self.details[index];
        detail.count += 1;
        if !object.is_empty() && detail.objects.len() < MAX_OBJECTS {
            detail.objects.push(object.to_owned());
        }
    }

    fn into_problem(self, severity: Severity) -> Problem {
        let Group { kind, count, since, details, reveals } = self;
        // The action may be pasted into a shell.
        let is_plain =
            |object: &&String| object.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-./".contains(&byte));
        let action = match details.iter().flat_map(|detail| &detail.objects).find(is_plain) {
            Some(object) => {
                let (namespace, name) = object.split_once('/').unwrap_or(("", object));
                kind.action.replace("OBJECT", object).replace("NAMESPACE", namespace).replace("NAME", name)
            }
            None => kind.action.to_owned(),
        };
        Problem {
            cause: kind.cause.to_owned(),
            severity,
            message: counted(kind.summary, count),
            count,
            since: since.map(|seconds| Time::from_unix(seconds).to_string()),
            details,
            action,
            reveals,
        }
    }
}

/// Expands a leading `[one|several]` to the count and the matching text.
pub(super) fn counted(template: &str, count: usize) -> String {
    let expand = || {
        let (forms, rest) = template.strip_prefix('[')?.split_once(']')?;
        let (one, several) = forms.split_once('|')?;
        Some(format!("{count} {}{rest}", if count == 1 { one } else { several }))
    };
    expand().unwrap_or_else(|| template.to_owned())
}

/// Limits the length of a text that comes from an object.
pub(super) fn truncate(text: &str) -> &str {
    if text.len() <= MAX_MESSAGE_CHARS {
        return text;
    }
    text.char_indices().nth(MAX_MESSAGE_CHARS).map_or(text, |(end, _)| &text[..end])
}
