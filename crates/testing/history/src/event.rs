//! The events of a history, and their JSON form.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Identifies a message by its producer and an increasing number. In JSON it is `["name", 7]`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MessageId(pub String, pub u64);

impl MessageId {
    /// The number of a connection's will, which follows all its other messages.
    pub const WILL: u64 = u64::MAX;
}

impl fmt::Display for MessageId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.0, self.1)
    }
}

/// The result of a write. A write without a result counts as [`Outcome::Unknown`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The server has acknowledged it.
    Ok,
    /// The server has refused it, so it must never take effect.
    Failed,
    /// It can take effect at any later time, or never.
    Unknown,
}

/// One observation of a client. In JSON, the field `event` holds the variant's name in snake case.
/// Other fields, such as a time, are ignored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum Event {
    /// Declares a producer before its first message.
    Producer {
        /// The name in its message ids. `p#1` and `p#2` are connections of one client: each has its
        /// own order, and only one must make progress.
        producer: String,
        /// `true` if it never repeats a message, or if the server must absorb its repeats.
        exactly_once: bool,
    },
    /// Declares a durable reader, which must receive each acknowledged message of a subject that is
    /// sent after this event. A reader of several subjects is declared once for each.
    Reader {
        /// The name of the reader.
        reader: String,
        /// The topic, queue or partition.
        subject: String,
        /// `true` if nothing may be redelivered to it.
        exactly_once: bool,
        /// `true` if the first deliveries must be in the order of each producer.
        ordered: bool,
    },
    /// A message is about to be sent for the first time.
    Send {
        /// The message.
        id: MessageId,
        /// The topic, queue or partition.
        subject: String,
        /// The connection of an [`Event::Claim`], if the message is sent only on that connection.
        connection: Option<u64>,
    },
    /// The final result of a [`Event::Send`].
    Sent {
        /// The message.
        id: MessageId,
        /// The result.
        outcome: Outcome,
        /// The offset in the acknowledgement, if it has one.
        offset: Option<u64>,
    },
    /// A producer begins a transaction, which contains its messages up to its next transaction. These
    /// messages have no [`Event::Sent`]. All readers must read committed messages only.
    Begin {
        /// The name of the producer.
        producer: String,
    },
    /// A producer is about to commit its transaction. A transaction without this event is aborted.
    Commit {
        /// The name of the producer.
        producer: String,
    },
    /// The final result of the producer's last [`Event::Commit`].
    Committed {
        /// The name of the producer.
        producer: String,
        /// The result.
        outcome: Outcome,
    },
    /// A reader has received a message.
    Receive {
        /// The name of the reader.
        reader: String,
        /// The topic, queue or partition.
        subject: String,
        /// The id in the payload. A damaged payload is recorded with an id that was never sent.
        id: MessageId,
        /// The offset, if the reader sees one. It can read an offset any number of times.
        offset: Option<u64>,
    },
    /// Names the server of a connection that publishes or receives live messages.
    Connected {
        /// The producer or reader, whose name no other connection has.
        client: String,
        /// The name in [`Event::Interrupted`].
        server: String,
    },
    /// A reader of live messages is about to subscribe. It has one subscription at a time.
    Subscribe {
        /// The name of the reader.
        reader: String,
        /// The subjects that its filter matches.
        subjects: Vec<String>,
        /// The queue group, if it joins one.
        group: Option<String>,
    },
    /// The server has confirmed the reader's last [`Event::Subscribe`].
    Subscribed {
        /// The name of the reader.
        reader: String,
    },
    /// A reader is about to end its subscription.
    Unsubscribe {
        /// The name of the reader.
        reader: String,
    },
    /// The server has confirmed the reader's last [`Event::Unsubscribe`].
    Unsubscribed {
        /// The name of the reader.
        reader: String,
    },
    /// A reader of live messages has lost its connection.
    Disconnected {
        /// The name of the reader.
        reader: String,
    },
    /// A server has lost a connection to another one, so it can lose the live messages that are in
    /// flight before its next [`Event::Resumed`].
    Interrupted {
        /// The server.
        server: String,
    },
    /// A server has restored all its clients after an [`Event::Interrupted`].
    Resumed {
        /// The server.
        server: String,
    },
    /// A client is about to ask for the end of a log.
    QueryEnd {
        /// The client, which has one query in progress.
        client: String,
        /// The partition.
        subject: String,
    },
    /// The answer to the client's last [`Event::QueryEnd`].
    End {
        /// The client.
        client: String,
        /// The offset after the last record.
        offset: u64,
    },
    /// A register, such as a retained message or a group's offset, is about to be written once.
    Write {
        /// The register.
        key: String,
        /// A value that no other write of this register has.
        value: u64,
    },
    /// The result of an [`Event::Write`].
    Written {
        /// The register.
        key: String,
        /// The value.
        value: u64,
        /// The result.
        outcome: Outcome,
    },
    /// A client is about to read a register.
    Read {
        /// The client, which has one read in progress.
        client: String,
        /// The register.
        key: String,
    },
    /// The answer to the client's last [`Event::Read`].
    Value {
        /// The client.
        client: String,
        /// The value, or `None` if the register has never been written.
        value: Option<u64>,
    },
    /// A connection is about to claim a durable session, without a clean start.
    Claim {
        /// The client id.
        session: String,
        /// A number that no other connection has.
        connection: u64,
    },
    /// The server has granted an [`Event::Claim`].
    Claimed {
        /// The connection.
        connection: u64,
        /// `true` if the server had the session already.
        resumed: bool,
    },
    /// A client has received an answer that a correct server never gives it.
    Fatal {
        /// The client.
        client: String,
        /// The answer.
        reason: String,
    },
    /// A fault or another remark for people who read the history.
    Note {
        /// The remark.
        text: String,
    },
    /// All faults have ended. Every producer and register must get an acknowledgement afterwards.
    Healed,
    /// The readers have had the time to receive everything. This is the last event.
    Finished,
}
