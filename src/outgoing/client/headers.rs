//! Completes and orders request headers like Go's HTTP client, the only one that most backends were tested with.

use http::header::{ACCEPT_ENCODING, CONTENT_LENGTH, HOST, HeaderName, HeaderValue, TRANSFER_ENCODING, USER_AGENT};
use http::{HeaderMap, Method, Request};
use http_body::Body;

/// These headers come first. The others follow in alphabetical order.
static LEADING: [HeaderName; 4] = [HOST, USER_AGENT, CONTENT_LENGTH, TRANSFER_ENCODING];

/// A request extension that asks for a gzip response. The caller decompresses it.
#[derive(Clone)]
pub(crate) struct AcceptsGzip;

/// Sets the framing headers and the default user agent, and sorts the headers.
pub(crate) fn normalize(request: &mut Request<impl Body>) {
    let mut headers = std::mem::take(request.headers_mut());
    default_user_agent(&mut headers, "Go-http-client/1.1");

    // hyper would omit the length of an empty POST, which some servers answer with 411, and drop the body of a chunked GET.
    let expects_body = matches!(*request.method(), Method::POST | Method::PUT | Method::PATCH);
    let length = if request.body().is_end_stream() { Some(0) } else { request.body().size_hint().exact() };
    match length {
        Some(0) if !expects_body => headers.remove(CONTENT_LENGTH),
        Some(length) => headers.insert(CONTENT_LENGTH, length.into()),
        None => headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked")),
    };
    *request.headers_mut() = sorted(&headers);

    // Go's transport appends this header after sorting the others.
    if request.extensions().get::<AcceptsGzip>().is_some() {
        request.headers_mut().insert(ACCEPT_ENCODING, HeaderValue::from_static("gzip"));
    }
}

/// Sets the user agent if it is missing. An empty user agent isn't sent at all.
pub(super) fn default_user_agent(headers: &mut HeaderMap, default: &'static str) {
    if headers.entry(USER_AGENT).or_insert(HeaderValue::from_static(default)).is_empty() {
        headers.remove(USER_AGENT);
    }
}

fn sorted(headers: &HeaderMap) -> HeaderMap {
    let rank = |name: &HeaderName| LEADING.iter().position(|leading| leading == name).unwrap_or(LEADING.len());
    let mut names: Vec<&HeaderName> = headers.keys().collect();
    names.sort_unstable_by_key(|&name| (rank(name), name.as_str()));

    let mut sorted = HeaderMap::with_capacity(names.len());
    for name in names {
        for value in headers.get_all(name) {
            sorted.append(name, value.clone());
        }
    }
    sorted
}
