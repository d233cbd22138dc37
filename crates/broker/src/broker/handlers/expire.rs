//! Runs the passes that remove records at their expiry time, and publishes their markers.

use std::sync::Arc;

use bytes::Bytes;
use storage::{LogId, Op, WriteMode, ranges};

use super::maintenance::SWEEP_INTERVAL;
use crate::broker::handle::BrokerHandle;
use crate::broker::state::BrokerState;
use crate::context::{Context, EventContext};
use crate::event::TimerEvent;
use crate::request_context::RequestContext;
use crate::streams::expiry::{ExpiryPass, PASS_BYTES};
use crate::streams::{StreamEvent, StreamTimer};

/// The number of times per sweep that a stream is checked for expired records.
const CHECKS_PER_SWEEP: u32 = 4;

impl BrokerState {
    /// Checks streams for expired records now, and again at intervals until the next sweep.
    pub(crate) fn schedule_expiry(&mut self, cx: &RequestContext<'_>, names: Vec<Bytes>) {
        if names.is_empty() {
            return;
        }
        names.iter().for_each(|name| self.start_expiry(cx, name));
        let names: Arc<[Bytes]> = names.into();
        for check in 1..CHECKS_PER_SWEEP {
            let at = cx.now.instant + SWEEP_INTERVAL * check / CHECKS_PER_SWEEP;
            self.timers.schedule(cx, at, TimerEvent::Stream(StreamTimer::Expire(names.clone())));
        }
    }

    /// Starts a pass for each log of a stream that might have due records.
    pub(crate) fn start_expiry(&mut self, cx: &RequestContext<'_>, name: &Bytes) {
        let Some(stream) = self.catalog.stream(name) else { return };
        let unix_ms = cx.engine().wall_ms().unwrap_or(cx.now.unix_ms);
        for log in &stream.logs {
            let Some(mut pass) = self.expiry.start((cx.engine(), unix_ms), stream, LogId(*log))
            else {
                continue;
            };
            cx.load(PASS_BYTES, move |engine, cache| {
                pass.run(engine, cache, unix_ms);
                StreamEvent::ExpirySelected(Box::new(pass))
            });
        }
    }

    /// Ends a pass whose deletion has completed or failed.
    pub(crate) fn finish_expiry(
        &mut self,
        cx: &RequestContext<'_>,
        pass: ExpiryPass,
        is_deleted: bool,
    ) {
        let next = (pass.has_more && is_deleted).then(|| pass.stream_name().clone());
        self.expiry.finish(pass, is_deleted);
        if let Some(name) = next {
            self.start_expiry(cx, &name);
        }
    }
}

impl BrokerHandle {
    /// Publishes the markers of a pass, and then deletes its records. A crash in between leaves no
    /// subject empty without a marker.
    pub(crate) fn on_expiry_selected(
        &mut self,
        cx: &mut RequestContext<'_>,
        mut pass: Box<ExpiryPass>,
    ) {
        if pass.due.is_empty() {
            return self.broker.lock().finish_expiry(cx, *pass, true);
        }
        for marker in std::mem::take(&mut pass.markers) {
            self.publish(cx, None, marker);
        }
        let delete = Op::Delete { log: pass.log, ranges: ranges::of(pass.due.clone()) };
        cx.submit(vec![delete], WriteMode::Async, cx.worker, move |result| {
            StreamEvent::ExpiryDeleted(pass, result.is_ok())
        });
    }
}
