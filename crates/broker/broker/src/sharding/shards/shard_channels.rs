//! The shard channels of one kernel, and everything that waits for them.
//!
//! Any thread can queue output. Only the worker of a shard channel's connection sends it, so it
//! stays in order. No other lock is taken under the lock of this module, and callbacks run after it
//! is released.
//!
//! A kernel is the set of brokers on one shard, and a shard channel connects two kernels. A feed
//! sends the rows of a scope, which is a set of tables that one shard owns and the data shards
//! copy.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use broker_api::{ConnId, CurrentNode, RequestError, ShardId, ShardNotice};
use bytes::Bytes;
use model::subject::Subject;
use storage::Op;

use super::feed::{Feed, FeedSource};
use super::message::{Answer, CopiedTable, Frame, Scope};
use super::placement::{CatalogChange, PlacedRow};
use super::restore::RestoreProgress;
use super::shard_channel::{ShardChannel, ShardChannelId, ShardChannelKey};
use super::waiters::{OnAnswer, OnApplied, Waiters, WaitingChange};
use super::watchers::{WatchedRow, Watchers, push_subject_row};
use super::{HAS_SHARDS, ShardEvent, TenantChannel};

/// The number of parts of existing records that all moves of a kernel copy per second.
const PARTS_PER_TICK: usize = 16;

/// Posts an event to a worker.
pub(crate) type PostEvent = Box<dyn Fn(u16, ShardEvent) + Send + Sync>;

/// A shard channel that has ended, with the tenants whose channels were open.
#[derive(Debug)]
pub(crate) struct ClosedShardChannel {
    pub(crate) conn: ConnId,
    pub(crate) tenants: BTreeSet<u32>,
}

#[derive(Debug, Default)]
struct State {
    shard_channels: BTreeMap<ShardChannelKey, ShardChannel>,
    handling: BTreeMap<ShardChannelKey, Arc<Mutex<()>>>,
    /// The epoch and the number of the newest shard channel of each initiator.
    newest: BTreeMap<ShardId, (u64, u64)>,
    last_generation: u64,
    /// The number of committed changes. A feed's first version is one more.
    changes: u64,
    /// The number of changes that have stopped waiting for a shard since the last tick.
    late_changes: usize,
    /// The number of parts that moves have copied since the last tick.
    copied_parts: usize,
    waiters: Waiters,
    watchers: Watchers,
    /// The partitions of spread streams that this kernel knows, by shard.
    partitions: BTreeMap<ShardId, u64>,
    is_closed: bool,
}

impl State {
    fn shard_channel(&mut self, id: ShardChannelId) -> Option<&mut ShardChannel> {
        self.shard_channels
            .get_mut(&id.key())
            .filter(|shard_channel| shard_channel.id == id && !shard_channel.has_failed)
    }
}

pub(crate) struct ShardChannels {
    own: ShardId,
    node: CurrentNode,
    post: PostEvent,
    state: Mutex<State>,
    pub(crate) restore: RestoreProgress,
}

impl ShardChannels {
    pub(crate) fn new(own: ShardId, node: CurrentNode, post: PostEvent) -> Arc<Self> {
        Arc::new(Self {
            own,
            node,
            post,
            state: Mutex::default(),
            restore: RestoreProgress::default(),
        })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    #[inline]
    pub(crate) fn own(&self) -> ShardId {
        self.own
    }

    pub(crate) fn post(&self, worker: u16, event: ShardEvent) {
        (self.post)(worker, event);
    }

    /// Returns `true` on a node of a cluster.
    pub(crate) fn is_cluster(&self) -> bool {
        let node = self.node.get();
        HAS_SHARDS && (node.topology.is_pending() || node.topology.get().is_some())
    }

    /// Returns the home of the default tenant, and of the tenants whose rows name none.
    pub(crate) fn default_home(&self) -> ShardId {
        if self.is_cluster() { ShardId::DEFAULT_HOME } else { ShardId::META }
    }

    pub(crate) fn data_shards(&self) -> Vec<ShardId> {
        let topology = self.node.get().topology.get();
        match topology {
            Some(topology) if HAS_SHARDS => topology.shards.iter().map(|shard| shard.id).collect(),
            Some(_) | None => Vec::new(),
        }
    }

    /// Returns the data shards that can get new partitions, each with the number that it has. Those
    /// that do not apply changes are left out, unless that is true of all.
    pub(crate) fn candidates(&self) -> Vec<(ShardId, u64)> {
        let mut shards = self.data_shards();
        let state = self.lock();
        let retiring = self.node.get().topology.get().and_then(|topology| topology.retiring);
        shards.retain(|shard| Some(*shard) != retiring);
        let is_reachable = |shard: &ShardId| !state.waiters.lagging.contains(shard);
        if shards.iter().any(is_reachable) {
            shards.retain(is_reachable);
        }

        shards
            .into_iter()
            .map(|shard| (shard, state.partitions.get(&shard).copied().unwrap_or(0)))
            .collect()
    }

    /// Counts a part that a move wants to copy. Returns `false` if it must wait for the next tick.
    pub(crate) fn admit_part(&self) -> bool {
        let mut state = self.lock();
        state.copied_parts += 1;
        state.copied_parts <= PARTS_PER_TICK
    }

    pub(super) fn count_added_partitions(&self, shards: &[ShardId]) {
        let mut state = self.lock();
        for shard in shards {
            *state.partitions.entry(*shard).or_default() += 1;
        }
    }

    pub(super) fn count_removed_partitions(&self, shards: &[ShardId]) {
        let mut state = self.lock();
        for shard in shards {
            let count = state.partitions.entry(*shard).or_default();
            *count = count.saturating_sub(1);
        }
    }

    /// Returns the bytes that wait to be sent.
    pub(crate) fn memory(&self) -> usize {
        self.lock().shard_channels.values().map(ShardChannel::memory).sum()
    }

    /// Returns the lock that a worker holds while it opens, closes or reads a shard channel. No
    /// message of a shard channel is therefore handled after its successor has opened. It precedes
    /// all other locks.
    pub(crate) fn handling_lock(&self, key: ShardChannelKey) -> Arc<Mutex<()>> {
        self.lock().handling.entry(key).or_default().clone()
    }

    /// Records the epoch and the number of an initiator's shard channel. Returns `false` if it
    /// knows a newer one.
    pub(crate) fn admit(&self, peer: ShardId, shard_channel: (u64, u64)) -> bool {
        let mut state = self.lock();
        let newest = state.newest.entry(peer).or_default();
        *newest = shard_channel.max(*newest);
        *newest == shard_channel
    }

    /// Returns the newest epoch of an initiator that has opened a shard channel to this kernel.
    pub(crate) fn newest_epoch(&self, peer: ShardId) -> u64 {
        self.lock().newest.get(&peer).map_or(0, |(epoch, _)| *epoch)
    }

    /// Returns the current shard channel with this key.
    pub(crate) fn current(&self, key: ShardChannelKey) -> Option<ShardChannelId> {
        self.lock().shard_channels.get(&key).map(|shard_channel| shard_channel.id)
    }

    /// Opens a shard channel. Its predecessor must have been closed.
    pub(crate) fn open(
        &self,
        ShardChannelKey { peer, is_initiator }: ShardChannelKey,
        conn: ConnId,
    ) -> ShardChannelId {
        let mut state = self.lock();
        state.last_generation += 1;
        let id = ShardChannelId { peer, is_initiator, generation: state.last_generation };
        state.shard_channels.insert(id.key(), ShardChannel::new(id, conn));
        id
    }

    /// Ends a shard channel, unless it has ended already, and fails its queries.
    pub(crate) fn close(&self, id: ShardChannelId) -> Option<ClosedShardChannel> {
        let mut state = self.lock();
        if state.shard_channels.get(&id.key())?.id != id {
            return None;
        }

        let shard_channel = state.shard_channels.remove(&id.key())?;
        let queries = state.waiters.take_queries_of(id);
        drop(state);
        fail(queries);
        Some(ClosedShardChannel { conn: shard_channel.conn, tenants: shard_channel.channels })
    }

    /// Ends all waits, because the kernel closes.
    pub(crate) fn close_all(&self) {
        let mut state = self.lock();
        state.is_closed = true;
        state.shard_channels.clear();
        let (changes, queries) = state.waiters.take_all();
        drop(state);
        changes.into_iter().for_each(|change| (change.then)(false));
        fail(queries);
    }

    /// Returns `true` if a shard channel is open and has not failed.
    pub(crate) fn is_open(&self, id: ShardChannelId) -> bool {
        self.lock().shard_channel(id).is_some()
    }

    /// Wakes the worker of a shard channel that has output or must end.
    fn schedule(&self, shard_channel: &mut ShardChannel) {
        let has_work = shard_channel.has_failed || shard_channel.can_send();
        if has_work && !shard_channel.is_scheduled {
            shard_channel.is_scheduled = true;
            self.post(shard_channel.conn.worker, ShardEvent::Send(shard_channel.conn));
        }
    }

    /// Runs a closure on an open shard channel, and wakes its worker if it has output afterwards.
    fn with_shard_channel<R>(
        &self,
        id: ShardChannelId,
        act: impl FnOnce(&mut ShardChannel) -> R,
    ) -> Option<R> {
        let mut state = self.lock();
        let shard_channel = state.shard_channel(id)?;
        let result = act(shard_channel);
        self.schedule(shard_channel);
        Some(result)
    }

    /// Queues a message. Returns `false` if the shard channel has ended.
    pub(crate) fn send(&self, id: ShardChannelId, frame: &Frame) -> bool {
        let bytes = frame.encode();
        self.with_shard_channel(id, |shard_channel| shard_channel.push(bytes)).unwrap_or(false)
    }

    /// Queues a message on the current shard channel with this key. Returns `false` if there is none,
    /// or if it is congested.
    pub(crate) fn try_send(&self, key: ShardChannelKey, frame: &Frame) -> bool {
        self.current(key).is_some_and(|id| !self.is_congested(id, 0) && self.send(id, frame))
    }

    pub(super) fn is_congested(&self, id: ShardChannelId, tenant: u32) -> bool {
        self.with_shard_channel(id, |shard_channel| shard_channel.is_congested(tenant))
            .unwrap_or(true)
    }

    /// Makes the worker of a shard channel end it.
    pub(crate) fn reset(&self, id: ShardChannelId) {
        self.with_shard_channel(id, |shard_channel| shard_channel.has_failed = true);
    }

    pub(crate) fn on_credit(&self, id: ShardChannelId, bytes: u64) {
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
        self.with_shard_channel(id, |shard_channel| {
            // The number comes from the peer, so it is not trusted to be in range.
            shard_channel.unconfirmed_bytes = shard_channel.unconfirmed_bytes.saturating_sub(bytes);
        });
    }

    /// Passes the next output of a shard channel to `send`. Returns the tenants that can send
    /// again, or `None` if the shard channel must end.
    pub(crate) fn flush(
        &self,
        id: ShardChannelId,
        mut send: impl FnMut(Bytes),
    ) -> Option<BTreeSet<u32>> {
        let mut step = self.lock().shard_channel(id)?.take_step();

        // The feeds read from the engine, so they run without the lock.
        let mut feed_bytes = 0;
        for update in step.feeds.iter_mut().flat_map(|feed| feed.run()) {
            let frame = Frame::Update(update).encode();
            feed_bytes += frame.len();
            send(frame);
        }
        step.messages.into_iter().for_each(send);

        self.with_shard_channel(id, |shard_channel| {
            shard_channel.is_scheduled = false;
            // `take_step` has already counted the messages.
            shard_channel.unconfirmed_bytes += feed_bytes;
            for feed_step in step.feeds {
                if let Some(feed) = shard_channel.feeds.get_mut(&feed_step.scope) {
                    feed.advance(feed_step);
                }
            }
            step.ready
        })
    }

    /// Lets this end of a shard channel ask for rows.
    pub(crate) fn accept(&self, id: ShardChannelId) {
        self.with_shard_channel(id, |shard_channel| shard_channel.is_accepted = true);
    }

    /// Asks the initiator of a shard channel for the rows of a scope, if that shard channel is
    /// ready.
    pub(crate) fn join(&self, initiator: ShardId, scope: Scope) {
        if let Some(id) = self.current(ShardChannelKey { peer: initiator, is_initiator: false }) {
            let frame = Frame::Join(scope).encode();
            self.with_shard_channel(id, |shard_channel| {
                if shard_channel.is_accepted {
                    shard_channel.push(frame);
                }
            });
        }
    }

    /// Tells the other shards that this kernel has opened the broker of a tenant.
    pub(crate) fn announce(&self, tenant: u32, home: ShardId) {
        if home != self.own {
            self.join(home, Scope::Catalog(tenant));
            return;
        }

        let mut state = self.lock();
        for shard_channel in state.shard_channels.values_mut() {
            if shard_channel.id.is_initiator && shard_channel.is_accepted {
                shard_channel.push(Frame::Offer(tenant).encode());
                self.schedule(shard_channel);
            }
        }
    }

    /// Removes the feeds, tenant channels and placements of a deleted tenant.
    pub(crate) fn forget(&self, tenant: u32) {
        let mut state = self.lock();
        for shard_channel in state.shard_channels.values_mut() {
            shard_channel.feeds.remove(&Scope::Catalog(tenant));
            shard_channel.channels.remove(&tenant);
        }
        let removals = state.watchers.removals(tenant);
        self.update_watchers(&mut state, tenant, removals);
        // The next tick ends them, because the caller holds locks.
        state.waiters.forget(Scope::Catalog(tenant));
    }

    /// Starts to send the rows of a scope, unless the shard channel already does.
    pub(crate) fn add_feed(&self, id: ShardChannelId, scope: Scope, source: FeedSource) {
        let mut state = self.lock();
        let version = state.changes + 1;
        if let Some(shard_channel) = state
            .shard_channel(id)
            .filter(|shard_channel| !shard_channel.feeds.contains_key(&scope))
        {
            shard_channel.feeds.insert(scope, Feed::new(source, version));
            shard_channel.active.insert(scope);
            self.schedule(shard_channel);
        }
    }

    /// Opens the channel of a tenant. Returns `false` if it was open or the shard channel has
    /// ended.
    pub(crate) fn open_channel(&self, id: ShardChannelId, tenant: u32) -> bool {
        self.with_shard_channel(id, |shard_channel| shard_channel.channels.insert(tenant))
            .unwrap_or(false)
    }

    pub(crate) fn channel(&self, tenant: u32, key: ShardChannelKey) -> Option<TenantChannel> {
        let state = self.lock();
        let shard_channel = state
            .shard_channels
            .get(&key)
            .filter(|shard_channel| shard_channel.channels.contains(&tenant))?;
        Some(shard_channel.id.channel())
    }

    pub(super) fn channels(&self, tenant: u32) -> Vec<TenantChannel> {
        let state = self.lock();
        let shard_channels = state
            .shard_channels
            .values()
            .filter(|shard_channel| shard_channel.channels.contains(&tenant));
        shard_channels.map(|shard_channel| shard_channel.id.channel()).collect()
    }

    /// Sends a committed change to the data shards. When they have applied it, or after a timeout
    /// of some seconds, the new placements are announced and `then` runs on any thread. If the
    /// shard channels are closed, `then` is called at once with `false`.
    pub(crate) fn commit(&self, scope: Scope, change: CatalogChange, then: OnApplied) {
        // `missing` lists the shards that have yet to apply the change.
        let mut missing = self.data_shards();
        missing.retain(|shard| *shard != self.own);
        let mut state = self.lock();
        if state.is_closed {
            drop(state);
            then(false);
            return;
        }

        state.changes += 1;
        // Versions start at 1 before any change, so they are one ahead of the count.
        let version = state.changes + 1;
        // A feed sends the rows of one scope to one shard. Mark the keys, so that it sends them
        // again.
        for shard_channel in state.shard_channels.values_mut() {
            if let Some(feed) = shard_channel.feeds.get_mut(&scope) {
                feed.mark(&change.keys, version);
                shard_channel.active.insert(scope);
                self.schedule(shard_channel);
            }
        }

        let placements = change.placements;
        let change = WaitingChange { scope, version, missing, placements, then, ticks: 0 };
        state.waiters.add_change(change);
        self.finish_changes(state);
    }

    /// Like [`Self::commit`], for a write of shard 0 that can contain rows of the Meta Service.
    pub(crate) fn commit_meta(&self, ops: &[Op], then: OnApplied) {
        if !self.is_cluster() {
            then(true);
            return;
        }

        let copied = |op: &Op| {
            let (Op::Put { table, key, .. } | Op::Remove { table, key }) = op else { return None };
            let (copied, _) = CopiedTable::META.into_iter().find(|(_, name)| name == table)?;
            Some((copied, key.clone()))
        };
        let keys = ops.iter().filter_map(copied).collect();
        self.commit(Scope::Meta, CatalogChange { keys, placements: Vec::new() }, then);
    }

    /// Records that a data shard has applied a version.
    pub(crate) fn on_applied(&self, id: ShardChannelId, scope: Scope, version: u64) {
        let mut state = self.lock();
        state.waiters.on_applied(id.peer, scope, version);
        self.finish_changes(state);
    }

    /// Ends the waits that have lasted too long. Returns the number of changes since the last tick
    /// that a shard had not applied when they were answered.
    pub(crate) fn tick(&self) -> usize {
        let mut state = self.lock();
        state.copied_parts = 0;
        let expired = state.waiters.tick();
        self.finish_changes(state);
        fail(expired);
        std::mem::take(&mut self.lock().late_changes)
    }

    /// Announces the placements of the changes that wait no longer, and runs their callbacks.
    fn finish_changes(&self, mut state: MutexGuard<'_, State>) {
        let mut done = state.waiters.take_done();
        for change in &mut done {
            if !change.missing.is_empty() {
                state.late_changes += 1;
            }
            if let Scope::Catalog(tenant) = change.scope {
                self.update_placements(&mut state, tenant, std::mem::take(&mut change.placements));
            }
        }
        drop(state);

        for change in done {
            let is_applied_everywhere = change.missing.is_empty();
            (change.then)(is_applied_everywhere);
        }
    }

    fn update_placements(&self, state: &mut State, tenant: u32, rows: Vec<PlacedRow>) {
        let rows = rows
            .into_iter()
            .map(|(key, placement)| (key, placement.map(broker_api::PlacementChange::Put)));
        self.update_watchers(state, tenant, rows.collect());
    }

    /// Tells the routers whether push consumers of this shard deliver to these subjects.
    pub(crate) fn set_push_subjects(&self, tenant: u32, subjects: Vec<(Subject, bool)>) {
        let rows =
            subjects.into_iter().map(|(subject, is_used)| push_subject_row(subject, is_used));
        self.update_watchers(&mut self.lock(), tenant, rows.collect());
    }

    fn update_watchers(&self, state: &mut State, tenant: u32, rows: Vec<WatchedRow>) {
        state.watchers.update(tenant, rows, |conn| self.post(conn.worker, ShardEvent::Send(conn)));
    }

    pub(super) fn set_placements(&self, tenant: u32, rows: Vec<PlacedRow>) {
        self.update_placements(&mut self.lock(), tenant, rows);
    }

    pub(crate) fn watch(&self, conn: ConnId) {
        self.lock().watchers.add(conn);
    }

    pub(crate) fn unwatch(&self, conn: ConnId) {
        self.lock().watchers.remove(conn);
    }

    /// Takes the next notices of a placement watcher.
    pub(crate) fn take_placements(&self, conn: ConnId) -> Vec<ShardNotice> {
        let (notices, has_more) = self.lock().watchers.take_notices(conn);
        if has_more {
            self.post(conn.worker, ShardEvent::Send(conn));
        }
        notices
    }

    /// Registers a query and returns its id, or fails it if the shard channel has ended.
    pub(super) fn begin_query(&self, id: ShardChannelId, then: OnAnswer) -> Option<u64> {
        let mut state = self.lock();
        if state.shard_channel(id).is_some() {
            return Some(state.waiters.add_query(id, then));
        }
        drop(state);
        fail(vec![then]);
        None
    }

    pub(crate) fn on_answer(&self, query: u64, result: Result<Answer, RequestError>) {
        let then = self.lock().waiters.take_query(query);
        if let Some(then) = then {
            then(result);
        }
    }
}

fn fail(queries: Vec<OnAnswer>) {
    queries.into_iter().for_each(|then| then(Err(RequestError::ShardUnavailable)));
}

model::opaque_debug!(ShardChannels, own);
