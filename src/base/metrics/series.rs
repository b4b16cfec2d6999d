//! Bounds the series whose labels name objects, and removes them when their objects are gone.

use std::collections::{HashMap, HashSet};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use parking_lot::Mutex;
use prometheus::core::{Collector, MetricVec, MetricVecBuilder};

use super::ByLabels;

/// The group, version and name under which custom resources are counted if there are too many.
const OTHER: [&str; 3] = ["", "", "other"];

static VECTORS: Mutex<Vec<Box<dyn Vector>>> = Mutex::new(Vec::new());
pub static CUSTOM_RESOURCES: LazyLock<CustomResources> = LazyLock::new(|| CustomResources::new(usize::MAX));

trait Vector: Collector {
    fn remove_series(&self, labels: &HashMap<&str, &str>);
}

impl<B: MetricVecBuilder> Vector for MetricVec<B> {
    fn remove_series(&self, labels: &HashMap<&str, &str>) {
        // It only fails if the series is gone already.
        let _ = self.remove(labels);
    }
}

/// Lets [`retain`] reach the series of a metric.
pub(super) fn track<B: MetricVecBuilder + 'static>(vector: MetricVec<B>) -> MetricVec<B> {
    VECTORS.lock().push(Box::new(vector.clone()));
    vector
}

/// Removes series from the metrics whose names have this prefix, and that have all these labels. `keep` gets their values.
pub fn retain<const N: usize>(prefix: &str, labels: [&str; N], keep: impl Fn([&str; N]) -> bool) {
    for vector in VECTORS.lock().iter() {
        let is_meant = vector.desc().iter().all(|desc| {
            desc.fq_name.starts_with(prefix)
                && labels.iter().all(|label| desc.variable_labels.iter().any(|it| it == label))
        });
        let families = if is_meant { vector.collect() } else { continue };
        for series in families.iter().flat_map(|family| family.get_metric()) {
            let all: HashMap<&str, &str> = series.get_label().iter().map(|pair| (pair.name(), pair.value())).collect();
            if !keep(labels.map(|label| all.get(label).copied().unwrap_or_default())) {
                vector.remove_series(&all);
            }
        }
    }
}

/// The custom resources that have series. Each version counts by itself.
pub struct CustomResources {
    /// Whether a resource has labels of its own.
    is_named: ByLabels<bool>,
    count: AtomicUsize,
    limit: AtomicUsize,
}

impl CustomResources {
    fn new(limit: usize) -> CustomResources {
        CustomResources { is_named: ByLabels::default(), count: 0.into(), limit: limit.into() }
    }

    pub fn set_limit(&self, resources: usize) {
        self.limit.store(resources, Relaxed);
    }

    /// The labels for the group, version and name of a custom resource.
    pub fn labels<'a>(&self, resource: [&'a str; 3]) -> [&'a str; 3] {
        let is_named = self.is_named.get(&resource, || self.count.fetch_add(1, Relaxed) < self.limit.load(Relaxed));
        if **is_named { resource } else { OTHER }
    }

    /// Removes the series of the resources that are not served, and returns whether there were any. Others get their places.
    pub fn retain(&self, served: &HashSet<[&str; 3]>) -> bool {
        let known = self.is_named.entries();
        let gone: HashSet<[&str; 3]> =
            known.iter().map(|entry| entry.labels()).filter(|labels| !served.contains(labels)).collect();
        if gone.is_empty() {
            return false;
        }
        let kept = self.is_named.retain(|labels, is_named| *is_named && !gone.contains(&labels));
        self.count.store(kept, Relaxed);
        retain("", ["group", "version", "resource"], |labels| !gone.contains(&labels));
        // Series without a version stay as long as one version does.
        let mut gone: HashSet<[&str; 2]> = gone.iter().map(|[group, _, name]| [*group, *name]).collect();
        for [group, _, name] in served {
            gone.remove(&[*group, *name]);
        }
        retain("", ["group", "resource"], |labels| !gone.contains(&labels));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::super::{counters, render};
    use super::*;

    #[test]
    fn resources_beyond_the_limit_share_series_until_others_are_gone() {
        let versioned = counters("test_versioned", "-", &["group", "version", "resource"]);
        let plain = counters("test_plain", "-", &["group", "resource"]);
        let resources = CustomResources::new(2);
        let count = |resource| {
            let [group, version, name] = resources.labels(resource);
            versioned.with_label_values(&[group, version, name]).inc();
            plain.with_label_values(&[group, name]).inc();
            name
        };
        let series = |part: &str| render().matches(part).count();
        let [old, new, late] = [["g", "v1", "axes"], ["g", "v2", "axes"], ["g", "v1", "bolts"]];
        assert_eq!([old, new, late].map(count), ["axes", "axes", "other"]);
        assert!(!resources.retain(&[old, new, late].into()));
        assert_eq!((series("\"axes\""), count(late)), (3, "other"));

        assert!(resources.retain(&[new, late].into()));
        assert_eq!((series("\"axes\""), count(late)), (2, "bolts"));
        assert!(resources.retain(&[late].into()));
        assert_eq!([series("\"axes\""), series("\"bolts\""), series("resource=\"other\"")], [0, 2, 2]);
    }
}
