//! Remembers the field values by which a record was selected, if they may come from a conversion webhook.
//!
//! An upgraded webhook can return other values for the same record. Clients that have selected it by an earlier value
//! still hold the object, so their watches must report when it is deleted or leaves the selection.

use std::hash::{DefaultHasher, Hash, Hasher};

use parking_lot::Mutex;

/// Limits the memory for a webhook whose results keep changing. The oldest value is forgotten first.
const MAX_VALUES_PER_FIELD: usize = 8;

/// An API version and the name of a selectable field. Unlike the field's index, they survive changes to the CRD.
pub(super) type FieldName<'a> = (&'a str, &'a str);

#[derive(Default)]
pub(super) struct PastValues(Mutex<Vec<Entry>>);

struct Entry {
    field_hash: u64,
    value_hash: u64,
    /// The highest version number with which the record was selected by this value.
    version_number: u64,
}

impl PastValues {
    pub fn remember(&self, field: FieldName<'_>, value: &str, version_number: u64) {
        let new = Entry { field_hash: hash_of(field), value_hash: hash_of(value), version_number };
        let is_same_field = |entry: &Entry| entry.field_hash == new.field_hash;
        let mut entries = self.0.lock();
        if let Some(known) = entries.iter_mut().find(|entry| is_same_field(entry) && entry.value_hash == new.value_hash)
        {
            known.version_number = known.version_number.max(version_number);
            return;
        }

        let is_full = entries.iter().filter(|entry| is_same_field(entry)).count() >= MAX_VALUES_PER_FIELD;
        if is_full && let Some(oldest) = entries.iter().position(is_same_field) {
            entries.remove(oldest);
        }
        entries.reserve_exact(1);
        entries.push(new);
    }

    /// Whether the field had this value or, if `equal` is false, another one, at the version number `since` or later.
    pub fn any_matches(&self, field: FieldName<'_>, value: &str, equal: bool, since: u64) -> bool {
        let field_hash = hash_of(field);
        let value_hash = hash_of(value);
        let entries = self.0.lock();
        let mut recent = entries.iter().filter(|entry| entry.field_hash == field_hash && entry.version_number >= since);
        recent.any(|entry| (entry.value_hash == value_hash) == equal)
    }
}

fn hash_of(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changing_field_displaces_only_its_own_values() {
        let mode = ("v2", "spec.mode");
        let time = ("v2", "spec.time");
        let past = PastValues::default();
        past.remember(mode, "dim", 1);
        for second in 0..100 {
            past.remember(time, &second.to_string(), 1);
        }

        assert_eq!(past.0.lock().len(), 1 + MAX_VALUES_PER_FIELD);
        assert!(past.any_matches(time, "99", true, 1));
        assert!(past.any_matches(mode, "dim", true, 1));
        assert!(past.any_matches(mode, "off", false, 1));
        assert!(!past.any_matches(mode, "dim", false, 1));
        assert!(!past.any_matches(("v3", "spec.mode"), "dim", true, 1));
    }

    #[test]
    fn value_counts_until_the_newest_version_that_selected_by_it() {
        let mode = ("v2", "spec.mode");
        let past = PastValues::default();
        // A slow request may still have an older version.
        for version_number in [1, 5, 3] {
            past.remember(mode, "dim", version_number);
        }

        assert!(past.any_matches(mode, "dim", true, 5));
        assert!(!past.any_matches(mode, "dim", true, 6));
        assert!(!past.any_matches(mode, "off", false, 6));
    }
}
