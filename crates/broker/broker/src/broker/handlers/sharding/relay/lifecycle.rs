//! Creates, restores and removes the ends of relays, and does their periodic work.
//!
//! A spread stream has partitions on other shards (hosts) than the tenant's home. For each of them,
//! the home has a relay log with the records to forward. An end is the state of one side of a
//! relay, and its floor is the first offset that the other side still needs. The id of a stream's
//! first log identifies the stream.

use std::sync::atomic::Ordering;

use broker_api::RequestError;
use catalog::Stream;
use model::filter::Filter;
use model::record::Exchange;
use storage::{Bounds, LogId, Op, WriteMode};

use super::demand::store_floor;
use super::send::{PARTITION_FULL, post_replies, schedule_send, send, sendable_end};
use crate::broker::borrow::RelayHandler;
use crate::context::Context;
use crate::context::metrics::set;
use crate::context::tables::{OpenError, each_row, rows_of_log, table};
use crate::request_context::RequestContext;
use crate::routing::spread_demand::{Demand, StreamSubjects};
use crate::routing::target::{append_rules, subject_of_stream, target_stream_of};
use crate::sharding::relay::end::{KeptRecords, RelayEnd, Sending};
use crate::sharding::relay::rows::{self, RelayRow};
use crate::sharding::shards::HAS_SHARDS;
use crate::sharding::shards::relay_message::{RelayMessage, RelayStep};

/// The age and the size up to which a relay log keeps forwarded records, so that a subscriber
/// without a durable session can read them again (ADR 42).
const KEPT_AGE_MS: u64 = 60_000;
const KEPT_BYTES: u64 = 64 << 20;

/// A transaction that can be open in a partition on another shard.
pub(crate) struct RemoteTransaction {
    pub(super) log: LogId,
    pub(super) producer_id: i64,
    pub(super) epoch: i16,
}

impl RelayHandler<'_> {
    /// Creates or updates the ends of a spread stream's relays.
    pub(crate) fn on_spread_stream_stored(&mut self, cx: &RequestContext<'_>, stream: &Stream) {
        let shards = &cx.shared.shards;
        let logs = self.configure_relays(cx, stream);
        if shards.is_home() {
            self.raise_demand(cx, stream.logs[0]);
        } else if let Some(channel) = shards.channel(shards.home())
            && !logs.is_empty()
        {
            shards.send(
                channel,
                RelayMessage::Ready { logs: logs.iter().map(|log| log.0).collect() },
            );
        }
    }

    /// Updates the ends that a stream has in this shard, and returns the logs of the new ones.
    fn configure_relays(&mut self, cx: &RequestContext<'_>, stream: &Stream) -> Vec<LogId> {
        let own_shard = cx.shared.shards.own();
        let home = cx.shared.shards.home();
        let is_home = own_shard == home;

        // The home has an end for each partition on another shard, and a host for each of its own.
        let relayed: Vec<_> = stream
            .logs
            .iter()
            .zip(&stream.shards)
            .map(|(log, shard)| (LogId(*log), *shard))
            .filter(|(_, shard)| *shard != home && (is_home || *shard == own_shard))
            .collect();
        let logs: Vec<_> = relayed.iter().map(|(log, _)| *log).collect();

        // At the home, start to track whether subscriptions or queues need the stream's records.
        let mut demand = Demand::None;
        if is_home && !logs.is_empty() {
            let id = stream.logs[0];
            let subjects = subjects_of(stream);
            demand = cx.shared.router.update(|router| router.count_demand(id, subjects));
            self.relays.streams.insert(id, logs.clone());
        }

        let mut new_logs = logs;
        new_logs.retain(|log| !self.relays.ends.contains_key(log));
        for (log, shard) in relayed {
            let peer = if is_home { shard } else { home };
            let end = self.relays.ends.entry(log).or_insert_with(|| RelayEnd::new(peer, demand));
            if is_home && end.peer != shard {
                // The partition has moved. Its new shard reports when it is ready.
                end.peer = shard;
                end.sends_on = None;
                end.sending = None;
                end.parked = None;
            }
            end.rules = append_rules(stream);
            end.subject = stream.single_subject();
        }
        new_logs
    }

    /// Removes the ends of a deleted stream's relays, and adds the removal of their rows.
    pub(crate) fn on_spread_stream_removed(
        &mut self,
        cx: &RequestContext<'_>,
        stream: &Stream,
        ops: &mut Vec<Op>,
    ) {
        if self.relays.streams.remove(&stream.logs[0]).is_some() {
            cx.shared.router.update(|router| router.spread.remove(stream.logs[0]));
        }
        for log in stream.logs.iter().map(|log| LogId(*log)) {
            if let Some(end) = self.relays.ends.remove(&log) {
                log_lost_records(cx, stream, log, &end);
                self.relays.congested.remove(&log);
                self.relays.transactions.remove_log(log);
                post_replies(cx, cx.shared.forwarding.remove(log));
                rows::remove_log(cx.engine(), log, ops);
            }
        }
    }

    /// Restores the ends, after the router has been restored, and returns the transactions that are
    /// open on other shards. `orphans` receives the removal of the rows of deleted logs.
    pub(crate) fn restore_relays(
        &mut self,
        cx: &RequestContext<'_>,
        orphans: &mut Vec<Op>,
    ) -> Result<Vec<RemoteTransaction>, OpenError> {
        let spread = self.catalog.streams().filter(|stream| !stream.shards.is_empty());
        for stream in spread.cloned().collect::<Vec<_>>() {
            self.configure_relays(cx, &stream);
        }

        let ends = &mut self.relays.ends;
        let mut transactions = Vec::new();
        // The closure returns `false` for a malformed row, which fails the restore.
        each_row(cx.engine(), table::RELAY, |key, value| {
            let Some((log, row)) = rows::decode(&key, &value) else { return false };
            match (ends.get_mut(&log), row) {
                // Keep the rows of a partition that is moving here, because they arrive before it
                // has an end.
                (None, _) if cx.shared.shards.seals.is_paused(log) => {}
                (None, _) => orphans.push(rows::remove(key)),
                (Some(_), RelayRow::Transaction(producer_id, epoch)) => {
                    transactions.push(RemoteTransaction { log, producer_id, epoch });
                }
                (Some(end), row) => end.restore(row),
            }
            true
        })?;

        for (log, floor) in rows::stored_floors(cx.engine()) {
            // The copy of a moving partition has a floor, but no end yet.
            let Some(end) = ends.get_mut(&log) else { continue };
            end.position = floor;
            end.stored_floor = Some(KeptRecords::From(floor));
        }
        Ok(transactions)
    }

    /// Continues the relay of a partition that has moved to this shard.
    pub(crate) fn restore_relay(&mut self, cx: &RequestContext<'_>, log: LogId) {
        // Only a partition that its stream places on this shard has an end.
        let Some(end) = self.relays.ends.get_mut(&log) else { return };
        let stored = rows_of_log(cx.engine(), table::RELAY, log);
        for (_, row) in stored.filter_map(|(key, value)| rows::decode(&key, &value)) {
            end.restore(row);
        }
        end.position = rows::stored_floors(cx.engine()).get(&log).copied().unwrap_or(0);
    }

    /// Repeats failed steps, stores positions, trims relay logs and applies the limit of their
    /// backlog. It is called once per maintenance tick.
    pub(crate) fn sweep_relays(&mut self, cx: &mut RequestContext<'_>) {
        if !HAS_SHARDS {
            return;
        }

        for stream in self.relays.streams.keys().copied().collect::<Vec<_>>() {
            self.sweep_demand(cx, stream);
        }
        self.confirm_started(cx);
        self.relays.origins.sweep();

        let is_home = cx.shared.shards.is_home();
        let mut backlog = 0;
        let mut stalled = 0;
        for (&log, relay) in &mut self.relays.ends {
            // The write that creates the log may not have committed yet.
            let Some(bounds) = cx.engine().bounds(log) else { continue };

            retry_and_store_floor(cx, log, relay);

            let unsent = sendable_end(cx, bounds).saturating_sub(relay.position);
            backlog += unsent;
            resume_if_idle(cx, log, relay, unsent);

            let mut is_stalled = relay.check_stall(unsent > 0);
            if is_home {
                post_replies(cx, cx.shared.forwarding.sweep(log));
                let is_over_limit = limit_backlog(cx, log, relay, bounds);
                is_stalled |= is_over_limit;
                trim(cx, log, relay, bounds);
            }
            if is_stalled {
                stalled += 1;
            }
        }

        report_backlog(cx, backlog, stalled);
    }

    /// Adapts the relays of a stream to its receivers.
    fn sweep_demand(&mut self, cx: &RequestContext<'_>, stream: u64) {
        self.raise_demand(cx, stream);
        let demand = cx.shared.router.read().spread.of(stream);
        for log in self.relays.streams.get(&stream).into_iter().flatten() {
            if let Some(end) = self.relays.ends.get_mut(log)
                && end.lower_demand(demand)
                && let Some(channel) = end.sends_on
            {
                cx.shared.shards.send(channel, RelayMessage::Stop { logs: vec![log.0] });
            }
        }
    }
}

/// Stores a relay's floor, and lets a failed step and the failed write of a start be tried again.
fn retry_and_store_floor(cx: &RequestContext<'_>, log: LogId, end: &mut RelayEnd) {
    if matches!(end.sending, Some((_, Sending::Failed))) {
        end.sending = None;
    }
    let starts = end.unconfirmed_start.take();
    if starts.is_some() {
        end.stored_floor = None;
    }
    store_floor(cx, log, end, starts);
}

/// Sets the gauges of the unsent records and of the stalled relays.
fn report_backlog(cx: &RequestContext<'_>, backlog: u64, stalled: usize) {
    let counters = cx.counters();
    let gauge = match cx.shared.shards.is_home() {
        true => &counters.relay_backlog_to_partitions,
        false => &counters.relay_backlog_to_home,
    };
    set(gauge, usize::try_from(backlog).unwrap_or(usize::MAX));
    set(&counters.relays_stalled, stalled);
}

/// On a partition whose stream is being deleted, logs the records that its home will not get.
fn log_lost_records(cx: &RequestContext<'_>, stream: &Stream, log: LogId, relay: &RelayEnd) {
    // A log that was never created has no records to lose.
    let Some(bounds) = cx.engine().bounds(log) else { return };
    if cx.shared.shards.is_home() {
        return;
    }

    // The home loses the unconfirmed records that were kept for it, and the unstable ones, which
    // are in or after an open transaction.
    let first_lost = if relay.is_kept { relay.position.min(bounds.end) } else { bounds.end };
    let offsets = first_lost..bounds.end + bounds.unstable;
    let cause = match bounds.unstable {
        0 => "before the home of its tenant had confirmed its records",
        _ => "during a transaction",
    };
    if !offsets.is_empty() {
        tracing::warn!(
            tenant = cx.shared.tenant.api_name(),
            stream = %String::from_utf8_lossy(&stream.name),
            ?offsets,
            "a stream was deleted {cause}; subscribers and queues may not get the records at these \
             offsets, even if they were committed"
        );
    }
}

/// Sends the next step of an idle relay, if it has `unsent` records or its peer was full.
fn resume_if_idle(cx: &RequestContext<'_>, log: LogId, relay: &mut RelayEnd, unsent: u64) {
    if let Some(channel) = relay.idle_channel() {
        if unsent > 0 {
            schedule_send(cx, log);
        } else if relay.is_peer_full {
            // Send no records, only to learn from the answer whether there is room again.
            send(cx, channel, relay, RelayStep { log: log.0, ..RelayStep::default() });
        }
    }
}

/// Returns `true` if a subscription, session or binding at the home overlaps a stream.
pub(crate) fn has_receivers(cx: &RequestContext<'_>, stream: &Stream) -> bool {
    cx.shared.router.read().demand_for(stream.logs[0], subjects_of(stream)) != Demand::None
}

/// Returns the subjects under which the records of a stream are routed. A batch that is appended
/// to a stream by name has the subject of that name.
fn subjects_of(stream: &Stream) -> Vec<StreamSubjects> {
    let target = target_stream_of(stream);
    let named = subject_of_stream(&stream.name, Some(stream))
        .filter(|subject| !stream.options.no_capture && !target.captures(subject))
        .map(|subject| StreamSubjects::new(Exchange::SHARED, Filter::literal(&subject)));
    let captured =
        |filter: &Filter| StreamSubjects::new(target.exchange_of(filter), filter.clone());
    stream.filters.iter().map(captured).chain(named).collect()
}

/// Rejects the publishes to a relay log while its partition is full, or while its unsent records
/// exceed the byte limit. Returns `true` if they exceed that limit.
fn limit_backlog(cx: &RequestContext<'_>, log: LogId, relay: &RelayEnd, bounds: Bounds) -> bool {
    let forwarding = &cx.shared.forwarding;
    let records = bounds.records + bounds.unstable;
    let unsent = sendable_end(cx, bounds).saturating_sub(relay.position).min(records);
    let average_record_bytes = bounds.bytes.div_ceil(records.max(1));
    let unsent_bytes = unsent.saturating_mul(average_record_bytes);
    let is_over = unsent_bytes >= forwarding.backlog_bytes_max.load(Ordering::Relaxed);

    let rejection = match relay.is_peer_full {
        true => Some(PARTITION_FULL),
        false => is_over.then_some(RequestError::ResourceExhausted),
    };
    let has_changed = forwarding.set_rejection(log, rejection);
    if has_changed && is_over {
        tracing::warn!(
            tenant = cx.shared.tenant.api_name(),
            shard = relay.peer.0,
            log = log.0,
            bytes = unsent_bytes,
            "publishing to a partition is blocked: too many records wait for its shard; check that \
             the shard has a leader and disk space; publishing resumes automatically"
        );
    }
    is_over
}

/// Expires the forwarded records of a relay log. Sessions and queues pin those that they need.
fn trim(cx: &RequestContext<'_>, log: LogId, end: &RelayEnd, bounds: Bounds) {
    // A transaction from before the partition left the home can be open below the position.
    let mut first = end.position.min(bounds.end);
    if end.demand == Demand::Stored && first > bounds.first {
        let average_record_bytes = bounds.bytes.div_ceil(bounds.records.max(1)).max(1);
        let first_by_size = bounds.end.saturating_sub(KEPT_BYTES / average_record_bytes);
        let first_by_age = cx.loader().older_than(log, KEPT_AGE_MS);
        first = first.min(first_by_age.max(first_by_size));
    }
    if first > bounds.first {
        cx.submit_detached(vec![Op::Trim { log, first }], WriteMode::Async);
    }
}
