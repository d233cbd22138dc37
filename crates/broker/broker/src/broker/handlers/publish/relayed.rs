//! Routes the records that the relay brings from a partition on another shard (ADR 92).
//!
//! After the commit, each record continues like a publish, and each batch like an append. Records
//! without a receiver are left out. If all receivers are live, nothing is stored.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use broker_api::Message;
use bytes::Bytes;
use model::subject::Subject;
use storage::batch;

use super::builder::{BatchPlacement, Placement, WriteBuilder};
use super::route::{RoutedPublish, resolve_header_bindings};
use crate::broker::handle::BrokerHandle;
use crate::broker::handlers::queue::select_queues;
use crate::context::message::detach;
use crate::context::metrics::add;
use crate::publish::batch::PendingBatch;
use crate::publish::pending::{AppendRole, PendingAppend};
use crate::publish::pending_relay::PendingStep;
use crate::queues::dispatch::QueueTargets;
use crate::request_context::RequestContext;
use crate::routing::router::{count_receivers, shared_route};
use crate::routing::spread_demand::Demand;
use crate::sharding::relay::step::part_of;
use crate::sharding::shards::relay_message::RelayEntry;

/// The size of the messages that wait for broadcasts at which the relay pauses.
const BROADCAST_BYTES_MAX: usize = 16 << 20;

/// A step whose write is being built.
struct RelayPlan<'a> {
    step: &'a mut PendingStep,
    is_stored: bool,
    write: &'a mut WriteBuilder,
}

impl BrokerHandle {
    /// Adds the records from the offset `from` on to the write of a step. It lowers the step's position
    /// if they need too many queue references. The result is `None` if the home cannot take records at
    /// present.
    pub(crate) fn plan_relayed(
        &mut self,
        cx: &RequestContext<'_>,
        entries: Vec<RelayEntry>,
        from: u64,
        demand: Demand,
        step: &mut PendingStep,
        write: &mut WriteBuilder,
    ) -> Option<()> {
        if demand == Demand::None {
            return Some(());
        }
        // A storage quota does not apply. The partition pins these records until the home has them.
        if cx.shared.resources.memory_error().is_some()
            || cx.shared.broadcast_bytes.load(Ordering::Relaxed) > BROADCAST_BYTES_MAX
        {
            return None;
        }

        let is_stored = demand == Demand::Stored;
        let mut plan = RelayPlan { step, is_stored, write };
        for entry in entries {
            let first_unplanned = match entry {
                RelayEntry::Records(subject, mut records) => {
                    records.retain(|(offset, ..)| *offset >= from);
                    self.plan_records(cx, &subject, records, &mut plan).ok()?
                }
                RelayEntry::Batch(subject, bytes) => {
                    self.plan_batch(cx, subject.detached(), &bytes, from, &mut plan)
                }
            };
            if let Some(offset) = first_unplanned {
                plan.step.position = offset;
                break;
            }
        }
        Some(())
    }

    /// Plans records that a broker has encoded. Returns the offset of the first one that is left
    /// for a later step.
    fn plan_records(
        &mut self,
        cx: &RequestContext<'_>,
        subject: &Subject,
        records: Vec<(u64, i64, Bytes)>,
        plan: &mut RelayPlan<'_>,
    ) -> Result<Option<u64>, broker_api::RequestError> {
        let log = plan.step.log;
        let (has_origins, has_former_bindings) = self.broker.inspect(|state| {
            (!state.relays.origins.is_empty(), state.queues.has_former_bindings(log))
        });

        for (offset, timestamp_ms, tail) in records {
            if plan.write.remaining_references(cx) == 0 {
                return Ok(Some(offset));
            }

            let Ok(view) = batch::record(offset, timestamp_ms, tail) else {
                add(&cx.shared.counters.undecodable, 1);
                continue;
            };
            let is_trusted = true;
            let (address, record) = storage::record::decode(subject, &view, is_trusted);
            let mut message = Message::new(address, record, None);
            if has_origins {
                self.broker.lock().relays.origins.restore(&mut message);
            }

            let route = self.route(cx, &message.address);
            let (mut queues, chained) = resolve_header_bindings(&route, &[], Some(&message.record));
            if has_former_bindings
                && let Some(with_former) =
                    self.broker.lock().queues.with_formerly_bound(&queues, log, offset)
            {
                queues = with_former.into();
            }

            // A record that the stream does not capture is a copy, and copies are not routed.
            let stream = shared_route(&route, &chained).stream.as_ref();
            if count_receivers(&route, &chained, queues.len()) == 0
                || stream.is_none_or(|stream| !stream.logs.contains(&log))
            {
                continue;
            }

            let mut targets = match queues.is_empty() {
                true => QueueTargets::default(),
                false => self.broker.inspect(|state| {
                    select_queues(&state.queues, &state.reorder, cx, &queues, &mut message)
                })?,
            };
            // A durable queue needs a stored record to refer to.
            targets.accepted.retain(|target| plan.is_stored || !target.queue.is_durable());
            detach(&mut message);
            let routed = RoutedPublish {
                reply_to: None,
                message: Arc::new(message),
                route,
                targets,
                chained_routes: chained,
                dead_letter: None,
            };

            // The partition has already applied the rules of the stream.
            let stored_in = plan.is_stored.then_some(log);
            let placement = Placement { log: stored_in, is_captured: true, ..Placement::default() };
            let publish = plan.write.append_message(cx, routed, placement);
            // A record that is not stored also keeps its place in the order of the log.
            let batch = PendingBatch { log: Some(log), ..PendingBatch::new(vec![publish]) };
            plan.write.push_publishes(batch);
            plan.step.count += 1;
        }
        Ok(None)
    }

    /// Plans the records of a client's batch from the offset `from` on. Returns the offset of the
    /// first one that is left for a later step.
    fn plan_batch(
        &mut self,
        cx: &RequestContext<'_>,
        subject: Subject,
        bytes: &Bytes,
        from: u64,
        plan: &mut RelayPlan<'_>,
    ) -> Option<u64> {
        let log = plan.step.log;
        let header = batch::BatchHeader::decode(bytes).ok()?;
        let route = self.release_route(cx, log, &subject, header.base);
        if count_receivers(&route, &[], route.queues.len()) == 0 {
            return None;
        }

        let durable = match plan.is_stored && !route.queues.is_empty() {
            true => self.broker.lock().queues.durable_targets(&route.queues),
            false => Vec::new(),
        };
        // One record is always taken, so that the step makes progress.
        let fitting = plan
            .write
            .remaining_references(cx)
            .checked_div(durable.len())
            .unwrap_or(usize::MAX)
            .max(1);
        let part = part_of(bytes, from, fitting)?;

        let mut pending =
            PendingAppend { durable, ..PendingAppend::new(log, subject, part.batch, route) };
        if !plan.is_stored {
            pending = pending.at(AppendRole::Unstored, 0, u64::from(part.count - 1));
        }
        let placement = plan.is_stored.then(BatchPlacement::default);
        plan.write.push_batch(cx, pending, 0..part.count, placement);
        plan.step.count += u64::from(part.count);

        if part.rest.is_none() && plan.write.remaining_references(cx) == 0 {
            // The whole batch fits, but the write has no room for another one.
            return Some(header.last() + 1);
        }
        part.rest
    }
}
