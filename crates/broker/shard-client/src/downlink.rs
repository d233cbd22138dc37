//! The leader's end of a shard connection: encodes the output for the connections of one remote
//! worker.
//!
//! A large reply goes into a second stream (`bulk`), which is sent in chunks between the other
//! frames. An acknowledgement for another connection therefore waits for at most one chunk.

mod objects;

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use broker_api::{ConnId, Delivery, Now};
use hashbrown::HashMap;

use self::objects::RemoteObjects;
use crate::compression::is_compressible_reply;
use crate::error::ShardConnectionError;
use crate::frame::{CREDIT_STEP, FromLeader, HandoverStep, Receiver};
use crate::framing::{FrameTooLarge, Target, write_frame, write_with};
use crate::messages::SentMessages;
use crate::transport::{FrameTransport, ShardConnectionId};
use crate::worker::Output;

/// The number of election timeouts of silence after which the leader ends a shard connection. The
/// broker node gives up earlier, so that its clients are disconnected before their wills are published.
const SILENT_TIMEOUTS: u32 = 10;

/// The size of a chunk, and the size above which a reply is sent in chunks.
const CHUNK_BYTES: usize = 128 << 10;

/// The size at which a list of deliveries ends.
const LIST_BYTES: usize = 32 << 10;

/// The approximate size of a delivery in that list, and of each subscription that it names.
const RECEIVER_BYTES: usize = 28;
const SUBSCRIPTION_BYTES: usize = 4;

/// Unsent bytes from which the publishers of transient messages are slowed down, and from which
/// such messages are dropped.
const PACED_BYTES: usize = 16 << 20;
const DROPPED_BYTES: usize = 128 << 20;

/// Unsent bytes of one connection above which it is throttled.
const BURST_BYTES_MAX: usize = 1 << 20;

/// Unsent bytes of the shard connection above which every connection with unsent output is
/// throttled.
const THROTTLED_BYTES: usize = 32 << 20;

/// The unsent output of one connection.
#[derive(Debug, Default)]
pub(crate) struct UnsentOutput {
    /// The bytes since the connection last had nothing unsent, without transient messages.
    burst_bytes: usize,
    /// The position at which those bytes end.
    burst_end: u64,
    /// The position in the second stream at which the connection's frames end.
    bulk_end: u64,
}

/// The leader's end of a shard connection.
#[derive(Debug)]
pub(crate) struct Downlink {
    pub(crate) transport: FrameTransport,
    /// The ids on this worker of the shard connection's open client connections.
    pub(crate) connections: HashMap<Target, ConnId>,
    /// The cost of the requests for which the shard connection has not got its credit back.
    pub(crate) spent_credit: usize,
    /// The part of `spent_credit` that can be returned.
    pub(crate) credit_to_return: usize,
    pub(crate) objects: RemoteObjects,
    messages: SentMessages,
    /// The deliveries that follow the last frame.
    receivers: Vec<Receiver>,
    receiver_bytes: usize,
    bulk: BulkStream,
    /// The time of the last poll.
    now: Instant,
    /// The number of messages and of deliveries since they were last taken.
    pub(crate) messages_sent: u64,
    pub(crate) deliveries_sent: u64,
    /// The last step of a handover that the other end was told, and the last one that it has completed.
    started_step: Option<HandoverStep>,
    pub(crate) completed_step: Option<HandoverStep>,
    /// The other end has begun to hold its requests before the leader copied its state.
    pub(crate) holds_in_time: bool,
}

/// The frames of the second stream that are not in the output yet.
#[derive(Debug, Default)]
struct BulkStream {
    frames: VecDeque<BulkFrame>,
    /// The bytes of the first frame that are in the output.
    offset: usize,
    /// The positions in this stream up to which frames were queued, and moved to the output.
    queued: u64,
    moved: u64,
    /// The position in the output at which the last chunk ends.
    chunk_end: u64,
}

#[derive(Debug)]
struct BulkFrame {
    bytes: Vec<u8>,
    is_compressible: bool,
}

impl Downlink {
    pub(crate) fn new(
        id: ShardConnectionId,
        node: &str,
        now: Instant,
        election_timeout: Duration,
    ) -> Self {
        Self {
            transport: FrameTransport::new(id, node, now, election_timeout * SILENT_TIMEOUTS),
            connections: HashMap::new(),
            spent_credit: 0,
            credit_to_return: 0,
            objects: RemoteObjects::default(),
            messages: SentMessages::default(),
            receivers: Vec::new(),
            receiver_bytes: 0,
            bulk: BulkStream::default(),
            now,
            messages_sent: 0,
            deliveries_sent: 0,
            started_step: None,
            completed_step: None,
            holds_in_time: false,
        }
    }

    /// Returns `true` if the publishers of transient messages must be slowed down.
    pub(crate) fn is_slow(&self) -> bool {
        self.transport.backlog() > PACED_BYTES
    }

    /// Returns `true` if transient messages must be dropped.
    pub(crate) fn is_overflowing(&self) -> bool {
        self.transport.backlog() > DROPPED_BYTES
    }

    /// Returns `true` if a connection must cause no more output until the shard connection has sent
    /// what it has.
    pub(crate) fn is_behind(&self, unsent: &UnsentOutput) -> bool {
        let limit = if self.transport.backlog() > THROTTLED_BYTES { 0 } else { BURST_BYTES_MAX };
        unsent.bulk_end > self.bulk.moved
            || (unsent.burst_bytes > limit && unsent.burst_end > self.transport.sent())
    }

    /// Queues the output for a connection.
    /// A large frame goes to `bulk`, a second stream that is sent in chunks between the other
    /// frames, so that it does not delay other connections.
    ///
    /// Other output counts toward the connection's burst in `unsent`: the bytes queued since it
    /// last had none waiting, by which it is throttled. Transient deliveries do not count, because
    /// the caller limits them by slowing down their publishers or dropping them.
    pub(crate) fn send(
        &mut self,
        target: Target,
        unsent: &mut UnsentOutput,
        output: Output,
    ) -> Result<(), FrameTooLarge> {
        // `bulk_end` is the position in `bulk` after the connection's last frame. Until that has
        // moved to the main buffer, later output must go through `bulk` too, to keep the order.
        let follows_bulk = unsent.bulk_end > self.bulk.moved;
        let is_transient = output.transient().is_some();
        if output.is_at_most_once() {
            // No node repeats this message, so count it in case the shard connection is lost.
            self.transport.count_live();
        }

        let is_compressible = match &output {
            Output::Delivery(_) => true,
            Output::Reply(_, reply) => is_compressible_reply(reply),
            Output::Notice(_) => false,
        };
        let frame = match output {
            Output::Delivery(delivery) if !follows_bulk => {
                let bytes = self.deliver(target, delivery)?;
                if !is_transient {
                    self.count_burst(unsent, bytes);
                }
                return Ok(());
            }
            Output::Delivery(delivery) => FromLeader::Delivery(delivery),
            Output::Reply(id, reply) => FromLeader::Reply(id, reply),
            Output::Notice(notice) => FromLeader::Notice(notice),
        };

        // First write the deliveries that `deliver` has collected, because they precede this frame.
        self.write_receivers();
        let start = self.transport.buffer.len();
        let bytes = write_frame(&mut self.transport.buffer, target, &frame)?;
        if follows_bulk || bytes > CHUNK_BYTES {
            self.move_to_bulk(start, is_compressible, unsent);
            return Ok(());
        }

        if is_compressible {
            self.transport.mark_compressible(start);
        }
        self.count_burst(unsent, bytes);
        Ok(())
    }

    /// Moves the last frame of the main buffer, which begins at `start`, to `bulk`. Every frame is
    /// encoded into the main buffer first, because its size is not known before.
    #[inline]
    fn move_to_bulk(&mut self, start: usize, is_compressible: bool, unsent: &mut UnsentOutput) {
        let bytes = self.transport.buffer[start..].to_vec();
        self.transport.buffer.truncate(start);
        self.bulk.queued += bytes.len() as u64;
        self.bulk.frames.push_back(BulkFrame { bytes, is_compressible });
        unsent.bulk_end = self.bulk.queued;
    }

    /// Adds queued output to a connection's burst, which starts again once all of it has been sent.
    fn count_burst(&self, unsent: &mut UnsentOutput, bytes: usize) {
        if unsent.burst_end <= self.transport.sent() {
            unsent.burst_bytes = 0;
        }
        unsent.burst_bytes += bytes;
        unsent.burst_end = self.transport.position();
        if !self.receivers.is_empty() {
            // A delivery that is still in the list follows the current position.
            unsent.burst_end += 1;
        }
    }

    /// Queues a delivery, with its message unless the other end has it. Returns the added bytes.
    /// The message is written at once. The delivery refers to it by number, and waits in
    /// `receivers` to share a frame with other deliveries.
    fn deliver(&mut self, target: Target, delivery: Delivery) -> Result<usize, FrameTooLarge> {
        let message = &delivery.message;
        let (number, message_bytes) = match self.messages.find(self.now, message) {
            Some(number) => (number, 0),
            None => {
                if self.messages.is_full() {
                    self.forget_messages();
                }
                self.messages_sent += 1;
                let start = self.transport.buffer.len();
                let encode = || write_frame(&mut self.transport.buffer, Target::MESSAGE, message);
                let inserted = self.messages.insert(self.now, message, encode)?;
                self.transport.mark_compressible(start);
                inserted
            }
        };

        self.deliveries_sent += 1;
        if self.receiver_bytes >= LIST_BYTES {
            self.write_receivers();
        }
        let entry_bytes = RECEIVER_BYTES + SUBSCRIPTION_BYTES * delivery.matched.as_slice().len();
        self.receiver_bytes += entry_bytes;
        self.receivers.push(Receiver::new(target, number, delivery));
        Ok(message_bytes + entry_bytes)
    }

    fn write_receivers(&mut self) {
        if self.receivers.is_empty() {
            return;
        }
        self.receiver_bytes = 0;
        let frame = FromLeader::Deliveries(std::mem::take(&mut self.receivers));
        let start = self.transport.buffer.len();
        self.transport.send(Target::SHARD_CONNECTION, &frame);
        self.transport.mark_compressible(start);

        // The next list reuses the allocation.
        if let FromLeader::Deliveries(mut receivers) = frame {
            receivers.clear();
            self.receivers = receivers;
        }
    }

    fn forget_messages(&mut self) {
        // The listed deliveries can refer to the messages that are removed.
        self.write_receivers();
        let count = self.messages.evict(self.now);
        if count > 0 {
            self.transport.send(Target::SHARD_CONNECTION, &FromLeader::Forget(count));
        }
    }

    /// Removes bytes that have been sent from the output.
    pub(crate) fn consume(&mut self, count: usize) {
        self.transport.consume(count);
        self.write_chunk();
        self.transport.compress_output();
    }

    /// Moves up to `CHUNK_BYTES` of the frames in `bulk` to the output, once the previous chunk has
    /// been sent. A chunk can begin and end in the middle of a frame.
    fn write_chunk(&mut self) {
        let bulk = &mut self.bulk;
        let has_unsent_chunk = bulk.chunk_end > self.transport.sent();
        if bulk.frames.is_empty() || has_unsent_chunk {
            return;
        }

        let start = self.transport.buffer.len();
        let mut is_compressible = true;
        let written = write_with(&mut self.transport.buffer, Target::BULK, |out| {
            let end = out.len() + CHUNK_BYTES;
            while out.len() < end
                && let Some(frame) = bulk.frames.front()
            {
                is_compressible &= frame.is_compressible;
                let count = (frame.bytes.len() - bulk.offset).min(end - out.len());
                out.extend_from_slice(&frame.bytes[bulk.offset..][..count]);
                bulk.offset += count;
                if bulk.offset == frame.bytes.len() {
                    bulk.frames.pop_front();
                    bulk.offset = 0;
                }
            }
        });

        if is_compressible {
            self.transport.mark_compressible(start);
        }

        debug_assert!(written.is_ok(), "a chunk fits in a frame");
        bulk.moved += written.unwrap_or_default() as u64;
        debug_assert!(bulk.moved <= bulk.queued, "only queued bytes are moved to the output");
        bulk.chunk_end = self.transport.position();
    }

    /// Starts a step of a handover at the other end, once all earlier output precedes it.
    pub(crate) fn start_step(&mut self, step: HandoverStep) {
        // The stored state can lack the requests of a late node, so that one must see a failover.
        let step = if self.holds_in_time { step } else { HandoverStep::HoldRequests };
        let can_follow = step == HandoverStep::HoldRequests || self.bulk.frames.is_empty();
        if self.transport.is_open && can_follow && self.started_step != Some(step) {
            self.started_step = Some(step);
            self.write_receivers();
            self.transport.request_receipt();
            self.transport.send(Target::SHARD_CONNECTION, &FromLeader::Handover(step));
        }
    }

    /// Completes the output of an iteration, and checks the shard connection's limits.
    pub(crate) fn poll(&mut self, now: Now) -> Result<(), ShardConnectionError> {
        self.now = now.instant;
        self.forget_messages();

        debug_assert!(
            self.credit_to_return <= self.spent_credit,
            "credit is returned only for received requests"
        );
        if self.credit_to_return >= CREDIT_STEP {
            self.spent_credit -= self.credit_to_return;
            self.transport.send(
                Target::SHARD_CONNECTION,
                &FromLeader::Credit(std::mem::take(&mut self.credit_to_return)),
            );
        }

        self.write_chunk();
        self.transport.poll(now, &FromLeader::KeepAlive)
    }

    pub(crate) fn memory(&self) -> usize {
        let bulk = usize::try_from(self.bulk.queued - self.bulk.moved).unwrap_or(usize::MAX);
        self.transport.memory() + self.messages.memory() + self.objects.memory() + bulk
    }
}
