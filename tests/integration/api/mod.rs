//! The Kubernetes API: recorded transcripts, admission, watches, streams and the servers behind it.

mod admission;
mod aggregation;
mod differential;
mod egress;
mod fidelity;
mod golden;
mod images;
mod manifests;
mod proportional;
mod releases;
mod revisions;
mod status;
mod streams;
mod webhook_leases;
pub mod webhooks;
