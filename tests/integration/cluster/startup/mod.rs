//! How replicas start: who may found a cluster, joins that are repeated, shared keys, addresses, and the settings that
//! must agree.

#![allow(clippy::unwrap_used, reason = "a test that can't go on fails")]

mod founding;
mod gates;
mod joining;
mod machine;
mod mishaps;
#[path = "../../chaos/src/ports.rs"]
mod ports;
mod settings;
mod versions;
