//! A replicated store based on Raft. Any replica accepts writes and linearizable reads. [`Replica`] is the whole
//! interface. This crate knows nothing of Kubernetes.
//!
//! # A write
//!
//! `proposer` collects concurrent proposals into a batch, and `route` sends it to the leader, which may be another
//! replica (`peer`, `service`). openraft appends it to the `log` of a quorum. Each replica then applies it to its store
//! (`machine`), and the outcome returns to the caller. If the leader changes meanwhile, the batch is proposed again.
//! The store remembers outcomes, so a batch is applied once.
//!
//! # A read
//!
//! `barrier` asks the leader for its commit index and waits until the local store has applied it. All waiting readers
//! share one such round.
//!
//! # A failover
//!
//! `timing` measures round trips, syncs and the gaps between the leader's messages. With these, `detector` suspects a
//! leader, and `election` campaigns once a quorum shares the suspicion.
//!
//! # A meeting
//!
//! Raft assumes that a member is one process that never forgets. Copies of disks and backups break that, so replicas
//! introduce themselves before they exchange anything else (`peer::meeting`). They compare their committed histories
//! (`history`, `terms`, `former`), note entries that they lack (`horizon`), and weigh another cluster with the same CA (`tenure`). A replica
//! stops only on such evidence (`exclusion`).
//!
//! # Modules
//!
//! Modules import only from those below them, which a test checks:
//!
//! - `replica` starts everything else. `repair` replaces a damaged state before that. `recover`, `restore` and `verify`
//!   work on stopped replicas.
//! - `service` answers peers. The background tasks are `election`, `monitor` (leader and quorum), `contact` (meetings and
//!   addresses), `upkeep` (flushes and purges), `space` (free disk space), `audit` (comparison of states), `scrub` (the
//!   search for damage), `reseal` (encryption with new keys) and `raise` (feature levels).
//! - `membership`, `proposer`, `barrier` and `observer` execute the requests of callers through `route`.
//! - `peer` has the connections to other replicas, `machine` the store, `log` the Raft log.
//! - `config`, `identity`, `operation`, `status`, `format`, `trace` and `types` are data. `tasks`, `strand`, `host` and `watch`
//!   run it all.
//!
//! `simulation` tests whole clusters with simulated time, disks and network.
#![forbid(unsafe_code)]

mod audit;
mod barrier;
mod config;
mod contact;
mod detector;
mod election;
mod exclusion;
mod format;
mod former;
mod founders;
#[doc(hidden)]
pub mod fuzz;
mod history;
mod horizon;
mod host;
mod identity;
mod level;
mod lock;
mod log;
mod machine;
mod membership;
mod metrics;
mod monitor;
mod observer;
mod operation;
mod pace;
mod peer;
mod proposer;
mod quorum;
mod raise;
mod receive;
mod recover;
mod repair;
mod replica;
mod reseal;
mod resident;
mod restore;
mod route;
mod scrub;
mod service;
#[cfg(test)]
mod simulation;
mod space;
mod standing;
mod status;
mod strand;
mod tasks;
mod tenure;
mod terms;
mod timing;
mod trace;
mod types;
mod upkeep;
mod verify;
pub mod watch;

pub use barrier::BarrierError;
pub use config::{Config, Limits, PeerTls, Reads, StartError, Timing};
pub use founders::founding_id;
pub use identity::Invitation;
pub use lock::lock;
pub use operation::{ManageError, MemberInfo, Operation, Refusal, TransferError};
pub use peer::{MEMBER_DNS_NAME, MEMBER_ORGANIZATION, NotMember, member_common_name, member_name};
pub use proposer::ProposeError;
pub use recover::Survivor;
pub use replica::Replica;
pub use resident::{Resident, resident};
pub use restore::{Created, FirstReplica, RestoreError, create_from, reserve, restore, unseen_revision};
pub use standing::Divergence;
pub use status::{Announced, Leader, Leadership, ReplicaStatus, Role, Unreachable};
pub use timing::{PeerTiming, Timings};
pub use trace::{Step, Trace, report_steps};
pub use types::{LEVEL, Member, NodeId};
pub use verify::{Verified, verify, verify_with_progress};
