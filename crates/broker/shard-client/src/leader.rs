//! One worker's part of a leader: the brokers, and the connections of any node that they serve.

mod objects;
mod remote;
mod served;

use std::collections::BTreeMap;

use broker::{BrokerEvent, ConnectionSink, SlotDispatcher, TenantDispatcher, TenantId};
use broker_api::{ConnId, Notice, Now};

use self::served::{Connections, LeaderSink, RemoteConnection};
use crate::client::Client;
use crate::downlink::Downlink;
use crate::frame::FromLeader;
use crate::gate::QuorumGate;
use crate::transport::ShardConnectionId;
use crate::uploads::UploadAccess;
use crate::worker::{Output, WorkerSink};

/// The output in the gate above which the worker reads no more requests.
const CONGESTED_BYTES: usize = 64 << 20;

/// The approximate memory of a remote connection on the leader, with the broker's state of it.
const REMOTE_BYTES: usize = 512;

/// The brokers of one worker and their connections. It is idle while this node does not lead.
#[derive(Debug)]
pub(crate) struct Leader {
    dispatcher: SlotDispatcher,
    connections: Connections,
    remote_count: usize,
    /// Present if the node has an object tier.
    pub(crate) uploads: Option<UploadAccess>,
}

impl Leader {
    pub(crate) fn new(worker_index: u16, dispatcher: SlotDispatcher) -> Self {
        let connections = Connections { worker_index, ..Connections::default() };
        Self { dispatcher, connections, remote_count: 0, uploads: None }
    }

    pub(crate) fn epoch(&self) -> Option<u64> {
        self.connections.epoch
    }

    pub(crate) fn begin_epoch(&mut self, epoch: u64) {
        self.connections.epoch = Some(epoch);
        self.connections.is_deposed = false;
    }

    /// Returns `true` if the brokers have closed, and the epoch has yet to end.
    pub(crate) fn is_closed(&self) -> bool {
        self.epoch().is_some() && self.tenants().is_none_or(TenantDispatcher::is_closed)
    }

    /// Stops all output, and returns the connections of this node, which must be disconnected.
    pub(crate) fn end_epoch(&mut self) -> Vec<ConnId> {
        // No further round will be confirmed, so no connection may wait for one.
        self.close_unlinked(u64::MAX);
        let connections = &mut self.connections;
        connections.epoch = None;
        connections.is_deposed = true;
        connections.closed.clear();
        connections.dropped_messages += connections.gate.live_messages() as u64;
        connections.gate.discard();
        let all = connections.slots.iter_from(connections.worker_index, 0).flatten();
        all.filter(|(_, served)| served.remote.is_none()).map(|(conn, _)| conn).collect()
    }

    pub(crate) fn tenants(&self) -> Option<&TenantDispatcher> {
        self.dispatcher.get()
    }

    pub(crate) fn gate(&self) -> &QuorumGate {
        &self.connections.gate
    }

    pub(crate) fn gate_mut(&mut self) -> &mut QuorumGate {
        &mut self.connections.gate
    }

    pub(crate) fn begin_round(&mut self) -> Option<u64> {
        self.connections.gate.begin_round()
    }

    pub(crate) fn shard_conns(&self) -> &BTreeMap<ShardConnectionId, Downlink> {
        &self.connections.shard_conns
    }

    pub(crate) fn shard_conns_mut(&mut self) -> &mut BTreeMap<ShardConnectionId, Downlink> {
        &mut self.connections.shard_conns
    }

    /// Returns the number of live messages that the end of an epoch or of a shard connection has
    /// kept from their receivers.
    pub(crate) fn dropped_messages(&self) -> u64 {
        self.connections.dropped_messages
    }

    pub(crate) fn remote_count(&self) -> usize {
        self.remote_count
    }

    /// Returns `true` if the brokers of this worker know the connection.
    #[inline]
    pub(crate) fn serves(&self, conn: ConnId) -> bool {
        self.connections.slots.get(conn).is_some()
    }

    /// Calls the brokers, if they are open.
    #[inline]
    pub(crate) fn call(
        &mut self,
        worker: &mut dyn WorkerSink,
        call: impl FnOnce(&mut TenantDispatcher, &mut dyn ConnectionSink),
    ) {
        if let Some(tenants) = self.dispatcher.get_mut() {
            call(tenants, &mut LeaderSink(&mut self.connections, worker));
        }
    }

    pub(crate) fn post_due_timers(&mut self, now: Now) {
        if let Some(tenants) = self.dispatcher.get_mut() {
            tenants.post_due_timers(now);
        }
    }

    pub(crate) fn begin_batch(&mut self) {
        if let Some(tenants) = self.dispatcher.get_mut() {
            tenants.begin_batch();
        }
    }

    /// Registers a connection of this node. Returns `false` if the brokers refuse it.
    pub(crate) fn connect(&mut self, now: Now, conn: ConnId, client: &Client) -> bool {
        !self.connections.slots.is_taken(conn) && self.register(now, conn, client, None)
    }

    /// Registers a connection of any node with the brokers. Returns `false` if they refuse it.
    /// `remote` is `None` for a client of this node.
    fn register(
        &mut self,
        now: Now,
        conn: ConnId,
        client: &Client,
        remote: Option<Box<RemoteConnection>>,
    ) -> bool {
        let Some(tenants) = self.dispatcher.get_mut() else { return false };

        let address = client.address.ip();
        let register = |tenants: &mut TenantDispatcher| match &client.identity {
            Some(identity) => tenants.set_authenticated(now, conn, Some(address), identity.clone()),
            None => tenants.on_connect(
                conn,
                address,
                client.port,
                client.protocol,
                client.requires_login,
            ),
        };
        // For a client of another node, also tell the brokers which node that is.
        let downlink =
            remote.as_ref().and_then(|remote| self.connections.shard_conns.get(&remote.shard_conn));
        let is_accepted = match downlink {
            Some(downlink) => tenants.register_remote(conn, &downlink.transport.peer, register),
            None => register(tenants),
        };

        if is_accepted {
            if client.is_over_limit {
                tenants.mark_over_limit(conn);
            }
            self.connections.slots.insert(conn, client.protocol, remote);
        }
        is_accepted
    }

    pub(crate) fn disconnect(&mut self, now: Now, conn: ConnId, worker: &mut dyn WorkerSink) {
        self.connections.slots.remove(conn);
        self.dispatcher.on_disconnect(now, conn, &mut LeaderSink(&mut self.connections, worker));
    }

    pub(crate) fn on_event(
        &mut self,
        now: Now,
        event: (TenantId, BrokerEvent),
        worker: &mut dyn WorkerSink,
    ) {
        self.dispatcher.on_event(now, event, &mut LeaderSink(&mut self.connections, worker));
    }

    /// Sends output that another worker has made.
    pub(crate) fn forward(&mut self, conn: ConnId, output: Output, worker: &mut dyn WorkerSink) {
        self.connections.send(conn, output, worker);
    }

    /// Sends the output of a round that a quorum has confirmed.
    pub(crate) fn release(&mut self, round: u64, worker: &mut dyn WorkerSink) {
        if self.connections.gate.is_in_flight(round) {
            self.close_unlinked(round);
        }
        for (conn, output) in self.connections.gate.release(round) {
            self.connections.send_admitted(conn, output, worker);
        }
    }

    /// Returns `true` if the next leader can miss the effect of a request that is executed now.
    #[inline]
    pub(crate) fn has_handover_snapshot(&self) -> bool {
        self.tenants().is_some_and(|dispatcher| dispatcher.tenants().has_handover_snapshot())
    }

    /// Gives the connections the keys of their carried state, and closes those that cannot continue.
    /// Returns `false` if the state could not be stored.
    pub(crate) fn send_handover_notices(&mut self, worker: &mut dyn WorkerSink) -> bool {
        let index = self.connections.worker_index;
        let notices =
            self.tenants().and_then(|dispatcher| dispatcher.tenants().handover_notices(index));
        let Some(notices) = notices else { return false };

        for (conn, notice) in notices {
            // The next leader would wait for ever for an acknowledgement that the state lacks.
            let remote = self.connections.slots.remote(conn);
            let is_outdated = remote
                .is_some_and(|remote| remote.has_late_request || remote.has_waiting_changes());
            let notice = if is_outdated { Notice::BrokerClosed } else { notice };
            self.connections.send_admitted(conn, Output::Notice(notice), worker);
        }
        true
    }

    /// Tells the node of a remote publisher to slow it down.
    pub(crate) fn pace(&mut self, publisher: ConnId) {
        self.connections.send_control(publisher, &FromLeader::Pace);
    }

    /// Records whether a client reads slowly.
    pub(crate) fn set_paused(
        &mut self,
        now: Now,
        conn: ConnId,
        paused: bool,
        worker: &mut dyn WorkerSink,
    ) {
        if let Some(served) = self.connections.slots.get_mut(conn) {
            served.is_client_paused = paused;
            self.update_pause(now, conn, worker);
        }
    }

    fn update_pause(&mut self, now: Now, conn: ConnId, worker: &mut dyn WorkerSink) {
        // The connection can have ended since its change was recorded.
        let Some(served) = self.connections.slots.get_mut(conn) else { return };
        let paused = served.is_client_paused || served.is_throttled;
        if served.is_paused != paused {
            served.is_paused = paused;
            self.call(worker, |tenants, sink| tenants.set_paused(now, conn, paused, sink));
        }
    }

    /// Tells the node of a remote connection if its tenant or the tenant's memory quota has changed.
    fn update_tenant(&mut self, conn: ConnId) {
        let (Some(tenants), Some(remote)) =
            (self.dispatcher.get(), self.connections.slots.remote(conn))
        else {
            // The brokers are gone, or the connection is local or has ended.
            return;
        };

        let account = tenants.memory_account(conn);
        let quota = Some(account.quota()).filter(|quota| *quota < account.limit());
        let tenant = tenants.tenant_of(conn);
        remote.tenant = tenant;
        if remote.announced_tenant != (tenant, quota) {
            remote.announced_tenant = (tenant, quota);
            self.connections.send_control(conn, &FromLeader::Tenant(tenant, quota));
        }
    }

    /// Applies the changes of flow control that were recorded since the last poll. They arise while
    /// the brokers send output, when the brokers cannot be called back.
    pub(crate) fn update_flow(&mut self, now: Now, worker: &mut dyn WorkerSink) {
        let connections = &mut self.connections;
        // Notify the connections whose broker has closed.
        for conn in std::mem::take(&mut connections.closed) {
            connections.send_admitted(conn, Output::Notice(Notice::BrokerClosed), worker);
        }

        // Resume the throttled connections whose output has caught up. The others stay in the list.
        for conn in std::mem::take(&mut connections.throttled) {
            if connections.is_behind(conn) {
                connections.throttled.push(conn);
            } else if let Some(served) = connections.slots.get_mut(conn) {
                served.is_throttled = false;
                connections.changed.push(conn);
                connections.schedule(conn, worker);
            }
        }

        // These connections may have a new tenant, or need their deliveries paused or resumed.
        for conn in std::mem::take(&mut connections.changed) {
            self.update_tenant(conn);
            self.update_pause(now, conn, worker);
        }
    }

    /// Continues the downloads of the objects that other nodes have uploaded.
    #[inline]
    pub(crate) fn poll_objects(&mut self, now: Now) {
        objects::poll(now.instant, &mut self.connections);
    }

    /// Returns `true` if [`Leader::update_flow`] has work to do.
    pub(crate) fn has_flow_changes(&self) -> bool {
        let connections = &self.connections;
        !connections.changed.is_empty()
            || !connections.closed.is_empty()
            || connections.throttled.iter().any(|conn| !connections.is_behind(*conn))
    }

    /// Returns `true` if no request of a tenant must be executed now.
    pub(crate) fn is_congested(&self, tenant: TenantId) -> bool {
        self.epoch().is_some()
            && (self.gate().memory() > CONGESTED_BYTES
                || self.tenants().is_some_and(|tenants| tenants.is_congested(tenant)))
    }

    pub(crate) fn memory(&self) -> usize {
        let Connections { slots, gate, shard_conns, waiting_bytes, .. } = &self.connections;
        let of_shard_conns: usize = shard_conns.values().map(Downlink::memory).sum();
        slots.memory()
            + gate.memory()
            + of_shard_conns
            + waiting_bytes
            + self.remote_count * REMOTE_BYTES
    }
}
