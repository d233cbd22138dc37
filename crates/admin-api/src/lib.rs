//! Types of the HTTP API under `/api/v1`: what goes over the wire as JSON, and the source of its
//! OpenAPI document (`docs/reference/openapi.json`).
//!
//! ```text
//! page     lists: a page at a time, in the order of a key
//! problem  every answer that is not what was asked for
//! node     the server itself, and who asks
//! config   the configuration of the running server
//! alarm    what someone should look at
//! access   users, roles and what they may do
//! quota    what someone may take at most
//! audit    what was refused, and what administrators did
//! connection  connections, sessions and subscriptions
//! event    what happens, as it happens
//! trace    what one client does, step by step
//! profile  where processor time goes
//! stream   streams, what they keep, and their records
//! message  messages: published, listened to, last values of subjects
//! queue    queues, spaces, and the bindings between them
//! group    consumer groups and how far they are
//! storage  the storage engine in figures
//! ```
//!
//! Their doc comments are the descriptions that the document gives. Absent: handlers, HTTP.

mod access;
mod alarm;
mod audit;
mod config;
mod connection;
mod error;
mod event;
mod group;
mod message;
mod node;
mod page;
mod profile;
mod queue;
mod quota;
mod storage;
mod stream;
mod trace;

pub use access::{
    AccessCheck, AccessCheckResult, Ban, CreatedToken, NewBan, NewPassword, NewToken, Role,
    RoleSpec, Tenant, Token, User, UserFilter, UserSpec, Verdict,
};
pub use alarm::{Alarm, AlarmFilter};
pub use audit::{AuditEvent, AuditFilter};
pub use config::{ConfigChange, ConfigKey, ConfigReload, ConfigRollback, ConfigValues};
pub use connection::{
    Connection, ConnectionFilter, Session, SessionFilter, Subscription, SubscriptionFilter,
};
pub use error::{ApiError, Code, ErrorResponse};
pub use event::{Event, EventQuery, RATE, RATE_MAX};
pub use group::{Group, GroupOffset, OffsetChange, OffsetSpec, ResetOffsets, ResetOffsetsResult};
pub use message::{Content, Message, Publish, Published, Subject, SubjectFilter, SubscribeQuery};
pub use node::{Version, WhoAmI};
pub use page::{LIMIT, LIMIT_MAX, Page, PageQuery};
pub use profile::{PROFILE_SECONDS, PROFILE_SECONDS_MAX, Profile, ProfileQuery, Stack};
pub use queue::{
    Binding, BindingFilter, BindingSpec, DeleteQueueQuery, Exchange, PeekQuery, Queue,
    QueueMessage, QueueMessages, QueueSpec,
};
pub use quota::{Quota, QuotaLimits};
pub use storage::Storage;
pub use stream::{
    Cleanup, Durability, Header, Partition, Purged, Record, RecordQuery, Records, Retention,
    Stream, StreamPurge, StreamSpec,
};
pub use trace::{TRACE_SECONDS, TRACE_SECONDS_MAX, TraceEvent, TraceQuery};
