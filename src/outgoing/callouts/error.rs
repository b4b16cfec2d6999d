//! The error of a call to a webhook or another configured server.

use std::fmt::Display;

use http::Method;
use kontiki_api::field::go_quote;

use crate::review_queue::Unanswered;
use crate::urls;

const OVERLOADED: &str = "too many other reviews are waiting for the webhook";
const OVERSIZED: &str = "the response exceeds Kontiki's limits";

/// The reason for a failed call.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{message}")]
pub struct CalloutError {
    /// Worded like client-go's error. It may quote the server's response.
    pub message: String,
    /// The HTTP status code that metrics report for the error.
    pub code: u16,
    kind: ErrorKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ErrorKind {
    /// The call's deadline passed before its response was complete.
    Timeout,
    /// See [`CalloutError::is_own_limit`].
    OwnLimit,
    Other,
}

impl CalloutError {
    pub(super) fn new(code: u16, message: impl Into<String>) -> CalloutError {
        CalloutError { message: message.into(), code, kind: ErrorKind::Other }
    }

    /// The error for a missing or invalid response.
    pub(super) fn unavailable(message: impl Into<String>) -> CalloutError {
        CalloutError::new(503, message)
    }

    /// The error for a failed GET or POST request, in the format of Go's `url.Error`.
    pub(super) fn sending(method: &Method, url: &str, cause: impl Display) -> CalloutError {
        let method = if *method == Method::POST { "Post" } else { "Get" };
        CalloutError::unavailable(format!("{method} {}: {cause}", go_quote(&urls::without_credentials(url))))
    }

    /// The error for a POST request that we have stopped waiting for.
    pub(super) fn unanswered(url: &str, why: Unanswered) -> CalloutError {
        let (cause, code, kind) = match why {
            Unanswered::TimedOut => ("context deadline exceeded", 503, ErrorKind::Timeout),
            Unanswered::Overloaded => (OVERLOADED, 429, ErrorKind::OwnLimit),
        };
        CalloutError { code, kind, ..CalloutError::sending(&Method::POST, url, cause) }
    }

    /// The error for a response that kube-apiserver would have read.
    pub fn oversized(cause: impl Display) -> CalloutError {
        let message = format!("{OVERSIZED}: {cause}");
        CalloutError { message, code: 500, kind: ErrorKind::OwnLimit }
    }

    /// Whether the cause is a limit that kube-apiserver doesn't have. The webhook might have denied the request, so no
    /// failure policy may ignore the error.
    pub fn is_own_limit(&self) -> bool {
        self.kind == ErrorKind::OwnLimit
    }

    /// Whether our own deadline has passed. A timeout that the server reports doesn't count.
    pub fn is_timeout(&self) -> bool {
        self.kind == ErrorKind::Timeout
    }

    /// Whether kube-apiserver retries after this error.
    pub(super) fn is_transient(&self) -> bool {
        !self.is_own_limit() && (matches!(self.code, 429 | 500 | 504) || self.message.contains("connection reset"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_from_the_server_is_not_a_timeout() {
        let timeout = CalloutError::unanswered("https://webhook/", Unanswered::TimedOut);
        assert!(timeout.is_timeout());
        assert!(!CalloutError::new(timeout.code, timeout.message).is_timeout());
    }
}
