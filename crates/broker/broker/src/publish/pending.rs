//! Operations that wait for a storage write and involve several components.
//!
//! A handler creates one of these values, submits the write, and receives the value back in an
//! event.

use std::sync::Arc;

use broker_api::{AckLevel, BoxedExtras, ConnId, Message, Publish, PublishExtras, RequestId};
use bytes::Bytes;
use model::subject::Subject;
use storage::{Committed, LogId, Op, SubmitError};

use crate::auth::principal::Principal;
use crate::context::ids::{QueueId, SessionId};
use crate::context::message::{detached, detached_address};
use crate::context::sink::ReplyTo;
use crate::publish::order::WriteTicket;
use crate::publish::reorder::SlotId;
use crate::queues::dead_letters::PendingDeadLetter;
use crate::queues::dispatch::QueueTarget;
use crate::queues::room::{QueueGrowth, Reservation};
use crate::routing::router::{Route, count_receivers};
use crate::scheduler::{DueEntry, DueSource};
use crate::will::WillClient;

/// A write of cursors and settlements that is in flight.
#[derive(Debug)]
pub(crate) struct PendingFlush {
    pub(crate) flush: u64,
    pub(crate) sessions: Vec<SessionId>,
    /// The ids of shared consumers.
    /// The operations on queue references.
    pub(crate) queues: Vec<Op>,
}

/// A publish whose write is in flight.
#[derive(Debug)]
pub(crate) struct PendingPublish {
    /// `None` for a message that the server originates.
    pub(crate) reply_to: Option<ReplyTo>,
    /// The publisher's session, if the route includes sessions.
    pub(crate) session: Option<SessionId>,

    pub(crate) message: Arc<Message>,
    pub(crate) route: Arc<Route>,
    pub(crate) chained_routes: Vec<Arc<Route>>,
    /// The queues that get a durable reference, in the order of the write's queue offsets.
    pub(crate) durable: Vec<QueueTarget>,
    /// The queues that keep the message in memory.
    pub(crate) transient: Vec<QueueTarget>,
    /// At least one full queue rejected the message.
    pub(crate) rejected: bool,
    /// See [`Publish::report_queue_drops`].
    pub(crate) report_queue_drops: bool,
    /// The room of the message in its queues, if they cannot reject it.
    pub(crate) reservation: Option<Box<Reservation>>,
    /// The original, if this message is a dead letter.
    pub(crate) dead_letter: Option<Box<PendingDeadLetter>>,
    pub(crate) log: LogId,
    /// The spool that holds a second copy for the durable queues, if `log` is not on disk.
    pub(crate) spool: Option<LogId>,
    /// The publish order among retained messages (0 if it is not retained), and the publisher.
    pub(crate) retained_order: u64,
    pub(crate) principal: Option<Arc<Principal>>,
    /// The slot in the publisher's reorder buffer, if the message must keep its order on the way
    /// into queues.
    pub(crate) reorder_slot: Option<SlotId>,
    /// The write's entry in the publisher's order, if subscribers get the message on commit.
    pub(crate) ticket: Option<WriteTicket>,
    /// The message was delivered before the commit, so only the log's readers remain to be woken.
    pub(crate) delivered: bool,
    /// The publisher is told the position of the record.
    pub(crate) reports_position: bool,
    /// See [`PublishOptions::republished`].
    pub(crate) republished: u8,
    /// The publish options, kept if the publish can be retried after a failed write.
    pub(crate) options: Option<PublishOptions>,
    /// The part that the publish takes in a write of several messages.
    pub(crate) atomic: Option<AtomicRole>,
    pub(crate) result: Result<Committed, SubmitError>,
}

/// The part that a publish takes in a write of several messages (ADR 80).
#[derive(Debug)]
pub(crate) enum AtomicRole {
    /// The write also has copies of the message for this number of stream queues.
    Original { stream_queues: usize },
    /// The publish has no message. It sends the reply after the members have entered their queues.
    Reply(Box<broker_api::AtomicPublished>),
}

impl PendingPublish {
    /// Creates a publish that only goes to the subscribers of its routes.
    pub(crate) fn unstored(
        message: Arc<Message>,
        route: Arc<Route>,
        chained_routes: Vec<Arc<Route>>,
    ) -> Self {
        Self {
            reply_to: None,
            session: None,
            message,
            route,
            chained_routes,
            durable: Vec::new(),
            transient: Vec::new(),
            rejected: false,
            report_queue_drops: false,
            reservation: None,
            dead_letter: None,
            log: LogId(0),
            spool: None,
            retained_order: 0,
            principal: None,
            reorder_slot: None,
            ticket: None,
            delivered: true,
            reports_position: false,
            republished: 0,
            options: None,
            atomic: None,
            result: Ok(Committed::default()),
        }
    }

    /// Returns the connection of the publisher.
    pub(crate) fn conn(&self) -> Option<ConnId> {
        self.reply_to.map(|to| to.conn)
    }

    /// Returns the request that still waits for its reply.
    pub(crate) fn request_id(&self) -> Option<RequestId> {
        self.reply_to?.request_id
    }

    pub(crate) fn appended(&self) -> Option<&storage::Appended> {
        self.result.as_ref().ok()?.appended.first()
    }

    /// Returns the log and the position of the record that the durable queues reference.
    pub(crate) fn queued_record(&self) -> Option<(LogId, &storage::Appended)> {
        match self.spool {
            Some(spool) => Some((spool, self.result.as_ref().ok()?.appended.get(1)?)),
            None => Some((self.log, self.appended()?)),
        }
    }

    /// Returns the memory size in bytes, including the message.
    pub(crate) fn size(&self) -> usize {
        size_of::<Self>() + self.message.record.size()
    }

    /// Iterates over the amounts by which the message makes its queues grow.
    pub(crate) fn growth(&self) -> impl Iterator<Item = (QueueId, QueueGrowth)> {
        [(&self.durable, false), (&self.transient, true)].into_iter().flat_map(
            move |(all, is_transient)| {
                all.iter().map(move |to| (to.queue, QueueGrowth::of(&self.message, is_transient)))
            },
        )
    }

    /// Returns `true` if the message reaches no subscriber, queue or stream.
    pub(crate) fn is_unrouted(&self) -> bool {
        let queues = self.durable.len() + self.transient.len();
        self.log == LogId(0) && count_receivers(&self.route, &self.chained_routes, queues) == 0
    }
}

/// The options of a publish.
#[derive(Clone, Debug, Default)]
pub(crate) struct PublishOptions {
    pub(crate) ack_level: AckLevel,
    pub(crate) block_when_full: bool,
    pub(crate) report_queue_drops: bool,
    pub(crate) extras: BoxedExtras,
    /// The number of times that the publish was submitted again for its condition.
    pub(crate) retries: u8,
    /// The number of streams that have republished the message in a row.
    pub(crate) republished: u8,
    /// The sequence number among publishes that can block.
    pub(crate) sequence: u64,
    /// The publish was blocked and is being retried.
    pub(crate) was_blocked: bool,
    /// The message belongs to a transaction, which counts it after the commit.
    pub(crate) is_transactional: bool,
    /// The stored form of this will or delayed message. It is removed in the same write.
    pub(crate) due: Option<DueSource>,
    pub(crate) will_client: Option<WillClient>,
    /// The principal of a will.
    pub(crate) principal: Option<Arc<Principal>>,
}

impl PublishOptions {
    /// Returns options that only wait for the message to be stored.
    pub(crate) fn stored() -> Self {
        Self { ack_level: AckLevel::Stored, ..Self::default() }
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
