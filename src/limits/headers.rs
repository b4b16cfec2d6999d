//! The memory for unusually large request headers.
//!
//! Access proxies send a header for each group of a user, so kube-apiserver accepts 1 MiB. Headers arrive before
//! authentication, so they have a budget of their own: a client that exhausts it affects only other clients with large headers.

use crate::usage::{Allowance, Claim};
use crate::{MemoryLimit, Owner};

/// kube-apiserver's limit.
const MAX_BYTES: usize = 1 << 20;
/// One request's headers may take 1/N of the budget.
const REQUEST_DIVISOR: usize = 32;

/// The budget for the large headers of all connections.
pub struct HeaderBudget {
    /// The size limit for the headers of one request.
    pub max_bytes: usize,
    arriving: Allowance,
    /// Separate, because watches hold this memory for long, and a lack of the other ends HTTP/2 connections.
    in_use: Allowance,
}

impl HeaderBudget {
    pub fn new(memory: MemoryLimit) -> HeaderBudget {
        let total = memory.clients();
        HeaderBudget {
            max_bytes: MAX_BYTES.min(total / REQUEST_DIVISOR),
            arriving: Allowance::shared(total),
            in_use: Allowance::shared(total),
        }
    }

    /// Reserves memory for incomplete headers. Returns `None` if the current task's owner has used up its share.
    pub fn claim_arriving(&self, bytes: usize) -> Option<Claim> {
        self.arriving.try_claim(Owner::current(), bytes)
    }

    /// Like [`Self::claim_arriving`], for the headers of a running request.
    pub fn claim_in_use(&self, bytes: usize) -> Option<Claim> {
        self.in_use.try_claim(Owner::current(), bytes)
    }
}
