//! Stores the steps that arrive from the other end of a relay, and acknowledges them.
//!
//! A step is a group of records that is sent and acknowledged together. Its position is the next
//! offset in the sender's log, and its mark records which offsets of the local log it has filled.
//!
//! The home is the shard with the tenant's catalog, sessions and queues. A relay log is the home's
//! buffer for the records of a partition on another shard. An end is the state of one side of a
//! relay. A handover passes a shard to its next leader, and stops the timers of the old one.

use storage::{
    Append, AppendRules, Body, DiscardPolicy, Engine, LogId, Op, StoredRecord, SubmitError,
    WriteMode,
};

use crate::broker::borrow::RelayHandler;
use crate::broker::handle::TenantHandle;
use crate::broker::handlers::publish::builder::WriteBuilder;
use crate::context::metrics::add;
use crate::context::write_scope::CrossScopeWrite;
use crate::context::{Context, EventContext};
use crate::publish::pending_relay::{PendingAck, PendingStep, RelayEvent};
use crate::publish::write::WriteEffect;
use crate::request_context::RequestContext;
use crate::routing::spread_demand::Demand;
use crate::sharding::relay::end::StartState;
use crate::sharding::relay::rows::{Mark, mark_op, position_op};
use crate::sharding::relay::step::part_of;
use crate::sharding::shards::TenantChannel;
use crate::sharding::shards::relay_message::{RelayAck, RelayEntry, RelayMessage, RelayStep};

impl RelayHandler<'_> {
    /// Passes a step to the worker of its log, after the previous step is finished.
    pub(super) fn on_step(
        &mut self,
        cx: &RequestContext<'_>,
        channel: TenantChannel,
        step: RelayStep,
    ) {
        let log = LogId(step.log);
        let Some(end) = self.relays.ends.get_mut(&log).filter(|end| end.peer == channel.peer)
        else {
            cx.shared.shards.send(channel, RelayMessage::Ack(refusal(log)));
            return;
        };

        if end.is_receiving {
            end.parked = Some((channel, step));
        } else {
            end.is_receiving = true;
            cx.post(cx.shared.worker_of(log), RelayEvent::Receive(channel, Box::new(step)));
        }
    }

    /// Acknowledges a step whose records have been stored and delivered.
    pub(crate) fn finish_step(&mut self, cx: &RequestContext<'_>, (channel, ack): PendingAck) {
        cx.shared.shards.send(channel, RelayMessage::Ack(ack));
        // The partition can have been deleted or moved during the step.
        let Some(end) = self.relays.ends.get_mut(&LogId(ack.log)) else { return };
        end.is_receiving = false;
        if let Some((channel, step)) = end.parked.take() {
            self.on_step(cx, channel, step);
        }
    }
}

impl TenantHandle {
    /// Stores the new records of a step with the position after them and with their mark, which
    /// says that they came from the other shard and must not be sent back.
    pub(super) fn receive_step(
        &mut self,
        cx: &mut RequestContext<'_>,
        channel: TenantChannel,
        step: RelayStep,
    ) {
        let log = LogId(step.log);
        let mut state = self.broker.lock();
        // A relay log can still withhold transactional records from before its partition left the
        // home. Later records must not overtake them, so the partition has to repeat the step.
        if state.transactions.logs.contains_key(&log) {
            return state.relay_handler().finish_step(cx, (channel, refusal(log)));
        }

        // During a handover, the next leader must get the records for the queues in memory.
        if cx.shared.shards.is_home() && state.timers.is_stopped() {
            state.relay_handler().finish_step(cx, (channel, refusal(log)));
            return;
        }

        let (first_new_offset, demand, rules) = match state.relays.ends.get(&log) {
            // The relay is starting again, and this step is from before its stop. Acknowledge the
            // step without routing its records, because no receiver needs them.
            Some(end) if matches!(end.start, StartState::Starting { skips_backlog: true, .. }) => {
                (end.received, Demand::None, None)
            }
            Some(end) => (end.received, end.demand, end.rules.clone()),
            // The partition has been deleted or moved since the step arrived.
            None => return,
        };
        drop(state);

        // Planning adds the operations to `write` and counts their records in `pending`. The home
        // lowers the position in `pending` if it takes only a part of the step.
        let mut pending = Box::new(PendingStep::new(log, channel, first_new_offset.max(step.next)));
        let entries = step.entries;
        let mut write = WriteBuilder::new(Some(CrossScopeWrite::Records), WriteMode::Durable);
        if cx.shared.shards.is_home() {
            let is_accepted =
                self.plan_relayed(cx, entries, first_new_offset, demand, &mut pending, &mut write);
            if !is_accepted {
                // The home is short of memory, or too many broadcasts are waiting.
                self.broker.lock().relay_handler().finish_step(cx, (channel, refusal(log)));
                return;
            }
        } else {
            write.ops = plan_forwarded(cx.engine(), entries, first_new_offset, rules, &mut pending);
        }

        let PendingStep { position, count, .. } = *pending;
        write.effect = WriteEffect::Relay(pending);
        if write.ops.is_empty() {
            return self.on_written(cx, write.without_storing());
        }

        // Make the write fail if the stream has been deleted. Advancing to offset 0 does that,
        // because it needs the log but does not change it.
        write.ops.insert(0, Op::Advance { log, end: 0, is_exact: false });
        write.ops.extend([mark_op(log, position, count), position_op(log, position)]);
        let mut state = self.broker.lock();
        // Another worker can have removed the relay while the lock was released.
        let Some(end) = state.relays.ends.get_mut(&log) else { return };
        end.is_writing = true;
        write.submit(cx.shared, cx.worker);
    }

    /// Updates the relay after the write of a step, continues the readers and requests that have
    /// waited for it, and returns the acknowledgement for the sender. `result` has the offset of
    /// the last stored record, or `None` if the step stored none.
    pub(crate) fn on_step_stored(
        &mut self,
        cx: &mut RequestContext<'_>,
        step: &PendingStep,
        result: Result<Option<u64>, SubmitError>,
    ) -> PendingAck {
        let PendingStep { log, channel, position, count, bytes } = *step;
        let last_offset = result.as_ref().ok().copied().flatten();
        let is_home = cx.shared.shards.is_home();

        if let Some(relay) = self.broker.lock().relays.ends.get_mut(&log) {
            relay.is_writing = false;
            relay.is_in_doubt |= matches!(result, Err(SubmitError::InDoubt));
            if result.is_ok() {
                relay.received = position;
            }
            if let Some(last_offset) = last_offset {
                debug_assert!(count <= last_offset + 1, "each record of a step has an offset");
                // Remember which offsets came from the other side, so that they are not sent back.
                relay.marks.push_back(Mark {
                    offsets: last_offset + 1 - count..last_offset + 1,
                    position,
                });
            }
        }

        let ack = match result {
            Ok(_) => {
                Self::count_relayed(cx, count, last_offset);
                let is_full = !is_home && is_at_limit(cx.engine(), log);
                RelayAck { log: log.0, position, is_refused: false, is_full }
            }
            Err(error) => {
                RelayAck { is_full: matches!(error, SubmitError::Limit(_)), ..refusal(log) }
            }
        };

        // On a shard other than the tenant's home, the log is the partition that clients read.
        if !is_home && let Some(last_offset) = last_offset {
            self.broker.lock().delivery_handler().on_committed(cx, log, last_offset);
            self.read_handler().wake_readers(cx, log, bytes);
        }
        // Continue the opposite direction, whose records can have been committed during the write.
        self.read_handler().send_step(cx, log);
        self.broker.lock().relay_handler().confirm_started(cx);
        (channel, ack)
    }

    /// Counts the records of a received step. `last_offset` is `None` if they were not stored.
    fn count_relayed(cx: &RequestContext<'_>, count: u64, last_offset: Option<u64>) {
        let counters = cx.counters();
        let relayed = match cx.shared.shards.is_home() {
            true => &counters.relay_records_to_home,
            false => &counters.relay_records_to_partitions,
        };
        let count = usize::try_from(count).unwrap_or(usize::MAX);
        add(relayed, count);
        if last_offset.is_some() {
            add(&counters.stored, count);
        }
    }
}

fn refusal(log: LogId) -> RelayAck {
    RelayAck { log: log.0, position: 0, is_refused: true, is_full: false }
}

/// Returns the appends to a partition of the records from the offset `from` on.
///
/// The home has acknowledged these records, so the stream's rules cannot reject them any more. Only
/// a limit of the whole partition can, and then they wait in the relay log.
fn plan_forwarded(
    engine: &dyn Engine,
    entries: Vec<RelayEntry>,
    from: u64,
    rules: Option<Box<AppendRules>>,
    step: &mut PendingStep,
) -> Vec<Op> {
    // Of the stream's rules, keep only the compression.
    let rules =
        rules.map(|rules| Box::new(AppendRules { compress: rules.compress, ..<_>::default() }));
    let policy = engine.retention(step.log).unwrap_or_default();

    let mut bodies = Vec::new();
    for entry in entries {
        match entry {
            RelayEntry::Records(subject, records) => {
                let subject = subject.detached();
                let new_records = records.into_iter().filter(|(offset, ..)| *offset >= from);
                for (_, timestamp_ms, tail) in new_records {
                    step.count += 1;
                    step.bytes += tail.len();
                    let record = StoredRecord { subject: subject.clone(), timestamp_ms, tail };
                    add_forwarded_record(&mut bodies, record, policy.discard);
                }
            }
            RelayEntry::Batch(subject, bytes) => {
                // The batch has no readable record from that offset on.
                let Some(part) = part_of(&bytes, from, usize::MAX) else { continue };
                step.count += u64::from(part.count);
                step.bytes += part.batch.len();
                let subject = subject.detached();
                bodies.push(Body::Batch { bytes: part.batch, subject, producer: None });
            }
        }
    }

    let log = step.log;
    let append =
        |body| Append { log, body, targets: Vec::new(), dedup_id: None, rules: rules.clone() };
    bodies.into_iter().map(append).map(Op::Append).collect()
}

/// Adds a record to the last body if that is a list of records, and otherwise starts a new body.
#[inline]
fn add_forwarded_record(bodies: &mut Vec<Body>, record: StoredRecord, discard: DiscardPolicy) {
    if let Some(Body::Records(list)) = bodies.last_mut() {
        list.push(record);
    } else if discard == DiscardPolicy::New {
        // Append each record separately, because a full partition accepts only a
        // single record that replaces another one.
        bodies.push(Body::Record(record));
    } else {
        bodies.push(Body::Records(vec![record]));
    }
}

/// Returns `true` if a partition rejects every further record.
fn is_at_limit(engine: &dyn Engine, log: LogId) -> bool {
    let Some((policy, bounds)) = engine.retention(log).zip(engine.bounds(log)) else {
        return false;
    };
    policy.discard == DiscardPolicy::New
        && policy.max_per_subject.is_none()
        && (policy.max_records.is_some_and(|max| bounds.records >= max)
            || policy.max_bytes.is_some_and(|max| bounds.bytes >= max))
}
