//! Completes the writes of coordinators, and appends their changes to read-only streams.
//!
//! A changelog is for monitoring. Its records follow the rows in a write of their own, which a crash
//! or a full disk can lose.

use broker_api::{Cleanup, ConnId, Durability, Reply, Retention};
use bytes::Bytes;
use catalog::Stream;
use model::render;
use model::system_subjects::{ALARM_STREAM, AUDIT_STREAM};
use storage::batch::{BuiltBy, EncodedRecord};
use storage::{Append, Body, LogId, Op, WriteMode, batch};

use crate::auth::audit::AuditKind;
use crate::broker::borrow::TransactionHandler;
use crate::broker::handle::TenantHandle;
use crate::broker::state::TenantState;
use crate::context::random::random_id;
use crate::context::sink::ReplyTo;
use crate::context::tables::allocate_log;
use crate::coordinators::{CompletedWrite, key_value_tail};
use crate::event::EventKind;
use crate::request_context::RequestContext;
use crate::streams::StreamEvent;
use crate::streams::registry::store_stream;

/// Maximum number of records in one batch.
const BATCH_RECORDS_MAX: usize = 128;
/// Maximum number of records in the stream of alarms.
const ALARM_RECORDS_MAX: u64 = 10_000;

impl TenantHandle {
    /// Completes a coordinator's write: appends its stored changes to the coordinator's changelog,
    /// if there is one, and sends the replies that have waited for the write.
    pub(crate) fn on_coordinator_write(
        &self,
        cx: &mut RequestContext<'_>,
        mut event: CompletedWrite,
    ) {
        let mut state = self.broker.lock();
        let TenantState { coordinators, timers, .. } = &mut *state;
        let changed_schemas = coordinators.schema_keys(&event);
        // Collect in `event` the replies that wait for no other write. They are sent at the end.
        coordinators.release_replies(cx, timers, &mut event);

        let is_stored = event.error.is_none();
        let changelog_name = state.coordinators.on_written(event.index, is_stored);
        if let Some(changelog_name) = changelog_name
            && is_stored
            && !event.records.is_empty()
        {
            let conn = event.replies.first().map(|(to, _)| to.conn);
            state.transaction_handler().append_changes(
                cx,
                conn,
                changelog_name.as_bytes(),
                &event.records,
            );
        }
        drop(state);

        // The other shards of a cluster keep copies of the schemas.
        if !changed_schemas.is_empty() {
            if cx.shared.shards.has_spread_streams() {
                // They have partitions of the tenant, so the replies wait for the copies.
                self.copy_schemas(cx, changed_schemas, std::mem::take(&mut event.replies));
            } else if cx.shared.shards.shard_channels.is_cluster() {
                self.copy_schemas(cx, changed_schemas, Vec::new());
            }
        }
        event.send_replies(cx);
    }
}

impl TransactionHandler<'_> {
    /// Adds a changelog or the stream of an admin subject to the catalog, and the operations that
    /// create it to `ops`.
    pub(super) fn create_changelog(
        &mut self,
        cx: &RequestContext<'_>,
        name: &[u8],
        ops: &mut Vec<Op>,
    ) -> Stream {
        let (partitions, retention) = if name == AUDIT_STREAM.as_bytes() {
            (AuditKind::ALL.len(), cx.shared.audit.options.retention())
        } else if name == ALARM_STREAM.as_bytes() {
            (1, Retention { max_records: Some(ALARM_RECORDS_MAX), ..Retention::default() })
        } else {
            (1, Retention { cleanup: Cleanup::Compact, ..Retention::default() })
        };
        let mut logs = Vec::new();
        for _ in 0..partitions {
            let log = allocate_log(self.catalog, ops);
            ops.push(Op::CreateLog { log, mode: WriteMode::Async, first: 0 });
            logs.push(log.0);
        }

        let stream = Stream {
            name: Bytes::copy_from_slice(name),
            id: random_id(self.random),
            logs,
            internal: true,
            retention,
            durability: Durability::Async,
            created_ms: cx.now.unix_ms,
            ..Stream::default()
        };
        store_stream(self.catalog, &cx.shared.shards, &cx.shared.bucket_streams, &stream, ops);
        cx.shared.audit.find_stream(self.catalog);
        stream
    }

    /// Appends records to a changelog, and ignores a failed write. `conn` is the client that has
    /// caused the changes, if any. A missing changelog is created only for a client's changes.
    pub(crate) fn append_changes(
        &mut self,
        cx: &RequestContext<'_>,
        conn: Option<ConnId>,
        name: &[u8],
        records: &[(Bytes, Option<Bytes>)],
    ) {
        if let Some(conn) = conn
            && !self.catalog.has_name(name)
        {
            let mut ops = Vec::new();
            self.create_changelog(cx, name, &mut ops);
            cx.reply_after_catalog_change(ops, ReplyTo::silent(conn), Reply::Done);
        }

        let stream = self.catalog.stream(name).filter(|stream| stream.internal);
        let (Some(stream), Ok(subject)) = (stream, render::stream_name::parse(name)) else {
            // No client has caused the changelog yet, or an ordinary stream has its name.
            return;
        };

        let log = LogId(stream.logs[0]);
        for chunk in records.chunks(BATCH_RECORDS_MAX) {
            let tails = (0..).zip(chunk).map(|(offset, record)| EncodedRecord {
                offset,
                timestamp_ms: cx.now.unix_ms,
                tail: key_value_tail(record),
            });
            let encoded = batch::build(tails, BuiltBy::Client);
            let bytes = encoded.len();
            let body = Body::Batch { bytes: encoded, subject: subject.clone(), producer: None };
            let append = Append { log, body, targets: Vec::new(), dedup_id: None, rules: None };

            let ops = vec![Op::Append(append)];
            let worker = cx.shared.worker_of(log);
            cx.shared.submit(ops, WriteMode::Async, worker, move |result| {
                match result.ok().and_then(|committed| Some(committed.appended.first()?.last)) {
                    Some(last) => StreamEvent::ChangelogAppended { log, last, bytes }.into(),
                    None => EventKind::Noop,
                }
            });
        }
    }
}
