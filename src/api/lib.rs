//! The objects of the Kubernetes API: schemas, encodings, defaulting, validation, patches and managed fields.
//!
//! Discovery, OpenAPI, tables and the layout of etcd are here. The rest is re-exported from the crates in the folders below.
//!
//! This crate doesn't depend on a store, on requests or on a clock, except for the timestamps inside objects.
#![forbid(unsafe_code)]

pub mod discovery;
pub mod etcd;
pub mod openapi;
pub mod table;
#[cfg(test)]
mod tests;

pub use kontiki_cel as cel;
pub use kontiki_custom as custom;
pub use kontiki_kinds as kinds;
pub use kontiki_managed as managed;
pub use kontiki_patch as patch;
#[doc(hidden)]
pub use kontiki_values::release;
pub use kontiki_values::{cache, codec, error, features, field, go, object, quantity, schema, selector, time, version};
