//! Defaults that kube-apiserver applies whenever it reads an object, so that no write can remove them.

use serde_json::json;

use crate::support::single::serve;

#[test]
fn labels_from_the_template_survive_a_status_update_without_labels() {
    let dir = tempfile::tempdir().unwrap();
    let (_replica, client) = serve(dir.path(), &[]);
    for (collection, restart_policy) in [
        ("/apis/batch/v1/namespaces/default/jobs", "Never"),
        ("/api/v1/namespaces/default/replicationcontrollers", "Always"),
    ] {
        let template = json!({
            "metadata": {"labels": {"app": "web"}},
            "spec": {"restartPolicy": restart_policy, "containers": [{"name": "main", "image": "web"}]},
        });
        let created = client.create(collection, "web", json!({"spec": {"template": template}}));

        client.put(&format!("{collection}/web/status"), &json!({"metadata": {"name": "web"}})).ok();

        let selected = client.get(&format!("{collection}?labelSelector=app%3Dweb")).json();
        assert_eq!(selected["items"][0]["metadata"]["labels"], created["metadata"]["labels"], "{collection}");
    }
}
