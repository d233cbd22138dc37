//! Numbered messages for subscribers whose state is only in the leader's memory (ADR 118).
//!
//! A fault may disconnect such a subscriber, but it must miss nothing while it stays connected.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::{Buf, Bytes};

use super::Client;

/// The topic and the exchange of the messages.
pub(super) const FEED: &str = "feed";
/// The read timeout of the clients, which outlasts a handover.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(12);
/// The limit for the pause between two messages.
pub(super) const PAUSE_MS: u64 = 300;

pub(super) const TO_SESSION: &str = "deliveries to clean sessions";
pub(super) const TO_SHARE: &str = "deliveries to shares of clean sessions";
pub(super) const TO_QUEUE: &str = "deliveries from exclusive queues";
/// The counters of the deliveries to each subscriber.
pub(crate) const COUNTERS: [&str; 3] = [TO_SESSION, TO_SHARE, TO_QUEUE];

/// Returns the payloads for one connection of a publisher.
pub(super) fn payloads(client: &Client) -> impl Iterator<Item = Vec<u8>> + use<> {
    let publisher = client.world.next_id();
    (0..u64::MAX).map(move |number| [publisher.to_be_bytes(), number.to_be_bytes()].concat())
}

/// Reports the end of a connection if no fault can have caused it.
pub(super) fn on_disconnect(client: &Client) {
    if client.world.state().has_only_handovers {
        client.fatal("a planned handover has ended the connection".to_owned());
    }
}

/// The highest number that one connection has received from each connection of a publisher.
#[derive(Default)]
pub(super) struct Received(BTreeMap<u64, u64>);

impl Received {
    pub(super) fn check(&mut self, client: &Client, mut payload: Bytes) {
        let publisher = payload.get_u64();
        let number = payload.get_u64();
        let Some(highest) = self.0.get_mut(&publisher) else {
            self.0.insert(publisher, number);
            return;
        };

        // After a fault, the node of a publisher can repeat a message.
        let is_duplicate = number <= *highest && client.world.state().has_only_handovers;
        if is_duplicate || number > *highest + 1 {
            client.fatal(format!("message {number} of publisher {publisher} follows {highest}"));
        }
        *highest = number.max(*highest);
    }
}
