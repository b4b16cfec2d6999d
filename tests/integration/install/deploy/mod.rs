//! What `deploy/` offers to operators: the runbook, the package and the container image.
//!
//! These tests need root and the Debian system that `tests/harness/tools.sh` creates.

mod machines;
mod witness_server;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use machines::{Machine, Network};
use serde_json::Value;

use crate::support::{program, repository, skip};

/// The longest way from fresh machines to a highly available API.
const MAX_COMMANDS: usize = 12;
/// The section that installs n1, n2 and the witness w1.
const INSTALL_WITH_WITNESS: &str = "Install only the API servers and a witness";

/// Runs a script such as `deploy/package` with the binary under test, and returns the file that it has built.
fn build(script: &str, out: &Path) -> PathBuf {
    let mut command = Command::new(repository().join("deploy").join(script));
    let output = command.arg("--binary").arg(program("kontiki")).arg("--out").arg(out).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    std::fs::read_dir(out).unwrap().next().unwrap().unwrap().path()
}

/// Runs `deploy/release` with the binary under test, checks its files, and returns the image.
fn release(dir: &Path) -> PathBuf {
    // Like a source archive, because the checkout may have changes.
    let sources = ["Cargo.toml", "LICENSE", "NOTICE", "README.md", "CHANGELOG.md", "docs", "deploy"];
    let workspace = ["Cargo.lock", "build.rs", "chaos", "examples", "raft", "src", "storage", "tests"];
    let copied = Command::new("cp").current_dir(repository()).arg("-r").args(sources).args(workspace).arg(dir).status();
    assert!(copied.unwrap().success());
    let run = |commit: &str| {
        let mut command = Command::new(dir.join("deploy/release"));
        command.env("KONTIKI_COMMIT", commit).arg("--binary").arg(program("kontiki")).output().unwrap()
    };
    let refused = run("another");
    let reason = String::from_utf8_lossy(&refused.stderr);
    assert!(!refused.status.success() && reason.contains("is not built from commit another"), "{refused:?}");

    // Without a binary, it takes the optimized one. The real build takes an hour.
    std::fs::write(dir.join("deploy/optimize"), format!("#!/bin/sh\necho '{}'\n", program("kontiki").display()))
        .unwrap();
    let mut command = Command::new(dir.join("deploy/release"));
    command.args(["--arch", if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" }]);
    let optimized = command.env("KONTIKI_COMMIT", "another").env("LLVM_PROFDATA", "/bin/true").output().unwrap();
    assert_eq!(String::from_utf8_lossy(&optimized.stderr), reason);

    let version = Command::new(program("kontiki")).arg("version").output().unwrap().stdout;
    let built = run(String::from_utf8(version).unwrap().split_whitespace().last().unwrap());
    assert!(built.status.success(), "{built:?}");
    let sums = std::fs::read_to_string(dir.join("dist/SHA256SUMS")).unwrap();
    let file = |end: &str| sums.split_whitespace().find(|name| name.ends_with(end)).expect(end);
    let [archive, package, image] = [".tar.gz", ".deb", ".tar"].map(|end| dir.join("dist").join(file(end)));
    assert_has_licenses(&archive, r#"zcat "$0""#, &[]);
    assert_has_licenses(&package, r#"dpkg-deb --fsys-tarfile "$0""#, &[]);
    let layer = r#"tar -xOf "$0" "./$(tar -xOf "$0" ./manifest.json | grep -o 'blobs[^"]*' | tail -n 1)" | zcat"#;
    assert_has_licenses(&image, layer, &["pkg:deb/debian/libc6@", "GNU LESSER GENERAL PUBLIC LICENSE"]);
    image
}

/// Checks an artifact's license texts and SBOM. The shell command `unpack` prints the files of `$0` as a tar stream.
fn assert_has_licenses(artifact: &Path, unpack: &str, extra: &[&str]) {
    let script = format!("{unpack} | tar -xO --wildcards '*/THIRD-PARTY-LICENSES' '*/sbom.cdx.json'");
    let output = Command::new("sh").arg("-c").arg(script).arg(artifact).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    let common = ["pkg:cargo/tokio@", "Tokio Contributors", "pkg:github/facebook/rocksdb@", "The LevelDB Authors"];
    for expected in common.iter().chain(extra) {
        assert!(text.contains(*expected), "{} lacks {expected}", artifact.display());
    }
}

/// A code block of the runbook: its section, the machines on which to run it, and its commands.
struct Block {
    section: String,
    machines: Vec<String>,
    commands: String,
}

fn read_pages(paths: &[&str]) -> String {
    paths.iter().map(|path| std::fs::read_to_string(repository().join(path)).unwrap()).collect()
}

fn blocks(document: &str) -> Vec<Block> {
    let mut section = String::new();
    let mut blocks = Vec::new();
    let mut open = false;
    for line in document.lines() {
        if open {
            open = line != "```";
            let block: &mut Block = blocks.last_mut().unwrap();
            if open {
                block.commands += &format!("{line}\n");
            }
        } else if let Some(machines) = line.strip_prefix("```sh ") {
            let machines = machines.split(' ').map(str::to_owned).collect();
            blocks.push(Block { section: section.clone(), machines, commands: String::new() });
            open = true;
        } else if let Some(title) = line.strip_prefix("## ").or(line.strip_prefix("### ")) {
            title.clone_into(&mut section);
        }
    }
    blocks
}

struct Runbook {
    blocks: Vec<Block>,
    machines: BTreeMap<String, Machine>,
    /// The last join token.
    token: String,
}

impl Runbook {
    /// Runs the blocks of a section, of one machine if it is given, and returns the number of commands.
    fn follow(&mut self, section: &str, only: Option<&str>) -> usize {
        let mut count = 0;
        for block in self.blocks.iter().filter(|block| block.section == section) {
            for machine in block.machines.iter().filter(|machine| only.is_none_or(|only| only == *machine)) {
                let output = self.machines[machine].run(&block.commands.replace("TOKEN", &self.token));
                // `kontiki token create` prints the token, an empty line, and the validity.
                if let Some((before, _)) = output.split_once("\n\nValid until") {
                    before.lines().last().unwrap().clone_into(&mut self.token);
                }
                if let Some(token) = output.split_whitespace().find(|word| word.ends_with(".enroll")) {
                    token.clone_into(&mut self.token);
                }
                count += block.commands.lines().filter(|line| !line.ends_with('\\')).count();
            }
        }
        assert!(count > 0, "the runbook has no commands in {section:?}");
        count
    }
}

#[test]
#[ignore = "tests/system: needs root"]
fn runbook_works_on_fresh_machines() {
    if !rustix::process::geteuid().is_root() {
        return skip::skip("containers need root");
    }
    let dir = tempfile::tempdir().unwrap();
    let package = build("package", dir.path());
    let system = std::env::var_os("DEBIAN_ROOT").expect("set by tests/harness/tools.sh if it runs as root");
    let kubectl = PathBuf::from(std::env::var_os("KUBECTL").expect("set by tests/harness/tools.sh"));
    let network = Network::new(Path::new(&system));
    let start = |name: &str, host| {
        let files: [(&Path, &str); 2] = [(&package, "/root/kontiki.deb"), (&kubectl, "/usr/local/bin/kubectl")];
        (name.to_owned(), network.start(name, host, &files))
    };
    let document = read_pages(&[
        "docs/reference/manual-install.md",
        "docs/reference/manual-operations.md",
        "docs/operations/upgrade.md",
        "docs/disaster-recovery/backup.md",
    ]);
    let machines = [("n1", 1), ("n2", 2), ("n3", 3), ("n4", 4), ("w1", 21)].map(|(name, host)| start(name, host));
    let mut runbook = Runbook { blocks: blocks(&document), machines: machines.into(), token: String::new() };

    runbook.machines["n1"].run("mkdir /var/lib/kontiki && mount -t tmpfs own-disk /var/lib/kontiki");
    let commands = runbook.follow("Install three replicas", None);
    let awaited = runbook.machines["n1"].run("systemctl show --property After multi-user.target");
    assert!(!awaited.contains("kontiki"), "a replica without a quorum would hold up the boot: {awaited}");
    assert!(commands <= MAX_COMMANDS, "the installation takes {commands} commands");
    let voters = |runbook: &Runbook, count: usize| {
        let count_voters = "kontiki member list -o json | grep -c Voter || true";
        runbook.machines["n1"].run_until(count_voters, &count.to_string());
    };
    voters(&runbook, 3);
    let admin = runbook.machines["n1"].run("cat /var/lib/kontiki/admin.kubeconfig");
    runbook.machines["w1"].run(&format!("mkdir /etc/kubernetes; echo '{admin}' >/etc/kubernetes/kubelet.conf"));
    let kubectl = |runbook: &Runbook, server: &str, command: &str| {
        let kubectl = "kubectl --kubeconfig /etc/kubernetes/kubelet.conf --request-timeout 20s --server";
        runbook.machines["w1"].run(&format!("{kubectl} https://{server} {command}"))
    };
    const BALANCER: &str = "127.0.0.1:6444";
    const VIRTUAL: &str = "192.168.10.100:6443";
    const HAPROXY: &str = "192.168.10.100:8443";

    runbook.follow("A balancer on each machine", None);
    kubectl(&runbook, BALANCER, "create configmap kept");
    let reaches = |runbook: &Runbook, server: &str| {
        let ready =
            format!("kubectl --kubeconfig /etc/kubernetes/kubelet.conf --server https://{server} get --raw /readyz");
        runbook.machines["w1"].run_until(&ready, "ok");
    };
    reaches(&runbook, VIRTUAL);
    kubectl(&runbook, VIRTUAL, "get configmap kept");

    runbook.follow("Add a replica manually", None);
    runbook.follow("Upgrade the package", None);
    let serial = "sha256sum /var/lib/kontiki/pki/apiserver.crt";
    let before = runbook.machines["n1"].run(serial);
    runbook.follow("Rotate certificates", None);
    runbook.machines["n1"].run_until(&format!("test -e /var/lib/kontiki/pki/apiserver.crt && {serial}"), "apiserver");
    assert_ne!(runbook.machines["n1"].run(serial), before);
    // The package has the drill, and its faults work within the restrictions of the service.
    for name in ["n1", "n2", "n3"] {
        runbook.machines[name]
            .run("echo 'allow-faults: [crash, pause]' >>/etc/kontiki/kontiki.yaml; systemctl restart kontiki");
    }
    // A drill refuses to begin until the restarted replicas have confirmed that the virtual IP can fail over.
    let drill = "kontiki-chaos drill kill-leader pause --kubeconfig /var/lib/kontiki/admin.kubeconfig";
    runbook.machines["n1"].run_until(&format!("{drill} --dry-run && echo dry-run-passed"), "dry-run-passed");
    runbook.machines["n1"].run(drill);
    runbook.follow("Rehearse a failover", None);
    kubectl(&runbook, BALANCER, "get configmap kept");
    reaches(&runbook, VIRTUAL);

    voters(&runbook, 3);

    network.unplug("n3");
    kubectl(&runbook, BALANCER, "get configmap kept");
    drop(runbook.machines.remove("n3"));
    runbook.follow("Replace a machine manually", None);
    runbook.machines.extend([start("n3", 3)]);
    runbook.follow("Install three replicas", Some("n3"));
    voters(&runbook, 3);

    drop(runbook.machines.remove("n4"));
    runbook.follow("Save a snapshot", None);
    runbook.follow("Restore a snapshot with the package", None);
    voters(&runbook, 3);
    // On a replica that runs, the restore changes nothing.
    let restore = runbook.blocks.iter().find(|block| block.commands.contains("snapshot restore")).unwrap();
    let files = "cat /etc/kontiki/kontiki.yaml /var/lib/kontiki/pki/ca.key | sha256sum";
    let before = runbook.machines["n2"].run(files);
    runbook.machines["n2"]
        .run(&format!("mkdir backup-pki; echo other >backup-pki/ca.key; ! {{ {} }}", restore.commands));
    assert_eq!(runbook.machines["n2"].run(files), before);
    kubectl(&runbook, BALANCER, "get configmap kept");
    reaches(&runbook, VIRTUAL);

    runbook.follow("HAProxy", None);
    reaches(&runbook, HAPROXY);
    // The virtual IP moves when HAProxy stops.
    let has_virtual_ip =
        |name: &&str| runbook.machines[*name].run("ip -brief address show eth0").contains("192.168.10.100");
    let holder = ["n1", "n2", "n3"].into_iter().find(has_virtual_ip).expect("a machine with the virtual IP");
    runbook.machines[holder].run("systemctl stop haproxy");
    reaches(&runbook, HAPROXY);
}

#[test]
#[ignore = "tests/system: needs root"]
fn runbook_for_a_witness_works_on_fresh_machines() {
    if !rustix::process::geteuid().is_root() {
        return skip::skip("containers need root");
    }
    let dir = tempfile::tempdir().unwrap();
    let package = build("package", dir.path());
    let system = std::env::var_os("DEBIAN_ROOT").expect("set by tests/harness/tools.sh if it runs as root");
    let network = Network::new(Path::new(&system));
    let start =
        |(name, host): (&str, u8)| (name.to_owned(), network.start(name, host, &[(&package, "/root/kontiki.deb")]));
    let document = read_pages(&["docs/reference/manual-operations.md"]);
    let machines = [("n1", 1), ("n2", 2), ("w1", 3)].map(start);
    let mut runbook = Runbook { blocks: blocks(&document), machines: machines.into(), token: String::new() };

    for (section, tolerated) in [
        (INSTALL_WITH_WITNESS, "member"),
        ("Convert a witness to a replica", "replica"),
        ("Convert a replica to a witness", "member"),
    ] {
        runbook.follow(section, None);
        runbook.machines["n1"].run_until("kontiki status", &format!("the failure of 1 more {tolerated} "));
    }
    network.unplug("n1");
    runbook.machines["n2"].run_until("kontiki token create", "Valid until");
}

/// Switches a single replica on and off, and trips the guards with the real status.
fn check_fast_failover_switch(machine: &Machine) {
    let rejects = |mode: &str, cause: &str| {
        machine
            .run(&format!("if kontiki-fast-failover {mode} 2>error; then exit 1; fi; cat error; grep '{cause}' error"));
    };
    let toleration = "kontiki status -o yaml | grep -A1 default-unreachable-toleration-seconds:";

    machine.run("echo 'mistyped: true' >>/etc/kontiki/kontiki.yaml");
    machine.run_until("kontiki status", "mistyped");
    rejects("on", "would fail to restart");
    assert_eq!(machine.run("kontiki-fast-failover").trim(), "kubelet");

    machine.run("sed -i /^mistyped/d /etc/kontiki/kontiki.yaml");
    machine.run_until("kontiki status | grep mistyped || echo corrected", "corrected");
    machine.run("kontiki-fast-failover on");
    machine.run_until(toleration, "5");
    machine.run("kontiki-fast-failover off");
    machine.run_until(toleration, "300");
    assert_eq!(machine.run("find /etc/systemd/system /etc/kubernetes -name '*fast-failover*'"), "");
}

#[test]
#[ignore = "tests/system: needs root"]
fn runbook_upgrades_and_uninstalls_a_single_replica() {
    if !rustix::process::geteuid().is_root() {
        return skip::skip("containers need root");
    }
    let dir = tempfile::tempdir().unwrap();
    let package = build("package", dir.path());
    let system = std::env::var_os("DEBIAN_ROOT").expect("set by tests/harness/tools.sh if it runs as root");
    let kubectl = PathBuf::from(std::env::var_os("KUBECTL").expect("set by tests/harness/tools.sh"));
    let network = Network::new(Path::new(&system));
    let files: [(&Path, &str); 2] = [(&package, "/root/kontiki.deb"), (&kubectl, "/usr/local/bin/kubectl")];
    let machines = [("n1".to_owned(), network.start("n1", 1, &files))];
    let document =
        read_pages(&["docs/reference/manual-install.md", "docs/operations/upgrade.md", "docs/operations/uninstall.md"]);
    let mut runbook = Runbook { blocks: blocks(&document), machines: machines.into(), token: String::new() };

    runbook.follow("Install three replicas", Some("n1"));
    let n1 = &runbook.machines["n1"];
    n1.run("kubectl --kubeconfig /var/lib/kontiki/admin.kubeconfig create configmap kept");
    let show_invocation = "systemctl show --property InvocationID kontiki";
    let first_invocation = n1.run(show_invocation);

    runbook.follow("Upgrade a single replica", None);
    let n1 = &runbook.machines["n1"];
    assert_ne!(n1.run(show_invocation), first_invocation, "the upgrade restarts the replica");
    n1.run("kubectl --kubeconfig /var/lib/kontiki/admin.kubeconfig get configmap kept");
    n1.run("kontiki snapshot status before-upgrade.snapshot");
    n1.run("touch /etc/kontiki/backup.key");

    check_fast_failover_switch(n1);
    n1.run("if kontiki reset --yes --force --delete-data 2>error; then exit 1; fi; grep 'set up by' error");

    runbook.follow("Remove the package", None);
    let n1 = &runbook.machines["n1"];
    n1.run("! systemctl is-active kontiki kontiki-follow-keys");
    n1.run("test ! -e /usr/bin/kontiki; test ! -e /etc/kontiki/kontiki.yaml");
    n1.run("cmp before-upgrade-pki/ca.key /var/lib/kontiki/pki/ca.key");
    n1.run("ls /var/lib/kontiki/{state,log,history,admin.kubeconfig} /etc/kontiki/backup.key");
    n1.run("test -e /etc/systemd/system/kontiki.service.d/virtual-ip.conf; getent passwd kontiki");

    runbook.follow("Delete the data and keys", None);
    let n1 = &runbook.machines["n1"];
    assert_eq!(n1.run("find /var/lib /etc /etc/systemd/system -maxdepth 1 -name 'kontiki*'"), "");
    n1.run("! getent passwd kontiki");
}

#[test]
#[ignore = "tests/system: needs root"]
fn image_contains_all_that_the_binary_needs() {
    if !rustix::process::geteuid().is_root() {
        return skip::skip("chroot needs root");
    }
    let dir = tempfile::tempdir().unwrap();
    let archive = release(dir.path());
    // The formats of containerd and podman, and of Docker.
    for format in ["oci-archive", "docker-archive"] {
        let copy = dir.path().join(format);
        let source = format!("{format}:{}", archive.display());
        let target = format!("dir:{}", copy.display());
        let copied = Command::new("skopeo").args(["copy", "--quiet", &source, &target]).status();
        assert!(copied.unwrap().success());
        let manifest: Value = serde_json::from_slice(&std::fs::read(copy.join("manifest.json")).unwrap()).unwrap();
        let layer = manifest["layers"][0]["digest"].as_str().unwrap().trim_start_matches("sha256:");
        let root = dir.path().join("root");
        std::fs::create_dir_all(&root).unwrap();
        let unpacked = Command::new("tar").arg("-C").arg(&root).arg("-xf").arg(copy.join(layer)).status();
        assert!(unpacked.unwrap().success());
        let output = Command::new("chroot").arg(&root).args(["/usr/bin/kontiki", "version"]).output().unwrap();
        assert!(output.stdout.starts_with(b"kontiki "), "{output:?}");
        let output = Command::new("chroot").arg(&root).args(["/usr/bin/kontiki-chaos", "--version"]).output().unwrap();
        assert!(output.stdout.starts_with(b"kontiki-chaos "), "{output:?}");
        let output = Command::new("chroot").arg(&root).args(["/usr/bin/kube-apiserver", "--version"]).output().unwrap();
        assert!(output.stdout.starts_with(b"Kubernetes v1."), "{output:?}");
        std::fs::remove_dir_all(&root).unwrap();
    }
}
