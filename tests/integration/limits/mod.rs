//! What one client can cost the server and other clients.

mod aging;
mod attacks;
mod caches;
mod contents;
mod fairness;
mod footprint;
mod full_store;
mod large_responses;
mod memory;
mod promise;
mod series;
mod sharing;
mod slow_links;
mod stalled_watches;
mod tunnels;
