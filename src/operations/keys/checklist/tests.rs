use kontiki_auth::stolen_tokens::Epoch;
use kontiki_pki::rotation::{Member, Phase, Report, Slot};

use super::facts::Client;
use super::installation::{Installation, PACKAGE_PKI, Receipt};
use super::*;
use crate::keys::authenticators::TokenFile;

const MANAGER: &str = "user/system:kube-controller-manager@n1";

/// One replica in the middle of a CA rotation, with clients that still have old certificates.
fn rotating(installation: Installation, holders: &[&str]) -> Facts {
    let slot = Slot {
        phase: Phase::Issue,
        since: 0,
        old: String::new(),
        new: String::new(),
        is_stolen: false,
        is_aborted: false,
        cross: vec![String::new()],
        former: Vec::new(),
    };
    let client = || Client { has_new_certificate: false, old_certificates: vec![Some(vec!["a b".into()])] };
    Facts {
        rotation: Rotation { slots: [(Kind::Ca, slot)].into(), ..Rotation::default() },
        members: vec![Member {
            name: "n1".into(),
            is_reachable: true,
            report: Some(Report::default()),
            ..Member::default()
        }],
        replica: "n1".into(),
        installations: [("n1".into(), installation.clone())].into(),
        installation,
        server_url: "https://api".into(),
        remaining: [(Kind::Ca, holders.iter().map(|holder| (holder.to_string(), String::new())).collect())].into(),
        clients: holders.iter().map(|holder| (holder.to_string(), client())).collect(),
        can_dismiss: true,
        max_items_per_kind: 100,
        ..Facts::default()
    }
}

fn package() -> Installation {
    Installation { is_package: true, pki_dir: PACKAGE_PKI.into(), ..Installation::default() }
}

fn next_commands(facts: Facts) -> Vec<String> {
    Checklist::of(facts).next().unwrap().commands.iter().map(|command| command.run.clone()).collect()
}

#[test]
fn control_plane_command_fits_the_installation() {
    let commands = |installation| next_commands(rotating(installation, &[MANAGER]));
    assert_eq!(commands(package()), ["systemctl try-restart kontiki-controller-manager"]);
    let receipt = Some(Receipt::parse("manages controller-manager\n"));
    assert!(commands(Installation { receipt, ..package() }).is_empty());
    let kubeadm = Installation { kubeadm_pki: Some("/k".into()), is_package: false, ..package() };
    assert!(commands(kubeadm)[0].contains("cp ca.crt ca.key /k) && kubeadm certs renew all"));
    let plain = Installation { pki_dir: "/my pki".into(), ..Installation::default() };
    assert!(commands(plain)[0].starts_with("kontiki kubeconfig controller-manager --pki-dir '/my pki'"));
}

#[test]
fn control_plane_item_appears_once_its_replica_has_the_keys() {
    let mut facts = rotating(package(), &[MANAGER]);
    facts.members[0].report = None;
    let checklist = Checklist::of(facts);
    assert_eq!(checklist.next().unwrap().name, "member/n1");
    assert!(checklist.visible().all(|item| item.name != "control-plane/n1" && item.name != "finish"));
}

#[test]
fn stolen_machine_gets_no_new_node_credentials() {
    let mut facts = rotating(package(), &["node/n3"]);
    facts.rotation.slots.get_mut(&Kind::Ca).unwrap().is_stolen = true;
    facts.former_members.insert("n3".into());
    let item = items::list(&facts).into_iter().find(|item| item.name == "node/n3").unwrap();
    assert_eq!(item.commands[0].run, "kubectl delete node n3");
}

#[test]
fn names_are_quoted_for_the_shell() {
    assert_eq!(
        next_commands(rotating(package(), &["user/-o'k; $x@192.0.2.7"])),
        [r"kontiki kubeconfig user --group='a b' --server https://api --file _o_k___x.conf -- '-o'\''k; $x'"]
    );
}

#[test]
fn every_holder_has_an_item_and_dismissed_ones_become_waivers() {
    let holders = [MANAGER, "member/n1", "node/w1", "user/a@n1", "pod/a/b", "account/a/b@1", "unrecorded", "new/kind"];
    let checklist = Checklist::of(rotating(package(), &holders));
    let mut facts = rotating(package(), &holders);
    facts.dismissed = checklist.visible().map(|item| item.name.clone()).collect();
    let finish = &next_commands(facts)[0];
    assert!(holders.iter().all(|holder| finish.contains(&format!("--waive {holder}"))), "{finish}");
}

#[test]
fn unverifiable_items_do_not_hide_the_next_step_while_they_cannot_be_dismissed() {
    assert_eq!(next_commands(Facts { can_dismiss: false, ..rotating(package(), &[]) }), ["kontiki rotate finish"]);
}

fn item(facts: &Facts, name: &str) -> Option<Item> {
    items::list(facts).into_iter().find(|item| item.name == name)
}

#[test]
fn emergency_items_outlast_planned_rotations() {
    let facts = Facts { epoch: Some(Epoch::new(None, [].into())), ..rotating(package(), &[]) };
    for name in ["secrets", "configured-credentials"] {
        let item = item(&facts, name).unwrap();
        assert!(item.is_open() && item.keys.is_empty(), "{item:?}");
    }
}

#[test]
fn token_file_is_done_only_if_the_emergency_knew_all_tokens() {
    let mut facts = Facts { epoch: Some(Epoch::new(None, [].into())), ..rotating(package(), &[]) };
    facts.exposure.token_files.insert("n1".into(), TokenFile::Valid);
    assert_eq!(item(&facts, "token-file/n1").unwrap().state, State::Unverifiable);
    facts.epoch.as_mut().unwrap().knows_all_tokens = true;
    assert_eq!(item(&facts, "token-file/n1").unwrap().state, State::Done);
}

#[test]
fn planned_rotation_names_external_files_before_the_nodes() {
    let facts = Facts { external_flags: vec!["tls-sni-cert-key"], ..rotating(package(), &["node/w1"]) };
    assert!(Checklist::of(facts).next().unwrap().summary.contains("--tls-sni-cert-key"));
}

#[test]
fn node_that_joins_after_the_rotation_has_no_items() {
    let mut facts = Facts { verifies_kubelets: true, ..rotating(package(), &[]) };
    facts.rotation.slots.get_mut(&Kind::Ca).unwrap().phase = Phase::Done;
    facts.clients.insert("node/w1".into(), Client::default());
    let listed =
        |facts: &Facts| ["node/w1", "node-serving/w1", "node-trust/w1"].map(|name| item(facts, name).is_some());
    assert_eq!(listed(&facts), [true; 3]);
    facts.later_nodes.insert("node/w1".into());
    assert_eq!(listed(&facts), [false, false, true]);
    facts.rotation.slots.get_mut(&Kind::Ca).unwrap().cross.clear();
    assert_eq!(listed(&facts), [false; 3]);
}

#[test]
fn silent_replica_is_assumed_to_renew_its_node_like_this_one() {
    let receipt = Some(Receipt::parse("manages node/n1\n"));
    let mut facts = rotating(Installation { receipt, ..package() }, &["node/n2"]);
    facts.members.push(Member { name: "n2".into(), ..Member::default() });
    assert!(item(&facts, "node-trust/n2").is_none());
    facts.installations.insert("n2".into(), package());
    assert!(item(&facts, "node-trust/n2").is_some());
}

#[test]
fn node_trust_is_dismissed_only_if_the_script_reports_success() {
    let facts = rotating(package(), &["node/w1"]);
    let expected = "kontiki kubeconfig node w1 --script | ssh root@w1 sh | grep 'trusts the current CA' \
                    && kontiki rotate dismiss node-trust/w1";
    for name in ["node/w1", "node-trust/w1"] {
        assert_eq!(item(&facts, name).unwrap().commands, [Command { machine: "n1".into(), run: expected.into() }]);
    }
    assert!(include_str!("../../../cli/node_script.sh").contains("trusts the current CA"));
}

#[test]
fn kubeconfig_file_names_do_not_collide() {
    let holders = ["user/a-b@n1", "user/a.b@n1", "user/admin@n1", "user/alice@n1", "user/alice@n2"];
    let facts = rotating(package(), &holders);
    let file = |holder| item(&facts, holder).unwrap().commands[0].run.rsplit(' ').next().unwrap().to_owned();
    assert_eq!(holders.map(file), ["a_b.conf", "a_b-2.conf", "admin-2.conf", "alice.conf", "alice-2.conf"]);
}

#[test]
fn deleted_nodes_have_one_item_and_one_waiver() {
    let mut facts = rotating(package(), &["node/a", "node/b"]);
    facts.deleted_nodes = std::mem::take(&mut facts.clients).into_keys().collect();
    assert!(item(&facts, "node/a").is_none());
    facts.dismissed.insert("deleted-nodes".into());
    assert_eq!(item(&facts, "finish").unwrap().commands[0].run, "kontiki rotate finish --waive deleted-nodes");
}

#[test]
fn items_beyond_the_limit_appear_as_others_are_closed() {
    let shown = |dismissed: &[&str]| {
        let dismissed = dismissed.iter().map(|name| name.to_string()).collect();
        let facts =
            Facts { max_items_per_kind: 1, dismissed, ..rotating(package(), &["user/a@1", "user/b@1", "user/c@1"]) };
        let names = Vec::from_iter(Checklist::of(facts).visible().map(|item| item.name.clone()));
        Vec::from_iter(names.into_iter().filter(|name| name.contains("user") || name == "finish"))
    };
    assert_eq!(shown(&[]), ["user/a@1", "more/user"]);
    assert_eq!(shown(&["user/a@1", "user/b@1"]), ["user/a@1", "user/c@1"]);
}
