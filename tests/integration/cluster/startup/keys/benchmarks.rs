//! What revocations and the checks of watches cost. `tests/nightly benchmarks` runs these.

use std::time::{Duration, Instant};

use super::*;
use crate::support::benchmark;

fn cpu_seconds(client: &Client) -> f64 {
    client.metric("process_cpu_seconds_total").unwrap()
}

#[test]
#[ignore = "a benchmark"]
fn request_costs_the_same_with_many_revocations() {
    let dir = tempfile::tempdir().unwrap();
    let mut both = machines::<2>(dir.path());
    both.iter_mut().for_each(|machine| machine.start(""));
    let clients =
        both.each_ref().map(|it| it.client().with_header("accept", "application/vnd.kubernetes.protobuf, */*"));
    for key in 0..10_000 {
        clients[1].post(&format!("/kontiki/revocations?key={key:064x}"), &Value::Null).ok();
    }
    let before = clients.each_ref().map(cpu_seconds);
    // In turns, so that both meet the same load of the machine.
    for client in clients.iter().cycle().take(2 * 100_000) {
        assert!(client.get("/api/v1/namespaces/default").is_ok());
    }
    let [without, with] = [0, 1].map(|index| cpu_seconds(&clients[index]) - before[index]);
    println!("with 10,000 revocations: {with:.2} s, without: {without:.2} s, ratio {:.3}", with / without);
    // Two equal replicas differ by a few percent.
    benchmark::limit("requests", Duration::from_secs_f64(with), Duration::from_secs_f64(without * 1.05));
}

#[test]
#[ignore = "a benchmark"]
fn many_watches_are_checked_cheaply_and_revoked_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let [n1, n2, _n3] = cluster(dir, false, "");
    let watches_of = |index: usize| {
        grant(&n1, &format!("u{index}"));
        let user = issue(dir, &n1, &format!("user u{index}"));
        let port = n2.port;
        let watch =
            |client: &Client, name| client.watch(&format!("{SECRETS}?watch=1&fieldSelector=metadata.name%3Ds{name}"));
        let connections = Vec::from_iter((0..100).map(|_| user.at(port)));
        let watches = Vec::from_iter((0..10_000).map(|name| watch(&connections[name % 100], name)));
        (connections, watches)
    };
    let mut users = Vec::from_iter((0..10).map(watches_of));
    let admin = n2.client();
    let seconds = || [cpu_seconds(&admin), admin.metric("kontiki_watch_access_check_seconds_total").unwrap()];
    let before = seconds();
    let period = Duration::from_secs(60);
    std::thread::sleep(period);
    let after = seconds();
    let [used, checks] = [0, 1].map(|index| Duration::from_secs_f64(after[index] - before[index]));
    println!("100,000 idle watches: {used:.2?} of CPU time in {period:?}, and {checks:.2?} for the checks");
    assert!(!checks.is_zero());
    benchmark::limit("the checks", checks, period / 50);

    let began = Instant::now();
    let answer = n1.post("/kontiki/revocations?user=u0", &Value::Null);
    let confirmed = began.elapsed();
    assert_eq!(answer["unconfirmed"], json!({}));
    assert!(users[0].1.drain(..).all(|watch| watch.count() == 0));
    println!(
        "three replicas have confirmed after {confirmed:.0?}, and 10,000 watches have ended after {:.0?}",
        began.elapsed()
    );
    benchmark::limit("the revocation", confirmed, Duration::from_secs(1));
    n1.post(SECRETS, &json!({"metadata": {"name": "s0"}}));
    assert!(users[1].1[0].sees("s0"));
}
