//! What one client can cost the server and other clients.

mod attacks;
mod fairness;
mod memory;
mod tunnels;
