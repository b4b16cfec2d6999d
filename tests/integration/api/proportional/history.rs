//! A busy resource doesn't take the history of other resources.

use serde_json::json;

use super::{count, resource_version};
use crate::support::single::serve;

#[test]
fn hot_object_leaves_the_pages_and_watches_of_other_resources_alone() {
    let dir = tempfile::tempdir().unwrap();
    let (_running, server) = serve(dir.path(), &["--memory-limit=512Mi"]);
    let collections =
        ["serviceaccounts", "secrets", "configmaps"].map(|name| format!("/api/v1/namespaces/default/{name}"));
    let [unchanged, quiet, busy] = &collections;
    for collection in &collections {
        server.create(collection, "a", json!({}));
        server.create(collection, "b", json!({}));
    }
    let first_page = |collection: &str| server.get(&format!("{collection}?limit=1")).json();
    let [unchanged_page, quiet_page, busy_page] = [unchanged, quiet, busy].map(|collection| first_page(collection));

    server.delete(&format!("{quiet}/b")).ok();
    let hot = server.create(busy, "hot", json!({"data": {"report": "x".repeat(1_000_000)}}));
    for round in 0..50 {
        server.patch(&format!("{busy}/hot"), &json!({"data": {"round": round.to_string()}})).ok();
    }
    assert!(count(&server, "kontiki_store_compacted_revision") > resource_version(&hot).parse().unwrap());

    for (collection, page) in [(unchanged, &unchanged_page), (quiet, &quiet_page)] {
        let token = page["metadata"]["continue"].as_str().unwrap();
        let version = resource_version(page);
        let next = server.get(&format!("{collection}?limit=1&continue={token}")).json();
        assert_eq!(next["items"][0]["metadata"]["name"], "b");
        assert_eq!(resource_version(&next), version);
        let exact = server.get(&format!("{collection}?resourceVersionMatch=Exact&resourceVersion={version}")).json();
        assert_eq!(exact["items"], json!([page["items"][0], next["items"][0]]));
    }
    let mut resumed = server.watch(&format!("{quiet}?watch=1&resourceVersion={}", resource_version(&quiet_page)));
    assert_eq!(resumed.next().unwrap()["type"], "DELETED");

    let token = busy_page["metadata"]["continue"].as_str().unwrap();
    assert_eq!(server.get(&format!("{busy}?limit=1&continue={token}")).code, 410);
}
