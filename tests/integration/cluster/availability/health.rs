//! Faults that a replica survives: every place that reports health must tell the same.

use std::process::Command;
use std::time::Duration;

use kontiki_chaos::shim::{self, Shim};
use rand::distr::{Alphanumeric, SampleString};
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
use serde_json::json;

use super::{CONFIG_MAPS, create, proxied};
use crate::support::logged::run;
use crate::support::mount::Mount;
use crate::support::skip::skip;
use crate::support::{Cluster, wait_until};

/// Waits until `status --check` at a replica fails, and names this problem.
fn expect_problem(cluster: &Cluster, at: usize, problem: &str) {
    wait_until(problem, || {
        let status = cluster.kontiki(at, &["status", "--check"]).output().unwrap();
        status.status.code() == Some(1) && String::from_utf8(status.stdout).unwrap().contains(problem)
    });
}

fn expect_health(cluster: &Cluster, at: usize) {
    wait_until("a healthy cluster", || run(&mut cluster.kontiki(at, &["status", "--check"])).is_ok());
}

/// No client writes, so the replica must find the fault by itself.
#[test]
fn hung_disk_of_the_leader_is_named_everywhere_until_it_works_again() {
    if !shim::can_build() {
        return skip("a C compiler");
    }
    let dir = tempfile::tempdir().unwrap();
    let shim = Shim::build(dir.path()).unwrap();
    let disks = ["n1", "n2", "n3"].map(|name| shim.faults(name).unwrap());
    let cluster = Cluster::new(3, &[]).with(|index, replica| {
        let environment = shim.environment(&disks[index]).into_iter().map(|(name, value)| format!("{name}={value}"));
        replica.command.splice(..0, ["env".to_owned()].into_iter().chain(environment).map(Into::into));
    });
    let cluster = cluster.launch();
    expect_health(&cluster, 0);
    let hung = cluster.leader();
    let [sound, other] = [1, 2].map(|after| (hung + after) % 3);
    let name = &cluster.replicas[hung].name;
    disks[hung].delay_syncs(Duration::from_secs(3600)).unwrap();

    let series = format!("kontiki_raft_member_problem{{cause=\"disk_hung\",member=\"{name}\"}}");
    let is_reported = |at| cluster.client(at).metric(&series) == Some(1.0);
    wait_until("the metric of every replica", || (0..3).all(is_reported));
    wait_until("the leader gives way", || cluster.metric(hung, "kontiki_raft_is_leader") == 0.0);
    wait_until("a write", || create(&cluster.client(sound), "written").code == 201);
    assert!(cluster.metric(hung, "kontiki_sync_seconds") >= 2.0);

    let cause = format!("the disk of {name} hangs or is too slow");
    expect_problem(&cluster, sound, &format!("Critical: {cause}"));
    let ready = cluster.client(hung).get("/readyz/etcd");
    assert!(ready.code == 500 && ready.text().contains("the disk of this replica hangs"), "{}", ready.text());
    for refused in [["member", "remove", &cluster.replicas[other].name], ["leader", "transfer", name]] {
        let error = run(&mut cluster.kontiki(sound, &refused)).unwrap_err();
        assert!(error.contains(&cause), "{refused:?}: {error}");
    }

    disks[hung].delay_syncs(Duration::ZERO).unwrap();
    expect_health(&cluster, sound);
    wait_until("the recovery", || cluster.client(hung).get("/readyz").code == 200);
    wait_until("the end of the alert", || !(0..3).any(is_reported));
}

#[test]
fn replica_whose_directory_is_gone_takes_no_writes_and_can_still_be_saved() {
    let cluster = Cluster::start(1, &[]);
    create(&cluster.client(0), "before").ok();
    std::fs::remove_dir_all(&cluster.replicas[0].dir).unwrap();
    wait_until("the reason", || cluster.client(0).get("/readyz/etcd").text().contains("was deleted or moved"));
    let refused = create(&cluster.client(0), "after");
    assert!(refused.code == 503 && refused.text().contains("data directories are gone"), "{}", refused.text());
    let status = run(&mut cluster.kontiki(0, &["status"])).unwrap();
    assert!(status.contains("Critical: the data directory of n1 was deleted or moved"), "{status}");
    let file = cluster.dir.path().join("last.snapshot");
    run(&mut cluster.kontiki(0, &["snapshot", "save", file.to_str().unwrap()])).unwrap();
}

#[test]
#[ignore = "tests/system: needs root"]
fn disk_without_inodes_counts_as_full() {
    let dir = tempfile::tempdir().unwrap();
    let Some(mount) = Mount::new(dir.path(), 400) else { return };
    run(Command::new("mount").args(["-o", "remount,nr_inodes=500"]).arg(&mount.0)).unwrap();
    let cluster = Cluster::new(3, &[]).with(|index, replica| {
        if index == 0 {
            replica.dir = mount.0.join("data");
        }
    });
    let cluster = cluster.launch();
    expect_health(&cluster, 1);
    run(&mut cluster.kontiki(1, &["leader", "transfer", "n1"])).unwrap();
    let ballast = mount.0.join("ballast");
    std::fs::create_dir(&ballast).unwrap();
    // RocksDB keeps some, so that only the reserve can cause the report.
    while rustix::fs::statvfs(&ballast).unwrap().f_favail > 20 {
        tempfile::NamedTempFile::new_in(&ballast).unwrap().keep().unwrap();
    }
    expect_problem(&cluster, 1, "Critical: the disk of n1 is full");
    wait_until("the leader gives way", || cluster.metric(0, "kontiki_raft_is_leader") == 0.0);
    create(&cluster.client(1), "written").ok();
    std::fs::remove_dir_all(&ballast).unwrap();
    expect_health(&cluster, 1);
}

#[test]
fn leader_without_file_descriptors_is_named_and_gives_way() {
    let cluster = Cluster::start(3, &[]);
    expect_health(&cluster, 0);
    let starved = cluster.leader();
    let sound = (starved + 1) % 3;
    let name = &cluster.replicas[starved].name;
    let history = |name: &str| run(&mut cluster.kontiki(starved, &["history", "configmap", name, "-n", "default"]));
    create(&cluster.client(sound), "before").ok();
    history("before").unwrap();
    let connected = cluster.client(starved);
    let archived = || connected.metric("kontiki_archive_changes_total").unwrap();
    let archived_before = archived();
    let process = Pid::from_raw(cluster.pids[starved] as i32);
    let none = Rlimit { current: Some(0), maximum: getrlimit(Resource::Nofile).maximum };
    let before = prlimit(process, Resource::Nofile, none).unwrap();
    expect_problem(&cluster, sound, &format!("Critical: {name} has no file descriptors left"));
    let leads = |after| cluster.metric((starved + after) % 3, "kontiki_raft_is_leader") == 1.0;
    wait_until("another leader", || leads(1) || leads(2));
    create(&cluster.client(sound), "written").ok();
    wait_until("the archive", || archived() > archived_before);
    prlimit(process, Resource::Nofile, before).unwrap();
    expect_health(&cluster, sound);
    history("written").unwrap();
    assert!(!cluster.log(starved).contains("the change history was reset"));
}

/// Each attempt would depose a sound leader.
#[test]
fn leadership_is_not_transferred_to_a_member_that_loses_large_messages() {
    let cluster = proxied(3, &[]);
    expect_health(&cluster, 0);
    let leader = cluster.leader();
    let name = &cluster.replicas[(leader + 1) % 3].name;
    cluster.network().lose_large_packets(Some((leader + 1) % 3));
    expect_problem(&cluster, leader, ": large messages from");
    wait_until("the status to blame that member", || {
        let status = run(&mut cluster.kontiki(leader, &["status", "-o", "json"]));
        status.is_ok_and(|status| status.contains(&format!("{name} is not healthy: large messages")))
    });
    let error = run(&mut cluster.kontiki(leader, &["leader", "transfer", name])).unwrap_err();
    assert!(error.contains("; large messages from") && error.contains("check the MTU"), "{error}");
    assert!(cluster.all().all(|index| !cluster.log(index).contains("transferring the leadership")));
    cluster.network().lose_large_packets(None);
    expect_health(&cluster, leader);
}

/// The write takes longer than the timeout of a ping, and than that of a small write.
#[test]
fn large_write_gets_through_a_narrow_link_beside_reads() {
    const BYTES_PER_SECOND: usize = 80_000;
    let cluster = proxied(3, &[]);
    let far = (cluster.leader() + 1) % 3;
    cluster.network().narrow(far, BYTES_PER_SECOND);
    let value = Alphanumeric.sample_string(&mut rand::rng(), 1_000_000);
    let body = json!({"metadata": {"name": "large"}, "data": {"key": value}});
    let writer = cluster.client(far);
    let write = std::thread::spawn(move || writer.post(CONFIG_MAPS, &body).code);
    let mut reads = 0;
    while !write.is_finished() {
        cluster.client(far).get(&format!("{CONFIG_MAPS}?fieldSelector=metadata.name=other")).ok();
        reads += 1;
        std::thread::sleep(Duration::from_millis(200));
    }
    assert_eq!(write.join().unwrap(), 201);
    assert!(reads > 3, "only {reads} reads have passed the write");
}
