//! The deliveries that a session has, so that it does not get them again from the next leader.

use broker_api::{Delivery, DeliveryTag, Settle, Settlement};
use hashbrown::HashMap;
use model::budget::slot_bytes;

/// The capacity that an empty collection keeps.
const IDLE_CAPACITY: usize = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TagState {
    /// The current leader has delivered the message, and the session has not settled it.
    Current,
    /// Only an earlier leader has delivered it, and the session has not settled it.
    Earlier,
    /// The session has acknowledged it, but the current leader can still deliver it.
    Acknowledged,
}

/// The handling of a delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DeliveryAction {
    Deliver,
    /// The session has the message, and will settle it.
    Drop,
    /// The session has finished with the message.
    Acknowledge,
}

/// The tags of one connection. The window of its session limits their number.
#[derive(Debug, Default)]
pub(super) struct Tags {
    states: HashMap<DeliveryTag, TagState>,
    /// The tags of the last acknowledgement. The write that makes it durable is a later request, so
    /// a failover can come between the two.
    last_acknowledged: Vec<DeliveryTag>,
    /// The offset after the last record that the session has got from each log.
    received_below: HashMap<u64, u64>,
    was_interrupted: bool,
    /// The last interruption was a handover that has carried the deliveries of queues.
    pub(super) has_carried: bool,
}

impl Tags {
    /// Records a delivery, and marks it as redelivered if a lost leader had made it already.
    /// Returns whether to pass it to the session, drop it, or acknowledge it in the session's
    /// place.
    pub(super) fn on_delivery(
        &mut self,
        tag: DeliveryTag,
        delivery: &mut Delivery,
    ) -> DeliveryAction {
        // Track only stable tags, because the others do not name the same message on the next
        // leader.
        if !tag.is_stable() {
            return DeliveryAction::Deliver;
        }

        // A session gets the records of a log in order, so an offset that it has passed is a
        // redelivery. Skip the messages of a queue, because the queue marks them itself.
        if !delivery.queued {
            let first_unseen_offset = self.received_below.entry(tag.source).or_default();
            delivery.redelivered |= self.was_interrupted && tag.offset < *first_unseen_offset;
            *first_unseen_offset = u64::max(*first_unseen_offset, tag.offset + 1);
        }

        let previous_state = self.states.insert(tag, TagState::Current);
        match previous_state {
            None | Some(TagState::Current) => DeliveryAction::Deliver,
            // The session still has this delivery from an earlier leader.
            Some(TagState::Earlier) => DeliveryAction::Drop,
            // The new leader has missed the session's acknowledgement, so repeat it.
            Some(TagState::Acknowledged) => {
                self.states.remove(&tag);
                DeliveryAction::Acknowledge
            }
        }
    }

    /// Records a settlement, and removes the tags from it that the current leader must not get.
    ///
    /// For a message that only an earlier leader has delivered, the outcome decides:
    /// - An acknowledgement is sent. It is also remembered, to suppress a redelivery.
    /// - A rejection or a discard is sent but not remembered, because a suppressed redelivery is
    ///   acknowledged, which would lose the dead letter or the unread record.
    /// - Any other outcome is not sent, because the leader may be delivering the message anew.
    pub(super) fn on_settle(&mut self, settle: &mut Settle) {
        let is_ack = settle.outcome == Settlement::Ack;
        settle.tags.retain(|tag| match self.states.remove(tag) {
            None | Some(TagState::Current) => true,
            Some(TagState::Earlier | TagState::Acknowledged) => {
                if is_ack {
                    self.states.insert(*tag, TagState::Acknowledged);
                }
                is_ack || matches!(settle.outcome, Settlement::Reject | Settlement::Discard)
            }
        });

        if is_ack {
            self.last_acknowledged.clone_from(&settle.tags);
            self.last_acknowledged.shrink_to(IDLE_CAPACITY.max(2 * settle.tags.len()));
        }
        if self.states.is_empty() {
            self.states.shrink_to(IDLE_CAPACITY);
        }
    }

    /// Returns `true` if the next leader knows that the connection has this delivery.
    pub(super) fn is_carried(&self, tag: &DeliveryTag) -> bool {
        let is_from_log = self.received_below.contains_key(&tag.source);
        self.has_carried && !is_from_log
    }

    /// Records that the leader is gone. `in_doubt` has the acknowledgements that are not known to be
    /// durable. Returns the acknowledgements that the next leader must get.
    pub(super) fn interrupt(&mut self, mut in_doubt: Vec<DeliveryTag>) -> Vec<DeliveryTag> {
        self.was_interrupted = true;
        let mut states = std::mem::take(&mut self.states);
        states.retain(|_, state| *state != TagState::Acknowledged);
        for (tag, state) in &mut states {
            if !self.is_carried(tag) {
                *state = TagState::Earlier;
            }
        }
        self.states = states;

        in_doubt.extend(&self.last_acknowledged);
        in_doubt.retain(|tag| tag.is_stable() && !self.is_carried(tag));
        in_doubt.sort_unstable();
        in_doubt.dedup();
        self.states.extend(in_doubt.iter().map(|tag| (*tag, TagState::Acknowledged)));
        in_doubt
    }

    pub(super) fn memory(&self) -> usize {
        self.states.capacity() * slot_bytes::<(DeliveryTag, TagState)>()
            + self.received_below.capacity() * slot_bytes::<(u64, u64)>()
            + self.last_acknowledged.capacity() * size_of::<DeliveryTag>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_leader_gets_the_rejection_of_an_earlier_delivery_but_not_its_requeue() {
        let tag = DeliveryTag { source: 1, offset: 0 };
        for (outcome, count) in [(Settlement::Reject, 1), (Settlement::Requeue, 0)] {
            let mut tags = Tags::default();
            tags.states.insert(tag, TagState::Earlier);
            let mut settle = Settle { tags: vec![tag], outcome };
            tags.on_settle(&mut settle);
            assert_eq!(settle.tags.len(), count);
            assert!(tags.states.is_empty());
        }
    }
}
