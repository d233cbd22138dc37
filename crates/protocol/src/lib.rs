//! The contract between three parties: sessions (pure protocol state machines), the driver that
//! owns sockets and clocks, and the broker that answers the vocabulary.
//!
//! ```text
//!  socket --bytes--> Session::handle(now, Input::Bytes) --> Outbox frames --------> socket
//!                         ^   pure, owns its state      \-> Outbox requests ------> broker
//!                         '-- Input::Reply / Deliveries / Notice <------------------'
//! ```
//!
//! Absent: sockets, files, threads, clocks, packets of any protocol.

mod authentication;
mod coordinator;
mod delivery;
mod group_admin;
mod outbox;
mod reply;
mod request;
mod retention;
mod session;
mod tail;

pub use authentication::{Authenticate, Authenticated, Certificate, Credentials, PeerInfo, Secret};
pub use coordinator::{Coordinator, Effects, GroupOffset, Requester};
pub use delivery::{Delivery, DeliveryTag, FrameCache, Matched, Message};
pub use group_admin::{GroupAdmin, GroupPosition, GroupStatus};
pub use outbox::Outbox;
pub use reply::{
    Appended, Declared, DurableSubscription, ExchangeStatus, Located, Published, Pulled,
    QueueStatus, ReadOutcome, Reply, RequestError, SessionAttached, StreamPurged, StreamStatus,
};
pub use request::{
    AckLevel, Alter, Append, AttachSession, BindTarget, Binding, CloseCursor, Consume,
    CoordinatorCommand, CursorPolicy, DeadLetter, Declare, Delete, DetachSession,
    ExchangeDeclaration, Expiry, HeaderMatch, HeaderMatchMode, OFFSETS_MAX, OpenCursor, Operation,
    Overflow, Position, Publish, Pull, PullCursor, PurgeSelector, PurgeStream, PutSessionState,
    QueueDeclaration, QueueOptions, Read, ReadItem, Request, SendRetained, Settle, Settlement,
    StreamDeclaration, StreamRef, Subscribe, SubscriptionGroup, Will,
};
pub use retention::{
    Cleanup, Compaction, DELETE_RETENTION_MS, Durability, MIN_DIRTY_PERCENT, PER_SUBJECT_MAX,
    Retention,
};
pub use session::{
    ClientRules, Close, ConnId, CurrentNode, Handover, Input, Node, Notice, Now, Peer, Protocol,
    RequestId, Scope, Session, SlowReceiver,
};
pub use tail::{PartitionOffset, StartPosition, Tail, TailBatch};
