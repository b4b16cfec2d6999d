//! What clients see when a replica fails, is isolated or stops, directly and behind load balancers, and what
//! `kontiki status` says then.

mod balancers;
mod direct;
mod endpoints;
mod health;
mod status;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use serde_json::json;

use crate::support::logged::{Replica, metric};
use crate::support::{Answer, Client, Cluster, wait_until};

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

fn proxied(size: usize, flags: &[&str]) -> Cluster {
    Cluster::new(size, flags).proxied().launch()
}

#[track_caller]
fn create(client: &Client, name: &str) -> Answer {
    client.post(CONFIG_MAPS, &json!({"metadata": {"name": name}}))
}

/// Sets the round trip between replicas to 600 ms, and waits until all of them have measured it.
fn move_apart(cluster: &Cluster) {
    cluster.network().delay(Duration::from_millis(600));
    for index in cluster.all() {
        wait_until("the measurement of round trips", || {
            let text = cluster.client(index).get("/metrics").ok();
            let series = |peer: &Replica| format!("kontiki_peer_round_trip_seconds{{peer=\"{}\"}}", peer.name);
            let distant = cluster.replicas.iter().filter(|peer| metric(&text, &series(peer)) > Some(0.5));
            distant.count() == cluster.replicas.len() - 1
        });
    }
    // An election that the sudden delay has caused ends before this write.
    create(&cluster.client(0), "apart").ok();
}

/// Runs `event` while two clients of the server at each port write and read. All their requests must succeed.
fn under_load(admin: &Client, ports: &[u16], event: impl FnOnce()) {
    let is_over = Arc::new(AtomicBool::new(false));
    let start = |(number, port): (usize, &u16)| {
        let client = admin.at(*port);
        let is_over = is_over.clone();
        let rounds = Arc::new(AtomicUsize::new(0));
        let counted = rounds.clone();
        let thread = std::thread::spawn(move || {
            while !is_over.load(Ordering::Relaxed) {
                let name = format!("load-{number}-{}", counted.load(Ordering::Relaxed));
                create(&client, &name).ok();
                client.get(&format!("{CONFIG_MAPS}/{name}")).ok();
                counted.fetch_add(1, Ordering::Relaxed);
            }
        });
        (thread, rounds)
    };
    let clients: Vec<_> = ports.iter().chain(ports).enumerate().map(start).collect();
    let progress = || {
        for (thread, rounds) in &clients {
            let before = rounds.load(Ordering::Relaxed);
            wait_until("requests", || thread.is_finished() || rounds.load(Ordering::Relaxed) > before + 1);
        }
    };
    progress();
    event();
    progress();
    is_over.store(true, Ordering::Relaxed);
    clients.into_iter().for_each(|(thread, _)| thread.join().unwrap());
}
