//! The connection table as the host of a router: ids for remote connections, their counters and
//! traces, and connection queries that include them.
//!
//! A router is the part of a worker that sends each request to its shard. A remote connection
//! stands for a client of another node, and has no socket here.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use broker::{ConnectionSink, TenantId};
use broker_api::{ClientLabel, ConnId, LoggedClient, Notice, ShardId, SlowReceiver, log_client};
use shard_client::{Activity, ConnectionDetails, Output, ShardRouter, WorkerSink};

use crate::client_trace::{TraceEvent, format};
use crate::connection::snapshot::{ConnectionQuery, ConnectionSnapshot, QUERY_PAGE_SIZE};
use crate::connection_table::ConnectionTable;
use crate::shard_connection_state::Quorum;
use crate::worker_queue::{WorkerMessage, trace_event_size};

/// The time after which a query is answered without the nodes that have not replied.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// The part of a table that only a cluster node has.
#[derive(Debug, Default)]
pub(crate) struct TableShardConnections {
    /// The publishers that must be slowed down and are not connected to this worker.
    /// Each has the shard whose shard connection was read last.
    pub(crate) paced: Vec<(ShardId, ConnId)>,
    pub(crate) reading: ShardId,
    queries: BTreeMap<u64, PendingQuery>,
    next_query: u64,
}

/// A query for connections that waits for other nodes.
#[derive(Debug)]
struct PendingQuery {
    query: ConnectionQuery,
    remote: Vec<ConnectionSnapshot>,
    missing: usize,
    deadline: Instant,
}

impl<C> ConnectionTable<C> {
    /// Starts a query for one page of this worker's connections, which can be on other nodes.
    pub(crate) fn begin_query(&mut self, query: ConnectionQuery, router: &mut ShardRouter) {
        let Some(shard_conns) = &mut self.shard_conns else { return };
        shard_conns.next_query += 1;
        let missing =
            router.describe(query.shard, shard_conns.next_query, query.from, QUERY_PAGE_SIZE);
        let deadline = self.now.instant + QUERY_TIMEOUT;
        let pending = PendingQuery { query, remote: Vec::new(), missing, deadline };
        shard_conns.queries.insert(shard_conns.next_query, pending);
    }

    /// Answers the queries that have all their replies or have timed out.
    pub(crate) fn finish_queries(&mut self, tenant: impl Fn(ConnId) -> TenantId) {
        let Some(shard_conns) = &mut self.shard_conns else { return };
        if shard_conns.queries.is_empty() {
            return;
        }

        let now = self.now.instant;
        let is_done =
            |_: &u64, pending: &mut PendingQuery| pending.missing == 0 || now >= pending.deadline;
        let done: Vec<_> = shard_conns.queries.extract_if(.., is_done).collect();
        for (_, PendingQuery { query, remote, .. }) in done {
            let (mut page, next) = self.connection_page(query.from, &tenant);
            for snapshot in remote {
                page.push(ConnectionSnapshot { tenant: tenant(snapshot.conn), ..snapshot });
            }
            page.sort_unstable_by_key(|snapshot| snapshot.conn);
            // The requester may have timed out.
            let _ = query.reply.send((page, next));
        }
    }

    /// Returns the time at which the oldest query times out.
    pub(crate) fn query_deadline(&self) -> Option<Instant> {
        Some(self.shard_conns.as_ref()?.queries.first_key_value()?.1.deadline)
    }

    /// Passes an activity of a remote connection to the client traces.
    fn trace_remote(&mut self, conn: ConnId, activity: Activity<'_>) {
        for (tracer, trace) in self.traces().iter() {
            let description = match activity {
                Activity::Request(request) => {
                    trace.identify(conn, request);
                    let is_shown = format::is_from_client(request)
                        && trace.matches(conn, format::subject(request));
                    is_shown.then(|| format::request(request))
                }
                Activity::Output(Output::Reply(_, reply)) => {
                    let description = format::reply(reply);
                    if description.is_some() && trace.matches(conn, None) {
                        description
                    } else {
                        None
                    }
                }
                Activity::Output(Output::Delivery(delivery)) => {
                    let matches = trace.matches(conn, delivery.message.subject());
                    matches.then(|| format::delivery(delivery))
                }
                Activity::Disconnected | Activity::Detached => {
                    let was_traced = trace.remove(conn);
                    was_traced.then(|| "closed".to_owned())
                }
                Activity::Output(Output::Notice(_))
                | Activity::Connected { .. }
                | Activity::Routed { .. }
                | Activity::Dropped { .. } => None,
            };

            let Some(description) = description else { continue };
            let event = Box::new(TraceEvent { time_ms: self.now.unix_ms, conn, description });
            let bytes = trace_event_size(&event);
            self.post(usize::from(tracer.conn.worker), WorkerMessage::Trace(*tracer, event), bytes);
        }
    }
}

impl<C: Send + 'static> ConnectionTable<C> {
    /// Asks a quorum to confirm a round. The result arrives in this worker's queue.
    pub(crate) fn confirm(&self, quorum: &Quorum, shard: ShardId, round: u64) {
        self.worker_queues.confirm(usize::from(self.worker), quorum, shard, round);
    }
}

impl<C> WorkerSink for ConnectionTable<C> {
    fn reserve(&mut self) -> ConnId {
        let (slot, generation) = self.slab.reserve();
        ConnId { worker: self.worker, slot, generation }
    }

    fn retain(&mut self, conn: ConnId) {
        self.slab.retain(conn.slot);
    }

    fn release(&mut self, conn: ConnId) {
        self.slab.release(conn.slot);
    }

    fn post(&mut self, shard: ShardId, conn: ConnId, output: Output) {
        if let Some(queue) = self.diversion(shard, conn)
            && let Output::Delivery(delivery) = output
        {
            self.push_diverted(&*queue, delivery);
            return;
        }
        let (message, bytes) = WorkerMessage::of_shard(shard, conn, output);
        Self::post(self, usize::from(conn.worker), message, bytes);
    }

    fn pace(&mut self, publisher: ConnId) {
        Self::pace(self, publisher);
    }

    fn on_refused(&mut self, conn: ConnId) {
        self.shared.counters.rejected.fetch_add(1, Ordering::Relaxed);
        self.notice(conn, Notice::Kicked);
    }

    fn client(&mut self, conn: ConnId) -> LoggedClient {
        self.slab.find(conn).map(|connection| connection.logged_client()).unwrap_or_default()
    }

    fn on_login(&mut self, conn: ConnId, label: ClientLabel) {
        // A new leader does not know the name that a client has given to a server without users.
        if let Some(connection) = self.slab.find(conn)
            && (label.user().is_some() || connection.label.user().is_none())
        {
            let label = label.with_client_of(&connection.label);
            connection.set_label(label);
        }
    }

    fn on_overflow(&mut self, conn: ConnId) {
        if let Some(suppressed) = self.drop_log.admit(self.now.unix_ms) {
            log_client!(
                WARN,
                WorkerSink::client(self, conn),
                suppressed,
                "dropped a transient message: the shard connection to its client's node or the quorum \
                 is too slow"
            );
        }

        if let Some(connection) = self.slab.find(conn)
            && self.policies.get(usize::from(connection.protocol)) == Some(&SlowReceiver::Close)
            && !connection.slow
        {
            connection.slow = true;
            self.notice(conn, Notice::SlowReceiver);
        }
    }

    fn is_traced(&self) -> bool {
        Self::is_traced(self)
    }

    fn describe(&mut self, conn: ConnId) -> Option<ConnectionDetails> {
        let snapshot = ConnectionSnapshot::new(conn, 0, self.slab.find(conn)?);
        Some(ConnectionDetails {
            protocol: snapshot.protocol,
            remote: snapshot.remote,
            is_encrypted: snapshot.encrypted,
            connected_at_ms: snapshot.connected_at_ms,
            received: snapshot.received,
            sent: snapshot.sent,
            pending_bytes: snapshot.pending_bytes,
            stats: snapshot.stats,
            traffic: snapshot.traffic,
        })
    }

    fn on_described(
        &mut self,
        query: u64,
        node: &Arc<str>,
        found: Vec<(ConnId, ConnectionDetails)>,
    ) {
        if let Some(pending) =
            self.shard_conns.as_mut().and_then(|shard_conns| shard_conns.queries.get_mut(&query))
        {
            pending.missing = pending.missing.saturating_sub(1);
            let snapshot = |(conn, details)| remote_snapshot(conn, node, details);
            pending.remote.extend(found.into_iter().map(snapshot));
        }
    }

    /// Reports an activity of a remote connection to the client traces, the counters and the local
    /// clients that watch connections.
    fn observe(&mut self, conn: ConnId, activity: Activity<'_>) {
        if self.is_traced() {
            self.trace_remote(conn, activity);
        }

        match activity {
            Activity::Connected { node, client, tenant } if self.is_watched() => {
                let details = ConnectionDetails {
                    protocol: client.protocol.into(),
                    remote: Some(client.address),
                    is_encrypted: client.is_encrypted,
                    connected_at_ms: self.now.unix_ms,
                    ..ConnectionDetails::default()
                };
                let snapshot =
                    ConnectionSnapshot { tenant, ..remote_snapshot(conn, node, details) };
                self.post_to_local_clients(WorkerMessage::Connected(Box::new(snapshot)));
            }
            Activity::Routed { protocol, to_streams, to_queues } => {
                if let Some(totals) = self.shared.counters.protocols.get(usize::from(protocol)) {
                    totals.count_routed(to_streams, to_queues);
                }
            }
            Activity::Dropped { protocol, message } => {
                // The client's node writes the log line, in `on_overflow`.
                self.shared.counters.count_dropped(protocol, message);
            }
            Activity::Disconnected => self.notify_disconnected(conn),
            Activity::Connected { .. }
            | Activity::Detached
            | Activity::Request(_)
            | Activity::Output(_) => {}
        }
    }
}

/// Returns the snapshot of a remote connection in the default tenant.
fn remote_snapshot(
    conn: ConnId,
    node: &Arc<str>,
    details: ConnectionDetails,
) -> ConnectionSnapshot {
    ConnectionSnapshot {
        conn,
        node: Some(node.clone()),
        tenant: 0,
        protocol: details.protocol,
        remote: details.remote,
        encrypted: details.is_encrypted,
        connected_at_ms: details.connected_at_ms,
        received: details.received,
        sent: details.sent,
        pending_bytes: details.pending_bytes,
        stats: details.stats,
        traffic: details.traffic,
    }
}
