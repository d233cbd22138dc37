//! Events and timers that continue work on a worker.
//!
//! Each component defines its own enums and schedules only those. The enums here wrap them, and add
//! the events of handlers.

use broker_api::{AttachSession, ConnId, QueueRequest, Reply, RequestError, RequestId};
use security::Identity;
use storage::SubmitError;

use crate::auth::AuthEvent;
use crate::auth::authenticator::AuthResult;
use crate::cleanup::{CleanupEvent, Unbinding};
use crate::client_history::ClientHistoryEvent;
use crate::consumers::{ConsumerEvent, ConsumerTimer};
use crate::context::durable_timers::{DeadlineEvent, DeadlineTimer};
use crate::context::ids::{ConsumerId, QueueId, SessionId};
use crate::context::loader::LoadPermit;
use crate::context::sink::ReplyTo;
use crate::context::tables::write_error;
use crate::coordinators::{CoordinatorEvent, CoordinatorTimer};
use crate::id_archive::ArchiveEvent;
use crate::limits::LimitEvent;
use crate::partitions::TailKey;
use crate::pins::{PinEvent, PinTimer};
use crate::presence::PresenceEvent;
use crate::publish::broadcast::Barrier;
use crate::publish::order::WriteTicket;
use crate::publish::pending::{PendingCreate, PendingFlush, PendingPublish};
use crate::publish::pending_relay::RelayEvent;
use crate::publish::reorder::Publisher;
use crate::publish::write::PendingWrite;
use crate::queues::{QueueEvent, QueueTimer};
use crate::retained::RetainedEvent;
use crate::retained::delivery::RetainedDelivery;
use crate::scheduler::{SchedulerEvent, SchedulerTimer};
use crate::sessions::SessionEvent;
use crate::sharding::moves::MoveEvent;
use crate::sharding::shards::ShardEvent;
use crate::streams::{StreamEvent, StreamTimer};
use crate::will::DueWill;

/// Sends events from any thread to a worker, which passes them to its broker handle in the order in
/// which they were posted. Only [jobs](BrokerEvent::job) can be overtaken.
pub trait EventSender: Send + Sync {
    /// Posts an event to a worker and wakes it. Must not block.
    fn post(&self, worker: u16, event: BrokerEvent);
}

model::opaque_debug!(dyn EventSender);

/// An event for a worker: a write has completed, or deferred work is due. It is opaque to the
/// driver.
#[derive(Debug)]
pub struct BrokerEvent(pub(crate) EventKind);

/// Names the object whose work an event continues; see [`BrokerEvent::job`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct JobId(JobKind);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum JobKind {
    Queue(QueueId),
    Consumer(ConsumerId),
    Session(SessionId),
    TailReader(TailKey),
    Fetch(u64),
}

impl BrokerEvent {
    /// Returns an id if the event is a job, which only asks an object to continue from its current
    /// state. Later events may overtake a job, and one of several equal jobs is enough.
    pub fn job(&self) -> Option<JobId> {
        let kind = if let EventKind::Queue(QueueEvent::Dispatch(id)) = self.0 {
            JobKind::Queue(id)
        } else if let EventKind::Consumer(ConsumerEvent::Round(id)) = self.0 {
            JobKind::Consumer(id)
        } else if let EventKind::Session(SessionEvent::Resume(id)) = self.0 {
            JobKind::Session(id)
        } else if let EventKind::Stream(StreamEvent::PollTailReader(key)) = self.0 {
            JobKind::TailReader(key)
        } else if let EventKind::Stream(StreamEvent::PollFetch(id)) = self.0 {
            JobKind::Fetch(id)
        } else {
            return None;
        };
        Some(JobId(kind))
    }

    /// Returns `true` if the event must keep its order with those of all tenants, because it
    /// separates the events of closed brokers from those of their successors.
    pub fn is_barrier(&self) -> bool {
        matches!(self.0, EventKind::Lifecycle(LifecycleEvent::Opening | LifecycleEvent::Opened))
    }

    /// Returns the connection and identity if this event is a successful authentication.
    pub(crate) fn authenticated_identity(&self) -> Option<(ConnId, &Identity)> {
        let EventKind::Auth(AuthEvent::Authenticated(completion)) = &self.0 else { return None };
        match &completion.result {
            AuthResult::Success(identity, _) => Some((completion.reply_to.conn, identity)),
            AuthResult::Challenge(_) | AuthResult::Failure(_) | AuthResult::Unavailable => None,
        }
    }

    /// Turns a successful authentication into a failed one.
    pub(crate) fn into_auth_failure(mut self) -> Self {
        if let EventKind::Auth(AuthEvent::Authenticated(completion)) = &mut self.0
            && let AuthResult::Success(identity, _) = &completion.result
        {
            completion.result = AuthResult::Failure(Some(identity.user.to_string()));
        }
        self
    }
}

/// An event that completes a request once revoked direct routes are closed.
#[derive(Debug)]
pub(crate) struct EventAfterRevocation {
    /// The number of the last revocation that the event waits for.
    pub(crate) revocation: u64,
    /// The worker that gets the event.
    pub(crate) worker: u16,
    pub(crate) event: EventKind,
}

/// The content of a [`BrokerEvent`].
#[derive(Debug, derive_more::From)]
pub(crate) enum EventKind {
    #[from]
    Auth(AuthEvent),
    #[from]
    Limit(LimitEvent),
    #[from]
    Deadline(DeadlineEvent),
    #[from]
    Scheduler(SchedulerEvent),
    #[from]
    Stream(StreamEvent),
    #[from]
    Queue(QueueEvent),
    #[from]
    Session(SessionEvent),
    #[from]
    Consumer(ConsumerEvent),
    #[from]
    Retained(RetainedEvent),
    #[from]
    Coordinator(CoordinatorEvent),
    #[from]
    Archive(ArchiveEvent),
    #[from]
    Pin(PinEvent),
    #[from]
    Presence(PresenceEvent),
    #[from]
    ClientHistory(ClientHistoryEvent),
    #[from]
    Relay(RelayEvent),
    #[from]
    Move(MoveEvent),
    #[from]
    Order(OrderEvent),
    #[from]
    Broadcast(BroadcastEvent),
    #[from]
    Cleanup(CleanupEvent),
    #[from]
    Shard(ShardEvent),
    /// The relays have brought the records that precede a request, so it can remove its bindings.
    Unbind(ReplyTo, Unbinding),
    /// A request has waited for the connections of the previous leader.
    QueueRequest(Box<(ReplyTo, QueueRequest)>),
    /// A load has returned this event. The permit is held until the event has been handled.
    Loaded(Box<BrokerEvent>, LoadPermit),
    Lifecycle(LifecycleEvent),
    /// A write of messages has completed.
    Written(Box<PendingWrite>),
    /// The subjects of a publish's condition were looked up, so it can be submitted again.
    RetryPublish(Box<PendingPublish>),
    /// The same for a write of several records. Contains the number of retries.
    RetryWrite(ReplyTo, Box<broker_api::WriteRecords>, u8),
    /// The next slice of a batch of this log can be delivered.
    ResumeFanOut(Option<storage::LogId>),
    /// More messages of this publisher are ready to enter their queues.
    ResumeOrdered(Publisher),
    /// A delayed message that is due at `at_ms` is durable.
    DelayedStored {
        reply_to: ReplyTo,
        at_ms: i64,
    },
    /// The write that moves a will to the scheduler has failed.
    WillNotPostponed(Box<DueWill>),
    /// A durable subscription is stored: the reply can be sent, followed by retained messages.
    Subscribed {
        reply_to: ReplyTo,
        retained: Option<Box<RetainedDelivery>>,
    },
    /// A request has waited for revoked direct routes. Its reply precedes the retained messages.
    Confirmed {
        reply_to: ReplyTo,
        reply: Reply,
        retained: Option<Box<RetainedDelivery>>,
    },
    /// A write has completed, so this reply can be sent.
    Reply {
        reply_to: ReplyTo,
        reply: Reply,
    },
    /// A member has left a live group. The reply is sent after this event has visited each worker
    /// twice.
    LeaveBarrier {
        conn: ConnId,
        request_id: RequestId,
        hops: u16,
    },
    /// The write that creates a resource has failed.
    CreateFailed(Box<PendingCreate>, RequestError),
    /// All writes before a failed create have completed, so it can be rolled back.
    RollbackCreate(Box<PendingCreate>, RequestError),
    /// A write of cursors and acknowledgements has completed, or has failed with this error.
    CursorsPersisted(Box<PendingFlush>, Option<SubmitError>),
    /// The next timers that are due can fire.
    ResumeTimers,
    /// The next timer has changed, or a tenant was added.
    Tick,
    /// A write whose result is not needed has completed.
    Noop,
}

impl EventKind {
    /// Returns the event for a create whose write has failed.
    pub(crate) fn create_failed(create: PendingCreate, error: &SubmitError) -> Self {
        Self::CreateFailed(Box::new(create), write_error(error))
    }
}

/// The events that open and close brokers in a running process.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LifecycleEvent {
    /// The host is opening its tenants. All earlier events belong to closed brokers.
    Opening,
    /// The host has a dispatcher for this worker.
    Opened,
    /// A broker was closed. The worker ends its connections, from this slot on.
    Closed { from_slot: u32 },
}

/// The events that keep a publisher's messages in order.
#[derive(Debug)]
pub(crate) enum OrderEvent {
    /// A held message is due, because the publisher's next write has completed.
    Deliver(Box<PendingPublish>),
    /// The worker reports the writes that it has delivered to the workers of their publishers.
    Report,
    /// Another worker has delivered these writes and flushed its output.
    Delivered(Vec<WriteTicket>),
    /// Another worker has delivered this worker's batch, and flushed its output.
    Committed { publishes: Vec<PendingPublish>, tickets: Vec<WriteTicket> },
    /// More held messages of this publisher are ready.
    Release(ConnId),
    /// The wills of the named session are due. Its next connection waits for their delivery, which
    /// is tracked as that of messages from `conn`.
    PublishWills { conn: ConnId, session: Box<[u8]>, wills: Vec<DueWill> },
    /// An attach has waited for the connection that had its session before a failover.
    Attach(Box<(ReplyTo, AttachSession)>),
    /// A producer's write exceeds the limit of the writes to bucket streams that are in flight.
    BucketWriteBegan(ConnId),
    /// Such a write has ended.
    BucketWriteEnded(ConnId),
}

/// The events of messages that are delivered in slices.
#[derive(Debug)]
pub(crate) enum BroadcastEvent {
    /// An unstored broadcast from its publisher's worker.
    Forwarded(Box<PendingPublish>),
    /// The ticket that covers a forwarded broadcast and the messages that followed it.
    EndWrite(WriteTicket),
    /// `worker` has sent a slice, and waits for `Confirmed` after this many further iterations.
    Confirm { worker: u16, iterations: usize },
    /// A worker has taken the last slice from its queue.
    Confirmed,
    /// A barrier visits this worker.
    Barrier(Barrier),
}

/// A timer of a component, or of periodic maintenance.
#[derive(Debug, derive_more::From)]
pub(crate) enum TimerEvent {
    #[from]
    Deadline(DeadlineTimer),
    #[from]
    Scheduler(SchedulerTimer),
    #[from]
    Stream(StreamTimer),
    #[from]
    Queue(QueueTimer),
    #[from]
    Consumer(ConsumerTimer),
    #[from]
    Coordinator(CoordinatorTimer),
    #[from]
    Pin(PinTimer),
    /// A delayed attach continues on the worker of its connection.
    Attach(Box<(ReplyTo, AttachSession)>),
    /// A request that waits for the connections of the previous leader is tried again.
    QueueRequest(Box<(ReplyTo, QueueRequest)>),
    /// Changed cursors and acknowledgements are written.
    Flush,
    /// The periodic sweep runs.
    Sweep,
    /// The sweep over the sessions continues.
    SweepSessions,
}
