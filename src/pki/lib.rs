//! Certificates, keys and tokens, and the files that contain them. `authority` has a cluster's CAs and what they issue, `inventory` the list
//! of its secrets, `rotation` their replacement, `kubeconfig` and `proxy` a client's credentials and its way to the server, and `tls` and `x509` what a connection trusts.
//!
//! This crate is internal. Its released paths are those of `kontiki::credentials`.

mod authority;
pub mod dates;
pub mod inventory;
pub mod issuers;
pub mod join_token;
pub mod kubeconfig;
mod p521;
pub mod pem;
pub mod proxy;
pub mod rotation;
pub mod text;
pub mod tls;
pub mod x509;

pub use authority::*;
