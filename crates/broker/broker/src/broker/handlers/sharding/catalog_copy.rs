//! Keeps a host's copy of the catalog current, and removes the home's tombstones (ADR 91).
//!
//! The entries of the copy follow the home's rows. Records are deleted only for a tombstone, which
//! the home writes together with the deletion and keeps until every data shard has applied it.
//!
//! The home is the shard that owns a tenant's catalog. A host is another shard that can store
//! partitions of the tenant.

use broker_api::{Reply, Requester};
use bytes::Bytes;
use catalog::{Stream, StreamRow};
use storage::{LogId, Op, RetentionPolicy, WriteBatch, WriteMode};

use crate::broker::borrow::StreamHandler;
use crate::broker::handle::TenantHandle;
use crate::broker::handlers::stream::copies::apply_copy_rows;
use crate::broker::state::TenantState;
use crate::context::sink::ReplyTo;
use crate::context::tables::{catalog_ops, table};
use crate::context::write_scope::CrossScopeWrite;
use crate::context::{Context, EventContext};
use crate::event::{BrokerEvent, EventKind};
use crate::request_context::RequestContext;
use crate::sharding::shards::ShardEvent;
use crate::sharding::shards::feed::{FeedSource, differences, row_op};
use crate::sharding::shards::message::{CopiedTable, Rows, Scope, Update};
use crate::sharding::shards::placement::CatalogChange;
use crate::sharding::shards::shard_channel::ShardChannelId;
use crate::streams::StreamEvent;
use crate::streams::compaction::remove_cleaner_state_op;
use crate::streams::copy_origins::CopyRow;
use crate::streams::measurement::{Measurement, MeasurementWaiter};
use crate::streams::purge::PendingPurge;
use crate::streams::registry::{StreamOrView, durability_of};
use crate::streams::retention::log_policy;
use crate::streams::view_history::remove_histories_ops;

/// Maximum number of tombstones that one sweep removes.
const TOMBSTONES_PER_SWEEP: usize = 1_000;

/// Returns the first operations of the write that deletes a stream or view. They store its tombstone,
/// also on a full disk.
pub(crate) fn tombstone(row: &StreamRow) -> [Op; 2] {
    let key = [&row.key()[..], &row.id()].concat().into();
    [Op::UseReserve, Op::Put { table: table::REMOVED_STREAMS, key, value: row.encode() }]
}

/// Returns the existing logs whose records must be measured for the limits that a write sets.
fn logs_with_new_limits(cx: &RequestContext<'_>, ops: &[Op]) -> Vec<LogId> {
    let limits = |policy: &RetentionPolicy| (policy.max_bytes.is_some(), policy.max_per_subject);
    let changed = |op: &Op| {
        let Op::SetRetention { log, policy } = op else { return None };
        // The sweep measures a partition that arrives, so that its clients need not wait for that.
        if cx.engine().bounds(*log).is_none() || cx.shared.shards.seals.is_paused(*log) {
            return None;
        }
        let old_policy = cx.engine().retention(*log).unwrap_or_default();
        (limits(&old_policy) != limits(policy)).then_some(*log)
    };
    ops.iter().filter_map(changed).collect()
}

impl TenantHandle {
    /// Returns the tables that the hosts of this home copy.
    pub(crate) fn feed_source(&self) -> FeedSource {
        let schemas = self.broker.lock().coordinators.schema_table();
        let mut tables = vec![(CopiedTable::RemovedStreams, table::REMOVED_STREAMS)];
        tables.extend(schemas.map(|name| (CopiedTable::Schemas, name)));
        tables.push((CopiedTable::Captures, table::CAPTURES));
        tables.push((CopiedTable::CopyOrigins, table::COPY_ORIGINS));
        tables.push((CopiedTable::Catalog, table::CATALOG));
        FeedSource { engine: self.broker.shared.engine.clone(), tables }
    }

    /// Applies rows of the home in memory and submits their write. If that fails, the shard channel
    /// ends, and the next one sends the rows again.
    pub(crate) fn on_catalog_update(
        &self,
        cx: &mut RequestContext<'_>,
        shard_channel: ShardChannelId,
        Update { scope, tables, version }: Update,
    ) {
        let mut state = self.broker.lock();

        // Split the update into two writes. Deletions of streams come first and alone, so that a
        // full disk does not refuse them.
        let (deletions, others): (Vec<_>, Vec<_>) =
            tables.into_iter().partition(|rows| rows.table == CopiedTable::RemovedStreams);
        let mut changed_streams = Vec::new();
        if !deletions.is_empty() {
            // Only the last write confirms the version.
            let first = Update { scope, tables: deletions, version: None };
            Self::copy_in_one_write(&mut state, cx, shard_channel, first, &mut changed_streams);
        }
        let last = Update { scope, tables: others, version };
        Self::copy_in_one_write(&mut state, cx, shard_channel, last, &mut changed_streams);

        for name in changed_streams {
            if let Some(stream) = state.catalog.stream(&name).cloned() {
                state.follow_moves(cx, &stream);
                state.stream_handler().announce_partitions(cx, &stream.logs);
            }
        }
        state.admission().account_memory(cx);
    }

    /// Applies a part of an update in memory, and submits it as one write. `changed_streams`
    /// receives the names of new and changed streams.
    fn copy_in_one_write(
        state: &mut TenantState,
        cx: &mut RequestContext<'_>,
        shard_channel: ShardChannelId,
        Update { scope, tables, version }: Update,
        changed_streams: &mut Vec<Bytes>,
    ) {
        // Always put a placeholder row, because a write that puts a row cannot overtake earlier
        // writes. Confirming this version thus also confirms that those are stored.
        let mut ops = vec![Op::UseReserve, row_op(table::NODE, b"catalog_copy", Some(b"1"))];
        for rows in tables {
            let is_decoded = state.stream_handler().copy_rows(cx, rows, &mut ops, changed_streams);
            if !is_decoded {
                tracing::error!(
                    shard = %shard_channel.peer,
                    "failed to decode the catalog of another shard; run the same version on all nodes"
                );
                cx.shared.shards.shard_channels.reset(shard_channel);
                // The earlier rows have been applied in memory, so they are still written.
                break;
            }
        }

        Self::submit_catalog_copy(cx, shard_channel, ops, move |is_stored| ShardEvent::Applied {
            shard_channel,
            scope,
            version,
            is_stored,
        });
    }

    /// Submits a write of copied rows. `confirmation` builds the event that tells the home whether
    /// they were stored.
    fn submit_catalog_copy(
        cx: &RequestContext<'_>,
        shard_channel: ShardChannelId,
        ops: Vec<Op>,
        confirmation: impl FnOnce(bool) -> ShardEvent + Send + 'static,
    ) {
        let kind = Some(CrossScopeWrite::Catalog);
        // If the write changes the limits of logs, measure those logs before confirming it to
        // the home. Skip that while the tenant's channel is not open, because the confirmation
        // that opens it must not wait.
        let is_open = cx.shared.shards.channel(shard_channel.peer).is_some();
        let logs_to_measure = if is_open { logs_with_new_limits(cx, &ops) } else { Vec::new() };
        cx.shared.submit_as(kind, ops, WriteMode::Durable, cx.worker, move |result| {
            let is_stored = result.is_ok();
            let applied = confirmation(is_stored);
            match is_stored && !logs_to_measure.is_empty() {
                true => {
                    Measurement::start(logs_to_measure, MeasurementWaiter::Home(applied)).into()
                }
                false => applied.into(),
            }
        });
    }

    /// Sends changed schemas to the hosts, and replies when they have applied them.
    pub(crate) fn copy_schemas(
        &self,
        cx: &RequestContext<'_>,
        keys: Vec<Bytes>,
        replies: Vec<(Requester, Bytes)>,
    ) {
        let shards = &cx.shared.shards;
        let events = cx.shared.events.clone();
        let worker = cx.worker;
        let reply = move |_: bool| {
            for (to, body) in replies {
                let reply_to = ReplyTo { conn: to.conn, request_id: Some(to.request_id) };
                let event = EventKind::Reply { reply_to, reply: Reply::Coordinator(body) };
                events.post(worker, BrokerEvent(event));
            }
        };

        let keys = keys.into_iter().map(|key| (CopiedTable::Schemas, key)).collect();
        let change = CatalogChange { keys, placements: Vec::new() };
        shards.shard_channels.commit(Scope::Catalog(shards.tenant()), change, Box::new(reply));
    }

    /// Removes tombstones after all data shards have confirmed them once more.
    pub(super) fn sweep_tombstones(&self, cx: &RequestContext<'_>) {
        let shards = &cx.shared.shards;
        let engine = cx.shared.engine.clone();
        let rows = engine.scan(table::REMOVED_STREAMS, b"", TOMBSTONES_PER_SWEEP);
        let data_shards = shards.shard_channels.data_shards();
        let is_connected = |shard| shard == shards.own() || shards.channel(shard).is_some();
        if rows.is_empty() || data_shards.is_empty() || !data_shards.into_iter().all(is_connected) {
            return;
        }

        let keys = rows.iter().map(|(key, _)| (CopiedTable::RemovedStreams, key.clone())).collect();
        let remove = move |is_applied: bool| {
            if is_applied {
                let ops = rows.iter().map(|(key, _)| row_op(table::REMOVED_STREAMS, key, None));
                let write = WriteBatch { ops: ops.collect(), mode: WriteMode::Async };
                engine.submit(write, Box::new(drop));
            }
        };
        let change = CatalogChange { keys, placements: Vec::new() };
        shards.shard_channels.commit(Scope::Catalog(shards.tenant()), change, Box::new(remove));
    }
}

impl StreamHandler<'_> {
    /// Applies the rows of one table. Returns `false` if a row cannot be decoded. `changed_streams`
    /// receives the names of new and changed streams, which must be activated after their write is
    /// submitted.
    fn copy_rows(
        &mut self,
        cx: &mut RequestContext<'_>,
        rows: Rows,
        ops: &mut Vec<Op>,
        changed_streams: &mut Vec<Bytes>,
    ) -> bool {
        let decode =
            |key: &[u8], value: &[u8]| StreamRow::decode(key, Bytes::copy_from_slice(value));

        match rows.table {
            CopiedTable::RemovedStreams => {
                for (key, value) in rows.rows {
                    // Each row is the tombstone of a deleted stream. Skip a row without a value,
                    // which only says that the home has discarded the tombstone.
                    let Some(value) = value else { continue };
                    let Ok(row) = decode(&key, &value) else { return false };
                    self.delete_records(cx, row, ops);
                }
            }
            CopiedTable::Schemas => {
                let Some(name) = self.coordinators.schema_table() else { return true };
                for (key, value) in differences(cx.engine(), name, rows) {
                    self.coordinators.set_schema_row(cx.now, &key, value.as_deref());
                    ops.push(row_op(name, &key, value.as_deref()));
                }
            }
            CopiedTable::Captures => {
                for (key, value) in differences(cx.engine(), table::CAPTURES, rows) {
                    cx.shared
                        .router
                        .update(|router| router.captures.set_row(&key, value.as_deref()));
                    ops.push(row_op(table::CAPTURES, &key, value.as_deref()));
                }
            }
            CopiedTable::CopyOrigins => {
                // A home that has lost a row must not open the copies here, so none is removed.
                let changed = differences(cx.engine(), table::COPY_ORIGINS, rows).into_iter();
                let added = changed.filter(|(_, value)| value.is_some());
                let added: Option<Vec<_>> = added.map(|(key, _)| CopyRow::decode(&key)).collect();
                let Some(added) = added else { return false };
                apply_copy_rows(cx, &added);
                ops.extend(added.iter().map(CopyRow::op));
            }
            CopiedTable::Catalog => {
                for (key, value) in differences(cx.engine(), table::CATALOG, rows) {
                    if StreamRow::name_in(&key).is_none() {
                        continue;
                    }
                    let Ok(row) = value.map(|value| decode(&key, &value)).transpose() else {
                        return false;
                    };
                    changed_streams.extend(self.copy_row(cx, &key, row, ops));
                }
            }
            // These tables are not part of a tenant's catalog.
            CopiedTable::RemovedTenants
            | CopiedTable::Tenants
            | CopiedTable::Security
            | CopiedTable::Bans => return false,
        }
        true
    }

    /// Applies one catalog row from the home, where `None` means that it was removed. Returns the
    /// name of the stream, if it has added or changed one.
    fn copy_row(
        &mut self,
        cx: &mut RequestContext<'_>,
        key: &[u8],
        row: Option<StreamRow>,
        ops: &mut Vec<Op>,
    ) -> Option<Bytes> {
        let old = StreamRow::find(self.catalog, key);
        // Never replace an internal stream, because a host has its own.
        if matches!(&old, Some(StreamRow::Stream(stream)) if stream.internal) {
            return None;
        }

        let Some(row) = row.filter(|row| cx.shared.shards.is_copied(row)) else {
            // The row was removed, or this host does not need it.
            let has_local_row = old.is_some() || cx.engine().get(table::CATALOG, key).is_some();
            if let Some(old) = old {
                self.remove_entry(cx, old, ops);
            }
            if has_local_row {
                ops.push(row_op(table::CATALOG, key, None));
            }
            return None;
        };

        // Skip a row that is unchanged both in memory and in storage. The two can differ after a
        // failed write.
        if old.as_ref() == Some(&row) && cx.engine().get(table::CATALOG, key) == Some(row.encode())
        {
            return None;
        }

        // A new stream or view replaces any other entry of its name.
        if old.is_none_or(|old| old.id() != row.id())
            && let Some(same_name) = StreamRow::named(self.catalog, row.name())
        {
            self.remove_entry(cx, same_name, ops);
        }

        self.insert_copied_row(cx, row, ops)
    }

    /// Adds an entry to the catalog and its row to `ops`. Returns its name if it is a stream.
    fn insert_copied_row(
        &mut self,
        cx: &mut RequestContext<'_>,
        row: StreamRow,
        ops: &mut Vec<Op>,
    ) -> Option<Bytes> {
        ops.extend(catalog_ops([(row.key(), Some(row.encode()))]));
        self.catalog.insert(row.clone());
        match row {
            StreamRow::Stream(stream) => {
                self.create_hosted_logs(cx, &stream, ops);
                return Some(stream.name);
            }
            StreamRow::FilterView(view) => {
                cx.shared.router.update(|router| {
                    // The filter is removed first, in case the router has it already.
                    router.remove_view_filter(&view);
                    router.add_view_filter(&view);
                });
                if let Some(affected) = cx.shared.authorizer.add_streams(std::iter::once(&view)) {
                    cx.shared.reauthorize(affected);
                }
            }
            StreamRow::View(_) => {}
        }
        None
    }

    fn create_hosted_logs(&mut self, cx: &RequestContext<'_>, stream: &Stream, ops: &mut Vec<Op>) {
        cx.shared.shards.add_stream(stream);
        cx.shared.scopes.add_partitions(&stream.logs);
        let mode = durability_of(stream.durability);
        let policy = log_policy(stream, &cx.shared.bucket_streams);

        for log in stream.logs.iter().map(|log| LogId(*log)) {
            if cx.shared.shards.is_hosted(log) {
                ops.extend(catalog_ops(self.catalog.reserve_log_id(log.0)));
                // A full disk refuses a new log, but must not keep a partition from leaving.
                if cx.engine().bounds(log).is_none() {
                    ops.push(Op::CreateLog { log, mode, first: 0 });
                }
                ops.push(Op::SetRetention { log, policy: policy.clone() });
            }
        }
    }

    /// Removes an entry from the catalog, and keeps its records.
    fn remove_entry(&mut self, cx: &mut RequestContext<'_>, row: StreamRow, ops: &mut Vec<Op>) {
        // Plan a complete deletion, but keep only its operations on the catalog table.
        let mut deletion_ops = Vec::new();
        match row {
            StreamRow::Stream(stream) => {
                self.take_stream(cx, &StreamOrView::Stream(stream), &mut deletion_ops)
            }
            StreamRow::View(view) => {
                self.take_stream(cx, &StreamOrView::View(view), &mut deletion_ops)
            }
            StreamRow::FilterView(view) => {
                ops.extend(self.take_filter_view(cx, &view.name));
                return;
            }
        };

        let is_entry = |op: &Op| matches!(op, Op::Remove { table, .. } if *table == table::CATALOG);
        ops.extend(deletion_ops.into_iter().filter(is_entry));
    }

    /// Deletes what this host stores of a deleted stream or view. A repetition has no effect.
    fn delete_records(&mut self, cx: &mut RequestContext<'_>, row: StreamRow, ops: &mut Vec<Op>) {
        let current =
            StreamRow::find(self.catalog, &row.key()).filter(|current| current.id() == row.id());

        match (current, row) {
            (Some(StreamRow::Stream(stream)), _) => {
                self.take_stream(cx, &StreamOrView::Stream(stream), ops);
            }
            (Some(StreamRow::View(view)), _) => {
                let log = LogId(view.log);
                if let Some(bounds) = cx.engine().bounds(log) {
                    let purge = PendingPurge::of_subject(log, &view.subject, bounds.end);
                    cx.post(cx.worker, StreamEvent::Purge(Box::new(purge)));
                }
                self.take_stream(cx, &StreamOrView::View(view), ops);
            }
            // The stream has already left the catalog, so drop the logs that its tombstone lists
            // for this shard.
            (None, StreamRow::Stream(stream)) => {
                let own_shard = cx.shared.shards.own();
                let logs = stream
                    .logs
                    .iter()
                    .zip(&stream.shards)
                    .filter(|(_, shard)| **shard == own_shard);
                for log in logs.map(|(log, _)| LogId(*log)) {
                    let stored = LogId(stream.moves.stored_log(log.0));
                    if cx.engine().bounds(stored).is_some() {
                        ops.extend([Op::DropLog(stored), remove_cleaner_state_op(log)]);
                        ops.extend(remove_histories_ops(cx.engine(), log));
                        self.bookmarks.remove_log(cx.engine(), log, ops);
                    }
                }
            }
            (Some(StreamRow::FilterView(_)), _)
            | (None, StreamRow::View(_) | StreamRow::FilterView(_)) => {}
        }
    }
}
