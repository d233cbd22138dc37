//! Encodes and decodes frame bodies: a batch with its metadata columns, or a list of mutations.
//!
//! ```text
//! DATA  [log: u64][base: u64][count: u32][codec: u8][max timestamp: i64][is copy: u8]
//!       [payload length: u32][payload: record batch v2]
//!       subjects  [runs: u32]([records: u32][length: u32][subject])*
//!       targets   [n: u32]([index: u32][queue: u64][queue offset: u64][priority: u8])*
//!       producer  [0] or [kind: u8][id: i64][epoch: i16][first sequence: i32][count: i32]
//!       dedup     [n: u32]([index: u32][id: u128])*
//!       time      [engine clock at the append: i64], if the batch is a copy
//!       sizes     the rest: runs as in `storage::sizes`, if the log has a byte limit
//! META  ([tag: u8][mutation])*
//! ```
//!
//! All integers are little-endian, except those inside a record batch.

use std::borrow::Cow;
use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};
use model::batch_header;
use model::subject::Subject;
use storage::state::Extent;
use storage::state::mutation::{BatchMeta, BatchRef, LogRow, Mutation};
use storage::state::producers::{ProducerBatch, ProducerState};
use storage::{
    BatchKind, CursorState, DiscardPolicy, LogId, Offset, PendingRecord, Producer, RefState,
    RetentionPolicy, SubjectOffsets, Subjects, WriteMode, sizes,
};

use crate::format::codec::{EntryError, FieldReader, put_bytes, put_length, put_numbers};
use crate::format::frame::Frame;

const DATA_HEADER_BYTES: usize = 34;
/// The positions of two fields in the header of a DATA frame's body.
const CODEC_AT: usize = 20;
const PAYLOAD_LENGTH_AT: usize = 30;

/// The bits of a record batch's attributes that name the compression codec.
const BATCH_CODEC_MASK: u8 = 0b111;

/// The encoded sizes of list items.
const TARGET_BYTES: usize = 21;
const DEDUP_ID_BYTES: usize = 20;
const REF_STATE_BYTES: usize = 20;

/// Appends the body of a DATA frame. `payload` appends the record batch.
pub(crate) fn put_batch(
    out: &mut Vec<u8>,
    mutation: &BatchMeta,
    payload: impl FnOnce(&mut Vec<u8>),
) {
    let start = out.len();
    out.put_u64_le(mutation.log.0);
    out.put_u64_le(mutation.base);
    put_length(out, mutation.count());
    out.put_u8(0);
    out.put_i64_le(mutation.max_timestamp_ms);
    out.put_u8(mutation.is_copy.into());
    out.put_u32_le(0);
    payload(out);

    // Fill in the codec and the payload length, for which zeros were written above.
    let length = out.len() - start - DATA_HEADER_BYTES;
    let length = u32::try_from(length).expect("a frame is at most 264 MiB");
    let attributes = out.get(start + DATA_HEADER_BYTES + batch_header::ATTRIBUTES_LOW_BYTE_AT);
    let codec = attributes.copied().unwrap_or_default() & BATCH_CODEC_MASK;
    crate::format::frame::put(out, start + CODEC_AT, &[codec]);
    crate::format::frame::put(out, start + PAYLOAD_LENGTH_AT, &length.to_le_bytes());

    put_subjects(out, &mutation.subjects, mutation.count());
    put_length(out, mutation.targets.len());
    for target in &mutation.targets {
        out.put_u32_le(target.index);
        out.put_u64_le(target.queue.0);
        out.put_u64_le(target.queue_offset);
        out.put_u8(target.priority);
    }

    match &mutation.producer {
        None => out.put_u8(0),
        Some(producer) => {
            out.put_u8(producer.kind as u8);
            out.put_i64_le(producer.id);
            out.put_i16_le(producer.epoch);
            out.put_i32_le(producer.first_sequence);
            out.put_i32_le(producer.count);
        }
    }

    put_length(out, mutation.dedup_ids.len());
    for (index, id) in &mutation.dedup_ids {
        out.put_u32_le(*index);
        out.put_u128_le(*id);
    }

    if mutation.is_copy {
        out.put_i64_le(mutation.appended_ms);
    }
    sizes::encode(out, &mutation.sizes);
}

/// Appends the subjects of `count` records as runs of equal subjects.
fn put_subjects(out: &mut Vec<u8>, subjects: &Subjects, count: usize) {
    let put_run = |out: &mut Vec<u8>, records: usize, subject: &Subject| {
        put_length(out, records);
        put_bytes(out, subject.as_bytes());
    };
    match subjects {
        Subjects::One(subject) => {
            out.put_u32_le(1);
            put_run(out, count, subject);
        }
        Subjects::Each(subjects) => {
            let runs = Vec::from_iter(subjects.chunk_by(|one, other| one == other));
            put_length(out, runs.len());
            for run in runs {
                if let Some(subject) = run.first() {
                    put_run(out, run.len(), subject);
                }
            }
        }
    }
}

/// Returns the record batch in a DATA frame without decoding its columns.
///
/// # Errors
///
/// Returns [`EntryError`] if the body is not a valid DATA entry.
pub(crate) fn payload(frame: &Frame) -> Result<Bytes, EntryError> {
    let bad = EntryError("payload");
    let mut header = frame.body.get(PAYLOAD_LENGTH_AT..DATA_HEADER_BYTES).ok_or(bad)?;
    let length = usize::try_from(header.get_u32_le()).map_err(|_| bad)?;
    let end = DATA_HEADER_BYTES.checked_add(length).filter(|end| *end <= frame.body.len());
    Ok(frame.body.slice(DATA_HEADER_BYTES..end.ok_or(bad)?))
}

/// Returns the position of the record batch in a DATA frame, from the start of the frame.
pub(crate) fn payload_position(frame: &Frame) -> usize {
    crate::format::frame::HEADER_BYTES + frame.ext.len() + DATA_HEADER_BYTES
}

/// Returns the record batch in a freshly encoded DATA frame. `frame` starts at the frame header.
pub(crate) fn payload_of(frame: &[u8]) -> Option<&[u8]> {
    let body = frame.get(crate::format::frame::HEADER_BYTES..)?;
    let length = usize::try_from(crate::format::frame::u32_at(body, PAYLOAD_LENGTH_AT)?).ok()?;
    body.get(DATA_HEADER_BYTES..DATA_HEADER_BYTES + length)
}

/// Decodes the batch metadata in a DATA frame. `appended_ms` is the engine clock of its group.
///
/// # Errors
///
/// Returns [`EntryError`] if the body is not a valid DATA entry.
pub(crate) fn batch(frame: &Frame, appended_ms: i64) -> Result<BatchMeta, EntryError> {
    let payload = payload(frame)?;
    let mut head = FieldReader { rest: frame.body.clone(), field: "header" };
    let log = LogId(head.u64()?);
    let base = head.u64()?;
    let count = head.u32()?;
    let _codec = head.u8()?;
    let max_timestamp_ms = head.u64()?.cast_signed();
    let is_copy = head.u8()? != 0;
    let last = base.checked_add(u64::from(count)).and_then(|end| end.checked_sub(1));
    let last = last.filter(|last| *last >= base).ok_or(EntryError("count"))?;

    let mut fields = FieldReader { rest: frame.body.clone(), field: "subjects" };
    // Skip the header and the record batch, which the remaining fields follow.
    fields.take(DATA_HEADER_BYTES + payload.len())?;
    let subjects = subjects(&mut fields, count)?;

    fields.field = "targets";
    let targets = fields.list(TARGET_BYTES, |fields| {
        let index = fields.u32()?;
        let queue = LogId(fields.u64()?);
        Ok(BatchRef { index, queue, queue_offset: fields.u64()?, priority: fields.u8()? })
    })?;

    fields.field = "producer";
    let producer = match fields.u8()? {
        0 => None,
        kind => Some(Producer {
            kind: BatchKind::from_code(kind).ok_or(EntryError("producer"))?,
            id: fields.u64()?.cast_signed(),
            epoch: fields.u16()?.cast_signed(),
            first_sequence: fields.u32()?.cast_signed(),
            count: fields.u32()?.cast_signed(),
        }),
    };

    fields.field = "deduplication ids";
    let dedup_ids = fields.list(DEDUP_ID_BYTES, |fields| Ok((fields.u32()?, fields.u128()?)))?;

    Ok(BatchMeta {
        log,
        base,
        last,
        max_timestamp_ms,
        // A copied batch stores its own append time. Any other has that of its group.
        appended_ms: if is_copy { fields.i64()? } else { appended_ms },
        is_copy,
        staged_bytes: storage::batch::staged_bytes(&payload),
        subjects,
        targets,
        producer,
        dedup_ids,
        sizes: sizes::decode(&fields.rest).ok_or(EntryError("sizes"))?,
    })
}

/// Reads the runs of [`put_subjects`], which must cover exactly `count` records.
fn subjects(fields: &mut FieldReader, count: u32) -> Result<Subjects, EntryError> {
    let bad = EntryError("subjects");
    let runs = fields.list(8, |fields| {
        let records = usize::try_from(fields.u32()?).map_err(|_| bad)?;
        let name = fields.bytes()?;
        Ok((records, Subject::from_canonical(Bytes::copy_from_slice(&name)).map_err(|_| bad)?))
    })?;

    let count = usize::try_from(count).map_err(|_| bad)?;
    if runs.iter().try_fold(0_usize, |sum, (records, _)| sum.checked_add(*records)) != Some(count) {
        return Err(bad);
    }

    match runs.as_slice() {
        [(_, subject)] => Ok(Subjects::One(subject.clone())),
        several => {
            let each = several.iter().flat_map(|(n, subject)| std::iter::repeat_n(subject, *n));
            Ok(Subjects::Each(each.cloned().collect()))
        }
    }
}

/// The stored tag of each mutation type.
mod tag {
    pub(super) const LOG: u8 = 1;
    pub(super) const DELETE: u8 = 2;
    pub(super) const CURSOR: u8 = 3;
    pub(super) const SETTLE: u8 = 4;
    pub(super) const ROW: u8 = 5;
    pub(super) const POLICY: u8 = 7;
    pub(super) const UPDATE_REFS: u8 = 8;
    pub(super) const UNPIN: u8 = 9;
    pub(super) const SIZES: u8 = 10;
    pub(super) const SUBJECTS: u8 = 11;
    pub(super) const REMOVE_PRODUCERS: u8 = 12;
    pub(super) const EXCLUDE: u8 = 13;
    pub(super) const WRITERS: u8 = 14;
    pub(super) const ADOPT: u8 = 15;
}

pub(crate) fn put_extent(out: &mut Vec<u8>, extent: &Extent) {
    out.put_u64_le(extent.base);
    out.put_u64_le(extent.last);
    out.put_u64_le(extent.file);
    out.put_u64_le(extent.section.0);
    out.put_u32_le(extent.section.1);
    out.put_u32_le(extent.bytes);
    out.put_u32_le(extent.compressed_bytes);
    out.put_i64_le(extent.max_timestamp_ms);
    out.put_i64_le(extent.appended_ms);
}

pub(crate) fn extent(fields: &mut FieldReader) -> Result<Extent, EntryError> {
    Ok(Extent {
        base: fields.u64()?,
        last: fields.u64()?,
        file: fields.u64()?,
        section: (fields.u64()?, fields.u32()?),
        bytes: fields.u32()?,
        compressed_bytes: fields.u32()?,
        max_timestamp_ms: fields.i64()?,
        appended_ms: fields.i64()?,
    })
}

fn put_subject_offsets(out: &mut Vec<u8>, all: &SubjectOffsets) {
    out.put_u64_le(all.range.start);
    out.put_u64_le(all.range.end);
    put_length(out, all.subjects.len());
    for (subject, offsets) in &all.subjects {
        put_bytes(out, subject.as_bytes());
        put_numbers(out, offsets);
    }
}

fn subject_offsets(fields: &mut FieldReader) -> Result<SubjectOffsets, EntryError> {
    let range = fields.u64()?..fields.u64()?;
    let subjects = fields.list(8, |fields| {
        let subject = Subject::from_canonical(fields.bytes()?);
        Ok((subject.map_err(|_| EntryError("subject"))?, fields.numbers()?))
    })?;
    Ok(SubjectOffsets { range, subjects })
}

/// Appends one mutation to the body of a META frame. Batches use DATA frames instead.
pub(crate) fn put_mutation(out: &mut Vec<u8>, mutation: &Mutation) {
    match mutation {
        Mutation::Batch(_) => debug_assert!(false, "a batch must be encoded as a DATA frame"),
        Mutation::Log(row) => {
            out.put_u8(tag::LOG);
            put_log(out, row);
        }
        Mutation::SetRetention { log, policy } => {
            out.put_u8(tag::POLICY);
            out.put_u64_le(log.0);
            put_policy(out, policy);
        }
        Mutation::SetSizes { log, runs } => {
            out.put_u8(tag::SIZES);
            out.put_u64_le(log.0);
            let mut encoded = Vec::new();
            sizes::encode(&mut encoded, runs);
            put_bytes(out, &encoded);
        }
        Mutation::CountSubjects { log, older } => {
            out.put_u8(tag::SUBJECTS);
            out.put_u64_le(log.0);
            put_subject_offsets(out, older);
        }
        Mutation::Adopt { log, extent, subjects } => {
            out.put_u8(tag::ADOPT);
            out.put_u64_le(log.0);
            put_extent(out, extent);
            put_subject_offsets(out, subjects);
        }
        Mutation::Delete { log, ranges } => {
            out.put_u8(tag::DELETE);
            out.put_u64_le(log.0);
            put_ranges(out, ranges);
        }
        Mutation::Unpin { log, ranges } => {
            out.put_u8(tag::UNPIN);
            out.put_u64_le(log.0);
            put_ranges(out, ranges);
        }
        Mutation::Exclude { log, ranges } => {
            out.put_u8(tag::EXCLUDE);
            out.put_u64_le(log.0);
            put_ranges(out, ranges);
        }
        Mutation::SetWriters { log, clock_ms, encoded } => {
            out.put_u8(tag::WRITERS);
            out.put_u64_le(log.0);
            out.put_i64_le(*clock_ms);
            put_bytes(out, encoded);
        }

        Mutation::UpdateRefs { queue, states } => {
            out.put_u8(tag::UPDATE_REFS);
            out.put_u64_le(queue.0);
            put_length(out, states.len());
            for state in states {
                out.put_u64_le(state.queue_offset);
                out.put_u32_le(state.deliveries);
                out.put_i64_le(state.expires_ms);
            }
        }
        Mutation::Settle { queue, queue_offsets } => {
            out.put_u8(tag::SETTLE);
            out.put_u64_le(queue.0);
            put_numbers(out, queue_offsets);
        }

        Mutation::Cursor { name, log, state } => {
            out.put_u8(tag::CURSOR);
            put_bytes(out, name);
            out.put_u64_le(log.0);
            out.put_u8(u8::from(state.is_some()));
            if let Some(state) = state {
                put_cursor(out, state);
            }
        }
        Mutation::Row { table, key, value } => {
            out.put_u8(tag::ROW);
            put_bytes(out, table.as_bytes());
            put_bytes(out, key);
            out.put_u8(u8::from(value.is_some()));
            if let Some(value) = value {
                put_bytes(out, value);
            }
        }
        Mutation::RemoveProducers { log, ids } => {
            out.put_u8(tag::REMOVE_PRODUCERS);
            out.put_u64_le(log.0);
            put_length(out, ids.len());
            ids.iter().for_each(|id| out.put_i64_le(*id));
        }
    }
}

pub(crate) fn put_log(out: &mut Vec<u8>, row: &LogRow) {
    out.put_u64_le(row.log.0);
    out.put_u8(row.mode as u8);
    out.put_u8(u8::from(row.dropped));
    out.put_u64_le(row.first);
    out.put_u64_le(row.next);
    out.put_u64_le(row.lease);
    // Reserved.
    out.put_u32_le(0);
}

pub(crate) fn log(fields: &mut FieldReader) -> Result<LogRow, EntryError> {
    let row = LogRow {
        log: LogId(fields.u64()?),
        mode: mode(fields.u8()?)?,
        dropped: fields.u8()? != 0,
        first: fields.u64()?,
        next: fields.u64()?,
        lease: fields.u64()?,
    };
    // Skip the reserved field.
    fields.u32()?;
    Ok(row)
}

/// The flag of a policy with `indexes_cursors`.
const INDEXES_CURSORS: u8 = 1;
/// The flag of a policy that is followed by `[local age: u64][local bytes: u64]`.
const LOCAL_LIMITS: u8 = 2;
/// The flag of a policy that continues with `[erasure limit: u64]`.
const ERASURE_LIMIT: u8 = 4;
/// The flag of a policy with `is_in_recovery_image`.
const IN_RECOVERY_IMAGE: u8 = 8;
/// The flag of a policy that ends with `[bucket stream: u64]`.
const BUCKET_STREAM: u8 = 16;

pub(crate) fn put_policy(out: &mut Vec<u8>, policy: &RetentionPolicy) {
    out.put_u64_le(policy.max_records.unwrap_or(u64::MAX));
    out.put_u64_le(policy.max_bytes.unwrap_or(u64::MAX));
    out.put_u32_le(policy.max_per_subject.unwrap_or(0));
    out.put_u8(u8::from(policy.discard == DiscardPolicy::New));

    let local_limits = [policy.local_max_age_ms, policy.local_max_bytes];
    let has_local_limits = local_limits != [None, None];
    let mut flags = 0;
    if policy.indexes_cursors {
        flags |= INDEXES_CURSORS;
    }
    if has_local_limits {
        flags |= LOCAL_LIMITS;
    }
    if policy.erase_within_ms.is_some() {
        flags |= ERASURE_LIMIT;
    }
    if policy.is_in_recovery_image {
        flags |= IN_RECOVERY_IMAGE;
    }
    if policy.bucket_stream.is_some() {
        flags |= BUCKET_STREAM;
    }
    out.put_u8(flags);
    out.put_u64_le(policy.dedup_window_ms);

    if has_local_limits {
        // `u64::MAX` stands for `None`, so a limit that is set must stay below it.
        for limit in local_limits {
            out.put_u64_le(limit.map_or(u64::MAX, |limit| limit.min(u64::MAX - 1)));
        }
    }
    if let Some(limit) = policy.erase_within_ms {
        out.put_u64_le(limit);
    }
    if let Some(stream) = policy.bucket_stream {
        out.put_u64_le(stream);
    }
}

pub(crate) fn policy(fields: &mut FieldReader) -> Result<RetentionPolicy, EntryError> {
    let limit = |stored: u64| (stored != u64::MAX).then_some(stored);
    let max_records = limit(fields.u64()?);
    let max_bytes = limit(fields.u64()?);
    let max_per_subject = Some(fields.u32()?).filter(|stored| *stored > 0);
    let discard = if fields.u8()? == 0 { DiscardPolicy::Old } else { DiscardPolicy::New };
    let flags = fields.u8()?;

    Ok(RetentionPolicy {
        max_records,
        max_bytes,
        max_per_subject,
        discard,
        indexes_cursors: flags & INDEXES_CURSORS != 0,
        is_in_recovery_image: flags & IN_RECOVERY_IMAGE != 0,
        dedup_window_ms: fields.u64()?,
        local_max_age_ms: if flags & LOCAL_LIMITS == 0 { None } else { limit(fields.u64()?) },
        local_max_bytes: if flags & LOCAL_LIMITS == 0 { None } else { limit(fields.u64()?) },
        erase_within_ms: if flags & ERASURE_LIMIT == 0 { None } else { Some(fields.u64()?) },
        bucket_stream: if flags & BUCKET_STREAM == 0 { None } else { Some(fields.u64()?) },
    })
}

pub(crate) fn put_cursor(out: &mut Vec<u8>, state: &CursorState) {
    out.put_u64_le(state.floor);
    put_ranges(out, &state.acked);
    put_length(out, state.pending.len());
    for pending in &state.pending {
        out.put_u64_le(pending.offset);
        out.put_u32_le(pending.deliveries);
        out.put_i64_le(pending.deadline_ms);
    }
}

pub(crate) fn cursor(fields: &mut FieldReader) -> Result<CursorState, EntryError> {
    Ok(CursorState {
        floor: fields.u64()?,
        acked: ranges(fields)?,
        pending: fields.list(20, |fields| {
            let offset = fields.u64()?;
            let deliveries = fields.u32()?;
            Ok(PendingRecord { offset, deliveries, deadline_ms: fields.i64()? })
        })?,
    })
}

pub(crate) fn put_ranges(out: &mut Vec<u8>, ranges: &[Range<Offset>]) {
    put_length(out, ranges.len());
    for range in ranges {
        out.put_u64_le(range.start);
        out.put_u64_le(range.end);
    }
}

pub(crate) fn ranges(fields: &mut FieldReader) -> Result<Vec<Range<Offset>>, EntryError> {
    fields.list(16, |fields| Ok(fields.u64()?..fields.u64()?))
}

pub(crate) fn put_producer_state(out: &mut Vec<u8>, window: &ProducerState) {
    out.put_i16_le(window.epoch);
    put_length(out, window.batches.len());
    for batch in &window.batches {
        out.put_i32_le(batch.first_sequence);
        out.put_i32_le(batch.last_sequence);
        out.put_u64_le(batch.base);
        out.put_u64_le(batch.last);
    }
    out.put_i64_le(window.written_ms);
}

pub(crate) fn producer_state(fields: &mut FieldReader) -> Result<ProducerState, EntryError> {
    let epoch = fields.u16()?.cast_signed();
    let batches = fields.list(24, |fields| {
        Ok(ProducerBatch {
            first_sequence: fields.u32()?.cast_signed(),
            last_sequence: fields.u32()?.cast_signed(),
            base: fields.u64()?,
            last: fields.u64()?,
        })
    })?;
    Ok(ProducerState { epoch, batches: batches.into(), written_ms: fields.i64()? })
}

/// Decodes the mutations in a META frame, in order.
///
/// # Errors
///
/// Returns [`EntryError`] if a mutation is invalid or was written by a newer version.
pub(crate) fn mutations(frame: &Frame) -> Result<Vec<Mutation>, EntryError> {
    let mut fields = FieldReader { rest: frame.body.clone(), field: "mutation" };
    let mut mutations = Vec::new();
    while !fields.rest.is_empty() {
        mutations.push(mutation(&mut fields)?);
    }
    Ok(mutations)
}

/// Reads one mutation of [`put_mutation`].
fn mutation(fields: &mut FieldReader) -> Result<Mutation, EntryError> {
    Ok(match fields.u8()? {
        tag::LOG => Mutation::Log(log(fields)?),
        tag::POLICY => {
            Mutation::SetRetention { log: LogId(fields.u64()?), policy: policy(fields)? }
        }
        tag::DELETE => Mutation::Delete { log: LogId(fields.u64()?), ranges: ranges(fields)? },
        tag::UNPIN => Mutation::Unpin { log: LogId(fields.u64()?), ranges: ranges(fields)? },
        tag::EXCLUDE => Mutation::Exclude { log: LogId(fields.u64()?), ranges: ranges(fields)? },
        tag::WRITERS => Mutation::SetWriters {
            log: LogId(fields.u64()?),
            clock_ms: fields.i64()?,
            encoded: fields.bytes()?,
        },
        tag::SIZES => Mutation::SetSizes {
            log: LogId(fields.u64()?),
            runs: sizes::decode(&fields.bytes()?).ok_or(EntryError("sizes"))?,
        },
        tag::SUBJECTS => {
            Mutation::CountSubjects { log: LogId(fields.u64()?), older: subject_offsets(fields)? }
        }
        tag::ADOPT => Mutation::Adopt {
            log: LogId(fields.u64()?),
            extent: extent(fields)?,
            subjects: subject_offsets(fields)?,
        },

        tag::SETTLE => {
            Mutation::Settle { queue: LogId(fields.u64()?), queue_offsets: fields.numbers()? }
        }
        tag::UPDATE_REFS => Mutation::UpdateRefs {
            queue: LogId(fields.u64()?),
            states: fields.list(REF_STATE_BYTES, |fields| {
                let queue_offset = fields.u64()?;
                let deliveries = fields.u32()?;
                Ok(RefState { queue_offset, deliveries, expires_ms: fields.i64()? })
            })?,
        },

        tag::CURSOR => {
            // Copy the name, because the state keeps it, and a slice would keep the whole group in
            // memory.
            let name = Bytes::copy_from_slice(&fields.bytes()?);
            let log = LogId(fields.u64()?);
            let state = if fields.u8()? == 0 { None } else { Some(cursor(fields)?) };
            Mutation::Cursor { name, log, state }
        }
        tag::ROW => {
            let table = String::from_utf8(fields.bytes()?.to_vec());
            let table = Cow::Owned(table.map_err(|_| EntryError("table"))?);
            let key = fields.bytes()?;
            let value = if fields.u8()? == 0 { None } else { Some(fields.bytes()?) };
            Mutation::Row { table, key, value }
        }
        tag::REMOVE_PRODUCERS => Mutation::RemoveProducers {
            log: LogId(fields.u64()?),
            ids: fields.list(8, FieldReader::i64)?,
        },
        _ => return Err(EntryError("kind")),
    })
}

fn mode(byte: u8) -> Result<WriteMode, EntryError> {
    let known = [WriteMode::Memory, WriteMode::Async, WriteMode::Durable];
    known.into_iter().find(|mode| *mode as u8 == byte).ok_or(EntryError("mode"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::frame::{FrameKind, decode};
    use crate::format::group::GroupBuilder;

    /// Encodes a frame with the given body and decodes it again.
    fn frame(kind: FrameKind, flags: u8, body: impl FnOnce(&mut Vec<u8>)) -> Frame {
        let mut group = GroupBuilder::new();
        group.push(kind, flags, 1, |_| {}, body).expect("short");
        let bytes = Bytes::copy_from_slice(group.seal(&[1; 16], 1, 0, 0));
        decode(&bytes, 64, crate::format::frame::seed(&[1; 16])).expect("valid")
    }

    fn subject(text: &'static str) -> Subject {
        Subject::from_canonical(Bytes::from_static(text.as_bytes())).expect("canonical")
    }

    fn runs() -> Vec<sizes::SizeRun> {
        let batch =
            sizes::SizeRun { base: 10, count: 2, bytes: 300, is_batch: true, is_average: false };
        vec![batch, sizes::SizeRun { base: 12, count: 1, bytes: 20, is_batch: false, ..batch }]
    }

    fn mutation() -> BatchMeta {
        let a = subject("a/b");
        let b = subject("c");
        BatchMeta {
            log: LogId(3),
            base: 10,
            last: 12,
            max_timestamp_ms: -5,
            subjects: Subjects::Each([a.clone(), a, b].into()),
            targets: vec![BatchRef { index: 2, queue: LogId(9), queue_offset: 77, priority: 3 }],
            appended_ms: 6,
            is_copy: false,
            staged_bytes: 0,
            dedup_ids: vec![(1, u128::MAX - 5)],
            sizes: Vec::new(),
            producer: Some(Producer {
                id: 4,
                epoch: 2,
                first_sequence: 8,
                count: 3,
                kind: BatchKind::Transactional,
            }),
        }
    }

    #[test]
    fn batch_and_columns_round_trip() {
        let written = BatchMeta { sizes: runs(), ..mutation() };
        let frame = frame(FrameKind::Data, 0, |out| {
            put_batch(out, &written, |out| out.extend_from_slice(&[7; 70]));
        });
        assert_eq!(payload(&frame).as_deref(), Ok(&[7; 70][..]));
        assert_eq!(
            format!("{:?}", batch(&frame, 6)),
            format!("{:?}", Ok::<_, EntryError>(written))
        );
    }

    #[test]
    fn every_mutation_round_trips() {
        let row = LogRow {
            log: LogId(1),
            mode: WriteMode::Async,
            first: 2,
            next: 3,
            lease: 4,
            dropped: true,
        };
        let key = Bytes::from("k");
        let acked = std::iter::once(2..3).collect();
        let pending = vec![PendingRecord { offset: 1, deliveries: 7, deadline_ms: -1 }];
        let policy = RetentionPolicy {
            max_records: Some(3),
            max_bytes: None,
            max_per_subject: Some(1),
            discard: DiscardPolicy::New,
            indexes_cursors: true,
            dedup_window_ms: 9,
            local_max_age_ms: None,
            local_max_bytes: Some(0),
            erase_within_ms: Some(7),
            is_in_recovery_image: true,
            bucket_stream: Some(8),
        };
        let released = RefState { queue_offset: 4, deliveries: 2, expires_ms: 8 };
        let written = [
            Mutation::Log(row),
            Mutation::SetSizes { log: LogId(1), runs: runs() },
            Mutation::Delete { log: LogId(1), ranges: vec![1..3, 9..u64::MAX] },
            Mutation::Unpin { log: LogId(1), ranges: vec![4..6, 7..8] },
            Mutation::SetRetention { log: LogId(1), policy },
            Mutation::SetRetention { log: LogId(1), policy: RetentionPolicy::default() },
            Mutation::UpdateRefs { queue: LogId(2), states: vec![released] },
            Mutation::Settle { queue: LogId(2), queue_offsets: vec![] },
            Mutation::Cursor { name: key.clone(), log: LogId(1), state: None },
            Mutation::Cursor {
                name: key.clone(),
                log: LogId(1),
                state: Some(CursorState { floor: 1, acked, pending }),
            },
            Mutation::Row { table: "t".into(), key: key.clone(), value: Some(Bytes::new()) },
            Mutation::Row { table: "t".into(), key, value: None },
            Mutation::RemoveProducers { log: LogId(1), ids: vec![-7, 3] },
            Mutation::Exclude { log: LogId(1), ranges: vec![4..6, 7..8] },
            Mutation::SetWriters { log: LogId(1), clock_ms: 5, encoded: Bytes::from("state") },
        ];
        let frame = frame(FrameKind::Meta, 0, |out| {
            for mutation in &written {
                put_mutation(out, mutation);
            }
        });
        let read = mutations(&frame).expect("valid");
        assert_eq!(format!("{read:?}"), format!("{written:?}"));
    }

    #[test]
    fn decode_rejects_truncated_or_corrupt_bodies_without_panic() {
        let mut body = Vec::new();
        put_batch(&mut body, &mutation(), |out| out.extend_from_slice(&[7; 70]));
        for cut in 0..body.len() {
            let frame = frame(FrameKind::Data, 0, |out| out.extend_from_slice(&body[..cut]));
            assert!(batch(&frame, 0).is_err(), "{cut}");
        }
        for at in 0..body.len() {
            let mut bad = body.clone();
            bad[at] = 0xff;
            let _ = batch(&frame(FrameKind::Data, 0, |out| out.extend_from_slice(&bad)), 0);
            let _ = mutations(&frame(FrameKind::Meta, 0, |out| out.extend_from_slice(&bad)));
        }
    }

    #[test]
    fn copied_batch_keeps_its_own_time() {
        let mut body = Vec::new();
        put_batch(&mut body, &BatchMeta { is_copy: true, sizes: runs(), ..mutation() }, |_| {});
        let read = crate::parts::decode_batch_meta(body.into(), 99).unwrap();
        assert_eq!((read.appended_ms, read.sizes), (6, runs()));
    }
}
