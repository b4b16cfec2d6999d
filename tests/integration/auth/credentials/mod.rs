//! Token files, kubeconfigs, certificates, keys and proxies, with the meaning that they have for kube-apiserver and kubectl.

mod files;
mod go;
mod kubeconfigs;
mod mocks;
mod s3;
mod webhooks;
