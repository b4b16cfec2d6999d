//! Tests of the archive with a real store.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kontiki_storage::{
    Command, DATA_KEY_BYTES, DataKey, Keyring, LogPosition, Origin, Proposal, Store, Write, read_archive,
};
use proptest::prelude::*;
use tempfile::TempDir;

use super::*;

const SECOND: u64 = 1_000_000;
const DAY: u64 = 86_400 * SECOND;

type Objects = BTreeMap<String, Vec<u8>>;

/// A replica without Raft: a log, a store and an archive.
struct Rig {
    dir: TempDir,
    options: Options,
    running: Option<(Store, History)>,
    log: Vec<Proposal>,
    now: u64,
    /// The IDs of the data keys. The last one encrypts.
    keys: Vec<u64>,
}

impl Rig {
    fn new(max_bytes: u64) -> Rig {
        let dir = tempfile::tempdir().unwrap();
        let options = Options {
            directory: dir.path().join(DIRECTORY),
            retention: Duration::from_micros(DAY),
            max_bytes,
            included: Included::default(),
            queue_bytes: 64 << 20,
            max_answer_bytes: 64 << 20,
            encryption: Encryption::default(),
        };
        let mut rig = Rig { dir, options, running: None, log: Vec::new(), now: 20_000 * DAY, keys: Vec::new() };
        rig.start(1);
        rig
    }

    fn store(&self) -> &Store {
        &self.running.as_ref().unwrap().0
    }

    fn history(&self) -> &History {
        &self.running.as_ref().unwrap().1
    }

    fn keyring(&self) -> Keyring {
        let key = |id: &u64| (*id, Arc::new(DataKey::new(*id, &[*id as u8; DATA_KEY_BYTES], Vec::new()).unwrap()));
        let keys = self.keys.iter().map(key).collect();
        let current = self.keys.last().copied().into_iter().collect();
        Keyring { keys, current, ..Keyring::default() }
    }

    /// Ends the process without a warning, starts it again, replays the log, and deletes unused data keys.
    fn start(&mut self, cluster: u64) {
        self.running = None;
        self.options.encryption = Encryption::new(self.keyring());
        let history = History::open(self.options.clone(), self.now).unwrap();
        let store = Store::open(&self.dir.path().join("state"), kontiki_storage::Options::default()).unwrap();
        store.attach(history.tap().clone());
        history.belongs_to(cluster);
        self.running = Some((store, history));
        (self.store().applied().map_or(0, |last| last.index as usize + 1)..self.log.len())
            .for_each(|at| self.apply(at));
        self.keys = self.keys.iter().copied().filter(|key| self.options.encryption.used().contains(key)).collect();
    }

    fn apply(&self, index: usize) {
        self.store().apply(LogPosition { index: index as u64, term: 1, node: 1 }, [&self.log[index]]).unwrap();
    }

    fn propose(&mut self, command: Command) {
        self.log.push(Proposal { client: 0, sequence: 0, acknowledged: 0, command });
        self.apply(self.log.len() - 1);
    }

    fn transact(&mut self, transaction: Transaction) {
        self.now += SECOND;
        let origin = Origin { time: self.now, user: "alice".into(), verb: "update".into() };
        self.propose(Command::Transact(transaction).with_origin(origin));
    }

    /// An empty value deletes.
    fn write(&mut self, writes: &[(&str, &str)]) {
        let write = |&(key, value): &(&str, &str)| match value {
            "" => Write::Delete { key: key.into() },
            _ => Write::Put { key: key.into(), value: value.to_owned().into(), revision_at: Some(0), expires_at: None },
        };
        self.transact(Transaction { conditions: Vec::new(), writes: writes.iter().map(write).collect() });
    }

    /// Misses a write to `key`, and catches up by a snapshot whose history is compacted before the revision `before`.
    fn miss(&mut self, key: &str, before: u64) {
        let dir = tempfile::tempdir().unwrap();
        let leader = Store::open(dir.path(), kontiki_storage::Options::default()).unwrap();
        let write = Write::Put { key: key.into(), value: "missed".into(), revision_at: None, expires_at: None };
        for command in [
            Command::Transact(Transaction { conditions: Vec::new(), writes: vec![write] }),
            Command::Compact { before },
        ] {
            self.log.push(Proposal { client: 0, sequence: 0, acknowledged: 0, command });
        }
        leader.apply(LogPosition { index: self.log.len() as u64 - 1, term: 1, node: 1 }, &self.log).unwrap();
        let mut export = leader.export();
        let mut staged = self.store().stage();
        while let Some(chunk) = export.next_chunk().unwrap() {
            staged.add(&chunk).unwrap();
        }
        self.store().install(staged.finish().unwrap()).unwrap();
    }

    fn maintain(&self) {
        self.history().maintain(self.now, true);
    }

    fn reader(&self) -> Result<Reader, Error> {
        self.history().read(self.store().view(), self.now)
    }

    fn current(&self) -> Objects {
        let view = self.store().view();
        view.prefix("secrets/").map(|record| (record.key.to_string(), record.value.to_vec())).collect()
    }

    fn at(&self, selector: &Selector, time: u64) -> Result<Objects, Error> {
        let reader = self.reader()?;
        let mut objects = Objects::new();
        let mut scan = reader.scan(Some(selector.clone()), reader.at_time(time)?);
        while !scan.is_done() {
            for (key, version) in reader.next_batch(&mut scan)? {
                objects.insert(key.to_string(), version.record(key).map_or(b"purged".to_vec(), |it| it.value.to_vec()));
            }
        }
        Ok(objects)
    }

    /// The newest changes without purges, and whether there are more.
    fn changes(&self, selector: Selector, since: u64, limit: usize) -> Result<(Vec<Entry>, bool), Error> {
        let (entries, next) = self.reader()?.page(&Listing { since, ..Listing::of(selector, limit) })?;
        Ok((entries.into_iter().filter(|entry| !entry.is_purge).collect(), next.is_some()))
    }

    fn files(&self) -> Vec<PathBuf> {
        let mut files: Vec<_> =
            fs::read_dir(&self.options.directory).unwrap().map(|file| file.unwrap().path()).collect();
        files.sort();
        files
    }

    fn has_on_disk(&self, text: &str) -> bool {
        self.files().iter().any(|file| fs::read(file).unwrap().windows(text.len()).any(|part| part == text.as_bytes()))
    }

    /// Writes a version in each of `count` blocks, and returns their times.
    fn fill(&mut self, count: usize) -> Vec<u64> {
        let write = |n| {
            self.write(&[("secrets/a/x", &noise(n, 100))]);
            self.maintain();
            self.now
        };
        (0..count).map(write).collect()
    }
}

/// Text that a compression leaves as it is.
fn noise(seed: usize, words: usize) -> String {
    (0..words).map(|word| format!("{:08x}", crc32c::crc32c(format!("{seed} {word}").as_bytes()))).collect()
}

fn select(namespace: &str, name: &str) -> Selector {
    Selector { resource: "secrets".into(), namespace: namespace.into(), name: name.into() }
}

#[derive(Debug, Clone)]
enum Step {
    /// Keys and values by number. The value 0 deletes.
    Write(Vec<(usize, usize)>),
    Renew,
    Maintain,
    Compact,
    Restart,
    Crash,
    /// A crash that also loses this many bytes of the newest file.
    PowerCut(u64),
    Rotate,
    /// The replica misses a write, and gets a snapshot.
    Snapshot,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        20 => prop::collection::vec((0..6usize, 0..4usize), 1..3).prop_map(Step::Write),
        3 => Just(Step::Renew),
        10 => Just(Step::Maintain),
        2 => Just(Step::Compact),
        2 => Just(Step::Restart),
        2 => Just(Step::Crash),
        2 => (1..400u64).prop_map(Step::PowerCut),
        2 => Just(Step::Rotate),
        1 => Just(Step::Snapshot),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..Default::default() })]

    #[test]
    fn earlier_states_equal_the_model(steps in prop::collection::vec(step(), 1..60)) {
        let mut rig = Rig::new(1 << 20);
        rig.write(&[("secrets/a/0", "first")]);
        // All states, and the first one that must still be known.
        let mut states = vec![(rig.now, rig.current())];
        let mut known = 0;
        // Whether the archive has been fsynced, after which a power cut no longer truncates it.
        let mut is_synced = false;
        for step in steps {
            match step {
                Step::Write(writes) => {
                    let text = |(key, value): (usize, usize)| (format!("secrets/{}/{key}", ["a", "ab"][key % 2]), noise(key, 50 * value));
                    let writes: Vec<_> = writes.into_iter().map(text).collect();
                    rig.write(&writes.iter().map(|(key, value)| (&**key, &**value)).collect::<Vec<_>>());
                }
                Step::Renew => rig.write(&[("leases.coordination.k8s.io/a/l", "held")]),
                Step::Maintain => rig.maintain(),
                Step::Compact => rig.propose(Command::Compact { before: u64::MAX }),
                Step::Restart => {
                    rig.store().flush().unwrap();
                    rig.history().close(rig.now);
                    rig.start(1);
                    is_synced = true;
                }
                Step::Crash => rig.start(1),
                Step::PowerCut(bytes) => {
                    if let Some(newest) = rig.files().pop().filter(|_| !is_synced) {
                        let file = fs::File::options().write(true).open(newest).unwrap();
                        file.set_len(file.metadata().unwrap().len().saturating_sub(bytes)).unwrap();
                    }
                    rig.start(1);
                }
                Step::Rotate => {
                    rig.keys.push(rig.keys.last().unwrap_or(&0) + 1);
                    rig.options.encryption.replace(rig.keyring());
                }
                Step::Snapshot => {
                    rig.miss("secrets/a/0", u64::MAX);
                    prop_assert!(rig.reader().is_err(), "the archive lacks a change");
                    rig.write(&[("leases.coordination.k8s.io/a/l", "held")]);
                    rig.maintain();
                    rig.history().close(rig.now);
                    known = states.len();
                    is_synced = true;
                }
            }
            states.push((rig.now, rig.current()));
        }
        for (at, (time, expected)) in states.iter().enumerate() {
            if at < known {
                prop_assert!(matches!(rig.at(&Selector::default(), *time), Err(Error::BeginsAt(_))));
                continue;
            }
            for (selector, prefix) in [(Selector::default(), ""), (select("a", ""), "secrets/a/"), (select("ab", "1"), "secrets/ab/1")] {
                let mut expected = expected.clone();
                expected.retain(|key, _| key.starts_with(prefix));
                prop_assert_eq!(rig.at(&selector, *time).unwrap(), expected, "{:?} in state {}", selector, at);
            }
        }
        let (time, expected) = &states[known];
        let reader = rig.reader().unwrap();
        #[allow(deprecated, reason = "the test of this released function")]
        let reverted = reader.reverted(None, *time).unwrap().into_iter().map(|(key, version)| (key.clone(), version.record(key)));
        let mut archive = rig.store().archive_of(&reader.view, reverted, 1, 0, "");
        let file: Vec<u8> = std::iter::from_fn(|| archive.next_piece().unwrap()).flatten().collect();
        let mut restored = Objects::new();
        read_archive(&file[..], &Encryption::default(), |record| drop(restored.insert(record.key.to_string(), record.value.to_vec()))).unwrap();
        restored.retain(|key, _| key.starts_with("secrets/"));
        prop_assert_eq!(&restored, expected);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..Default::default() })]

    #[test]
    fn pieces_lead_to_the_state_and_show_any_damage(
        rounds in prop::collection::vec(prop::collection::vec((0..6usize, 0..4usize), 0..6), 1..5),
        is_encrypted: bool,
        (at, bits) in (any::<prop::sample::Index>(), 1..=u8::MAX),
    ) {
        let mut rig = Rig::new(1 << 20);
        rig.keys.extend(is_encrypted.then_some(1));
        rig.options.encryption.replace(rig.keyring());
        rig.write(&[("secrets/a/0", "first")]);
        let mut state = rig.current();
        let mut after = rig.store().view().revision();
        for writes in rounds {
            writes.into_iter().for_each(|(key, value)| rig.write(&[(&format!("secrets/a/{key}"), &noise(key, 50 * value))]));
            let piece = rig.reader().unwrap().piece(1, after, after).unwrap().unwrap();
            let encryption = &rig.options.encryption;
            let mut bytes = piece.encode(encryption).unwrap();
            prop_assert_eq!(&Piece::read(&bytes[..], encryption).unwrap(), &piece);
            prop_assert_eq!(Piece::read(&bytes[..], &Encryption::default()).is_err(), is_encrypted);
            let at = at.index(bytes.len());
            prop_assert!(Piece::read(&bytes[..at], encryption).is_err());
            bytes[at] ^= bits;
            prop_assert!(Piece::read(&bytes[..], encryption).is_err());
            for (key, written) in piece.changes.into_iter().filter_map(|(change, written)| Some((change.key, written?))) {
                state.remove(key.as_str());
                state.extend(written.record(key).map(|record| (record.key.to_string(), record.value.to_vec())));
            }
            prop_assert_eq!(&state, &rig.current());
            prop_assert_eq!(piece.closing.map(|closing| closing.hash), Some(rig.store().view().hash()));
            after = piece.upto;
        }
    }
}

#[test]
fn changes_are_listed_with_their_origin_and_versions() {
    let mut rig = Rig::new(1 << 20);
    for value in ["one", "two", "", "three"] {
        rig.write(&[("secrets/a/x", value), ("secrets/b/x", value), ("events/a/x", value), ("_nodeports/1", value)]);
    }
    let (listed, has_more) = rig.changes(select("a", "x"), 0, 3).unwrap();
    let text = |version: &Version| version.record("k".into()).map(|record| record.value[1..].to_vec());
    let found: Vec<_> = listed.iter().map(|it| (it.change.kind, text(&it.change.before), text(&it.after))).collect();
    let some = |value: &str| Some(value.as_bytes().to_vec());
    let expected = [
        (Kind::Modified, some("one"), some("two")),
        (Kind::Deleted, some("two"), None),
        (Kind::Added, None, some("three")),
    ];
    assert_eq!((&found[..], has_more), (&expected[..], true));
    let last = &listed[2].change;
    assert_eq!((last.time, &*last.user, &*last.verb), (rig.now, "alice", "update"));
    let (recent, has_more) = rig.changes(Selector::default(), rig.now, 10).unwrap();
    let keys: Vec<_> = recent.iter().map(|it| it.change.key.as_str()).collect();
    assert_eq!((&keys[..], has_more), (&["secrets/a/x", "secrets/b/x"][..], false));
}

#[test]
fn archive_keeps_its_limits_and_gives_way() {
    let mut rig = Rig::new(64 << 10);
    let times = rig.fill(200);
    let bytes = |rig: &Rig| rig.files().iter().map(|file| fs::metadata(file).unwrap().len()).sum::<u64>();
    assert!((48 << 10..=64 << 10).contains(&bytes(&rig)), "{}", bytes(&rig));
    assert!(matches!(rig.at(&Selector::default(), times[100]), Err(Error::BeginsAt(_))));
    assert!(rig.at(&Selector::default(), times[150]).unwrap()["secrets/a/x"].ends_with(noise(150, 100).as_bytes()));

    rig.history().maintain(rig.now, false);
    assert!((1..=32 << 10).contains(&bytes(&rig)), "{}", bytes(&rig));
    for n in 0..10 {
        rig.write(&[("secrets/a/x", &noise(n, 100))]);
        rig.history().maintain(rig.now, false);
    }
    assert_eq!(bytes(&rig), 0);
    rig.maintain();
    rig.fill(2);
    assert!(rig.has_on_disk(&noise(0, 4)));

    rig.now += DAY;
    for _ in 0..2 {
        rig.write(&[("leases.coordination.k8s.io/a/l", "held")]);
        rig.maintain();
        rig.now += DAY / 60;
    }
    assert!(!rig.has_on_disk(&noise(0, 4)), "it has expired");
    rig.options.retention = Duration::ZERO;
    rig.start(1);
    assert!(matches!(rig.reader(), Err(Error::Off)) && !rig.options.directory.exists());
}

#[test]
fn purged_and_encrypted_versions_leave_the_disk() {
    let mut rig = Rig::new(1 << 20);
    rig.write(&[("secrets/a/y", &noise(99, 4))]);
    let times = rig.fill(30);
    rig.write(&[("secrets/a/y", "")]);
    assert!(rig.has_on_disk(&noise(3, 4)));
    rig.transact(purge("secrets/a/x"));
    // Before the archive has seen it.
    rig.start(1);
    rig.maintain();
    assert!((0..30).all(|n| !rig.has_on_disk(&noise(n, 4))) && rig.has_on_disk(&noise(99, 4)));
    assert_eq!(rig.at(&select("a", "x"), times[3]).unwrap()["secrets/a/x"], b"purged");
    assert_eq!(rig.changes(select("a", "x"), 0, 100).unwrap().0.len(), 30);

    for key in [1, 2] {
        rig.keys.push(key);
        rig.options.encryption.replace(rig.keyring());
        rig.files().iter().for_each(|_| rig.maintain());
        rig.start(1);
        assert!(!rig.has_on_disk(&noise(99, 4)) && rig.keys == [key]);
    }
    assert!(rig.at(&select("a", "y"), times[3]).unwrap()["secrets/a/y"].ends_with(noise(99, 4).as_bytes()));
}

#[test]
fn archive_with_a_hole_never_answers_for_the_time_before() {
    let damage = |file: &PathBuf, at: usize| {
        let mut bytes = fs::read(file).unwrap();
        bytes[at] ^= 1;
        fs::write(file, bytes).unwrap();
    };
    type Mishap<'a> = &'a dyn Fn(&mut Rig);
    let mishaps: [(&str, Mishap); 6] = [
        ("a missing file", &|rig| fs::remove_file(&rig.files()[1]).unwrap()),
        ("a damaged first block", &|rig| damage(&rig.files()[1], 10)),
        ("a damaged later block", &|rig| damage(&rig.files()[1], 5000)),
        ("another cluster", &|rig| {
            rig.store().flush().unwrap();
            rig.start(2)
        }),
        ("a full queue", &|rig| {
            rig.options.queue_bytes = 1000;
            rig.start(1);
            (0..10).for_each(|n| rig.write(&[("secrets/a/x", &noise(n, 100))]));
            rig.propose(Command::Compact { before: u64::MAX });
            rig.maintain();
            rig.fill(1);
        }),
        ("a clock that is set back", &|rig| {
            rig.now -= DAY / 2;
            rig.fill(1);
            rig.now += DAY / 2;
        }),
    ];
    for (name, mishap) in mishaps {
        let mut rig = Rig::new(1 << 20);
        let times = rig.fill(60);
        mishap(&mut rig);
        rig.store().flush().unwrap();
        rig.history().close(rig.now);
        rig.start(if name == "another cluster" { 2 } else { 1 });
        let late = rig.fill(2);
        let all = rig.changes(Selector::default(), 0, 1000).map(|(listed, _)| listed.len());
        assert!(all.is_err() || all.is_ok_and(|count| count < 60), "{name}");
        assert!(name.contains("clock") || rig.at(&Selector::default(), times[0]).is_err(), "{name}");
        assert!(
            rig.at(&Selector::default(), late[0]).unwrap()["secrets/a/x"].ends_with(noise(0, 100).as_bytes()),
            "{name}"
        );
    }
}

#[test]
fn retained_events_fill_a_full_queue_in() {
    let mut rig = Rig::new(1 << 20);
    rig.options.queue_bytes = 1000;
    rig.options.max_answer_bytes = 5000;
    rig.start(1);
    let times = rig.fill(1);
    (0..10).for_each(|n| rig.write(&[(&format!("secrets/b/{n}"), &noise(n, 100))]));
    assert!(matches!(rig.reader(), Err(Error::Behind)));
    let written = rig.now;
    rig.fill(1);
    assert_eq!([times[0], written - SECOND].map(|time| rig.at(&Selector::default(), time).unwrap().len()), [1, 10]);
    for n in 0..10 {
        rig.write(&[(&format!("secrets/b/{n}"), "")]);
        rig.maintain();
    }
    #[allow(deprecated, reason = "only this released function holds its whole answer")]
    let whole = rig.reader().unwrap().objects(&Selector::default(), written);
    assert!(matches!(whole, Err(Error::TooLarge(5000))));
}

#[test]
fn deletions_beyond_the_queue_are_archived_and_read_in_small_batches() {
    let mut rig = Rig::new(1 << 20);
    rig.options.queue_bytes = 10_000;
    rig.options.max_answer_bytes = 8000;
    rig.start(1);
    let keys: Vec<String> = (0..40).map(|n| format!("secrets/a/{n}")).collect();
    for (n, key) in keys.iter().enumerate() {
        rig.write(&[(key, &noise(n, 400))]);
        rig.maintain();
    }
    let full = rig.now;
    let expected = rig.current();
    for key in keys.iter().step_by(2) {
        rig.write(&[(key, "")]);
        rig.propose(Command::Compact { before: u64::MAX });
    }
    let reader = rig.reader().unwrap();
    let mut scan = reader.scan(Some(select("a", "")), reader.at_time(full).unwrap());
    let mut found = Objects::new();
    let mut batches = 0;
    while !scan.is_done() {
        for (key, version) in reader.next_batch(&mut scan).unwrap() {
            assert!(found.insert(key.to_string(), version.record(key).unwrap().value.to_vec()).is_none());
        }
        batches += 1;
    }
    assert!(found == expected && batches > 20, "{batches}");
}

#[test]
fn purged_object_is_only_in_the_states_of_its_life() {
    let mut rig = Rig::new(1 << 20);
    let mut times = Vec::new();
    for value in ["", "one", "two", "", "three", "four"] {
        rig.write(&[("secrets/a/x", value), ("leases.coordination.k8s.io/a/l", "held")]);
        times.push(rig.now);
    }
    rig.transact(purge("secrets/a/x"));
    for selector in [select("a", ""), select("a", "x")] {
        let shown =
            |time: &u64| rig.at(&selector, *time).unwrap().remove("secrets/a/x").map(|value| value == b"purged");
        assert_eq!(
            times.iter().map(shown).collect::<Vec<_>>(),
            [None, Some(true), Some(true), None, Some(true), Some(false)]
        );
    }
    let revision = rig.store().view().revision();
    rig.transact(rig.history().report(&rig.store().view(), 7).unwrap());
    let view = rig.store().view();
    assert_eq!((purged_versions(&view, 7, revision), rig.history().report(&view, 7)), (Some(3), None));
}

#[test]
fn no_name_claims_an_impersonator() {
    for user in ["a", "a\nimpersonated by b", "a\n", "\nimpersonated by"] {
        for impersonator in [None, Some("c"), Some("c\nimpersonated by d")] {
            let joined = Origin::join_users(user, impersonator);
            assert_eq!(Origin::split_users(&joined).1, impersonator, "{joined:?}");
        }
    }
}

#[test]
fn changes_without_a_time_hide_only_the_states_around_them() {
    type Mishap<'a> = &'a dyn Fn(&mut Rig);
    let mishaps: [(&str, Mishap); 3] = [
        ("a snapshot", &|rig| rig.miss("secrets/a/y", 0)),
        ("a crash after a flush", &|rig| {
            rig.write(&[("secrets/a/y", "flushed")]);
            rig.store().flush().unwrap();
            rig.start(1);
        }),
        ("a clock that is ahead", &|rig| {
            rig.now += DAY;
            rig.write(&[("secrets/a/y", "early")]);
            rig.now -= DAY;
        }),
    ];
    for (name, mishap) in mishaps {
        let mut rig = Rig::new(1 << 20);
        let before = rig.fill(2);
        mishap(&mut rig);
        let count = |rig: &Rig, time| rig.at(&Selector::default(), time).map(|objects| objects.len());
        assert!(matches!(count(&rig, before[1] + 1), Err(Error::Undated)), "{name}");
        let after = rig.fill(1);
        assert!(matches!(count(&rig, before[1] + 1), Err(Error::Undated)), "{name}");
        assert_eq!([before[0], after[0]].map(|time| count(&rig, time).unwrap()), [1, 2], "{name}");
    }
}

#[test]
fn usage_counts_sizes_and_recent_writes() {
    let mut rig = Rig::new(1 << 20);
    rig.write(&[("secrets/old/x", "1234"), ("_rules/changed", "{}")]);
    rig.maintain();
    rig.now += 600 * SECOND;
    (0..8).for_each(|_| rig.write(&[("leases.coordination.k8s.io/a/l", "12"), ("nodes/n", "123456")]));
    let usage = rig.history().usage(&rig.store().view(), rig.now);
    let row = |row: &usage::Row| (row.objects, row.bytes, (row.writes_per_minute * usage.minutes).round());
    let rows = |rows: &BTreeMap<String, usage::Row>| {
        rows.iter().map(|(name, it)| format!("{name} {:?}", row(it))).collect::<Vec<_>>()
    };
    assert_eq!(
        rows(&usage.resources),
        ["leases.coordination.k8s.io (1, 3, 8.0)", "nodes (1, 7, 8.0)", "secrets (1, 5, 0.0)"]
    );
    assert_eq!(rows(&usage.namespaces), ["a (1, 3, 8.0)", "old (1, 5, 0.0)"]);
    assert_eq!(rows(&usage.users), ["alice (0, 0, 16.0)"]);
    assert_eq!(usage.largest[..2], [("nodes/n".into(), 7), ("secrets/old/x".into(), 5)]);
}

#[test]
fn small_replica_counts_all_writes_under_few_names() {
    let mut rig = Rig::new(1 << 20);
    rig.options.max_answer_bytes = 12_000_000;
    rig.start(1);
    let keys = Vec::from_iter((0..1000).map(|number| format!("secrets/n{number}/a")));
    rig.write(&Vec::from_iter(keys.iter().map(|key| (key.as_str(), "1"))));

    let usage = rig.history().usage(&rig.store().view(), rig.now);
    let rates = usage.namespaces.values().map(|row| row.writes_per_minute).filter(|rate| *rate > 0.0);
    assert!((200..300).contains(&rates.clone().count()));
    assert_eq!((rates.sum::<f64>() * usage.minutes).round(), 1000.0);
}

#[test]
fn file_count_levels_off_while_the_backup_is_down() {
    let mut rig = Rig::new(1 << 30);
    let files_after = |rig: &mut Rig, days: u64| {
        for day in 0..days {
            rig.now += DAY;
            rig.write(&[("secrets/a/b", &day.to_string())]);
            rig.maintain();
        }
        std::fs::read_dir(&rig.options.directory).unwrap().count()
    };

    rig.history().hold_after(0);
    files_after(&mut rig, 1);
    let first_revision = rig.reader().unwrap().after();
    assert_eq!(files_after(&mut rig, 365), 128);
    assert_eq!(rig.reader().unwrap().after(), first_revision);

    rig.history().hold_after(u64::MAX);
    assert!(files_after(&mut rig, 4) <= 2);
}

/// Prints the time of a query about one object among `KONTIKI_CHANGES` changes, by default 20,000.
#[test]
fn history_of_one_object_among_many_changes() {
    let count: usize = std::env::var("KONTIKI_CHANGES").map_or(20_000, |count| count.parse().unwrap());
    let mut rig = Rig::new(1 << 30);
    for batch in 0..count / 100 {
        let key = |n| format!("secrets/n{}/{}", n % 50, (batch * 100 + n) % (count / 10));
        let keys: Vec<_> = (0..100).map(key).collect();
        let value = noise(batch, 100);
        rig.write(&keys.iter().map(|key| (&**key, &*value)).collect::<Vec<_>>());
        rig.log.iter_mut().last().unwrap().command = Command::Compact { before: 0 };
        rig.maintain();
    }
    let began = Instant::now();
    let (listed, _) = rig.changes(select("n7", "7"), 0, 1000).unwrap();
    println!("{} versions among {count} changes: {:?}", listed.len(), began.elapsed());
    assert_eq!(listed.len(), 10);
}
