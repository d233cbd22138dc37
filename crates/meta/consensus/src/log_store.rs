//! openraft's log storage, on the write-ahead log of a replica.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::{Stream, TryStreamExt, stream};
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use openraft::{Instant, LogState, RaftLogReader};
use storage::replica::ReplicaHealth;

use crate::local::{Local, call, lock};
use crate::message::{from_stored, to_stored};
use crate::raft_types::{LogId, RaftEntry, Runtime, Vote, entry_id, log_id};
use crate::transport::Transport;
use crate::witness::{self, Tail};

/// The size in bytes of the entries in one request or one step of applying.
const READ_BYTES: usize = 2 << 20;
/// The syncs that an election needs after the candidate's: a voter stores its vote, and then the
/// candidate and the voter store the result.
const ELECTION_SYNCS: u32 = 3;

/// The Raft log of this node's replica.
#[derive(Clone)]
pub(crate) struct LogStore {
    pub(crate) local: Arc<Local>,
    /// The connections to the other replicas, or `None` if the store is tested alone.
    pub(crate) transport: Option<Arc<dyn Transport>>,
}

impl LogStore {
    async fn read(&self, indexes: Range<u64>, max_bytes: usize) -> io::Result<Vec<RaftEntry>> {
        if indexes.is_empty() {
            return Ok(Vec::new());
        }
        let entries = call(|done| self.local.replica.read(indexes, max_bytes, done)).await?;
        entries.into_iter().map(from_stored).collect()
    }
}

fn to_range(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(start) => start.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(end) => end.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

impl<C: Runtime> RaftLogReader<C> for LogStore {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<RaftEntry>> {
        let indexes = to_range(&range);
        self.read(indexes, usize::MAX).await
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> io::Result<Vec<RaftEntry>> {
        match self.read(start..end, READ_BYTES).await {
            // An error would stop the Raft node. The request without entries fails instead, which
            // lets the replica purge the damaged entries. The follower then gets a snapshot.
            Err(error) if !matches!(self.local.replica.health(), ReplicaHealth::Failed(_)) => {
                tracing::debug!(%error, start, "failed to read entries for a follower");
                C::sleep(self.local.timing.retry()).await;
                lock(&self.local.unreadable).insert(start);
                Ok(Vec::new())
            }
            read => read,
        }
    }

    /// Reads in steps, because a replica that has restarted can have many entries to apply.
    async fn entries_stream<R: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: R,
    ) -> impl Stream<Item = io::Result<RaftEntry>> + Send {
        let step = |(store, rest): (Self, Range<u64>)| async move {
            let entries = store.read(rest.clone(), READ_BYTES).await?;
            let next = entries.last().map(|last| (store, last.log_id.index + 1..rest.end));
            io::Result::Ok(next.map(|next| (stream::iter(entries.into_iter().map(Ok)), next)))
        };
        stream::try_unfold((self.clone(), to_range(&range)), step).try_flatten()
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        let mut vote = self.local.metadata().vote.map(Vote::from);
        if let Some(vote) = &mut vote {
            vote.leader_id.term.skipped = self.local.skipped_terms;
        }
        Ok(vote)
    }
}

impl<C: Runtime> RaftLogStorage<C> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<C>> {
        let state = self.local.replica.state();
        Ok(LogState {
            last_purged_log_id: state.purged.map(log_id),
            last_log_id: state.last.map(log_id),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let vote = *vote;
        let local = self.local.clone();
        local.recent_votes.fetch_add(1, Ordering::Relaxed);
        let started = C::now();
        let saved = local.update_metadata(move |metadata| metadata.vote = Some(vote.into())).await;

        let sync_time = started.elapsed();
        if sync_time >= local.timing.lease() {
            tracing::warn!(
                "the disk took {} ms to store a vote, which can leave a shard without a leader; \
                 check the disk, or raise cluster.election_timeout above that time",
                sync_time.as_millis()
            );
        }

        // Give the rest of the election its time, assuming that the other disks are equally slow.
        let remaining = (sync_time * ELECTION_SYNCS).min(local.timing.grace());
        drop(C::spawn(async move {
            local.until_stopped(C::sleep(remaining)).await;
            local.recent_votes.fetch_sub(1, Ordering::Relaxed);
        }));
        saved
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<C>) -> io::Result<()>
    where
        I: IntoIterator<Item = RaftEntry> + Send,
        I::IntoIter: Send,
    {
        self.local.appends_started.fetch_add(1, Ordering::Relaxed);
        let synced = self.local.appends_synced.clone();
        let sync_times = self.local.sync_times.clone();
        let started = C::now();
        self.local.replica.append(
            entries.into_iter().map(to_stored).collect(),
            Box::new(move |result| {
                synced.fetch_add(1, Ordering::Relaxed);
                callback.io_completed(result.map_err(io::Error::other));
                lock(&sync_times).record(started.elapsed());
            }),
        );
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let index = last.map_or(0, |last| last.index + 1);
        if let Some(tail) = Tail::from_index(&self.local, index)
            && let Some(transport) = &self.transport
        {
            drop(C::spawn(witness::check_discard::<C>(&self.local, transport, tail)));
        }
        call(|done| self.local.replica.truncate(index, done)).await
    }

    async fn purge(&mut self, id: LogId) -> io::Result<()> {
        // A snapshot has already purged the entries that it contains.
        if self.local.replica.state().purged.is_some_and(|purged| purged.index >= id.index) {
            return Ok(());
        }
        call(|done| self.local.replica.purge(entry_id(id), done)).await
    }
}
