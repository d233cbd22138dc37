//! WAL segments: files of groups, linked by their headers.
//!
//! ```text
//!   0 [magic: 8 bytes][format: u16][reserved: u16]
//!  12 [compat: u32][ro_compat: u32][incompat: u32]    feature flags
//!  24 [uuid: 16 bytes][sequence: u64]
//!  48 [previous uuid: 16 bytes][previous end: u64]    bytes past that end are ignored
//!  72 [first lsn: u64][durable lsn: u64]
//!  88 [clock_ms: i64][wall_ms: i64]                   engine clock and wall clock at creation
//! 104 [oldest: u64]                                   segments below this sequence are not needed
//! 112 zeros
//! 4092 [crc: u32]                                     crc32c over 0..4092
//! ```
//!
//! The header is stored twice, at 0 and at 4096, and groups start at 8192. A new segment is written
//! as `<sequence>.new` or into a free file of the pool, synced, and renamed to `<sequence>.seg`.
//! The name only marks the file as complete. All other information comes from the header.
//!
//! Old contents of a recycled file are never valid, because every checksum is seeded by the UUID
//! and each use of a file has a new one.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::format::frame::{self, Frame, FrameError, put, u32_at, u64_at};
use crate::fs::vfs::{self, Vfs, VfsFile};
use crate::random::Uuid;
use crate::wal::Clocks;

/// The position of the first group.
pub const FIRST_GROUP: u64 = 8192;

const COPY_BYTES: usize = 4096;
const MAGIC: &[u8; 8] = b"RMQSEGMT";
/// The lower formats are those of the development builds before version 0.1.0.
const FORMAT: u16 = 8;
/// The feature flag of a WAL that is the log of a replica.
const INCOMPAT_REPLICATED: u32 = 1 << 1;
/// Features that a reader must know.
const INCOMPAT_KNOWN: u32 = INCOMPAT_REPLICATED;
/// Features that a writer, but not a reader, must know; none exist yet.
const RO_COMPAT_KNOWN: u32 = 0;

/// Identity of a segment and its link to the one before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentHeader {
    /// The unique id, which seeds all checksums.
    pub uuid: Uuid,
    /// The sequence number. Numbers start at 1 and are consecutive.
    pub sequence: u64,
    /// The UUID of the previous segment, or zero for the first.
    pub previous_uuid: Uuid,
    /// The end position of the previous segment.
    pub previous_end: u64,
    /// The LSN of the first group.
    pub first_lsn: u64,
    /// Every group up to this one was durable when the header was written.
    pub durable_lsn: u64,
    /// Engine clock in milliseconds at creation.
    pub clock_ms: i64,
    /// Wall clock in milliseconds since 1970 at creation.
    pub wall_ms: i64,
    /// Segments below this sequence are not needed any more.
    pub oldest: u64,
    /// `true` if the WAL is the log of a replica, which a single node must not change.
    pub is_replicated: bool,
}

/// The reason why a segment header is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HeaderError {
    /// Neither copy is valid.
    #[error("no valid segment header")]
    Invalid,
    /// Both copies are valid and differ.
    #[error("the two copies of the segment header differ")]
    Ambiguous,
    /// The segment has a format or features that this version does not support.
    #[error(
        "the segment was written by another server version (format {format}, features \
         {features:#x}); start that version, or use a new data directory"
    )]
    OtherVersion {
        /// Format number found.
        format: u16,
        /// Unknown feature bits.
        features: u32,
    },
}

impl SegmentHeader {
    /// Returns the clocks at a later time of the engine clock within this segment.
    pub(crate) fn clocks_at(&self, engine_ms: i64) -> Clocks {
        let passed = engine_ms.saturating_sub(self.clock_ms);
        Clocks { engine_ms, wall_ms: self.wall_ms.saturating_add(passed) }
    }

    /// Encodes both copies of the header.
    pub fn encode(&self) -> Vec<u8> {
        let mut copy = vec![0; COPY_BYTES];
        put(&mut copy, 0, MAGIC);
        put(&mut copy, 8, &FORMAT.to_le_bytes());
        let incompat = if self.is_replicated { INCOMPAT_REPLICATED } else { 0 };
        put(&mut copy, 20, &incompat.to_le_bytes());
        put(&mut copy, 24, &self.uuid);
        put(&mut copy, 40, &self.sequence.to_le_bytes());
        put(&mut copy, 48, &self.previous_uuid);
        put(&mut copy, 64, &self.previous_end.to_le_bytes());
        put(&mut copy, 72, &self.first_lsn.to_le_bytes());
        put(&mut copy, 80, &self.durable_lsn.to_le_bytes());
        put(&mut copy, 88, &self.clock_ms.to_le_bytes());
        put(&mut copy, 96, &self.wall_ms.to_le_bytes());
        put(&mut copy, 104, &self.oldest.to_le_bytes());

        let crc = crc32c::crc32c(copy.get(..COPY_BYTES - 4).unwrap_or_default());
        put(&mut copy, COPY_BYTES - 4, &crc.to_le_bytes());
        copy.repeat(2)
    }

    /// Decodes the header from the start of a file. One valid copy is enough.
    ///
    /// # Errors
    ///
    /// Returns [`HeaderError`] if neither copy is valid, the copies differ, or the format is not
    /// supported.
    pub fn decode(bytes: &[u8]) -> Result<Self, HeaderError> {
        let first = Self::decode_copy(bytes.get(..COPY_BYTES));
        let second = Self::decode_copy(bytes.get(COPY_BYTES..2 * COPY_BYTES));
        match (first, second) {
            (Err(HeaderError::Invalid), other) | (other, Err(HeaderError::Invalid)) => other,
            (first, second) if first == second => first,
            (_, _) => Err(HeaderError::Ambiguous),
        }
    }

    /// Returns the positions of the invalid copies.
    pub(crate) fn bad_copies(bytes: &[u8]) -> impl Iterator<Item = u64> {
        let copies = [0, COPY_BYTES];
        let bad = move |at: &usize| {
            Self::decode_copy(bytes.get(*at..at + COPY_BYTES)) == Err(HeaderError::Invalid)
        };
        copies.into_iter().filter(bad).map(|at| at as u64)
    }

    /// Decodes one copy of the header. The module documentation shows the positions.
    fn decode_copy(bytes: Option<&[u8]>) -> Result<Self, HeaderError> {
        let copy = bytes.ok_or(HeaderError::Invalid)?;
        let crc = crc32c::crc32c(copy.get(..COPY_BYTES - 4).unwrap_or_default());
        if copy.get(..8) != Some(MAGIC) || u32_at(copy, COPY_BYTES - 4) != Some(crc) {
            return Err(HeaderError::Invalid);
        }

        let ro_compat = u32_at(copy, 16).unwrap_or_default();
        let incompat = u32_at(copy, 20).unwrap_or_default();
        let unknown_features = (incompat & !INCOMPAT_KNOWN) | (ro_compat & !RO_COMPAT_KNOWN);
        let format = u32_at(copy, 8).unwrap_or_default() as u16;
        if format != FORMAT || unknown_features != 0 {
            return Err(HeaderError::OtherVersion { format, features: unknown_features });
        }

        let number = |at| u64_at(copy, at).unwrap_or_default();
        let uuid = |at: usize| -> Uuid {
            copy.get(at..at + 16).and_then(|uuid| uuid.try_into().ok()).unwrap_or_default()
        };
        Ok(Self {
            uuid: uuid(24),
            sequence: number(40),
            previous_uuid: uuid(48),
            previous_end: number(64),
            first_lsn: number(72),
            durable_lsn: number(80),
            clock_ms: number(88).cast_signed(),
            wall_ms: number(96).cast_signed(),
            oldest: number(104),
            is_replicated: incompat & INCOMPAT_REPLICATED != 0,
        })
    }
}

/// An open segment.
#[derive(Debug)]
pub struct Segment {
    /// The decoded header.
    pub header: SegmentHeader,
    file: Arc<dyn VfsFile>,
    /// Length of the file.
    length: AtomicU64,
    /// The length of the prefix that has been written, with groups or zeros. The rest is only
    /// allocated.
    filled: AtomicU64,
}

/// An error while reading a frame.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// An I/O operation failed.
    #[error("failed to read WAL segment {sequence}")]
    Io {
        /// The segment's sequence number.
        sequence: u64,
        /// The underlying error.
        source: io::Error,
    },
    /// The frame is corrupt.
    #[error("WAL segment {sequence} is corrupt at byte {position}: {reason}")]
    Corrupt {
        /// The segment's sequence number.
        sequence: u64,
        /// The byte position in the segment.
        position: u64,
        /// The kind of corruption.
        reason: FrameError,
    },
}

impl ReadError {
    /// Returns `true` if the stored bytes are corrupt or unreadable.
    pub(crate) fn is_damage(&self) -> bool {
        match self {
            Self::Io { source, .. } => vfs::is_damage(source),
            Self::Corrupt { .. } => true,
        }
    }
}

impl Segment {
    pub(crate) fn new(
        header: SegmentHeader,
        file: Arc<dyn VfsFile>,
        length: u64,
        filled: u64,
    ) -> Self {
        Self { header, file, length: AtomicU64::new(length), filled: AtomicU64::new(filled) }
    }

    pub(crate) fn file(&self) -> &dyn VfsFile {
        self.file.as_ref()
    }

    pub(crate) fn share_file(&self) -> Arc<dyn VfsFile> {
        self.file.clone()
    }

    /// Returns the file length.
    pub(crate) fn length(&self) -> u64 {
        self.length.load(Ordering::Relaxed)
    }

    /// Returns the length of the prefix that has been written.
    pub(crate) fn filled(&self) -> u64 {
        self.filled.load(Ordering::Relaxed)
    }

    /// Records that the file is allocated up to `length` and written up to `filled`.
    pub(crate) fn record_growth(&self, length: u64, filled: u64) {
        self.filled.fetch_max(filled, Ordering::Relaxed);
        self.length.fetch_max(length.max(filled), Ordering::Relaxed);
    }

    /// Frees the space after the end of a closed segment.
    pub(crate) fn truncate(&self, end: u64) -> io::Result<()> {
        self.file.truncate(end)?;
        let length = self.file.length()?;
        self.length.store(length, Ordering::Relaxed);
        self.filled.store(length, Ordering::Relaxed);
        Ok(())
    }

    /// Reads and validates the frame at `position`.
    ///
    /// # Errors
    ///
    /// Returns [`ReadError`] if the read fails or the frame is corrupt.
    pub fn read_frame(&self, position: u64, length: usize) -> Result<Frame, ReadError> {
        let sequence = self.header.sequence;
        let failed = |source| ReadError::Io { sequence, source };
        let length = length.min(frame::FRAME_BYTES_MAX);
        let mut reservation = vfs::reserve_batches(self.file(), length, length).map_err(failed)?;
        let bytes = vfs::read_bytes(self.file(), position, length).map_err(failed)?;
        let bytes = reservation.attach(bytes);
        frame::decode(&bytes, 0, frame::seed(&self.header.uuid))
            .map_err(|reason| ReadError::Corrupt { sequence, position, reason })
    }
}

/// Returns the file name of a complete segment.
pub(crate) fn name(sequence: u64) -> String {
    format!("{sequence:020}.seg")
}

/// Parses the sequence number in a segment's file name.
pub(crate) fn parse_name(name: &str) -> Option<u64> {
    name.strip_suffix(".seg")?.parse().ok()
}

/// The file that exists while the files of a damaged replica are being renamed.
pub(crate) const SET_ASIDE_MARKER: &str = "set-aside";

/// Returns `true` if the newest readable segment or that marker shows that the
/// directory belongs to a replica.
pub(crate) fn is_replicated(vfs: &dyn Vfs) -> io::Result<bool> {
    let read_header = |name: &String| {
        let bytes = vfs::read_damaged(vfs.open(name).ok()?.as_ref(), 0, FIRST_GROUP).ok()?;
        SegmentHeader::decode(&bytes).ok()
    };
    let names = vfs.list("")?;
    let newest = names.iter().rev().filter(|name| parse_name(name).is_some()).find_map(read_header);
    let is_being_set_aside = names.iter().any(|name| name == SET_ASIDE_MARKER);
    Ok(is_being_set_aside || newest.is_some_and(|header| header.is_replicated))
}

/// Returns the temporary name under which a segment is written.
pub(crate) fn name_unfinished(sequence: u64) -> String {
    format!("{sequence:020}.new")
}

/// Creates a segment that contains `groups`. It is synced before it gets its final name.
pub(crate) fn create(
    vfs: &dyn Vfs,
    header: SegmentHeader,
    groups: &[u8],
) -> io::Result<Arc<Segment>> {
    let unfinished = name_unfinished(header.sequence);
    vfs::remove_if_there(vfs, &unfinished)?;
    let file = vfs.create(&unfinished)?;
    if let Err(error) = begin(file.as_ref(), &header, groups) {
        // Free the space at once, because the disk may be full. If that fails, the next attempt
        // removes the file.
        let _ = vfs.remove(&unfinished);
        return Err(error);
    }

    vfs.rename(&unfinished, &name(header.sequence))?;
    vfs.fsync_dir("")?;
    let length = FIRST_GROUP + groups.len() as u64;
    Ok(Arc::new(Segment::new(header, file, length, length)))
}

/// Writes the header and `groups` to a free file and syncs it. [`adopt`] then renames it.
pub(crate) fn begin(file: &dyn VfsFile, header: &SegmentHeader, groups: &[u8]) -> io::Result<()> {
    vfs::write_all(file, &header.encode(), 0)?;
    vfs::write_all(file, groups, FIRST_GROUP)?;
    file.fdatasync()
}

/// Renames a file prepared by [`begin`] to its segment name and syncs the directory.
pub(crate) fn adopt(vfs: &dyn Vfs, from: &str, sequence: u64) -> io::Result<()> {
    vfs.rename(from, &name(sequence))?;
    vfs.fsync_dir("")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header() -> SegmentHeader {
        SegmentHeader {
            uuid: [1; 16],
            sequence: 2,
            previous_uuid: [3; 16],
            previous_end: 8192,
            first_lsn: 5,
            durable_lsn: 4,
            clock_ms: -6,
            wall_ms: 7,
            oldest: 1,
            is_replicated: true,
        }
    }

    #[test]
    fn segment_header_decodes_from_one_valid_copy() {
        let good = header().encode();
        assert_eq!(SegmentHeader::decode(&good), Ok(header()));
        for broken in [0, COPY_BYTES] {
            let mut bytes = good.clone();
            bytes[broken + 50] ^= 1;
            assert_eq!(SegmentHeader::decode(&bytes), Ok(header()));
            bytes[(broken + COPY_BYTES) % (2 * COPY_BYTES)] ^= 1;
            assert_eq!(SegmentHeader::decode(&bytes), Err(HeaderError::Invalid));
        }
    }

    #[test]
    fn segment_header_with_unknown_features_is_rejected() {
        let mut copy = header().encode();
        copy.truncate(COPY_BYTES);
        put(&mut copy, 20, &1_u32.to_le_bytes());
        let crc = crc32c::crc32c(&copy[..COPY_BYTES - 4]);
        put(&mut copy, COPY_BYTES - 4, &crc.to_le_bytes());
        let rejected = Err(HeaderError::OtherVersion { format: FORMAT, features: 1 });
        assert_eq!(SegmentHeader::decode(&copy.repeat(2)), rejected);
    }
}
