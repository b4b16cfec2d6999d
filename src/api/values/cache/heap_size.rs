//! Estimates the memory that keys and values keep allocated.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value;

/// The two reference counts in front of the value of an [`Arc`].
const ARC_HEADER_BYTES: usize = 2 * size_of::<usize>();
/// The number of entries for which each node of a [`BTreeMap`] has room.
const NODE_CAPACITY: usize = 11;
const NODE_HEADER_BYTES: usize = 16;

/// A type that can be a key or a value in a cache.
pub trait HeapSize {
    /// The memory that this value keeps allocated, without its own `size_of`. Shared memory counts in full, because the
    /// cache may become its last owner.
    fn heap_bytes(&self) -> usize;
}

/// The memory that an allocation of this size takes. jemalloc has four size classes for each doubling.
pub fn allocation_bytes(requested: usize) -> usize {
    let step = (requested.next_power_of_two() / 8).max(16);
    requested.next_multiple_of(step)
}

macro_rules! without_heap {
    ($($type:ty),*) => {
        $(impl HeapSize for $type {
            fn heap_bytes(&self) -> usize {
                0
            }
        })*
    };
}

without_heap!(u8, u32, u64, usize, str, [u8; 32]);

impl HeapSize for String {
    fn heap_bytes(&self) -> usize {
        allocation_bytes(self.capacity())
    }
}

impl<T: HeapSize> HeapSize for [T] {
    fn heap_bytes(&self) -> usize {
        self.iter().map(T::heap_bytes).sum()
    }
}

impl<T: HeapSize> HeapSize for Vec<T> {
    fn heap_bytes(&self) -> usize {
        allocation_bytes(self.capacity() * size_of::<T>()) + self.as_slice().heap_bytes()
    }
}

impl<T: HeapSize + ?Sized> HeapSize for Box<T> {
    fn heap_bytes(&self) -> usize {
        allocation_bytes(size_of_val::<T>(self)) + T::heap_bytes(self)
    }
}

impl<T: HeapSize + ?Sized> HeapSize for Arc<T> {
    fn heap_bytes(&self) -> usize {
        allocation_bytes(ARC_HEADER_BYTES + size_of_val::<T>(self)) + T::heap_bytes(self)
    }
}

impl<T: HeapSize> HeapSize for Option<T> {
    fn heap_bytes(&self) -> usize {
        self.as_ref().map_or(0, T::heap_bytes)
    }
}

impl<T: HeapSize, E: HeapSize> HeapSize for Result<T, E> {
    fn heap_bytes(&self) -> usize {
        self.as_ref().map_or_else(E::heap_bytes, T::heap_bytes)
    }
}

impl<A: HeapSize, B: HeapSize> HeapSize for (A, B) {
    fn heap_bytes(&self) -> usize {
        self.0.heap_bytes() + self.1.heap_bytes()
    }
}

impl<K: HeapSize, V: HeapSize> HeapSize for BTreeMap<K, V> {
    fn heap_bytes(&self) -> usize {
        tree_bytes(self.iter())
    }
}

impl HeapSize for Value {
    fn heap_bytes(&self) -> usize {
        match self {
            Value::Null | Value::Bool(_) | Value::Number(_) => 0,
            Value::String(text) => text.heap_bytes(),
            Value::Array(items) => items.heap_bytes(),
            Value::Object(fields) => tree_bytes(fields.iter()),
        }
    }
}

/// The memory of a [`BTreeMap`] with these entries. Once the first node has been split, nodes may be half empty.
fn tree_bytes<'m, K: HeapSize + 'm, V: HeapSize + 'm>(entries: impl ExactSizeIterator<Item = (&'m K, &'m V)>) -> usize {
    let entries_per_node = if entries.len() <= NODE_CAPACITY { NODE_CAPACITY } else { NODE_CAPACITY / 2 };
    let nodes = entries.len().div_ceil(entries_per_node);
    let node_bytes = allocation_bytes(NODE_HEADER_BYTES + NODE_CAPACITY * size_of::<(K, V)>());
    nodes * node_bytes + entries.map(|(key, value)| key.heap_bytes() + value.heap_bytes()).sum::<usize>()
}
