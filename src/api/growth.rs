//! Test helper that detects work whose CPU time grows faster than linearly with its input.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

pub const SMALL: usize = 512;
pub const LARGE: usize = 8 * SMALL;
/// The maximum growth factor. On the larger input, linear work takes 8 times longer and quadratic work 64 times. Up to
/// 21 was measured for some lists of workloads and definitions; the cause is not known yet.
const MAX_GROWTH: f64 = 24.0;
/// The number of measurements. Slow ones are repeated, because other processes can disturb them.
const ATTEMPTS: usize = 5;

/// The CPU time of this thread.
pub fn cpu_time() -> Duration {
    let now = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(now.tv_sec as u64, now.tv_nsec as u32)
}

/// Returns the growth factor if it exceeds the maximum.
pub fn excess<T>(input: impl Fn(usize) -> T, work: impl Fn(&T)) -> Option<f64> {
    let (small, large) = (input(SMALL), input(LARGE));
    let time = |input: &T| {
        let begun = cpu_time();
        work(input);
        (cpu_time() - begun).as_secs_f64()
    };
    let mut least = (f64::MAX, f64::MAX);
    for _ in 0..ATTEMPTS {
        least = (least.0.min(time(&small)), least.1.min(time(&large)));
        // If the small input takes almost no time, the factor is random, so a minimum time is assumed.
        if least.1 <= MAX_GROWTH * least.0.max(0.0005) {
            return None;
        }
    }
    Some(least.1 / least.0)
}
