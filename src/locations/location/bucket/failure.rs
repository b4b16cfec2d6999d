//! Why an S3 request failed, and whether a retry may succeed.

use std::error::Error;
use std::fmt;

use serde::Deserialize;

use super::environment::SettingsError;

/// Long enough for the reason at the end of AWS's `AccessDenied` messages.
const MAX_MESSAGE_CHARS: usize = 500;
/// The S3 error codes that are transient even with a status below 500: the request was slow, corrupted in transit or in conflict with
/// another, or its signature's time or token had expired. A retry uses the server's time and the current token.
const TRANSIENT_CODES: [&str; 12] = [
    "BadDigest",
    "ConditionalRequestConflict",
    "ExpiredToken",
    "IncompleteBody",
    "InternalError",
    "OperationAborted",
    "RequestTimeTooSkewed",
    "RequestTimeout",
    "ServiceUnavailable",
    "SlowDown",
    "TokenRefreshRequired",
    "XAmzContentSHA256Mismatch",
];

/// A failed request.
#[derive(Debug, Default)]
pub(super) struct Failure {
    /// The HTTP status. `None` if the failure isn't a reply from the bucket's server.
    pub status: Option<u16>,
    /// S3's error code. Empty if the reply has none.
    pub code: String,
    /// The server's message, or the whole reply if it isn't an error document.
    pub message: String,
    /// Our own additions to the server's reply.
    notes: Vec<String>,
    /// Whether a failure without a status will recur.
    is_permanent: bool,
}

/// The `<Error>` document of S3. STS wraps it in an `<ErrorResponse>`.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ErrorDocument {
    code: String,
    message: String,
    error: Option<WrappedError>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct WrappedError {
    code: String,
    message: String,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(status) = self.status else { return f.write_str(&self.message) };
        let reason = reqwest::StatusCode::from_u16(status).ok().and_then(|status| status.canonical_reason());
        let code = if self.code.is_empty() { reason.unwrap_or_default() } else { &self.code };
        let reply = one_line(&format!("{status} {code}: {}", self.message));
        f.write_str(reply.trim_end_matches([':', ' ', '.']))?;
        self.notes.iter().try_for_each(|note| write!(f, "; {}", one_line(note)))
    }
}

/// Shortens a server's text to one line that is safe to print.
fn one_line(text: &str) -> String {
    let words = text.split(|character: char| character.is_control() || character.is_whitespace());
    let characters = words.filter(|word| !word.is_empty()).flat_map(|word| " ".chars().chain(word.chars()));
    characters.skip(1).take(MAX_MESSAGE_CHARS).collect()
}

impl From<SettingsError> for Failure {
    fn from(error: SettingsError) -> Failure {
        Failure::permanent(error.to_string())
    }
}

impl Failure {
    /// A failure without a response, such as a network error.
    pub fn transient(message: impl Into<String>) -> Failure {
        Failure { message: message.into(), ..Failure::default() }
    }

    /// A transient failure that quotes only the innermost cause of `error`, because the outer ones repeat the URL.
    pub fn of_error(what: &str, error: &(dyn Error + 'static)) -> Failure {
        let cause = std::iter::successors(Some(error), |&error| error.source()).last().unwrap_or(error);
        Failure::transient(format!("{what}: {cause}"))
    }

    /// A failure that we detect ourselves and that no retry fixes, such as a wrong setting.
    pub fn permanent(message: impl Into<String>) -> Failure {
        Failure { is_permanent: true, ..Failure::transient(message) }
    }

    pub fn from_response(status: u16, body: &str) -> Failure {
        let document: ErrorDocument = quick_xml::de::from_str(body).unwrap_or_default();
        let (code, mut message) = match document.error {
            Some(wrapped) => (wrapped.code, wrapped.message),
            None => (document.code, document.message),
        };
        // Proxies and gateways reply with HTML, JSON or plain text.
        if code.is_empty() && message.is_empty() {
            message = body.trim().into();
        }
        Failure { status: Some(status), code, message, ..Failure::default() }
    }

    /// A successful response that isn't from an S3 server, such as a captive portal's login page.
    pub fn unexpected() -> Failure {
        Failure { status: Some(200), message: "the response is not from an S3 server".into(), ..Failure::default() }
    }

    /// A listing that is malformed or incomplete.
    pub fn invalid_listing(cause: impl fmt::Display) -> Failure {
        Failure { message: format!("the bucket listing is unusable: {cause}"), ..Failure::unexpected() }
    }

    /// A successful response that shows that the server lacks the requested operation.
    pub fn not_implemented(message: &str) -> Failure {
        Failure { code: "NotImplemented".into(), message: message.into(), ..Failure::unexpected() }
    }

    /// Whether the server reported success, but its response wasn't understood.
    pub fn is_unintelligible(&self) -> bool {
        self.status == Some(200) && self.code.is_empty()
    }

    pub fn with_note(mut self, note: impl Into<String>) -> Failure {
        self.notes.push(note.into());
        self
    }

    /// Removes a secret that the server may have echoed.
    pub fn redact(&mut self, secret: &str) {
        if !secret.is_empty() {
            self.message = self.message.replace(secret, "…");
        }
    }

    pub fn is_redirect(&self) -> bool {
        matches!(self.status, Some(300..400))
    }

    /// Whether the reply has a body that isn't an S3 error, so that it may come from a proxy.
    pub fn is_foreign(&self) -> bool {
        self.status.is_some() && self.code.is_empty() && !self.message.is_empty()
    }

    /// Whether the server says that the credentials are unknown or have expired.
    pub fn rejects_credentials(&self) -> bool {
        const CODES: [&str; 5] =
            ["ExpiredToken", "InvalidAccessKeyId", "InvalidToken", "InvalidTokenId", "TokenRefreshRequired"];
        CODES.contains(&self.code.as_str())
    }

    pub fn is_transient(&self) -> bool {
        match self.status {
            None => !self.is_permanent,
            // Not Implemented, HTTP Version Not Supported, Insufficient Storage.
            Some(501 | 505 | 507) => false,
            // Request Timeout, Too Many Requests, and the other server errors.
            Some(408 | 429 | 500..) => true,
            Some(_) => TRANSIENT_CODES.contains(&self.code.as_str()),
        }
    }

    /// The bucket exists, but not the object, its version or its upload.
    pub fn is_missing(&self) -> bool {
        self.status == Some(404) && self.code != "NoSuchBucket"
    }

    /// Whether the cause may be a header that the server doesn't support.
    pub fn may_reject_header(&self) -> bool {
        const CODES: [&str; 5] = ["", "BadRequest", "InvalidArgument", "InvalidDigest", "InvalidRequest"];
        let is_unsupported = self.code == "NotImplemented" || self.code.starts_with("Unsupported");
        let is_bad_request = self.status == Some(400) && CODES.contains(&self.code.as_str());
        self.status == Some(501) || is_unsupported || is_bad_request
    }
}
