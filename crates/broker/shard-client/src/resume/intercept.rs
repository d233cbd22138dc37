//! The sink that the brokers and the shard connections see. It shows their output to [`Resumption`]
//! first.

use std::sync::Arc;

use broker::ConnectionSink;
use broker_api::{
    ConnId, Delivery, LoggedClient, Notice, Reply, RequestId, SessionRequest, Settle, Settlement,
    ShardId, ShardNotice, ShardRequest,
};
use security::RateLimit;

use super::Resumption;
use super::tags::DeliveryAction;
use crate::client::ConnectionDetails;
use crate::worker::{Activity, WorkerSink};

/// A worker together with its connections that can survive a failover.
pub(crate) struct InterceptingSink<'a> {
    resumption: &'a mut Resumption,
    worker: &'a mut dyn WorkerSink,
}

impl Resumption {
    /// Wraps a worker for a call that can make output.
    #[inline]
    pub(crate) fn intercept<'a>(
        &'a mut self,
        worker: &'a mut dyn WorkerSink,
    ) -> InterceptingSink<'a> {
        InterceptingSink { resumption: self, worker }
    }
}

impl InterceptingSink<'_> {
    /// Returns `true` if a connection is being restored.
    fn is_restoring(&self, conn: ConnId) -> bool {
        let connection = self.resumption.connections.get(&conn);
        connection.is_some_and(|connection| connection.state.is_interrupted())
    }

    /// Returns why a notice fails a resumable connection, or `None` if it can be passed on.
    fn failure_reason(&self, conn: ConnId, notice: &Notice) -> Option<&'static str> {
        // During a handover, the brokers close the connections that the next leader cannot
        // continue.
        if *notice == Notice::BrokerClosed
            && self.resumption.handover.is_some()
            && let Some(connection) = self.resumption.connections.get(&conn)
            && connection.state.is_active()
        {
            return Some(
                "the handover cannot carry its state, which is too large or was still changing",
            );
        }

        let ends_connection = if *notice == Notice::SessionTakenOver {
            // An open session handles the takeover itself. A closed one cannot, so end it here.
            self.resumption.connections.get(&conn).is_some_and(|connection| connection.is_closed())
        } else {
            matches!(notice, Notice::Kicked | Notice::BrokerClosed)
        };
        if ends_connection && self.is_restoring(conn) {
            return Some("the leader has ended it");
        }
        None
    }
}

impl ConnectionSink for InterceptingSink<'_> {
    /// Passes a delivery to the session, unless the session has had it from an earlier leader. In
    /// that case, it queues corrections: requests that this node sends in the session's place.
    fn deliver(&mut self, conn: ConnId, mut delivery: Delivery) {
        let Some(tag) = delivery.tag else {
            self.worker.deliver(conn, delivery);
            return;
        };

        // There is no action for a connection that is not resumable.
        let action = self.resumption.update(conn, |connection| match &mut connection.queues {
            Some(queues) => {
                let consumer = delivery.matched.as_slice().first().copied();
                delivery.tag = Some(queues.on_delivery(tag, consumer));
                DeliveryAction::Deliver
            }
            None => connection.tags.on_delivery(tag, &mut delivery),
        });
        match action {
            Some(DeliveryAction::Deliver) | None => self.worker.deliver(conn, delivery),
            Some(DeliveryAction::Drop) => {}
            Some(DeliveryAction::Acknowledge) => {
                let settle = Settle { tags: vec![tag], outcome: Settlement::Ack };
                self.resumption
                    .corrections
                    .push_back((conn, SessionRequest::Settle(settle).into()));
            }
        }
    }

    fn reply(&mut self, conn: ConnId, request_id: RequestId, reply: Reply) {
        if request_id != RequestId::NONE && self.resumption.connections.contains_key(&conn) {
            self.resumption.on_reply(conn, request_id, reply, self.worker);
        } else {
            self.worker.reply(conn, request_id, reply);
        }
    }

    /// Records what a notice says about a resumable connection, and passes it on. A notice that
    /// ends the connection during a handover or a restoration fails the connection instead.
    fn notice(&mut self, conn: ConnId, notice: Notice) {
        if let Notice::Shard(inner) = &notice
            && let ShardNotice::Carried(key) = **inner
        {
            let conn = self.resumption.renamed.get(&conn).copied().unwrap_or(conn);
            self.resumption.update(conn, |connection| connection.saved.carried_key = Some(key));
            return;
        }
        if let Notice::Shard(inner) = &notice
            && let ShardNotice::UnsentRetained(unsent) = &**inner
        {
            // It precedes the held requests, because they can replace its subscription.
            let request = ShardRequest::ResumeRetained(unsent.clone()).into();
            self.resumption.update(conn, |connection| connection.held.push_front(None, request));
            return;
        }
        if let Notice::Shard(inner) = &notice
            && let ShardNotice::Queue(inner) = &**inner
        {
            self.resumption.update(conn, |connection| {
                connection.queues.iter_mut().for_each(|queues| queues.on_notice(inner));
            });
            return;
        }
        if let Notice::ConsumerCancelled(number) = notice {
            self.resumption.update(conn, |connection| {
                connection.saved.remove_subscription(number);
                connection.queues.iter_mut().for_each(|queues| queues.forget_consumer(number));
            });
        }

        if let Notice::Shard(inner) = &notice
            && let ShardNotice::Login(login) = &**inner
            && let Some(connection) = self.resumption.connections.get_mut(&conn)
        {
            if connection.is_between_tenants() {
                // Hide this intermediate login, because the router would move the connection to the
                // user's own tenant and back.
                return;
            }
            connection.saved.has_other_home = login.home != ShardId::META;
        }

        match self.failure_reason(conn, &notice) {
            Some(reason) => self.resumption.fail(conn, (reason, notice), self.worker),
            None => self.worker.notice(conn, notice),
        }
    }

    fn flush(&mut self) {
        self.worker.flush();
    }

    fn set_rate_limit(&mut self, conn: ConnId, limits: &[RateLimit]) {
        self.worker.set_rate_limit(conn, limits);
    }

    fn suspend_requests(&mut self, conn: ConnId, is_suspended: bool) {
        let mut is_full = false;
        if let Some(connection) = self.resumption.connections.get_mut(&conn)
            && let Some(flow_control) = connection.flow_control()
        {
            flow_control.is_suspended = is_suspended;
            is_full = flow_control.is_full;
        }
        self.worker.suspend_requests(conn, is_suspended || is_full);
    }

    fn on_slow_work(&mut self) {
        self.worker.on_slow_work();
    }

    fn count_routed(&mut self, conn: ConnId, to_streams: usize, to_queues: usize) {
        self.worker.count_routed(conn, to_streams, to_queues);
    }
}

impl WorkerSink for InterceptingSink<'_> {
    fn reserve(&mut self) -> ConnId {
        self.worker.reserve()
    }

    fn release(&mut self, conn: ConnId) {
        self.worker.release(conn);
    }

    fn pace(&mut self, publisher: ConnId) {
        self.worker.pace(publisher);
    }

    fn on_refused(&mut self, conn: ConnId) {
        if self.is_restoring(conn) {
            let reason = "its address is banned, its tenant is gone or the leader lacks memory";
            self.resumption.fail(conn, (reason, Notice::BrokerClosed), self.worker);
        } else {
            self.worker.on_refused(conn);
        }
    }

    fn client(&mut self, conn: ConnId) -> LoggedClient {
        self.worker.client(conn)
    }

    fn on_overflow(&mut self, conn: ConnId) {
        self.worker.on_overflow(conn);
    }

    fn is_traced(&self) -> bool {
        self.worker.is_traced()
    }

    fn describe(&mut self, conn: ConnId) -> Option<ConnectionDetails> {
        self.worker.describe(conn)
    }

    fn on_described(
        &mut self,
        query: u64,
        node: &Arc<str>,
        found: Vec<(ConnId, ConnectionDetails)>,
    ) {
        self.worker.on_described(query, node, found);
    }

    fn observe(&mut self, conn: ConnId, activity: Activity<'_>) {
        self.worker.observe(conn, activity);
    }
}
