//! The replicas, and which of them gets the next connection.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus::IntGauge;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::choice::{Choice, ClusterId, Seen, Status};
use super::congestion::Congestion;
use super::metrics::Metrics;
use super::{Access, Config, health};

/// The interval at which the list of replicas is requested.
const LIST_INTERVAL: Duration = Duration::from_secs(2);
/// Enough for a segment that is lost twice. TCP first repeats it after up to three round trips.
const ROUND_TRIPS_OF_TIMEOUT: u32 = 8;
const MAX_ROUND_TRIP: Duration = Duration::from_secs(1);

pub struct Replica {
    /// `host:port`.
    pub address: String,
    /// An address of `--server` that is not needed. It gets no connections, but it is checked: if it belongs to another
    /// cluster, this must be known before the replicas in use are down.
    is_spare: bool,
    seen: Mutex<Seen>,
    /// The time that the last connection for health checks took to establish.
    round_trip: Mutex<Duration>,
    /// 1 if the replica is ready and belongs to the chosen cluster.
    ready: IntGauge,
    /// The number of open connections.
    pub connections: IntGauge,
    /// Notified when all connections to this replica must be closed.
    pub cut: Notify,
    /// Notified while this replica doesn't answer its health check, and another one does.
    pub hangs: Notify,
    pub congestion: Congestion,
}

impl Replica {
    pub fn is_ready(&self) -> bool {
        self.ready.get() == 1
    }

    fn has_answered(&self) -> bool {
        self.seen.lock().has_answered()
    }

    pub fn measured(&self, round_trip: Duration) {
        *self.round_trip.lock() = round_trip.min(MAX_ROUND_TRIP);
    }

    /// Extends a timeout that suits a local network by the distance of this replica.
    pub fn allow(&self, timeout: Duration) -> Duration {
        timeout + ROUND_TRIPS_OF_TIMEOUT * *self.round_trip.lock()
    }
}

pub struct Pool {
    pub config: Config,
    pub metrics: Metrics,
    /// Notified when a client has found no replica, so that the next health checks begin early.
    pub client_waits: Notify,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// In the order in which their status has last changed.
    replicas: Vec<Arc<Replica>>,
    choice: Choice,
    /// Since when some replica has been ready without interruption.
    ready_since: Option<Instant>,
    /// The list of the cluster.
    published: BTreeSet<String>,
    /// The time of the last request for the list.
    listed: Option<Instant>,
    /// Whether the log says that the list is refused.
    refused: bool,
}

impl State {
    /// Whether a replica may get connections.
    fn allows(&self, replica: &Replica) -> bool {
        !replica.is_spare && self.choice.allows(*replica.seen.lock())
    }

    /// Whether the list of this replica counts. One that names no cluster may belong to another one than those that do, so
    /// the list comes from the sort that has been ready for longer.
    fn may_list(&self, replica: &Replica) -> bool {
        let oldest = self.replicas.iter().find(|replica| replica.is_ready()).map(|oldest| oldest.seen.lock().cluster);
        replica.is_ready() && oldest == Some(replica.seen.lock().cluster)
    }
}

impl Pool {
    /// Starts the health checks. They run as long as the process.
    pub fn start(config: Config) -> Arc<Pool> {
        let cached = config.cache_file.as_deref().and_then(|file| std::fs::read_to_string(file).ok());
        let published = cached.iter().flat_map(|text| text.lines()).map(str::to_owned).collect();
        let state = Mutex::new(State { published, ..State::default() });
        let pool = Arc::new(Pool { config, metrics: Metrics::new(), client_waits: Notify::new(), state });
        pool.update(&mut pool.state.lock());
        pool
    }

    /// The replicas of the chosen cluster in the order in which they should be tried: ready ones, others that answer, then the
    /// rest, each by their number of connections. The order of equal ones is random, so that the balancers of many machines
    /// don't select the same replica.
    pub fn by_preference(&self) -> Vec<Arc<Replica>> {
        let state = self.state.lock();
        let mut replicas = state.replicas.clone();
        replicas.retain(|replica| state.allows(replica));
        drop(state);
        replicas.sort_by_cached_key(|replica| {
            (!replica.is_ready(), !replica.has_answered(), replica.connections.get(), rand::random::<u32>())
        });
        replicas
    }

    pub fn is_ready(&self) -> bool {
        self.state.lock().replicas.iter().any(|replica| replica.is_ready())
    }

    /// Records the outcome of a health check. `cluster` is what an answer has named.
    pub fn record(self: &Arc<Self>, replica: &Arc<Replica>, status: Status, cluster: Option<ClusterId>) {
        let state = &mut *self.state.lock();
        let before = *replica.seen.lock();
        let cluster = if matches!(status, Status::Ready | Status::NotReady) { cluster } else { before.cluster };
        let seen = Seen { status, cluster };
        *replica.seen.lock() = seen;
        if status != before.status {
            state.replicas.sort_by_key(|other| Arc::ptr_eq(other, replica));
        }
        let all: Vec<_> = state.replicas.iter().map(|replica| (&*replica.address, *replica.seen.lock())).collect();
        state.choice.revise(seen, &all, &state.published, self.config.cluster_switch_delay, &self.metrics);
        // A replica that has left the pool may still have connections.
        for replica in state.replicas.iter().chain([replica]) {
            let seen = *replica.seen.lock();
            replica.ready.set((!replica.is_spare && seen.status == Status::Ready && state.choice.allows(seen)).into());
            if state.choice.is_foreign(seen) {
                replica.cut.notify_waiters();
            }
        }
        let is_ready = state.replicas.iter().any(|replica| replica.is_ready());
        state.ready_since = is_ready.then(|| state.ready_since.unwrap_or_else(Instant::now));
        let one_answers = state.replicas.iter().any(|replica| state.allows(replica) && replica.has_answered());
        for replica in state.replicas.iter().chain([replica]) {
            if one_answers && replica.seen.lock().status == Status::Unverified {
                replica.hangs.notify_waiters();
            }
        }
        self.update(state);
    }

    /// Closes the connections to a replica that has failed, if others have been ready for `time`. After a long election,
    /// the replicas become ready one by one, and the last of them is about to complete its requests.
    pub fn cut(&self, replica: &Replica, time: Duration) {
        let others_work = self.state.lock().ready_since.is_some_and(|since| since.elapsed() >= time);
        if replica.connections.get() > 0 && others_work {
            tracing::warn!(
                replica = replica.address,
                connections = replica.connections.get(),
                "closing the connections to a failed replica"
            );
            replica.cut.notify_waiters();
        }
    }

    /// Whether the caller should request the list of replicas from this one now.
    pub fn takes_list(&self, replica: &Replica) -> bool {
        let mut state = self.state.lock();
        let due = state.listed.is_none_or(|at| at.elapsed() >= LIST_INTERVAL) && state.may_list(replica);
        if due {
            state.listed = Some(Instant::now());
        }
        due
    }

    /// Logs once that the credentials are not sufficient for the list. Without any, this is intended.
    pub fn refused_list(&self) {
        let Access::Kubeconfig(path) = &self.config.access else { return };
        if !std::mem::replace(&mut self.state.lock().refused, true) {
            tracing::warn!(
                kubeconfig = %path.display(),
                "can't read the list of replicas: the user may not get the endpoints default/kubernetes. Use the \
                 kubeconfig of a kubelet"
            );
        }
    }

    /// Adopts the list of the cluster, and keeps it for the next start.
    pub fn publish(self: &Arc<Self>, from: &Replica, published: BTreeSet<String>) {
        let mut state = self.state.lock();
        if published.is_empty() || published == state.published || !state.may_list(from) {
            return;
        }
        let text: String = published.iter().map(|address| format!("{address}\n")).collect();
        tracing::info!(replicas = ?published, "the list of replicas has changed");
        state.published = published;
        self.update(&mut state);
        drop(state);
        if let Some(file) = &self.config.cache_file
            && let Err(error) = kontiki_pki::write(file, &text, 0o644)
        {
            tracing::warn!(%error, "failed to store the list of replicas");
        }
    }

    /// Adds and removes replicas. Those of `--server` are needed until one of the published ones is ready, and again if
    /// the published addresses can't be reached from here.
    fn update(self: &Arc<Self>, state: &mut State) {
        let published = |replica: &Arc<Replica>| state.published.contains(&replica.address);
        let known = state.replicas.iter().any(|replica| published(replica) && replica.is_ready());
        let given = self.config.servers.iter().filter(|address| !state.published.contains(*address));
        // Each address, and whether it is spare.
        let wanted =
            state.published.iter().map(|address| (address, false)).chain(given.map(|address| (address, known)));
        let wanted: BTreeSet<(&String, bool)> = wanted.collect();
        let before = state.replicas.clone();
        state.replicas.retain(|replica| {
            let stays = wanted.contains(&(&replica.address, replica.is_spare));
            if !stays {
                self.metrics.forget(&replica.address);
            }
            stays
        });
        for (address, is_spare) in wanted {
            if !state.replicas.iter().any(|replica| replica.address == *address) {
                let previous = before.iter().find(|replica| replica.address == *address);
                let cluster = previous.and_then(|replica| replica.seen.lock().cluster);
                state.replicas.push(self.add(address.clone(), is_spare, cluster));
            }
        }
    }

    fn add(self: &Arc<Self>, address: String, is_spare: bool, cluster: Option<ClusterId>) -> Arc<Replica> {
        let replica = Arc::new(Replica {
            ready: self.metrics.ready.with_label_values(&[&address]),
            connections: self.metrics.connections.with_label_values(&[&address]),
            cut: Notify::new(),
            hangs: Notify::new(),
            congestion: Congestion::default(),
            seen: Mutex::new(Seen { status: Status::Unchecked, cluster }),
            round_trip: Mutex::default(),
            is_spare,
            address,
        });
        if is_spare {
            self.metrics.forget(&replica.address);
        }
        tokio::spawn(health::follow(self.clone(), Arc::downgrade(&replica)));
        replica
    }
}
