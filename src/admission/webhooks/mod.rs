//! MutatingAdmissionWebhook and ValidatingAdmissionWebhook: user-configured servers that modify or reject objects
//! before they are written.
//!
//! The active webhooks are determined by the snapshot that a write is based on (`hooks`). `call` creates the
//! `AdmissionReview` and decodes the response. Mutating webhooks are called one after the other, each with the object
//! that the previous one returned. Validating webhooks are called concurrently. No lock is held during the calls: after
//! a conflict, the write is retried, and a webhook that would get the same review is not called again.
//! `leases` shortens the calls for the leases of the control plane.

mod call;
mod hooks;
mod leases;
mod metrics;

use std::borrow::Cow;
use std::sync::Arc;

use kontiki_api::codec::{ExpectedKind, canonicalize, escape_html};
use kontiki_api::error::ApiError;
use kontiki_api::features::Gate;
use kontiki_api::managed::{self, Versions};
use kontiki_api::object::Fields;
use kontiki_api::patch::{Unfit, amend, run_operations};
use kontiki_audit::Trail;
use kontiki_outgoing::external::{Decided, Undecided};
use serde_json::Value;

use super::matching::Form;
use super::subject::Subject;
use super::{Admission, Operation, Plugin, admitted, unchanged};
use call::{Answer, Outcome, Review};
use hooks::Hook;
use leases::LeaseCall;

pub use hooks::{Hooks, Phase};
pub use leases::{COMPONENTS, HeldUp};
pub use metrics::policy_conditions_evaluated;

pub(super) const MUTATING: Plugin<Undecided> = Plugin { handles, mutate, validate: admitted };
pub(super) const VALIDATING: Plugin<Undecided> = Plugin { handles, mutate: unchanged, validate };

/// Webhooks apply to all resources, except that a feature gate exempts authentication and authorization reviews.
fn handles(admission: &Admission<'_>) -> bool {
    match &*admission.request.resource.group {
        "authentication.k8s.io" | "authorization.k8s.io" => {
            !admission.is_on(Gate::ExcludeAdmissionWebhookVirtualResources)
        }
        _ => true,
    }
}

/// Calls the matching mutating webhooks in order, and applies their patches to the object.
fn mutate(admission: &mut Admission<'_>, object: &mut Value) -> Decided<()> {
    let request = admission.request;
    let view = admission.view;
    let operation = admission.operation;
    let hooks = admission.plugins().mutating_webhooks.for_write(request, view)?;
    if hooks.is_empty() {
        return Ok(());
    }

    let is_deletion = operation == Operation::Delete;
    let subject = Subject::new(request, view, operation, admission.old, (!is_deletion).then_some(&*object));
    let is_second_pass = admission.reinvocation.is_second_pass;
    let second_pass = &mut admission.reinvocation.webhooks;
    if is_second_pass && second_pass.output.as_ref() != Some(&*object) {
        second_pass.repeat_all();
    }

    for (index, hook) in hooks.iter().enumerate() {
        let Some(form) = hook.matches(&subject, (!is_deletion).then_some(&*object))? else { continue };
        // Webhooks that didn't match in the first pass aren't called in the second one either.
        if is_second_pass && !admission.reinvocation.webhooks.due.contains(&hook.id) {
            continue;
        }
        let round = format!("round_{}_index_{index}", u8::from(is_second_pass));
        let audit = AuditAnnotator { trail: request.trail, hook, round: &round };
        hook.check_dry_run(&subject).inspect_err(|_| audit.mutation(false))?;

        let sent = (!is_deletion).then(|| canonical_object(&subject, &form, object)).transpose()?;
        let review = Review::new(&subject, &form, sent.as_ref())?;
        let lease = LeaseCall::of(&subject, hook, || remaining_calls(&subject, &hooks, index, is_second_pass));
        let answers = request.calls.ask::<Answer>(vec![review.question(request, hook, is_second_pass, lease)])?;
        let Some(answer) = answers.first() else { continue };
        admission.webhook_latency += answer.took;
        admission.warnings.extend(answer.diagnostics.warnings.iter().cloned());

        audit.answer(answer);
        let patch = answer.patch(hook).inspect_err(|_| audit.mutation(false))?;
        let mut changed = false;
        if !patch.is_empty() {
            let Some(sent) = sent else {
                audit.mutation(false);
                let why = "attempted to modify the object, which is not supported for this operation";
                return Err(ApiError::internal(format!("admission webhook \"{}\" {why}", hook.name)).into());
            };
            let patched = apply_patch(&subject, &form, &sent, patch);
            let mut patched = patched.inspect_err(|_| {
                metrics::patch_failed(hook, operation);
                audit.mutation(false);
            })?;
            changed = patched != sent;
            audit.patch(patch);
            admission.warnings.extend(keep_managed_fields(&mut patched, &sent));
            subject.convert_back(patched, &form, object).inspect_err(|_| audit.mutation(changed))?;
        }
        audit.mutation(changed);

        let reinvocation = &mut admission.reinvocation;
        if changed {
            reinvocation.webhooks.repeat_all();
            reinvocation.is_needed = true;
        }
        if hook.is_reinvocable {
            reinvocation.webhooks.up_to_date.insert(hook.id.clone());
        }
    }

    let second_pass = &mut admission.reinvocation.webhooks;
    second_pass.output = (!second_pass.up_to_date.is_empty()).then(|| object.clone());
    Ok(())
}

/// The maximum number of sequential calls before the commit, starting with the mutating webhook at `index`. Validating
/// webhooks run concurrently, so they count as one call.
fn remaining_calls(subject: &Subject<'_>, hooks: &[Arc<Hook>], index: usize, is_second_pass: bool) -> usize {
    let services = &subject.request.services;
    let count = |hooks: &[Arc<Hook>], only_reinvocable: bool| {
        hooks
            .iter()
            .filter(|hook| (hook.is_reinvocable || !only_reinvocable) && hook.criteria.form(subject).is_some())
            .count()
    };
    let second_pass = if is_second_pass { 0 } else { count(hooks, true) };
    let validating = count(&services.plugins.validating_webhooks.active(subject.view, services.callouts), false);
    1 + count(&hooks[index + 1..], is_second_pass) + second_pass + validating.min(1)
}

/// Converts the object to the version of `form`, and canonicalizes it like Go's encoder, because patches refer to that
/// encoding.
fn canonical_object(subject: &Subject<'_>, form: &Form, object: &Value) -> Decided<Value> {
    let mut sent = subject.convert_to(object, form)?.into_owned();
    if let Some(version) = form.resource.custom().filter(|version| version.kind == form.kind.kind) {
        version.canonicalize(&mut sent);
    } else if let Some(node) = subject.request.registry.node(&form.kind.api_version(), &form.kind.kind) {
        canonicalize(node, &mut sent);
    }
    Ok(sent)
}

/// Reverts a change that makes the managed fields invalid, and returns a warning.
fn keep_managed_fields(patched: &mut Value, sent: &Value) -> Option<String> {
    const MANAGED: &[&str] = &["metadata", "managedFields"];
    if patched.at(MANAGED) == sent.at(MANAGED) {
        return None;
    }
    let why = managed::problem(patched)?;
    patched.put(MANAGED, sent.at(MANAGED).cloned());
    Some(format!(
        ".metadata.managedFields was in an invalid state after admission; this could be caused by an outdated mutating \
         admission controller; please fix your requests: {why}"
    ))
}

/// Applies a webhook's JSON patch to the object that the webhook was sent, and checks the result against its schema.
fn apply_patch(subject: &Subject<'_>, form: &Form, sent: &Value, patch: &[Value]) -> Result<Value, ApiError> {
    let kind = &form.kind;
    let crd_version = form.resource.custom().filter(|_| kind.kind == form.resource.kind);
    let builtin = crd_version.is_none().then(|| subject.request.registry.node(&kind.api_version(), &kind.kind));
    let patched = match builtin.flatten() {
        Some(node) => amend(
            ExpectedKind { group: &kind.group, version: &kind.version, kind: &kind.kind },
            node,
            sent,
            patch,
            false,
        ),
        None => {
            let mut patched = sent.clone();
            let applied = run_operations(patch, &mut patched).map_err(Unfit::Patch);
            let conformed = applied.and_then(|()| match crd_version {
                Some(version) => version.conform(&mut patched).map(drop).map_err(Unfit::Object),
                None => Ok(()),
            });
            conformed.map(|()| patched)
        }
    };
    patched.map_err(|error| match error {
        Unfit::Patch(error) => ApiError::internal(error),
        Unfit::Object(why) => ApiError::internal(why),
    })
}

/// Calls the matching validating webhooks concurrently, and returns the first error.
fn validate(admission: &mut Admission<'_>, object: &Value) -> Decided<()> {
    let request = admission.request;
    let view = admission.view;
    let operation = admission.operation;
    let hooks = admission.plugins().validating_webhooks.for_write(request, view)?;
    if hooks.is_empty() {
        return Ok(());
    }
    let object = (operation != Operation::Delete).then_some(object);
    let subject = Subject::new(request, view, operation, admission.old, object);

    // Webhooks that expect the same version and kind share a review.
    let mut reviews: Vec<(Form, Review)> = Vec::new();
    let mut called: Vec<&Hook> = Vec::new();
    let mut questions = Vec::new();
    let mut first_error = None;
    for hook in hooks.iter() {
        let Some(form) = hook.matches(&subject, object)? else { continue };
        if let Err(error) = hook.check_dry_run(&subject) {
            first_error.get_or_insert(error);
            continue;
        }
        let known = reviews.iter().position(|(known, _)| known.is_same_as(&form));
        let index = match known {
            Some(index) => index,
            None => {
                let sent = match object {
                    None => None,
                    // Objects that aren't stored in this form have not been canonicalized.
                    Some(object) if request.resource.stored.is_none() || !request.info.subresource.is_empty() => {
                        Some(Cow::Owned(canonical_object(&subject, &form, object)?))
                    }
                    Some(object) => Some(subject.convert_to(object, &form)?),
                };
                let review = Review::new(&subject, &form, sent.as_deref())?;
                reviews.push((form, review));
                reviews.len() - 1
            }
        };
        let (_, review) = &reviews[index];
        // The calls are concurrent, so only one round of calls remains.
        let lease = LeaseCall::of(&subject, hook, || 1);
        questions.push(review.question(request, hook, false, lease));
        called.push(hook);
    }

    let answers = request.calls.ask::<Answer>(questions)?;
    admission.webhook_latency += answers.iter().map(|answer| answer.took).max().unwrap_or_default();
    for (index, (hook, answer)) in called.into_iter().zip(answers).enumerate() {
        admission.warnings.extend(answer.diagnostics.warnings.iter().cloned());
        AuditAnnotator { trail: request.trail, hook, round: &format!("round_0_index_{index}") }.answer(&answer);
        if let Err(error) = answer.patch(hook) {
            first_error.get_or_insert(error);
        }
    }
    first_error.map_or(Ok(()), |error| Err(error.into()))
}

/// Adds the annotations of kube-apiserver to the audit log.
struct AuditAnnotator<'a> {
    trail: &'a Trail,
    hook: &'a Hook,
    /// `round_0_index_3`: the pass, and the position among the webhooks.
    round: &'a str,
}

impl AuditAnnotator<'_> {
    /// Records the webhook's own annotations, and whether it failed open.
    fn answer(&self, answer: &Answer) {
        for (name, value) in &answer.diagnostics.annotations {
            self.trail.annotate_for(&self.hook.name, name, value);
        }
        if matches!(answer.outcome, Outcome::Failed(_)) && self.hook.ignores_failure {
            let phase = if self.hook.phase == Phase::Mutating { "mutation" } else { "validating" };
            let key = format!("failed-open.{phase}.webhook.admission.k8s.io/{}", self.round);
            self.trail.annotate(key, || self.hook.name.clone());
        }
    }

    /// Records that a mutating webhook was called, and whether it changed the object.
    fn mutation(&self, mutated: bool) {
        let key = format!("mutation.webhook.admission.k8s.io/{}", self.round);
        self.trail.annotate(key, || {
            let configuration = self.hook.configuration();
            let webhook = &self.hook.name;
            format!(r#"{{"configuration":"{configuration}","webhook":"{webhook}","mutated":{mutated}}}"#)
        });
    }

    /// Records the patch that was applied.
    fn patch(&self, patch: &[Value]) {
        let key = format!("patch.webhook.admission.k8s.io/{}", self.round);
        self.trail.annotate_with_content(key, || {
            let configuration = self.hook.configuration();
            let webhook = &self.hook.name;
            let patch = escape_html(Value::from(patch.to_vec()).to_string());
            format!(
                r#"{{"configuration":"{configuration}","webhook":"{webhook}","patch":{patch},"patchType":"JSONPatch"}}"#
            )
        });
    }
}

impl Answer {
    /// Returns the JSON patch of the webhook. It is empty if the webhook failed and its failure is ignored.
    fn patch(&self, hook: &Hook) -> Result<&[Value], ApiError> {
        match &self.outcome {
            Outcome::Allowed(patch) => Ok(patch),
            Outcome::Denied(error) => Err(error.clone()),
            Outcome::Failed(_) if hook.ignores_failure => Ok(&[]),
            Outcome::Failed(why) => Err(ApiError::internal(why)),
        }
    }
}
