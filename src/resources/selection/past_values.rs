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
pub(super) struct PastValues(Mutex<Vec<Hashes>>);

#[derive(PartialEq)]
struct Hashes {
    field: u64,
    value: u64,
}

impl PastValues {
    pub fn remember(&self, field: FieldName<'_>, value: &str) {
        let new = Hashes { field: hash_of(field), value: hash_of(value) };
        let mut entries = self.0.lock();
        if entries.contains(&new) {
            return;
        }

        let is_full = entries.iter().filter(|entry| entry.field == new.field).count() >= MAX_VALUES_PER_FIELD;
        if is_full && let Some(oldest) = entries.iter().position(|entry| entry.field == new.field) {
            entries.remove(oldest);
        }
        entries.reserve_exact(1);
        entries.push(new);
    }

    /// Whether the field once had this value or, if `equal` is false, another one.
    pub fn any_matches(&self, field: FieldName<'_>, value: &str, equal: bool) -> bool {
        let wanted = Hashes { field: hash_of(field), value: hash_of(value) };
        self.0.lock().iter().any(|entry| entry.field == wanted.field && (entry.value == wanted.value) == equal)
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
        past.remember(mode, "dim");
        for second in 0..100 {
            past.remember(time, &second.to_string());
        }

        assert_eq!(past.0.lock().len(), 1 + MAX_VALUES_PER_FIELD);
        assert!(past.any_matches(time, "99", true));
        assert!(past.any_matches(mode, "dim", true));
        assert!(past.any_matches(mode, "off", false));
        assert!(!past.any_matches(mode, "dim", false));
        assert!(!past.any_matches(("v3", "spec.mode"), "dim", true));
    }
}
