//! The minor releases of Kubernetes that Kontiki serves.

use std::fmt;
use std::str::FromStr;

/// A minor release of Kubernetes that this binary can serve, such as 1.36.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Release(u8);

/// The upstream patch version that Kontiki imitates and reports, for each entry of [`Release::ALL`].
const PATCH_VERSIONS: [u8; 4] = [3, 6, 2, 0];

impl Release {
    pub const V1_34: Release = Release(34);
    pub const V1_35: Release = Release(35);
    pub const V1_36: Release = Release(36);
    pub const V1_37: Release = Release(37);

    pub const ALL: [Release; PATCH_VERSIONS.len()] = [Release::V1_34, Release::V1_35, Release::V1_36, Release::V1_37];
    pub const OLDEST: Release = Release::ALL[0];
    pub const NEWEST: Release = Release::ALL[Release::ALL.len() - 1];
    /// The release of a cluster that has stored none. It never changes, because such clusters exist.
    pub const DEFAULT: Release = Release::V1_36;

    pub fn with_minor(minor: u32) -> Option<Release> {
        Release::ALL.into_iter().find(|release| u32::from(release.0) == minor)
    }

    pub const fn minor(self) -> u8 {
        self.0
    }

    /// The position in [`Release::ALL`].
    pub const fn index(self) -> usize {
        (self.0 - Release::OLDEST.0) as usize
    }

    pub fn next(self) -> Option<Release> {
        Release::with_minor(u32::from(self.0) + 1)
    }

    pub fn previous(self) -> Option<Release> {
        Release::with_minor(u32::from(self.0) - 1)
    }

    /// Whether support is provisional: it hasn't been verified against this release's kube-apiserver or complete source.
    pub fn is_preview(self) -> bool {
        self > Release::V1_36
    }

    /// The version that clients see. The build metadata after `+` identifies Kontiki.
    pub fn git_version(self) -> String {
        format!("v{self}.{}+kontiki-{}", PATCH_VERSIONS[self.index()], crate::version::OWN)
    }
}

/// A range of minor versions in a generated table: `[..35]`, `[35..36]`, `[37..]` or `[..]`. Both ends are inclusive.
#[derive(Debug, Clone, Copy)]
pub struct Span {
    first: u8,
    last: u8,
}

impl Span {
    pub const fn parse(text: &str) -> Span {
        let text = text.as_bytes();
        let mut first = 0;
        let mut last = 0;
        let mut is_after_dots = false;
        let mut at = 0;
        while at < text.len() {
            match text[at] {
                b'.' => is_after_dots = true,
                digit @ b'0'..=b'9' if is_after_dots => last = last * 10 + (digit - b'0'),
                digit @ b'0'..=b'9' => first = first * 10 + (digit - b'0'),
                _ => {}
            }
            at += 1;
        }
        Span { first, last: if last == 0 { u8::MAX } else { last } }
    }

    pub const fn has_begun(self, release: Release) -> bool {
        self.first <= release.0
    }

    pub const fn covers(self, release: Release) -> bool {
        self.has_begun(release) && release.0 <= self.last
    }
}

/// The lines of a generated table that belong to a release: those that begin with its [`Span`], and those without one.
pub fn lines(table: &str, release: Release) -> impl Iterator<Item = &str> {
    table.lines().filter_map(move |line| match line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((span, line)) => Span::parse(span).covers(release).then_some(line),
        None => Some(line),
    })
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "1.{}", self.0)
    }
}

impl fmt::Debug for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The minor version in `1.36`, `v1.36.2` or `v1.36.2-rc.1+build`, whether or not Kontiki serves it.
pub fn minor_of(version: &str) -> Option<u32> {
    let rest = version.strip_prefix('v').unwrap_or(version).strip_prefix("1.")?;
    let minor = rest.split_once('.').map_or(rest, |(minor, _)| minor);
    minor.bytes().all(|byte| byte.is_ascii_digit()).then(|| minor.parse().ok())?
}

impl FromStr for Release {
    type Err = String;

    /// Reads `1.36` or a version such as `v1.36.2`.
    fn from_str(text: &str) -> Result<Release, String> {
        let oldest = Release::OLDEST;
        let newest = Release::NEWEST;
        let minor = minor_of(text).ok_or_else(|| format!("{text:?} is not a Kubernetes version, such as {newest}"))?;
        let kontiki_version = crate::version::OWN;
        Release::with_minor(minor).ok_or_else(|| {
            format!("Kontiki {kontiki_version} serves Kubernetes {oldest} to {newest}, and not 1.{minor}")
        })
    }
}

impl serde::Serialize for Release {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> serde::Deserialize<'de> for Release {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Release, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_belong_to_the_releases_of_their_span() {
        let table = "a []s\n[..35]b\n[35..36] c\n[37..]\n";
        let read = Release::ALL.map(|release| lines(table, release).collect::<Vec<_>>().join("|"));
        assert_eq!(read, ["a []s|b", "a []s|b| c", "a []s| c", "a []s|"]);
    }

    #[test]
    fn releases_are_read_from_versions() {
        for release in Release::ALL {
            assert_eq!(release.to_string().parse(), Ok(release));
            assert_eq!(release.git_version().parse(), Ok(release));
        }
        assert_eq!(Release::DEFAULT.git_version(), crate::version::GIT);
        for text in ["", "1", "1.", "2.36", "1.+36", "1.36x", "1.99999999999", "latest"] {
            assert!(text.parse::<Release>().unwrap_err().contains("is not a Kubernetes version"), "{text}");
        }
        assert!("v1.33.9".parse::<Release>().unwrap_err().ends_with("1.34 to 1.37, and not 1.33"));
        assert_eq!((Release::OLDEST.previous(), Release::NEWEST.next()), (None, None));
    }
}
