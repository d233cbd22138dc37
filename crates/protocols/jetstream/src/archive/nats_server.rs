//! Converts the archive of nats-server 2.15 to the entries of this server's archive.
//!
//! ```text
//! archive = "NATSARC1" state consumer* message* end
//! entry   = [name length][time][sequence][header length][payload length][name][headers][payload]
//! ```
//!
//! The numbers are varints, and the time is in nanoseconds with zigzag encoding. The name of a message
//! is its subject. The other entries have the sequence 0: `state.json`, `consumers/NAME`, and the end
//! without a name.

use std::collections::{BTreeMap, VecDeque};

use broker_api::{ConsumerState, FoundRecord, UnsettledRecord};
use bytes::{Buf, Bytes, BytesMut};
use model::fields::SourceProtocol;
use model::record::{RawProperties, Record};
use model::render;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::frames::take_varint;
use super::{ArchiveEntry, CORRUPT, EntryLimits, NextEntry, TOO_LARGE};
use crate::name::offset;

pub(super) const MAGIC: &[u8] = b"NATSARC1";
/// Maximum size of the five numbers of an entry in bytes.
const HEAD_BYTES_MAX: usize = 50;

#[derive(Debug, Deserialize)]
struct StreamState {
    last_seq: u64,
}

#[derive(Debug, Deserialize)]
struct Consumer<'a> {
    #[serde(borrow)]
    config: &'a RawValue,
    state: Progress,
}

#[derive(Debug, Deserialize)]
struct Progress {
    delivered: SequencePair,
    ack_floor: SequencePair,
    /// The unacknowledged messages, by stream sequence.
    #[serde(default)]
    pending: BTreeMap<u64, Pending>,
    /// The number of deliveries after the first, by stream sequence.
    #[serde(default)]
    redelivered: BTreeMap<u64, u32>,
}

#[derive(Debug, Deserialize)]
struct SequencePair {
    consumer_seq: u64,
    stream_seq: u64,
}

#[derive(Debug, Deserialize)]
struct Pending {
    #[serde(rename = "Sequence")]
    consumer_seq: u64,
}

impl From<Progress> for ConsumerState {
    fn from(Progress { delivered, ack_floor, pending, redelivered }: Progress) -> Self {
        let unsettled = pending.into_iter().filter_map(|(sequence, pending)| {
            Some(UnsettledRecord {
                offset: offset(sequence)?,
                sequence: pending.consumer_seq,
                deliveries: redelivered.get(&sequence).map_or(1, |count| count.saturating_add(1)),
                is_exhausted: false,
            })
        });
        // The offset after a message is its sequence.
        Self {
            next: delivered.stream_seq,
            snapshot_end: 0,
            sequence: delivered.consumer_seq,
            floor_sequence: ack_floor.consumer_seq,
            floor_offset: ack_floor.stream_seq,
            unsettled: unsettled.collect(),
        }
    }
}

/// The state of a conversion.
#[derive(Debug, Default)]
pub(super) struct Converter {
    /// The entries that must follow the records: the end offset and the states of the consumers.
    deferred: VecDeque<ArchiveEntry>,
    deferred_bytes: usize,
    has_ended: bool,
}

impl Converter {
    /// Returns the approximate heap memory in bytes.
    pub(super) fn memory(&self) -> usize {
        self.deferred_bytes
    }

    /// Takes the next entry from the decompressed bytes.
    pub(super) fn take_entry(
        &mut self,
        plain: &mut BytesMut,
        limits: EntryLimits,
    ) -> Result<NextEntry, &'static str> {
        if self.has_ended {
            if !plain.is_empty() {
                return Err(CORRUPT);
            }
            // Only the deferred entries remain. `NextEntry` has no variant for the end, so after
            // them, report that no entry has begun.
            return Ok(self
                .deferred
                .pop_front()
                .map_or(NextEntry::UNKNOWN_LENGTH, NextEntry::Complete));
        }

        // An entry starts with five varints. If they cannot be read, they may still be incomplete.
        let mut rest = &plain[..];
        let numbers = [(); 5].map(|()| take_varint(&mut rest));
        let [Some(name_len), Some(time), Some(sequence), Some(headers_len), Some(payload_len)] =
            numbers
        else {
            return if plain.len() < HEAD_BYTES_MAX {
                Ok(NextEntry::UNKNOWN_LENGTH)
            } else {
                Err(CORRUPT)
            };
        };

        let part_lengths = [name_len, headers_len, payload_len]
            .map(|len| usize::try_from(len).unwrap_or(usize::MAX));
        let entry_length = part_lengths.into_iter().fold(0, usize::saturating_add);
        // An entry that is not a message, such as the state of a consumer, has no offset.
        let message_offset = offset(sequence);
        let limit = if message_offset.is_some() { limits.record_bytes } else { limits.state_bytes };
        if entry_length > limit {
            return Err(TOO_LARGE);
        } else if rest.len() < entry_length {
            return Ok(NextEntry::Missing(entry_length - rest.len()));
        }

        let varint_bytes = plain.len() - rest.len();
        plain.advance(varint_bytes);
        let [name, headers, payload] = part_lengths.map(|length| plain.split_to(length).freeze());
        match message_offset {
            Some(offset) if self.has_stream_state() => {
                message(offset, time, &name, headers, payload).map(NextEntry::Complete)
            }
            // No message may precede the state of the stream.
            Some(_) => Err(CORRUPT),
            None => self.convert(&name, &payload, limits).map(NextEntry::Complete),
        }
    }

    /// Returns `true` once `state.json` has been read, whose end offset starts `deferred`.
    fn has_stream_state(&self) -> bool {
        !self.deferred.is_empty()
    }

    /// Converts an entry that is not a message. nats-server writes the end offset and the
    /// consumers' states before the records, but a restore needs them afterward, so they wait in
    /// `deferred`.
    fn convert(
        &mut self,
        name: &[u8],
        json: &[u8],
        limits: EntryLimits,
    ) -> Result<ArchiveEntry, &'static str> {
        if !self.has_stream_state() {
            // The first entry must be the state of the stream.
            if name != b"state.json" {
                return Err(CORRUPT);
            }
            let state: StreamState = serde_json::from_slice(json).map_err(|_| CORRUPT)?;
            // Sequences start at 1 and offsets at 0, so the last sequence is the end offset.
            self.deferred.push_back(ArchiveEntry::EndOffset(state.last_seq));
            Ok(ArchiveEntry::Header)
        } else if let Some(name) = name.strip_prefix(b"consumers/") {
            let consumer: Consumer<'_> = serde_json::from_slice(json).map_err(|_| CORRUPT)?;
            let state = ConsumerState::from(consumer.state);
            self.deferred_bytes +=
                size_of::<ArchiveEntry>() + name.len() + size_of_val(&state.unsettled[..]);
            if self.deferred_bytes > limits.state_bytes {
                return Err("the states of the consumers in the archive exceed 24 MiB or a \
                            quarter of memory.budget");
            }
            self.deferred
                .push_back(ArchiveEntry::ConsumerState(Bytes::copy_from_slice(name), state));
            Ok(ArchiveEntry::Consumer(Bytes::copy_from_slice(consumer.config.get().as_bytes())))
        } else if name.is_empty() {
            // This entry ends the archive, so the deferred entries follow.
            self.has_ended = true;
            self.deferred.push_back(ArchiveEntry::Trailer);
            self.deferred.pop_front().ok_or(CORRUPT)
        } else {
            Err(CORRUPT)
        }
    }
}

/// Converts a message. `time` is still encoded.
fn message(
    offset: u64,
    time: u64,
    subject: &[u8],
    headers: Bytes,
    payload: Bytes,
) -> Result<ArchiveEntry, &'static str> {
    let subject = render::nats::parse(subject)
        .map_err(|_| "a message of the archive has a subject that is invalid or has a wildcard")?;
    // This reverses the zigzag encoding.
    let nanos = (time >> 1).cast_signed() ^ -(time & 1).cast_signed();
    let timestamp_ms = nanos.div_euclid(1_000_000);

    let mut record = Record { value: Some(payload), timestamp_ms, ..Record::default() };
    if !headers.is_empty() {
        let raw = RawProperties { protocol: SourceProtocol::Nats, block: headers };
        record.properties_mut().raw = Some(raw);
    }
    record.make_persistent();
    Ok(ArchiveEntry::Record(FoundRecord { offset, subject, record }))
}
