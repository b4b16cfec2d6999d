//! Requests to backends: credentials, a limit on concurrent requests, and metrics.

use std::path::Path;
use std::sync::Arc;

use arc_swap::ArcSwap;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper_util::rt::TokioExecutor;
use kontiki_api::error::{ApiError, Result};
use kontiki_auth::relayed;
use kontiki_base::config::ConfigError;
use kontiki_base::metrics::Counted;
use kontiki_limits::Owner;
use kontiki_limits::body::Body;
use kontiki_limits::long_running::{LongRunning, Running};
use kontiki_limits::scheduler;
use kontiki_limits::usage::{Allowance, Claim};
use kontiki_outgoing::client::download::Downloader;
use kontiki_outgoing::client::{Outgoing, PooledClient, Route, SendError};
use kontiki_outgoing::egress::{Egress, Network};
use kontiki_outgoing::resend;
use kontiki_pki::tls::{Trust, client_config};
use kontiki_pki::{Authority, Pair};
use kontiki_pki::{pem, text};
use kontiki_store::TOO_MANY;
use rustls::ClientConfig;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

use super::metrics::BACKENDS;
use super::tunnel::is_upgrade;
use crate::config::KubeletClient;

/// Maximum number of concurrent requests to backends, including open tunnels. Further requests get 429.
const MAX_REQUESTS: u32 = 10_000;
/// Maximum number of idle connections per backend. Kubelets close idle connections after 90 seconds.
const MAX_IDLE_CONNECTIONS: usize = 4;

/// The client credentials and the server verification of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Via {
    /// Sends the kubelet client certificate. The kubelet's certificate is verified against
    /// `--kubelet-certificate-authority`, if given.
    Kubelet,
    /// Sends the kubelet client certificate. The kubelet's certificate isn't verified, at the client's request.
    UnverifiedKubelet,
    /// For pods and services: sends no credentials. Backends are reached by IP address, so their certificates can't be
    /// verified.
    Pod,
}

/// A replica's access to backends: kubelets, pods, services and aggregated API servers.
pub struct Backends {
    clients: ArcSwap<Clients>,
    pub egress: Egress,
    pub config: KubeletClient,
    permits: Arc<Semaphore>,
    /// Reserves the last permits for clients that hold few.
    shares: Allowance,
    /// The long-running requests of clients.
    pub requests: LongRunning,
    /// The number of permits in `permits`.
    max_requests: u32,
    /// Canceled when the replica stops.
    stopping: CancellationToken,
}

/// The HTTP clients for all backends. They are replaced together when a certificate changes.
pub(super) struct Clients {
    /// The cluster ID, for [`relayed::mark`].
    cluster: u64,
    route: Route,
    /// What the transports were created from, to detect changes.
    material: TlsMaterial,
    kubelets: Transport,
    unverified_kubelets: Transport,
    pods: Transport,
}

/// The PEM data for connections to kubelets.
#[derive(PartialEq)]
struct TlsMaterial {
    /// The client certificate and its key.
    identity: Option<Pair>,
    /// `None`: kubelet certificates aren't verified.
    ca_bundle: Option<String>,
}

/// The HTTP clients for one [`Via`].
struct Transport {
    pooled: PooledClient,
    /// An upgrade can't be resent, so it never uses an idle connection, which the backend may be closing.
    upgrades: PooledClient,
    downloader: Downloader,
}

/// A permit for one of the [`MAX_REQUESTS`] concurrent requests. It is held until the response or the tunnel has ended.
pub struct Permit {
    _permit: OwnedSemaphorePermit,
    _share: Claim,
    _requests: Counted,
    _long_running: Option<Running>,
    /// Canceled when the replica stops, or the client's access ends.
    pub(super) end: CancellationToken,
}

impl Backends {
    /// `issued` is the kubelet client certificate that this replica has issued for itself; certificates given by flags
    /// take precedence. `descriptors` is the number of file descriptors available for backend connections.
    pub fn through(
        egress: &Egress,
        cluster: u64,
        config: &KubeletClient,
        issued: Option<&Pair>,
        descriptors: usize,
        stopping: CancellationToken,
    ) -> std::result::Result<Backends, ConfigError> {
        let max_requests = u32::try_from(descriptors).unwrap_or(u32::MAX).min(MAX_REQUESTS);
        Ok(Backends {
            clients: ArcSwap::from_pointee(Clients::new(egress, cluster, config, read_tls_material(config, issued)?)?),
            egress: egress.clone(),
            config: config.clone(),
            permits: Arc::new(Semaphore::new(max_requests as usize)),
            shares: Allowance::shared(max_requests as usize),
            requests: LongRunning::new(max_requests as usize),
            max_requests,
            stopping,
        })
    }

    /// Reloads the certificates. Returns whether they have changed.
    pub fn renew(&self, issued: Option<&Pair>) -> std::result::Result<bool, ConfigError> {
        self.renew_with(issued, None)
    }

    /// Like [`Backends::renew`], but follows a CA rotation: if the files from flags belong to a predecessor of `cluster_ca`,
    /// the client certificate follows the current CA, and that CA is trusted too.
    #[doc(hidden)]
    pub fn renew_with(
        &self,
        issued: Option<&Pair>,
        cluster_ca: Option<&Authority>,
    ) -> std::result::Result<bool, ConfigError> {
        let mut material = read_tls_material(&self.config, issued)?;
        if let Some(cluster_ca) = cluster_ca {
            if self.config.files.is_some() {
                material.identity = material.identity.map(|configured| cluster_ca.follow(configured, issued));
            }
            if let Some(bundle) = &mut material.ca_bundle
                && cluster_ca.succeeds(bundle)
            {
                *bundle += &format!("\n{}", cluster_ca.certificate);
            }
        }
        let changed = material != self.clients.load().material;
        if changed {
            self.clients.store(Arc::new(Clients::new(
                &self.egress,
                self.clients.load().cluster,
                &self.config,
                material,
            )?));
        }
        Ok(changed)
    }

    /// Reserves capacity for one request. Fails with 429 if too many requests are in progress.
    pub fn permit(&self, long_running: Option<Running>) -> Result<Permit> {
        let owner = long_running.as_ref().map_or_else(Owner::current, Running::owner);
        let share = self.shares.try_claim(owner, 1).ok_or_else(|| ApiError::too_many_requests(TOO_MANY))?;
        let permit = self.permits.clone().try_acquire_owned();
        let permit = permit.map_err(|_| ApiError::too_many_requests(TOO_MANY))?;
        let end = long_running.as_ref().and_then(Running::end).unwrap_or(&self.stopping).clone();
        Ok(Permit {
            _permit: permit,
            _share: share,
            _requests: Counted::new(BACKENDS.requests.clone()),
            _long_running: long_running,
            end,
        })
    }

    /// Waits until all requests have ended. No request can start after that.
    pub async fn closed(&self) {
        if let Ok(all) = self.permits.acquire_many(self.max_requests).await {
            all.forget();
        }
    }

    /// Sends a request. The caller must hold a [`Permit`].
    pub async fn send(
        &self,
        via: Via,
        request: Request<Outgoing>,
    ) -> std::result::Result<Response<Incoming>, SendError> {
        self.clients().send(via, request).await
    }

    pub(super) fn clients(&self) -> Arc<Clients> {
        self.clients.load_full()
    }
}

impl Clients {
    pub(super) async fn send(
        &self,
        via: Via,
        mut request: Request<Outgoing>,
    ) -> std::result::Result<Response<Incoming>, SendError> {
        let transport = self.prepare(via, &mut request);
        let client = if is_upgrade(request.headers()) { &transport.upgrades } else { &transport.pooled };
        let response = Box::pin(resend::send(client, request)).await;
        response.map_err(|error| SendError::from(&error)).inspect_err(count_error)
    }

    /// Sends an HTTPS request whose response the client can pause without blocking an egress proxy.
    pub(super) async fn download(
        &self,
        via: Via,
        mut request: Request<()>,
    ) -> std::result::Result<Response<Body>, SendError> {
        let transport = self.prepare(via, &mut request);
        // Boxed, so that the futures of all other API requests don't grow by the size of a connection.
        Box::pin(transport.downloader.send(request)).await.inspect_err(count_error)
    }

    /// Adds this server's headers to a request, and selects the transport.
    fn prepare<B>(&self, via: Via, request: &mut Request<B>) -> &Transport {
        if let Some(pair) = self.material.identity.as_ref().filter(|_| via != Via::Pod) {
            relayed::mark(request.headers_mut(), self.cluster, pair);
        }
        self.route.authorize(request);
        match via {
            Via::Kubelet => &self.kubelets,
            Via::UnverifiedKubelet => &self.unverified_kubelets,
            Via::Pod => &self.pods,
        }
    }

    fn new(
        egress: &Egress,
        cluster: u64,
        config: &KubeletClient,
        material: TlsMaterial,
    ) -> std::result::Result<Clients, ConfigError> {
        let pair = material.identity.as_ref();
        let authority = material.ca_bundle.as_deref();
        let route = Route::to(egress, Network::Cluster);
        let timeout = config.connect_timeout();
        let for_upgrades = |tls| route.clone().unpooled(tls, timeout, config.upgrade_handshake_timeout());
        let to_kubelets = |tls: ClientConfig| Transport {
            upgrades: for_upgrades(tls.clone()),
            downloader: Downloader::new(route.clone(), tls.clone(), timeout),
            pooled: route.clone().pooled(TokioExecutor::new(), tls, timeout, MAX_IDLE_CONNECTIONS),
        };
        let pods = Transport {
            upgrades: for_upgrades(tls_config(None, None)?),
            downloader: Downloader::new(route.clone(), tls_config(None, None)?, timeout),
            // Users decide what their pods send, so the connections are charged to them. Those to kubelets are shared.
            pooled: route.clone().pooled(scheduler::Inherited, tls_config(None, None)?, timeout, MAX_IDLE_CONNECTIONS),
        };
        Ok(Clients {
            cluster,
            kubelets: to_kubelets(tls_config(authority, pair)?),
            unverified_kubelets: to_kubelets(tls_config(None, pair)?),
            pods,
            route,
            material,
        })
    }
}

fn count_error(error: &SendError) {
    if error.connecting {
        BACKENDS.connect_errors.inc();
    }
}

fn read_tls_material(config: &KubeletClient, issued: Option<&Pair>) -> std::result::Result<TlsMaterial, ConfigError> {
    let read = |flag, path: &Path| {
        text::read(path).map_err(|error| ConfigError {
            flag,
            problem: format!("{}: {error}", path.display()),
            fix: "use a readable file".into(),
        })
    };
    let pair = match &config.files {
        Some((certificate, key)) => Some(Pair {
            certificate: read("--kubelet-client-certificate", certificate)?,
            key: read("--kubelet-client-key", key)?,
        }),
        None => issued.cloned(),
    };
    let authority = config.authority_file.as_deref().map(|path| read("--kubelet-certificate-authority", path));
    Ok(TlsMaterial { identity: pair, ca_bundle: authority.transpose()? })
}

/// Builds a TLS client configuration. Without `authority`, any server certificate is accepted.
fn tls_config(authority: Option<&str>, client: Option<&Pair>) -> std::result::Result<ClientConfig, ConfigError> {
    let invalid = |flag, problem: String| ConfigError { flag, problem, fix: "use PEM certificates and keys".into() };
    if let Some(text) = authority.filter(|text| pem::bundle(text).is_empty()) {
        return Err(invalid(
            "--kubelet-certificate-authority",
            format!("the file {}", pem::lacks(text, "valid certificate")),
        ));
    }
    let trust = authority.map_or(Trust::Anybody, |text| Trust::Bundle(text.to_owned()));
    client_config(&trust, client).map_err(|message| match client.map(|pair| pem::private_key(&pair.key)) {
        Some(Err(_)) => invalid("--kubelet-client-key", message),
        _ => invalid("--kubelet-client-certificate", message),
    })
}
