//! Chooses the thread for a request on a resource: the connection's own, or the pool for CPU-intensive work.

use std::sync::Arc;

use bytes::Bytes;
use http::Response;
use kontiki_api::codec::{Media, bounds};
use kontiki_api::discovery::Resource;
use kontiki_api::error::ApiError;
use kontiki_base::request::{RequestInfo, Verb};
use kontiki_limits::compute;
use kontiki_limits::connections::Connection;
use kontiki_limits::meter::{self, Step};
use kontiki_storage::{Kept, Key, View};
use kontiki_store::TOO_MANY;
use tokio::time::{Instant, timeout};

use kontiki_resources::respond::{self, Body};
use kontiki_resources::{self as resources, Request, input};

/// Runs a request. `width` is its number of seats: more than one if it reads many objects.
pub async fn run(request: Request, width: u32, connection: &Arc<Connection>) -> (Request, Response<Body>) {
    let (request, result) = run_seated(request, width, connection, || {}).await;
    let response = result.unwrap_or_else(|error| respond::encode(&request, Err(error), connection));
    (request, response)
}

/// Like [`run`], but doesn't encode or audit the handler's error, so that the caller can still run the request again. Calls
/// `release_seats` if the request has to wait for its client to read other responses.
pub(super) async fn run_seated(
    mut request: Request,
    width: u32,
    connection: &Arc<Connection>,
    release_seats: impl FnOnce(),
) -> (Request, Result<Response<Body>, ApiError>) {
    let user = request.user.clone();
    let connection = connection.clone();
    // Memory may have run out while the request was queued, if the client doesn't read its other responses.
    let has_room = |connection: &Connection| {
        if connection.has_room() { Ok(()) } else { Err(ApiError::too_many_requests(TOO_MANY)) }
    };
    // Lists and watches choose their thread later, once the requested revision is available. Proxy requests (those with a
    // `client` connection) mostly wait for their backend, and must not occupy the pool.
    let is_write = !matches!(request.info.verb, Verb::Get | Verb::List | Verb::Watch) && request.client.is_none();
    let decodes = is_write || request.info.subresource == "scale";
    if decodes && let Some(memory) = expensive_write(&request, width) {
        // The estimate reads the objects, which takes milliseconds if they are large.
        let (body_bytes, stored_bytes) = compute::run(memory).await;
        // Only the body counts: a stored object must remain writable, or its finalizers could never be removed.
        if let Err(error) = check_decoded_size(&request, body_bytes) {
            return (request, Err(error));
        }
        // If the client disconnects, the pool still runs the request until it waits for something.
        let open = request.trail.open();
        let work = async move {
            let answer = match has_room(&connection) {
                Ok(()) => resources::handle(&mut request).await,
                Err(error) => Err(error),
            };
            let response = answer.map(|answer| respond::encode(&request, Ok(answer), &connection));
            drop(open);
            (request, response)
        };
        return compute::request(&user, body_bytes + stored_bytes, Box::pin(work)).await;
    }
    let mut answer = resources::handle(&mut request).await;
    let mut admitted = None;
    if request.info.verb == Verb::List
        && let Some(size) = respond::long_list_size(&request, &answer)
    {
        // The client should get a 429, which it retries, well before a timeout.
        let max_wait = request.deadline.saturating_duration_since(Instant::now()) / 2;
        let _waiting = meter::waiting(Step::Queue);
        admitted = Box::pin(timeout(max_wait, connection.admit_list(size, release_seats))).await.ok().flatten();
        if admitted.is_none() {
            answer = Err(ApiError::too_many_requests(TOO_MANY));
        }
    }

    // A completed write must be reported, even if memory is short.
    let needs_room = matches!(request.info.verb, Verb::Get | Verb::List) && admitted.is_none();
    let hold_admission = |body: Body| match admitted {
        Some(admitted) => body.holding(admitted),
        None => body,
    };
    if !respond::is_long(&request, &answer, Kept::length) {
        let response = answer.map(|answer| respond::encode(&request, Ok(answer), &connection).map(hold_admission));
        return (request, response);
    }
    let work = async move {
        let answer = if needs_room { has_room(&connection).and(answer) } else { answer };
        let response = answer.map(|answer| respond::encode(&request, Ok(answer), &connection).map(hold_admission));
        (request, response)
    };
    compute::request(&user, 0, Box::pin(work)).await
}

/// Whether a request needs much memory, and should wait under memory pressure. Deletions never wait, because they free memory.
pub(super) fn is_costly(view: &View, resource: &Resource, info: &RequestInfo, body_bytes: usize, width: u32) -> bool {
    match info.verb {
        Verb::List if info.selected_name().is_none() => {
            let namespace = if info.namespace.is_empty() { String::new() } else { format!("{}/", info.namespace) };
            kontiki_store::takes_long(view, &format!("{}/{namespace}", resource.table))
        }
        // It begins with a list.
        Verb::Watch => width > 1,
        Verb::Create | Verb::Update | Verb::Patch => body_bytes >= compute::LARGE,
        _ => false,
    }
}

/// Refuses a write whose decoded objects could exhaust the memory of this replica. Deletions are always tried.
fn check_decoded_size(request: &Request, bytes: usize) -> Result<(), ApiError> {
    let budget = request.context.memory_limit.decoded_write();
    if bytes <= budget || matches!(request.info.verb, Verb::Delete | Verb::DeleteCollection) {
        return Ok(());
    }
    let needed = bytes.div_ceil(1 << 20);
    let budget = budget >> 20;
    let name = request.context.replica.name();
    Err(ApiError::too_large(format!(
        "Request entity too large: decoding it takes {needed} MiB, and replica {name} has {budget} MiB for that. \
         Restart the replica with a higher memory limit"
    )))
}

/// `None` if a write is cheap enough for the connection's thread. Otherwise returns a function that estimates the decoded
/// sizes of the request body and of the stored object.
fn expensive_write(request: &Request, width: u32) -> Option<impl FnOnce() -> (usize, usize) + use<>> {
    let resource = &request.resource;
    let view = request.context.replica.store().view();
    let media = media(request);
    let body = request.body.clone();
    let named = named_object(request, &view);
    let is_large = body.len().max(named.len()) >= compute::LARGE;
    let memory = move || (decoded_size(media, &body), decoded_size(Media::Json, &named));
    let takes_long = is_large
        || matches!(memory(), (body_bytes, stored_bytes) if body_bytes + stored_bytes >= compute::LARGE_DECODED)
        || width > 1
        || reads_many_objects(&view, resource, &request.info)
        || is_json_patch(request)
        || compute::is_lengthy(&resource.table);
    takes_long.then_some(memory)
}

/// Whether a write has to decode many or large objects of its namespace: limits and quotas, the budgets of an evicted
/// pod, the pods that may violate a new security level of the namespace, or a collection that it deletes.
fn reads_many_objects(view: &View, resource: &Resource, info: &RequestInfo) -> bool {
    if info.verb == Verb::DeleteCollection {
        return kontiki_store::takes_long(view, &format!("{}/", resource.table));
    }
    if !matches!(info.verb, Verb::Create | Verb::Update | Verb::Patch) {
        return false;
    }
    let other = match (&*resource.table, info.subresource.as_str()) {
        ("pods", "eviction") => "poddisruptionbudgets.policy",
        ("namespaces", "") => "pods",
        // The oldest claim of a pod is searched for.
        (claims @ "resourceclaims.resource.k8s.io", "") => claims,
        _ => "limitranges",
    };
    let takes_long =
        |table: &str| kontiki_store::takes_long(view, &[table, "/", info.namespace.as_str(), "/"].concat());
    takes_long(other) || takes_long("resourcequotas")
}

/// The stored object that a request names and decodes. Empty if there is none.
fn named_object(request: &Request, view: &View) -> Bytes {
    if request.info.name.is_empty() {
        return Bytes::new();
    }
    let value = |key: Key| view.kept(key.as_str()).map(Kept::value);
    request.key().ok().and_then(value).unwrap_or_default()
}

/// The encoding of the body. Patches are JSON, or YAML for server-side apply.
fn media(request: &Request) -> Media {
    let content_type = input::content_type(&request.headers);
    match content_type {
        "application/vnd.kubernetes.protobuf" => Media::Protobuf,
        _ if content_type.contains("yaml") => Media::Yaml,
        _ => Media::Json,
    }
}

/// Returns the memory for an object when it is decoded, or 0 if that is little.
fn decoded_size(media: Media, encoded: &[u8]) -> usize {
    if encoded.len() * bounds::MAX_EXPANSION < compute::LARGE_DECODED {
        0
    } else {
        bounds::decoded_size(media, encoded)
    }
}

/// Whether the request is a JSON patch, which can multiply the size of the object.
fn is_json_patch(request: &Request) -> bool {
    request.info.verb == Verb::Patch && input::content_type(&request.headers).starts_with("application/json-patch")
}

#[cfg(test)]
mod tests {
    use http::Method;
    use kontiki_api::discovery::Registry;

    use super::*;
    use kontiki_base::fixtures;
    use kontiki_base::request::Query;

    #[test]
    fn long_lists_and_large_writes_are_costly_but_no_deletion_is() {
        let (_dir, store) = fixtures::open();
        fixtures::put(&store, (0..=compute::MANY).map(|n| (format!("pods/many/{n}"), "{}")));
        let registry = Registry::builtin();
        let pods = registry.find("", "v1", "pods").unwrap();
        for (method, uri, bytes, expected) in [
            (Method::GET, "pods", 0, true),
            (Method::GET, "namespaces/many/pods", 0, true),
            (Method::GET, "namespaces/many/pods?fieldSelector=metadata.name=1", 0, false),
            (Method::GET, "namespaces/few/pods", 0, false),
            (Method::GET, "namespaces/many/pods/1", 0, false),
            (Method::PUT, "namespaces/many/pods/1", compute::LARGE, true),
            (Method::PUT, "namespaces/many/pods/1", compute::LARGE - 1, false),
            (Method::DELETE, "namespaces/many/pods", compute::LARGE, false),
        ] {
            let (path, query) = uri.split_once('?').unwrap_or((uri, ""));
            let info = RequestInfo::read(&method, &format!("/api/v1/{path}"), &Query::read(Some(query)));
            assert_eq!(is_costly(&store.view(), pods, &info, bytes, 2), expected, "{method} {uri}");
        }
    }

    #[test]
    fn writes_that_decode_many_other_objects_take_long() {
        let (_dir, store) = fixtures::open();
        fixtures::put(&store, (0..=compute::MANY).map(|n| (format!("poddisruptionbudgets.policy/a/{n}"), "{}")));
        fixtures::put(&store, [("pods/a/large", " ".repeat(compute::LARGE_DECODED))]);
        let registry = Registry::builtin();
        for (method, path, expected) in [
            (Method::POST, "/api/v1/namespaces/a/pods/p/eviction", true),
            (Method::POST, "/api/v1/namespaces/b/pods/p/eviction", false),
            (Method::PATCH, "/api/v1/namespaces/a", true),
            (Method::GET, "/api/v1/namespaces/a", false),
            (Method::DELETE, "/api/v1/namespaces/a/pods", true),
            (Method::PUT, "/api/v1/namespaces/a/pods/p", false),
        ] {
            let info = RequestInfo::read(&method, path, &Query::read(None));
            let resource = registry.find("", "v1", &info.resource).unwrap();
            assert_eq!(reads_many_objects(&store.view(), resource, &info), expected, "{method} {path}");
        }
    }
}
