//! What a session reports about the channels of its connection, for monitoring.

use model::counter::Counter;

/// The channels of a connection.
#[derive(Clone, Debug, Default, PartialEq, Eq, wire::Wire)]
pub struct ChannelDetails {
    /// The negotiated heartbeat interval in seconds, or 0.
    pub heartbeat_secs: u16,
    /// The number of open channels.
    pub count: u64,
    /// The channels with the lowest numbers. The session limits their number and that of their
    /// consumers.
    pub channels: Vec<ChannelStats>,
    /// The version of the protocol, such as `0-9-1`.
    pub protocol_version: String,
    /// The size of the largest frame in bytes.
    pub frame_max: u64,
    /// The highest channel number.
    pub channel_max: u16,
    /// The SASL mechanism of the login.
    pub mechanism: String,
    /// The address to which the client has connected.
    pub local_address: String,
    /// The encoded properties of the client. They are empty if they are too long.
    pub client_properties: bytes::Bytes,
}

/// One channel.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct ChannelStats {
    /// The channel number.
    pub number: u16,
    /// `true` if publishes are confirmed.
    pub confirms: bool,
    /// The prefetch count for new consumers, or 0 for no limit.
    pub prefetch: u16,
    /// The number of unacknowledged deliveries.
    pub unacked: u64,
    /// The number of publishes that wait for their confirm.
    pub unconfirmed: u64,
    /// Whether the channel is in transaction mode.
    pub transactional: bool,
    /// The number of publishes in its open transaction.
    pub uncommitted_publishes: u64,
    /// The number of acknowledgements in its open transaction.
    pub uncommitted_acks: u64,
    /// The counts of its messages.
    pub meter: crate::MessageMeter,
    /// The consumers.
    pub consumers: Vec<ConsumerStats>,
}

/// One consumer of a queue.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct ConsumerStats {
    /// The number in [`crate::Consume`].
    pub number: u32,
    /// The name by which the client knows the consumer.
    pub tag: String,
    /// `true` if deliveries need no acknowledgement.
    pub no_ack: bool,
    /// The time within which a delivery must be settled, in milliseconds.
    pub timeout_ms: Option<u64>,
    /// The arguments in the encoding of the protocol.
    pub arguments: bytes::Bytes,
}

/// The events of all AMQP channels since the start of a server.
#[derive(Debug, Default)]
pub struct ChannelTotals {
    /// Channels opened.
    pub channels_opened: Counter,
    /// Channels closed.
    pub channels_closed: Counter,
    /// Channels that have published.
    pub publishers_opened: Counter,
    /// Closed channels that had published.
    pub publishers_closed: Counter,
    /// Publishes on channels in confirm mode.
    pub confirms_requested: Counter,
    /// Publishes confirmed with basic.ack.
    pub confirmed: Counter,
    /// Declarations of queues that were not passive.
    pub queues_declared: Counter,
    /// AMQP 1.0 outcomes with annotations, which are discarded because a stored message cannot change.
    pub discarded_annotations: Counter,
}
