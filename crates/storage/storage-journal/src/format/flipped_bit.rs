//! Finds a single flipped bit in a group from its checksums (ADR 116).
//!
//! Larger damage can look like one flipped bit, with a probability of the frame's bits divided by
//! 2^32. The result is therefore used only in memory, and the batches on the disk stay damaged.

use bytes::Bytes;

use crate::format::frame::{self, u32_at};
use crate::format::group::{self, GroupHeader, HEADER_BYTES};
use crate::random::Uuid;

/// The polynomial of CRC-32C, with the lowest bit first.
const POLYNOMIAL: u32 = 0x82f6_3b78;

fn with_flipped(bytes: &[u8], bit: usize) -> Option<Bytes> {
    let mut copy = bytes.to_vec();
    *copy.get_mut(bit / 8)? ^= 1 << (bit % 8);
    Some(copy.into())
}

/// Decodes a group header that has at most one flipped bit.
pub(crate) fn correct_header(head: &[u8], uuid: &Uuid) -> Option<GroupHeader> {
    let flipped = |bit| GroupHeader::decode(&with_flipped(head, bit)?, uuid);
    GroupHeader::decode(head, uuid).or_else(|| (0..HEADER_BYTES * 8).find_map(flipped))
}

/// Returns a padded group with valid frames, if it has at most one flipped bit after its header.
pub(crate) fn correct_frames(bytes: &Bytes, header: &GroupHeader, uuid: &Uuid) -> Option<Bytes> {
    let is_valid = |bytes: &Bytes| group::decode_frames(bytes, header, uuid).is_ok();
    if is_valid(bytes) {
        return Some(bytes.clone());
    }

    candidate_bits(bytes, header, uuid)?.filter_map(|bit| with_flipped(bytes, bit)).find(is_valid)
}

/// Returns the bits of an invalid group that can be the flipped one, counted from its start.
///
/// ```text
/// start        crc_at    checked_at      end
/// [length: u32][crc: u32][checked bytes ][padding of zeros]
/// ```
fn candidate_bits(
    bytes: &Bytes,
    header: &GroupHeader,
    uuid: &Uuid,
) -> Option<impl Iterator<Item = usize>> {
    // Find the first invalid frame, `start..end`. The bit is in it or in its padding. If all frames
    // are valid, the range is empty and the bit is in the group's padding.
    let seed = frame::seed(uuid);
    let mut start = HEADER_BYTES;
    while let Ok(frame) = frame::decode(bytes, start, seed) {
        start += frame::padded(frame.length);
    }
    let has_invalid_frame = start < header.length;
    let length = if has_invalid_frame { u32_at(bytes, start)? as usize } else { 0 };
    let end = start.saturating_add(length);

    // At most one candidate comes from the checked bytes: the bit that explains the wrong checksum.
    let crc_at = start + size_of::<u32>();
    let checked_at = crc_at + size_of::<u32>();
    let checked_bit = bytes.get(checked_at..end).and_then(|checked| {
        let difference = crc32c::crc32c_append(seed, checked) ^ u32_at(bytes, crc_at)?;
        Some(checked_at * 8 + locate(difference, checked.len())?)
    });

    // Padding consists of zeros, so its first set bit is a candidate.
    let first_nonzero = bytes.iter().enumerate().skip(end).find(|(_, byte)| **byte != 0);
    let padding_bit =
        first_nonzero.map(|(position, byte)| position * 8 + byte.trailing_zeros() as usize);

    // The checksum cannot locate a bit in the length or in itself, so all of those are candidates.
    let length_and_crc_bits = start * 8..checked_at * 8;
    Some(checked_bit.into_iter().chain(padding_bit).chain(length_and_crc_bits))
}

/// Returns the bit of a message of `length` bytes that changes its checksum by `difference`.
pub(crate) fn locate(difference: u32, length: usize) -> Option<usize> {
    // The checksum is linear: each bit changes it by a value that depends only on the distance of
    // that bit from the end.
    let mut change = 1_u32;
    for bit in (0..length * 8).rev() {
        change = (change >> 1) ^ if change & 1 == 1 { POLYNOMIAL } else { 0 };
        if change == difference {
            return Some(bit);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::frame::FrameKind;
    use crate::format::group::GroupBuilder;

    const UUID: Uuid = [7; 16];

    fn group() -> (Bytes, GroupHeader) {
        let mut group = GroupBuilder::new();
        for body in [&b"one"[..], b"another body"] {
            group.push(FrameKind::Meta, 0, 1, |_| {}, |out| out.extend(body)).expect("short");
        }
        let bytes = Bytes::copy_from_slice(group.seal(&UUID, 5, 4, 3));
        let header = GroupHeader::decode(&bytes, &UUID).expect("valid");
        (bytes, header)
    }

    #[test]
    fn every_single_bit_is_found() {
        let (bytes, header) = group();
        for bit in 0..(header.length + 16) * 8 {
            let damaged = with_flipped(&bytes, bit).expect("in the group");
            assert_eq!(correct_header(&damaged[..HEADER_BYTES], &UUID), Some(header), "{bit}");
            let corrected = correct_frames(&damaged, &header, &UUID).expect("one bit");
            assert_eq!(corrected[HEADER_BYTES..], bytes[HEADER_BYTES..], "{bit}");
        }
    }

    #[test]
    fn two_flipped_bits_are_not_corrected() {
        let (bytes, header) = group();
        let once = with_flipped(&bytes, (HEADER_BYTES + 33) * 8).expect("in the group");
        for bit in (HEADER_BYTES * 8..header.length * 8).filter(|it| *it != (HEADER_BYTES + 33) * 8)
        {
            let twice = with_flipped(&once, bit).expect("in the group");
            assert_eq!(correct_frames(&twice, &header, &UUID), None, "{bit}");
        }
    }
}
