//! A write of several publishes and settlements while it waits for its commit (ADR 80).

use std::sync::Arc;

use broker_api::{AtomicPublished, DeliveryTag, Message, Settlement, Unroutable};
use model::record::{Address, Exchange};

use crate::context::ids::QueueId;
use crate::context::sink::ReplyTo;
use crate::limits::commit_charge::CommitCharge;
use crate::publish::pending::PublishOptions;
use crate::publish::reorder::SlotId;
use crate::queues::clients::UnackedDelivery;

/// The part of an atomic write that the worker of its publisher completes.
#[derive(Debug)]
pub(crate) struct PendingAtomic {
    pub(crate) reply_to: ReplyTo,
    /// The deliveries to settle. They are not with their connection meanwhile, so that they are not
    /// requeued if it closes.
    pub(crate) deliveries: Vec<PendingSettlement>,
    /// The earliest due time of the delayed messages.
    pub(crate) first_due_ms: Option<i64>,
    /// The last slot in the publisher's reorder buffer and the reply that it sends, unless one of the
    /// publishes replies.
    pub(crate) reply: Option<(SlotId, AtomicPublished)>,
    /// The message and the options of a single publish, which can block if its write fails.
    pub(crate) retry: Option<(Arc<Message>, PublishOptions)>,
    pub(crate) counts: PendingCounts,
    /// The memory of a transaction.
    pub(crate) charge: Option<CommitCharge>,
}

/// A delivery that is settled if an atomic write succeeds.
#[derive(Debug)]
pub(crate) struct PendingSettlement {
    pub(crate) tag: DeliveryTag,
    pub(crate) delivery: UnackedDelivery,
    pub(crate) outcome: Settlement,
}

/// The publishes that the message counts get if an atomic write succeeds (ADR 128).
#[derive(Debug, Default)]
pub(crate) struct PendingCounts {
    /// The exchange of each message of a transaction, and the number of its queues.
    pub(crate) routed: Vec<(Option<Exchange>, usize)>,
    /// The messages that nothing receives. They are not in `routed`.
    pub(crate) unroutable: Vec<(Address, Unroutable)>,
    /// The stream queue of each copy that is appended directly.
    pub(crate) stream_queues: Vec<QueueId>,
}

impl PendingAtomic {
    pub(crate) fn new(reply_to: ReplyTo) -> Self {
        Self {
            reply_to,
            deliveries: Vec::new(),
            first_due_ms: None,
            reply: None,
            retry: None,
            counts: PendingCounts::default(),
            charge: None,
        }
    }
}
