//! The broker core: routing, streams, queues and sessions, independent of any protocol.
//!
//! The crate does no I/O and reads no clock. Each I/O worker owns a [`TenantHandle`], passes it
//! requests, events and the current time, and receives replies and deliveries through a
//! [`ConnectionSink`].
//!
//! Modules form layers, which `layers.txt` lists. From the top:
//!
//! | Module | Responsibility |
//! |---|---|
//! | `tenants` | One broker per tenant, the choice of a connection's tenant, opening and closing |
//! | `broker` | Dispatch, handlers that coordinate components, recovery and admin queries |
//! | `request_context`, `shared` | The context of a request, and the state outside the state lock |
//! | `event` | Events and timers |
//! | `publish` | Pending writes, each publisher's order, and broadcasts |
//! | `pins` | Limits on records that sessions and queues keep past retention |
//! | `lag` | Counts the records that readers have yet to consume |
//! | `unread`, `risk` | The unread records that are at risk or were removed |
//! | `queues`, `sessions`, `consumers` | Queues, durable sessions and shared consumers |
//! | `retained`, `will` | Retained messages and wills |
//! | `scheduler` | Delayed messages, which wait on disk |
//! | `coordinators` | State machines of protocols |
//! | `group_captures` | The subjects whose non-persistent messages are stored for consumer groups |
//! | `id_archive` | Idle transactional ids on disk |
//! | `streams` | Reads, retention, compaction and purging of streams and views |
//! | `limits`, `auth`, `connections` | Admission control, permissions and per-connection state |
//! | `sharding` | The shard of each log, the channels to other shards, and the relay |
//! | `presence` | The connected clients, and their events until they are stored |
//! | `client_history` | The recent events of each client name, on disk |
//! | `routing` | The subscription index and route caches |
//! | `serial_work` | Measures the time under the state lock, and the time for commits |
//! | `context` | The interface through which components reach time, storage and connections |
//!
//! To follow a message, start at `broker/handlers/publish.rs`. The lock order is in
//! `broker/state.rs`.

mod auth;
mod broker;
mod cleanup;
mod client_history;
mod connections;
mod consumers;
mod context;
mod coordinators;
mod drops;
mod event;
mod group_captures;
mod handover;
mod id_archive;
mod lag;
mod limits;
mod log_owners;
mod node;
mod offset_pages;
mod pager;
mod partitions;
mod peers;
mod pins;
mod presence;
mod publish;
mod queues;
mod ranking;
mod redaction;
#[cfg(feature = "cluster")]
mod replica_reads;
mod request_context;
mod resource_policies;
mod retained;
mod risk;
mod routing;
mod scheduler;
mod serial_work;
mod sessions;
mod sharding;
mod shared;
mod stored_secrets;
mod streams;
mod tenant_settings;
mod tenants;
mod unread;
mod user_usage;
mod will;

pub use auth::audit::{Actor, AuditEvent, AuditKind, AuditOptions};
pub use auth::authenticator::{AuthRequest, AuthResult, Authenticator, LoginStatus};
pub use auth::caller::{CallerInfo, ServiceCompletion, ServiceHost};
pub use auth::policy_store::{put_first_user, put_user};
pub use broker::TenantBroker;
pub use broker::admin::backlogs::{Backlog, BacklogScope, ConsumerKey};
pub use broker::admin::clients::ClientInfo;
pub use broker::admin::group_captures::{CaptureQuery, CaptureStatus};
pub use broker::admin::lag::{ConsumerLag, ConsumerLags, LogBounds, QueueDepths};
pub use broker::admin::listing::{Page, PartitionLogs, QueueSummary, StreamSummary};
pub use broker::admin::members::{MemberScope, Membership, Memberships};
pub use broker::admin::readers::ReaderStatus;
pub use broker::admin::receivers::{MessageReceiver, MessageReceivers};
pub use broker::admin::record_consumers::{RecordConsumers, RecordQuery};
pub use broker::admin::rules::StoredRule;
pub use broker::admin::samples::{QueueSample, StreamSample};
pub use broker::admin::storing_stream::StoringStream;
pub use broker::admin::subject_receivers::{
    ReceiverObject, ReceiversQuery, SubjectReceiver, SubjectReceivers,
};
pub use broker::admin::tenant::TenantMeters;
pub use broker::admin::usage::{ConsumerLoad, ConsumerLoads, RecordBytes};
pub use broker::handle::TenantHandle;
pub use broker::options::{DefaultStream, TenantOptions};
pub use client_history::problems::ClientProblem;
pub use client_history::record::{
    ClientRecord, ConnectSettings, HistoryEvent, HistoryEventKind, RefusalCause, WillSummary,
};
pub use client_history::{ClientHistoryOptions, DeleteClientError};
pub use context::metrics::{BrokerStats, StatEntry};
pub use context::reserved_logs::RESERVED_LOGS;
pub use context::sink::ConnectionSink;
pub use context::tables::OpenError;
pub use event::{BrokerEvent, EventSender, JobId};
pub use group_captures::CaptureState;
pub use id_archive::forget_archived_ids;
pub use lag::{Lag, LagCounter};
pub use limits::shares::SHARE_OF_FREE;
pub use log_owners::{CATALOG_TABLE, LogOwner, log_owners};
pub use node::{
    cluster_id, has_metadata, node_secret, put_server_value, rewrite_rows, server_value,
};
pub use pager::{Fields, PageSpec, Pager, SortOrder, UnknownField, matches_glob};
pub use pins::{ConsumerBacklog, DroppedRecords};
pub use queues::consumers::ConsumedQueue;
pub use queues::search::{FoundMessage, MessageState, QueuePage};
pub use queues::traffic::UnroutableKey;
pub use queues::waiting::WaitingCounts;
pub use ranking::Ranking;
pub use redaction::redact_row;
#[cfg(feature = "cluster")]
pub use replica_reads::{
    Fallback, Fetched, LocalReplicas, PermittedRead, ReadProgress, ReplicaEvent, ReplicaRecords,
};
pub use retained::store::RetainedLimits;
pub use risk::{Risk, RiskLimit, UNREAD_AGE_MAX_MS};
pub use routing::balance::BalanceStrategy;
pub use routing::bindings::exchange_name;
pub use routing::captures::Capture;
pub use routing::groups::{SharedSubscriptionConfig, is_shared_queue, queue_key, queue_label};
pub use routing::target::capture_exchange;
pub use security::{Ban, BanTarget, Change, ChangeError, Quota, RateLimit};
pub use serial_work::{LockTimes, SerialWork, StatisticsClock};
pub use sessions::listing::{SessionStatus, SubscriptionStatus};
pub use sharding::shards::message::fuzz_frame;
pub use sharding::shards::placement::is_routed_write;
pub use sharding::shards::reader_message::LostRecords;
pub use shared::Protocols;
pub use stored_secrets::{
    ChangeSecret, erase_replaced_secrets, rewrite_access_keys, rewrite_rule_secrets,
};
pub use streams::reader::{OffsetMessages, PartitionReader};
pub use streams::subject_reader::{BrowsedPartition, SubjectIndex, SubjectPage, SubjectReader};
pub use tenants::daily_usage::DailyUsage;
pub use tenants::dispatcher::TenantDispatcher;
pub use tenants::overview::{PerTenant, TenantMemory, TenantStats, TenantUsage};
pub use tenants::reconcile::promotion::{completed_moves, promote_shard};
pub use tenants::reconcile::{ShardEngines, copy_metadata, is_unused, reconcile_shards};
pub use tenants::slot::{KernelSlot, SlotDispatcher};
pub use tenants::{
    DEFAULT_TENANT_ID, OptionsFactory, TenantError, TenantEventSender, TenantId, TenantPorts,
    Tenants,
};
