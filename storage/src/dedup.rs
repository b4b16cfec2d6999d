//! Deduplication of proposals. The replicated state contains the outcomes of recent proposals for each client. Which
//! ones are retained depends only on the applied proposals, so it is the same on all replicas.
//!
//! A *client* is one run of a replica that proposes. A proposal is *settled* once its client has acknowledged the outcome, which
//! can then be forgotten.

use std::collections::VecDeque;
use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use crate::command::{Outcome, Proposal};

/// The number of remembered clients. The one with the oldest last proposal is evicted first.
const MAX_CLIENTS: usize = 4096;
/// The number of remembered outcomes for each client.
const MAX_OUTCOMES: usize = 8192;
/// Rows of settled outcomes are deleted from disk in ranges of this many sequence numbers.
const SWEEP_INTERVAL: u64 = 1024;

#[derive(Debug, Clone, Default)]
pub(crate) struct Dedup {
    pub(crate) clients: OrdMap<u64, Client>,
    /// Counts proposals. Serves as the clock for evictions.
    pub(crate) tick: u64,
    pub(crate) evictions: u64,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Client {
    pub(crate) head: ClientHead,
    pub(crate) outcomes: Outcomes,
}

/// A client's unsettled outcomes, ordered by sequence number. Every restart of a replica leaves a client with about one
/// outcome behind, for which a tree would allocate a whole node.
#[derive(Debug, Clone, Default)]
pub(crate) struct Outcomes(Arc<VecDeque<(u64, Outcome)>>);

impl Outcomes {
    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = &(u64, Outcome)> {
        self.0.iter()
    }

    /// Adds the outcome of a sequence number that has none yet.
    pub(crate) fn insert(&mut self, sequence: u64, outcome: Outcome) {
        let position = self.count_below(sequence);
        Arc::make_mut(&mut self.0).insert(position, (sequence, outcome));
    }

    fn get(&self, sequence: u64) -> Option<Outcome> {
        let (found, outcome) = self.0.get(self.count_below(sequence))?;
        (*found == sequence).then_some(*outcome)
    }

    fn remove_below(&mut self, sequence: u64) {
        let count = self.count_below(sequence);
        Arc::make_mut(&mut self.0).drain(..count);
    }

    fn count_below(&self, sequence: u64) -> usize {
        self.0.partition_point(|(stored, _)| *stored < sequence)
    }

    fn oldest_sequence(&self) -> Option<u64> {
        self.0.front().map(|(sequence, _)| *sequence)
    }
}

/// A client's bookkeeping, which is stored as one row.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClientHead {
    /// Smaller sequence numbers are settled or forgotten.
    pub(crate) floor: u64,
    /// Rows of smaller sequence numbers were deleted from disk.
    pub(crate) swept: u64,
    /// The tick of the last proposal.
    pub(crate) used: u64,
}

/// The changes of one apply, to be written to disk.
#[derive(Debug, Default)]
pub(crate) struct DedupChanges {
    /// The clients whose head has changed.
    pub(crate) touched: Vec<u64>,
    /// New outcomes, each with its client and sequence number.
    pub(crate) outcomes: Vec<(u64, u64, Outcome)>,
    /// The client, and the range of sequence numbers whose rows can be deleted.
    pub(crate) swept: Vec<(u64, u64, u64)>,
    pub(crate) evicted: Vec<u64>,
}

impl DedupChanges {
    /// Adds later changes.
    pub(crate) fn extend(&mut self, later: &DedupChanges) {
        later.evicted.iter().for_each(|client| self.evict(*client));
        for client in &later.touched {
            if !self.touched.contains(client) {
                self.touched.push(*client);
            }
        }
        self.outcomes.extend_from_slice(&later.outcomes);
        self.swept.extend_from_slice(&later.swept);
    }

    /// Drops pending changes of the client, in case it returns.
    fn evict(&mut self, client: u64) {
        self.touched.retain(|touched| *touched != client);
        self.outcomes.retain(|(of, ..)| *of != client);
        self.evicted.push(client);
    }
}

impl Dedup {
    /// The remembered outcome of a proposal. None if it must be applied.
    pub(crate) fn known(&mut self, proposal: &Proposal, changes: &mut DedupChanges) -> Option<Outcome> {
        if proposal.client == 0 {
            return None;
        }
        self.tick += 1;
        if !self.clients.contains_key(&proposal.client) {
            // An unknown client with settled proposals may have been evicted. Its outcomes are lost, so all its further
            // proposals are refused.
            let floor = if self.evictions > 0 && proposal.acknowledged > 1 { u64::MAX } else { 0 };
            self.make_room(changes);
            let head = ClientHead { floor, swept: 0, used: self.tick };
            self.clients.insert(proposal.client, Client { head, outcomes: Outcomes::default() });
        }
        let client = self.clients.get_mut(&proposal.client)?;
        client.head.used = self.tick;
        client.settle(proposal.acknowledged);
        if client.head.floor.saturating_sub(client.head.swept) >= SWEEP_INTERVAL {
            changes.swept.push((proposal.client, client.head.swept, client.head.floor));
            client.head.swept = client.head.floor;
        }
        if changes.touched.last() != Some(&proposal.client) {
            changes.touched.push(proposal.client);
        }
        if proposal.sequence < client.head.floor {
            return Some(Outcome::TooOld);
        }
        client.outcomes.get(proposal.sequence)
    }

    pub(crate) fn remember(&mut self, proposal: &Proposal, outcome: Outcome, changes: &mut DedupChanges) {
        let Some(client) = self.clients.get_mut(&proposal.client) else { return };
        client.outcomes.insert(proposal.sequence, outcome);
        changes.outcomes.push((proposal.client, proposal.sequence, outcome));
        if client.outcomes.iter().len() > MAX_OUTCOMES
            && let Some(oldest) = client.outcomes.oldest_sequence()
        {
            client.settle(oldest + 1);
        }
    }

    fn make_room(&mut self, changes: &mut DedupChanges) {
        while self.clients.len() >= MAX_CLIENTS {
            let Some((&oldest, _)) = self.clients.iter().min_by_key(|(_, client)| client.head.used) else { return };
            self.clients.remove(&oldest);
            self.evictions += 1;
            changes.evict(oldest);
        }
    }
}

impl Client {
    fn settle(&mut self, below: u64) {
        self.head.floor = self.head.floor.max(below);
        self.outcomes.remove_below(self.head.floor);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Replicas write at different times, but must have the same state after a restart.
    #[test]
    fn evicted_client_that_keeps_proposing_is_swept_once() {
        let mut dedup = Dedup { evictions: 1, ..Dedup::default() };
        let mut changes = DedupChanges::default();
        let proposal =
            Proposal { client: 1, sequence: 5, acknowledged: 5, command: crate::Command::Compact { before: 0 } };
        for _ in 0..2 {
            assert_eq!(dedup.known(&proposal, &mut changes), Some(Outcome::TooOld));
        }
        assert_eq!(changes.swept.len(), 1);
    }

    proptest::proptest! {
        #[test]
        fn outcomes_behave_like_a_map(steps in proptest::collection::vec((0..4, 0..20_u64), 0..60)) {
            let mut outcomes = Outcomes::default();
            let mut map = std::collections::BTreeMap::new();
            for (action, sequence) in steps {
                assert_eq!(outcomes.get(sequence), map.get(&sequence).copied());
                let outcome = Outcome::Committed { revision: sequence };
                if action == 0 {
                    outcomes.remove_below(sequence);
                    map = map.split_off(&sequence);
                } else if map.insert(sequence, outcome).is_none() {
                    outcomes.insert(sequence, outcome);
                }
                assert!(outcomes.iter().copied().eq(map.clone()));
            }
        }
    }

    #[test]
    fn eviction_drops_earlier_pending_rows() {
        let outcome = Outcome::Committed { revision: 1 };
        let mut pending = DedupChanges {
            touched: vec![1, 2],
            outcomes: vec![(1, 5, outcome), (2, 7, outcome)],
            ..DedupChanges::default()
        };
        pending.extend(&DedupChanges {
            touched: vec![1, 2],
            outcomes: vec![(1, 1, outcome)],
            swept: vec![(2, 0, 6)],
            evicted: vec![1],
        });
        assert_eq!((pending.touched, pending.evicted), (vec![2, 1], vec![1]));
        assert_eq!((pending.outcomes, pending.swept), (vec![(2, 7, outcome), (1, 1, outcome)], vec![(2, 0, 6)]));
    }
}
