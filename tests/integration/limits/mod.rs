//! What one client can cost the server and other clients.

mod attacks;
mod contents;
mod fairness;
mod footprint;
mod full_store;
mod large_responses;
mod memory;
mod promise;
mod sharing;
mod slow_links;
mod tunnels;
