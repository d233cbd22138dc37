//! Holds the requests for a sealed partition, and repeats them in order when its seal has ended.
//!
//! Returning them to their routers at once would let later requests overtake them.
//!
//! A partition is sealed during the last part of its move to another shard.
//!
//! A waiting request is called parked. The home is the shard with the tenant's catalog, sessions
//! and queues. A host is another shard that stores partitions of the tenant.

use broker_api::{ConnId, Request, RequestError, WriteRequest, log_client};
use model::log_throttle::LogThrottle;
use storage::LogId;

use crate::broker::handle::TenantHandle;
use crate::context::Context;
use crate::context::metrics::add;
use crate::context::sink::ReplyTo;
use crate::request_context::RequestContext;
use crate::sharding::moves::ParkedRequest;
use crate::sharding::shards::placement::is_routed_write;
use crate::sharding::shards::seals::Availability;
use crate::streams::registry::stream_name;

/// Maximum number of parked requests of a connection. The first one suspends the connection, so
/// only a closing connection or a client inside the server has more.
const PARKED_MAX: usize = 4_096;

impl TenantHandle {
    /// Returns `true` if a request cannot be executed or returned now. Its shard must have been
    /// looked up with this context.
    #[inline]
    pub(crate) fn must_park(
        &self,
        cx: &RequestContext<'_>,
        conn: ConnId,
        request: &Request,
    ) -> bool {
        if let Request::Write(WriteRequest::Append(append)) = request
            && append.transaction.is_some()
            && (cx.shared.shards.seals.read().is_some() || !self.parked.is_empty())
        {
            cx.availability.set(self.availability_in_transaction(cx, append));
        }

        // A request for an open partition must not overtake the parked ones of its connection.
        cx.availability.get().is_some_and(|availability| {
            availability != Availability::Open || self.parked.contains_key(&conn)
        })
    }

    /// Returns the availability of the partition of a transactional batch. The lookup of its shard
    /// does not examine the partition, because such a batch always passes the home.
    fn availability_in_transaction(
        &self,
        cx: &RequestContext<'_>,
        append: &broker_api::Append,
    ) -> Option<Availability> {
        let state = self.broker.lock();
        let stream = state.catalog.stream(stream_name(&state.catalog, &append.stream)?)?;
        let log = LogId(*stream.logs.get(append.partition as usize)?);
        Some(cx.shared.shards.seals.availability(log))
    }

    /// Keeps a request and suspends its connection, or fails a request that cannot wait.
    #[cold]
    pub(crate) fn park(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        request: Request,
    ) {
        let conn = reply_to.conn;
        // On a host, an entry in `direct_publishers` means that the home has authorized this one
        // write. Take the entry, and restore it when the write is repeated.
        let is_authorized = !cx.shared.shards.is_home()
            && is_routed_write(&request)
            && self.direct_publishers.remove(&conn);

        let count = self.parked.get(&conn).map_or(0, Vec::len);
        if count >= PARKED_MAX
            || (count == 0 && cx.availability.get() == Some(Availability::Unavailable))
        {
            return fail(cx, reply_to, &request);
        }

        self.parked.entry(conn).or_default().push(ParkedRequest::Request {
            reply_to,
            request,
            is_authorized,
        });
        cx.sink.suspend_requests(conn, true);
    }

    /// Repeats the parked requests. Those for partitions that are still sealed are parked again.
    pub(super) fn resume_parked(&mut self, cx: &mut RequestContext<'_>) {
        for (conn, requests) in std::mem::take(&mut self.parked) {
            for parked in requests {
                match parked {
                    ParkedRequest::Request { reply_to, request, is_authorized } => {
                        // Restore the entry that parking has removed. On a host, it says that the
                        // home has authorized this request.
                        if is_authorized {
                            self.direct_publishers.insert(conn);
                        }
                        self.request(cx.now, conn, reply_to.request_id, request, cx.sink);
                    }
                    ParkedRequest::AwaitPublishes(reply_to, stage) => {
                        self.await_publishes(cx, reply_to, stage)
                    }
                    ParkedRequest::Barrier(reply_to) => {
                        self.pass_barrier(cx.now, reply_to, cx.sink)
                    }
                }
            }

            // Let the connection send requests again, unless it waits for a broadcast.
            let has_waiting_request =
                self.parked.contains_key(&conn) || self.unsubscribing.contains_key(&conn);
            if !has_waiting_request {
                let waits_for_broadcast = self.suspended.contains(&conn);
                cx.sink.suspend_requests(conn, waits_for_broadcast);
            }
        }
        self.submit_batch(cx.sink);
    }

    /// Discards the parked requests of a closed connection.
    pub(crate) fn drop_parked(&mut self, cx: &mut RequestContext<'_>, conn: ConnId) {
        for parked in self.parked.remove(&conn).unwrap_or_default() {
            if let ParkedRequest::Request { request, .. } = parked {
                fail(cx, ReplyTo::NOBODY, &request);
            }
        }
    }
}

fn fail(cx: &mut RequestContext<'_>, reply_to: ReplyTo, request: &Request) {
    static THROTTLE: LogThrottle = LogThrottle::new(10);
    if is_routed_write(request) {
        add(&cx.counters().publishes_rejected, 1);
        if let Some(suppressed) = THROTTLE.admit(cx.now.unix_ms) {
            log_client!(
                WARN,
                cx.client(reply_to.conn),
                suppressed,
                "rejected a write that could not wait for the move of its partition"
            );
        }
    }
    cx.reject(reply_to, RequestError::ShardUnavailable);
}
