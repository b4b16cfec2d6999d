//! The rotation of the keys that replicas share: trust both, issue from the new, drop the old.
//!
//! [`Rotation`] is a record in the store, with public keys only. Its transitions here are pure. Each member follows it with its files
//! (`keyring`), fetches private keys from its peers, and reports what it has in force. docs/design/keys.md has the invariants.

pub mod generate;
pub mod keyring;
#[cfg(test)]
mod simulation;

use std::collections::{BTreeMap, BTreeSet};

use kontiki_raft_types::member::{member_common_name, witness_common_name};
use serde::{Deserialize, Serialize};

use crate::inventory::{KeyId, Kind, first_id, key_ids};
use crate::pem;
use crate::x509::Certificate;

/// The holder that stands for all who cache the key set of tokens.
pub const VERIFIERS: &str = "verifiers";
/// A member that was off for more rotations than this needs the files of another one.
const MAX_FORMER: usize = 32;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Rotation {
    /// It differs from the replica's after a restore or a recovery.
    pub cluster: u64,
    /// Grows with every change.
    pub serial: u64,
    pub slots: BTreeMap<Kind, Slot>,
    /// The serial at which replicas were last asked for new data keys.
    pub data_keys: u64,
    /// By their common name, the keys of members that still use a dropped peer CA.
    pub pins: BTreeMap<String, BTreeSet<KeyId>>,
    /// During an emergency, the members that stay. All others are removed, and nobody joins.
    pub confirmed: Option<BTreeSet<u64>>,
    /// The holders for which the operator doesn't want to wait.
    pub waived: BTreeSet<String>,
    /// The witnesses that have stayed in an emergency. The stolen disk has the key of their log.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub exposed: BTreeSet<u64>,
}

/// The last rotation of one key. The texts are certificates or public keys in PEM.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Slot {
    pub phase: Phase,
    /// The serial at which the phase began.
    pub since: u64,
    pub old: String,
    pub new: String,
    /// The old key is in other hands, and no longer trusted.
    pub is_stolen: bool,
    /// `new` is the key from before the rotation.
    pub is_aborted: bool,
    /// Certificates for later CAs, signed by earlier ones.
    pub cross: Vec<String>,
    /// Earlier keys, which a member or a flag may still have.
    pub former: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Phase {
    /// The old key signs. The new one is trusted, and distributed.
    Trust,
    /// The new key signs. The old one is trusted.
    Issue,
    Done,
}

/// What a member has in force.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Report {
    pub cluster: u64,
    /// When the member has first reported, in Unix seconds, and whether it had just joined.
    pub since: i64,
    pub has_joined: bool,
    /// The last serial that it has followed, with all private keys.
    pub serial: u64,
    pub data_keys: u64,
    /// Why it can't follow.
    pub problem: Option<String>,
    /// It can't store keys, as opposed to waiting for them.
    pub is_stuck: bool,
    /// The key that it shows to peers, and the one that it is about to show.
    pub peer_keys: BTreeSet<KeyId>,
    pub signers: BTreeMap<Kind, String>,
    /// The CAs of clients and front proxies.
    pub trusted: BTreeSet<KeyId>,
    /// The fingerprint of the backup's key.
    pub backup_key: Option<String>,
}

#[derive(Debug, Clone, Default)]
pub struct Member {
    pub id: u64,
    pub name: String,
    pub is_voter: bool,
    pub is_witness: bool,
    pub is_reachable: bool,
    pub report: Option<Report>,
}

impl Member {
    fn common_name(&self) -> String {
        if self.is_witness { witness_common_name(&self.name) } else { member_common_name(&self.name) }
    }

    /// Its name among holders.
    pub fn holder(&self) -> String {
        format!("member/{}", self.name)
    }

    pub fn uses(&self, kind: Kind) -> bool {
        !self.is_witness || kind == Kind::PeerCa
    }

    /// It has never reported its key, as when it was switched off just after it had joined.
    pub fn is_unknown(&self) -> bool {
        self.report.is_none()
    }

    pub fn has(&self, slot: &Slot) -> bool {
        self.report.as_ref().is_some_and(|report| report.serial >= slot.since)
    }
}

/// Whether the selected voters are a majority.
pub fn is_quorum(members: &[Member], selects: impl Fn(&Member) -> bool) -> bool {
    let voters = || members.iter().filter(|member| member.is_voter);
    2 * voters().filter(|member| selects(member)).count() > voters().count()
}

impl Slot {
    /// The key that signs. `None` while the old one is stolen, and the new one is not distributed yet.
    pub fn signer(&self) -> Option<&str> {
        match self.phase {
            Phase::Trust => Some(self.old.as_str()).filter(|_| !self.is_stolen),
            Phase::Issue | Phase::Done => Some(&self.new),
        }
    }

    pub fn trusted(&self) -> impl Iterator<Item = &str> {
        let old = (self.phase != Phase::Done && !self.is_stolen).then_some(self.old.as_str());
        [self.new.as_str()].into_iter().chain(old)
    }

    pub fn all(&self) -> impl Iterator<Item = &str> {
        [&self.new, &self.old].into_iter().chain(&self.former).map(String::as_str)
    }

    /// Whether the first key of a text is one of this slot's. Any other one has been put there by hand.
    pub fn knows(&self, text: &str) -> bool {
        first_id(text).is_some_and(|id| self.all().flat_map(key_ids).any(|known| known == id))
    }

    /// Whether it is in its first phase, and somebody may trust no CA that leads to the new one.
    fn lacks_chain(&self) -> bool {
        self.phase == Phase::Trust && self.chain_of(&self.new).is_empty()
    }

    /// The certificates that lead from a CA to earlier ones, to be shown after a certificate that it has issued.
    pub fn chain_of(&self, authority: &str) -> Vec<String> {
        let parse = |text: &str| Certificate::parse(pem::chain(text).first()?).ok();
        let crosses: Vec<_> = self.cross.iter().filter_map(|text| Some((text, parse(text)?))).collect();
        let (mut reached, mut chain) = (Vec::from_iter(parse(authority).map(|it| it.subject_name)), Vec::new());
        let leads_on = |reached: &[Vec<u8>], cross: &Certificate| {
            reached.contains(&cross.subject_name) && !reached.contains(&cross.issuer_name)
        };
        while let Some((text, cross)) = crosses.iter().find(|(_, cross)| leads_on(&reached, cross)) {
            reached.push(cross.issuer_name.clone());
            chain.push((*text).clone());
        }
        chain
    }
}

/// A new key, before the record has it.
#[derive(Clone)]
pub struct Successor {
    pub kind: Kind,
    /// What signs now.
    pub old: String,
    pub new: String,
    /// Empty unless every CA that a holder may trust now has signed the new one.
    pub cross: Vec<String>,
}

impl Rotation {
    /// The next version, unchanged so far.
    pub fn next(&self) -> Rotation {
        Rotation { serial: self.serial + 1, ..self.clone() }
    }

    pub fn pending(&self) -> impl Iterator<Item = (Kind, &Slot)> {
        self.slots.iter().filter(|(_, slot)| slot.phase != Phase::Done).map(|(kind, slot)| (*kind, slot))
    }

    /// Whether stolen keys are being replaced. Meanwhile, nobody may join.
    pub fn is_emergency(&self) -> bool {
        self.confirmed.is_some() || self.pending().any(|(_, slot)| slot.is_stolen)
    }

    /// The keys that authenticate nobody any more.
    pub fn retired(&self) -> BTreeSet<KeyId> {
        let of_slot = |slot: &Slot| {
            let trusted: BTreeSet<_> = slot.trusted().flat_map(key_ids).collect();
            let is_over = slot.phase == Phase::Done || slot.is_stolen;
            Vec::from_iter(slot.all().flat_map(key_ids).filter(|id| is_over && !trusted.contains(id)))
        };
        self.slots.values().flat_map(of_slot).collect()
    }

    /// Begins to replace a key. Unless it `is_stolen`, the last rotation of it must be done.
    pub fn begin(&mut self, Successor { kind, old, new, cross }: Successor, is_stolen: bool, members: &[Member]) {
        let before = self.slots.remove(&kind);
        let of_members = members.iter().filter_map(|member| member.report.as_ref()?.signers.get(&kind));
        let mut seen = BTreeSet::from([Vec::from_iter(key_ids(&old))]);
        let former = of_members.map(String::as_str).chain(before.iter().flat_map(Slot::all));
        let former =
            former.filter(|text| seen.insert(key_ids(text).collect())).take(MAX_FORMER).map(str::to_owned).collect();
        // Clients must not go on trusting a stolen CA. Members may, until they have learned better.
        let keeps_chain = !is_stolen || kind == Kind::PeerCa;
        // A member that is off may trust only a CA that was replaced before it had signed.
        let earlier = before.iter().flat_map(|slot| slot.cross.iter().cloned());
        let cross = cross.into_iter().chain(earlier).filter(|_| keeps_chain).collect();
        let slot =
            Slot { phase: Phase::Trust, since: self.serial, old, new, is_stolen, is_aborted: false, cross, former };
        self.slots.insert(kind, slot);
    }

    /// From now on, only these members get keys. The stolen peer CA counts only for the keys that they have reported.
    pub fn confirm(&mut self, members: &[Member]) {
        self.confirmed = Some(members.iter().map(|member| member.id).collect());
        self.exposed = members.iter().filter(|member| member.is_witness).map(|member| member.id).collect();
        self.pins.clear();
        members.iter().for_each(|member| self.pin(member));
    }

    fn pin(&mut self, member: &Member) {
        let keys = member.report.iter().flat_map(|report| report.peer_keys.iter().cloned());
        self.pins.entry(member.common_name()).or_default().extend(keys);
    }

    pub fn is_confirmed(&self, member: &Member) -> bool {
        self.confirmed.as_ref().is_none_or(|ids| ids.contains(&member.id))
    }

    /// A waiver of `user/alice` also covers `user/alice@192.0.2.1`.
    pub fn is_waived(&self, holder: &str) -> bool {
        self.waived.contains(holder) || holder.rsplit_once('@').is_some_and(|(name, _)| self.waived.contains(name))
    }

    /// The holders that keep a slot in its first phase. `is_published`: the new key has been trusted for as long as verifiers cache.
    pub fn awaited(&self, kind: Kind, slot: &Slot, members: &[Member], is_published: bool) -> Vec<String> {
        let has = |member: &Member| self.is_confirmed(member) && member.has(slot);
        let has_key = |member: &Member| has(member) && !member.is_witness;
        // A member that can't store keys must not prolong an outage.
        let has_failed = |member: &Member| member.report.as_ref().is_some_and(|report| report.is_stuck);
        let is_spread = match slot.is_stolen {
            true => is_quorum(members, |member| has(member) || !member.uses(kind) || has_failed(member)),
            // Every quorum has a replica with the key.
            false => !is_quorum(members, |member| !has_key(member)),
        };
        let is_held = members.iter().any(has_key);
        // Without a cross certificate, a member that has missed the new peer CA could never connect again.
        let needs_all = kind == Kind::PeerCa && slot.lacks_chain();
        let blocks = |member: &&Member| {
            let is_wanted = !is_spread || member.is_reachable && !slot.is_stolen;
            needs_all || !is_held || is_wanted && !self.is_waived(&member.holder())
        };
        let lacking = members.iter().filter(|member| member.uses(kind) && self.is_confirmed(member) && !has(member));
        let verifiers = kind == Kind::Tokens && !slot.is_stolen && !is_published && !self.is_waived(VERIFIERS);
        lacking.filter(blocks).map(Member::holder).chain(verifiers.then(|| VERIFIERS.to_owned())).collect()
    }

    /// The steps that need no operator. `None` if there is none.
    pub fn advanced(&self, members: &[Member], is_published: bool) -> Option<Rotation> {
        let mut next = self.next();
        for (kind, slot) in &mut next.slots {
            if slot.phase == Phase::Trust && self.awaited(*kind, slot, members, is_published).is_empty() {
                (slot.phase, slot.since) = (if slot.is_stolen { Phase::Done } else { Phase::Issue }, next.serial);
            }
        }
        if let Some(slot) = next.slots.get_mut(&Kind::PeerCa).filter(|slot| slot.phase == Phase::Done) {
            let behind: Vec<_> = members.iter().filter(|it| self.is_confirmed(it) && !it.has(slot)).collect();
            next.pins.retain(|name, _| behind.iter().any(|member| member.common_name() == *name));
            slot.cross.retain(|_| !behind.is_empty());
        }
        if next.pending().all(|(_, slot)| !slot.is_stolen) && members.iter().all(|member| self.is_confirmed(member)) {
            next.confirmed = None;
        }
        if next.pending().next().is_none() {
            next.waived.clear();
        }
        Some(next).filter(|next| *next != self.next())
    }

    /// Drops the old key of a slot in its second phase. The caller has checked its holders. No waiver drops the peer CA of a member
    /// that could not be pinned.
    pub fn drop_old(&mut self, kind: Kind, members: &[Member]) {
        let Some(slot) = self.slots.get_mut(&kind).filter(|slot| slot.phase == Phase::Issue) else { return };
        let behind: Vec<_> = members.iter().filter(|member| kind == Kind::PeerCa && !member.has(slot)).collect();
        if behind.iter().any(|member| member.is_unknown()) {
            return;
        }
        (slot.phase, slot.since) = (Phase::Done, self.serial);
        behind.into_iter().for_each(|member| self.pin(member));
    }

    /// Goes back to the old key. Once the new one has signed, that is a rotation in the other direction, for which `cross` is the
    /// old CA, signed by the new one.
    pub fn abort(&mut self, kind: Kind, cross: Option<String>) {
        let may_abort = |slot: &&mut Slot| slot.phase != Phase::Done && !slot.is_stolen && !slot.is_aborted;
        let Some(slot) = self.slots.get_mut(&kind).filter(may_abort) else { return };
        std::mem::swap(&mut slot.old, &mut slot.new);
        (slot.is_aborted, slot.since) = (true, self.serial);
        match slot.phase {
            Phase::Trust => slot.phase = Phase::Done,
            _ => slot.cross.extend(cross),
        }
        slot.cross = slot.chain_of(&slot.new);
    }
}
