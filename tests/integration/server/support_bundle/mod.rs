//! `kontiki support-bundle` and `/debug/flags/v`, as in `docs/operations/support-bundle.md`.

mod causes;
mod log_level;
mod redaction;
mod secrets;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use flate2::read::GzDecoder;
use serde_json::{Value, json};

use crate::support::logged::{Logged, Replica, kontiki, run};
use crate::support::{Cluster, assert_has};

/// The files of an archive, by their path below its directory.
struct Bundle(BTreeMap<String, String>);

impl Bundle {
    fn unpack(archive: &[u8]) -> Bundle {
        let mut files = BTreeMap::new();
        for entry in tar::Archive::new(GzDecoder::new(archive)).entries().unwrap() {
            let entry = entry.unwrap();
            let path = entry.path().unwrap().to_str().unwrap().split_once('/').unwrap().1.to_owned();
            files.insert(path, std::io::read_to_string(entry).unwrap());
        }
        Bundle(files)
    }

    /// Runs a command that writes its bundle to stdout.
    fn from_stdout(command: &mut Command) -> Bundle {
        let output = command.output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Bundle::unpack(&output.stdout)
    }

    fn collect(kubeconfig: &Path) -> Bundle {
        Bundle::from_stdout(kontiki().args(["support-bundle", "-", "--kubeconfig"]).arg(kubeconfig))
    }

    #[track_caller]
    fn text(&self, path: &str) -> &str {
        self.0.get(path).unwrap_or_else(|| panic!("no {path}: {}", self.0["manifest.json"]))
    }

    fn json(&self, path: &str) -> Value {
        serde_json::from_str(self.text(path)).unwrap()
    }

    /// The reasons in the manifest, by path.
    fn missing(&self) -> BTreeMap<String, String> {
        let entry = |missing: &Value| ["path", "reason"].map(|key| missing[key].as_str().unwrap().to_owned()).into();
        self.json("manifest.json")["missing"].as_array().unwrap().iter().map(entry).collect()
    }

    #[track_caller]
    fn assert_has_member(&self, name: &str) {
        assert_eq!(self.json(&format!("members/{name}/settings.json"))["name"], name);
        assert_has(self.text(&format!("members/{name}/metrics.txt")), &["kontiki_recent_log_bytes{level=\"info\"}"]);
        assert_has(self.text(&format!("members/{name}/certificates.json")), &["peer.crt", "notAfter"]);
        assert_has(self.text(&format!("members/{name}/log.txt")), &[" INFO kontiki"]);
    }
}

/// Starts the witness `w1` in `dir`, and waits until it votes.
fn start_witness(dir: &Path, join: &str, token: &str, flags: &[&str]) -> Logged {
    let witness = Replica::new(dir, "w1");
    let mut command = kontiki();
    command.args(["serve", "--witness", "--name=w1", "--peer-address", &witness.peer_address]);
    command.args(["--join", join, "--token", token]).args(flags).arg("--data-dir").arg(&witness.dir);
    let mut process = Logged::start(&mut command, witness.dir.with_extension("log"));
    process.wait_for(&["is ready:"]);
    process
}

#[test]
fn bundle_needs_no_quorum_and_names_the_frozen_and_the_dead_member() {
    let cluster = Cluster::start(2, &[]);
    let token = run(&mut cluster.kontiki(0, &["token", "create", "--witness"])).unwrap();
    let first = cluster.replicas[0].url();
    let witness = start_witness(cluster.dir.path(), &first, token.lines().next().unwrap(), &[]);

    // One reachable replica is enough for all members.
    let bundle = Bundle::from_stdout(&mut cluster.kontiki(0, &["support-bundle", "-", "--server", &first]));
    for name in ["n1", "n2", "w1"] {
        bundle.assert_has_member(name);
    }

    drop(witness);
    cluster.signal(1, "-STOP");
    let bundle = Bundle::from_stdout(&mut cluster.kontiki(0, &["support-bundle", "-", "--timeout=12s"]));
    bundle.assert_has_member("n1");
    assert_eq!(
        Vec::from_iter(bundle.missing().into_keys()),
        ["members/n2/", "members/w1/", "top-1h.json", "top-1m.json"]
    );
    assert_eq!(bundle.json("status.json")["tolerance"]["hasQuorum"], false);
    assert_eq!(bundle.json("top-1m.json")["replicas"][0]["name"], "n1");
}

#[test]
fn replica_that_its_peers_cannot_reach_is_asked_directly() {
    let cluster = Cluster::new(3, &[]).proxied().launch();
    let command = |arguments: &[&str]| {
        let mut command = cluster.kontiki(0, arguments);
        command.env("XDG_CACHE_HOME", cluster.dir.path());
        command
    };
    // The command remembers the URLs.
    crate::support::wait_until("the URL of n3", || {
        run(&mut command(&["status", "-o", "json"])).unwrap().contains(&cluster.replicas[2].url())
    });

    cluster.network().isolate(Some(2));
    let bundle = Bundle::from_stdout(&mut command(&["support-bundle", "-"]));
    bundle.assert_has_member("n3");
    assert_eq!(bundle.missing(), BTreeMap::new());
    assert_eq!(bundle.json("top-1m.json")["replicas"].as_array().unwrap().len(), 3);
}

#[test]
fn file_is_private_and_survives_a_failed_run() {
    let dir = tempfile::tempdir().unwrap();
    let replica = Replica::new(dir.path(), "n1");
    let process = replica.start(&[]);
    let output = tempfile::tempdir().unwrap();
    let command = || {
        let mut command = kontiki();
        command.current_dir(&output).args(["support-bundle", "--kubeconfig"]).arg(replica.kubeconfig());
        command
    };
    let files = || Vec::from_iter(fs::read_dir(&output).unwrap().map(|entry| entry.unwrap().path()));
    let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o777;

    assert_has(&run(&mut command()).unwrap(), &["Wrote 8 files to kontiki-support-", ".tar.gz"]);
    let file = files().remove(0);
    assert_eq!(mode(&file), 0o600);

    fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).unwrap();
    assert_has(&run(command().arg(&file).arg("--output=json")).unwrap(), &[r#""missing": []"#]);
    assert_eq!(mode(&file), 0o600);
    let written = fs::read(&file).unwrap();
    Bundle::unpack(&written).assert_has_member("n1");

    drop(process);
    assert_eq!(command().arg("absent/bundle.tar.gz").output().unwrap().status.code(), Some(2));
    assert_eq!(command().arg("new.tar.gz").output().unwrap().status.code(), Some(1));
    assert_eq!(command().arg(&file).output().unwrap().status.code(), Some(1));
    assert!(fs::read(&file).unwrap() == written);
    assert_eq!(files(), [file]);
}

#[test]
fn diagnostics_need_their_own_permission() {
    let dir = tempfile::tempdir().unwrap();
    let tokens = dir.path().join("tokens.csv");
    fs::write(&tokens, "bobs-token,bob,1\n").unwrap();
    let replica = Replica::new(dir.path(), "n1");
    let _process = replica.start(&["--token-auth-file", tokens.to_str().unwrap()]);
    let admin = replica.client();
    let kubeconfig = dir.path().join("bob.kubeconfig");
    fs::write(&kubeconfig, admin.with_token("bobs-token").access.to_yaml("bob")).unwrap();
    let grant = |name: &str, group: &str, resource: &str| {
        let rbac = "/apis/rbac.authorization.k8s.io/v1";
        let rule = json!({"apiGroups": [group], "resources": [resource], "verbs": ["get"]});
        admin.create(&format!("{rbac}/clusterroles"), name, json!({"rules": [rule]}));
        let binding =
            json!({"roleRef": {"kind": "ClusterRole", "name": name}, "subjects": [{"kind": "User", "name": "bob"}]});
        admin.create(&format!("{rbac}/clusterrolebindings"), name, binding);
    };

    grant("everything", "*", "*");
    grant("status", "kontiki", "status");
    let missing = Bundle::collect(&kubeconfig).missing();
    assert_eq!(missing["members/n1/"], "the user lacks the permission to get diagnostics.kontiki");
    assert_eq!(missing["top-1m.json"], "the user lacks the permission to get top.kontiki");

    grant("diagnostics", "kontiki", "diagnostics");
    Bundle::collect(&kubeconfig).assert_has_member("n1");
    assert_eq!(admin.anonymous().get("/kontiki/diagnostics/n1").code, 403);
    assert_eq!(admin.get("/kontiki/diagnostics/n2").code, 404);
    assert_eq!(admin.delete("/kontiki/diagnostics/n1").code, 405);
}
