//! A hash of the logical state, which is equal on all replicas at the same applied index.
//!
//! It leaves out what depends on the layout of the files: sizes in bytes, the removal watches, and the
//! expired records that remain readable only because they share a batch or an extent with others.

use std::hash::{DefaultHasher, Hash, Hasher};

use storage::removal_watch::is_row_of_watches;
use storage::{LogId, Offset, ReadLimits, StoredBatch, batch};

use crate::raft_log::rows;
use crate::read_state::ReadState;

const VISIBLE_RECORDS: ReadLimits = ReadLimits { max_bytes: 1 << 20, include_pinned: false };
/// The limits for one record that a queue references, which can have expired in its log.
const REFERENCED_RECORD: ReadLimits = ReadLimits { max_bytes: 1, include_pinned: true };

/// Returns the applied index and the hash. It starts again if an entry is applied meanwhile.
pub(super) fn digest(read_state: &ReadState) -> Result<(Option<u64>, u64), String> {
    let applied = || {
        let position = rows::position(&read_state.state()).map_err(|error| error.to_string());
        position.map(|position| position.applied.map(|applied| applied.index))
    };
    loop {
        let index = applied()?;
        let mut hasher = DefaultHasher::new();
        let hashed = hash_state(read_state, &mut hasher);
        if applied()? == index {
            return hashed.map(|()| (index, hasher.finish()));
        }
    }
}

fn hash_state(read_state: &ReadState, hasher: &mut DefaultHasher) -> Result<(), String> {
    let state = read_state.state();
    for (table, _) in state.tables().iter().filter(|(table, _)| !rows::is_local(table)) {
        let mut rows = state.scan(table, &[], usize::MAX);
        rows.retain(|(key, _)| !is_row_of_watches(table, key));
        if !rows.is_empty() {
            (table, rows).hash(hasher);
        }
    }
    let cursors = state.cursors(&[], usize::MAX).into_iter();
    let cursors: Vec<_> = cursors.map(|cursor| (cursor.name, cursor.log, cursor.state)).collect();
    format!("{cursors:?}").hash(hasher);
    let logs = state.logs();
    drop(state);

    for log in logs {
        let state = read_state.state();
        let bounds = state.bounds(log).unwrap_or_default();
        let references = state.refs(log, 0, usize::MAX);
        (log, bounds.first, bounds.end, bounds.records).hash(hasher);
        format!("{:?} {references:?}", state.retention(log)).hash(hasher);
        drop(state);

        hash_records(read_state, log, bounds.first..bounds.end, VISIBLE_RECORDS, hasher)?;
        for reference in references {
            let offsets = reference.offset..reference.offset + 1;
            hash_records(read_state, reference.log, offsets, REFERENCED_RECORD, hasher)?;
        }
    }
    Ok(())
}

fn hash_records(
    read_state: &ReadState,
    log: LogId,
    mut offsets: std::ops::Range<Offset>,
    limits: ReadLimits,
    hasher: &mut DefaultHasher,
) -> Result<(), String> {
    let failed = |error: &dyn std::fmt::Display| format!("failed to read {log:?}: {error}");
    while !offsets.is_empty() {
        let batches = read_state.reader(log).query().read(log, offsets.start, limits);
        let batches = batches.map_err(|error| failed(&error))?;

        for StoredBatch { base, bytes, subjects, .. } in &batches {
            let records = batch::records(bytes).map_err(|error| failed(&error))?;
            for record in records.into_iter().filter(|record| offsets.contains(&record.offset)) {
                let subject =
                    subjects.of(usize::try_from(record.offset - base).unwrap_or_default());
                subject.map(|subject| subject.as_bytes()).hash(hasher);
                (record.offset, record.timestamp_ms).hash(hasher);
                (record.key, record.value, record.headers).hash(hasher);
            }
        }
        offsets.start = batches.last().map_or(offsets.end, |batch| batch.last + 1);
    }
    Ok(())
}
