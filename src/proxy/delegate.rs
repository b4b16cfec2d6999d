//! A proxy to extension API servers. It differs from the proxy to services in three ways: the user is sent in headers,
//! links and paths are not rewritten, and redirects are rejected, because the client would follow them with its
//! credentials for this server.

use http::header::{CONTENT_TYPE, HOST, HeaderMap, HeaderName, HeaderValue, LOCATION};
use http::{Method, Response, StatusCode};
use http_body_util::Either;
use kontiki_api::error::{ApiError, Result};
use kontiki_base::request::query::Query;
use kontiki_limits::body::Body;
use kontiki_outgoing::callouts::Client;
use kontiki_outgoing::client::download::remote_body;

use super::client::Backends;
use super::forward::{FORWARDED_URI, add_forwarded_for, forwarded_headers};
use super::links::LinkRewriter;
use super::relay::OnStop;
use super::tunnel::{Traffic, is_upgrade, upgrade_error};
use super::{ClientRequest, Destination, Via};

const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const REDIRECT_REFUSED: &str = "the backend attempted to redirect this request, which is not permitted";

/// An extension API server.
pub struct ApiServer {
    pub client: Client,
    /// `NAME.NAMESPACE.svc:PORT`, which is resolved to an endpoint and which the certificate is verified against.
    pub host: String,
    /// The `host:port` of an endpoint, sent in the `Host` header.
    pub endpoint: String,
}

impl Backends {
    /// Forwards a request to an extension API server. `user` contains the headers that identify the user.
    pub async fn delegate(
        &self,
        mut client: ClientRequest,
        server: &ApiServer,
        path: String,
        query: String,
        user: HeaderMap,
    ) -> Result<Response<Body>> {
        let on_stop = match client.long_running {
            None => OnStop::Drain,
            Some(_) if Query::read(Some(&query)).flag("watch") => OnStop::EndWatch,
            Some(_) => OnStop::Abort,
        };
        let permit = self.permit(client.long_running.take())?;
        let target = Destination { via: Via::Pod, scheme: "https", authority: server.host.clone(), path, query };

        let upgrade = client.upgrade.take().filter(|_| is_upgrade(&client.headers));
        let mut headers = match upgrade {
            Some(_) => {
                add_forwarded_for(&mut client.headers, client.address);
                std::mem::take(&mut client.headers)
            }
            None => forwarded_headers(&client),
        };
        let endpoint =
            HeaderValue::from_str(&server.endpoint).map_err(|error| ApiError::internal(error.to_string()))?;
        if upgrade.is_none() {
            if let Ok(path) = HeaderValue::from_str(&target.encoded_path()) {
                headers.insert(FORWARDED_URI, path);
            }
            headers.insert(FORWARDED_HOST, endpoint.clone());
            headers.insert(FORWARDED_PROTO, HeaderValue::from_static("https"));
        }
        headers.insert(HOST, endpoint);
        headers.extend(user);

        let is_head = client.method == Method::HEAD;
        let request = target.with_body(client.method, headers, Either::Left(client.body))?;
        if let Some(upgrade) = upgrade {
            let response = server.client.upgrade(request).await.map_err(|error| upgrade_error(&error))?;
            return self.finish_upgrade(upgrade, response, Traffic::Opaque, permit);
        }

        let response = if self.needs_flow_control(&request) {
            // Boxed, so that the futures of all other API requests don't grow by the size of a connection.
            Box::pin(async { server.client.downloader().send(request.map(drop)).await }).await
        } else {
            server.client.send(request).await.map(|response| response.map(remote_body))
        };
        let response =
            response.map_err(|error| ApiError::unavailable(format!("error trying to reach service: {error}")))?;

        if response.status().is_redirection() && response.headers().contains_key(LOCATION) {
            let mut refused = Response::new(Body::full(REDIRECT_REFUSED));
            *refused.status_mut() = StatusCode::BAD_GATEWAY;
            refused.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
            return Ok(refused);
        }

        // The server's links to its own paths contain its endpoint.
        let prefix = format!("https://{}", server.endpoint);
        let links = LinkRewriter { prefix, backend: server.endpoint.clone(), host: String::new() };
        Ok(self.rewrite_response(response, links, is_head, on_stop, permit))
    }
}
