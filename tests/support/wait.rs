//! Waiting for a condition.

use std::fmt::Display;
use std::time::{Duration, Instant};

/// Generous, because tests have no limits on speed.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Repeats an attempt until it succeeds. After the timeout, the test fails with the last error.
#[track_caller]
pub fn eventually<T, E: Display>(mut attempt: impl FnMut() -> Result<T, E>) -> T {
    let began = Instant::now();
    loop {
        match attempt() {
            Ok(value) => return value,
            Err(error) => std::thread::sleep(pause(began, error)),
        }
    }
}

/// The same for an attempt that must not block its runtime.
pub async fn eventually_async<T, E: Display>(mut attempt: impl AsyncFnMut() -> Result<T, E>) -> T {
    let began = Instant::now();
    loop {
        match attempt().await {
            Ok(value) => return value,
            Err(error) => tokio::time::sleep(pause(began, error)).await,
        }
    }
}

#[track_caller]
pub fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    eventually(|| holds().then_some(()).ok_or(what));
}

/// The pause grows, so that a short wait ends promptly and a long one takes little CPU time from other tests.
#[track_caller]
fn pause(began: Instant, error: impl Display) -> Duration {
    let waited = began.elapsed();
    assert!(waited < TIMEOUT, "timed out: {error}");
    (waited / 20).clamp(Duration::from_millis(5), Duration::from_millis(200))
}
