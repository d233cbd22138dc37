//! The byte queues, keep-alives and timeouts of one shard connection, at either end.
//!
//! No node repeats a live message, so its sender counts it as dropped if the shard connection ends
//! before the other node has confirmed its arrival (ADR 118).

use std::sync::Arc;
use std::time::{Duration, Instant};

use broker_api::{Now, ShardId};
use storage::compression::block::looks_random;
use wire::Wire;

use crate::compression::{
    DIRECT_FRAMING_BYTES, DecompressedFrames, FRAMING_BYTES, OutputCompressor,
};
use crate::error::ShardConnectionError;
use crate::framing::{FRAME_BYTES_MAX, FrameReader, RawFrame, Target, decode, write_frame};

/// The longest time for which a node sends nothing.
pub(crate) const KEEP_ALIVE: Duration = Duration::from_millis(KEEP_ALIVE_MS);
const KEEP_ALIVE_MS: u64 = 500;

/// The shortest time between two requests to confirm live messages.
const RECEIPT_INTERVAL: Duration = Duration::from_millis(10);

/// Unsent bytes above which a shard connection ends. Flow control keeps a working one
/// far below this limit.
const BACKLOG_BYTES_MAX: usize = 2 * FRAME_BYTES_MAX;

/// The capacity that an idle output buffer keeps.
const IDLE_CAPACITY: usize = 64 << 10;

/// Identifies a shard connection within its worker. Ids are not reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ShardConnectionId(pub u64);

impl ShardConnectionId {
    /// The difference between two successive ids of a shard. The lower bits hold the shard.
    pub(crate) const STEP: u64 = 1 << u16::BITS;

    /// Returns `true` if the shard connection joins two workers for direct routes, and has no
    /// shard.
    pub fn is_direct(self) -> bool {
        self.shard() == crate::peers::NO_SHARD
    }

    /// Returns the shard to whose leader the shard connection goes.
    pub fn shard(self) -> ShardId {
        ShardId((self.0 % Self::STEP) as u16)
    }
}

/// A shard connection that has ended. The caller must close its byte stream.
#[derive(Clone, Debug)]
pub struct ClosedShardConnection {
    /// The shard connection.
    pub shard_conn: ShardConnectionId,
    /// The name of the other node.
    pub peer: Arc<str>,
    /// The reason.
    pub error: ShardConnectionError,
    /// `true` if the leader had accepted the shard connection.
    pub was_open: bool,
    /// The number of client connections, or of direct routes, that end with the shard connection.
    pub connections: usize,
    /// The number of live messages that this node has queued, and whose arrival was not confirmed.
    pub dropped_messages: u64,
}

/// The numbers of live messages that one end has sent since the shard connection began.
#[derive(Debug, Default)]
struct LiveMessages {
    queued: u64,
    /// The other end has been asked to confirm this many.
    announced: u64,
    confirmed: u64,
}

/// One end of a shard connection's byte stream.
#[derive(Debug)]
pub(crate) struct FrameTransport {
    pub(crate) id: ShardConnectionId,
    pub(crate) peer: Arc<str>,
    /// The leader has accepted the shard connection.
    pub(crate) is_open: bool,
    reader: FrameReader,
    decompressed: DecompressedFrames,
    /// Present if this end compresses its output. Every end can decompress its input.
    compressor: Option<Box<OutputCompressor>>,
    /// The output. Its first `consumed` bytes have been sent.
    pub(crate) buffer: Vec<u8>,
    consumed: usize,
    /// The number of bytes that have been sent since the shard connection began. Like every position
    /// in the stream, it counts the bytes before their compression.
    sent: u64,
    silence_max: Duration,
    received_at: Instant,
    keep_alive_at: Instant,
    live: LiveMessages,
    /// The time from which a poll can ask for the next receipt.
    receipt_at: Instant,
}

impl FrameTransport {
    pub(crate) fn new(
        id: ShardConnectionId,
        peer: &str,
        now: Instant,
        silence_max: Duration,
    ) -> Self {
        Self {
            id,
            peer: peer.into(),
            is_open: false,
            reader: FrameReader::default(),
            decompressed: DecompressedFrames::default(),
            compressor: None,
            buffer: Vec::new(),
            consumed: 0,
            sent: 0,
            silence_max,
            received_at: now,
            keep_alive_at: now + KEEP_ALIVE,
            live: LiveMessages::default(),
            receipt_at: now,
        }
    }

    /// Takes the next complete frame from `input`. Any byte shows that the other node is alive.
    pub(crate) fn read<'a>(
        &mut self,
        now: Instant,
        input: &mut &'a [u8],
    ) -> Result<Option<RawFrame<'a>>, ShardConnectionError> {
        if !input.is_empty() {
            self.received_at = now;
        }
        while let Some((target, body)) = self.next_frame(input)? {
            match target {
                Target::COMPRESSED => self.decompressed = DecompressedFrames::new(&body)?,
                Target::LIVE_COUNT => self.send(Target::LIVE_RECEIPT, &decode::<u64>(body)?),
                Target::LIVE_RECEIPT => self.live.confirmed = decode(body)?,
                _ => return Ok(Some((target, body))),
            }
        }
        Ok(None)
    }

    #[inline]
    fn next_frame<'a>(
        &mut self,
        input: &mut &'a [u8],
    ) -> Result<Option<RawFrame<'a>>, ShardConnectionError> {
        match self.decompressed.next()? {
            Some(frame) => Ok(Some(frame)),
            None => self.reader.next(input),
        }
    }

    /// Compresses the frames that are marked from now on. It has no effect for shard 0, which has the
    /// users and their credentials.
    pub(crate) fn enable_compression(&mut self) {
        if self.id.shard() != ShardId::META {
            self.compressor.get_or_insert_default();
        }
    }

    /// Allows the compression of the last frame, which begins at this index of the buffer.
    #[inline]
    pub(crate) fn mark_compressible(&mut self, start: usize) {
        if let Some(compressor) = &mut self.compressor
            && !looks_random(&self.buffer[start..])
        {
            let framing = if self.id.is_direct() { DIRECT_FRAMING_BYTES } else { FRAMING_BYTES };
            compressor.mark(start..self.buffer.len(), framing);
        }
    }

    /// Compresses the marked frames. They are sent as they are if `consume` is called first.
    #[inline]
    pub(crate) fn compress_output(&mut self) {
        let position = self.position();
        if let Some(compressor) = &mut self.compressor {
            compressor.compress(&mut self.buffer, position);
        }
        debug_assert_eq!(self.position(), position, "compression changes no position");
    }

    /// Records that a live message was queued.
    #[inline]
    pub(crate) fn count_live(&mut self) {
        self.live.queued += 1;
    }

    /// Asks the other end to confirm the live messages that are in the output or were sent.
    pub(crate) fn request_receipt(&mut self) {
        let queued = self.live.queued;
        if self.live.announced < queued {
            self.live.announced = queued;
            self.send(Target::LIVE_COUNT, &queued);
        }
    }

    fn receipt_deadline(&self) -> Option<Instant> {
        (self.live.announced < self.live.queued).then_some(self.receipt_at)
    }

    /// Queues a frame whose size does not depend on a client's data.
    pub(crate) fn send(&mut self, target: Target, frame: &dyn Wire) {
        let written = write_frame(&mut self.buffer, target, frame);
        debug_assert!(written.is_ok(), "a control frame is small");
    }

    pub(crate) fn output(&self) -> &[u8] {
        &self.buffer[self.consumed..]
    }

    /// Removes bytes that have been sent from the front of the output.
    pub(crate) fn consume(&mut self, count: usize) {
        let count = count.min(self.backlog());
        self.consumed += count;
        self.sent += count as u64;
        if let Some(compressor) = &mut self.compressor {
            compressor.on_sent(&mut self.sent);
        }

        // Moving the rest only when it is the smaller half takes constant time per byte.
        if self.consumed >= self.backlog() {
            self.buffer.drain(..self.consumed);
            self.consumed = 0;
        }
    }

    /// Returns the time for which nothing has arrived.
    pub(crate) fn silence(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.received_at)
    }

    /// Returns the number of unsent bytes.
    pub(crate) fn backlog(&self) -> usize {
        self.buffer.len() - self.consumed
    }

    /// Returns the position in the stream up to which the output has been sent.
    pub(crate) fn sent(&self) -> u64 {
        self.sent
    }

    /// Returns the position in the stream at which the next frame begins.
    pub(crate) fn position(&self) -> u64 {
        let saving = self.compressor.as_ref().map_or(0, |compressor| compressor.unsent_saving);
        self.sent + self.backlog() as u64 + saving
    }

    /// Compresses the new output, runs the timers of the connection, and sends `keep_alive` when it is
    /// due. Fails if the other end has been silent for too long, or if too much output is waiting.
    pub(crate) fn poll(
        &mut self,
        now: Now,
        keep_alive: &dyn Wire,
    ) -> Result<(), ShardConnectionError> {
        let unix_ms = now.unix_ms;
        let now = now.instant;
        if now >= self.received_at + self.silence_max {
            return Err(ShardConnectionError::Silent(self.silence_max));
        }
        self.compress_output();
        if self.backlog() > BACKLOG_BYTES_MAX {
            return Err(ShardConnectionError::Backlog);
        }

        // Periodically ask the other end to confirm the live messages that it has received.
        if self.receipt_deadline().is_some_and(|at| now >= at) {
            self.receipt_at = now + RECEIPT_INTERVAL;
            self.request_receipt();
        }

        if now >= self.keep_alive_at {
            // Align the next keep-alive to the wall clock, so that those of all nodes are due
            // together and an idle worker wakes less often.
            let rest_ms = KEEP_ALIVE_MS - unix_ms.unsigned_abs() % KEEP_ALIVE_MS;
            self.keep_alive_at = now + Duration::from_millis(rest_ms);
            self.buffer.shrink_to(IDLE_CAPACITY.max(2 * self.buffer.len()));
            self.send(Target::SHARD_CONNECTION, keep_alive);
        }
        Ok(())
    }

    /// Returns the time at which [`FrameTransport::poll`] must be called.
    pub(crate) fn deadline(&self) -> Instant {
        let next = self.keep_alive_at.min(self.received_at + self.silence_max);
        self.receipt_deadline().map_or(next, |at| at.min(next))
    }

    pub(crate) fn memory(&self) -> usize {
        self.buffer.capacity() + self.reader.memory()
    }

    pub(crate) fn into_closed(
        self,
        error: ShardConnectionError,
        connections: usize,
    ) -> ClosedShardConnection {
        ClosedShardConnection {
            shard_conn: self.id,
            peer: self.peer,
            error,
            was_open: self.is_open,
            connections,
            // The other node supplies `confirmed`, and a faulty one can confirm too many.
            dropped_messages: self.live.queued.saturating_sub(self.live.confirmed),
        }
    }
}
