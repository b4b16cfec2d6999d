//! The released items of `kontiki::server`.

use std::sync::Arc;

use arc_swap::ArcSwap;
use http::request::Parts;
use http::{HeaderMap, Method, Response};
use hyper::body::Incoming;
use kontiki_api::error::Result;
use kontiki_auth::Peer;
use kontiki_base::request::{Query, RequestInfo};
use kontiki_limits::connections::{Connection, Connections};
use kontiki_resources::respond::Body;
use kontiki_server::metrics::Sending;
use rustls::ServerConfig;
use tokio::io::DuplexStream;
use tokio::net::TcpListener;
use tokio::sync::mpsc::Receiver;

pub use super::adapters::server::Server;
#[doc(hidden)]
pub use {kontiki_limits::descriptors, metrics::state as state_metrics};

pub mod aggregator {
    use super::*;
    pub use kontiki_server::aggregator::{Aggregator, Schedule};

    /// Asks each server when its API service changes, and at intervals.
    pub async fn follow(server: Arc<Server>) {
        kontiki_server::aggregator::follow(server.internal().api.clone()).await;
    }

    pub mod availability {
        pub use kontiki_server::aggregator::availability::{Condition, inputs};
    }

    pub mod services {
        pub use kontiki_server::aggregator::services::{
            AUTOMANAGED, ApiService, Remote, Services, TABLE, is_available,
        };
    }
}

pub mod browsers {
    pub use kontiki_server::browsers::BrowserHeaders;
}

pub mod config {
    pub use crate::released::adapters::config::Config;
    pub use kontiki_audit::config::*;
    pub use kontiki_auth::config::*;
    pub use kontiki_base::config::*;
    pub use kontiki_server::config::{
        Admission, Cluster, EndpointReconciler, Fault, Join, Kubeadm, KubeletClient, Settings, Snapshots, TlsVersion,
        Witness, hostname, ip_of, is_address, is_name, is_server, is_wildcard,
    };

    pub mod serving {
        pub use kontiki_server::config::serving::{SniCertificate, cors_origin, hsts_directive};
    }
}

pub mod discovery {
    use super::*;

    /// Answers a request, or returns `None` if the path is not a discovery endpoint.
    pub fn answer(
        server: &Server,
        path: &str,
        query: &Query,
        method: &Method,
        headers: &HeaderMap,
    ) -> Result<Option<Response<Body>>> {
        kontiki_server::discovery::answer(server.internal(), path, query, method, headers)
    }
}

pub mod fairness {
    pub use kontiki_server::fairness::{
        Call, FLOW_SCHEMAS, Fairness, Objects, PRIORITY_LEVELS, Rejected, Schema, Seat, width,
    };
}

pub mod faults {
    use super::*;
    pub use kontiki_operations::faults::FAULTS;

    /// Answers a request for [`FAULTS`] and `rest`, or returns `None` if the path doesn't exist.
    pub async fn answer(server: &Server, head: &Parts, rest: &str, query: &Query) -> Result<Option<Response<Body>>> {
        kontiki_operations::faults::answer(server.internal(), head, rest, query).await
    }

    /// Carries out the orders for this replica.
    pub async fn execute_orders(server: Arc<Server>) {
        kontiki_operations::faults::execute_orders(server.internal().clone()).await;
    }

    pub mod pause {
        pub use kontiki_operations::faults::pause::{SUBCOMMAND, is_possible, parent, this_process};
    }
}

pub mod goaway {
    pub use kontiki_server::goaway::ConfirmedGoaway;
}

pub mod handle {
    use super::*;

    /// Answers a request.
    pub async fn handle(
        server: Arc<Server>,
        peer: Arc<Peer>,
        connection: &Arc<Connection>,
        request: http::Request<Incoming>,
    ) -> (Response<Body>, Sending) {
        kontiki_server::handle::handle(server.internal().handlers(), peer, connection, request).await
    }
}

pub mod health {
    pub use crate::released::adapters::server::Health;
    pub use kontiki_server::health::{CLUSTER_HEADER, PlainResponse, is_check, name_cluster, paths};
}

pub mod history {
    use super::*;
    pub use kontiki_operations::history::{Archive, HISTORY, HISTORY_SECRETS, USAGE};

    /// Answers a request, or returns `None` if the path doesn't exist.
    pub async fn answer(server: &Server, head: &Parts, path: &str, query: &Query) -> Result<Option<Response<Body>>> {
        kontiki_operations::history::answer(server.internal(), head, path, query).await
    }
}

pub mod isolation {
    use super::*;

    /// Runs from the time at which the replica is ready.
    pub async fn watch(server: Arc<Server>) {
        kontiki_server::isolation::watch(server.internal().api.clone()).await;
    }
}

pub mod listen {
    use super::*;
    pub use kontiki_server::listen::{bind, bind_dual_stack};

    /// Accepts connections until the server stops.
    pub async fn serve(
        server: Arc<Server>,
        listener: TcpListener,
        tls: Arc<ArcSwap<ServerConfig>>,
        streams: u32,
        connections: Connections,
    ) {
        kontiki_server::listen::serve(server.internal().handlers(), listener, tls, streams, connections, Vec::new())
            .await;
    }

    /// Serves connections of this process to itself, also while it stops: requests in progress may depend on them.
    pub async fn serve_in_process(server: Arc<Server>, streams: Receiver<DuplexStream>, connections: Connections) {
        kontiki_server::listen::serve_in_process(server.internal().handlers(), streams, connections).await;
    }
}

pub mod members {
    use super::*;
    pub use kontiki_operations::members::{
        AUTHORITY, JOIN, LEADER, MEMBERS, Offer, PEER_ADDRESS_HEADER, Request, TOKENS, WITNESS_TOKENS, Welcome,
        is_for_joining,
    };

    /// Answers a request, or returns `None` if the path doesn't exist.
    pub async fn answer(server: &Server, head: &Parts, path: &str, query: &Query) -> Result<Option<Response<Body>>> {
        kontiki_operations::members::answer(server.internal(), head, path, query).await
    }

    /// Answers a replica that joins, before authentication.
    pub async fn joining(server: &Arc<Server>, head: &Parts, path: &str, body: Incoming) -> Result<Response<Body>> {
        kontiki_operations::members::joining(server.internal(), head, path, body).await
    }
}

pub mod metrics {
    pub use kontiki_server::metrics::{Attempts, Labels, METRICS, Metrics, Sending, verb};

    pub mod state {
        pub use kontiki_server::metrics::state::{State, process_metrics, timing_metrics};
    }
}

pub mod monitor {
    pub use kontiki_base::daemon::monitor::{Monitored, serve};
}

pub mod openapi {
    use super::*;

    /// Answers a request, or returns `None` if the path is not an OpenAPI endpoint.
    pub async fn answer(
        server: &Arc<Server>,
        path: &str,
        query: &Query,
        headers: &HeaderMap,
    ) -> Result<Option<Response<Body>>> {
        kontiki_server::openapi::answer(&server.internal().api, path, query, headers).await
    }
}

pub mod outgoing {
    pub use kontiki_server::outgoing::{Outgoing, panicked};
}

pub mod paths {
    use super::*;
    pub use kontiki_base::protocol::STATUS;
    pub use kontiki_operations::snapshot::SNAPSHOT;

    /// Answers a request, or returns `None` if the path doesn't exist.
    pub async fn answer(
        server: &Arc<Server>,
        head: &Parts,
        info: &RequestInfo,
        query: &Query,
    ) -> Result<Option<Response<Body>>> {
        let handlers = server.internal().handlers();
        kontiki_server::paths::answer(&handlers.server, &handlers.operations, head, info, query).await
    }
}

pub mod request_body {
    pub use kontiki_server::request_body::{discard, read};
}

pub mod service {
    pub use kontiki_base::daemon::service::{READY, STOPPING, notify};
}

pub mod settings {
    pub use kontiki_operations::settings::{
        Difference, Published, Values, shown, value_of, write_gates, write_metrics,
    };
}

pub mod sni {
    pub use kontiki_server::sni::Sni;
}

pub mod socket {
    pub use kontiki_server::socket::Socket;
}

pub mod target {
    pub use kontiki_server::target::{Targets, Tickets};
}

pub mod tls {
    pub use kontiki_server::tls::{Certificate, certified_key, cipher_suites, read_pair, server_config};
}

pub mod witness {
    pub use kontiki_operations::witness::{Promotion, WitnessRequest, WitnessWelcome};
}

pub mod work {
    pub use kontiki_server::work::run;
}

pub mod zpages {
    pub use kontiki_server::zpages::{FLAGZ, Pages, STATUSZ};
}
