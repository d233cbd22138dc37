//! Finds the data files that still store dead records.
//!
//! A record is *dead* if it is neither visible nor pinned by a queue or a cursor. An *extent* is a
//! range of one log in a data file, and is *clean* if it stores no dead record.

use std::io;

use hashbrown::{HashMap, HashSet};
use storage::state::query::FetchError;
use storage::state::removed_subject;
use storage::{LogId, Offset, Subjects, batch};

use crate::files::FileId;
use crate::files::data_file::{ExtentMeta, FlushedBatch};
use crate::maintenance::merge;
use crate::read_state::ReadState;

/// Remembers the results of its searches, so that a file is examined only after a change.
#[derive(Debug, Default)]
pub(super) struct DeadRecordFinder {
    /// The erasure limit up to which the logs of each file have no dead record in it.
    clean_up_to_ms: HashMap<FileId, u64>,
    /// The number of dead offsets in each extent that is known to store none of them.
    dead_when_clean: HashMap<FileId, HashMap<(LogId, Offset), u64>>,
}

impl DeadRecordFinder {
    /// Notes that records in a file may have died.
    pub(super) fn touch(&mut self, file: FileId) {
        self.clean_up_to_ms.remove(&file);
    }

    pub(super) fn forget(&mut self, file: FileId) {
        self.touch(file);
        self.dead_when_clean.remove(&file);
    }

    pub(super) fn is_clean(&self, file: FileId, limit_ms: u64) -> bool {
        self.clean_up_to_ms.get(&file).is_some_and(|clean| *clean >= limit_ms)
    }

    /// Returns the logs with an erasure limit up to `limit_ms` that have dead records in a file.
    pub(super) fn search(
        &mut self,
        read_state: &ReadState,
        file: FileId,
        limit_ms: u64,
    ) -> io::Result<HashSet<LogId>> {
        let directory = merge::directory(read_state, file).map_err(|error| match error {
            FetchError::Failed(error) => io::Error::other(error),
            FetchError::Moved | FetchError::Lost => {
                io::Error::other(format!("data file {file} is unreadable"))
            }
        })?;

        let mut logs = HashSet::new();
        for meta in directory {
            let log_limit = read_state.state().erasure_limit(meta.log);
            let is_covered = log_limit.is_none_or(|limit| limit.as_millis() <= limit_ms);
            if is_covered && self.has_dead_records(read_state, file, &meta)? {
                logs.insert(meta.log);
            }
        }

        if logs.is_empty() {
            self.clean_up_to_ms.insert(file, limit_ms);
        }
        Ok(logs)
    }

    /// Returns `true` if the extent that `meta` describes still stores a dead record.
    fn has_dead_records(
        &mut self,
        read_state: &ReadState,
        file: FileId,
        meta: &ExtentMeta,
    ) -> io::Result<bool> {
        let log = meta.log;
        let state = read_state.state();
        // The index can have dropped the extent, or now read it from the object tier. In both
        // cases, the copy in this file is no longer used, so all of its records count as dead.
        let Some(extent) = state.extent_in(log, file.0, meta.base) else { return Ok(true) };
        let dead = state.dead_in(log, meta.base, meta.last);
        drop(state);

        // Skip the read if no offset has died since an earlier search found the extent clean.
        let key = (log, meta.base);
        let dead_when_clean = self.dead_when_clean.get(&file).and_then(|known| known.get(&key));
        if dead == 0 || dead_when_clean == Some(&dead) {
            return Ok(false);
        }

        // Read the batches, because an earlier copy may already have left out the dead records, and
        // the directory of the file does not show that.
        let reader = read_state.reader(log);
        for batches in merge::batches(&reader, &extent, extent.base) {
            if batches?.iter().any(|batch| stores_dead_record(read_state, log, batch)) {
                return Ok(true);
            }
        }
        self.dead_when_clean.entry(file).or_default().insert(key, dead);
        Ok(false)
    }
}

fn stores_dead_record(read_state: &ReadState, log: LogId, stored: &FlushedBatch) -> bool {
    if read_state.state().dead_in(log, stored.base, stored.last) == 0 {
        return false;
    }
    let records = batch::records(&stored.bytes);
    let state = read_state.state();
    // Of a record in a staged object, the file has only the subject, which can be a key.
    if batch::is_placeholder(&stored.bytes)
        && let Subjects::Each(subjects) = &stored.subjects
    {
        let removed = removed_subject();
        let mut named = (stored.base..).zip(&**subjects).filter(|(_, name)| **name != removed);
        return named.any(|(offset, _)| !state.is_needed(log, offset));
    }

    match records {
        Ok(records) => records.iter().any(|record| !state.is_needed(log, record.offset)),
        // A batch that cannot be decoded is removed only as a whole.
        Err(_) => state.live_in(log, stored.base, stored.last) == 0,
    }
}
