//! The requests of routers: logins from other shards, placement watchers and shard channels (ADR
//! 91).
//!
//! A router is the part of a worker that sends each request to its shard. It watches the
//! placements, which name the shard of each partition. It also carries the shard channels (`Pipe`
//! in the requests), over which the brokers of two shards exchange frames.
//!
//! A tenant's home is the shard that owns its catalog. A tenant channel carries the messages of one
//! tenant over a shard channel, and opens once the other shard has applied its copy of that
//! catalog. A scope is a set of tables that is copied in this way. A kernel is the set of brokers
//! on one shard.
//!
//! `self.first` is this worker's handle of the default tenant, and `tenants.first` is its broker.

use std::sync::{Arc, Mutex, PoisonError};

use broker_api::{
    ConnId, Login, Notice, Now, Reply, RequestError, RequestId, ShardId, ShardNotice, ShardRequest,
};
use bytes::Bytes;
use hashbrown::{HashMap, HashSet};
use storage::{Op, WriteMode};

use super::{TenantDispatcher, reply_if_requested};
use crate::broker::handle::TenantHandle;
use crate::context::metrics::add;
use crate::context::sink::{ConnectionSink, ReplyTo};
use crate::context::tables::table;
use crate::request_context::RequestContext;
use crate::sharding::shards::ShardEvent;
use crate::sharding::shards::feed::{FeedSource, row_op};
use crate::sharding::shards::message::{CopiedTable, Frame, Scope};
use crate::sharding::shards::shard_channel::{ShardChannelId, ShardChannelKey};
use crate::tenants::TenantId;
use crate::tenants::epoch_key;
use crate::tenants::meta_copy::ReceivedRows;

/// The number of handled bytes for which the other end of a shard channel gets credit at once.
const CREDIT_BYTES: usize = 1 << 20;

/// The connections of one worker that routers use for their own purposes.
#[derive(Debug, Default)]
pub(super) struct RouterConnections {
    shard_channels: HashMap<ConnId, ShardChannelEnd>,
    watchers: HashSet<ConnId>,
    /// The connections whose last `Adopt` has failed. They must not be served as anonymous clients.
    refused: HashMap<ConnId, RequestError>,
}

#[derive(Debug)]
struct ShardChannelEnd {
    id: ShardChannelId,
    /// The epoch of the initiator.
    epoch: u64,
    handling_lock: Arc<Mutex<()>>,
    /// The handled bytes for which the other end has no credit yet.
    handled_bytes: usize,
    meta: ReceivedRows,
}

impl ShardChannelEnd {
    /// Counts a received frame of `bytes` bytes. Once enough have accumulated, returns the credit
    /// that lets the peer send as many again.
    #[inline]
    fn count_received(&mut self, frame: &Frame, bytes: usize) -> Option<u64> {
        if !matches!(frame, Frame::Credit(_)) {
            self.handled_bytes += bytes;
        }
        if self.handled_bytes < CREDIT_BYTES {
            return None;
        }
        Some(std::mem::take(&mut self.handled_bytes) as u64)
    }
}

impl TenantDispatcher {
    /// Returns the tenant and the identity of a connection, for [`ShardRequest::Adopt`].
    pub fn login(&self, conn: ConnId) -> Option<Login> {
        let handle = self.handle(conn);
        (!handle.is_closed()).then(|| handle.broker.shared.login(conn))
    }

    /// Returns the error for the requests of a connection that this kernel cannot authorize.
    #[inline]
    pub(super) fn refusal(&self, conn: ConnId) -> Option<RequestError> {
        if !self.tenants.meta.is_usable() {
            return Some(RequestError::ShardUnavailable);
        }
        let refused = &self.routers.refused;
        if refused.is_empty() { None } else { refused.get(&conn).cloned() }
    }

    /// Executes a request of a router.
    pub(super) fn shard_request(
        &mut self,
        now: Now,
        conn: ConnId,
        request_id: Option<RequestId>,
        request: ShardRequest,
        sink: &mut dyn ConnectionSink,
    ) {
        if self.handle(conn).is_closed() {
            sink.notice(conn, Notice::BrokerClosed);
            return;
        }

        // Each arm that does not return is answered with this result after the match.
        let mut result = Ok(());
        match request {
            // A message of a shard channel has no reply.
            ShardRequest::Pipe(bytes) => {
                self.receive(now, conn, &bytes, sink);
                return;
            }
            ShardRequest::OpenPipe { peer, is_initiator, epoch } => {
                let key = ShardChannelKey { peer, is_initiator };
                result = self.open_shard_channel(now, conn, key, epoch, sink);
            }
            ShardRequest::WatchPlacement => {
                // Register the router without an address, so that no ban can disconnect it.
                self.tenants.first.shared.peers.insert(conn, None);
                self.routers.watchers.insert(conn);
                self.tenants.shard_channels().watch(conn);
                self.send_output(now, conn, sink);
            }
            ShardRequest::DescribeLogin => {
                let login = self.handle(conn).broker.shared.login(conn);
                sink.notice(conn, ShardNotice::Login(login).into());
            }
            ShardRequest::Adopt(login) => {
                result = self.adopt(now, conn, *login, sink);
                // Remember a failure, so that the connection's later requests are refused with it.
                match result.clone() {
                    Ok(()) => self.routers.refused.remove(&conn),
                    Err(error) => self.routers.refused.insert(conn, error),
                };
            }
            ShardRequest::PublishDirectly => {
                self.with_connection(conn, |handle| handle.direct_publishers.insert(conn));
            }
            ShardRequest::IdentifyPublisher { client, user } => {
                self.with_connection(conn, |handle| {
                    handle.identify_publisher(conn, &client, &user)
                });
            }
            ShardRequest::EndRead(read) => {
                let tenant = self.tenant_of(conn);
                self.in_tenant(now, tenant, sink, |handle, cx| {
                    handle.read_handler().end_read(cx, conn, read)
                });
            }
            ShardRequest::CountFetched { records, bytes } => {
                self.handle(conn).broker.shared.counters.add_fetched_elsewhere(records, bytes);
            }
            ShardRequest::Direct(request) => {
                let tenant = self.tenant_of(conn);
                self.in_tenant(now, tenant, sink, |handle, cx| {
                    handle.direct_request(cx, conn, request)
                });
            }
            ShardRequest::ResumeRetained(unsent) => {
                let tenant = self.tenant_of(conn);
                self.in_tenant(now, tenant, sink, |handle, cx| {
                    handle.deliver_unsent_retained(cx, conn, unsent)
                });
            }

            // The handlers of these requests send the replies.
            ShardRequest::AwaitPublishes(stage) => {
                let tenant = self.tenant_of(conn);
                let reply_to = ReplyTo { conn, request_id };
                self.in_tenant(now, tenant, sink, |handle, cx| {
                    handle.await_publishes(cx, reply_to, stage)
                });
                return;
            }
            ShardRequest::Reclaim(key) => {
                let tenant = self.tenant_of(conn);
                let reply_to = ReplyTo { conn, request_id };
                self.in_tenant(now, tenant, sink, |handle, cx| handle.reclaim(cx, reply_to, key));
                return;
            }
            ShardRequest::ReclaimRecorded(recorded) => {
                let tenant = self.tenant_of(conn);
                let reply_to = ReplyTo { conn, request_id };
                self.in_tenant(now, tenant, sink, |handle, cx| {
                    handle.reclaim_recorded(cx, reply_to, recorded)
                });
                return;
            }
            ShardRequest::Barrier => {
                let reply_to = ReplyTo { conn, request_id };
                self.with_connection(conn, |handle| handle.pass_barrier(now, reply_to, sink));
                return;
            }
        }

        let reply = result.map_or_else(Reply::Error, |()| Reply::Done);
        reply_if_requested(sink, conn, request_id, reply);
    }

    /// Gives a connection the tenant and the identity with which it has logged in on another shard.
    fn adopt(
        &mut self,
        now: Now,
        conn: ConnId,
        login: Login,
        sink: &mut dyn ConnectionSink,
    ) -> Result<(), RequestError> {
        // A login cannot be checked before this shard has its copy of the users and roles.
        if !self.tenants.meta.is_usable() {
            return Err(RequestError::ShardUnavailable);
        }

        let old_limits = self.rate_limits(conn);
        if self.tenant_of(conn) != login.tenant {
            self.leave_tenant(now, conn, sink);
            self.assign(conn, login.tenant, |_| ()).ok_or(RequestError::ShardUnavailable)?;
        }
        self.tenants.first.shared.peers.insert(conn, login.address);
        self.tenants.first.shared.peers.set_label(conn, login.label.clone());

        self.with_connection(conn, |handle| -> Result<(), RequestError> {
            let client = login.client.clone();
            let user = login.unverified_user.clone();
            handle.adopt(now, conn, login, sink)?;
            handle.on_login(conn, sink);
            if !user.is_empty() {
                handle.on_unverified_login(conn, &client, &user);
            }
            Ok(())
        })?;

        let limits = self.rate_limits(conn);
        if limits != old_limits {
            sink.set_rate_limit(conn, &limits);
        }
        Ok(())
    }

    /// Removes what a router has used a closed connection for.
    pub(super) fn end_router_connection(
        &mut self,
        now: Now,
        conn: ConnId,
        sink: &mut dyn ConnectionSink,
    ) {
        let RouterConnections { shard_channels, watchers, refused } = &mut self.routers;
        if shard_channels.is_empty() && watchers.is_empty() && refused.is_empty() {
            return;
        }

        refused.remove(&conn);
        if watchers.remove(&conn) {
            self.tenants.shard_channels().unwatch(conn);
        }
        if let Some(end) = shard_channels.remove(&conn) {
            let _handling_guard = end.handling_lock.lock().unwrap_or_else(PoisonError::into_inner);
            self.close_shard_channel(now, end.id, sink);
        }
    }

    /// Runs a handler on the broker of a tenant, if this kernel has one.
    fn in_tenant(
        &mut self,
        now: Now,
        tenant: TenantId,
        sink: &mut dyn ConnectionSink,
        handler: impl FnOnce(&mut TenantHandle, &mut RequestContext<'_>),
    ) {
        if tenant == 0 {
            self.first.with_context(now, sink, handler);
        } else {
            self.with_tenant(tenant, |handle| handle.with_context(now, sink, handler));
        }
    }

    /// Makes a connection this kernel's end of a shard channel, in place of any earlier one. Fails
    /// with `Fenced` if the initiator's shard is known to have a newer epoch.
    fn open_shard_channel(
        &mut self,
        now: Now,
        conn: ConnId,
        key: ShardChannelKey,
        epoch: u64,
        sink: &mut dyn ConnectionSink,
    ) -> Result<(), RequestError> {
        let shard_channels = self.tenants.shard_channels().clone();
        let ShardChannelKey { peer, is_initiator } = key;
        if peer == shard_channels.own() || self.routers.shard_channels.contains_key(&conn) {
            return Err(RequestError::InUse);
        }

        // This lock ensures that no message of the old channel is handled after the new one opens.
        let handling_lock = shard_channels.handling_lock(key);
        let guard = handling_lock.lock().unwrap_or_else(PoisonError::into_inner);
        if !is_initiator {
            self.admit_epoch(peer, epoch)?;
        }

        if let Some(old) = shard_channels.current(key) {
            self.close_shard_channel(now, old, sink);
        }
        let id = shard_channels.open(key, conn);
        // The initiator's end is usable at once. The other end waits for this `Hello`.
        if is_initiator {
            shard_channels.send(id, &Frame::Hello(id.generation));
            shard_channels.accept(id);
        }
        drop(guard);

        // Register the router without an address, so that no ban can disconnect it.
        self.tenants.first.shared.peers.insert(conn, None);
        let end = ShardChannelEnd {
            id,
            epoch,
            handling_lock,
            handled_bytes: 0,
            meta: ReceivedRows::default(),
        };
        self.routers.shard_channels.insert(conn, end);
        Ok(())
    }

    /// Records the epoch of a peer that opens a shard channel. Fails if a newer one is known.
    fn admit_epoch(&self, peer: ShardId, epoch: u64) -> Result<(), RequestError> {
        let shard_channels = self.tenants.shard_channels();
        let row = self.tenants.engine.get(table::NODE, &epoch_key(peer));
        let stored_epoch =
            row.and_then(|row| row[..].try_into().ok()).map_or(0, u64::from_be_bytes);
        if epoch < stored_epoch.max(shard_channels.newest_epoch(peer)) {
            return Err(RequestError::Fenced);
        }

        // Use 0 as the number of the shard channel until the initiator's `Hello` brings it.
        shard_channels.admit(peer, (epoch, 0));
        Ok(())
    }

    /// Ends a shard channel and its tenant channels. The caller holds the shard channel's handling
    /// lock.
    fn close_shard_channel(&mut self, now: Now, id: ShardChannelId, sink: &mut dyn ConnectionSink) {
        // The shard channel can already have failed, or have been replaced.
        let Some(closed) = self.tenants.shard_channels().close(id) else { return };
        sink.notice(closed.conn, Notice::BrokerClosed);
        for tenant in closed.tenants {
            self.in_tenant(now, tenant, sink, |handle, cx| {
                handle.on_channel_closed(cx, id.channel())
            });
        }
    }

    /// Handles a message from the other end of a shard channel.
    fn receive(&mut self, now: Now, conn: ConnId, bytes: &Bytes, sink: &mut dyn ConnectionSink) {
        // The connection has no shard channel if its opening was refused.
        let Some(end) = self.routers.shard_channels.get_mut(&conn) else { return };
        let id = end.id;
        let shard_channels = self.tenants.shard_channels().clone();

        // Another worker can open a channel that replaces this one. It takes the same lock, so no
        // message of this channel is handled after that.
        let handling_lock = end.handling_lock.clone();
        let _handling_guard = handling_lock.lock().unwrap_or_else(PoisonError::into_inner);
        if !shard_channels.is_open(id) {
            return;
        }

        let frame = match Frame::decode(bytes) {
            Ok(frame) => frame,
            Err(error) => {
                tracing::error!(
                    shard = %id.peer,
                    error,
                    "failed to decode a message of another shard; run the same version on all nodes"
                );
                shard_channels.reset(id);
                return;
            }
        };

        // Credit frames need no credit and bypass the channel's queue, so that two ends without
        // credit cannot wait for each other.
        if let Some(credit) = end.count_received(&frame, bytes.len()) {
            sink.notice(conn, ShardNotice::Pipe(Frame::Credit(credit).encode()).into());
        }

        let epoch = end.epoch;
        match frame {
            Frame::Update(update) => match update.scope {
                Scope::Meta => self.tenants.on_meta_update(id, self.worker, &mut end.meta, update),
                Scope::Catalog(tenant) => self.in_tenant(now, tenant, sink, |handle, cx| {
                    handle.on_catalog_update(cx, id, update)
                }),
            },
            Frame::Audit(events) => self.tenants.first.shared.receive_audit(events),
            Frame::ClientHistory(tenant, records) => self.in_tenant(now, tenant, sink, |_, cx| {
                for (name, record) in records {
                    cx.shared.add_client_record(&name, record);
                }
            }),
            Frame::Hello(number) => self.on_hello(id, epoch, number),
            Frame::Credit(bytes) => shard_channels.on_credit(id, bytes),
            Frame::Offer(tenant) => self.join(id.peer, tenant),
            Frame::Join(scope) => self.on_join(now, id, scope, sink),
            Frame::Applied(scope, version) => {
                self.open_tenant_channel(now, id, scope, sink);
                shard_channels.on_applied(id, scope, version);
            }
            Frame::Tenant(tenant, message) => {
                let channel = id.channel();
                self.in_tenant(now, tenant, sink, |handle, cx| {
                    handle.on_tenant_message(cx, channel, message)
                });
            }
        }
    }

    /// Stores the initiator's epoch, so that no later leader of this shard accepts an older one.
    fn on_hello(&self, shard_channel: ShardChannelId, epoch: u64, number: u64) {
        let is_newest = self.tenants.shard_channels().admit(shard_channel.peer, (epoch, number));
        if !is_newest {
            self.tenants.shard_channels().reset(shard_channel);
            return;
        }

        let row = row_op(table::NODE, &epoch_key(shard_channel.peer), Some(&epoch.to_be_bytes()));
        let shared = &self.tenants.first.shared;
        shared.submit(vec![Op::UseReserve, row], WriteMode::Durable, self.worker, move |result| {
            ShardEvent::Accepted { shard_channel, is_stored: result.is_ok() }.into()
        });
    }

    /// Asks the initiator of a shard channel for all rows that it owns.
    fn request_all_rows(&self, initiator: ShardId) {
        if initiator == ShardId::META {
            self.tenants.shard_channels().join(initiator, Scope::Meta);
        }

        let mut named_tenants: Vec<_> =
            self.tenants.read_others().brokers.keys().copied().collect();
        named_tenants.sort_unstable();
        self.join(initiator, 0);
        for tenant in named_tenants {
            self.join(initiator, tenant);
        }
    }

    /// Asks for the catalog of a tenant, if its home is the initiator of the shard channel.
    fn join(&self, initiator: ShardId, tenant: TenantId) {
        if self.tenants.by_id(tenant).is_some_and(|broker| broker.home() == initiator) {
            self.tenants.shard_channels().join(initiator, Scope::Catalog(tenant));
        }
    }

    /// Starts to send the rows of a scope to a data shard, if this kernel owns them.
    fn on_join(
        &mut self,
        now: Now,
        id: ShardChannelId,
        scope: Scope,
        sink: &mut dyn ConnectionSink,
    ) {
        let shard_channels = self.tenants.shard_channels().clone();
        match scope {
            Scope::Meta if shard_channels.own() == ShardId::META => {
                let engine = self.tenants.engine.clone();
                let tables = CopiedTable::META.into();
                shard_channels.add_feed(id, scope, FeedSource { engine, tables });
            }
            Scope::Meta => {}
            Scope::Catalog(tenant) => self.in_tenant(now, tenant, sink, |handle, cx| {
                if cx.shared.shards.is_home() {
                    shard_channels.add_feed(id, scope, handle.feed_source());
                }
            }),
        }
    }

    /// Opens the channel of a catalog's tenant, unless it is open.
    fn open_tenant_channel(
        &mut self,
        now: Now,
        id: ShardChannelId,
        scope: Scope,
        sink: &mut dyn ConnectionSink,
    ) {
        if let Scope::Catalog(tenant) = scope {
            self.in_tenant(now, tenant, sink, |handle, cx| {
                if cx.shared.shards.shard_channels.open_channel(id, tenant) {
                    handle.open_channel(cx, id.channel());
                }
            });
        }
    }

    /// Sends the next output of a shard channel or a placement watcher. It then tells the tenants
    /// for which the channel has become ready, or closes the channel if it has failed.
    fn send_output(&mut self, now: Now, conn: ConnId, sink: &mut dyn ConnectionSink) {
        let shard_channels = self.tenants.shard_channels().clone();
        if self.routers.watchers.contains(&conn) {
            for placement in shard_channels.take_placements(conn) {
                sink.notice(conn, placement.into());
            }
        }

        // The connection can be only a watcher, or can have closed since it was scheduled.
        let Some(end) = self.routers.shard_channels.get(&conn) else { return };
        let id = end.id;
        let handling_lock = end.handling_lock.clone();
        let _handling_guard = handling_lock.lock().unwrap_or_else(PoisonError::into_inner);

        let send = |bytes| sink.notice(conn, ShardNotice::Pipe(bytes).into());
        // The router copies each `Pipe` notice to the other end of the shard channel.
        let Some(ready_tenants) = shard_channels.flush(id, send) else {
            // The shard channel has failed or ended.
            self.close_shard_channel(now, id, sink);
            return;
        };
        for tenant in ready_tenants {
            self.in_tenant(now, tenant, sink, |handle, cx| {
                handle.on_channel_ready(cx, id.channel())
            });
        }
    }

    /// Handles an event of the shard channels, unless the default tenant's broker has closed.
    /// `Accepted` ends the write of the initiator's epoch, and `Applied` an update of copied rows.
    /// The tick counts late changes, and retries unfinished openings and deletions of tenants.
    pub(super) fn on_shard_event(
        &mut self,
        now: Now,
        event: ShardEvent,
        sink: &mut dyn ConnectionSink,
    ) {
        if self.first.is_closed() {
            return;
        }

        let shard_channels = self.tenants.shard_channels().clone();
        match event {
            ShardEvent::Send(conn) => self.send_output(now, conn, sink),
            // After a failed write, the shard channel must start over.
            ShardEvent::Accepted { shard_channel, is_stored: false }
            | ShardEvent::Applied { shard_channel, is_stored: false, .. } => {
                shard_channels.reset(shard_channel)
            }
            ShardEvent::Accepted { shard_channel, is_stored: true } => {
                shard_channels.accept(shard_channel);
                self.request_all_rows(shard_channel.peer);
            }
            ShardEvent::MetaWritten(update) => self.tenants.on_meta_written(self.worker, *update),
            // Only an update that completes a version is confirmed.
            ShardEvent::Applied { version: None, is_stored: true, .. } => {}
            ShardEvent::Applied {
                shard_channel,
                scope,
                version: Some(version),
                is_stored: true,
            } => {
                let handling_lock = shard_channels.handling_lock(shard_channel.key());
                let _handling_guard = handling_lock.lock().unwrap_or_else(PoisonError::into_inner);
                // Send `Applied` before opening this end of the tenant channel. The home opens its
                // end on that frame, and so is ready before the first message.
                let is_sent = shard_channels.send(shard_channel, &Frame::Applied(scope, version));
                if is_sent {
                    self.open_tenant_channel(now, shard_channel, scope, sink);
                }
            }
            ShardEvent::Tick => {
                let late_changes = shard_channels.tick();
                add(&self.tenants.first.shared.counters.shard_changes_late, late_changes);
                self.tenants.retry_tenants();
            }
        }
    }
}
