//! Names of earlier releases. Programs that use them keep working.
#![cfg_attr(clippy, deprecated = "only for programs of earlier releases", allow(deprecated))]

pub use crate::Fingerprint as Witness;
use crate::{Revision, Store};

#[doc(hidden)]
impl Store {
    pub fn witness_at(&self, revision: Revision) -> Option<Witness> {
        self.fingerprint_at(revision)
    }
}
