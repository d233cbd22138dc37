//! Dead letters of group cursors: the copy is appended in the write that says that the record is
//! done with. One at a time for each cursor, as its state is written as a whole.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use model::record::DeadLetterReason;
use protocol::{DeadLetter, Message};
use storage::Op;

use crate::completion::{BrokerEvent, EventKind};
use crate::queues::{LoadResult, load_at};
use crate::state::BrokerState;
use crate::stats::add;
use crate::timers::TimerEvent;
use crate::turn::RequestContext;

/// When storage is asked again.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A record on its way to where dead letters go.
#[derive(Debug)]
pub(crate) struct DeadLetterWrite {
    /// The cursor.
    pub(crate) number: u64,
    pub(crate) offset: u64,
    pub(crate) reason: DeadLetterReason,
    /// The cursor without the record.
    state_op: Op,
}

impl DeadLetterWrite {
    /// What settles the record with its burial.
    pub(crate) fn settle_op(&self) -> Op {
        self.state_op.clone()
    }
}

/// What is to be buried, and where.
pub(crate) struct DeadLetterRecord {
    pub(crate) write: DeadLetterWrite,
    pub(crate) message: Arc<Message>,
    pub(crate) name: Bytes,
    pub(crate) to: DeadLetter,
}

impl BrokerState {
    /// Has the dead of a cursor buried, after this turn.
    pub(super) fn schedule_dead_letter(&mut self, cx: &RequestContext<'_>, number: u64) {
        let waits = |consumer: &super::SharedConsumer| {
            !consumer.dead_letters.is_empty() && !consumer.dead_letter_in_flight
        };
        if self.consumers.map.get(&number).is_some_and(waits) {
            cx.shared.events.post(cx.worker, BrokerEvent(EventKind::DeadLetterRecord(number)));
        }
    }

    /// The next dead record of a cursor.
    pub(crate) fn next_dead_record(
        &mut self,
        cx: &RequestContext<'_>,
        number: u64,
    ) -> Option<DeadLetterRecord> {
        loop {
            let consumer = self
                .consumers
                .map
                .get_mut(&number)
                .filter(|consumer| !consumer.dead_letter_in_flight)?;
            let (offset, reason) = consumer.dead_letters.pop_front()?;
            let to = consumer.policy.dead_letter.clone()?;
            let message = match load_at(cx, consumer.log, offset, false) {
                LoadResult::Found(message, _) => message,
                LoadResult::Unreadable => {
                    consumer.dead_letters.push_front((offset, reason));
                    self.timer(cx, cx.now.instant + RETRY_INTERVAL, TimerEvent::Consumer(number));
                    return None;
                }
                LoadResult::Missing => {
                    consumer.acks.complete(offset);
                    self.mark_changed(cx, number);
                    continue;
                }
            };
            let name = consumer.name.clone();
            if self.destination_exists(&to) {
                let consumer = self.consumers.map.get_mut(&number)?;
                consumer.dead_letter_in_flight = true;
                let state_op = consumer.state_op(number, Some(offset));
                let write = DeadLetterWrite { number, offset, reason, state_op };
                return Some(DeadLetterRecord { write, message, name, to });
            }
            add(&cx.shared.counters.dead_letters_lost, 1);
            if let Some(consumer) = self.consumers.map.get_mut(&number) {
                consumer.acks.complete(offset);
            }
            self.mark_changed(cx, number);
        }
    }

    /// A record is buried, with its copy or without.
    pub(crate) fn on_record_dead_lettered(
        &mut self,
        cx: &RequestContext<'_>,
        write: &DeadLetterWrite,
        copied: bool,
    ) {
        let counters = &cx.shared.counters;
        add(if copied { &counters.dead_lettered } else { &counters.dead_letters_lost }, 1);
        if let Some(consumer) = self.consumers.map.get_mut(&write.number) {
            consumer.dead_letter_in_flight = false;
            consumer.acks.complete(write.offset);
        }
        self.mark_changed(cx, write.number);
        self.schedule_dead_letter(cx, write.number);
        // There is a place for another record.
        cx.shared.events.post(cx.worker, BrokerEvent(EventKind::DispatchRecords(write.number)));
    }

    /// Storage took neither its copy nor that it is done with: once more, later.
    pub(crate) fn retry_dead_record(&mut self, cx: &RequestContext<'_>, write: &DeadLetterWrite) {
        if let Some(consumer) = self.consumers.map.get_mut(&write.number) {
            consumer.dead_letter_in_flight = false;
            consumer.dead_letters.push_front((write.offset, write.reason));
        }
        self.timer(cx, cx.now.instant + RETRY_INTERVAL, TimerEvent::Consumer(write.number));
    }
}
