//! `resource.k8s.io`: resource claims, device classes, and the slices in which drivers publish devices.

pub mod claims;
pub mod pool_status;
pub mod slices;
pub(super) mod v1beta1;
