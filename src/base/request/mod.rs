//! Parses the request: method, path, query and headers.

pub mod info;
pub mod negotiate;
pub mod query;

pub use info::{RequestInfo, Verb};
pub use negotiate::{Accept, Offer, Shape};
pub use query::Query;
