//! Who may do what: credentials, certificates, authentication, authorization and the audit log.

mod audit;
mod audit_sinks;
mod authentication;
mod authorization;
pub mod clocks;
mod credentials;
mod nodes;
mod pki;
mod requests;
