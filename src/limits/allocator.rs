//! Settings that make the allocators return memory.
//!
//! By default, jemalloc keeps freed pages for 10 s, in four arenas for each core. RocksDB uses glibc's allocator, which keeps
//! them in eight. That saves system calls and waiting, but after a burst much of the memory is not in use. Both read
//! their settings from the environment, before `main`.

use std::env;
use std::os::unix::process::CommandExt;
use std::process::Command;

use crate::cgroup::memory_limit;

/// The memory limit below which [`tune`] applies the settings.
#[doc(hidden)]
pub const SMALL_BYTES: u64 = 512 << 20;

const JEMALLOC_VARIABLE: &str = "_RJEM_MALLOC_CONF";
/// The size from which glibc maps each block separately. Unless this is set, glibc raises it when a large block is freed.
const MMAP_VARIABLE: &str = "MALLOC_MMAP_THRESHOLD_";
/// Prevents a loop. glibc removes its own variables from the environment of a binary that has file capabilities.
const RESTARTED_VARIABLE: &str = "_KONTIKI_RESTARTED";
/// Above RocksDB's file blocks, and below the blocks of its write buffers.
const ORDINARY_MMAP_THRESHOLD: &str = "262144";
/// Environment variables and their values. Those that begin with `MALLOC_` are glibc's.
const SMALL_SETTINGS: [(&str, &str); 4] = [
    // If pages were returned at once, their faults would nearly double the CPU time of a write.
    (JEMALLOC_VARIABLE, "narenas:4,dirty_decay_ms:500,thp:never"),
    ("MALLOC_ARENA_MAX", "2"),
    (MMAP_VARIABLE, "65536"),
    ("MALLOC_TRIM_THRESHOLD_", "131072"),
];

/// Calls [`save_memory`] if the memory limit is low. Call it first in `main`.
pub fn tune() {
    if memory_limit().is_some_and(|limit| limit < SMALL_BYTES) {
        save_memory();
    }
}

/// Re-executes this binary with the memory-saving settings, so call it before any side effect. Variables that are already
/// set keep their values. Returns only if jemalloc is already configured or the restart fails.
pub fn save_memory() {
    restart_with(&SMALL_SETTINGS);
}

/// Like [`save_memory`], but only makes glibc return RocksDB's write buffers after each flush.
#[doc(hidden)]
pub fn return_write_buffers() {
    if env::var_os(MMAP_VARIABLE).is_none() {
        restart_with(&[(RESTARTED_VARIABLE, "1"), (MMAP_VARIABLE, ORDINARY_MMAP_THRESHOLD)]);
    }
}

/// Does nothing if the first variable is set, as it is after the restart.
fn restart_with(settings: &[(&str, &str)]) {
    let is_unset = |(variable, _): &(&str, &str)| env::var_os(variable).is_none();
    if !settings.first().is_some_and(is_unset) {
        return;
    }

    let mut arguments = env::args_os();
    let Ok(program) = env::current_exe() else { return };
    let Some(argv0) = arguments.next() else { return };
    let error =
        Command::new(program).arg0(argv0).args(arguments).envs(settings.iter().copied().filter(is_unset)).exec();
    eprintln!("warning: can't restart with allocator settings that save memory: {error}");
}
