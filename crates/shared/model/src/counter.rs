//! A counter that many threads increment without competing for one cache line.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

/// The number of stripes. Further threads share them.
const STRIPES: usize = 32;

#[derive(Debug, Default)]
#[repr(align(64))]
struct Stripe(AtomicU64);

/// A sum that only grows. It is one number until two threads collide on it. From then on, each thread
/// adds to its own cache line, which takes 2 KiB in total.
#[derive(Debug, Default)]
pub struct Counter {
    base: AtomicU64,
    stripes: OnceLock<Box<[Stripe; STRIPES]>>,
}

impl Counter {
    /// Adds `count`, and wraps on overflow.
    #[inline]
    pub fn add(&self, count: u64) {
        if self.stripes.get().is_none() {
            let before = self.base.load(Ordering::Relaxed);
            let after = before.wrapping_add(count);
            // The exchange fails if another thread has collided with this one.
            let exchanged =
                self.base.compare_exchange(before, after, Ordering::Relaxed, Ordering::Relaxed);
            if exchanged.is_ok() {
                return;
            }
        }
        self.add_to_stripe(count);
    }

    fn add_to_stripe(&self, count: u64) {
        static THREADS: AtomicUsize = AtomicUsize::new(0);
        thread_local!(static OWN: usize = THREADS.fetch_add(1, Ordering::Relaxed));
        let stripes = self.stripes.get_or_init(Box::default);
        stripes[OWN.with(|own| own % STRIPES)].0.fetch_add(count, Ordering::Relaxed);
    }

    /// Returns the sum. It can omit additions that are in progress.
    pub fn get(&self) -> u64 {
        let stripes = self.stripes.get().into_iter().flat_map(|stripes| stripes.iter());
        let parts = stripes.map(|stripe| stripe.0.load(Ordering::Relaxed));
        parts.fold(self.base.load(Ordering::Relaxed), u64::wrapping_add)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sum_includes_every_addition_before_and_after_the_first_collision() {
        let counter = Counter::default();
        counter.add(5);
        counter.add_to_stripe(7);
        std::thread::scope(|scope| {
            for _ in 0..STRIPES + 2 {
                scope.spawn(|| (0..1_000).for_each(|_| counter.add(1)));
            }
        });
        assert_eq!(counter.get(), 12 + 1_000 * (STRIPES as u64 + 2));
    }
}
