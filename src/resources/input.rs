//! Decodes the object in a request body and checks its media type, its kind, and that it matches the request path.
//!
//! Most fields are stored in a canonical form. But for raw JSON fields (Go's `RawExtension`), kube-apiserver preserves
//! the client's bytes, such as the key order. These original bytes are called *texts* ([`Texts`]).

use std::collections::HashSet;

use bytes::Bytes;
use http::{HeaderMap, header};
use kontiki_api::codec::{self, ExpectedKind, Media, Texts, from_yaml, to_go_json};
use kontiki_api::discovery::{Resource, join};
use kontiki_api::error::{ApiError, Result};
use kontiki_api::object::Fields;
use kontiki_api::patch::PatchKind;
use kontiki_api::schema;
use kontiki_base::request::Verb;
use kontiki_storage::Record;
use serde_json::Value;

use super::Request;
use super::options::WriteOptions;
use super::subresource::Strategy;

const MEDIA: &[(&str, Media)] = &[
    ("application/json", Media::Json),
    ("application/yaml", Media::Yaml),
    ("application/vnd.kubernetes.protobuf", Media::Protobuf),
];

/// Returns the media type of the body without parameters, or an empty string if there is none.
pub fn content_type(headers: &HeaderMap) -> &str {
    let value = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    value.split(';').next().unwrap_or_default().trim()
}

/// Builds the 415 error, which lists the accepted media types.
pub fn unsupported<'m>(accepted: impl Iterator<Item = &'m str>) -> ApiError {
    let accepted: Vec<&str> = accepted.collect();
    let accepted = accepted.join(", ");
    ApiError::new(
        415,
        "UnsupportedMediaType",
        format!("the body of the request was in an unknown format - accepted media types include: {accepted}"),
    )
}

/// Returns the encoding of the body.
pub fn media(headers: &HeaderMap) -> Result<Media> {
    match content_type(headers) {
        "" => Ok(Media::Json),
        name => match MEDIA.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)) {
            Some((_, media)) => Ok(*media),
            None => Err(unsupported(MEDIA.iter().map(|(name, _)| *name))),
        },
    }
}

/// Decodes the body as an object of the kind in `target`. Adds warnings about the input to the response.
pub fn decode(request: &mut Request, target: ExpectedKind<'_>, options: &WriteOptions) -> Result<Value> {
    decode_with(request, target, options, |_| {})
}

/// Like [`decode`], for a subresource's kind that has defaults. `apply_defaults` runs before the object is audited.
pub(super) fn decode_with(
    request: &mut Request,
    target: ExpectedKind<'_>,
    options: &WriteOptions,
    apply_defaults: fn(&mut Value),
) -> Result<Value> {
    let media = media(&request.headers)?;
    let (mut object, warnings) = match request.resource.custom().filter(|version| version.kind == target.kind) {
        Some(version) => version.decode(media, &request.body, options.validation)?,
        None => codec::decode_body_in(request.gates().release(), target, media, &request.body, options.validation)?,
    };
    if let Some(why) = request.resource.rules().conversion_error(&object) {
        return Err(target.cannot_be_handled(&why));
    }
    request.warnings.extend(warnings);
    apply_defaults(&mut object);
    request.trail.request_object(&object, || audit_object(request, target, object.clone()).to_string().into());
    Ok(object)
}

/// Returns the request object as the audit log shows it: with its type and its defaults.
fn audit_object(request: &Request, target: ExpectedKind<'_>, mut object: Value) -> Value {
    let resource = &request.resource;
    let api_version = join(target.group, target.version);
    if target.kind == &*resource.kind {
        resource.rules().default_with(&mut object, request.gates());
    }
    if resource.custom().is_none_or(|version| version.kind != target.kind)
        && let Some(node) = schema::of(request.gates().release()).kind(target.group, target.version, target.kind)
    {
        codec::canonicalize(node, &mut object);
    }
    object.set(&["apiVersion"], api_version);
    object.set(&["kind"], target.kind);
    object
}

/// Returns the texts that upstream would store with the sent object. `old` are those of the existing object.
pub fn texts(request: &Request, strategy: Strategy, old: &Texts) -> Texts {
    let resource = &request.resource;
    if !resource.rules().facts().keeps_texts || !resource.is_stored_version() {
        return old.clone();
    }
    match strategy {
        Strategy::Main => sent_texts(request, old).with_status_of(old),
        Strategy::Status => old.clone().with_status_of(&sent_texts(request, old)),
        Strategy::Scale | Strategy::Part(_) => old.clone(),
    }
}

/// Returns the texts that result from the request body. Which ones survive depends on the encoding and the patch type.
fn sent_texts(request: &Request, old: &Texts) -> Texts {
    let resource = &request.resource;
    match request.info.verb {
        Verb::Create | Verb::Update => match media(&request.headers) {
            Ok(Media::Json) => Texts::of_body(resource.node(), &request.body),
            Ok(Media::Protobuf) => old.updated_by(Texts::of_protobuf(resource.node(), &request.body)),
            _ => old.clone(),
        },
        Verb::Patch => match PatchKind::of(content_type(&request.headers), false) {
            Ok(PatchKind::Json | PatchKind::Merge) => old.after_patch(),
            Ok(PatchKind::Apply) => {
                let json = from_yaml(&request.body).ok().and_then(|yaml| to_go_json(&yaml.value).ok());
                json.map(|json| Texts::of_body(resource.node(), json.as_bytes())).unwrap_or_default()
            }
            _ => Texts::default(),
        },
        _ => old.clone(),
    }
}

/// Whether the request is a server-side apply.
pub(super) fn is_apply(request: &Request) -> bool {
    request.info.verb == Verb::Patch
        && matches!(PatchKind::of(content_type(&request.headers), false), Ok(PatchKind::Apply))
}

/// Returns the texts of a stored object.
pub fn texts_of(resource: &Resource, record: &Record) -> Texts {
    if resource.rules().facts().keeps_texts {
        Texts::of_stored(resource.working_node(), &record.value)
    } else {
        Texts::default()
    }
}

/// Restores the texts in an object that has been encoded for the store.
pub fn with_texts(resource: &Resource, texts: &Texts, value: Vec<u8>) -> Bytes {
    if resource.rules().facts().keeps_texts {
        texts.restore(resource.working_node(), value).into()
    } else {
        value.into()
    }
}

/// Sets the object's namespace to that of the path. Fails if the object is in a different namespace. Removes the
/// namespace of cluster-scoped objects.
pub fn agree_on_namespace(request: &Request, object: &mut Value) -> Result<()> {
    let expected = if request.resource.namespaced { request.namespace() } else { "" };
    let found = object.text_at(&["metadata", "namespace"]);
    if found == expected {
        return Ok(());
    }
    if expected.is_empty() {
        object.take_at(&["metadata", "namespace"]);
    } else if found.is_empty() {
        object.set(&["metadata", "namespace"], expected);
    } else {
        let why = "the namespace of the provided object does not match the namespace sent on the request";
        return Err(ApiError::bad_request(why));
    }
    Ok(())
}

/// Checks that the object's name matches the path.
pub fn agree_on_name(request: &Request, object: &Value) -> Result<()> {
    let found = object.text_at(&["metadata", "name"]);
    let expected = request.name();
    if found.is_empty() {
        let why = format!("the name of the object ({expected} based on URL) was undeterminable: name must be provided");
        return Err(ApiError::bad_request(why));
    }
    if found != expected {
        let why = format!("the name of the object ({found}) does not match the name on the URL ({expected})");
        return Err(ApiError::bad_request(why));
    }
    Ok(())
}

/// Removes the metadata fields that clients can't set when they create an object.
pub fn forget_system_fields(object: &mut Value) {
    if let Some(metadata) = object.at_mut(&["metadata"]).and_then(Value::as_object_mut) {
        for field in ["creationTimestamp", "uid", "deletionTimestamp", "deletionGracePeriodSeconds", "selfLink"] {
            metadata.remove(field);
        }
    }
}

/// Removes duplicate owner references, with a warning. `is_after_admission` changes only the wording of the warning.
pub fn single_owners(object: &mut Value, is_after_admission: bool, warnings: &mut Vec<String>) {
    let Some(Value::Array(owners)) = object.at_mut(&["metadata", "ownerReferences"]) else { return };
    if owners.len() < 2 {
        return;
    }

    let mut duplicate_uids = Vec::new();
    let mut seen = HashSet::with_capacity(owners.len());
    owners.retain(|owner| {
        let is_new = seen.insert(owner.clone());
        if !is_new {
            duplicate_uids.push(owner.text_at(&["uid"]).to_owned());
        }
        is_new
    });
    if !duplicate_uids.is_empty() {
        let after = if is_after_admission { " after mutating admission happens" } else { "" };
        warnings.push(format!(
            ".metadata.ownerReferences contains duplicate entries{after}; API server dedups owner references in 1.20+, \
             and may reject such requests as early as 1.24; please fix your requests; duplicate UID(s) observed: {}",
            duplicate_uids.join(", ")
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn duplicate_owner_references_are_removed() {
        let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "a", "uid": "u"});
        let mut object = json!({"metadata": {"ownerReferences": [owner, owner, {"uid": "v"}, {"uid": "v"}, owner]}});
        let mut warnings = Vec::new();
        single_owners(&mut object, false, &mut warnings);
        assert_eq!(object["metadata"]["ownerReferences"], json!([owner, {"uid": "v"}]));
        assert!(warnings[0].ends_with("duplicate UID(s) observed: u, v, u"), "{warnings:?}");
    }
}
