//! Seeded rotations in which programs share names and addresses, move, go back and fall silent, while replicas lag, lose their quorum
//! and crash. The oracle knows only with which certificate each program has last got an answer.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use kontiki_pki::inventory::{Kind, first_id};
use kontiki_pki::rotation::{Phase, Rotation, Successor};
use kontiki_storage::{Command, LogPosition, Options, Proposal, Store, Transaction, View, Write};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use rcgen::KeyPair;

use super::records::{self, ROTATION, Unmoved};
use super::{Holding, Recorder, Site, Use};
use crate::revocations::Subject;

const NOW: i64 = 1000;

struct Cluster {
    store: Store,
    index: AtomicU64,
    dir: tempfile::TempDir,
}

impl Cluster {
    fn new() -> Arc<Cluster> {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(&dir.path().join("state"), Options::default()).unwrap();
        Arc::new(Cluster { store, index: AtomicU64::new(1), dir })
    }

    fn apply(&self, transaction: Transaction) {
        let position = LogPosition { index: self.index.fetch_add(1, Relaxed), ..LogPosition::default() };
        let proposal = Proposal { client: 0, sequence: 0, acknowledged: 0, command: Command::Transact(transaction) };
        self.store.apply(position, [&proposal]).unwrap();
    }

    fn put(&self, key: &str, value: Vec<u8>) {
        let put = Write::Put { key: key.into(), value: value.into(), revision_at: None, expires_at: None };
        self.apply(Transaction { conditions: Vec::new(), writes: vec![put] });
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Link {
    Sound,
    Cut,
    /// The replica still believes in its quorum.
    LosesRequests,
    LosesAnswers,
}

struct Replica {
    cluster: Arc<Cluster>,
    name: String,
    recorder: Recorder,
    view: View,
    link: Link,
}

impl Site for Replica {
    fn view(&self) -> View {
        self.view.clone()
    }

    fn has_quorum(&self) -> bool {
        self.link != Link::Cut
    }

    fn now(&self) -> i64 {
        NOW
    }

    async fn commit(&self, decide: impl Fn(&View) -> Transaction + Send) -> bool {
        if matches!(self.link, Link::Sound | Link::LosesAnswers) {
            self.cluster.apply(decide(&self.cluster.store.view()));
        }
        self.link == Link::Sound
    }
}

impl Replica {
    async fn start(cluster: &Arc<Cluster>, name: &str) -> Replica {
        let (dir, recorder) = (cluster.dir.path().join(name), Recorder::default());
        std::fs::create_dir_all(&dir).unwrap();
        recorder.open(&dir, NOW).await;
        Replica { cluster: cluster.clone(), name: name.into(), recorder, view: cluster.store.view(), link: Link::Sound }
    }

    async fn answer(&self, used: &Use) {
        if !Recorder::is_settled(self, used) {
            self.recorder.record(self, used).await;
        }
    }
}

fn certificate(user: &str, issuer: &str, key: String) -> Use {
    let (issuer, holder) = (first_id(issuer).unwrap(), format!("user/{user}@192.0.2.1"));
    Use::new(holder, Holding { user: user.into(), issuer, key: Some(key), expires: NOW + 1, ..Holding::default() })
}

struct Program {
    user: &'static str,
    /// Of the first CA, and of the second.
    certificates: [Option<Use>; 2],
    uses: usize,
    answered: Option<usize>,
    /// Its certificate of the first CA.
    is_revoked: bool,
}

struct World {
    cluster: Arc<Cluster>,
    replicas: Vec<Replica>,
    programs: Vec<Program>,
    authorities: [String; 2],
    rotation: Rotation,
}

impl World {
    async fn new(users: &[&'static str]) -> World {
        let (cluster, authorities) = (Cluster::new(), [(); 2].map(|()| KeyPair::generate().unwrap().public_key_pem()));
        let replicas = vec![Replica::start(&cluster, "n1").await, Replica::start(&cluster, "n2").await];
        let programs = users.iter().map(|user| Program {
            user,
            certificates: [None, None],
            uses: 0,
            answered: None,
            is_revoked: false,
        });
        World { cluster, replicas, programs: programs.collect(), authorities, rotation: Rotation::default() }
    }

    /// The CA that signs.
    fn target(&self) -> usize {
        usize::from(self.rotation.slots.get(&Kind::Ca).is_some_and(|slot| !slot.is_aborted))
    }

    /// Starts the rotation, or aborts it.
    fn turn(&mut self) {
        let [old, new] = self.authorities.clone();
        self.rotation = self.rotation.next();
        if self.rotation.slots.is_empty() {
            self.rotation.begin(Successor { kind: Kind::Ca, old, new, cross: Vec::new() }, false, &[]);
            self.rotation.slots.values_mut().for_each(|slot| slot.phase = Phase::Issue);
        } else {
            self.rotation.abort(Kind::Ca, None);
        }
        self.cluster.put(ROTATION, serde_json::to_vec(&self.rotation).unwrap());
        // The new key signs only after the members that answer have followed.
        self.replicas.iter_mut().filter(|it| it.has_quorum()).for_each(|it| it.view = self.cluster.store.view());
    }

    async fn connect(&mut self, index: usize, replica: usize) {
        let program = &mut self.programs[index];
        if program.is_revoked && program.uses == 0 {
            return;
        }
        let issue = || certificate(program.user, &self.authorities[program.uses], format!("{index}-{}", program.uses));
        self.replicas[replica].answer(program.certificates[program.uses].get_or_insert_with(issue)).await;
        program.answered = Some(program.uses);
    }

    /// What `finish` waits for. `None` if a replica can't tell.
    async fn remaining(&self) -> Option<Vec<(String, Unmoved)>> {
        for replica in &self.replicas {
            replica.recorder.flush(replica).await.then_some(())?;
        }
        let (view, slot) = (self.cluster.store.view(), self.rotation.slots.get(&Kind::Ca)?);
        Some(records::unmoved(&view, slot, NOW).map(|(holder, why)| (holder.to_owned(), why)).collect())
    }

    /// Returns whether it has got as far as to look.
    async fn check(&self, seed: u64) -> bool {
        let Some(remaining) = self.remaining().await else { return false };
        for program in self.programs.iter().filter(|it| !it.is_revoked && it.answered == Some(1 - self.target())) {
            let holder = &program.certificates[1 - self.target()].as_ref().unwrap().holder;
            assert!(remaining.iter().any(|(name, _)| name == holder), "seed {seed}: {holder} would be cut off");
        }
        true
    }
}

/// Returns how often it has checked the invariant.
async fn run(seed: u64) -> usize {
    let mut world = World::new(&["alice", "alice", "alice", "bob", "system:kube-scheduler"]).await;
    let (mut rng, mut checks) = (StdRng::seed_from_u64(seed), 0);
    for step in 0..150 {
        let (index, replica) = (rng.random_range(0..world.programs.len()), rng.random_range(0..2));
        let (target, has_begun) = (world.target(), !world.rotation.slots.is_empty());
        let program = &mut world.programs[index];
        match rng.random_range(0..12) {
            _ if step == 20 || step == 90 && seed % 2 == 1 => world.turn(),
            0..=3 => world.connect(index, replica).await,
            // One that nobody knows would be a newcomer, which no server can tell from a successor.
            4 | 5 if program.answered.is_some() => program.uses = target,
            6 if has_begun && program.certificates[1 - target].is_some() && rng.random_bool(0.4) => {
                program.uses = 1 - target
            }
            7 => {
                let links = [Link::Sound, Link::Sound, Link::Sound, Link::Cut, Link::LosesRequests, Link::LosesAnswers];
                let replica = &mut world.replicas[replica];
                if !replica.has_quorum() {
                    replica.view = world.cluster.store.view();
                }
                replica.link = links[rng.random_range(0..links.len())];
            }
            8 => world.replicas[replica] = Replica::start(&world.cluster, &world.replicas[replica].name).await,
            // Once the store knows of it.
            10 if has_begun && seed.is_multiple_of(4) && program.answered.is_some() && rng.random_bool(0.3) => {
                if world.remaining().await.is_some() {
                    world.programs[index].is_revoked = true;
                    world.cluster.put(&Subject::Key(format!("{index}-0")).key(), b"{}".into());
                }
            }
            9 => drop(world.replicas[replica].recorder.flush(&world.replicas[replica]).await),
            _ => checks += usize::from(world.check(seed).await),
        }
    }
    // Whoever follows the instructions needs no waiver.
    for replica in &mut world.replicas {
        (replica.link, replica.view) = (Link::Sound, world.cluster.store.view());
    }
    world.remaining().await.unwrap();
    for index in 0..world.programs.len() {
        world.programs[index].uses = world.target();
        world.connect(index, index % 2).await;
    }
    assert_eq!(world.remaining().await.unwrap(), [], "seed {seed}");
    checks
}

/// `KEY_SEEDS=a..b` chooses others.
#[tokio::test(start_paused = true)]
async fn no_program_that_was_answered_is_cut_off() {
    let seeds = std::env::var("KEY_SEEDS").unwrap_or_else(|_| "0..60".into());
    let [first, end] = <[&str; 2]>::from(seeds.split_once("..").unwrap()).map(|seed| seed.parse::<u64>().unwrap());
    let mut checks = 0;
    for seed in first..end {
        checks += run(seed).await;
    }
    assert!(checks > 0);
}

#[tokio::test(start_paused = true)]
async fn expired_certificate_stands_for_a_program_until_it_is_renewed_or_forgotten() {
    let mut world = World::new(&[]).await;
    let connect = |world: &World, authority: usize, key: &str, day: i64, last_day: i64| {
        let mut used = certificate("ci", &world.authorities[authority], key.into());
        used.holding.expires = last_day * 86_400;
        world.cluster.apply(records::plan(&world.cluster.store.view(), &[used], day * 86_400));
    };
    let programs = |world: &World, day: i64| {
        let view = world.cluster.store.view();
        records::unmoved(&view, &world.rotation.slots[&Kind::Ca], day * 86_400).next().map(|(_, it)| it.programs)
    };
    connect(&world, 0, "silent", 0, 365);
    (0..50).for_each(|day| connect(&world, 0, &format!("daily{day}"), 2 * day, 2 * day + 1));
    world.turn();
    assert_eq!([100, 129, 130, 366].map(|day| programs(&world, day)), [Some(2), Some(2), Some(1), None]);
    connect(&world, 1, "successor", 100, 365);
    assert_eq!([100, 200].map(|day| programs(&world, day)), [Some(2); 2]);
}

#[tokio::test(start_paused = true)]
async fn holders_beyond_a_limit_or_in_a_damaged_file_are_waited_for() {
    let names = async |world: &World| Vec::from_iter(world.remaining().await.unwrap().into_iter().map(|it| it.0));
    let mut world = World::new(&["alice"; 33]).await;
    world.turn();
    for index in 0..33 {
        assert!(!names(&world).await.contains(&"unrecorded".into()));
        world.connect(index, 0).await;
    }
    assert_eq!(names(&world).await, ["unrecorded", "user/alice@192.0.2.1"]);

    let mut world = World::new(&["alice", "bob"]).await;
    world.turn();
    world.replicas[0].link = Link::Cut;
    world.connect(0, 0).await;
    world.connect(1, 0).await;
    let file = world.cluster.dir.path().join("n1/holders.jsonl");
    let text = std::fs::read(&file).unwrap();
    std::fs::write(&file, &text[..text.len() - 1]).unwrap();
    world.replicas[0] = Replica::start(&world.cluster, "n1").await;
    assert_eq!(names(&world).await, ["unrecorded", "user/alice@192.0.2.1"]);
    assert!(!file.exists());

    let mut world = World::new(&[]).await;
    world.turn();
    for name in 0..=records::MAX_RECORDS {
        world.replicas[0].recorder.defer(certificate(&name.to_string(), &world.authorities[0], name.to_string()));
    }
    let all = names(&world).await;
    assert!(all.contains(&"unrecorded".into()) && all.len() == records::MAX_RECORDS);
}

#[tokio::test]
async fn format_of_the_file_stays() {
    let cluster = Cluster::new();
    let line = r#"{"holder":"node/w1","holding":{"user":"system:node:w1","issuer":"a","key":"b","expires":2000}}"#;
    std::fs::write(cluster.dir.path().join("holders.jsonl"), format!("\n{line}")).unwrap();
    let replica = Replica::start(&cluster, "").await;
    assert!(replica.recorder.flush(&replica).await);
    let stored = r#"{"user":"system:node:w1","issuer":"a","key":"b","expires":2000,"since":0,"isLate":true}"#;
    assert_eq!(cluster.store.view().get("_holders/node/w1").unwrap().value.trim_ascii(), stored.as_bytes());
}
