//! Finds the series of a request by its labels, without locks or allocations.

use std::hash::{BuildHasher, Hash, Hasher};
use std::sync::Arc;

use arc_swap::ArcSwap;
use hashbrown::{DefaultHashBuilder, HashTable};

/// A map from labels to values that is read without locks or copies. Inserts are rare, and their number is bounded.
pub struct ByLabels<T> {
    entries: ArcSwap<HashTable<Arc<Entry<T>>>>,
    hasher: DefaultHashBuilder,
}

pub struct Entry<T> {
    labels: Box<[Box<str>]>,
    value: T,
}

impl<T> Entry<T> {
    /// The first `N` labels.
    pub(super) fn labels<const N: usize>(&self) -> [&str; N] {
        std::array::from_fn(|at| self.labels.get(at).map_or("", |label| &**label))
    }
}

impl<T> std::ops::Deref for Entry<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T> Default for ByLabels<T> {
    fn default() -> ByLabels<T> {
        ByLabels { entries: ArcSwap::from_pointee(HashTable::new()), hasher: DefaultHashBuilder::default() }
    }
}

impl<T> ByLabels<T> {
    pub fn get(&self, labels: &[&str], make: impl FnOnce() -> T) -> Arc<Entry<T>> {
        let hash = self.hash(labels.iter().copied());
        let same = |entry: &Arc<Entry<T>>| entry.labels.iter().map(|label| &**label).eq(labels.iter().copied());
        if let Some(entry) = self.entries.load().find(hash, same) {
            return entry.clone();
        }
        let labels = labels.iter().map(|label| Box::from(*label)).collect();
        let entry = Arc::new(Entry { labels, value: make() });
        self.entries.rcu(|entries| {
            let mut entries = HashTable::clone(entries);
            // A concurrent insert has created another handle of the same metric. Both are equivalent.
            if entries.find(hash, same).is_none() {
                let hash_of = |entry: &Arc<Entry<T>>| self.hash(entry.labels.iter().map(|label| &**label));
                entries.insert_unique(hash, entry.clone(), hash_of);
            }
            entries
        });
        entry
    }

    pub(super) fn entries(&self) -> Vec<Arc<Entry<T>>> {
        self.entries.load().iter().cloned().collect()
    }

    /// Removes entries by their first `N` labels and their value. Returns the number of those that stay.
    #[doc(hidden)]
    pub fn retain<const N: usize>(&self, keep: impl Fn([&str; N], &T) -> bool) -> usize {
        self.entries.rcu(|entries| {
            let mut entries = HashTable::clone(entries);
            entries.retain(|entry| keep(entry.labels(), &entry.value));
            entries
        });
        self.entries.load().len()
    }

    fn hash<'l>(&self, labels: impl Iterator<Item = &'l str>) -> u64 {
        let mut hasher = self.hasher.build_hasher();
        labels.for_each(|label| label.hash(&mut hasher));
        hasher.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_looked_up_by_all_labels() {
        let cache: ByLabels<u32> = ByLabels::default();
        for round in 0..2 {
            for n in 0..100 {
                let text = (n / 10).to_string();
                let entry = cache.get(&[&text, &(n % 10).to_string()], || if round == 0 { n } else { 1000 });
                assert_eq!(**entry, n);
            }
        }
        assert_eq!(cache.entries.load().len(), 100);
    }
}
