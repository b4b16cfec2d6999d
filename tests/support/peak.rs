//! Measures a test's peak memory as the kernel counts it, which includes the allocations of RocksDB.

use std::process::Command;
use std::{env, fs, thread};

/// Runs the current test in a process of its own, because `cargo test` runs other tests in the same one.
pub fn in_own_process(test: impl FnOnce()) {
    const IS_ALONE: &str = "KONTIKI_TEST_IS_ALONE";

    // The test harness names each thread after its test.
    let thread = thread::current();
    let name = thread.name().expect("a test's thread has a name");
    if name == "main" || env::var_os(IS_ALONE).is_some() {
        return test();
    }

    let binary = env::current_exe().expect("the test binary exists");
    let output = Command::new(binary).args(["--exact", name]).env(IS_ALONE, "1").output().expect("the test starts");
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && report.contains(" 1 passed"), "{report}");
}

/// The most by which the resident memory of this process grows during `work`, in bytes.
pub fn growth_during(work: impl FnOnce()) -> u64 {
    fs::write("/proc/self/clear_refs", "5").expect("the peak can be reset");
    let before = peak_bytes();
    work();
    peak_bytes().saturating_sub(before)
}

fn peak_bytes() -> u64 {
    let status = fs::read_to_string("/proc/self/status").expect("/proc is mounted");
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.strip_suffix("kB"));
    peak.and_then(|peak| peak.trim().parse::<u64>().ok()).expect("the status has a peak") << 10
}
