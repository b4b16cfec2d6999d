//! What goes wrong on a site. Each run has a few kinds, so that these meet often.

use std::sync::Arc;

use rand::Rng;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, IteratorRandom};

use super::location::{File, Link};
use super::oracle::{Content, Origin};
use super::site::{Cluster, Keys, Machine};
use super::{Inner, START, World};
use crate::SECOND;

const MAX_MACHINES: usize = 4;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Accident {
    Crash,
    PowerCut,
    Partition,
    LostArchive,
    Clock,
    Link,
    Outage,
    Full,
    WriteOnce,
    EmptyListing,
    Damage,
    Deletion,
    ForeignFile,
    Clone,
    Reinstallation,
    WrongCredentials,
    NewCredentials,
    NewBackupKey,
    NewProvider,
    Idleness,
    PinFromElsewhere,
    PruneFromElsewhere,
    /// A member is removed, or joins.
    Membership,
}

pub(super) fn choose(rng: &mut StdRng, changes_members: bool) -> Vec<Accident> {
    use Accident::*;
    let all = [
        Crash,
        PowerCut,
        Partition,
        LostArchive,
        Clock,
        Clock,
        Link,
        Link,
        Outage,
        Full,
        WriteOnce,
        EmptyListing,
        Damage,
        Damage,
        Deletion,
        ForeignFile,
        Clone,
        Reinstallation,
        WrongCredentials,
        NewCredentials,
        NewBackupKey,
        NewProvider,
        Idleness,
        PinFromElsewhere,
        PruneFromElsewhere,
    ];
    let count = rng.random_range(2..7);
    all.choose_multiple(rng, count).copied().chain(changes_members.then_some(Membership)).collect()
}

impl Inner {
    /// Returns the machines to start.
    fn suffer(&mut self, accident: Accident, index: usize) -> Vec<(usize, usize)> {
        let (cluster, disk, rng) = (&mut self.clusters[0], &mut self.disk, &mut self.rng);
        let all: Vec<_> = (0..cluster.machines.len()).map(|index| (0, index)).collect();
        let has_snapshot = disk.files.values().any(|file| matches!(file.origin.content, Content::Snapshot(_)));
        let has_peers = cluster.members().count() > 1;
        let (file, machine) = (disk.files.keys().choose(rng).cloned(), &mut cluster.machines[index]);
        match accident {
            Accident::Crash => self.kill(0, index),
            Accident::PowerCut => return all,
            Accident::Partition => {
                machine.isolated = machine.isolated.take().xor(Some(cluster.state.clone()));
                // A store passes on its events before it shows the state.
                cluster.feed();
            }
            Accident::LostArchive => self.lose_archive(index),
            Accident::Membership => return self.change_members(index),
            Accident::Clock => {
                let wrong = [0, 0, 30, 7200, -7200, 30 * 86_400, 1000 - (START / SECOND) as i64];
                (machine.clock, self.has_had_wrong_clock) = (wrong.choose(rng).unwrap() * SECOND as i64, true);
                // A board without a battery starts with it.
                return Vec::from_iter(rng.random_bool(0.5).then_some((0, index)));
            }
            Accident::Link => {
                let links = [Link::Up, Link::Up, Link::Down, Link::Hung, Link::ReadOnly, Link::Unmounted];
                machine.link = *links[..if disk.is_directory { 6 } else { 5 }].choose(rng).unwrap();
            }
            Accident::Outage => {
                let link = if machine.link == Link::Up { Link::Down } else { Link::Up };
                cluster.machines.iter_mut().for_each(|machine| machine.link = link);
            }
            Accident::Full => disk.quota = disk.quota.xor(Some(disk.files.len() + rng.random_range(0..3))),
            Accident::WriteOnce => disk.refuses_deletion ^= true,
            Accident::EmptyListing => disk.seems_empty ^= true,
            Accident::Damage => file.iter().for_each(|path| disk.damage(path)),
            Accident::Deletion if rng.random_bool(0.1) => disk.files.clear(),
            Accident::Deletion => file.iter().for_each(|path| drop(disk.files.remove(path))),
            Accident::ForeignFile => {
                let snapshots = disk.files.iter().filter(|(path, _)| path.ends_with(".snapshot"));
                let Some((path, copy)) = snapshots.choose(rng).map(|(path, file)| (path.clone(), file.clone())) else {
                    return Vec::new();
                };
                let renamed = format!("{}2027-01-1{}T000000Z.snapshot", &path[..25], rng.random_range(4..8));
                let path = [format!("{path}.before-upgrade"), renamed, "notes".into()].choose(rng).cloned().unwrap();
                disk.files.entry(path).or_insert(File { origin: Origin { cluster: None, ..copy.origin }, ..copy });
            }
            Accident::Clone | Accident::Reinstallation if has_snapshot => {
                return self.copy(accident == Accident::Clone);
            }
            Accident::Clone | Accident::Reinstallation => {}
            // A member that nobody can outvote would have a right to them.
            Accident::WrongCredentials if cluster.wanted.backup > 0 && has_peers => {
                machine.keys.credentials = 1000 + self.now % 1_000_000;
                return vec![(0, index)];
            }
            Accident::NewCredentials => cluster.wanted.credentials += 1,
            Accident::NewBackupKey if cluster.wanted.backup > 0 => cluster.wanted.backup += 1,
            Accident::NewProvider if machine.provider > 0 => machine.provider = rng.random_range(1..10),
            Accident::Idleness => cluster.is_busy ^= true,
            Accident::WrongCredentials | Accident::NewBackupKey | Accident::NewProvider => {}
            Accident::PinFromElsewhere | Accident::PruneFromElsewhere => {}
        }
        Vec::new()
    }

    fn lose_archive(&mut self, index: usize) {
        let state = &mut self.clusters[0].state;
        state.apply(kontiki_storage::Command::Compact { before: state.view().revision() });
        self.kill(0, index);
        // It has none after a crash that followed the same accident.
        let _ = std::fs::remove_dir_all(self.directory.path().join(format!("0-{index}")));
    }

    /// Removes a member, or lets an empty machine join, under a new name or that of a former member.
    fn change_members(&mut self, index: usize) -> Vec<(usize, usize)> {
        let cluster = &mut self.clusters[0];
        if !cluster.has_quorum() {
            return Vec::new();
        }
        if cluster.machines[index].name.is_some() && cluster.members().count() > 1 && self.rng.random_bool(0.7) {
            cluster.machines[index].name = None;
            cluster.count_votes();
            self.kill(0, index);
            return Vec::new();
        }
        let index = cluster.machines.iter().position(|it| it.name.is_none()).unwrap_or(cluster.machines.len());
        if index >= MAX_MACHINES {
            return Vec::new();
        }
        let name = if self.rng.random_bool(0.5) { format!("n{index}") } else { format!("n{index}-{}", self.now) };
        let machine = Machine::new(name, cluster.wanted, cluster.machines[0].provider);
        match cluster.machines.get_mut(index) {
            Some(former) => *former = machine,
            None => cluster.machines.push(machine),
        }
        self.lose_archive(index);
        vec![(0, index)]
    }

    /// Starts a second cluster with the same id, or stops it.
    fn copy(&mut self, is_clone: bool) -> Vec<(usize, usize)> {
        if self.clusters.len() > 1 {
            self.clusters[1].is_stopped = true;
            self.kill(1, 0);
            return Vec::new();
        }
        let original = &self.clusters[0];
        let (keys, provider) = (original.wanted, original.machines[0].provider);
        let mut copy = Cluster::found(1, keys.backup > 0, provider > 0, "reinstalled");
        copy.machines = vec![Machine::new("n0".into(), keys, provider)];
        copy.agreed.insert(keys.credentials);
        if is_clone {
            (copy.state, copy.moments, copy.uid) = (original.state.clone(), original.moments.clone(), original.uid);
            copy.agreed.extend(&original.agreed);
        }
        copy.wanted = keys;
        self.clusters.push(copy);
        vec![(1, 0)]
    }
}

impl World {
    /// Also does what supervisors and the operator do: they start machines, and roll out keys.
    pub(super) fn accident(self: &Arc<Self>) {
        let (mut starts, mut chosen) = (Vec::new(), None);
        {
            let inner = &mut *self.0.lock();
            let index = inner.rng.random_range(0..inner.clusters[0].machines.len());
            if inner.chance(1.0) {
                let accident = *inner.accidents.choose(&mut inner.rng).unwrap();
                inner.log(&format!("{accident:?} at n{index}"));
                (starts, chosen) = (inner.suffer(accident, index), Some(accident));
            }
            let (is_attended, cluster) = (inner.chance(2.0), &mut inner.clusters[0]);
            let (wanted, machine): (Keys, _) = (cluster.wanted, &mut cluster.machines[index]);
            if is_attended && starts.is_empty() && (machine.process.is_none() || machine.keys != wanted) {
                machine.keys = wanted;
                starts.push((0, index));
            }
            let copy = inner.clusters.get(1).filter(|copy| !copy.is_stopped && copy.machines[0].process.is_none());
            starts.extend(copy.filter(|_| is_attended).map(|_| (1, 0)));
        }
        starts.into_iter().for_each(|(cluster, machine)| self.start(cluster, machine));
        match chosen {
            Some(Accident::PinFromElsewhere) => self.pin(),
            Some(Accident::PruneFromElsewhere) => self.prune(),
            _ => {}
        }
    }

    /// Ends all faults. Damaged and foreign files stay, and clocks stay wrong.
    pub(super) fn mend(self: &Arc<Self>) {
        let mut starts = Vec::new();
        {
            let inner = &mut *self.0.lock();
            inner.log("all is mended");
            (inner.risk, inner.disk.quota, inner.disk.seems_empty) = (0.0, None, false);
            (1..inner.clusters.len()).for_each(|copy| inner.kill(copy, 0));
            let cluster = &mut inner.clusters[0];
            for (index, machine) in cluster.machines.iter_mut().enumerate() {
                (machine.link, machine.isolated) = (Link::Up, None);
                if std::mem::replace(&mut machine.keys, cluster.wanted) != cluster.wanted || machine.process.is_none() {
                    starts.push(index);
                }
            }
            cluster.is_busy = false;
            cluster.feed();
        }
        starts.into_iter().for_each(|machine| self.start(0, machine));
    }
}
