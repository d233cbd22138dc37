//! Passes the requests of a session to the broker, and defers those that do not fit in the
//! connection's time slice. Deferred requests keep their order and are never discarded.

use std::sync::atomic::Ordering;

use broker_api::{AccessRequest, ConnId, Outbox, Request, RequestId, RequestQueue, WriteRequest};

use crate::broker_access::BrokerApi;
use crate::connection::deferred::DeferredRequests;
use crate::limits::time_slice::CHECK_UNITS;
use crate::telemetry::metrics::published_count;
use crate::worker::Worker;

impl<R: BrokerApi> Worker<R> {
    /// Passes a session's requests to the broker, in order.
    pub(super) fn dispatch_requests(&mut self, slot: u32, out: &mut Outbox) {
        if out.requests.is_empty() {
            return;
        }

        let conn = self.id(slot);
        let mut requests = std::mem::take(&mut out.requests);
        // Count the requests for the metrics, which also finds out whether one is a login.
        let counted =
            self.totals(slot).map(|totals| totals.count_requests(&requests)).unwrap_or_default();
        let mut has_deferred = false;
        if let Some(connection) = self.table.slab.get(slot) {
            has_deferred = connection.has_deferred;
            for (id, request) in &requests {
                if let Some(id) = id {
                    connection.in_flight += 1;
                    self.stopping.on_request(slot, *id, request);
                }
            }
            connection.authenticating |= counted.authenticating;
            if counted.published > 0 {
                connection.traffic.on_published(slot, self.now, counted.published, &requests);
            }
        }
        self.charge_publish_rate(slot, &requests);
        self.observe_requests(slot, &mut requests);

        let mut requests = RequestQueue::from(requests);
        // Execute as many as fit in the time slice, and defer the rest. If earlier requests are
        // deferred, defer all of them, to keep the order.
        if !has_deferred {
            self.execute_slice(conn, &mut requests);
        }
        if !requests.is_empty() {
            self.defer_requests(slot, &mut requests);
        }

        // The outbox gets the allocation back.
        requests.clear();
        out.requests = requests.into();
    }

    /// Charges the messages that the requests publish to the connection's rate limit.
    #[inline]
    fn charge_publish_rate(&mut self, slot: u32, requests: &[(Option<RequestId>, Request)]) {
        if !self.table.rate_limiters.is_empty() {
            let messages = requests.iter().map(|(_, request)| published_count(request)).sum();
            let now = self.now.instant;
            self.table.charge(slot, |limiter| limiter.received(now, messages, 0));
        }
    }

    /// Shows requests to the diagnostics that are enabled: OpenTelemetry, which rewrites their
    /// trace contexts, the client traces, and the metrics per topic.
    #[inline]
    fn observe_requests(&mut self, slot: u32, requests: &mut [(Option<RequestId>, Request)]) {
        if self.tracing.is_some() {
            self.otel_requests(slot, requests);
        }
        if self.table.is_traced() {
            self.trace_client_requests(slot, requests);
        }
        self.table.shared.counters.count_published(requests);
        #[cfg(feature = "round-trip")]
        self.table.round_trip.publishes(requests);
    }

    /// Moves requests to the end of those that wait for the connection's next time slice.
    #[inline]
    fn defer_requests(&mut self, slot: u32, requests: &mut RequestQueue) {
        let Some(connection) = self.table.slab.get(slot) else { return };
        if !connection.has_deferred {
            connection.has_deferred = true;
            self.table.shared.counters.yields.fetch_add(1, Ordering::Relaxed);
        }
        self.table.deferred.entry(slot).or_default().append(requests);
    }

    /// Executes deferred requests until the time slice is over. Returns the empty queue if none
    /// remains.
    pub(super) fn dispatch_deferred(&mut self, slot: u32) -> Option<DeferredRequests> {
        let mut deferred = self.take_deferred(slot)?;
        self.execute_slice(self.id(slot), &mut deferred.requests);
        if deferred.requests.is_empty() {
            return Some(deferred);
        }
        deferred.recount_transactions();
        self.table.slab.get(slot)?.has_deferred = true;
        self.table.deferred.insert(slot, deferred);
        None
    }

    /// Takes the deferred requests of a connection.
    pub(super) fn take_deferred(&mut self, slot: u32) -> Option<DeferredRequests> {
        self.table.slab.get(slot)?.has_deferred = false;
        self.table.deferred.remove(&slot)
    }

    /// Executes requests until the time slice is over.
    fn execute_slice(&mut self, conn: ConnId, requests: &mut RequestQueue) {
        while !requests.is_empty() && !self.slice.is_over() {
            self.execute_next(conn, requests);
        }
    }

    /// Executes the next request, or several consecutive publishes at once, and charges it to the
    /// time slice.
    pub(super) fn execute_next(&mut self, conn: ConnId, requests: &mut RequestQueue) {
        let initial_len = requests.len();
        let is_publish = matches!(requests.front(), Some((_, Request::Publish(_))));
        // The table counts the deliveries that the broker makes from here on.
        self.table.delivered = 0;
        if is_publish {
            self.broker.publish_run(self.now, conn, requests, &mut self.table);
        }
        // `publish_run` removes the requests that it executes. If none is gone, execute one singly.
        let has_executed_run = requests.len() != initial_len;
        if !has_executed_run && let Some((token, request)) = requests.pop_front() {
            self.execute(conn, token, request);
        }

        // Each publish and each of its deliveries costs one unit. Any other request can be slow, so
        // it costs enough to make the time slice check the clock.
        let units = if is_publish {
            initial_len - requests.len() + self.table.delivered
        } else {
            CHECK_UNITS
        };
        // Draining the inboxes processes other connections, whose requests can lead here again. To
        // limit that recursion, only the outermost connection drains.
        let is_outermost = self.processing.len() == 1;
        if is_outermost && self.table.should_drain() {
            self.drain_inboxes(Some(conn.slot));
            // The turn can have ended before all inboxes were drained.
            self.slice.end_if(!self.turn.undrained.is_empty());
        }
        self.slice.spend(units);
        self.turn.count(units);
        self.slice.end_if(self.table.is_suspended(conn.slot));
    }

    #[inline]
    fn execute(&mut self, conn: ConnId, token: Option<RequestId>, request: Request) {
        // Each binding of a request copies it, so the common case passes it on directly.
        if let Request::Access(AccessRequest::Authenticate(mut authenticate)) = request {
            self.name_client(conn.slot, &authenticate.client);
            authenticate.peer = self.table.peer_info(conn);
            let request = self
                .table
                .round_trip
                .request(Request::Access(AccessRequest::Authenticate(authenticate)));
            self.broker.request(self.now, conn, token, request, &mut self.table);
        } else {
            if matches!(request, Request::Write(WriteRequest::PublishAtomic(_))) {
                // The broker takes over the charge for these messages.
                self.table.update_memory_charge(conn.slot);
            }
            #[cfg(feature = "round-trip")]
            let request = self.table.round_trip.request(request);
            self.broker.request(self.now, conn, token, request, &mut self.table);
        }
    }
}
