//! What the engine's thread hands back to a worker.

use std::sync::Arc;

use bytes::Bytes;
use protocol::{ConnId, Reply, RequestError, RequestId, Requester, SessionAttached};
use security::BanTarget;
use storage::{LogId, SubmitError};

use crate::append::PendingAppend;
use crate::deadlines::Deadline;
use crate::follow::TailKey;
use crate::guard::AffectedConnections;
use crate::login::AuthCompletion;
use crate::publish::PendingPublish;
use crate::purge::PendingPurge;
use crate::queues::PageOutWrite;
use crate::replay::RetainedDelivery;
use crate::sessions::PendingFlush;
use crate::unmaking::PendingCreate;

/// One thing that a worker goes on with: a write is done, or something is due. Opaque to the driver.
#[derive(Debug)]
pub struct BrokerEvent(pub(crate) EventKind);

#[derive(Debug)]
pub(crate) enum EventKind {
    Published(Box<PendingPublish>),
    Appended(Box<PendingAppend>),
    /// Who a client is was found out, or not.
    Authenticated(Box<AuthCompletion>),
    /// The policy changed: what was allowed to these connections of this worker is asked again.
    Reauthorize(Arc<AffectedConnections>),
    /// Whoever this is of is sent away.
    Banned(Arc<BanTarget>),
    /// A connection's user is gone.
    Kick(ConnId),
    /// Rows are durable: the answer may go.
    Reply {
        conn: ConnId,
        request_id: Option<RequestId>,
        reply: Reply,
    },
    /// A member left its live group: its answer may go once all workers have passed this on twice.
    LeaveBarrier {
        conn: ConnId,
        request_id: RequestId,
        hops: u16,
    },
    /// They were refused, with what was to be made.
    CreateFailed(Box<PendingCreate>, RequestError),
    /// The same, and all that was written before is there.
    RollbackCreate(Box<PendingCreate>, RequestError),
    /// A message is kept until its time: the answer may go.
    DelayedStored {
        conn: ConnId,
        request_id: Option<RequestId>,
        at_ms: i64,
    },
    /// A session is owned durably: the answer may go, then what waits for it.
    SessionAttached {
        conn: ConnId,
        request_id: Option<RequestId>,
        attached: Box<SessionAttached>,
        session: u64,
    },
    /// A life of a session has ended, and nothing more is written for it.
    GenerationEnded(u64),
    /// A durable subscription stands: the answer may go, then last values.
    Subscribed {
        conn: ConnId,
        request_id: Option<RequestId>,
        retained: Option<Box<RetainedDelivery>>,
    },
    /// Last values go on for a connection.
    DeliverRetained(ConnId),
    /// A queue goes on handing out.
    Dispatch(u64),
    /// A message came to an empty queue, for a consumer of this worker.
    DispatchNew(u64),
    /// A queue goes on looking for what has expired.
    ExpireQueue(u64),
    /// This worker goes on burying what queues gave up.
    PublishDeadLetters,
    /// A group cursor goes on handing out.
    DispatchRecords(u64),
    /// This worker buries a record of a group cursor.
    DeadLetterRecord(u64),
    /// A stream of this name was made of subjects that were read elsewhere.
    StreamPromoted(Bytes),
    /// Whether there is something for a follower.
    PollTailReader(TailKey),
    /// Rows of a module are durable: its answers may go.
    CoordinatorReplies(Vec<(Requester, Bytes)>),
    /// They could not be made durable: whoever waits is refused.
    CoordinatorWriteFailed(Vec<Requester>),
    /// Another block of producer ids is durable, or not.
    ProducerIdsReserved {
        upto: i64,
        failed: bool,
    },
    /// Deadlines have their rows, or storage did not take them.
    DeadlinesWritten {
        stored: Vec<Deadline>,
        failed: Vec<Deadline>,
    },
    /// References of messages that are put off for long were written, or not.
    PagedOut(Box<PageOutWrite>),
    /// A queue goes on looking for messages whose time comes: which look this is.
    PageIn(u64, u64),
    /// The rows of deadlines that were met are gone, or storage did not take that.
    DeadlinesRemoved {
        removed: bool,
    },
    /// Background rows were written, or not.
    Noop,
    /// Cursors and settles were written, or were refused.
    CursorsPersisted(Box<PendingFlush>, Option<SubmitError>),
    /// A session goes on reading its logs.
    ResumeSession(u64),
    /// The deadline moved, or a tenant was removed: the worker looks again.
    Tick,
    /// Publishing is refused for want of room, or possible again: the worker tells its clients.
    PublishingBlocked,
    /// The engine refused a write for want of room: the first worker looks at what is the matter.
    CheckStorageHealth,
    /// What a step of a compaction has found was written, or not.
    Compacted {
        log: LogId,
        written: bool,
    },
    /// What a step of a pass over a log found to be awaited by nobody was let go of, or not.
    Unpinned {
        log: LogId,
        resume: bool,
    },
    /// A search for a position goes on.
    ResumeOffsetLookup(u64),
    /// A page of a purge is done.
    Purge(Box<PendingPurge>),
    /// More messages of a publisher are ready for their queues.
    ResumeOrdered(ConnId),
    /// There is room again for publishes that wait.
    RetryBlocked,
}
