//! Last values on their way to new subscriptions, at the pace of their receiver: a page at a time, and
//! of one subscription after the other, so that what waits for a connection is little however much
//! matches.

use std::collections::BTreeMap;

use model::filter::Filter;
use model::record::Exchange;
use model::subject::Subject;
use protocol::{ConnId, Delivery, Matched};

use crate::completion::{BrokerEvent, EventKind};
use crate::guard::PublisherAuthCache;
use crate::state::BrokerState;
use crate::turn::RequestContext;

/// Last values that a subscription gets in one turn, and the bytes after which it gets no more of them.
const PAGE: (usize, usize) = (256, 256 << 10);

/// The last values that one subscription is still to get.
#[derive(Debug)]
pub(crate) struct RetainedDelivery {
    pub(crate) conn: ConnId,
    pub(crate) number: u32,
    pub(crate) exchange: Exchange,
    pub(crate) filter: Filter,
    /// Later ones come live.
    pub(crate) mark: u64,
    pub(crate) after: Option<Subject>,
}

/// What the subscriptions of one connection are still to get.
#[derive(Debug, Default)]
pub(crate) struct RetainedDeliveries {
    /// By the subscription's number: one that is made again begins again [MQTT-3.8.4-4].
    waiting: BTreeMap<u32, RetainedDelivery>,
    /// The next page will be asked for.
    posted: bool,
}

impl RetainedDeliveries {
    /// A subscription has ended.
    pub(crate) fn forget(&mut self, number: u32) {
        self.waiting.remove(&number);
    }
}

impl BrokerState {
    /// A subscription gets last values, in turn with others that wait for its connection.
    pub(crate) fn deliver_retained(
        &mut self,
        cx: &mut RequestContext<'_>,
        retained: RetainedDelivery,
    ) {
        let conn = retained.conn;
        let first =
            self.connections.rare_of(conn).is_none_or(|rare| rare.replays.waiting.is_empty());
        let is_ready =
            self.connections.is_ready(conn) && !cx.shared.resources.should_postpone_retained();
        let rest = match first && is_ready {
            true => self.deliver_retained_page(cx, retained),
            false => Some(retained).filter(|retained| self.is_still_subscribed(retained)),
        };
        if let Some(rest) = rest {
            self.connections.rare(conn).replays.waiting.insert(rest.number, rest);
            self.schedule_retained(cx, conn);
        }
    }

    /// The next page for a connection.
    pub(crate) fn resume_retained(&mut self, cx: &mut RequestContext<'_>, conn: ConnId) {
        let Some(rare) = self.connections.rare_of(conn) else { return };
        rare.replays.posted = false;
        if !self.connections.is_ready(conn) {
            return; // It goes on when the connection does.
        }
        if cx.shared.resources.should_postpone_retained() {
            return self.postponed.push(conn);
        }
        let Some(rare) = self.connections.rare_of(conn) else { return };
        let Some((_, retained)) = rare.replays.waiting.pop_first() else { return };
        if let Some(rest) = self.deliver_retained_page(cx, retained) {
            self.connections.rare(conn).replays.waiting.insert(rest.number, rest);
        }
        self.schedule_retained(cx, conn);
    }

    /// Has the next page asked for, once the connection has told whether it keeps up.
    pub(crate) fn schedule_retained(&mut self, cx: &RequestContext<'_>, conn: ConnId) {
        let Some(rare) = self.connections.rare_of(conn) else { return };
        if !rare.replays.waiting.is_empty() && !rare.replays.posted {
            rare.replays.posted = true;
            cx.shared.events.post(conn.worker, BrokerEvent(EventKind::DeliverRetained(conn)));
        }
    }

    /// Whether the subscription is still there.
    fn is_still_subscribed(&self, retained: &RetainedDelivery) -> bool {
        let Some(conn) = self.connections.get(retained.conn) else { return false };
        conn.has_subscription(retained.number)
            || conn.session().is_some_and(|id| self.sessions.has_subscription(id, retained.number))
    }

    /// Delivers a page; what is left.
    fn deliver_retained_page(
        &mut self,
        cx: &mut RequestContext<'_>,
        mut retained: RetainedDelivery,
    ) -> Option<RetainedDelivery> {
        if !self.is_still_subscribed(&retained) {
            return None;
        }
        let page = cx.shared.retained.page(
            &retained.exchange,
            &retained.filter,
            retained.mark,
            retained.after.as_ref(),
            PAGE,
        );
        let mut publishers = PublisherAuthCache::default();
        for (message, principal) in page.messages {
            let authorizer = &cx.shared.authorizer;
            let allowed = publishers.can_publish(authorizer, &principal, &message.address)
                && message
                    .subject()
                    .is_none_or(|subject| authorizer.can_receive(retained.conn, subject));
            if !allowed || message.record.is_expired(cx.now.unix_ms) {
                continue;
            }
            let delivery = Delivery {
                message,
                matched: Matched::One(retained.number),
                tag: None,
                redelivered: false,
                deliveries: None,
                retained: true,
                settled: false,
            };
            cx.sink.deliver(retained.conn, delivery);
        }
        retained.after = Some(page.more_after?);
        Some(retained)
    }
}
