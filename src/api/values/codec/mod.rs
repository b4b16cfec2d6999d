//! Encodes and decodes objects as JSON, YAML and protobuf, driven by the schema table.

pub mod base64;
pub mod bounds;
pub mod canonical;
pub mod decode;
#[doc(hidden)]
pub mod excerpt;
pub mod go;
pub mod json;
pub mod partial;
pub mod protobuf;
pub mod request;
pub mod verbatim;
pub mod write;
pub mod yaml;

#[cfg(test)]
pub mod tests;

pub use canonical::canonicalize;
pub use decode::{Decoded, decode};
pub use json::{decode_untyped, decode_untyped_strict};
pub use request::decode_again;
pub use request::{ExpectedKind, Media, Meta, Validation, decode_body, decode_body_in};
pub use verbatim::Texts;
pub use write::{Indent, encode_for_store, escape_html, to_go_json, to_pretty};
pub use yaml::{from_yaml, to_yaml, to_yaml_item};

// The name in earlier releases.
#[doc(hidden)]
pub use request::Target;
