//! Service account tokens: JWTs that are signed by the cluster. A token is valid as long as its service account and the
//! object that it is bound to exist.

use std::path::Path;
use std::sync::Arc;

use arc_swap::ArcSwap;
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use kontiki_api::object::Fields;
use kontiki_api::time::{self, Time};
use kontiki_base::config::ConfigError;
use kontiki_pki::inventory::{KeyId, hex};
use kontiki_pki::rotation::{Phase, Slot};
use kontiki_pki::text;
use kontiki_storage::View;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::authenticate::{AuditAnnotations, Refusal, Verified};
use super::escalation::quoted;
use super::external_signer::ExternalSigner;
use super::holders::{Event, Holders, Holding, Use, tokens};
use super::jwt::Token;
use super::jwt::key_cache::Unverified;
use super::jwt::keys::{Key, PrivateKey};
use super::{CREDENTIAL_ID, User, legacy_tokens};
use crate::config::{self};
use crate::metrics::{METRICS, TokenUse};

/// Tolerated clock skew between replicas and signers, in seconds. A token also stays valid for this time after the
/// deletion of its bound object began.
const LEEWAY: i64 = 60;

/// The lifetime of pods' default tokens if it is extended, in seconds.
const EXTENDED_EXPIRATION: i64 = 365 * 24 * 3600;
/// The time for which clients may cache the public keys, in seconds.
#[doc(hidden)]
pub const KEYS_MAX_AGE: u64 = 3600;
/// A token with a longer lifetime is recorded when it is issued, so that a key rotation waits for it.
const LONG_LIVED_SECONDS: i64 = KEYS_MAX_AGE as i64;

pub struct ServiceAccounts {
    pub issuers: Vec<String>,
    /// The accepted audiences, and the default audiences of new tokens.
    pub audiences: Vec<String>,
    /// Seconds.
    pub max_expiration: Option<i64>,
    /// `--service-account-extend-token-expiration`: the extended lifetime in seconds.
    pub extended_expiration: Option<i64>,
    jwks_uri: Option<String>,
    signer: Signer,
    pub(crate) holders: Holders,
}

enum Signer {
    Files(ArcSwap<Files>),
    External(Box<ExternalSigner>),
}

struct Files {
    signer: PrivateKey,
    /// The keys that verify tokens. That of the signer is the first.
    keys: Vec<Key>,
    /// A rotation is in its issue phase: `signer` is the new key, and tokens of the old one are still valid.
    is_rotating: bool,
    /// Whether `--service-account-key-file` has a key that no rotation replaces.
    has_external_keys: bool,
}

/// Converts a key's `kid`, which is the base64 of its hash, to the hex form that rotations use.
fn key_id(key: &Key) -> KeyId {
    hex(&BASE64_URL_SAFE_NO_PAD.decode(key.id()).unwrap_or_default())
}

/// The claims of a token that is signed here, in upstream's format.
#[derive(Serialize)]
struct Claims {
    aud: Vec<String>,
    exp: i64,
    iat: i64,
    iss: String,
    jti: String,
    #[serde(rename = "kubernetes.io")]
    kubernetes: KubernetesClaims,
    nbf: i64,
    sub: String,
}

/// The claims of a received token.
#[derive(Deserialize)]
pub(super) struct ReceivedClaims {
    iss: String,
    #[serde(default)]
    aud: Audiences,
    // Seconds since the Unix epoch, possibly with a fraction (`NumericDate` of RFC 7519).
    exp: Option<f64>,
    iat: Option<f64>,
    nbf: Option<f64>,
    #[serde(default)]
    jti: String,
    #[serde(default)]
    pub(super) sub: String,
    #[serde(rename = "kubernetes.io")]
    kubernetes: Option<KubernetesClaims>,
    #[serde(flatten)]
    pub(super) legacy: legacy_tokens::Claims,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Audiences {
    One(String),
    Several(Vec<String>),
}

impl Default for Audiences {
    fn default() -> Audiences {
        Audiences::Several(Vec::new())
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct KubernetesClaims {
    namespace: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    node: Option<Bound>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pod: Option<Bound>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    secret: Option<Bound>,
    serviceaccount: Bound,
    /// The time at which the client should have renewed the token, in Unix seconds. The token is valid for longer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    warnafter: Option<i64>,
}

impl KubernetesClaims {
    fn to_use(&self, holding: Holding) -> Use {
        let secret = self.secret.as_ref().map(|secret| ("secrets", secret));
        let node = self.node.as_ref().map(|node| ("nodes", node));
        Use::new(tokens::record_name(&self.namespace, &self.serviceaccount, &holding.issuer, secret.or(node)), holding)
    }
}

/// A reference to an object by name and UID.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bound {
    pub name: String,
    pub uid: String,
}

/// The contents of a token to be issued.
#[derive(Debug)]
pub struct Grant {
    pub namespace: String,
    pub account: Bound,
    pub pod: Option<Bound>,
    pub secret: Option<Bound>,
    pub node: Option<Bound>,
    pub audiences: Vec<String>,
    /// Unix seconds, like the times below.
    pub issued: i64,
    pub expires: i64,
    /// The time at which the client should renew the token, if that is before it expires.
    pub warn_after: Option<i64>,
}

impl ServiceAccounts {
    /// `own_key` is the cluster's private key in PEM. It signs tokens unless the flags name another signer.
    pub async fn new(flags: &config::ServiceAccounts, own_key: &str) -> Result<ServiceAccounts, ConfigError> {
        let mut max_expiration = flags.max_expiration.map(|max| i64::try_from(max.as_secs()).unwrap_or(i64::MAX));
        let mut extended_expiration = flags.extend_expiration.then_some(EXTENDED_EXPIRATION);
        let signer = match &flags.signing_endpoint {
            None => Signer::Files(ArcSwap::from_pointee(Files::read(flags, own_key, None)?)),
            Some(socket) => {
                let signer = ExternalSigner::connect(socket).await?;
                let limit = signer.max_expiration;
                if let Some(max) = max_expiration.filter(|max| *max > limit) {
                    return Err(ConfigError {
                        flag: "--service-account-max-token-expiration",
                        problem: format!("{max}s is longer than the external signer supports"),
                        fix: format!("use at most {limit}s"),
                    });
                }
                max_expiration = max_expiration.or(Some(limit));
                extended_expiration = extended_expiration.map(|seconds| seconds.min(limit));
                Signer::External(Box::new(signer))
            }
        };
        Ok(ServiceAccounts {
            issuers: flags.issuers.clone(),
            audiences: flags.audiences.clone(),
            max_expiration,
            extended_expiration,
            jwks_uri: flags.jwks_uri.clone(),
            signer,
            holders: Holders::default(),
        })
    }

    /// Reloads the keys. `own` is the content of `sa.key`, and `slot` its latest rotation.
    pub(crate) fn renew(
        &self,
        flags: &config::ServiceAccounts,
        own: &str,
        slot: Option<&Slot>,
    ) -> Result<(), ConfigError> {
        if let Signer::Files(files) = &self.signer {
            files.store(Arc::new(Files::read(flags, own, slot)?));
        }
        Ok(())
    }

    /// Describes the accepted tokens whose signing key the cluster doesn't own, if there are any.
    pub(crate) fn external_tokens(&self) -> Option<&'static str> {
        match &self.signer {
            Signer::External(_) => {
                Some("service account tokens from the external signer (--service-account-signing-endpoint)")
            }
            Signer::Files(files) if files.load().has_external_keys => {
                Some("service account tokens signed with an additional key in --service-account-key-file")
            }
            Signer::Files(_) => None,
        }
    }

    pub(crate) fn is_rotating(&self) -> bool {
        matches!(&self.signer, Signer::Files(files) if files.load().is_rotating)
    }

    /// The key that has signed a token, if it is one of the files.
    #[doc(hidden)]
    pub fn signer_of(&self, token: &str) -> Option<KeyId> {
        let Signer::Files(files) = &self.signer else { return None };
        files.load().signer_of(&Token::parse(token)?).ok()
    }

    /// Records who is issued a token, as far as a key rotation needs to know.
    fn note_holder(&self, files: &Files, claims: &Claims) {
        let KubernetesClaims { namespace, pod, .. } = &claims.kubernetes;
        let issuer = key_id(&files.keys[0]);
        let holding = || Holding { user: claims.sub.clone(), issuer, expires: claims.exp, ..Holding::default() };
        match pod {
            Some(pod) if files.is_rotating => {
                self.holders.note(format!("pod/{namespace}/{}", pod.name), holding(), Event::GetsPodToken);
            }
            None if claims.exp - claims.iat > LONG_LIVED_SECONDS => {
                self.holders.recorder.defer(claims.kubernetes.to_use(holding()));
            }
            _ => {}
        }
    }

    /// The use of a verified token, if it is of the kind that [`Self::note_holder`] records.
    fn long_lived_use(&self, token: &str, claims: &ReceivedClaims) -> Option<Use> {
        let Signer::Files(files) = &self.signer else { return None };
        let kubernetes = claims.kubernetes.as_ref().filter(|kubernetes| kubernetes.pod.is_none())?;
        let issued = claims.iat?;
        let expires = claims.exp.filter(|expires| expires - issued > LONG_LIVED_SECONDS as f64)? as i64;
        let named_key = Token::parse(token)?.key_id;
        let issuer = files.load().keys.iter().find(|key| key.id() == named_key).map(key_id)?;
        Some(kubernetes.to_use(Holding { user: claims.sub.clone(), issuer, expires, ..Holding::default() }))
    }

    pub async fn sign(&self, grant: Grant) -> Result<String, String> {
        let Grant { namespace, account, pod, secret, node, audiences, issued, expires, warn_after } = grant;
        let claims = Claims {
            aud: audiences,
            exp: expires,
            iat: issued,
            iss: self.issuers.first().cloned().unwrap_or_default(),
            jti: uuid::Uuid::new_v4().to_string(),
            nbf: issued,
            sub: format!("system:serviceaccount:{namespace}:{}", account.name),
            kubernetes: KubernetesClaims {
                namespace,
                node,
                pod,
                secret,
                serviceaccount: account,
                warnafter: warn_after,
            },
        };
        match &self.signer {
            Signer::Files(files) => {
                let files = files.load();
                self.note_holder(&files, &claims);
                files.signer.sign(&claims)
            }
            Signer::External(signer) => signer.sign(&claims).await,
        }
    }

    /// Whether the token claims to be one of a service account.
    pub fn issued(&self, token: &Token<'_>) -> bool {
        token.issuer == legacy_tokens::ISSUER || self.issuers.contains(&token.issuer)
    }

    /// Returns the claims of a token if one of the keys has signed it, and that key unless an external signer has it.
    pub(super) async fn signed_claims(&self, token: &Token<'_>) -> Result<(ReceivedClaims, Option<KeyId>), String> {
        let key = match &self.signer {
            Signer::Files(files) => Some(files.load().signer_of(token)?),
            Signer::External(signer) => signer.keys.verify(token).await.map(|()| None).map_err(|why| match why {
                Unverified::Wrong => BAD_SIGNATURE,
                Unverified::NoKeys | Unverified::Unavailable(_) => NO_KEY,
            })?,
        };
        Ok((token.claims().map_err(|error| error.to_string())?, key))
    }

    /// Checks a token whose signature was verified: whether it is for one of `audiences`, and whether its account and the
    /// object that it is bound to exist.
    pub(super) fn check(
        &self,
        view: &View,
        token: &str,
        claims: &ReceivedClaims,
        audiences: &[String],
        annotations: &mut AuditAnnotations,
    ) -> Result<Verified, Refusal> {
        let claimed = match &claims.aud {
            Audiences::One(one) => std::slice::from_ref(one),
            Audiences::Several(several) => several,
        };
        // Tokens without an audience are for the API server only.
        let named = if claimed.is_empty() { self.audiences.as_slice() } else { claimed };
        let matching: Vec<String> = audiences.iter().filter(|audience| named.contains(audience)).cloned().collect();
        if matching.is_empty() {
            let named = quoted(named);
            let audiences = quoted(audiences);
            let why = format!("token audiences {named} is invalid for the target audiences {audiences}");
            return Err(Refusal::of_token(why));
        }
        let verified = if claims.iss == legacy_tokens::ISSUER {
            legacy_tokens::verify(view, token, claims, annotations)?
        } else {
            Verified::from(claims.user(view, annotations)?)
        };
        if claimed.is_empty() {
            annotations.push(("authentication.k8s.io/legacy-token", claims.sub.clone()));
        }
        // A token's record is deleted with its account, and `kontiki undo` may have restored the account since.
        if let Some(used) = self.long_lived_use(token, claims) {
            self.holders.recorder.defer_unless_stored(view, used, Time::now().seconds);
        }
        Ok(Verified { audiences: matching, ..verified })
    }

    fn with_keys<T>(&self, read: impl FnOnce(&[Key]) -> T) -> T {
        match &self.signer {
            Signer::Files(files) => read(&files.load().keys),
            Signer::External(signer) => read(&signer.keys.keys().unwrap_or_default()),
        }
    }

    /// The document at `/openid/v1/jwks`, and the time for which it may be cached, in seconds.
    pub fn key_set(&self) -> (Value, u64) {
        let document = self.with_keys(|keys| {
            let mut published: Vec<&Value> = Vec::new();
            for key in keys.iter().filter(|key| key.is_published) {
                if !published.contains(&&key.jwk) {
                    published.push(&key.jwk);
                }
            }
            json!({ "keys": published })
        });
        let max_age = match &self.signer {
            Signer::Files(..) => KEYS_MAX_AGE,
            Signer::External(signer) => signer.keys.remaining_lifetime().as_secs(),
        };
        (document, max_age)
    }

    /// The document at `/.well-known/openid-configuration`.
    pub fn discovery(&self, address: &str) -> Value {
        let mut algorithms: Vec<String> =
            self.with_keys(|keys| keys.iter().map(|key| key.jwk.text_at(&["alg"]).to_owned()).collect());
        algorithms.sort();
        algorithms.dedup();
        let jwks_uri = self.jwks_uri.clone().unwrap_or_else(|| format!("https://{address}/openid/v1/jwks"));
        json!({
            "issuer": self.issuers.first(),
            "jwks_uri": jwks_uri,
            "response_types_supported": ["id_token"],
            "subject_types_supported": ["public"],
            "id_token_signing_alg_values_supported": algorithms,
        })
    }
}

impl Files {
    fn signer_of(&self, token: &Token<'_>) -> Result<KeyId, &'static str> {
        let mut candidates = self.keys.iter().filter(|key| token.may_be_of(key)).peekable();
        candidates.peek().ok_or(NO_KEY)?;
        candidates.find(|key| token.is_signed_by(key)).map(key_id).ok_or(BAD_SIGNATURE)
    }

    /// Loads the signing key and the verification keys. If a flag names a key that was rotated, `sa.key` takes its place.
    fn read(flags: &config::ServiceAccounts, own_key: &str, slot: Option<&Slot>) -> Result<Files, ConfigError> {
        const SIGNS: &str = "--service-account-signing-key-file";
        const VERIFIES: &str = "--service-account-key-file";
        let error = |flag: &'static str, path: &Path, problem: String| ConfigError {
            flag,
            problem: format!("{}: {problem}", path.display()),
            fix: "use a PEM file with RSA or ECDSA keys".into(),
        };
        let read = |flag, path: &Path| text::read(path).map_err(|e| error(flag, path, e.to_string()));

        let knows = |key: &str| slot.is_some_and(|slot| slot.knows(key));
        let from_flag = flags.signing_key_file.as_deref().map(|path| Ok((path, read(SIGNS, path)?))).transpose()?;
        let from_flag = from_flag.filter(|(_, key)| !(knows(key) && knows(own_key)));
        let (path, private) = from_flag.unwrap_or_else(|| (Path::new("sa.key"), own_key.to_owned()));
        let signer = PrivateKey::of_pem(&private).map_err(|problem| error(SIGNS, path, problem))?;
        let mut keys = vec![Key::of_private_pem(&private).map_err(|problem| error(SIGNS, path, problem))?];
        for path in &flags.key_files {
            keys.extend(Key::all_of_pem(&read(VERIFIES, path)?).map_err(|problem| error(VERIFIES, path, problem))?);
        }

        // Of the keys that the rotation knows, exactly the trusted ones verify, whatever the flags name.
        let slot = slot.filter(|_| knows(&private));
        let parse_keys = |texts: &mut dyn Iterator<Item = &str>| Vec::from_iter(texts.flat_map(Key::of_pem));
        if let Some(slot) = slot {
            let known = parse_keys(&mut slot.all());
            let verifying = keys.split_off(1);
            keys.extend(verifying.into_iter().filter(|key| known.iter().all(|rotated| rotated.id() != key.id())));
        }
        let has_external_keys = keys.iter().any(|key| key.id() != keys[0].id());
        keys.extend(parse_keys(&mut slot.into_iter().flat_map(Slot::trusted)));
        Ok(Files { signer, keys, has_external_keys, is_rotating: slot.is_some_and(|slot| slot.phase == Phase::Issue) })
    }
}

/// The errors of kube-apiserver, the second one from its library for tokens.
const NO_KEY: &str = "invalid signature, no keys found";
const BAD_SIGNATURE: &str = "go-jose/go-jose: error in cryptographic primitive";

impl ReceivedClaims {
    /// Returns the user of the token if all objects that it is bound to still exist.
    fn user(&self, view: &View, annotations: &mut AuditAnnotations) -> Result<User, Refusal> {
        let now = Time::now().seconds;
        self.check_times(now as f64).map_err(|why| Refusal::of_token(why.into()))?;
        let missing = || Refusal::of_token("service account token has no claims about its account".into());
        let KubernetesClaims { namespace, node, pod, secret, serviceaccount, warnafter } =
            self.kubernetes.clone().ok_or_else(missing)?;
        check_account(view, &namespace, &serviceaccount, now).map_err(Refusal::of_state)?;
        let table = |resource| format!("{resource}/{namespace}/");
        // The token of a pod names the pod's node, and stays valid if the node is deleted before the pod.
        let own_node = node.as_ref().filter(|_| pod.is_none());
        for (kind, table, bound) in [
            ("secret", table("secrets"), secret.as_ref()),
            ("pod", table("pods"), pod.as_ref()),
            ("node", "nodes/".to_owned(), own_node),
        ] {
            if let Some(bound) = bound {
                check_bound(view, kind, &table, bound, now).map_err(Refusal::of_state)?;
            }
        }
        match warnafter.map(|warn_after| now.saturating_sub(warn_after)) {
            Some(seconds) if seconds > 0 => {
                METRICS.token_used(TokenUse::Stale);
                let details = format!("subject: {}, seconds after warning threshold: {seconds}", self.sub);
                annotations.push(("authentication.k8s.io/stale-token", details));
            }
            Some(_) => METRICS.token_used(TokenUse::Valid),
            None => {}
        }
        let mut user = account_user(&namespace, serviceaccount);
        let mut add_extra = |key: &str, value: String| {
            if !value.is_empty() {
                user.extra.insert(key.to_owned(), vec![value]);
            }
        };
        if !self.jti.is_empty() {
            add_extra(CREDENTIAL_ID, format!("JTI={}", self.jti));
        }
        for (kind, bound) in [("pod", pod), ("node", node)] {
            if let Some(Bound { name, uid }) = bound {
                add_extra(&format!("authentication.kubernetes.io/{kind}-name"), name);
                add_extra(&format!("authentication.kubernetes.io/{kind}-uid"), uid);
            }
        }
        Ok(user)
    }

    fn check_times(&self, now: f64) -> Result<(), &'static str> {
        let leeway = LEEWAY as f64;
        let is_future = |time: Option<f64>| time.is_some_and(|time| time > now + leeway);
        if is_future(self.nbf) {
            return Err("service account token is not valid yet");
        }
        if self.exp.is_some_and(|exp| exp < now - leeway) {
            return Err("service account token has expired");
        }
        if is_future(self.iat) {
            return Err("service account token is issued in the future");
        }
        Ok(())
    }
}

/// The API user of a service account.
pub(super) fn account_user(namespace: &str, account: Bound) -> User {
    let user = User {
        name: format!("{}{namespace}:{}", super::ACCOUNT_PREFIX, account.name),
        uid: account.uid,
        groups: super::account_groups(namespace),
        ..User::default()
    };
    user.authenticated()
}

/// The metadata that identify a stored object.
#[derive(Deserialize)]
struct Stored {
    metadata: Metadata,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Metadata {
    pub uid: String,
    deletion_timestamp: Option<String>,
}

impl Metadata {
    fn find(view: &View, key: &str) -> Option<Metadata> {
        Metadata::decode(&view.get(key)?.value)
    }

    pub fn decode(object: &[u8]) -> Option<Metadata> {
        serde_json::from_slice::<Stored>(object).ok().map(|stored| stored.metadata)
    }

    /// The last second in which the tokens that depend on this object are accepted.
    pub fn tokens_last_until(&self) -> i64 {
        let deleted = self.deletion_timestamp.as_deref().and_then(|text| time::parse(text).ok());
        deleted.map_or(i64::MAX, |deleted| deleted.seconds + LEEWAY)
    }

    fn was_deleted(&self, now: i64) -> bool {
        self.tokens_last_until() < now
    }
}

fn check_account(view: &View, namespace: &str, account: &Bound, now: i64) -> Result<(), String> {
    let name = &account.name;
    let found = Metadata::find(view, &format!("serviceaccounts/{namespace}/{name}"));
    let found = found.ok_or_else(|| format!("serviceaccounts {name:?} not found"))?;
    if found.uid != account.uid {
        return Err(format!("service account UID ({}) does not match claim ({})", found.uid, account.uid));
    }
    if found.was_deleted(now) { Err(format!("service account {namespace}/{name} has been deleted")) } else { Ok(()) }
}

fn check_bound(view: &View, kind: &str, table: &str, bound: &Bound, now: i64) -> Result<(), String> {
    let invalidated = || "service account token has been invalidated".to_owned();
    let found = Metadata::find(view, &format!("{table}{}", bound.name)).ok_or_else(invalidated)?;
    if found.uid != bound.uid {
        let found = found.uid;
        let claimed = &bound.uid;
        return Err(format!("{kind} UID ({found}) does not match service account {kind} ref claim ({claimed})"));
    }
    if found.was_deleted(now) { Err(invalidated()) } else { Ok(()) }
}
