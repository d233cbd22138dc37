//! Passes the requests of a session to the broker, and defers those that do not fit in the
//! connection's time slice. Deferred requests keep their order and are never discarded.

use std::sync::atomic::Ordering;

use broker_api::{AccessRequest, ConnId, Outbox, Request, RequestId, WriteRequest};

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
        let authenticating =
            self.totals(slot).is_some_and(|totals| totals.count_requests(&requests));
        let mut has_deferred = false;
        if let Some(connection) = self.table.slab.get(slot) {
            has_deferred = connection.has_deferred;
            let awaiting_reply = requests.iter().filter(|(token, _)| token.is_some()).count();
            connection.in_flight += u32::try_from(awaiting_reply).unwrap_or(u32::MAX / 2);
            connection.authenticating |= authenticating;
        }
        if !self.table.rate_limiters.is_empty() {
            let messages = requests.iter().map(|(_, request)| published_count(request)).sum();
            let now = self.now.instant;
            self.table.charge(slot, |limiter| limiter.received(now, messages, 0));
        }
        if self.tracing.is_some() {
            self.otel_requests(slot, &mut requests);
        }
        if self.table.is_traced() {
            self.trace_client_requests(slot, &requests);
        }
        let mut rest = requests.drain(..);
        while !has_deferred
            && !self.slice.is_over()
            && let Some(request) = rest.next()
        {
            self.execute(conn, request);
        }
        if rest.len() > 0
            && let Some(connection) = self.table.slab.get(slot)
        {
            if !std::mem::replace(&mut connection.has_deferred, true) {
                self.table.shared.counters.yields.fetch_add(1, Ordering::Relaxed);
            }
            let deferred = self.table.deferred.entry(slot).or_default();
            rest.by_ref().for_each(|request| deferred.push(request));
        }
        drop(rest);
        out.requests = requests;
    }

    /// Executes deferred requests until the time slice is over. Returns the empty queue if none
    /// remains.
    pub(super) fn dispatch_deferred(&mut self, slot: u32) -> Option<DeferredRequests> {
        let conn = self.id(slot);
        while !self.slice.is_over() {
            let Some(request) = self.table.deferred.get_mut(&slot).and_then(DeferredRequests::pop)
            else {
                return self.take_deferred(slot);
            };
            self.execute(conn, request);
        }
        None
    }

    /// Takes the deferred requests of a connection.
    pub(super) fn take_deferred(&mut self, slot: u32) -> Option<DeferredRequests> {
        self.table.slab.get(slot)?.has_deferred = false;
        self.table.deferred.remove(&slot)
    }

    /// Executes one request and charges it to the time slice.
    #[inline]
    pub(super) fn execute(&mut self, conn: ConnId, (token, request): (Option<RequestId>, Request)) {
        let is_publish = matches!(request, Request::Publish(_));
        let before = self.table.delivered();
        self.table.shared.counters.count_published(&request);
        // Each binding of a request copies it, so the common case passes it on directly.
        if let Request::Access(AccessRequest::Authenticate(mut authenticate)) = request {
            authenticate.peer = self.table.peer_info(conn);
            let request = self
                .table
                .round_trip
                .request(Request::Access(AccessRequest::Authenticate(authenticate)));
            self.broker.request(self.now, conn, token, request, &mut self.table);
        } else {
            if matches!(request, Request::Write(WriteRequest::PublishAtomic(_))) {
                // The broker takes over the charge for these messages.
                self.table.account(conn.slot);
            }
            #[cfg(feature = "round-trip")]
            let request = self.table.round_trip.request(request);
            self.broker.request(self.now, conn, token, request, &mut self.table);
        }
        let deliveries = self.table.delivered().wrapping_sub(before);
        if self.processing.len() == 1 && self.table.should_drain() {
            self.drain_inboxes(Some(conn.slot));
        }
        self.slice.spend(if is_publish { 1 + deliveries } else { CHECK_UNITS });
        self.slice.end_if(self.table.is_suspended(conn.slot));
    }
}
