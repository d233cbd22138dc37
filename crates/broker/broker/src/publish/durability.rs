//! Decides when a publish is written, delivered and acknowledged (invariant 7 in ARCHITECTURE.md).
//!
//! A message with its own write follows this decision, and a message joins a batch only if the batch
//! does the same.
//!
//! A message is captured if a stream stores its subject. A publisher with `AckLevel::Captured` asks
//! to wait for the commit only in that case.

use broker_api::AckLevel;

/// Everything on which the durability of a publish depends.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PublishFacts {
    pub(crate) sender: Sender,
    pub(crate) ack_level: AckLevel,
    /// The publisher has asked for persistence, for example with QoS 1.
    pub(crate) is_persistent: bool,
    pub(crate) capture: Capture,
    pub(crate) queues: Queuing,
    /// An earlier message of the publisher has not entered its queues yet.
    pub(crate) follows_queued: bool,
    /// An earlier retained message with the same subject waits for its commit.
    pub(crate) follows_retained: bool,
}

/// The origin of a message, as far as it waits for the outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sender {
    /// A client that has asked for a reply.
    Client,
    /// A client that gets no reply.
    SilentClient,
    /// The scheduler of delayed messages, whose round ends with the write.
    Scheduler,
    /// Any other part of the server, for example with a will or a dead letter.
    Server,
}

/// Whether a stream other than the default one stores the message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Capture {
    None,
    /// The interval is 0 unless the stream may defer its writes (ADR 56).
    Stream {
        flush_interval_ms: u32,
    },
}

/// The queues that depend on the write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Queuing {
    None,
    /// A queue accepts or rejects the message, or is the source of this dead letter.
    Ordinary,
    /// A queue stores even the messages that are not persistent.
    StoresAll,
}

/// The time at which subscribers get a message that has a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Visibility {
    BeforeCommit,
    AtCommit,
}

/// The time at which the publisher is answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplyTime {
    AfterRouting,
    AfterCommit,
}

/// The time at which a write is committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteTime {
    /// As its log and its queues require.
    Configured,
    /// With the next sync, because other work waits for it.
    NextSync,
    /// Together with later writes.
    Deferred { delay_ms: u32 },
}

/// The guarantees that a publish gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PublishDurability {
    pub(crate) visibility: Visibility,
    pub(crate) reply: ReplyTime,
    pub(crate) write: WriteTime,
}

/// Returns the guarantees for a publish.
#[inline(always)]
pub(crate) fn decide_durability(facts: &PublishFacts) -> PublishDurability {
    let is_captured = facts.capture != Capture::None;
    let is_persistent = facts.is_persistent || facts.queues == Queuing::StoresAll;

    // A stream defers only the writes on which no reply and no queue depends.
    let can_defer =
        !is_persistent && facts.sender == Sender::SilentClient && facts.queues == Queuing::None;
    let delay_ms = match facts.capture {
        Capture::Stream { flush_interval_ms } if can_defer => flush_interval_ms,
        Capture::Stream { .. } | Capture::None => 0,
    };

    // Subscribers must not see a persistent message before it is stored. The same holds if a stream
    // stores it without a delay, because its offset must not be seen earlier.
    let needs_commit = is_persistent || (is_captured && delay_ms == 0);
    // Any other message waits only if it would overtake a retained one.
    let visibility = if needs_commit || facts.follows_retained {
        Visibility::AtCommit
    } else {
        Visibility::BeforeCommit
    };

    // Ask for the next sync if the order of messages or the scheduler waits for this write. A
    // transient message is otherwise written lazily, which would delay them.
    let waits_only_for_order = !needs_commit && (facts.follows_queued || facts.follows_retained);
    let write = if waits_only_for_order || facts.sender == Sender::Scheduler {
        WriteTime::NextSync
    } else if delay_ms > 0 {
        WriteTime::Deferred { delay_ms }
    } else {
        WriteTime::Configured
    };

    PublishDurability { visibility, reply: reply_time(facts), write }
}

#[inline(always)]
fn reply_time(facts: &PublishFacts) -> ReplyTime {
    let asks_for_commit = match facts.ack_level {
        AckLevel::Stored => true,
        AckLevel::Captured => facts.capture != Capture::None,
        AckLevel::Routed => false,
    };
    if asks_for_commit || facts.queues == Queuing::StoresAll {
        ReplyTime::AfterCommit
    } else {
        ReplyTime::AfterRouting
    }
}

impl PublishDurability {
    /// Returns `true` if a batch, which delivers and answers at its commit, gives these guarantees.
    #[inline(always)]
    pub(crate) fn fits_batch(self, facts: &PublishFacts) -> bool {
        let has_no_reply = facts.sender == Sender::SilentClient && facts.queues == Queuing::None;
        self.visibility == Visibility::AtCommit
            && self.write == WriteTime::Configured
            && (self.reply == ReplyTime::AfterCommit || has_no_reply)
    }
}

#[cfg(test)]
mod tests {
    use super::ReplyTime::{AfterCommit, AfterRouting};
    use super::Visibility::{AtCommit, BeforeCommit};
    use super::WriteTime::{Configured, Deferred, NextSync};
    use super::*;

    type Facts = PublishFacts;

    const QOS_0: Facts = Facts {
        sender: Sender::SilentClient,
        ack_level: AckLevel::Routed,
        is_persistent: false,
        capture: Capture::None,
        queues: Queuing::None,
        follows_queued: false,
        follows_retained: false,
    };
    const ROUTED: Facts = Facts { sender: Sender::Client, ..QOS_0 };
    const QOS_1: Facts = Facts { ack_level: AckLevel::Stored, is_persistent: true, ..ROUTED };
    const REQUEST: Facts = Facts { ack_level: AckLevel::Captured, ..ROUTED };
    const QUEUED: Facts = Facts { queues: Queuing::Ordinary, ..QOS_0 };
    const STREAM: Capture = Capture::Stream { flush_interval_ms: 0 };
    const BUFFER: Capture = Capture::Stream { flush_interval_ms: 50 };
    const BUFFERED: Facts = Facts { capture: BUFFER, ..QOS_0 };

    /// The last column says whether the publish can join a batch.
    #[rustfmt::skip]
    const CASES: &[(Facts, Visibility, ReplyTime, WriteTime, bool)] = &[
        // The publisher's own choice.
        (QOS_0,                                             BeforeCommit, AfterRouting, Configured, false),
        (QOS_1,                                             AtCommit,     AfterCommit,  Configured, true),
        (Facts { is_persistent: true, ..ROUTED },           AtCommit,     AfterRouting, Configured, false),
        (Facts { is_persistent: false, ..QOS_1 },           BeforeCommit, AfterCommit,  Configured, false),
        (REQUEST,                                           BeforeCommit, AfterRouting, Configured, false),
        // A stream captures the message.
        (Facts { capture: STREAM, ..QOS_0 },                AtCommit,     AfterRouting, Configured, true),
        (Facts { capture: STREAM, ..ROUTED },               AtCommit,     AfterRouting, Configured, false),
        (Facts { capture: STREAM, ..REQUEST },              AtCommit,     AfterCommit,  Configured, true),
        // The stream has a flush interval.
        (BUFFERED,                                          BeforeCommit, AfterRouting, Deferred { delay_ms: 50 }, false),
        (Facts { is_persistent: true, ..BUFFERED },         AtCommit,     AfterRouting, Configured, true),
        (Facts { capture: BUFFER, ..QOS_1 },                AtCommit,     AfterCommit,  Configured, true),
        (Facts { capture: BUFFER, ..REQUEST },              AtCommit,     AfterCommit,  Configured, true),
        (Facts { capture: BUFFER, ..QUEUED },               AtCommit,     AfterRouting, Configured, false),
        (Facts { sender: Sender::Server, ..BUFFERED },      AtCommit,     AfterRouting, Configured, false),
        // Queues get the message.
        (QUEUED,                                            BeforeCommit, AfterRouting, Configured, false),
        (Facts { queues: Queuing::Ordinary, ..QOS_1 },      AtCommit,     AfterCommit,  Configured, true),
        (Facts { queues: Queuing::StoresAll, ..ROUTED },    AtCommit,     AfterCommit,  Configured, true),
        // The message follows one that waits.
        (Facts { follows_queued: true, ..QUEUED },          BeforeCommit, AfterRouting, NextSync,   false),
        (Facts { follows_queued: true, ..QOS_1 },           AtCommit,     AfterCommit,  Configured, true),
        (Facts { follows_retained: true, ..QOS_0 },         AtCommit,     AfterRouting, NextSync,   false),
        (Facts { follows_retained: true, ..BUFFERED },      AtCommit,     AfterRouting, NextSync,   false),
        // A delayed message is due.
        (Facts { sender: Sender::Scheduler, ..QOS_0 },      BeforeCommit, AfterRouting, NextSync,   false),
        (Facts { sender: Sender::Scheduler, ..QOS_1 },      AtCommit,     AfterCommit,  NextSync,   false),
    ];

    #[test]
    fn durability_follows_the_table() {
        for &(facts, visibility, reply, write, fits_batch) in CASES {
            let decided = decide_durability(&facts);
            assert_eq!(decided, PublishDurability { visibility, reply, write }, "{facts:?}");
            assert_eq!(decided.fits_batch(&facts), fits_batch, "{facts:?}");
        }
    }
}
