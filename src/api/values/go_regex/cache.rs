//! Caches the compiled patterns of schemas and CEL. A CRD of a few kilobytes can have patterns that compile to
//! gigabytes, so they are kept in this bounded cache rather than with the CRD.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use super::syntax::MAX_PATTERN_BYTES;
use super::{MAX_BYTES, Pattern, Plan, too_large};
use crate::cache::{Cache, HeapSize, budgets};

/// What the `regex` crate allocates for any pattern besides its automaton, including the scratch space of searches.
const BASE_BYTES: usize = 20 << 10;
/// The maximum size of a [`WorkingSet`]: the largest pattern next to others, or about 900 ordinary patterns.
const MAX_WORKING_SET_BYTES: usize = MAX_BYTES + (4 << 20);

#[doc(hidden)]
impl HeapSize for Pattern {
    fn heap_bytes(&self) -> usize {
        BASE_BYTES + self.bytes()
    }
}

/// Errors are cached, too, because each item of a list can have the same pattern.
type Compiled = Result<Arc<Pattern>, String>;

static PATTERNS: LazyLock<Cache<Box<str>, Compiled>> = LazyLock::new(|| Cache::within(budgets::REGULAR_EXPRESSIONS));

/// Compiles a pattern, unless that was done recently.
pub fn cached(pattern: &str) -> Result<Arc<Pattern>, String> {
    WorkingSet::default().get(pattern, &mut 0)
}

/// The patterns that were compiled to check one object. Each item of a list can need all of them, so they stay until the
/// check ends, even if a small replica's cache has no room for them.
#[doc(hidden)]
#[derive(Debug, Default)]
pub struct WorkingSet {
    patterns: BTreeMap<Box<str>, Compiled>,
    bytes: usize,
}

impl WorkingSet {
    /// Returns a compiled pattern. If it has to be compiled, the work is counted in `steps`, which must start at zero.
    pub fn get(&mut self, pattern: &str, steps: &mut usize) -> Compiled {
        if pattern.len() > MAX_PATTERN_BYTES {
            return Err(too_large(pattern));
        }
        if let Some(compiled) = self.patterns.get(pattern).cloned().or_else(|| PATTERNS.get(pattern)) {
            return compiled;
        }

        let compiled = Plan::new(pattern, steps).and_then(|plan| {
            *steps += plan.effort.compilation;
            plan.compile().map(Arc::new)
        });
        PATTERNS.put(pattern.into(), compiled.clone());

        let bytes = self.bytes + pattern.len() + compiled.heap_bytes();
        if bytes <= MAX_WORKING_SET_BYTES {
            self.bytes = bytes;
            self.patterns.insert(pattern.into(), compiled.clone());
        }
        compiled
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn working_set_keeps_a_pattern_that_the_cache_has_lost() {
        const PATTERN: &str = "^evicted$";
        let steps_in = |patterns: &mut WorkingSet| {
            let mut steps = 0;
            assert!(patterns.get(PATTERN, &mut steps).is_ok());
            PATTERNS.take(PATTERN);
            steps
        };
        let mut patterns = WorkingSet::default();
        assert!(steps_in(&mut patterns) > 0);
        assert_eq!(steps_in(&mut patterns), 0);

        let mut full = WorkingSet { bytes: MAX_WORKING_SET_BYTES, ..WorkingSet::default() };
        assert!(steps_in(&mut full) > 0 && full.patterns.is_empty());
    }

    #[test]
    fn full_cache_frees_its_patterns() {
        let compile = |number: usize| {
            let pattern = cached(&format!("^{number}$")).expect("a pattern");
            assert!(pattern.is_match(&number.to_string()));
            Arc::downgrade(&pattern)
        };
        let max_patterns = budgets::REGULAR_EXPRESSIONS.bytes(u64::MAX) / BASE_BYTES;
        let patterns: Vec<_> = (0..max_patterns + 100).map(compile).collect();
        let kept = patterns.iter().filter(|pattern| pattern.strong_count() > 0).count();
        assert!((1..=max_patterns).contains(&kept), "{kept}");
    }
}
