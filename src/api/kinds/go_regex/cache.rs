//! The compiled patterns of schemas and of literals in CEL. A definition of a few kilobytes can have patterns that compile
//! to gigabytes, so they are not kept with it.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use parking_lot::RwLock;

use super::Pattern;

/// The maximum number of cached regular expressions. When the cache is full, it is cleared.
const MAX_PATTERNS: usize = 1000;
/// An expression counts once more for each multiple of this size.
const PATTERN_BYTES: usize = 128 << 10;

static PATTERNS: LazyLock<RwLock<Patterns>> = LazyLock::new(RwLock::default);

#[derive(Default)]
struct Patterns {
    /// Errors are cached, too, because each item of a list can have the same pattern.
    compiled: HashMap<Box<str>, Result<Arc<Pattern>, String>>,
    /// The number of expressions, in which a large one counts as several.
    size: usize,
}

/// Compiles a pattern, unless that was done recently.
pub fn cached(pattern: &str) -> Result<Arc<Pattern>, String> {
    if let Some(compiled) = PATTERNS.read().compiled.get(pattern) {
        return compiled.clone();
    }
    let compiled = Pattern::new(pattern).map(Arc::new);
    let size = 1 + compiled.as_deref().map_or(0, Pattern::bytes) / PATTERN_BYTES;
    let mut patterns = PATTERNS.write();
    if patterns.size + size > MAX_PATTERNS {
        *patterns = Patterns::default();
    }
    // Another request may have compiled it meanwhile.
    if patterns.compiled.insert(pattern.into(), compiled.clone()).is_none() {
        patterns.size += size;
    }
    compiled
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_cache_frees_its_patterns() {
        let first = Arc::downgrade(&cached("first of many").expect("a pattern"));
        assert!(first.upgrade().is_some());
        for number in 0..MAX_PATTERNS {
            assert!(cached(&format!("^{number}$")).expect("a pattern").is_match(&number.to_string()));
        }
        assert!(first.upgrade().is_none());
    }
}
