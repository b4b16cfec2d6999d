//! Pod plugins: ServiceAccount, AlwaysPullImages, DefaultTolerationSeconds, RuntimeClass and PodTopologyLabels. Their
//! rules are implemented in `kinds::core::pods::admission`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kontiki_api::codec::partial;
use kontiki_api::error::{ApiError, Result};
use kontiki_api::features::Gate;
use kontiki_api::field::go_quote;
use kontiki_api::kinds::core::pods::admission as rules;
use kontiki_api::object::Fields;
use kontiki_api::quantity::Quantity;
use kontiki_base::request::seed::{Purpose, generate_name};
use kontiki_outgoing::external::{Decided, Question, Undecided};
use kontiki_storage::{Condition, Store};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio::time::timeout;

use super::stored;
use super::tolerations::merged;
use crate::{Admission, Operation, Plugin, admitted};

/// How long a pod in a new namespace waits for the service account `default`. kube-apiserver waits about as long.
const ACCOUNT_TIMEOUT: Duration = Duration::from_millis(1500);

fn is_new_pod(admission: &Admission<'_>) -> bool {
    admission.operation == Operation::Create && admission.is_main_resource("pods")
}

fn adds_ephemeral_containers(admission: &Admission<'_>) -> bool {
    admission.table() == "pods" && admission.request.info.subresource == "ephemeralcontainers"
}

/// ServiceAccount: gives new pods a service account and its token volume, and checks that the account exists.
pub(super) const SERVICE_ACCOUNT: Plugin<Undecided> = Plugin {
    handles: |admission| is_new_pod(admission) || adds_ephemeral_containers(admission),
    mutate: |admission, pod| match admission.operation {
        Operation::Create => add_service_account(admission, pod),
        _ => Ok(()),
    },
    validate: check_service_account,
};

/// The service account of a pod. kube-controller-manager creates the account `default` shortly after the namespace, so
/// a pod that comes right after its namespace waits for it.
fn account(admission: &mut Admission<'_>, pod: &Value) -> Decided<Arc<Value>> {
    let namespace = admission.request.namespace();
    let name = rules::account_name(pod);
    let key = format!("serviceaccounts/{namespace}/{name}");
    // A lagging replica must not admit a pod with the settings of an account that has changed or is gone.
    if let Some(record) = admission.view.kept(&key) {
        let unchanged = Condition::At(record.key().clone(), record.modified());
        admission.add_precondition(unchanged);
        return Ok(admission.plugins().service_accounts.decode(record)?);
    }

    let mut account = None;
    if name == rules::DEFAULT_ACCOUNT {
        let store = admission.request.services.store.clone();
        let question = Question::new(Sha256::digest(&key).into(), wait_for_account(store, key));
        let answers = admission.request.calls.ask::<Option<Value>>(vec![question])?;
        account = answers.first().and_then(|answer| (**answer).clone()).map(Arc::new);
    }
    account.ok_or_else(|| admission.forbidden(pod, rules::account_missing(namespace, name)).into())
}

/// Waits until a service account exists. Returns `None` after [`ACCOUNT_TIMEOUT`].
async fn wait_for_account(store: Store, key: String) -> Option<Value> {
    let changes = store.news("serviceaccounts");
    let appears = async {
        loop {
            // Subscribe before reading, so that no change is missed.
            let next = changes.next();
            if let Ok(Some(account)) = stored::get::<Value>(&store.view(), &key) {
                return account;
            }
            next.await;
        }
    };
    timeout(ACCOUNT_TIMEOUT, appears).await.ok()
}

fn add_service_account(admission: &mut Admission<'_>, pod: &mut Value) -> Decided<()> {
    if rules::is_mirror(pod) {
        return check_service_account(admission, pod);
    }
    let account = account(admission, pod)?;
    let name = generate_name(rules::TOKEN_VOLUME, &mut admission.request.seed.random(Purpose::Name));
    rules::add_service_account(pod, &account, &name);
    rules::check_service_account(pod, &account).map_err(|why| admission.forbidden(pod, why).into())
}

fn check_service_account(admission: &mut Admission<'_>, pod: &Value) -> Decided<()> {
    // A webhook that runs last may have removed the name.
    let lacks_account = pod.text_at(&["spec", "serviceAccountName"]).is_empty();
    let verdict = if lacks_account && (adds_ephemeral_containers(admission) || !rules::is_mirror(pod)) {
        let namespace = admission.request.namespace();
        let name = pod.text_at(&["metadata", "name"]);
        Err(format!("no service account specified for pod {namespace}/{name}"))
    } else if adds_ephemeral_containers(admission) {
        // Only the new containers are checked: the rest of the pod may have been allowed when it was created.
        let added = json!({"spec": {"ephemeralContainers": pod.list_at(&["spec", "ephemeralContainers"])}});
        rules::check_service_account(&added, account(admission, pod)?.as_ref())
    } else if rules::is_mirror(pod) {
        rules::check_mirror(pod)
    } else {
        rules::check_service_account(pod, account(admission, pod)?.as_ref())
    };
    verdict.map_err(|why| admission.forbidden(pod, why).into())
}

/// Prevents a pod from using a private image that another pod has pulled to the node.
pub(super) const ALWAYS_PULL: Plugin = Plugin {
    handles: |admission| admission.operation != Operation::Delete && admission.is_main_resource("pods"),
    mutate: |admission, pod| {
        if rules::has_new_images(pod, admission.old) {
            rules::always_pull(pod);
        }
        Ok(())
    },
    validate: |admission, pod| {
        let errors = rules::other_pull_policies(pod);
        if errors.is_empty() || !rules::has_new_images(pod, admission.old) {
            Ok(())
        } else {
            Err(admission.forbidden(pod, errors))
        }
    },
};

/// DefaultTolerationSeconds: lets pods tolerate not-ready and unreachable nodes for the configured time.
pub(super) const TOLERATIONS: Plugin = Plugin {
    handles: |admission| admission.operation != Operation::Delete && admission.is_main_resource("pods"),
    mutate: |admission, pod| {
        let services = &admission.request.services;
        rules::add_tolerations_of(pod, services.not_ready_toleration_seconds, services.unreachable_toleration_seconds);
        Ok(())
    },
    validate: admitted,
};

/// PodTopologyLabels: copies a node's topology labels to the binding or new pod that is assigned to the node.
pub(super) const TOPOLOGY_LABELS: Plugin = Plugin {
    handles: |admission| {
        let is_binding = admission.table() == "pods" && admission.request.info.subresource == "binding";
        admission.is_on(Gate::PodTopologyLabelsAdmission) && (is_new_pod(admission) || is_binding)
    },
    mutate: copy_topology_labels,
    validate: admitted,
};

fn copy_topology_labels(admission: &mut Admission<'_>, object: &mut Value) -> Result<()> {
    let node = match object.text_at(&["target", "kind"]) {
        "Node" => object.text_at(&["target", "name"]),
        _ => object.text_at(&["spec", "nodeName"]),
    };
    let Some(record) = admission.view.get(&format!("nodes/{node}")) else { return Ok(()) };
    let text = String::from_utf8_lossy(&record.value);
    let labels = partial::labels(&text)
        .map_err(|error| ApiError::internal(format!("the stored {} can't be decoded: {}", record.key, error.0)))?;
    rules::add_topology_labels(object, &json!({"metadata": {"labels": Value::from_iter(labels)}}));
    Ok(())
}

/// RuntimeClass: applies the overhead, node selector and tolerations of a pod's runtime class.
pub(super) const RUNTIME_CLASS: Plugin = Plugin { handles: is_new_pod, mutate: apply_class, validate: check_overhead };

/// The runtime class of a pod, or `None` if the pod doesn't specify one.
fn class(admission: &Admission<'_>, pod: &Value) -> Result<Option<Value>> {
    let Some(name) = pod.at(&["spec", "runtimeClassName"]).and_then(Value::as_str) else { return Ok(None) };
    match stored::get(admission.view, &format!("runtimeclasses.node.k8s.io/{name}"))? {
        Some(class) => Ok(Some(class)),
        None => Err(admission.forbidden(pod, format!("pod rejected: RuntimeClass {} not found", go_quote(name)))),
    }
}

const OVERHEAD: [&str; 2] = ["spec", "overhead"];
const OVERHEAD_MISMATCH: &str = "pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead";

/// Whether the pod has the overhead of its class, in any format: `1Ki` equals `1024`.
fn has_overhead_of(pod: &Value, class: &Value) -> bool {
    fn amounts<'o>(object: &'o Value, path: &[&str]) -> BTreeMap<&'o String, Option<Quantity>> {
        let entries = object.map_at(path).into_iter().flatten();
        entries.map(|(name, amount)| (name, amount.as_str().and_then(|text| Quantity::parse(text).ok()))).collect()
    }
    amounts(pod, &OVERHEAD) == amounts(class, &["overhead", "podFixed"])
}

fn apply_class(admission: &mut Admission<'_>, pod: &mut Value) -> Result<()> {
    let Some(class) = class(admission, pod)? else { return Ok(()) };
    if class.at(&["overhead"]).is_some() {
        if pod.map_at(&OVERHEAD).is_some_and(|overhead| !overhead.is_empty()) && !has_overhead_of(pod, &class) {
            return Err(admission.forbidden(pod, OVERHEAD_MISMATCH));
        }
        pod.put(&OVERHEAD, class.at(&["overhead", "podFixed"]).cloned());
    }

    let selector = ["spec", "nodeSelector"];
    for (key, value) in class.map_at(&["scheduling", "nodeSelector"]).into_iter().flatten() {
        if let Some(existing) =
            pod.at(&selector).and_then(|existing| existing.get(key)).filter(|existing| *existing != value)
        {
            let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
            let why = format!(
                "conflict: runtimeClass.scheduling.nodeSelector[{key}] = {}; pod.spec.nodeSelector[{key}] = {}",
                text(value),
                text(existing)
            );
            return Err(admission.forbidden(pod, why));
        }
        pod.make_map(&selector).insert(key.clone(), value.clone());
    }

    if let Some(scheduling) = class.at(&["scheduling"]) {
        let all = [pod.list_at(&["spec", "tolerations"]), scheduling.list_at(&["tolerations"])].concat();
        pod.put(&["spec", "tolerations"], (!all.is_empty()).then(|| merged(&all).into()));
    }
    Ok(())
}

fn check_overhead(admission: &mut Admission<'_>, pod: &Value) -> Result<()> {
    let class = class(admission, pod)?;
    let why = match class.filter(|class| class.at(&["overhead"]).is_some()) {
        Some(class) if !has_overhead_of(pod, &class) => OVERHEAD_MISMATCH,
        None if pod.at(&OVERHEAD).is_some() => {
            "pod rejected: Pod Overhead set without corresponding RuntimeClass defined Overhead"
        }
        _ => return Ok(()),
    };
    Err(admission.forbidden(pod, why))
}

#[cfg(test)]
mod tests {
    use super::*;
    use kontiki_base::fixtures;

    #[tokio::test]
    async fn pod_waits_for_the_default_account_of_its_namespace() {
        let (_dir, store) = fixtures::open();
        let key = "serviceaccounts/a/default";
        let waiting = tokio::spawn(wait_for_account(store.clone(), key.to_owned()));
        tokio::task::yield_now().await;
        fixtures::put(&store, [(key, "{}")]);
        assert_eq!(waiting.await.unwrap(), Some(json!({})));
    }
}
