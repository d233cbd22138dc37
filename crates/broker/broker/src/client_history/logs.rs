//! Reads, appends to and compacts the logs of the client history.
//!
//! A log record is a list of entries, and each entry is a name with an encoded [`ClientRecord`].

use std::cmp::Reverse;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use hashbrown::HashMap;
use storage::{Engine, LogId, Op, ReadError, RetentionPolicy, WriteMode};

use super::Edit;
use super::record::ClientRecord;
use crate::context::reserved_logs;

/// Maximum number of entries in one log record.
const RECORD_ENTRIES_MAX: usize = 512;
/// The names that were only refused can fill this fraction of a log.
const REFUSED_DIVISOR: usize = 8;
/// The time for which the read of one log waits for the object tier.
const TIER_WAIT: Duration = Duration::from_secs(5);

/// A client name with one of its records.
#[derive(Clone, Debug, wire::Wire)]
pub(crate) struct Entry(Bytes, Bytes);

impl Entry {
    pub(super) fn new(name: &str, record: &ClientRecord) -> Self {
        Self(Bytes::copy_from_slice(name.as_bytes()), wire::encode(record))
    }

    pub(super) fn name(&self) -> &[u8] {
        &self.0
    }

    pub(super) fn size(&self) -> usize {
        self.0.len() + self.1.len()
    }

    /// See [`ClientRecord::has_older_than`]. A malformed entry counts, so that a compaction reports it.
    pub(super) fn has_older_than(&self, before_ms: i64) -> bool {
        wire::decode(&self.1).map_or(true, |record: ClientRecord| record.has_older_than(before_ms))
    }
}

/// Returns the operations that create a log.
pub(super) fn create_ops(log: LogId) -> [Op; 2] {
    /// A limit that is never reached.
    const UNLIMITED: u64 = 1 << 62;

    let policy = RetentionPolicy {
        // Otherwise a recovery would report lost data whenever a client had just connected.
        is_in_recovery_image: true,
        // Keep the local copy after an upload. Each query reads a whole log, which is spread over many
        // objects, and the copy replaces an object that is lost.
        local_max_age_ms: Some(UNLIMITED),
        local_max_bytes: Some(UNLIMITED),
        ..RetentionPolicy::default()
    };
    [Op::CreateLog { log, mode: WriteMode::Durable, first: 0 }, Op::SetRetention { log, policy }]
}

/// Returns the operations that append entries to an existing log.
pub(super) fn append_ops(log: LogId, entries: &[Entry]) -> impl Iterator<Item = Op> {
    let encoded = entries.chunks(RECORD_ENTRIES_MAX).map(|chunk| wire::encode(&chunk.to_vec()));
    encoded.map(move |value| reserved_logs::append_compressed_op(log, value))
}

/// Returns the offsets of a log, which does not exist before its first write.
pub(super) fn offsets(engine: &dyn Engine, log: LogId) -> Range<u64> {
    engine.bounds(log).map_or(0..0, |bounds| bounds.first..bounds.end)
}

/// Reads the entries whose names are wanted. It blocks.
pub(super) fn read(
    engine: &dyn Engine,
    log: LogId,
    mut offsets: Range<u64>,
    is_wanted: &dyn Fn(&[u8]) -> bool,
) -> Result<Vec<Entry>, ReadError> {
    storage::limit_remote_wait(TIER_WAIT, || {
        let mut found = Vec::new();
        // Each batch has one record.
        while let Some(record) = reserved_logs::read(engine, log, offsets.clone())?.pop() {
            offsets.start = record.offset + 1;
            let entries: Vec<Entry> =
                wire::decode(&record.value.unwrap_or_default()).map_err(unreadable)?;
            found.extend(entries.into_iter().filter(|entry| is_wanted(entry.name())));
        }
        Ok(found)
    })
}

fn unreadable(error: wire::DecodeError) -> ReadError {
    ReadError::Unreadable(format!("a record of the client history is malformed: {error}"))
}

/// Merges the entries of each name, and passes the results to `visit` in the order of the names.
pub(super) fn merge(
    mut entries: Vec<Entry>,
    visit: &mut dyn FnMut(&str, ClientRecord),
) -> Result<(), ReadError> {
    // The sort is stable, so the entries of a name stay in the order in which they were written.
    entries.sort_by(|one, other| one.name().cmp(other.name()));
    for of_name in entries.chunk_by(|one, other| one.name() == other.name()) {
        let decode = |Entry(_, encoded): &Entry| wire::decode(encoded).map_err(unreadable);
        let mut record: ClientRecord = decode(&of_name[0])?;
        for later in &of_name[1..] {
            record.merge(decode(later)?);
        }
        visit(&String::from_utf8_lossy(of_name[0].name()), record);
    }
    Ok(())
}

/// The names that compete with each other when a log is full.
#[derive(PartialEq, Eq, Hash)]
enum Group {
    OnlyRefused,
    /// The names of a user that have connected once, which includes all random ids.
    UsedOnce(String),
    UsedAgain(String),
}

impl Group {
    fn of(record: &ClientRecord) -> Self {
        const EVENTS_PER_CONNECTION: usize = 2;
        let Some(last) = record.connection_events().next_back() else { return Self::OnlyRefused };
        match record.connection_events().count() > EVENTS_PER_CONNECTION {
            true => Self::UsedAgain(last.user.clone()),
            false => Self::UsedOnce(last.user.clone()),
        }
    }
}

/// Returns one entry for each name that `edit` keeps, with at most `bytes_max` in total. The largest
/// group loses its oldest names first, so that no user can displace the clients of the others.
pub(super) fn compact(
    entries: Vec<Entry>,
    bytes_max: usize,
    edit: Edit<'_>,
) -> Result<Vec<Entry>, ReadError> {
    let mut clients = Vec::new();
    merge(entries, &mut |name, record| {
        let Some(record) = edit(name, record) else { return };
        let last_ms = record.events.last().map(|event| event.at_ms);
        clients.push((last_ms, Group::of(&record), Entry::new(name, &record)));
    })?;
    clients.sort_by_key(|(last_ms, ..)| Reverse(*last_ms));

    // Rank each name by the size of the newer ones in its group.
    let mut group_bytes = HashMap::<Group, usize>::new();
    let mut ranked = Vec::new();
    for (_, group, entry) in clients {
        let limit =
            if group == Group::OnlyRefused { bytes_max / REFUSED_DIVISOR } else { bytes_max };
        let used = group_bytes.entry(group).or_default();
        let newer_bytes = *used;
        *used += entry.size();
        if newer_bytes < limit {
            ranked.push((newer_bytes, entry));
        }
    }
    ranked.sort_by_key(|(newer_bytes, _)| *newer_bytes);

    let mut total = 0;
    let fits = |entry: &Entry| {
        total += entry.size();
        total <= bytes_max
    };
    Ok(ranked.into_iter().map(|(_, entry)| entry).take_while(fits).collect())
}
