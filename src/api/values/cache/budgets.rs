//! Each cache's share of the memory limit. A new cache needs a row here, and one in docs/design/limits.md.

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

/// The memory for all caches of one name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Budget {
    /// The label in the metrics.
    pub name: &'static str,
    divisor: u64,
    min_bytes: u64,
    max_bytes: u64,
    /// What the caches keep when memory is short.
    pub reserve_bytes: u64,
    /// See [`Budget::fitting_any_entry`].
    pub(super) fits_any_entry: bool,
}

impl Budget {
    /// The memory limit divided by `divisor`, but at least `min_bytes` and at most `max_bytes`.
    pub(super) const fn share(name: &'static str, divisor: u64, min_bytes: u64, max_bytes: u64) -> Budget {
        Budget { name, divisor, min_bytes, max_bytes, reserve_bytes: 0, fits_any_entry: false }
    }

    /// For values from other servers, which a replica near its limit would otherwise call for every request.
    pub(super) const fn with_reserve(self, reserve_bytes: u64) -> Budget {
        Budget { reserve_bytes, ..self }
    }

    /// Raises the limit for as long as the cache holds one entry that exceeds it. For values that every request would
    /// otherwise build for itself, which takes more memory than one shared copy. Such an entry is still shed.
    pub(super) const fn fitting_any_entry(self) -> Budget {
        Budget { fits_any_entry: true, ..self }
    }

    /// The size of the budget on a replica with this memory limit.
    pub fn bytes(self, memory_limit_bytes: u64) -> usize {
        (memory_limit_bytes / self.divisor).clamp(self.min_bytes, self.max_bytes) as usize
    }
}

/// Declares the budgets, so that none can be missing from [`ALL`].
macro_rules! budgets {
    ($($(#[$doc:meta])* $name:ident = $budget:expr;)*) => {
        $($(#[$doc])* pub const $name: Budget = $budget;)*

        pub const ALL: &[Budget] = &[$($name),*];
    };
}

budgets! {
    TOKENS = Budget::share("tokens", 64, MIB, 64 * MIB).with_reserve(256 * KIB);
    WEBHOOK_ANSWERS = Budget::share("webhook_answers", 64, MIB, 64 * MIB).with_reserve(512 * KIB);
    IMPERSONATION_MODES = Budget::share("impersonation_modes", 1024, 64 * KIB, 4 * MIB);
    TLS_SESSIONS = Budget::share("tls_sessions", 512, 256 * KIB, MIB);
    WEBHOOK_CLIENTS =
        Budget::share("webhook_clients", 128, 512 * KIB, 8 * MIB).with_reserve(128 * KIB).fitting_any_entry();
    ENDPOINT_POOLS = Budget::share("endpoint_pools", 64, MIB, 64 * MIB).with_reserve(256 * KIB);
    READY_ENDPOINTS = Budget::share("ready_endpoints", 1024, 64 * KIB, 4 * MIB);
    POLICY_PARAMS = Budget::share("policy_params", 64, MIB, 16 * MIB).fitting_any_entry();
    ADMISSION_OBJECTS = Budget::share("admission_objects", 1024, 64 * KIB, 4 * MIB);
    REGULAR_EXPRESSIONS = Budget::share("regular_expressions", 16, 2 * MIB, 128 * MIB);
    CRD_SCHEMAS = Budget::share("crd_schemas", 16, 8 * MIB, 1024 * MIB).fitting_any_entry();
    OPENAPI_V2 = Budget::share("openapi_v2", 32, 2 * MIB, 128 * MIB);
    OPENAPI_V3 = Budget { name: "openapi_v3", ..OPENAPI_V2 };
    ENCODED_OBJECTS = Budget::share("encoded_objects", 32, MIB, 128 * MIB);
    LIST_INDEXES = Budget::share("list_indexes", 64, 0, 50_000_000);
    /// The store's earlier views and opened events have no share, because the event history bounds them.
    STORE_VIEWS = Budget::share("store_views", 1, 0, 0);
}
