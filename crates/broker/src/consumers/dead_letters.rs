//! Dead letters of shared consumers. The copy is appended in the same write that acknowledges the
//! record. Each consumer has at most one such write in flight, because its state is written as a
//! whole.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use meta::Catalog;
use model::record::DeadLetterReason;
use protocol::{DeadLetter, Message};
use storage::Op;

use super::load::ConsumerRead;
use super::{ConsumerEvent, ConsumerTimer, SharedConsumer, SharedConsumers};
use crate::context::ids::ConsumerId;
use crate::context::metrics::add;
use crate::context::timers::Timers;
use crate::context::{Context, EventContext};
use crate::routing::bindings::destination_exists;
use crate::streams::single_records::LoadResult;

/// Delay before a failed write is retried.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A record whose dead-letter write is in flight.
#[derive(Debug)]
pub(crate) struct DeadLetterWrite {
    /// The id of the shared consumer.
    pub(crate) id: ConsumerId,
    pub(crate) offset: u64,
    pub(crate) reason: DeadLetterReason,
    /// The cursor state with the record acknowledged.
    state_op: Op,
}

impl DeadLetterWrite {
    /// Returns the operation that acknowledges the record in the dead-letter write.
    pub(crate) fn settle_op(&self) -> Op {
        self.state_op.clone()
    }
}

/// A loaded record that is ready to be dead-lettered, with its destination.
pub(crate) struct DeadLetterRecord {
    pub(crate) write: DeadLetterWrite,
    pub(crate) message: Arc<Message>,
    pub(crate) name: Bytes,
    pub(crate) to: DeadLetter,
}

impl SharedConsumers {
    /// Posts an event that publishes the consumer's next dead letter, if one is waiting.
    pub(super) fn schedule_dead_letter(
        &mut self,
        cx: &impl EventContext<ConsumerEvent>,
        id: ConsumerId,
    ) {
        let waits = |consumer: &SharedConsumer| {
            !consumer.dead_letters.is_empty() && !consumer.dead_letter_in_flight
        };
        if self.map.get(&id).is_some_and(waits) {
            cx.post(cx.worker(), ConsumerEvent::DeadLetter(id));
        }
    }

    /// Loads the next record that a shared consumer must dead-letter.
    pub(crate) fn next_dead_record(
        &mut self,
        cx: &impl EventContext<ConsumerEvent>,
        timers: &mut Timers<impl From<ConsumerTimer>>,
        catalog: &Catalog,
        id: ConsumerId,
    ) -> Option<DeadLetterRecord> {
        loop {
            let consumer =
                self.map.get_mut(&id).filter(|consumer| !consumer.dead_letter_in_flight)?;
            let (offset, reason) = consumer.dead_letters.pop_front()?;
            let to = consumer.policy.dead_letter.clone()?;
            let message = match consumer.record_at(cx, offset) {
                LoadResult::Found(message, _) => message,
                LoadResult::NotResident => {
                    consumer.dead_letters.push_front((offset, reason));
                    consumer.start_load(cx, id, ConsumerRead::Record(offset));
                    return None;
                }
                LoadResult::Missing => {
                    consumer.acks.complete(offset);
                    self.mark_changed(cx, timers, id);
                    continue;
                }
            };
            let name = consumer.name.clone();
            if destination_exists(catalog, &to) {
                let consumer = self.map.get_mut(&id)?;
                consumer.dead_letter_in_flight = true;
                let state_op = consumer.state_op(id, Some(offset));
                let write = DeadLetterWrite { id, offset, reason, state_op };
                return Some(DeadLetterRecord { write, message, name, to });
            }
            add(&cx.counters().dead_letters_lost, 1);
            if let Some(consumer) = self.map.get_mut(&id) {
                consumer.acks.complete(offset);
            }
            self.mark_changed(cx, timers, id);
        }
    }

    /// Finishes a dead-lettered record. `copied` is `false` if the copy had no destination.
    pub(crate) fn on_record_dead_lettered(
        &mut self,
        cx: &impl EventContext<ConsumerEvent>,
        timers: &mut Timers<impl From<ConsumerTimer>>,
        write: &DeadLetterWrite,
        copied: bool,
    ) {
        let counters = cx.counters();
        add(if copied { &counters.dead_lettered } else { &counters.dead_letters_lost }, 1);
        if let Some(consumer) = self.map.get_mut(&write.id) {
            consumer.dead_letter_in_flight = false;
            consumer.acks.complete(write.offset);
        }
        self.mark_changed(cx, timers, write.id);
        self.schedule_dead_letter(cx, write.id);
        // The consumer is now below its pending limit and can deliver another record.
        cx.post(cx.worker(), ConsumerEvent::Dispatch(write.id));
    }

    /// Schedules a retry after the dead-letter write failed.
    pub(crate) fn retry_dead_record(
        &mut self,
        cx: &impl Context,
        timers: &mut Timers<impl From<ConsumerTimer>>,
        write: &DeadLetterWrite,
    ) {
        if let Some(consumer) = self.map.get_mut(&write.id) {
            consumer.dead_letter_in_flight = false;
            consumer.dead_letters.push_front((write.offset, write.reason));
        }
        timers.schedule(cx, cx.now().instant + RETRY_INTERVAL, ConsumerTimer(write.id));
    }
}
