//! JSON Web Tokens (RFC 7519) of external issuers, such as OpenID Connect providers, and of the cluster itself.
//!
//! `configuration` reads `--authentication-config` and the `--oidc-*` flags, `rules` derives a user from the claims of
//! a token, `provider` discovers the keys of an issuer, and `issuers` brings them together.

pub mod configuration;
pub mod issuers;
pub mod key_cache;
pub mod keys;
pub mod provider;
pub mod rules;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use self::keys::Key;

/// The maximum length of a token. Longer ones don't fit into the headers of a request.
const MAX_TOKEN_BYTES: usize = 128 << 10;

/// A token whose signature isn't verified yet.
#[derive(Debug)]
pub struct Token<'t> {
    pub algorithm: String,
    /// The id of the key that signed the token. Empty if the token doesn't name it.
    pub key_id: String,
    /// Not trustworthy until the signature is verified, like [`Token::claims`].
    pub issuer: String,
    payload: Vec<u8>,
    signed: &'t str,
    signature: Vec<u8>,
}

#[derive(Deserialize)]
struct Header {
    alg: String,
    kid: Option<String>,
    /// Extensions that a verifier must understand. None are supported.
    crit: Option<serde::de::IgnoredAny>,
}

#[derive(Deserialize)]
struct Issuer {
    #[serde(default)]
    iss: String,
}

impl Token<'_> {
    /// Returns `None` if the text isn't a token in compact serialization.
    pub fn parse(text: &str) -> Option<Token<'_>> {
        if text.len() > MAX_TOKEN_BYTES {
            return None;
        }
        let (signed, signature) = text.rsplit_once('.')?;
        let (header, payload) = signed.split_once('.')?;
        let decode = |part| BASE64_URL_SAFE_NO_PAD.decode(part).ok();
        let Header { alg, kid, crit: None } = serde_json::from_slice(&decode(header)?).ok()? else { return None };
        let payload = decode(payload)?;
        let Issuer { iss } = serde_json::from_slice(&payload).ok()?;
        Some(Token {
            algorithm: alg,
            key_id: kid.unwrap_or_default(),
            issuer: iss,
            payload,
            signed,
            signature: decode(signature)?,
        })
    }

    pub fn claims<T: DeserializeOwned>(&self) -> serde_json::Result<T> {
        serde_json::from_slice(&self.payload)
    }

    pub fn is_signed_by(&self, key: &Key) -> bool {
        key.verifies(&self.algorithm, self.signed.as_bytes(), &self.signature)
    }

    /// Whether the key may have signed the token, judging by the id that the token names.
    pub fn may_be_of(&self, key: &Key) -> bool {
        self.key_id.is_empty() || self.key_id == key.id()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_compact_tokens_are_parsed() {
        let token = |header: &str, claims: &str| format!("{}.{}.AAAA", keys::encode(header), keys::encode(claims));
        let good = token(r#"{"alg":"RS256","kid":"a"}"#, r#"{"iss":"b"}"#);
        assert_eq!(Token::parse(&good).unwrap().issuer, "b");
        assert_eq!(Token::parse(&token(r#"{"alg":"RS256"}"#, "{}")).unwrap().key_id, "");
        for wrong in [
            token(r#"{"alg":"RS256","crit":["b64"]}"#, "{}"),
            token("{}", "{}"),
            token(r#"{"alg":"RS256"}"#, "1"),
            format!("{good}.AAAA"),
            format!("{good}="),
            "a.b".into(),
            String::new(),
        ] {
            assert!(Token::parse(&wrong).is_none(), "{wrong}");
        }
    }
}
