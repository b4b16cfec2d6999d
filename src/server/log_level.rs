//! `/debug/flags/v`, which changes the log level of a running replica. Methods, responses and errors are those of kube-apiserver.
//!
//! A process has one logger, so the level is global too.

use std::num::IntErrorKind;
use std::sync::OnceLock;

use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method, Response, StatusCode};
use kontiki_api::field::go_quote;
use kontiki_auth::User;
use kontiki_resources::respond::Body;
use parking_lot::Mutex;

use crate::handle::plain;
use crate::paths::with_type;

const INDEX: &str = "/debug/flags";
const LEVEL: &str = "/debug/flags/v";
const INDEX_PAGE: &str =
    "<html>\n<head><title>/debug/flags/</title></head>\n<body>Flags that a PUT request can change: v</body>\n</html>\n";

/// Applies a value of `-v` to the logger.
pub type SetLevel = Box<dyn Fn(u32) + Send + Sync>;

/// Empty with `--profiling=false`.
static SET_LEVEL: OnceLock<SetLevel> = OnceLock::new();
static REQUESTED_LEVEL: Mutex<Option<u32>> = Mutex::new(None);

/// Enables the endpoint.
pub fn enable(set_level: SetLevel) {
    SET_LEVEL.get_or_init(|| set_level);
}

/// The level that has replaced the value of `-v`, if any.
pub fn requested() -> Option<u32> {
    *REQUESTED_LEVEL.lock()
}

/// Whether the request changes the level, so that [`answer`] needs its body.
pub(crate) fn needs_body(method: &Method, path: &str) -> bool {
    method == Method::PUT && path == LEVEL && SET_LEVEL.get().is_some()
}

/// Answers an authorized request. Returns `None` for other paths, and if the endpoint is disabled.
pub(crate) fn answer(method: &Method, path: &str, body: &[u8], user: &User) -> Option<Response<Body>> {
    let set_level = SET_LEVEL.get()?;
    if path != LEVEL {
        let rest = path.strip_prefix(INDEX)?;
        let is_index = rest.is_empty() || rest.starts_with('/');
        return is_index.then(|| with_type("text/html; charset=utf-8", INDEX_PAGE.into()));
    }
    if method != Method::PUT {
        return Some(line(StatusCode::NOT_ACCEPTABLE, "unsupported http method"));
    }

    let text = String::from_utf8_lossy(body);
    let level = match parse(&text) {
        Ok(level) => level,
        Err(error) => return Some(line(StatusCode::BAD_REQUEST, &error.message(&text))),
    };

    // The lock keeps the reported level equal to the logger's during concurrent requests.
    let mut requested = REQUESTED_LEVEL.lock();
    set_level(level);
    *requested = Some(level);
    tracing::info!(v = level, user = user.name, "changed the log level");
    Some(line(StatusCode::OK, &format!("successfully set klog.logging.verbosity to {text}")))
}

enum InvalidLevel {
    Syntax,
    ExceedsU32,
    ExceedsI32,
}

impl InvalidLevel {
    fn message(&self, text: &str) -> String {
        let quoted = go_quote(text);
        match self {
            InvalidLevel::Syntax => format!("strconv.ParseUint: parsing {quoted}: invalid syntax"),
            InvalidLevel::ExceedsU32 => format!("strconv.ParseUint: parsing {quoted}: value out of range"),
            InvalidLevel::ExceedsI32 => {
                format!(
                    "failed set klog.logging.verbosity {text}: strconv.ParseInt: parsing {quoted}: value out of range"
                )
            }
        }
    }
}

/// Parses a level. Like kube-apiserver, it accepts neither a sign nor a trailing newline.
fn parse(text: &str) -> Result<u32, InvalidLevel> {
    if text.starts_with('+') {
        return Err(InvalidLevel::Syntax);
    }
    match text.parse::<u32>() {
        Ok(level) if i32::try_from(level).is_ok() => Ok(level),
        Ok(_) => Err(InvalidLevel::ExceedsI32),
        Err(error) if *error.kind() == IntErrorKind::PosOverflow => Err(InvalidLevel::ExceedsU32),
        Err(_) => Err(InvalidLevel::Syntax),
    }
}

fn line(code: StatusCode, text: &str) -> Response<Body> {
    let mut response = plain(code, format!("{text}\n"));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    response
}
