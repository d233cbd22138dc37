//! The number of messages that each group has received recently. The counts are kept only in memory.

use std::collections::BTreeMap;

use crate::commands::WINDOWS_MS;

/// The number of intervals in each window.
const SLOTS: usize = 12;

/// The intervals of one window, each as its number since the Unix epoch and its count.
type Window = [(i64, u64); SLOTS];

/// The windows of each group and stream.
#[derive(Default)]
pub(super) struct Rates(BTreeMap<(String, String), [Window; WINDOWS_MS.len()]>);

fn interval(now_ms: i64, window_ms: i64) -> i64 {
    now_ms / (window_ms / SLOTS as i64)
}

impl Rates {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn add(&mut self, now_ms: i64, group: &str, stream: String, messages: u64) {
        let windows = self.0.entry((group.to_owned(), stream)).or_default();
        for (window, window_ms) in windows.iter_mut().zip(WINDOWS_MS) {
            let number = interval(now_ms, window_ms);
            let (slot_number, count) =
                &mut window[usize::try_from(number).unwrap_or_default() % SLOTS];
            if *slot_number != number {
                *slot_number = number;
                *count = 0;
            }
            *count += messages;
        }
    }

    /// Returns the count of each window for a group and a stream, or with `None` for all.
    pub(super) fn sums(&self, now_ms: i64, of: Option<(String, String)>) -> [u64; 3] {
        let selected = match of {
            Some(key) => self.0.range(key.clone()..=key),
            None => self.0.range(..),
        };
        std::array::from_fn(|index| {
            let oldest = interval(now_ms, WINDOWS_MS[index]) - SLOTS as i64;
            let slots = selected.clone().flat_map(|(_, windows)| windows[index]);
            slots.filter(|(number, _)| *number > oldest).map(|(_, count)| count).sum()
        })
    }

    /// Removes the counts for which a function of the group and the stream returns `true`.
    pub(super) fn remove(&mut self, is_deleted: impl Fn(&str, &str) -> bool) {
        self.0.retain(|(group, stream), _| !is_deleted(group, stream));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn count_leaves_each_window_at_its_end() {
        let mut rates = Rates::default();
        rates.add(1_000, "g", "s".to_owned(), 2);
        assert_eq!(rates.sums(2_000, None), [2, 2, 2]);
        rates.add(61_000, "g", "s".to_owned(), 3);
        assert_eq!(rates.sums(62_000, Some(("g".to_owned(), "s".to_owned()))), [3, 5, 5]);
        assert_eq!(rates.sums(3_700_000, None), [0, 0, 5]);
    }
}
