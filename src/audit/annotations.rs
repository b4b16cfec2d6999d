//! The annotations of an audit event. As in kube-apiserver, the first value of a key wins.

use std::borrow::Cow;

/// Annotations in the order in which they were added, so that a retried step can take its own back.
#[derive(Default)]
pub(crate) struct Annotations(Vec<(Cow<'static, str>, String)>);

impl Annotations {
    pub fn add(&mut self, key: Cow<'static, str>, value: impl FnOnce() -> String) {
        if !self.0.iter().any(|(known, _)| *known == key) {
            self.0.push((key, value()));
        }
    }

    pub fn add_all(&mut self, other: Annotations) {
        for (key, value) in other.0 {
            self.add(key, || value);
        }
    }

    pub fn count(&self) -> usize {
        self.0.len()
    }

    pub fn truncate(&mut self, count: usize) {
        self.0.truncate(count);
    }

    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(key, value)| (&**key, value.as_str()))
    }
}
