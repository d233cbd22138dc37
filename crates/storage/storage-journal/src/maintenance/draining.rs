//! Postpones the rewrite of a data file whose records are being consumed. Such a file is soon
//! deleted without a copy.

use std::time::{Duration, Instant};

use hashbrown::HashMap;

use crate::files::FileId;

/// A rewrite waits while the file loses records at a rate that empties it in this many intervals.
const INTERVALS_MAX: u64 = 600;

/// The files whose rewrite is postponed, with the time and the result of the last count of their
/// live records.
#[derive(Debug, Default)]
pub(super) struct DrainingFiles(HashMap<FileId, (Instant, u64)>);

impl DrainingFiles {
    /// Returns the files that must be counted again.
    pub(super) fn files(&self) -> impl Iterator<Item = FileId> {
        self.0.keys().copied()
    }

    pub(super) fn forget(&mut self, id: FileId) {
        self.0.remove(&id);
    }

    /// Returns `true` if the rewrite of a mostly dead file should wait. The rate is measured over
    /// `interval`, and nothing waits if that is zero.
    pub(super) fn postpones(
        &mut self,
        id: FileId,
        live: u64,
        interval: Duration,
        now: Instant,
    ) -> bool {
        let (counted_at, live_before) = *self.0.entry(id).or_insert((now, live));
        // Wait until a whole interval has been measured.
        if now < counted_at + interval {
            return true;
        }

        // Keep waiting if the file will be empty within `INTERVALS_MAX` intervals at this rate.
        let consumed = live_before.saturating_sub(live);
        let is_draining = !interval.is_zero() && consumed * INTERVALS_MAX > live;
        if is_draining {
            self.0.insert(id, (now, live));
        } else {
            self.forget(id);
        }
        is_draining
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rewrite_waits_only_while_the_file_drains_quickly() {
        let mut files = DrainingFiles::default();
        let start = Instant::now();
        let second = Duration::from_secs(1);
        let counts = [(0, 9_000), (1, 8_000), (1, 8_000), (2, 7_999)];
        let waits =
            counts.map(|(at, live)| files.postpones(FileId(1), live, second, start + second * at));
        assert_eq!(waits, [true, true, true, false]);
        assert!(!files.postpones(FileId(1), 5_000, Duration::ZERO, start));
    }
}
