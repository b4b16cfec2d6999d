//! OpenID Connect providers: fetches the keys of an issuer, which OpenID Connect Discovery locates.

use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use kontiki_api::field::go_quote;
use kontiki_api::object::Fields;
use kontiki_outgoing::callouts::Client;
use kontiki_outgoing::causes;
use kontiki_pki::text;
use serde::Deserialize;
use serde_json::Value;
use tokio::time::timeout;

use super::configuration::Issuer;
use super::key_cache::Source;
use super::keys::Key;
use crate::metrics::TOKENS;

const FETCH_TIMEOUT: Duration = Duration::from_secs(30);
/// The time after which keys are fetched again, so that a key that the issuer has withdrawn becomes invalid.
const KEYS_LIFETIME: Duration = Duration::from_secs(600);
const MAX_DOCUMENT_BYTES: usize = 1 << 20;

pub struct Provider {
    pub issuer: Issuer,
    pub client: Client,
}

#[derive(Deserialize)]
struct Discovery {
    #[serde(default)]
    issuer: String,
    #[serde(default)]
    jwks_uri: String,
}

#[derive(Deserialize)]
struct KeySet {
    keys: Vec<Value>,
}

impl Source for Provider {
    async fn fetch(&self) -> Result<(Vec<Key>, Duration), String> {
        self.keys(true).await
    }
}

/// A provider whose fetches don't show in the metrics.
pub struct WithoutMetrics(pub Provider);

impl Source for WithoutMetrics {
    async fn fetch(&self) -> Result<(Vec<Key>, Duration), String> {
        self.0.keys(false).await
    }
}

impl Provider {
    async fn keys(&self, has_metrics: bool) -> Result<(Vec<Key>, Duration), String> {
        let late = |_| Err("context deadline exceeded".to_owned());
        let fetched = timeout(FETCH_TIMEOUT, self.key_set()).await.unwrap_or_else(late);
        let read = fetched.and_then(|document| Ok((read(&document)?, document)));
        let issuer = self.issuer.url.as_str();
        if has_metrics {
            TOKENS.keys_fetched(issuer, read.as_ref().ok().map(|(_, document)| &**document));
        }
        match read {
            Ok((keys, _)) => Ok((keys, KEYS_LIFETIME)),
            Err(error) => {
                tracing::warn!(issuer, cause = causes::of(&error), error, "failed to fetch the keys of a token issuer");
                Err(error)
            }
        }
    }

    /// Returns the JSON Web Key Set.
    async fn key_set(&self) -> Result<Bytes, String> {
        let Issuer { url, discovery_url, .. } = &self.issuer;
        let discovery = match discovery_url.as_str() {
            "" => self.get(&format!("{}/.well-known/openid-configuration", url.trim_end_matches('/'))).await?,
            discovery_url => self.get(discovery_url).await?,
        };
        let found: Discovery = serde_json::from_str(&text::decode(&discovery))
            .map_err(|error| format!("oidc: failed to decode provider discovery object: {error}"))?;
        if found.issuer != *url {
            let wanted = go_quote(url);
            let found = go_quote(&found.issuer);
            let why = "issuer did not match the issuer returned by provider";
            return Err(format!("oidc: {why}, expected {wanted} got {found}"));
        }
        // A key set that isn't authenticated would let anybody sign tokens.
        if !found.jwks_uri.starts_with("https://") {
            return Err(format!("oidc: provider returned no https URL of its keys, but {}", go_quote(&found.jwks_uri)));
        }
        self.get(&found.jwks_uri).await
    }

    async fn get(&self, url: &str) -> Result<Bytes, String> {
        let response = self.client.fetch(url, HeaderMap::new(), MAX_DOCUMENT_BYTES).await;
        let response = response.map_err(|error| error.message)?;
        match response.status() {
            http::StatusCode::OK => Ok(response.into_body()),
            status => Err(format!("{url}: {status}")),
        }
    }
}

/// Reads a JSON Web Key Set (RFC 7517). Keys that don't sign tokens are ignored.
pub fn read(document: &[u8]) -> Result<Vec<Key>, String> {
    let failed = |error| format!("oidc: failed to decode keys: {error}");
    let set: KeySet = serde_json::from_str(&text::decode(document)).map_err(|error| failed(error.to_string()))?;
    // The issuer has withdrawn all keys. After an error, the old ones would stay valid.
    if set.keys.is_empty() {
        return Ok(Vec::new());
    }
    let for_signatures = set.keys.into_iter().filter(|jwk| jwk.text_at(&["use"]) != "enc");
    let mut keys = Vec::new();
    let mut problem = "there is no key for signatures".to_owned();
    for jwk in for_signatures {
        match Key::of_jwk(jwk) {
            Ok(key) => keys.push(key),
            Err(why) => problem = format!("there is no key for signatures: {why}"),
        }
    }
    if keys.is_empty() { Err(failed(problem)) } else { Ok(keys) }
}

#[cfg(test)]
mod tests {
    #[test]
    fn empty_key_set_is_valid() {
        assert!(super::read(br#"{"keys": []}"#).is_ok_and(|keys| keys.is_empty()));
        assert!(super::read(b"{}").is_err());
    }
}
