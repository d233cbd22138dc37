//! Receiver half of the QoS 2 exchange (MQTT 5.0 §4.3.3).
//!
//! Pure: it decides, the session acts. What it owns outlives the connection as rows of the session's
//! memory, written with the message itself.

use std::collections::BTreeMap;

use mqtt_codec::PacketId;

/// The QoS 2 messages taken from one client and not yet released by it.
#[derive(Debug)]
pub(crate) struct InboundQos2 {
    /// Invariant: at most `receive_maximum` entries, but for those restored.
    entries: BTreeMap<PacketId, Qos2Entry>,
    receive_maximum: u16,
}

#[derive(Clone, Copy, Debug)]
struct Qos2Entry {
    /// The hash of what it says, and where to.
    content: u32,
    /// The log holds it; else it is on its way there.
    stored: bool,
}

/// What the session owes a QoS 2 PUBLISH.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PublishAction {
    /// First sight: append it, and answer once the log has.
    Append,
    /// Its append is still in flight: say nothing yet.
    Wait,
    /// Already owned: PUBREC again, deliver nothing [MQTT-4.3.3-10].
    Duplicate,
}

/// More messages in flight than CONNACK allowed: DISCONNECT with reason 0x93.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReceiveMaximumExceeded;

impl InboundQos2 {
    /// An empty window of `receive_maximum` messages, as announced in CONNACK.
    pub(crate) const fn new(receive_maximum: u16) -> Self {
        Self { entries: BTreeMap::new(), receive_maximum }
    }

    /// Puts back a message that an earlier connection of the session owned.
    pub(crate) fn restore(&mut self, id: PacketId, content: u32) {
        self.entries.insert(id, Qos2Entry { content, stored: true });
    }

    /// Takes in a PUBLISH while `others` of QoS 1 take a part of the window. DUP is no proof of a
    /// repeat, so it is not asked for. What says something else is none: its client has lost its state,
    /// and begins again with the first identifier.
    ///
    /// # Errors
    ///
    /// [`ReceiveMaximumExceeded`] when a new identifier does not fit [MQTT-3.3.4-7].
    pub(crate) fn publish(
        &mut self,
        id: PacketId,
        content: u32,
        others: usize,
    ) -> Result<PublishAction, ReceiveMaximumExceeded> {
        match self.entries.get(&id) {
            Some(entry) if !entry.stored => Ok(PublishAction::Wait),
            Some(entry) if entry.content == content => Ok(PublishAction::Duplicate),
            None if !self.has_capacity(others) => Err(ReceiveMaximumExceeded),
            Some(_) | None => {
                self.entries.insert(id, Qos2Entry { content, stored: false });
                Ok(PublishAction::Append)
            }
        }
    }

    /// Whether one more message fits beside `others`.
    pub(crate) fn has_capacity(&self, others: usize) -> bool {
        self.entries.len() + others < usize::from(self.receive_maximum)
    }

    /// The log holds the message: PUBREC is owed [MQTT-4.3.3-8].
    pub(crate) fn confirm(&mut self, id: PacketId) {
        let entry = self.entries.get_mut(&id).filter(|entry| !entry.stored);
        debug_assert!(entry.is_some(), "confirm follows one Append");
        if let Some(entry) = entry {
            entry.stored = true;
        }
    }

    /// The log refused it: PUBREC carries an error and the identifier is free [MQTT-4.3.3-9].
    pub(crate) fn reject(&mut self, id: PacketId) {
        let before = self.remove(id);
        debug_assert!(before.is_some_and(|entry| !entry.stored), "refuse follows one Append");
    }

    /// Takes in a PUBREL; PUBCOMP is owed either way [MQTT-4.3.3-11], with 0x92 on `false`.
    pub(crate) fn release(&mut self, id: PacketId) -> bool {
        let stored = self.entries.get(&id).is_some_and(|entry| entry.stored);
        if stored {
            self.remove(id);
        }
        stored
    }

    fn remove(&mut self, id: PacketId) -> Option<Qos2Entry> {
        let before = self.entries.remove(&id);
        if self.entries.is_empty() {
            self.entries = BTreeMap::new(); // An empty map would keep a node.
        }
        before
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(id: u16) -> PacketId {
        PacketId::new(id).unwrap()
    }

    // covers: [MQTT-4.3.3-10] [MQTT-4.3.3-12]
    #[test]
    fn a_repeat_is_delivered_only_after_its_release() {
        let mut inbound = InboundQos2::new(1);
        assert_eq!(inbound.publish(id(7), 1, 0), Ok(PublishAction::Append));
        assert_eq!(
            inbound.publish(id(7), 1, 0),
            Ok(PublishAction::Wait),
            "no PUBREC before durability"
        );
        inbound.confirm(id(7));
        assert_eq!(inbound.publish(id(7), 1, 0), Ok(PublishAction::Duplicate));
        assert!(inbound.release(id(7)));
        assert!(!inbound.release(id(7)), "nothing left to release: 0x92");
        assert_eq!(inbound.publish(id(7), 1, 0), Ok(PublishAction::Append));
    }

    #[test]
    fn another_message_under_an_identifier_that_was_not_released_is_no_repeat() {
        let mut inbound = InboundQos2::new(1);
        inbound.restore(id(1), 1);
        assert_eq!(inbound.publish(id(1), 2, 0), Ok(PublishAction::Append));
        inbound.confirm(id(1));
        assert_eq!(inbound.publish(id(1), 2, 0), Ok(PublishAction::Duplicate));
        assert!(inbound.release(id(1)));
    }

    // covers: [MQTT-3.3.4-7] [MQTT-4.3.3-9]
    #[test]
    fn the_window_is_shared_with_qos_1_and_a_refused_message_leaves_it() {
        let mut inbound = InboundQos2::new(2);
        assert_eq!(inbound.publish(id(1), 1, 1), Ok(PublishAction::Append));
        assert_eq!(inbound.publish(id(2), 1, 1), Err(ReceiveMaximumExceeded));
        inbound.reject(id(1));
        assert_eq!(inbound.publish(id(2), 1, 1), Ok(PublishAction::Append));
        assert!(!inbound.release(id(2)), "not owned yet");
    }
}
