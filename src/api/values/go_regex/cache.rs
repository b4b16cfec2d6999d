//! Caches the compiled patterns of schemas and CEL literals. A CRD of a few kilobytes can have patterns that compile to
//! gigabytes, so they are kept in this bounded cache rather than with the CRD.

use std::sync::{Arc, LazyLock};

use super::Pattern;
use crate::cache::{Cache, HeapSize, budgets};

/// What the `regex` crate allocates for any pattern besides its automaton, including the scratch space of searches.
const BASE_BYTES: usize = 20 << 10;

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
    if let Some(compiled) = PATTERNS.get(pattern) {
        return compiled;
    }
    let compiled = Pattern::new(pattern).map(Arc::new);
    PATTERNS.put(pattern.into(), compiled.clone());
    compiled
}

#[cfg(test)]
mod tests {
    use super::*;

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
