use super::*;
use crate::apply::apply;
use crate::cluster::stub::StubCluster;
use crate::machine::fake::{FakeMachine, failure, success};
use crate::record::Role;

fn flags() -> RestoreFlags {
    RestoreFlags { location: Some("/mnt/site".into()), ..RestoreFlags::default() }
}

/// A machine whose `kontiki backup restore` can be interrupted halfway.
fn machine() -> FakeMachine {
    let machine = FakeMachine::default();
    machine.put(paths::BACKUP_KEY, "key");
    machine.put(&data_path("copies/file"), "the operator's");
    machine.on_run(|machine, program| {
        let has = |argument: &str| program.arguments.iter().any(|other| other == argument);
        if has("--inspect") {
            let contents = Contents {
                cluster: "00c1".into(),
                time: "noon".into(),
                requested_time: None,
                release: "1.36".into(),
                settings: Record::example(Role::Replica).settings,
                former_members: [("192.168.10.2:7001".into(), "n2".into())].into(),
                serve_flags: Vec::new(),
            };
            return Ok(success(serde_json::to_string(&contents)?));
        }
        if has("restore") {
            assert!(has("--cluster=00c1") && has("--name=n1"), "{program}");
            assert_ne!(machine.text(&data_path("log/1")).as_deref(), Some("whole"), "restored twice");
            machine.put(&data_path("unfinished"), "");
            machine.put(&data_path("log/1"), "half");
            machine.effect()?;
            machine.put(&data_path("log/1"), "whole");
            machine.erase(&data_path("unfinished"));
        }
        Ok(success(""))
    });
    machine
}

fn restore(machine: &FakeMachine, flags: &RestoreFlags) -> Result<()> {
    let backup = inspect(machine, flags, paths::BACKUP_KEY, None)?;
    apply(&steps(&backup, &Record::example(Role::Replica)), &StubCluster::default().effects(machine))
}

fn assert_fails(machine: &FakeMachine, flags: &RestoreFlags, cause: &str) {
    let error = format!("{:#}", restore(machine, flags).unwrap_err());
    assert!(error.contains(cause), "{error}");
}

#[test]
fn backup_is_restored_once_despite_any_interruption() {
    for effects in 0.. {
        let machine = machine();
        machine.interrupt_after(Some(effects));
        let has_finished = restore(&machine, &flags()).is_ok();
        machine.interrupt_after(None);
        restore(&machine, &flags()).unwrap();

        assert_eq!(machine.text(&data_path("log/1")).unwrap(), "whole");
        assert_eq!(machine.ran().last().unwrap(), "chown --recursive --no-dereference kontiki: /var/lib/kontiki/log");
        if has_finished {
            break;
        }
    }
}

#[test]
fn old_member_blocks_each_run_until_the_replica_has_started() {
    let machine = machine();
    machine.on_connect(|_| Connection::Accepted);
    for _ in 0..2 {
        assert_fails(&machine, &flags(), "still answers: n2 at 192.168.10.2:7001");
    }

    machine.put(&data_path("replica.json"), "{}");
    machine.on_run(|_, _| Ok(failure("the backup location is down")));
    restore(&machine, &flags()).unwrap();
    assert_fails(&machine, &RestoreFlags { restore_cluster: Some("c2".into()), ..flags() }, "already restored");
}

#[test]
fn repeated_restore_must_ask_for_the_same_time() {
    let machine = machine();
    let at = |text| RestoreFlags { restore_at: Some(RequestedTime::parse(text).unwrap()), ..flags() };
    restore(&machine, &at("6m")).unwrap();
    restore(&machine, &at("6m")).unwrap();
    assert_fails(&machine, &at("1h"), "another --restore-at");
    assert_fails(&machine, &flags(), "another --restore-at");
}

#[test]
fn errors_name_the_fix() {
    let machine = machine();
    machine.on_run(|_, _| Ok(failure("note: a\nerror: choose one with --cluster: c1, c2\n")));
    assert_fails(&machine, &flags(), "restored: choose one with --restore-cluster: c1, c2");
    machine.erase(paths::BACKUP_KEY);
    assert_fails(&machine, &flags(), "--backup-key-file");
    machine.put(&data_path("log/1"), "another cluster's");
    assert_fails(&machine, &flags(), "never overwrites data");
}
