//! Limits that depend on the speed of the machine. They only apply with `KONTIKI_BENCHMARK=1`, which `tests/nightly benchmarks`
//! sets for the tests in the profile `benchmark` of `.config/nextest.toml`.

use std::time::Duration;

pub fn is_on() -> bool {
    std::env::var("KONTIKI_BENCHMARK").is_ok_and(|value| value == "1")
}

/// Fails a benchmark, but no test, if something took too long.
#[track_caller]
pub fn limit(what: &str, took: Duration, limit: Duration) {
    assert!(!is_on() || took < limit, "{what} took {took:?}; the limit is {limit:?}");
}
