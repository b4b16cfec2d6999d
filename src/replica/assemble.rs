//! Builds the [`Server`] from the components that `start` has prepared.

use std::sync::{Arc, OnceLock};

use kontiki_api::openapi::OpenApi;
use kontiki_api::release::Release;
use kontiki_audit::Audit;
use kontiki_auth::Authorizer;
use kontiki_auth::impersonate::Remembered;
use kontiki_auth::nodes::NodeAuthorizer;
use kontiki_auth::rbac::{Rbac, Rule};
use kontiki_limits::descriptors::Descriptors;
use kontiki_limits::long_running::LongRunning;
use kontiki_limits::window::Windows;
use kontiki_operations::Server;
use kontiki_operations::history::Archive;
use kontiki_outgoing::callouts::Callouts;
use kontiki_proxy::Backends;
use kontiki_raft::Replica;
use kontiki_resources::Context;
use kontiki_resources::dismissal::Dismissal;
use kontiki_resources::feeds::Feeds;
use kontiki_resources::index::Indexes;
use kontiki_resources::registry::Types;
use kontiki_resources::release::Releases;
use kontiki_server::aggregator::Aggregator;
use kontiki_server::browsers::BrowserHeaders;
use kontiki_server::config::Config;
use kontiki_server::fairness::Fairness;
use kontiki_server::zpages::Pages;
use kontiki_storage::Store;
use kontiki_store::Proposer;
use kontiki_store::encryption::DataKeys;
use kontiki_store::quota::Quota;
use tokio_util::sync::CancellationToken;

use crate::pki::Pki;
use crate::start::Parts;
use crate::{bootstrap, memory};

/// The parts of the server that write to files. Unlike [`Parts`], a rehearsal of the next start doesn't create them.
pub(crate) struct OpenedFiles {
    pub audit: Audit,
    pub archive: Archive,
    pub data_keys: Option<Arc<DataKeys>>,
}

/// Builds the state of the verbs and of the server. Their informers run until `stopping` is cancelled.
pub(crate) fn assemble(
    config: &Config,
    pki: &Pki,
    replica: &Replica,
    parts: Parts,
    opened: OpenedFiles,
    descriptors: &Descriptors,
    stopping: &CancellationToken,
) -> anyhow::Result<Arc<Server>> {
    let Parts { egress, front_proxy, authenticator, certificate, authorization, admission } = parts;
    let OpenedFiles { audit, archive, data_keys } = opened;
    let rbac = Rbac::follow(replica.store(), stopping);
    let store = replica.store().clone();
    let until = stopping.clone();
    let releases = Arc::new(Releases::new(store.clone(), &config.settings, config.release_choices.clone()));
    let types = Types::of(releases.clone(), &store, stopping);
    let start_nodes = move || authorize_nodes(&store, &until, releases.clone());
    let serving = stopping.child_token();
    let memory = config.memory_limit;
    memory::limit_statics(memory);
    let context = Arc::new(Context {
        replica: replica.clone(),
        proposer: Proposer::new(replica.clone(), Arc::new(Windows::within(memory))),
        memory_limit: memory,
        quota: Arc::new(Quota::new(replica.clone(), memory)),
        allow_privileged: config.allow_privileged,
        feeds: Feeds::new(replica.store().clone()),
        indexes: Indexes::new(replica.store().clone(), memory.index_entries()),
        types,
        watches: LongRunning::guaranteeing(memory.watches_of_a_user()),
        settings: config.settings.clone(),
        authenticator,
        authorizer: Authorizer::through(&egress, &config.authorization, &authorization, rbac.clone(), start_nodes)?,
        admission,
        rbac,
        callouts: Callouts::through(&egress, replica.store().clone()),
        backends: Backends::through(
            &egress,
            replica.cluster(),
            &config.kubelets,
            pki.replica.kubelet_client.as_ref(),
            descriptors.backends,
            stopping.clone(),
        )?,
        dismissal: Dismissal::new(stopping, &serving),
        serving,
    });
    let api = Arc::new(kontiki_server::Server {
        aggregator: Aggregator::new(context.clone(), front_proxy, stopping),
        context,
        openapi: OpenApi::with_caches(config.settings.gates, memory.openapi()),
        making_openapi: Default::default(),
        address: config.advertise.to_string(),
        impersonation: Remembered::new(config.settings.gates),
        health: Arc::default(),
        streams: Default::default(),
        data_keys,
        pages: Pages::new(config.flags.clone()).with_gates(config.settings.gates),
        audit,
        fairness: if config.priority_and_fairness {
            Fairness::follow(replica.store(), config.max_reading + config.max_writing, stopping)
        } else {
            Fairness::read_and_write_limits(config.max_reading, config.max_writing)
        },
        goaway_chance: config.goaway_chance,
        browser_headers: BrowserHeaders::new(&config.cors_origins, &config.hsts_directives)?,
        certificate,
        stopping: stopping.clone(),
    });
    Ok(Arc::new(Server {
        api,
        join_url: config.join_url(),
        shared_pki: pki.cluster.dir.clone(),
        joining: Default::default(),
        allowed_faults: config.allowed_faults.clone(),
        status: Default::default(),
        top: Default::default(),
        keys: Default::default(),
        archive,
    }))
}

/// The permissions of all nodes are those of the current release.
fn authorize_nodes(store: &Store, stopping: &CancellationToken, releases: Arc<Releases>) -> Arc<NodeAuthorizer> {
    let rules: [OnceLock<Arc<[Rule]>>; Release::ALL.len()] = Default::default();
    NodeAuthorizer::follow_policy(store, stopping, move || {
        let gates = releases.gates();
        (
            gates,
            rules[gates.release().index()].get_or_init(|| bootstrap::rules_with("system:node", gates).into()).clone(),
        )
    })
}
