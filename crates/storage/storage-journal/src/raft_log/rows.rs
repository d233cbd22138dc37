//! The rows in which a replica stores its position. They belong to the node and are not replicated.
//!
//! ```text
//! position    [present: u8][applied id][lsn: u64][present: u8][epoch: u64][sequence: u64]
//!             [clock_ms: i64][local clock_ms: i64]
//! membership  [id][bytes]
//! leaders     [n: u32]([id])*
//! metadata    [bytes]
//! purged      [id]
//! replaced    [lsn: u64]
//! spans/<20-digit segment>   [n: u32]([first index: u64][next index: u64][start: u64][end: u64])*
//! ```

use std::sync::Arc;

use bytes::{BufMut, Bytes};
use storage::replica::EntryId;
use storage::state::State;
use storage::state::mutation::Mutation;

use super::spans::Span;
use super::{NextGroup, Position, RaftLog};
use crate::format::codec::{EntryError, FieldReader, put_length};
use crate::format::raft;
use crate::wal::BatchLocation;

/// The name of the table.
pub(crate) const TABLE: &str = crate::maintenance::snapshot::REPLICA_TABLE;
const POSITION: &str = "position";
const MEMBERSHIP: &str = "membership";
const LEADERS: &str = "leaders";
const METADATA: &str = "metadata";
const PURGED: &str = "purged";
const REPLACED: &str = "replaced";
const SPANS: &str = "spans/";

/// Returns `true` for the tables that are not replicated.
pub(crate) fn is_local(table: &str) -> bool {
    table.starts_with('.')
}

fn set(state: &mut State<BatchLocation>, key: impl Into<Bytes>, value: Option<Vec<u8>>) {
    let key = key.into();
    let value = value.map(Bytes::from);
    state.apply(&Mutation::Row { table: TABLE.into(), key, value });
}

fn get(state: &State<BatchLocation>, key: &'static str) -> Option<FieldReader> {
    state.get(TABLE, key.as_bytes()).map(|rest| FieldReader { rest, field: key })
}

fn encode_position(out: &mut Vec<u8>, position: &Position) {
    out.put_u8(u8::from(position.applied.is_some()));
    raft::put_id(out, position.applied.unwrap_or_default());
    out.put_u64_le(position.lsn);
    out.put_u8(u8::from(position.next_group.is_some()));
    out.put_u64_le(position.next_group.map_or(0, |next| next.epoch));
    out.put_u64_le(position.next_group.map_or(0, |next| next.sequence));
    out.put_i64_le(position.clock_ms);
    out.put_i64_le(position.local_clock_ms);
}

fn decode_position(fields: &mut FieldReader) -> Result<Position, EntryError> {
    // The fields of an absent value are stored too.
    let has_applied = fields.u8()? != 0;
    let applied = raft::id(fields)?;
    let lsn = fields.u64()?;
    let has_epoch = fields.u8()? != 0;
    let next_group = NextGroup { epoch: fields.u64()?, sequence: fields.u64()? };

    Ok(Position {
        applied: has_applied.then_some(applied),
        lsn,
        next_group: has_epoch.then_some(next_group),
        clock_ms: fields.i64()?,
        local_clock_ms: fields.i64()?,
    })
}

/// Returns the position that belongs to a state.
pub(crate) fn position(state: &State<BatchLocation>) -> Result<Position, EntryError> {
    get(state, POSITION).map_or(Ok(Position::default()), |mut fields| decode_position(&mut fields))
}

/// The part of a log that a snapshot passes on.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogHead {
    pub(crate) position: Position,
    pub(crate) membership: Option<(EntryId, Bytes)>,
    /// See [`storage::replica::ReplicaState::leaders`].
    leaders: Arc<[EntryId]>,
}

impl LogHead {
    /// Decodes rows of the table, and ignores those that belong to one node.
    pub(crate) fn from_rows(rows: &[(Bytes, Bytes)]) -> Result<Self, EntryError> {
        let get = |field: &'static str| {
            let (_, value) = rows.iter().find(|(key, _)| key == field)?;
            Some(FieldReader { rest: value.clone(), field })
        };
        let position = get(POSITION).map(|mut fields| decode_position(&mut fields)).transpose()?;
        let membership = get(MEMBERSHIP)
            .map(|mut fields| raft::id(&mut fields).map(|id| (id, fields.rest)))
            .transpose()?;
        let leaders = get(LEADERS).map(|mut fields| fields.list(24, raft::id)).transpose()?;
        let leaders = leaders.unwrap_or_default().into();
        Ok(Self { position: position.unwrap_or_default(), membership, leaders })
    }

    /// Reverses [`Self::from_rows`].
    pub(crate) fn rows(&self) -> Vec<(Bytes, Bytes)> {
        let mut rows = vec![(POSITION, position_value(&self.position))];
        rows.push((LEADERS, leaders_value(&self.leaders)));
        if let Some((id, members)) = &self.membership {
            rows.push((MEMBERSHIP, membership_value(*id, members)));
        }
        rows.into_iter().map(|(key, value)| (key.into(), value.into())).collect()
    }

    /// Returns `true` if the applied entries reach an entry, and do not contradict it.
    pub(crate) fn may_contain(&self, id: EntryId) -> bool {
        let leader = self.leaders.iter().rfind(|first| first.index <= id.index);
        self.position.applied.is_some_and(|applied| id.index <= applied.index)
            && leader.is_none_or(|first| (first.term, first.leader) == (id.term, id.leader))
    }
}

/// Stores the log of a replica that has installed a snapshot. `head` has this node's LSN and clock.
/// The groups up to that LSN belong to the state that the snapshot has replaced.
pub(crate) fn put_installed(state: &mut State<BatchLocation>, head: &LogHead, metadata: &[u8]) {
    for (key, value) in head.rows() {
        set(state, key, Some(value.into()));
    }
    if let Some(applied) = head.position.applied {
        put_purged(state, applied);
    }
    put_metadata(state, metadata);
    set(state, REPLACED, Some(head.position.lsn.to_le_bytes().into()));
}

/// Returns the log that belongs to a checkpoint.
pub(super) fn load(state: &State<BatchLocation>) -> Result<RaftLog, EntryError> {
    let LogHead { position, membership, leaders } =
        LogHead::from_rows(&state.scan(TABLE, &[], usize::MAX))?;
    Ok(RaftLog {
        leaders,
        position,
        membership,
        metadata: get(state, METADATA).map(|fields| fields.rest).unwrap_or_default(),
        purged: get(state, PURGED).map(|mut fields| raft::id(&mut fields)).transpose()?,
        replaced_lsn: get(state, REPLACED).map(|mut fields| fields.u64()).transpose()?,
        ..RaftLog::default()
    })
}

fn position_value(position: &Position) -> Vec<u8> {
    let mut value = Vec::with_capacity(80);
    encode_position(&mut value, position);
    value
}

fn membership_value(id: EntryId, members: &[u8]) -> Vec<u8> {
    let mut value = Vec::new();
    raft::put_id(&mut value, id);
    value.put_slice(members);
    value
}

fn leaders_value(leaders: &[EntryId]) -> Vec<u8> {
    let mut value = Vec::new();
    put_length(&mut value, leaders.len());
    leaders.iter().for_each(|id| raft::put_id(&mut value, *id));
    value
}

pub(super) fn put_position(state: &mut State<BatchLocation>, position: &Position) {
    set(state, POSITION, Some(position_value(position)));
}

pub(super) fn put_membership(state: &mut State<BatchLocation>, id: EntryId, members: &[u8]) {
    set(state, MEMBERSHIP, Some(membership_value(id, members)));
}

pub(super) fn put_leaders(state: &mut State<BatchLocation>, leaders: &[EntryId]) {
    set(state, LEADERS, Some(leaders_value(leaders)));
}

pub(super) fn put_metadata(state: &mut State<BatchLocation>, metadata: &[u8]) {
    set(state, METADATA, Some(metadata.to_vec()));
}

pub(super) fn put_purged(state: &mut State<BatchLocation>, id: EntryId) {
    let mut value = Vec::new();
    raft::put_id(&mut value, id);
    set(state, PURGED, Some(value));
}

/// Stores the spans of one segment, so that recovery need not read it after it has been flushed.
pub(crate) fn put_spans(state: &mut State<BatchLocation>, spans: &[Span]) {
    let Some(segment) = spans.first().map(|span| span.segment) else {
        debug_assert!(false, "the caller passes only segments that have a span");
        return;
    };

    let mut value = Vec::new();
    put_length(&mut value, spans.len());
    for Span { indexes, bytes, .. } in spans {
        for number in [indexes.start, indexes.end, bytes.start, bytes.end] {
            value.put_u64_le(number);
        }
    }
    set(state, format!("{SPANS}{segment:020}"), Some(value));
}

/// The row with the spans of one segment.
struct SpanRow {
    key: Bytes,
    segment: u64,
    value: Bytes,
}

/// Returns the span rows of the segments below `end`.
fn span_rows(state: &State<BatchLocation>, end: u64) -> Vec<SpanRow> {
    let parse = |(key, value): (Bytes, Bytes)| {
        let segment: u64 = str::from_utf8(&key).ok()?.strip_prefix(SPANS)?.parse().ok()?;
        (segment < end).then_some(SpanRow { key, segment, value })
    };
    state.scan(TABLE, SPANS.as_bytes(), usize::MAX).into_iter().map_while(parse).collect()
}

/// Returns the stored spans of the segments below `end`, in order.
pub(super) fn spans(state: &State<BatchLocation>, end: u64) -> Result<Vec<Span>, EntryError> {
    let mut spans = Vec::new();
    for SpanRow { segment, value: rest, .. } in span_rows(state, end) {
        spans.extend(FieldReader { rest, field: "spans" }.list(32, |fields| {
            let indexes = fields.u64()?..fields.u64()?;
            Ok(Span { indexes, segment, bytes: fields.u64()?..fields.u64()? })
        })?);
    }
    Ok(spans)
}

/// Removes the stored spans of the segments below `end`.
pub(crate) fn remove_spans(state: &mut State<BatchLocation>, end: u64) {
    for SpanRow { key, .. } in span_rows(state, end) {
        set(state, key, None);
    }
}

/// Removes all rows, when a replica becomes a single node.
pub(crate) fn remove_all(state: &mut State<BatchLocation>) {
    for (key, _) in state.scan(TABLE, &[], usize::MAX) {
        set(state, key, None);
    }
}
