//! The broker interface of a cluster node, where the brokers can be on another node (ADR 66, 90).

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use broker::{BrokerEvent, RateLimit, TenantId};
use broker_api::{ConnId, Now, Request, RequestId, ShardId, StreamRef};
use bytes::Bytes;
use model::budget::MemoryAccount;
use shard_client::{Client, Gateway, ShardRouter};

use super::{BrokerApi, NewConnection, TenantEvent, WorkerSink};
use crate::clock::read_clocks;

/// Behind a shard connection, the leader checks the address of a new connection. It also sends the
/// connection's rate limits, and tells it if publishing is blocked.
impl BrokerApi for ShardRouter {
    type Completion = TenantEvent;

    fn event((tenant, event): &TenantEvent) -> (TenantId, Option<&BrokerEvent>) {
        (*tenant, Some(event))
    }

    fn router(&mut self) -> Option<&mut ShardRouter> {
        Some(self)
    }

    fn on_connect(&mut self, now: Now, conn: ConnId, new: NewConnection) -> bool {
        let client = Client {
            address: new.address,
            port: new.port,
            protocol: new.protocol,
            is_encrypted: new.is_encrypted,
            requires_login: new.requires_login,
            is_over_limit: new.is_over_limit,
            identity: new.identity,
            routing: new.routing,
        };
        match new.is_resumable {
            true => self.connect_resumable(now, conn, client),
            false => self.connect(now, conn, client),
        }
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
        Self::request(self, now, conn, token, request, port);
    }

    fn begin_batch(&mut self) {
        Self::begin_batch(self);
    }

    fn end_batch(&mut self, port: &mut dyn WorkerSink) {
        Self::end_batch(self, read_clocks(), port);
    }

    fn complete(&mut self, now: Now, completion: TenantEvent, port: &mut dyn WorkerSink) {
        self.on_event(now, ShardId::META, completion, port);
    }

    fn on_disconnect(&mut self, now: Now, conn: ConnId, port: &mut dyn WorkerSink) {
        self.disconnect(now, conn, port);
    }

    fn set_paused(&mut self, now: Now, conn: ConnId, paused: bool, port: &mut dyn WorkerSink) {
        Self::set_paused(self, now, conn, paused, port);
    }

    fn is_congested(&self, tenant: TenantId) -> bool {
        Self::is_congested(self) || self.is_tenant_congested(tenant)
    }

    fn is_publishing_blocked(&self, conn: ConnId) -> bool {
        self.tenants(conn).is_some_and(|tenants| tenants.is_publishing_blocked(conn))
    }

    fn set_overloaded(&self, overloaded: bool) {
        Self::set_overloaded(self, overloaded);
    }

    fn is_address_allowed(&self, address: IpAddr, unix_ms: i64) -> bool {
        let tenants = self.gateway(ShardId::META).and_then(Gateway::tenants);
        tenants.is_none_or(|tenants| tenants.is_address_allowed(address, unix_ms))
    }

    fn rate_limits(&self, conn: ConnId) -> Vec<RateLimit> {
        self.tenants(conn).map(|tenants| tenants.rate_limits(conn)).unwrap_or_default()
    }

    fn tenant(&self, conn: ConnId) -> TenantId {
        Self::tenant(self, conn)
    }

    fn memory_account(&self, conn: ConnId) -> Option<&Arc<MemoryAccount>> {
        Self::memory_account(self, conn)
    }

    fn stream_name(&self, conn: ConnId, stream: &StreamRef) -> Option<Bytes> {
        match (self.tenants(conn), stream) {
            (Some(tenants), _) => tenants.stream_name(conn, stream),
            (None, StreamRef::Name(name)) => Some(name.clone()),
            (None, StreamRef::Id(_)) => None,
        }
    }

    fn deadline(&self) -> Option<Instant> {
        self.broker_deadline()
    }

    fn post_due_timers(&mut self, now: Now) {
        Self::post_due_timers(self, now);
    }
}
