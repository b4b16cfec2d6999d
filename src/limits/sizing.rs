//! Divides the memory limit of a replica among its objects, caches and buffers.
//!
//! Each budget is a share of the limit, up to a size beyond which more is of no use. The shares add up to more than the
//! whole, because the buffers for clients are never all full at once. docs/design/memory.md has the table. The caches' shares are in
//! `kontiki_api::cache::budgets`.

use kontiki_api::cache::budgets;

use crate::cgroup::memory_limit;

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

/// The lowest limit with which a replica is tested: 96 MB, which the kernel rounds down to pages.
pub const MIN_LIMIT_BYTES: u64 = 91 * MIB;
/// What a replica needs without objects: its code, its types, and the generation of OpenAPI documents.
const BASE_BYTES: u64 = 64 * MIB;
pub(crate) const CONNECTION_BYTES: u64 = 32 * KIB;
pub(crate) const WATCH_BYTES: u64 = 6 * KIB;
/// The memory of one entry in a list index.
#[doc(hidden)]
pub const INDEX_ENTRY_BYTES: usize = 50;
/// Each core gets six threads, with their stacks and the allocator's caches.
const CORE_BYTES: u64 = 64 * MIB;

/// The memory limit of a replica in bytes. Its methods are the budgets, in bytes unless they name something to count.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct MemoryLimit(pub u64);

impl MemoryLimit {
    /// No limit: every budget has its largest size.
    pub const NONE: MemoryLimit = MemoryLimit(i64::MAX as u64);

    pub fn of_process() -> MemoryLimit {
        memory_limit().map_or(MemoryLimit::NONE, MemoryLimit)
    }

    /// All objects, with what is derived from each.
    pub fn objects(self) -> u64 {
        (self.0.saturating_sub(BASE_BYTES) / 2).max(4 * MIB)
    }

    /// Superseded objects, for watches. The store has a bound of its own.
    pub fn history(self) -> u64 {
        self.0 / 16
    }

    /// RocksDB's caches and write buffers, for the state and the log.
    pub fn database(self) -> usize {
        self.share(16, 8 * MIB, 48 * MIB)
    }

    /// The cache of objects in protobuf, in other versions and as table rows.
    pub fn encoded_objects(self) -> usize {
        budgets::ENCODED_OBJECTS.bytes(self.0)
    }

    /// The cache of each version of OpenAPI.
    pub fn openapi(self) -> usize {
        budgets::OPENAPI_V2.bytes(self.0)
    }

    /// The cache of decoded parameters of admission policies.
    pub fn policy_params(self) -> usize {
        budgets::POLICY_PARAMS.bytes(self.0)
    }

    /// The versions of custom resources that have their own series of metrics. Each takes about 50 KiB, and as much in a scrape.
    #[doc(hidden)]
    pub fn resources_with_series(self) -> usize {
        self.share(MIB, 0, 4096)
    }

    /// The number of entries in all label and field indexes for lists.
    pub fn index_entries(self) -> usize {
        budgets::LIST_INDEXES.bytes(self.0) / INDEX_ENTRY_BYTES
    }

    /// Request bodies and unread responses. A client gets half of it, which must hold the largest body.
    pub fn clients(self) -> usize {
        self.share(16, 8 * MIB, 256 * MIB)
    }

    /// The decoded objects of all large requests that run.
    pub fn decoded_objects(self, cores: usize) -> usize {
        self.share(16, MIB, 64 * MIB * cores.div_ceil(2) as u64)
    }

    /// The decoded objects of one write, even if it runs alone.
    pub fn decoded_write(self) -> usize {
        self.share(4, 0, u64::MAX)
    }

    /// The writes of one user that wait for its window in the log.
    pub fn waiting_writes(self) -> usize {
        self.share(32, 2 * MIB, 64 * MIB)
    }

    /// Proposals without an outcome. The largest one must fit.
    pub fn proposals(self) -> usize {
        self.share(32, 16 * MIB, 64 * MIB)
    }

    /// The earlier object versions that one change history query may need.
    pub fn earlier_objects(self) -> usize {
        self.share(8, 8 * MIB, 2047 * MIB)
    }

    /// The queue of each audit backend.
    pub fn audit_events(self) -> usize {
        self.share(16, MIB, 256 * MIB)
    }

    /// The number of client connections, which may take an eighth of the memory.
    pub fn connections(self) -> usize {
        self.share(8 * CONNECTION_BYTES, 256, 65_536)
    }

    /// The number of watches that each tenant is guaranteed, which may take an eighth of the memory.
    pub fn watches_of_a_user(self) -> usize {
        self.share(8 * WATCH_BYTES, 1024, 262_144)
    }

    /// The number of cores for which threads are started.
    pub fn cores(self) -> usize {
        self.share(CORE_BYTES, 2, u64::MAX).min(std::thread::available_parallelism().map_or(1, usize::from))
    }

    /// The limit divided by `divisor`, but at least `min` and at most `max`.
    fn share(self, divisor: u64, min: u64, max: u64) -> usize {
        usize::try_from((self.0 / divisor).clamp(min, max)).unwrap_or(usize::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_caches_together_fit_next_to_the_objects_and_the_database() {
        for limit in (MIN_LIMIT_BYTES..64 << 30).step_by(MIB as usize).map(MemoryLimit) {
            let caches: u64 = budgets::ALL.iter().map(|budget| budget.bytes(limit.0) as u64).sum();
            let max_caches = if limit.0 < 256 * MIB { limit.0 / 2 } else { limit.0 / 3 };
            assert!(caches <= max_caches, "{caches} of {limit:?}");
            assert!(caches + limit.objects() + limit.history() + limit.database() as u64 <= limit.0, "{limit:?}");
        }
    }

    #[test]
    fn cache_reserves_are_small_on_the_smallest_replica() {
        let reserves: u64 = budgets::ALL.iter().map(|budget| budget.reserve_bytes).sum();
        assert!(reserves <= MIN_LIMIT_BYTES / 64, "{reserves}");
    }
}
