//! Kontiki: a Kubernetes API server whose replicas store and replicate the state of the cluster themselves.
//!
//! A module imports only from those below it: `cli`, `balancer`, `etcd`, `replica`, `server`, `resources`, `connections`,
//! `audit`, `auth`, `encryption`, `remote`, `store`, `compute`, `scheduler`, `reload`, `traces`, `metrics`, `config`, `backup`,
//! `credentials`, `request`, `terminal`, and the crate `kontiki-api` in `src/api`. `tests/architecture.rs` checks that.
#![forbid(unsafe_code)]

// Its macros are visible only in the modules that follow.
#[macro_use]
mod terminal;

pub mod audit;
pub mod auth;
pub mod backup;
pub mod balancer;
pub mod cli;
mod compute;
pub mod config;
pub mod connections;
pub mod credentials;
pub mod encryption;
pub mod etcd;
pub mod metrics;
pub mod reload;
pub mod remote;
pub mod replica;
pub mod request;
pub mod resources;
pub mod scheduler;
pub mod server;
pub mod store;
pub mod traces;
