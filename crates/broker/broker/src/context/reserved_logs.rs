//! The logs in which a tenant's broker keeps its own data on disk (ADR 102).
//!
//! They belong to no stream, so no client can read them. Each kernel has its own, under ids that the
//! catalog never reaches. A log is created by its first write.

use std::ops::Range;

use bytes::Bytes;
use model::record::{Address, Record};
use model::subject::Subject;
use storage::batch::{self, BuiltBy, EncodedRecord, RecordView};
use storage::{
    Append, Body, Engine, LogId, Op, ReadError, ReadLimits, RetentionPolicy, StoredRecord,
    WriteMode,
};

/// The messages that wait in the scheduler.
pub(crate) const DELAYED: LogId = LogId((1 << 40) - 1);
/// The values of the bookmarks that are not kept in memory.
pub(crate) const BOOKMARK_VALUES: LogId = LogId((1 << 40) - 2);
/// The pages of archived transactional ids (ADR 103).
pub(crate) const ID_PAGES: LogId = LogId((1 << 40) - 3);
/// The references of the transient messages that a handover carries (ADR 118). It has no records.
pub(crate) const HANDOVER: LogId = LogId((1 << 40) - 4);
/// The history of clients. It has its own limit, and does not count as data of the tenant.
pub(crate) const CLIENT_HISTORY: [LogId; 16] = {
    let mut logs = [LogId((1 << 40) - 64); 16];
    let mut index = 0;
    while index < logs.len() {
        logs[index].0 += index as u64;
        index += 1;
    }
    logs
};
/// The logs with records of a tenant that belong to no stream or queue.
pub const RESERVED_LOGS: [LogId; 3] = [DELAYED, BOOKMARK_VALUES, ID_PAGES];

/// Returns the operation that creates a log, unless it exists.
pub(crate) fn create_op(engine: &dyn Engine, log: LogId) -> Option<Op> {
    let create = Op::CreateLog { log, mode: WriteMode::Durable, first: 0 };
    engine.bounds(log).is_none().then_some(create)
}

/// Returns the append of one record.
pub(crate) fn append_op(log: LogId, key: Bytes, value: Bytes) -> Op {
    let record = StoredRecord { subject: Subject::NONE, timestamp_ms: 0, tail: encode(key, value) };
    append(log, Body::Record(record))
}

/// Returns the append of keys and values as a batch of their own.
pub(crate) fn append_batch_op(log: LogId, records: impl Iterator<Item = (Bytes, Bytes)>) -> Op {
    let records = (0..).zip(records).map(|(offset, (key, value))| EncodedRecord {
        offset,
        timestamp_ms: 0,
        tail: encode(key, value),
    });
    let bytes = batch::build(records, BuiltBy::Broker);
    append(log, Body::Batch { bytes, subject: Subject::NONE, producer: None })
}

/// Returns the append of one value as a compressed batch of its own.
pub(crate) fn append_compressed_op(log: LogId, value: Bytes) -> Op {
    let record = EncodedRecord { offset: 0, timestamp_ms: 0, tail: encode(Bytes::new(), value) };
    let bytes = batch::compressed(batch::build(std::iter::once(record), BuiltBy::Broker));
    append(log, Body::Batch { bytes, subject: Subject::NONE, producer: None })
}

/// Returns the deletion of one record.
pub(crate) fn delete_op(log: LogId, offset: u64) -> Op {
    Op::Delete { log, ranges: storage::ranges::of([offset]) }
}

/// Returns the records in `offsets` of the first batch that has any. The list is empty only if the
/// range has no records.
pub(crate) fn read(
    engine: &dyn Engine,
    log: LogId,
    offsets: Range<u64>,
) -> Result<Vec<RecordView>, ReadError> {
    let mut from = offsets.start;
    let mut records = Vec::new();

    while records.is_empty() && from < offsets.end {
        // A limit of one byte returns a single batch.
        match engine.read(log, from, ReadLimits { max_bytes: 1, include_pinned: false }) {
            Err(ReadError::OutOfRange { first, .. }) if first > from => from = first,
            Err(error) => return Err(error),
            Ok(batches) => {
                let Some(stored) = batches.first() else { break };
                records = batch::records(&stored.bytes)
                    .map_err(|error| ReadError::Unreadable(error.to_string()))?;
                // Filter by `from`, because a batch can still hold records below the log's start.
                records.retain(|record| (from..offsets.end).contains(&record.offset));
                from = stored.last + 1;
            }
        }
    }
    Ok(records)
}

/// Returns the operation that makes an existing log count the size of each record, unless it does so.
/// Otherwise a deleted record would count as long as its batch has another one (ADR 100).
pub(crate) fn count_sizes_op(engine: &dyn Engine, log: LogId) -> Option<Op> {
    /// A byte limit that is never reached.
    const BYTES_MAX: u64 = 1 << 62;
    let policy = RetentionPolicy { max_bytes: Some(BYTES_MAX), ..RetentionPolicy::default() };
    engine.retention(log)?.max_bytes.is_none().then_some(Op::SetRetention { log, policy })
}

/// Returns the size of a log's records in bytes.
pub(crate) fn bytes(engine: &dyn Engine, log: LogId) -> u64 {
    engine.bounds(log).map_or(0, |bounds| bounds.bytes)
}

fn encode(key: Bytes, value: Bytes) -> Bytes {
    let record = Record { key: Some(key), value: Some(value), ..Record::default() };
    storage::record::encode(&Address::shared(Subject::NONE), &record)
}

fn append(log: LogId, body: Body) -> Op {
    Op::Append(Append { log, body, targets: Vec::new(), dedup_id: None, rules: None })
}
