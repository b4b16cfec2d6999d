//! ImagePolicyWebhook: an external server decides whether the images of a pod may run. Its answers are cached.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kontiki_api::cache::HeapSize;
use kontiki_api::codec::ExpectedKind;
use kontiki_api::object::Fields;
use kontiki_auth::answers::{Answers, Key};
use kontiki_base::config::ConfigError;
use kontiki_base::traces::Trace;
use kontiki_limits::meter::{self, Step};
use kontiki_outgoing::callouts::{ATTEMPTS, Webhook};
use kontiki_outgoing::causes;
use kontiki_outgoing::egress::Egress;
use kontiki_outgoing::external::{Decided, Question, Undecided};
use kontiki_pki::kubeconfig::Kubeconfig;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use sha2::{Digest, Sha256};

use crate::configuration::{Configuration, LenientFields};
use crate::{Admission, Operation, Plugin, unchanged};

pub(super) const NAME: &str = "ImagePolicyWebhook";
const REVIEW: ExpectedKind<'static> =
    ExpectedKind { group: "imagepolicy.k8s.io", version: "v1alpha1", kind: "ImageReview" };
/// The webhook gets the annotations of a pod whose keys contain this.
const ANNOTATION_MARKER: &str = ".image-policy.k8s.io/";
/// The prefix of audit annotations.
const AUDIT_PREFIX: &str = "imagepolicywebhook.image-policy.k8s.io";
const TIMEOUT: Duration = Duration::from_secs(30);
/// Longer answers are not cached.
const MAX_CACHED_BYTES: usize = 10_000;

pub(super) const PLUGIN: Plugin<Undecided> = Plugin {
    handles: |admission| {
        matches!(admission.operation, Operation::Create | Operation::Update)
            && admission.table() == "pods"
            && admission.request.info.resource == "pods"
            && matches!(&*admission.request.info.subresource, "" | "ephemeralcontainers")
    },
    mutate: unchanged,
    validate,
};

/// The plugin's settings and its cache of answers.
pub(super) struct ImagePolicy {
    webhook: Webhook,
    /// How long answers are cached.
    allow_ttl: Duration,
    deny_ttl: Duration,
    /// `defaultAllow`.
    allows_on_failure: bool,
    answers: Answers<Answer>,
}

/// The webhook's decision, or the reason why the call failed.
type Answer = Result<Arc<Status>, String>;

/// `ImageReviewStatus`.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Status {
    allowed: Option<bool>,
    reason: Option<String>,
    audit_annotations: Option<BTreeMap<String, String>>,
}

impl HeapSize for Status {
    fn heap_bytes(&self) -> usize {
        self.reason.heap_bytes() + self.audit_annotations.heap_bytes()
    }
}

fn validate(admission: &mut Admission<'_>, pod: &Value) -> Decided<()> {
    let Some(policy) = &admission.plugins().images else { return Ok(()) };
    let request = admission.request;
    let spec = spec(pod, request.namespace(), !request.info.subresource.is_empty());
    let key: Key = Sha256::new_with_prefix(NAME).chain_update(spec.to_string()).finalize().into();
    // Prefer the answer to this request's own call, then a cached answer. Otherwise ask for a call.
    let answer = match request.calls.answer::<Answer>(&key).map(Arc::unwrap_or_clone) {
        Some(answer) => answer,
        None => policy.answers.cached(&key).ok_or_else(|| {
            Undecided::Asks(vec![Question::new(key, policy.clone().ask_once(key, spec, request.calls.trace()))])
        })?,
    };

    let status = match answer {
        Ok(status) => status,
        Err(_) if policy.allows_on_failure => {
            request.trail.annotate_for(AUDIT_PREFIX, "failed-open", "true");
            return Ok(());
        }
        Err(why) => return Err(admission.forbidden(pod, why).into()),
    };
    for (name, value) in status.audit_annotations.iter().flatten() {
        request.trail.annotate_for(AUDIT_PREFIX, name, value);
    }
    if status.allowed == Some(true) {
        return Ok(());
    }

    let why = match status.reason.as_deref().unwrap_or_default() {
        "" => "one or more images rejected by webhook backend".to_owned(),
        reason => format!("image policy webhook backend denied one or more images: {reason}"),
    };
    Err(admission.forbidden(pod, why).into())
}

/// The `spec` of a review. Empty fields are absent.
fn spec(pod: &Value, namespace: &str, is_for_ephemeral: bool) -> Value {
    let lists: &[&str] = if is_for_ephemeral { &["ephemeralContainers"] } else { &["containers", "initContainers"] };
    let containers = lists.iter().flat_map(|list| pod.list_at(&["spec", list]));
    let containers: Vec<Value> = containers.map(|container| json!({"image": container.text_at(&["image"])})).collect();
    let annotations = pod.map_at(&["metadata", "annotations"]).into_iter().flatten();
    let annotations = annotations.filter(|(key, _)| key.contains(ANNOTATION_MARKER));
    let annotations: Map<String, Value> = annotations.map(|(key, value)| (key.clone(), value.clone())).collect();
    let mut spec = json!({"namespace": namespace});
    spec.put(&["containers"], (!containers.is_empty()).then(|| containers.into()));
    spec.put(&["annotations"], (!annotations.is_empty()).then(|| annotations.into()));
    spec
}

impl ImagePolicy {
    /// Reads the plugin's configuration. Must be called within the runtime that does the server's I/O.
    pub(super) fn read(configuration: &Configuration) -> Result<Arc<ImagePolicy>, ConfigError> {
        let error = |problem: String| configuration.error(NAME, problem);
        let (_, content) = configuration.untyped(NAME)?.ok_or_else(|| error("no config specified".into()))?;
        let mut outer = LenientFields::of(content).map_err(error)?;
        let mut settings = LenientFields::of(outer.take("imagePolicy")).map_err(error)?;
        let allow_ttl = duration(&mut settings, "allowTTL", Duration::from_secs, 300, 1800).map_err(error)?;
        let deny_ttl = duration(&mut settings, "denyTTL", Duration::from_secs, 30, 1800).map_err(error)?;
        let retry_delay =
            duration(&mut settings, "retryBackoff", Duration::from_millis, 500, 300_000).map_err(error)?;
        let allows_on_failure = match settings.take("defaultAllow") {
            Value::Null => false,
            value => value.as_bool().ok_or_else(|| error("defaultAllow: expected true or false".into()))?,
        };
        let path = settings.take("kubeConfigFile");
        let path = path.as_str().filter(|path| !path.is_empty());
        let path = path.ok_or_else(|| error("imagePolicy.kubeConfigFile must name a file".into()))?;
        outer.warn_about_rest(NAME);
        settings.warn_about_rest(NAME);

        let kubeconfig = Kubeconfig::read(Path::new(path)).map_err(|why| error(why.to_string()))?;
        // As in kube-apiserver, egress selection doesn't apply to this webhook.
        let webhook = Webhook::from_kubeconfig(&Egress::default(), &kubeconfig).map_err(|why| error(why.message))?;
        let webhook = webhook.with_retry_delay(retry_delay);
        Ok(Arc::new(ImagePolicy { webhook, allow_ttl, deny_ttl, allows_on_failure, answers: Answers::default() }))
    }

    /// Calls the webhook and caches the answer. Concurrent requests with the same key share one call.
    async fn ask_once(self: Arc<Self>, key: Key, spec: Value, trace: Option<Trace>) -> Answer {
        let policy = self.clone();
        let answer = self.answers.get(key, || async move {
            match policy.ask(spec, trace).await {
                Ok((status, lifetime)) => (Ok(Arc::new(status)), lifetime),
                Err(why) => {
                    tracing::warn!(cause = causes::of(&why), error = why, "the image policy webhook failed");
                    (Err(why), Duration::ZERO)
                }
            }
        });
        let _waiting = meter::waiting_for_webhook(Step::AdmissionWebhook, "ImagePolicyWebhook");
        answer.await.unwrap_or_else(|| Err("the webhook call was cancelled".into()))
    }

    /// Sends an `ImageReview`. Returns its status, and how long the status may be cached.
    async fn ask(&self, spec: Value, trace: Option<Trace>) -> Result<(Status, Duration), String> {
        let review = json!({
            "kind": REVIEW.kind,
            "apiVersion": format!("{}/{}", REVIEW.group, REVIEW.version),
            "metadata": {},
            "spec": spec,
            "status": {"allowed": false},
        });
        let review = self.webhook.send_review(REVIEW, format!("{review}\n").into(), TIMEOUT, ATTEMPTS, trace).await;
        let review = match review {
            // A limit that kube-apiserver lacks must not admit a pod through `defaultAllow`.
            Err(error) if error.is_own_limit() => {
                return Ok((Status { reason: Some(error.message), ..Status::default() }, Duration::ZERO));
            }
            review => review.map_err(|error| error.message)?,
        };
        let status = Option::<Status>::deserialize(&review["status"]);
        let status = status.map_err(|why| format!("the status of the ImageReview is invalid: {why}"))?;
        let status = status.unwrap_or_default();
        let lifetime = match status.allowed {
            _ if review["status"].to_string().len() > MAX_CACHED_BYTES => Duration::ZERO,
            Some(true) => self.allow_ttl,
            _ => self.deny_ttl,
        };
        Ok((status, lifetime))
    }
}

/// Reads a duration, given in `unit`s like `default` and `max`. 0 selects the default, and -1 means zero.
fn duration(
    settings: &mut LenientFields,
    name: &str,
    unit: fn(u64) -> Duration,
    default: u64,
    max: u64,
) -> Result<Duration, String> {
    let value = settings.take(name);
    match value.as_u64() {
        Some(count) if (1..=max).contains(&count) => Ok(unit(count)),
        _ if value.is_null() || value == 0 => Ok(unit(default)),
        _ if value == -1 => Ok(Duration::ZERO),
        _ => Err(format!("{name}: expected a number from 1 to {max}, or -1 for none, not {value}")),
    }
}
