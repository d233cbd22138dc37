//! The frames of a shard connection, and the constants on which both ends must agree.
//!
//! A frame concerns the connection that its target names, unless its description says otherwise.

use std::ops::Range;

use broker::TenantId;
use broker_api::{
    AckLevel, Append, AppendTransaction, ConnId, Delivery, DeliveryTag, Matched, Notice, Reply,
    Request, RequestId, StreamRef,
};
use bytes::Bytes;
use security::RateLimit;
use wire::Wire;

use crate::client::{Client, ConnectionDetails};
use crate::framing::Target;

/// The version of the protocol. It no longer changes, because nodes with different versions could
/// not run together. A change that older nodes cannot ignore needs a feature level (ADR 121).
pub(crate) const VERSION: u32 = 6;

/// The cost of the requests that one connection can have on the way to their execution.
pub(crate) const CONNECTION_WINDOW: usize = 1 << 20;

/// The cost of the requests that all client connections of a shard connection can have on that way.
pub(crate) const SHARD_CONNECTION_WINDOW: usize = 16 << 20;

/// The cost from which the leader returns credit.
pub(crate) const CREDIT_STEP: usize = CONNECTION_WINDOW / 4;

/// Returns the credit that a request takes, which is about its memory on the leader.
pub(crate) const fn request_cost(body_bytes: usize) -> usize {
    body_bytes + 384
}

/// A step of a planned handover of the leadership, which every node performs and confirms (ADR 118).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Wire)]
pub enum HandoverStep {
    /// The nodes hold new requests for the next leader, and wait for the replies to the others.
    HoldRequests,
    /// The leader has stopped its deliveries and stored its state. The nodes receive its last output.
    Finish,
}

/// A frame from a broker node.
#[derive(Debug, Wire)]
#[wire(inline)]
pub(crate) enum ToLeader {
    /// The first frame of a shard connection.
    Hello {
        version: u32,
    },
    /// The shard connection is alive.
    KeepAlive,
    Connect(Box<Client>),
    Request(Option<RequestId>, Request),
    /// Pauses or resumes the deliveries that can wait. It overtakes waiting requests.
    Pause(bool),
    /// The connection has made its last request.
    Disconnect,
    /// A subscriber on the shard connection is slow. Contains the publisher, by its id on the
    /// leader.
    Pace(ConnId),
    /// The shard connection's answer to [`FromLeader::Describe`].
    Described(u64, Vec<(Target, ConnectionDetails)>),
    /// The worker at this end of the shard connection holds all further requests.
    Holding,
    /// The worker at this end of the shard connection has completed a step.
    Handover(HandoverStep),
    /// A request whose batch the leader has downloaded.
    Staged(StagedAppend),
    /// A request of the shard connection about staged objects.
    Object(ObjectRequest),
}

/// A broker node's part of the exchange in [`crate::uploads`]. A leader that cannot decode it never
/// gets it, because it grants no uploads.
#[derive(Debug, Wire)]
pub(crate) enum ObjectRequest {
    /// Asks for a lease, for objects that are encrypted with this key.
    Lease { key_id: Option<u32> },
    /// Asks the leader to download an object of `length` bytes. `workers` is the number of shard
    /// connections that ask for it.
    Download { object: u64, length: u32, workers: u32 },
    /// No further request names this object.
    Release(u64),
}

/// The leader's answer to an [`ObjectRequest`].
#[derive(Debug, Wire)]
pub(crate) enum ObjectReply {
    /// The id and the name of each object. There are none while the leader stages nothing.
    Lease { objects: Vec<(u64, String)>, duration_ms: u64 },
    /// The leader grants no lease, because it encrypts with another key.
    OtherKey,
    /// Requests can name places in this object.
    Downloaded(u64),
    /// The object cannot be used. Contains the cause.
    Failed(u64, String),
}

/// An [`Append`] with the id of its request. In place of the batch, it ends with the id of an object,
/// a position and a length. A tuple has no field names, so its frame takes about 70 bytes.
#[derive(Debug, Wire)]
pub(crate) struct StagedAppend(
    RequestId,
    StreamRef,
    u32,
    Option<AppendTransaction>,
    AckLevel,
    u64,
    u32,
    u32,
);

impl StagedAppend {
    pub(crate) fn new(id: RequestId, append: Append, object: u64, position: u32) -> Self {
        let Append { stream, partition, batch, transaction, ack_level } = append;
        let length = u32::try_from(batch.len()).expect("the batch is a part of the object");
        Self(id, stream, partition, transaction, ack_level, object, position, length)
    }

    /// Returns the id of the object, and the range of the batch in it.
    pub(crate) fn place(&self) -> (u64, Range<usize>) {
        let Self(.., object, position, length) = *self;
        let start = position as usize;
        (object, start..start.saturating_add(length as usize))
    }

    pub(crate) fn ack_level(&self) -> AckLevel {
        self.4
    }

    pub(crate) fn with_batch(self, batch: Bytes) -> (RequestId, Append) {
        let Self(id, stream, partition, transaction, ack_level, ..) = self;
        (id, Append { stream, partition, batch, transaction, ack_level })
    }
}

/// A frame from the leader.
#[derive(Debug, Wire)]
#[wire(inline)]
pub(crate) enum FromLeader {
    /// The first frame of a shard connection.
    Welcome {
        epoch: u64,
    },
    /// The shard connection is alive.
    KeepAlive,
    /// Returns the cost of requests to a client connection or to the shard connection.
    Credit(usize),
    /// The address is banned, the tenant or the identity does not exist, or memory is low.
    Refused,
    Reply(RequestId, Reply),
    Notice(Notice),
    /// Deliveries to any client connections of the shard connection, of messages in its table.
    Deliveries(Vec<Receiver>),
    /// A delivery with its own copy of the message, which follows a large reply.
    Delivery(Delivery),
    /// Removes this many of the oldest messages from the shard connection's table.
    Forget(usize),
    RateLimit(Vec<RateLimit>),
    /// The connection's tenant, and its memory quota in bytes.
    Tenant(TenantId, Option<u64>),
    /// The connection publishes faster than a subscriber reads.
    Pace,
    /// The leader has dropped a transient message for the connection.
    Overflow,
    /// Asks the shard connection for the details of connections. The number identifies the query.
    Describe(u64, Vec<Target>),
    /// A frame of the connection could not cross the shard connection. Contains the cause.
    Failed(String),
    /// Starts a step at the other end of the shard connection.
    Handover(HandoverStep),
    /// An answer to the shard connection about staged objects.
    Object(ObjectReply),
}

/// One delivery: the connection, the number of the message, the subscriptions, the log and offset
/// of the tag, the number of previous deliveries, and the flags. A tuple has no field names, so it
/// takes about 25 bytes.
#[derive(Debug, Wire)]
pub(crate) struct Receiver(Target, u64, Matched, Option<(u64, u64)>, Option<u32>, u8);

const REDELIVERED: u8 = 1;
const RETAINED: u8 = 2;
const SETTLED: u8 = 4;
const QUEUED: u8 = 8;

impl Receiver {
    /// Describes a delivery whose message has this number in the table.
    pub(crate) fn new(target: Target, number: u64, delivery: Delivery) -> Self {
        let Delivery {
            message: _,
            matched,
            tag,
            redelivered,
            deliveries,
            retained,
            settled,
            queued,
        } = delivery;

        let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
        let flags = flag(redelivered, REDELIVERED)
            | flag(retained, RETAINED)
            | flag(settled, SETTLED)
            | flag(queued, QUEUED);
        Self(target, number, matched, tag.map(|tag| (tag.source, tag.offset)), deliveries, flags)
    }

    pub(crate) fn target(&self) -> Target {
        self.0
    }

    pub(crate) fn message_number(&self) -> u64 {
        self.1
    }

    pub(crate) fn into_delivery(self, message: std::sync::Arc<broker_api::Message>) -> Delivery {
        let Self(_, _, matched, tag, deliveries, flags) = self;
        Delivery {
            message,
            matched,
            tag: tag.map(|(source, offset)| DeliveryTag { source, offset }),
            redelivered: flags & REDELIVERED != 0,
            deliveries,
            retained: flags & RETAINED != 0,
            settled: flags & SETTLED != 0,
            queued: flags & QUEUED != 0,
        }
    }
}
