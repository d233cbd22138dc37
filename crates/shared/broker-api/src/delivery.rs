//! Messages and their deliveries to subscribers and consumers.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use model::record::{Address, Record};
use model::subject::Subject;

use crate::ConnId;

/// One message, shared by all its receivers.
#[derive(Debug, wire::Wire)]
#[wire(inline)]
pub struct Message {
    /// The address that the message was published to.
    pub address: Address,
    /// The content of the message.
    pub record: Record,
    /// The publishing connection, or `None` if the message was read from storage.
    pub publisher: Option<ConnId>,
    /// An alias for the reply address and correlation id, for receivers whose protocol cannot carry
    /// both. Publishing to the alias replies to the requester.
    pub reply_alias: OnceLock<Subject>,
    /// The log and offset of the message, once it is committed. See [`Reread`].
    pub position: CommittedPosition,
    /// Set if the message is the output of a shared consumer.
    pub envelope: Option<Box<crate::ConsumerEnvelope>>,
    /// Encoded frames, shared by receivers with the same encoding.
    pub frames: FrameCache,
}

impl Message {
    /// Creates a message without a reply alias or cached frames.
    #[inline]
    pub fn new(address: Address, record: Record, publisher: Option<ConnId>) -> Self {
        Self {
            address,
            record,
            publisher,
            reply_alias: OnceLock::new(),
            position: CommittedPosition::default(),
            envelope: None,
            frames: FrameCache::default(),
        }
    }

    /// Returns the subject, or `None` if the message was published directly to a queue.
    #[inline]
    pub fn subject(&self) -> Option<&Subject> {
        match &self.address {
            Address::Subject(_, subject) => Some(subject),
            Address::Queue(_) => None,
        }
    }

    /// Returns the approximate memory of the message in bytes, without its cached frames.
    pub fn memory(&self) -> usize {
        size_of::<Self>() + self.address.memory() + self.record.memory()
    }
}

/// The position of a message in its log, which is set at most once.
///
/// Nearly every stored message sets it, and a [`OnceLock`] needs about 80 instructions for that.
#[derive(Debug, smart_default::SmartDefault)]
pub struct CommittedPosition {
    /// The first writer claims the position by setting this.
    #[default(AtomicU64::new(Self::UNSET))]
    source: AtomicU64,
    /// It is written last, so a reader that finds it also finds the source.
    #[default(AtomicU64::new(Self::UNSET))]
    offset: AtomicU64,
}

impl CommittedPosition {
    const UNSET: u64 = u64::MAX;

    /// Returns the position, or `None` before the commit.
    #[inline]
    pub fn get(&self) -> Option<DeliveryTag> {
        let offset = self.offset.load(Ordering::Acquire);
        let source = self.source.load(Ordering::Relaxed);
        (offset != Self::UNSET).then_some(DeliveryTag { source, offset })
    }

    /// Sets the position, unless it has been set before.
    #[inline]
    pub fn set(&self, DeliveryTag { source, offset }: DeliveryTag) {
        let relaxed = Ordering::Relaxed;
        if self.source.compare_exchange(Self::UNSET, source, relaxed, relaxed).is_ok() {
            self.offset.store(offset, Ordering::Release);
        }
    }
}

impl From<Option<DeliveryTag>> for CommittedPosition {
    #[inline]
    fn from(position: Option<DeliveryTag>) -> Self {
        position.map_or_else(Self::default, |tag| Self {
            source: tag.source.into(),
            offset: tag.offset.into(),
        })
    }
}

impl wire::Wire for CommittedPosition {
    fn encode(&self, out: &mut wire::Encoder) {
        self.get().encode(out);
    }

    fn decode(input: &mut wire::Decoder<'_>) -> wire::Result<Self> {
        Option::<DeliveryTag>::decode(input).map(Self::from)
    }

    fn absent() -> Option<Self> {
        Some(Self::default())
    }

    fn is_absent(&self) -> bool {
        self.get().is_none()
    }
}

/// Caches up to two encodings of a message, so that fan-out encodes it only once.
///
/// The session chooses the key of an encoding from its protocol, version and flags. The upper byte
/// is the [`model::fields::SourceProtocol`], which keeps keys unique across protocols.
#[derive(Debug, Default)]
pub struct FrameCache {
    /// Most messages need no cached frame, so the slots are allocated on demand.
    slots: OnceLock<Box<[FrameSlot; 2]>>,
}

type FrameSlot = OnceLock<(u32, Bytes)>;

impl FrameCache {
    /// Returns the cached frame for `encoding`, calling `encode` on a cache miss.
    pub fn get(&self, encoding: u32, encode: impl FnOnce() -> Bytes) -> Bytes {
        for slot in self.slots.get_or_init(Box::default).iter() {
            match slot.get() {
                Some((cached, frame)) if *cached == encoding => return frame.clone(),
                Some(_) => {}
                None => {
                    let frame = encode();
                    return match slot.set((encoding, frame.clone())) {
                        Ok(()) => frame,
                        // Another thread has filled the slot meanwhile.
                        Err((_, frame)) => frame,
                    };
                }
            }
        }

        // All slots hold other encodings.
        encode()
    }
}

/// The cache is local to a node, so it is never sent.
impl wire::Wire for FrameCache {
    fn encode(&self, out: &mut wire::Encoder) {
        out.fields(&[]);
    }

    fn decode(input: &mut wire::Decoder<'_>) -> wire::Result<Self> {
        input.skip().map(|()| Self::default())
    }

    fn absent() -> Option<Self> {
        Some(Self::default())
    }

    fn is_absent(&self) -> bool {
        true
    }
}

/// Identifies a delivery for settlement. It is opaque to sessions and, for durable sessions, stable
/// across restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, wire::Wire)]
#[wire(inline)]
pub struct DeliveryTag {
    /// The log or queue.
    pub source: u64,
    /// The offset within the log or queue.
    pub offset: u64,
}

impl DeliveryTag {
    /// A tag that no delivery has.
    pub const NONE: Self = Self { source: u64::MAX - 1, offset: u64::MAX };

    /// Returns `false` for a queue's transient message. Such offsets count down from the top of the
    /// range, and name other messages after a restart.
    pub fn is_stable(self) -> bool {
        self.offset <= u64::MAX / 2
    }
}

/// The subscriptions or consumers that a delivery is for, identified by the numbers that the
/// session chose.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
#[wire(inline)]
pub enum Matched {
    /// A single subscription or consumer.
    One(u32),
    /// Several subscriptions of one connection, which share one delivery.
    Many(Box<[u32]>),
}

impl Matched {
    /// Returns the subscription or consumer numbers.
    #[inline]
    pub fn as_slice(&self) -> &[u32] {
        match self {
            Self::One(one) => std::slice::from_ref(one),
            Self::Many(many) => many,
        }
    }
}

/// One message for one connection.
#[derive(Clone, Debug, wire::Wire)]
pub struct Delivery {
    /// The message.
    pub message: Arc<Message>,
    /// The subscriptions or consumers that matched.
    pub matched: Matched,
    /// `Some` if the delivery must be settled, because it comes from a queue or a durable session's
    /// log.
    pub tag: Option<DeliveryTag>,
    /// `true` if the message was delivered before and not settled.
    pub redelivered: bool,
    /// The number of previous deliveries, if the queue reports it.
    pub deliveries: Option<u32>,
    /// `true` for a retained message that is sent because of a new subscription.
    pub retained: bool,
    /// `true` if the broker keeps no record of this delivery although it must not be lost: the
    /// message was removed from its queue on dispatch, or it is a persistent message for a
    /// non-durable subscription with acknowledgements.
    pub settled: bool,
    /// `true` if the message comes from a queue.
    pub queued: bool,
}

impl Delivery {
    /// Creates an at-most-once delivery to live subscriptions.
    #[inline]
    pub fn live(message: Arc<Message>, matched: Matched) -> Self {
        Self {
            message,
            matched,
            tag: None,
            redelivered: false,
            deliveries: None,
            retained: false,
            settled: false,
            queued: false,
        }
    }

    /// Returns `true` for an at-most-once delivery, which can be dropped if the receiver is too
    /// slow.
    #[inline]
    pub fn is_live(&self) -> bool {
        self.tag.is_none() && !self.settled
    }
}

/// A request to deliver stored messages again, to the connection's non-durable subscriptions.
///
/// A session that cannot buffer a delivery remembers only its [`Message::position`], and requests
/// the message when the client has caught up (ADR 42).
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct Reread {
    /// The log.
    pub source: u64,
    /// The offsets, in ascending order.
    pub offsets: Vec<u64>,
}

/// The reply to a [`Reread`] request. It can cover only the first of the requested offsets.
#[derive(Clone, Debug, wire::Wire)]
pub struct RereadBatch {
    /// The number of requested offsets that this reply covers.
    pub covered: usize,
    /// The messages at these offsets that the connection is still subscribed to, in order.
    pub deliveries: Vec<Delivery>,
}
