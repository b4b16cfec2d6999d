//! The decisions of the service `kontiki-follow-keys`, whose script runs them as hidden commands.
//!
//! Each command reads its input from stdin and prints its answer. Unreadable input is an error, never a "no".

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::Subcommand;
use kontiki_pki::pem;
use kontiki_pki::rotation::Rotation;
use kontiki_pki::rotation::keyring::Keyring;
use serde::Deserialize;
use serde_json::Value;

/// The names of the kubeconfigs that `kubeadm certs renew` gives new keys, and their users. `admin.conf` is left to the operator.
const KUBEADM_USERS: [(&str, &str); 3] = [
    ("controller-manager", "system:kube-controller-manager"),
    ("scheduler", "system:kube-scheduler"),
    ("super-admin", "kubernetes-super-admin"),
];

#[derive(Subcommand)]
pub enum Command {
    /// Print whether a rotation has replaced the certificate or public key on stdin
    IsReplaced {
        /// The replica's current file, in a directory with rotation.json
        current: PathBuf,
    },
    /// Read `revoke list -o json`, and print the kubeadm kubeconfigs whose new keys must be admitted
    Readmitted,
    /// Read `member list -o json`, and print how many machines come before this one
    Turn { name: String },
}

pub fn run(command: Command) -> Result<()> {
    let input = std::io::read_to_string(std::io::stdin()).context("failed to read stdin")?;
    match command {
        Command::IsReplaced { current } => {
            let keyring = Keyring::read(current.parent().unwrap_or(Path::new(".")))?;
            println!("{}", is_replaced(&keyring.rotation, &kontiki_pki::read(&current)?, &input)?);
        }
        Command::Readmitted => readmitted(&input)?.iter().for_each(|name| println!("{name}")),
        Command::Turn { name } => println!("{}", turn(&input, &name)?),
    }
    Ok(())
}

/// A key that the rotation doesn't know was installed by hand or belongs to another cluster, and must not be overwritten.
fn is_replaced(rotation: &Rotation, current: &str, used: &str) -> Result<bool> {
    let used = pem::blocks(used).next().context("stdin has no certificate or public key")?;
    pem::blocks(current).next().context("the replica's file has no certificate or public key")?;

    let has_used_key = |text: &str| pem::blocks(text).any(|block| block.der == used.der);
    let is_known = rotation.slots.values().flat_map(|slot| slot.all()).any(has_used_key);
    Ok(is_known && !has_used_key(current))
}

/// A user who was once revoked is accepted only with admitted keys. A user who is still revoked must stay so.
fn readmitted(revocation_list: &str) -> Result<Vec<&'static str>> {
    #[derive(Deserialize)]
    struct List {
        revocations: Vec<Row>,
    }
    #[derive(Deserialize)]
    struct Row {
        subject: Value,
        revocation: Revocation,
    }
    #[derive(Default, Deserialize)]
    #[serde(default, rename_all = "camelCase")]
    struct Revocation {
        is_final: bool,
        admitted: Option<Value>,
    }

    let list: List = serde_json::from_str(revocation_list).context("failed to parse the revocations")?;
    let has_successor = |user: &str| {
        let row = list.revocations.iter().find(|row| row.subject["user"] == user);
        row.is_some_and(|row| !row.revocation.is_final && row.revocation.admitted.is_some())
    };
    Ok(KUBEADM_USERS.into_iter().filter(|(_, user)| has_successor(user)).map(|(name, _)| name).collect())
}

/// Machines take turns in the order of their members' names.
fn turn(member_list: &str, name: &str) -> Result<usize> {
    #[derive(Deserialize)]
    struct List {
        members: Vec<Member>,
    }
    #[derive(Deserialize)]
    struct Member {
        name: String,
    }

    let List { mut members } = serde_json::from_str(member_list).context("failed to parse the member list")?;
    members.sort_by(|left, right| left.name.cmp(&right.name));
    members.iter().position(|member| member.name == name).with_context(|| format!("there is no member {name}"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn key(base64: &str) -> String {
        format!("-----BEGIN CERTIFICATE-----\n{base64}\n-----END CERTIFICATE-----\n")
    }

    #[test]
    fn only_a_key_that_the_rotation_has_superseded_is_replaced() {
        let [former, old, new, cross, foreign] = ["AAAA", "BBBBBBBB", "CCCC", "DDDD", "EEEE"].map(key);
        let slot = json!({
            "phase": "issue", "since": 1, "isStolen": false, "isAborted": false,
            "former": [former], "old": old, "new": new, "cross": [cross],
        });
        let rotation: Rotation = serde_json::from_value(json!({"slots": {"ca": slot}, "waived": [foreign]})).unwrap();
        let check = |current: &str, used: &str| is_replaced(&rotation, current, used).unwrap();

        assert!(check(&new, &old));
        assert!(check(&new, &former));
        assert!(check(&new, &key("BBBB\r\nBBBB")), "line breaks don't matter");
        assert!(!check(&new, &new));
        assert!(!check(&format!("{foreign}{old}"), &old), "the key is still in the bundle");
        assert!(!check(&new, &cross));
        assert!(!check(&new, &foreign), "text in another field doesn't count");
        assert!(is_replaced(&rotation, "", &old).is_err(), "an empty file replaces nothing");
        assert!(is_replaced(&rotation, &new, "garbage").is_err());
    }

    #[test]
    fn only_a_readmitted_user_gets_its_new_key_admitted() {
        let list = json!({"revocations": [
            {"subject": {"user": "system:kube-controller-manager"}, "revocation": {"admitted": []}},
            {"subject": {"user": "system:kube-scheduler"}, "revocation": {"admitted": null, "by": "x has a successor y"}},
            {"subject": {"user": "kubernetes-scheduler"}, "revocation": {"admitted": []}},
            {"subject": {"user": "kubernetes-super-admin"}, "revocation": {"admitted": [], "isFinal": true}},
        ]});
        assert_eq!(readmitted(&list.to_string()).unwrap(), ["controller-manager"]);
        assert!(readmitted("{}").is_err());
    }

    #[test]
    fn members_take_turns_by_name() {
        let list = json!({"members": [{"name": "n2"}, {"name": "n10"}, {"name": "n1"}]}).to_string();
        assert_eq!(["n1", "n10", "n2"].map(|name| turn(&list, name).unwrap()), [0, 1, 2]);
        assert!(turn(&list, "n").is_err());
    }
}
