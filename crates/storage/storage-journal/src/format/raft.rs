//! RAFT frames, which make the WAL the log of a replica (ADR 65). The flags of a frame give its type.
//!
//! ```text
//! 1 entry     [id][kind: u8] and
//!             0 blank   1 membership: [bytes]   2 epoch
//!             3 group:  [epoch: u64][sequence: u64][effective: u8][frames: u32]
//!                       [clock_ms: i64][control: u8]
//! 2 metadata  [bytes]
//! 3 truncate  [index: u64]       the entries from this index on are removed
//! 4 purge     [id]               the entries up to this one are no longer readable
//! 5 commit    [index: u64]       the entries up to this index are committed
//! id          [term: u64][leader: u64][index: u64]
//! ```
//!
//! A *WAL group* is one write to this node's WAL, and can hold several entries. A *planned group*
//! is the payload of one entry: the DATA and META frames that the leader has planned together.
//!
//! In the WAL, these frames follow the RAFT frame of their entry. Between nodes, the *content* of a
//! planned group is a header and these frames, without checksums:
//!
//! ```text
//!  0 [version: u8][control: u8][zeros]
//!  8 [clock_ms: i64][zeros]
//! 64 frames
//! ```

use bytes::{BufMut, Bytes};
use storage::compression::block::{is_precompressed, looks_random};
use storage::compression::transit::Selection;
use storage::replica::{Entry, EntryId, EntryPayload, PlannedGroup};

use crate::format::codec::{EntryError, FieldReader, put_length};
use crate::format::entry::payload_of;
use crate::format::frame::{self, Frame, FrameError, FrameKind};
use crate::format::group::{GroupBuilder, HEADER_BYTES, frame_starts};

const ENTRY: u8 = 1;
const METADATA: u8 = 2;
const TRUNCATE: u8 = 3;
const PURGE: u8 = 4;
const COMMIT: u8 = 5;
const CONTENT_VERSION: u8 = 1;

/// The stored kind of each entry payload.
mod payload_kind {
    pub(super) const BLANK: u8 = 0;
    pub(super) const MEMBERSHIP: u8 = 1;
    pub(super) const EPOCH: u8 = 2;
    pub(super) const GROUP: u8 = 3;
}

/// The header of a planned group's content.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ContentHeader {
    /// The clock of the shard when the group was planned.
    pub(crate) clock_ms: i64,
    /// `true` if the group only frees space.
    pub(crate) is_control: bool,
}

impl ContentHeader {
    pub(crate) fn encode(self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        frame::put(&mut bytes, 0, &[CONTENT_VERSION, u8::from(self.is_control)]);
        frame::put(&mut bytes, 8, &self.clock_ms.to_le_bytes());
        bytes
    }

    pub(crate) fn decode(content: &[u8]) -> Result<Self, EntryError> {
        let clock_ms = frame::u64_at(content, 8).unwrap_or_default().cast_signed();
        let header = Self { clock_ms, is_control: content.get(1) == Some(&1) };
        // Encoding it again also checks the version and the zeros.
        if content.starts_with(&header.encode()) { Ok(header) } else { Err(EntryError("header")) }
    }
}

/// Selects the header and the DATA frames of a planned group's content, except for the batches that
/// are compressed already or random. Rows are in META frames.
pub(crate) fn select_records(content: &[u8]) -> Selection {
    let mut selection = Selection::default();
    let Some(frames) = content.get(HEADER_BYTES..) else { return selection };
    selection.add(0..HEADER_BYTES, 0);

    let ends = frame_starts(frames).skip(1).chain([frames.len()]);
    for (start, end) in frame_starts(frames).zip(ends) {
        let frame = &frames[start..end];
        if frame::has_kind(frame, FrameKind::Data)
            && let Some(batch) = payload_of(frame)
            && !is_precompressed(batch)
            && !looks_random(batch)
        {
            selection.add(HEADER_BYTES + start..HEADER_BYTES + end, batch.len());
        }
    }
    selection
}

/// A change of the log other than an entry.
#[derive(Clone, Debug)]
pub(crate) enum Control {
    Metadata(Bytes),
    Truncate(u64),
    Purge(EntryId),
    Commit(u64),
}

/// One record of a WAL group.
#[derive(Debug)]
pub(crate) enum Record {
    Entry {
        entry: Entry,
        /// `false` for a planned group that every replica skips.
        is_effective: bool,
        /// The position of the entry's DATA and META frames in the WAL group.
        frames_at: usize,
    },
    Control(Control),
}

/// Returns `true` if a RAFT frame contains the identity and the vote of a node.
pub(crate) fn is_metadata(frame: &Frame) -> bool {
    frame.flags == METADATA
}

pub(crate) fn put_id(out: &mut Vec<u8>, id: EntryId) {
    [id.term, id.leader, id.index].into_iter().for_each(|number| out.put_u64_le(number));
}

pub(crate) fn id(fields: &mut FieldReader) -> Result<EntryId, EntryError> {
    Ok(EntryId { term: fields.u64()?, leader: fields.u64()?, index: fields.u64()? })
}

/// Appends the frame of a control record, whose metadata must have been limited.
pub(crate) fn push_control(wal_group: &mut GroupBuilder, control: &Control) {
    let kind = match control {
        Control::Metadata(_) => METADATA,
        Control::Truncate(_) => TRUNCATE,
        Control::Purge(_) => PURGE,
        Control::Commit(_) => COMMIT,
    };
    let body = |out: &mut Vec<u8>| match control {
        Control::Metadata(metadata) => out.put_slice(metadata),
        Control::Truncate(index) | Control::Commit(index) => out.put_u64_le(*index),
        Control::Purge(id) => put_id(out, *id),
    };
    push_raft_frame(wal_group, kind, body).expect("a control record is short");
}

/// Appends an entry whose content is valid: its RAFT frame, and then its DATA and META frames.
/// Returns the position of the latter in `wal_group`. `is_effective` is `false` for a planned group
/// that every replica skips.
pub(crate) fn push_entry(
    wal_group: &mut GroupBuilder,
    entry: &Entry,
    is_effective: bool,
) -> Result<usize, FrameError> {
    push_raft_frame(wal_group, ENTRY, |out| put_entry(out, entry, is_effective))?;
    Ok(wal_group.extend(planned_frames(entry)))
}

fn push_raft_frame(
    wal_group: &mut GroupBuilder,
    kind: u8,
    body: impl Fn(&mut Vec<u8>),
) -> Result<(), FrameError> {
    let entries = 1;
    let no_extension = |_: &mut Vec<u8>| {};
    wal_group.push(FrameKind::Raft, kind, entries, no_extension, body)?;
    Ok(())
}

/// Returns the DATA and META frames of an entry. Only a planned group has any.
fn planned_frames(entry: &Entry) -> &[u8] {
    let EntryPayload::Group(planned) = &entry.payload else { return &[] };
    planned.content.get(HEADER_BYTES..).unwrap_or_default()
}

/// Encodes the body of an entry's RAFT frame.
fn put_entry(out: &mut Vec<u8>, entry: &Entry, is_effective: bool) {
    put_id(out, entry.id);
    match &entry.payload {
        EntryPayload::Blank => out.put_u8(payload_kind::BLANK),
        EntryPayload::Membership(members) => {
            out.put_u8(payload_kind::MEMBERSHIP);
            out.put_slice(members);
        }
        EntryPayload::Epoch => out.put_u8(payload_kind::EPOCH),
        EntryPayload::Group(planned) => {
            let header = ContentHeader::decode(&planned.content).unwrap_or_default();
            out.put_u8(payload_kind::GROUP);
            out.put_u64_le(planned.epoch);
            out.put_u64_le(planned.sequence);
            out.put_u8(u8::from(is_effective));
            put_length(out, frame_starts(planned_frames(entry)).count());
            out.put_i64_le(header.clock_ms);
            out.put_u8(u8::from(header.is_control));
        }
    }
}

/// Decodes the frames of a WAL group that a replica has written.
pub(crate) fn records(frames: &[Frame]) -> Result<Vec<Record>, EntryError> {
    let mut records = Vec::new();
    let mut rest = frames;
    while let Some(frame) = rest.split_off_first() {
        // Every record starts with a RAFT frame. `entry` takes the DATA and META frames from
        // `rest`.
        if frame.kind != FrameKind::Raft {
            return Err(EntryError("frame type"));
        }

        let mut fields = FieldReader { rest: frame.body.clone(), field: "Raft record" };
        records.push(match frame.flags {
            ENTRY => {
                let (entry, is_effective) = entry(fields, &mut rest)?;
                let frames_at = frame.at + frame::padded(frame.length);
                Record::Entry { entry, is_effective, frames_at }
            }
            METADATA => Record::Control(Control::Metadata(frame.body.to_vec().into())),
            TRUNCATE => Record::Control(Control::Truncate(fields.u64()?)),
            PURGE => Record::Control(Control::Purge(id(&mut fields)?)),
            COMMIT => Record::Control(Control::Commit(fields.u64()?)),
            _ => return Err(EntryError("frame type")),
        });
    }
    Ok(records)
}

/// Decodes an entry, and takes its frames from `following`. The flag is `false` for a planned
/// group that every replica skips.
fn entry(mut fields: FieldReader, following: &mut &[Frame]) -> Result<(Entry, bool), EntryError> {
    let id = id(&mut fields)?;
    let mut is_effective = true;
    let payload = match fields.u8()? {
        payload_kind::BLANK => EntryPayload::Blank,
        payload_kind::MEMBERSHIP => EntryPayload::Membership(Bytes::copy_from_slice(&fields.rest)),
        payload_kind::EPOCH => EntryPayload::Epoch,
        payload_kind::GROUP => {
            let epoch = fields.u64()?;
            let sequence = fields.u64()?;
            is_effective = fields.u8()? != 0;
            let frame_count = fields.u32()? as usize;
            let header = ContentHeader { clock_ms: fields.i64()?, is_control: fields.u8()? != 0 };

            let frames = following.split_off(..frame_count);
            let content = frames.and_then(|frames| content(header, frames));
            let content = content.ok_or(EntryError("frames"))?;
            EntryPayload::Group(PlannedGroup { epoch, sequence, content })
        }
        _ => return Err(EntryError("kind")),
    };
    Ok((Entry { id, payload }, is_effective))
}

/// Rebuilds the content of a planned group from its stored frames.
fn content(header: ContentHeader, frames: &[Frame]) -> Option<Bytes> {
    let length: usize = frames.iter().map(|frame| frame::padded(frame.length)).sum();
    let mut out = Vec::with_capacity(HEADER_BYTES + length);
    out.extend_from_slice(&header.encode());
    for Frame { kind, flags, entries, body, .. } in frames {
        frame::encode(&mut out, *kind, *flags, *entries, |_| {}, |out| out.put_slice(body)).ok()?;
    }
    Some(out.into())
}

#[cfg(test)]
mod tests {
    use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

    use storage::compression::block::Backoff;
    use storage::compression::transit;
    use storage::state::mutation::{BatchMeta, Mutation};
    use storage::{LogId, Subjects};

    use super::*;
    use crate::format::entry::{put_batch, put_mutation};

    /// Returns a group with a row between two batches.
    fn group_with_row(records: &[u8], value: &'static str) -> Bytes {
        let meta = BatchMeta {
            log: LogId(1),
            base: 0,
            last: 0,
            max_timestamp_ms: 0,
            appended_ms: 0,
            is_copy: false,
            staged_bytes: 0,
            subjects: Subjects::One(model::render::mqtt::parse(&"a".into()).unwrap()),
            targets: Vec::new(),
            producer: None,
            dedup_ids: Vec::new(),
            sizes: Vec::new(),
        };
        let batch = |out: &mut Vec<u8>| put_batch(out, &meta, |out| out.put(records));
        let row = Mutation::Row {
            table: "rules".into(),
            key: "secrets/a".into(),
            value: Some(value.into()),
        };

        let mut group = GroupBuilder::new();
        group.push(FrameKind::Data, 0, 1, |_| {}, batch).unwrap();
        group.push(FrameKind::Meta, 0, 1, |_| {}, |out| put_mutation(out, &row)).unwrap();
        group.push(FrameKind::Data, 0, 1, |_| {}, batch).unwrap();
        group.into_content(&ContentHeader::default().encode())
    }

    #[test]
    fn random_records_start_no_backoff_for_the_next_group() {
        let mut backoff = Backoff::default();
        let mut shrinks = |records: &[u8]| {
            let content = group_with_row(records, "");
            transit::compress(&content, &select_records(&content), &mut backoff).is_some()
        };
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        let random: Vec<u8> = (0..1_200).map(|at: u32| hasher.hash_one(at) as u8).collect();
        assert!(!shrinks(&random));
        assert!(shrinks(&[7; 1_200]));
    }

    #[test]
    fn records_are_compressed_and_rows_are_not() {
        let size_with = |value| {
            let content = group_with_row("password=guess".repeat(100).as_bytes(), value);
            let selection = select_records(&content);
            let compressed =
                transit::compress(&content, &selection, &mut Backoff::default()).unwrap();
            assert_eq!(transit::decompress(&compressed).unwrap(), content);
            assert!(compressed.len() < content.len() / 5);
            compressed.len()
        };
        assert_eq!(size_with("password=guess"), size_with("Xw3#9fLq0Tz1kQ"));
    }
}
