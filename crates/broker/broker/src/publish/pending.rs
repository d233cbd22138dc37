//! Operations that wait for a storage write and involve several components.
//!
//! A handler creates one of these values, submits the write, and receives the value back in an
//! event.

use std::num::NonZeroU64;
use std::sync::Arc;

use broker_api::{AckLevel, BoxedExtras, ConnId, Message, Publish, PublishExtras};
use bytes::Bytes;
use model::subject::Subject;
use storage::{Committed, LogId, Op, SubmitError};

use crate::auth::principal::Principal;
use crate::context::ids::{QueueId, SessionId};
use crate::context::message::{detached, detached_address};
use crate::context::sink::ReplyTo;
use crate::publish::reorder::SlotId;
use crate::queues::dead_letters::PendingDeadLetter;
use crate::queues::dispatch::QueueTarget;
use crate::queues::room::{QueueGrowth, Reservation};
use crate::routing::router::{Route, count_receivers, shared_route};
use crate::routing::target::TargetStream;
use crate::scheduler::{DueEntry, DueSource};
use crate::will::WillClient;

/// A write of cursors and settlements that is in flight.
#[derive(Debug)]
pub(crate) struct PendingFlush {
    pub(crate) flush: u64,
    pub(crate) sessions: Vec<SessionId>,
    /// The logs whose interest retention waits for these cursors.
    pub(crate) logs: std::collections::BTreeSet<LogId>,
    /// The operations on queue references.
    pub(crate) queues: Vec<Op>,
}

/// A routed message that waits for its commit, or for its turn to be delivered.
#[derive(Debug)]
pub(crate) struct PendingPublish {
    /// `None` for a message that the server originates.
    pub(crate) reply_to: Option<ReplyTo>,
    pub(crate) ack: AckKind,
    /// The publisher's session, if the route includes sessions.
    pub(crate) session: Option<SessionId>,
    pub(crate) message: Arc<Message>,
    pub(crate) route: Arc<Route>,
    pub(crate) record: StorageState,
    /// [`PublishOptions::sequence`], if the publish blocks when the write of its batch fails.
    pub(crate) retry_sequence: Option<NonZeroU64>,
    pub(crate) queues: Option<Box<QueuedPublish>>,
    pub(crate) extras: Option<Box<PendingExtras>>,
}

// The compiler moves a value of this size without a call of `memcpy`.
const _: () = assert!(size_of::<PendingPublish>() <= 128);

/// The content of the acknowledgement of a publish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AckKind {
    /// The number of receivers. A full queue fails the publish only if there is no other receiver.
    Receivers,
    /// The same, but any full queue fails the publish.
    AllQueues,
    /// The position of the record in its stream.
    Position,
}

/// The progress of a record on its way into a log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum StorageState {
    #[default]
    Unstored,
    Writing(LogId),
    Committed(LogId, u64),
}

impl StorageState {
    pub(crate) fn log(self) -> Option<LogId> {
        match self {
            Self::Unstored => None,
            Self::Writing(log) | Self::Committed(log, _) => Some(log),
        }
    }

    /// Returns the log and the offset of a committed record.
    pub(crate) fn position(self) -> Option<(LogId, u64)> {
        if let Self::Committed(log, offset) = self { Some((log, offset)) } else { None }
    }

    pub(crate) fn commit(&mut self, offset: u64) {
        if let Self::Writing(log) = *self {
            *self = Self::Committed(log, offset);
        }
    }
}

/// The part of a publish that concerns queues.
#[derive(Debug, Default)]
pub(crate) struct QueuedPublish {
    /// The queues that get a durable reference, in the order of the write's queue offsets.
    pub(crate) durable: Vec<QueueTarget>,
    /// The queues that keep the message in memory.
    pub(crate) transient: Vec<QueueTarget>,
    /// The number of stream queues whose copies are in the same write.
    pub(crate) stream_queues: u32,
    /// At least one full queue rejected the message.
    pub(crate) rejected: bool,
    /// The room of the message in its queues, if they cannot reject it.
    pub(crate) reservation: Option<Box<Reservation>>,
    /// The original, if this message is a dead letter.
    pub(crate) dead_letter: Option<Box<PendingDeadLetter>>,
    /// A second copy in a spool, if the durable queues cannot refer to the stream's record.
    pub(crate) copy: StorageState,
    pub(crate) order: QueueOrder,
}

/// The time at which a message enters its queues.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum QueueOrder {
    /// The message waits for no other one.
    #[default]
    Direct,
    /// The message has this slot in its publisher's reorder buffer. Adjacent publishes of a batch
    /// can share a slot.
    Slot(SlotId),
    Entered,
}

/// The parts that few publishes have.
#[derive(Debug, Default)]
pub(crate) struct PendingExtras {
    pub(crate) chained_routes: Vec<Arc<Route>>,
    pub(crate) retained: Option<RetainedWrite>,
    /// The connection whose order a message of the server is part of.
    pub(crate) caused_by: Option<ConnId>,
    /// The options, if they are needed after the write.
    pub(crate) options: Option<PublishOptions>,
    /// The reply to a transaction, which follows its messages through the reorder buffer (ADR 80).
    pub(crate) atomic_reply: Option<broker_api::AtomicPublished>,
}

/// A change of a retained message, which applies when the message is delivered.
#[derive(Clone, Debug)]
pub(crate) struct RetainedWrite {
    /// The publish order among retained messages.
    pub(crate) order: u64,
    pub(crate) principal: Option<Arc<Principal>>,
}

impl PendingPublish {
    /// Creates a publish that only goes to the subscribers of its routes.
    #[inline(always)]
    pub(crate) fn unstored(
        message: Arc<Message>,
        route: Arc<Route>,
        chained_routes: Vec<Arc<Route>>,
    ) -> Self {
        Self {
            reply_to: None,
            ack: AckKind::Receivers,
            session: None,
            message,
            route,
            record: StorageState::Unstored,
            retry_sequence: None,
            queues: None,
            extras: (!chained_routes.is_empty())
                .then(|| Box::new(PendingExtras { chained_routes, ..PendingExtras::default() })),
        }
    }

    /// Returns a copy for the subscribers of `route` that can wait in the order of `conn`.
    pub(crate) fn for_later(&self, conn: ConnId, route: &Arc<Route>) -> Box<Self> {
        let chained_routes = self.chained_routes().to_vec();
        let copy = Self::unstored(detached(&self.message), route.clone(), chained_routes);
        Box::new(Self { reply_to: Some(ReplyTo::silent(conn)), session: self.session, ..copy })
    }

    /// Returns the connection whose order the message is part of.
    pub(crate) fn conn(&self) -> Option<ConnId> {
        self.reply_to.map(|to| to.conn).or_else(|| self.extras.as_ref()?.caused_by)
    }

    pub(crate) fn queues_mut(&mut self) -> &mut QueuedPublish {
        self.queues.get_or_insert_default()
    }

    pub(crate) fn extras_mut(&mut self) -> &mut PendingExtras {
        self.extras.get_or_insert_default()
    }

    pub(crate) fn chained_routes(&self) -> &[Arc<Route>] {
        self.extras.as_ref().map_or(&[], |extras| &extras.chained_routes)
    }

    pub(crate) fn retained(&self) -> Option<&RetainedWrite> {
        self.extras.as_ref()?.retained.as_ref()
    }

    pub(crate) fn options(&self) -> Option<&PublishOptions> {
        self.extras.as_ref()?.options.as_ref()
    }

    pub(crate) fn dead_letter(&self) -> Option<&PendingDeadLetter> {
        self.queues.as_ref()?.dead_letter.as_deref()
    }

    pub(crate) fn reorder_slot(&self) -> Option<SlotId> {
        if let QueueOrder::Slot(slot) = self.queues.as_ref()?.order { Some(slot) } else { None }
    }

    pub(crate) fn durable_queues(&self) -> &[QueueTarget] {
        self.queues.as_ref().map_or(&[], |queues| &queues.durable)
    }

    /// Returns the number of queues that get the message.
    pub(crate) fn queue_count(&self) -> usize {
        let Some(queues) = &self.queues else { return 0 };
        queues.durable.len() + queues.transient.len() + queues.stream_queues as usize
    }

    /// Returns the number of subscribers and queues that get the message.
    #[inline(always)]
    pub(crate) fn receivers(&self) -> u32 {
        count_receivers(&self.route, self.chained_routes(), self.queue_count())
    }

    /// Returns the stream that captures the message.
    pub(crate) fn stream(&self) -> Option<&TargetStream> {
        shared_route(&self.route, self.chained_routes()).stream.as_deref()
    }

    /// Returns the options with which the message is published again after a failed write.
    pub(crate) fn retry_options(&self) -> PublishOptions {
        let Some(sequence) = self.retry_sequence else {
            return self.options().cloned().unwrap_or_default();
        };
        let is_captured = self.ack == AckKind::Position;
        PublishOptions {
            ack_level: if is_captured { AckLevel::Captured } else { AckLevel::Stored },
            block_when_full: true,
            report_queue_drops: self.ack == AckKind::AllQueues,
            sequence: sequence.get(),
            ..PublishOptions::default()
        }
    }

    /// Returns the memory size in bytes, including the message.
    pub(crate) fn size(&self) -> usize {
        let queues = self.queues.as_deref().map_or(0, size_of_val);
        let extras = self.extras.as_deref().map_or(0, size_of_val);
        size_of::<Self>() + queues + extras + size_of::<Message>() + self.message.record.size()
    }

    /// Iterates over the amounts by which the message makes its queues grow.
    pub(crate) fn growth(&self) -> impl Iterator<Item = (QueueId, QueueGrowth)> {
        let lists = self.queues.iter().flat_map(|to| [(&to.durable, false), (&to.transient, true)]);
        lists.flat_map(move |(all, is_transient)| {
            all.iter().map(move |to| (to.queue, QueueGrowth::of(&self.message, is_transient)))
        })
    }
}

/// The options of a publish.
#[derive(Clone, Debug, Default)]
pub(crate) struct PublishOptions {
    pub(crate) ack_level: AckLevel,
    pub(crate) block_when_full: bool,
    pub(crate) report_queue_drops: bool,
    pub(crate) extras: BoxedExtras,
    pub(crate) origin: PublishOrigin,
    /// The sequence number among publishes that can block.
    pub(crate) sequence: u64,
    /// The stored form of this will or delayed message. It is removed in the same write.
    pub(crate) due: Option<DueSource>,
    pub(crate) will_client: Option<Box<WillClient>>,
    /// The principal of a will.
    pub(crate) principal: Option<Arc<Principal>>,
}

/// The way in which a message enters the publish path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum PublishOrigin {
    #[default]
    New,
    /// The publish has waited for capacity.
    Unblocked,
    /// The publish was submitted again for its condition, this many times.
    Retried(u8),
    /// This many streams have republished the message in a row.
    Republished(u8),
    /// The message belongs to a transaction, which counts it after the commit.
    Transaction,
}

impl PublishOrigin {
    pub(crate) fn retries(self) -> u8 {
        if let Self::Retried(count) = self { count } else { 0 }
    }

    pub(crate) fn republished(self) -> u8 {
        if let Self::Republished(count) = self { count } else { 0 }
    }
}

impl PublishOptions {
    /// Returns the default options for a message with this origin.
    pub(crate) fn of(origin: PublishOrigin) -> Self {
        Self { origin, ..Self::default() }
    }

    /// Returns options that only wait for the message to be stored.
    pub(crate) fn stored() -> Self {
        Self { ack_level: AckLevel::Stored, ..Self::default() }
    }

    /// Returns the kind of the acknowledgement. `is_captured` says whether a stream stores the message.
    pub(crate) fn ack_kind(&self, is_captured: bool) -> AckKind {
        if is_captured && self.ack_level == AckLevel::Captured {
            AckKind::Position
        } else if self.report_queue_drops {
            AckKind::AllQueues
        } else {
            AckKind::Receivers
        }
    }

    /// Returns `true` if routing counts the publish: it is neither repeated nor in a transaction.
    pub(crate) fn is_counted(&self) -> bool {
        matches!(self.origin, PublishOrigin::New | PublishOrigin::Republished(_))
    }

    /// Returns the entry of a message that comes from the scheduler's log.
    pub(crate) fn scheduled(&self) -> Option<&DueEntry> {
        match self.due.as_ref()? {
            DueSource::Scheduler(entry) => Some(entry),
            DueSource::Will(_) => None,
        }
    }

    /// Rebuilds the original publish, without references to a read buffer.
    pub(crate) fn into_publish(self, message: &Message) -> Publish {
        let message = detached(message);
        let copied = |bytes: &Bytes| Bytes::copy_from_slice(bytes);
        let record = message.record.clone();
        let headers = self.extras.routing_headers.iter();
        let extras = PublishExtras {
            routing_headers: headers.map(|(name, value)| (copied(name), copied(value))).collect(),
            session_state: self.extras.session_state.clone(),
            stream_write: self.extras.stream_write.clone(),
            extra_addresses: self.extras.extra_addresses.iter().map(detached_address).collect(),
            ..PublishExtras::default()
        };

        Publish {
            ack_level: self.ack_level,
            block_when_full: self.block_when_full,
            report_queue_drops: self.report_queue_drops,
            extras: extras.into(),
            ..Publish::new(message.address.clone(), record)
        }
    }
}

/// A batch whose append is in flight.
#[derive(Debug)]
pub(crate) struct PendingAppend {
    pub(crate) reply_to: ReplyTo,
    pub(crate) log: LogId,
    pub(crate) subject: Subject,
    pub(crate) batch: Bytes,
    pub(crate) route: Arc<Route>,
    /// The queues that get a durable reference to each record, in ascending order.
    pub(crate) durable: Vec<QueueTarget>,
    pub(crate) spool: Option<SpoolCopy>,
    pub(crate) role: AppendRole,
    /// The position of the batch, followed by that of its copy.
    pub(crate) result: Result<Committed, SubmitError>,
}

/// A second copy of a batch, to which the durable queues refer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SpoolCopy {
    pub(crate) log: LogId,
    /// The number of records at the start of the copy that are not delivered.
    pub(crate) skipped: u32,
}

/// The part that a [`PendingAppend`] has in a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AppendRole {
    /// The batch is in no transaction, so its records are delivered when it is stored.
    Plain,
    /// The batch is in a transaction, so its records are withheld.
    Withheld,
    /// The batch is the marker of this producer.
    Marker(i64),
    /// The batch was stored earlier, and its transaction has now committed.
    Released,
    /// The batch comes from a partition on another shard, and is delivered without being stored.
    Unstored,
}

impl PendingAppend {
    /// Creates a plain append without queue references, for which no client waits.
    pub(crate) fn new(log: LogId, subject: Subject, batch: Bytes, route: Arc<Route>) -> Self {
        Self {
            reply_to: ReplyTo::NOBODY,
            log,
            subject,
            batch,
            route,
            durable: Vec::new(),
            spool: None,
            role: AppendRole::Plain,
            result: Ok(Committed::default()),
        }
    }

    /// Sets the offsets of a batch that this write does not append to its log.
    pub(crate) fn at(self, role: AppendRole, base: u64, last: u64) -> Self {
        let appended = vec![storage::Appended { base, last, ..storage::Appended::default() }];
        Self { role, result: Ok(Committed { appended }), ..self }
    }

    /// Returns the result of the append that has the queue references.
    pub(crate) fn queued(&self) -> Option<&storage::Appended> {
        self.result.as_ref().ok()?.appended.last()
    }

    /// Returns the position of the batch, if the write has succeeded.
    pub(crate) fn appended(&self) -> Option<&storage::Appended> {
        self.result.as_ref().ok()?.appended.first()
    }
}

/// A request whose write is in flight, with the resources to roll back if it fails.
#[derive(Debug)]
pub(crate) struct PendingCreate {
    pub(crate) reply_to: ReplyTo,
    pub(crate) logs: Vec<LogId>,
    /// The number of a new subscription.
    pub(crate) subscription: Option<u32>,
}

impl PendingCreate {
    pub(crate) fn new(reply_to: ReplyTo, ops: &[Op]) -> Self {
        let created = |op: &Op| if let Op::CreateLog { log, .. } = op { Some(*log) } else { None };
        Self { reply_to, logs: ops.iter().filter_map(created).collect(), subscription: None }
    }

    pub(crate) fn with_subscription(self, subscription: Option<u32>) -> Self {
        Self { subscription, ..self }
    }
}
