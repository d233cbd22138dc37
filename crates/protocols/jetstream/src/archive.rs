//! The archive of a stream snapshot (ADR 54).
//!
//! An archive is a Snappy frame stream, because clients decompress it to show their progress. Its
//! content is a list of entries. All numbers are little endian.
//!
//! ```text
//! entry    = [kind: u8][length: u32][body]
//! 'H'      = "RobustMQ snapshot 1"                       the first entry
//! 'C'      = the configuration of a consumer, as JSON
//! 'R'      = [offset: u64][timestamp: i64][subject length: u16][subject][key, value and headers]
//! 'E'      = [end offset: u64]                           follows the last record
//! 'S'      = [name length: u16][name][five u64][[offset: u64][sequence: u64][deliveries: u32][u8]]*
//! 'Z'      = empty                                       the last entry
//! ```
//!
//! A record ends with its stored form, which is that of Kafka's record batch v2.
//!
//! The reader also accepts the archives of nats-server 2.15, and converts them to these entries.

mod frames;
mod nats_server;

use std::io::Write;

use broker_api::{ConsumerState, FoundRecord, UnsettledRecord};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use model::limits::Limits;
use model::record::Address;
use model::subject::Subject;
use storage::batch::BuiltBy;

const MAGIC: &[u8] = b"RobustMQ snapshot 1";
/// The size of an entry above which its buffer is not kept, in bytes.
const LARGE_ENTRY_BYTES: usize = 80 << 10;
/// Maximum size of the state of a consumer in bytes. It allows for a million unsettled records.
const STATE_BYTES_MAX: usize = 24 << 20;
/// The size by which the entry of a record can exceed the largest message, in bytes.
const RECORD_EXTRA_BYTES: usize = 4 << 20;
const ENTRY_HEAD_BYTES: usize = 5;

const FOREIGN: &str = "the archive was written neither by this version of RobustMQ nor by \
                       nats-server 2.15 or later";
const TOO_LARGE: &str = "an entry of the archive is too large; raise limits.max_message_bytes for a \
                         message, or memory.budget for the state of a consumer";
const CORRUPT: &str = "the archive is corrupt";

/// The maximum sizes of the entries that a reader accepts, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct EntryLimits {
    /// The limit for a record.
    pub record_bytes: usize,
    /// The limit for the state of a consumer, and for all states in an archive of nats-server.
    pub state_bytes: usize,
}

impl From<&Limits> for EntryLimits {
    /// The server derives both of the underlying limits from its memory budget.
    fn from(limits: &Limits) -> Self {
        Self {
            record_bytes: limits.max_message_bytes + RECORD_EXTRA_BYTES,
            state_bytes: limits.max_transaction_bytes.min(STATE_BYTES_MAX),
        }
    }
}

/// One entry of an archive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ArchiveEntry {
    /// The first entry.
    Header,
    /// The JSON configuration of a consumer.
    Consumer(Bytes),
    /// A record of the stream.
    Record(FoundRecord),
    /// The offset after the last record that the stream has had.
    EndOffset(u64),
    /// The name and the state of a consumer.
    ConsumerState(Bytes, ConsumerState),
    /// The last entry.
    Trailer,
}

impl ArchiveEntry {
    /// Encodes and compresses entries. Concatenated results form an archive.
    pub fn encode_all(entries: impl IntoIterator<Item = Self>) -> Bytes {
        let mut plain = Vec::new();
        for entry in entries {
            let start = plain.len();
            plain.put_bytes(0, ENTRY_HEAD_BYTES);
            let kind = entry.write_body(&mut plain);
            let length = u32::try_from(plain.len() - start - ENTRY_HEAD_BYTES).unwrap_or(u32::MAX);
            plain[start] = kind;
            plain[start + 1..start + ENTRY_HEAD_BYTES].copy_from_slice(&length.to_le_bytes());
        }

        let mut encoder = snap::write::FrameEncoder::new(Vec::new());
        // Writing to memory cannot fail.
        let _ = encoder.write_all(&plain);
        encoder.into_inner().unwrap_or_default().into()
    }

    /// Returns the approximate heap memory in bytes.
    pub(crate) fn memory(&self) -> usize {
        match self {
            Self::Header | Self::EndOffset(_) | Self::Trailer => 0,
            Self::Consumer(json) => json.len(),
            Self::Record(found) => found.record.memory(),
            Self::ConsumerState(name, state) => name.len() + size_of_val(&state.unsettled[..]),
        }
    }

    /// Appends the body and returns the kind.
    fn write_body(self, out: &mut Vec<u8>) -> u8 {
        let put_name = |out: &mut Vec<u8>, name: &[u8]| {
            out.put_u16_le(u16::try_from(name.len()).unwrap_or(u16::MAX));
            out.put_slice(name);
        };

        match self {
            Self::Header => {
                out.put_slice(MAGIC);
                b'H'
            }
            Self::Consumer(json) => {
                out.put_slice(&json);
                b'C'
            }
            Self::Record(FoundRecord { offset, subject, record }) => {
                out.put_u64_le(offset);
                out.put_i64_le(record.timestamp_ms);
                put_name(out, subject.as_bytes());
                out.put_slice(&storage::record::encode(&Address::shared(subject), &record));
                b'R'
            }
            Self::EndOffset(end) => {
                out.put_u64_le(end);
                b'E'
            }
            Self::ConsumerState(name, state) => {
                put_name(out, &name);
                let ConsumerState { next, snapshot_end, sequence, .. } = state;
                let numbers =
                    [next, snapshot_end, sequence, state.floor_sequence, state.floor_offset];
                for number in numbers {
                    out.put_u64_le(number);
                }
                for record in state.unsettled {
                    out.put_u64_le(record.offset);
                    out.put_u64_le(record.sequence);
                    out.put_u32_le(record.deliveries);
                    out.put_u8(record.is_exhausted.into());
                }
                b'S'
            }
            Self::Trailer => b'Z',
        }
    }

    /// Decodes the body of an entry. Returns `None` if it is malformed or of an unknown kind.
    fn decode(kind: u8, mut body: Bytes) -> Option<Self> {
        let take_name = |body: &mut Bytes| {
            let length = usize::from(body.try_get_u16_le().ok()?);
            (length <= body.len()).then(|| body.split_to(length))
        };

        Some(match kind {
            b'H' if body == MAGIC => Self::Header,
            b'C' => Self::Consumer(body),
            b'R' => {
                let offset = body.try_get_u64_le().ok()?;
                let time = body.try_get_i64_le().ok()?;
                let subject = Subject::from_canonical(take_name(&mut body)?).ok()?;
                let view = storage::batch::record(offset, time, body).ok()?;
                let (_, record) = storage::record::decode(&subject, &view, BuiltBy::Broker);
                Self::Record(FoundRecord { offset, subject, record })
            }
            b'E' => Self::EndOffset(body.try_get_u64_le().ok()?),
            b'S' => {
                // A slice would keep the whole entry allocated.
                let name = Bytes::copy_from_slice(&take_name(&mut body)?);
                let mut number = || body.try_get_u64_le().ok();
                let mut state = ConsumerState {
                    next: number()?,
                    snapshot_end: number()?,
                    sequence: number()?,
                    floor_sequence: number()?,
                    floor_offset: number()?,
                    unsettled: Vec::new(),
                };
                while !body.is_empty() {
                    state.unsettled.push(UnsettledRecord {
                        offset: body.try_get_u64_le().ok()?,
                        sequence: body.try_get_u64_le().ok()?,
                        deliveries: body.try_get_u32_le().ok()?,
                        is_exhausted: body.try_get_u8().ok()? != 0,
                    });
                }
                Self::ConsumerState(name, state)
            }
            b'Z' => Self::Trailer,
            _ => return None,
        })
    }
}

/// The entry at the start of the decompressed bytes.
#[derive(Debug)]
enum NextEntry {
    Complete(ArchiveEntry),
    /// The entry needs at least this number of further bytes.
    Missing(usize),
}

impl NextEntry {
    /// More bytes are needed to know the length of the entry.
    const UNKNOWN_LENGTH: Self = Self::Missing(1);
}

/// Decodes an archive that arrives in pieces. It decompresses only as far as the next entry, and
/// only when that entry has arrived completely.
#[derive(Debug, Default)]
pub struct ArchiveReader {
    compressed: frames::FrameBuffer,
    plain: BytesMut,
    has_header: bool,
    /// It is set if nats-server has written the archive.
    converter: Option<nats_server::Converter>,
}

impl ArchiveReader {
    /// Adds the next bytes of the archive.
    pub fn push(&mut self, bytes: &[u8]) {
        self.compressed.push(bytes);
    }

    /// Returns the number of buffered bytes.
    pub fn buffered(&self) -> usize {
        self.compressed.len() + self.plain.len()
    }

    /// Returns the approximate heap memory in bytes.
    pub fn memory(&self) -> usize {
        let converter = self.converter.as_ref().map_or(0, nats_server::Converter::memory);
        self.compressed.memory() + self.plain.capacity() + frames::CONTENT_BYTES_MAX + converter
    }

    /// Returns `true` if nats-server has written the archive. Its records then have their header block
    /// as their raw properties, and no parsed headers.
    pub fn is_from_nats_server(&self) -> bool {
        self.converter.is_some()
    }

    /// Returns the next entry, or `None` if it has not arrived completely.
    ///
    /// # Errors
    ///
    /// Returns the reason if the archive is malformed, or an entry exceeds its limit.
    pub fn next_entry(
        &mut self,
        limits: EntryLimits,
    ) -> Result<Option<ArchiveEntry>, &'static str> {
        // Decompress one frame after the other into `plain`, until that has a complete entry.
        loop {
            let bytes_before = self.plain.len();
            let missing = match self.take_entry(limits)? {
                NextEntry::Complete(entry) => {
                    let entry_bytes = bytes_before - self.plain.len();
                    if entry_bytes > LARGE_ENTRY_BYTES.max(self.plain.len()) {
                        // Copy the remaining bytes, so that they do not keep the large entry's
                        // buffer allocated.
                        self.plain = BytesMut::from(&self.plain[..]);
                    }
                    return Ok(Some(entry));
                }
                NextEntry::Missing(bytes) => bytes,
            };

            let invalid = if self.has_header { CORRUPT } else { FOREIGN };
            let has_decoded =
                self.compressed.decode(&mut self.plain, missing).map_err(|_| invalid)?;
            if !has_decoded {
                self.compressed.shrink();
                return Ok(None);
            }
        }
    }

    /// Takes the next entry from the decompressed bytes.
    fn take_entry(&mut self, limits: EntryLimits) -> Result<NextEntry, &'static str> {
        if !self.has_header && self.plain.starts_with(nats_server::MAGIC) {
            self.plain.advance(nats_server::MAGIC.len());
            self.has_header = true;
            self.converter = Some(nats_server::Converter::default());
        }
        if let Some(converter) = &mut self.converter {
            return converter.take_entry(&mut self.plain, limits);
        } else if !self.has_header && nats_server::MAGIC.starts_with(&self.plain) {
            // There are too few bytes to tell the two formats apart.
            return Ok(NextEntry::UNKNOWN_LENGTH);
        }

        self.take_native_entry(limits)
    }

    /// Takes the next entry of an archive in RobustMQ's own format: a kind, a length and a body.
    fn take_native_entry(&mut self, limits: EntryLimits) -> Result<NextEntry, &'static str> {
        let invalid = if self.has_header { CORRUPT } else { FOREIGN };
        let Some(&[kind, a, b, c, d]) = self.plain.first_chunk() else {
            return Ok(NextEntry::UNKNOWN_LENGTH);
        };
        let length = u32::from_le_bytes([a, b, c, d]) as usize;
        let limit = match kind {
            b'R' => limits.record_bytes,
            b'S' => limits.state_bytes,
            _ => crate::json::REQUEST_BYTES_MAX,
        };

        // The header must be the first entry, and must not occur again.
        let is_misplaced = if kind == b'H' { self.has_header } else { !self.has_header };
        if is_misplaced {
            return Err(invalid);
        } else if length > limit {
            return Err(TOO_LARGE);
        } else if self.plain.len() - ENTRY_HEAD_BYTES < length {
            return Ok(NextEntry::Missing(ENTRY_HEAD_BYTES + length - self.plain.len()));
        }

        self.plain.advance(ENTRY_HEAD_BYTES);
        self.has_header = true;
        let entry = ArchiveEntry::decode(kind, self.plain.split_to(length).freeze());
        entry.map(NextEntry::Complete).ok_or(invalid)
    }
}

#[cfg(test)]
mod tests {
    use model::record::Record;

    use super::*;

    fn unsettled() -> UnsettledRecord {
        UnsettledRecord { offset: 4, sequence: 2, deliveries: 3, is_exhausted: true }
    }

    fn entries() -> Vec<ArchiveEntry> {
        let record =
            Record { value: Some(vec![7; 200_000].into()), timestamp_ms: 3, ..Record::default() };
        let subject = Subject::from_tokens(["a", "b"]).unwrap();
        let state = ConsumerState { next: 5, unsettled: vec![unsettled()], ..Default::default() };
        vec![
            ArchiveEntry::Header,
            ArchiveEntry::Consumer("{}".into()),
            ArchiveEntry::Record(FoundRecord { offset: 4, subject, record }),
            ArchiveEntry::EndOffset(9),
            ArchiveEntry::ConsumerState("c".into(), state),
            ArchiveEntry::Trailer,
        ]
    }

    fn read(archive: &[u8], limit: usize) -> Result<Vec<ArchiveEntry>, &'static str> {
        let mut reader = ArchiveReader::default();
        let mut all = Vec::new();
        for piece in archive.chunks(7) {
            reader.push(piece);
            let limits = EntryLimits { record_bytes: limit, state_bytes: limit };
            while let Some(entry) = reader.next_entry(limits)? {
                all.push(entry);
            }
        }
        Ok(all)
    }

    #[test]
    fn archive_round_trips_in_pieces() {
        let parts: Vec<_> =
            entries().into_iter().map(|entry| ArchiveEntry::encode_all([entry])).collect();
        assert_eq!(read(&parts.concat(), 1 << 20), Ok(entries()));
    }

    #[test]
    fn incomplete_entry_stays_compressed() {
        let limits = EntryLimits::from(&Limits::default());
        let entry = ArchiveEntry::ConsumerState(
            "c".into(),
            ConsumerState { unsettled: vec![unsettled(); 400_000], ..Default::default() },
        );
        let archive = ArchiveEntry::encode_all([ArchiveEntry::Header, entry.clone()]);
        let (start, end) = archive.split_at(archive.len() - 1);
        let mut reader = ArchiveReader::default();
        reader.push(start);
        assert_eq!(reader.next_entry(limits), Ok(Some(ArchiveEntry::Header)));
        assert_eq!(reader.next_entry(limits), Ok(None));
        assert!(reader.buffered() < 2 * archive.len(), "{}", reader.buffered());
        reader.push(end);
        assert!(reader.next_entry(limits) == Ok(Some(entry)));
    }

    #[test]
    fn state_above_the_share_of_the_memory_budget_is_rejected() {
        let limits = EntryLimits::from(&Limits { max_transaction_bytes: 50, ..Limits::default() });
        let mut reader = ArchiveReader::default();
        reader.push(&ArchiveEntry::encode_all(entries()));
        let mut results = std::iter::from_fn(|| reader.next_entry(limits).transpose());
        assert_eq!(results.nth(4), Some(Err(TOO_LARGE)));
    }

    #[test]
    fn damaged_foreign_or_oversized_archive_is_rejected() {
        let mut archive = ArchiveEntry::encode_all(entries()).to_vec();
        assert!(read(&archive, 1_000).is_err());
        assert_eq!(read(b"\xff\x06\x00\x00other!", 1_000), Err(FOREIGN));
        *archive.last_mut().unwrap() ^= 1;
        assert_eq!(read(&archive, 1 << 20), Err(CORRUPT));
    }
}
