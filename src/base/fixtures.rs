//! Stores for the unit tests of all crates.

use bytes::Bytes;
use kontiki_storage::{Command, Key, LogPosition, Options, Proposal, Store, Transaction, Write};
use tempfile::TempDir;

/// Returns an empty store and its directory, which is deleted on drop.
pub fn open() -> (TempDir, Store) {
    let dir = tempfile::tempdir().expect("a directory");
    let store = Store::open(dir.path(), Options::default()).expect("an empty store");
    (dir, store)
}

/// Writes records in one transaction.
pub fn put<K: Into<Key>, V: Into<Bytes>>(store: &Store, records: impl IntoIterator<Item = (K, V)>) {
    let writes = records.into_iter().map(|(key, value)| Write::Put {
        key: key.into(),
        value: value.into(),
        revision_at: None,
        expires_at: None,
    });
    let command = Command::Transact(Transaction { conditions: Vec::new(), writes: writes.collect() });
    let index = store.applied().map_or(0, |position| position.index) + 1;
    let position = LogPosition { index, ..LogPosition::default() };
    store.apply(position, [&Proposal { client: 0, sequence: 0, acknowledged: 0, command }]).expect("applied");
}
