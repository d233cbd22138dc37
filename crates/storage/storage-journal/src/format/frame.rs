//! Frames, the checksummed items within a commit group.
//!
//! ```text
//!  0 [length: u32][crc: u32]                crc32c over 8..length, seeded by the segment's uuid
//!  8 [kind: u8][flags: u8][ext_length: u16]
//! 12 [pg: u32][pg_index: u64][term: u32]    placement group, its index and term; 0 on one node
//! 28 [entries: u32]
//! 32 [ext][body]                            zero padded to 8 bytes
//! ```
//!
//! All integers are little-endian. `length` includes the header, extension and body, but not the
//! padding. The checksum seed invalidates stale frames in a recycled file.

use bytes::Bytes;

use crate::random::Uuid;

/// The size of the frame header in bytes.
pub const HEADER_BYTES: usize = 32;
/// The maximum frame size, for both writing and reading.
pub const FRAME_BYTES_MAX: usize = 264 << 20;
/// The alignment of frames within a group.
pub(crate) const ALIGN: usize = 8;

/// The type of a frame's body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum FrameKind {
    /// One record batch of one log.
    Data = 1,
    /// Mutations of tables, cursors, queue references, logs and offset leases.
    Meta = 2,
    /// A record of the replicated log: an entry, a vote, a truncation, a purge or the commit index.
    Raft = 3,
    /// Reserved: position of a state checkpoint.
    Checkpoint = 4,
    /// Reserved: footer of a sealed segment.
    Seal = 5,
}

impl FrameKind {
    fn from_wire(kind: u8) -> Option<Self> {
        [Self::Data, Self::Meta, Self::Raft, Self::Checkpoint, Self::Seal]
            .into_iter()
            .find(|known| *known as u8 == kind)
    }
}

/// A decoded frame, which shares the buffer of its group.
#[derive(Clone, Debug)]
pub struct Frame {
    /// The type of the body.
    pub kind: FrameKind,
    /// Flags whose meaning depends on the kind.
    pub flags: u8,
    /// The number of entries in the body.
    pub entries: u32,
    /// The extension bytes between header and body.
    pub ext: Bytes,
    /// The entries.
    pub body: Bytes,
    /// The position of the frame within the decoded buffer.
    pub at: usize,
    /// The length including the header, without padding.
    pub length: usize,
}

/// The reason why a frame is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The length is out of range or exceeds the available bytes.
    #[error("frame length out of bounds")]
    Length,
    /// The checksum does not match.
    #[error("frame checksum mismatch")]
    Checksum,
    /// A kind that this version does not know.
    #[error("unknown frame kind {0}")]
    Kind(u8),
    /// The padding is not zero.
    #[error("frame padding is not zero")]
    Padding,
}

/// Returns the checksum seed of the segment with this UUID.
pub fn seed(uuid: &Uuid) -> u32 {
    crc32c::crc32c(uuid)
}

/// Returns `true` if the header of an encoded frame has this kind.
pub(crate) fn has_kind(frame: &[u8], kind: FrameKind) -> bool {
    frame.get(8) == Some(&(kind as u8))
}

/// Rounds up to the frame alignment.
pub(crate) fn padded(length: usize) -> usize {
    length.next_multiple_of(ALIGN)
}

/// Appends a frame to `out` and returns its position. [`seal`] sets the checksum later.
///
/// The closures append the extension and the body.
///
/// # Errors
///
/// Returns [`FrameError::Length`] if the extension or body is too long. `out` is then unchanged.
pub(crate) fn encode(
    out: &mut Vec<u8>,
    kind: FrameKind,
    flags: u8,
    entries: u32,
    ext: impl FnOnce(&mut Vec<u8>),
    body: impl FnOnce(&mut Vec<u8>),
) -> Result<usize, FrameError> {
    let start = out.len();
    out.extend_from_slice(&[0; HEADER_BYTES]);
    ext(out);
    let ext_length = u16::try_from(out.len() - start - HEADER_BYTES);
    body(out);

    let length = out.len() - start;
    let ext_length = match ext_length {
        Ok(ext_length) if length <= FRAME_BYTES_MAX => ext_length,
        Ok(_) | Err(_) => {
            out.truncate(start);
            return Err(FrameError::Length);
        }
    };

    let length_wire = u32::try_from(length).expect("checked against FRAME_BYTES_MAX");
    put(out, start, &length_wire.to_le_bytes());
    put(out, start + 8, &[kind as u8, flags]);
    put(out, start + 10, &ext_length.to_le_bytes());
    put(out, start + 28, &entries.to_le_bytes());
    out.resize(start + padded(length), 0);
    Ok(start)
}

/// Sets the checksum of the frame at `start` and returns its header for the group's checksum.
pub(crate) fn seal(group: &mut [u8], start: usize, seed: u32) -> Option<&[u8]> {
    let length = usize::try_from(u32_at(group, start)?).ok()?;
    let crc = crc32c::crc32c_append(seed, group.get(start + 8..start + length)?);
    group.get_mut(start + 4..start + 8)?.copy_from_slice(&crc.to_le_bytes());
    group.get(start..start + HEADER_BYTES)
}

/// Decodes and validates the frame at position `at`.
///
/// # Errors
///
/// Returns [`FrameError`] if the length, checksum, kind or padding is invalid.
pub fn decode(bytes: &Bytes, at: usize, seed: u32) -> Result<Frame, FrameError> {
    decode_with(bytes, at, |checked| crc32c::crc32c_append(seed, checked))
}

/// Like [`decode`], for a frame whose checksum has not been set.
pub(crate) fn decode_unsealed(bytes: &Bytes, at: usize) -> Result<Frame, FrameError> {
    decode_with(bytes, at, |_| 0)
}

/// Decodes the frame at position `at`. `checksum` computes the value that its header must have.
fn decode_with(
    bytes: &Bytes,
    at: usize,
    checksum: impl FnOnce(&[u8]) -> u32,
) -> Result<Frame, FrameError> {
    let length = u32_at(bytes, at).and_then(|length| usize::try_from(length).ok());
    let length = length.ok_or(FrameError::Length)?;
    if !(HEADER_BYTES..=FRAME_BYTES_MAX).contains(&length) {
        return Err(FrameError::Length);
    }

    let frame = bytes.get(at..at + length).ok_or(FrameError::Length)?;
    let checked = frame.get(8..).ok_or(FrameError::Length)?;
    if u32_at(frame, 4) != Some(checksum(checked)) {
        return Err(FrameError::Checksum);
    }

    let &[kind, flags, ext_low, ext_high, ..] = checked else { return Err(FrameError::Length) };
    let kind = FrameKind::from_wire(kind).ok_or(FrameError::Kind(kind))?;
    let ext_end = HEADER_BYTES + usize::from(u16::from_le_bytes([ext_low, ext_high]));
    if ext_end > length {
        return Err(FrameError::Length);
    }
    let padding = bytes.get(at + length..at + padded(length)).unwrap_or_default();
    if padding.iter().any(|byte| *byte != 0) {
        return Err(FrameError::Padding);
    }

    Ok(Frame {
        kind,
        flags,
        entries: u32_at(frame, 28).ok_or(FrameError::Length)?,
        ext: bytes.slice(at + HEADER_BYTES..at + ext_end),
        body: bytes.slice(at + ext_end..at + length),
        at,
        length,
    })
}

pub(crate) fn put(out: &mut [u8], at: usize, bytes: &[u8]) {
    if let Some(place) = out.get_mut(at..at + bytes.len()) {
        place.copy_from_slice(bytes);
    }
}

pub(crate) fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(bytes.get(at..at.checked_add(4)?)?.try_into().ok()?))
}

pub(crate) fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(bytes.get(at..at.checked_add(8)?)?.try_into().ok()?))
}
