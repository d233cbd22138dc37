//! What goes out of sight, and the tick that sees to it.
//!
//! Bytes, counts and limits per subject are kept by the engine as records are appended (its policy
//! of each log); age is applied here, some logs at a time, on the engine's own clock: never early.

use std::time::Duration;

use meta::Stream;
use protocol::{Alter, ConnId, Declared, Reply, RequestError, RequestId, Retention, StreamRef};
use storage::{DiscardPolicy, LogId, Op, RetentionPolicy, WriteMode};

use crate::completion::{BrokerEvent, EventKind};
use crate::open::SPOOL;
use crate::state::{BrokerState, catalog_ops, table};
use crate::streams::{StreamOrView, target_stream_of};
use crate::timers::TimerEvent;
use crate::turn::RequestContext;

/// How often something is swept.
pub(crate) const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// Ticks between two sweeps of what need not be looked at more often.
const SLOW_SWEEP_TICKS: u64 = 10;
/// Logs whose age is looked at in one tick.
const LOGS_PER_TICK: usize = 2_000;

/// The policy of a stream's logs.
pub(crate) fn log_policy(stream: &Stream) -> RetentionPolicy {
    if stream.name == SPOOL {
        // It holds what queues refer to, and shows nothing.
        return RetentionPolicy { max_records: Some(0), ..RetentionPolicy::default() };
    }
    let retention = &stream.retention;
    let expires = retention.cleanup.expires();
    RetentionPolicy {
        max_records: retention.max_records.filter(|_| expires),
        max_bytes: retention.max_bytes.filter(|_| expires),
        max_per_subject: retention.max_per_subject,
        discard: match retention.discard_new {
            true => DiscardPolicy::New,
            false => DiscardPolicy::Old,
        },
        interest_based: retention.interest_based,
        dedup_window_ms: 0,
    }
}

/// The age at which records of a stream go out of sight.
pub(crate) fn max_age(retention: &Retention) -> Option<u64> {
    retention.max_age_ms.filter(|_| retention.cleanup.expires())
}

impl BrokerState {
    /// One tick.
    pub(crate) fn sweep(&mut self, cx: &mut RequestContext<'_>) {
        self.timer(cx, cx.now.instant + SWEEP_INTERVAL, TimerEvent::Sweep);
        self.check_resources(cx);
        cx.shared.audit.flush(cx);
        for conn in cx.shared.authorizer.take_expired(cx.now.unix_ms) {
            cx.shared.events.post(conn.worker, BrokerEvent(EventKind::Kick(conn)));
        }
        self.expire_by_age(cx);
        cx.shared.retained.expire(cx.now.unix_ms, |keys| {
            let remove = |key| Op::Remove { table: table::RETAINED, key };
            let ops = keys.into_iter().map(remove).collect();
            cx.shared.submit(ops, WriteMode::Async, cx.worker, |_| EventKind::Noop);
        });
        self.start_compaction(cx);
        if cx.shared.resources.storage_error().is_none() {
            self.sessions.retry_wills();
        }
        self.ticks += 1;
        if !self.ticks.is_multiple_of(SLOW_SWEEP_TICKS) {
            return;
        }
        let router = &cx.shared.router;
        let ended =
            router.read().expect("no panic under this lock").has_expired_leases(cx.now.unix_ms);
        if ended {
            cx.shared.reroute(|router| router.sweep_leases(cx.now.unix_ms));
        }
        cx.shared.retained.sweep();
        self.enforce_pin_limits(cx);
        self.measure_memory();
        self.trim_cursors(cx);
        self.sessions.mark_connected_dirty();
        self.flush(cx);
    }

    /// Puts out of sight what is too old, in the next logs.
    fn expire_by_age(&mut self, cx: &RequestContext<'_>) {
        let engine = &cx.shared.engine;
        let now = engine.clock_ms();
        let mut ops = Vec::new();
        let mut looked_at = 0;
        let from = self.expired_upto.take();
        for stream in self.catalog.streams_after(from.as_deref()) {
            if looked_at >= LOGS_PER_TICK {
                break;
            }
            let age = max_age(&stream.retention);
            self.expired_upto = Some(stream.name.clone());
            looked_at += 1;
            let Some(age) = age else { continue };
            for log in stream.logs.iter().map(|log| LogId(*log)) {
                looked_at += 1;
                let oldest = now.saturating_sub_unsigned(age);
                let Some(bounds) = engine.bounds(log).filter(|b| b.first < b.end) else { continue };
                // A log that cannot be read is left as it is; its readers are told.
                let Ok(first) = engine.appended_since(log, oldest) else { continue };
                if first > bounds.first {
                    ops.push(Op::Trim { log, first });
                }
            }
        }
        if looked_at < LOGS_PER_TICK {
            self.expired_upto = None;
        }
        if !ops.is_empty() {
            cx.shared.submit(ops, WriteMode::Async, cx.worker, |_| EventKind::Noop);
        }
    }

    /// Changes what a stream keeps in sight.
    pub(crate) fn alter_stream(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        request_id: Option<RequestId>,
        alter: Alter,
    ) {
        let mut stream = match self.find_stream(&alter.stream) {
            None => return cx.reject(conn, request_id, RequestError::NotFound),
            Some(StreamOrView::View(_)) => {
                return cx.reject(conn, request_id, RequestError::Reserved);
            }
            Some(StreamOrView::Stream(s)) if s.internal => {
                return cx.reject(conn, request_id, RequestError::Reserved);
            }
            Some(StreamOrView::Stream(stream)) => stream,
        };
        if !alter.retention.is_valid() {
            return cx.reject(conn, request_id, RequestError::InvalidNumber);
        }
        // Nothing must be said to hold that the engine did not take.
        let error = cx.shared.resources.storage_error();
        if let Some(error) = error.filter(|_| !alter.dry_run) {
            return cx.reject(conn, request_id, error);
        }
        stream.retention = alter.retention;
        let mut ops = Vec::new();
        if !alter.dry_run {
            self.store_stream(&stream, &mut ops);
            Self::register_capture(cx, &stream);
        }
        let requested = StreamRef::Name(stream.name.clone());
        let reply = Reply::Declared(Declared::Stream(Box::new(
            StreamOrView::Stream(stream).status(requested),
        )));
        if ops.is_empty() {
            cx.reply(conn, request_id, reply);
        } else {
            cx.reply_after(ops, conn, request_id, reply);
        }
    }

    /// Puts the changed row of a stream and the policies that follow from it.
    pub(crate) fn store_stream(&mut self, stream: &Stream, ops: &mut Vec<Op>) {
        let mut changes = Vec::new();
        self.catalog.add_stream(stream.clone(), &mut changes);
        ops.extend(catalog_ops(changes));
        let policy = log_policy(stream);
        ops.extend(
            stream
                .logs
                .iter()
                .map(|log| Op::SetRetention { log: LogId(*log), policy: policy.clone() }),
        );
    }

    /// Has the subjects of a stream published to it, as it stands now.
    pub(crate) fn register_capture(cx: &RequestContext<'_>, stream: &Stream) {
        if !stream.internal
            && let Some(first) = stream.logs.first()
        {
            let target = std::sync::Arc::new(target_stream_of(stream));
            cx.shared.reroute(|router| {
                router.clear_capture(*first);
                router.set_capture(*first, target);
            });
        }
    }
}
