//! The ways to install Kontiki: the demo, the package, the container image and kubeadm.

mod deploy;
mod kubeadm;
mod start;
