//! The part of [`Replica`]'s interface that concerns a sleeping witness (`model::sleep`).

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use kontiki_storage::level;

use super::Replica;
use crate::model::config::{Config, StartError};
use crate::model::sleep::{WakeCause, WitnessReadiness};
use crate::peer::Http;

impl Replica {
    /// [`Replica::start`] for a witness that gets only keepalives while the replicas work.
    #[doc(hidden)]
    pub fn start_sleeping_witness(config: Config) -> BoxFuture<'static, Result<Replica, StartError>> {
        Box::pin(async move {
            let transport = Arc::new(Http::listen(&config).await?);
            Replica::start_with(config, transport, true).await
        })
    }

    /// Whether the cluster's witness has the sleep option. To a replica, it is an ordinary witness until all members are
    /// upgraded, because it stays awake and earlier releases send no keepalives.
    #[doc(hidden)]
    pub fn witness_sleeps(&self) -> bool {
        self.0.peers.local().sleep.is_enabled() && (self.is_witness() || self.0.store.level() >= level::SKIPS)
    }

    /// Whether this member exchanges only keepalives over the uplink at the moment.
    #[doc(hidden)]
    pub fn is_witness_asleep(&self) -> bool {
        self.0.peers.local().sleep.is_asleep()
    }

    /// On the leader, keeps the witness awake for at least this time.
    #[doc(hidden)]
    pub fn wake_witness(&self, time: Duration) {
        if self.is_leader() {
            self.0.peers.local().sleep.wake(WakeCause::Operation, time);
        }
    }

    /// What this replica last found, without any traffic. `None` without the sleep option, or before the first keepalive.
    #[doc(hidden)]
    pub fn witness_readiness(&self) -> Option<WitnessReadiness> {
        self.0.observer.uplink.readiness()
    }

    /// The time since the last keepalive to a witness with the sleep option.
    #[cfg(test)]
    pub(crate) fn keepalive_age(&self) -> Option<Duration> {
        self.witness_readiness().and(self.0.observer.uplink.keepalive_age())
    }

    /// [`Replica::witness_readiness`] of each replica that answers, by name. With `contact`, each rehearses a wake first.
    /// Without the sleep option, this lists only the replicas whose contact finds a fault that isn't a problem yet.
    #[doc(hidden)]
    pub fn cluster_witness_readiness(&self, contact: bool) -> BoxFuture<'_, Vec<(String, WitnessReadiness)>> {
        Box::pin(self.0.observer.uplink.check_all(contact))
    }

    /// The time since each replica's last probe or keepalive, by name. Replicas that have sent none are left out.
    #[doc(hidden)]
    pub fn last_contact(&self) -> Vec<(String, Duration)> {
        let peers = &self.0.peers;
        let contact = |id| Some((peers.name_of(id), peers.local().health.last_call(id)?));
        peers.replicas().into_iter().filter_map(contact).collect()
    }
}
