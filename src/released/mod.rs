//! The paths of the first release whose code has moved to other crates. Programs that use them keep working.
//!
//! A crate or module whose functions have changed keeps the former ones in a `released` of its own.

pub use kontiki_audit as audit;
pub use kontiki_base::{reload, request, traces};
pub use kontiki_limits::{connections, scheduler};
pub use kontiki_outgoing::{self as remote, credentials};
pub use kontiki_store::{backup, encryption};

pub mod auth {
    pub use kontiki_auth::*;
    pub use kontiki_store::informer;
}

pub mod store;
