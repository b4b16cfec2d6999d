//! A replica whose files are moved while it runs. Neither its data nor new data at the same path may be damaged.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use super::backup::{MAPS, fails, put};
use super::machine::{Machine, machines, run};
use crate::support::{assert_has, logged, wait_until};

const DATA: &str = "disk/data";
const RESTORE: &str = "snapshot restore saved --name n1";

fn shell(dir: &Path, script: &str) -> String {
    logged::run(Command::new("sh").args(["-ec", script]).current_dir(dir)).unwrap()
}

/// Starts a replica, and saves a snapshot that lacks its ConfigMap `later`.
fn start(dir: &Path, data: &str) -> Machine {
    let [mut n1] = machines(dir);
    n1.peer.clear();
    n1.data = dir.join(data);
    n1.start("");
    n1.admin("snapshot save saved");
    put(&n1, "later", "");
    n1
}

fn expect_intact(dir: &Path, mut n1: Machine, moved: &str) {
    run(dir, &format!("verify --data-dir {moved}"));
    n1.data = dir.join(moved);
    n1.start("");
    n1.get(&format!("{MAPS}/later")).unwrap();
}

#[test]
fn no_command_writes_to_the_path_of_a_running_replica() {
    // The replica's --data-dir, the accident, the path that the commands get, and where the files end up.
    for (own, accident, path, moved) in [
        (DATA, "mv disk/data old", DATA, "old"),
        (DATA, "mkdir old; mv disk/data/* old", "link/", "old"),
        (DATA, "mv disk old", "./disk//data/", "old/data"),
        ("link", "mv link old", "link", "old"),
        ("link", "mv disk/data old; mkdir disk/data", DATA, "old"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        fs::create_dir_all(dir.join(DATA)).unwrap();
        symlink(DATA, dir.join("link")).unwrap();
        let mut n1 = start(dir, own);

        shell(dir, accident);
        let serve = format!("serve --bind-address 127.0.0.1 --secure-port {}", n1.port);
        for line in [RESTORE, "backup restore .", "import --etcd-snapshot saved", "recover", &serve] {
            assert_has(
                &fails(dir, &format!("{line} --data-dir {path}")),
                &["a running replica whose files were moved"],
            );
        }
        assert!(!dir.join(path).join("lock").exists(), "{accident}");

        n1.stop();
        run(dir, &format!("{RESTORE} --data-dir {path}"));
        run(dir, &format!("verify --data-dir {path}"));
        expect_intact(dir, n1, moved);
    }
}

/// `mv` would put the operator's next directory inside a recreated one.
#[test]
fn replica_does_not_recreate_its_data_directory() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let mut n1 = start(dir, "data");
    shell(dir, "mv data old");
    n1.wait_for("the change history was reset");
    n1.stop();
    assert_eq!(shell(dir, "find . -path './data/*' -o -path ./data"), "");
    expect_intact(dir, n1, "old");
}

#[test]
fn replica_exits_without_a_flush_when_other_data_is_moved_to_its_path() {
    for is_stopped_at_once in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let mut n1 = start(dir, "data");
        run(dir, &format!("{RESTORE} --data-dir new"));
        let checksums = |name: &str| shell(&dir.join(name), "find log state -type f -exec sha256sum {} + | sort");
        let restored = checksums("new");

        shell(dir, "mv data old; mv new data");
        if !is_stopped_at_once {
            wait_until("the exit", || n1.log().contains("was replaced while this member was running"));
        }
        assert_eq!(n1.stop().code(), Some(1), "{}", n1.log());
        assert_eq!(checksums("data"), restored);
        expect_intact(dir, n1, "old");
    }
}
