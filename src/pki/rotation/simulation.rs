//! Seeded rotations with real files and certificates, while members crash, stay off and are stolen. The oracle is webpki: it decides
//! who can connect to whom, and a member learns nothing without a connection.

use std::cell::Cell;
use std::path::{Path, PathBuf};

use kontiki_raft_types::member::PeerTls;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use rustls::RootCertStore;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::UnixTime;

use super::keyring::{Keyring, PrivateKeys, signer};
use super::*;
use crate::authority::witness::{self, PublicKey};
use crate::authority::{self, ClusterPki, Error, KeyType, ReplicaPki, fail};

thread_local!(static CRASHES: Cell<bool> = const { Cell::new(false) });

/// Between the keyring and the files.
pub(super) fn may_crash(dir: &Path) -> Result<(), Error> {
    if CRASHES.take() { Err(fail(dir, "crashed")) } else { Ok(()) }
}

fn verifies(trusted: &str, chain: &str, name: &'static str) -> bool {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(pem::chain(trusted));
    let provider = rustls::crypto::aws_lc_rs::default_provider().into();
    let verifier = WebPkiServerVerifier::builder_with_provider(roots.into(), provider).build().unwrap();
    let chain = pem::chain(chain);
    verifier.verify_server_cert(&chain[0], &chain[1..], &name.try_into().unwrap(), &[], UnixTime::now()).is_ok()
}

fn accepts(own: &PeerTls, peer: &PeerTls) -> bool {
    let [trusted, chain] = [&own.ca, &peer.chain].map(|bytes| str::from_utf8(bytes).unwrap());
    let name = Certificate::parse(&pem::chain(chain)[0]).unwrap().subject.common_name;
    own.pins().any(|pin| pin == (&name, &first_id(chain).unwrap())) || verifies(trusted, chain, "member.kontiki")
}

struct Machine {
    member: Member,
    dir: PathBuf,
    /// `None` while it is off.
    tls: Option<PeerTls>,
    serving: String,
    unsaved: PrivateKeys,
}

impl Machine {
    fn load(&mut self) {
        if self.member.is_witness {
            return self.tls = Some(witness::open(&self.dir).unwrap());
        }
        Keyring::recover(&self.dir).unwrap();
        let cluster = ClusterPki::open(&self.dir).unwrap();
        let own = ReplicaPki::ensure(&self.dir, &cluster, &self.member.name, &["localhost".into()]).unwrap();
        assert_eq!(
            pem::chain(&authority::read(&self.dir.join("ca.crt")).unwrap()).len(),
            1,
            "a signer takes no bundle"
        );
        let ca = cluster.peer_authority.peer_trust().into();
        (self.tls, self.serving) =
            (Some(PeerTls { chain: own.peer.certificate.into(), key: Vec::new(), ca }), own.serving.certificate);
    }

    fn report(&mut self, serial: u64, next: Option<String>) {
        let own = first_id(str::from_utf8(&self.tls.as_ref().unwrap().chain).unwrap());
        let peer_keys = own.into_iter().chain(next.and_then(|key| first_id(&key))).collect();
        let serial = self.member.report.as_ref().map_or(0, |report| report.serial).max(serial);
        self.member.report = Some(Report { serial, peer_keys, ..Report::default() });
    }

    fn stop(&mut self) {
        (self.tls, self.unsaved) = Default::default();
    }
}

struct World {
    rng: StdRng,
    machines: Vec<Machine>,
    rotation: Rotation,
    /// What a client has trusted since the beginning, or since the last emergency.
    client: Option<String>,
    /// What a thief can show to peers, and the keys that it has.
    thieves: Vec<(PeerTls, BTreeSet<KeyId>)>,
}

impl World {
    fn new(seed: u64, root: &Path) -> World {
        let first = ClusterPki::create_with(&root.join("n0"), KeyType::Ecdsa).unwrap();
        let machine = |id: u64| {
            let (name, is_witness) = (format!("n{id}"), id == 2 && seed % 2 == 1);
            let dir = root.join(&name);
            if is_witness {
                let key = PublicKey::from_pem(&witness::public_key(&dir).unwrap()).unwrap();
                let (certificate, authority) = witness::certify(&first.dir, &name, &key).unwrap();
                witness::store(&dir, &certificate, &authority).unwrap();
            } else if id > 0 {
                authority::unpack(&dir, &authority::pack(&first.dir).unwrap()).unwrap();
            }
            let member = Member { id, name, is_voter: true, is_witness, ..Member::default() };
            let mut machine = Machine { member, dir, tls: None, serving: String::new(), unsaved: PrivateKeys::new() };
            machine.load();
            // It is switched off just after it has joined.
            if id == 2 && seed.is_multiple_of(3) {
                machine.stop()
            } else {
                machine.report(0, None)
            }
            machine
        };
        let (machines, client) = ((0..3).map(machine).collect(), Some(first.authority.certificate));
        World { rng: StdRng::seed_from_u64(seed), machines, rotation: Rotation::default(), client, thieves: Vec::new() }
    }

    fn meet(&self, one: usize, other: usize) -> bool {
        let both = self.machines[one].tls.as_ref().zip(self.machines[other].tls.as_ref());
        both.is_some_and(|(one, other)| accepts(one, other) && accepts(other, one))
    }

    /// With the members as it sees them. `None` unless it is a replica with a quorum.
    fn lead(&self, index: usize) -> Option<Vec<Member>> {
        let member =
            |(other, it): (usize, &Machine)| Member { is_reachable: self.meet(index, other), ..it.member.clone() };
        let members: Vec<_> = self.machines.iter().enumerate().map(member).collect();
        (!members[index].is_witness && members[index].is_reachable && is_quorum(&members, |it| it.is_reachable))
            .then_some(members)
    }

    /// One of the steps of `replica::keys`.
    fn follow(&mut self, index: usize) {
        let is_in_force =
            |it: &usize| Keyring::read(&self.machines[*it].dir).unwrap().rotation.serial == self.rotation.serial;
        let (is_witness, dir) = (self.machines[index].member.is_witness, self.machines[index].dir.clone());
        let mut leaders = (0..3).filter(|leader| self.lead(*leader).is_some() && self.meet(*leader, index));
        let Some(leader) = leaders.find(|leader| !is_witness || is_in_force(leader)) else { return };
        let (serial, leader) = (self.rotation.serial, self.machines[leader].dir.clone());
        let wanted = self.rotation.slots.get(&Kind::PeerCa).and_then(Slot::signer);
        let next = wanted.and_then(|wanted| authority::prepare_peer_key(&dir, wanted).unwrap());
        let reported = self.machines[index].member.report.clone().unwrap_or_default().peer_keys;
        if next.as_ref().is_some_and(|key| !reported.contains(&first_id(key).unwrap())) {
            return self.machines[index].report(0, next);
        }
        let lacking = if is_witness {
            let own = signer(&leader, Kind::PeerCa).unwrap();
            if next.is_some() && first_id(&own) != wanted.and_then(first_id) {
                return;
            }
            let certified =
                next.map(|key| witness::certify(&leader, "n2", &PublicKey::from_pem(&key).unwrap()).unwrap().0);
            witness::follow(&dir, certified.as_deref(), &Keyring::read(&leader).unwrap().peer_trust(&own)).unwrap();
            Vec::new()
        } else {
            match Keyring::follow(&dir, &self.rotation, &self.machines[index].unsaved, None) {
                Ok(lacking) => lacking,
                Err(_) => return self.machines[index].stop(),
            }
        };
        self.machines[index].load();
        if lacking.is_empty() && self.rng.random_bool(0.8) {
            self.machines[index].report(serial, None);
        }
        for other in Vec::from_iter((0..3).filter(|other| self.meet(index, *other))) {
            let (dir, trusted) =
                (self.machines[other].dir.clone(), self.rotation.slots.values().flat_map(Slot::trusted));
            let keyring = Keyring::read(&dir).unwrap();
            let found = trusted.filter_map(|public| keyring.private_key(&dir, public, &PrivateKeys::new()));
            let found = found.map(|key| (first_id(&key).unwrap(), key)).filter(|(id, _)| lacking.contains(id));
            self.machines[index].unsaved.extend(found);
        }
    }

    fn begin(&mut self, index: usize, kinds: &[Kind], is_stolen: bool, members: &[Member]) -> Option<Rotation> {
        let (mut next, Machine { dir, unsaved, .. }) = (self.rotation.next(), &mut self.machines[index]);
        let keyring = Keyring::read(dir).unwrap();
        for kind in kinds {
            if !is_stolen {
                next.abort(*kind, None);
            }
            let private = |public: &str| keyring.private_key(dir, public, unsaved);
            let (successor, key) =
                generate::successor(&next, (*kind, &signer(dir, *kind)?), is_stolen, private).ok()?;
            unsaved.insert(first_id(&key)?, key);
            next.begin(successor, is_stolen, members);
        }
        Some(next)
    }

    /// What the leader does by itself.
    fn advance(&mut self, index: usize) {
        let Some(members) = self.lead(index) else { return };
        let is_held = |slot: &Slot| {
            let has_key = |it: &Machine| it.member.has(slot) || it.unsaved.contains_key(&first_id(&slot.new).unwrap());
            self.machines.iter().zip(&members).any(|(it, seen)| seen.is_reachable && !seen.is_witness && has_key(it))
        };
        let lost = self.rotation.pending().find(|(_, slot)| slot.phase == Phase::Trust && !is_held(slot));
        let next = match lost.map(|(kind, slot)| (kind, slot.is_stolen)).filter(|_| self.is_sound(index)) {
            Some((kind, is_stolen)) => self.begin(index, &[kind], is_stolen, &members),
            None => self.rotation.advanced(&members, true),
        };
        self.rotation = next.unwrap_or_else(|| self.rotation.clone());
    }

    /// Whether its files have the keys that sign.
    fn is_sound(&self, index: usize) -> bool {
        let own = |kind| signer(&self.machines[index].dir, kind).and_then(|own| first_id(&own));
        self.rotation.slots.iter().all(|(kind, slot)| slot.signer().is_none_or(|wanted| first_id(wanted) == own(*kind)))
    }

    fn operate(&mut self, index: usize) -> Option<()> {
        let members = self.lead(index).filter(|_| self.is_sound(index))?;
        let (mut next, dir) = (self.rotation.next(), self.machines[index].dir.clone());
        match self.rng.random_range(0..8) {
            0..3 if self.rotation.pending().next().is_none() => {
                next = self.begin(index, &Kind::ALL, false, &members)?
            }
            0..5 => {
                next.waived.extend(members.iter().filter(|it| !it.is_reachable).map(Member::holder));
                for (kind, slot) in self.rotation.pending() {
                    if members.iter().all(|it| !it.uses(kind) || it.has(slot) || !it.is_reachable) {
                        next.drop_old(kind, &members);
                    }
                }
            }
            5 | 6 => {
                let keyring = Keyring::read(&dir).unwrap();
                for (kind, slot) in self.rotation.pending() {
                    let keys =
                        [&slot.old, &slot.new].map(|public| keyring.private_key(&dir, public, &PrivateKeys::new()));
                    if let [Some(old), Some(new)] = keys {
                        next.abort(kind, generate::cross(&slot.old, &old, &slot.new, &new).ok());
                    }
                }
            }
            _ if members.iter().any(Member::is_unknown) => return None,
            _ => {
                self.steal(&dir);
                next = self.begin(index, &Kind::ALL, true, &members)?;
                next.confirm(&members);
                self.client = None;
            }
        }
        self.rotation = next;
        Some(())
    }

    fn steal(&mut self, dir: &Path) {
        let copy = dir.with_file_name(format!("thief{}", self.thieves.len()));
        authority::unpack(&copy, &authority::pack(dir).unwrap()).unwrap();
        let own = ReplicaPki::ensure(&copy, &ClusterPki::open(&copy).unwrap(), "n1", &[]).unwrap();
        let known = self.rotation.slots.values().flat_map(Slot::all).filter_map(first_id);
        let known = known.chain(Kind::ALL.into_iter().filter_map(|kind| first_id(&signer(dir, kind)?))).collect();
        self.thieves.push((PeerTls { chain: own.peer.certificate.into(), key: Vec::new(), ca: Vec::new() }, known));
    }

    /// The record's peer CA, and what each member that runs trusts and shows, by the first digits of the keys.
    fn describe(&self) -> String {
        let ids = |text: &[u8]| Vec::from_iter(key_ids(str::from_utf8(text).unwrap()).map(|id| format!("{id:.3}")));
        let of_member = |tls: &PeerTls| {
            let pins = Vec::from_iter(tls.pins().map(|(_, key)| format!("{key:.3}")));
            format!("trusts {:?} pins {pins:?} shows {:?}", ids(&tls.ca), ids(&tls.chain))
        };
        let of_slot =
            |it: &Slot| (it.phase, it.is_stolen, [&it.old, &it.new, &it.cross.concat()].map(|it| ids(it.as_bytes())));
        let members = Vec::from_iter(self.machines.iter().map(|it| it.tls.as_ref().map_or("off".into(), of_member)));
        format!("{} {:?} {members:?}", self.rotation.serial, self.rotation.slots.get(&Kind::PeerCa).map(of_slot))
            .replace(['"', '\\'], "")
    }

    fn check(&mut self) {
        println!("{}", self.describe());
        let running = Vec::from_iter((0..3).filter(|index| self.machines[*index].tls.is_some()));
        for index in running.iter().copied() {
            let Machine { member, dir, tls, serving, .. } = &self.machines[index];
            for other in &running {
                assert!(self.meet(index, *other), "n{index} and n{other} lock each other out");
            }
            if member.is_witness {
                assert_eq!(witness::shared_key(dir), None);
                continue;
            }
            let keyring = Keyring::read(dir).unwrap();
            for (thief, known) in &self.thieves {
                let later = keyring.rotation.slots.values().any(|slot| !known.contains(&first_id(&slot.new).unwrap()));
                assert!(!(later && accepts(tls.as_ref().unwrap(), thief)), "n{index} would give a new key to a thief");
            }
            if self.is_sound(index) && keyring.rotation.serial == self.rotation.serial && !self.rotation.is_emergency()
            {
                let client = self.client.get_or_insert_with(|| signer(dir, Kind::Ca).unwrap());
                assert!(
                    verifies(client, serving, "localhost"),
                    "a client that has read its CA once is locked out by n{index}"
                );
            }
        }
        let retired = self.rotation.retired();
        assert!(self.thieves.iter().all(|(_, known)| known.iter().all(|id| {
            self.rotation.slots.values().flat_map(Slot::trusted).all(|it| first_id(it).as_ref() != Some(id))
        })));
        assert!(
            self.rotation.slots.values().flat_map(Slot::trusted).filter_map(first_id).all(|id| !retired.contains(&id))
        );
    }
}

fn run(seed: u64) {
    let root = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
    let mut world = World::new(seed, root.path());
    for _ in 0..80 {
        let index = world.rng.random_range(0..3);
        match world.rng.random_range(0..20) {
            0 => world.machines[index].stop(),
            1 | 2 => world.machines[index].load(),
            3..6 => drop(world.operate(index)),
            6..10 => world.advance(index),
            _ => {
                CRASHES.set(world.rng.random_bool(0.05));
                world.follow(index);
            }
        }
        world.check();
    }
    CRASHES.set(false);
    world.machines.iter_mut().for_each(Machine::load);
    let is_over = |world: &World| {
        let has_all = |it: &Machine| it.member.report.as_ref().is_some_and(|it| it.serial == world.rotation.serial);
        let is_waiting =
            world.rotation.is_emergency() || world.rotation.pending().any(|(_, slot)| slot.phase == Phase::Trust);
        !is_waiting && world.machines.iter().all(has_all)
    };
    for round in 0.. {
        assert!(round < 100, "the members don't come to an end: {:#?}", world.rotation);
        (0..3).for_each(|index| world.follow(index));
        world.check();
        if is_over(&world) {
            break;
        }
        world.advance(round % 2);
    }
}

/// No seed is likely to have three emergencies before the first has ended. With `loses_key`, the second can't be cross-signed.
#[test]
fn member_that_trusts_only_a_ca_that_never_signed_comes_along() {
    for loses_key in [false, true] {
        let root = tempfile::tempdir().unwrap();
        let mut world = World::new(2, root.path());
        for round in 0..3 {
            if round == 1 && loses_key {
                world.machines[0].unsaved.clear();
            }
            let members = world.lead(0).unwrap();
            world.rotation = world.begin(0, &Kind::ALL, true, &members).unwrap();
            world.rotation.confirm(&members);
            if round == 0 {
                world.follow(2);
                world.machines[2].stop();
            }
        }
        world.client = None;
        for _ in 0..10 {
            (0..2).for_each(|index| world.follow(index));
            world.advance(0);
        }
        world.machines[2].load();
        world.check();
    }
}

#[test]
fn witness_that_has_never_reported_outlasts_a_rotation() {
    let root = tempfile::tempdir().unwrap();
    let mut world = World::new(3, root.path());
    let members = world.lead(0).unwrap();
    world.rotation = world.begin(0, &Kind::ALL, false, &members).unwrap();
    for _ in 0..12 {
        (0..2).for_each(|index| world.follow(index));
        world.advance(0);
    }
    assert_eq!(world.rotation.slots[&Kind::PeerCa].phase, Phase::Issue);
    let members = world.lead(0).unwrap();
    world.rotation = world.rotation.next();
    world.rotation.drop_old(Kind::PeerCa, &members);
    (0..2).for_each(|index| world.follow(index));
    world.machines[2].load();
    world.check();
}

/// `KEY_SEEDS=a..b` chooses others.
#[test]
fn no_rotation_locks_out_a_member_or_keeps_a_thief() {
    let seeds = std::env::var("KEY_SEEDS").unwrap_or_else(|_| "0..12".into());
    let [first, end] = <[&str; 2]>::from(seeds.split_once("..").unwrap()).map(|seed| seed.parse::<u64>().unwrap());
    let failed = Vec::from_iter((first..end).filter(|seed| std::panic::catch_unwind(|| run(*seed)).is_err()));
    assert_eq!(failed, [0; 0]);
}
