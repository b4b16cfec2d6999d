//! Who has the address: a state machine without I/O or a clock, which `model` checks.
//!
//! The address moves only if it must, because each move ends the connections of all clients. So nobody takes it from a holder
//! that some replica hears. The holder gives it up, to another holder with a better claim or to a replica that can serve more.
//! Only if it fails to do so, because it receives nothing, does that replica take the address.

use std::collections::BTreeMap;
use std::time::Duration;

/// A replica without a heartbeat for this time is gone.
pub const SILENCE: Duration = Duration::from_millis(300);
/// How long another replica must have a higher rank than the holder. After an election, one is ready a little before the next.
const HANDOVER_DELAY: Duration = Duration::from_millis(1500);
/// For so long after a member has held the address, taking it counts as keeping it. The kernel of a dead holder is silent by then.
pub const SUCCESSION: Duration = Duration::from_secs(5);
/// Otherwise nobody must have answered for this time: three probes a second apart, and `ANNOUNCE_WAIT` (RFC 5227, 2.1.1).
pub const PROBING: Duration = Duration::from_secs(4);
/// For so long after a stranger's answer, the peers' requests to the address may go to it. It outlasts `DEFEND_INTERVAL`.
const CONTEST: Duration = Duration::from_secs(12);

/// What a replica can do for clients.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Rank {
    /// It stops, or may not take the address.
    #[default]
    Out,
    /// It answers health checks and `kontiki status`.
    Starting,
    /// It also serves watches and stale reads.
    Stale,
    /// It is ready, but some clients can't use it.
    Blocked,
    Ready,
}

/// Of two holders, the greater one stays.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Claim {
    pub rank: Rank,
    /// Present for a holder. It grows with each move, and is 0 while the holder hears nobody.
    pub epoch: Option<u64>,
    pub id: u64,
}

impl Claim {
    /// A holder that stays alone although it is heard receives nothing, whatever it thinks of itself.
    fn is_alone(&self) -> bool {
        self.epoch == Some(0)
    }
}

fn best_holder(claims: impl Iterator<Item = Claim>) -> Option<Claim> {
    claims.filter(|claim| claim.epoch.is_some()).max_by_key(|claim| (!claim.is_alone(), *claim))
}

/// What a replica tells the others.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Opinion {
    pub claim: Claim,
    /// The best other holder that it hears, for those that don't.
    pub sees: Option<Claim>,
    pub has_router: bool,
    /// The replicas to which its requests fail.
    pub misses: Vec<u64>,
}

/// What a replica observes by itself.
#[derive(Debug, Clone, Default)]
pub struct Senses {
    pub rank: Rank,
    /// It has a default route, whose router answers if it is on this segment.
    pub has_router: bool,
    /// Nothing arrives, not even from a router that used to answer.
    pub is_deaf: bool,
    /// Whether another healthy member holds the address, by the reports in the store. `None` without a quorum.
    pub is_held_elsewhere: Option<bool>,
    pub misses: Vec<u64>,
    /// The replicas to which any request has failed lately.
    pub doubts: Vec<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    Take,
    /// Another replica has the address too, and will give it up.
    Insist,
    Release,
}

/// Each duration is the time that is left of something.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Election {
    pub own: Opinion,
    peers: BTreeMap<u64, (Opinion, Duration)>,
    highest_epoch: u64,
    /// Until the silence of others counts.
    listening: Duration,
    succession: Duration,
    probing: Duration,
    contest: Duration,
    /// Until the holder gives way, or a standby stops waiting for that.
    handover: Duration,
}

impl Election {
    pub fn new(id: u64, has_just_held: bool) -> Election {
        let own = Opinion { claim: Claim { id, ..Claim::default() }, ..Opinion::default() };
        let succession = if has_just_held { 2 * SILENCE } else { Duration::ZERO };
        Election {
            own,
            listening: SILENCE,
            succession,
            probing: PROBING,
            handover: 2 * HANDOVER_DELAY,
            ..Election::default()
        }
    }

    pub fn pass(&mut self, time: Duration) {
        let own = [&mut self.listening, &mut self.succession, &mut self.probing, &mut self.contest, &mut self.handover];
        for left in self.peers.values_mut().map(|(_, left)| left).chain(own) {
            *left = left.saturating_sub(time);
        }
    }

    /// For a replica that was stalled, and has missed heartbeats.
    pub fn listen(&mut self) {
        self.listening = SILENCE;
    }

    /// For a replica that couldn't have heard an answer.
    pub fn probe_again(&mut self) {
        self.probing = PROBING;
    }

    pub fn hear(&mut self, opinion: Opinion, lasts: Duration) {
        self.peers.insert(opinion.claim.id, (opinion, lasts));
    }

    /// Some other machine has answered for the address. Returns whether no member accounts for that.
    pub fn answered(&mut self) -> bool {
        self.probe_again();
        let is_stranger = self.rival().is_none_or(|rival| rival.is_alone());
        if is_stranger && self.holds() {
            self.contest = CONTEST;
        } else if is_stranger && self.highest_epoch == 0 {
            // It only remembers the address from before its restart, and a stranger may have got it since.
            self.succession = Duration::ZERO;
        }
        is_stranger
    }

    pub fn holds(&self) -> bool {
        self.own.claim.epoch.is_some()
    }

    pub fn has_listened(&self) -> bool {
        self.listening.is_zero()
    }

    /// Whether no member has held the address lately.
    pub fn is_vacant(&self) -> bool {
        self.succession.is_zero()
    }

    pub fn peers(&self) -> impl Iterator<Item = &Opinion> {
        self.peers.values().map(|(opinion, _)| opinion)
    }

    /// The best other holder. A replica's own word counts before what others have heard of it.
    pub fn rival(&self) -> Option<Claim> {
        let is_unheard = |claim: &Claim| claim.id != self.own.claim.id && !self.peers.contains_key(&claim.id);
        let seen = self.peers().filter_map(|peer| peer.sees).filter(is_unheard);
        best_holder(self.peers().map(|peer| peer.claim).chain(seen))
    }

    /// Whether the requests of all ready peers fail here. A single one may have the fault itself, if those to it fail too.
    pub fn is_blocked(&self, senses: &Senses) -> bool {
        let judges = || self.peers().filter(|peer| peer.claim.rank >= Rank::Blocked && !peer.claim.is_alone());
        (judges().count() > 1 || judges().any(|peer| !senses.doubts.contains(&peer.claim.id)))
            && judges().all(|peer| peer.misses.contains(&self.own.claim.id))
            && self.contest.is_zero()
    }

    pub fn decide(&mut self, senses: &Senses) -> Option<Step> {
        let has_listened = self.has_listened();
        self.peers.retain(|_, (_, left)| !has_listened || !left.is_zero());
        let (rival, Claim { epoch, id, .. }) = (self.rival(), self.own.claim);
        // One that receives nothing may have taken the address from a stranger.
        if let Some(highest) = epoch.max(rival.filter(|rival| !rival.is_alone()).and_then(|rival| rival.epoch)) {
            (self.highest_epoch, self.succession) = (self.highest_epoch.max(highest), SUCCESSION);
        }
        let lacks_router = !senses.has_router && self.peers().any(|peer| peer.has_router);
        let is_usable = !senses.is_deaf && !lacks_router && !self.is_blocked(senses);
        let is_cut_off = senses.is_deaf && senses.is_held_elsewhere == Some(true);
        let rank = match epoch {
            None if is_cut_off || self.is_vacant() && !self.probing.is_zero() => Rank::Out,
            _ if is_usable => senses.rank,
            _ => senses.rank.min(Rank::Blocked),
        };
        let claim = Claim { rank, epoch, id };
        let sees = best_holder(self.peers().map(|peer| peer.claim));
        self.own = Opinion { claim, sees, has_router: senses.has_router, misses: senses.misses.clone() };

        let next_epoch = if self.peers.is_empty() { 0 } else { self.highest_epoch.saturating_add(1) };
        if epoch.is_none() {
            // If its router answers and this one's doesn't, it is alone only because this replica sends nothing.
            let is_mute = |id| !senses.has_router && self.peers.get(&id).is_some_and(|(peer, _)| peer.has_router);
            if !rival.is_some_and(|rival| rival.rank < rank || rival.is_alone() && !is_mute(rival.id)) {
                self.handover = 2 * HANDOVER_DELAY;
            }
            let is_best = self.peers().all(|peer| peer.claim.epoch.is_some() || peer.claim < claim);
            if !has_listened || rank == Rank::Out || !is_best || rival.is_some() && !self.handover.is_zero() {
                return None;
            }
            (self.own.claim.epoch, self.succession, self.handover) = (Some(next_epoch), SUCCESSION, HANDOVER_DELAY);
            return Some(Step::Take);
        }
        if !is_cut_off && self.peers().all(|peer| peer.claim.rank <= rank || peer.claim.is_alone()) {
            self.handover = HANDOVER_DELAY;
        }
        let is_beaten = rival.is_some_and(|rival| rival > claim && (claim.is_alone() || !rival.is_alone()));
        if rank == Rank::Out || self.handover.is_zero() || is_beaten {
            (self.own.claim.epoch, self.handover) = (None, 2 * HANDOVER_DELAY);
            return Some(Step::Release);
        }
        // After its own stall, it knows only old heartbeats, in which nobody has taken over yet.
        if has_listened && (claim.is_alone() || self.peers.is_empty()) {
            self.own.claim.epoch = Some(next_epoch);
        }
        rival.map(|_| Step::Insist)
    }
}
