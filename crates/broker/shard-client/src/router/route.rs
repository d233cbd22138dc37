//! Chooses the shard of each request, and keeps a connection's order while its placements change.
//!
//! A write takes a new way only when no earlier write can come back from the old one. A shard that
//! is unavailable can still return writes, so [`ShardRouter::can_return`] decides that.
//!
//! A request without a known placement goes to the home, which returns it if its partition is
//! elsewhere. A later request must not overtake it when the placement arrives. So the first request
//! that uses a newer placement waits for a barrier on the home. So does a publish that could
//! overtake a matching subscription.
//!
//! The home is drained while it is down and has no write of the connection that it could return.
//! The glossary in `ARCHITECTURE.md` has the other terms.

use broker_api::{
    ConnId, Destination, ReadRequest, Reply, Request, RequestId, SessionRequest, ShardId,
    ShardRequest,
};
use model::record::Address;

use super::ShardRouter;
use super::backlog::Hold;
use super::connection::{Connection, ConnectionKind};
use super::path::{Context, ShardPaths};
use super::request::{OutgoingRequest, Waiter};
use super::used_shards::UsedShard;
use crate::destination::{copy_for_any, is_report};
use crate::placements::KnownPlacement;

/// A version that is older than that of every placement.
const BEFORE_ALL_PLACEMENTS: u64 = 0;

/// The result of looking up a request.
enum Route {
    /// A shard that needs no placement.
    Shard {
        shard: ShardId,
        /// The connection ends if the request cannot be sent.
        is_essential: bool,
    },
    /// The shard that a placement of this version names.
    Placed(ShardId, u64),
    /// A barrier on the former shard of a partition is needed first.
    AfterMove(ShardId),
    /// The home, for lack of a placement.
    Unplaced,
    /// Any available shard can answer.
    Any,
    /// The home, but the request succeeds without it.
    Monitoring,
    /// The request can concern several shards.
    Several,
    /// The connection's login is needed first.
    AwaitsLogin,
}

/// Returns a number that stays the same for one connection, and differs between most connections.
/// It is 0 for a message with an id, which must reach the same partition from every connection.
fn publisher_number(conn: ConnId, request: &Request) -> u64 {
    if matches!(request, Request::Publish(publish) if publish.extras.has_message_id()) {
        return 0;
    }
    u64::from(conn.slot) + u64::from(conn.worker) + u64::from(conn.generation)
}

/// Returns `true` if a request that follows a placement of `placed_version` could overtake an
/// earlier one at the home: one that went there before this placement was known, or a matching
/// subscription that is not confirmed yet.
#[inline]
fn can_overtake_home(
    connection: &Connection,
    paths: &ShardPaths,
    placed_version: u64,
    request: &Request,
) -> bool {
    let follows_unplaced = connection.unplaced_since.is_some_and(|since| since < placed_version);
    follows_unplaced
        || (connection.precedes_subscription(request) && paths.is_available(connection.home()))
}

/// Records that the former shard of a partition gets a barrier, which covers all moves up to this
/// version of the placements.
fn record_move_barrier(connection: &mut Connection, former: ShardId, version: u64) {
    if let Some(attachment) = connection.shards.attachment_mut(former) {
        attachment.barrier_version = version;
    }
    // The former shard sends the writes of a user with deny rules through the home. Count them as
    // unplaced, so that a barrier on the home follows this one.
    connection.unplaced_since = Some(BEFORE_ALL_PLACEMENTS);
}

/// Returns `true` if a monitoring request is sent to the home. While that is down, this holds only
/// for a report about a client that survives failovers: the home's gateway must see the report, so
/// that it asks for a new one afterward.
fn is_monitoring_sent(connection: &Connection, paths: &ShardPaths, request: &Request) -> bool {
    let home = connection.home();
    paths.is_available(home) || (is_report(request) && connection.is_resumable_on(home))
}

impl ShardRouter {
    /// Returns `true` if a shard, or its next leader, can still return a write of a connection.
    fn can_return(&self, shard: ShardId, connection: &Connection) -> bool {
        let is_drained = shard == connection.home()
            && connection.is_home_drained
            && !self.paths.is_available(shard);
        !is_drained && connection.shards.get(shard).is_some_and(UsedShard::can_have_requests)
    }

    /// Returns `true` for a write of a connection with a `no_local` subscription. The home must
    /// know its publisher, to keep it from that subscription.
    #[inline]
    fn must_go_through_home(&self, connection: &Connection, request: &Request) -> bool {
        // A proxy only forwards for an in-process client, which the home serves directly.
        let has_own_no_local =
            connection.subscriptions.has_no_local && connection.kind != ConnectionKind::Proxy;
        if !has_own_no_local || !broker::is_routed_write(request) {
            return false;
        }
        // A home that is down is skipped, unless this write could overtake one that it returns.
        let home = connection.home();
        self.paths.is_available(home) || self.can_return(home, connection)
    }

    /// Looks up the route of a request. Returns `None` only if the connection does not exist.
    #[inline]
    fn find_route(&self, conn: ConnId, request: &Request) -> Option<Route> {
        let connection = self.connections.get_known(conn)?;
        let destination = request.destination(connection.routing.publishes_directly);
        let home = connection.home();
        let tenant = connection.tenant();
        let has_login = connection.login().is_some();

        // `Route::Unplaced` leads to the home.
        let route_to = |placed: &KnownPlacement, shard: Option<ShardId>| match shard {
            Some(shard) if !self.must_go_through_home(connection, request) => {
                self.placed_route(connection, placed, shard)
            }
            Some(_) | None => Route::Unplaced,
        };

        Some(match destination {
            Destination::Login => Route::Shard { shard: connection.entry, is_essential: true },
            // All other requests must wait for the login, which determines the tenant.
            _ if !has_login => Route::AwaitsLogin,
            Destination::Meta => Route::Shard { shard: ShardId::META, is_essential: false },
            Destination::Home
            | Destination::Receiver
            | Destination::Address(Address::Queue(_), _) => {
                Route::Shard { shard: home, is_essential: true }
            }
            Destination::Any { .. } => Route::Any,
            Destination::Monitoring { .. } => Route::Monitoring,
            Destination::Several(_) => Route::Several,
            Destination::Partition(stream, partition) => {
                match self.placements.find(tenant, stream) {
                    Some(placed) => route_to(placed, placed.shard(partition)),
                    None => Route::Unplaced,
                }
            }
            Destination::Address(Address::Subject(exchange, subject), key) => {
                match self.placements.capturing(tenant, exchange, subject) {
                    Some(placed) => {
                        let publisher = publisher_number(conn, request);
                        route_to(placed, placed.stream.shard_of(subject, key, publisher))
                    }
                    None => Route::Unplaced,
                }
            }
        })
    }

    /// Returns the route to `shard`, or to a former shard of the stream that needs a barrier first.
    #[inline]
    fn placed_route(
        &self,
        connection: &Connection,
        placed: &KnownPlacement,
        shard: ShardId,
    ) -> Route {
        // A former shard can still return earlier writes, unless it has got a barrier since the
        // move.
        for &(former, move_version) in &placed.former {
            if former == shard {
                continue;
            }
            let attachment = connection.shards.attachment(former);
            let has_sent_barrier = attachment.is_some_and(|it| it.barrier_version >= move_version);
            if !has_sent_barrier && self.can_return(former, connection) {
                return Route::AfterMove(former);
            }
        }
        Route::Placed(shard, placed.version)
    }

    /// Sends a request to its shard. No earlier request of the connection may be held.
    #[inline]
    pub(super) fn route(&mut self, cx: &mut Context<'_>, conn: ConnId, outgoing: OutgoingRequest) {
        // `route_session` and `route_directly` return the request unless they have sent or held it.
        let Some(outgoing) = self.route_session(cx, conn, outgoing) else { return };
        let Some(route) = self.find_route(conn, &outgoing.request) else { return };
        // Offer the request to a direct route between workers, which carries live messages. Skip
        // that for the records of a partition, because they have no order with live messages.
        let outgoing = match route {
            Route::Placed(..) | Route::AfterMove(_) => Some(outgoing),
            Route::Shard { .. }
            | Route::Unplaced
            | Route::Any
            | Route::Monitoring
            | Route::Several
            | Route::AwaitsLogin => self.route_directly(cx, conn, outgoing),
        };
        if let Some(outgoing) = outgoing {
            self.follow_route(cx, conn, route, outgoing);
        }
    }

    /// Sends a request on the route that was found for it, or holds it for a barrier or the login.
    #[inline]
    fn follow_route(
        &mut self,
        cx: &mut Context<'_>,
        conn: ConnId,
        route: Route,
        mut outgoing: OutgoingRequest,
    ) {
        let current_version = self.placements.version();
        let Some(connection) = self.connections.get_known_mut(conn) else { return };
        let home = connection.home();
        // A home that is available again can get writes, so it no longer counts as free of them.
        if connection.is_home_drained && self.paths.is_available(home) {
            connection.is_home_drained = false;
        }

        match route {
            Route::Shard { shard, is_essential } => {
                outgoing.is_essential = is_essential;
                self.send(cx, shard, conn, outgoing);
            }
            Route::Placed(shard, placed_version) => {
                let can_overtake = shard != home
                    && can_overtake_home(
                        connection,
                        &self.paths,
                        placed_version,
                        &outgoing.request,
                    );
                if can_overtake && self.can_home_return(conn) {
                    self.hold(cx, conn, Hold::HomeBarrier, outgoing);
                    self.send_barrier(cx, home, conn);
                } else {
                    self.send(cx, shard, conn, outgoing);
                }
            }
            // A partition has left `former`. Hold the request for a barrier on that shard, so that
            // it cannot overtake the writes that were sent there.
            Route::AfterMove(former) => {
                record_move_barrier(connection, former, current_version);
                self.hold(cx, conn, Hold::MoveBarriers(1), outgoing);
                self.send_barrier(cx, former, conn);
            }
            Route::Unplaced => {
                // A later request that uses a newer placement must wait for this one.
                connection.unplaced_since.get_or_insert(current_version);
                self.send(cx, home, conn, outgoing);
            }
            Route::Any => {
                if let Waiter::Session(id) = outgoing.waiter {
                    self.send_to_any(cx, conn, id, outgoing.request);
                } else {
                    self.send(cx, home, conn, outgoing);
                }
            }
            Route::Monitoring if is_monitoring_sent(connection, &self.paths, &outgoing.request) => {
                self.send(cx, home, conn, outgoing);
            }
            // The home is down, so the request succeeds without being sent.
            Route::Monitoring => self.complete(cx, home, conn, outgoing.waiter, Reply::Done),
            Route::Several => self.route_to_several(cx, conn, outgoing),
            Route::AwaitsLogin => {
                let entry = connection.entry;
                self.hold(cx, conn, Hold::Login, outgoing);
                let query =
                    OutgoingRequest::for_waiter(Waiter::Login, ShardRequest::DescribeLogin.into());
                self.send(cx, entry, conn, OutgoingRequest { is_essential: true, ..query });
            }
        }
    }

    /// Returns `true` if the home of a connection can still return one of its writes.
    fn can_home_return(&self, conn: ConnId) -> bool {
        self.connections
            .get(conn)
            .is_some_and(|connection| self.can_return(connection.home(), connection))
    }

    /// Sends a request to the home if it is available, and otherwise to another shard.
    pub(super) fn send_to_any(
        &mut self,
        cx: &mut Context<'_>,
        conn: ConnId,
        id: RequestId,
        request: Request,
    ) {
        let Some(connection) = self.connections.get_known(conn) else { return };
        let home = connection.home();
        let attached = connection.shards.attached();
        // Skip shard 0, because it has no copy of the streams.
        let others = attached.chain(self.shards()).filter(|shard| *shard != ShardId::META);
        let is_available = |shard: &ShardId| self.paths.is_available(*shard);
        let shard = [home].into_iter().chain(others).find(is_available).unwrap_or(home);

        if let Some(copy) = copy_for_any(&request, shard == home) {
            let outgoing = OutgoingRequest::for_waiter(Waiter::Any(id, Box::new(request)), copy);
            self.send(cx, shard, conn, OutgoingRequest { is_essential: true, ..outgoing });
        }
    }

    /// Routes a request that can concern several shards.
    fn route_to_several(&mut self, cx: &mut Context<'_>, conn: ConnId, outgoing: OutgoingRequest) {
        let id = if let Waiter::Session(id) = outgoing.waiter { Some(id) } else { None };
        let hops = outgoing.hops;
        match (outgoing.request, id) {
            (Request::Session(SessionRequest::Subscribe(subscribe)), _) => {
                self.subscribe(cx, conn, id, subscribe)
            }
            (Request::Session(SessionRequest::Link(request)), _) => {
                self.leaf_link_request(cx, conn, id, request)
            }
            (Request::Session(SessionRequest::Unsubscribe(number)), _) => {
                self.unsubscribe(cx, conn, id, number)
            }
            (Request::Session(SessionRequest::LimitSubscription { number, remaining }), _) => {
                self.limit_subscription(cx, conn, id, number, remaining);
            }
            (Request::Read(ReadRequest::Batches(read)), Some(id)) => {
                self.read(cx, conn, id, hops, read)
            }
            (Request::Read(ReadRequest::Tail(tail)), Some(id)) => {
                self.tail(cx, conn, id, hops, tail)
            }
            (Request::Read(ReadRequest::Inspect(inspect)), Some(id)) => {
                self.list(cx, conn, id, inspect)
            }
            (Request::Shard(_), Some(id)) => {
                // The only shard request that concerns several shards is a barrier.
                let attempts = 0;
                self.barrier(cx, conn, id, attempts);
            }
            // Drop a query without an id, because nobody would get its reply.
            _ => {}
        }
    }
}
