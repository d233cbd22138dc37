//! Loads the messages of queue entries whose records are not in memory (ADR 46).
//!
//! A queue has at most one load. Its entries stay in place meanwhile, so their order is kept. The
//! loaded messages are stored in the entries, as far as the cache has room.

use std::time::Duration;

use broker_api::{ConnId, Pull, RequestError};
use hashbrown::HashSet;

use super::backlog::Backlog;
use super::entry::{QueueEntry, load_entry};
use super::{QueueEvent, QueueTimer, Queues};
use crate::context::ids::{QueueId, SessionId};
use crate::context::sink::ReplyTo;
use crate::context::timers::Timers;
use crate::context::{Context, EventContext};
use crate::streams::single_records::{LOAD_BYTES, LoadResult, LoadedRecords, RecordId};

/// Maximum number of pull requests that wait for loads, over all queues.
const PULLS_MAX: usize = 4_096;
/// Delay before an unreadable log is read again.
const READ_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A pull request that waits for its queue.
#[derive(Debug)]
struct DelayedPull {
    queue: QueueId,
    reply_to: ReplyTo,
    no_ack: bool,
}

/// The queues that are loading messages, and the pull requests that wait for them.
#[derive(Debug, Default)]
pub(super) struct QueueLoads {
    loading: HashSet<QueueId>,
    pulls: Vec<DelayedPull>,
}

impl QueueLoads {
    pub(super) fn contains(&self, id: QueueId) -> bool {
        !self.loading.is_empty() && self.loading.contains(&id)
    }

    pub(super) fn has_pulls(&self, id: QueueId) -> bool {
        self.pulls.iter().any(|pull| pull.queue == id)
    }

    /// Starts to load a record and the next ones, unless the queue is already loading.
    /// `first_bytes` is 0 if the size of the record is unknown.
    pub(super) fn start(
        &mut self,
        cx: &impl EventContext<QueueEvent>,
        id: QueueId,
        backlog: &Backlog,
        first: RecordId,
        first_bytes: u64,
    ) {
        if self.loading.insert(id) {
            let (wanted, bytes_max) = backlog.wanted(first);
            load(cx, id, wanted, first_bytes, bytes_max);
        }
    }

    /// Like [`Self::start`], for entries at any depth.
    pub(super) fn start_for(
        &mut self,
        cx: &impl EventContext<QueueEvent>,
        id: QueueId,
        entries: &[QueueEntry],
    ) {
        if self.loading.insert(id) {
            let wanted = entries.iter().filter_map(QueueEntry::unloaded).collect();
            load(cx, id, wanted, entries.first().map_or(0, QueueEntry::bytes), LOAD_BYTES);
        }
    }

    /// Makes a pull request wait for the load or the next expiry step of its queue.
    pub(super) fn delay_pull(
        &mut self,
        cx: &mut impl Context,
        id: QueueId,
        reply_to: ReplyTo,
        pull: &Pull,
    ) {
        if self.pulls.len() < PULLS_MAX {
            self.pulls.push(DelayedPull { queue: id, reply_to, no_ack: pull.no_ack });
        } else {
            cx.reject(reply_to, RequestError::StorageUnavailable);
        }
    }

    pub(super) fn remove_connection(&mut self, conn: ConnId) {
        self.pulls.retain(|pull| pull.reply_to.conn != conn);
    }
}

/// Reads the first wanted record on a reader thread, and as many more as fit into `bytes_max`.
fn load(
    cx: &impl EventContext<QueueEvent>,
    id: QueueId,
    wanted: Vec<RecordId>,
    first_bytes: u64,
    bytes_max: usize,
) {
    let bytes = LOAD_BYTES.max(usize::try_from(first_bytes).unwrap_or(0));
    cx.load(bytes, move |engine, batches| {
        QueueEvent::Loaded(id, LoadedRecords::read(engine, batches, &wanted, bytes_max))
    });
}

impl Queues {
    /// Stores the result of a queue's load in its entries. Returns `false` if the load has failed,
    /// in which case a timer repeats it.
    pub(crate) fn on_loaded(
        &mut self,
        cx: &mut impl EventContext<QueueEvent>,
        timers: &mut Timers<impl From<QueueTimer>>,
        id: QueueId,
        loaded: &LoadedRecords,
    ) -> bool {
        self.loads.loading.remove(&id);
        let has_read_failed = loaded.is_empty();
        if has_read_failed {
            for pull in self.loads.pulls.extract_if(.., |pull| pull.queue == id) {
                cx.reject(pull.reply_to, RequestError::StorageUnavailable);
            }
            timers.schedule(cx, cx.now().instant + READ_RETRY_INTERVAL, QueueTimer::Queue(id));
            return false;
        }

        if let Some(queue) = self.get_mut(id) {
            queue.backlog.supply(loaded);
            if let Some(selection) = &mut queue.selection {
                selection.on_loaded(loaded);
            }
        }
        // Wake the workers of the waiting pull requests instead of answering here, because only a
        // connection's own worker delivers to it.
        self.wake_pulls(cx, id);
        true
    }

    /// Drops the loaded messages that no client has taken or waits for, if the cache is full.
    pub(crate) fn trim_cache(&mut self, id: QueueId) {
        if let Some(queue) = self.map.get_mut(&id)
            && !self.loads.has_pulls(id)
        {
            queue.backlog.evict_if_full();
        }
    }

    /// Makes the workers repeat their pull requests that wait for a queue.
    pub(crate) fn wake_pulls(&self, cx: &impl EventContext<QueueEvent>, id: QueueId) {
        let mut workers = Vec::new();
        for pull in self.loads.pulls.iter().filter(|pull| pull.queue == id) {
            let worker = pull.reply_to.conn.worker;
            if !workers.contains(&worker) {
                workers.push(worker);
                cx.post(worker, QueueEvent::ResumePulls(id));
            }
        }
    }

    /// Takes this worker's pull requests that wait for a queue, so that they can be repeated.
    pub(crate) fn take_pulls(
        &mut self,
        cx: &mut impl Context,
        id: QueueId,
    ) -> Vec<(ReplyTo, Pull)> {
        let name = self.get(id).map(|queue| queue.declaration.name.clone());
        let worker = cx.worker();
        let is_resumed =
            |pull: &mut DelayedPull| pull.queue == id && pull.reply_to.conn.worker == worker;

        let mut pulls = Vec::new();
        for DelayedPull { reply_to, no_ack, .. } in self.loads.pulls.extract_if(.., is_resumed) {
            match name.clone() {
                Some(queue) => pulls.push((reply_to, Pull { queue, no_ack })),
                // The queue was deleted while the request waited.
                None => cx.reject(reply_to, RequestError::NotFound),
            }
        }
        pulls
    }

    /// Reads the messages of the deliveries that are reserved for a session. Returns the records
    /// that are not resident, and their total size as far as it is known.
    pub(crate) fn read_held(
        &mut self,
        cx: &impl Context,
        session: SessionId,
    ) -> (Vec<RecordId>, usize) {
        let mut wanted = Vec::new();
        let mut bytes = 0;
        for (_, delivery) in self.held.get_mut(&session).into_iter().flatten() {
            let entry = &mut delivery.entry;
            match load_entry(cx, entry) {
                LoadResult::NotResident => {
                    wanted.extend(entry.stored_at());
                    bytes += entry.bytes();
                }
                read @ (LoadResult::Found(..) | LoadResult::Missing) => entry.supply(read),
            }
        }
        (wanted, usize::try_from(bytes).unwrap_or(usize::MAX))
    }

    /// Stores loaded messages in the deliveries that are reserved for a session.
    pub(crate) fn supply_held(&mut self, session: SessionId, loaded: &LoadedRecords) {
        for (_, delivery) in self.held.get_mut(&session).into_iter().flatten() {
            delivery.entry.supply_from(loaded);
        }
    }

    /// Drops the messages of the deliveries that are still reserved for a session.
    pub(crate) fn evict_held(&mut self, session: SessionId) {
        for (_, delivery) in self.held.get_mut(&session).into_iter().flatten() {
            delivery.entry.evict();
        }
    }
}
