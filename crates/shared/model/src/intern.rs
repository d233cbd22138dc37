//! Lets equal values share one allocation, such as the settings of many similar streams.

use std::collections::VecDeque;
use std::sync::Arc;

/// The number of distinct values that are remembered.
const RECENT_MAX: usize = 16;

/// The most recently used values. A value that has left the list stays valid, but a new equal one
/// gets its own allocation.
#[derive(Clone, Debug, smart_default::SmartDefault)]
pub struct Interner<T>(VecDeque<Arc<T>>);

impl<T> Interner<T> {
    /// Replaces `value` by a remembered one for which `is_same` holds, or else remembers it.
    pub fn share_by(&mut self, value: &mut Arc<T>, is_same: impl Fn(&T, &T) -> bool) {
        let known = self.0.iter().position(|known| is_same(known, value));
        if let Some(known) = known.and_then(|at| self.0.remove(at)) {
            *value = known;
        }
        self.0.truncate(RECENT_MAX - 1);
        self.0.push_front(value.clone());
    }
}

impl<T: PartialEq> Interner<T> {
    /// Replaces `value` by an equal remembered one, or else remembers it.
    pub fn share(&mut self, value: &mut Arc<T>) {
        self.share_by(value, T::eq);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_values_share_an_allocation_while_they_are_recent() {
        let mut interner = Interner::default();
        let mut shared = |number: usize| {
            let mut value = Arc::new(number);
            interner.share(&mut value);
            value
        };
        let first = shared(0);
        assert!(Arc::ptr_eq(&first, &shared(0)));
        assert!((1..=RECENT_MAX).all(|number| *shared(number) == number));
        assert!(!Arc::ptr_eq(&first, &shared(0)));
    }
}
