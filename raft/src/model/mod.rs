//! The types that all layers share: openraft's type parameters (`types`) and their stored `format`, the `config`, the
//! replica's `identity`, `status` and `health`, changes of the membership (`operation`), the timeouts of a `link` and of a
//! quorum (`timing`), and the rules of a witness's `sleep`.

pub(crate) mod config;
pub(crate) mod format;
pub(crate) mod health;
pub(crate) mod identity;
pub(crate) mod link;
pub(crate) mod operation;
pub(crate) mod sleep;
pub(crate) mod status;
pub(crate) mod timing;
pub(crate) mod types;
