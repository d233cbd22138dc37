//! Runs the relay between a tenant's home and its partitions on other shards (ADR 92).
//!
//! [`send`] and [`receive`] move records in both directions, [`demand`] starts and stops the
//! direction to the home, and [`transactions`] carries transactional batches and markers.
//!
//! The home is the shard with the tenant's subscriptions and queues. Each side of a relay keeps its
//! state in an end, and sends its records in steps, one at a time.
//!
//! The floor of an end is the first offset that it keeps for the other side. A drain waits until
//! the home has the present records of a partition.

pub(crate) mod demand;
pub(super) mod lifecycle;
mod publishes;
mod receive;
mod send;
mod transactions;

use broker_api::{Now, Reply};
use storage::LogId;

use self::send::schedule_send;
use self::transactions::append_for_home;
use crate::broker::handle::TenantHandle;
use crate::context::sink::{ConnectionSink, ReplyTo};
use crate::publish::pending_relay::RelayEvent;
use crate::request_context::RequestContext;
use crate::sharding::moves::ParkedRequest;
use crate::sharding::shards::relay_message::RelayMessage;
use crate::sharding::shards::{HAS_SHARDS, TenantChannel};

impl TenantHandle {
    /// Continues the relays with a shard. Its copy of the catalog is current.
    pub(crate) fn on_channel_opened(
        &mut self,
        cx: &mut RequestContext<'_>,
        channel: TenantChannel,
    ) {
        if cx.shared.shards.is_home() {
            let state = &mut *self.broker.lock();
            let logs = state.relays.logs_of(channel.peer);
            state.relay_handler().resume_relays(cx, channel, &logs);
            state.transaction_handler().retry_transactions(cx);
        }
    }

    /// Answers the requests that wait for a shard that has become unreachable.
    pub(crate) fn on_channel_closed(
        &mut self,
        cx: &mut RequestContext<'_>,
        channel: TenantChannel,
    ) {
        let state = &mut *self.broker.lock();
        for log in state.relays.logs_of(channel.peer) {
            state.relays.congested.remove(&log);
            let Some(end) = state.relays.ends.get_mut(&log) else {
                debug_assert!(false, "each listed log has a relay end");
                continue;
            };

            if end.sends_on.is_some() {
                end.interrupt(cx.now.instant);
            }
            end.sends_on = None;
            end.sending = None;
            end.parked = None;
            end.abandon_drains();
            let is_flowing = false;
            send::report_progress(cx, log, end, is_flowing);
        }
        state.transaction_handler().fail_remote_appends(cx, channel);
    }

    /// Sends the steps that have waited for a congested channel.
    pub(crate) fn on_channel_ready(
        &mut self,
        cx: &mut RequestContext<'_>,
        _channel: TenantChannel,
    ) {
        for log in std::mem::take(&mut self.broker.lock().relays.congested) {
            schedule_send(cx, log);
        }
    }

    /// Answers a barrier after the connection's publishes are submitted, and its subscriptions get
    /// the records of all partitions.
    pub(crate) fn pass_barrier(&mut self, now: Now, to: ReplyTo, sink: &mut dyn ConnectionSink) {
        if let Some(parked) = self.parked.get_mut(&to.conn) {
            return parked.push(ParkedRequest::Barrier(to));
        }
        self.submit_batch(sink);
        let cx = &mut RequestContext::new(now, sink, &self.broker.shared, self.worker);
        self.broker.lock().confirmation_handler().reply_after_relays(cx, to, Reply::Done);
    }

    /// Handles a message from the other end of a relay.
    pub(crate) fn on_relay_message(
        &mut self,
        cx: &mut RequestContext<'_>,
        channel: TenantChannel,
        message: RelayMessage,
    ) {
        match message {
            RelayMessage::Step(step) => {
                self.broker.lock().relay_handler().on_step(cx, channel, step)
            }
            RelayMessage::Ack(ack) => {
                self.read_handler().on_step_acknowledged(cx, channel, ack);
                self.broker.lock().relay_handler().confirm_started(cx);
            }

            RelayMessage::Ready { logs } => {
                let logs: Vec<_> = logs.into_iter().map(LogId).collect();
                let mut state = self.broker.lock();
                state.relay_handler().resume_relays(cx, channel, &logs);
                state.transaction_handler().retry_transactions(cx);
            }
            RelayMessage::Start { log, position, skips_backlog } => {
                let mut state = self.broker.lock();
                state.relay_handler().start_sending(
                    cx,
                    channel,
                    LogId(log),
                    position,
                    skips_backlog,
                );
            }
            RelayMessage::Started { log } => {
                self.broker.lock().relay_handler().on_started(cx, LogId(log))
            }
            RelayMessage::Stop { logs } => {
                self.broker.lock().relay_handler().stop_sending(cx, &logs)
            }

            RelayMessage::Drain { log, number, awaits_withheld } => {
                self.broker.lock().relay_handler().on_drain(cx, LogId(log), number, awaits_withheld)
            }
            RelayMessage::Drained { log, number, withheld_end } => {
                self.broker.lock().relay_handler().on_drained(cx, LogId(log), number, withheld_end)
            }

            RelayMessage::Append { id, log, subject, batch, is_commit } => {
                let relays = &self.broker.lock().relays;
                append_for_home(relays, cx, channel, id, LogId(log), subject, batch, is_commit);
            }
            RelayMessage::Appended { id, reply } => {
                self.broker.lock().transaction_handler().on_remote_appended(cx, id, *reply)
            }
        }
    }

    /// Continues the work of a relay after a read or a write, or runs work that was posted to this
    /// worker.
    pub(crate) fn on_relay_event(&mut self, cx: &mut RequestContext<'_>, event: RelayEvent) {
        match event {
            _ if !HAS_SHARDS => {}
            RelayEvent::Send(log) => self.read_handler().send_step(cx, log),
            RelayEvent::Loaded(log, channel, step) => {
                let mut state = self.broker.lock();
                state.relay_handler().on_step_read(cx, log, channel, step.map(|step| *step));
            }
            RelayEvent::Receive(channel, step) => self.receive_step(cx, channel, *step),
            RelayEvent::FloorWritten { log, starts, is_stored } => {
                self.broker.lock().relay_handler().on_floor_written(cx, log, starts, is_stored)
            }
            RelayEvent::PublishesStored(to, stage) => self.on_publishes_stored(cx, to, &stage),
            RelayEvent::Bound(reply_to) => {
                let mut state = self.broker.lock();
                state.confirmation_handler().reply_after_relays(cx, reply_to, Reply::Done);
            }

            RelayEvent::TransactionStored(log, producer_id, error) => {
                let mut state = self.broker.lock();
                state.transaction_handler().on_transaction_stored(cx, (log, producer_id), error);
            }
            RelayEvent::NotSent(append, error) => {
                let mut state = self.broker.lock();
                state.transaction_handler().finish_remote_append(cx, &append, Reply::Error(error));
            }
            RelayEvent::Appended(append) => self.on_appended_for_home(cx, &append),
        }
    }
}
