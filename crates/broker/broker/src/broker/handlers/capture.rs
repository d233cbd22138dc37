//! Tells the router which subjects the streams and views capture, and finds the log that has stored
//! the subjects of a new stream so far.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use catalog::{Catalog, PredecessorLog, Stream};
use model::filter::Filter;
use model::subject::Subject;
use storage::LogId;

use crate::context::Context;
use crate::event::EventKind;
use crate::limits::memory::{Priority, available};
use crate::request_context::RequestContext;
use crate::routing::router::lease_memory;
use crate::routing::target::{is_private, target_stream_of};
use crate::shared::SharedState;
use crate::streams::view_sweep::extend_histories;
use crate::streams::views;

/// Duration of a capture lease: how long non-persistent messages are stored after a view was last
/// read.
const LEASE_MS: i64 = 30_000;
/// The offset gap that a promoted stream leaves for writes to its predecessor log that are still in
/// flight. Backpressure stops reading sockets long before this many writes are pending.
const IN_FLIGHT_OFFSETS_MAX: u64 = 1 << 18;

/// Registers the current definition of a stream in the router, so that it captures its
/// subjects.
pub(crate) fn register_capture(cx: &RequestContext<'_>, stream: &Stream) {
    if !stream.internal
        && let Some(first) = stream.logs.first()
    {
        if let Some(affected) = cx.shared.authorizer.add_streams(std::iter::once(stream)) {
            cx.shared.reauthorize(affected);
        }
        let target = target_stream_of(stream);
        cx.shared.router.update(|router| {
            router.clear_capture(*first);
            router.set_capture(*first, target);
        });
    }
}

/// Keeps the offsets of views exact in the new logs or subjects of a stream.
pub(crate) fn track_captured_views(cx: &RequestContext<'_>, catalog: &Catalog, stream: &Stream) {
    let mut free_bytes = available(cx.budget(), Priority::Bulk);
    extend_histories(cx, catalog, &cx.shared.router, stream, &mut free_bytes);
}

/// Returns the predecessor log of a new stream: the log that has stored its subjects so far,
/// and a first offset that no existing reader has reached.
pub(crate) fn predecessor_log(
    catalog: &Catalog,
    shared: &SharedState,
    filters: &[Filter],
) -> Option<PredecessorLog> {
    let mut logs: BTreeSet<LogId> =
        catalog.views_within(filters).into_iter().map(|view| LogId(view.log)).collect();
    if let [filter] = filters
        && !is_private(filter)
        && let Some(subject) = filter.as_literal()
    {
        let log = shared.default_stream.log(&subject, None, None);
        if views::has_records(&*shared.engine, log, &subject) {
            logs.insert(log);
        }
    }

    let promoted = logs.into_iter().map(|log| {
        let end = shared.engine.bounds(log).map_or(0, |bounds| bounds.end);
        PredecessorLog { log: log.0, end_offset: end + IN_FLIGHT_OFFSETS_MAX }
    });
    promoted.max_by_key(|promoted| promoted.end_offset)
}

/// Starts or renews the capture lease of a subject. While it lasts, non-persistent messages are
/// stored too.
pub(crate) fn renew_capture_lease(cx: &RequestContext<'_>, subject: &Subject) {
    let until = cx.now.unix_ms + LEASE_MS;
    let mut lease = cx.shared.router.read().lease_of(subject);
    if lease.is_none() && lease_memory(subject) <= available(cx.budget(), Priority::Bulk) {
        lease = cx.shared.router.update(|router| router.lease(subject));
    }

    if cx.shared.router.has_unannounced_revocations() {
        // Any event makes the worker tell the publishers.
        cx.shared.post(cx.worker, EventKind::Noop);
    }
    if let Some(lease) = lease {
        lease.store(until, Ordering::Relaxed);
    }
}
