//! The state of a channel, including the assembly of published content.

use std::sync::Arc;

use amqp_codec::{Properties, ShortStr};
use broker_api::{ChannelTotals, MessageEvent, MessageMeter};
use bytes::{Bytes, BytesMut};
use foldhash::fast::RandomState;
use hashbrown::HashMap;
use model::record::Address;
use model::subject::Subject;

use crate::confirm::Confirms;
use crate::error::{AmqpError, unexpected_frame};
use crate::transaction::Transaction;
use crate::unacked::UnackedDeliveries;

/// A channel number in use.
#[derive(Debug)]
pub(crate) enum ChannelSlot {
    Open(Box<Channel>),
    /// The server sent channel.close and discards all frames until close-ok arrives.
    Closing,
}

/// An open channel.
#[derive(Debug, Default)]
pub(crate) struct Channel {
    /// Distinguishes this channel from earlier channels with the same number.
    pub(crate) generation: u64,
    pub(crate) assembler: ContentAssembler,
    /// The last delivery tag that was assigned.
    pub(crate) last_delivery: u64,
    pub(crate) unacked: UnackedDeliveries,
    /// Consumers by tag.
    pub(crate) consumers: HashMap<ShortStr, u32, RandomState>,
    /// The prefetch windows of cancelled consumers that still had unacknowledged messages.
    pub(crate) retired: Vec<u32>,
    /// `None` unless the channel is in confirm mode.
    pub(crate) confirms: Option<Confirms>,
    /// `None` unless the channel is transactional.
    pub(crate) transaction: Option<Box<Transaction>>,
    /// The prefetch count for new consumers, or 0 for no limit.
    pub(crate) prefetch: u16,
    /// The prefetch count shared by all consumers, or 0 for the default limit.
    pub(crate) prefetch_shared: u16,
    /// The prefetch window shared by all consumers, once it has been created.
    pub(crate) window: Option<u32>,
    /// The last declared queue, to which an empty queue name refers.
    pub(crate) last_queue: Option<ShortStr>,
    pub(crate) last_publish: Option<PublishMethod>,
    /// The direct reply-to address of this channel.
    pub(crate) reply_address: Option<Subject>,
    pub(crate) meter: MessageMeter,
    /// The counters of the server.
    pub(crate) totals: Arc<ChannelTotals>,
}

impl Channel {
    pub(crate) fn new(generation: u64, totals: Arc<ChannelTotals>) -> Self {
        totals.channels_opened.add(1);
        let mut channel = Self::default();
        channel.generation = generation;
        channel.totals = totals;
        channel
    }

    /// Adds the recent publishes and confirms to the totals.
    pub(crate) fn report_confirms(&mut self) {
        if let Some(confirms) = &mut self.confirms {
            confirms.report(&self.totals, self.meter.total(MessageEvent::Confirm));
        }
    }

    /// Returns the approximate memory use in bytes.
    pub(crate) fn memory(&self) -> usize {
        size_of::<Self>()
            + MessageMeter::HEAP_BYTES
            + self.assembler.memory()
            + self.unacked.memory()
            + self.transaction.as_deref().map_or(0, Transaction::memory)
            + self.consumers.allocation_size()
    }

    /// Counts a delivery and assigns its tag. basic.deliver and basic.get-ok share the sequence.
    pub(crate) fn next_delivery(
        &mut self,
        unix_ms: i64,
        event: MessageEvent,
        redelivered: bool,
    ) -> u64 {
        self.meter.add(unix_ms, event, 1);
        if redelivered {
            self.meter.add(unix_ms, MessageEvent::Redeliver, 1);
        }
        self.last_delivery += 1;
        self.last_delivery
    }
}

impl Drop for Channel {
    fn drop(&mut self) {
        self.report_confirms();
        self.totals.channels_closed.add(1);
        self.totals.publishers_closed.add(self.last_publish.is_some().into());
    }
}

/// The latest basic.publish of a channel. It is kept after its content has arrived, because
/// publishers usually repeat the exchange and the routing key.
#[derive(Debug)]
pub(crate) struct PublishMethod {
    pub(crate) exchange: ShortStr,
    pub(crate) routing_key: ShortStr,
    pub(crate) address: Address,
    pub(crate) mandatory: bool,
    /// Whether the exchange delays messages.
    pub(crate) is_delayed: bool,
}

/// The kind of frame that a channel expects next.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Expected {
    #[default]
    Method,
    Header,
    Body,
}

/// Assembles a message from its header and body frames.
#[derive(Debug, Default)]
pub(crate) struct ContentAssembler {
    pub(crate) expected: Expected,
    properties: Properties,
    remaining: u64,
    /// The received body. The buffer grows with the data, not with the announced size.
    parts: BytesMut,
}

impl ContentAssembler {
    /// Returns the size of the incomplete body.
    pub(crate) fn buffered_bytes(&self) -> usize {
        self.parts.len()
    }

    /// Returns the memory that the incomplete message uses, in bytes.
    fn memory(&self) -> usize {
        self.properties.len() + self.parts.capacity()
    }

    /// Copies the properties of an incomplete message, which would otherwise keep a whole read
    /// buffer alive.
    pub(crate) fn detach(&mut self) {
        if self.expected == Expected::Body {
            self.properties = Properties::from_stored(Bytes::copy_from_slice(&self.properties));
        }
    }

    /// Returns an error if a content frame is expected instead of a method.
    pub(crate) fn check_method_allowed(&self) -> Result<(), AmqpError> {
        self.check(Expected::Method)
    }

    #[inline]
    fn check(&self, received: Expected) -> Result<(), AmqpError> {
        if received == self.expected {
            return Ok(());
        }
        Err(unexpected_frame(match self.expected {
            Expected::Method => "expected method frame, got non method frame instead",
            Expected::Header => {
                "expected content header for class 60, got non content header frame instead"
            }
            Expected::Body => "expected content body, got non content body frame instead",
        }))
    }

    /// Handles a header frame.
    pub(crate) fn header(
        &mut self,
        body_size: u64,
        properties: Properties,
    ) -> Result<(), AmqpError> {
        self.check(Expected::Header)?;
        self.expected = Expected::Body;
        self.properties = properties;
        self.remaining = body_size;
        Ok(())
    }

    /// Handles a body frame. Returns the message if it is complete. A single-frame body is not
    /// copied.
    pub(crate) fn body(
        &mut self,
        mut part: Bytes,
    ) -> Result<Option<(Properties, Bytes)>, AmqpError> {
        self.check(Expected::Body)?;
        let Some(remaining) = self.remaining.checked_sub(part.len() as u64) else {
            return Err(unexpected_frame("content body is larger than announced"));
        };
        self.remaining = remaining;
        if remaining > 0 {
            self.parts.extend_from_slice(&part);
            return Ok(None);
        }

        if !self.parts.is_empty() {
            self.parts.extend_from_slice(&part);
            part = std::mem::take(&mut self.parts).freeze();
        }
        self.expected = Expected::Method;
        Ok(Some((std::mem::take(&mut self.properties), part)))
    }
}
