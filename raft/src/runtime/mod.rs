//! What runs the other modules, and knows none of them: the async runtime that the simulator can replace (`host`,
//! `task_group`, `watch`), the supervision of `tasks`, `metrics` and the count of bytes written (`wear`).

pub(crate) mod host;
pub(crate) mod metrics;
pub(crate) mod task_group;
pub(crate) mod tasks;
pub mod watch;
pub(crate) mod wear;
