//! Webhook token authentication: asks a server about the bearer tokens that nobody else knows.

use std::sync::Arc;
use std::time::Duration;

use kontiki_api::codec::ExpectedKind;
use kontiki_api::object::Fields;
use kontiki_base::config::ConfigError;
use kontiki_limits::meter::{self, Step};
use kontiki_outgoing::callouts::{ATTEMPTS, Webhook};
use kontiki_outgoing::causes;
use kontiki_outgoing::egress::Egress;
use kontiki_pki::kubeconfig::Kubeconfig;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio::time::timeout;

use super::User;
use super::answers::Answers;
use crate::config::{self};

const FLAG: &str = "--authentication-token-webhook-config-file";
const GROUP: &str = "authentication.k8s.io";
/// Timeout for a call with all its retries.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The user and the audiences of a token, or `None` if the webhook refuses it without a reason.
type Answer = Result<Option<(Arc<User>, Vec<String>)>, Arc<str>>;

pub struct TokenWebhook {
    server: Server,
    lifetime: Duration,
    answers: Answers<Answer>,
}

#[derive(Clone)]
struct Server {
    webhook: Webhook,
    kind: ExpectedKind<'static>,
    /// The audiences of a token if the webhook doesn't name any.
    own_audiences: Arc<[String]>,
}

impl TokenWebhook {
    /// Must be called within the runtime that does the server's I/O.
    pub fn new(
        egress: &Egress,
        flags: &config::TokenWebhook,
        own_audiences: &[String],
    ) -> Result<TokenWebhook, ConfigError> {
        let failed = |problem: String| ConfigError {
            flag: FLAG,
            problem,
            fix: "use a kubeconfig whose current context is the webhook".into(),
        };
        let kubeconfig = Kubeconfig::read(&flags.kubeconfig).map_err(|error| failed(error.to_string()))?;
        let webhook = Webhook::from_kubeconfig(egress, &kubeconfig)
            .map_err(|error| failed(format!("{}: {error}", flags.kubeconfig.display())))?;
        let version = if flags.version == "v1" { "v1" } else { "v1beta1" };
        let kind = ExpectedKind { group: GROUP, version, kind: "TokenReview" };
        Ok(TokenWebhook {
            server: Server { webhook, kind, own_audiences: own_audiences.into() },
            lifetime: flags.cache_lifetime,
            answers: Answers::default(),
        })
    }

    /// Asks for the user of a token that is valid for one of the audiences. Answers are cached, failures are not.
    pub async fn authenticate(&self, token: &str, audiences: &[String]) -> Answer {
        let mut digest = Sha256::new();
        for part in std::iter::once(token).chain(audiences.iter().map(String::as_str)) {
            digest.update(part.len().to_be_bytes());
            digest.update(part);
        }
        let mut is_new = false;
        let answer = self.answers.get(digest.finalize().into(), || {
            is_new = true;
            let server = self.server.clone();
            let lifetime = self.lifetime;
            let token = token.to_owned();
            let audiences = audiences.to_vec();
            async move {
                let late = |_| Err("context deadline exceeded".into());
                let answer = timeout(TIMEOUT, server.ask(&token, &audiences)).await.unwrap_or_else(late);
                let lifetime = if answer.is_ok() { lifetime } else { Duration::ZERO };
                (answer, lifetime)
            }
        });
        // As in kube-apiserver, the call goes on. A client that has timed out finds the answer at its next try.
        if is_new {
            tokio::spawn(answer.clone());
        }
        let _waiting = meter::waiting(Step::AuthenticationWebhook);
        answer.await.unwrap_or_else(|| Err("the webhook call was cancelled".into()))
    }
}

impl Server {
    async fn ask(&self, token: &str, audiences: &[String]) -> Answer {
        let review = json!({
            "kind": self.kind.kind,
            "apiVersion": format!("{GROUP}/{}", self.kind.version),
            "metadata": {},
            "spec": {"token": token, "audiences": audiences},
            "status": {"user": {}},
        });
        match self.webhook.send_review(self.kind, format!("{review}\n").into(), TIMEOUT, ATTEMPTS, None).await {
            Ok(review) => self.read(&review["status"], audiences),
            Err(error) => {
                let cause = causes::of(&error.to_string());
                tracing::warn!(cause, %error, "failed to call the webhook for token authentication");
                Err(error.message.into())
            }
        }
    }

    fn read(&self, status: &Value, wanted: &[String]) -> Answer {
        let texts = |value: &Value| -> Vec<String> {
            value.list_at(&[]).iter().filter_map(Value::as_str).map(str::to_owned).collect()
        };
        let named = texts(&status["audiences"]);
        let named = if named.is_empty() { &*self.own_audiences } else { &named };
        let audiences: Vec<String> = wanted.iter().filter(|audience| named.contains(audience)).cloned().collect();
        if audiences.is_empty() {
            return Ok(None);
        }
        if status["authenticated"] != true {
            return match status.text_at(&["error"]) {
                "" => Ok(None),
                error => Err(error.into()),
            };
        }
        let user = &status["user"];
        let extra = user.map_at(&["extra"]).into_iter().flatten();
        let user = User {
            name: user.text_at(&["username"]).to_owned(),
            uid: user.text_at(&["uid"]).to_owned(),
            groups: texts(&user["groups"]),
            extra: extra.map(|(key, values)| (key.clone(), texts(values))).collect(),
            ..User::default()
        };
        Ok(Some((Arc::new(user.authenticated()), audiences)))
    }
}
