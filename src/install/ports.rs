//! The TCP ports of an installation.

pub use kontiki_base::setup::API_PORT;

pub const PEER_PORT: u16 = 7001;
pub const KUBELET_PORT: u16 = 10250;
pub const CONTROLLER_MANAGER_PORT: u16 = 10257;
pub const SCHEDULER_PORT: u16 = 10259;
