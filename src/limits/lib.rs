//! Divides CPU time, memory, connections and the Raft log among clients, so that one client's flood slows that client.

pub mod compute;
pub mod connections;
pub mod descriptors;
pub mod long_running;
pub mod metrics;
pub mod scheduler;
pub mod window;
