//! What clients see when a replica fails, is isolated or stops, directly and behind load balancers, and what
//! `kontiki status` says then.

#![allow(clippy::unwrap_used, reason = "a test that can't go on fails")]

mod balancers;
#[path = "../common/benchmark.rs"]
mod benchmark;
mod client;
mod cluster;
mod direct;
#[path = "../common/logged.rs"]
mod logged;
mod network;
#[path = "../common/skip.rs"]
mod skip;
mod status;
