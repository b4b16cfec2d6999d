//! Starts a replica: opens its data directory, finds its place in the cluster, and starts Raft and the background tasks.

use std::collections::BTreeMap;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use futures_util::future::join_all;
use kontiki_storage::{OpenError, Store, create_private_dir, level};
use openraft::errors::{InitializeError, RaftError};
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout};

use super::lobby::Lobby;
use super::observer::Observer;
use super::service::Service;
use super::{Inner, Replica, Running};
use crate::consensus::barrier::Barrier;
use crate::consensus::deferral::Deferral;
use crate::consensus::election::Elections;
use crate::consensus::machine::{Machine, Raft};
use crate::consensus::membership::Manager;
use crate::consensus::monitor;
use crate::consensus::proposer::Proposer;
use crate::consensus::quorum::Quorum;
use crate::consensus::route::Route;
use crate::fencing::divergence::DivergenceRecord;
use crate::fencing::exclusion::Exclusion;
use crate::log::{Log, MEMBERS, for_witness};
use crate::model::config::{Config, StartError};
use crate::model::format::decode_membership;
use crate::model::identity::Identity;
use crate::model::link::{MAX_TIMEOUT, Wait};
use crate::model::status::{Announced, Leadership};
use crate::model::types::log_id;
use crate::offline::founders::{self, Founders};
use crate::offline::repair;
use crate::offline::resident;
use crate::peer::message::Hello;
use crate::peer::transport::Transport;
use crate::peer::{Network, Peers};
use crate::runtime::host;
use crate::runtime::metrics::Metrics;
use crate::runtime::task_group;
use crate::runtime::tasks::Tasks;
use crate::runtime::watch;
use crate::runtime::wear::Wear;
use crate::upkeep::audit::Audit;
use crate::upkeep::contact;
use crate::upkeep::purge::Purger;
use crate::upkeep::raise::Raise;
use crate::upkeep::redundancy;
use crate::upkeep::reseal::Resealer;
use crate::upkeep::scrub::Scrubber;
use crate::upkeep::sleep;
use crate::upkeep::space::{Space, SpaceMonitor};
use crate::upkeep::uplink::Uplink;

/// A data directory that has been opened, checked and repaired, and the peers that it knows.
struct Opened {
    log: Log,
    store: Store,
    peers: Peers,
    identity: Identity,
    founders: Founders,
    announced: Announced,
}

impl Replica {
    /// [`Replica::start`] with any transport, which lets the simulation supply its own.
    pub(crate) async fn start_on(config: Config, transport: Arc<dyn Transport>) -> Result<Replica, StartError> {
        Replica::start_with(config, transport, false).await
    }

    /// [`Replica::start_on`], for a witness also with the sleep option.
    pub(crate) async fn start_with(
        config: Config,
        transport: Arc<dyn Transport>,
        offers_sleep: bool,
    ) -> Result<Replica, StartError> {
        if offers_sleep && !config.is_witness {
            return Err(StartError::Config("only a witness can sleep".into()));
        }
        let begun = Instant::now();
        let metrics = Metrics::new().map_err(|error| StartError::Config(error.to_string()))?;
        let mut opened = Opened::open(&config, &transport, &metrics).await?;
        opened.check(&config).await?;

        let Opened { log, store, peers, .. } = &opened;
        if offers_sleep {
            peers.local().sleep.set_sleeper(Some(opened.identity.node));
        }
        let (applied, applied_receiver) = watch::channel(store.applied().map(|position| position.index));
        let divergence = DivergenceRecord::read(log)?;
        let machine = Machine::new(store.clone(), log.clone(), applied, divergence.clone(), peers.local());
        let network = Network::new(peers.clone());
        if config.peer_listen.is_some() && log.vote().is_some() {
            // The replica may have promised a lease to a leader before it stopped. It must not vote until that lease
            // has expired.
            sleep_until(begun + config.timing.election_max).await;
        }
        let raft =
            openraft::Raft::build(opened.identity.node, raft_config(&config)?, network, log.clone(), machine).await;
        let raft: Raft = raft.map_err(|error| StartError::Raft(error.to_string()))?;
        let tasks = Tasks::new();
        let ((), task_group) = tasks.enter(|| task_group::make(|| raft.run()));
        opened.initialize(&config, &raft, &tasks).await?;

        let (leadership_sender, leadership) = watch::channel(Leadership::default());
        let route = Route {
            raft,
            task_group,
            log: log.clone(),
            peers: peers.clone(),
            leadership,
            lease: config.reads.lease(&config.timing),
            last_transfer_term: Arc::default(),
            awaits_witness: Arc::default(),
            quorum: Quorum::default(),
            deferral: Deferral::new(config.limits),
            tasks,
            metrics,
        };
        let barrier = Barrier::new(route.clone(), store.clone(), applied_receiver, route.metrics.clone());
        let observer = Observer {
            identity: opened.identity,
            level: config.level,
            announced: opened.announced,
            raft: route.raft.clone(),
            log: opened.log,
            store: opened.store,
            leadership: route.leadership.clone(),
            quorum: route.quorum.clone(),
            divergence,
            wear: Wear::new(),
            uplink: Uplink::new(route.clone()),
        };
        Ok(Replica(Arc::new(start_tasks(&config, route, leadership_sender, observer, barrier, transport))))
    }
}

impl Opened {
    async fn open(config: &Config, transport: &Arc<dyn Transport>, metrics: &Metrics) -> Result<Opened, StartError> {
        resident::check_complete(&config.data_dir)?;
        let founders = Founders::of(config)?;
        let (log, store, damage) = match open_files(config, metrics.clone()).await {
            Err(error) if config.is_witness => return Err(for_witness(error)),
            files => files?,
        };
        let identity = match founders::read_identity(config, &founders, &log)? {
            Some(identity) => identity,
            None if !log.is_pristine() || store.applied().is_some() || damage.is_some() => {
                return Err(resident::lacks_log(&config.data_dir));
            }
            None => founders::create_identity(config, &founders, &log).await?,
        };

        Exclusion::check(&log, &config.name)?;
        let announced = Announced {
            address: config.peer_address.clone(),
            version: config.version.clone(),
            client_url: config.client_url.clone(),
        };
        let hello = Hello::new(&identity, config.level, announced.clone());
        let peers = Peers::new(hello, transport.clone(), log.clone(), store.clone(), config, metrics.clone())?;
        let founding = config.initial_cluster.iter().map(|(_, address)| address);
        config.hints.iter().chain(founding).for_each(|address| peers.local().book.hint(address.clone()));
        if let Some(damage) = damage.or_else(|| gap_before_log(config, &log, &store)) {
            let lobby = async {
                if config.is_witness {
                    transport.serve_while_starting(Arc::new(Lobby(Arc::downgrade(peers.local()))), metrics).await;
                }
                std::future::pending().await
            };
            tokio::select! {
                biased;
                repaired = repair::repair(damage, &log, &store, &peers) => repaired?,
                () = lobby => {}
            }
        }
        config.tap.iter().for_each(|tap| store.attach(tap.clone()));
        Ok(Opened { log, store, peers, identity, founders, announced })
    }

    /// Checks that this replica may run as configured, and aligns the log with the state.
    async fn check(&mut self, config: &Config) -> Result<(), StartError> {
        let Opened { log, store, peers, identity, founders, .. } = self;
        let members = decode_membership(&store.membership()).map_err(|error| StartError::Raft(error.to_string()))?;
        if members.nodes().count() > 1 && config.peer_listen.is_none() {
            return Err(StartError::Config(
                "the cluster has several replicas, so this one needs a peer address".into(),
            ));
        }
        if store.level() > config.level {
            return Err(StartError::TooOld { has: store.level(), own: config.level });
        }
        if let Some(applied) = store.applied() {
            log.checkpointed(applied.index);
            repair::align(log, log_id(applied)).await.map_err(|error| StartError::Raft(error.to_string()))?;
            log.put_in_background(MEMBERS, &store.membership());
        }

        if log.is_pristine() {
            if identity.is_founder() && identity.cluster != founders.cluster && !config.initial_cluster.is_empty() {
                return Err(founders::other_members(config));
            }
            peers.update(founders.members.iter().map(|(id, member)| (id, member)));
            // The log is empty. If a peer knows this replica with another data directory, the meeting reveals that it
            // was wiped.
            let meet = |id| timeout(peers.local().measurements.limit(id, Wait::Request), peers.meet(id, true));
            join_all(peers.ids().into_iter().map(meet)).await;
            peers.local().check_exclusion().await?;
        } else if config.invitation.is_some() {
            peers.update(founders.members.iter().map(|(id, member)| (id, member)));
        }
        Ok(())
    }

    /// Founds the cluster, or checks that the configured members fit the log.
    async fn initialize(&self, config: &Config, raft: &Raft, tasks: &Tasks) -> Result<(), StartError> {
        let Opened { log, identity, founders, .. } = self;
        if !log.is_pristine() {
            let members = raft.with_raft_state(|state| state.membership_state.effective().nodes().count()).await;
            let members = members.map_err(|error| StartError::Raft(error.to_string()))?;
            if let Err(error) = founders::check(config, founders, identity, members) {
                tasks.stop();
                monitor::stop(raft).await;
                return Err(error);
            }
        } else if identity.is_founder() {
            let members: BTreeMap<_, _> = founders.members.iter().map(|(id, member)| (*id, member.clone())).collect();
            match raft.initialize(members).await {
                // Another initial member was faster and is the leader.
                Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
                Err(error) => return Err(StartError::Raft(error.to_string())),
            }
        }
        Ok(())
    }
}

/// Starts the background tasks, and answers peers.
fn start_tasks(
    config: &Config,
    route: Route,
    leadership_sender: watch::Sender<Leadership>,
    observer: Observer,
    barrier: Barrier,
    transport: Arc<dyn Transport>,
) -> Inner {
    let Route { raft, log, peers, leadership, deferral, tasks, metrics, .. } = route.clone();
    let store = observer.store.clone();
    let manager = Manager::new(route.clone());
    let space = Arc::new(Space::default());
    let listening_time = if config.peer_listen.is_some() { config.timing.listening() } else { Duration::ZERO };
    let elections =
        Elections::new(route.clone(), manager.clone(), observer.divergence.clone(), Instant::now() + listening_time);
    let mut running = vec![
        tasks.spawn(monitor::watch_leadership(route.clone(), leadership_sender)),
        tasks.spawn(elections.clone().run()),
    ];
    running.extend(start_monitors(config, &route, &observer, &space));
    let proposer = Proposer::new(route.clone(), config.limits, metrics.clone());
    if config.is_witness {
        running.push(tasks.spawn_endless(redundancy::watch(raft.clone(), peers.clone(), config.timing.audit)));
    } else {
        running.extend(start_upkeep_of_state(config, &route, &observer, &manager, &proposer));
    }
    if config.peer_listen.is_some() {
        let address = config.peer_address.clone();
        running.push(tasks.spawn_endless(contact::keep_in_touch(route.clone())));
        running.push(tasks.spawn(contact::announce_address(raft.clone(), manager.clone(), peers.clone(), address)));
    }
    if config.is_witness {
        running.push(tasks.spawn_endless(sleep::expire_keepalives(peers.clone())));
    } else if config.peer_listen.is_some() && config.level >= level::SKIPS {
        running.push(tasks.spawn_endless(sleep::choose_modes(route.clone())));
        running.push(tasks.spawn_endless(observer.uplink.clone().run()));
    }
    let service = Service::new(
        route.clone(),
        store.clone(),
        barrier.clone(),
        observer.clone(),
        manager.clone(),
        elections,
        space.clone(),
    );
    running.push(tasks.spawn_endless(transport.serve(Arc::new(service), &metrics)));
    Inner {
        route,
        observer,
        proposer,
        deferral,
        barrier,
        manager,
        raft,
        log,
        store,
        peers,
        transport,
        leadership,
        tasks,
        space,
        metrics,
        checksums: Mutex::default(),
        running: Mutex::new(Running(running)),
    }
}

/// Starts the tasks that look after the log, the disk and the quorum, which a witness needs too.
fn start_monitors(config: &Config, route: &Route, observer: &Observer, space: &Arc<Space>) -> [JoinHandle<()>; 8] {
    let Route { raft, log, peers, tasks, metrics, .. } = route;
    let Observer { identity, store, .. } = observer;
    let purger = Purger {
        raft: raft.clone(),
        log: log.clone(),
        peers: peers.clone(),
        limits: config.limits,
        space: space.clone(),
        metrics: metrics.clone(),
    };
    let space_monitor = SpaceMonitor {
        raft: raft.clone(),
        peers: peers.clone(),
        node: identity.node,
        data_dir: config.data_dir.clone(),
        reserve: config.limits.reserve_bytes,
        log: log.clone(),
        store: store.clone(),
        space: space.clone(),
        metrics: metrics.clone(),
    };
    [
        tasks.spawn(monitor::watch_log(route.clone())),
        tasks.spawn(contact::watch_for_exclusion(route.clone())),
        tasks.spawn_endless(monitor::check_core(route.clone())),
        tasks.spawn_endless(purger.run()),
        tasks.spawn_endless(space_monitor.run()),
        tasks.spawn_endless(monitor::watch_quorum(route.clone())),
        tasks.spawn_endless(monitor::watch_disk(route.clone(), store.clone())),
        tasks.spawn_endless(monitor::log_problems(route.clone())),
    ]
}

/// Starts the tasks that look after the state, which a witness doesn't have.
fn start_upkeep_of_state(
    config: &Config,
    route: &Route,
    observer: &Observer,
    manager: &Manager,
    proposer: &Proposer,
) -> [JoinHandle<()>; 4] {
    let Route { raft, log, peers, tasks, metrics, .. } = route;
    let Observer { identity, store, divergence, .. } = observer;
    let audit = Audit {
        route: route.clone(),
        store: store.clone(),
        divergence: divergence.clone(),
        every: config.timing.audit,
    };
    let scrubber = Scrubber {
        store: store.clone(),
        manager: manager.clone(),
        tasks: tasks.clone(),
        metrics: metrics.clone(),
        every: config.timing.scrub,
    };
    let resealer = Resealer { store: store.clone(), log: log.clone(), metrics: metrics.clone() };
    let raise = Raise {
        raft: raft.clone(),
        peers: peers.clone(),
        store: store.clone(),
        proposer: proposer.clone(),
        node: identity.node,
        level: config.level,
    };
    [
        tasks.spawn_endless(audit.run()),
        tasks.spawn_endless(scrubber.run()),
        tasks.spawn_endless(resealer.run()),
        tasks.spawn_endless(raise.run()),
    ]
}

/// The error if the log begins after the last applied entry, because a part of the state is missing.
fn gap_before_log(config: &Config, log: &Log, store: &Store) -> Option<StartError> {
    let applied = store.applied().map(|position| position.index);
    let purged = log.purged().filter(|purged| Some(*purged) > applied)?;
    let first = purged + 1;
    let applied = applied.unwrap_or(0);
    let detail = format!("the log begins with entry {first}, and the state has applied entries up to {applied}");
    Some(StartError::Corrupt { path: config.data_dir.clone(), what: "the state".into(), detail })
}

/// Opens the log and the state. If the state is damaged, returns an empty one with the error.
async fn open_files(config: &Config, metrics: Metrics) -> Result<(Log, Store, Option<StartError>), StartError> {
    let dir = config.data_dir.clone();
    let mut options = config.storage.clone();
    let log_budget = options.memory_budget / 3;
    options.memory_budget -= log_budget;
    let opening = host::blocking(move || {
        let path = dir.join("log");
        let state = dir.join("state");
        create_private_dir(&path).map_err(|source| StartError::Io { path: path.clone(), source })?;
        // Open both in parallel, because each reads all of its data.
        let (log, store) = thread::scope(|scope| {
            let store = scope.spawn(|| Store::open(&state, options.clone()));
            let log = Log::open(&path, log_budget, options.encryption.clone(), metrics);
            (log, store.join().unwrap_or_else(|panic| resume_unwind(panic)))
        });
        let log = log?;
        match store {
            Ok(store) => Ok((log, store, None)),
            Err(error @ OpenError::Corrupt { .. }) => {
                Ok((log, Store::open_beside(&state, options)?, Some(error.into())))
            }
            Err(error) => Err(error.into()),
        }
    });
    opening.await.map_err(|error| StartError::Thread(error.into()))?
}

fn raft_config(config: &Config) -> Result<Arc<openraft::Config>, StartError> {
    let millis = |duration: Duration| duration.as_millis() as u64;
    let timing = &config.timing;
    let longest = millis(MAX_TIMEOUT.max(timing.election_max));
    let raft = openraft::Config {
        cluster_name: "kontiki".into(),
        // `consensus::election` sends heartbeats and starts elections, so openraft's timers are off. The three
        // durations only limit its requests and leases. They must exceed all our timeouts, and openraft requires them
        // to ascend.
        enable_tick: false,
        enable_elect: false,
        heartbeat_interval: 2 * longest,
        election_timeout_min: 2 * longest + 1,
        election_timeout_max: 2 * longest + 2,
        install_snapshot_timeout: millis(timing.snapshot),
        // The state may lack entries that this leader had applied. An election determines what is committed.
        enable_leader_restore: Some(false),
        // A member may return with an older copy of its data directory. It receives again what it lacks.
        allow_log_reversion: Some(true),
        broadcast_submitted_on_append: Some(true),
        // `upkeep::purge` decides when the log is purged.
        snapshot_policy: openraft::SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        replication_lag_threshold: u64::MAX,
        backoff: Some("20ms 40ms 80ms ..500ms".into()),
        // Raft's core blocks when this channel is full. This size bridges a few minutes in which the disk of the state
        // hangs.
        state_machine_channel_size: Some(1 << 18),
        ..openraft::Config::default()
    };
    Ok(Arc::new(raft.validate().map_err(|error| StartError::Config(error.to_string()))?))
}
