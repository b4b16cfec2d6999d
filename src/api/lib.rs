//! The objects of the Kubernetes API: schemas, encodings, defaulting, validation, patches and managed fields.
//!
//! This crate doesn't depend on a store, on requests or on a clock, except for the timestamps inside objects.
#![forbid(unsafe_code)]

pub mod cache;
pub mod cel;
pub mod codec;
pub mod custom;
pub mod discovery;
pub mod error;
pub mod etcd;
pub mod features;
pub mod field;
#[cfg(test)]
mod fixtures;
pub mod go;
#[cfg(test)]
mod growth;
pub mod kinds;
pub mod managed;
pub mod object;
pub mod openapi;
pub mod patch;
pub mod quantity;
#[doc(hidden)]
pub mod release;
pub mod schema;
pub mod selector;
pub mod table;
pub mod time;
pub mod version;
