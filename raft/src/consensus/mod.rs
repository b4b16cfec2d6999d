//! The parts that drive openraft or are driven by it.
//!
//! - Requests: `proposer` (writes), `barrier` (reads) and `membership` reach the leader through `route`.
//!   There, `deferral` holds the writes that may wait.
//! - `machine` applies committed entries.
//! - Failover: `election` sends heartbeats and campaigns. `monitor` watches the leader, the disk and the `quorum`.

pub(crate) mod barrier;
pub(crate) mod deferral;
pub(crate) mod election;
pub(crate) mod machine;
pub(crate) mod membership;
pub(crate) mod monitor;
pub(crate) mod proposer;
pub(crate) mod quorum;
pub(crate) mod route;
