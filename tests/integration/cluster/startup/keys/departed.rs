//! The records of clients that are gone: deleted nodes and service accounts, and removed members.

use std::ops::Range;
use std::time::Duration;

use kontiki_pki::Authority;

use super::*;
use crate::support::assert_has;

pub(super) const SMALL: &str = "--memory-limit=96M";
const NODES: &str = "/api/v1/nodes";
const DAY_SECONDS: u32 = 86_400;

/// Connects once as each of these nodes, which have no Node objects.
pub(super) fn connect_nodes(machine: &Machine, numbers: Range<usize>) {
    let authority = Authority::of_clients(&machine.data.join("pki")).unwrap();
    let admin = machine.client();
    for number in numbers {
        let user = format!("system:node:spot-{number}");
        let pair = authority.kubelet_credentials(&user, Duration::from_secs(DAY_SECONDS.into())).unwrap();
        admin.with_certificate(pair.certificate, pair.key).get("/version").ok();
    }
}

fn internal_bytes(machine: &Machine) -> f64 {
    machine.client().metric("kontiki_memory_internal_records_bytes").unwrap()
}

pub(super) fn wait_until_records_fit(machine: &Machine) {
    wait_until("internal records to take at most 5% of the budget", || {
        let budget = machine.client().metric("kontiki_memory_objects_budget_bytes").unwrap();
        (1.0..=budget / 20.0).contains(&internal_bytes(machine))
    });
}

/// The holders that a rotation waits for, without addresses and issuers.
pub(super) fn awaited(machine: &Machine) -> Vec<String> {
    let shown = shown(machine);
    let holders = shown["keys"].as_array().unwrap().iter().flat_map(|key| key["waitsFor"].as_object().unwrap().keys());
    holders.map(|holder| holder.split('@').next().unwrap().to_owned()).collect()
}

#[test]
fn former_nodes_are_merged_and_share_one_waiver() {
    let dir = tempfile::tempdir().unwrap();
    let [mut n1] = machines(dir.path());
    n1.start(SMALL);
    n1.client().create(NODES, "w1", json!({}));
    for holder in ["node w1", "user alice"] {
        issue(dir.path(), &n1, holder).get("/api").ok();
    }
    connect_nodes(&n1, 0..600);
    wait_until_records_fit(&n1);

    let text = n1.admin("rotate start ca");
    assert_has(&text, &["--waive deleted-nodes", "ssh root@w1", "unrecorded"]);
    assert!(!text.contains("root@spot") && text.lines().count() < 50, "{text}");

    let deleted_node = awaited(&n1).into_iter().find(|holder| holder.starts_with("node/spot-")).unwrap();
    n1.admin_fails(&format!("rotate finish --waive {deleted_node} --waive user/kubernetes-admin"));
    assert!(!awaited(&n1).contains(&deleted_node));
    assert_has(&n1.admin_fails("rotate finish --waive deleted-nodes"), &["may cut off", "node/spot-"]);
    assert_eq!(awaited(&n1), ["node/w1", "unrecorded", "user/alice"]);
    n1.admin("rotate finish --waive node/w1 --waive unrecorded --waive user/alice");
    wait_until("the records of the deleted nodes to go", || internal_bytes(&n1) < 50_000.0);
}

/// The regular cleanup comes only after ten minutes, which is longer than this test waits.
#[test]
fn key_reports_of_many_removed_members_are_deleted_early() {
    let dir = tempfile::tempdir().unwrap();
    let [mut n1, others @ ..] = machines::<13>(dir.path());
    let wait_for_reports =
        |n1: &Machine| wait_until("the reports", || !n1.admin("rotate status -o json").contains("unknown"));
    n1.start(SMALL);
    wait_for_reports(&n1);

    for mut member in others {
        member.join(&format!("{} {SMALL}", n1.invitation()));
        wait_for_reports(&n1);
        n1.admin(&format!("member remove {}", member.name));
        member.kill();
    }

    // Twelve reports take 90 kB, and their limit is 36 kB.
    wait_until("the reports to be deleted", || internal_bytes(&n1) < 70_000.0);
}

#[test]
fn token_is_tracked_only_while_its_objects_exist() {
    let dir = tempfile::tempdir().unwrap();
    let [mut n1] = machines(dir.path());
    n1.start("");
    let admin = n1.client();
    let [restored, ..] = ["restored", "kept", "recreated", "bound"].map(|name| admin.create(ACCOUNTS, name, json!({})));
    let [token, ..] = ["restored", "kept", "recreated"].map(|name| token_of(&n1, name, DAY_SECONDS));
    for (path, kind) in [(SECRETS, "Secret"), (NODES, "Node")] {
        admin.create(path, "a", json!({}));
        let object = json!({"apiVersion": "v1", "kind": kind, "name": "a"});
        let spec = json!({"expirationSeconds": DAY_SECONDS, "boundObjectRef": object});
        n1.post(&format!("{ACCOUNTS}/bound/token"), &json!({"spec": spec}));
    }
    n1.admin("rotate start tokens --waive verifiers --waive short-tokens");

    admin.delete(&format!("{SECRETS}/a")).ok();
    assert_eq!(awaited(&n1).len(), 4);
    for path in [format!("{NODES}/a"), format!("{ACCOUNTS}/recreated"), format!("{ACCOUNTS}/restored")] {
        admin.delete(&path).ok();
    }
    admin.create(ACCOUNTS, "recreated", json!({}));
    assert_eq!(awaited(&n1), ["account/default/kept"]);
    wait_until("the record to go", || {
        let preview = "/kontiki/revocations?dryRun=true&user=system:serviceaccount:default:restored";
        n1.post(preview, &Value::Null)["holders"] == json!([])
    });

    // `kontiki undo` brings the account back with its UID. A review, unlike a request, doesn't count as current use.
    let old = &restored["metadata"];
    let metadata = json!({"name": "restored", "uid": old["uid"], "creationTimestamp": old["creationTimestamp"]});
    admin.with_header("kontiki-restore", "true").post(ACCOUNTS, &json!({"metadata": metadata})).ok();
    n1.post("/apis/authentication.k8s.io/v1/tokenreviews", &json!({"spec": {"token": token}}));
    assert_eq!(awaited(&n1), ["account/default/kept", "account/default/restored"]);
}
