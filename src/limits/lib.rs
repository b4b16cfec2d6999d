//! Divides CPU time, memory, connections and the Raft log among clients, so that one client's flood slows that client.
//!
//! Work is charged to an [`Owner`]. `usage` has the rule for sharing capacity that can't be taken back, and `queued` lets
//! requests wait for such capacity. A [`Budget`] is a fixed limit per tenant. `memory` counts bytes that are already allocated.
//!
//! The sizes of all budgets follow from the [`MemoryLimit`] of the process. `footprint` keeps the measured use below that limit.

pub mod allocator;
pub mod body;
#[doc(hidden)]
pub mod breakdown;
pub mod budget;
pub mod cgroup;
pub mod compute;
pub mod connections;
pub mod descriptors;
mod eviction;
#[doc(hidden)]
pub mod footprint;
#[doc(hidden)]
pub mod headers;
#[doc(hidden)]
pub mod lists;
#[doc(hidden)]
pub mod liveness;
pub mod long_running;
pub mod memory;
#[doc(hidden)]
pub mod meter;
pub mod metrics;
pub mod owner;
#[doc(hidden)]
pub mod queued;
#[doc(hidden)]
pub mod rope;
mod round_robin;
pub mod scheduler;
pub mod sizing;
#[doc(hidden)]
pub mod sockets;
#[doc(hidden)]
pub mod usage;
pub mod window;
pub mod woken;

pub use budget::Budget;
pub use owner::Owner;
pub use sizing::MemoryLimit;
