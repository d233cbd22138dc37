//! The part of a node of the primary cluster: it marks points, and sends entries, snapshots
//! and records.
//!
//! A point is one log position of each shard, such that the shards are consistent. The standby
//! cluster copies the entries from one point to the next.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;
use std::{fmt, io};

use consensus::{BoxFuture, Connection, Leadership, Shard, call};
use futures_util::future::try_join_all;
use model::budget::MemoryBudget;
use storage::compression::block::Backoff;
use storage::replica::{EntryId, RecordsRequest, Replica, ReplicaState};
use tokio::sync::{Mutex, oneshot, watch};
use wire::Wire;

use crate::commands::Status;
use crate::message::{
    ClusterInfo, Description, Marked, Point, Promotion, PullReply, Report, Request, Role,
    compress_entry, encode_entry, refuse,
};
use crate::peer::{Network, Peer, describe_each, within};
use crate::reports::Reports;
use crate::send_slots::SendSlots;

/// The shortest time between two points, however many standby nodes ask for one.
const MARK_INTERVAL: Duration = Duration::from_secs(1);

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

    /// Returns the promotion that has made this node a cluster node, if it was a standby node.
    fn promotion(&self) -> Option<Promotion>;

    /// Returns `true` if the records in the entries for the standby should be compressed.
    fn compresses(&self) -> bool;

    /// Returns `true` after [`Self::stop`].
    fn is_stopped(&self) -> bool;

    /// Makes the node stop serving, also after restarts. Returns `true` once it has no kernel.
    ///
    /// # Errors
    ///
    /// Fails if the decision cannot be stored.
    fn stop(&self) -> io::Result<bool>;
}

/// One attempt to mark a point.
struct Mark {
    /// The number of earlier attempts.
    number: u64,
    began_ms: i64,
    result: Result<Point, String>,
    /// Completes when the next attempt may begin.
    interval: BoxFuture<'static, ()>,
}

#[derive(Default)]
struct Marking {
    /// The connections of the last successful attempt, by shard.
    leaders: BTreeMap<u16, Peer>,
    last: Option<Mark>,
}

/// Answers the standby cluster on one node.
pub struct Primary {
    node: Arc<dyn PrimaryNode>,
    network: Arc<dyn Network>,
    marking: Mutex<Marking>,
    /// The number of attempts to mark a point that have begun.
    marks: AtomicU64,
    reports: std::sync::Mutex<Reports>,
    /// The time of the point that a majority of the standby nodes has, on the clock of this node.
    complete_until_ms: AtomicI64,
    /// The answers to the last [`Self::stop_if_replaced`].
    standby_status: watch::Sender<Option<Arc<Status>>>,
    send_slots: SendSlots,
}

impl fmt::Debug for Primary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Primary").field("node", &self.node).finish_non_exhaustive()
    }
}

impl Primary {
    /// Starts no task. The buffers of snapshots and records are charged to `budget`.
    pub fn new(
        node: Arc<dyn PrimaryNode>,
        network: Arc<dyn Network>,
        budget: Arc<MemoryBudget>,
    ) -> Self {
        Self {
            complete_until_ms: network.unix_ms().into(),
            node,
            network,
            marking: Mutex::default(),
            marks: AtomicU64::default(),
            reports: std::sync::Mutex::default(),
            standby_status: watch::Sender::default(),
            send_slots: SendSlots::new(budget),
        }
    }

    fn reports(&self) -> MutexGuard<'_, Reports> {
        self.reports.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the number of standby nodes without a usable copy of at most this age. It is 0 unless
    /// this node leads shard 0 and one of them has reported.
    pub fn count_behind(&self, lag_max: Duration) -> usize {
        let lag_ms = i64::try_from(lag_max.as_millis()).unwrap_or(i64::MAX);
        self.reports().count_behind(self.network.unix_ms() - lag_ms)
    }

    /// Returns the status of the standby as of the last [`Self::stop_if_replaced`].
    pub fn standby_status(&self) -> Option<Arc<Status>> {
        self.standby_status.borrow().clone()
    }

    /// Returns the lag of the standby, if this node leads shard 0. It must be called regularly, because
    /// the lag of a silent standby counts from the last call before this node became the leader.
    pub fn lag(&self) -> Option<Duration> {
        let now_ms = self.network.unix_ms();
        if self.leading(0).is_err() {
            self.complete_until_ms.store(now_ms, Ordering::Relaxed);
            *self.reports() = Reports::default();
            return None;
        }
        let lag_ms = now_ms.saturating_sub(self.complete_until_ms.load(Ordering::Relaxed));
        Some(Duration::from_millis(lag_ms.try_into().unwrap_or(0)))
    }

    /// Asks the nodes of the other cluster for their status, and stops this node if one says that it
    /// has replaced this cluster.
    pub async fn stop_if_replaced(&self, other_site: &[String]) {
        let Some(id) = self.node.cluster_id() else { return };
        let nodes = describe_each(&self.network, other_site).await;
        let mut promotions = nodes.iter().flatten().filter_map(|node| node.role.promotion());
        if promotions.any(|promotion| promotion.cluster().id == id)
            && let Err(error) = self.node.stop()
        {
            tracing::error!(%error, "failed to store that the other site has replaced this one");
        }
        self.standby_status.send_replace(Some(Arc::new(Status::new(other_site, nodes))));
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
                let role = match self.node.is_stopped() {
                    true => Role::Stopped(self.node.promotion()),
                    false => Role::Primary(self.node.promotion()),
                };
                peer.answer(Ok(Description { name, is_leader, has_entry, role })).await
            }
            Request::Mark(report) => {
                self.record(report);
                let marked = self.next_point().await;
                peer.answer(marked).await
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
                Ok(Some(replica)) => {
                    // Shard 0 has the users and their credentials.
                    let compression = (shard != 0 && self.node.compresses()).then(Backoff::default);
                    send_entries(peer, &*replica, after.index + 1, to, compression).await
                }
                Ok(None) => peer.answer(Ok(PullReply::Purged)).await,
                Err(error) => peer.answer::<()>(Err(error)).await,
            },
            Request::Snapshot { shard, index } => self.send_snapshot(peer, shard, index).await,
            Request::Records { shard, position, records } => {
                self.send_records(peer, shard, position, records).await
            }
            Request::Stop { cluster } if self.node.cluster_id().as_ref() == Some(&cluster) => {
                // The answer has the name only once the node has stopped.
                let name =
                    self.node.stop().map(|has_stopped| has_stopped.then(|| self.node.name()));
                peer.answer(name).await
            }
            // Refuse the requests for standby nodes, a `Stop` for another cluster, and a `Resume`
            // without a pause (`pause` receives a valid one itself).
            Request::Resume
            | Request::Stop { .. }
            | Request::Check { .. }
            | Request::Vote { .. }
            | Request::Promote { .. }
            | Request::Settings => {
                let state = match self.node.promotion() {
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

    fn record(&self, report: Report) {
        let mut reports = self.reports();
        reports.record(report, self.network.unix_ms());
        if let Some(time_ms) = reports.complete_until_ms() {
            self.complete_until_ms.store(time_ms, Ordering::Relaxed);
        }
    }

    /// Returns a point whose marking begins after this call. The nodes that wait for one share it.
    async fn next_point(&self) -> io::Result<Marked> {
        let asked_ms = self.network.unix_ms();
        let next_number = self.marks.load(Ordering::SeqCst);
        let mut marking = self.marking.lock().await;

        let mark = match marking.last.take() {
            Some(last) if last.number >= next_number => last,
            outdated => {
                if let Some(outdated) = outdated {
                    outdated.interval.await;
                }
                let interval = self.network.sleep(MARK_INTERVAL);
                let number = self.marks.fetch_add(1, Ordering::SeqCst);
                let began_ms = self.network.unix_ms();
                let result =
                    within(&*self.network, MARK_TIMEOUT, self.mark(&mut marking.leaders)).await;
                Mark {
                    number,
                    began_ms,
                    result: result.map_err(|error| error.to_string()),
                    interval,
                }
            }
        };

        let mark = marking.last.insert(mark);
        let point = mark.result.clone().map_err(io::Error::other)?;
        Ok(Marked { point, waited_ms: (mark.began_ms - asked_ms).max(0) })
    }

    /// Marks a point: a log position for each shard, all taken at the same moment, up to which the
    /// standby can copy a consistent state. It pauses the proposals of all shards together, and
    /// collects their last entries.
    async fn mark(&self, cached_leaders: &mut BTreeMap<u16, Peer>) -> io::Result<Point> {
        // Take the connections out of the cache, and put them back only on success. A failure thus
        // closes them, which ends the pauses.
        let mut reusable = std::mem::take(cached_leaders);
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
        let retain = |shard| Request::Retain { shard, index: self.reports().needed_index(shard) };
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
    async fn pause(&self, id: u16, peer: &mut Peer) -> io::Result<EntryId> {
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
        if is_confirmed.await == Ok(true) { Ok(last) } else { Err(no_leader(id)) }
    }

    /// Returns the replica if its log still has the entries after `after`.
    async fn begin_pull(
        &self,
        shard: u16,
        after: EntryId,
        to: u64,
    ) -> io::Result<Option<Arc<dyn Replica>>> {
        let replica = self.await_applied(shard, to).await?;
        let state = replica.state();
        let is_known = check_history(&state, after, to)?;
        let has_entries = state.purged.is_none_or(|purged| purged.index <= after.index);
        Ok((is_known && has_entries).then_some(replica))
    }

    /// Sends the position and all chunks of a snapshot, which ends with this call.
    async fn send_snapshot(&self, peer: &mut Peer, shard: u16, index: u64) -> io::Result<()> {
        let exporting = async {
            let slot = self.send_slots.acquire_soon(&*self.network).await?;
            let replica = self.await_applied(shard, index).await?;
            io::Result::Ok((slot, call(|done| replica.export(done)).await?))
        };
        let (_slot, mut source) = match peer.keep_alive(exporting).await? {
            Ok(export) => export,
            Err(error) => return peer.answer::<()>(Err(error)).await,
        };
        peer.answer(Ok(source.applied().expect("the replica has applied an entry"))).await?;

        loop {
            let chunk = peer.keep_alive(call(|done| source.next_chunk(done))).await?;
            let has_more = matches!(chunk, Ok(Some(_)));
            peer.answer_in_parts(chunk).await?;
            if !has_more {
                return Ok(());
            }
        }
    }

    /// Sends records of the state at `position`, as far as this replica can read them.
    async fn send_records(
        &self,
        peer: &mut Peer,
        shard: u16,
        position: EntryId,
        records: RecordsRequest,
    ) -> io::Result<()> {
        let _slot = peer.keep_alive(self.send_slots.acquire()).await?;
        let exporting = async {
            let replica = self.await_applied(shard, position.index).await?;
            check_history(&replica.state(), position, position.index)?;
            call(|done| replica.export_records(records, done)).await
        };
        let reply = peer.keep_alive(exporting).await?;
        peer.answer_in_parts(reply).await
    }
}

/// Fails if an entry of the standby is not among those up to `applied_index` of a replica. Returns
/// `false` if the entry is older than the history of the replica.
fn check_history(state: &ReplicaState, id: EntryId, applied_index: u64) -> io::Result<bool> {
    // `leaders` has the first entry of each recent leader, so it shows which one wrote the entry.
    let Some(first) = state.leaders.iter().rfind(|first| first.index <= id.index) else {
        return Ok(false);
    };
    let has_same_writer = (first.term, first.leader) == (id.term, id.leader);
    if id.index > applied_index || !has_same_writer {
        return refuse(
            "the primary site lacks entries that the standby has; promote the standby, or start a \
             new copy with `robust-server standby init`",
        );
    }
    Ok(true)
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

/// Sends the entries from the index `from` up to `to`. Their records are compressed if there is a
/// backoff for that.
async fn send_entries(
    peer: &mut Peer,
    replica: &dyn Replica,
    mut from: u64,
    to: u64,
    mut compression: Option<Backoff>,
) -> io::Result<()> {
    peer.answer(Ok(PullReply::Entries)).await?;
    while from <= to {
        let entries = call(|done| replica.read(from..to + 1, READ_BYTES, done)).await?;
        from = entries.last().ok_or(io::ErrorKind::NotFound)?.id.index + 1;
        let encode = |entry| match &mut compression {
            Some(backoff) => compress_entry(entry, replica, backoff),
            None => encode_entry(entry),
        };
        let frames = entries.into_iter().flat_map(encode).collect();
        peer.send(frames).await?;
    }
    Ok(())
}
