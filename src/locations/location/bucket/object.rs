//! Assembles each key's history from a version listing, in S3's form: newest first, with a delete marker for each deletion.
//!
//! Google Cloud Storage lists *generations* oldest first, and has no delete markers. Its deletions become *implied markers*.
//!
//! Invariants:
//! 1. Every listed version and marker has an ID, unless it is a key's only version. So no request that is meant for an earlier
//!    version reaches the current one. Implied markers have no ID, and cause no request.
//! 2. A deleted object has no current version, and an overwrite is not a deletion.
//! 3. An implied marker has the time of the deletion, so pruning never takes a recently deleted file for an old one.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::document::{Document, Item, ListingKind};
use super::failure::Failure;

/// A generation counts as overwritten, not deleted, if its successor appeared within this time.
const MAX_OVERWRITE_GAP_MICROS: u64 = 1_000_000;

/// The history of one key, newest first.
#[derive(Default)]
pub(super) struct Object {
    pub key: String,
    pub versions: Vec<Item>,
    /// Listed or implied delete markers.
    pub markers: Vec<Item>,
}

impl Object {
    /// Groups the entries of a version listing by key. A key's versions may span pages.
    pub fn all_in(pages: Vec<Document>) -> Result<Vec<Object>, Failure> {
        let mut objects = BTreeMap::<String, Object>::new();
        for page in pages {
            for version in page.version {
                objects.entry(version.key.clone()).or_default().versions.push(version);
            }
            for marker in page.delete_marker {
                objects.entry(marker.key.clone()).or_default().markers.push(marker);
            }
        }
        objects.into_iter().map(|(key, object)| Object { key, ..object }.normalized()).collect()
    }

    fn normalized(mut self) -> Result<Object, Failure> {
        let is_from_google =
            self.versions.iter().any(|version| version.is_generation() || version.noncurrent_since().is_some());
        let needs_ids = is_from_google || self.versions.len() > 1 || !self.markers.is_empty();
        if needs_ids && self.versions.iter().chain(&self.markers).any(|item| item.id().is_empty()) {
            return Err(Failure::invalid_listing(format!("a version of {} has no ID", self.key)));
        }

        let is_current_misplaced = self.versions.iter().position(|version| version.is_latest()) > Some(0);
        if is_from_google || is_current_misplaced {
            // Generation numbers needn't increase, so times decide. Reversing first puts ties in the right order.
            self.versions.reverse();
            self.versions.sort_by_cached_key(|version| {
                Reverse((version.is_latest(), version.noncurrent_since(), version.time()))
            });
            self.markers.sort_by_cached_key(|marker| Reverse(marker.time()));
        }
        if is_from_google && self.markers.is_empty() {
            self.imply_markers();
        }
        Ok(self)
    }

    fn imply_markers(&mut self) {
        if let Some(newest) = self.versions.first().filter(|newest| !newest.is_latest()) {
            self.markers.push(newest.implied_marker(true));
        }
        for (successor, version) in self.versions.iter().zip(self.versions.iter().skip(1)) {
            let gap = version.noncurrent_since().map_or(0, |since| successor.time().saturating_sub(since));
            if gap > MAX_OVERWRITE_GAP_MICROS {
                self.markers.push(version.implied_marker(false));
            }
        }
    }

    /// The current version. `None` if the object is deleted.
    pub fn latest(&self) -> Option<&Item> {
        self.versions.first().filter(|_| !self.markers.iter().any(|marker| marker.is_latest()))
    }

    /// The first version since the last deletion.
    pub fn first(&self) -> Option<&Item> {
        let latest = self.latest()?;
        let deleted = self.markers.iter().map(Item::time).max();
        self.versions.iter().rfind(|version| Some(version.time()) > deleted).or(Some(latest))
    }
}

fn parse_listing(text: &str) -> Result<Vec<Object>, Failure> {
    let page = Document::parse(text)?;
    page.check_listing(ListingKind::Versions)?;
    Object::all_in(vec![page])
}

/// For fuzzers: reads the input as a version listing, and checks that every noncurrent version can be addressed.
pub fn fuzz_listing(input: &[u8]) {
    for object in parse_listing(&String::from_utf8_lossy(input)).unwrap_or_default() {
        let mut noncurrent = object.versions.iter().skip(usize::from(object.first().is_some()));
        assert!(noncurrent.all(|version| !version.id().is_empty()));
    }
}

#[cfg(test)]
mod tests {
    use super::super::versions::history;
    use super::*;

    /// Lists one key after a write (`true`) or a deletion (`false`) in each minute, as S3 and as Google Cloud Storage would.
    fn listings(writes: &[bool]) -> [String; 2] {
        let time = |minute: usize| format!("2020-01-01T00:{minute:02}:00.000Z");
        let mut amazon = String::new();
        let mut google = String::new();
        for (minute, &is_write) in writes.iter().enumerate() {
            let id = minute * 7 % 11;
            let is_latest = minute + 1 == writes.len();
            let fields =
                format!("<Key>a</Key><IsLatest>{is_latest}</IsLatest><LastModified>{}</LastModified>", time(minute));
            let element = if is_write { "Version" } else { "DeleteMarker" };
            amazon.insert_str(0, &format!("<{element}>{fields}<VersionId>{id}</VersionId></{element}>"));
            if is_write {
                let end = if is_latest { String::new() } else { time(minute + 1) };
                google += &format!(
                    "<Version>{fields}<Generation>{id}</Generation><DeletedTime>{end}</DeletedTime></Version>"
                );
            }
        }
        [
            format!("<ListVersionsResult>{amazon}</ListVersionsResult>"),
            format!("<ListBucketResult>{google}</ListBucketResult>"),
        ]
    }

    #[test]
    fn generations_mean_the_same_as_versions_in_every_short_history() {
        for bits in 2..512_u32 {
            let writes = Vec::from_iter((0..bits.ilog2()).map(|index| bits & (1 << index) != 0));
            let deletes_missing_object = !writes[0] || writes.windows(2).any(|pair| pair == [false, false]);
            if deletes_missing_object {
                continue;
            }

            let [amazon, google] = listings(&writes).map(|text| parse_listing(&text).unwrap().remove(0));
            assert_eq!(google.first().map(Item::id), amazon.first().map(Item::id), "{writes:?}");
            let mut expected = history(&amazon);
            expected.iter_mut().filter(|version| version.is_delete_marker).for_each(|marker| marker.id.clear());
            assert_eq!(history(&google), expected, "{writes:?}");
        }
    }

    #[test]
    fn listing_that_breaks_off_is_an_error() {
        for text in listings(&[true, false, true]) {
            for length in 0..text.len() {
                assert!(parse_listing(&text[..length]).is_err_and(|failure| failure.is_unintelligible()), "{length}");
            }
        }
    }
}
