//! Writes the audit events to their table and to the audit stream.
//!
//! In a cluster, shard 0 has the table. The data shards send it their events, and it sends the stored
//! events to the home of the default tenant, which has the stream and the subscribers.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use broker_api::ShardId;
use storage::batch::{BuiltBy, EncodedRecord};
use storage::{Append, Body, LogId, Op, WriteMode, batch};

use super::SharedState;
use crate::auth::AuthEvent;
use crate::auth::audit::{AuditBatch, AuditEvent};
use crate::context::metrics::add;
use crate::context::tables::SCAN_PAGE_ROWS;
use crate::coordinators::key_value_tail;
use crate::event::EventKind;
use crate::routing::audit::audit_subject;
use crate::sharding::shards::message::Frame;
use crate::sharding::shards::shard_channel::ShardChannelKey;

/// Maximum number of events in one record batch.
const BATCH_RECORDS_MAX: usize = 128;

impl SharedState {
    /// Returns the state of the default tenant, which has the audit log.
    pub(crate) fn audit_owner(self: &Arc<Self>) -> Arc<Self> {
        self.default_tenant.get().and_then(Weak::upgrade).unwrap_or_else(|| self.clone())
    }

    /// Records an event of this tenant. Any thread can call it, also under the broker lock.
    ///
    /// A new event is submitted at once, so it is durable when a later write is.
    pub(crate) fn record_audit(self: &Arc<Self>, mut event: AuditEvent) {
        if !self.tenant.is_default() {
            event.tenant = self.tenant.clone();
            event.tenant_id = self.shards.tenant();
        }
        let owner = self.audit_owner();
        if let Some(batch) = owner.audit.add(event) {
            owner.write_audit(batch);
        }
    }

    /// Records a failed login in the tenant of the user, or in this one if the user is unknown.
    pub(crate) fn record_failed_login(self: &Arc<Self>, user: Option<&str>, event: AuditEvent) {
        let policy = self.authorizer.policy();
        match user.and_then(|name| policy.user(name)).map(|user| user.tenant.clone()) {
            Some(tenant) => self.audit_owner().record_audit(AuditEvent { tenant, ..event }),
            None => self.record_audit(event),
        }
    }

    /// Writes the waiting events, and the counts of those that are a minute old at `unix_ms`.
    pub(crate) fn flush_audit(&self, unix_ms: i64) {
        self.audit.take_batches(unix_ms).into_iter().for_each(|batch| self.write_audit(batch));
    }

    /// Does the work that is due once per second.
    pub(crate) fn sweep_audit(&self, unix_ms: i64) {
        self.flush_audit(unix_ms);
        let no_new_events = &[];
        self.send_stored_audit(no_new_events);
        for ops in self.audit.trim(unix_ms).chunks(SCAN_PAGE_ROWS) {
            self.submit(ops.to_vec(), WriteMode::Async, 0, |_| EventKind::Noop);
        }

        if let dropped @ 1.. = self.audit.take_dropped() {
            add(&self.counters.audit_events_dropped, dropped);
            tracing::warn!(
                dropped,
                "failed to add audit events to the audit log or its stream; check the disk and, in a \
                 cluster, the leaders of shards 0 and 1"
            );
        }
    }

    /// Returns `true` if this kernel has the table of the audit log.
    pub(crate) fn stores_audit(&self) -> bool {
        self.shards.own() == ShardId::META
    }

    /// Handles the events that another shard has sent.
    pub(crate) fn receive_audit(self: &Arc<Self>, events: Vec<AuditEvent>) {
        if self.stores_audit() {
            for event in events {
                self.record_audit(event);
            }
            return;
        }

        for of_kind in events.chunk_by(|event, next| event.kind == next.kind) {
            let kind = of_kind[0].kind;
            let batch = AuditBatch { kind, events: of_kind.to_vec(), log: self.audit.log_of(kind) };
            match batch.log {
                Some(_) => self.submit_audit(Vec::new(), batch),
                None => self.post(0, AuthEvent::AuditStored(batch.into(), None)),
            }
        }
    }

    /// Sends stored events to the home of the default tenant, after those that have waited for it.
    pub(crate) fn send_stored_audit(&self, events: &[AuditEvent]) {
        let channels = &self.shards.shard_channels;
        let to_home = ShardChannelKey { peer: self.shards.home(), is_initiator: true };
        self.audit.send(events, |all| channels.try_send(to_home, &Frame::Audit(all.to_vec())));
    }

    /// Handles a failed write. A write to the table is repeated.
    pub(crate) fn on_audit_not_stored(&self, batch: AuditBatch) {
        match self.stores_audit() {
            true => self.audit.put_back(batch),
            false => self.audit.count_dropped(&batch),
        }
    }

    fn write_audit(&self, batch: AuditBatch) {
        if self.closed.load(Ordering::Relaxed) {
            return;
        }
        if self.stores_audit() {
            self.submit_audit(batch.events.iter().map(AuditEvent::row).collect(), batch);
        } else {
            self.forward_audit(batch);
        }
    }

    /// Writes `ops` together with the batch's records for the audit stream.
    fn submit_audit(&self, mut ops: Vec<Op>, batch: AuditBatch) {
        if let Some(log) = batch.log {
            ops.extend(batch.events.chunks(BATCH_RECORDS_MAX).map(|events| append(log, events)));
        }

        let worker = batch.log.map_or(0, |log| self.worker_of(log));
        self.submit(ops, WriteMode::Async, worker, move |result| {
            let event = match result {
                Ok(committed) => {
                    let last_offset = committed.appended.last().map(|appended| appended.last);
                    AuthEvent::AuditStored(batch.into(), last_offset)
                }
                Err(_) => AuthEvent::AuditNotStored(batch.into()),
            };
            event.into()
        });
    }

    /// Sends events to shard 0, or keeps them for another attempt.
    fn forward_audit(&self, batch: AuditBatch) {
        // Shard 0 has already counted the first occurrence of a repeated event.
        let unnumbered = |event: &AuditEvent| AuditEvent {
            number: 0,
            count: event.count.saturating_sub(1).max(1),
            ..event.clone()
        };
        let frame = Frame::Audit(batch.events.iter().map(unnumbered).collect());
        let to_meta = ShardChannelKey { peer: ShardId::META, is_initiator: false };
        if !self.shards.shard_channels.try_send(to_meta, &frame) {
            self.audit.put_back(batch);
        }
    }
}

/// Returns the operation that appends events to the audit stream, with their numbers as keys.
fn append(log: LogId, events: &[AuditEvent]) -> Op {
    let records = (0..).zip(events).map(|(offset, event)| {
        let record = (event.number.to_string().into(), Some(event.to_json()));
        EncodedRecord { offset, timestamp_ms: event.until_ms, tail: key_value_tail(&record) }
    });
    let body = Body::Batch {
        bytes: batch::build(records, BuiltBy::Client),
        subject: audit_subject(),
        producer: None,
    };
    Op::Append(Append { log, body, targets: Vec::new(), dedup_id: None, rules: None })
}
