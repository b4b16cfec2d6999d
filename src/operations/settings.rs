//! The record of the settings that must agree on all replicas: the cluster's values, and those of each member.
//! `replica::settings` lists the settings.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Write as _};

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use kontiki_api::features::{Gate, Gates, Stage};
use kontiki_auth::holders::records;
use kontiki_base::metrics::family;
use kontiki_base::records::internal::{self, Unreadable};
use kontiki_limits::MemoryLimit;
use kontiki_pki::inventory::{KeyId, Kind, hex, key_ids};
use kontiki_pki::rotation::Rotation;
use kontiki_raft::{MemberInfo, NodeId, Replica};
use kontiki_storage::{Condition, Transaction, View, Write};
use serde::{Deserialize, Serialize};

/// An internal record. Snapshots contain it, exports to etcd don't.
pub const KEY: &str = "_settings/cluster";

/// Values by the name of their flag.
pub type Values = BTreeMap<String, Vec<String>>;

/// The published value of the service account key settings with an external signer, which rotates its own keys.
pub const EXTERNAL_SIGNER: &str = "an external signer";

/// The settings with the ids of the key that signs tokens, and of those that verify them.
pub const TOKEN_KEYS: [&str; 2] = ["service-account-signing-key-file", "service-account-key-file"];

/// The settings that say where the backup goes, and with which key.
pub const BACKUP: [&str; 2] = ["snapshot-dir", "snapshot-encryption-key-file"];

/// Settings that earlier releases don't publish, with the only value that they support.
const FIXED_IN_EARLIER_RELEASES: &[(&str, &[&str])] = &[
    ("default-not-ready-toleration-seconds", &["300"]),
    ("default-unreachable-toleration-seconds", &["300"]),
    ("endpoint-reconciler-type", &["lease"]),
    ("feature-gates", &[]),
    ("runtime-config", &[]),
];

/// Looks up a setting in a member's published values. For an older release that lacks the setting, returns its fixed value.
pub fn value_of(values: &Values, setting: &str) -> Option<Vec<String>> {
    values.get(setting).cloned().or_else(|| {
        let (_, fixed) = FIXED_IN_EARLIER_RELEASES.iter().find(|(name, _)| *name == setting && !values.is_empty())?;
        Some(fixed.iter().map(|item| (*item).to_owned()).collect())
    })
}

/// Whether two values of a setting are equal. Service account keys that belong to a rotation are ignored, because members
/// adopt them at different times.
pub fn agree(setting: &str, values: [&[String]; 2], rotation: &Rotation) -> bool {
    let slot = rotation.slots.get(&Kind::Tokens).filter(|_| TOKEN_KEYS.contains(&setting));
    let rotated: BTreeSet<KeyId> = slot.iter().flat_map(|slot| slot.all()).flat_map(key_ids).collect();
    let is_compared = |id: &&String| !BASE64_URL_SAFE_NO_PAD.decode(id).is_ok_and(|id| rotated.contains(&hex(&id)));
    values[0].iter().filter(is_compared).eq(values[1].iter().filter(is_compared))
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Published {
    /// The id of the cluster that wrote the record. It differs after a restore or a recovery.
    pub cluster: u64,
    /// The cluster's values: the last ones on which all members agreed.
    pub agreed: Values,
    /// Members with an older release publish nothing, or fewer settings.
    pub members: BTreeMap<NodeId, Values>,
    /// In bytes. They need not agree: the lowest one limits the state (`kontiki_store::quota`).
    pub memory_limits: BTreeMap<NodeId, u64>,
}

/// A setting that some members don't share with the cluster.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Difference {
    pub setting: String,
    pub cluster: Vec<String>,
    /// The members with another value, by name.
    pub members: BTreeMap<String, Vec<String>>,
}

impl Published {
    /// Reads the record, which is empty if no member has published its settings.
    #[doc(hidden)]
    pub fn try_read(view: &View) -> Result<Published, Unreadable> {
        Ok(internal::read(view, KEY)?.unwrap_or_default())
    }

    /// The settings that are known: none if the record is absent or unreadable. Don't write the result back.
    pub fn read(view: &View) -> Published {
        Published::try_read(view).unwrap_or_default()
    }

    /// The record in the local state of a replica, and the differences between the current members.
    pub fn of(replica: &Replica) -> (Published, Vec<Difference>) {
        let view = replica.store().view();
        let published = Published::read(&view);
        // An unreadable rotation excuses no difference.
        let rotation = records::rotation(&view).unwrap_or_default();
        let mut differences = published.differences(&replica.members());
        differences.retain_mut(|Difference { setting, cluster, members }| {
            members.retain(|_, value| !agree(setting, [cluster, value], &rotation));
            !members.is_empty()
        });
        (published, differences)
    }

    /// Returns this record with one member's values updated, and former members removed. The cluster's value of a setting changes
    /// once all members have the same value.
    pub fn with(&self, cluster: u64, member_id: NodeId, values: Values, members: &[MemberInfo]) -> Published {
        let mut next = Published { cluster, ..self.clone() };
        let is_member = |id: &NodeId| self.cluster == cluster && members.iter().any(|member| member.id == *id);
        next.members.retain(|id, _| is_member(id));
        next.memory_limits.retain(|id, _| is_member(id));
        next.members.insert(member_id, values.clone());
        for (setting, value) in values {
            let all_agree = next
                .members
                .values()
                .filter_map(|member_values| value_of(member_values, &setting))
                .all(|other| other == value);
            let kept = value_of(&self.agreed, &setting).filter(|_| !all_agree);
            next.agreed.insert(setting, kept.unwrap_or(value));
        }
        next
    }

    /// The limit that a member of the replica's cluster has published.
    pub fn memory_limit(&self, replica: &Replica, member: NodeId) -> Option<MemoryLimit> {
        self.memory_limits.get(&member).filter(|_| self.cluster == replica.cluster()).copied().map(MemoryLimit)
    }

    /// Writes this record, unless the stored one has changed since `view`.
    pub fn replace(&self, view: &View) -> serde_json::Result<Transaction> {
        let unchanged = match view.get(KEY) {
            Some(record) => Condition::At(record.key.clone(), record.modified),
            None => Condition::Absent(KEY.into()),
        };
        let value = serde_json::to_vec(self)?.into();
        let put = Write::Put { key: KEY.into(), value, revision_at: None, expires_at: None };
        Ok(Transaction { conditions: vec![unchanged], writes: vec![put] })
    }

    pub fn differences(&self, members: &[MemberInfo]) -> Vec<Difference> {
        let difference = |(setting, agreed): (&String, &Vec<String>)| {
            let other = |info: &MemberInfo| {
                let value = value_of(self.members.get(&info.id)?, setting).filter(|value| value != agreed)?;
                Some((info.member.name.clone(), value))
            };
            let members: BTreeMap<_, _> = members.iter().filter_map(other).collect();
            (!members.is_empty()).then(|| Difference { setting: setting.clone(), cluster: agreed.clone(), members })
        };
        self.agreed.iter().filter_map(difference).collect()
    }
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "--{}: the cluster has {}", self.setting, shown(&self.cluster))?;
        self.members.iter().try_for_each(|(name, value)| write!(f, "; {name} has {}", shown(value)))
    }
}

/// A value in messages.
pub fn shown(value: &[String]) -> String {
    if value.is_empty() { "none".into() } else { value.join(",") }
}

pub fn write_metrics(replica: &Replica, text: &mut String) -> fmt::Result {
    let name = "kontiki_setting_differing_members";
    family(text, name, "gauge", "Number of members whose value of a setting differs from the cluster's.")?;
    let (published, differences) = Published::of(replica);
    for setting in published.agreed.keys() {
        let found = differences.iter().find(|difference| difference.setting == *setting);
        writeln!(text, "{name}{{setting=\"{setting}\"}} {}", found.map_or(0, |found| found.members.len()))?;
    }
    Ok(())
}

pub fn write_gates(gates: Gates, text: &mut String) -> fmt::Result {
    let name = "kubernetes_feature_enabled";
    family(text, name, "gauge", "Whether a feature gate is on.")?;
    for spec in Gate::specs_in(gates.release()) {
        let gate = spec.gate;
        let is_on = gates.is_on(spec.gate);
        let stage = match spec.stage {
            Stage::Alpha => "ALPHA",
            Stage::Beta => "BETA",
            Stage::GA => "",
            Stage::Deprecated => "DEPRECATED",
        };
        writeln!(text, "{name}{{name=\"{gate}\",stage=\"{stage}\"}} {}", u8::from(is_on))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use kontiki_raft::Member;

    use super::*;

    fn members(count: u64) -> Vec<MemberInfo> {
        let member = |id| Member { name: format!("n{id}"), address: String::new() };
        (1..=count).map(|id| MemberInfo { id, member: member(id), voter: true, leader: false }).collect()
    }

    fn range(value: &str) -> Values {
        Values::from([("range".into(), vec![value.into()])])
    }

    #[test]
    fn value_of_the_cluster_follows_when_all_members_that_publish_agree() {
        // The third member has an older release.
        let all = members(3);
        let before = Published::default().with(7, 1, range("a"), &all).with(7, 2, range("a"), &all);
        assert_eq!(before.differences(&all), []);
        let during = before.with(7, 2, range("b"), &all);
        assert_eq!(during.differences(&all)[0].to_string(), "--range: the cluster has a; n2 has b");
        let after = during.with(7, 1, range("b"), &all);
        assert_eq!((after.differences(&all), after.agreed), (Vec::new(), range("b")));
    }

    #[test]
    fn member_whose_release_lacks_a_setting_has_its_fixed_value() {
        let all = members(2);
        let setting = "endpoint-reconciler-type";
        let newer = |value: &str| -> Values {
            range("a").into_iter().chain([(setting.to_owned(), vec![value.to_owned()])]).collect()
        };
        let before = Published::default().with(7, 1, range("a"), &all).with(7, 2, range("a"), &all);
        assert_eq!(before.with(7, 1, newer("lease"), &all).differences(&all), []);
        let during = before.with(7, 1, newer("none"), &all);
        assert_eq!(during.differences(&all)[0].to_string(), format!("--{setting}: the cluster has lease; n1 has none"));
        assert_eq!(during.with(7, 2, range("a"), &all), during, "the older member has nothing to write");
        let after = during.with(7, 2, newer("none"), &all);
        assert_eq!(after.differences(&all), []);
        assert_eq!(after.with(7, 2, range("a"), &all).differences(&all)[0].members["n2"], ["lease"]);
    }

    #[test]
    fn members_of_the_past_have_no_say() {
        let all = members(2);
        let during = Published::default().with(7, 2, range("a"), &all).with(7, 1, range("b"), &all);
        assert_eq!(during.agreed, range("a"));
        assert_eq!(during.with(7, 1, range("b"), &members(1)).agreed, range("b"), "removed");
        assert_eq!(during.with(8, 1, range("b"), &all).agreed, range("b"), "restored");
    }
}
