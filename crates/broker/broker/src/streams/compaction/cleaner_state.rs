//! The stored progress of the compaction of one log.

use bytes::Bytes;
use storage::{LogId, Op};

use crate::context::tables::table;

/// Number of tombstone marks per delete-retention period. Marks that are closer together are
/// merged.
const MARKS_MAX: u64 = 16;

/// The cleaning progress of a log. All fields except `skippable_end` are stored in a row.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct CleanerState {
    /// Below this offset, each key occurs at most once.
    pub(super) cleaned: u64,
    /// Pairs of an offset and the engine time at which the tombstones below it were first cleaned
    /// past.
    pub(super) marks: Vec<(u64, i64)>,
    /// Below this offset, the stream's records in the predecessor log all have a value and no key
    /// other than their subject name.
    pub(super) skippable_end: u64,
}

impl CleanerState {
    pub(super) fn read(row: Bytes) -> Option<Self> {
        let mut row = catalog::row::Reader::new(row).ok()?;
        let cleaned = row.number().ok()?;
        let mut marks = Vec::new();
        while !row.is_done() {
            marks.push((row.number().ok()?, row.number().ok()?.cast_signed()));
        }
        Some(Self { cleaned, marks, skippable_end: 0 })
    }

    pub(super) fn op(&self, log: LogId) -> Op {
        let row = catalog::row::Writer::default().number(self.cleaned);
        let row = self.marks.iter().fold(row, |row, (offset, clock_ms)| {
            row.number(*offset).number(clock_ms.cast_unsigned())
        });
        Op::Put { table: table::COMPACTION, key: cleaner_state_key(log), value: row.finish() }
    }

    /// Records that the log was cleaned up to `upper` and that a tombstone remains. Marks that are
    /// close in time are merged into the later one, so a tombstone is never removed early.
    pub(super) fn add_mark(&mut self, upper: u64, now_ms: i64, retention_ms: u64) {
        let close = retention_ms / MARKS_MAX;
        if let [.., (_, before), (_, last)] = self.marks[..]
            && last.abs_diff(before) < close
        {
            self.marks.pop();
        }
        self.marks.push((upper, now_ms));
    }

    /// Returns the offset below which tombstones have passed the delete retention.
    pub(super) fn tombstones_upto(&self, now_ms: i64, retention_ms: u64) -> u64 {
        let due = |(_, at_ms): &&(u64, i64)| {
            u64::try_from(now_ms.saturating_sub(*at_ms)).is_ok_and(|age| age >= retention_ms)
        };
        self.marks.iter().filter(due).map(|(offset, _)| *offset).max().unwrap_or(0)
    }
}

pub(super) fn cleaner_state_key(log: LogId) -> Bytes {
    Bytes::copy_from_slice(&log.0.to_be_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tombstone_never_expires_early_when_log_is_cleaned_often() {
        const RETENTION: u64 = 1_600;
        let mut state = CleanerState::default();
        for now_ms in 0..10_000_i64 {
            state.add_mark(now_ms.unsigned_abs() + 1, now_ms, RETENTION);
            assert!(state.marks.len() < 3_000, "bounded");
            let upto = state.tombstones_upto(now_ms, RETENTION);
            // Offset `n` was cleaned past at time `n`.
            assert!(upto <= (now_ms.unsigned_abs() + 1).saturating_sub(RETENTION), "at {now_ms}");
            state.marks.retain(|(offset, _)| *offset > upto);
            assert!(state.marks.len() as u64 <= MARKS_MAX + 3, "{}", state.marks.len());
            if now_ms > 5_000 {
                let late = now_ms.unsigned_abs() + 1 - upto;
                assert!(upto == 0 || late <= 2 * RETENTION + 300, "{late} at {now_ms}");
            }
        }
    }

    #[test]
    fn cleaner_state_round_trips() {
        let state = CleanerState { cleaned: 7, marks: vec![(3, -1), (7, 5)], skippable_end: 0 };
        let Op::Put { value, .. } = state.op(LogId(1)) else { panic!("expected a put") };
        assert_eq!(CleanerState::read(value), Some(state));
        assert_eq!(CleanerState::read(Bytes::from_static(&[1, 8, 0])), None);
    }
}
