//! Requests whose only credential is a join token. The token is sent only to a server that its CA hash has verified.

use anyhow::Context;
use http::Method;
use kontiki_base::protocol::AUTHORITY;
use kontiki_pki::join_token::Token;
use kontiki_pki::tls::trusting;
use rustls::pki_types::ServerName;
use serde::de::DeserializeOwned;

use crate::cluster::{self, API_SERVER_DNS_NAME};

/// The server is not one of the token's cluster. Retrying won't help.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Untrusted(String);

/// Verifies the server at `url`, sends it one request with the token, and decodes the JSON response. The caller sets the timeout.
pub async fn request<T: DeserializeOwned>(
    url: &str,
    token: &Token,
    method: Method,
    path: &str,
    body: Vec<u8>,
) -> anyhow::Result<T> {
    // The cluster's CA signs this name for API servers, and for nodes, which `exchange` refuses.
    let name = ServerName::try_from(API_SERVER_DNS_NAME)?;
    // Any server may answer this request. The hash in the token verifies the CA.
    let unverified = trusting(None)?.with_no_client_auth();
    let response = cluster::exchange(url, unverified, name.clone(), Method::GET, AUTHORITY, None, Vec::new()).await?;
    let ca_bundle = cluster::body(response).await?;
    let Some(authority) = token.authority(&ca_bundle).map_err(Untrusted)? else {
        let text = "the server belongs to another cluster than the token: its CA has another key";
        return Err(Untrusted(text.into()).into());
    };
    let pinned = trusting(Some(vec![authority]))?.with_no_client_auth();
    let result = cluster::exchange(url, pinned, name, method, path, Some(&token.to_string()), body).await;
    let response = match result {
        Err(error) if cluster::tls_error(&error).is_some() => {
            let text = "the server's certificate is not signed by the cluster's CA: join through a replica without \
                        --tls-cert-file";
            return Err(Untrusted(format!("{text} ({})", error.root_cause())).into());
        }
        result => result?,
    };
    let body = cluster::body(response).await?;
    serde_json::from_slice(&body).context("invalid response; is this a Kontiki server?")
}
