//! The part of a node of the primary cluster: it marks points, and sends entries and snapshots.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use consensus::{Connection, Leadership, Shard, call};
use futures_util::future::try_join_all;
use storage::replica::{Replica, SnapshotSource};
use tokio::sync::{Mutex, oneshot};
use wire::Wire;

use crate::message::{
    ClusterInfo, Description, Point, Position, Positions, Request, encode_entry, refuse,
};
use crate::peer::{Network, Peer, describe_all, within};

/// The longest time for which the marking of a point holds back the writes of a shard.
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// The longest time for the marking of a point.
const MARK_TIMEOUT: Duration = Duration::from_secs(3);

/// The time for which a request waits until this replica has applied an entry.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);

const APPLY_POLL: Duration = Duration::from_millis(5);

/// The size in bytes of the entries that are read and sent together.
const READ_BYTES: usize = 1 << 20;

/// The cluster node on which a [`Primary`] runs.
pub trait PrimaryNode: Send + Sync + fmt::Debug {
    /// Returns the name of the node.
    fn name(&self) -> String;

    /// Returns the id of its cluster, if it has one.
    fn cluster_id(&self) -> Option<String>;

    /// Describes the cluster according to the applied entries, if the node leads shard 0.
    fn cluster(&self) -> Option<ClusterInfo>;

    /// Returns its replica of a shard.
    fn shard(&self, id: u16) -> Option<Shard>;

    /// Returns the address of the leader of a shard.
    fn leader_address(&self, shard: u16) -> Option<String>;

    /// Returns the id of the cluster that the promotion of this node has replaced.
    fn replaced(&self) -> Option<String>;

    /// Makes the node stop serving, also after restarts. Returns `true` once it has no kernel.
    ///
    /// # Errors
    ///
    /// Fails if the decision cannot be stored.
    fn stop(&self) -> io::Result<bool>;
}

/// Answers the standby cluster on one node.
#[derive(Debug)]
pub struct Primary {
    node: Arc<dyn PrimaryNode>,
    network: Arc<dyn Network>,
    /// The connections of the last successful marking, by shard. The lock excludes a second one.
    leaders: Mutex<BTreeMap<u16, Peer>>,
    /// The time of the standby's point on the clock of this node.
    complete_until_ms: AtomicI64,
}

impl Primary {
    /// Starts no task.
    pub fn new(node: Arc<dyn PrimaryNode>, network: Arc<dyn Network>) -> Self {
        let complete_until_ms = network.unix_ms().into();
        Self { node, network, leaders: Mutex::default(), complete_until_ms }
    }

    /// Returns the lag of the standby, if this node leads shard 0. It must be called regularly, because
    /// the lag of a silent standby counts from the last call before this node became the leader.
    pub fn lag(&self) -> Option<Duration> {
        let now_ms = self.network.unix_ms();
        if self.leading(0).is_err() {
            self.complete_until_ms.store(now_ms, Ordering::Relaxed);
            return None;
        }
        let lag_ms = now_ms.saturating_sub(self.complete_until_ms.load(Ordering::Relaxed));
        Some(Duration::from_millis(lag_ms.try_into().unwrap_or(0)))
    }

    /// Stops this node if a node of the other cluster says that it has replaced this cluster.
    pub async fn stop_if_replaced(&self, other_site: &[String]) {
        let Some(id) = self.node.cluster_id() else { return };
        let nodes = describe_all(&self.network, other_site, 0, 0).await.unwrap_or_default();
        if nodes.iter().any(|(node, _)| node.replaced.as_ref() == Some(&id))
            && let Err(error) = self.node.stop()
        {
            tracing::error!(%error, "failed to store that the other site has replaced this one");
        }
    }

    /// Answers the requests of a connection until it ends.
    pub async fn serve(&self, connection: Connection) {
        let mut peer = Peer::new(&self.network, connection);
        // The caller reports its failed requests.
        while self.answer(&mut peer).await.is_ok() {}
    }

    /// Receives and answers one request. An error ends the connection.
    async fn answer(&self, peer: &mut Peer) -> io::Result<()> {
        match peer.next_request().await? {
            Request::Describe { shard, index } => {
                let has_entry = self.await_applied(shard, index).await.is_ok();
                let is_leader = self.leading(shard).is_ok();
                let name = self.node.name();
                let replaced = self.node.replaced();
                peer.answer(Ok(Description { name, is_leader, has_entry, replaced })).await
            }
            Request::Mark { stored, lag_ms } => {
                // The standby reports the age of its copy with each request for a new point.
                if let Some(lag_ms) = lag_ms {
                    let time_ms = self.network.unix_ms().saturating_sub(lag_ms);
                    self.complete_until_ms.store(time_ms, Ordering::Relaxed);
                }

                let point = within(&*self.network, MARK_TIMEOUT, self.mark(stored)).await;
                peer.answer(point).await
            }
            Request::Retain { shard, index } => {
                let retained = self.leading(shard).map(|(shard, _)| shard.retain_from(index));
                peer.answer(retained).await
            }
            Request::Pause { shard } => {
                let position = self.pause(shard, peer).await;
                peer.answer(position).await
            }
            Request::Pull { shard, after, to } => match self.begin_pull(shard, after, to).await {
                Ok(Pull::Entries(replica, from)) => send_entries(peer, &*replica, from, to).await,
                Ok(Pull::Snapshot(source)) => send_snapshot(peer, source).await,
                Err(error) => peer.answer::<()>(Err(error)).await,
            },
            Request::Stop { cluster } if self.node.cluster_id().as_ref() == Some(&cluster) => {
                // The answer has the name only once the node has stopped.
                let name =
                    self.node.stop().map(|has_stopped| has_stopped.then(|| self.node.name()));
                peer.answer(name).await
            }
            // Confirm a promotion that this node has already completed as a standby, because the
            // coordinator repeats the request after an interruption.
            Request::Detach(promotion, _)
                if self.node.replaced().as_ref() == Some(&promotion.cluster.id) =>
            {
                peer.answer(Ok(())).await
            }
            // Refuse the requests for standby nodes, a `Stop` for another cluster, and a `Resume`
            // without a pause (`pause` receives a valid one itself).
            Request::Resume
            | Request::Stop { .. }
            | Request::Stage { .. }
            | Request::Apply(_)
            | Request::Check(_)
            | Request::ListMoves(_)
            | Request::Detach(..)
            | Request::Status
            | Request::Promote { .. } => {
                let state = match self.node.replaced() {
                    Some(_) => "has been promoted already",
                    None => "is not a standby node",
                };
                let reason = format!("node \"{}\" {state}", self.node.name());
                peer.answer::<()>(refuse(reason)).await
            }
        }
    }

    fn leading(&self, id: u16) -> io::Result<(Shard, Leadership)> {
        let shard = self.node.shard(id);
        let leadership = shard.as_ref().and_then(|shard| shard.leadership().borrow().clone());
        shard.zip(leadership.filter(Leadership::has_quorum)).ok_or_else(|| no_leader(id))
    }

    async fn await_applied(&self, shard: u16, index: u64) -> io::Result<Arc<dyn Replica>> {
        let Some(replica) = self.node.shard(shard).map(|shard| shard.replica()) else {
            return refuse("its replica has moved to another node");
        };
        let waiting = async {
            while replica.state().applied.is_none_or(|applied| applied.index < index) {
                self.network.sleep(APPLY_POLL).await;
            }
            Ok(())
        };
        within(&*self.network, APPLY_TIMEOUT, waiting).await?;
        Ok(replica)
    }

    /// Marks a point: a log position for each shard, all taken at the same moment, up to which the
    /// standby can copy a consistent state. It pauses the proposals of all shards together, and
    /// collects their last entries. `stored` is the point that the standby already has.
    async fn mark(&self, stored: Positions) -> io::Result<Point> {
        let mut cached_leaders = self.leaders.lock().await;
        // Take the connections out of the cache, and put them back only on success. A failure thus
        // closes them, which ends the pauses.
        let mut reusable = std::mem::take(&mut *cached_leaders);
        let mut leaders = BTreeMap::new();
        let shards = self.node.cluster().ok_or_else(|| no_leader(0))?.shards;
        for &shard in &shards {
            let address = self.node.leader_address(shard).ok_or_else(|| no_leader(shard))?;
            let leader = match reusable.remove(&shard) {
                Some(leader) => leader,
                None => Peer::connect(&self.network, &address).await?,
            };
            leaders.insert(shard, leader);
        }

        // Make each leader keep the entries that the standby still needs. Do this first, so that a
        // silent leader is found before the others pause for it.
        let stored = BTreeMap::from_iter(stored);
        let retain = |shard| {
            let index = stored.get(&shard).map_or(0, |position| position.index);
            Request::Retain { shard, index }
        };
        call_all::<()>(&mut leaders, retain).await?;

        // Each leader answers `Resume` with its last entry before the pause.
        call_all::<()>(&mut leaders, |shard| Request::Pause { shard }).await?;
        let positions = call_all(&mut leaders, |_| Request::Resume).await?;

        let Some(cluster) = self.node.cluster().filter(|current| current.shards == shards) else {
            return refuse("the list of shards has just changed");
        };
        *cached_leaders = leaders;
        Ok(Point { cluster, positions })
    }

    /// Holds back the proposals until the next request, and returns the last entry before the pause.
    async fn pause(&self, id: u16, peer: &mut Peer) -> io::Result<Position> {
        let (shard, leadership) = self.leading(id)?;
        let pausing = async {
            let _pause = shard.pause_proposals().await;
            peer.answer(Ok(())).await?;
            peer.next_request().await?;
            shard.replica().state().last.ok_or_else(|| no_leader(id))
        };
        let last = within(&*self.network, PAUSE_MAX, pausing).await?;
        self.await_applied(id, last.index).await?;

        // Another leader could have replaced that entry, or committed later ones during the pause.
        let (sender, is_confirmed) = oneshot::channel();
        leadership.confirm(Box::new(move |result| sender.send(result).unwrap_or_default()));
        if is_confirmed.await == Ok(true) { Ok(last.into()) } else { Err(no_leader(id)) }
    }

    /// Selects the entries after `after` if the log still has them, and otherwise a snapshot.
    async fn begin_pull(&self, shard: u16, after: Option<Position>, to: u64) -> io::Result<Pull> {
        let replica = self.await_applied(shard, to).await?;
        let state = replica.state();

        // `leaders` has the first entry of each recent leader, so it shows which one wrote `after`.
        if let Some(after) = after
            && let Some(first) = state.leaders.iter().rfind(|first| first.index <= after.index)
        {
            let has_same_writer = (first.term, first.leader) == (after.term, after.leader);
            if after.index > to || !has_same_writer {
                return refuse(
                    "the primary site lacks entries that the standby has; promote the standby, or \
                     start a new copy with `robust-server standby init`",
                );
            }
            if state.purged.is_none_or(|purged| purged.index <= after.index) {
                return Ok(Pull::Entries(replica, after.index + 1));
            }
        }

        call(|done| replica.export(done)).await.map(Pull::Snapshot)
    }
}

/// The answer to [`Request::Pull`].
enum Pull {
    /// The entries from this index on.
    Entries(Arc<dyn Replica>, u64),
    Snapshot(Box<dyn SnapshotSource>),
}

fn no_leader(shard: u16) -> io::Error {
    io::Error::other(format!("shard {shard} of the primary site has no leader, or a new one"))
}

/// Calls the leaders of all shards at the same time.
async fn call_all<T: Wire>(
    leaders: &mut BTreeMap<u16, Peer>,
    request: impl Fn(u16) -> Request,
) -> io::Result<Vec<(u16, T)>> {
    let mut calls = Vec::new();
    for (&shard, leader) in leaders {
        let answer = leader.call(request(shard));
        calls.push(async move { answer.await.map(|answer| (shard, answer)) });
    }
    try_join_all(calls).await
}

async fn send_entries(
    peer: &mut Peer,
    replica: &dyn Replica,
    mut from: u64,
    to: u64,
) -> io::Result<()> {
    peer.answer(Ok(None::<Position>)).await?;
    while from <= to {
        let entries = call(|done| replica.read(from..to + 1, READ_BYTES, done)).await?;
        from = entries.last().ok_or(io::ErrorKind::NotFound)?.id.index + 1;
        let frames = entries.into_iter().flat_map(encode_entry).collect();
        peer.send(frames).await?;
    }
    Ok(())
}

async fn send_snapshot(peer: &mut Peer, mut source: Box<dyn SnapshotSource>) -> io::Result<()> {
    let position = source.applied().map(Position::from);
    peer.answer(Ok(position)).await?;
    while let Some(chunk) = call(|done| source.next_chunk(done)).await? {
        peer.send(vec![chunk]).await?;
    }
    peer.send(vec![Bytes::new()]).await
}
