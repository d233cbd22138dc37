//! Changes the credit of consumers, and completes their drains.
//!
//! Unlike a prefetch limit, credit is used up: each delivery takes one unit, and a settlement returns
//! none. A drain waits while its queue loads messages or its connection is paused. Each such wait
//! ends with a dispatch, which examines the drain again.

use broker_api::{ConnId, CreditChange, Reply};

use super::{QueueEvent, QueueTimer, Queues};
use crate::connections::ConnectionStates;
use crate::context::ids::QueueId;
use crate::context::sink::ReplyTo;
use crate::context::timers::Timers;
use crate::context::{Context, EventContext};

/// Maximum number of waiting drains over all queues. A further drain ends after one dispatch.
const DRAINS_MAX: usize = 1_024;

/// A drain that waits for messages of its queue.
#[derive(Debug)]
pub(super) struct Drain {
    queue: QueueId,
    reply_to: ReplyTo,
    number: u32,
}

impl Queues {
    /// Adds to, revokes or drains the credit of the connection's consumer `number`. Credit is the
    /// number of messages that it may still receive. Only a drain can delay the reply.
    pub(crate) fn change_credit(
        &mut self,
        cx: &mut impl EventContext<QueueEvent>,
        timers: &mut Timers<impl From<QueueTimer>>,
        connections: &ConnectionStates,
        reply_to: ReplyTo,
        number: u32,
        change: CreditChange,
    ) {
        let Some((queue, credit)) = self.credit_of(reply_to.conn, number) else {
            // The consumer has been cancelled, or it needs no credit.
            cx.reply(reply_to, Reply::Done);
            return;
        };

        match change {
            CreditChange::Add(amount) => {
                *credit = credit.saturating_add(amount);
                self.dispatch(cx, timers, connections, queue);
                cx.reply(reply_to, Reply::Done);
            }
            CreditChange::Revoke => {
                self.revoke_credit(cx, timers, reply_to, number);
                // A waiting drain of this consumer is complete now that it has no credit.
                self.finish_drains(cx, queue);
            }
            CreditChange::Drain => {
                // A drain delivers the available messages, and then revokes the remaining credit.
                self.dispatch(cx, timers, connections, queue);
                let drain = Drain { queue, reply_to, number };
                if self.must_wait(&drain) && self.drains.len() < DRAINS_MAX {
                    self.drains.push(drain);
                } else {
                    // Finish the drain now. This call also sends the reply.
                    self.revoke_credit(cx, timers, reply_to, number);
                }
            }
        }
    }

    /// Removes the credit of a consumer on this worker, and replies after its assigned messages.
    pub(crate) fn revoke_credit(
        &mut self,
        cx: &mut impl Context,
        timers: &mut Timers<impl From<QueueTimer>>,
        reply_to: ReplyTo,
        number: u32,
    ) {
        if let Some((_, credit)) = self.credit_of(reply_to.conn, number) {
            *credit = 0;
        }
        self.deliver_assigned(cx, timers);
        cx.reply(reply_to, Reply::Done);
    }

    /// Passes the complete drains of a queue to the workers of their consumers.
    pub(crate) fn finish_drains(&mut self, cx: &impl EventContext<QueueEvent>, id: QueueId) {
        if self.drains.is_empty() {
            return;
        }

        let mut drains = std::mem::take(&mut self.drains);
        let complete = drains.extract_if(.., |drain| drain.queue == id && !self.must_wait(drain));
        for Drain { reply_to, number, .. } in complete {
            cx.post(reply_to.conn.worker, QueueEvent::Drained(reply_to, number));
        }
        self.drains = drains;
    }

    /// Returns `true` while the draining consumer can still get a ready message.
    fn must_wait(&self, drain: &Drain) -> bool {
        let Some(queue) = self.get(drain.queue) else { return false };
        queue.has_messages_for(drain.reply_to.conn, drain.number, &self.clients)
    }

    /// Returns the queue and the credit of a consumer that needs credit.
    pub(super) fn credit_of(&mut self, conn: ConnId, number: u32) -> Option<(QueueId, &mut u32)> {
        let id = *self.clients.get(conn)?.consumers.get(&number)?;
        let queue = self.get_mut(id)?;
        let consumer = queue.consumers.find_mut(conn, number)?;
        if let Some(selection) = &mut queue.selection {
            selection.on_credit(consumer.rank());
        }
        Some((id, consumer.credit.as_mut()?))
    }
}
