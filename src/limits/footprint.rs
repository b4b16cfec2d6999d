//! Holds the memory that the process really has to its limit. Budgets count only what somebody charges, and add up to more than
//! the limit.
//!
//! The [`Governor`] decides, and gets its measurements from its caller. The [`Footprint`] is what requests see of it.
//! docs/design/memory.md has the invariants.

use std::fmt;
use std::sync::LazyLock;
use std::time::Duration;

use kontiki_base::metrics::{Counted, counters, gauge};
use parking_lot::Mutex;
use prometheus::{IntCounterVec, IntGauge};
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, timeout};

use crate::sizing::MIN_LIMIT_BYTES;
use crate::{Budget, MemoryLimit, Owner};

/// The kernel charges the pages of the program to its cgroup too. Without room for them, it reads them from the disk again and again.
const CODE_BYTES: u64 = 16 << 20;
/// Both are parts of what the code leaves of the limit. The rest is for the kernel, and the requests that are running.
const SHORT_PERCENT: u64 = 75;
const EXHAUSTED_PERCENT: u64 = 85;
/// A level ends this far below its threshold.
const HYSTERESIS_PERCENT: u64 = 5;
/// Caches are dropped again after this much growth. Otherwise a replica that stays near its limit would have none.
const REGROWTH_PERCENT: u64 = 2;
/// While writes are refused, they are also dropped after this many steps. They may have taken the place of what was deleted.
const MAX_STEPS_WITH_CACHES: u32 = 20;
/// A measurement is valid until growth at this rate would make memory short, and at least for the minimum.
const MAX_BYTES_PER_MILLISECOND: u64 = 1 << 20;
const MIN_VALIDITY: Duration = Duration::from_millis(10);
/// After this time, the next costly request begins beside one that still runs. That may be waiting for a webhook.
const MAX_TURN: Duration = Duration::from_secs(1);

pub static METRICS: LazyLock<Metrics> = LazyLock::new(|| Metrics {
    used: gauge("kontiki_memory_used_bytes", "Anonymous memory of this process, including that of RocksDB."),
    level: gauge(
        "kontiki_memory_level",
        "0 if this process is well within its memory limit, 1 if costly requests take turns, 2 if the cluster refuses to grow.",
    ),
    waiting: gauge("kontiki_memory_requests_waiting", "Number of costly requests that wait because memory is short."),
    measures: counters(
        "kontiki_memory_measures_total",
        "What this process has done near its memory limit: dropped_caches, delayed_request, refused_write or refused_request.",
        &["measure"],
    ),
});
kontiki_base::catalog_metrics!(METRICS);

pub struct Metrics {
    used: IntGauge,
    level: IntGauge,
    waiting: IntGauge,
    measures: IntCounterVec,
}

impl Metrics {
    pub fn count(&self, measure: &str) {
        self.measures.with_label_values(&[measure]).inc();
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    Ample,
    /// Costly requests take turns.
    Short,
    /// The cluster also refuses writes that add data, unless they are essential.
    Exhausted,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reading {
    pub used_bytes: u64,
    pub limit_bytes: u64,
    pub level: Level,
}

impl Reading {
    fn part(&self, percent: u64) -> u64 {
        self.limit_bytes.saturating_sub(CODE_BYTES) / 100 * percent
    }
}

/// Continues the name of a replica.
impl fmt::Display for Reading {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [used, limit] = [self.used_bytes, self.limit_bytes].map(|bytes| bytes as f64 / f64::from(1 << 20));
        write!(f, "uses {used:.0} MiB, {:.0}% of its memory limit of {limit:.0} MiB", 100.0 * used / limit)?;
        f.write_str(match self.level {
            Level::Ample => "",
            Level::Short => ", so large requests take turns",
            Level::Exhausted => ", so creates, and updates that add data, are refused",
        })
    }
}

/// What the [`Governor`] measures and acts on.
pub trait Process {
    fn used_bytes(&self) -> u64;
    /// Returns the pages that the allocator keeps for later use.
    fn return_pages(&self);
    fn drop_caches(&self);
}

pub struct Governor {
    last: Reading,
    /// The lowest use since the caches were last dropped.
    low_bytes: u64,
    steps_with_caches: u32,
}

impl Governor {
    pub fn new(limit: MemoryLimit) -> Governor {
        let last = Reading { used_bytes: 0, limit_bytes: limit.0, level: Level::Ample };
        Governor { last, low_bytes: 0, steps_with_caches: 0 }
    }

    /// Frees what it must, the cheapest first. Only what is still in use after that counts for the level.
    pub fn step(&mut self, process: &impl Process) -> Reading {
        let last = self.last;
        let percent = |level, percent| percent - if last.level >= level { HYSTERESIS_PERCENT } else { 0 };
        let short = last.part(percent(Level::Short, SHORT_PERCENT));
        // One member with a mistaken limit must not stop a cluster that fits the smallest supported one.
        let supported = Reading { limit_bytes: last.limit_bytes.max(MIN_LIMIT_BYTES), ..last };
        let exhausted = supported.part(percent(Level::Exhausted, EXHAUSTED_PERCENT));
        let mut used = process.used_bytes();
        if used >= short {
            process.return_pages();
            used = process.used_bytes();
        }
        let has_grown = used >= self.low_bytes + last.part(REGROWTH_PERCENT);
        self.steps_with_caches = self.steps_with_caches.saturating_add(1);
        let is_due = last.level < Level::Exhausted || self.steps_with_caches >= MAX_STEPS_WITH_CACHES;
        if used >= short && has_grown || used >= exhausted && is_due {
            process.drop_caches();
            process.return_pages();
            used = process.used_bytes();
            (self.low_bytes, self.steps_with_caches) = (used, 0);
        }
        self.low_bytes = self.low_bytes.min(used);
        let level = match used {
            _ if used >= exhausted => Level::Exhausted,
            _ if used >= short => Level::Short,
            _ => Level::Ample,
        };
        self.last = Reading { used_bytes: used, level, ..last };
        self.last
    }
}

/// The latest [`Reading`], and the queue of costly requests.
pub struct Footprint {
    measure: fn() -> u64,
    /// With the time until which its use is valid.
    latest: Mutex<(Reading, Instant)>,
    alarm: Notify,
    new_level: Notify,
    turns: Budget,
}

/// The next costly request begins when this is dropped.
pub struct Turn {
    _running: oneshot::Sender<()>,
}

impl Footprint {
    pub fn of_process(limit: MemoryLimit) -> Footprint {
        Footprint::new(limit, crate::cgroup::anonymous_bytes)
    }

    fn new(limit: MemoryLimit, measure: fn() -> u64) -> Footprint {
        let latest = Mutex::new((Governor::new(limit).last, Instant::now()));
        Footprint {
            measure,
            latest,
            alarm: Notify::new(),
            new_level: Notify::new(),
            turns: Budget::per_owner(1).with_total(1),
        }
    }

    pub fn measure(&self) -> u64 {
        (self.measure)()
    }

    pub fn reading(&self) -> Reading {
        self.latest.lock().0
    }

    /// Takes the result of a step of the governor.
    pub fn publish(&self, reading: Reading) {
        METRICS.used.set(reading.used_bytes as i64);
        METRICS.level.set(reading.level as i64);
        let (before, _) = std::mem::replace(&mut *self.latest.lock(), dated(reading));
        if before.level != reading.level {
            self.new_level.notify_one();
        }
    }

    /// Resolves when the level has changed since the last call.
    pub async fn new_level(&self) {
        self.new_level.notified().await;
    }

    /// Whether costly requests need a turn. A burst can't wait for the governor's next step, so this measures too, and wakes it.
    pub fn is_short(&self) -> bool {
        let mut latest = self.latest.lock();
        let is_high = |reading: &Reading| reading.used_bytes >= reading.part(SHORT_PERCENT);
        if latest.0.level == Level::Ample && Instant::now() >= latest.1 {
            *latest = dated(Reading { used_bytes: self.measure(), ..latest.0 });
            if is_high(&latest.0) {
                self.alarm.notify_one();
            }
        }
        latest.0.level > Level::Ample || is_high(&latest.0)
    }

    /// Whether this much more fits beside the code. If not, the kernel is about to kill the process.
    pub fn has_room(&self, bytes: u64) -> bool {
        let (is_short, reading) = (self.is_short(), self.reading());
        let supported = Reading { limit_bytes: reading.limit_bytes.max(MIN_LIMIT_BYTES), ..reading };
        let is_far = !is_short && reading.used_bytes + bytes < reading.part(SHORT_PERCENT);
        let has_room = is_far || self.measure() + bytes <= supported.part(100);
        if !has_room {
            METRICS.count("refused_request");
        }
        has_room
    }

    /// Resolves when a request has found memory short, and the governor hasn't.
    pub async fn alarm(&self) {
        self.alarm.notified().await;
    }

    /// Waits until no other costly request runs. Owners alternate.
    pub async fn turn(&self, owner: Owner) -> Turn {
        let permit = match self.turns.try_acquire(owner, 1) {
            Some(permit) => permit,
            None => {
                METRICS.count("delayed_request");
                let _waiting = Counted::new(METRICS.waiting.clone());
                self.turns.acquire(owner, 1).await
            }
        };
        let (running, ended) = oneshot::channel();
        tokio::spawn(async move {
            let _ = timeout(MAX_TURN, ended).await;
            drop(permit);
        });
        Turn { _running: running }
    }
}

fn dated(reading: Reading) -> (Reading, Instant) {
    let room = reading.part(SHORT_PERCENT).saturating_sub(reading.used_bytes);
    (reading, Instant::now() + Duration::from_millis(room / MAX_BYTES_PER_MILLISECOND).max(MIN_VALIDITY))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};

    use super::Level::{Ample, Exhausted, Short};
    use super::*;

    /// The model counts in this unit, which is a percent of what the code leaves.
    const PERCENT: u64 = 1 << 20;
    const LIMIT: MemoryLimit = MemoryLimit(CODE_BYTES + 100 * PERCENT);

    #[derive(Default)]
    struct Model {
        live: Cell<u64>,
        cached: Cell<u64>,
        freed: Cell<u64>,
    }

    impl Process for Model {
        fn used_bytes(&self) -> u64 {
            PERCENT * (self.live.get() + self.cached.get() + self.freed.get())
        }

        fn return_pages(&self) {
            self.freed.set(0);
        }

        fn drop_caches(&self) {
            self.freed.set(self.freed.get() + self.cached.take());
        }
    }

    /// Takes steps with live, cached and freed bytes. Returns the level and the last two after it.
    fn run<const N: usize>(steps: [[u64; 3]; N]) -> [(Level, u64, u64); N] {
        let mut governor = Governor::new(LIMIT);
        steps.map(|[live, cached, freed]| {
            let model = Model { live: live.into(), cached: cached.into(), freed: freed.into() };
            (governor.step(&model).level, model.cached.get(), model.freed.get())
        })
    }

    fn levels<const N: usize>(live: [u64; N]) -> [Level; N] {
        run(live.map(|live| [live, 0, 0])).map(|(level, ..)| level)
    }

    #[test]
    fn freed_pages_go_first_then_caches_and_neither_slows_a_request() {
        assert_eq!(run([[50, 10, 14]]), [(Ample, 10, 14)]);
        assert_eq!(run([[50, 10, 40]; 5]), [(Ample, 10, 0); 5]);
        assert_eq!(run([[50, 40, 10]; 5]), [(Ample, 0, 0); 5]);
    }

    #[test]
    fn caches_are_dropped_again_only_after_growth() {
        let cached = run([[76, 5, 0], [76, 1, 0], [76, 2, 0], [72, 0, 0], [72, 2, 0]]).map(|(_, cached, _)| cached);
        assert_eq!(cached, [0, 1, 0, 0, 0]);
    }

    #[test]
    fn shortage_ends_below_its_threshold() {
        assert_eq!(levels([74, 75, 70, 69, 74]), [Ample, Short, Short, Ample, Ample]);
        assert_eq!(levels([84, 85, 80, 79, 84]), [Short, Exhausted, Exhausted, Short, Short]);
    }

    #[test]
    fn limit_below_the_supported_one_refuses_nothing_that_fits_that() {
        let level = |live: u64| {
            Governor::new(MemoryLimit(1 << 20)).step(&Model { live: live.into(), ..Model::default() }).level
        };
        assert_eq!([level(60), level(70)], [Short, Exhausted]);
    }

    /// Clients add objects of any cost, fill caches and leave garbage, and an operator sometimes deletes.
    #[test]
    fn no_mix_of_work_reaches_the_limit_or_is_refused_for_memory_that_could_be_freed() {
        for seed in 0..200 {
            let (mut rng, mut governor, model) = (StdRng::seed_from_u64(seed), Governor::new(LIMIT), Model::default());
            let (mut level, mut refusals, mut needless) = (Ample, 0, 0);
            for step in 0..2000 {
                let grow = |part: &Cell<u64>, more: u64| part.set(part.get() + more);
                grow(&model.live, if level == Exhausted { 0 } else { rng.random_range(0..5) });
                grow(&model.cached, rng.random_range(0..4) * u64::from(step % 100 < 50));
                grow(&model.freed, rng.random_range(0..4));
                if rng.random_ratio(1, 50) {
                    grow(&model.freed, model.live.replace(rng.random_range(0..=model.live.get())) - model.live.get());
                }
                assert!(model.used_bytes() < 100 * PERCENT, "seed {seed}");
                level = governor.step(&model).level;
                needless = if level == Exhausted && model.live.get() < 80 { needless + 1 } else { 0 };
                assert!(needless <= 20, "seed {seed}");
                refusals += u32::from(level == Exhausted);
            }
            assert!(refusals > 0, "seed {seed}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn request_notices_a_burst_and_wakes_the_governor() {
        static USED: AtomicU64 = AtomicU64::new(150 << 20);
        let footprint = Footprint::new(MemoryLimit(CODE_BYTES + (1000 << 20)), || USED.load(Relaxed));
        assert!(!footprint.is_short());
        USED.store(800 << 20, Relaxed);
        tokio::time::sleep(Duration::from_millis(599)).await;
        assert!(!footprint.is_short(), "far from the limit, a measurement lasts");
        tokio::time::sleep(Duration::from_millis(1)).await;
        assert!(footprint.is_short());
        timeout(MAX_TURN, footprint.alarm()).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn turn_ends_with_its_request_or_after_its_time() {
        let (footprint, began) = (Footprint::new(LIMIT, || 0), Instant::now());
        drop(footprint.turn(Owner(1)).await);
        let _hanging = footprint.turn(Owner(1)).await;
        assert_eq!(began.elapsed(), Duration::ZERO);
        footprint.turn(Owner(2)).await;
        assert_eq!(began.elapsed(), MAX_TURN);
    }

    #[test]
    fn room_ends_at_what_the_code_leaves() {
        let (ample, short) = (Footprint::new(LIMIT, || 10 * PERCENT), Footprint::new(LIMIT, || 99 * PERCENT));
        assert_eq!([90, 91].map(|more| ample.has_room(more * PERCENT)), [true, false]);
        assert_eq!([1, 2].map(|more| short.has_room(more * PERCENT)), [true, false]);
    }
}
