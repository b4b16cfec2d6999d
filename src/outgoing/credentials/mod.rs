//! HTTPS connections with the credentials of a kubeconfig, and the released paths of `kontiki_pki`.

pub mod client;

pub use kontiki_pki::{dates, issuers, join_token, kubeconfig, pem, pki, proxy, text, tls, x509};
#[doc(hidden)]
pub use kontiki_pki::{inventory, rotation};
