//! Tests that drive the binaries of the workspace with real clients.
//!
//! They share one binary, because each binary would link the server and compile `support` again.

#![allow(clippy::unwrap_used, reason = "a test that can't go on fails")]

mod api;
mod architecture;
mod auth;
mod clients;
mod cluster;
mod harness;
mod history;
mod install;
mod limits;
mod server;
mod storage;
mod support;
