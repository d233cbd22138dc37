//! Sends the committed records of a log to the other end of its relay, one step at a time.
//!
//! A relay connects a tenant's home, the shard with its subscriptions and queues, to a partition on
//! another shard. A step is a group of records that is sent and acknowledged together. The position
//! is the first offset that the other end can still need.

use broker_api::{Limit, Reply, RequestError};
use storage::{Bounds, LogId, ReadError};

use crate::broker::borrow::{ReadHandler, RelayHandler};
use crate::context::{Context, EventContext};
use crate::event::EventKind;
use crate::publish::pending_relay::RelayEvent;
use crate::request_context::RequestContext;
use crate::sharding::relay::end::{RelayEnd, Sending};
use crate::sharding::relay::progress::HeldReply;
use crate::sharding::relay::step::{STEP_BYTES, StepRead};
use crate::sharding::shards::TenantChannel;
use crate::sharding::shards::relay_message::{RelayAck, RelayEntry, RelayMessage, RelayStep};

/// The error of a publish to a partition that rejects new records, as on a single node.
pub(super) const PARTITION_FULL: RequestError = RequestError::Limit(Limit::RecordsPerStream);

impl ReadHandler<'_> {
    /// Sends the next step of a log, unless it has none or one is in progress.
    pub(crate) fn send_step(&self, cx: &RequestContext<'_>, log: LogId) {
        let Some((channel, read)) = self.broker.lock().relay_handler().begin_step(cx, log) else {
            return;
        };
        match read.read(cx.engine(), cx.counters()) {
            Err(ReadError::NotResident) => {
                let shared = cx.shared.clone();
                cx.load(STEP_BYTES, move |engine, _| {
                    let step = read.read(engine, &shared.counters).ok();
                    RelayEvent::Loaded(log, channel, step.map(Box::new))
                });
            }
            step => self.broker.lock().relay_handler().on_step_read(cx, log, channel, step.ok()),
        }
    }

    /// Applies the other end's answer to a step, and sends the next step.
    pub(super) fn on_step_acknowledged(
        &self,
        cx: &mut RequestContext<'_>,
        channel: TenantChannel,
        ack: RelayAck,
    ) {
        let log = LogId(ack.log);
        {
            let relays = &mut self.broker.lock().relays;
            // The partition can have been deleted or moved since the step was sent.
            let Some(end) = relays.ends.get_mut(&log) else { return };
            let was_full = end.is_peer_full;
            if !end.on_ack(channel, ack) {
                return;
            }

            if ack.is_full != was_full {
                cx.shared.forwarding.set_rejection(log, ack.is_full.then_some(PARTITION_FULL));
            }
            let is_flowing = end.sending.is_none();
            report_progress(cx, log, end, is_flowing);
        }

        self.send_step(cx, log);
    }
}

impl RelayHandler<'_> {
    /// Returns the read of a log's next step, or `None` if there is nothing to send or it must
    /// wait. It also reports a finished drain to the home.
    fn begin_step(
        &mut self,
        cx: &RequestContext<'_>,
        log: LogId,
    ) -> Option<(TenantChannel, StepRead)> {
        let relay = self.relays.ends.get_mut(&log)?;
        let channel = relay.idle_channel()?;
        let bounds = cx.engine().bounds(log)?;
        let read = relay.next_read(log, sendable_end(cx, bounds), bounds.end);

        // The home can have asked to be told when it has all records below an offset (a drain).
        // Tell it once the position has reached that offset, even if there is nothing to read.
        if let Some((number, _)) = relay.drain_end.take_if(|(_, offset)| *offset <= relay.position)
        {
            let log_end = bounds.end + bounds.unstable;
            // Report the end of the records that are still unsent, such as those of open
            // transactions. The value 0 means that there are none.
            let withheld_end = if relay.position < log_end { log_end } else { 0 };
            let drained = RelayMessage::Drained { log: log.0, number, withheld_end };
            cx.shared.shards.send(channel, drained);
        }

        let read = read?;
        if cx.shared.shards.is_congested(channel) {
            self.relays.congested.insert(log);
            return None;
        }
        relay.sending = Some((channel, Sending::Reading));
        Some((channel, read))
    }

    /// Sends a step that was read for a channel. It is `None` if the read has failed.
    pub(super) fn on_step_read(
        &mut self,
        cx: &RequestContext<'_>,
        log: LogId,
        channel: TenantChannel,
        step: Option<RelayStep>,
    ) {
        let is_reading = |end: &&mut RelayEnd| end.sending == Some((channel, Sending::Reading));
        // The relay can have been removed, or its channel closed, during the read.
        let Some(end) = self.relays.ends.get_mut(&log).filter(is_reading) else { return };

        end.sending = None;
        match step {
            None => end.sending = Some((channel, Sending::Failed)),
            Some(step) if step.entries.is_empty() => {
                // The other end needs none of the records that were read.
                end.position = end.position.max(step.next);
                schedule_send(cx, log);
            }
            // Other reads have filled the channel meanwhile.
            Some(_) if cx.shared.shards.is_congested(channel) => {
                self.relays.congested.insert(log);
            }
            Some(step) => send(cx, channel, end, step),
        }
    }
}

/// Returns the end of the records that a log can send to the other end of its relay.
///
/// A partition stops at its first open transaction. A relay log does not, because its transactions
/// are from before the partition left the home, and the partition already has their records.
pub(super) fn sendable_end(cx: &RequestContext<'_>, bounds: Bounds) -> u64 {
    if cx.shared.shards.is_home() { bounds.end + bounds.unstable } else { bounds.end }
}

pub(super) fn send(
    cx: &RequestContext<'_>,
    channel: TenantChannel,
    end: &mut RelayEnd,
    step: RelayStep,
) {
    let count = |entry: &RelayEntry| match entry {
        RelayEntry::Records(_, records) => records.len(),
        RelayEntry::Batch(..) => 1,
    };
    end.sending = Some((channel, Sending::Sent(step.entries.iter().map(count).sum())));
    cx.shared.shards.send(channel, RelayMessage::Step(step));
}

/// Answers the publishers whose records are forwarded, or all of them if the partition does not
/// store records at present.
pub(super) fn report_progress(
    cx: &mut RequestContext<'_>,
    log: LogId,
    end: &RelayEnd,
    is_flowing: bool,
) {
    if cx.shared.shards.is_home() {
        for HeldReply { reply_to, published, .. } in
            cx.shared.forwarding.update(log, end.position, is_flowing)
        {
            cx.reply(reply_to, Reply::Published(published));
        }
    }
}

/// Lets the workers of the publishers send these replies.
pub(super) fn post_replies(cx: &RequestContext<'_>, replies: Vec<HeldReply>) {
    for HeldReply { reply_to, published, .. } in replies {
        let reply = Reply::Published(published);
        cx.post(reply_to.conn.worker, EventKind::Reply { reply_to, reply });
    }
}

/// Lets the worker of a log send its next step.
pub(super) fn schedule_send(cx: &RequestContext<'_>, log: LogId) {
    cx.post(cx.shared.worker_of(log), EventKind::Relay(RelayEvent::Send(log)));
}
