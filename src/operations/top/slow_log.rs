//! The slow-request log. A line names the client, the target and the steps, and has no query string, credential or body.

use std::cmp::Reverse;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use super::keys::{ObjectKey, Operation};
use super::request::{CountedStep, RunningRequest};

/// The tracing target of this module's lines.
pub(crate) const SLOW_LOG_TARGET: &str = module_path!();
pub(super) const MAX_LINES_PER_PERIOD: u64 = 5;
const MAX_STEPS_PER_LINE: usize = 6;

#[derive(Default)]
pub(super) struct SlowLog {
    /// The slow requests of this period, whether they were logged or not.
    requests: AtomicU64,
}

impl SlowLog {
    /// Logs a request that has ended, unless the period has had its lines.
    pub fn write(&self, request: &RunningRequest, took: Duration) {
        if self.requests.fetch_add(1, Relaxed) >= MAX_LINES_PER_PERIOD {
            return;
        }
        let client = request.client().report();
        let operation = Operation::of(&request.info);
        let object = ObjectKey::of(&request.info);
        tracing::info!(
            user = client.user,
            impersonated_by = client.impersonated_by,
            address = client.address,
            user_agent = client.user_agent,
            verb = operation.verb.to_string(),
            resource = operation.resource.to_string(),
            namespace = (!object.namespace.is_empty()).then(|| object.namespace.to_string()),
            name = (!object.name.is_empty()).then(|| object.name.to_string()),
            code = request.status.map(|status| status.as_u16()),
            took_ms = took.as_millis() as u64,
            steps = describe(request.steps.clone()),
            "slow request"
        );
    }

    /// Logs and returns the number of suppressed lines, and allows new ones.
    pub fn close_period(&self) -> u64 {
        let suppressed = self.requests.swap(0, Relaxed).saturating_sub(MAX_LINES_PER_PERIOD);
        if suppressed > 0 {
            tracing::info!(suppressed, "more requests were slow than the log shows; `kontiki top` counts all of them");
        }
        suppressed
    }
}

/// For example `admission-webhook policy.example.com 2003ms, raft 4ms`.
fn describe(mut steps: Vec<CountedStep>) -> String {
    steps.sort_by_key(|step| Reverse(step.time));
    let describe_step = |CountedStep { key, time }: &CountedStep| {
        let space = if key.name.is_empty() { "" } else { " " };
        format!("{}{space}{} {}ms", key.label, key.name, time.as_millis())
    };
    steps.iter().take(MAX_STEPS_PER_LINE).map(describe_step).collect::<Vec<_>>().join(", ")
}
