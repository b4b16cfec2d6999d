//! A connection whose server has been checked.
//!
//! The check is `GET /readyz`. Whatever its status, the response names the replica's cluster. Requests then use the same
//! connection, so they reach the process that was checked, even through a TCP load balancer.

use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};

use anyhow::{anyhow, ensure};
use bytes::Bytes;
use http::{Response, StatusCode};
use hyper::body::Incoming;
use kontiki_base::protocol::CLUSTER_HEADER;
use kontiki_outgoing::cluster::{self, Connection};
use kontiki_pki::kubeconfig::Kubeconfig;
use tokio::time::timeout;

use super::{Cluster, Request, Unanswered, is_https_url, status_code, verifying_ca};

const READINESS_PATH: &str = "/readyz";
/// A connection that was idle for longer, for example during a confirmation prompt, no longer shows that its replica works.
const MAX_IDLE_TIME: Duration = Duration::from_secs(1);

pub(super) struct Link {
    pub url: String,
    /// The cluster ID. Only the server that the user has named may lack one.
    pub cluster: Option<String>,
    /// False if the replica is starting, stopping or has no contact with a quorum.
    pub is_ready: bool,
    connection: Connection<'static>,
    last_used: Instant,
}

impl Cluster {
    /// Connects to a server and checks it. This is the only place where commands open a connection.
    pub(super) async fn open(&self, url: &str, limit: Duration) -> anyhow::Result<Link> {
        let kubeconfig = Kubeconfig { server: url.to_owned(), ..self.kubeconfig() };
        let attempt = async || {
            if url == self.named_server {
                self.open_named(&kubeconfig).await
            } else {
                self.open_other(&kubeconfig).await
            }
        };
        let open = async {
            match attempt().await {
                Err(error) if is_closed(&error) => attempt().await,
                outcome => outcome,
            }
        };
        within(limit, url, Box::pin(open)).await
    }

    /// Runs `exchange`. Repeats a read once at the same server if that closes the connection, as a replica without a quorum does
    /// regularly to make its clients look for another.
    pub(super) async fn call_server<T>(
        &self,
        link: Link,
        request: &Request,
        exchange: impl AsyncFn(Link) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let url = link.url.clone();
        match exchange(link).await {
            Err(error) if request.is_repeatable() && is_closed(&error) => {
                exchange(self.open(&url, request.connect_timeout()).await?).await
            }
            outcome => outcome,
        }
    }

    async fn open_named(&self, kubeconfig: &Kubeconfig) -> anyhow::Result<Link> {
        let mut link = Link::open(kubeconfig).await?;
        link.probe(true).await?;
        if let Some(id) = &link.cluster {
            if !self.is_bound.get() {
                self.warn_if_replaced(&link.url, id);
                self.known.borrow_mut().set_cluster(id);
                self.remember().ok();
            }
            self.check_cluster(&link)?;
        }
        // A gateway may close the connection after every response.
        if !link.connection.is_ready().await {
            link.connection = Link::open(kubeconfig).await?.connection;
        }
        Ok(link)
    }

    /// Warns if `--server` names a known replica's URL, as our errors suggest, but another cluster answers there.
    fn warn_if_replaced(&self, url: &str, cluster: &str) {
        let known = self.known.borrow();
        let usual_server = &self.kubeconfig.borrow().server;
        let was_replica = known.replicas.values().any(|replica| replica == url);
        if url != usual_server && was_replica && known.cluster != cluster {
            eprintln!("warning: {url} now belongs to a different cluster than the one last seen at {usual_server}");
        }
    }

    async fn open_other(&self, kubeconfig: &Kubeconfig) -> anyhow::Result<Link> {
        let is_verifiable = verifying_ca(kubeconfig).is_some() && is_https_url(&kubeconfig.server);
        ensure!(is_verifiable, "the server can't be verified with the kubeconfig's CA");

        let mut link = Link::open(kubeconfig).await?;
        let code = link.probe(false).await?;
        self.check_cluster(&link)?;
        if matches!(code, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
            link.probe(true).await?;
        }
        // An isolated replica may dismiss its clients during the probe. This kind of error makes `open` reconnect.
        if !link.connection.is_ready().await {
            return Err(io::Error::new(ErrorKind::UnexpectedEof, "the server closed the connection").into());
        }
        Ok(link)
    }

    pub(super) fn check_cluster(&self, link: &Link) -> anyhow::Result<()> {
        ensure!(link.cluster.is_some(), "the server doesn't report which cluster it belongs to");
        ensure!(
            link.cluster.as_ref() == Some(&self.known.borrow().cluster),
            "the server belongs to another cluster now"
        );
        Ok(())
    }
}

impl Link {
    async fn open(kubeconfig: &Kubeconfig) -> anyhow::Result<Link> {
        let connection = Connection::open(kubeconfig).await?.into_owned();
        Ok(Link {
            url: kubeconfig.server.clone(),
            cluster: None,
            is_ready: false,
            connection,
            last_used: Instant::now(),
        })
    }

    async fn probe(&mut self, authenticate: bool) -> anyhow::Result<StatusCode> {
        // If the connection is closed, the request reports why.
        self.connection.is_ready().await;
        let response = self.connection.probe(READINESS_PATH, authenticate).await?;
        self.cluster = response.headers().get(CLUSTER_HEADER).and_then(|id| id.to_str().ok()).map(str::to_owned);
        // A rejected probe is no reason to avoid the replica.
        self.is_ready = !response.status().is_server_error();
        self.last_used = Instant::now();
        Ok(response.status())
    }

    pub async fn is_reusable(&mut self) -> bool {
        self.last_used.elapsed() < MAX_IDLE_TIME && self.connection.is_ready().await
    }

    /// Sends a request, and waits until the response begins.
    pub async fn send(&mut self, request: &Request) -> anyhow::Result<Response<Incoming>> {
        within(request.timeout, &self.url, send(&mut self.connection, request)).await
    }

    /// Sends a request, and reads the whole response.
    pub async fn fetch(&mut self, request: &Request) -> anyhow::Result<Bytes> {
        let exchange = async { cluster::body(send(&mut self.connection, request).await?).await };
        let body = within(request.timeout, &self.url, exchange).await;
        self.last_used = Instant::now();
        body
    }
}

async fn send(connection: &mut Connection<'_>, request: &Request) -> anyhow::Result<Response<Incoming>> {
    connection.send(request.method.clone(), &request.path, request.headers.clone(), request.body.clone()).await
}

/// Limits the time of an exchange, and names the server if it gives no response.
async fn within<T>(limit: Duration, url: &str, exchange: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    match timeout(limit, exchange).await {
        Ok(Err(error)) if status_code(&error).is_none() => Err(error.context(Unanswered(url.to_owned()))),
        Ok(outcome) => outcome,
        Err(_) => Err(silence(url, limit)),
    }
}

pub(super) fn silence(url: &str, waited: Duration) -> anyhow::Error {
    anyhow!("no answer in {} seconds", waited.as_secs()).context(Unanswered(url.to_owned()))
}

/// Whether the server has closed a connection that it had accepted.
fn is_closed(error: &anyhow::Error) -> bool {
    let ended = |error: &hyper::Error| error.is_incomplete_message() || error.is_canceled() || error.is_closed();
    let broke = |error: &io::Error| {
        matches!(error.kind(), ErrorKind::ConnectionReset | ErrorKind::BrokenPipe | ErrorKind::UnexpectedEof)
    };
    error.chain().any(|cause| cause.downcast_ref().is_some_and(ended) || cause.downcast_ref().is_some_and(broke))
}

/// Whether the kubeconfig doesn't trust the server's certificate. An expired certificate doesn't count.
pub(super) fn is_untrusted(error: &anyhow::Error) -> bool {
    matches!(cluster::tls_error(error), Some(rustls::Error::InvalidCertificate(_)))
}
