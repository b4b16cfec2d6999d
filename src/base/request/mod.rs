//! Parses the request: method, path, query and headers.

pub mod info;
pub mod negotiate;
pub mod query;
pub mod seed;

pub use info::{RequestInfo, Verb};
pub use negotiate::{Accept, Offer, Shape};
pub use query::Query;

/// The message of kube-apiserver for a request that has reached its deadline.
pub const TIMED_OUT: &str = "request did not complete within the allotted timeout";
