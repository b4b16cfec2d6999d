//! A watch that resumes at the `resourceVersion` of any event gets all later ones, also if one transaction made them.

use serde_json::{Value, json};

use crate::support::single::serve;
use crate::support::{Client, wait_until};

const QUOTAS: &str = "/api/v1/namespaces/default/resourcequotas";

fn version(object: &Value) -> &str {
    object["metadata"]["resourceVersion"].as_str().unwrap()
}

/// The next events after a version.
fn events(server: &Client, path: &str, after: &str, count: usize) -> Vec<Value> {
    let mut watch = server.watch(&format!("{path}?watch=1&timeoutSeconds=60&resourceVersion={after}"));
    (0..count).map(|_| watch.next().unwrap_or_else(|| panic!("{path} has ended before {count} events"))).collect()
}

/// Checks that `act` causes `count` events, after each of which a watch can resume. Returns them with the response.
fn resumable(server: &Client, path: &str, count: usize, act: impl FnOnce() -> Value) -> (Vec<Value>, Value) {
    let before = server.get(path).json();
    let response = act();
    let all = events(server, path, version(&before), count);
    let versions: Vec<u64> = all.iter().map(|event| version(&event["object"]).parse().unwrap()).collect();
    assert!(versions.is_sorted_by(|a, b| a < b), "{path}: {versions:?}");
    for seen in 1..count {
        assert_eq!(events(server, path, version(&all[seen - 1]["object"]), count - seen), all[seen..]);
    }
    (all, response)
}

#[test]
fn quotas_of_one_write_have_their_own_versions() {
    let dir = tempfile::tempdir().unwrap();
    let (_running, server) = serve(dir.path(), &[]);
    let hard = json!({"configmaps": "9", "resourcequotas": "9"});
    let create = |name: &str| server.post(QUOTAS, &json!({"metadata": {"name": name}, "spec": {"hard": hard}})).json();
    for name in ["a", "b"] {
        let mut quota = create(name);
        quota["status"] = json!({"hard": hard, "used": {"configmaps": "0", "resourcequotas": "0"}});
        server.put(&format!("{QUOTAS}/{name}/status"), &quota).json();
    }
    let maps = "/api/v1/namespaces/default/configmaps";
    let (_, map) = resumable(&server, QUOTAS, 2, || server.post(maps, &json!({"metadata": {"name": "m"}})).json());
    assert_eq!(map, server.get(&format!("{maps}/m")).json());
    // The object of the request is of the same kind as the quotas that count it.
    let (all, quota) = resumable(&server, QUOTAS, 3, || create("c"));
    assert_eq!((&all[2]["object"], &server.get(&format!("{QUOTAS}/c")).json()), (&quota, &quota));
}

#[test]
fn addresses_of_a_dual_stack_service_have_their_own_versions() {
    let dir = tempfile::tempdir().unwrap();
    let (_running, server) = serve(dir.path(), &["--service-cluster-ip-range=10.0.0.0/24,fd00::/112"]);
    let services = "/api/v1/namespaces/default/services";
    let addresses = "/apis/networking.k8s.io/v1/ipaddresses";
    let listed = |query: &str| server.get(&format!("{addresses}{query}")).json()["items"].as_array().unwrap().len();
    // The service `kubernetes` gets the first one.
    wait_until("the address of the service kubernetes", || listed("") > 0);
    let spec = json!({"ipFamilyPolicy": "RequireDualStack", "ports": [{"port": 80}]});
    let service = json!({"metadata": {"name": "s"}, "spec": spec});
    let (added, service) = resumable(&server, addresses, 2, || server.post(services, &service).json());
    assert_eq!(service, server.get(&format!("{services}/s")).json());
    for (event, count) in added.iter().zip([2, 3]) {
        let exact = format!("?resourceVersionMatch=Exact&resourceVersion={}", version(&event["object"]));
        assert_eq!(listed(&exact), count);
    }
    resumable(&server, addresses, 2, || server.ask("DELETE", &format!("{services}/s"), &json!({})).json());
}

#[test]
fn objects_of_a_deleted_definition_have_their_own_versions() {
    let dir = tempfile::tempdir().unwrap();
    let (_running, server) = serve(dir.path(), &[]);
    let definitions = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    let schema = json!({"openAPIV3Schema": {"type": "object"}});
    let definition = json!({
        "metadata": {"name": "widgets.g.io"},
        "spec": {
            "group": "g.io", "scope": "Cluster", "names": {"plural": "widgets", "kind": "Widget"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
        },
    });
    let created = server.post(definitions, &definition).json();
    let established = events(&server, definitions, version(&created), 1);
    assert!(established[0]["object"]["status"].to_string().contains("Established"), "{established:?}");
    let widgets = "/apis/g.io/v1/widgets";
    for name in ["a", "b", "c"] {
        // The finalizers keep the objects, and with them the type.
        let metadata = json!({"name": name, "finalizers": ["g.io/keep"]});
        server.post(widgets, &json!({"apiVersion": "g.io/v1", "kind": "Widget", "metadata": metadata})).json();
    }
    resumable(&server, widgets, 3, || server.ask("DELETE", &format!("{definitions}/widgets.g.io"), &json!({})).json());
}
