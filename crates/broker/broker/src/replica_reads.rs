//! Reads the records of a fetch from the followers on this node, as far as the permits of their
//! leaders allow (ADR 177).
//!
//! ```text
//!  permits -> wait for their index -> read from memory -> check the replicas again -> reply
//!                                          '--> load --------^
//! ```
//!
//! A follower has no kernel, so it decides nothing. Any doubt ends the read with a [`Fallback`], and the
//! caller repeats the fetch on the leader.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use broker_api::{Read, ReadItem, ReadOutcome, ReadPermit, ReplicaOutcome, ShardId};
use bytes::Bytes;
use hashbrown::HashMap;
use model::budget::{MemoryAccount, MemoryBudget};
use storage::batch::BatchHeader;
use storage::replica::{AppliedState, ReadableReplica, Unreadable};
use storage::{Downloads, LogId, NonBlocking, ReadError, ReadMemory};

use crate::context::batch_cache::BatchCache;
use crate::context::loader::{LoadPermit, Loader};
use crate::streams::batches::{
    engine_isolation, fit_batches, item_bytes_max, readable_end, reply_bytes_max,
};

/// The shortest time for which a replica is not read after it has delayed a fetch in vain.
const PAUSE: Duration = Duration::from_secs(2);
/// The longest time for which a load waits for the object store.
const STORE_WAIT: Duration = Duration::from_secs(2);
/// The same if the fetch has further partitions, whose new records it cannot notice meanwhile.
const SHARED_STORE_WAIT: Duration = Duration::from_millis(100);

/// The reason why the leader sends records that the replica on this node should have read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fallback {
    /// The replica has not applied the leader's index in time.
    Behind,
    /// The replica has not finished a read in time, or too many reads wait.
    Slow,
    /// The replica is installing a snapshot, or still lacks records since then.
    Incomplete,
    /// The replica has a damaged file.
    Damaged,
    /// The replica is not open, or has failed.
    Closed,
    /// The permitted records have been deleted, or their partition has moved.
    Removed,
    /// The disk or the object store has failed.
    ReadFailed,
    /// The leader has not answered in time. The client gets an error, and asks the leader itself.
    NoLeader,
}

impl Fallback {
    /// All reasons.
    pub const ALL: [Self; 8] = [
        Self::Behind,
        Self::Slow,
        Self::Incomplete,
        Self::Damaged,
        Self::Closed,
        Self::Removed,
        Self::ReadFailed,
        Self::NoLeader,
    ];

    /// Returns the label of the reason in metrics.
    pub fn label(self) -> &'static str {
        match self {
            Self::Behind => "behind",
            Self::Slow => "slow",
            Self::Incomplete => "incomplete",
            Self::Damaged => "damaged",
            Self::Closed => "closed",
            Self::Removed => "removed",
            Self::ReadFailed => "read_failed",
            Self::NoLeader => "no_leader",
        }
    }
}

impl From<Unreadable> for Fallback {
    fn from(reason: Unreadable) -> Self {
        match reason {
            Unreadable::Closed => Self::Closed,
            Unreadable::Incomplete => Self::Incomplete,
            Unreadable::Damaged => Self::Damaged,
        }
    }
}

/// A fetch, and the leaders' answer with at least one permit.
#[derive(Debug)]
pub struct PermittedRead {
    /// The tenant, whose loads share one set of limits.
    pub tenant: u32,
    /// The request.
    pub read: Read,
    /// The outcome of each item.
    pub outcomes: Vec<ReadOutcome>,
}

impl PermittedRead {
    /// Returns the index that the replica of each shard must have applied.
    fn indexes(&self) -> BTreeMap<ShardId, u64> {
        let mut indexes = BTreeMap::new();
        for permit in self.outcomes.iter().filter_map(ReadOutcome::permit) {
            let index = indexes.entry(permit.shard).or_default();
            *index = permit.index.max(*index);
        }
        indexes
    }
}

/// The state of a [`PermittedRead`] after [`LocalReplicas::read`].
#[derive(Debug)]
pub enum ReadProgress {
    /// The read has ended.
    Done(ReplicaRecords),
    /// A replica has yet to apply its index. [`ReplicaEvent::Applied`] follows when it has.
    Behind,
    /// A reader thread continues. [`ReplicaEvent::Loaded`] follows.
    Loading,
}

/// The end of a wait of [`LocalReplicas::read`].
#[derive(Debug)]
pub enum ReplicaEvent {
    /// The read must be tried again.
    Applied,
    /// The result of a load.
    Loaded(Result<ReplicaRecords, Fallback>),
}

/// The result of a [`PermittedRead`].
#[derive(Debug)]
pub struct ReplicaRecords {
    /// The outcomes with their batches, and without permits.
    pub outcomes: Vec<ReadOutcome>,
    /// What each shard's replica has contributed. Its leader has not counted that.
    pub fetched: BTreeMap<ShardId, Fetched>,
    /// Keeps a load charged to the memory budget until its result has been passed on.
    _load: Option<LoadPermit>,
}

/// An amount of records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Fetched {
    /// Their number.
    pub records: u64,
    /// The size of their batches.
    pub bytes: u64,
}

/// The replicas of the data shards on one node. All its workers share them.
#[derive(Debug)]
pub struct LocalReplicas {
    replicas: Mutex<BTreeMap<ShardId, LocalReplica>>,
    budget: Arc<MemoryBudget>,
    /// It stays empty, and gives the size limit of a reply.
    account: MemoryAccount,
    read_memory: Arc<ReadMemory>,
    read_bytes: AtomicU64,
    fallbacks: [AtomicU64; Fallback::ALL.len()],
}

#[derive(Debug)]
struct LocalReplica {
    /// It is weak, so that a deleted replica releases its files.
    replica: Weak<dyn ReadableReplica>,
    pause: Option<Pause>,
    /// The loaders of the tenants that have loads.
    loaders: HashMap<u32, Weak<Loader>>,
}

/// A replica is not read until this time has passed and it has applied this index.
#[derive(Clone, Copy, Debug)]
struct Pause {
    until: Instant,
    index: u64,
    reason: Fallback,
}

/// The applied state of each replica that a read needs.
type States = BTreeMap<ShardId, AppliedState>;

impl LocalReplicas {
    /// Creates an empty set, whose reads are charged to `budget` and wait for room in `read_memory`.
    pub fn new(budget: Arc<MemoryBudget>, read_memory: Arc<ReadMemory>) -> Self {
        Self {
            replicas: Mutex::default(),
            account: MemoryAccount::new(budget.clone()),
            budget,
            read_memory,
            read_bytes: AtomicU64::new(0),
            fallbacks: Default::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<ShardId, LocalReplica>> {
        self.replicas.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the replica of a shard, unless it is known. It needs no removal when it is closed.
    pub fn insert(&self, shard: ShardId, replica: Weak<dyn ReadableReplica>) {
        let mut replicas = self.lock();
        if !replicas.get(&shard).is_some_and(|known| known.replica.ptr_eq(&replica)) {
            replicas.insert(shard, LocalReplica { replica, pause: None, loaders: HashMap::new() });
        }
    }

    fn replica(&self, shard: ShardId) -> Result<Arc<dyn ReadableReplica>, Fallback> {
        self.lock().get(&shard).and_then(|local| local.replica.upgrade()).ok_or(Fallback::Closed)
    }

    fn state(&self, shard: ShardId) -> Result<AppliedState, Fallback> {
        Ok(self.replica(shard)?.applied_state()?)
    }

    /// Returns the bytes that a log takes on this node's disk, or `None` without an open replica.
    pub fn local_bytes(&self, shard: ShardId, log: u64) -> Option<u64> {
        self.replica(shard).ok()?.local_bytes(LogId(log))
    }

    /// Checks that a fetch should ask for permits for a shard.
    ///
    /// # Errors
    ///
    /// Returns the reason why the leader should send the records at once.
    pub fn check(&self, now: Instant, shard: ShardId) -> Result<(), Fallback> {
        let state = self.state(shard)?;
        let pause = self.lock().get(&shard).and_then(|local| local.pause);
        match pause {
            Some(pause) if now < pause.until || state.index < pause.index => Err(pause.reason),
            Some(_) | None => Ok(()),
        }
    }

    /// Keeps later fetches from waiting for the replicas for which `read` has waited in vain.
    /// `reason` is [`Fallback::Behind`] or [`Fallback::Slow`].
    pub fn pause(&self, now: Instant, read: &PermittedRead, reason: Fallback) {
        for (shard, index) in read.indexes() {
            let has_applied = self.state(shard).is_ok_and(|state| state.index >= index);
            if reason == Fallback::Behind && has_applied {
                continue;
            }
            if let Some(local) = self.lock().get_mut(&shard) {
                local.pause = Some(Pause { until: now + PAUSE, index, reason });
            }
        }
    }

    /// Notes that the leader of a shard has not answered, so that [`Self::check`] fails for a while.
    pub fn pause_without_leader(&self, now: Instant, shard: ShardId) {
        if let Some(local) = self.lock().get_mut(&shard) {
            local.pause = Some(Pause { until: now + PAUSE, index: 0, reason: Fallback::NoLeader });
        }
    }

    /// Reads the permitted records, or begins a wait. It never blocks. `notify` is called on any
    /// thread when the wait ends, unless the replica closes first.
    ///
    /// # Errors
    ///
    /// Returns the reason why the fetch must be repeated on the leader.
    pub fn read(
        self: &Arc<Self>,
        read: &Arc<PermittedRead>,
        notify: impl FnOnce(ReplicaEvent) + Send + 'static,
    ) -> Result<ReadProgress, Fallback> {
        let mut states = States::new();
        for (shard, index) in read.indexes() {
            let replica = self.replica(shard)?;
            let state = replica.applied_state()?;
            if state.index < index {
                replica.on_applied(index, Box::new(move || notify(ReplicaEvent::Applied)));
                return Ok(ReadProgress::Behind);
            }
            states.insert(shard, state);
        }

        let max_bytes = reply_bytes_max(&self.account, read.read.max_bytes);
        let scope = NonBlocking::enter();
        let attempt = read_partitions(read, &states, max_bytes)?;
        drop(scope);
        let Some(missing) = attempt.first_missing else {
            self.check_unchanged(&states)?;
            return Ok(ReadProgress::Done(attempt.records));
        };

        let loader = self.loader(read.tenant, missing, &states[&missing])?;
        let limits = read.read.items.iter().map(|item| item.max_bytes);
        let expected_bytes = limits.fold(0, usize::saturating_add).min(max_bytes);
        let replicas = self.clone();
        let read = Arc::downgrade(read);
        loader.submit(expected_bytes, move |_, _, load| {
            // The fetch can have ended while the load was waiting.
            let Some(read) = read.upgrade() else { return };
            let loaded = load_partitions(&read, &states, max_bytes).and_then(|records| {
                replicas.check_unchanged(&states)?;
                Ok(ReplicaRecords { _load: Some(load), ..records })
            });
            notify(ReplicaEvent::Loaded(loaded));
        });
        Ok(ReadProgress::Loading)
    }

    /// Checks after a read that no snapshot has replaced the files, and that no damage was found.
    fn check_unchanged(&self, states: &States) -> Result<(), Fallback> {
        for (shard, before) in states {
            if self.state(*shard)?.snapshots != before.snapshots {
                return Err(Fallback::Incomplete);
            }
        }
        Ok(())
    }

    /// Returns the loader of a tenant on a shard. It exists only while it has loads.
    fn loader(
        &self,
        tenant: u32,
        shard: ShardId,
        state: &AppliedState,
    ) -> Result<Arc<Loader>, Fallback> {
        let mut replicas = self.lock();
        let loaders = &mut replicas.get_mut(&shard).ok_or(Fallback::Closed)?.loaders;
        if let Some(loader) = loaders.get(&tenant).and_then(Weak::upgrade) {
            return if loader.is_full() { Err(Fallback::Slow) } else { Ok(loader) };
        }

        let account = Arc::new(MemoryAccount::new(self.budget.clone()));
        let batches = Arc::new(BatchCache::new(account.clone()));
        let loader = Loader::new(&state.engine, &batches, &account, self.read_memory.clone());
        loaders.retain(|_, other| other.strong_count() > 0);
        loaders.insert(tenant, Arc::downgrade(&loader));
        Ok(loader)
    }

    /// Counts the bytes that a client has got from these replicas.
    pub fn count_read(&self, bytes: u64) {
        self.read_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Counts a fetch that goes to the leader.
    pub fn count_fallback(&self, reason: Fallback) {
        self.fallbacks[reason as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the sum of [`Self::count_read`].
    pub fn read_bytes(&self) -> u64 {
        self.read_bytes.load(Ordering::Relaxed)
    }

    /// Returns the sum of [`Self::count_fallback`] for a reason.
    pub fn fallbacks(&self, reason: Fallback) -> u64 {
        self.fallbacks[reason as usize].load(Ordering::Relaxed)
    }
}

/// The result of reading the partitions once.
struct Attempt {
    records: ReplicaRecords,
    /// The size of all batches.
    bytes: usize,
    /// The shard of the first partition whose records are not resident. Such partitions have no
    /// batches.
    first_missing: Option<ShardId>,
}

/// Reads the partitions on a reader thread. As on the leader, those in the object store are downloaded
/// together, and the fetch waits for them only if no other partition has records.
///
/// The result has no records if the downloads take too long. They continue for the next fetch.
fn load_partitions(
    read: &PermittedRead,
    states: &States,
    max_bytes: usize,
) -> Result<ReplicaRecords, Fallback> {
    let collect =
        || Downloads::collect(max_bytes.max(1), || read_partitions(read, states, max_bytes));
    let (attempt, _downloads) = collect();
    let attempt = attempt?;
    if attempt.first_missing.is_none() || attempt.bytes > 0 {
        return Ok(attempt.records);
    }

    let limit = if read.outcomes.len() == 1 { STORE_WAIT } else { SHARED_STORE_WAIT };
    let awaited = storage::limit_remote_wait(limit, || read_partitions(read, states, max_bytes));
    // A read that does not wait fails only if the store has, and not because the time has passed.
    Ok(awaited.or_else(|_| collect().0)?.records)
}

/// Reads the permitted partitions in order. They share `max_bytes` with those that have their batches
/// from the leader.
fn read_partitions(
    read: &PermittedRead,
    states: &States,
    max_bytes: usize,
) -> Result<Attempt, Fallback> {
    debug_assert_eq!(read.read.items.len(), read.outcomes.len(), "each item has an outcome");
    let mut outcomes = read.outcomes.clone();
    let mut fetched = BTreeMap::<ShardId, Fetched>::new();
    let mut bytes = 0;
    let mut first_missing = None;

    for (item, outcome) in read.read.items.iter().zip(&mut outcomes) {
        let max_len = item_bytes_max(item, bytes, max_bytes);
        let permit = outcome.permit();
        outcome.replica.take_if(|replica| matches!(**replica, ReplicaOutcome::Permit(_)));
        // After a miss on a worker, a load repeats the whole read.
        let is_repeated = first_missing.is_some() && !storage::may_block();
        if let Some(permit) = permit
            && max_len > 0
            && !is_repeated
        {
            match read_batches(&states[&permit.shard], permit, item, outcome, max_len)? {
                Some(batches) => outcome.batches = batches,
                None => first_missing = first_missing.or(Some(permit.shard)),
            }
        }

        let starts_reply = bytes == 0;
        fit_batches(&mut outcome.batches, max_len, starts_reply, None);
        let length: usize = outcome.batches.iter().map(Bytes::len).sum();
        bytes += length;
        if let Some(permit) = permit {
            let records = outcome.batches.iter().map(|batch| storage::batch::count(batch) as u64);
            let of_shard = fetched.entry(permit.shard).or_default();
            of_shard.records += records.sum::<u64>();
            of_shard.bytes += length as u64;
        }
    }
    Ok(Attempt { records: ReplicaRecords { outcomes, fetched, _load: None }, bytes, first_missing })
}

/// Reads about `max_len` bytes of a partition. Returns `None` if its records are not resident.
fn read_batches(
    state: &AppliedState,
    permit: ReadPermit,
    item: &ReadItem,
    outcome: &ReadOutcome,
    max_len: usize,
) -> Result<Option<Vec<Bytes>>, Fallback> {
    assert!(state.index >= permit.index, "a replica reads only what the leader has seen");
    let log = LogId(permit.log);
    let stored = match state.engine.read_isolated(log, item.offset, max_len, engine_isolation(item))
    {
        Ok(stored) => stored,
        Err(ReadError::NotResident) => return Ok(None),
        Err(ReadError::NoLog | ReadError::OutOfRange { .. }) => return Err(Fallback::Removed),
        Err(ReadError::Unreadable(_)) => return Err(Fallback::ReadFailed),
    };

    // The replica can be ahead of the permit. The later records of the log can then have other
    // offsets in the partition, because it may have moved, and the reply must not pass its own end.
    let end = readable_end(item, outcome);
    let is_permitted = |batch: &Bytes| BatchHeader::decode(batch).is_ok_and(|it| it.last() < end);
    let batches: Vec<_> = stored.into_iter().map(|it| it.bytes).take_while(is_permitted).collect();
    // Only the leader may move a reader past offsets that have no record.
    if batches.is_empty() {
        return Err(Fallback::Removed);
    }

    if let Some(downloads) = Downloads::current() {
        downloads.spend(batches.iter().map(Bytes::len).sum());
    }
    Ok(Some(batches))
}
