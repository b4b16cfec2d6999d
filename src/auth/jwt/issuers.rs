//! The external issuers whose tokens are accepted.

use std::fmt::Display;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use http::header::{AUTHORIZATION, HeaderMap, HeaderValue};
use kontiki_api::features::{Gate, Gates};
use kontiki_api::field::{Errors, Path as Field, aggregate, go_quote};
use kontiki_api::object::Fields;
use kontiki_api::time::{Time, unix_micros};
use kontiki_base::config::ConfigError;
use kontiki_base::config::file::File;
use kontiki_base::reload::{self, Failure};
use kontiki_outgoing::callouts::{Callouts, Client};
use kontiki_outgoing::egress::Egress;
use kontiki_pki::text;
use kontiki_pki::tls::Trust;
use serde_json::Value;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::Token;
use super::configuration::{
    Anonymous, AuthenticationConfiguration, ClaimMappings, ClaimOrExpression, ClaimValidationRule, Issuer,
    JwtAuthenticator,
};
use super::key_cache::{KeyCache, Unverified};
use super::keys;
use super::provider::{Provider, WithoutMetrics};
use super::rules::{Claims, Mapping, Rules};
use crate::User;
use crate::config::{self, OpenIdConnect};
use crate::metrics::TOKENS;

const DOCUMENTATION: &str = "see https://kubernetes.io/docs/reference/access-authn-authz/authentication/";
/// The time that a new issuer has to publish its keys before a changed configuration is applied.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
const CLAIM_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_CLAIM_BYTES: usize = 128 << 10;
/// Tolerated clock skew for the start of a token's validity, in seconds.
const NOT_BEFORE_LEEWAY: f64 = 60.0;
/// Google's tokens name their issuer without the scheme.
const GOOGLE_WITHOUT_SCHEME: &str = "accounts.google.com";
const GOOGLE: &str = "https://accounts.google.com";

/// The configuration with which a replica starts.
pub struct Configuration {
    pub anonymous: Anonymous,
    /// The part of the file about anonymous access, which can't be reloaded.
    anonymous_in_file: Option<Anonymous>,
    rules: Vec<Rules>,
    algorithms: Vec<String>,
    /// The issuers of service account tokens.
    own_issuers: Vec<String>,
    /// The configuration file and its content.
    file: Option<(File, Vec<u8>)>,
    gates: Gates,
    egress: Egress,
}

impl Configuration {
    /// Reads and validates `--authentication-config`, or the `--oidc-*` flags.
    pub fn read_with(
        egress: &Egress,
        flags: &config::Authentication,
        gates: Gates,
    ) -> Result<Configuration, ConfigError> {
        let file = |flag, path: &Path| File { flag, path: path.to_owned(), fix: DOCUMENTATION };
        let (source, parsed, content) = match (&flags.configuration_file, &flags.openid_connect) {
            (Some(path), _) => {
                let file = file("--authentication-config", path);
                let content = std::fs::read(path).map_err(|error| file.error(error))?;
                let parsed = AuthenticationConfiguration::decode(&file, &content)?;
                (file, parsed, Some(content))
            }
            (None, Some(flags)) => (file("--oidc-issuer-url", Path::new("")), from_oidc_flags(flags)?, None),
            (None, None) => (file("", Path::new("")), AuthenticationConfiguration::default(), None),
        };
        let mut errors = Errors::under(gates);
        let own_issuers = flags.service_accounts.issuers.clone();
        let rules = parsed.compile_with(egress, &own_issuers, &mut errors);
        if !errors.is_empty() {
            return Err(source.error(format!("invalid authentication configuration: {}", aggregate(errors.kept()))));
        }
        let algorithms = match &flags.openid_connect {
            Some(flags) => flags.signing_algorithms.clone(),
            None => keys::algorithms().map(str::to_owned).collect(),
        };
        let mut anonymous = match (&parsed.anonymous, flags.anonymous) {
            (None, given) => Anonymous { enabled: given.unwrap_or(true), ..Anonymous::default() },
            (Some(anonymous), None) => anonymous.clone(),
            (Some(_), Some(_)) => {
                return Err(ConfigError {
                    flag: "--anonymous-auth",
                    problem: "the file of --authentication-config configures anonymous access".into(),
                    fix: "remove the flag".into(),
                });
            }
        };
        if anonymous.enabled && flags.allows_all {
            tracing::warn!("anonymous access is disabled because of --authorization-mode=AlwaysAllow");
            anonymous.enabled = false;
        }
        let file = content.map(|content| (source, content));
        Ok(Configuration {
            anonymous,
            anonymous_in_file: parsed.anonymous,
            rules,
            algorithms,
            own_issuers,
            file,
            gates,
            egress: egress.clone(),
        })
    }
}

/// The issuer that the `--oidc-*` flags describe.
fn from_oidc_flags(flags: &OpenIdConnect) -> Result<AuthenticationConfiguration, ConfigError> {
    let read = |path: &Path| {
        text::read(path).map_err(|error| ConfigError {
            flag: "--oidc-ca-file",
            problem: format!("{}: {error}", path.display()),
            fix: "use a PEM file with CA certificates".into(),
        })
    };
    let username_prefix = match flags.username_prefix.as_str() {
        "-" => String::new(),
        // Names of different issuers must not clash.
        "" if flags.username_claim != "email" => format!("{}#", flags.issuer_url),
        prefix => prefix.to_owned(),
    };
    let claim = |claim: &str, prefix: String| match claim {
        "" => ClaimOrExpression::default(),
        claim => ClaimOrExpression { claim: claim.to_owned(), prefix: Some(prefix), ..Default::default() },
    };
    let required = flags.required_claims.iter().map(|(claim, value)| ClaimValidationRule {
        claim: claim.clone(),
        required_value: value.clone(),
        ..Default::default()
    });
    let authenticator = JwtAuthenticator {
        issuer: Issuer {
            url: flags.issuer_url.clone(),
            audiences: vec![flags.client_id.clone()],
            certificate_authority: flags.ca_file.as_deref().map(read).transpose()?.unwrap_or_default(),
            ..Issuer::default()
        },
        claim_mappings: ClaimMappings {
            username: claim(&flags.username_claim, username_prefix),
            groups: claim(&flags.groups_claim, flags.groups_prefix.clone()),
            ..ClaimMappings::default()
        },
        claim_validation_rules: required.collect(),
        ..JwtAuthenticator::default()
    };
    Ok(AuthenticationConfiguration { jwt: vec![authenticator], anonymous: None })
}

#[derive(Default)]
pub struct Issuers(ArcSwap<Vec<Arc<Trusted>>>);

/// An issuer whose tokens are accepted.
struct Trusted {
    rules: Rules,
    algorithms: Vec<String>,
    keys: Arc<KeyCache>,
    client: Client,
    runtime: Handle,
}

impl Issuers {
    /// The URLs of the issuers whose tokens are accepted now.
    pub(crate) fn urls(&self) -> Vec<String> {
        self.0.load().iter().map(|trusted| trusted.rules.issuer.url.clone()).collect()
    }

    /// Fetches the keys of the issuers, and follows the configuration file.
    pub async fn follow(self: Arc<Issuers>, mut initial: Configuration, callouts: Callouts) {
        let rules = std::mem::take(&mut initial.rules);
        self.0.store(Arc::new(self.trust(rules, &initial, &callouts).unwrap_or_else(|error| {
            // The certificates were parsed before.
            tracing::error!(error, "failed to connect to the token issuers");
            Vec::new()
        })));
        let Some((file, content)) = initial.file.take() else { return };
        let apply = |content| self.apply(&initial, &file, content, &callouts);
        reload::follow(file.clone(), content, "authentication", apply).await;
    }

    /// Trusts the issuers in a changed configuration file as soon as their keys are known.
    async fn apply(
        &self,
        initial: &Configuration,
        file: &File,
        content: Vec<u8>,
        callouts: &Callouts,
    ) -> Result<(), Failure> {
        let parsed = AuthenticationConfiguration::decode(file, &content);
        let parsed = parsed.map_err(|error| Failure::Invalid(error.problem))?;
        let mut errors = Errors::under(initial.gates);
        let rules = parsed.compile_with(&initial.egress, &initial.own_issuers, &mut errors);
        if parsed.anonymous != initial.anonymous_in_file {
            errors.forbidden(&Field::new("anonymous"), "changed from initial configuration file");
        }
        if !errors.is_empty() {
            return Err(Failure::Invalid(aggregate(errors.kept())));
        }
        let trusted = self.trust(rules, initial, callouts).map_err(Failure::Invalid)?;
        let previous = self.0.load_full();
        for issuer in &trusted {
            if previous.iter().any(|known| Arc::ptr_eq(&known.keys, &issuer.keys)) {
                continue;
            }
            issuer.keys.ready(READY_TIMEOUT).await.map_err(|error| {
                let url = go_quote(&issuer.rules.issuer.url);
                Failure::Unavailable(format!("oidc: authenticator for issuer {url} is not healthy: {error}"))
            })?;
        }
        let trusted = Arc::new(trusted);
        self.0.store(trusted.clone());
        for url in previous.iter().map(|issuer| &issuer.rules.issuer.url) {
            if !trusted.iter().any(|issuer| issuer.rules.issuer.url == *url) {
                TOKENS.issuer_removed(url);
            }
        }
        Ok(())
    }

    /// Starts to fetch the keys of these issuers. An issuer whose key source is unchanged keeps its cached keys.
    fn trust(
        &self,
        rules: Vec<Rules>,
        initial: &Configuration,
        callouts: &Callouts,
    ) -> Result<Vec<Arc<Trusted>>, String> {
        let current = self.0.load();
        let trust = |rules: Rules| {
            let client = client(&rules.issuer, callouts)?;
            let known = current.iter().find(|known| key_source(&known.rules.issuer) == key_source(&rules.issuer));
            let keys = match known {
                Some(known) => known.keys.clone(),
                None => {
                    let provider = Provider { issuer: rules.issuer.clone(), client: client.clone() };
                    Arc::new(if initial.gates.is_on(Gate::StructuredAuthenticationConfigurationJWKSMetrics) {
                        KeyCache::follow(provider)
                    } else {
                        KeyCache::follow(WithoutMetrics(provider))
                    })
                }
            };
            Ok(Arc::new(Trusted {
                rules,
                algorithms: initial.algorithms.clone(),
                keys,
                client,
                runtime: Handle::current(),
            }))
        };
        rules.into_iter().map(trust).collect()
    }

    /// Verifies a token. Returns `None` if it is not of one of the issuers.
    pub async fn verify(&self, token: &Token<'_>) -> Option<Result<User, String>> {
        let named = if token.issuer == GOOGLE_WITHOUT_SCHEME { GOOGLE } else { &token.issuer };
        let issuer = self.0.load().iter().find(|issuer| issuer.rules.issuer.url == named)?.clone();
        let began = Instant::now();
        let verified = issuer.verify(token).await;
        TOKENS.authenticated(named, verified.is_ok(), began.elapsed());
        Some(verified)
    }
}

fn client(issuer: &Issuer, callouts: &Callouts) -> Result<Client, String> {
    let trust = match issuer.certificate_authority.as_str() {
        "" => Trust::System,
        bundle => Trust::Bundle(bundle.to_owned()),
    };
    callouts.shared_client(issuer.network(), trust, None).map_err(|error| error.message)
}

/// What the keys of an issuer depend on.
fn key_source(issuer: &Issuer) -> [&String; 4] {
    [&issuer.url, &issuer.discovery_url, &issuer.certificate_authority, &issuer.egress_selector_type]
}

impl Trusted {
    async fn verify(&self, token: &Token<'_>) -> Result<User, String> {
        let mut claims = self.claims(token).await?;
        if let Some(Mapping::Claim { name, .. }) = &self.rules.groups {
            let failed = |error| format!("oidc: could not expand distributed claims: {error}");
            self.resolve(name, &mut claims).await.map_err(failed)?;
        }
        self.rules.user(&claims)
    }

    /// Returns the claims of a valid token.
    async fn claims(&self, token: &Token<'_>) -> Result<Claims, String> {
        let unverified = |why: String| format!("oidc: verify token: {why}");
        // Not kept while the token waits for keys: anybody can send claims that take megabytes when they are decoded.
        let claims =
            || token.claims().map_err(|error| unverified(format!("oidc: failed to unmarshal claims: {error}")));
        // Cheap checks come first: the signature may require new keys.
        check(&self.rules.issuer, &self.algorithms, token, &claims()?, unix_micros() as f64 / 1e6)
            .map_err(unverified)?;
        self.keys.verify(token).await.map_err(|why| match why {
            Unverified::NoKeys => "oidc: authenticator not initialized".into(),
            Unverified::Unavailable(error) => unverified(format!("failed to verify signature: fetching keys {error}")),
            Unverified::Wrong => unverified("failed to verify signature: failed to verify id token signature".into()),
        })?;
        claims()
    }

    /// Fetches a claim that the token only refers to (distributed claims, section 5.6.2 of OpenID Connect Core). It must be
    /// signed by the same issuer.
    async fn resolve(&self, name: &str, claims: &mut Claims) -> Result<(), String> {
        let source = claims.get("_claim_names").and_then(|names| names.get(name)?.as_str());
        let Some(source) = source.filter(|_| !claims.contains_key(name)) else { return Ok(()) };
        let claim_source = claims.get("_claim_sources").and_then(|sources| sources.get(source));
        let claim_source = claim_source.ok_or_else(|| format!("claim source {source} is missing"))?;
        let endpoint = claim_source.text_at(&["endpoint"]);
        if endpoint.is_empty() {
            return Ok(());
        }
        let mut headers = HeaderMap::new();
        if let Some(token) = claim_source.at(&["access_token"]).and_then(Value::as_str) {
            let value = HeaderValue::from_str(&format!("Bearer {token}")).map_err(|error| error.to_string())?;
            headers.insert(AUTHORIZATION, value);
        }
        let failed = |error: &dyn Display| format!("while getting distributed claim {}: {error}", go_quote(name));
        let client = self.client.clone();
        let endpoint = endpoint.to_owned();
        // A large TokenReview runs on threads without I/O (`compute`).
        let mut fetching = JoinSet::new();
        let fetch = async move { client.fetch(&endpoint, headers, MAX_CLAIM_BYTES).await };
        fetching.spawn_on(fetch, &self.runtime);
        let answer = timeout(CLAIM_TIMEOUT, fetching.join_next()).await.map_err(|elapsed| failed(&elapsed))?;
        let answer = answer.and_then(Result::ok).ok_or_else(|| failed(&"it was cancelled"))?;
        let answer = answer.map_err(|error| failed(&error))?;
        if !answer.status().is_success() {
            return Err(failed(&answer.status()));
        }
        let token = str::from_utf8(answer.body()).ok().and_then(|text| Token::parse(text.trim()));
        let token = token.filter(|token| token.issuer == self.rules.issuer.url);
        let token = token.ok_or_else(|| failed(&"the response is not a token from the same issuer"))?;
        let value = self.claims(&token).await?.remove(name);
        claims.insert(name.to_owned(), value.ok_or_else(|| failed(&"the response doesn't contain the claim"))?);
        Ok(())
    }
}

/// Checks the audiences, times and algorithm of a token.
fn check(issuer: &Issuer, algorithms: &[String], token: &Token<'_>, claims: &Claims, now: f64) -> Result<(), String> {
    let quoted = |texts: &[&str]| texts.iter().map(|text| go_quote(text)).collect::<Vec<_>>().join(" ");
    let audiences: Vec<&str> = match claims.get("aud") {
        Some(Value::String(one)) => vec![one],
        Some(Value::Array(several)) => several.iter().filter_map(Value::as_str).collect(),
        _ => Vec::new(),
    };
    if !issuer.audiences.iter().any(|audience| audiences.contains(&audience.as_str())) {
        let found = quoted(&audiences);
        return Err(match issuer.audiences.as_slice() {
            [only] => format!("oidc: expected audience {} got [{found}]", go_quote(only)),
            several => {
                let wanted: Vec<&str> = several.iter().map(String::as_str).collect();
                format!("oidc: expected audience in [{}] got [{found}]", quoted(&wanted))
            }
        });
    }
    let seconds = |name| claims.get(name).and_then(Value::as_f64);
    let shown = |seconds: f64| Time::from_unix(seconds as i64).to_string();
    // Without a time of expiry, a token has always been expired.
    let expiry = seconds("exp").unwrap_or_default();
    if expiry < now {
        return Err(format!("oidc: token is expired (Token Expiry: {})", shown(expiry)));
    }
    if let Some(begin) = seconds("nbf").filter(|begin| now + NOT_BEFORE_LEEWAY < *begin) {
        return Err(format!("oidc: current time {} before the nbf (not before) time: {}", shown(now), shown(begin)));
    }
    if !algorithms.contains(&token.algorithm) {
        let wanted = algorithms.iter().map(String::as_str).collect::<Vec<_>>();
        let found = go_quote(&token.algorithm);
        let wanted = quoted(&wanted);
        return Err(format!("oidc: id token signed with unsupported algorithm, expected [{wanted}] got {found}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::keys::encode;
    use super::*;

    #[test]
    fn token_must_be_current_and_for_one_of_the_audiences() {
        let issuer = Issuer { audiences: vec!["a".into(), "b".into()], ..Issuer::default() };
        let result = |algorithm: &str, claims: Value| {
            let text =
                format!("{}.{}.AAAA", encode(json!({ "alg": algorithm }).to_string()), encode(claims.to_string()));
            let token = Token::parse(&text).unwrap();
            check(&issuer, &["RS256".to_owned()], &token, &token.claims().unwrap(), 1000.0)
        };
        assert_eq!(result("RS256", json!({"aud": ["x", "b"], "exp": 1000, "nbf": 1060})), Ok(()));
        for (algorithm, claims, expected) in [
            ("RS256", json!({"aud": "x", "exp": 2000}), "oidc: expected audience in [\"a\" \"b\"] got [\"x\"]"),
            ("RS256", json!({"exp": 2000}), "oidc: expected audience in"),
            ("RS256", json!({"aud": "a", "exp": 999}), "oidc: token is expired (Token Expiry: 1970-01-01"),
            ("RS256", json!({"aud": "a"}), "oidc: token is expired"),
            ("RS256", json!({"aud": "a", "exp": 2000, "nbf": 1061}), "oidc: current time"),
            ("HS256", json!({"aud": "a", "exp": 2000}), "oidc: id token signed with unsupported algorithm"),
            ("none", json!({"aud": "a", "exp": 2000}), "oidc: id token signed with unsupported algorithm"),
        ] {
            let error = result(algorithm, claims).unwrap_err();
            assert!(error.starts_with(expected), "{error}");
        }
    }

    #[test]
    fn flags_describe_an_issuer() {
        let flags = OpenIdConnect {
            issuer_url: "https://a".into(),
            client_id: "b".into(),
            username_claim: "sub".into(),
            groups_claim: "roles".into(),
            required_claims: vec![("hd".into(), "corp".into())],
            ..OpenIdConnect::default()
        };
        let of = |flags: &OpenIdConnect| from_oidc_flags(flags).unwrap().jwt.remove(0).claim_mappings;
        assert_eq!(of(&flags).username.prefix.as_deref(), Some("https://a#"));
        assert_eq!(of(&flags).groups.prefix.as_deref(), Some(""));
        let email = OpenIdConnect { username_claim: "email".into(), ..flags.clone() };
        assert_eq!(of(&email).username.prefix.as_deref(), Some(""));
        let bare = OpenIdConnect { username_prefix: "-".into(), ..flags };
        assert_eq!(of(&bare).username.prefix.as_deref(), Some(""));
    }
}
