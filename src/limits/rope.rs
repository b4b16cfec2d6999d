//! A byte string in several parts, so that a large shared object can be framed and sent without a copy.

use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::{Buf, Bytes};

/// A [`Buf`] that releases each part as soon as it is consumed. A single part needs no allocation.
#[derive(Default)]
pub struct Rope {
    /// Empty only if the whole rope is.
    first: Bytes,
    rest: VecDeque<Bytes>,
}

impl Rope {
    pub fn push(&mut self, part: Bytes) {
        if self.first.is_empty() {
            self.first = part;
        } else if !part.is_empty() {
            self.rest.push_back(part);
        }
    }

    fn parts(&self) -> impl Iterator<Item = &Bytes> {
        std::iter::once(&self.first).filter(|first| !first.is_empty()).chain(&self.rest)
    }
}

impl From<Bytes> for Rope {
    fn from(first: Bytes) -> Rope {
        Rope { first, rest: VecDeque::new() }
    }
}

impl Buf for Rope {
    fn remaining(&self) -> usize {
        self.parts().map(Bytes::len).sum()
    }

    fn chunk(&self) -> &[u8] {
        &self.first
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let mut filled = 0;
        for (slice, part) in slices.iter_mut().zip(self.parts()) {
            *slice = IoSlice::new(part);
            filled += 1;
        }
        filled
    }

    fn advance(&mut self, mut count: usize) {
        while !self.first.is_empty() && count >= self.first.len() {
            count -= self.first.len();
            self.first = self.rest.pop_front().unwrap_or_default();
        }
        self.first.advance(count);
    }
}
