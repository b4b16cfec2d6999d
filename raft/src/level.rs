//! The cluster's feature level, which all members support ([`kontiki_storage::level`]). The leader raises it once every
//! member announces support (`raise`). Only then are commands proposed that need it. The level never decreases, so older
//! releases can't join afterwards.

use kontiki_storage::Store;
pub(crate) use kontiki_storage::level::FIRST;

/// The feature level in the current state.
pub(crate) fn of(store: &Store) -> u32 {
    store.level()
}
