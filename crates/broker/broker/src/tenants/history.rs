//! Stores the charts and the past alarms for the admin API, and publishes the changes of alarms.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use storage::batch::{BuiltBy, EncodedRecord};
use storage::{Append, Body, Op, WriteBatch, WriteMode, batch};

use super::Tenants;
use crate::auth::AuthEvent;
use crate::context::tables::{TableScanner, table};
use crate::coordinators::key_value_tail;
use crate::event::EventKind;
use crate::routing::audit::alarm_subject;
use crate::streams::StreamEvent;

impl Tenants {
    /// Returns the rows of the history whose keys start with the byte `kind`, in key order.
    pub fn history_rows(&self, kind: u8) -> Vec<(Bytes, Bytes)> {
        let rows = TableScanner::starting_at(&*self.engine, table::HISTORY, &[kind]).flatten();
        rows.take_while(|(key, _)| key.starts_with(&[kind])).collect()
    }

    /// Stores rows of the history and removes those without a value, in one write. It calls
    /// `on_stored` after the commit, and drops it after a failure.
    pub fn write_history(
        &self,
        rows: Vec<(Bytes, Option<Bytes>)>,
        on_stored: impl FnOnce() + Send + 'static,
    ) {
        self.submit_history(Vec::new(), rows, on_stored);
    }

    /// Like [`Self::write_history`], but a full disk takes the rows into its reserve. That space is
    /// meant for deletions, so the caller must limit these writes.
    pub fn write_history_to_reserve(
        &self,
        rows: Vec<(Bytes, Option<Bytes>)>,
        on_stored: impl FnOnce() + Send + 'static,
    ) {
        self.submit_history(vec![Op::UseReserve], rows, on_stored);
    }

    fn submit_history(
        &self,
        mut ops: Vec<Op>,
        rows: Vec<(Bytes, Option<Bytes>)>,
        on_stored: impl FnOnce() + Send + 'static,
    ) {
        if self.first.shared.closed.load(Ordering::Relaxed) {
            return;
        }

        ops.extend(rows.into_iter().map(|(key, value)| match value {
            Some(value) => Op::Put { table: table::HISTORY, key, value },
            None => Op::Remove { table: table::HISTORY, key },
        }));
        let write = WriteBatch { ops, mode: WriteMode::Durable };
        self.engine.submit(
            write,
            Box::new(move |result| match result {
                Ok(_) => on_stored(),
                Err(error) => tracing::debug!(%error, "failed to store the history"),
            }),
        );
    }

    /// Sends the change of an alarm to the connected subscribers, which needs no storage.
    pub fn publish_alarm(&self, json: &[u8]) {
        self.first.shared.post(0, AuthEvent::AlarmChanged(json.into()));
    }

    /// Appends the change of an alarm to the stream of alarms. It calls `on_stored` after the commit,
    /// and drops it after a failure.
    pub fn append_alarm(
        &self,
        timestamp_ms: i64,
        key: Bytes,
        json: Bytes,
        on_stored: impl FnOnce() + Send + 'static,
    ) {
        let shared = &self.first.shared;
        if shared.closed.load(Ordering::Relaxed) {
            return;
        }
        let Some(log) = self.first.alarm_log() else {
            // The first reader creates the stream.
            on_stored();
            return;
        };

        let bytes = json.len();
        let tail = key_value_tail(&(key, Some(json)));
        let records = std::iter::once(EncodedRecord { offset: 0, timestamp_ms, tail });
        let encoded = batch::build(records, BuiltBy::Client);
        let body = Body::Batch { bytes: encoded, subject: alarm_subject(), producer: None };
        let append = Append { log, body, targets: Vec::new(), dedup_id: None, rules: None };

        let worker = shared.worker_of(log);
        shared.submit(vec![Op::Append(append)], WriteMode::Async, worker, move |result| {
            let last = result.ok().and_then(|committed| Some(committed.appended.first()?.last));
            let Some(last) = last else { return EventKind::Noop };
            on_stored();
            StreamEvent::ChangelogAppended { log, last, bytes }.into()
        });
    }
}
