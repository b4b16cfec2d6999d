//! Token files, kubeconfigs, certificates, keys and proxies, with the meaning that they have for kube-apiserver and kubectl.

#![allow(clippy::unwrap_used, reason = "a test that can't go on fails")]

mod files;
mod go;
mod kubeconfigs;
#[path = "../common/logged.rs"]
mod logged;
mod mocks;
mod s3;
mod webhooks;
