//! The messages that kernels exchange through a shard channel.
//!
//! ```text
//! initiator (source of the rows)            data shard
//!     | -- Hello ---------------------------> |  stores the initiator's epoch
//!     | <---------------------- Join(scope) - |  for the Meta Service, and for each tenant
//!     | -- Update, ..., Update(version) ----> |  all rows, and from then on the changed ones
//!     | <--------- Applied(scope, version) -- |  the first one opens the tenant's channel
//!     | <-------- Tenant(number, message) --> |
//! ```

use std::sync::Arc;

use broker_api::{
    ConnId, ConsumerName, Member, Message, Publish, RecordStatus, RequestError, SearchPage,
    SearchRequest, StreamRef,
};
use bytes::Bytes;
use model::filter::Filter;
use model::subject::Subject;
use storage::{LogId, Table};

use super::move_message::{MoveId, MoveStep, StepResult};
use super::reader_message::{ConsumerPosition, Finding, LogLimits, Probe};
use super::relay_message::RelayMessage;
use super::reports::LogReport;
use crate::auth::audit::AuditEvent;
use crate::client_history::NamedRecords;
use crate::context::tables::table;

/// One message of a shard channel.
#[derive(Debug)]
#[cfg_attr(feature = "cluster", derive(wire::Wire))]
pub(crate) enum Frame {
    /// The first message of the initiator. The number increases with each shard channel of its
    /// kernel.
    Hello(u64),
    /// The receiver has handled this many more bytes.
    Credit(u64),
    /// The initiator has opened the broker of a tenant whose home it is.
    Offer(u32),
    /// The data shard asks for the rows of a scope.
    Join(Scope),
    /// Committed rows.
    Update(Update),
    /// The data shard has stored and applied a version.
    Applied(Scope, u64),
    /// A message between the brokers of a tenant.
    Tenant(u32, TenantMessage),
    /// To shard 0: new audit events. From shard 0: stored ones, for the default tenant's readers.
    Audit(Vec<AuditEvent>),
    /// To the home of a tenant: new records for its client history.
    ClientHistory(u32, NamedRecords),
}

impl Frame {
    #[cfg(feature = "cluster")]
    pub(crate) fn encode(&self) -> Bytes {
        wire::encode(self)
    }

    #[cfg(feature = "cluster")]
    pub(crate) fn decode(bytes: &Bytes) -> Result<Self, String> {
        wire::decode(bytes).map_err(|error| error.to_string())
    }

    #[cfg(not(feature = "cluster"))]
    pub(crate) fn encode(&self) -> Bytes {
        Bytes::new()
    }

    #[cfg(not(feature = "cluster"))]
    pub(crate) fn decode(_: &Bytes) -> Result<Self, String> {
        Err("this build does not support clusters".to_owned())
    }
}

/// A set of tables that one shard owns and the data shards copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(feature = "cluster", derive(wire::Wire))]
pub(crate) enum Scope {
    /// The tenants, users, roles, quotas and bans.
    Meta,
    /// The streams, views and schemas of the tenant with this number.
    Catalog(u32),
}

/// A table that data shards copy. Those of one scope are applied in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(feature = "cluster", derive(wire::Wire))]
pub(crate) enum CopiedTable {
    RemovedTenants,
    Tenants,
    Security,
    Bans,
    RemovedStreams,
    Schemas,
    Captures,
    CopyOrigins,
    Catalog,
}

impl CopiedTable {
    /// The tables of [`Scope::Meta`], with their names on shard 0.
    pub(crate) const META: [(Self, Table); 4] = [
        (Self::RemovedTenants, table::REMOVED_TENANTS),
        (Self::Tenants, table::TENANTS),
        (Self::Security, table::SECURITY),
        (Self::Bans, table::BANS),
    ];
}

/// Rows of one scope.
#[derive(Debug)]
#[cfg_attr(feature = "cluster", derive(wire::Wire))]
pub(crate) struct Update {
    pub(crate) scope: Scope,
    pub(crate) tables: Vec<Rows>,
    /// Set if the receiver has all changes up to this version with this update.
    pub(crate) version: Option<u64>,
}

/// Rows of one table, in the order of their keys.
#[derive(Debug)]
#[cfg_attr(feature = "cluster", derive(wire::Wire))]
pub(crate) struct Rows {
    pub(crate) table: CopiedTable,
    /// If set, these are all rows from the first key to below the second one, or to the end.
    pub(crate) range: Option<(Bytes, Option<Bytes>)>,
    /// The keys with their values. `None` means that the row was removed.
    pub(crate) rows: Vec<(Bytes, Option<Bytes>)>,
}

/// A message between the brokers of one tenant.
#[derive(Debug)]
#[cfg_attr(feature = "cluster", derive(wire::Wire))]
pub(crate) enum TenantMessage {
    Relay(RelayMessage),
    /// To the home: what has changed on the host since its last report.
    Report(Box<Report>),
    /// To the home: a message that the server has made on a host, such as an advisory.
    Publish(Box<Publish>),
    /// To a host: the storage quotas that are exhausted.
    Quotas(ExhaustedQuotas),
    /// To a host: a query and its id.
    Query(u64, Query),
    /// To the home: the result of the query with this id.
    Answer(u64, Result<Answer, RequestError>),
}

/// The figures of a host that differ from those in its earlier reports on the tenant channel.
#[derive(Debug, Default)]
#[cfg_attr(feature = "cluster", derive(wire::Wire))]
pub(crate) struct Report {
    pub(crate) logs: Vec<(u64, LogReport)>,
    /// The logs of bucket streams, with the bytes that have taken each route.
    pub(crate) routes: Vec<(u64, Vec<(storage::PayloadRoute, u64)>)>,
    /// The ids of views, with their start and end offsets.
    pub(crate) views: Vec<([u8; 16], u64, u64)>,
    pub(crate) consumers: Option<ConsumerReport>,
    /// The growth of [`crate::context::metrics::Counters::of_traffic`], or nothing.
    pub(crate) traffic: Vec<u64>,
}

/// The shared consumers of a host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "cluster", derive(wire::Wire))]
pub(crate) struct ConsumerReport {
    pub(crate) count: u64,
    pub(crate) pending: u64,
    pub(crate) unacked: u64,
    /// The consumers with the most outstanding records, and their pending and unacknowledged ones.
    pub(crate) largest: Vec<(ConsumerName, u64, u64)>,
}

/// The storage quotas of a tenant that are exhausted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "cluster", derive(wire::Wire))]
pub(crate) struct ExhaustedQuotas {
    /// The quota of the whole tenant.
    pub(crate) tenant: bool,
    /// The names of the spread streams that must reject records.
    pub(crate) streams: Vec<Bytes>,
}

/// A read of a host's partitions. The home has checked the permissions.
#[derive(Debug)]
#[cfg_attr(feature = "cluster", derive(wire::Wire))]
pub(crate) enum Query {
    /// Sends a [`Report`] now. Answer: `Done`.
    Report,
    /// Looks up the time of the batch at an offset of a log. Answer: `Number`, or `Done` without one.
    TimestampAt(u64, u64),
    /// Lists up to `limit` subjects, log by log. Answer: `Subjects`.
    /// `after` is the text of a subject or the end of a subtree, which is not a valid subject.
    Subjects { logs: Vec<u64>, filter: Filter, after: Option<Bytes>, limit: usize },
    /// Reads a partition from an offset, or else its last records. Answer: `Records`.
    Records { stream: StreamRef, partition: u32, from: Option<u64>, limit: usize, max_bytes: usize },
    /// Reads the records of a subject between its first and last offset.
    Subject { log: u64, subject: Subject, span: (u64, u64), max_bytes: usize, read: SubjectRead },
    /// Counts the matching records in a range. Answer: `Number`, or `Done` if the host has not finished.
    Count { log: u64, filters: Vec<Filter>, from: u64, to: u64 },
    /// Describes shared consumers. Answer: `Consumers`.
    Consumers(ConsumerQuery),
    /// Takes the positions of the shared consumers at this Unix time. Answer: `Positions`.
    Positions(i64),
    /// Examines the unread records at positions in a log. Answer: `Findings`.
    Unread(LogId, LogLimits, Vec<Probe>),
    /// Executes a step of a search in a partition. Answer: `Search`.
    Search(StreamRef, u32, Box<SearchRequest>),
    /// Looks a record up in the shared consumers. Answer: `Statuses`.
    Statuses(Box<RecordLookup>),
    /// Executes a step of a move. Answer: `Move`.
    Move(MoveId, MoveStep),
}

/// A record whose state in the shared consumers of its partition is wanted.
#[derive(Debug)]
#[cfg_attr(feature = "cluster", derive(wire::Wire))]
pub(crate) struct RecordLookup {
    /// The partition, and the name of the only wanted consumer or else an empty one.
    pub(crate) consumer: ConsumerName,
    pub(crate) log: u64,
    pub(crate) offset: u64,
    pub(crate) subject: Subject,
    pub(crate) timestamp_ms: i64,
}

/// The result of a [`RecordLookup`].
#[derive(Debug, Default)]
#[cfg_attr(feature = "cluster", derive(wire::Wire))]
pub(crate) struct ConsumerStatuses {
    /// The name and the metadata of each consumer whose filters match, with the record's status.
    pub(crate) consumers: Vec<(Bytes, Bytes, RecordStatus)>,
    pub(crate) is_truncated: bool,
    /// The relay has yet to bring the record to the home.
    pub(crate) awaits_relay: bool,
}

/// Selects the shared consumers of a shard.
#[derive(Clone, Debug, Default)]
#[cfg_attr(feature = "cluster", derive(wire::Wire))]
pub(crate) struct ConsumerQuery {
    /// Selects those with this name, in any partition.
    pub(crate) name: Option<Bytes>,
    /// Selects those that have this connection as a member.
    pub(crate) conn: Option<ConnId>,
    /// `true` to list the members instead of counting the lag.
    pub(crate) lists_members: bool,
}

/// One shared consumer in the answer to a [`ConsumerQuery`].
#[derive(Debug)]
#[cfg_attr(feature = "cluster", derive(wire::Wire))]
pub(crate) struct ConsumerFigures {
    pub(crate) name: ConsumerName,
    /// The start of its metadata, by which a coordinator recognizes its own consumers.
    pub(crate) metadata: Bytes,
    pub(crate) undelivered: u64,
    pub(crate) is_upper_bound: bool,
    pub(crate) unacked: u64,
    pub(crate) settled: u64,
    pub(crate) member_count: usize,
    pub(crate) members: Vec<Member>,
}

/// A method of [`crate::SubjectReader`] with its arguments.
#[derive(Clone, Copy, Debug)]
#[cfg_attr(feature = "cluster", derive(wire::Wire))]
pub(crate) enum SubjectRead {
    /// Answer: `Number`.
    Count(usize),
    /// Answer: `Number`.
    OffsetAt(i64),
    /// Answer: `Page`.
    From(u64, usize),
    /// Answer: `Page`.
    Before(u64, usize),
}

/// The result of a [`Query`].
#[derive(Debug)]
#[cfg_attr(feature = "cluster", derive(wire::Wire))]
pub(crate) enum Answer {
    Done,
    Number(u64),
    /// Logs and their subjects, each with its first and last offset.
    Subjects(Vec<(u64, Subject, (u64, u64))>),
    /// Records, the offset to continue from, and the start and end offsets of the partition.
    Records {
        messages: Vec<(u64, Arc<Message>)>,
        next: u64,
        bounds: (u64, u64),
    },
    /// The fields of a [`crate::SubjectPage`].
    Page {
        messages: Vec<(u64, Arc<Message>)>,
        older: Option<u64>,
        newer: Option<u64>,
    },
    /// Shared consumers, and whether they are all of the selected ones.
    Consumers(Vec<ConsumerFigures>, bool),
    Positions(Vec<ConsumerPosition>),
    /// The result of each probe, or `None` if the log cannot be read.
    Findings(Vec<Option<Finding>>),
    Search(SearchPage),
    Statuses(ConsumerStatuses),
    Move(StepResult),
}

/// Decodes arbitrary bytes as a message of a shard channel, for the fuzz target.
pub fn fuzz_frame(frame: &Bytes) {
    // The target looks only for panics, so an error is an ordinary result.
    let _ = Frame::decode(frame).map(|frame| frame.encode());
}
