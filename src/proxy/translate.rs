//! Translates WebSocket protocols to SPDY for kubelets before Kubernetes 1.36, which only support these protocols over
//! SPDY.
//!
//! This module has the handshakes. `command` then translates remote commands (`v5.channel.k8s.io`). Port forwarding sends
//! SPDY frames within WebSocket messages, which `wrap` only has to unwrap.

use http::header::{
    CONNECTION, HeaderValue, SEC_WEBSOCKET_EXTENSIONS, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL,
    SEC_WEBSOCKET_VERSION, UPGRADE,
};
use http::{HeaderMap, Method, Response, StatusCode};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use kontiki_api::error::{ApiError, Result};
use kontiki_api::field::go_quote;
use kontiki_limits::body::Body;
use kontiki_outgoing::client::download::remote_body;

use super::client::Backends;
use super::command::{Translator, V4, V5};
use super::forward::{add_forwarded_for, without_hop_by_hop};
use super::metrics::BACKENDS;
use super::pump::{self, End};
use super::relay::{OnStop, relay};
use super::spdy::PROTOCOL_VERSION;
use super::tunnel::{Traffic, upgrade_error};
use super::wrap::{Content, WebSocketWrapper};
use super::{ClientRequest, Destination, websocket};

const SPDY: HeaderValue = HeaderValue::from_static("SPDY/3.1");

/// The remote command protocols offered to kubelets, which choose v4.
const COMMAND_PROTOCOLS: [&str; 5] = [V5, V4, "v3.channel.k8s.io", "v2.channel.k8s.io", "channel.k8s.io"];
/// The prefix of WebSocket subprotocols for port forwarding; the SPDY subprotocol follows.
const TUNNEL_PREFIX: &str = "SPDY/3.1+";
const TUNNEL_SUFFIX: &str = ".k8s.io";

/// Maximum size of a kubelet's error response, in bytes.
const MAX_ERROR_BYTES: usize = 64 << 10;

/// The streams that a client requests.
#[derive(Debug, Clone, Copy, Default)]
pub struct Streams {
    pub stdin: bool,
    pub stdout: bool,
    pub stderr: bool,
    pub tty: bool,
}

/// Whether a client requests the remote command protocol that older kubelets don't support.
fn is_command(headers: &HeaderMap) -> bool {
    websocket::offered(headers).is_some_and(|offered| offered.iter().any(|protocol| protocol == V5))
}

/// Whether a client requests port forwarding over a WebSocket.
fn is_tunnel(headers: &HeaderMap) -> bool {
    websocket::offered(headers).is_some_and(|offered| !tunneled_protocols(&offered).is_empty())
}

/// The SPDY subprotocols among the offered WebSocket subprotocols.
fn tunneled_protocols(offered: &[String]) -> Vec<&str> {
    let is_kubernetes_protocol = |protocol: &&str| protocol.ends_with(TUNNEL_SUFFIX);
    offered.iter().filter_map(|protocol| protocol.strip_prefix(TUNNEL_PREFIX)).filter(is_kubernetes_protocol).collect()
}

/// Replaces the headers of a WebSocket handshake by those of an upgrade to SPDY.
fn spdy_headers(mut headers: HeaderMap, protocols: &[&str]) -> HeaderMap {
    for name in [SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_VERSION, SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_EXTENSIONS] {
        headers.remove(name);
    }
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, SPDY);
    headers.remove(PROTOCOL_VERSION);
    for protocol in protocols.iter().filter_map(|protocol| HeaderValue::from_str(protocol).ok()) {
        headers.append(PROTOCOL_VERSION, protocol);
    }
    headers
}

fn speaks_spdy(response: &Response<Incoming>) -> bool {
    let upgrade = response.headers().get(UPGRADE).is_some_and(|name| name.as_bytes().eq_ignore_ascii_case(b"SPDY/3.1"));
    response.status() == StatusCode::SWITCHING_PROTOCOLS && upgrade
}

impl Backends {
    /// Connects a client to its pod through the kubelet at `target`. `speaks_websockets`: the kubelet supports the
    /// WebSocket protocols of current clients.
    pub async fn stream(
        &self,
        client: ClientRequest,
        target: Destination,
        subresource: &str,
        streams: Streams,
        speaks_websockets: bool,
    ) -> Result<Response<Body>> {
        if websocket::offered(&client.headers).is_some() {
            let proxy_type = if speaks_websockets { "proxied_to_kubelet" } else { "translated_at_apiserver" };
            BACKENDS.websocket_requests.with_label_values(&[proxy_type, subresource]).inc();
        }
        match subresource {
            "portforward" if !speaks_websockets && is_tunnel(&client.headers) => self.tunnel_spdy(client, target).await,
            "attach" | "exec" if !speaks_websockets && is_command(&client.headers) => {
                self.translate(client, target, streams)
            }
            "attach" | "exec" => self.tunnel(client, target, Traffic::RemoteCommand).await,
            _ => self.upgrade(client, target).await,
        }
    }

    /// Unwraps the SPDY connection of port forwarding from its WebSocket.
    async fn tunnel_spdy(&self, mut client: ClientRequest, target: Destination) -> Result<Response<Body>> {
        let count = |code: u16| BACKENDS.tunneled.with_label_values(&[&code.to_string()]).inc();
        let offered = websocket::offered(&client.headers).unwrap_or_default();
        let Some(upgrade) = client.upgrade.take() else {
            return Err(ApiError::bad_request("Upgrade request required"));
        };
        let permit = self.permit(client.long_running)?;

        let mut headers = spdy_headers(client.headers.clone(), &tunneled_protocols(&offered));
        add_forwarded_for(&mut headers, client.address);
        let mut response = self.send(target.via, target.request(Method::POST, headers)?).await.map_err(|error| {
            count(500);
            upgrade_error(&error)
        })?;
        count(response.status().as_u16());
        if !speaks_spdy(&response) {
            *response.headers_mut() = without_hop_by_hop(response.headers());
            return Ok(response.map(|body| relay(remote_body(body), permit, OnStop::Drain)));
        }

        let chosen = response.headers().get(PROTOCOL_VERSION).and_then(|name| name.to_str().ok()).unwrap_or_default();
        let accepted = websocket::accept(&client.headers, &format!("{TUNNEL_PREFIX}{chosen}"))?;
        let backend = pump::upgraded(hyper::upgrade::on(&mut response));
        pump::spawn(upgrade, backend, WebSocketWrapper::new(Content::PortForward), permit);
        Ok(accepted)
    }

    /// Runs a remote command or attaches to a container. As upstream, the WebSocket is opened before the request to the
    /// kubelet, so the client gets the kubelet's errors on the error channel.
    fn translate(&self, mut client: ClientRequest, target: Destination, streams: Streams) -> Result<Response<Body>> {
        let Some(upgrade) = client.upgrade.take() else {
            return Err(ApiError::bad_request("Upgrade request required"));
        };
        let accepted = websocket::accept(&client.headers, V5)?;
        let permit = self.permit(client.long_running)?;

        let request = target.request(Method::POST, spdy_headers(HeaderMap::new(), &COMMAND_PROTOCOLS))?;
        let clients = self.clients();
        let connecting = async move {
            let response = clients.send(target.via, request).await.map_err(|error| {
                End::ConnectFailed(format!("error sending request: Post {}: {error}", go_quote(&target.url())))
            })?;
            spdy_connection(response).await
        };
        pump::spawn(upgrade, Box::pin(connecting), Translator::new(streams), permit);
        Ok(accepted)
    }
}

/// Returns the SPDY connection to a kubelet, or the kubelet's error.
async fn spdy_connection(mut response: Response<Incoming>) -> std::result::Result<TokioIo<Upgraded>, End> {
    if speaks_spdy(&response) {
        return pump::upgraded(hyper::upgrade::on(&mut response)).await;
    }
    let body = http_body_util::Limited::new(response.into_body(), MAX_ERROR_BYTES).collect().await;
    let text = body.map(|body| body.to_bytes()).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    Err(End::Rejected(text.trim().to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_protocols_that_older_kubelets_lack_are_translated() {
        let headers = |protocols: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
            headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
            headers.insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(protocols));
            headers
        };
        for (protocols, command, tunnel) in [
            ("v5.channel.k8s.io", true, false),
            ("v5.channel.k8s.io, v4.channel.k8s.io", true, false),
            ("v4.channel.k8s.io", false, false),
            ("SPDY/3.1+portforward.k8s.io", false, true),
            ("portforward.k8s.io", false, false),
        ] {
            let headers = headers(protocols);
            assert_eq!((is_command(&headers), is_tunnel(&headers)), (command, tunnel), "{protocols}");
        }
        assert!(!is_command(&HeaderMap::new()));
    }
}
