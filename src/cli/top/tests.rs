//! Sums, suspects and layout, from made-up responses. `tests/integration/cluster/top` runs the command against real replicas.

use clap::ValueEnum;
use serde_json::{Value, json};

use super::*;

/// A response from n1. The replicas are named n1, n2 and so on, and cover one minute.
fn activity(replicas: &[Value]) -> ClusterActivity {
    let response = json!({"reportedBy": "n1", "slowThresholdSeconds": 0.1, "replicas": replicas});
    let mut activity: ClusterActivity = serde_json::from_value(response).unwrap();
    for (index, replica) in activity.replicas.iter_mut().enumerate() {
        replica.name = format!("n{}", index + 1);
        replica.seconds = 60.0;
    }
    activity
}

fn report(replicas: &[Value]) -> Report {
    Report::new(activity(replicas), &json!({"replicas": [{"name": "n1", "role": "Leader"}]}))
}

fn messages(report: &Report) -> Vec<&str> {
    report.suspects.iter().map(|suspect| suspect.message.as_str()).collect()
}

/// A replica with 30 rows in each list, whose names all contain `text`.
fn crowded_replica(text: &str) -> Value {
    let client = json!({"user": text, "userAgent": text});
    let rows = Vec::from_iter((0..30).map(|index| {
        json!({
            "user": format!("{text}{index}"), "userAgent": text, "verb": "list", "resource": text, "requests": 10,
            "name": format!("{text}{index}"), "writes": 1, "writers": [client],
            "step": "admission-webhook", "seconds": if index == 0 { 10 } else { 1 }, "client": client,
        })
    }));
    json!({"clients": rows, "objects": rows, "slowSteps": rows})
}

#[test]
fn client_that_is_heavy_only_in_sum_is_a_suspect() {
    let replica = |verb: &str, cpu: f64| {
        let client = json!({"user": "alice", "requests": 600, "cpuSeconds": cpu, "verb": verb, "resource": "pods"});
        json!({"totals": {"requests": 800}, "clients": [client]})
    };
    assert!(report(&[replica("list", 0.2)]).to_string().contains("Nothing stands out."));

    let report = report(&[replica("get", 0.1), replica("list", 0.2), replica("get", 0.1)]);
    assert_eq!(messages(&report), ["alice causes 75% of all requests (30/s), mainly with list pods."]);
}

#[test]
fn memory_shortage_stands_out_for_current_and_older_replicas() {
    use kontiki_operations::status::finding::NEAR_LIMIT;

    let status = json!({"findings": [NEAR_LIMIT.at("n1", "n1 uses 60 MiB"), NEAR_LIMIT.at("n2", "n2 uses 61 MiB")]});
    let report = Report::new(activity(&[json!({"memoryShortage": "uses 70 MiB"}), json!({})]), &status);
    assert_eq!(messages(&report), ["n1 uses 70 MiB. Run `kontiki status`.", "n2 uses 61 MiB. Run `kontiki status`."]);
}

#[test]
fn clients_are_sorted_by_each_measure() {
    let fields = ["cpuSeconds", "requests", "sentBytes", "watches", "throttled", "slow"];
    let mut report = report(&[json!({"clients": fields.map(|field| json!({"user": field, field: 5}))})]);
    for (measure, field) in Measure::value_variants().iter().zip(fields) {
        report.sort_clients(*measure);
        assert_eq!(report.clients[0].activity.client.user, field);
    }
    assert_eq!(messages(&report), ["throttled had 5 requests throttled (429)."]);
}

#[test]
fn writers_with_the_same_user_are_told_apart() {
    let replica = |agent: &str| {
        let writers = [json!({"user": "admin", "userAgent": agent})];
        json!({"objects": [{"resource": "nodes", "name": "w1", "writes": 6, "conflicts": 6, "writers": writers}]})
    };
    let report = report(&[replica("flux/v2 (linux)"), replica("helm/v3")]);
    assert_eq!(
        messages(&report),
        ["nodes w1 gets 0.4 writes/s (50% conflicts) from admin (flux/v2), admin (helm/v3)."]
    );
}

#[test]
fn slow_disk_is_named_once_even_after_it_has_recovered() {
    let replicas = [json!({"slowSteps": [
        {"step": "fsync", "name": "n1", "seconds": 200, "requests": 1000},
        {"step": "processing", "seconds": 4, "requests": 1000},
    ]})];
    let status = json!({"replicas": [{"name": "n1", "timing": {"syncSeconds": 0.2}}]});
    assert_eq!(messages(&Report::new(activity(&replicas), &status)), ["an fsync on n1 takes 200ms."]);
    assert_eq!(messages(&report(&replicas)), ["fsync on n1 delayed 1000 requests by 200ms on average."]);
}

#[test]
fn symptoms_of_overload_hide_neither_a_webhook_nor_a_disk() {
    let steps = [("raft", 90), ("cpu-queue", 80), ("processing", 70), ("admission-webhook", 5)];
    let steps = steps.map(|(step, seconds)| json!({"step": step, "seconds": seconds, "requests": 5}));
    let status = json!({"replicas": [{"name": "n1", "problems": ["unstable link"], "timing": {"syncSeconds": 0.2}}]});

    let report = Report::new(activity(&[json!({"slowSteps": steps})]), &status);
    let labels = Vec::from_iter(report.suspects.iter().map(|suspect| suspect.kind.label()));
    assert_eq!(labels, ["Unhealthy member", "Slow disk", "Slow webhook", "Slow step", "Slow step"]);
}

#[test]
fn direct_response_adds_only_missing_replicas() {
    let replicas = vec![json!({"totals": {"requests": 1}}); 3];
    let mut partial = activity(&replicas[..2]);
    partial.missing = serde_json::from_value(json!([{"name": "n3"}, {"name": "n4", "reason": "too old"}])).unwrap();
    let status = json!({"replicas": [{"name": "n3", "error": "timeout"}]});

    let report = Report::with_direct_responses(partial, vec![activity(&replicas)], &status);
    assert_eq!(report.totals.requests, 3);
    assert_eq!(messages(&report), ["n3 is running, but n1 can't reach it."]);
    assert!(report.to_string().contains("Not counted: n4 (too old)"));
}

#[test]
fn all_tables_fit_the_window() {
    let report = report(&vec![crowded_replica(&"long-näme".repeat(12)); 3]);
    for (columns, lines) in [(80, 23), (100, 30), (250, 70)] {
        let text = Layout::fitting(&report, usize::MAX, WindowSize { columns, lines }).render(&report);
        assert!(text.lines().count() <= lines, "{text}");
        assert!(text.lines().all(|line| line.chars().count() <= columns), "{text}");
        assert!(["CLIENT", "OBJECT", "WAIT FOR", "MEMBER"].iter().all(|header| text.contains(header)), "{text}");
    }
    assert!(Layout::fitting(&report, 10, WindowSize { columns: 1, lines: 0 }).render(&report).starts_with("Last"));
}

#[test]
fn names_can_neither_control_the_terminal_nor_add_lines() {
    let text = report(&[crowded_replica("a\x1b[2J\r\n\t\u{9b}\u{202e}b")]).to_string();
    assert!(!text.contains(['\x1b', '\r', '\t', '\u{9b}', '\u{202e}']), "{text:?}");
    assert_eq!(text.lines().count(), report(&[crowded_replica("ab")]).to_string().lines().count());
}
