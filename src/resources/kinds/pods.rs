//! Pod operations that clients request by creating an object: a binding assigns a pod to a node, and an eviction
//! deletes a pod if its PodDisruptionBudget allows it.

use std::sync::Arc;

use kontiki_api::codec::{canonicalize, encode_for_store};
use kontiki_api::discovery::Resource;
use kontiki_api::error::{ApiError, Result};
use kontiki_api::field::{Errors, Path};
use kontiki_api::kinds::core::config::Binding;
use kontiki_api::kinds::core::pods::subresources::{bind_with, set_condition};
use kontiki_api::kinds::policy;
use kontiki_api::kinds::{Kind, selector};
use kontiki_api::object::Fields;
use kontiki_api::schema::{self, Node};
use kontiki_api::time;
use kontiki_outgoing::external::Undecided;
use kontiki_storage::{Condition, Record, Transaction, View};
use kontiki_store::{checked_key, decode_stored};
use serde_json::{Value, json};

use crate::admission::{self, Operation};
use crate::commit::{Plan, Reply, commit_builtin};
use crate::create::again;
use crate::delete::{self, Next};
use crate::options::{DeleteOptions, IGNORE_READ_ERROR, WriteOptions};
use crate::subresource::Strategy;
use crate::update::not_this_object;
use crate::{Answer, Request, fields, input, target};

/// Creates a `Binding`, through a pod's subresource or the `bindings` resource.
pub async fn binding(request: &mut Request) -> Result<Answer> {
    let options = WriteOptions::read(request, "CreateOptions", None)?;
    let mut decoded = Some(decode_body(request, &options)?);
    commit_builtin(request, options.dry_run, |request, view| {
        let mut binding = match decoded.take() {
            Some(binding) => binding,
            None => again(request, |request| decode_body(request, &options))?,
        };
        fields::manage(request, &options, Strategy::Main, None, &mut binding)?;
        let write = admission::Write { operation: Operation::Create, old: None };
        let mutation_effects = admission::mutate(request, view, write, &mut binding)?;
        check_name(request, &binding)?;
        let mut errors = Errors::default();
        Binding.validate(&binding, &mut errors);
        if !errors.is_empty() {
            return Err(ApiError::bad_request(errors.to_string()).into());
        }
        let validation_effects = admission::validate(request, view, write, &binding)?;

        let name = binding.text_at(&["metadata", "name"]);
        let pods = pod_resource(request)?;
        let key = checked_key(&pods, request.namespace(), name)?;
        let record = view.get(key.as_str()).ok_or_else(|| ApiError::not_found("", "pods", name))?;
        let mut pod = decode_stored(record)?;
        check_binding_preconditions(&binding, &pod)?;
        bind_with(&mut pod, &binding, request.gates())?;
        canonicalize(pod_schema(request)?, &mut pod);
        let (value, revision_at) = encode_for_store(&pod)?;
        let mut plan = Plan::new(success(), None).on(Condition::At(key.clone(), record.modified));
        plan.join(mutation_effects);
        plan.join(validation_effects);
        plan.put(key, value.into(), revision_at, None);
        Ok(plan)
    })
    .await
}

fn pod_schema(request: &Request) -> Result<Node<'static>> {
    schema::of(request.gates().release())
        .kind("", "v1", "Pod")
        .ok_or_else(|| ApiError::internal("no schema for kind Pod"))
}

/// Checks a binding's UID and `resourceVersion`, if set. Schedulers set the UID so that they don't bind a recreated pod
/// of the same name.
fn check_binding_preconditions(binding: &Value, pod: &Value) -> Result<()> {
    for (field, label) in [("uid", "UID"), ("resourceVersion", "ResourceVersion")] {
        let meta = |object: &Value, field: &str| object.text_at(&["metadata", field]).to_owned();
        let expected = meta(binding, field);
        let found = meta(pod, field);
        if !expected.is_empty() && expected != found {
            let namespace = meta(pod, "namespace");
            let name = meta(pod, "name");
            let why = not_this_object(&format!("pods/{namespace}/{name}"), label, &expected, &found);
            return Err(ApiError::conflict("", "pods", &name, why));
        }
    }
    Ok(())
}

fn pod_resource(request: &Request) -> Result<Arc<Resource>> {
    let registry = request.context.registry();
    registry.find("", "v1", "pods").cloned().ok_or_else(|| ApiError::internal("pods are not served"))
}

fn decode_body(request: &mut Request, options: &WriteOptions) -> Result<Value> {
    let resource = request.resource.clone();
    let subresource = request.info.subresource.clone();
    let mut object = input::decode(request, target(&resource, &subresource), options)?;
    input::agree_on_namespace(request, &mut object)?;
    Ok(object)
}

/// Checks that the object's name matches the pod in the path.
fn check_name(request: &Request, object: &Value) -> Result<()> {
    if !request.name().is_empty() && request.name() != object.text_at(&["metadata", "name"]) {
        let kind = object.text_at(&["kind"]);
        return Err(ApiError::bad_request(format!("name in URL does not match name in {kind} object")));
    }
    Ok(())
}

fn success() -> Reply {
    let object = json!({ "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "code": 201 });
    Reply::Ready { code: 201, object }
}

/// Handles an `Eviction` in up to three writes: it charges the pod's PodDisruptionBudget, marks the pod as deleted, and
/// removes the pod if it has no grace period.
pub async fn eviction(request: &mut Request) -> Result<Answer> {
    let options = WriteOptions::read(request, "CreateOptions", None)?;
    let mut eviction = decode_body(request, &options)?;
    fields::manage(request, &options, Strategy::Main, None, &mut eviction).map_err(Undecided::into_error)?;

    // The budget is updated before the pod is deleted, in a separate write. If this replica stops in between, the
    // disruption controller restores the budget when it sees no deletion. Whether a budget applies depends on the state
    // of the pod. If none does, the pod is deleted at once, on condition that it hasn't changed.
    let mut delete = DeleteOptions::default();
    let mut has_spent_budget = false;
    let mut next = Next::Nothing;
    let mut answer = commit_builtin(request, options.dry_run, |request, view| {
        let write = admission::Write { operation: Operation::Create, old: None };
        let mut eviction = eviction.clone();
        let mutation_effects = admission::mutate(request, view, write, &mut eviction)?;
        check_name(request, &eviction)?;
        let admitted_options = delete_options(&eviction, request.query.all("dryRun").collect())?;
        // As in kube-apiserver, validating admission sees the query's `dryRun` in the eviction's own options.
        if let Some(own_options) = eviction.get_mut("deleteOptions") {
            own_options.clone_from(&admitted_options);
        }
        let validation_effects = admission::validate(request, view, write, &eviction)?;

        let (record, pod) = find_pod(request, view)?;
        let budget = if policy::disrupts_nothing(&pod) { None } else { spend_budget(request, view, &pod)? };
        delete = DeleteOptions::from_value(&admitted_options)?;
        delete.check("", "Pod", &pod)?;
        // The later writes skip admission, so they must not delete a new pod of the same name.
        delete.uid = Some(pod.text_at(&["metadata", "uid"]).to_owned());

        has_spent_budget = budget.is_some();
        let mut plan = match budget {
            Some(plan) => plan,
            None => evict(request, &record, pod, &delete, &mut next)?,
        };
        plan.join(mutation_effects);
        plan.join(validation_effects);
        // Some webhooks delay an eviction by turning it into a dry run.
        if delete.dry_run {
            plan.transaction = Transaction::default();
        }
        Ok(plan)
    })
    .await?;
    if delete.dry_run {
        return Ok(answer);
    }

    if has_spent_budget {
        answer = commit_builtin(request, false, |request, view| {
            let (record, pod) = find_pod(request, view)?;
            delete.check("", "Pod", &pod)?;
            Ok(evict(request, &record, pod, &delete, &mut next)?)
        })
        .await?;
    }

    if next == Next::Remove {
        delete.version = None;
        match delete::delete_object(request, delete).await {
            // Another client has removed the pod, and may have recreated it.
            Err(error) if matches!(error.code, 404 | 409) => {}
            other => drop(other?),
        }
    }
    Ok(answer)
}

/// Returns the `DeleteOptions` of an eviction. It is a dry run if these options or the request say so. If both specify
/// `dryRun`, the values must match.
fn delete_options(eviction: &Value, dry_run: Vec<&str>) -> Result<Value> {
    let mut options = eviction.at(&["deleteOptions"]).cloned().unwrap_or_else(|| json!({}));
    if options[IGNORE_READ_ERROR] == true {
        let mut errors = Errors::default();
        let why = "can not be set for pod eviction, try after removing the option";
        errors.invalid(&Path::new("deleteOptions").child(IGNORE_READ_ERROR), &options[IGNORE_READ_ERROR], why);
        return Err(ApiError::invalid("policy", "Eviction", eviction.text_at(&["metadata", "name"]), &errors));
    }

    let in_body: Vec<&str> = options.list_at(&["dryRun"]).iter().filter_map(Value::as_str).collect();
    if !dry_run.is_empty() && !in_body.is_empty() && dry_run != in_body {
        let in_query = dry_run.join(" ");
        let in_body = in_body.join(" ");
        let why = format!("Non-matching dry-run options in request and content: [{in_query}] and [{in_body}]");
        return Err(ApiError::bad_request(why));
    }
    if in_body.is_empty() && !dry_run.is_empty() {
        options.set(&["dryRun"], dry_run);
    }
    Ok(options)
}

/// Plans the deletion of a pod, and adds the `DisruptionTarget` condition to it. Sets `next` to the step that follows
/// the commit.
fn evict(
    request: &Request,
    record: &Arc<Record>,
    mut pod: Value,
    delete: &DeleteOptions,
    next: &mut Next,
) -> Result<Plan> {
    let condition = json!({
        "type": "DisruptionTarget",
        "status": "True",
        "reason": "EvictionByEvictionAPI",
        "message": "Eviction API: evicting",
    });
    set_condition(&mut pod, condition);
    canonicalize(pod_schema(request)?, &mut pod);
    let (mut plan, next_step) = delete::remove(request, record, pod, delete)?;
    *next = next_step;
    plan.reply = success();
    Ok(plan)
}

fn find_pod(request: &Request, view: &View) -> Result<(Arc<Record>, Value)> {
    let record = view.get(request.key()?.as_str()).ok_or_else(|| request.not_found())?;
    Ok((record.clone(), decode_stored(record)?))
}

/// Plans to consume one disruption from the pod's PodDisruptionBudget. Returns `None` if no budget has to be charged,
/// and an error if the budget forbids the eviction.
fn spend_budget(request: &Request, view: &View, pod: &Value) -> Result<Option<Plan>> {
    let labels = pod.at(&["metadata", "labels"]);
    let prefix = format!("poddisruptionbudgets.policy/{}/", request.namespace());
    let mut found = None;
    for record in view.prefix(&prefix) {
        let budget = decode_stored(record)?;
        if selector::fits(budget.at(&["spec", "selector"]), labels) != Some(true) {
            continue;
        }
        if found.is_some() {
            let why =
                "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support.";
            return Err(ApiError::new(500, "", why));
        }
        found = Some((record, budget));
    }
    let Some((record, mut budget)) = found else { return Ok(None) };

    let before = budget.clone();
    if !policy::spend(&mut budget, pod, &time::now())? {
        return Ok(None);
    }

    // Budgets stay in force while their API is disabled.
    let budgets = kontiki_api::discovery::BUILTIN.find("policy", "v1", "poddisruptionbudgets");
    let budgets = budgets.ok_or_else(|| ApiError::internal("no schema for budgets"))?;
    fields::manage_own_status(budgets, &before, &mut budget);
    let (value, revision_at) = encode_for_store(&budget)?;
    let mut plan = Plan::new(success(), None).on(Condition::At(record.key.clone(), record.modified));
    plan.put(record.key.clone(), value.into(), revision_at, None);
    Ok(Some(plan))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binding_of_a_deleted_pod_is_refused() {
        let object = |uid: &str| json!({"metadata": {"namespace": "n", "name": "p", "uid": uid}});
        assert!(check_binding_preconditions(&object(""), &object("b")).is_ok());
        assert!(check_binding_preconditions(&object("b"), &object("b")).is_ok());
        let error = check_binding_preconditions(&object("a"), &object("b")).unwrap_err();
        assert_eq!(error.code, 409);
        assert!(error.message.contains("Key: /registry/pods/n/p,"), "{}", error.message);
        assert!(error.message.ends_with("UID in precondition: a, UID in object meta: b"), "{}", error.message);
    }

    #[test]
    fn eviction_never_ignores_errors_of_the_store() {
        let code = |flag: bool| {
            delete_options(&json!({"deleteOptions": {IGNORE_READ_ERROR: flag}}), Vec::new())
                .err()
                .map(|error| error.code)
        };
        assert_eq!([code(true), code(false)], [Some(422), None]);
    }

    #[test]
    fn conflicting_dry_run_options_are_rejected() {
        let outcome = |in_body: Value, in_query: &[&str]| match delete_options(
            &json!({ "deleteOptions": in_body }),
            in_query.to_vec(),
        ) {
            Ok(options) => options.at(&["dryRun"]).cloned().unwrap_or_default().to_string(),
            Err(error) => error.message,
        };
        assert_eq!(outcome(json!({}), &[]), "null");
        assert_eq!(outcome(json!({}), &["All"]), r#"["All"]"#);
        assert_eq!(outcome(json!({ "dryRun": ["x"] }), &[]), r#"["x"]"#);
        assert_eq!(
            outcome(json!({ "dryRun": ["All", "All"] }), &["All"]),
            "Non-matching dry-run options in request and content: [All] and [All All]"
        );
    }
}
