//! Webhook authorizers: servers that answer SubjectAccessReviews.
//!
//! Authorization is a synchronous function, which decisions on writes call in many places. The call to a webhook is
//! deferred, and the answer is provisionally a denial. [`kontiki_outgoing::external::decide`] then makes the call and
//! decides again, so that no provisional answer takes effect.

use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use kontiki_api::cache::HeapSize;
use kontiki_api::cel::{self, Budget, Program};
use kontiki_api::codec::ExpectedKind;
use kontiki_api::object::Fields;
use kontiki_api::selector::Operator;
use kontiki_base::metrics::{counters, histograms};
use kontiki_base::traces::Trace;
use kontiki_limits::meter::{self, Step};
use kontiki_outgoing::callouts::{ATTEMPTS, CalloutError, Webhook};
use kontiki_outgoing::causes;
use kontiki_outgoing::external::{Calls, Question};
use prometheus::{Histogram, HistogramVec, IntCounter, IntCounterVec};
use serde_json::{Map, Value, json};
use sha2::{Digest, Sha256};

use super::answers::{Answers, Key};
use super::authorize::{self, Attributes};

#[doc(hidden)]
pub use kontiki_outgoing::external::Calls as Opinions;

/// Answers are not cached if the attributes, which clients choose, or the reason have more bytes than this.
const MAX_CACHED_BYTES: usize = 10_000;

/// The answer of a webhook.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Opinion {
    Allow(String),
    Deny(String),
    /// The webhook leaves the decision to the next authorizer. The reason may be empty.
    None(String),
    /// The webhook failed. `denies`: the request is denied (`failurePolicy: Deny`, or one of Kontiki's own limits).
    Failed {
        error: String,
        denies: bool,
    },
}

#[doc(hidden)]
impl HeapSize for Opinion {
    fn heap_bytes(&self) -> usize {
        match self {
            Opinion::Allow(reason) | Opinion::Deny(reason) | Opinion::None(reason) => reason.heap_bytes(),
            Opinion::Failed { error, .. } => error.heap_bytes(),
        }
    }
}

/// The version of SubjectAccessReviews that a webhook understands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReviewVersion {
    V1,
    V1Beta1,
}

/// A webhook authorizer.
pub struct Authority {
    pub name: String,
    pub webhook: Webhook,
    pub version: ReviewVersion,
    /// Timeout of one call.
    pub timeout: Duration,
    /// How long answers are cached. Zero: not at all.
    pub authorized_ttl: Duration,
    pub unauthorized_ttl: Duration,
    /// `failurePolicy: Deny`.
    pub denies_on_failure: bool,
    /// `matchConditions`: the webhook is only asked if all are true.
    pub conditions: Vec<Program>,
    /// By the hash of the webhook's name and the review.
    pub answers: Answers<Arc<Opinion>>,
}

/// One evaluation of a webhook's match conditions.
pub(super) struct Evaluation {
    /// `None` if a condition has failed.
    applies: Option<bool>,
    took: Duration,
}

/// The series of a webhook's match conditions.
pub(super) struct ConditionMetrics {
    exclusions: IntCounter,
    errors: IntCounter,
    durations: Histogram,
}

impl ConditionMetrics {
    pub(super) fn of(authority: &Authority) -> Option<ConditionMetrics> {
        let labels = ["Webhook", &authority.name];
        (!authority.conditions.is_empty()).then(|| ConditionMetrics {
            exclusions: WEBHOOKS.condition_exclusions.with_label_values(&labels),
            errors: WEBHOOKS.condition_errors.with_label_values(&labels),
            durations: WEBHOOKS.condition_durations.with_label_values(&labels),
        })
    }

    pub(super) fn count(&self, evaluation: &Evaluation) {
        self.durations.observe(evaluation.took.as_secs_f64());
        match evaluation.applies {
            Some(true) => {}
            Some(false) => self.exclusions.inc(),
            None => self.errors.inc(),
        }
    }
}

impl Authority {
    /// Returns the webhook's opinion, or `None` if the webhook has to be asked. The call is then deferred.
    pub(super) fn opinion(
        self: &Arc<Self>,
        attributes: &Attributes<'_>,
        calls: &Calls,
        evaluated: impl FnOnce(Evaluation),
    ) -> Option<Arc<Opinion>> {
        let spec = spec(attributes);
        if !self.conditions.is_empty() {
            let began = Instant::now();
            let applies = self.applies(&spec);
            evaluated(Evaluation { applies: applies.as_ref().ok().copied(), took: began.elapsed() });
            match applies {
                Ok(true) => {}
                Ok(false) => return Some(Arc::new(Opinion::None(String::new()))),
                Err(failure) => return Some(Arc::new(failure)),
            }
        }
        let text = spec.to_string();
        let key: Key = Sha256::new_with_prefix(&self.name).chain_update([0]).chain_update(&text).finalize().into();
        let known = calls.answer::<Arc<Opinion>>(&key).map(Arc::unwrap_or_clone).or_else(|| self.answers.cached(&key));
        if known.is_none() {
            calls.defer(Question::new(key, self.clone().ask_once(key, spec, calls.trace())));
        }
        known
    }

    /// Shares the call with other requests, and caches the answer.
    async fn ask_once(self: Arc<Self>, key: Key, spec: Value, trace: Option<Trace>) -> Arc<Opinion> {
        let controlled = spec.at(&["resourceAttributes"]).or_else(|| spec.at(&["nonResourceAttributes"]));
        let is_cacheable = controlled.is_none_or(|attributes| attributes.to_string().len() < MAX_CACHED_BYTES);
        let asked = self.clone();
        let answer = self.answers.get(key, || async move {
            let opinion = asked.ask(spec, trace).await;
            let lifetime = match &opinion {
                _ if !is_cacheable => Duration::ZERO,
                Opinion::Allow(why) | Opinion::Deny(why) | Opinion::None(why) if why.len() > MAX_CACHED_BYTES => {
                    Duration::ZERO
                }
                Opinion::Allow(_) => asked.authorized_ttl,
                Opinion::Deny(_) | Opinion::None(_) => asked.unauthorized_ttl,
                Opinion::Failed { .. } => Duration::ZERO,
            };
            (Arc::new(opinion), lifetime)
        });
        let _waiting = meter::waiting_for_webhook(Step::AuthorizationWebhook, &self.name);
        answer.await.unwrap_or_else(|| Arc::new(self.failed("the webhook call was cancelled".into())))
    }

    /// Evaluates the match conditions. If one is false, errors of the others are ignored.
    fn applies(&self, spec: &Value) -> Result<bool, Opinion> {
        let complete = complete(spec.clone());
        let variables = vec![("request", cel::Value::json(&complete))];
        // Unlike in admission, kube-apiserver limits only the cost of each condition, not their total.
        let mut budget = Budget::new(u64::MAX);
        let mut errors = Vec::new();
        for condition in &self.conditions {
            match condition.run_within(&variables, &mut budget) {
                Ok(Ok(value)) if value.as_bool() == Some(true) => {}
                Ok(Ok(_)) => return Ok(false),
                Ok(Err(error)) => errors.push(error.to_string()),
                Err(limit) => {
                    return Err(Opinion::Failed { error: format!("a match condition {limit}"), denies: true });
                }
            }
        }
        if errors.is_empty() { Ok(true) } else { Err(self.failed(kontiki_api::field::aggregate(&errors))) }
    }

    fn failed(&self, error: String) -> Opinion {
        Opinion::Failed { error, denies: self.denies_on_failure }
    }

    async fn ask(&self, spec: Value, trace: Option<Trace>) -> Opinion {
        let began = Instant::now();
        let answer = self.call(spec, trace).await;
        let result = match &answer {
            Ok(_) => "success",
            Err(error) if error.is_timeout() => "timeout",
            Err(_) => "error",
        };
        let labels = [&*self.name, result];
        WEBHOOKS.evaluations.with_label_values(&labels).inc();
        WEBHOOKS.durations.with_label_values(&labels).observe(began.elapsed().as_secs_f64());
        match answer {
            Ok(review) => opinion(&review["status"]),
            Err(error) => {
                let cause = causes::of(&error.to_string());
                tracing::error!(authorizer = self.name, cause, %error, "the authorization webhook failed");
                let denies = self.denies_on_failure || error.is_own_limit();
                if !denies {
                    WEBHOOKS.failed_open.with_label_values(&labels).inc();
                }
                Opinion::Failed { error: error.message, denies }
            }
        }
    }

    async fn call(&self, mut spec: Value, trace: Option<Trace>) -> Result<Value, CalloutError> {
        let version = match self.version {
            ReviewVersion::V1 => "v1",
            ReviewVersion::V1Beta1 => {
                // The only difference between the versions.
                if let Some(groups) = spec.take_at(&["groups"]) {
                    spec.set(&["group"], groups);
                }
                "v1beta1"
            }
        };
        let kind = ExpectedKind { group: "authorization.k8s.io", version, kind: "SubjectAccessReview" };
        let review = json!({
            "kind": kind.kind,
            "apiVersion": format!("{}/{version}", kind.group),
            "metadata": {},
            "spec": spec,
            "status": { "allowed": false },
        });
        self.webhook.send_review(kind, format!("{review}\n").into(), self.timeout, ATTEMPTS, trace).await
    }
}

fn opinion(status: &Value) -> Opinion {
    let is = |field: &str| status.bool_at(&[field]) == Some(true);
    let reason = status.text_at(&["reason"]).to_owned();
    match (is("denied"), is("allowed")) {
        (true, true) => Opinion::Failed {
            error: "webhook subject access review returned both allow and deny response".to_owned(),
            denies: true,
        },
        (true, false) => Opinion::Deny(reason),
        (false, true) => Opinion::Allow(reason),
        (false, false) => Opinion::None(reason),
    }
}

/// The `spec` of a SubjectAccessReview. Empty fields are absent.
fn spec(Attributes { user, verb, what, version, selectors }: &Attributes<'_>) -> Value {
    fn texts(fields: &[(&str, &str)]) -> Value {
        let fields = fields.iter().filter(|(_, value)| !value.is_empty());
        Value::Object(fields.map(|(name, value)| ((*name).to_owned(), json!(value))).collect())
    }
    let mut spec = texts(&[("user", &user.name), ("uid", &user.uid)]);
    if !user.groups.is_empty() {
        spec.set(&["groups"], json!(user.groups));
    }
    if !user.extra.is_empty() {
        spec.set(&["extra"], json!(user.extra));
    }
    match *what {
        authorize::ResourceOrPath::Path(path) => {
            spec.set(&["nonResourceAttributes"], texts(&[("path", path), ("verb", verb)]));
        }
        authorize::ResourceOrPath::Resource { group, resource, subresource, namespace, name } => {
            let mut attributes = texts(&[
                ("namespace", namespace),
                ("verb", verb),
                ("group", group),
                ("version", version),
                ("resource", resource),
                ("subresource", subresource),
                ("name", name),
            ]);
            let fields = selectors.fields.0.iter().map(|wanted| {
                let operator = if wanted.equal { "In" } else { "NotIn" };
                json!({ "key": wanted.field, "operator": operator, "values": [wanted.value] })
            });
            let labels = selectors.labels.0.iter().filter_map(|(key, operator)| {
                let (operator, values) = match operator {
                    Operator::In(values) => ("In", Some(values)),
                    Operator::NotIn(values) => ("NotIn", Some(values)),
                    Operator::Exists => ("Exists", None),
                    Operator::DoesNotExist => ("DoesNotExist", None),
                    // Reviews have no such operators. Without the requirement, the check is for more objects.
                    Operator::GreaterThan(_) | Operator::LessThan(_) => return None,
                };
                let mut requirement =
                    Map::from_iter([("key".to_owned(), json!(key)), ("operator".to_owned(), json!(operator))]);
                requirement.extend(values.map(|values| ("values".to_owned(), json!(values))));
                Some(Value::Object(requirement))
            });
            let selectors = [("fieldSelector", fields.collect::<Vec<_>>()), ("labelSelector", labels.collect())];
            for (name, requirements) in selectors.into_iter().filter(|(_, requirements)| !requirements.is_empty()) {
                attributes.set(&[name], json!({ "requirements": requirements }));
            }
            spec.set(&["resourceAttributes"], attributes);
        }
    }
    spec
}

/// Adds the empty fields, so that conditions can use them without a check.
fn complete(mut spec: Value) -> Value {
    let mut add = |parent: &[&str], fields: &[&str], empty: Value| {
        for field in fields {
            let path = [parent, &[*field]].concat();
            if spec.at(&path).is_none() && (parent.is_empty() || spec.at(parent).is_some()) {
                spec.set(&path, empty.clone());
            }
        }
    };
    add(&[], &["user", "uid"], json!(""));
    add(&[], &["groups"], json!([]));
    add(&[], &["extra"], json!({}));
    let attributes = ["namespace", "verb", "group", "version", "resource", "subresource", "name"];
    add(&["resourceAttributes"], &attributes, json!(""));
    add(&["nonResourceAttributes"], &["path", "verb"], json!(""));
    spec
}

struct Metrics {
    evaluations: IntCounterVec,
    durations: HistogramVec,
    failed_open: IntCounterVec,
    condition_errors: IntCounterVec,
    condition_exclusions: IntCounterVec,
    condition_durations: HistogramVec,
}

static WEBHOOKS: LazyLock<Metrics> = LazyLock::new(|| {
    let counters =
        |name: &str, help: &str, labels: &[&str]| counters(&format!("apiserver_authorization_{name}"), help, labels);
    let durations = |name: &str, help: &str, buckets: &[f64], labels: &[&str]| {
        histograms(&format!("apiserver_authorization_{name}"), help, buckets.to_vec(), labels)
    };
    Metrics {
        evaluations: counters("webhook_evaluations_total", "Calls to authorization webhooks.", &["name", "result"]),
        durations: durations(
            "webhook_duration_seconds",
            "Duration of calls to authorization webhooks, with retries.",
            &[0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0],
            &["name", "result"],
        ),
        failed_open: counters(
            "webhook_evaluations_fail_open_total",
            "Failures of authorization webhooks that were ignored because of failurePolicy NoOpinion.",
            &["name", "result"],
        ),
        condition_errors: counters(
            "match_condition_evaluation_errors_total",
            "Reviews whose match conditions could not be evaluated.",
            &["type", "name"],
        ),
        condition_exclusions: counters(
            "match_condition_exclusions_total",
            "Reviews that match conditions excluded from a webhook.",
            &["type", "name"],
        ),
        condition_durations: durations(
            "match_condition_evaluation_seconds",
            "Duration of evaluating the match conditions of a webhook.",
            &[0.001, 0.005, 0.01, 0.025, 0.1, 0.2, 0.25],
            &["type", "name"],
        ),
    }
});
kontiki_base::catalog_metrics!(WEBHOOKS);

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use futures_util::future::select_all;
    use kontiki_api::selector::{FieldSelector, LabelSelector};
    use kontiki_outgoing::egress::Egress;

    use super::*;
    use crate::User;
    use kontiki_base::request::info::Selectors;
    use kontiki_limits::descriptors::raise_limit;
    use kontiki_outgoing::callouts::MAX_REVIEWS;
    use kontiki_pki::kubeconfig::Kubeconfig;

    #[test]
    fn reviews_have_the_fields_of_the_request() {
        let user = User { name: "ann".into(), groups: vec!["dev".into()], ..User::default() };
        let selectors = Selectors {
            fields: FieldSelector::parse("spec.nodeName=n1").unwrap(),
            labels: LabelSelector::parse("a in (x,y),!b,c>1").unwrap(),
        };
        let what = authorize::ResourceOrPath::Resource {
            group: "",
            resource: "pods",
            subresource: "",
            namespace: "default",
            name: "",
        };
        let asked = Attributes { version: "v1", selectors: &selectors, ..Attributes::new(&user, "list", what) };
        assert_eq!(
            spec(&asked),
            json!({"user": "ann", "groups": ["dev"], "resourceAttributes": {
                "namespace": "default", "verb": "list", "version": "v1", "resource": "pods",
                "fieldSelector": {"requirements": [{"key": "spec.nodeName", "operator": "In", "values": ["n1"]}]},
                "labelSelector": {"requirements": [
                    {"key": "a", "operator": "In", "values": ["x", "y"]}, {"key": "b", "operator": "DoesNotExist"},
                ]},
            }})
        );
        let path = Attributes::new(&user, "get", authorize::ResourceOrPath::Path("/version"));
        assert_eq!(spec(&path)["nonResourceAttributes"], json!({"path": "/version", "verb": "get"}));
    }

    #[test]
    fn contradictory_answer_denies() {
        let attributes = |status: Value| opinion(&status);
        assert_eq!(attributes(json!({"allowed": true, "reason": "r"})), Opinion::Allow("r".into()));
        assert_eq!(attributes(json!({"allowed": false, "denied": true})), Opinion::Deny(String::new()));
        assert_eq!(attributes(json!({"allowed": false})), Opinion::None(String::new()));
        assert!(matches!(attributes(json!({"allowed": true, "denied": true})), Opinion::Failed { denies: true, .. }));
    }

    /// Asks whether anybody may get a path.
    async fn ask(authority: &Arc<Authority>, path: String) -> (String, Option<Arc<Opinion>>) {
        let calls = Calls::default();
        let user = User::default();
        let asked = Attributes::new(&user, "get", authorize::ResourceOrPath::Path(&path));
        let opinion = calls.decide(|| authority.opinion(&asked, &calls, drop)).await.unwrap();
        (path, opinion)
    }

    #[tokio::test]
    async fn webhook_that_never_answers_gets_a_limited_number_of_reviews() {
        raise_limit();
        // The operating system accepts connections, but nobody reads from them.
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let kubeconfig = Kubeconfig {
            server: format!("https://{}", listener.local_addr().unwrap()),
            insecure: true,
            ..Kubeconfig::default()
        };
        let authority = Arc::new(Authority {
            name: "silent".into(),
            webhook: Webhook::from_kubeconfig(&Egress::default(), &kubeconfig).unwrap(),
            version: ReviewVersion::V1,
            timeout: Duration::from_secs(30),
            authorized_ttl: Duration::ZERO,
            unauthorized_ttl: Duration::ZERO,
            denies_on_failure: false,
            conditions: Vec::new(),
            answers: Answers::default(),
        });
        let flood = (0..13 * MAX_REVIEWS).map(|n| n.to_string());
        let flood = flood.map(|path| Box::pin(ask(&authority, path)));
        let answered = tokio::time::timeout(Duration::from_secs(20), select_all(flood)).await;
        let ((path, opinion), ..) = answered.expect("a review beyond the limit fails at once");
        assert!(path.parse::<usize>().unwrap() > 10 * MAX_REVIEWS, "review {path} has failed instead of waiting");
        let Some(Opinion::Failed { error, denies: true }) = opinion.as_deref() else { panic!("{opinion:?}") };
        assert!(error.ends_with("too many other reviews are waiting for the webhook"), "{error}");
    }
}
