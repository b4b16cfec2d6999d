//! Which CRD changes force a relist, and what else has to follow them.

use serde_json::{Value, json};

use super::informer::TABLE;
use super::{Behavior, CRD, Webhook, apply, establish, lamps, resource_version, spec_fields, versions};
use crate::support::single::serve;
use crate::support::{Client, assert_has};

const ADMISSION: &str = "/apis/admissionregistration.k8s.io/v1";
const SECRETS: &str = "/api/v1/namespaces/default/secrets";

/// Sets a keyword in the schema of `spec.mode`, which has no others but its type afterward.
fn redefine_mode(server: &Client, keyword: &str, value: &str) {
    let mut fields = spec_fields();
    fields["mode"][keyword] = value.into();
    server.patch(CRD, &json!({"spec": {"versions": versions(&fields)}})).ok();
}

fn watch_after(list: &Value) -> String {
    format!("{}?watch=1&allowWatchBookmarks=true&resourceVersion={}", lamps("v1"), resource_version(list))
}

#[test]
fn only_changes_that_affect_objects_force_a_relist_also_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (running, server) = serve(dir.path(), &[]);
    let webhook = Webhook::start(Behavior::Faithful);
    establish(&server, webhook.conversion(1));
    let lamps = lamps("v1");
    redefine_mode(&server, "default", "auto");
    let outdated = server.get(&lamps).json();
    let mut open_watch = server.watch(&watch_after(&outdated));

    redefine_mode(&server, "title", "without a default");
    let current = server.get(&lamps).json();
    redefine_mode(&server, "description", "how the lamp shines");
    server.patch(CRD, &json!({"spec": {"conversion": webhook.conversion(2)}})).ok();
    server.patch(CRD, &json!({"metadata": {"annotations": {"chart": "2"}}})).ok();
    server.patch(&format!("{CRD}/status"), &json!({"status": {"storedVersions": ["v1", "v2"]}})).ok();
    let lamp = apply(&server, "v1", "a", json!({"spec": {}})).json();
    assert_eq!(open_watch.next(), None);

    let check = |server: &Client| {
        assert_eq!(server.watch(&watch_after(&outdated)).next().unwrap()["object"]["code"], 410);
        assert_eq!(server.watch(&watch_after(&current)).next().unwrap()["object"], lamp);
        // A reflector that pages relists like this, and must not get its outdated revision again.
        let relist =
            |list: &Value| server.get(&format!("{lamps}?limit=500&resourceVersion={}", resource_version(list)));
        assert_eq!([relist(&outdated).code, relist(&current).code], [410, 200]);
    };
    check(&server);
    running.stop();
    let (_running, server) = serve(dir.path(), &[]);
    check(&server);
}

#[test]
fn client_that_relisted_gets_no_events_for_what_the_old_rules_selected() {
    let dir = tempfile::tempdir().unwrap();
    let (_running, server) = serve(dir.path(), &[]);
    let webhook = Webhook::start(Behavior::Faithful);
    establish(&server, webhook.conversion(1));
    for name in ["stays-out", "enters"] {
        apply(&server, "v1", name, json!({"spec": {}})).ok();
    }
    let selector = "fieldSelector=spec.mode!%3Ddim";
    let list = || server.get(&format!("{}?{selector}", lamps("v1"))).json();
    assert_eq!(list()["items"].as_array().unwrap().len(), 2);

    redefine_mode(&server, "default", "dim");
    let relisted = list();
    assert_eq!(relisted["items"], json!([]));
    server.patch(&format!("{}/stays-out", lamps("v1")), &json!({"spec": {"note": "new"}})).ok();
    let entered = apply(&server, "v1", "enters", json!({"spec": {"mode": "auto"}})).json();

    let mut watch = server.watch(&format!("{}&{selector}", watch_after(&relisted)));
    assert_eq!(watch.next().unwrap(), json!({"type": "ADDED", "object": entered}));
}

#[test]
fn printer_columns_force_only_clients_of_tables_to_relist() {
    let dir = tempfile::tempdir().unwrap();
    let (_running, server) = serve(dir.path(), &[]);
    establish(&server, Value::Null);
    let watch = watch_after(&server.get(&lamps("v1")).json());

    let mut versions = versions(&spec_fields());
    versions[0]["additionalPrinterColumns"][0]["jsonPath"] = ".spec.note".into();
    server.patch(CRD, &json!({"spec": {"versions": versions}})).ok();
    let lamp = apply(&server, "v1", "a", json!({"spec": {}})).json();

    assert_eq!(server.watch(&watch).next().unwrap()["object"], lamp);
    assert_eq!(server.with_header("accept", TABLE).watch(&watch).next().unwrap()["object"]["code"], 410);
}

#[test]
fn list_whose_pages_span_a_change_is_not_resumed() {
    let dir = tempfile::tempdir().unwrap();
    let (_running, server) = serve(dir.path(), &[]);
    establish(&server, Value::Null);
    for name in ["a", "b"] {
        apply(&server, "v1", name, json!({"spec": {}})).ok();
    }
    let first = server.get(&format!("{}?limit=1", lamps("v1"))).json();

    redefine_mode(&server, "default", "auto");
    let token = first["metadata"]["continue"].as_str().unwrap();
    let second = server.get(&format!("{}?continue={token}", lamps("v1"))).json();
    assert_eq!(second["items"][0]["spec"]["mode"], "auto");
    // Reverting the change doesn't correct the second page.
    redefine_mode(&server, "title", "without a default");
    apply(&server, "v1", "c", json!({"spec": {}})).ok();

    assert_eq!(server.watch(&watch_after(&second)).next().unwrap()["object"]["code"], 410);
}

/// Creates the policy `signal`, which denies new Secrets while the lamp `signal` has a mode.
fn deny_secrets_by_lamp(server: &Client, version: &str) {
    let rule = json!({"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["secrets"]});
    let policy = json!({
        "paramKind": {"apiVersion": format!("example.com/{version}"), "kind": "Lamp"},
        "matchConstraints": {"resourceRules": [rule]},
        "validations": [{"expression": "!has(params.spec.mode)", "message": "the lamp is on"}],
    });
    server.create(&format!("{ADMISSION}/validatingadmissionpolicies"), "signal", json!({"spec": policy}));
    let reference = json!({"name": "signal", "parameterNotFoundAction": "Deny"});
    let binding = json!({"policyName": "signal", "validationActions": ["Deny"], "paramRef": reference});
    server.create(&format!("{ADMISSION}/validatingadmissionpolicybindings"), "signal", json!({"spec": binding}));
}

#[test]
fn policy_parameters_get_new_defaults() {
    let dir = tempfile::tempdir().unwrap();
    let (_running, server) = serve(dir.path(), &[]);
    establish(&server, Value::Null);
    apply(&server, "v1", "signal", json!({"spec": {}})).ok();
    deny_secrets_by_lamp(&server, "v1");
    server.create(SECRETS, "before", json!({}));

    redefine_mode(&server, "default", "red");

    assert_has(&server.post(SECRETS, &json!({"metadata": {"name": "after"}})).refusal(), &["the lamp is on"]);
}

#[test]
fn parameter_that_cannot_be_converted_never_admits() {
    let dir = tempfile::tempdir().unwrap();
    let (_running, server) = serve(dir.path(), &[]);
    let webhook = Webhook::start(Behavior::Faithful);
    establish(&server, webhook.conversion(1));
    apply(&server, "v1", "signal", json!({"spec": {"mode": "red"}})).ok();
    webhook.switch_to(Behavior::Unavailable);
    deny_secrets_by_lamp(&server, "v2");
    let create = |name: &str| server.post(SECRETS, &json!({"metadata": {"name": name}}));
    assert_has(&create("failed").refusal(), &["conversion webhook"]);

    let policy = format!("{ADMISSION}/validatingadmissionpolicies/signal");
    server.patch(&policy, &json!({"spec": {"failurePolicy": "Ignore"}})).ok();
    assert_has(&create("not-ignored").refusal(), &["conversion webhook"]);

    webhook.switch_to(Behavior::Faithful);
    assert_has(&create("denied").refusal(), &["the lamp is on"]);
    webhook.switch_to(Behavior::Unavailable);
    assert_has(&create("cached").refusal(), &["the lamp is on"]);
}
