//! Routes the records that the relay brings from a partition on another shard (ADR 92).
//!
//! After the commit, each record continues like a publish, and each batch like an append. Records
//! without a receiver are left out. If all receivers are live, nothing is stored.
//!
//! This code runs on the home, the shard with the tenant's subscriptions and queues. A step is a
//! group of records that the relay transfers and acknowledges together.
//!
//! The demand says whether the records have no receivers, only live ones that take them from
//! memory, or receivers for which the home must store them.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use broker_api::Message;
use bytes::Bytes;
use model::subject::Subject;
use storage::LogId;
use storage::batch::{self, BuiltBy};

use super::builder::{BatchPlacement, Placement, WriteBuilder};
use super::route::RoutedPublish;
use super::select_queues::select_queues;
use crate::broker::handle::TenantHandle;
use crate::context::message::detach;
use crate::context::metrics::add;
use crate::publish::batch::PendingBatch;
use crate::publish::pending::{AppendRole, PendingAppend};
use crate::publish::pending_relay::PendingStep;
use crate::queues::dispatch::QueueTargets;
use crate::request_context::{RequestContext, routing_headers_of};
use crate::routing::conditional::resolve_header_bindings;
use crate::routing::router::{Route, count_receivers, shared_route};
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

impl TenantHandle {
    /// Adds the relayed records from the offset `from` on to the write of a step. If they need too
    /// many queue references, the step's position is lowered to the first record that is left out.
    /// Returns `false` to refuse the whole step, if the home cannot take records at present.
    pub(crate) fn plan_relayed(
        &mut self,
        cx: &RequestContext<'_>,
        entries: Vec<RelayEntry>,
        from: u64,
        demand: Demand,
        step: &mut PendingStep,
        write: &mut WriteBuilder,
    ) -> bool {
        // No receiver needs the records, so accept the step without planning any.
        if demand == Demand::None {
            return true;
        }
        // Refuse the step while memory is short. Ignore storage quotas, because the partition
        // cannot free these records until the home has them.
        if cx.shared.resources.memory_error().is_some()
            || cx.shared.broadcast_bytes.load(Ordering::Relaxed) > BROADCAST_BYTES_MAX
        {
            return false;
        }

        let is_stored = demand == Demand::Stored;
        let mut plan = RelayPlan { step, is_stored, write };
        for entry in entries {
            let first_unplanned = match entry {
                RelayEntry::Records(subject, mut records) => {
                    records.retain(|(offset, ..)| *offset >= from);
                    let Ok(first_unplanned) = self.plan_records(cx, &subject, records, &mut plan)
                    else {
                        return false;
                    };
                    first_unplanned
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
        true
    }

    /// Plans records that a broker has encoded. Returns the offset of the first one that is left
    /// for a later step because the write is full, or `None` if none is left.
    fn plan_records(
        &mut self,
        cx: &RequestContext<'_>,
        subject: &Subject,
        records: Vec<(u64, i64, Bytes)>,
        plan: &mut RelayPlan<'_>,
    ) -> Result<Option<u64>, broker_api::RequestError> {
        let log = plan.step.log;
        // Read these rarely set flags once, so that most records need no lock for them.
        let (remembers_publishers, has_former_bindings) = self.broker.inspect(|state| {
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
            let (address, record) = storage::record::decode(subject, &view, BuiltBy::Broker);
            let mut message = Message::new(address, record, None);
            // Restore the publisher of the message, if the home has remembered it.
            if remembers_publishers {
                self.broker.lock().relays.origins.restore(&mut message);
            }

            if let Some(routed) =
                self.route_relayed(cx, message, offset, has_former_bindings, plan)?
            {
                add_routed_record(cx, plan, routed);
            }
        }
        Ok(None)
    }

    /// Finds the subscribers and queues of the relayed record at `offset`, or returns `None` if
    /// nobody gets it. `has_former_bindings` says that queues which have been unbound can still be
    /// owed records of this log.
    #[inline]
    fn route_relayed(
        &mut self,
        cx: &RequestContext<'_>,
        mut message: Message,
        offset: u64,
        has_former_bindings: bool,
        plan: &RelayPlan<'_>,
    ) -> Result<Option<RoutedPublish>, broker_api::RequestError> {
        let log = plan.step.log;
        let route = self.route(cx, &message.address);
        // Follow the bindings that depend on the message. They can lead to further exchanges, whose
        // routes are the `chained_routes`.
        let routing_headers = routing_headers_of(cx, &route, &message);
        let (mut queues, chained_routes) =
            resolve_header_bindings(&route, &routing_headers, Some(&message.record));
        // Include the queues that were unbound only after the record was written.
        if has_former_bindings
            && let Some(with_former) =
                self.broker.lock().queues.with_formerly_bound(&queues, log, offset)
        {
            queues = with_former.into();
        }

        if count_receivers(&route, &chained_routes, queues.len()) == 0 {
            return Ok(None);
        }
        if is_copied_record(&route, &chained_routes, log) {
            return Ok(None);
        }

        let mut targets = match queues.is_empty() {
            true => QueueTargets::default(),
            false => self.broker.inspect(|state| {
                select_queues(&state.queues, &state.reorder, cx, &queues, &mut message)
            })?,
        };
        // Leave out durable queues if the record is not stored, because they hold only
        // references.
        targets.accepted.retain(|target| plan.is_stored || !target.queue.is_durable());
        detach(&mut message);
        Ok(Some(RoutedPublish {
            reply_to: None,
            message: Arc::new(message),
            route,
            targets,
            chained_routes,
            dead_letter: None,
        }))
    }

    /// Plans the records of a client's batch from the offset `from` on. Returns the offset at which
    /// the step must end because its write is full. `None` lets the step continue with the next
    /// entry, also if this batch is skipped as undecodable or without receivers.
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
        // Each record needs one reference per durable queue. Take as many records as the write has
        // references left for, but at least one, so that the step makes progress.
        let fitting_records = match durable.len() {
            0 => usize::MAX,
            queue_count => (plan.write.remaining_references(cx) / queue_count).max(1),
        };
        let part = part_of(bytes, from, fitting_records)?;

        let mut pending =
            PendingAppend { durable, ..PendingAppend::new(log, subject, part.batch, route) };
        if !plan.is_stored {
            // No write assigns offsets to this batch, so number its records from 0.
            pending = pending.at(AppendRole::Unstored, 0, u64::from(part.count - 1));
        }
        let placement = plan.is_stored.then(BatchPlacement::default);
        plan.write.push_batch(cx, pending, 0..part.count, placement);
        plan.step.count += u64::from(part.count);

        if part.rest.is_none() && plan.write.remaining_references(cx) == 0 {
            // The whole batch fits, but the write is now full, so end the step after it.
            return Some(header.last() + 1);
        }
        part.rest
    }
}

/// Returns `true` if a publish on these routes would not be stored in the stream of `log`. A record
/// with such routes was copied there from another stream, and copies reach no receivers.
#[inline]
fn is_copied_record(route: &Route, chained_routes: &[Arc<Route>], log: LogId) -> bool {
    // Streams take their messages from the exchange that all protocols share.
    let stream = shared_route(route, chained_routes).stream.as_ref();
    stream.is_none_or(|stream| !stream.logs.contains(&log))
}

/// Adds a routed record to the write of a step.
#[inline]
fn add_routed_record(cx: &RequestContext<'_>, plan: &mut RelayPlan<'_>, routed: RoutedPublish) {
    let log = plan.step.log;
    // The partition has already applied the rules of the stream.
    let stored_in = plan.is_stored.then_some(log);
    let placement = Placement { log: stored_in, is_captured: true, ..Placement::default() };
    let publish = plan.write.append_message(cx, routed, placement);
    // A record that is not stored also keeps its place in the order of the log.
    let batch = PendingBatch { log: Some(log), ..PendingBatch::new(vec![publish]) };
    plan.write.push_publishes(batch);
    plan.step.count += 1;
}
