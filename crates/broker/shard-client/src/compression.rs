//! Compresses the publishes, fetches and deliveries on a shard connection to another zone.
//!
//! The sender marks each frame with messages when it queues it. At the end of an iteration, it
//! replaces blocks of whole frames with one [`Target::COMPRESSED`] frame each. A frame that is not
//! marked is copied into that frame as it is, so its content cannot affect any size.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::ops::Range;

use broker_api::{ReadRequest, Reply, Request, WriteRequest};
use storage::compression::block::Backoff;
use storage::compression::transit::{self, BLOCK_BYTES_MAX, Selection};

use crate::error::ShardConnectionError;
use crate::framing::{FRAME_BYTES_MAX, FrameReader, RawFrame, Target, header};

/// The size that a block exceeds only if it is a single frame.
const BLOCK_BYTES: usize = 256 << 10;

/// The approximate size of the header and the field names in a frame with a message, on a shard
/// connection and on a peer connection for direct routes.
pub(crate) const FRAMING_BYTES: usize = 140;
pub(crate) const DIRECT_FRAMING_BYTES: usize = 60;

const _: () = assert!(BLOCK_BYTES_MAX <= FRAME_BYTES_MAX);

/// Returns `true` for a request that has messages or many partitions, and no credentials.
pub(crate) fn is_compressible_request(request: &Request) -> bool {
    matches!(
        request,
        Request::Publish(_)
            | Request::Read(ReadRequest::Batches(_))
            | Request::Write(
                WriteRequest::PublishAtomic(_) | WriteRequest::Append(_) | WriteRequest::Records(_)
            )
    )
}

/// Returns `true` for a reply that has messages and no credentials.
pub(crate) fn is_compressible_reply(reply: &Reply) -> bool {
    matches!(
        reply,
        Reply::Read(_)
            | Reply::TailBatch(_)
            | Reply::Reread(_)
            | Reply::Records(_)
            | Reply::Pulled(_)
            | Reply::Acquired(_)
            | Reply::Browsed(_)
    )
}

/// Consecutive frames in the output, of which the first and the last one are marked.
#[derive(Debug)]
struct Block {
    /// The index in the output buffer from which the selection counts.
    start: usize,
    selection: Selection,
}

/// A compressed frame that has not been sent completely.
#[derive(Debug)]
struct Saving {
    /// The position in the uncompressed stream at which its block ends.
    end: u64,
    bytes: u64,
}

/// The state with which one end compresses its output. The codec's context belongs to the thread.
#[derive(Debug, Default)]
pub(crate) struct OutputCompressor {
    /// The blocks since the output was last compressed or sent.
    blocks: Vec<Block>,
    backoff: Backoff,
    savings: VecDeque<Saving>,
    /// The sum of `savings`.
    pub(crate) unsent_saving: u64,
}

impl OutputCompressor {
    /// Marks the frame at these indexes of the output buffer.
    pub(crate) fn mark(&mut self, frame: Range<usize>, framing_bytes: usize) {
        let has_room = |block: &Block| frame.end - block.start <= BLOCK_BYTES;
        if !self.blocks.last().is_some_and(has_room) {
            self.blocks.push(Block { start: frame.start, selection: Selection::default() });
        }

        if let Some(Block { start, selection }) = self.blocks.last_mut() {
            let message_bytes = frame.len().saturating_sub(framing_bytes);
            selection.add(frame.start - *start..frame.end - *start, message_bytes);
        }
    }

    /// Replaces the blocks that shrink. `buffer` ends at `position` in the uncompressed stream.
    pub(crate) fn compress(&mut self, buffer: &mut Vec<u8>, position: u64) {
        // The bytes before `read` have been replaced with those before `written`.
        let mut read = 0;
        let mut written = 0;
        for Block { start, selection } in self.blocks.drain(..) {
            let end = start + selection.end();
            let Some(body) = transit::compress(&buffer[start..end], &selection, &mut self.backoff)
            else {
                continue;
            };
            let header = header(Target::COMPRESSED, body.len());
            // The lengths of very many gaps could outweigh the saving.
            let Some(saved) = (end - start).checked_sub(header.len() + body.len()) else {
                continue;
            };

            if written < read {
                buffer.copy_within(read..start, written);
            }
            written += start - read;
            for part in [&header[..], &body] {
                buffer[written..][..part.len()].copy_from_slice(part);
                written += part.len();
            }
            read = end;

            let end = position - (buffer.len() - end) as u64;
            self.savings.push_back(Saving { end, bytes: saved as u64 });
            self.unsent_saving += saved as u64;
        }
        buffer.drain(written..read);
    }

    /// Advances `sent`, a position in the uncompressed stream that already includes the bytes that
    /// were just sent, by the savings of the frames that these have completed.
    pub(crate) fn on_sent(&mut self, sent: &mut u64) {
        // The marked frames can be partly sent, and their indexes change.
        self.blocks.clear();
        while let Some(saving) = self.savings.pop_front_if(|next| *sent + next.bytes >= next.end) {
            *sent += saving.bytes;
            self.unsent_saving -= saving.bytes;
        }
    }
}

/// The frames of the last [`Target::COMPRESSED`] frame that have not been taken yet.
#[derive(Debug, Default)]
pub(crate) struct DecompressedFrames {
    bytes: Vec<u8>,
    taken: usize,
}

impl DecompressedFrames {
    /// Decompresses the body of a frame.
    pub(crate) fn new(body: &[u8]) -> Result<Self, ShardConnectionError> {
        let invalid = ShardConnectionError::Violation("a compressed frame is invalid");
        Ok(Self { bytes: transit::decompress(body).or(Err(invalid))?, taken: 0 })
    }

    /// Takes the next frame, and releases the memory after the last one.
    #[inline]
    pub(crate) fn next(&mut self) -> Result<Option<RawFrame<'static>>, ShardConnectionError> {
        if self.bytes.is_empty() { Ok(None) } else { self.take().map(Some) }
    }

    fn take(&mut self) -> Result<RawFrame<'static>, ShardConnectionError> {
        let mut rest = &self.bytes[self.taken..];
        let frame = match FrameReader::default().next(&mut rest)? {
            Some((Target::COMPRESSED, _)) | None => {
                return Err(ShardConnectionError::Violation(
                    "a compressed frame contains an incomplete or a compressed one",
                ));
            }
            Some((target, body)) => (target, Cow::Owned(body.into_owned())),
        };

        self.taken = self.bytes.len() - rest.len();
        if self.taken == self.bytes.len() {
            *self = Self::default();
        }
        Ok(frame)
    }
}
