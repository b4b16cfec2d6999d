//! Kontiki: a Kubernetes API server whose replicas store and replicate the state of the cluster themselves.
//!
//! A module imports only from those below it: `cli`, `balancer`, `undo`, `etcd`, `console`, `replica`, `server`,
//! `resources`, `admission`, `proxy`. The other folders of `src` are crates, which are below all of these. ARCHITECTURE.md has the map.
#![forbid(unsafe_code)]

// The macros of its `terminal` are visible only in the modules that follow.
#[macro_use]
mod console;

pub mod admission;
pub mod balancer;
pub mod cli;
pub mod etcd;
pub mod proxy;
mod released;
pub mod replica;
pub mod resources;
pub mod server;
mod undo;

#[doc(hidden)]
#[allow(deprecated)]
pub use {released::*, replica::released as metrics, server::config};
