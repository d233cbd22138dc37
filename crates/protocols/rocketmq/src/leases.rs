//! The messages that push consumers are processing. They stay invisible while the connection is open.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use broker_api::{AckOutcome, Acknowledgement, ConsumerName, ConsumerOperation, Request};

use crate::connection::{Charge, Connection, lock};
use crate::groups::consumer_request;

/// The invisibility time of a renewed message in milliseconds. After a crash of the client's node,
/// the message is delivered again within this time.
pub(crate) const LEASE_MS: u64 = 30_000;
const RENEW_INTERVAL: Duration = Duration::from_secs(10);
/// The time after which a message is no longer renewed, as in Apache RocketMQ.
const HELD_MAX: Duration = Duration::from_secs(3 * 3600);
/// The approximate memory of a lease in bytes.
const LEASE_BYTES: usize = 192;

/// Returns the request that settles a delivered record. The broker confirms it.
pub(crate) fn settle_request(consumer: ConsumerName, offset: u64, outcome: AckOutcome) -> Request {
    let ack = Acknowledgement { offset, outcome, confirm: true };
    consumer_request(consumer, ConsumerOperation::Acknowledge(vec![ack]))
}

/// Settles a delivered record without a confirmation.
pub(crate) fn settle_oneway(
    connection: &Connection,
    consumer: ConsumerName,
    offset: u64,
    outcome: AckOutcome,
) {
    let ack = Acknowledgement { offset, outcome, confirm: false };
    connection.send_oneway(consumer_request(consumer, ConsumerOperation::Acknowledge(vec![ack])));
}

#[derive(Default)]
struct State {
    /// The time of the delivery of each record.
    held: BTreeMap<(ConsumerName, u64), (Instant, Charge)>,
    is_renewing: bool,
}

#[derive(Default)]
pub(crate) struct Leases(Mutex<State>);

impl Leases {
    /// Adds a record. Returns `true` if the caller must start [`Self::renew`].
    pub(crate) fn hold(
        &self,
        connection: &Connection,
        consumer: ConsumerName,
        offset: u64,
    ) -> bool {
        let mut state = lock(&self.0);
        state
            .held
            .insert((consumer, offset), (connection.now().instant, connection.charge(LEASE_BYTES)));
        !std::mem::replace(&mut state.is_renewing, true)
    }

    pub(crate) fn remove(&self, consumer: ConsumerName, offset: u64) {
        lock(&self.0).held.remove(&(consumer, offset));
    }

    /// Renews the leases until none is left.
    pub(crate) async fn renew(&self, connection: &Connection) {
        loop {
            connection.sleep(RENEW_INTERVAL).await;

            let mut state = lock(&self.0);
            let now = connection.now().instant;
            state.held.retain(|_, (since, _)| now < *since + HELD_MAX);
            for (consumer, offset) in state.held.keys() {
                settle_oneway(connection, consumer.clone(), *offset, AckOutcome::Retry(LEASE_MS));
            }

            state.is_renewing = !state.held.is_empty();
            if !state.is_renewing {
                return;
            }
        }
    }

    /// Makes the messages of a closed connection visible to the other consumers.
    pub(crate) fn release_all(&self, connection: &Connection) {
        let held = std::mem::take(&mut lock(&self.0).held);
        for (consumer, offset) in held.into_keys() {
            settle_oneway(connection, consumer, offset, AckOutcome::Retry(0));
        }
    }
}
