//! A running request, and the rules by which its measurements enter the tables.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::StatusCode;
use kontiki_base::request::{RequestInfo, Verb};
use kontiki_base::user::User;
use kontiki_limits::meter::{Meter, Reading, Step};
use kontiki_resources::connect::connects;
use kontiki_server::health;

use super::fsync::QuorumFsync;
use super::keys::{ClientKey, ObjectKey, Operation, StepKey, UserAgent};
use super::report::Usage;
use super::tables::{StepCounts, Tables, WriteCounts};

/// The duration from which the steps of a request are counted.
pub(super) const SLOW: Duration = Duration::from_millis(100);
/// The duration from which a request is also logged, and counts for the hint of the status.
const VERY_SLOW: Duration = Duration::from_millis(500);
/// Shorter steps are left out.
const MIN_STEP_TIME: Duration = Duration::from_millis(1);

pub(super) struct RunningRequest {
    pub meter: Meter,
    pub info: Arc<RequestInfo>,
    /// `None` until the request is authenticated.
    pub user: Option<Arc<User>>,
    agent: UserAgent,
    address: IpAddr,
    is_dry_run: bool,
    /// `None` until the response begins.
    pub status: Option<StatusCode>,
    /// What the tables have counted this request as, so far.
    pub counted_as: Severity,
    /// The steps that the tables have so far. Empty unless the request is slow.
    pub steps: Vec<CountedStep>,
}

/// Each level includes those before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Severity {
    Uncounted,
    Ordinary,
    Slow,
    VerySlow,
}

#[derive(Clone, Copy)]
pub(super) struct CountedStep {
    pub key: StepKey,
    pub time: Duration,
}

/// What a request has done since its previous sample.
pub(super) struct Sample {
    reading: Reading,
    pub age: Duration,
    pub severity: Severity,
    steps: Vec<CountedStep>,
    /// The step that a slow request is in.
    current_step: Option<StepKey>,
}

impl RunningRequest {
    pub fn new(info: Arc<RequestInfo>, agent: &[u8], address: IpAddr, is_dry_run: bool) -> RunningRequest {
        RunningRequest {
            meter: Meter::start(),
            info,
            user: None,
            agent: UserAgent::new(agent),
            address,
            is_dry_run,
            status: None,
            counted_as: Severity::Uncounted,
            steps: Vec::new(),
        }
    }

    pub fn client(&self) -> ClientKey {
        ClientKey::new(self.user.as_deref(), self.agent, self.address)
    }

    /// Whether the request is meant to stay open, so that its age says nothing.
    pub fn is_stream(&self) -> bool {
        let has_started = self.status.is_some_and(|status| status.is_success() || status.is_informational());
        (self.info.verb == Verb::Watch && has_started) || connects(&self.info)
    }

    /// Health checks and administrative requests wait for other members by design.
    fn is_expected_to_wait(&self) -> bool {
        health::is_check(&self.info.path) || self.info.path.starts_with("/kontiki/")
    }

    /// Reads and resets the meter.
    pub fn sample(&self, now: Instant, fsync: impl Fn() -> Option<QuorumFsync>) -> Sample {
        let (reading, age) = self.meter.take_reading(now);
        let mut sample = Sample { reading, age, severity: Severity::Ordinary, steps: Vec::new(), current_step: None };
        if age < SLOW || self.is_expected_to_wait() {
            return sample;
        }

        let is_stream = self.is_stream();
        let was_slow = self.counted_as >= Severity::Slow;
        self.meter.take_steps(now, |spent| {
            if is_stream {
                let is_idle_or_busy = matches!(spent.step, Step::Other | Step::Processing | Step::CpuQueue);
                let is_stalled = spent.time >= SLOW || (was_slow && spent.is_current);
                if is_idle_or_busy || !is_stalled {
                    return;
                }
            }

            let mut step = CountedStep { key: StepKey::new(spent.step.label(), spent.name), time: spent.time };
            let mut main_key = step.key;
            if spent.step == Step::RaftCommit
                && let Some(fsync) = fsync()
            {
                let time = fsync.max_wait.saturating_sub(self.time_in(&fsync.key)).min(step.time);
                step.time -= time;
                sample.steps.push(CountedStep { key: fsync.key, time });
                if time > step.time {
                    main_key = fsync.key;
                }
            }
            sample.steps.push(step);
            if spent.is_current {
                sample.current_step = Some(main_key);
            }
        });

        sample.severity = match is_stream {
            true if sample.steps.is_empty() => Severity::Ordinary,
            false if age >= VERY_SLOW => Severity::VerySlow,
            _ => Severity::Slow,
        };
        sample
    }

    fn time_in(&self, key: &StepKey) -> Duration {
        self.steps.iter().find(|step| step.key == *key).map_or(Duration::ZERO, |step| step.time)
    }

    /// Counts a sample of a request that goes on.
    pub fn count_progress(&mut self, sample: &Sample, tables: &mut Tables) {
        let is_idle = sample.reading == Reading::default() && sample.steps.is_empty();
        if is_idle {
            return;
        }
        // The request itself is counted once its user is known.
        let severity = if self.user.is_some() { sample.severity } else { Severity::Uncounted };
        self.count(&self.client(), sample, severity, Usage::default(), tables);
    }

    /// Counts the last sample, and the outcome.
    pub fn count_end(&mut self, sample: &Sample, tables: &mut Tables) {
        let client = self.client();
        let code = self.status.map_or(0, |status| status.as_u16());
        let outcome = Usage {
            throttled: (code == 429).into(),
            denied: matches!(code, 401 | 403).into(),
            failed: (code >= 500).into(),
            ..Usage::default()
        };
        self.count(&client, sample, sample.severity, outcome, tables);

        let counts = match code {
            200..300 => WriteCounts { writes: 1, conflicts: 0 },
            409 => WriteCounts { writes: 0, conflicts: 1 },
            _ => return,
        };
        if let Some(object) = ObjectKey::written_by(&self.info).filter(|_| !self.is_dry_run && !self.is_stream()) {
            tables.add_write(object, &client, counts);
        }
    }

    /// Adds the request to the numbers that describe the present: open watches, running requests and waiting requests.
    pub fn count_presence(&self, sample: &Sample, tables: &mut Tables) {
        let client = self.client();
        let operation = Operation::of(&self.info);
        let is_watch = self.info.verb == Verb::Watch;
        let usage = Usage { watches: is_watch.into(), running: (!is_watch).into(), ..Usage::default() };
        tables.add_usage(&client, &operation, usage);
        if let Some(step) = sample.current_step {
            tables.add_step(step, &client, &operation, StepCounts { waiting: 1, ..StepCounts::default() });
        }
    }

    fn count(&mut self, client: &ClientKey, sample: &Sample, severity: Severity, outcome: Usage, tables: &mut Tables) {
        let operation = Operation::of(&self.info);
        let newly = |level: Severity| u64::from(self.counted_as < level && level <= severity);
        let usage = Usage {
            cpu_seconds: sample.reading.cpu_nanos as f64 / 1e9,
            requests: newly(Severity::Ordinary),
            received_bytes: sample.reading.received_bytes,
            sent_bytes: sample.reading.sent_bytes,
            slow: newly(Severity::Slow),
            ..outcome
        };
        tables.add_usage(client, &operation, usage);
        tables.very_slow += newly(Severity::VerySlow);
        self.counted_as = self.counted_as.max(severity);

        for step in sample.steps.iter().filter(|step| step.time >= MIN_STEP_TIME) {
            let known = self.steps.iter_mut().find(|known| known.key == step.key);
            let counts = StepCounts { time: step.time, requests: known.is_none().into(), waiting: 0 };
            tables.add_step(step.key, client, &operation, counts);
            match known {
                Some(known) => known.time += step.time,
                None => self.steps.push(*step),
            }
        }
    }
}
