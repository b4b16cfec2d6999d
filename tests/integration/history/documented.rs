//! The commands of `docs/disaster-recovery/history.md`: snapshots of the past, purges, teams, usage, and the policy against deletion.

use super::routes::{SHOP, changes, column, last, objects};
use super::*;
use crate::support::logged::Replica;
use crate::support::{Client, assert_has, eventually, repository, single};

const DOCUMENT: &str = include_str!("../../../docs/disaster-recovery/history.md");
/// `low` in base64.
const LEAKED: &str = "bG93";

fn blocks(language: &str) -> Vec<&'static str> {
    DOCUMENT.split(&format!("```{language}\n")).skip(1).map(|rest| rest.split_once("```").expect("an end").0).collect()
}

/// The namespace `shop`, whose secret has two versions. Returns a time of the first.
fn shop(api: &Client) -> String {
    api.create("/api/v1/namespaces", "shop", json!({}));
    let mut secret = api.create(&format!("{SHOP}/secrets"), "password", json!({"data": {"level": LEAKED}}));
    api.create(&format!("{SHOP}/configmaps"), "settings", json!({}));
    let first = last(api).text_at(&["time"]).to_owned();
    secret["data"]["level"] = "aGlnaA==".into();
    api.put(&format!("{SHOP}/secrets/password"), &secret).json();
    first
}

#[test]
fn documented_commands_work() {
    let cluster = &Cluster::start(1, &[]);
    apply(cluster, WIDGETS);
    let first = shop(&cluster.admin());
    let mut lines = blocks("sh").into_iter().flat_map(str::lines);
    let mut next = |expected: &[&str]| {
        let line = lines.next().expect("a command").replace("--at 10m", &format!("--at {first}"));
        let line = line.replace("deploy/", &format!("{}/deploy/", repository().display()));
        let script = format!(
            "kontiki() {{ {KONTIKI} \"$@\"; }}; kubectl() {{ command ${{KUBECTL:-kubectl}} \"$@\"; }}; echo y | {line}"
        );
        let printed = outcome(command(cluster, "/bin/sh").args(["-c", &script])).expect(&line);
        assert_has(&printed, expected);
    };

    next(&["earlier.snapshot: "]);
    kontiki(cluster, "snapshot restore earlier.snapshot --data-dir restored");
    let (_restored, access) = single::serve(&cluster.dir.path().join("restored"), &[]);
    assert_eq!(access.get(&format!("{SHOP}/secrets/password")).json()["data"]["level"], LEAKED);

    next(&["purged the earlier versions of secrets/password in shop on n1"]);
    assert!(!kontiki(cluster, "history secret/password -n shop --diff --show-secrets").contains(LEAKED));
    assert_has(
        &try_kontiki(cluster, &format!("history secret/password -n shop --at {first}")).unwrap_err(),
        &["was purged"],
    );

    next(&["RESOURCE", "MEMORY", "HISTORY", "clusterroles", "shop", "USER", "LARGEST OBJECT", "Memory: objects take"]);

    next(&["created"]);
    next(&["labeled"]);
    eventually(|| try_kubectl(cluster, "delete namespace shop --dry-run=server").err().ok_or("no policy yet"));
    kubectl(cluster, "label crd/widgets.example.com configmap/settings -n shop kontiki/protected=true");
    for protected in ["namespace shop", "crd widgets.example.com", "--raw /api/v1/namespaces/shop/configmaps"] {
        assert_has(&try_kubectl(cluster, &format!("delete {protected}")).unwrap_err(), &["the object is protected"]);
    }
    kubectl(cluster, "label configmap/settings -n shop kontiki/protected-");
    kubectl(cluster, "delete configmap/settings secret/password -n shop");
    assert_eq!(lines.next(), None);
}

#[test]
fn purge_succeeds_only_if_every_replica_has_removed_something_or_had_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let [n1, n2, n3] = ["n1", "n2", "n3"].map(|name| Replica::new(dir.path(), name));
    let off = ["--history-retention=0"];
    let _n1 = n1.start(&[]);
    let _n2 = n2.join(&n1, &off);
    let third = n3.join(&n1, &[]);
    let api = n1.client();
    shop(&api);
    // The replica without an archive learns from the others what there was.
    let purge =
        |what: &str| n2.admin(&[&["history", "--purge", "--yes"], &what.split(' ').collect::<Vec<_>>()[..]].concat());
    let is_readable = |replica: &Replica| {
        let path = "/kontiki/history-secrets?resource=secrets&namespace=shop&name=password&objects=true";
        eventually(|| replica.client().get(path).result()).text().contains(LEAKED)
    };
    let error = n1.admin(&["history", "secret/password", "--purge", "--yes"]).unwrap_err();
    assert_has(&error, &["nothing was purged", "secrets/password in default", "have changed in: shop", "(-n)"]);
    assert_has(&purge("secret/pasword -n shop").unwrap_err(), &["nothing was purged", "Check the name"]);
    assert_has(&purge("configmap/settings -n shop").unwrap_err(), &["change or delete it first"]);
    assert!(is_readable(&n1) && is_readable(&n3));

    n1.admin(&["leader", "transfer", "n1"]).unwrap();
    drop(third);
    assert_has(&purge("secret/password -n shop").unwrap_err(), &["not confirmed by n3"]);
    assert!(!is_readable(&n1));
    let _n3 = n3.start(&[]);
    assert!(!is_readable(&n3));
    assert_has(&purge("secret/password -n shop").unwrap(), &["purged the earlier versions", "n1", "n2", "n3"]);

    let changes = changes(&api, "namespace=shop");
    assert_eq!(
        column(&changes[3..], &["type", "verb", "name"]),
        ["MODIFIED update password", "PURGED purge password", "PURGED purge password"]
    );
    assert_eq!(changes[4]["user"], changes[3]["user"]);
}

#[test]
fn team_sees_only_what_it_may_read_in_its_namespace() {
    let cluster = &Cluster::start(1, &[]);
    let admin = cluster.admin();
    // An earlier namespace of the same name.
    let earlier = shop(&admin);
    let earlier_revision = last(&admin)["revision"].clone();
    admin.create(&format!("{SHOP}/configmaps"), "former", json!({}));
    delete_namespace(cluster, "shop", &["configmaps", "secrets"]);
    shop(&admin);
    admin.create("/api/v1/namespaces/default/configmaps", "settings", json!({}));
    apply(cluster, blocks("yaml")[0]);
    kubectl(cluster, "create role maps -n shop --verb get,list,create --resource configmaps");
    kubectl(cluster, "create rolebinding maps -n shop --role maps --group shop-team");
    let issued = kontiki(
        cluster,
        &format!("kubeconfig user bob --group shop-team --pki-dir cluster/pki --server {}", cluster.server),
    );
    let team = Client::of(&cluster.file("bob", &issued));
    let at = format!("at={}", last(&admin).text_at(&["time"]));

    let page = team.get("/kontiki/history?namespace=shop").json();
    assert_eq!(column(page.list_at(&["changes"]), &["type", "resource", "name"]), ["ADDED configmaps settings"]);
    assert_eq!(page["restricted"], true);
    for query in ["", "&name=settings", "&resource=configmaps"] {
        assert_eq!(
            column(&objects(&team, &format!("namespace=shop&{at}{query}")), &["resource", "namespace"]),
            ["configmaps shop"]
        );
    }
    assert!(changes(&team, "namespace=shop&name=password").is_empty());
    for name in ["", "password", "unused"] {
        let page = team.get(&format!("/kontiki/history?namespace=shop&name={name}&hidden=true")).json();
        assert_eq!(page["hidden"]["changed"], json!(["secrets"]), "{name}");
    }
    for (path, code) in [
        ("history".to_owned(), 403),
        ("history?namespace=default".into(), 403),
        ("history?namespace=&resource=configmaps&name=shop".into(), 403),
        ("history?namespace=default&namespace=shop".into(), 403),
        ("history?resource=namespaces&name=default".into(), 403),
        ("history?resource=namespaces&name=shop".into(), 403),
        ("history-secrets?namespace=shop&resource=secrets&name=password&objects=true".into(), 403),
        (format!("history-secrets/objects?namespace=shop&resource=secrets&{at}"), 403),
        (format!("history-secrets/snapshot?namespace=shop&{at}"), 403),
        ("usage?namespace=shop".into(), 403),
        (format!("history/objects?namespace=shop&at={earlier}"), 410),
        (format!("history/objects?namespace=shop&revision={earlier_revision}"), 410),
    ] {
        assert_eq!(team.get(&format!("/kontiki/{path}")).code, code, "{path}");
    }
    let purge = team.delete("/kontiki/history?resource=configmaps&namespace=shop&name=settings");
    assert_eq!(purge.code, 403);

    kubectl(cluster, "create rolebinding edit -n shop --clusterrole cluster-admin --group shop-team");
    assert_eq!(column(&changes(&team, "resource=namespaces&name=shop"), &["type"]), ["ADDED"]);
    let secrets =
        team.get("/kontiki/history-secrets?namespace=shop&resource=secrets&name=password&objects=true").json();
    assert_eq!(secrets.list_at(&["changes"]).len(), 2);
    assert_eq!(secrets["changes"][1]["before"]["data"]["level"], LEAKED);

    let uid = admin.get(&format!("{SHOP}/configmaps/settings")).json()["metadata"]["uid"].clone();
    admin.delete(&format!("{SHOP}/configmaps/settings")).ok();
    kontiki(cluster, "undo configmap/settings -n shop --yes --kubeconfig bob");
    assert_eq!(admin.get(&format!("{SHOP}/configmaps/settings")).json()["metadata"]["uid"], uid);

    assert_team_purges_only_its_own_versions(&admin, &team);
}

fn assert_team_purges_only_its_own_versions(admin: &Client, team: &Client) {
    const ROLE: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/shop/roles/history";
    let mut role = admin.get(ROLE).json();
    role["rules"][0]["verbs"] = json!(["get", "delete"]);
    admin.put(ROLE, &role).ok();
    admin.create(&format!("{SHOP}/configmaps"), "own", json!({}));
    admin.delete(&format!("{SHOP}/configmaps/own")).ok();

    for (query, code) in [
        ("resource=configmaps&namespace=shop&name=former", 404),
        ("resource=configmaps&namespace=shop&name=unused", 404),
        ("resource=configmaps&namespace=shop&name=settings", 403),
        ("resource=namespaces&name=shop", 403),
        ("resource=configmaps&namespace=shop&name=own", 200),
    ] {
        assert_eq!(team.delete(&format!("/kontiki/history?{query}")).code, code, "{query}");
        let is_purged = changes(admin, &format!("{query}&objects=true")).iter().any(|change| change["purged"] == true);
        assert_eq!(is_purged, code == 200, "{query}");
    }
}
