//! Patch: changes an existing object by a patch, or creates or changes one by server-side apply.

use std::borrow::Cow;

use kontiki_api::codec::from_yaml;
use kontiki_api::discovery::join;
use kontiki_api::error::{ApiError, Result};
use kontiki_api::managed::Versions;
use kontiki_api::patch::{self, PatchKind};
use kontiki_outgoing::external::Decided;
use serde_json::Value;

use super::commit::commit_builtin;
use super::options::WriteOptions;
use super::subresource::Strategy;
use super::update::{self, Update};
use super::{Answer, Request, convert, excerpts, fields, input, target};

/// Handles `PATCH`. After a conflict, the patch is applied again to the newer object.
pub async fn patch(request: &mut Request) -> Result<Answer> {
    let kind = PatchKind::of(input::content_type(&request.headers), request.resource.custom().is_some())?;
    let options = WriteOptions::read(request, "PatchOptions", Some(kind == PatchKind::Apply))?;
    let strategy = Strategy::of(request)?;
    let is_apply = kind == PatchKind::Apply;
    request.trail.request_object(&Value::Null, || {
        if is_apply {
            // An apply patch may be YAML. An invalid one is rejected below, and not recorded.
            from_yaml(&request.body).map(|yaml| yaml.value.to_string().into()).unwrap_or_default()
        } else {
            request.body.clone()
        }
    });

    commit_builtin(request, options.dry_run, |request, view| {
        // Only apply can create an object, and not through a subresource.
        let create = is_apply && request.info.subresource.is_empty();
        excerpts::plan(request, view, |request, excerpt| {
            let update = Update { options: &options, strategy, create, uid: "", excerpt };
            update::plan(request, view, update, |request, old| {
                if is_apply {
                    return fields::apply_configuration(request, &options, strategy, old);
                }
                let old = old.ok_or_else(|| request.not_found())?;
                apply_patch(request, &options, kind, strategy, old)
            })
        })
    })
    .await
}

/// Applies a patch, which is in the version of the request. Returns the object in the working version, or the Scale.
fn apply_patch(
    request: &mut Request,
    options: &WriteOptions,
    kind: PatchKind,
    strategy: Strategy,
    old: &Value,
) -> Decided<Value> {
    let resource = request.resource.clone();
    let mut current = strategy.show(&resource, old);
    if matches!(strategy, Strategy::Scale) {
        fields::lend_to_scale(&resource, old, current.to_mut());
    } else if !resource.is_stored_version() {
        current = Cow::Owned(convert::to_version(request, &resource, current.into_owned())?);
    }

    let target = target(&resource, &request.info.subresource);
    let registry = request.registry.clone();
    let patched = match resource.custom().filter(|_| !matches!(strategy, Strategy::Scale)) {
        Some(version) => version.patch(kind, &current, &request.body, options.validation)?,
        None => {
            let node = registry.node(&join(target.group, target.version), target.kind);
            let node = node.ok_or_else(|| ApiError::internal(format!("no schema for kind {}", target.kind)))?;
            patch::apply(kind, target, node, &current, &request.body, options.validation)?
        }
    };
    request.warnings.extend(patched.warnings);

    let mut sent = patched.object;
    input::agree_on_namespace(request, &mut sent)?;
    input::agree_on_name(request, &sent)?;
    if matches!(strategy, Strategy::Scale) {
        return fields::manage_scale(request, options, old, sent);
    }
    let mut object = strategy.take(request, sent, Some(old))?;
    fields::manage(request, options, strategy, Some(old), &mut object)?;
    Ok(object)
}
