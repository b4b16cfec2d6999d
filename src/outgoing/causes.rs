//! Names the cause of a failed call with a constant, for the log field `cause`.
//!
//! Our errors are worded like client-go's, which quote URLs and responses, so a support bundle hides most of their text. A constant
//! is always safe to keep. It is derived from the text, because that is the only form in which errors cross caches and conditions.
//! A server can influence the text, so never base a decision on the result.

/// Each cause, and the phrases of our errors that indicate it. `docs/operations/support-bundle.md` explains the causes.
const CAUSES: &[(&str, &[&str])] = &[
    ("service_not_found", &[": service \""]),
    ("service_port_not_found", &["no service port", "is not listening on port"]),
    ("no_endpoints", &["no endpoints available", "cannot find endpointslices", "have no addresses with port name"]),
    ("host_not_found", &["no such host"]),
    ("unreachable", &["no route to host", "network is unreachable"]),
    ("connection_refused", &["connection refused"]),
    ("connection_closed", &["connection reset", "broken pipe", ": EOF", "unexpected EOF"]),
    ("timeout", &["context deadline exceeded", "i/o timeout", "handshake timeout"]),
    ("invalid_ca_bundle", &["unable to load root certificates"]),
    ("unknown_authority", &["certificate signed by unknown authority"]),
    ("certificate_expired", &["certificate has expired or is not yet valid"]),
    ("certificate_name_mismatch", &["certificate is valid for", "not valid for any names", "contain any IP SANs"]),
    ("not_tls", &["does not look like a TLS handshake"]),
    (
        "error_status",
        &[
            "an error on the server (",
            "bad status from",
            "the server could not find the requested resource",
            "the server does not allow this method",
            "the server has asked for the client to provide credentials",
            "the server has received too many requests",
            "the server is currently unable",
            "the server rejected our request",
            "the server reported a conflict",
            "the server responded with the status code",
            "the server was unable to",
        ],
    ),
    ("wrong_uid", &["expected response.uid"]),
    (
        "invalid_response",
        &[
            "0-length response",
            "couldn't get version/kind",
            "expected webhook response of",
            "is registered for version",
            "json: cannot unmarshal",
            "no response provided",
            "returned invalid metadata",
            "returned invalid object",
            "unknown conversion",
            "webhook response was absent",
        ],
    ),
    ("invalid_patch", &["received undecodable patch", "response.patch", "unsupported patch type"]),
    ("response_too_large", &["the response exceeds Kontiki's limits"]),
    ("overloaded", &["too many other reviews are waiting"]),
];

/// The cause that an error names, if it is a known one. The earliest phrase wins, because a quoted response follows our own words.
pub fn recognize(error: &str) -> Option<&'static str> {
    let phrases = CAUSES.iter().flat_map(|(cause, phrases)| phrases.iter().map(move |phrase| (*phrase, *cause)));
    let matches = phrases.filter_map(|(phrase, cause)| Some((error.find(phrase)?, cause)));
    matches.min().map(|(_, cause)| cause)
}

/// The value of the log field `cause`.
pub fn of(error: &str) -> &'static str {
    recognize(error).unwrap_or("other")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manual_explains_every_cause() {
        let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/operations/support-bundle.md");
        let page = std::fs::read_to_string(page).expect("the page exists");
        for (cause, _) in CAUSES {
            assert!(page.contains(&format!("`{cause}`")), "{cause}");
        }
    }

    #[test]
    fn quoted_response_does_not_change_the_cause() {
        assert_eq!(of(r#"an error on the server ("database: connection refused") has prevented"#), "error_status");
    }
}
