//! A client with one HTTP/2 connection, like client-go.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Request};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use kontiki::credentials::client;
use kontiki::credentials::kubeconfig::Kubeconfig;
use tokio::net::TcpStream;
use tokio::runtime::Runtime;
use tokio_rustls::client::TlsStream;

use crate::support::wait_until;

pub const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());

pub fn block_on<T>(work: impl Future<Output = T>) -> T {
    RUNTIME.block_on(async { tokio::time::timeout(Duration::from_secs(100), work).await.unwrap() })
}

pub async fn dial(access: &Kubeconfig, protocol: &str) -> anyhow::Result<TlsStream<TcpStream>> {
    let mut tls = client::tls(access)?;
    tls.alpn_protocols = vec![protocol.into()];
    let stream = TcpStream::connect(access.server.trim_start_matches("https://")).await?;
    stream.set_nodelay(true)?;
    client::handshake(tls, client::API_SERVER_DNS_NAME.try_into()?, stream).await
}

pub struct Client {
    access: Kubeconfig,
    sender: Option<SendRequest<Full<Bytes>>>,
    /// The number of connections so far.
    pub connections: usize,
}

#[derive(Debug)]
pub struct Answer {
    pub code: u16,
    pub headers: HeaderMap,
    pub text: String,
}

impl Answer {
    #[track_caller]
    pub fn ok(self) -> String {
        assert!(self.code < 300, "{self:?}");
        self.text
    }
}

impl Client {
    pub fn connect(access: &Kubeconfig) -> Client {
        Client { access: access.clone(), sender: None, connections: 0 }
    }

    /// Repeats a request on a new connection only if GOAWAY has kept it from being processed.
    async fn send(&mut self, method: &str, path: &str, body: &str) -> anyhow::Result<http::Response<Incoming>> {
        loop {
            let sender = match &mut self.sender {
                Some(sender) => sender,
                none => {
                    let stream = TokioIo::new(dial(&self.access, "h2").await?);
                    let (sender, connection) = http2::handshake(TokioExecutor::new(), stream).await?;
                    tokio::spawn(connection);
                    self.connections += 1;
                    none.insert(sender)
                }
            };
            let request = Request::builder().method(method).uri(format!("{}{path}", self.access.server));
            let request = request.header("content-type", "application/json").body(body.to_owned().into())?;
            let mut error = match sender.try_send_request(request).await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            let (is_unsent, error) = (error.take_message().is_some(), anyhow::Error::new(error.into_error()));
            let is_refused = |error: &h2::Error| error.is_go_away() && error.reason() == Some(h2::Reason::NO_ERROR);
            if !is_unsent && !error.chain().filter_map(|cause| cause.downcast_ref()).any(is_refused) {
                return Err(error);
            }
            self.sender = None;
        }
    }

    pub fn ask(&mut self, method: &str, path: &str, body: &str) -> anyhow::Result<Answer> {
        block_on(async {
            let (head, body) = self.send(method, path, body).await?.into_parts();
            let text = String::from_utf8(body.collect().await?.to_bytes().into())?;
            Ok(Answer { code: head.status.as_u16(), headers: head.headers, text })
        })
    }

    pub fn get(&mut self, path: &str) -> Answer {
        self.ask("GET", path, "").unwrap()
    }

    pub fn create(&mut self, name: &str) -> Answer {
        self.ask("POST", CONFIG_MAPS, &format!(r#"{{"metadata": {{"name": "{name}"}}}}"#)).unwrap()
    }

    /// Watches the config maps, beginning with the local state of the replica.
    pub fn watch(&mut self) -> Watch {
        let response = block_on(self.send("GET", &format!("{CONFIG_MAPS}?watch=1&resourceVersion=0"), "")).unwrap();
        assert_eq!(response.status(), 200);
        Watch(response.into_body())
    }
}

pub struct Watch(Incoming);

impl Watch {
    /// Waits for an event of this object. Returns false if the watch ends regularly before.
    pub fn sees(&mut self, name: &str) -> bool {
        let mut text = String::new();
        while let Some(frame) = block_on(self.0.frame()) {
            text += &String::from_utf8_lossy(frame.unwrap().data_ref().unwrap());
            if text.contains(&format!(r#""name":"{name}""#)) {
                return true;
            }
        }
        false
    }
}

/// Runs `event` while two clients of each server write and read. All their requests must succeed.
pub fn under_load(servers: &[Kubeconfig], event: impl FnOnce()) {
    let is_over = Arc::new(AtomicBool::new(false));
    let start = |(number, access): (usize, &Kubeconfig)| {
        let (mut client, is_over, rounds) = (Client::connect(access), is_over.clone(), Arc::new(AtomicUsize::new(0)));
        let counted = rounds.clone();
        let thread = std::thread::spawn(move || {
            while !is_over.load(Ordering::Relaxed) {
                let name = format!("load-{number}-{}", counted.load(Ordering::Relaxed));
                client.create(&name).ok();
                client.get(&format!("{CONFIG_MAPS}/{name}")).ok();
                counted.fetch_add(1, Ordering::Relaxed);
            }
        });
        (thread, rounds)
    };
    let clients: Vec<_> = servers.iter().chain(servers).enumerate().map(start).collect();
    let progress = || {
        for (thread, rounds) in &clients {
            let before = rounds.load(Ordering::Relaxed);
            wait_until("requests", || thread.is_finished() || rounds.load(Ordering::Relaxed) > before + 1);
        }
    };
    progress();
    event();
    progress();
    is_over.store(true, Ordering::Relaxed);
    clients.into_iter().for_each(|(thread, _)| thread.join().unwrap());
}
