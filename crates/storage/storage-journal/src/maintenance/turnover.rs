//! Notices that retention or the tier removes data files soon after they are written. A merge of
//! such files would copy records that are about to leave the disk.

use std::collections::BTreeMap;

use crate::files::FileId;

/// A file is young for this long, and the removal of a young file counts for as long.
const YOUNG_MS: u64 = 600_000;

/// The young files, and the evidence that they will not get old.
#[derive(Debug, Default)]
pub(super) struct Turnover {
    /// The creation times of the young files, which ascend with their ids.
    created_ms: BTreeMap<FileId, i64>,
    /// The last time at which a young file lost all its records.
    early_removal_ms: Option<i64>,
}

fn is_recent(time_ms: i64, now_ms: i64) -> bool {
    now_ms.abs_diff(time_ms) < YOUNG_MS
}

impl Turnover {
    /// Notes a new file, and forgets those that are no longer young.
    pub(super) fn on_created(&mut self, id: FileId, now_ms: i64) {
        while let Some(oldest) = self.created_ms.first_entry()
            && !is_recent(*oldest.get(), now_ms)
        {
            oldest.remove();
        }
        self.created_ms.insert(id, now_ms);
    }

    /// Forgets a file that a merge has replaced, because its records live on.
    pub(super) fn on_merged(&mut self, id: FileId) {
        self.created_ms.remove(&id);
    }

    /// Notes the removal of a file.
    pub(super) fn on_removed(&mut self, id: FileId, now_ms: i64) {
        if self.created_ms.remove(&id).is_some_and(|created_ms| is_recent(created_ms, now_ms)) {
            self.early_removal_ms = Some(now_ms);
        }
    }

    /// Returns `true` if a file is young, and another young one has been removed recently.
    pub(super) fn expects_removal(&self, id: FileId, now_ms: i64) -> bool {
        self.early_removal_ms.is_some_and(|time_ms| is_recent(time_ms, now_ms))
            && self.is_young(id, now_ms)
    }

    /// Returns `true` if a file that is not small has been written recently.
    pub(super) fn is_young(&self, id: FileId, now_ms: i64) -> bool {
        self.created_ms.get(&id).is_some_and(|created_ms| is_recent(*created_ms, now_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn young_files_are_expected_to_go_only_after_one_has_gone_without_a_merge() {
        let mut turnover = Turnover::default();
        (1..=3).for_each(|id| turnover.on_created(FileId(id), 0));
        turnover.on_merged(FileId(1));
        turnover.on_removed(FileId(1), 1_000);
        assert!(!turnover.expects_removal(FileId(3), 1_000));

        turnover.on_removed(FileId(2), 2_000);
        assert!(turnover.expects_removal(FileId(3), 2_000));
        assert!(!turnover.expects_removal(FileId(3), YOUNG_MS.cast_signed()), "the file is old");
    }
}
