//! Updates through the main resource and through subresources, which change a part of the object.

use std::borrow::Cow;

use bytes::Bytes;
use kontiki_api::discovery::Resource;
use kontiki_api::error::{ApiError, Result};
use kontiki_api::features::Gates;
use kontiki_api::field::Errors;
use kontiki_api::kinds::autoscaling::scale;
use kontiki_api::kinds::{Kind, PartialUpdate};
use serde_json::Value;

use super::commit::Reply;
use super::outside::Decided;
use super::{Request, convert};

/// The endpoint through which an object is changed.
#[derive(Clone, Copy)]
pub enum Face {
    Main,
    Status,
    /// The replica count, as an object of kind `Scale`.
    Scale,
    Part(&'static PartialUpdate),
}

impl Face {
    pub fn of(request: &Request) -> Result<Face> {
        match request.info.subresource.as_str() {
            "" => Ok(Face::Main),
            "status" => Ok(Face::Status),
            "scale" if request.resource.scale_paths().is_some() => Ok(Face::Scale),
            name => match request.resource.rules().partial_updates().iter().find(|part| part.name == name) {
                Some(part) => Ok(Face::Part(part)),
                None => Err(ApiError::method_not_allowed()),
            },
        }
    }

    /// Whether updates follow the rules for the whole object.
    pub fn is_whole(self) -> bool {
        matches!(self, Face::Main | Face::Scale)
    }

    /// Returns the object as this endpoint represents it.
    pub fn show<'o>(self, resource: &Resource, object: &'o Value) -> Cow<'o, Value> {
        match resource.scale_paths() {
            Some(paths) if matches!(self, Face::Scale) => Cow::Owned(scale::to_scale(&paths, object)),
            _ => Cow::Borrowed(object),
        }
    }

    /// Returns the updated object for `sent`, which is the client's object before defaulting.
    pub fn take(self, request: &Request, mut sent: Value, old: Option<&Value>) -> Decided<Value> {
        let resource = &request.resource;
        match resource.scale_paths() {
            Some(paths) if matches!(self, Face::Scale) => {
                let mut object = old.ok_or_else(|| request.not_found())?.clone();
                scale::apply_scale(&paths, &mut object, &sent, &resource.group, &resource.plural)?;
                Ok(object)
            }
            _ => {
                resource.rules().default_with(&mut sent, request.gates());
                convert::to_working(request, resource, sent)
            }
        }
    }

    pub fn prepare(self, rules: &dyn Kind, object: &mut Value, old: &Value) {
        self.prepare_with(rules, object, old, Gates::default());
    }

    pub fn prepare_with(self, rules: &dyn Kind, object: &mut Value, old: &Value, gates: Gates) {
        match self {
            Face::Main | Face::Scale => rules.prepare_update_with(object, old, gates),
            Face::Status => rules.prepare_status_update(object, old),
            Face::Part(part) => rules.prepare_partial_update_with(part, object, old, gates),
        }
    }

    pub fn validate(self, rules: &dyn Kind, object: &Value, old: &Value, errors: &mut Errors) {
        match self {
            Face::Main | Face::Scale => rules.validate_update(object, old, errors),
            Face::Status => rules.validate_status_update(object, old, errors),
            Face::Part(part) => (part.validate)(object, old, errors),
        }
    }

    pub fn warnings(self, rules: &dyn Kind, object: &Value, old: &Value) -> Vec<String> {
        self.warnings_with(rules, object, old, Gates::default())
    }

    pub fn warnings_with(self, rules: &dyn Kind, object: &Value, old: &Value, gates: Gates) -> Vec<String> {
        match self {
            Face::Main | Face::Scale => rules.warnings_with(object, Some(old), gates),
            _ => Vec::new(),
        }
    }

    pub fn moves_generation(self) -> bool {
        !matches!(self, Face::Status)
    }

    pub fn reply(self, resource: &Resource, object: &Value, value: Bytes, revision_at: u32) -> Reply {
        match self {
            Face::Scale => Reply::Shown { code: 200, object: self.show(resource, object).into_owned() },
            _ => Reply::Stored { code: 200, value, revision_at },
        }
    }
}
