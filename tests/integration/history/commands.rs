//! The commands that read the history, their permissions, and the policy against deletion.

use super::*;
use crate::support::{assert_has, eventually, port_of, repository, single};

const DOCUMENT: &str = include_str!("../../../docs/history.md");

/// The namespace `shop`, whose config map and secret have two versions. Returns the time of the first.
fn shop(cluster: &Cluster) -> String {
    let version = |level: &str| {
        let of = |kind, name, field| {
            format!(
                "apiVersion: v1\nkind: {kind}\nmetadata: {{name: {name}, namespace: shop}}\n{field}: {{level: {level}}}\n"
            )
        };
        apply(cluster, &[of("ConfigMap", "settings", "data"), of("Secret", "password", "stringData")].join("---\n"));
    };
    kubectl(cluster, "create namespace shop");
    version("low");
    let first = now(cluster);
    version("high");
    first
}

#[test]
fn documented_commands_work() {
    let cluster = &Cluster::start(1, &[]);
    apply(cluster, WIDGETS);
    let first = shop(cluster);
    let blocks = DOCUMENT.split("```sh\n").skip(1).map(|rest| rest.split_once("```").expect("an end").0);
    let mut lines = blocks.flat_map(str::lines);
    let mut next = |expected: &[&str]| {
        let line = lines.next().expect("a command").replace("--at 10m", &format!("--at {first}"));
        let line = line.replace("deploy/", &format!("{}/deploy/", repository().display()));
        let script = format!(
            "kontiki() {{ {KONTIKI} \"$@\"; }}; kubectl() {{ command ${{KUBECTL:-kubectl}} \"$@\"; }}; echo y | {line}"
        );
        let printed = outcome(command(cluster, "/bin/sh").args(["-c", &script])).expect(&line);
        assert_has(&printed, expected);
    };
    next(&["configmaps", "password", "create", "patch"]);
    next(&["REVISION", "ADDED", "MODIFIED"]);
    next(&["-  level: low\n+  level: high\n"]);
    next(&["kind: ConfigMap", "  level: low\n"]);
    next(&["-  level: bG93\n+  level: aGlnaA==\n"]);
    next(&["Done: overwrite 1"]);
    assert_eq!(get(cluster, "configmap/settings -n shop")["data"]["level"], "low");
    kubectl(cluster, "delete crd widgets.example.com");
    delete_namespace(cluster, "shop", &["configmaps", "secrets"]);
    next(&["create 3"]);
    assert!(try_kubectl(cluster, "get namespace shop").is_err());
    next(&["Done: create 4"]);
    assert_eq!(get(cluster, "secret/password -n shop")["data"]["level"], "aGlnaA==");

    next(&["earlier.snapshot: "]);
    kontiki(cluster, "snapshot restore earlier.snapshot --data-dir restored");
    let (_restored, access) = single::serve(&cluster.dir.path().join("restored"), &[]);
    assert_eq!(parse(&single::get(&access, "/api/v1/namespaces/shop/secrets/password"))["data"]["level"], "bG93");

    next(&["purged the earlier versions of secrets/password in shop"]);
    assert!(!kontiki(cluster, "history secret/password -n shop --diff --show-secrets").contains("bG93"));
    let earlier = format!("secret/password -n shop --at {first}");
    assert_has(&try_kontiki(cluster, &format!("history {earlier}")).unwrap_err(), &["was purged"]);
    assert_has(&kontiki(cluster, &format!("undo {earlier} --overwrite --yes")), &["skip 1", "was purged"]);

    next(&["RESOURCE", "clusterroles", "shop", "USER", "LARGEST OBJECT"]);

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
fn history_hides_secrets_and_names_mistakes() {
    let cluster = &Cluster::start(1, &[]);
    let first = shop(cluster);
    for flags in ["--diff", "--diff -o json", &format!("--at {first}")] {
        let printed = kontiki(cluster, &format!("history secrets/password -n shop {flags}"));
        assert!(printed.contains("(hidden") && !printed.contains("bG93") && !printed.contains(r#""low"#), "{printed}");
    }
    kubectl(cluster, "create configmap colored --as 'a\u{202e}b' --as-group system:masters");
    assert_has(&kontiki(cluster, "history cm/colored"), &[r"a\u202eb"]);
    kubectl(cluster, "config set-context --current --namespace shop");
    assert_has(&kontiki(cluster, "history ConfigMap/settings"), &["MODIFIED"]);
    assert_eq!(
        parse(&kontiki(cluster, &format!("history cm -n shop --since {first} -o json")))["changes"][0]["name"],
        "settings"
    );
    for (line, error) in [
        ("history gadget/a", r#"no resource type "gadget""#),
        ("history cm --diff", "need an object as KIND/NAME"),
        ("history cm/settings --at 24h", "the history of this replica begins at"),
        ("history cm/settings --at yesterday", "expected a time"),
        ("history cm/settings --purge", "not confirmed"),
        ("undo cm/settings", "has not been deleted since"),
        ("undo settings", "is not of the form KIND/NAME"),
        (&format!("undo cm/absent --at {first}"), "configmaps/absent in shop did not exist"),
        (&format!("undo cm/settings --at {first} --overwrite"), "not confirmed"),
    ] {
        assert_has(&try_kontiki(cluster, line).unwrap_err(), &[error]);
    }
    assert_has(&kontiki(cluster, &format!("undo cm/settings --at {first}")), &["keep 1", "--overwrite"]);
    assert_eq!(get(cluster, "cm/settings")["data"]["level"], "high");
}

#[test]
fn each_use_needs_its_permission_and_is_audited() {
    let dir = tempfile::tempdir().unwrap();
    let (policy, log) = (dir.path().join("policy.yaml"), dir.path().join("audit.log"));
    std::fs::write(
        &policy,
        "apiVersion: audit.k8s.io/v1\nkind: Policy\nrules: [{level: RequestResponse, users: [bob]}]",
    )
    .unwrap();
    let flags = [format!("--audit-policy-file={}", policy.display()), format!("--audit-log-path={}", log.display())];
    let cluster = &Cluster::start(1, &[&flags[0], &flags[1]]);
    shop(cluster);
    let uid = get(cluster, "secret/password -n shop")["metadata"]["uid"].clone();
    kubectl(cluster, "delete secret/password -n shop");
    kubectl(cluster, "create clusterrolebinding bob --user bob --clusterrole cluster-admin");
    kubectl(cluster, "create clusterrolebinding undo --user bob --clusterrole undo");
    cluster.file(
        "bob",
        &kontiki(cluster, &format!("kubeconfig user bob --pki-dir cluster/pki --server {}", cluster.server)),
    );
    let mut rules = Vec::new();
    for (line, verb, resource) in [
        ("usage", "get", "usage"),
        ("history secret/password -n shop --diff", "get", "history"),
        ("history secret/password -n shop --diff --show-secrets", "get", "history-secrets"),
        ("undo secret/password -n shop --yes", "create", "restores"),
        ("history secret/password -n shop --purge --yes", "delete", "history"),
    ] {
        let line = format!("{line} --kubeconfig bob");
        let refusal = format!(r#"cannot {verb} resource "{resource}" in API group "kontiki""#);
        assert_has(&try_kontiki(cluster, &line).unwrap_err(), &[&refusal]);
        rules.push(json!({"apiGroups": ["kontiki"], "resources": [resource], "verbs": [verb]}));
        let kind = "apiVersion: rbac.authorization.k8s.io/v1\nkind: ClusterRole\nmetadata: {name: undo}";
        apply(cluster, &format!("{kind}\nrules: {}", json!(rules)));
        kontiki(cluster, &line);
    }
    assert_eq!(get(cluster, "secret/password -n shop")["metadata"]["uid"], uid);

    let expected = [
        ("get", "/kontiki/history?resource=secrets&namespace=shop&name=password", 403),
        ("get", "/kontiki/history-secrets?resource=secrets&namespace=shop&name=password", 200),
        ("create", "/api/v1/namespaces/shop/secrets", 403),
        ("create", "/api/v1/namespaces/shop/secrets", 201),
        ("delete", "/kontiki/history?resource=secrets&namespace=shop&name=password", 200),
    ];
    for (verb, uri, code) in expected {
        let event = eventually(|| {
            let text = std::fs::read_to_string(&log).unwrap_or_default();
            let mut events = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
            let fits = |event: &Value| {
                event.text_at(&["requestURI"]).starts_with(uri) && event["responseStatus"]["code"] == code
            };
            events.find(|event| event["verb"] == verb && fits(event)).ok_or(format!("no {verb} {uri} {code} in {text}"))
        });
        assert_eq!(event["annotations"]["kontiki/restore"] == "true", verb == "create");
        assert!(verb == "create" || event["responseObject"]["changes"].is_null(), "{event}");
    }
}

#[test]
fn other_replicas_answer_for_one_that_lacks_the_period() {
    let mut cluster = Cluster::start(3, &[]);
    let first = shop(&cluster);
    std::fs::remove_dir_all(cluster.dir.path().join("cluster/n1/history")).unwrap();
    cluster.restart(0);
    let cluster = &cluster;
    let direct = format!("https://127.0.0.1:{}", port_of(cluster.pids[0]));
    cluster.file("n1", &std::fs::read_to_string(&cluster.kubeconfig).unwrap().replace(&cluster.server, &direct));
    let refusal = try_kubectl(cluster, &format!("get --raw /kontiki/history/objects?at={first} --server {direct}"));
    assert_has(&refusal.unwrap_err(), &["begins at"]);
    assert_has(
        &kontiki(cluster, &format!("history cm/settings -n shop --at {first} --kubeconfig n1")),
        &["level: low"],
    );
    assert_has(&kontiki(cluster, "history cm/settings -n shop --kubeconfig n1"), &["ADDED", "MODIFIED"]);
}
