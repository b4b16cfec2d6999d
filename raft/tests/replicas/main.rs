//! Tests with several replicas in one process, with real disks and sockets.
//!
//! They share one binary, because each binary compiles openraft's generic code again.

#![allow(clippy::unwrap_used, reason = "a test that can't go on fails")]

mod architecture;
mod audit;
#[path = "../../../tests/integration/support/benchmark.rs"]
mod benchmark;
mod catch_up;
mod certificates;
mod cluster;
mod common;
mod deferral;
mod disk;
mod files;
mod install;
mod membership;
#[path = "../../../tests/integration/support/mount.rs"]
mod mount;
mod pressure;
mod recover;
mod repair;
mod single;
#[expect(dead_code, reason = "the rest is for tests/integration")]
#[path = "../../../tests/integration/support/skip.rs"]
mod skip;
mod strangers;
mod upgrade;
mod witness;
