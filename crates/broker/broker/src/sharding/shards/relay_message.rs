//! The messages of the relay between a tenant's home and the shard of a partition (ADR 92).

use broker_api::Reply;
use bytes::Bytes;
use model::subject::Subject;

/// A message of the relay. Each `log` is the id of a partition, which its relay log also has.
#[derive(Debug)]
#[cfg_attr(feature = "cluster", derive(wire::Wire))]
pub(crate) enum RelayMessage {
    /// In both directions: the next records. The receiver answers each step with one `Ack`.
    Step(RelayStep),
    /// In both directions: the result of a step.
    Ack(RelayAck),
    /// To the home: these partitions exist, so their relays can be started or stopped.
    Ready { logs: Vec<u64> },
    /// To the partition: keep and send the records from `position` on. With `skips_backlog`, those
    /// that are already stable are left out.
    Start { log: u64, position: u64, skips_backlog: bool },
    /// To the home: the start is durable.
    Started { log: u64 },
    /// To the partitions: the home needs none of their records.
    Stop { logs: Vec<u64> },
    /// To the partition: the home waits for the records that are stable now, and with
    /// `awaits_withheld` also for those that an open transaction withholds.
    Drain { log: u64, number: u64, awaits_withheld: bool },
    /// To the home: it has acknowledged the records of a drain. `withheld_end` is the end of the
    /// partition if it has further records, and otherwise 0.
    Drained { log: u64, number: u64, withheld_end: u64 },
    /// To the partition: a transactional batch that the coordinator has admitted, or a marker.
    Append { id: u64, log: u64, subject: Subject, batch: Bytes, is_commit: bool },
    /// To the home: the result of an `Append`.
    Appended { id: u64, reply: Box<Reply> },
}

/// Committed records of a log, without those that the receiver has sent.
#[derive(Debug, Default)]
#[cfg_attr(feature = "cluster", derive(wire::Wire))]
pub(crate) struct RelayStep {
    pub(crate) log: u64,
    /// The records in offset order.
    pub(crate) entries: Vec<RelayEntry>,
    /// The offset in the sender's log at which the next step begins.
    pub(crate) next: u64,
}

/// Records with one subject.
#[derive(Debug)]
#[cfg_attr(feature = "cluster", derive(wire::Wire))]
pub(crate) enum RelayEntry {
    /// The offset, the timestamp and the tail of records that a broker has encoded.
    Records(Subject, Vec<(u64, i64, Bytes)>),
    /// A client's batch with its base offset in place. Its reserved headers are not trusted.
    Batch(Subject, Bytes),
}

/// The answer to a [`RelayStep`].
#[derive(Clone, Copy, Debug)]
#[cfg_attr(feature = "cluster", derive(wire::Wire))]
pub(crate) struct RelayAck {
    pub(crate) log: u64,
    /// The receiver needs no record below this offset. It can lie inside the step.
    pub(crate) position: u64,
    /// The receiver could not store the step, which must be repeated later.
    pub(crate) is_refused: bool,
    /// The partition is at a limit at which it rejects new records.
    pub(crate) is_full: bool,
}
