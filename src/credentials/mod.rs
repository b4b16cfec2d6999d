//! Certificates, keys and tokens, the files that contain them, and HTTPS connections that use them.

pub mod client;
pub mod dates;
pub mod issuers;
pub mod join_token;
pub mod kubeconfig;
pub mod pki;
pub mod tls;
