//! Rotations and holder records from an earlier release. `tests/nightly upgrade` sets `OLD_KONTIKI` to that release's binary.

use super::departed::{SMALL, awaited, connect_nodes, wait_until_records_fit};
use super::ways_out::{WAIVERS, add_company_ca};
use super::*;

/// The point at which the cluster is upgraded.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Stage {
    /// The service account key waits for verifiers, and the peer CA for a member that is off.
    Distributing,
    Issuing,
    Reverting,
    CrossSigned,
    /// A kept member is off, and still has the stolen keys.
    Emergency,
}

#[test]
#[ignore = "needs the binary of an earlier release"]
fn rotation_continues_from_each_stage() {
    for stage in [Stage::Distributing, Stage::Issuing, Stage::Reverting, Stage::CrossSigned, Stage::Emergency] {
        println!("{stage:?}");
        upgrade_at(stage);
    }
}

fn advance_to(stage: Stage, [n1, _, n3]: &mut [Machine; 3]) {
    match stage {
        Stage::Distributing => {
            n3.stop();
            // Without the key there is no cross certificate, so the rotation must wait for every member.
            fs::remove_file(n1.data.join("pki/peer-ca.key")).unwrap();
            n1.admin("rotate start all");
            assert_eq!(shown(n1)["keys"].as_array().unwrap().iter().filter(|key| key["phase"] == "trust").count(), 2);
        }
        Stage::Emergency => {
            n3.stop();
            n1.admin_fails("rotate emergency --keep n1,n2,n3 --yes");
        }
        _ => drop(n1.admin(&format!("rotate start all {WAIVERS}"))),
    }
    match stage {
        Stage::Reverting => drop(n1.admin("rotate abort")),
        Stage::CrossSigned => drop(n1.admin("rotate finish")),
        _ => {}
    }
}

fn upgrade_at(stage: Stage) {
    let dir = tempfile::tempdir().unwrap();
    let mut members: [Machine; 3] = machines(dir.path());
    for member in &mut members {
        member.binary = std::env::var_os("OLD_KONTIKI").expect("OLD_KONTIKI").into();
    }
    let [n1, n2, n3] = &mut members;
    let employee = add_company_ca(dir.path(), n1);
    n1.start("");
    n2.join(&n1.invitation());
    n3.join(&n1.invitation());
    wait_until("the reports", || !shown(n1)["members"].to_string().contains("unknown"));
    let first_admin = n1.kubeconfig();
    let private_keys =
        |member: &Machine| ["ca.key", "front-proxy-ca.key", "peer-ca.key", "sa.key"].map(|name| file(member, name));
    let first_keys = private_keys(n1);
    advance_to(stage, &mut members);

    // The member that may be off comes last, so that upgraded members must bring it along.
    for member in &mut members {
        member.kill();
        member.binary = crate::support::KONTIKI.into();
        member.start("");
    }
    let n1 = &members[0];
    n1.admin(&format!("rotate finish {WAIVERS}"));
    settle(n1);
    if stage != Stage::Emergency {
        n1.post("/kontiki/rotation/end-cross-signing", &Value::Null);
        n1.post("/kontiki/rotation/resume-cross-signing", &Value::Null);
        settle(n1);
    }

    let is_reverted = stage == Stage::Reverting;
    for member in &members {
        assert!(private_keys(member) == private_keys(n1));
        assert!(private_keys(member).iter().zip(&first_keys).all(|(now, first)| (now == first) == is_reverted));
        assert_eq!(unverified(&first_admin, member).get("/api").code, if is_reverted { 200 } else { 401 });

        let certificate_authority = first_admin.certificate_authority.clone();
        let with_first_ca = Client::new(Kubeconfig { certificate_authority, ..member.kubeconfig() });
        assert_eq!(with_first_ca.try_ask("GET", "/api", &Value::Null).is_ok(), stage != Stage::Emergency);
        // In the other stages, release 0.3.0 has already retired the company's CA.
        if matches!(stage, Stage::Distributing | Stage::Issuing | Stage::Reverting) {
            assert_eq!(unverified(&employee, member).get("/api").code, 200);
        }
    }
}

/// Needs a release that doesn't limit the size of its holder records.
#[test]
#[ignore = "needs the binary of an earlier release"]
fn store_full_of_holders_recovers() {
    const CLIENTS: usize = 8;
    const NODES_PER_CLIENT: usize = 50;

    let dir = tempfile::tempdir().unwrap();
    let [mut n1] = machines(dir.path());
    n1.binary = std::env::var_os("OLD_KONTIKI").expect("OLD_KONTIKI").into();
    n1.start(SMALL);
    for name in ["kept", "deleted"] {
        create_account(&n1, name);
        token_of(&n1, name, 86_400);
    }
    n1.client().delete(&format!("{ACCOUNTS}/deleted")).ok();

    let create = |machine: &Machine| machine.client().post(SECRETS, &json!({"metadata": {"generateName": "a"}})).code;
    let mut nodes = 0;
    while create(&n1) != 507 {
        assert!(nodes < 20_000, "the earlier release doesn't fill up");
        std::thread::scope(|scope| {
            for _ in 0..CLIENTS {
                let numbers = nodes..nodes + NODES_PER_CLIENT;
                nodes = numbers.end;
                scope.spawn(|| connect_nodes(&n1, numbers));
            }
        });
    }
    println!("full after {nodes} nodes");

    n1.stop();
    n1.binary = crate::support::KONTIKI.into();
    n1.start(SMALL);
    wait_until_records_fit(&n1);
    wait_until("a create to succeed", || create(&n1) == 201);
    n1.admin(&format!("rotate start ca tokens {WAIVERS} --waive deleted-nodes"));
    assert_eq!(awaited(&n1), ["unrecorded", "account/default/kept"]);
    n1.admin("rotate finish --waive unrecorded --waive account/default/kept");
}
