//! Tells the router which subjects the streams and views capture.

use std::sync::atomic::Ordering;

use catalog::Stream;
use model::subject::Subject;

use crate::context::Context;
use crate::event::EventKind;
use crate::limits::memory::{Priority, available};
use crate::request_context::RequestContext;
use crate::routing::router::lease_memory;
use crate::routing::target::target_stream_of;

/// Duration of a capture lease: how long non-persistent messages are stored after a view was last
/// read.
const LEASE_MS: i64 = 30_000;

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
