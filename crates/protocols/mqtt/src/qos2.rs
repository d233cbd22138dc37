//! Receiver side of the QoS 2 handshake (MQTT 5.0 §4.3.3).
//!
//! This module only decides; the session acts. The state outlives the connection as session state
//! rows, each written atomically with its message.

use std::collections::BTreeMap;

use mqtt_codec::PacketId;

/// The QoS 2 messages received from one client and not yet released by it.
#[derive(Debug)]
pub(crate) struct InboundQos2 {
    /// Holds at most `receive_maximum` entries, except for restored ones.
    entries: BTreeMap<PacketId, Qos2Entry>,
    receive_maximum: u16,
}

#[derive(Clone, Copy, Debug)]
struct Qos2Entry {
    /// Hash of the topic and payload.
    content: u32,
    /// `true` once the append has committed.
    stored: bool,
}

/// The action that the session must take for a QoS 2 PUBLISH.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PublishAction {
    /// A new message: append it, and send PUBREC after the commit.
    Append,
    /// The append is still in flight: send nothing yet.
    Wait,
    /// Already stored: send PUBREC again and do not publish [MQTT-4.3.3-10].
    Duplicate,
}

/// The client has more messages in flight than CONNACK allowed (reason code 0x93).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReceiveMaximumExceeded;

impl InboundQos2 {
    /// Creates an empty window of `receive_maximum` messages, as announced in CONNACK.
    pub(crate) const fn new(receive_maximum: u16) -> Self {
        Self { entries: BTreeMap::new(), receive_maximum }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Restores a message that a previous connection of the session stored.
    pub(crate) fn restore(&mut self, id: PacketId, content: u32) {
        self.entries.insert(id, Qos2Entry { content, stored: true });
    }

    /// Registers a PUBLISH while `others` QoS 1 messages occupy part of the window, and returns the
    /// action to take.
    ///
    /// The DUP flag is ignored. A known identifier with different content is a new message from a
    /// client that has lost its state and restarted its identifiers.
    ///
    /// # Errors
    ///
    /// Returns [`ReceiveMaximumExceeded`] if a new identifier does not fit the window
    /// [MQTT-3.3.4-7].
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

    /// Returns `true` if one more message fits in addition to `others` QoS 1 messages.
    pub(crate) fn has_capacity(&self, others: usize) -> bool {
        self.entries.len() + others < usize::from(self.receive_maximum)
    }

    /// Records that the message is stored, so that PUBREC can be sent [MQTT-4.3.3-8].
    pub(crate) fn confirm(&mut self, id: PacketId) {
        let entry = self.entries.get_mut(&id).filter(|entry| !entry.stored);
        debug_assert!(entry.is_some(), "confirm follows one Append");
        if let Some(entry) = entry {
            entry.stored = true;
        }
    }

    /// Frees the identifier of a rejected message, whose PUBREC carries an error [MQTT-4.3.3-9].
    pub(crate) fn reject(&mut self, id: PacketId) {
        let before = self.remove(id);
        debug_assert!(before.is_some_and(|entry| !entry.stored), "reject follows one Append");
    }

    /// Handles a PUBREL. PUBCOMP must be sent in either case [MQTT-4.3.3-11], with code 0x92 if the
    /// result is `false`.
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
            self.entries = BTreeMap::new(); // An emptied map would keep its root node allocated.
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
    fn qos2_identifier_is_a_duplicate_until_released() {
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
    fn qos2_different_content_is_a_new_message() {
        let mut inbound = InboundQos2::new(1);
        inbound.restore(id(1), 1);
        assert_eq!(inbound.publish(id(1), 2, 0), Ok(PublishAction::Append));
        inbound.confirm(id(1));
        assert_eq!(inbound.publish(id(1), 2, 0), Ok(PublishAction::Duplicate));
        assert!(inbound.release(id(1)));
    }

    // covers: [MQTT-3.3.4-7] [MQTT-4.3.3-9]
    #[test]
    fn qos2_window_is_shared_with_qos1_and_freed_by_rejection() {
        let mut inbound = InboundQos2::new(2);
        assert_eq!(inbound.publish(id(1), 1, 1), Ok(PublishAction::Append));
        assert_eq!(inbound.publish(id(2), 1, 1), Err(ReceiveMaximumExceeded));
        inbound.reject(id(1));
        assert_eq!(inbound.publish(id(2), 1, 1), Ok(PublishAction::Append));
        assert!(!inbound.release(id(2)), "not stored yet");
    }
}
