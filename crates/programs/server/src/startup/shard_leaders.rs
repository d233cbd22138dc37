//! Makes the data shards known to the workers, and runs a [`Leader`] for each local replica (ADR 89).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::Scope;

use broker_api::ShardId;
use cluster::ClusterView;
use tokio::sync::watch;

use super::leader::{Leader, LeaderParts, POLL_INTERVAL};
use node::cluster::shard_connections;

/// The leaders of all shards that have had a replica on this node. Each has a thread, so that the
/// recovery of one kernel delays no other.
pub(super) struct ShardLeaders<'a> {
    parts: LeaderParts<'a>,
    leaders: Mutex<BTreeMap<u16, Arc<Leader<'a>>>>,
}

impl<'a> ShardLeaders<'a> {
    pub(super) fn new(parts: LeaderParts<'a>) -> Self {
        if parts.server.owns_process() {
            let shards = parts.front.shards.clone();
            let clocks = parts.front.node.clocks();
            let margin = clocks.clone();
            driver::set_expiry_margin(move || margin.expiry_margin_ms());
            driver::set_wall_clock(move || Some(clocks.unix_ms(shards.wall_ms())));
        }
        Self { parts, leaders: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u16, Arc<Leader<'a>>>> {
        self.leaders.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts the leader of a shard. Its thread ends when the sender of `stop` is dropped.
    pub(super) fn start<'scope>(
        &self,
        scope: &'scope Scope<'scope, '_>,
        stop: &watch::Receiver<()>,
        shard: u16,
        place: driver::DataShard,
    ) -> std::io::Result<()>
    where
        'a: 'scope,
    {
        let leader = Arc::new(Leader::new(self.parts.clone(), shard, place));
        let running = leader.clone();
        let stop = stop.clone();
        let thread = std::thread::Builder::new().name("leader".to_owned());
        thread.spawn_scoped(scope, move || running.run(stop))?;
        self.lock().insert(shard, leader);
        Ok(())
    }

    /// Adds the data shards that have become active, or have got a replica on this node.
    pub(super) fn follow<'scope>(
        &self,
        scope: &'scope Scope<'scope, '_>,
        stop: &watch::Receiver<()>,
        view: &ClusterView,
    ) where
        'a: 'scope,
    {
        let LeaderParts { server, front, .. } = &self.parts;
        let local = front.node.data_replicas();
        for (shard, replica) in &local {
            front.shards.replicas.insert(ShardId(*shard), Arc::downgrade(replica) as _);
        }

        for id in view.shards.iter().filter(|shard| shard.is_active).map(|shard| shard.id) {
            if front.shards.shard_conns(id).is_none() {
                let shard_conns = front.shard_conns.add_shard(ShardId(id)).shard_conns;
                front.shards.add_shard_conns(id, shard_conns.clone());
                server.runtime.spawn(shard_connections::dial(front.node.clone(), id, shard_conns));
            }

            let has_replica = local.iter().any(|(shard, _)| *shard == id);
            if !has_replica || self.lock().contains_key(&id) {
                continue;
            }
            // For a shard that was added before, this returns its existing place.
            let place = front.shard_conns.add_shard(ShardId(id));
            if let Err(error) = self.start(scope, stop, id, place) {
                tracing::error!(shard = id, %error, "failed to start a thread for a shard; retrying");
            }
        }
    }

    fn all(&self) -> Vec<Arc<Leader<'a>>> {
        self.lock().values().cloned().collect()
    }

    /// Makes other nodes the leaders before a shutdown.
    pub(super) fn hand_over(&self) {
        let leaders = self.all();
        let transfers = leaders.iter().map(|leader| leader.transfer_leadership());
        let done = self.parts.server.runtime.block_on(futures_util::future::join_all(transfers));
        for (leader, is_transferred) in leaders.iter().zip(done) {
            if is_transferred {
                leader.await_resumed();
            }
        }
    }

    /// Stores the state that the open kernels write lazily, and shuts the node down. It does not wait
    /// for a quorum that has become silent: the shutdown then fails the writes.
    /// The node keeps voting for `linger` in between.
    pub(super) fn shut_down(&self, linger: Option<std::time::Duration>) {
        let leaders = self.all();
        std::thread::scope(|scope| {
            let flush = || leaders.iter().for_each(|leader| leader.flush());
            match std::thread::Builder::new().name("flush".to_owned()).spawn_scoped(scope, flush) {
                Ok(thread) => {
                    while !thread.is_finished() && !leaders.iter().any(|it| it.is_stalled()) {
                        std::thread::sleep(POLL_INTERVAL);
                    }
                }
                Err(_) => flush(),
            }

            if let Some(linger) = linger {
                std::thread::sleep(linger);
            }
            self.parts.front.node.shutdown();
        });
    }
}
