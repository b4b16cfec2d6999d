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
use kontiki_limits::long_running::{LongRunning, Running};
use kontiki_limits::scheduler;
use kontiki_limits::usage::{Allowance, Claim};
use kontiki_outgoing::client::{Outgoing, PooledClient, Route, SendError};
use kontiki_outgoing::egress::{Egress, Network};
use kontiki_pki::tls::{Trust, client_config};
use kontiki_pki::{Authority, Pair};
use kontiki_pki::{pem, text};
use kontiki_store::TOO_MANY;
use rustls::ClientConfig;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

use super::metrics::BACKENDS;
use crate::proxy::config::KubeletClient;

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

pub struct Backends {
    clients: ArcSwap<Clients>,
    pub egress: Egress,
    pub config: KubeletClient,
    permits: Arc<Semaphore>,
    /// Keeps the last permits from the clients that hold the most.
    shares: Allowance,
    /// The long-running requests of clients.
    pub requests: LongRunning,
    /// The number of permits in `permits`.
    max_requests: u32,
    /// Cancelled when the replica stops.
    stopping: CancellationToken,
}

pub(super) struct Clients {
    cluster: u64,
    route: Route,
    /// The PEM files that the clients were created from: client certificate and key, and certificate authorities.
    material: (Option<Pair>, Option<String>),
    kubelets: PooledClient,
    unverified_kubelets: PooledClient,
    pods: PooledClient,
}

/// A permit for one of the [`MAX_REQUESTS`] concurrent requests. It is held until the response or the tunnel has ended.
pub struct Permit {
    _permit: OwnedSemaphorePermit,
    _share: Claim,
    _requests: Counted,
    _long_running: Option<Running>,
    /// Cancelled when the replica stops, or the client's access ends.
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
            clients: ArcSwap::from_pointee(Clients::new(egress, cluster, config, material(config, issued)?)?),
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

    /// With the cluster's CA, which the files of flags follow if they are of an earlier one.
    pub(crate) fn renew_with(
        &self,
        issued: Option<&Pair>,
        own: Option<&Authority>,
    ) -> std::result::Result<bool, ConfigError> {
        let mut material = material(&self.config, issued)?;
        if let Some(own) = own {
            let given = material.0.take_if(|_| self.config.files.is_some());
            material.0 = given.map(|given| own.follow(given, issued)).or(material.0);
            material.1.iter_mut().filter(|it| own.succeeds(it)).for_each(|it| *it += &format!("\n{}", own.certificate));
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

    /// Fails with 429 if too many requests are in progress.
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
        if let Some(pair) = self.material.0.as_ref().filter(|_| via != Via::Pod) {
            relayed::mark(request.headers_mut(), self.cluster, pair);
        }
        self.route.authorize(&mut request);
        let client = match via {
            Via::Kubelet => &self.kubelets,
            Via::UnverifiedKubelet => &self.unverified_kubelets,
            Via::Pod => &self.pods,
        };
        client.request(request).await.map_err(|error| {
            let error = SendError::from(&error);
            if error.connecting {
                BACKENDS.connect_errors.inc();
            }
            error
        })
    }

    fn new(
        egress: &Egress,
        cluster: u64,
        config: &KubeletClient,
        material: (Option<Pair>, Option<String>),
    ) -> std::result::Result<Clients, ConfigError> {
        let (pair, authority) = (material.0.as_ref(), material.1.as_deref());
        let route = Route::to(egress, Network::Cluster);
        let client = |tls| route.clone().pooled(TokioExecutor::new(), tls, config.timeout, MAX_IDLE_CONNECTIONS);
        Ok(Clients {
            cluster,
            kubelets: client(tls(authority, pair)?),
            unverified_kubelets: client(tls(None, pair)?),
            // Users decide what their pods send, so the connections are charged to them. Those to kubelets are shared.
            pods: route.clone().pooled(scheduler::Inherited, tls(None, None)?, config.timeout, MAX_IDLE_CONNECTIONS),
            route,
            material,
        })
    }
}

fn material(
    config: &KubeletClient,
    issued: Option<&Pair>,
) -> std::result::Result<(Option<Pair>, Option<String>), ConfigError> {
    let read = |flag, path: &Path| {
        text::read(path).map_err(|error| ConfigError {
            flag,
            problem: format!("{}: {error}", path.display()),
            fix: "give a file that can be read".into(),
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
    Ok((pair, authority.transpose()?))
}

/// Without a certificate authority, any certificate is accepted.
fn tls(authority: Option<&str>, client: Option<&Pair>) -> std::result::Result<ClientConfig, ConfigError> {
    let wrong = |flag, problem: String| ConfigError { flag, problem, fix: "give certificates and keys in PEM".into() };
    if let Some(text) = authority.filter(|text| pem::bundle(text).is_empty()) {
        return Err(wrong(
            "--kubelet-certificate-authority",
            format!("the file {}", pem::lacks(text, "valid certificate")),
        ));
    }
    let trust = authority.map_or(Trust::Anybody, |text| Trust::Bundle(text.to_owned()));
    client_config(&trust, client).map_err(|why| match client.map(|pair| pem::private_key(&pair.key)) {
        Some(Err(_)) => wrong("--kubelet-client-key", why),
        _ => wrong("--kubelet-client-certificate", why),
    })
}
