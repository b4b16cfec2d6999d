//! Prints the answer to "Can run applications?", and the problems behind it.

use kontiki_console::terminal::inline;
use kontiki_operations::applications::APPLICATIONS;
use kontiki_operations::applications::problem::{Assessment, Detail, Problem, Severity};
use kontiki_operations::status::finding::label;
use serde::Deserialize;
use serde_json::Value;

/// The number of names in a line.
const MAX_NAMES: usize = 3;

/// Reads the assessment from a status response.
pub fn read(response: &Value) -> Assessment {
    match response.get(APPLICATIONS).map(Assessment::deserialize) {
        Some(Ok(assessment)) => assessment,
        Some(Err(_)) => Assessment::unknown("use a newer kontiki binary to read this replica's answer"),
        None => Assessment::unknown("the responding replica runs an older Kontiki version"),
    }
}

/// The line of the summary.
pub fn answer(assessment: &Assessment) -> String {
    format!("{:<38} {}: {}\n", "Can run applications?", label(assessment.answer), inline(&assessment.reason))
}

/// A paragraph for each problem. The answer already says why the checks couldn't run.
pub fn problems(assessment: &Assessment) -> String {
    assessment.problems.iter().filter(|problem| problem.severity != Severity::Unknown).map(describe).collect()
}

fn describe(problem: &Problem) -> String {
    let mut text = format!("\nApplications, {}: {}\n", label(problem.severity), inline(&problem.message));
    for detail in &problem.details {
        text += &format!("  {}{}\n", inline(&subjects(detail)), inline(&detail.message));
    }
    let explained: usize = problem.details.iter().map(|detail| detail.count).sum();
    if (1..problem.count).contains(&explained) {
        text += &format!("  And {} more.\n", problem.count - explained);
    }
    let since = problem.since.as_ref().map(|since| format!("Since {since}. ")).unwrap_or_default();
    text + &format!("  {}{}\n", inline(&since), inline(&problem.action))
}

/// For example, `a, b, c and 7 more: `.
fn subjects(detail: &Detail) -> String {
    let shown = &detail.objects[..detail.objects.len().min(MAX_NAMES)];
    match detail.count.saturating_sub(shown.len()) {
        _ if shown.is_empty() => String::new(),
        0 => format!("{}: ", shown.join(", ")),
        rest => format!("{} and {rest} more: ", shown.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn answer_of_an_older_or_newer_replica_is_unknown() {
        for response in [json!({}), json!({"applications": {"answer": "later", "reason": "", "problems": []}})] {
            assert_eq!(label(read(&response).answer), "unknown");
        }
    }
}
