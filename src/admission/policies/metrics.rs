//! Metrics of policies, with kube-apiserver's names and labels.

use std::sync::LazyLock;
use std::time::Duration;

use kontiki_base::metrics::{counters, histograms};
use prometheus::{HistogramVec, IntCounterVec};

use crate::expressions::ExpressionError;

/// Histogram bucket bounds, in seconds.
const BUCKETS: [f64; 5] = [0.0000005, 0.001, 0.01, 0.1, 1.0];

/// Evaluations of one kind of policy: how many, and how long they took.
pub struct Checks {
    count: IntCounterVec,
    seconds: HistogramVec,
}

/// Evaluations of validating policies, by policy, binding, error type and action.
pub static VALIDATING: LazyLock<Checks> = LazyLock::new(|| {
    let labels = ["policy", "policy_binding", "error_type", "enforcement_action"];
    Checks::new(
        "validating",
        "Validations by policies that were denied, warned about or audited, or that failed.",
        &labels,
    )
});
kontiki_base::catalog_metrics!(VALIDATING);

/// Evaluations of mutating policies, by policy, binding and error type.
pub static MUTATING: LazyLock<Checks> =
    LazyLock::new(|| Checks::new("mutating", "Mutations by policies.", &["policy", "policy_binding", "error_type"]));
kontiki_base::catalog_metrics!(MUTATING);

impl Checks {
    fn new(kind: &str, help: &str, labels: &[&str]) -> Checks {
        let name = |what: &str| format!("apiserver_{kind}_admission_policy_check_{what}");
        Checks {
            count: counters(&name("total"), help, labels),
            seconds: histograms(&name("duration_seconds"), help, BUCKETS.to_vec(), labels),
        }
    }

    pub fn observe(&self, labels: &[&str], took: Duration) {
        self.count.with_label_values(labels).inc();
        self.seconds.with_label_values(labels).observe(took.as_secs_f64());
    }
}

/// The `error_type` of an evaluation that has not failed.
pub const NO_ERROR: &str = "no_error";
/// The `error_type` of failures that have no more specific type.
pub const INVALID_ERROR: &str = "invalid_error";

pub fn error_type(error: &ExpressionError) -> &'static str {
    match error {
        ExpressionError::Compilation(_) => "compile_error",
        ExpressionError::Budget => "out_of_budget",
        ExpressionError::OwnLimit(_) => "kontiki_limit",
        ExpressionError::Evaluation(_) => INVALID_ERROR,
    }
}
