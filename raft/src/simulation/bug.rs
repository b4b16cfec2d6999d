//! The bugs that tests plant, to check that the simulator detects them.

use std::borrow::Cow;

use crate::model::types::Batch;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Bug {
    /// Writes are acknowledged before they are synced.
    AcknowledgesBeforeSync,
    /// Votes are acknowledged before they are synced, so a replica may vote twice in a term.
    VotesBeforeSync,
    /// Reads return the local state without a barrier.
    ReadsWithoutBarrier,
    /// A leader serves reads without confirming its leadership.
    ReadsWithoutQuorum,
    /// Leaders rely on leases although clocks run at different rates.
    TrustsSkewedClocks,
    /// Retried proposals are not deduplicated.
    SkipsDeduplication,
    /// The log is purged regardless of other members, and snapshots are always complete. No replica can catch up under
    /// load.
    PurgesNeededEntries,
    /// A replica whose state is damaged starts without it.
    SkipsRepair,
    /// A recovered replica loses the entries that were not flushed to its state.
    RecoversWithoutLog,
    /// A follower votes although it has promised a leader with a lease not to.
    BreaksPromises,
    /// A replica campaigns without the agreement of a quorum. A scenario detects it (`cluster::failover`).
    CampaignsAlone,
    /// A leader never steps down. A scenario detects it.
    LeadsWithoutQuorum,
    /// A leader keeps its seat while a quorum answers. `cluster::liveness` detects this and the next ones.
    TakesAnswersForWork,
    /// A leader gives way although no other quorum could commit.
    GivesWayToNobody,
    /// A member that can't commit campaigns like any other.
    NeverStandsBack,
    /// A sync that never ends is not noticed.
    CountsOnlyFinishedSyncs,
    /// A connection that has fallen silent is not replaced.
    KeepsDeadConnections,
    /// Each stall of a leader lengthens its timeout.
    GetsUsedToStalls,
    /// Timeouts follow the slowest member.
    WaitsForTheSlowest,
    /// A lease doesn't expire while its leader is suspended.
    IgnoresSuspension,
    /// A replica without data founds a cluster, although its credentials belong to one.
    FoundsAgain,
    /// A replica stops if any peer's membership lacks it.
    BelievesAnyRemoval,
    /// A replica knows only the removals that it has applied itself.
    LearnsNoRemovals,
    /// A replica leads although it knows that its log lacks committed entries.
    IgnoresMissingEntries,
    /// A replica follows a leader that contradicts its committed entries.
    IgnoresForks,
    /// A second process with a member's identity is accepted.
    AdmitsClones,
    /// Members are only sought at their addresses in the membership.
    KeepsOldAddresses,
    /// Two clusters with one CA both continue after they have met.
    ToleratesOtherClusters,
    /// A witness gets entries that are not encrypted.
    WitnessReadsEntries,
    /// A witness gets snapshots with records.
    WitnessGetsState,
    /// A witness never transfers the leadership.
    WitnessKeepsLeading,
    /// A witness sends its empty state to a replica. A scenario detects this and the next ones (`cluster::witness`).
    WitnessSendsSnapshots,
    /// A witness lets a replica lead that lacks its entries.
    WitnessVotesForOlderLogs,
    /// A witness never starts an election.
    WitnessNeverCampaigns,
    /// A witness starts an election although a replica could win it.
    WitnessAlwaysCampaigns,
    /// A witness purges its log regardless of the replicas.
    WitnessPurgesNeededEntries,
    /// A witness skips one entry more than all replicas have. `cluster::episodes` detects this and the next ones.
    SkipsOneEntryTooFar,
    /// A witness skips all committed entries, even those that a replica lacks.
    SkipsWhatAReplicaLacks,
    /// A witness skips entries during a membership change.
    SkipsInJointConfiguration,
    /// A witness skips entries that a learner lacks, after the leader has decided to promote that learner.
    SkipsDuringPromotion,
    /// A witness skips entries although a member runs an earlier release.
    SkipsBelowFeatureLevel,
    /// A witness is sent its whole backlog.
    NeverSkips,
    /// A witness campaigns with the vote of a replica that it can't catch up.
    WitnessLeadsStrandedReplica,
    /// A slow transfer starts over at a timeout, although bytes arrive.
    RestartsSlowTransfers,
    /// A witness only dials, and never calls back over a replica's connection.
    NeverCallsBack,
    /// A witness asks for callbacks over a connection that the replica has replaced.
    UsesStaleOffers,
    /// A sleeping witness stays asleep when the follower is late.
    NeverWakes,
    /// A sleeping witness counts as a follower that confirms reads.
    SleeperConfirmsReads,
    /// A sleeping witness grants a pre-vote without asking the leader.
    SleeperVotesWithoutAsking,
    /// A witness is reported as ready although it has stopped answering.
    TrustsSilentWitness,
    /// A witness passes a check without fsyncing its log.
    ChecksWithoutFsync,
    /// A witness counts as ready however slow its link is.
    AcceptsSlowUplink,
    /// A check doesn't contact a witness without the sleep option.
    LeavesAwakeWitnessToProbes,
    /// A check passes over a witness whose connection has just closed.
    ChecksOnlyConnectedWitness,
    /// A keepalive's skip waits on a silent connection until it times out.
    SkipsOnSilentConnection,
    /// Every check sends a burst that delays the probes of a witness that is awake.
    AlwaysSendsLongSpeedTest,
    /// A probe that has queued behind the members' own padded probes counts as a lost packet.
    TakesQueueingForLoss,
    /// A new replica that replays the log keeps the witness awake for good.
    ForgetsSleepOption,
    /// A leader whose large packets are lost stays, because small segments still reach the witness.
    WitnessHidesWrongMtu,
    /// A candidate keeps asking for pre-votes with the log that it had at first.
    RepeatsOutdatedPreVote,
    /// A candidate begins the next election as soon as a quorum agrees, although its votes are about to arrive.
    DiscardsLateVotes,
    /// A booted replica that has recorded that the witness was awake compares no logs.
    TrustsOutdatedRecord,
    /// A witness reports a replica as silent while it is still connecting to it.
    OverlooksConnectingReplica,
    /// A replica's timeouts for a sleeping witness still allow for a queue that is gone.
    RemembersQueuesInSleep,
    /// The probes that begin with a wake are padded, also those to a replica that has died.
    PadsFirstProbe,
}

/// Removes the client ids from a batch, so that proposals can't be deduplicated.
pub(crate) fn anonymous(batch: Batch) -> Batch {
    let mut proposals = batch.proposals().map(Cow::into_owned).unwrap_or_default();
    proposals.iter_mut().for_each(|proposal| proposal.client = 0);
    Batch::new(proposals, None).unwrap_or(batch)
}
