//! Certificates, keys and tokens, the files that contain them, and HTTPS connections that use them.

pub mod client;
pub mod dates;
pub mod issuers;
pub mod join_token;
pub mod kubeconfig;
pub mod pem;
pub mod pki;
pub mod proxy;
pub mod text;
pub mod tls;
pub mod x509;
