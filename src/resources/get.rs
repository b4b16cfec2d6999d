//! Get: returns one object from this replica's local state.

use kontiki_api::error::{ApiError, Result};
use kontiki_api::kinds::autoscaling::scale;
use kontiki_storage::View;
use kontiki_store::decode_stored;

use super::list::{settled_view, uint};
use super::{Answer, Object, Request, convert};
use crate::versions::Source;

/// Handles `GET` of an object or subresource. Every subresource but `scale` returns the whole object.
pub async fn get(request: &mut Request) -> Result<Answer> {
    if request.query.flag("export") {
        return Err(ApiError::bad_request("the export parameter, deprecated since v1.14, is no longer supported"));
    }
    let view = view(request).await?;
    request.renew_resource()?;
    let record = view.get(request.key()?.as_str()).ok_or_else(|| not_found(request))?.clone();

    let object = match request.info.subresource.as_str() {
        "scale" => {
            // The path of the replica count depends on the requested version.
            let object = request.decide(|request| convert::from_stored(request, decode_stored(&record)?)).await?;
            Object::Made(match request.resource.scale_paths() {
                Some(paths) => scale::read(&paths, &object)?,
                None => object,
            })
        }
        _ => Object::Stored(Source::Record(record)),
    };
    Ok(Answer::Object { code: 200, object })
}

/// Builds the error for a missing object. It names types that are never stored by their kind.
fn not_found(request: &Request) -> ApiError {
    let resource = &request.resource;
    match &resource.stored {
        Some(_) => request.not_found(),
        None => ApiError::not_found(&resource.group, &resource.kind.to_ascii_lowercase(), request.name()),
    }
}

/// Returns the view for a get. `resourceVersion` can be unset (latest), 0 (any) or a minimum revision.
async fn view(request: &Request) -> Result<View> {
    match request.query.text("resourceVersion") {
        "" => request.fresh_view().await,
        "0" => Ok(request.context.replica.store().view()),
        text => {
            let revision = uint("resourceVersion", text).map_err(ApiError::bad_request)?;
            settled_view(request, revision).await
        }
    }
}
