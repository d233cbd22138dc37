//! Coordinators: protocol-specific state machines that the broker hosts, such as Kafka's group
//! coordinator.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;

use crate::{
    AppendTransaction, ConnId, ConsumerName, CurrentNode, GroupInfo, Member, MemberFilter, Now,
    RequestId, Retention, SchemaRegistry, TransactionEnd, TransactionPart,
};

/// The sender of a coordinator command, which waits for the reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Requester {
    /// The connection.
    pub conn: ConnId,
    /// The id of the request.
    pub request_id: RequestId,
}

/// A state machine shared by all connections of a protocol. It performs no I/O: it receives the
/// time as an argument and returns its effects.
pub trait Coordinator: Send {
    /// Returns the name that commands are addressed to. It is also the name of the storage table.
    fn name(&self) -> &'static str;

    /// Restores one persisted row at startup, before the first command.
    fn restore(&mut self, key: &[u8], value: &[u8]);

    /// Handles a command for the object `key`. The reply can be emitted now or by a later call.
    fn on_command(
        &mut self,
        now: Now,
        from: Requester,
        key: Bytes,
        command: Bytes,
        out: &mut Effects,
    );

    /// Handles a closed connection, whose pending commands no longer need replies.
    fn on_disconnect(&mut self, now: Now, conn: ConnId, out: &mut Effects);

    /// Removes all state for deleted streams and views, because their names can be reused. The
    /// emitted rows are persisted atomically with the deletion.
    fn on_streams_deleted(&mut self, now: Now, streams: &[Bytes], out: &mut Effects);

    /// Gives each group with an offset in a view an offset in the view's new partitions. `starts`
    /// has their indexes and start offsets. The emitted rows are persisted with the partitions.
    fn on_view_extended(
        &mut self,
        _now: Now,
        _view: &Bytes,
        _starts: &[(u32, u64)],
        _out: &mut Effects,
    ) {
    }

    /// Returns the time at which [`Coordinator::on_timeout`] must be called.
    fn deadline(&self) -> Option<Instant>;

    /// Handles the expiry of the deadline.
    fn on_timeout(&mut self, now: Now, out: &mut Effects);

    /// Returns the approximate memory of the state in bytes, without its stored rows. The call must
    /// be cheap.
    fn memory_bytes(&self) -> usize {
        0
    }

    /// Sets the bytes by which the next command can grow the state and its rows. The coordinator
    /// rejects a command that needs more.
    fn set_available_memory(&mut self, _bytes: usize) {}

    /// Receives the node's settings at startup, before the first command.
    fn attach(&mut self, _node: &CurrentNode) {}

    /// Handles the end of a write of [`Effects::rows`], before its replies are sent.
    fn on_written(&mut self, _is_stored: bool) {}

    /// Undoes the change of a row whose write was refused. `stored` is the row's durable value.
    fn revert(&mut self, _now: Now, _key: &[u8], _stored: Option<&[u8]>) {}

    /// Completes the settings of a stream with [`crate::RecordRules::inherits_defaults`].
    fn apply_stream_defaults(&self, _retention: &mut Retention) {}

    /// Returns the name of the read-only, compacted stream that shows the changes of the rows.
    fn changelog_name(&self) -> Option<&'static str> {
        None
    }

    /// Converts a changed row to the key and value of a changelog record, or `None` to omit it.
    fn changelog_record(&self, _key: &[u8], _row: Option<&[u8]>) -> Option<(Bytes, Option<Bytes>)> {
        None
    }

    /// Returns the schemas, if this coordinator stores them.
    fn schemas(&self) -> Option<Arc<dyn SchemaRegistry>> {
        None
    }

    /// Returns the transactional ids, if this coordinator stores them.
    fn transactional_ids(&mut self) -> Option<&mut dyn TransactionalIds> {
        None
    }

    /// Checks a transactional batch, directly before it is submitted to storage.
    ///
    /// # Errors
    ///
    /// Returns the reply for the client if the batch does not belong to an open transaction.
    fn admit_batch(
        &mut self,
        _now: Now,
        _transaction: &AppendTransaction,
        _part: TransactionPart<'_>,
    ) -> Result<(), Bytes> {
        Err(Bytes::new())
    }

    /// Reports a transaction that is open in a partition at startup, after the rows are restored. The
    /// broker then calls [`Coordinator::on_timeout`].
    fn restore_transaction(&mut self, _part: TransactionPart<'_>) {}

    /// Reports that all markers of a [`TransactionEnd`] are stored.
    fn on_transaction_ended(&mut self, _now: Now, _producer_id: i64, _out: &mut Effects) {}

    /// Returns the committed offsets of all groups in a stable order, for lag monitoring.
    fn group_offsets(&self) -> Box<dyn Iterator<Item = GroupOffset<'_>> + '_> {
        Box::new(std::iter::empty())
    }

    /// Returns the streams in which groups keep positions although they have moved on to others.
    fn unsubscribed_streams(&self) -> Vec<UnsubscribedStream<'_>> {
        Vec::new()
    }

    /// Returns all consumer groups, for monitoring.
    fn groups(&self) -> Box<dyn Iterator<Item = GroupInfo<'_>> + '_> {
        Box::new(std::iter::empty())
    }

    /// Returns the selected members with their groups, for monitoring.
    fn members(&self, _filter: MemberFilter<'_>) -> Vec<(GroupInfo<'_>, Member)> {
        Vec::new()
    }

    /// Removes from `streams` those in which a group has a position or a member. The others stay
    /// in order.
    fn retain_unread(&self, _group: &Bytes, _streams: &mut Vec<Bytes>) {}

    /// Returns the kind of the group that keeps a position in this shared consumer, if there is one.
    /// The group has the consumer's name. Of the metadata, only the first 64 bytes may be present.
    fn owner_of(&self, _consumer: &ConsumerName, _metadata: &[u8]) -> Option<&'static str> {
        None
    }
}

/// The transactional ids of a coordinator. The broker moves idle ones to an archive on disk, and
/// brings an id back before a command or batch that names it (ADR 103).
pub trait TransactionalIds {
    /// Returns `true` if the id is in memory. It is then not idle for a while.
    fn touch(&mut self, now: Now, id: &Bytes) -> bool;

    /// Returns what the open transaction of an id has written, which is nothing if it has none.
    fn uncommitted(&self, id: &Bytes) -> Uncommitted;

    /// Returns up to `limit` idle ids that follow `after`, in order. The result is empty while the
    /// coordinator has few ids in memory.
    fn idle(&self, now: Now, after: &Bytes, limit: usize) -> Vec<IdleId>;

    /// Removes an archived id from memory and from the table, unless it has been used meanwhile.
    fn evict(&mut self, now: Now, archived: &IdleId, out: &mut Effects);

    /// Returns the key of an id's row.
    fn row_key(&self, id: &Bytes) -> Bytes;

    /// Restores an id that is not in memory. The broker has stored its row again.
    fn reload(&mut self, now: Now, archived: &IdleId);

    /// Returns the latest [`IdleId::updated_ms`] of an expired id.
    fn expired_until_ms(&self, now: Now) -> i64;
}

/// The resources that the commit of a transaction changes. Each name occurs once.
#[derive(Debug, Default)]
pub struct Uncommitted {
    /// The streams that get records.
    pub streams: Vec<Bytes>,
    /// The groups that get offsets.
    pub groups: Vec<Bytes>,
    /// The streams to which those offsets refer.
    pub consumed_streams: Vec<Bytes>,
}

/// A transactional id without an open transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdleId {
    /// The id.
    pub id: Bytes,
    /// The value of its row.
    pub row: Bytes,
    /// The Unix time of its last change in milliseconds.
    pub updated_ms: i64,
}

/// The committed offset of a group in one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupOffset<'a> {
    /// See [`GroupInfo::kind`].
    pub kind: &'static str,
    /// The group's name.
    pub group: &'a [u8],
    /// The stream or view.
    pub stream: &'a [u8],
    /// The partition.
    pub partition: u32,
    /// The first offset that the group has not consumed.
    pub offset: u64,
    /// `true` if the group also has shared consumers in the stream, which follow this offset.
    pub has_consumers: bool,
    /// The Unix times in milliseconds from which the offset ages and at which it expires, if it does.
    pub lifetime: Option<(i64, i64)>,
}

/// A stream or view that a group has stopped reading, so that its unread records are not at risk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnsubscribedStream<'a> {
    /// See [`GroupInfo::kind`].
    pub kind: &'static str,
    /// The group's name.
    pub group: &'a [u8],
    /// The stream or view.
    pub stream: &'a [u8],
}

impl UnsubscribedStream<'_> {
    /// The time for which a group must run with only other streams. It lets the members start and
    /// stop one by one, and limits the writes of a group that keeps changing. The coordinator stores
    /// the result, so it lasts while the group has no members.
    pub const DELAY: std::time::Duration = std::time::Duration::from_secs(10);
}

/// The output of a coordinator. The rows are persisted atomically before the replies are sent.
#[derive(Debug, Default)]
pub struct Effects {
    /// The replies in order.
    pub replies: Vec<(Requester, Bytes)>,
    /// Rows to put (`Some`) or to remove (`None`).
    pub rows: Vec<(Bytes, Option<Bytes>)>,
    /// Rows that are written with `rows`, but whose refusal alone fails no reply. The coordinator keeps
    /// working on a full disk, and [`Coordinator::revert`] tells it which rows to write again.
    pub best_effort_rows: Vec<(Bytes, Option<Bytes>)>,
    /// Whether the replies show the content of rows. They then fail if an earlier write is refused.
    pub reads_rows: bool,
    /// The transactions to end.
    pub ends: Vec<TransactionEnd>,
    /// The change for the audit log, if the [`crate::Operation`] of the command does not describe it.
    pub change: Option<AuditedChange>,
    /// The streams in which the command has given a group a position or an assignment.
    pub reads: Vec<GroupRead>,
    /// The offsets with which the command has started a group in a partition, or moved it backward.
    pub starts: Vec<GroupStart>,
}

/// The first offset of a group in a partition, or one below its previous offset. The records that
/// were removed before this commit are no loss of the group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupStart {
    /// See [`GroupInfo::kind`].
    pub kind: &'static str,
    /// The group's name.
    pub group: Bytes,
    /// The stream or view, the partition and the offset.
    pub position: crate::GroupPosition,
}

/// A stream or view that a group reads. The broker stores the non-persistent messages of a view
/// until [`Coordinator::retain_unread`] reports it (ADR 170).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupRead {
    /// The group's name.
    pub group: Bytes,
    /// The stream or view.
    pub stream: Bytes,
    /// The connection of the member that reads it, or `None` for the sender of the command.
    pub member: Option<ConnId>,
}

/// An administrative change that a coordinator has made.
#[derive(Debug)]
pub struct AuditedChange {
    /// The action and its object, such as `reset group billing`.
    pub action: String,
    /// The new values.
    pub details: String,
}
