//! Work on a data directory while Raft doesn't run. A start needs `lock`, `resident`, `founders` and `repair`.
//! Operators use `verify`, `restore` and `recover`.

pub(crate) mod founders;
pub(crate) mod lock;
pub(crate) mod recover;
pub(crate) mod repair;
pub(crate) mod resident;
pub(crate) mod restore;
pub(crate) mod verify;
