//! The endpoints of the `kubernetes` Service and the replicas' Leases, after a crash or an edit.

use serde_json::{Value, json};

use crate::support::logged::run;
use crate::support::{Client, Cluster, wait_until};

const ENDPOINTS: &str = "/api/v1/namespaces/default/endpoints";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";

fn endpoints(client: &Client) -> Value {
    client.get(&format!("{ENDPOINTS}/kubernetes")).value()
}

fn endpoint_count(client: &Client) -> usize {
    endpoints(client)["subsets"].as_array().map_or(0, Vec::len)
}

fn leases(client: &Client) -> Vec<Value> {
    client.get(LEASES).json()["items"].as_array().unwrap().clone()
}

/// Waits until each running replica has renewed its Lease twice. The leader checks the endpoints several times meanwhile.
fn wait_for_renewals(client: &Client, running: usize) {
    for _ in 0..2 {
        let before = leases(client);
        wait_until("renewals", || leases(client).iter().filter(|lease| !before.contains(lease)).count() == running);
    }
}

#[test]
fn crashed_replica_stays_out_of_the_endpoints_and_loses_its_lease_when_it_is_removed() {
    let mut cluster = Cluster::start(3, &[]);
    let leader = cluster.leader();
    let successor = (leader + 1) % 3;
    let crashed = (leader + 2) % 3;
    let client = cluster.client(successor);
    wait_until("three endpoints", || endpoint_count(&client) == 3);

    cluster.kill(crashed);
    wait_until("two endpoints", || endpoint_count(&client) == 2);
    let before = endpoints(&client);

    run(&mut cluster.kontiki(successor, &["leader", "transfer", &cluster.replicas[successor].name])).unwrap();
    wait_for_renewals(&client, 2);
    // An equal resourceVersion proves that no address has come or gone in between.
    assert_eq!(endpoints(&client), before);
    assert_eq!(leases(&client).len(), 3);

    run(&mut cluster.kontiki(successor, &["member", "remove", &cluster.replicas[crashed].name])).unwrap();
    wait_until("the deletion of the Lease", || leases(&client).len() == 2);
    wait_for_renewals(&client, 2);
    assert_eq!(endpoints(&client), before);
}

#[test]
fn labels_that_tie_the_endpoints_to_the_service_are_restored() {
    let cluster = Cluster::start(1, &[]);
    let client = cluster.client(0);
    for collection in [ENDPOINTS, "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices"] {
        let path = format!("{collection}/kubernetes");
        wait_until("the endpoints", || client.get(&path).is_ok());
        let mut object = client.get(&path).json();
        let mut expected = object["metadata"]["labels"].take();
        assert_eq!(expected.as_object().unwrap().len(), 1);

        object["metadata"]["labels"] = json!({"team": "edge"});
        client.put(&path, &object).ok();
        expected["team"] = "edge".into();
        wait_until("the label", || client.get(&path).json()["metadata"]["labels"] == expected);
    }
}
