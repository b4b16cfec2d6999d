//! The CPU time of the application checks with 5,000 broken nodes. The only load is the kubelets' heartbeats, without any watch, so
//! the checks' share is higher than in a real cluster.

use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::applications::{NODES, ready};
use crate::support::logged::run;
use crate::support::{Client, Cluster, assert_has, benchmark};

const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
const NODE_COUNT: usize = 5000;
const CLIENTS: usize = 50;
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);
/// A kubelet reports an unchanged status every five minutes.
const RENEWALS_PER_STATUS: usize = 30;

/// A node that is either not Ready or under pressure, with a realistic image list.
fn broken_node(index: usize) -> Value {
    let mut node = ready(["True", "False"][index % 2]);
    let pressure = json!({"type": "DiskPressure", "status": "True", "lastTransitionTime": "2020-01-01T00:00:00Z"});
    node["status"]["conditions"].as_array_mut().unwrap().push(pressure);
    node["status"]["addresses"] =
        json!([{"type": "InternalIP", "address": format!("10.1.{}.{}", index / 250, index % 250)}]);
    node["status"]["images"] = (0..30)
        .map(|image| json!({"names": [format!("example.com/app@sha256:{image:064}")], "sizeBytes": image}))
        .collect();
    node
}

/// Calls `act` once for each node, spread evenly over `duration`.
fn for_each_node(clients: &[Client], duration: Duration, act: impl Fn(&Client, usize) + Sync) {
    let started = Instant::now();
    let act = &act;
    thread::scope(|scope| {
        for (first, client) in clients.iter().enumerate() {
            scope.spawn(move || {
                for index in (first..NODE_COUNT).step_by(CLIENTS) {
                    thread::sleep(duration.mul_f64(index as f64 / NODE_COUNT as f64).saturating_sub(started.elapsed()));
                    act(client, index);
                }
            });
        }
    });
}

#[test]
#[ignore = "tests/nightly benchmarks: takes minutes"]
fn checks_take_under_one_percent_of_the_cpu_time() {
    let cluster = Cluster::start(1, &[]);
    let clients: Vec<Client> = (0..CLIENTS).map(|_| cluster.client(0)).collect();
    let lease = |index: usize, round: usize| {
        let spec = json!({"leaseDurationSeconds": 40, "renewTime": format!("2020-01-01T00:{round:02}:00.000000Z")});
        json!({"metadata": {"name": format!("node-{index}")}, "spec": spec})
    };
    for_each_node(&clients, Duration::ZERO, |client, index| {
        client.create(NODES, &format!("node-{index}"), broken_node(index));
        client.post(LEASES, &lease(index, 0)).ok();
    });
    let text = run(&mut cluster.kontiki(0, &["status"])).unwrap();
    assert_has(&text, &["2500 nodes are not Ready", "5000 nodes are under pressure"]);
    assert!(text.lines().count() < 60, "{text}");

    let cpu_seconds = || {
        ["kontiki_applications_check_cpu_seconds_total", "process_cpu_seconds_total"]
            .map(|name| cluster.metric(0, name))
    };
    let before = cpu_seconds();
    for round in 1..=if benchmark::is_on() { RENEWALS_PER_STATUS } else { 6 } {
        for_each_node(&clients, RENEWAL_INTERVAL, |client, index| {
            client.patch(&format!("{LEASES}/node-{index}"), &lease(index, round)).ok();
            if index % RENEWALS_PER_STATUS == round - 1 {
                client
                    .patch(&format!("{NODES}/node-{index}/status"), &json!({"status": {"capacity": {"pods": round}}}))
                    .ok();
            }
        });
    }
    let after = cpu_seconds();
    let [checks, total] = [0, 1].map(|index| after[index] - before[index]);
    println!("the checks took {checks:.3} s of {total:.1} s, or {:.2}%", 100.0 * checks / total);
    assert!(checks > 0.0 && checks < total / 100.0);
}
