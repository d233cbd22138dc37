//! The encoding of a manifest and of `CURRENT`, except for edit bodies. This module does no I/O.
//!
//! The parent module has a diagram with the byte positions of all fields.

use std::ops::Range;

use crate::format::frame::{put, u32_at, u64_at};

/// The file that names the valid manifest.
pub(super) const CURRENT: &str = "CURRENT";
/// The temporary name under which `CURRENT` is written.
pub(super) const CURRENT_NEW: &str = "CURRENT.new";

/// The block size. The blocks of an acknowledged edit are never rewritten.
pub(super) const BLOCK_BYTES: usize = 4096;
/// The position of the first edit.
pub(super) const EDITS_AT: usize = 3 * BLOCK_BYTES;
/// The maximum size of an edit body, for both writing and reading.
pub(super) const BODY_BYTES_MAX: usize = 64 << 20;
const LOG_BYTES_MIN: u32 = 2 * BLOCK_BYTES as u32;
const LOG_BYTES_MAX: u32 = 64 << 20;
/// The maximum size of a manifest file.
pub(super) const FILE_BYTES_MAX: u64 =
    (EDITS_AT + BODY_BYTES_MAX + 2 * BLOCK_BYTES) as u64 + LOG_BYTES_MAX as u64;
pub(super) const CURRENT_BYTES: usize = 64;

const MAGIC: &[u8; 8] = b"RMQMANIF";
const MAGIC_MARKER: &[u8; 8] = b"RMQWITNS";
const MAGIC_EDIT: &[u8; 4] = b"EDIT";
const MAGIC_CURRENT: &[u8; 8] = b"RMQCURRT";
/// The lower formats are those of the development builds before version 0.1.0.
const FORMAT: u16 = 8;
/// Features that a reader must know; none exist yet.
const INCOMPAT_KNOWN: u32 = 0;
/// Features that only a writer must know. None exist yet. Opening a manifest can write to it.
const RO_COMPAT_KNOWN: u32 = 0;
const EDIT_HEADER_BYTES: usize = 32;
/// Last byte of an edit.
const END_BYTE: u8 = 0xed;
pub(super) const MARKER_BYTES: usize = 64;

/// The reason why a header is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HeaderError {
    Invalid,
    OtherVersion { format: u16, features: u32 },
}

/// Returns the file name of a manifest.
pub(crate) fn name(number: u64) -> String {
    format!("{number:020}.manifest")
}

/// Returns the temporary name under which a manifest is written.
pub(super) fn name_new(number: u64) -> String {
    format!("{number:020}.manifest.new")
}

/// Parses the number in a manifest's file name.
pub(super) fn number(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(".manifest")?;
    let valid = digits.len() == 20 && digits.bytes().all(|byte| byte.is_ascii_digit());
    if valid { digits.parse().ok() } else { None }
}

/// Identity of a manifest file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) dir_id: [u8; 16],
    /// The number in the file name.
    pub(super) number: u64,
    /// The number of the snapshot edit.
    pub(super) first: u64,
    /// The bytes that are preallocated for edits after the snapshot.
    pub(super) log_bytes: u32,
}

/// Clamps and aligns the size of the preallocated space.
pub(super) fn clamp_log_bytes(log_bytes: u32) -> u32 {
    log_bytes.clamp(LOG_BYTES_MIN, LOG_BYTES_MAX).next_multiple_of(BLOCK_BYTES as u32)
}

impl Header {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![0; BLOCK_BYTES];
        put(&mut bytes, 0, MAGIC);
        put(&mut bytes, 8, &FORMAT.to_le_bytes());
        put(&mut bytes, 24, &self.dir_id);
        put(&mut bytes, 40, &self.number.to_le_bytes());
        put(&mut bytes, 48, &self.first.to_le_bytes());
        put(&mut bytes, 56, &self.log_bytes.to_le_bytes());
        let crc = crc32c::crc32c(bytes.get(..BLOCK_BYTES - 4).unwrap_or_default());
        put(&mut bytes, BLOCK_BYTES - 4, &crc.to_le_bytes());
        bytes
    }

    /// Returns the seed for all other checksums in the file.
    pub(super) fn seed(&self) -> u32 {
        u32_at(&self.encode(), BLOCK_BYTES - 4).unwrap_or_default()
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, HeaderError> {
        let crc = bytes.get(..BLOCK_BYTES - 4).map(crc32c::crc32c).ok_or(HeaderError::Invalid)?;
        if bytes.get(..8) != Some(MAGIC) || u32_at(bytes, BLOCK_BYTES - 4) != Some(crc) {
            return Err(HeaderError::Invalid);
        }
        check_features(bytes)?;

        let number = |at| u64_at(bytes, at).unwrap_or_default();
        let header = Self {
            dir_id: dir_id(bytes).ok_or(HeaderError::Invalid)?,
            number: number(40),
            first: number(48),
            log_bytes: u32_at(bytes, 56).unwrap_or_default(),
        };

        let valid = header.first > 0
            && header.first < u64::MAX
            && header.log_bytes == clamp_log_bytes(header.log_bytes);
        if valid { Ok(header) } else { Err(HeaderError::Invalid) }
    }
}

fn check_features(bytes: &[u8]) -> Result<(), HeaderError> {
    let features = u32_at(bytes, 20).unwrap_or_default() & !INCOMPAT_KNOWN
        | u32_at(bytes, 16).unwrap_or_default() & !RO_COMPAT_KNOWN;
    let format = u32_at(bytes, 8).unwrap_or_default() as u16;
    let known = format == FORMAT && features == 0;
    if known { Ok(()) } else { Err(HeaderError::OtherVersion { format, features }) }
}

fn dir_id(bytes: &[u8]) -> Option<[u8; 16]> {
    bytes.get(24..40)?.try_into().ok()
}

/// The contents of `CURRENT`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Current {
    pub(super) dir_id: [u8; 16],
    pub(super) number: u64,
    /// The checksum seed of that manifest, which rules out any other file with the same name.
    pub(super) seed: u32,
}

impl Current {
    pub(super) fn encode(&self) -> [u8; CURRENT_BYTES] {
        let mut bytes = [0; CURRENT_BYTES];
        put(&mut bytes, 0, MAGIC_CURRENT);
        put(&mut bytes, 8, &FORMAT.to_le_bytes());
        put(&mut bytes, 24, &self.dir_id);
        put(&mut bytes, 40, &self.number.to_le_bytes());
        put(&mut bytes, 48, &self.seed.to_le_bytes());
        let crc = crc32c::crc32c(bytes.get(..60).unwrap_or_default());
        put(&mut bytes, 60, &crc.to_le_bytes());
        bytes
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, HeaderError> {
        let crc = bytes.get(..60).map(crc32c::crc32c).ok_or(HeaderError::Invalid)?;
        let same = bytes.get(..8) == Some(MAGIC_CURRENT) && u32_at(bytes, 60) == Some(crc);
        if !same || bytes.len() != CURRENT_BYTES {
            return Err(HeaderError::Invalid);
        }
        check_features(bytes)?;
        Ok(Self {
            dir_id: dir_id(bytes).ok_or(HeaderError::Invalid)?,
            number: u64_at(bytes, 40).unwrap_or_default(),
            seed: u32_at(bytes, 48).unwrap_or_default(),
        })
    }
}

/// Returns the position of a commit marker.
pub(super) fn marker_position(slot: usize) -> u64 {
    ((1 + slot) * BLOCK_BYTES) as u64
}

/// Encodes a commit marker. It fits into one sector, so a power loss cannot tear it.
pub(super) fn commit_marker(seed: u32, acknowledged: u64) -> [u8; MARKER_BYTES] {
    let mut bytes = [0; MARKER_BYTES];
    put(&mut bytes, 0, MAGIC_MARKER);
    put(&mut bytes, 8, &acknowledged.to_le_bytes());
    let crc = crc32c::crc32c_append(seed, bytes.get(..60).unwrap_or_default());
    put(&mut bytes, 60, &crc.to_le_bytes());
    bytes
}

/// Returns the edit number in a commit marker, or `None` if the marker is invalid.
pub(super) fn read_commit_marker(file: &[u8], seed: u32, slot: usize) -> Option<u64> {
    let at = usize::try_from(marker_position(slot)).ok()?;
    let bytes = file.get(at..at + MARKER_BYTES)?;
    let acknowledged = u64_at(bytes, 8)?;
    (bytes == commit_marker(seed, acknowledged)).then_some(acknowledged)
}

/// The type of an edit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EditKind {
    /// The complete state.
    Snapshot = 1,
    /// A change to the state.
    Edit = 2,
}

/// The fields that place an edit in the sequence of edits.
#[derive(Clone, Copy, Debug)]
pub(super) struct EditHeader {
    pub(super) number: u64,
    /// The checksum of the previous edit, or the seed for the snapshot.
    pub(super) previous: u32,
    pub(super) kind: EditKind,
}

/// Encodes an edit. Returns the bytes and their checksum.
pub(super) fn record(seed: u32, header: EditHeader, body: &[u8]) -> (Vec<u8>, u32) {
    let EditHeader { number, previous, kind } = header;
    let length =
        u32::try_from(body.len()).expect("edits above BODY_BYTES_MAX are rejected earlier");

    let mut bytes = Vec::with_capacity(padded(body.len()));
    bytes.extend_from_slice(MAGIC_EDIT);
    bytes.extend_from_slice(&length.to_le_bytes());
    bytes.extend_from_slice(&number.to_le_bytes());
    bytes.extend_from_slice(&previous.to_le_bytes());
    bytes.extend_from_slice(&(kind as u32).to_le_bytes());
    let crc = crc32c::crc32c_append(crc32c::crc32c_append(seed, &bytes), body);
    bytes.extend_from_slice(&crc.to_le_bytes());
    bytes.extend_from_slice(&[0; 4]);

    bytes.extend_from_slice(body);
    bytes.resize(padded(body.len()) - 1, 0);
    bytes.push(END_BYTE);
    (bytes, crc)
}

/// Returns the length of an edit including header, padding and end byte.
fn padded(body: usize) -> usize {
    (EDIT_HEADER_BYTES + body + 1).next_multiple_of(BLOCK_BYTES)
}

/// A decoded edit record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Record {
    pub(super) number: u64,
    pub(super) previous: u32,
    pub(super) kind: EditKind,
    pub(super) crc: u32,
    /// The position of the body in the file.
    pub(super) body: Range<usize>,
    /// The position of the next edit.
    pub(super) end: usize,
}

/// Returns the edit at position `at`, if it is complete and belongs to this file.
pub(super) fn read_record(file: &[u8], at: usize, seed: u32) -> Option<Record> {
    let header = file.get(at..at.checked_add(EDIT_HEADER_BYTES)?)?;
    let length = u32_at(header, 4)? as usize;
    if header.get(..4)? != MAGIC_EDIT || length > BODY_BYTES_MAX || u32_at(header, 28)? != 0 {
        return None;
    }
    let kind = [EditKind::Snapshot, EditKind::Edit]
        .into_iter()
        .find(|known| Some(*known as u32) == u32_at(header, 20))?;

    let body = at + EDIT_HEADER_BYTES..at + EDIT_HEADER_BYTES + length;
    let end = at + padded(length);
    let crc = crc32c::crc32c_append(seed, header.get(..24)?);
    let crc = crc32c::crc32c_append(crc, file.get(body.clone())?);
    let (mark, padding) = file.get(body.end..end)?.split_last()?;
    let valid = u32_at(header, 24)? == crc && *mark == END_BYTE && is_zero(padding);

    let number = u64_at(header, 8)?;
    let previous = u32_at(header, 16)?;
    valid.then_some(Record { number, previous, kind, crc, body, end })
}

/// Returns `true` if all bytes are zero.
pub(super) fn is_zero(bytes: &[u8]) -> bool {
    bytes.iter().all(|byte| *byte == 0)
}
