//! The remote command protocol of exec and attach.
//!
//! A command has a channel for each standard stream, and an error channel. Since v4 of the protocol, the container runtime
//! writes the *exit status* to the error channel after all output. client-go takes an empty error channel for success.
//! So a client must never see a regular end without a status, and never a success that the runtime has not reported.
//!
//! `translator` ensures that when it translates WebSocket to SPDY, and `guard` when client and kubelet speak the same protocol.

mod guard;
mod status;
#[cfg(test)]
mod tests;
mod translator;

pub use guard::{SpdyGuard, WebSocketGuard};
pub use translator::Translator;

/// The first protocol version that always sends an exit status.
pub const V4: &str = "v4.channel.k8s.io";
/// The first protocol version that can close individual channels of a WebSocket.
pub const V5: &str = "v5.channel.k8s.io";

/// The first byte of a WebSocket message is the channel.
const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const ERROR: u8 = 3;
const RESIZE: u8 = 4;
/// Closes the channel in the second byte.
const CLOSE: u8 = 255;
