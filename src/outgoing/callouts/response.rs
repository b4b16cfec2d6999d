//! Receives a webhook's response within our memory limits, and decodes it as client-go does.

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::sync::{Arc, LazyLock};

use bytes::{Bytes, BytesMut};
use http::Response;
use http::header::CONTENT_TYPE;
use http_body::Body;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use kontiki_api::codec::{ExpectedKind, bounds, decode_untyped};
use kontiki_api::discovery::{join as group_version, split};
use kontiki_api::field::go_quote;
use kontiki_api::object::Fields;
use kontiki_base::metrics::{Counted, gauge};
use kontiki_limits::compute;
use prometheus::IntGauge;
use serde_json::Value;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{CalloutError, gzip};
use crate::client::own_limits;

/// Responses above this size count against [`MAX_LONG_RESPONSES`](super::MAX_LONG_RESPONSES).
const LONG_RESPONSE_BYTES: usize = 64 << 10;
/// Maximum number of bytes of an invalid response that an error message quotes.
const MAX_QUOTED_BYTES: usize = 2048;

static WAITING_RESPONSES: LazyLock<IntGauge> = LazyLock::new(|| {
    let help = "Number of large webhook responses queued for decoding behind others from the same webhook.";
    gauge("kontiki_webhook_responses_waiting", help)
});
kontiki_base::catalog_metrics!(WAITING_RESPONSES);

/// A webhook's complete HTTP response.
pub(super) struct WebhookResponse {
    pub status: u16,
    /// Empty if the response has no `Content-Type`.
    content_type: String,
    pub body: Bytes,
    /// Held until a long response has been decoded.
    _permit: Option<OwnedSemaphorePermit>,
}

/// The status codes that client-go accepts.
const SUCCESS: RangeInclusive<u16> = 200..=206;
/// Kinds that are the same in all API versions.
const UNVERSIONED: &[&str] = &["APIGroup", "APIGroupList", "APIResourceList", "APIVersions", "Status"];
/// The versions of `AdmissionReview` and `ConversionReview`.
const REVIEW_VERSIONS: &[&str] = &["v1", "v1beta1"];
/// The name of the scheme in upstream's error messages.
const SCHEME: &str = "k8s.io/apiserver/pkg/util/webhook/client.go:71";

impl WebhookResponse {
    /// Reads a response of at most `max_bytes`. A long one needs one of `permits`, and sets `was_held_up` if it has to wait.
    pub async fn receive<B>(
        response: Response<B>,
        max_bytes: usize,
        permits: &Arc<Semaphore>,
        was_held_up: &mut bool,
    ) -> Result<WebhookResponse, CalloutError>
    where
        B: Body<Data = Bytes, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Unpin,
    {
        let status = response.status().as_u16();
        let content_type = response.headers().get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
        let content_type = content_type.unwrap_or_default().to_owned();
        let is_compressed = gzip::is_compressed(response.headers());

        let mut body = BytesMut::new();
        let mut permit = None;
        let mut frames = Limited::new(response.into_body(), max_bytes);
        while let Some(frame) = frames.frame().await {
            let frame = frame.map_err(|error| {
                if error.is::<LengthLimitError>() {
                    too_long(status, max_bytes)
                } else if SUCCESS.contains(&status) && own_limits::closed_connection(&*error) {
                    CalloutError::oversized(error)
                } else {
                    unreadable(error)
                }
            })?;
            let Ok(data) = frame.into_data() else { continue };
            if permit.is_none() && body.len() + data.len() > LONG_RESPONSE_BYTES {
                permit = acquire(permits, was_held_up).await;
            }
            body.extend_from_slice(&data);
        }

        let mut body = body.freeze();
        if is_compressed {
            let mut plain = gzip::decompress(&body, LONG_RESPONSE_BYTES.min(max_bytes)).map_err(unreadable)?;
            if plain.is_none() {
                if permit.is_none() {
                    permit = acquire(permits, was_held_up).await;
                }
                // The webhook has answered, so a timeout from here on is our fault.
                *was_held_up = true;
                plain = compute::run(move || gzip::decompress(&body, max_bytes)).await.map_err(unreadable)?;
            }
            body = plain.ok_or_else(|| too_long(status, max_bytes))?;
        }
        Ok(WebhookResponse { status, content_type, body, _permit: permit })
    }

    pub fn is_success(&self) -> bool {
        SUCCESS.contains(&self.status)
    }

    /// Decodes the review in the response. A missing `kind` or `apiVersion` defaults to the expected one, as in client-go.
    pub fn read(self, expected: ExpectedKind<'_>) -> Result<Value, CalloutError> {
        if !self.is_success() {
            return Err(self.failure());
        }
        if self.body.is_empty() {
            let kind = if self.content_type.is_empty() { "application/json" } else { &self.content_type };
            let status = self.status;
            let cause = format!("0-length response with status code: {status} and content type: {kind}");
            return Err(CalloutError::unavailable(cause));
        }

        let value = decode_untyped(&self.body).map_err(|cause| {
            if bounds::reports_limit(&cause.0) {
                return CalloutError::oversized(cause);
            }
            CalloutError::unavailable(format!("couldn't get version/kind; json parse error: {}", cause.0))
        })?;
        let kind = Some(value.text_at(&["kind"])).filter(|kind| !kind.is_empty()).unwrap_or(expected.kind);
        let (group, version) = match value.text_at(&["apiVersion"]) {
            "" => (expected.group, expected.version),
            api_version => split(api_version),
        };
        if (group, version, kind) == (expected.group, expected.version, expected.kind) {
            return Ok(value);
        }

        let is_other_review_version =
            group == expected.group && kind == expected.kind && REVIEW_VERSIONS.contains(&version);
        let message = if is_other_review_version || UNVERSIONED.contains(&kind) {
            let version = if is_other_review_version { version } else { "v1" };
            format!("converting ({version}.{kind}) to ({}.{}): unknown conversion", expected.version, expected.kind)
        } else {
            let version = go_quote(&group_version(group, version));
            format!("no kind {} is registered for version {version} in scheme {}", go_quote(kind), go_quote(SCHEME))
        };
        Err(CalloutError::unavailable(message))
    }

    /// Converts a response with an error status: returns the error in its `Status` object, or the default error for the
    /// status code.
    pub fn failure(&self) -> CalloutError {
        let status = decode_untyped(&self.body).ok().filter(|value| {
            let is_unset_or = |field: &str, expected: &str| ["", expected].contains(&value.text_at(&[field]));
            value.is_object() && is_unset_or("kind", "Status") && is_unset_or("apiVersion", "v1")
        });
        if let Some(status) = status.filter(|status| status.text_at(&["status"]) != "Success") {
            let code = status.int_at(&["code"]).and_then(|code| u16::try_from(code).ok()).unwrap_or_default();
            return CalloutError::new(code, status.text_at(&["message"]));
        }

        let is_text = self.content_type.is_empty() || self.content_type.starts_with("text/");
        let excerpt = String::from_utf8_lossy(&self.body[..self.body.len().min(MAX_QUOTED_BYTES)]);
        let text = if is_text { excerpt.trim() } else { "unknown" };
        let message = match self.status {
            400 => "the server rejected our request for an unknown reason".to_owned(),
            401 => "the server has asked for the client to provide credentials".to_owned(),
            404 => "the server could not find the requested resource".to_owned(),
            405 => "the server does not allow this method on the requested resource".to_owned(),
            406 if text.is_empty() || text == "unknown" => {
                "the server was unable to respond with a content type that the client supports".to_owned()
            }
            403 | 406 | 415 => text.to_owned(),
            409 => "the server reported a conflict".to_owned(),
            422 => "the server rejected our request due to an error in our request".to_owned(),
            429 => "the server has received too many requests and has asked us to try again later".to_owned(),
            503 => "the server is currently unable to handle the request".to_owned(),
            504 => "the server was unable to return a response in the time allotted, but may still be processing the request"
                .to_owned(),
            500.. => format!("an error on the server ({}) has prevented the request from succeeding", go_quote(text)),
            code => format!("the server responded with the status code {code} but did not return more information"),
        };
        CalloutError::new(self.status, message)
    }
}

/// Takes the permit for a long response, and sets `was_held_up` if it has to wait.
async fn acquire(permits: &Arc<Semaphore>, was_held_up: &mut bool) -> Option<OwnedSemaphorePermit> {
    if let Ok(permit) = permits.clone().try_acquire_owned() {
        return Some(permit);
    }
    *was_held_up = true;
    let _waiting = Counted::new(WAITING_RESPONSES.clone());
    permits.clone().acquire_owned().await.ok()
}

fn too_long(status: u16, max_bytes: usize) -> CalloutError {
    let cause = format!("the body is longer than {max_bytes} bytes");
    // With an error status, the call has failed whatever the body says.
    if SUCCESS.contains(&status) { CalloutError::oversized(cause) } else { unreadable(cause) }
}

fn unreadable(cause: impl Display) -> CalloutError {
    CalloutError::unavailable(format!(
        "unexpected error when reading response body. Please retry. Original error: {cause}"
    ))
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use flate2::Compression;
    use flate2::write::GzEncoder;
    use futures_util::FutureExt;
    use http_body_util::Full;

    use super::*;

    const REVIEW: ExpectedKind<'static> =
        ExpectedKind { group: "admission.k8s.io", version: "v1", kind: "AdmissionReview" };

    fn read(status: u16, content_type: &str, body: &'static str) -> String {
        let response = WebhookResponse { status, content_type: content_type.into(), body: body.into(), _permit: None };
        response.read(REVIEW).map_or_else(|error| error.message, |value| value.to_string())
    }

    #[test]
    fn responses_are_decoded_like_in_client_go() {
        let unregistered = |kind: &str, version: &str| {
            format!("no kind \"{kind}\" is registered for version \"{version}\" in scheme \"{SCHEME}\"")
        };
        for (status, content_type, body, expected) in [
            (200, "text/plain", r#"{"response":{}}"#, r#"{"response":{}}"#.to_owned()),
            (200, "", "", "0-length response with status code: 200 and content type: application/json".into()),
            (200, "", r#"{"kind":"Pod","apiVersion":"v1"}"#, unregistered("Pod", "v1")),
            (200, "", r#"{"kind":"Pod"}"#, unregistered("Pod", "admission.k8s.io/v1")),
            (
                200,
                "",
                r#"{"kind":"AdmissionReview","apiVersion":"admission.k8s.io/v1beta1"}"#,
                "converting (v1beta1.AdmissionReview) to (v1.AdmissionReview): unknown conversion".into(),
            ),
            (
                200,
                "",
                r#"{"kind":"Status","apiVersion":"v1"}"#,
                "converting (v1.Status) to (v1.AdmissionReview): unknown conversion".into(),
            ),
            (500, "application/json", r#"{"kind":"Status","apiVersion":"v1","message":"broken"}"#, "broken".into()),
            (500, "", "no\n", "an error on the server (\"no\") has prevented the request from succeeding".into()),
            (
                500,
                "application/json",
                "no\n",
                "an error on the server (\"unknown\") has prevented the request from succeeding".into(),
            ),
            (403, "text/plain", "go away", "go away".into()),
            (418, "", "", "the server responded with the status code 418 but did not return more information".into()),
        ] {
            assert_eq!(read(status, content_type, body), expected, "{status} {body}");
        }
    }

    #[tokio::test]
    async fn long_responses_wait_for_others_of_the_webhook() {
        let permits = Arc::new(Semaphore::new(1));
        let receive = async |bytes: usize, max_bytes: usize| {
            let response = Response::new(Full::new(Bytes::from(vec![b' '; bytes])));
            let mut was_held_up = false;
            let received = WebhookResponse::receive(response, max_bytes, &permits, &mut was_held_up).await;
            received.map(|response| (response, was_held_up))
        };
        let long = LONG_RESPONSE_BYTES + 1;
        let first = receive(long, long).await;
        let mut second = std::pin::pin!(receive(long, long));
        assert!(matches!(first, Ok((_, false))) && second.as_mut().now_or_never().is_none());
        assert!(WAITING_RESPONSES.get() > 0);
        assert!(receive(LONG_RESPONSE_BYTES, long).await.is_ok());
        drop(first);
        assert!(matches!(second.await, Ok((_, true))));
        assert!(receive(long, long - 1).await.is_err_and(|error| error.is_own_limit()));
    }

    #[tokio::test]
    async fn compressed_responses_are_limited_by_their_plain_size() {
        const MAX_BYTES: usize = 2 * LONG_RESPONSE_BYTES;
        let permits = Arc::new(Semaphore::new(1));
        let receive = async |body: Vec<u8>| {
            let response = Response::builder().header("content-encoding", "gzip").body(Full::new(Bytes::from(body)));
            WebhookResponse::receive(response.unwrap(), MAX_BYTES, &permits, &mut false).await
        };
        let compressed = |bytes: usize| {
            let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
            encoder.write_all(&vec![b' '; bytes]).unwrap();
            encoder.finish().unwrap()
        };

        for (bytes, free_permits) in [(10, 1), (MAX_BYTES, 0)] {
            let response = receive(compressed(bytes)).await.unwrap();
            assert_eq!((response.body.len(), permits.available_permits()), (bytes, free_permits));
        }
        assert!(receive(compressed(MAX_BYTES + 1)).await.is_err_and(|error| error.is_own_limit()));
        assert!(receive(b"not compressed".to_vec()).await.is_err_and(|error| !error.is_own_limit()));
    }
}
