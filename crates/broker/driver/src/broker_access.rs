//! The broker interface that workers use. It is a trait so that tests can substitute a fake broker.

#[cfg(feature = "cluster")]
mod router;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

#[cfg(not(feature = "cluster"))]
pub use broker::ConnectionSink as WorkerSink;
use broker::{BrokerEvent, RateLimit, SlotDispatcher, TenantId};
use broker_api::{ClientLabel, ConnId, Now, Request, RequestId, RequestQueue, StreamRef};
use bytes::Bytes;
use model::budget::MemoryAccount;
use security::Identity;
#[cfg(feature = "cluster")]
pub use shard_client::WorkerSink;

/// A broker event together with the tenant that it belongs to.
pub(crate) type TenantEvent = (TenantId, BrokerEvent);

/// A connection whose session is about to start.
#[derive(Debug)]
pub struct NewConnection {
    /// The address of the peer.
    pub address: SocketAddr,
    /// The port of the listener.
    pub port: u16,
    /// Index of the protocol in the settings.
    pub protocol: u8,
    /// Whether the connection is encrypted.
    pub is_encrypted: bool,
    /// Whether the client must authenticate before any request is served.
    pub requires_login: bool,
    /// Whether the connection is over its port's limit, so that its authentication fails.
    pub is_over_limit: bool,
    /// Whether the session can continue after a failover.
    pub is_resumable: bool,
    /// The way in which the connection uses data shards.
    pub routing: broker_api::ShardRouting,
    /// The identity of a connection that the server has made itself.
    pub identity: Option<Identity>,
}

/// Handles the requests of one worker's connections. Output goes to the sink, in the same call or
/// in a later one. Calls are never reentrant.
pub trait BrokerApi: Send + 'static {
    /// The event type that the storage engine's thread posts to the worker's queue.
    type Completion: Send + 'static;

    /// Returns the tenant of a completion, and its event unless the broker is a fake.
    fn event(_: &Self::Completion) -> (TenantId, Option<&BrokerEvent>) {
        (broker::DEFAULT_TENANT_ID, None)
    }

    /// Returns the router of a worker in a cluster.
    #[cfg(feature = "cluster")]
    #[inline]
    fn router(&mut self) -> Option<&mut shard_client::ShardRouter> {
        None
    }

    /// Registers a new connection. Returns `false` if its port currently accepts no connections, or
    /// if its identity is not accepted.
    fn on_connect(&mut self, _: Now, _conn: ConnId, _: NewConnection) -> bool {
        true
    }

    /// Executes a request.
    fn request(
        &mut self,
        now: Now,
        conn: ConnId,
        token: Option<RequestId>,
        request: Request,
        port: &mut dyn WorkerSink,
    );

    /// Executes and removes some of the publishes at the front of a queue. If it removes none, the
    /// worker passes the first one to [`BrokerApi::request`].
    fn publish_run(&mut self, _: Now, _: ConnId, _: &mut RequestQueue, _: &mut dyn WorkerSink) {}

    /// Allows the broker to delay the writes of publishes until [`BrokerApi::end_batch`].
    fn begin_batch(&mut self) {}

    /// Submits the delayed writes. The worker calls it before it waits.
    fn end_batch(&mut self, _port: &mut dyn WorkerSink) {}

    /// Handles an event from the worker queue, such as a completed write.
    fn complete(&mut self, now: Now, completion: Self::Completion, port: &mut dyn WorkerSink);

    /// Removes a connection after its last request.
    fn on_disconnect(&mut self, now: Now, conn: ConnId, port: &mut dyn WorkerSink);

    /// Pauses or resumes the deliveries that can wait. Called when the connection's pending output
    /// crosses a water mark or its session's send queue fills up.
    fn set_paused(&mut self, now: Now, conn: ConnId, paused: bool, port: &mut dyn WorkerSink);

    /// Returns `true` if the sockets of a tenant should not be read, because its messages or the
    /// storage write queue take too much memory.
    fn is_congested(&self, _tenant: TenantId) -> bool {
        false
    }

    /// Returns `true` if a new session must be told that publishing is blocked. Later changes
    /// arrive as notices.
    fn is_publishing_blocked(&self, _conn: ConnId) -> bool {
        false
    }

    /// Sets whether this worker is overloaded, in which case the broker defers optional work.
    fn set_overloaded(&self, _overloaded: bool) {}

    /// Returns `true` if connections from the address are accepted.
    fn is_address_allowed(&self, _address: IpAddr, _unix_ms: i64) -> bool {
        true
    }

    /// Returns the rate limits that apply to a connection before it authenticates.
    fn rate_limits(&self, _conn: ConnId) -> Vec<RateLimit> {
        Vec::new()
    }

    /// Tells the broker the client id in `label`, and returns it with the user and the tenant. In a
    /// cluster, the router exchanges these names with the worker instead.
    fn complete_label(&self, _conn: ConnId, label: &ClientLabel) -> ClientLabel {
        label.clone()
    }

    /// Returns the tenant of a connection.
    fn tenant(&self, _conn: ConnId) -> TenantId {
        0
    }

    /// Returns the memory account of a connection's tenant, or that of the default tenant for an
    /// unknown connection. `None` charges connections only to the budget.
    fn memory_account(&self, _conn: ConnId) -> Option<&Arc<MemoryAccount>> {
        None
    }

    /// Resolves a stream reference, which may be an id, to the stream's name.
    fn stream_name(&self, _conn: ConnId, _stream: &StreamRef) -> Option<Bytes> {
        None
    }

    /// Returns the time at which [`BrokerApi::post_due_timers`] must be called.
    fn deadline(&self) -> Option<Instant>;

    /// Posts events to this worker's queue that fire the due timers, if there are any.
    fn post_due_timers(&mut self, now: Now);
}

/// While the host has no tenants, the worker has no connections and refuses new ones.
impl BrokerApi for SlotDispatcher {
    type Completion = TenantEvent;

    fn event((tenant, event): &TenantEvent) -> (TenantId, Option<&BrokerEvent>) {
        (*tenant, Some(event))
    }

    fn on_connect(&mut self, now: Now, conn: ConnId, new: NewConnection) -> bool {
        let Some(tenants) = self.get_mut() else { return false };
        let address = new.address.ip();
        let is_accepted = match new.identity {
            Some(identity) => tenants.set_authenticated(now, conn, Some(address), identity),
            None => tenants.on_connect(conn, address, new.port, new.protocol, new.requires_login),
        };
        if is_accepted && new.is_over_limit {
            tenants.mark_over_limit(conn);
        }
        is_accepted
    }

    #[inline]
    fn request(
        &mut self,
        now: Now,
        conn: ConnId,
        token: Option<RequestId>,
        request: Request,
        port: &mut dyn WorkerSink,
    ) {
        if let Some(tenants) = self.get_mut() {
            tenants.request(now, conn, token, request, port);
        }
    }

    fn publish_run(
        &mut self,
        now: Now,
        conn: ConnId,
        requests: &mut RequestQueue,
        port: &mut dyn WorkerSink,
    ) {
        if let Some(tenants) = self.get_mut() {
            tenants.publish_run(now, conn, requests, port);
        }
    }

    fn begin_batch(&mut self) {
        if let Some(tenants) = self.get_mut() {
            tenants.begin_batch();
        }
    }

    fn end_batch(&mut self, port: &mut dyn WorkerSink) {
        if let Some(tenants) = self.get_mut() {
            tenants.end_batch(port);
        }
    }

    fn complete(&mut self, now: Now, completion: Self::Completion, port: &mut dyn WorkerSink) {
        Self::on_event(self, now, completion, port);
    }

    fn on_disconnect(&mut self, now: Now, conn: ConnId, port: &mut dyn WorkerSink) {
        Self::on_disconnect(self, now, conn, port);
    }

    fn set_paused(&mut self, now: Now, conn: ConnId, paused: bool, port: &mut dyn WorkerSink) {
        if let Some(tenants) = self.get_mut() {
            tenants.set_paused(now, conn, paused, port);
        }
    }

    fn is_congested(&self, tenant: TenantId) -> bool {
        self.get().is_some_and(|tenants| tenants.is_congested(tenant))
    }

    fn is_publishing_blocked(&self, conn: ConnId) -> bool {
        self.get().is_some_and(|tenants| tenants.is_publishing_blocked(conn))
    }

    fn set_overloaded(&self, overloaded: bool) {
        if let Some(tenants) = self.get() {
            tenants.set_overloaded(overloaded);
        }
    }

    fn is_address_allowed(&self, address: IpAddr, unix_ms: i64) -> bool {
        self.get().is_some_and(|tenants| tenants.is_address_allowed(address, unix_ms))
    }

    fn rate_limits(&self, conn: ConnId) -> Vec<RateLimit> {
        self.get().map(|tenants| tenants.rate_limits(conn)).unwrap_or_default()
    }

    fn complete_label(&self, conn: ConnId, label: &ClientLabel) -> ClientLabel {
        self.get().map_or_else(|| label.clone(), |tenants| tenants.complete_label(conn, label))
    }

    fn tenant(&self, conn: ConnId) -> TenantId {
        self.get().map_or(0, |tenants| tenants.tenant_of(conn))
    }

    fn memory_account(&self, conn: ConnId) -> Option<&Arc<MemoryAccount>> {
        Some(self.get()?.memory_account(conn))
    }

    fn stream_name(&self, conn: ConnId, stream: &StreamRef) -> Option<Bytes> {
        self.get()?.stream_name(conn, stream)
    }

    fn deadline(&self) -> Option<Instant> {
        self.get()?.deadline()
    }

    fn post_due_timers(&mut self, now: Now) {
        if let Some(tenants) = self.get_mut() {
            tenants.post_due_timers(now);
        }
    }
}
