//! Compresses selected parts of a block that is sent to another zone.
//!
//! The compressed size of bytes depends on their content, also under TLS. The caller therefore
//! selects the parts with messages, and the *gaps* between them are copied as they are.
//!
//! ```text
//! [length][gaps]([selected bytes before the gap][gap length][gap])*[frame]
//! ```
//!
//! The integers are varints. `length` is that of the whole block, and `frame` is one Zstandard frame
//! with all selected bytes.

use std::ops::Range;

use model::packed::{put_varint, take_varint};

use super::block::{self, Backoff, SAVING_DIVISOR};

/// The size of the largest block in bytes. A larger one would occupy the threads at both ends for too
/// long, which also serve heartbeats or clients.
pub const BLOCK_BYTES_MAX: usize = 8 << 20;
/// A smaller block often fails to shrink enough, and would start the backoff for larger ones.
pub const BLOCK_BYTES_MIN: usize = 1 << 10;

/// The parts of a block that may be compressed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selection {
    /// The parts in ascending order. No two of them touch.
    parts: Vec<Range<usize>>,
    message_bytes: usize,
}

impl Selection {
    /// Adds a part that follows the earlier ones. `message_bytes` is its size without the framing.
    ///
    /// The result must be a third smaller than the sum of these sizes. Framing always shrinks, and
    /// would otherwise have random payloads compressed too.
    pub fn add(&mut self, part: Range<usize>, message_bytes: usize) {
        debug_assert!(self.end() <= part.start, "the parts ascend");
        debug_assert!(message_bytes <= part.len(), "a part contains its messages");
        self.message_bytes += message_bytes;
        match self.parts.last_mut() {
            Some(last) if last.end == part.start => last.end = part.end,
            Some(_) | None => self.parts.push(part),
        }
    }

    /// Returns the position at which the last part ends.
    pub fn end(&self) -> usize {
        self.parts.last().map_or(0, |part| part.end)
    }
}

/// Compresses the selected parts of a block. Returns `None` if it must be sent as it is.
///
/// # Panics
///
/// Panics if the selection exceeds the block.
pub fn compress(bytes: &[u8], selection: &Selection, backoff: &mut Backoff) -> Option<Vec<u8>> {
    let Selection { parts, message_bytes } = selection;
    // Both ends copy the gaps, which a small selection does not justify.
    let is_worthwhile = (BLOCK_BYTES_MIN..=BLOCK_BYTES_MAX).contains(&bytes.len())
        && *message_bytes >= bytes.len() / SAVING_DIVISOR;
    if !is_worthwhile || backoff.skip() {
        return None;
    }

    let frame = if let [part] = &parts[..] {
        block::compress_below(&bytes[part.clone()], *message_bytes)
    } else {
        let selected = Vec::from_iter(parts.iter().map(|part| &bytes[part.clone()])).concat();
        block::compress_below(&selected, *message_bytes)
    };
    backoff.record(frame.is_some());
    let frame = frame?;

    // Each gap is listed with the size of the part before it.
    let mut gaps = Vec::new();
    let mut previous = 0..0;
    for part in parts.iter().cloned().chain(std::iter::once(bytes.len()..bytes.len())) {
        if previous.end < part.start {
            gaps.push((previous.len(), &bytes[previous.end..part.start]));
        }
        previous = part;
    }

    let mut out = Vec::new();
    put_varint(&mut out, bytes.len() as u64);
    put_varint(&mut out, gaps.len() as u64);
    for (selected_bytes, gap) in gaps {
        put_varint(&mut out, selected_bytes as u64);
        put_varint(&mut out, gap.len() as u64);
        out.extend_from_slice(gap);
    }
    out.extend_from_slice(&frame);
    Some(out)
}

/// A compressed block from another node is malformed, or declares more than [`BLOCK_BYTES_MAX`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a compressed block is malformed or exceeds the size limit")]
pub struct InvalidBlock;

/// Returns the size in bytes that a result of [`compress`] declares for its block.
///
/// # Errors
///
/// Returns [`InvalidBlock`] if it exceeds [`BLOCK_BYTES_MAX`].
pub fn declared_length(mut compressed: &[u8]) -> Result<usize, InvalidBlock> {
    take_length(&mut compressed)
}

/// Reverses [`compress`]. It allocates at most twice the [`declared_length`].
///
/// # Errors
///
/// Returns [`InvalidBlock`].
pub fn decompress(mut compressed: &[u8]) -> Result<Vec<u8>, InvalidBlock> {
    let length = take_length(&mut compressed)?;
    let gap_count = take_length(&mut compressed)?;

    // Skip the gaps first, because they precede the frame and determine its size.
    let mut frame = compressed;
    let mut selected_bytes = length;
    for _ in 0..gap_count {
        let (_, gap) = take_gap(&mut frame)?;
        selected_bytes = selected_bytes.checked_sub(gap.len()).ok_or(InvalidBlock)?;
    }
    let selected = block::decompress(frame, selected_bytes).ok_or(InvalidBlock)?;
    if gap_count == 0 {
        return Ok(selected);
    }

    let mut rest = &selected[..];
    let mut bytes = Vec::with_capacity(length);
    for _ in 0..gap_count {
        let (part_bytes, gap) = take_gap(&mut compressed)?;
        bytes.extend_from_slice(rest.split_off(..part_bytes).ok_or(InvalidBlock)?);
        bytes.extend_from_slice(gap);
    }
    bytes.extend_from_slice(rest);
    Ok(bytes)
}

/// Takes the size of a part, and the gap that follows that part.
fn take_gap<'a>(input: &mut &'a [u8]) -> Result<(usize, &'a [u8]), InvalidBlock> {
    let part_bytes = take_length(input)?;
    let gap_bytes = take_length(input)?;
    // Without this check, a few bytes could declare millions of empty gaps.
    let gap = input.split_off(..gap_bytes).filter(|gap| !gap.is_empty());
    Ok((part_bytes, gap.ok_or(InvalidBlock)?))
}

fn take_length(input: &mut &[u8]) -> Result<usize, InvalidBlock> {
    // The varint of a length has at most four bytes.
    let varint_bytes = input.iter().take(4).position(|byte| *byte < 0x80).ok_or(InvalidBlock)? + 1;
    let mut varint = input.split_off(..varint_bytes).ok_or(InvalidBlock)?;
    let length = usize::try_from(take_varint(&mut varint)).ok();
    length.filter(|length| *length <= BLOCK_BYTES_MAX).ok_or(InvalidBlock)
}

#[cfg(test)]
mod tests {
    use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

    use proptest::prelude::*;

    use super::*;

    fn select(parts: impl IntoIterator<Item = Range<usize>>) -> Selection {
        let mut selection = Selection::default();
        for part in parts {
            selection.add(part.clone(), part.len());
        }
        selection
    }

    fn select_all(bytes: &[u8]) -> Selection {
        select(std::iter::once(0..bytes.len()))
    }

    fn random_bytes(count: usize) -> Vec<u8> {
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        (0..count).map(|index| hasher.hash_one(index) as u8).collect()
    }

    #[test]
    fn size_does_not_depend_on_the_content_of_a_gap() {
        let size_with = |secret: &str| {
            let bytes = ["password=guess".repeat(100), secret.to_owned()].concat();
            let selection = select(std::iter::once(0..1_400));
            compress(bytes.as_bytes(), &selection, &mut Backoff::default()).unwrap().len()
        };
        assert_eq!(size_with("password=guess"), size_with("password=1kQz7"));
    }

    #[test]
    fn framing_alone_does_not_make_a_block_compressible() {
        let bytes = [vec![0; 2_000], random_bytes(2_000)].concat();
        assert!(compress(&bytes, &select_all(&bytes), &mut Backoff::default()).is_some());

        let mut selection = Selection::default();
        selection.add(0..4_000, 2_000);
        assert_eq!(compress(&bytes, &selection, &mut Backoff::default()), None);
    }

    #[test]
    fn random_block_makes_the_next_one_go_without_an_attempt() {
        let mut backoff = Backoff::default();
        let mut shrinks =
            |bytes: &[u8]| compress(bytes, &select_all(bytes), &mut backoff).is_some();
        assert!(!shrinks(&random_bytes(2_000)));
        assert!(!shrinks(&[0; 2_000]));
        assert!(shrinks(&[0; 2_000]));
    }

    #[test]
    fn block_above_the_limit_is_neither_compressed_nor_accepted() {
        let declaring = |length: usize| {
            let mut compressed = Vec::new();
            put_varint(&mut compressed, length as u64);
            put_varint(&mut compressed, 0);
            compressed.extend_from_slice(&block::compress(&vec![0; length]).unwrap());
            decompress(&compressed).map(|bytes| bytes.len())
        };
        assert_eq!(declaring(BLOCK_BYTES_MAX), Ok(BLOCK_BYTES_MAX));
        assert_eq!(declaring(BLOCK_BYTES_MAX + 1), Err(InvalidBlock));

        let bytes = vec![0; BLOCK_BYTES_MAX + 1];
        assert_eq!(compress(&bytes, &select_all(&bytes), &mut Backoff::default()), None);
    }

    proptest! {
        #[test]
        fn block_round_trips_any_gaps_and_damage_never_panics(
            gaps in proptest::collection::vec(0_usize..40, 2..12),
            damage in any::<(usize, u8)>(),
        ) {
            let mut bytes = random_bytes(gaps[0]);
            let mut parts = Vec::new();
            for (index, gap) in gaps.iter().enumerate().skip(1) {
                parts.push(bytes.len()..bytes.len() + BLOCK_BYTES_MIN);
                bytes.extend([index as u8; BLOCK_BYTES_MIN]);
                bytes.extend(random_bytes(*gap));
            }
            let mut compressed = compress(&bytes, &select(parts), &mut Backoff::default()).unwrap();
            prop_assert_eq!(decompress(&compressed), Ok(bytes));

            let at = damage.0 % compressed.len();
            prop_assert_eq!(decompress(&compressed[..at]), Err(InvalidBlock));
            compressed[at] = damage.1;
            if let Ok(read) = decompress(&compressed) {
                prop_assert_eq!(Ok(read.len()), declared_length(&compressed));
            }
        }
    }
}
