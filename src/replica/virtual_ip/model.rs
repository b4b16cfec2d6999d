//! Stateright drives [`Election`] and [`Record`] through every sequence of some faults and repairs, at every second.
//!
//! Raft is what it promises: the members of a majority that exchange its messages both ways are ready. A frame takes no time.

use std::collections::BTreeSet;
use std::time::Duration;

use stateright::{Checker, HasDiscoveries, Model, Property};

use super::copies::{Record, Standing};
use super::election::{Election, Opinion, Rank, SILENCE, Senses, Step};

const TICK: Duration = Duration::from_secs(1);
/// The seconds after the last change at which nothing moves any more.
const BOUND: u8 = 20;
/// The members are 0, 1 and 2.
const COPY: usize = 3;

const SERVES: &str = "1: a member with power runs";
const YIELDS: &str = "2: a stranger's address is not taken";
const BARRED: &str = "3: a copy leaves the address to its original";
const SUCCEEDS: &str = "3: a restored cluster that has kept the address from its original may take it again";
const AGREES: &str = "4: one holder, and a usable one";
const KEEPS: &str = "2 and 4: a sound holder stays";

/// Each begins and ends by itself. All but `Raft` concern the clients' network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Fault {
    Off(usize),
    /// Its kernel answers for a while.
    Killed(usize),
    Deaf(usize),
    Mute(usize),
    Cut(usize),
    /// Frames from one to the other are lost.
    Link(usize, usize),
    /// It loses the messages of Raft, one way or both.
    Raft(usize),
    ClosedPort(usize),
    NoRoute(usize),
    PowerCut,
    Stranger,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Bug {
    ExitsIfInUse,
    IgnoresAnswers,
    ForgetsItsOriginal,
    IgnoresWhoHolds,
    ForgetsItsSuccession,
    IgnoresFailedRequests,
    AsksNoSecondOpinion,
}

#[derive(Debug, Clone, Default, PartialEq, Hash)]
struct Machine {
    process: Option<Election>,
    has_exited: bool,
    /// The seconds for which the kernel still has the address.
    lingers: u8,
    /// It is a sound holder while it has one of these, as a bit each: peers that have vouched since it was last the only one.
    vouchers: u8,
    /// The replicas to which its requests have failed in the last second.
    missed: Vec<u64>,
}

#[derive(Debug, Clone, Default, PartialEq, Hash)]
struct World {
    machines: [Machine; 4],
    faults: BTreeSet<Fault>,
    record: Record,
    /// The original has had its quorum since before the copy first ran.
    is_older: bool,
    must_yield: bool,
    /// The copy has held the address alone, and has heard a ready member meanwhile.
    is_successor: bool,
    /// Seconds since a member has held the address, and since the last change.
    unheld: u8,
    calm: u8,
    changes: u8,
    broken: Option<&'static str>,
}

#[derive(Clone, Copy)]
struct Site {
    /// With 2, the third member is a witness.
    replicas: usize,
    has_router: bool,
    changes: u8,
    bug: Option<Bug>,
}

impl World {
    fn has(&self, fault: Fault) -> bool {
        self.faults.contains(&fault)
    }

    fn has_power(&self, at: usize) -> bool {
        !self.has(Fault::Off(at)) && !self.has(Fault::Killed(at)) && (at == COPY || !self.has(Fault::PowerCut))
    }

    fn sends(&self, at: usize) -> bool {
        !self.has(Fault::Mute(at)) && !self.has(Fault::Cut(at))
    }

    fn receives(&self, at: usize) -> bool {
        !self.has(Fault::Deaf(at)) && !self.has(Fault::Cut(at))
    }

    fn is_connected(&self, at: usize) -> bool {
        self.sends(at) && self.receives(at)
    }

    fn carries(&self, from: usize, to: usize) -> bool {
        from != to && self.sends(from) && self.receives(to) && !self.has(Fault::Link(from, to))
    }

    fn exchange(&self, one: usize, other: usize) -> bool {
        self.carries(one, other) && self.carries(other, one)
    }

    fn is_ready(&self, at: usize) -> bool {
        let votes = |at: &usize| self.has_power(*at) && !self.has(Fault::Raft(*at));
        votes(&at) && (at == COPY || (0..COPY).filter(votes).count() >= 2)
    }

    fn holds(&self, at: usize) -> bool {
        self.machines[at].process.as_ref().is_some_and(Election::holds)
    }

    fn is_usable(&self, at: usize) -> bool {
        self.is_ready(at) && self.is_connected(at) && !self.has(Fault::ClosedPort(at)) && !self.has(Fault::NoRoute(at))
    }

    fn is_answered(&self, at: usize) -> bool {
        let answers =
            |other: usize| (self.holds(other) || self.machines[other].lingers > 0) && self.exchange(at, other);
        self.has(Fault::Stranger) && self.is_connected(at) || (0..=COPY).any(answers)
    }
}

impl Site {
    fn members(&self) -> std::ops::Range<usize> {
        0..self.replicas
    }

    fn faults(&self) -> Vec<Fault> {
        use Fault::*;
        let mut all = vec![PowerCut, Stranger, Off(COPY), Cut(COPY), Off(2), Raft(2)];
        for at in self.members() {
            all.extend([Off(at), Killed(at), Deaf(at), Mute(at), Cut(at), Raft(at), ClosedPort(at)]);
            all.extend(self.has_router.then_some(NoRoute(at)));
            all.extend(self.members().filter(|to| *to != at && self.replicas > 2).map(|to| Link(at, to)));
        }
        BTreeSet::from_iter(all).into_iter().collect()
    }

    fn change(&self, world: &mut World, fault: Fault) {
        if !world.faults.remove(&fault) {
            world.faults.insert(fault);
        }
        let has_quorum = self.members().any(|at| world.is_ready(at));
        world.is_older = has_quorum && (world.is_older || world.record.has_run.is_zero());
        world.calm = 0;
        for at in self.members().chain([COPY]) {
            let (has_power, held, is_answered) = (world.has_power(at), world.holds(at), world.is_answered(at));
            world.machines[at].vouchers &= self.vouchers(world, at);
            let machine = &mut world.machines[at];
            if !has_power && machine.process.is_some() {
                *machine =
                    Machine { lingers: if held && fault == Fault::Killed(at) { 3 } else { 0 }, ..Machine::default() };
            } else if has_power && machine.process.is_none() {
                machine.has_exited = self.bug == Some(Bug::ExitsIfInUse) && is_answered;
                if at == COPY && self.bug == Some(Bug::ForgetsItsOriginal) {
                    world.record.original = None;
                }
                world.record.has_succeeded &= self.bug != Some(Bug::ForgetsItsSuccession);
                machine.process = Some(Election::new(at as u64, machine.lingers > 0));
            }
        }
    }

    fn tell(&self, world: &mut World, from: usize) {
        let Some(mut opinion) = world.machines[from].process.as_ref().map(|process| process.own.clone()) else {
            return;
        };
        opinion.sees = opinion.sees.filter(|_| self.bug != Some(Bug::AsksNoSecondOpinion));
        for to in self.members() {
            if world.carries(from, to)
                && let Some(process) = &mut world.machines[to].process
            {
                process.hear(opinion.clone(), SILENCE);
            }
        }
        if world.carries(from, COPY) && world.has_power(COPY) {
            let quorum_for = world.is_ready(from).then_some(TICK * 2 * u32::from(world.is_older));
            if quorum_for.is_some() {
                let has_come_late = world.holds(from) && !world.holds(COPY) && !world.is_successor;
                world.must_yield |= world.is_older || !world.record.has_held || has_come_late;
                world.is_successor |= world.holds(COPY) && opinion.claim.epoch.is_none() && opinion.sees.is_none();
            }
            if self.bug == Some(Bug::IgnoresWhoHolds) {
                opinion = Opinion::default();
            }
            let own = Standing { cluster: 2, revision: Some(1 << 50), quorum_for: None };
            let other = Standing { cluster: 1, revision: Some(1), quorum_for };
            if world.record.meet((own, world.machines[COPY].process.as_ref().unwrap()), (other, &opinion)) {
                world.record.original = Some([2; 6]);
                world.machines[COPY].process = Some(Election::new(COPY as u64, false));
            }
        }
    }

    /// The peers with which a usable holder exchanges frames. Without any, it looks like one that was cut off.
    fn vouchers(&self, world: &World, at: usize) -> u8 {
        let vouches = |other: &usize| world.is_usable(at) && world.has_power(*other) && world.exchange(at, *other);
        self.members().filter(vouches).map(|other| 1 << other).sum()
    }

    fn decide(&self, world: &mut World, at: usize) {
        let Some(process) = &world.machines[at].process else { return };
        let heard = || process.peers().map(|peer| peer.claim.id as usize).filter(|peer| world.carries(*peer, at));
        let is_diverted =
            |peer| world.holds(peer) && (world.has(Fault::Stranger) || world.holds(COPY) && world.exchange(at, COPY));
        let fails =
            |peer: &usize| !world.exchange(at, *peer) || world.has(Fault::ClosedPort(*peer)) || is_diverted(*peer);
        let misses = Vec::from_iter(heard().filter(fails).map(|peer| peer as u64));
        let is_elsewhere = |other| at != COPY && other != at && world.holds(other) && world.is_ready(other);
        let senses = Senses {
            rank: if world.is_ready(at) { Rank::Ready } else { Rank::Stale },
            has_router: self.has_router && world.is_connected(at) && !world.has(Fault::NoRoute(at)),
            is_deaf: self.has_router && !world.is_connected(at) && heard().next().is_none(),
            is_held_elsewhere: world.is_ready(at).then(|| self.members().any(is_elsewhere)),
            doubts: [&misses[..], &world.machines[at].missed].concat(),
            misses: if self.bug == Some(Bug::IgnoresFailedRequests) { Vec::new() } else { misses },
        };
        let is_in_use = world.has(Fault::Stranger) && world.is_connected(at) && world.unheld > 5;
        let machine = &mut world.machines[at];
        machine.process.iter_mut().filter(|_| senses.is_deaf).for_each(Election::probe_again);
        match machine.process.as_mut().and_then(|process| process.decide(&senses)) {
            Some(Step::Take) if at == COPY => world.record.has_held = true,
            Some(Step::Take) if is_in_use => world.broken = Some(YIELDS),
            Some(Step::Release) if machine.vouchers != 0 => world.broken = Some(KEEPS),
            _ => {}
        }
    }

    fn tick(&self, world: &mut World) {
        let before = (world.machines.clone(), world.unheld, world.record);
        for machine in &mut world.machines {
            machine.lingers = machine.lingers.saturating_sub(1);
            machine.missed = machine.process.iter().flat_map(|process| process.own.misses.clone()).collect();
            machine.process.iter_mut().for_each(|process| process.pass(TICK));
        }
        self.members().for_each(|at| self.tell(world, at));
        for at in self.members().chain([COPY]) {
            if world.is_answered(at)
                && self.bug != Some(Bug::IgnoresAnswers)
                && let Some(process) = &mut world.machines[at].process
            {
                process.answered();
            }
        }
        for at in self.members().chain(self.members()) {
            self.decide(world, at);
            self.tell(world, at);
        }
        if world.has_power(COPY) && world.record.original.is_none() {
            self.decide(world, COPY);
            world.record.has_run = TICK;
        }
        if let [only] = Vec::from_iter(self.members().filter(|at| world.holds(*at)))[..] {
            world.machines[only].vouchers = self.vouchers(world, only);
        }
        world.unheld = if self.members().any(|at| world.holds(at)) { 0 } else { (world.unheld + 1).min(6) };
        let is_still = before == (world.machines.clone(), world.unheld, world.record);
        world.calm = if is_still { u8::MAX } else { world.calm.saturating_add(1) };
    }

    fn agrees(&self, world: &World) -> bool {
        let reached = Vec::from_iter(self.members().filter(|at| world.has_power(*at) && world.is_connected(*at)));
        let usable = Vec::from_iter(reached.iter().copied().filter(|at| world.is_usable(*at)));
        let is_contested = world.has(Fault::Stranger) || world.holds(COPY);
        // The promise is for replicas that can exchange ARP.
        let is_whole =
            reached.iter().all(|one| reached.iter().all(|other| one == other || world.exchange(*one, *other)));
        match Vec::from_iter(reached.iter().filter(|at| world.holds(**at)))[..] {
            _ if world.calm < u8::MAX => world.calm < BOUND,
            [] => reached.is_empty() || is_contested || !is_whole,
            [holder] => usable.is_empty() || usable.contains(holder) || is_contested || !is_whole,
            _ => !is_whole,
        }
    }
}

impl Model for Site {
    type State = World;
    /// `None` is a second.
    type Action = Option<Fault>;

    /// A boot of all, and what has settled after each of these.
    fn init_states(&self) -> Vec<World> {
        use Fault::*;
        let mut off = World { faults: [PowerCut, Off(COPY)].into(), unheld: 6, ..World::default() };
        off.record.cluster = 2;
        let after = |changes: &&[Fault]| {
            let mut world = off.clone();
            for fault in *changes {
                self.change(&mut world, *fault);
                (0..BOUND).for_each(|_| self.tick(&mut world));
            }
            world
        };
        let past: [&[Fault]; 6] = [
            &[PowerCut],
            &[Stranger, PowerCut],
            &[PowerCut, Off(COPY), Off(COPY)],
            &[PowerCut, Cut(COPY), Off(COPY)],
            // The copy has run on a bench.
            &[Off(COPY), Off(COPY), PowerCut],
            // The copy has replaced a lost site, which has returned.
            &[Off(COPY), PowerCut],
        ];
        let mut all = Vec::from_iter(past.iter().map(after));
        self.change(&mut off, PowerCut);
        all.push(off);
        all
    }

    fn actions(&self, world: &World, actions: &mut Vec<Option<Fault>>) {
        actions.extend((world.calm <= BOUND).then_some(None));
        if world.changes < self.changes {
            actions.extend(self.faults().into_iter().map(Some));
        }
    }

    fn next_state(&self, world: &World, action: Option<Fault>) -> Option<World> {
        let mut world = world.clone();
        match action {
            Some(fault) => {
                self.change(&mut world, fault);
                world.changes += 1;
            }
            None => self.tick(&mut world),
        }
        Some(world)
    }

    fn properties(&self) -> Vec<Property<Site>> {
        vec![
            Property::always(SERVES, |_, world: &World| {
                world.machines[..COPY].iter().all(|machine| !machine.has_exited)
            }),
            Property::always(YIELDS, |_, world: &World| world.broken != Some(YIELDS)),
            Property::always(BARRED, |_, world: &World| !(world.must_yield && world.holds(COPY))),
            Property::always(SUCCEEDS, |_, world: &World| {
                !world.is_successor || world.must_yield || world.record.original.is_none()
            }),
            Property::always(AGREES, Site::agrees),
            Property::always(KEEPS, |_, world: &World| world.broken != Some(KEEPS)),
        ]
    }
}

fn check(changes: u8) {
    let mut wrong = Vec::new();
    for (replicas, has_router) in [(3, true), (3, false), (2, true), (2, false)] {
        let checker = Site { replicas, has_router, changes, bug: None }.checker().spawn_dfs().join();
        println!("{replicas} replicas, router: {has_router}: {} states", checker.unique_state_count());
        for (property, path) in checker.discoveries() {
            let (first, last) = (path.clone().into_states().swap_remove(0), path.last_state().clone());
            let claims = |world: World| (world.faults, world.machines.map(|one| Some(one.process?.own.claim)));
            let steps = String::from_iter(
                path.into_actions().iter().map(|step| step.map_or(".".into(), |fault| format!(" {fault:?}"))),
            );
            wrong.push(format!(
                "{property} ({replicas}, {has_router}): from {:?} by{steps} to {:?}",
                claims(first),
                claims(last)
            ));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n\n"));
}

#[test]
fn invariants_hold_after_any_two_changes() {
    check(2);
}

#[test]
#[ignore = "tests/nightly address-model: takes minutes"]
fn invariants_hold_after_any_three_changes() {
    check(3);
}

#[test]
fn planted_bugs_are_found() {
    for (bug, property, changes) in [
        (Bug::ExitsIfInUse, SERVES, 1),
        (Bug::IgnoresAnswers, YIELDS, 1),
        (Bug::ForgetsItsOriginal, BARRED, 2),
        (Bug::IgnoresWhoHolds, BARRED, 2),
        (Bug::ForgetsItsSuccession, SUCCEEDS, 2),
        (Bug::IgnoresFailedRequests, AGREES, 1),
        (Bug::AsksNoSecondOpinion, KEEPS, 1),
    ] {
        let checker = Site { replicas: 3, has_router: true, changes, bug: Some(bug) }.checker();
        let checker = checker.finish_when(HasDiscoveries::AnyOf([property].into())).spawn_dfs().join();
        assert!(checker.discovery(property).is_some(), "{bug:?} doesn't violate {property:?}");
    }
}
