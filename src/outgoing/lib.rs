//! HTTPS connections to other servers: webhooks, other API servers, and whatever else users configure.
//!
//! `egress` connects, directly or through proxies. `client` pools connections, and `services` finds the endpoints of
//! services in the store. `callouts` sends reviews to webhooks, `session` keeps their credentials current, and `grpc` calls
//! plugins on this machine.

pub mod callouts;
pub mod client;
pub mod credentials;
pub mod egress;
pub mod grpc;
pub mod services;
mod session;
