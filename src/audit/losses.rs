//! The record of lost audit events, for the metrics and for `kontiki status`.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Instant;

use parking_lot::Mutex;

use crate::metrics::AUDITED;

static LOSSES: Mutex<BTreeMap<&'static str, Loss>> = Mutex::new(BTreeMap::new());

/// The events that this process has lost in one part of the audit pipeline.
#[derive(Debug, Clone)]
pub struct Loss {
    /// The `plugin` label of `apiserver_audit_error_total`.
    pub plugin: &'static str,
    pub events: usize,
    pub last_time: Instant,
    pub last_reason: String,
}

/// All losses since the process started.
pub fn all() -> Vec<Loss> {
    LOSSES.lock().values().cloned().collect()
}

pub(crate) fn record(plugin: &'static str, events: usize, reason: impl Display) {
    let last_reason = reason.to_string();
    let mut losses = LOSSES.lock();
    let earlier = losses.get(plugin).map_or(0, |loss| loss.events);
    losses.insert(plugin, Loss { plugin, events: earlier + events, last_time: Instant::now(), last_reason });
    AUDITED.errors.with_label_values(&[plugin]).inc_by(events as u64);
}
