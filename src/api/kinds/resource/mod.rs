//! `resource.k8s.io`: resource claims, device classes, taint rules, and the slices in which drivers publish devices.

pub mod claims;
pub mod pool_status;
mod request_policy;
pub mod slices;
pub mod taint_rules;
