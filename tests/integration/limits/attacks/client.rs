//! Clients that misbehave. Unlike `support::Client`, they control frames, flow control and handshakes, and reach peer ports.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use http::{HeaderValue, Method, Request};
use kontiki_pki::kubeconfig::Kubeconfig;
use kontiki_pki::{ClusterPki, ReplicaPki};
use kontiki_raft::MEMBER_DNS_NAME;
use rustls::client::WantsClientCert;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, ConfigBuilder, RootCertStore};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

pub type Result<T, E = Box<dyn std::error::Error + Send + Sync>> = std::result::Result<T, E>;

/// A port of a replica and the credentials to access it.
#[derive(Clone)]
pub struct Client {
    pub address: SocketAddr,
    tls: Arc<ClientConfig>,
    /// The DNS name in the server's certificate.
    name: &'static str,
    pub token: &'static str,
}

/// A request that can be repeated.
#[derive(Clone)]
pub struct Call {
    pub method: Method,
    pub path: String,
    pub content_type: &'static str,
    pub accept: &'static str,
    pub body: Bytes,
    /// Without the token of the client.
    pub anonymous: bool,
}

pub fn get(path: impl Into<String>) -> Call {
    send(Method::GET, path, "", "")
}

pub fn send(method: Method, path: impl Into<String>, content_type: &'static str, body: impl Into<Bytes>) -> Call {
    Call { method, path: path.into(), content_type, accept: "", body: body.into(), anonymous: false }
}

pub fn post(path: impl Into<String>, json: impl Into<Bytes>) -> Call {
    send(Method::POST, path, "application/json", json)
}

impl Client {
    pub fn new(address: SocketAddr, kubeconfig: &Path, token: &'static str) -> Client {
        let authority = Kubeconfig::read(kubeconfig).unwrap().certificate_authority.unwrap();
        let tls = trusting(&authority).with_no_client_auth();
        Client { address, tls: with_http2(tls), name: "localhost", token }
    }

    /// A client of peer ports whose certificate belongs to no member, like that of a removed replica.
    pub fn removed_member(address: SocketAddr, dir: &Path) -> Client {
        let cluster = ClusterPki::open(&dir.join("cluster/pki")).unwrap();
        let own = ReplicaPki::ensure(&dir.join("removed"), &cluster, "removed", &[]).unwrap().peer;
        let chain = CertificateDer::pem_slice_iter(own.certificate.as_bytes()).map(|one| one.unwrap()).collect();
        let key = PrivateKeyDer::from_pem_slice(own.key.as_bytes()).unwrap();
        let tls = trusting(&cluster.peer_authority.certificate).with_client_auth_cert(chain, key).unwrap();
        Client { address, tls: with_http2(tls), name: MEMBER_DNS_NAME, token: "" }
    }

    pub fn with_token(&self, token: &'static str) -> Client {
        Client { token, ..self.clone() }
    }

    /// The same client of another replica.
    pub fn at(&self, address: SocketAddr) -> Client {
        Client { address, ..self.clone() }
    }

    pub fn with_http1(&self) -> Client {
        let mut tls = ClientConfig::clone(&self.tls);
        tls.alpn_protocols.clear();
        Client { tls: Arc::new(tls), ..self.clone() }
    }

    /// The first message of a TLS handshake.
    pub fn hello(&self) -> Result<Bytes> {
        let mut hello = Vec::new();
        ClientConnection::new(self.tls.clone(), self.name.try_into()?)?.write_tls(&mut hello)?;
        Ok(hello.into())
    }

    pub async fn tls(&self) -> io::Result<TlsStream<TcpStream>> {
        let stream = TcpStream::connect(self.address).await?;
        stream.set_nodelay(true)?;
        let name = self.name.try_into().map_err(io::Error::other)?;
        TlsConnector::from(self.tls.clone()).connect(name, stream).await
    }

    /// Opens a connection, which closes when the value is dropped.
    pub async fn connect(&self) -> Result<Connection> {
        let (requests, connection) = h2::client::handshake(self.tls().await?).await?;
        let task = tokio::spawn(async move { drop(connection.await) });
        Ok(Connection { requests, token: self.token, task })
    }

    /// Sends a request on a new connection, and returns the status code and the body.
    pub async fn ask(&self, call: &Call) -> Result<(u16, Bytes)> {
        self.connect().await?.ask(call).await
    }
}

fn trusting(authority: &str) -> ConfigBuilder<ClientConfig, WantsClientCert> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(authority.as_bytes()).map(|one| one.unwrap()));
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let tls = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    tls.with_root_certificates(roots)
}

fn with_http2(mut tls: ClientConfig) -> Arc<ClientConfig> {
    tls.alpn_protocols = vec![b"h2".to_vec()];
    Arc::new(tls)
}

pub struct Connection {
    requests: SendRequest<Bytes>,
    token: &'static str,
    task: tokio::task::JoinHandle<()>,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Connection {
    /// Sends the headers and the first `sent` bytes of the body. The stream stays open if there is more.
    pub async fn begin(&self, call: &Call, sent: usize) -> Result<(ResponseFuture, h2::SendStream<Bytes>)> {
        let mut request = Request::builder().method(&call.method).uri(format!("https://localhost{}", call.path));
        if !call.content_type.is_empty() {
            request = request.header("content-type", call.content_type).header("content-length", call.body.len());
        }
        if !call.accept.is_empty() {
            request = request.header("accept", call.accept);
        }
        if !self.token.is_empty() && !call.anonymous {
            request = request.header("authorization", HeaderValue::from_str(&format!("Bearer {}", self.token))?);
        }
        let mut requests = self.requests.clone().ready().await?;
        let (answer, mut body) = requests.send_request(request.body(())?, call.body.is_empty())?;
        if !call.body.is_empty() {
            body.send_data(call.body.slice(..sent), sent == call.body.len())?;
        }
        Ok((answer, body))
    }

    pub async fn ask(&self, call: &Call) -> Result<(u16, Bytes)> {
        let (answer, _body) = self.begin(call, call.body.len()).await?;
        let (head, mut body) = answer.await?.into_parts();
        let mut whole = Vec::new();
        while let Some(part) = body.data().await {
            let part = part?;
            body.flow_control().release_capacity(part.len())?;
            whole.extend_from_slice(&part);
        }
        Ok((head.status.as_u16(), whole.into()))
    }
}

/// Limits the time for a response.
pub async fn in_time<T>(answer: impl Future<Output = Result<T>>) -> Result<T> {
    timeout(Duration::from_secs(30), answer).await?
}
