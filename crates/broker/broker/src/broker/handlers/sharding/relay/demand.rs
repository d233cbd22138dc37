//! Starts and stops the relay from a partition to the home, and confirms subscriptions and bindings
//! after its start.
//!
//! The demand says whether the subscriptions and queues at the home (see the glossary in
//! `ARCHITECTURE.md`) need the records of a stream. An end is the state of one side of a relay. Its
//! floor is the first offset that it keeps for the other side. A drain waits until the home has the
//! present records of a partition.

use broker_api::{ConnId, Reply, RequestError};
use model::filter::Filter;
use model::log_throttle::LogThrottle;
use model::record::Exchange;
use storage::{LogId, Op, WriteMode};

use super::send::{report_progress, schedule_send};
use crate::broker::borrow::{ConfirmationHandler, RelayHandler};
use crate::broker::handlers::sharding::direct_route::newest_revocation;
use crate::context::metrics::add;
use crate::context::sink::ReplyTo;
use crate::context::tables::write_error;
use crate::context::{Context, EventContext};
use crate::event::EventKind;
use crate::publish::pending_relay::RelayEvent;
use crate::request_context::RequestContext;
use crate::routing::spread_demand::Demand;
use crate::sharding::relay::confirmations::{AwaitedRelay, Confirmation, Confirmations};
use crate::sharding::relay::end::{RelayEnd, StartState};
use crate::sharding::relay::rows::position_op;
use crate::sharding::shards::TenantChannel;
use crate::sharding::shards::relay_message::RelayMessage;

/// The reason why a request waits until the home has the records of partitions.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DrainPurpose {
    /// Their stream is about to be deleted. A shard that is down is not waited for.
    Deletion,
    /// Queues must get the records in any case.
    Queues,
}

impl RelayHandler<'_> {
    /// Starts the relays that a new subscription or binding needs. The connection's confirmations
    /// wait until they have started.
    pub(crate) fn start_relays(
        &mut self,
        cx: &RequestContext<'_>,
        conn: ConnId,
        exchange: &Exchange,
        filter: &Filter,
    ) {
        if self.relays.streams.is_empty() {
            return;
        }

        let streams = cx.shared.router.read().spread.overlapping(exchange, filter);
        let mut starting = Vec::new();
        for stream in streams {
            let logs = self.raise_demand(cx, stream).into_iter();
            starting.extend(logs.map(|log| AwaitedRelay { log, drain: None, forwarded: 0 }));
        }
        if !starting.is_empty() {
            self.confirmations.wait_for(cx.now.instant, conn, starting);
        }
    }

    /// Applies a higher demand for a stream, and returns its logs whose relays have not started yet.
    pub(super) fn raise_demand(&mut self, cx: &RequestContext<'_>, stream: u64) -> Vec<LogId> {
        let demand = cx.shared.router.read().spread.of(stream);
        let mut starting = Vec::new();
        for &log in self.relays.streams.get(&stream).into_iter().flatten() {
            let Some(end) = self.relays.ends.get_mut(&log) else {
                debug_assert!(false, "each relayed log of a stream has a relay end");
                continue;
            };
            let is_raised = end.raise_demand(demand);
            if let StartState::Starting { .. } = end.start {
                request_start(cx, log, end);
                starting.push(log);
            } else if is_raised && demand == Demand::Stored && !end.is_receiving {
                // Records are stored from now on. Store the position too, so that a crash does not
                // bring back the records that only live subscribers have got.
                cx.submit_detached(vec![position_op(log, end.received)], WriteMode::Async);
            }
        }
        starting
    }

    /// Continues the requests whose relays have started, and fails those that have waited too long.
    pub(super) fn confirm_started(&mut self, cx: &mut RequestContext<'_>) {
        // A request waits while its relay is starting, has not reached the offset `forwarded`, or
        // has not finished the drain with the number `drain`.
        let must_keep_waiting = |AwaitedRelay { log, drain, forwarded }| {
            self.relays.ends.get(&log).is_some_and(|end| {
                let is_starting = matches!(end.start, StartState::Starting { .. });
                let is_forwarding = end.position < forwarded;
                is_starting || is_forwarding || drain.is_some_and(|number| end.is_draining(number))
            })
        };

        let mut failed = 0;
        // A request that has waited too long comes without its event.
        for (reply_to, event) in self.confirmations.take_due(cx.now.instant, must_keep_waiting) {
            if let Some(event) = event {
                cx.post(reply_to.conn.worker, event);
            } else {
                cx.reject(reply_to, RequestError::UnknownOutcome);
                failed += 1;
            }
        }

        if failed > 0 {
            tracing::warn!(
                count = failed,
                tenant = cx.shared.tenant.api_name(),
                "failed to change subscriptions, bindings or streams: the records of a stream have \
                 not arrived from its shard; check that every shard has a leader, and that no Kafka \
                 transaction stays open"
            );
        }
    }

    /// Runs at the home when another shard reports that it is ready for these logs. It resumes
    /// sending records to that shard, and tells it again which records the home needs.
    pub(super) fn resume_relays(
        &mut self,
        cx: &mut RequestContext<'_>,
        channel: TenantChannel,
        logs: &[LogId],
    ) {
        let mut stopped = Vec::new();
        for &log in logs {
            let end = self.relays.ends.get_mut(&log).filter(|end| end.peer == channel.peer);
            // The partition can have been deleted, or have moved to another shard.
            let Some(end) = end else { continue };
            if let StartState::Starting { sent_on, .. } = end.start
                && sent_on == Some(channel)
            {
                // Repeat the start request, which may have arrived before the partition existed.
                // The repetition must not skip the records that were written since.
                end.start = StartState::Starting { skips_backlog: false, sent_on: None };
            }

            end.sends_on = Some(channel);
            let is_flowing = true;
            report_progress(cx, log, end, is_flowing);
            schedule_send(cx, log);
            match end.start {
                StartState::Stopped => stopped.push(log.0),
                StartState::Starting { .. } | StartState::Started => request_start(cx, log, end),
            }
            request_drain(cx, log, end);
        }

        if !stopped.is_empty() {
            cx.shared.shards.send(channel, RelayMessage::Stop { logs: stopped });
        }
    }

    /// At home, records that a partition keeps and sends its records.
    pub(super) fn on_started(&mut self, cx: &mut RequestContext<'_>, log: LogId) {
        if let Some(end) = self.relays.ends.get_mut(&log)
            && let StartState::Starting { sent_on: Some(_), .. } = end.start
        {
            end.start = StartState::Started;
            self.confirm_started(cx);
        }
    }

    /// Makes a connection's next request wait until the home has the records of these partitions, so
    /// that queues get them before the stream is deleted. A shard that is down is not waited for,
    /// and neither is space on a full disk, which the deletion may free.
    pub(crate) fn drain_relays(&mut self, cx: &RequestContext<'_>, conn: ConnId, logs: &[u64]) {
        let has_space = cx.shared.resources.storage_error().is_none();
        if has_space {
            self.drain(cx, conn, logs.iter().map(|log| LogId(*log)), DrainPurpose::Deletion);
        }
    }

    /// Makes a connection's next request wait until queues have the records of these streams.
    pub(crate) fn drain_for_queues(
        &mut self,
        cx: &RequestContext<'_>,
        conn: ConnId,
        streams: &[u64],
    ) {
        let logs = streams.iter().filter_map(|stream| self.relays.streams.get(stream));
        let logs: Vec<LogId> = logs.flatten().copied().collect();
        self.drain(cx, conn, logs.into_iter(), DrainPurpose::Queues);
    }

    /// Makes a connection's next request wait until the home has the present records of these logs.
    pub(super) fn drain(
        &mut self,
        cx: &RequestContext<'_>,
        conn: ConnId,
        logs: impl Iterator<Item = LogId>,
        purpose: DrainPurpose,
    ) {
        let is_for_queues = purpose == DrainPurpose::Queues;
        let mut awaited = Vec::new();
        for log in logs {
            // A partition at the home has no relay.
            let Some(end) = self.relays.ends.get_mut(&log) else { continue };
            // If the partition's shard is down, wait for it only on behalf of queues, which must
            // get the records. The deletion of a stream goes ahead without them.
            let is_reachable = end.sends_on.is_some();
            let is_needed = end.demand > Demand::None && (is_for_queues || is_reachable);
            if !is_needed {
                continue;
            }

            awaited.push(AwaitedRelay {
                log,
                drain: Some(end.begin_drain(is_for_queues)),
                forwarded: 0,
            });
            // Only one drain runs at a time. `on_drained` requests the one that follows it.
            let follows_running_drain = end.next_drain.is_some();
            if !follows_running_drain {
                request_drain(cx, log, end);
            }
        }

        if !awaited.is_empty() {
            self.confirmations.wait_for(cx.now.instant, conn, awaited);
        }
    }

    /// On a partition, notes the records that the home waits for.
    pub(super) fn on_drain(
        &mut self,
        cx: &RequestContext<'_>,
        log: LogId,
        number: u64,
        awaits_withheld: bool,
    ) {
        if let Some(end) = self.relays.ends.get_mut(&log)
            && let Some(bounds) = cx.engine().bounds(log)
        {
            let withheld = if awaits_withheld { bounds.unstable } else { 0 };
            end.drain_end = Some((number, bounds.end + withheld));
            schedule_send(cx, log);
        }
    }

    /// At home, ends the drain with this number, and requests the next one.
    pub(super) fn on_drained(
        &mut self,
        cx: &mut RequestContext<'_>,
        log: LogId,
        number: u64,
        withheld_end: u64,
    ) {
        if let Some(end) = self.relays.ends.get_mut(&log)
            && end.drain.is_some_and(|drain| drain.number == number)
        {
            end.withheld_end = withheld_end;
            end.drain = end.next_drain.take();
            request_drain(cx, log, end);
            self.confirm_started(cx);
        }
    }

    /// On a partition, stores the position from which the home needs the records.
    pub(super) fn start_sending(
        &mut self,
        cx: &RequestContext<'_>,
        channel: TenantChannel,
        log: LogId,
        position: u64,
        skips_backlog: bool,
    ) {
        // The partition is gone, or has not arrived yet and will report when it is ready.
        let Some(end) = self.relays.ends.get_mut(&log) else { return };
        let stable_end = cx.engine().bounds(log).map_or(0, |bounds| bounds.end);
        // Start after the existing records if the home does not want them, or if they were not kept
        // for it.
        let skipped = if skips_backlog || !end.is_kept { stable_end } else { 0 };
        if let Some(from) = end.take_interruption(cx.now.instant) {
            count_missed(cx, log, stable_end.saturating_sub(from.max(position)));
        }
        end.position = end.position.max(position).max(skipped);

        // Forget the stored floor to force a write, which fails on a deposed leader.
        // `on_floor_written` then confirms the start and begins to send.
        end.is_kept = true;
        end.sends_on = None;
        end.stored_floor = None;
        store_floor(cx, log, end, Some(channel));
    }

    /// On partitions, stops keeping and sending records.
    pub(super) fn stop_sending(&mut self, cx: &RequestContext<'_>, logs: &[u64]) {
        for log in logs.iter().map(|log| LogId(*log)) {
            // The partition is gone, or has not arrived yet.
            let Some(end) = self.relays.ends.get_mut(&log) else { continue };
            // Treat the stop of a relay that has lost its channel as an interruption, so that
            // missed records are counted. A new leader of the home sends it while its subscribers
            // are not restored yet.
            if end.is_kept
                && end.sends_on.is_none()
                && (end.position > 0 || end.interruption.is_some())
            {
                end.interrupt(cx.now.instant);
            }
            end.is_kept = false;
            end.sends_on = None;
            store_floor(cx, log, end, None);
        }
    }

    /// Confirms a start on the channel `starts`. After a failure, the write is repeated.
    pub(super) fn on_floor_written(
        &mut self,
        cx: &RequestContext<'_>,
        log: LogId,
        starts: Option<TenantChannel>,
        is_stored: bool,
    ) {
        // The partition can have been deleted or moved during the write.
        let Some(end) = self.relays.ends.get_mut(&log) else { return };
        // A start is obsolete if the relay has been stopped or the channel replaced since.
        let starts = starts
            .filter(|channel| end.is_kept && cx.shared.shards.channel(channel.peer) == starts);

        if !is_stored {
            end.stored_floor = None;
            end.unconfirmed_start = starts.or(end.unconfirmed_start);
        } else if let Some(channel) = starts {
            cx.shared.shards.send(channel, RelayMessage::Started { log: log.0 });
            end.sends_on = Some(channel);
            schedule_send(cx, log);
        }
    }
}

impl ConfirmationHandler<'_> {
    /// Sends a reply after the relays that the connection's earlier requests need have started.
    pub(crate) fn reply_after_relays(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        reply: Reply,
    ) {
        let next =
            wait_for_relays(self.confirmations, cx, reply_to, EventKind::Reply { reply_to, reply });
        if let Some(EventKind::Reply { reply, .. }) = next {
            self.reply_after_revocations(cx, reply_to, reply, None);
        }
    }
}

/// Confirms a binding after its rows are stored and its relays have started.
pub(crate) fn confirm_binding(
    confirmations: &Confirmations<EventKind>,
    cx: &mut RequestContext<'_>,
    to: ReplyTo,
    ops: Vec<Op>,
) {
    if !confirmations.is_waiting(to.conn) && newest_revocation(cx).is_none() {
        return cx.reply_when_stored(to, ops, Reply::Done);
    }
    cx.submit(ops, WriteMode::Durable, cx.worker, move |result| match result {
        Ok(_) => RelayEvent::Bound(to).into(),
        Err(error) => EventKind::Reply { reply_to: to, reply: Reply::Error(write_error(&error)) },
    });
}

/// Returns the event that completes a request, unless it must wait for relays. The connection's
/// worker then gets it later.
pub(crate) fn wait_for_relays(
    confirmations: &mut Confirmations<EventKind>,
    cx: &mut RequestContext<'_>,
    reply_to: ReplyTo,
    event: EventKind,
) -> Option<EventKind> {
    match confirmations.hold(reply_to, event) {
        Confirmation::Due(event) => return Some(event),
        Confirmation::Held => {}
        Confirmation::Failed => cx.reject(reply_to, RequestError::UnknownOutcome),
    }
    None
}

/// Counts the records that a partition has stored while its relay to the home was interrupted.
fn count_missed(cx: &RequestContext<'_>, log: LogId, records: u64) {
    static THROTTLE: LogThrottle = LogThrottle::new(4);
    add(&cx.counters().relay_records_missed, usize::try_from(records).unwrap_or(usize::MAX));
    if records > 0
        && let Some(suppressed) = THROTTLE.admit(cx.now.unix_ms)
    {
        tracing::warn!(
            tenant = cx.shared.tenant.api_name(),
            log = log.0,
            records,
            suppressed,
            "subscribers without acknowledgements may have missed records of a partition while the \
             home of its tenant was unreachable; durable sessions and queues miss none"
        );
    }
}

/// Asks the partition of a relay log for its records, if it is reachable and was not asked yet.
fn request_start(cx: &RequestContext<'_>, log: LogId, end: &mut RelayEnd) {
    let Some(channel) = end.sends_on else { return };
    let mut skips = false;
    if let StartState::Starting { skips_backlog, sent_on } = &mut end.start {
        if *sent_on == Some(channel) {
            return;
        }
        *sent_on = Some(channel);
        skips = *skips_backlog;
    }

    let start = RelayMessage::Start { log: log.0, position: end.received, skips_backlog: skips };
    cx.shared.shards.send(channel, start);
}

/// Asks the partition of a relay log to report when it has sent its records, if a drain waits.
fn request_drain(cx: &RequestContext<'_>, log: LogId, end: &RelayEnd) {
    if let Some(channel) = end.sends_on
        && let Some(drain) = end.drain
    {
        // An unbound queue can be given the withheld records later only if they have one subject.
        let awaits_withheld = drain.is_for_queues && end.subject.is_none();
        let request = RelayMessage::Drain { log: log.0, number: drain.number, awaits_withheld };
        cx.shared.shards.send(channel, request);
    }
}

/// Stores the first offset that the other end needs, if it has changed.
pub(super) fn store_floor(
    cx: &RequestContext<'_>,
    log: LogId,
    end: &mut RelayEnd,
    starts: Option<TenantChannel>,
) {
    let stable_end = cx.engine().bounds(log).map_or(0, |bounds| bounds.end);
    let Some(ops) = end.store_floor_ops(log, stable_end) else { return };
    let mode = if starts.is_some() { WriteMode::Durable } else { WriteMode::Async };
    cx.submit(ops, mode, cx.worker, move |result| RelayEvent::FloorWritten {
        log,
        starts,
        is_stored: result.is_ok(),
    });
}
