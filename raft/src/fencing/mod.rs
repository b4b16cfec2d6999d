//! The evidence that keeps a replica with an old, copied or diverged data directory from serving. Replicas compare
//! their committed `history`, for which they remember `terms` and `former` members. They note `missing` entries, and
//! decide between two clusters by their `uptime`. The results are an `exclusion` or a recorded `divergence`.

pub(crate) mod divergence;
pub(crate) mod exclusion;
pub(crate) mod former;
pub(crate) mod history;
pub(crate) mod missing;
pub(crate) mod terms;
pub(crate) mod uptime;
