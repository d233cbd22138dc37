//! Adapts the publish path to writes that can wait for an upload (ADR 176).
//!
//! Such a write takes hundreds of milliseconds. The limit of the write queue would then stop all
//! sockets, so these writes have a limit of their own, which suspends only their producers.

use std::sync::Arc;

use broker_api::ConnId;
use storage::LogId;

use crate::broker::handle::TenantHandle;
use crate::context::sink::ReplyTo;
use crate::event::{BrokerEvent, EventSender, OrderEvent};
use crate::publish::write::PendingRecord;
use crate::request_context::RequestContext;
use crate::shared::SharedState;
use crate::streams::bucket::BucketStreams;

/// A write to a bucket stream. It is charged to its tenant until this value is dropped.
#[derive(Debug)]
pub(super) struct BucketWrite {
    streams: Arc<BucketStreams>,
    events: Arc<dyn EventSender>,
    bytes: u64,
    /// The producers that send no further requests until the write has ended.
    suspended: Vec<ConnId>,
}

impl BucketWrite {
    /// Charges the records that go to bucket streams. Returns `None` if there are none.
    #[inline]
    pub(super) fn begin(shared: &SharedState, records: &[PendingRecord]) -> Option<Box<Self>> {
        if shared.bucket_streams.is_used() { Self::charge(shared, records) } else { None }
    }

    fn charge(shared: &SharedState, records: &[PendingRecord]) -> Option<Box<Self>> {
        let streams = &shared.bucket_streams;
        let can_wait = |log| streams.has_log(&*shared.engine, log);
        let commits = records.iter().map(|record| &record.commit);
        let commits: Vec<_> = commits.filter(|it| it.log().is_some_and(can_wait)).collect();
        if commits.is_empty() {
            return None;
        }

        let bytes = commits.iter().map(|commit| commit.bytes() as u64).sum();
        let mut suspended = Vec::new();
        if streams.charge(&*shared.engine, bytes) {
            suspended.extend(commits.iter().flat_map(|commit| commit.producers()));
            suspended.retain(|conn| *conn != ReplyTo::NOBODY.conn && !shared.is_in_process(*conn));
            suspended.sort_unstable();
            suspended.dedup();
        }
        for conn in &suspended {
            shared.post(conn.worker, OrderEvent::BucketWriteBegan(*conn));
        }

        let events = shared.events.clone();
        Some(Box::new(Self { streams: streams.clone(), events, bytes, suspended }))
    }
}

impl Drop for BucketWrite {
    fn drop(&mut self) {
        self.streams.release(self.bytes);
        for conn in &self.suspended {
            self.events.post(conn.worker, BrokerEvent(OrderEvent::BucketWriteEnded(*conn).into()));
        }
    }
}

impl TenantHandle {
    /// Changes the number of the writes that suspend a producer, and resumes it after the last.
    pub(super) fn count_bucket_writes(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        change: i32,
    ) {
        let writes = self.bucket_producers.entry(conn).or_default();
        *writes += change;
        if *writes > 0 {
            cx.sink.suspend_requests(conn, true);
        } else {
            self.bucket_producers.remove(&conn);
            let has_other_reason = self.suspended.contains(&conn)
                || self.unsubscribing.contains_key(&conn)
                || self.parked.contains_key(&conn);
            cx.sink.suspend_requests(conn, has_other_reason);
        }
    }

    /// Returns `true` if a publisher's next write keeps its order with the messages that no stream
    /// captures (ADR 42). `worker` delivers it, and `log` has its record.
    #[inline]
    pub(super) fn enter_order(
        &mut self,
        shared: &SharedState,
        conn: ConnId,
        log: Option<LogId>,
        worker: u16,
        is_captured: bool,
    ) -> bool {
        let is_ordered = worker == shared.default_worker();
        let streams = &shared.bucket_streams;
        if !is_ordered || !streams.is_used() {
            return is_ordered;
        }

        // The logs of one worker no longer commit in order. A declared stream has its own order.
        if is_captured {
            return false;
        }
        // A write without a log of its own can have a copy in the spool.
        let overtaken = self.order.switch_ordered_log(conn, log.unwrap_or(shared.spools[0]));
        if overtaken.is_some_and(|log| streams.has_log(&*shared.engine, log)) {
            streams.end_waits(&*shared.engine);
        }
        true
    }
}
