//! Routes the records that the relay brings from a partition on another shard (ADR 92).
//!
//! After the commit, each record continues like a publish, and each batch like an append. Records
//! without a receiver are left out. If all receivers are live, nothing is stored.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use broker_api::Message;
use bytes::Bytes;
use model::subject::Subject;
use storage::{Append, Appended, Body, Committed, Op, RefTarget, batch};

use super::persist::{append_op, split_targets};
use super::records::TARGETS_MAX;
use super::route::{resolve_header_bindings, shared_route};
use crate::broker::handle::BrokerHandle;
use crate::context::ids::QueueId;
use crate::context::message::detach;
use crate::context::metrics::add;
use crate::context::sink::ReplyTo;
use crate::publish::pending::{AppendRole, PendingAppend, PendingPublish};
use crate::publish::pending_relay::{PendingStep, RelayedDelivery};
use crate::queues::dispatch::{QueueTargets, start_queue_ttl};
use crate::request_context::RequestContext;
use crate::routing::router::count_receivers;
use crate::routing::spread_demand::Demand;
use crate::sharding::relay::step::part_of;
use crate::sharding::shards::relay_message::RelayEntry;

/// The size of the messages that wait for broadcasts at which the relay pauses.
const BROADCAST_BYTES_MAX: usize = 16 << 20;

/// A step whose write is being built.
struct RelayPlan<'a> {
    step: &'a mut PendingStep,
    is_stored: bool,
    appends: Vec<Op>,
    /// The number of further queue references that the write can have.
    credit: usize,
}

impl BrokerHandle {
    /// Adds the deliveries of the records from the offset `from` on to a step, and returns their
    /// appends. It lowers the step's position if they need too many queue references. The result is
    /// `None` if the home cannot take records at present.
    pub(crate) fn plan_relayed(
        &mut self,
        cx: &RequestContext<'_>,
        entries: Vec<RelayEntry>,
        from: u64,
        demand: Demand,
        step: &mut PendingStep,
    ) -> Option<Vec<Op>> {
        if demand == Demand::None {
            return Some(Vec::new());
        }
        // A storage quota does not apply. The partition pins these records until the home has them.
        if cx.shared.resources.memory_error().is_some()
            || cx.shared.broadcast_bytes.load(Ordering::Relaxed) > BROADCAST_BYTES_MAX
        {
            return None;
        }
        let is_stored = demand == Demand::Stored;
        let mut plan = RelayPlan { step, is_stored, appends: Vec::new(), credit: TARGETS_MAX };
        for entry in entries {
            let rest = match entry {
                RelayEntry::Records(subject, mut records) => {
                    records.retain(|(offset, ..)| *offset >= from);
                    self.plan_records(cx, &subject, records, &mut plan).ok()?
                }
                RelayEntry::Batch(subject, bytes) => {
                    self.plan_batch(cx, subject.detached(), &bytes, from, &mut plan)
                }
            };
            if let Some(rest) = rest {
                plan.step.position = rest;
                break;
            }
        }
        Some(plan.appends)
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
        let has_origins = !self.broker.lock().relays.origins.is_empty();
        for (offset, timestamp_ms, tail) in records {
            if plan.credit == 0 {
                return Ok(Some(offset));
            }
            let Ok(view) = batch::record(offset, timestamp_ms, tail) else {
                add(&cx.shared.counters.undecodable, 1);
                continue;
            };
            let (address, record) = storage::record::decode(subject, &view, true);
            let mut message = Message::new(address, record, None);
            if has_origins {
                self.broker.lock().relays.origins.restore(&mut message);
            }
            let route = self.route(cx, &message.address);
            let (queues, chained) = resolve_header_bindings(&route, &[], Some(&message.record));
            // A record that the stream does not capture is a copy, and copies are not routed.
            let stream = shared_route(&route, &chained).stream.as_ref();
            if count_receivers(&route, &chained, queues.len()) == 0
                || stream.is_none_or(|stream| !stream.logs.contains(&log))
            {
                continue;
            }
            let mut targets = match queues.is_empty() {
                true => QueueTargets::default(),
                false => self.broker.lock().select_queues(cx, &queues, &message)?,
            };
            // The publisher has its acknowledgement, so a full queue can only drop the record.
            add(&cx.shared.counters.queue_length_dropped, queues.len() - targets.accepted.len());
            targets.accepted.retain(|target| plan.is_stored || !target.queue.is_durable());
            if targets.has_ttl {
                start_queue_ttl(cx, &mut message.record);
            }
            detach(&mut message);
            let (durable, transient) = split_targets(targets.accepted, true);
            if plan.is_stored {
                plan.appends.push(append_op(log, &message.address, &message.record, &durable));
            }
            plan.credit = plan.credit.saturating_sub(durable.len());
            plan.step.count += 1;
            plan.step.deliveries.push(RelayedDelivery::Record(Box::new(PendingPublish {
                durable,
                transient,
                dead_lettered: targets.dead_lettered,
                log,
                delivered: false,
                ..PendingPublish::unstored(Arc::new(message), route, chained)
            })));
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
        let route = self.append_route(cx, log, &subject);
        if count_receivers(&route, &[], route.queues.len()) == 0 {
            return None;
        }
        let durable = match plan.is_stored && !route.queues.is_empty() {
            true => self.broker.lock().queues.durable_targets(&route.queues),
            false => Vec::new(),
        };
        // One record is always taken, so that the step makes progress.
        let fitting = plan.credit.checked_div(durable.len()).unwrap_or(usize::MAX).max(1);
        let part = part_of(bytes, from, fitting)?;
        if plan.is_stored {
            let targets = (0..part.count).flat_map(|record| {
                let target =
                    move |queue: &QueueId| RefTarget { record, queue: queue.log(), priority: 0 };
                durable.iter().map(target)
            });
            let (bytes, subject) = (part.batch.clone(), subject.clone());
            let (body, targets) =
                (Body::Batch { bytes, subject, producer: None }, targets.collect());
            plan.appends.push(Op::Append(Append {
                log,
                body,
                targets,
                dedup_id: None,
                rules: None,
            }));
        }
        plan.credit = plan.credit.saturating_sub(durable.len() * part.count as usize);
        plan.step.count += u64::from(part.count);
        let appended = vec![Appended { last: u64::from(part.count - 1), ..Appended::default() }];
        plan.step.deliveries.push(RelayedDelivery::Batch(Box::new(PendingAppend {
            reply_to: ReplyTo::NOBODY,
            log,
            subject,
            batch: part.batch,
            route,
            durable,
            role: if plan.is_stored { AppendRole::Plain } else { AppendRole::Unstored },
            result: Ok(Committed { appended }),
        })));
        let last = || batch::BatchHeader::decode(bytes).ok().map(|header| header.last() + 1);
        part.rest.or_else(|| last().filter(|_| plan.credit == 0))
    }
}
