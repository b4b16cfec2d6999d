//! Divides CPU time, memory, connections and the Raft log among clients, so that one client's flood slows that client.
//!
//! Work is charged to an [`Owner`]. A [`Budget`] limits how much of a resource an owner holds, and makes it wait for more.
//! `usage` is for limits that reject instead, and `memory` counts bytes that are allocated already.
//!
//! The sizes of all budgets follow from the [`MemoryLimit`] of the process. `footprint` holds what the process really uses to it.

pub mod allocator;
pub mod body;
pub mod budget;
pub mod cgroup;
pub mod compute;
pub mod connections;
pub mod descriptors;
mod eviction;
#[doc(hidden)]
pub mod footprint;
#[doc(hidden)]
pub mod lists;
#[doc(hidden)]
pub mod liveness;
pub mod long_running;
pub mod memory;
pub mod metrics;
pub mod owner;
mod round_robin;
pub mod scheduler;
pub mod sizing;
#[doc(hidden)]
pub mod usage;
pub mod window;
pub mod woken;

pub use budget::Budget;
pub use owner::Owner;
pub use sizing::MemoryLimit;
