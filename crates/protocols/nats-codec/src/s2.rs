//! Decodes S2 blocks, which compress leaf links and the backups of streams. A peer sends them before
//! it has authenticated, so this is safe code.
//!
//! A block is its decoded size as a varint, followed by elements. The two low bits of an element's
//! first byte are its type, and all further fields are little-endian.
//!
//! ```text
//! llllll00 [length: 0 to 4 bytes][bytes]  literal
//! ooolll01 [offset: u8]                   copy with an offset of 11 bits
//! llllll10 [offset: u16]                  copy
//! llllll11 [offset: u32]                  copy
//! 000lll01 0x00 [length: 0 to 3 bytes]    copy with the previous offset, which S2 adds to Snappy
//! ```

/// The types of elements. The fourth one is a copy with an offset of 32 bits.
const LITERAL: usize = 0b00;
const COPY_11_BITS: usize = 0b01;
const COPY_16_BITS: usize = 0b10;

/// Removes the decoded size from the start of a block.
pub fn take_size(block: &mut &[u8]) -> Option<usize> {
    let last = block.iter().take(5).position(|byte| *byte < 0x80)?;
    let digits = block.split_off(..=last)?.iter().rev();
    digits.fold(0, |size: u64, byte| size << 7 | u64::from(byte & 0x7f)).try_into().ok()
}

/// Decodes the elements of a block. Returns `None` unless they are valid and fill `out` exactly.
pub fn decode(mut elements: &[u8], out: &mut [u8]) -> Option<()> {
    let input = &mut elements;
    let mut written = 0;
    let mut previous_offset = 0;
    while let Some(tag) = take_number(input, 1) {
        if tag & 0b11 == LITERAL {
            let literal = take_literal(input, tag)?;
            out[written..].get_mut(..literal.len())?.copy_from_slice(literal);
            written += literal.len();
            continue;
        }

        // A copy starts `offset` bytes back, and can overlap the bytes that it writes.
        let (offset, length) = take_copy(input, tag, previous_offset)?;
        if offset == 0 {
            return None;
        }
        let start = written.checked_sub(offset)?;
        repeat_prefix(out.get_mut(start..written + length)?, offset);
        written += length;
        previous_offset = offset;
    }

    (written == out.len()).then_some(())
}

/// Removes the literal that follows `tag`, and returns its bytes.
#[inline]
fn take_literal<'a>(input: &mut &'a [u8], tag: usize) -> Option<&'a [u8]> {
    let bits = tag >> 2;
    // The values 60 to 63 mean that the length follows in 1 to 4 bytes.
    let length_minus_one = if bits < 60 { bits } else { take_number(input, bits - 59)? };
    input.split_off(..length_minus_one.checked_add(1)?)
}

/// Removes the copy that follows `tag`, and returns its offset and length.
#[inline]
fn take_copy(input: &mut &[u8], tag: usize, previous_offset: usize) -> Option<(usize, usize)> {
    let bits = tag >> 2;
    Some(match tag & 0b11 {
        COPY_11_BITS => match (bits >> 3) << 8 | take_number(input, 1)? {
            0 => (previous_offset, take_repeat_length(input, bits)?),
            offset => (offset, (bits & 0b111) + 4),
        },
        COPY_16_BITS => (take_number(input, 2)?, bits + 1),
        _ => (take_number(input, 4)?, bits + 1),
    })
}

fn take_number(input: &mut &[u8], bytes: usize) -> Option<usize> {
    let digits = input.split_off(..bytes)?.iter().rev();
    Some(digits.fold(0, |number, byte| number << 8 | usize::from(*byte)))
}

fn take_repeat_length(input: &mut &[u8], code: usize) -> Option<usize> {
    let (bytes, shortest) = match code {
        0..=4 => (0, code + 4),
        5 => (1, 8),
        6 => (2, 260),
        _ => (3, 65_540),
    };
    Some(shortest + take_number(input, bytes)?)
}

/// Fills `range` with repetitions of its first `filled` bytes.
fn repeat_prefix(range: &mut [u8], mut filled: usize) {
    while filled < range.len() {
        let length = filled.min(range.len() - filled);
        range.copy_within(..length, filled);
        filled += length;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each kind of copy after the literal `ab`, and the size of the result.
    const BLOCKS: [(&[u8], usize); 7] = [
        (b"\x04ab\x01\x02", 6),
        (b"\xf0\x01ab\x0e\x02\x00", 6),
        (b"\xfc\x01\x00\x00\x00ab\x0f\x02\x00\x00\x00", 6),
        (b"\x04ab\x01\x02\x11\x00", 14),
        (b"\x04ab\x01\x02\x15\x00\x02", 16),
        (b"\x04ab\x01\x02\x19\x00\x00\x01", 522),
        (b"\x04ab\x01\x02\x1d\x00\x02\x00\x00", 65_548),
    ];

    #[test]
    fn copies_and_repeats_are_decoded() {
        for (elements, size) in BLOCKS {
            let mut out = vec![0; size];
            decode(elements, &mut out).unwrap();
            assert_eq!(out, b"ab".repeat(size / 2));
        }
    }

    #[test]
    fn truncated_block_or_wrong_size_is_rejected() {
        for (elements, size) in BLOCKS {
            let mut out = vec![0; size + 1];
            assert_eq!(decode(elements, &mut out), None);
            assert_eq!(decode(elements, &mut out[2..]), None);
            for end in 0..elements.len() {
                assert_eq!(decode(&elements[..end], &mut out[1..]), None);
            }
        }
    }

    #[test]
    fn copy_without_a_source_is_rejected() {
        for elements in [&b"\x04ab\x01\x03"[..], b"\x04ab\x01\x00", b"\x04ab\x0e\x00\x00"] {
            assert_eq!(decode(elements, &mut [0; 6]), None);
        }
    }
}
