//! Runs the passes that act on records at their deadlines, and publishes their messages.
//!
//! A pass handles the due records of one log. An expiry marker is the record that replaces the last
//! record of a subject when that expires.

use bytes::Bytes;
use storage::{LogId, Op, WriteMode};

use crate::broker::borrow::StreamHandler;
use crate::broker::handle::TenantHandle;
use crate::context::metrics::add;
use crate::context::{Context, EventContext};
use crate::request_context::RequestContext;
use crate::streams::StreamEvent;
use crate::streams::expiry::{ExpiryPass, PASS_BYTES};
use crate::streams::measurement::{Measurement, MeasurementWaiter};

impl StreamHandler<'_> {
    /// Starts a pass for each log of a stream that has new or due records, and sets the timers of
    /// the others.
    pub(crate) fn start_expiry(&mut self, cx: &RequestContext<'_>, name: &Bytes) {
        let logs = self.catalog.stream(name).map(|stream| stream.logs.clone());
        for log in logs.unwrap_or_default() {
            self.start_pass(cx, name, LogId(log));
        }
    }

    pub(crate) fn on_expiry_timer(&mut self, cx: &RequestContext<'_>, log: LogId) {
        if let Some(name) = self.expiry.on_timer(log) {
            self.start_pass(cx, &name, log);
        }
    }

    /// Starts a pass over a log on a reader thread, if one is due.
    fn start_pass(&mut self, cx: &RequestContext<'_>, name: &Bytes, log: LogId) {
        // The stream can have been deleted or replaced, and the partition can be on another shard.
        let Some(stream) = self.catalog.stream(name) else { return };
        if !stream.logs.contains(&log.0) || !cx.shared.shards.is_local(log) {
            return;
        }
        let Some(mut pass) = self.expiry.start(cx, self.timers, stream, log) else { return };

        let unix_ms = cx.now.unix_ms;
        let protocols = cx.shared.protocols.0.clone();
        cx.load(PASS_BYTES, move |engine, cache| {
            pass.run(engine, cache, &protocols, unix_ms);
            StreamEvent::ExpirySelected(Box::new(pass))
        });
    }

    /// Ends a pass whose deletion has completed or failed.
    pub(crate) fn finish_expiry(
        &mut self,
        cx: &RequestContext<'_>,
        pass: ExpiryPass,
        is_deleted: bool,
    ) {
        let next = (pass.has_more && is_deleted).then(|| (pass.stream_name().clone(), pass.log));
        self.expiry.finish(cx, self.timers, pass, is_deleted);
        if let Some((name, log)) = next {
            self.start_pass(cx, &name, log);
        }
    }
}

impl TenantHandle {
    /// Takes the next step of a measurement, and tells its waiter if it is complete.
    pub(crate) fn continue_measurement(
        &self,
        cx: &mut RequestContext<'_>,
        measurement: Box<Measurement>,
    ) {
        let Some(complete) = measurement.resume(cx) else { return };
        match complete.waiter {
            MeasurementWaiter::Sweep => self.broker.lock().retention.on_measured(),
            MeasurementWaiter::Client(reply_to, reply) => cx.reply(reply_to, reply),
            MeasurementWaiter::Home(event) => cx.shared.post(cx.worker, event),
        }
    }

    /// Publishes the scheduled messages and the expiry markers of a pass, and then deletes its
    /// records. In this order, a crash cannot leave a subject empty without its marker.
    pub(crate) fn on_expiry_selected(
        &mut self,
        cx: &mut RequestContext<'_>,
        mut pass: Box<ExpiryPass>,
    ) {
        add(&cx.shared.counters.scheduled_messages, pass.scheduled.len());
        let has_scheduled_messages = !pass.scheduled.is_empty();
        // A run is one execution of a schedule, with the message that it publishes.
        for run in std::mem::take(&mut pass.scheduled) {
            if self.authorize_run(cx, &run) {
                self.publish(cx, None, run.message);
            } else if let Some(schedule_offset) =
                run.message.extras.stream_write.as_ref().and_then(|write| write.replaces)
            {
                // Delete the record of the schedule here, because the denied message will not
                // replace it.
                pass.delete(schedule_offset);
            }
        }
        for marker in std::mem::take(&mut pass.markers) {
            self.publish(cx, None, marker);
        }

        let log = pass.log;
        let mut ops = pass.removal_ops();
        if has_scheduled_messages && ops.is_empty() {
            // Submit an operation without effect, so that the next pass waits until the messages
            // of this one are written. Otherwise many due schedules could fill the write queue.
            ops.push(Op::Advance { log, end: 0, is_exact: false });
        }
        if ops.is_empty() {
            // There is nothing to delete, which counts as a successful deletion.
            let is_deleted = true;
            self.broker.lock().stream_handler().finish_expiry(cx, *pass, is_deleted);
            return;
        }
        cx.submit(ops, WriteMode::Async, cx.worker, move |result| {
            StreamEvent::ExpiryDeleted(pass, result.is_ok())
        });
    }
}
