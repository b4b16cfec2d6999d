//! A watch that resumes at the `resourceVersion` of any event gets all later ones, also if one transaction made them.

use http::Method;
use kontiki::credentials::client;
use kontiki::credentials::kubeconfig::Kubeconfig;
use serde_json::{Value, json};

use crate::support::single::{get, serve};
use crate::support::wait_until;

const QUOTAS: &str = "/api/v1/namespaces/default/resourcequotas";

#[tokio::main(flavor = "current_thread")]
async fn send(server: &Kubeconfig, method: Method, path: &str, body: &Value) -> Value {
    let response = client::send(server, method, path, body.to_string().into()).await;
    let response = response.unwrap_or_else(|error| panic!("{path}: {error:#}"));
    serde_json::from_slice(&client::body(response).await.unwrap()).unwrap()
}

fn read(server: &Kubeconfig, path: &str) -> Value {
    serde_json::from_str(&get(server, path)).unwrap()
}

fn version(object: &Value) -> &str {
    object["metadata"]["resourceVersion"].as_str().unwrap()
}

/// The next events after a version.
#[tokio::main(flavor = "current_thread")]
async fn events(server: &Kubeconfig, path: &str, after: &str, count: usize) -> Vec<Value> {
    use http_body_util::BodyExt;
    let path = format!("{path}?watch=1&timeoutSeconds=60&resourceVersion={after}");
    let mut body = client::send(server, Method::GET, &path, Default::default()).await.unwrap().into_body();
    let mut bytes = Vec::new();
    while bytes.iter().filter(|byte| **byte == b'\n').count() < count {
        let frame = body.frame().await.unwrap_or_else(|| panic!("{path} has ended before {count} events"));
        bytes.extend(frame.unwrap().into_data().unwrap_or_default());
    }
    String::from_utf8(bytes).unwrap().lines().take(count).map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Checks that `act` causes `count` events, after each of which a watch can resume. Returns them with the response.
fn resumable(server: &Kubeconfig, path: &str, count: usize, act: impl FnOnce() -> Value) -> (Vec<Value>, Value) {
    let before = read(server, path);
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
    let create =
        |name: &str| send(&server, Method::POST, QUOTAS, &json!({"metadata": {"name": name}, "spec": {"hard": hard}}));
    for name in ["a", "b"] {
        let mut quota = create(name);
        quota["status"] = json!({"hard": hard, "used": {"configmaps": "0", "resourcequotas": "0"}});
        send(&server, Method::PUT, &format!("{QUOTAS}/{name}/status"), &quota);
    }
    let maps = "/api/v1/namespaces/default/configmaps";
    let (_, map) =
        resumable(&server, QUOTAS, 2, || send(&server, Method::POST, maps, &json!({"metadata": {"name": "m"}})));
    assert_eq!(map, read(&server, &format!("{maps}/m")));
    // The object of the request is of the same kind as the quotas that count it.
    let (all, quota) = resumable(&server, QUOTAS, 3, || create("c"));
    assert_eq!((&all[2]["object"], &read(&server, &format!("{QUOTAS}/c"))), (&quota, &quota));
}

#[test]
fn addresses_of_a_dual_stack_service_have_their_own_versions() {
    let dir = tempfile::tempdir().unwrap();
    let (_running, server) = serve(dir.path(), &["--service-cluster-ip-range=10.0.0.0/24,fd00::/112"]);
    let services = "/api/v1/namespaces/default/services";
    let addresses = "/apis/networking.k8s.io/v1/ipaddresses";
    let listed = |query: &str| read(&server, &format!("{addresses}{query}"))["items"].as_array().unwrap().len();
    // The service `kubernetes` gets the first one.
    wait_until("the address of the service kubernetes", || listed("") > 0);
    let spec = json!({"ipFamilyPolicy": "RequireDualStack", "ports": [{"port": 80}]});
    let service = json!({"metadata": {"name": "s"}, "spec": spec});
    let (added, service) = resumable(&server, addresses, 2, || send(&server, Method::POST, services, &service));
    assert_eq!(service, read(&server, &format!("{services}/s")));
    for (event, count) in added.iter().zip([2, 3]) {
        let exact = format!("?resourceVersionMatch=Exact&resourceVersion={}", version(&event["object"]));
        assert_eq!(listed(&exact), count);
    }
    resumable(&server, addresses, 2, || send(&server, Method::DELETE, &format!("{services}/s"), &json!({})));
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
    let created = send(&server, Method::POST, definitions, &definition);
    let established = events(&server, definitions, version(&created), 1);
    assert!(established[0]["object"]["status"].to_string().contains("Established"), "{established:?}");
    let widgets = "/apis/g.io/v1/widgets";
    for name in ["a", "b", "c"] {
        // The finalizers keep the objects, and with them the type.
        let metadata = json!({"name": name, "finalizers": ["g.io/keep"]});
        send(&server, Method::POST, widgets, &json!({"apiVersion": "g.io/v1", "kind": "Widget", "metadata": metadata}));
    }
    resumable(&server, widgets, 3, || {
        send(&server, Method::DELETE, &format!("{definitions}/widgets.g.io"), &json!({}))
    });
}
