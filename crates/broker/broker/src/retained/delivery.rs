//! Delivers retained messages to new subscriptions at the receiver's pace. They are sent one page
//! at a time and one subscription after another, so a connection's backlog stays small however many
//! messages match.

use std::collections::BTreeMap;

use broker_api::{ConnId, Delivery, Matched, UnsentRetained};
use hashbrown::HashMap;
use model::filter::Filter;
use model::record::Exchange;
use model::subject::Subject;

use super::RetainedEvent;
use super::store::{RetainedPage, RetainedStore};
use crate::auth::authorizer::{Authorizer, PublisherAuthCache};
use crate::auth::permissions::address_steps;
use crate::context::turn_steps::TurnSteps;
use crate::context::{Context, EventContext};

/// Maximum number of retained messages delivered per event-loop iteration.
const PAGE_MESSAGES: usize = 256;

/// Maximum size of the retained messages delivered per event-loop iteration.
const PAGE_BYTES: usize = 256 << 10;

/// The retained messages that one subscription has yet to receive.
#[derive(Debug)]
pub(crate) struct RetainedDelivery {
    pub(crate) conn: ConnId,
    pub(crate) number: u32,
    pub(crate) exchange: Exchange,
    pub(crate) filter: Filter,
    /// The store's sequence number at subscribe time. Later messages are delivered live.
    pub(crate) mark: u64,
    pub(crate) after: Option<Subject>,
}

impl RetainedDelivery {
    /// Delivers the authorized, unexpired messages of one page. Returns the state from which the
    /// next page continues, or `None` after the last page.
    pub(crate) fn deliver_page(
        mut self,
        cx: &mut impl Context,
        store: &RetainedStore,
        authorizer: &Authorizer,
    ) -> Option<Self> {
        let mut page = store.page(
            &self.exchange,
            &self.filter,
            self.mark,
            self.after.as_ref(),
            PAGE_MESSAGES,
            PAGE_BYTES,
        );
        authorize_page(&mut page, authorizer, self.conn);

        for (message, _) in page.messages {
            if message.record.is_expired(cx.now().unix_ms) {
                continue;
            }
            cx.counters().add_deliveries(&message, 1);
            let delivery =
                Delivery { retained: true, ..Delivery::live(message, Matched::One(self.number)) };
            cx.sink().deliver(self.conn, delivery);
        }

        // The last page has no `more_after`, which ends the delivery.
        let resume_after = page.more_after?;
        self.after = Some(resume_after);
        Some(self)
    }
}

/// Removes the messages that `conn` may not receive, or that their publishers may no longer
/// publish. If these checks use up the work budget of one turn, the page is cut after the last
/// checked message.
pub(crate) fn authorize_page(page: &mut RetainedPage, authorizer: &Authorizer, conn: ConnId) {
    if page.messages.is_empty() {
        return;
    }
    let receiver = authorizer.permissions(conn);
    let mut publishers = PublisherAuthCache::default();
    let mut steps = TurnSteps::default();

    page.messages.retain(|(message, principal)| {
        if steps.is_spent() {
            // Leave the unchecked messages to the next page, which starts after `more_after`.
            return false;
        }
        let subject = message.subject().expect("a message is retained under its subject");
        let is_allowed =
            publishers.can_publish(authorizer, principal, &message.address, &mut steps)
                && authorizer.can_receive(conn, subject);

        steps.add(address_steps(&receiver, &message.address));
        if steps.is_spent() {
            page.more_after = Some(subject.clone());
        }
        is_allowed
    });
}

/// The unfinished deliveries of one connection.
#[derive(Debug, Default)]
struct ConnectionDeliveries {
    /// Keyed by subscription number: a repeated subscription starts over [MQTT-3.8.4-4].
    waiting: BTreeMap<u32, RetainedDelivery>,
    /// An event for the next page has been posted.
    posted: bool,
}

/// The unfinished deliveries of all connections.
#[derive(Debug, Default)]
pub(crate) struct RetainedDeliveries {
    by_connection: HashMap<ConnId, ConnectionDeliveries>,
    /// Connections that wait until the broker is no longer overloaded.
    postponed: Vec<ConnId>,
}

impl RetainedDeliveries {
    /// Returns whether no delivery is waiting for the connection.
    pub(crate) fn is_idle(&self, conn: ConnId) -> bool {
        self.by_connection.get(&conn).is_none_or(|deliveries| deliveries.waiting.is_empty())
    }

    /// Returns the unfinished deliveries in the form in which the next leader can continue them.
    pub(crate) fn unsent(&self) -> Vec<(ConnId, UnsentRetained)> {
        let mut all = Vec::new();
        for delivery in self.by_connection.values().flat_map(|it| it.waiting.values()) {
            let unsent = UnsentRetained {
                number: delivery.number,
                exchange: delivery.exchange.clone(),
                filter: delivery.filter.clone(),
                after: delivery.after.clone(),
            };
            all.push((delivery.conn, unsent));
        }
        all.sort_unstable_by_key(|(conn, unsent)| (*conn, unsent.number));
        all
    }

    pub(crate) fn push(&mut self, delivery: RetainedDelivery) {
        self.by_connection
            .entry(delivery.conn)
            .or_default()
            .waiting
            .insert(delivery.number, delivery);
    }

    pub(crate) fn pop(&mut self, conn: ConnId) -> Option<RetainedDelivery> {
        let (_, delivery) = self.by_connection.get_mut(&conn)?.waiting.pop_first()?;
        Some(delivery)
    }

    /// Posts an event for the next page. By then the connection has reported whether it keeps up.
    pub(crate) fn schedule(&mut self, cx: &impl EventContext<RetainedEvent>, conn: ConnId) {
        // A connection has an entry only from its first unfinished delivery until it closes.
        let Some(deliveries) = self.by_connection.get_mut(&conn) else { return };
        if !deliveries.waiting.is_empty() && !deliveries.posted {
            deliveries.posted = true;
            cx.post(conn.worker, RetainedEvent::Deliver(conn));
        }
    }

    /// Records that the posted event has arrived. Returns `false` if the connection has closed.
    pub(crate) fn on_event(&mut self, conn: ConnId) -> bool {
        let Some(deliveries) = self.by_connection.get_mut(&conn) else { return false };
        deliveries.posted = false;
        true
    }

    pub(crate) fn postpone(&mut self, conn: ConnId) {
        self.postponed.push(conn);
    }

    pub(crate) fn take_postponed(&mut self) -> Vec<ConnId> {
        std::mem::take(&mut self.postponed)
    }

    /// Drops the delivery for a subscription that has ended.
    pub(crate) fn remove(&mut self, conn: ConnId, number: u32) {
        if let Some(deliveries) = self.by_connection.get_mut(&conn) {
            deliveries.waiting.remove(&number);
        }
    }

    pub(crate) fn remove_connection(&mut self, conn: ConnId) {
        self.by_connection.remove(&conn);
    }
}
