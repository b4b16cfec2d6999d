//! Redacts free text: messages and errors, which may quote anything.
//!
//! Everything in quotes, braces or brackets is hidden. Of the rest, a word is kept only if it is in the *vocabulary*, the
//! words of Kontiki's own messages, or if it is a measurement, a time or an address. `generate-vocabulary` writes the vocabulary.
//! An outdated one only hides more. So an unquoted secret stays if it consists of such words, as the password `admin` does.

use std::collections::HashSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::LazyLock;

use ipnet::IpNet;
use jiff::Timestamp;
use kontiki_outgoing::causes;

use super::{HIDDEN, Redactor};

static VOCABULARY: LazyLock<HashSet<&str>> =
    LazyLock::new(|| include_str!("vocabulary.txt").split_ascii_whitespace().collect());

/// The characters that may surround a word.
const PUNCTUATION: [char; 10] = ['(', ')', ',', '.', ':', ';', '?', '`', '\'', '…'];
const UNITS: [&str; 22] = [
    "ns", "µs", "ms", "s", "m", "h", "d", "%", "B", "k", "M", "G", "kB", "MB", "GB", "Ki", "Mi", "Gi", "KiB", "MiB",
    "GiB", "TiB",
];
const MAX_QUANTITY_BYTES: usize = 16;
/// Enough for counts, status codes and error numbers. A longer number without a unit might be a PIN.
const MAX_BARE_DIGITS: usize = 3;

impl Redactor {
    /// Redacts free text. The result is a single line. If that hides the cause of a failed call, the cause's name is appended.
    pub fn text(&self, text: &str) -> String {
        let redacted = self.words(text);
        if redacted.contains(HIDDEN)
            && let Some(cause) = causes::recognize(text)
            && causes::recognize(&redacted) != Some(cause)
        {
            return format!("{redacted} ({cause})");
        }
        redacted
    }

    fn words(&self, text: &str) -> String {
        let text = without_quotations(text);
        let words: Vec<&str> = text.split_whitespace().collect();
        let is_number = |word: &&str| word.trim_matches(PUNCTUATION).bytes().all(|byte| byte.is_ascii_hexdigit());

        let mut kept = Vec::new();
        for run in words.chunk_by(|left, right| is_number(left) && is_number(right)) {
            // Three numbers in a row may be a dump of bytes.
            if run.len() >= 3 {
                kept.push(HIDDEN.to_owned());
            } else {
                kept.extend(run.iter().map(|word| self.punctuated_word(word)));
            }
        }
        kept.dedup_by(|next, previous| next == HIDDEN && previous == HIDDEN);
        kept.join(" ")
    }

    fn punctuated_word(&self, text: &str) -> String {
        let rest = text.trim_start_matches(PUNCTUATION);
        let word = rest.trim_end_matches(PUNCTUATION);
        let before = &text[..text.len() - rest.len()];
        let after = &rest[word.len()..];
        format!("{before}{}{after}", self.word(word))
    }

    fn word(&self, word: &str) -> String {
        if self.is_known(word) || is_measurement(word) || is_address(word) || is_time(word) {
            word.to_owned()
        } else if word.starts_with('/') {
            self.path(word)
        } else {
            origin(word).unwrap_or_else(|| HIDDEN.to_owned())
        }
    }

    /// Keeps the known segments of a file path or a request path. Hides a query, and the path of a proxied request.
    pub(super) fn path(&self, text: &str) -> String {
        let path = text.split(['?', '#']).next().unwrap_or_default();
        let path = path.split_inclusive("/proxy/").next().unwrap_or_default();
        let segments: Vec<&str> =
            path.split('/').map(|segment| if self.is_known(segment) { segment } else { HIDDEN }).collect();

        let redacted = segments.join("/");
        match text[path.len()..].chars().next() {
            None => redacted,
            Some('?') => format!("{redacted}?{HIDDEN}"),
            Some(_) => redacted + HIDDEN,
        }
    }

    fn is_known(&self, word: &str) -> bool {
        matches!(word, "" | "." | ".." | "-")
            || self.known_words.contains(word)
            || VOCABULARY.contains(word.to_ascii_lowercase().trim_start_matches("--"))
    }
}

/// Hides everything from the first opening delimiter to the last closing one, so that no nesting or escaping can end a quotation
/// early. If the delimiters are unbalanced, hides the rest of the text too.
fn without_quotations(text: &str) -> String {
    // These brackets enclose no quotation.
    let is_harmless = |position: usize| {
        let bracketed = text[position..].strip_prefix('[').and_then(|rest| rest.split_once(']'));
        bracketed.is_some_and(|(inner, _)| inner == "hidden" || inner.parse::<IpAddr>().is_ok())
    };
    let follows_word = |position: usize| text[..position].ends_with(char::is_alphanumeric);
    let mut openings = text
        .match_indices(['"', '\'', '{', '['])
        .filter(|(position, delimiter)| *delimiter != "'" || !follows_word(*position))
        .map(|(position, _)| position);
    let Some(start) = openings.find(|position| !is_harmless(*position)) else { return text.to_owned() };

    let (before, rest) = text.split_at(start);
    let count = |delimiter: char| rest.matches(delimiter).count();
    let is_balanced = count('"').is_multiple_of(2) && count('{') == count('}') && count('[') == count(']');
    let single_quotes = single_quotes(rest);
    let end = rest.rfind(['"', '}', ']']).max(single_quotes.last().copied());
    let after = end.filter(|_| is_balanced && single_quotes.len().is_multiple_of(2)).map_or("", |end| &rest[end + 1..]);
    format!("{before}{HIDDEN}{after}")
}

/// The positions of single quotes, except apostrophes inside words.
fn single_quotes(text: &str) -> Vec<usize> {
    let is_inside_word = |position: usize| {
        text[..position].ends_with(char::is_alphanumeric) && text[position + 1..].starts_with(char::is_alphanumeric)
    };
    text.match_indices('\'').map(|(position, _)| position).filter(|position| !is_inside_word(*position)).collect()
}

/// The scheme, host and port of a URL, with a mark if there is more. `None` if the URL is malformed or may have a password.
pub(super) fn origin(url: &str) -> Option<String> {
    let (scheme, rest) = url.split_once("://")?;
    let authority = rest.split(['/', '?', '#']).next()?;
    let (host, port) = authority.split_once(':').unwrap_or((authority, "0"));

    let is_host_name = host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-".contains(&byte));
    let is_valid = (is_host_name && port.parse::<u16>().is_ok()) || is_address(authority);
    if !is_valid || rest.contains('@') || !matches!(scheme, "http" | "https" | "s3" | "socks5") {
        return None;
    }
    let has_more = rest.trim_end_matches('/') != authority;
    Some(if has_more { format!("{scheme}://{authority}/{HIDDEN}") } else { url.to_owned() })
}

/// Whether a word is a number, with or without units, such as `6443`, `1.5MiB` or `1h30m`.
pub(super) fn is_quantity(word: &str) -> bool {
    let mut units = word.split(|c: char| c.is_ascii_digit() || c == '.').filter(|unit| !unit.is_empty());
    word.len() <= MAX_QUANTITY_BYTES
        && word.starts_with(|c: char| c.is_ascii_digit())
        && units.all(|unit| UNITS.contains(&unit))
}

fn is_measurement(word: &str) -> bool {
    let has_unit = UNITS.iter().any(|unit| word.ends_with(unit));
    is_quantity(word) && (has_unit || word.split('.').all(|digits| digits.len() <= MAX_BARE_DIGITS))
}

pub(super) fn is_address(word: &str) -> bool {
    word.parse::<IpAddr>().is_ok() || word.parse::<SocketAddr>().is_ok() || word.parse::<IpNet>().is_ok()
}

fn is_time(word: &str) -> bool {
    word.ends_with('Z') && word.parse::<Timestamp>().is_ok()
}
