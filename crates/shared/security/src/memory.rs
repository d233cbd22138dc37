//! Estimates of memory, and the count of the memory of compiled permissions.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Returns the approximate memory of an allocation, including the overhead of the allocator.
pub(crate) const fn heap_bytes(length: usize) -> usize {
    if length == 0 { 0 } else { length + length / 8 + 24 }
}

/// The sum of the charges that still exist, in bytes.
#[derive(Debug, Default)]
pub(crate) struct MemoryCounter(Arc<AtomicUsize>);

impl MemoryCounter {
    pub(crate) fn bytes(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    /// Counts `bytes` until the result is dropped.
    pub(crate) fn charge(&self, bytes: usize) -> Charge {
        self.0.fetch_add(bytes, Ordering::Relaxed);
        Charge { counter: Some(self.0.clone()), bytes }
    }
}

/// The result of [`MemoryCounter::charge`]. All charges are equal, so that they have no effect on
/// the comparison of their owners.
#[derive(Debug, Default)]
pub(crate) struct Charge {
    counter: Option<Arc<AtomicUsize>>,
    bytes: usize,
}

impl Drop for Charge {
    fn drop(&mut self) {
        if let Some(counter) = &self.counter {
            counter.fetch_sub(self.bytes, Ordering::Relaxed);
        }
    }
}

impl PartialEq for Charge {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Charge {}
