//! A reverse proxy that behaves like kube-apiserver's: it removes hop-by-hop headers, and rewrites links and redirects
//! to lead through the proxy.

use std::collections::HashSet;
use std::net::IpAddr;

use bytes::Bytes;
use http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_ORIGIN, CACHE_CONTROL, CONNECTION, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, EXPECT,
    HOST, HeaderName, HeaderValue, LOCATION, PROXY_AUTHENTICATE, PROXY_AUTHORIZATION, TE, TRANSFER_ENCODING, UPGRADE,
    USER_AGENT,
};
use http::{HeaderMap, Method, Request, Response, StatusCode, Version};
use http_body::Body as _;
use http_body_util::Either;
use hyper::ext::ReasonPhrase;
use kontiki_api::error::{ApiError, Result};
use kontiki_limits::body::Body;
use kontiki_outgoing::client::Outgoing;
use kontiki_outgoing::client::download::remote_body;
use kontiki_outgoing::egress::Network;

use super::client::{Backends, Permit};
use super::links::{LinkRewriter, RewrittenHtml};
use super::relay::{OnStop, Relay, relay};
use super::tunnel::is_upgrade;
use super::{ClientRequest, Destination};

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
pub(super) const FORWARDED_URI: HeaderName = HeaderName::from_static("x-forwarded-uri");

/// Hop-by-hop headers (RFC 9110, section 7.6.1, and those that Go's reverse proxy adds). `Trailer` is forwarded, because
/// hyper sends only the trailers that it announces.
const HOP_BY_HOP_HEADERS: [HeaderName; 8] = [
    CONNECTION,
    HeaderName::from_static("proxy-connection"),
    HeaderName::from_static("keep-alive"),
    PROXY_AUTHENTICATE,
    PROXY_AUTHORIZATION,
    TE,
    TRANSFER_ENCODING,
    UPGRADE,
];

/// The elements of a header that is a comma-separated list.
fn list_elements(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).map(str::trim)
}

/// Removes hop-by-hop headers, including those that `Connection` names.
pub(super) fn without_hop_by_hop(headers: &HeaderMap) -> HeaderMap {
    let named = list_elements(headers, CONNECTION).filter(|name| headers.contains_key(*name));
    let named: HashSet<String> = named.map(str::to_ascii_lowercase).collect();
    let kept = |name: &HeaderName| !HOP_BY_HOP_HEADERS.contains(name) && !named.contains(name.as_str());
    let mut forwarded = HeaderMap::with_capacity(headers.len());
    for (name, value) in headers.iter().filter(|(name, _)| kept(name)) {
        forwarded.append(name, value.clone());
    }
    forwarded
}

/// Appends the client's address to `X-Forwarded-For`.
pub(super) fn add_forwarded_for(headers: &mut HeaderMap, client: IpAddr) {
    let prior = headers.get_all(FORWARDED_FOR).iter().filter_map(|value| value.to_str().ok());
    let chain: Vec<String> = prior.map(str::to_owned).chain([client.to_canonical().to_string()]).collect();
    if let Ok(value) = HeaderValue::from_str(&chain.join(", ")) {
        headers.insert(FORWARDED_FOR, value);
    }
}

/// The request headers that are forwarded to a backend.
pub(super) fn forwarded_headers(client: &ClientRequest) -> HeaderMap {
    let mut headers = without_hop_by_hop(&client.headers);
    // Reading the body sends `100 Continue` to the client, and the body is read as soon as the backend accepts it.
    headers.remove(EXPECT);
    if list_elements(&client.headers, TE).any(|coding| coding.eq_ignore_ascii_case("trailers")) {
        headers.insert(TE, HeaderValue::from_static("trailers"));
    }
    // Suppresses the default user agent.
    headers.entry(USER_AGENT).or_insert(HeaderValue::from_static(""));
    add_forwarded_for(&mut headers, client.address);
    headers
}

impl Backends {
    /// Forwards a request and returns the backend's response. `prefix` is the path of the proxy without a trailing
    /// slash; the backend's own paths follow it.
    pub async fn forward(
        &self,
        client: ClientRequest,
        mut target: Destination,
        prefix: &str,
    ) -> Result<Response<Body>> {
        let is_upgrade = is_upgrade(&client.headers);
        if target.path.is_empty() {
            if !is_upgrade && matches!(client.method, Method::GET | Method::HEAD) {
                return Ok(redirect_to_root(&client));
            }
            target.path.push('/');
        }
        if is_upgrade {
            return self.upgrade(client, target).await;
        }

        let mut headers = forwarded_headers(&client);
        let permit = self.permit(client.long_running)?;
        if let Ok(value) = HeaderValue::from_str(&format!("{prefix}{}", target.encoded_path())) {
            headers.insert(FORWARDED_URI, value);
        }

        let host = headers.get(HOST).and_then(|host| host.to_str().ok()).unwrap_or_default().to_owned();
        let is_head = client.method == Method::HEAD;
        let request = target.with_body(client.method, headers, Either::Left(client.body))?;
        let response = if self.needs_flow_control(&request) {
            self.clients().download(target.via, request.map(drop)).await
        } else {
            self.send(target.via, request).await.map(|response| response.map(remote_body))
        };
        let response =
            response.map_err(|error| ApiError::unavailable(format!("error trying to reach service: {error}")))?;
        let links = LinkRewriter { prefix: prefix.to_owned(), backend: target.authority, host };
        Ok(self.rewrite_response(response, links, is_head, OnStop::Drain, permit))
    }

    /// Whether a request must be sent as a download, so that a paused client doesn't block the egress proxy. On a direct
    /// connection, TCP holds the backend back, and pooling saves a handshake for each request.
    pub(super) fn needs_flow_control(&self, request: &Request<Outgoing>) -> bool {
        let is_https = request.uri().scheme_str() == Some("https");
        let is_plain_read = request.method() == Method::GET && request.body().is_end_stream();
        is_https && is_plain_read && self.egress.is_proxied(Network::Cluster)
    }

    /// Converts a backend's response for the client: removes hop-by-hop and CORS headers, and rewrites redirects and links.
    pub(super) fn rewrite_response(
        &self,
        response: Response<Body>,
        links: LinkRewriter,
        is_head: bool,
        on_stop: OnStop,
        permit: Permit,
    ) -> Response<Body> {
        let (mut head, body) = response.into_parts();
        let mut headers = without_hop_by_hop(&head.headers);
        for cors_header in [
            ACCESS_CONTROL_ALLOW_CREDENTIALS,
            ACCESS_CONTROL_ALLOW_HEADERS,
            ACCESS_CONTROL_ALLOW_METHODS,
            ACCESS_CONTROL_ALLOW_ORIGIN,
        ] {
            headers.remove(cors_header);
        }
        // Responses are only for users who may use the proxy, so shared caches must not store them.
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache, private"));
        for directives in head.headers.get_all(CACHE_CONTROL) {
            headers.append(CACHE_CONTROL, directives.clone());
        }

        let redirect = headers.get(LOCATION).and_then(|location| location.to_str().ok()).map(str::to_owned);
        let rewritten = redirect.as_deref().and_then(|location| links.rewrite(location));
        if let Some(location) = rewritten.and_then(|location| HeaderValue::from_str(&location).ok()) {
            headers.insert(LOCATION, location);
        }

        let has_links = redirect.is_none() && is_html(&headers);
        let body = match RewrittenHtml::decoder(&headers).filter(|_| has_links && !is_head) {
            Some(decoder) => {
                headers.remove(CONTENT_LENGTH);
                headers.remove(CONTENT_ENCODING);
                Body::Remote(Box::pin(RewrittenHtml::new(Relay::new(body, permit, on_stop), links, decoder)))
            }
            None => relay(body, permit, on_stop),
        };

        head.headers = headers;
        head.extensions.remove::<ReasonPhrase>();
        // A backend's HTTP/1.0 would turn chunked encoding off, without which an aborted response looks complete.
        head.version = Version::HTTP_11;
        Response::from_parts(head, body)
    }
}

fn is_html(headers: &HeaderMap) -> bool {
    let content_type =
        headers.get(CONTENT_TYPE).and_then(|content_type| content_type.to_str().ok()).unwrap_or_default();
    content_type.split(';').next().unwrap_or_default().trim() == "text/html"
}

/// Redirects to the path with a trailing slash, which relative links of the backend's root page need.
fn redirect_to_root(client: &ClientRequest) -> Response<Body> {
    let query = client.uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    let mut response = Response::new(Body::full(Bytes::new()));
    *response.status_mut() = StatusCode::MOVED_PERMANENTLY;
    if let Ok(location) = HeaderValue::from_str(&format!("{}/{query}", client.uri.path())) {
        response.headers_mut().insert(LOCATION, location);
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hop_by_hop_headers_are_removed() {
        let mut headers = HeaderMap::new();
        for (name, value) in [
            ("connection", "close, X-Own"),
            ("x-own", "1"),
            ("keep-alive", "5"),
            ("transfer-encoding", "chunked"),
            ("accept", "a"),
            ("accept", "b"),
        ] {
            headers.append(HeaderName::from_static(name), HeaderValue::from_static(value));
        }
        let kept = without_hop_by_hop(&headers);
        assert_eq!((kept.len(), kept.get_all("accept").iter().count()), (2, 2));
    }

    #[test]
    fn client_address_is_appended_to_x_forwarded_for() {
        let mut headers = HeaderMap::new();
        add_forwarded_for(&mut headers, "10.0.0.1".parse().unwrap());
        add_forwarded_for(&mut headers, "::ffff:10.0.0.2".parse().unwrap());
        assert_eq!(headers[FORWARDED_FOR], "10.0.0.1, 10.0.0.2");
    }
}
