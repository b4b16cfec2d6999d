//! The Status on the error channel, spelled like kube-apiserver's, because scripts match it as text.

use kontiki_api::error::ApiError;
use kontiki_api::object::Fields;
use serde_json::Value;

use crate::pump::End;

/// The fields in Go's order. This Status has no kind and no API version.
const FIELDS: [&str; 6] = ["metadata", "status", "message", "reason", "details", "code"];

/// The status of a command whose stream has ended without an exit status.
pub fn failure_status(end: &End) -> Vec<u8> {
    match end {
        End::Rejected(body) => match serde_json::from_str::<Value>(body) {
            Ok(status) if status["kind"] == "Status" && status["status"] == "Failure" => encode(&status),
            _ => internal_error(end),
        },
        End::ConnectFailed(_) => internal_error(end),
        _ => internal_error(format!("the command's exit status is unknown: {end}")),
    }
}

/// Rewrites a kubelet's exit status. kube-apiserver keeps only the exit code, or else the message.
pub fn translated_status(received: &[u8]) -> Vec<u8> {
    let status = serde_json::from_slice::<Value>(received).unwrap_or_default();
    match (status.text_at(&["status"]), exit_code(&status)) {
        ("Success", _) => br#"{"metadata":{},"status":"Success"}"#.to_vec(),
        ("Failure", Some(code)) => {
            let message =
                format!("command terminated with non-zero exit code: command terminated with exit code {code}");
            let details = format!(r#"{{"causes":[{{"reason":"ExitCode","message":"{code}"}}]}}"#);
            let fields = format!(r#""message":"{message}","reason":"NonZeroExitCode","details":{details}"#);
            format!(r#"{{"metadata":{{}},"status":"Failure",{fields}}}"#).into_bytes()
        }
        ("Failure", None) => internal_error(status.text_at(&["message"])),
        _ => internal_error(String::from_utf8_lossy(received)),
    }
}

fn exit_code(status: &Value) -> Option<i64> {
    let cause = status.list_at(&["details", "causes"]).iter().find(|cause| cause["reason"] == "ExitCode")?;
    cause.text_at(&["message"]).parse().ok()
}

fn internal_error(message: impl std::fmt::Display) -> Vec<u8> {
    encode(&ApiError::internal(message).to_status())
}

fn encode(status: &Value) -> Vec<u8> {
    let fields = FIELDS.iter().filter_map(|name| Some(format!(r#""{name}":{}"#, status.get(*name)?)));
    format!("{{{}}}", fields.collect::<Vec<_>>().join(",")).into_bytes()
}
