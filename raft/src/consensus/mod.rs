//! The parts that drive openraft or are driven by it.
//!
//! - Requests: `proposer` (writes), `barrier` (reads) and `membership` reach the leader through `route`.
//!   There, `deferral` lets batches share an entry.
//! - `machine` applies committed entries.
//! - Failover: `election` campaigns and `leader` sends heartbeats, both by the `rules`. `monitor` watches the leader, the disk
//!   and the `quorum`. They wait for `changes`. After a start, `boot_check` may hold an election back.

pub(crate) mod barrier;
mod boot_check;
pub(crate) mod changes;
pub(crate) mod deferral;
pub(crate) mod election;
mod leader;
pub(crate) mod machine;
pub(crate) mod membership;
pub(crate) mod monitor;
pub(crate) mod proposer;
pub(crate) mod quorum;
pub(crate) mod route;
pub(crate) mod rules;
