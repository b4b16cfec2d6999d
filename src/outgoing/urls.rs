//! Turns configured URLs and redirects into the request targets that Go's HTTP client would send.
//!
//! URLs are validated by Go's rules, which accept more than [`Uri`] does, such as spaces in the path.

use http::uri::InvalidUri;
use http::{HeaderValue, Uri};
use kontiki_api::go::url::Url;
use kontiki_pki::proxy::{basic, split_url};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, percent_encode};

/// The characters that Go escapes in a path.
const ESCAPED_IN_PATH: &AsciiSet = &{
    let mut set = CONTROLS.add(b' ');
    let mut remaining: &[u8] = b"!\"#%'()*<>?[\\]^`{|}";
    while let [first, rest @ ..] = remaining {
        set = set.add(*first);
        remaining = rest;
    }
    set
};

#[derive(Debug, thiserror::Error)]
pub(crate) enum UrlError {
    /// Holds the message of Go's URL parser.
    #[error("{0}")]
    Malformed(String),
    #[error(transparent)]
    Unsupported(#[from] InvalidUri),
}

/// A URL in the form in which it is sent.
pub(crate) struct RequestTarget {
    /// Always has a path, and never has credentials or a fragment.
    pub uri: Uri,
    /// The `Authorization` header for the URL's user name and password.
    pub authorization: Option<HeaderValue>,
}

impl RequestTarget {
    pub fn parse(text: &str) -> Result<RequestTarget, UrlError> {
        let mut url = Url::parse(text).map_err(UrlError::Malformed)?;
        url.user = None;
        url.fragment.clear();
        // Over HTTP/2, hyper would send `?query` as the path, and Go servers reset such streams.
        if url.path.is_empty() {
            url.path.push('/');
        }

        let (_, credentials, _) = split_url(text);
        let authorization = credentials.map(|(name, password)| basic(&name, &password));
        Ok(RequestTarget { uri: url.to_string().parse()?, authorization })
    }
}

/// Returns the URL that client-go calls for the `server` of a kubeconfig.
pub(crate) fn for_kubeconfig(server: &str) -> String {
    with_path(server, clean_path)
}

/// Returns the URL that kube-apiserver calls for a webhook's `clientConfig`. Unlike in a kubeconfig, `%2F` becomes a slash.
pub(crate) fn for_client_config(url: &str) -> String {
    with_path(url, |path| {
        let decoded: Vec<u8> = percent_decode_str(path).collect();
        clean_path(&percent_encode(&decoded, ESCAPED_IN_PATH).to_string())
    })
}

/// Returns a URL for errors and traces, without its user name and password.
pub(crate) fn without_credentials(text: &str) -> String {
    match Url::parse(text) {
        Ok(mut url) if url.user.is_some() => {
            url.user = None;
            url.to_string()
        }
        _ => text.to_owned(),
    }
}

/// Rewrites the path of a URL and drops what follows the path. A malformed URL is kept, so that each call reports it.
fn with_path(text: &str, rewrite: impl FnOnce(&str) -> String) -> String {
    let Ok(mut url) = Url::parse(text) else { return text.to_owned() };
    url.path = rewrite(&url.path);
    url.query = None;
    url.fragment.clear();
    url.to_string()
}

/// Removes repeated slashes, dot segments and the trailing slash, like Go's `path.Join("/", path)`.
fn clean_path(path: &str) -> String {
    join_segments(path.split('/').filter(|segment| !segment.is_empty()))
}

/// Builds an absolute path, in which `.` and `..` are resolved.
fn join_segments<'a>(segments: impl Iterator<Item = &'a str>) -> String {
    let mut resolved = Vec::new();
    for segment in segments {
        match segment {
            "." => {}
            ".." => resolved.truncate(resolved.len().saturating_sub(1)),
            name => resolved.push(name),
        }
    }
    format!("/{}", resolved.join("/"))
}

/// Resolves a `Location` header against the URL of its request (RFC 3986, section 5.2).
pub(crate) fn resolve_location(base: &Uri, location: &str) -> Option<Url> {
    let mut url = Url::parse(location).ok()?;
    let is_relative = url.scheme.is_empty() && url.host.is_empty();
    if url.scheme.is_empty() {
        url.scheme = base.scheme_str()?.to_owned();
    }
    if is_relative {
        url.host = base.authority()?.to_string();
        if url.path.is_empty() {
            url.path = base.path().to_owned();
            url.query = url.query.take().or_else(|| base.query().map(str::to_owned));
        } else if !url.path.starts_with('/') {
            let (directory, _) = base.path().rsplit_once('/')?;
            url.path = format!("{directory}/{}", url.path);
        }
    }

    if url.path.ends_with("/.") || url.path.ends_with("/..") {
        url.path.push('/');
    }
    url.path = join_segments(url.path.split('/').skip(1));
    Some(url)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_not_shown() {
        assert_eq!(without_credentials("https://user:secret@host/a?timeout=1s"), "https://host/a?timeout=1s");
        assert_eq!(without_credentials("https://host/a@b"), "https://host/a@b");
    }

    #[test]
    fn request_targets_begin_with_a_slash() {
        for (url, expected) in [
            ("https://host:1", "/"),
            ("https://host:1?timeout=1s", "/?timeout=1s"),
            ("https://host:1#part", "/"),
            ("HTTPS://jane:secret@host:1/a b/ü", "/a%20b/%C3%BC"),
        ] {
            let target = RequestTarget::parse(url).unwrap();
            assert_eq!(target.uri.path_and_query().unwrap().as_str(), expected);
            assert_eq!(target.uri.authority().unwrap(), "host:1");
            assert_eq!(target.authorization.is_some(), url.contains('@'));
        }
    }

    #[test]
    fn locations_are_relative_to_the_request() {
        let base = Uri::from_static("https://host/a/b?c");
        for (location, expected) in [
            ("", "https://host/a/b?c"),
            ("?d", "https://host/a/b?d"),
            (".", "https://host/a/"),
            ("../../d/", "https://host/d/"),
            ("//other?d", "https://other/?d"),
            ("/d?next=http://other", "https://host/d?next=http://other"),
        ] {
            assert_eq!(resolve_location(&base, location).unwrap().to_string(), expected);
        }
    }
}
