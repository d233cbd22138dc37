//! The replica of this node, with the state that the tasks of its shard share.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use storage::replica::{
    Completeness, EntryId, Replica, ReplicaCallback, ReplicaHealth, ReplicaState,
};
use tokio::sync::{Notify, mpsc, oneshot, watch};

use crate::catch_up::CatchUp;
use crate::followers::{Followers, Report};
use crate::history::PeerHistory;
use crate::message::{WireVote, decode};
use crate::raft_types::{LeaderId, LogId};
use crate::round_trips::CommitTimes;
use crate::slowness::SlownessDetector;
use crate::timing::Timing;
use crate::transport::NodeId;

/// The node's own durable state, which snapshots do not replace.
#[derive(Clone, Copy, Debug, wire::Wire)]
pub(crate) struct Metadata {
    pub(crate) id: NodeId,
    pub(crate) cluster_id: Option<[u8; 16]>,
    pub(crate) vote: Option<WireVote>,
}

/// The durations of the syncs of a replica, in rounds of [`crate::slowness::ROUND`].
#[derive(Debug, Default)]
pub(crate) struct SyncTimes {
    sum: Duration,
    count: u32,
    earlier_average: Option<Duration>,
}

impl SyncTimes {
    pub(crate) fn record(&mut self, duration: Duration) {
        self.sum += duration;
        self.count += 1;
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.count == 0 && self.earlier_average.is_none()
    }

    /// Starts the next round, and returns the average of the latest round that has a sync.
    pub(crate) fn end_round(&mut self) -> Option<Duration> {
        let average = self.sum.checked_div(self.count).or(self.earlier_average);
        *self = Self { earlier_average: average, ..Self::default() };
        average
    }
}

/// The replica of this node, with the state that the tasks of its shard share.
#[derive(Debug)]
pub(crate) struct Local {
    pub(crate) id: NodeId,
    pub(crate) replica: Arc<dyn Replica>,
    pub(crate) timing: Timing,
    /// A random number for each start. See [`crate::raft_types::Term`].
    pub(crate) skipped_terms: u16,
    metadata: Mutex<Metadata>,
    /// The first index that some replica lacks. Followers learn it from the leader.
    pub(crate) needed_from: AtomicU64,
    /// See [`crate::Shard::retain_from`].
    pub(crate) retained_from: Mutex<Option<u64>>,
    /// See [`crate::Shard::pause_proposals`].
    pub(crate) proposals: tokio::sync::Mutex<()>,
    /// The voters, as of the last round of housekeeping in which this replica was the leader.
    pub(crate) voters: Mutex<Vec<NodeId>>,
    pub(crate) followers: Mutex<Followers>,
    /// The last entry that each follower has acknowledged, if this node has created it as the leader.
    pub(crate) acknowledged: Mutex<BTreeMap<NodeId, LogId>>,
    pub(crate) peers: Mutex<PeerHistory>,
    /// `true` once every other replica has sent its history or has failed to do so.
    pub(crate) has_asked_peers: watch::Sender<bool>,
    /// See [`crate::witness::observe_leader`].
    pub(crate) first_leader: OnceLock<LeaderId>,
    /// The latest entry that this replica has discarded since its start.
    pub(crate) last_discarded: Mutex<Option<LogId>>,
    /// See [`crate::ShardStatus::possibly_dropped_entries`].
    pub(crate) possibly_dropped_entries: AtomicU64,
    /// The indexes at which a read of entries for a follower has just failed.
    pub(crate) unreadable: Mutex<BTreeSet<u64>>,
    /// See [`crate::Shard::set_lost_records`].
    pub(crate) lost_records: Mutex<Option<String>>,
    /// An index that was committed about a lease ago. A replica that lacks it is not in sync.
    pub(crate) in_sync_index: AtomicU64,
    pub(crate) appends_started: AtomicU64,
    pub(crate) appends_synced: Arc<AtomicU64>,
    pub(crate) sync_times: Arc<Mutex<SyncTimes>>,
    pub(crate) commit_times: Mutex<CommitTimes>,
    pub(crate) slowness: Mutex<SlownessDetector>,
    /// `true` while any replica of this node counts as slow.
    pub(crate) is_node_slow: AtomicBool,
    /// The number of votes that are being synced, or whose election can still be running.
    pub(crate) recent_votes: AtomicU64,
    pub(crate) snapshots_sent: AtomicU64,
    pub(crate) snapshots_received: AtomicU64,
    /// Present during an epoch, which hands the leadership to the first node that it gets here.
    pub(crate) successors: Mutex<Option<mpsc::Sender<NodeId>>>,
    /// The reason why the last snapshot could not be stored, and the entry that was applied then.
    pub(crate) import_failure: Mutex<Option<(String, Option<EntryId>)>>,
    /// Held while a snapshot is received.
    pub(crate) importing: tokio::sync::Mutex<()>,
    /// The last index of the snapshot that waits for its installation, if there is one.
    pub(crate) installing: watch::Sender<Option<u64>>,
    /// Wakes the task that fetches the missing records.
    pub(crate) has_installed: Notify,
    pub(crate) catch_up: Mutex<CatchUp>,
    /// The reason why the shard has stopped by itself.
    pub(crate) failure: OnceLock<String>,
    pub(crate) is_stopped: watch::Sender<bool>,
}

impl Local {
    /// Reads the node's metadata, or stores `new_id` if the replica has none.
    pub(crate) async fn open(
        replica: Arc<dyn Replica>,
        timing: Timing,
        new_id: NodeId,
    ) -> io::Result<Arc<Self>> {
        let stored = replica.state().metadata;
        let is_new = stored.is_empty();
        let metadata = match is_new {
            true => Metadata { id: new_id, cluster_id: None, vote: None },
            false => decode(&stored)?,
        };

        let local = Self {
            id: metadata.id,
            replica,
            timing,
            // These are the top 12 bits of `new_id`, which is random at each start.
            skipped_terms: (new_id >> 52) as u16,
            metadata: Mutex::new(metadata),
            needed_from: AtomicU64::new(0),
            retained_from: Mutex::default(),
            proposals: tokio::sync::Mutex::new(()),
            voters: Mutex::default(),
            followers: Mutex::default(),
            acknowledged: Mutex::default(),
            peers: Mutex::default(),
            has_asked_peers: watch::Sender::new(false),
            first_leader: OnceLock::new(),
            last_discarded: Mutex::default(),
            possibly_dropped_entries: AtomicU64::new(0),
            unreadable: Mutex::default(),
            lost_records: Mutex::default(),
            in_sync_index: AtomicU64::new(0),
            appends_started: AtomicU64::new(0),
            appends_synced: Arc::default(),
            sync_times: Arc::default(),
            commit_times: Mutex::default(),
            slowness: Mutex::default(),
            is_node_slow: AtomicBool::new(false),
            recent_votes: AtomicU64::new(0),
            snapshots_sent: AtomicU64::new(0),
            snapshots_received: AtomicU64::new(0),
            successors: Mutex::default(),
            import_failure: Mutex::default(),
            importing: tokio::sync::Mutex::new(()),
            installing: watch::Sender::new(None),
            has_installed: Notify::new(),
            catch_up: Mutex::default(),
            failure: OnceLock::new(),
            is_stopped: watch::Sender::new(false),
        };

        // Store the new id. An update writes the metadata even if its closure changes nothing.
        if is_new {
            local.update_metadata(|_| {}).await?;
        }
        Ok(Arc::new(local))
    }

    pub(crate) fn metadata(&self) -> Metadata {
        *lock(&self.metadata)
    }

    /// Describes this replica for its leader.
    pub(crate) fn report(&self) -> Report {
        let ReplicaState { last, applied, .. } = self.replica.state();
        let catch_up = match self.replica.completeness() {
            Completeness::Complete => None,
            Completeness::Missing(bytes) | Completeness::Lost(bytes) => {
                Some(lock(&self.catch_up).progress(bytes, self.timing.election_timeout))
            }
        };
        Report {
            is_full: self.replica.health() == ReplicaHealth::Full,
            last: last.map(|id| id.index),
            applied: applied.map(|id| id.index),
            catch_up,
        }
    }

    /// Returns `true` while this replica is receiving records that the readers of an epoch would
    /// miss. It does not wait for those that do not arrive, because only an epoch can delete data or
    /// add a replica.
    pub(crate) fn awaits_records(&self) -> bool {
        matches!(self.replica.completeness(), Completeness::Missing(_))
            && !lock(&self.catch_up).is_stalled()
    }

    /// Returns `true` while this node runs an epoch.
    pub(crate) fn has_epoch(&self) -> bool {
        lock(&self.successors).is_some()
    }

    /// Fails while this replica must neither ask for a pre-vote nor grant one.
    ///
    /// An election needs several syncs in a row. On slow disks they outlast the election timeout,
    /// so each election would be canceled by the next one.
    pub(crate) fn check_no_recent_vote(&self) -> io::Result<()> {
        if self.recent_votes.load(Ordering::Relaxed) > 0 {
            return Err(io::Error::other("the previous election can still be waiting for a disk"));
        }
        Ok(())
    }

    /// Makes the epoch end with a transfer of the leadership. Returns `false` if there is no epoch.
    pub(crate) fn request_handover(&self, successor: NodeId) -> bool {
        let successors = lock(&self.successors);
        let Some(sender) = successors.as_ref() else { return false };
        // A full channel means that a handover has begun already.
        let _ = sender.try_send(successor);
        true
    }

    /// Changes the metadata, and returns when the change is durable.
    pub(crate) async fn update_metadata(
        &self,
        change: impl FnOnce(&mut Metadata),
    ) -> io::Result<()> {
        let saved = {
            // The lock keeps the writes in the order of the changes.
            let mut metadata = lock(&self.metadata);
            change(&mut metadata);
            let (done, saved) = completion();
            self.replica.save_metadata(wire::encode(&*metadata), done);
            saved
        };
        saved.await
    }

    /// Runs a future until it ends or the shard stops.
    pub(crate) async fn until_stopped<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        let mut is_stopped = self.is_stopped.subscribe();
        tokio::select! {
            biased;
            _ = is_stopped.wait_for(|is_stopped| *is_stopped) => None,
            output = future => Some(output),
        }
    }
}

/// Returns a callback for an operation of a replica, and the future of its result.
pub(crate) fn completion<T: Send + 'static>()
-> (ReplicaCallback<T>, impl Future<Output = io::Result<T>> + Send + 'static) {
    let (sender, receiver) = oneshot::channel();
    let done: ReplicaCallback<T> = Box::new(move |result| {
        // The shard may have stopped meanwhile.
        let _ = sender.send(result);
    });
    let result = async move {
        let result = receiver.await.map_err(|_| io::Error::other("the replica is closed"))?;
        result.map_err(io::Error::other)
    };
    (done, result)
}

/// Starts an operation of a replica, and returns the future of its result.
pub fn call<T: Send + 'static>(
    start: impl FnOnce(ReplicaCallback<T>),
) -> futures_util::future::BoxFuture<'static, io::Result<T>> {
    let (done, result) = completion();
    start(done);
    Box::pin(result)
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
