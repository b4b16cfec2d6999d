//! Group commit: the leader holds batches back so that they share one log entry, its messages and its fsyncs. An entry
//! costs more CPU time than several writes, and a whole page on flash memory, however small it is.
//!
//! A batch first waits for the delay that its proposer allows. It then waits briefly for its *turn*, that is, for the
//! previous entry to commit. The first batch whose wait ends appends all held batches as one entry.
//!
//! A held batch is not in the log, and nothing is acknowledged. If it gets lost, its proposer retries, as it does after
//! any other lost message.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join;
use kontiki_storage::codec::CodecError;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use crate::model::config::Limits;
use crate::model::types::Batch;
use crate::peer::message::ProposeAnswer;

/// The longest time for which a batch is held.
const MAX_DELAY: Duration = Duration::from_secs(5);
/// The longest wait for the previous entry's outcome. It is short so that slow links and disks have many entries in
/// flight.
const MAX_TURN_WAIT: Duration = Duration::from_millis(5);
/// The maximum total size of held batches, with deltas expanded. A larger entry would take too long to encode and
/// apply.
const MAX_SHARED_BYTES: usize = 256 << 10;
/// The maximum number of held batches. One more causes all of them to be appended.
const MAX_HELD: usize = 32;
/// After this time without a write, a batch is held for all of its delay.
const QUIET: Duration = Duration::from_secs(2);
/// A delay up to this length is always used in full. It is too short to bring clients into step.
const SHORT_DELAY: Duration = Duration::from_millis(15);

/// The batches that the leader holds back. Clones share them.
#[derive(Clone)]
pub(crate) struct Deferral {
    state: Arc<Mutex<State>>,
    /// Locked from the append of an entry until its outcome.
    turn: Arc<tokio::sync::Mutex<()>>,
}

struct State {
    limits: Limits,
    held: Vec<Held>,
    /// Incremented whenever the held batches are taken, so that a proposer can tell whether its batch is still held.
    generation: u64,
    taken_at: Instant,
}

struct Held {
    batch: Batch,
    reply: oneshot::Sender<ProposeAnswer>,
}

impl Deferral {
    pub(crate) fn new(limits: Limits) -> Deferral {
        let state = State { limits, held: Vec::new(), generation: 0, taken_at: Instant::now() };
        Deferral { state: Arc::new(Mutex::new(state)), turn: Arc::default() }
    }

    pub(crate) fn held(&self) -> usize {
        self.state.lock().held.len()
    }

    /// Passes the batch to `append` within `delay` and [`MAX_TURN_WAIT`], as one entry with the others that are held.
    pub(crate) async fn propose<F: Future<Output = ProposeAnswer>>(
        &self,
        batch: Batch,
        delay: Duration,
        append: impl Fn(Batch) -> F,
    ) -> ProposeAnswer {
        let turn = delay.is_zero().then(|| self.turn.try_lock().ok()).flatten();
        let admission = self.state.lock().admit(&batch, delay, turn.is_some());
        let Ticket { mut answer, generation, hold } = match admission {
            Admission::Held(ticket) => ticket,
            Admission::AppendNow { earlier } if earlier.is_empty() => return append(batch).await,
            Admission::AppendNow { earlier } => {
                let ((), answer) = Box::pin(join(append_all(earlier, &append), append(batch))).await;
                return answer;
            }
        };

        let wait = async {
            if !hold.is_zero() {
                sleep(hold).await;
            }
            match turn {
                None => timeout(MAX_TURN_WAIT, self.turn.lock()).await.ok(),
                turn => turn,
            }
        };
        // The answer channel closes if the proposer that was appending this batch was canceled.
        let turn = tokio::select! {
            biased;
            answer = &mut answer => return answer.unwrap_or(ProposeAnswer::Unclear),
            turn = wait => turn,
        };
        let held = {
            let mut state = self.state.lock();
            if state.generation == generation { state.take() } else { Vec::new() }
        };
        Box::pin(append_all(held, &append)).await;
        drop(turn);
        answer.await.unwrap_or(ProposeAnswer::Unclear)
    }
}

/// What happens to a batch that has just arrived.
enum Admission {
    Held(Ticket),
    /// The batch gets an entry of its own, after one for the `earlier` batches that were held until now.
    AppendNow {
        earlier: Vec<Held>,
    },
}

/// What the proposer of a held batch keeps.
struct Ticket {
    answer: oneshot::Receiver<ProposeAnswer>,
    generation: u64,
    hold: Duration,
}

impl State {
    /// Holds the batch, unless it has nothing to wait for or doesn't fit into one entry with the held batches.
    fn admit(&mut self, batch: &Batch, delay: Duration, has_turn: bool) -> Admission {
        let nothing_to_wait_for = has_turn && self.held.is_empty();
        if nothing_to_wait_for || !self.has_room_for(batch) {
            return Admission::AppendNow { earlier: self.take() };
        }

        let (reply, answer) = oneshot::channel();
        self.held.push(Held { batch: batch.clone(), reply });
        let hold = hold_time(delay.min(MAX_DELAY), self.taken_at.elapsed());
        Admission::Held(Ticket { answer, generation: self.generation, hold })
    }

    fn has_room_for(&self, batch: &Batch) -> bool {
        let all = || self.held.iter().map(|held| &held.batch).chain([batch]);
        let count = |batch: &Batch| batch.proposals().map_or(0, |proposals| proposals.len());
        // The size comes first, because a large batch would be decoded to count its proposals.
        self.held.len() < MAX_HELD
            && all().map(Batch::expanded_size).sum::<usize>() <= MAX_SHARED_BYTES.min(self.limits.batch_bytes)
            && all().map(count).sum::<usize>() <= self.limits.batch
    }

    /// Removes all held batches, and returns those whose proposers are still waiting.
    fn take(&mut self) -> Vec<Held> {
        self.generation += 1;
        self.taken_at = Instant::now();
        self.held.drain(..).filter(|held| !held.reply.is_closed()).collect()
    }
}

/// How long to hold a batch: from a third of `delay` right after a write, up to all of it after [`QUIET`].
///
/// This brings clients into step that pause for the same time after each write. Of two such clients, the one after the longer
/// gap waits longer, and so approaches the other, until both share each sync. With equal waits they would never meet.
fn hold_time(delay: Duration, idle: Duration) -> Duration {
    let share = (1.0 + 2.0 * idle.min(QUIET).div_duration_f64(QUIET)) / 3.0;
    delay.mul_f64(share).max(delay.min(SHORT_DELAY))
}

/// Appends the batches as one entry, and gives each its part of the answer.
async fn append_all<F: Future<Output = ProposeAnswer>>(held: Vec<Held>, append: &impl Fn(Batch) -> F) {
    let (batches, replies): (Vec<_>, Vec<_>) = held.into_iter().map(|held| (held.batch, held.reply)).unzip();
    if batches.is_empty() {
        return;
    }
    let (answer, counts) = match merge(&batches) {
        Ok((merged, counts)) => (append(merged).await, counts),
        Err(error) => {
            tracing::error!(%error, "failed to merge proposal batches");
            return;
        }
    };
    let mut first = 0;
    for (reply, count) in replies.into_iter().zip(counts) {
        let part = match &answer {
            ProposeAnswer::Outcomes(all) => {
                ProposeAnswer::Outcomes(all.iter().skip(first).take(count).copied().collect())
            }
            ProposeAnswer::NotTaken => ProposeAnswer::NotTaken,
            ProposeAnswer::Unclear => ProposeAnswer::Unclear,
            ProposeAnswer::NoSpace => ProposeAnswer::NoSpace,
        };
        first += count;
        // An error means that the proposer is gone.
        drop(reply.send(part));
    }
}

/// Concatenates the batches. Also returns the number of proposals in each.
fn merge(batches: &[Batch]) -> Result<(Batch, Vec<usize>), CodecError> {
    let parts = batches.iter().map(Batch::proposals).collect::<Result<Vec<_>, _>>()?;
    let merged = match batches {
        [only] => only.clone(),
        _ => Batch::new(parts.concat(), batches.iter().find_map(Batch::trace))?,
    };
    Ok((merged, parts.iter().map(|part| part.len()).collect()))
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use kontiki_storage::{Command, Outcome, Proposal};

    use super::*;

    const DELAY: Duration = Duration::from_millis(90);

    /// A log that answers each proposal with its sequence number.
    struct Leader {
        deferral: Deferral,
        entries: Mutex<Vec<Vec<u64>>>,
        commit: Duration,
    }

    impl Leader {
        fn new() -> Leader {
            Leader {
                deferral: Deferral::new(Limits::default()),
                entries: Mutex::default(),
                commit: Duration::from_millis(2),
            }
        }

        async fn propose(&self, sequences: &[u64], delay: Duration) {
            let proposal =
                |&sequence| Proposal { client: 1, sequence, acknowledged: 0, command: Command::Compact { before: 0 } };
            let outcomes = |sequences: &[u64]| -> Vec<_> {
                sequences.iter().map(|&revision| Outcome::Committed { revision }).collect()
            };
            let append = |batch: Batch| async move {
                let sequences: Vec<_> = batch.proposals().unwrap().iter().map(|proposal| proposal.sequence).collect();
                self.entries.lock().push(sequences.clone());
                sleep(self.commit).await;
                ProposeAnswer::Outcomes(outcomes(&sequences))
            };
            let batch = Batch::new(sequences.iter().map(proposal).collect(), None).unwrap();
            let answer = self.deferral.propose(batch, delay, append).await;
            assert!(matches!(&answer, ProposeAnswer::Outcomes(own) if *own == outcomes(sequences)), "{answer:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn any_write_takes_held_batches_along_at_once() {
        let leader = Leader::new();
        let began = Instant::now();
        let large: Vec<u64> = (10..50_000).collect();
        join_all([
            leader.propose(&[1, 2], DELAY),
            leader.propose(&[3], MAX_DELAY),
            leader.propose(&[4], Duration::ZERO),
        ])
        .await;
        join_all([leader.propose(&[5], DELAY), leader.propose(&large, Duration::ZERO)]).await;
        assert!(began.elapsed() < DELAY / 3);
        assert_eq!(*leader.entries.lock(), [vec![1, 2, 3, 4], vec![5], large]);
    }

    #[tokio::test(start_paused = true)]
    async fn writes_wait_together_for_the_entry_before_them_unless_it_is_slow() {
        for (commit, all_done) in [(2, 4), (600, 605)] {
            let leader = Leader { commit: Duration::from_millis(commit), ..Leader::new() };
            let began = Instant::now();
            join_all([&[1], &[2], &[3], &[4]].map(|one| leader.propose(one, Duration::ZERO))).await;
            assert_eq!(began.elapsed().as_millis(), all_done);
            leader.propose(&[5], Duration::ZERO).await;
            assert_eq!(began.elapsed().as_millis(), all_done + u128::from(commit), "a lone write doesn't wait");
            assert_eq!(*leader.entries.lock(), [vec![1], vec![2, 3, 4], vec![5]]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn joined_entries_keep_to_the_limits() {
        let all = Limits::default();
        let command = Command::Compact { before: 0 };
        let one = Batch::new(vec![Proposal { client: 1, sequence: 1, acknowledged: 0, command }], None).unwrap();
        for limits in [Limits { batch: 2, ..all }, Limits { batch_bytes: 2 * one.expanded_size(), ..all }] {
            let leader = Leader { deferral: Deferral::new(limits), ..Leader::new() };
            join_all([&[1], &[2], &[3], &[4]].map(|one| leader.propose(one, Duration::ZERO))).await;
            assert_eq!(*leader.entries.lock(), [vec![1], vec![2, 3], vec![4]], "{limits:?}");
        }
    }

    #[test]
    fn short_delay_is_neither_cut_nor_exceeded() {
        let delay = Duration::from_millis(12);
        assert_eq!([Duration::ZERO, QUIET].map(|idle| hold_time(delay, idle)), [delay; 2]);
    }

    #[tokio::test(start_paused = true)]
    async fn cancelled_write_gives_up_its_turn() {
        let leader = Leader::new();
        assert!(timeout(leader.commit / 2, leader.propose(&[1], Duration::ZERO)).await.is_err());
        let began = Instant::now();
        leader.propose(&[2], Duration::ZERO).await;
        assert_eq!(began.elapsed(), leader.commit);
    }

    #[tokio::test(start_paused = true)]
    async fn held_batches_are_limited_and_abandoned_ones_dropped() {
        let leader = Leader::new();
        assert!(timeout(DELAY / 9, leader.propose(&[99], DELAY)).await.is_err());
        let all: Vec<u64> = (0..MAX_HELD as u64).collect();
        let began = Instant::now();
        let proposals = all.chunks(1).map(|one| tokio::task::unconstrained(leader.propose(one, MAX_DELAY)));
        join_all(proposals).await;
        assert!(began.elapsed() < DELAY);
        assert_eq!(*leader.entries.lock(), all.chunks(MAX_HELD - 1).collect::<Vec<_>>());
    }

    #[tokio::test(start_paused = true)]
    async fn periodic_clients_fall_into_step() {
        const RENEWALS: usize = 100;
        for offset in [300, 900, 1200, 1900] {
            let leader = Leader::new();
            let client = async |id: u64| {
                sleep(Duration::from_millis(id * offset)).await;
                for _ in 0..RENEWALS {
                    let began = Instant::now();
                    leader.propose(&[id], DELAY).await;
                    assert!(began.elapsed() < DELAY + Duration::from_millis(5));
                    sleep(QUIET).await;
                }
            };
            join(client(0), client(1)).await;
            let shared = leader.entries.lock().iter().filter(|entry| entry.len() == 2).count();
            assert!(shared > RENEWALS / 2, "{shared} with an offset of {offset} ms");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn rare_client_with_a_long_delay_stays_in_step_despite_its_jitter() {
        const RENEWALS: u64 = 40;
        for offset in [200, 700, 1200, 1700] {
            let leader = Leader::new();
            let frequent = async {
                for _ in 0..5 * RENEWALS {
                    leader.propose(&[0], DELAY).await;
                    sleep(QUIET).await;
                }
            };
            let rare = async {
                sleep(Duration::from_millis(offset)).await;
                for renewal in 0..RENEWALS {
                    leader.propose(&[1], Duration::from_millis(600)).await;
                    let jitter = Duration::from_millis(renewal * 173 % 400);
                    sleep(5 * QUIET + jitter).await;
                }
            };
            join(frequent, rare).await;
            let alone = leader.entries.lock().iter().filter(|entry| **entry == [1]).count();
            assert!(alone <= 8, "{alone} with an offset of {offset} ms");
        }
    }
}
