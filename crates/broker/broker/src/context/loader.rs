//! Reads data that is not in memory on the engine's reader threads (ADR 46).
//!
//! ```text
//!  worker          try the read --NotResident--> load            handle the event
//!                                                  |                    ^
//!  reader thread                                   +--> the same read --+
//! ```
//!
//! The result of a load travels in its event, so nothing can evict it before the requester runs.
//! A load counts against the limits and the memory budget until its event has been handled.
//! It starts with an estimate of its size. The engine charges the real size of each buffer, and
//! makes the load wait if that has no room ([`storage::reserve`]).
//!
//! A load that waits for the object store or for memory leaves the limits, which are for the local
//! disk. The engine limits the number of such loads.
//!
//! Periodic work has no requester to continue. It uses a [`Lookup`], whose answer is kept for the
//! next round.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use hashbrown::HashMap;
use model::budget::{MemoryAccount, MemoryClass};
use model::subject::Subject;
use storage::batch::BatchHeader;
use storage::{
    Engine, LogId, ReadAccount, ReadCharge, ReadError, ReadLimits, ReadMemory, StoredBatch,
};

use super::batch_cache::BatchCache;

/// Maximum number of one tenant's loads that are running or whose events are not yet handled.
const RUNNING_MAX: usize = 16;
/// Maximum estimated size of their results, in bytes and as a percentage of the memory budget. One
/// load is always allowed.
const RUNNING_BYTES_MAX: usize = 64 << 20;
const RUNNING_SHARE: u64 = 6;
/// The number of waiting loads at which requests that need another one are rejected.
const WAITING_MAX: usize = 65_536;
/// The estimated memory of a waiting load, or of a lookup and its answer.
const ENTRY_BYTES: u64 = 256;
/// Maximum number of lookups that wait for a reader thread.
const LOOKUPS_MAX: usize = 4_096;
/// The number of sweeps after which an unused answer is removed.
const ANSWER_SWEEPS: u32 = 600;

type Read = Box<dyn FnOnce(&dyn Engine, &BatchCache, LoadPermit) + Send>;

/// Limits and runs the loads of one tenant.
pub(crate) struct Loader {
    engine: Arc<dyn Engine>,
    batches: Arc<BatchCache>,
    budget: Arc<MemoryAccount>,
    reads: Arc<ReadAccount>,
    loads: Mutex<Loads>,
    lookups: Mutex<Lookups>,
}

#[derive(Default)]
struct Loads {
    /// Each load with the expected size of its result, in the order of arrival.
    waiting: VecDeque<(usize, Read)>,
    running: usize,
    running_bytes: usize,
}

/// The share of one load in the limits and the memory budget. Dropping it starts the next load.
#[derive(Debug)]
pub(crate) struct LoadPermit {
    loader: Arc<Loader>,
    bytes: usize,
    /// `true` while the load counts against the limits.
    has_slot: Arc<AtomicBool>,
    charge: ReadCharge,
}

impl Drop for LoadPermit {
    fn drop(&mut self) {
        self.loader.release(&self.has_slot, self.bytes);
    }
}

/// A question about a log that periodic work repeats.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Lookup {
    /// An offset below which all records were appended more than this many milliseconds ago.
    OlderThan(u64),
    /// The first timestamp of the batch at this offset, cast to `u64`.
    TimestampAt(u64),
    /// The end offset of a subject. The engine remembers it, so later queries need no file.
    SubjectEnd(Subject),
}

impl Lookup {
    /// Returns a value that changes whenever the answer can change.
    fn version(&self, engine: &dyn Engine) -> u64 {
        match self {
            Self::OlderThan(_) | Self::SubjectEnd(_) => engine.clock_ms().cast_unsigned(),
            Self::TimestampAt(_) => 0,
        }
    }

    /// Performs the lookup. The value is a timestamp for `TimestampAt`, and otherwise an offset.
    fn run(&self, engine: &dyn Engine, log: LogId) -> Result<Answer, ReadError> {
        // The version identifies the state for which the answer holds, which is the engine time for
        // `OlderThan`.
        let version = self.version(engine);
        let value = match self {
            Self::OlderThan(age_ms) => {
                let clock_ms = version.cast_signed();
                let oldest = clock_ms.saturating_sub_unsigned(*age_ms);
                Some(engine.appended_since(log, oldest)?)
            }
            Self::TimestampAt(offset) => {
                let one_batch = ReadLimits { max_bytes: 1, include_pinned: false };
                let batches = engine.read(log, *offset, one_batch)?;
                first_header(&batches).map(|header| header.base_timestamp_ms.cast_unsigned())
            }
            Self::SubjectEnd(subject) => engine.subject(log, subject)?.map(|span| span.last + 1),
        };
        Ok(Answer { value, version, is_current: true })
    }
}

fn first_header(batches: &[StoredBatch]) -> Option<BatchHeader> {
    BatchHeader::decode(&batches.first()?.bytes).ok()
}

/// The answer to a [`Lookup`].
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Answer {
    /// The value, or `None` if there is none or it is not known yet.
    pub(crate) value: Option<u64>,
    /// `false` if the value is from an earlier round. An offset is then a lower bound.
    pub(crate) is_current: bool,
    version: u64,
}

#[derive(Default)]
struct Lookups {
    answers: HashMap<(LogId, Lookup), StoredAnswer>,
    /// One load works through these lookups, so that they leave the other threads to clients.
    waiting: VecDeque<(LogId, Lookup)>,
    is_loading: bool,
}

#[derive(Default)]
struct StoredAnswer {
    answer: Answer,
    is_waiting: bool,
    unused_sweeps: u32,
}

impl StoredAnswer {
    fn at(&self, version: u64) -> Answer {
        Answer {
            is_current: self.answer.is_current && self.answer.version == version,
            ..self.answer
        }
    }
}

impl Loader {
    pub(crate) fn new(
        engine: &Arc<dyn Engine>,
        batches: &Arc<BatchCache>,
        budget: &Arc<MemoryAccount>,
        read_memory: Arc<ReadMemory>,
    ) -> Arc<Self> {
        Arc::new(Self {
            engine: engine.clone(),
            batches: batches.clone(),
            budget: budget.clone(),
            reads: ReadAccount::new(read_memory, budget.clone()),
            loads: Mutex::default(),
            lookups: Mutex::default(),
        })
    }

    pub(crate) fn engine(&self) -> &dyn Engine {
        &*self.engine
    }

    /// Runs `read` on the current thread, and charges its buffers meanwhile.
    pub(crate) fn run_charged<T>(&self, read: impl FnOnce() -> T) -> T {
        let charge = self.reads.begin(0);
        charge.scope().run(read)
    }

    /// Returns `true` if a request must not add a load. Objects that have at most one load each,
    /// such as sessions and queues, do not need to check this.
    pub(crate) fn is_full(&self) -> bool {
        lock(&self.loads).waiting.len() >= WAITING_MAX
    }

    /// Runs `read` on a reader thread when the limits allow a result of about `bytes` bytes.
    pub(crate) fn submit(
        self: &Arc<Self>,
        bytes: usize,
        read: impl FnOnce(&dyn Engine, &BatchCache, LoadPermit) + Send + 'static,
    ) {
        self.charge(0, ENTRY_BYTES);
        let mut loads = lock(&self.loads);
        if loads.waiting.is_empty() && self.admit(&mut loads, bytes) {
            drop(loads);
            self.start(bytes, Box::new(read));
        } else {
            loads.waiting.push_back((bytes, Box::new(read)));
        }
    }

    /// Counts a load as running if the limits allow it.
    fn admit(&self, loads: &mut Loads, bytes: usize) -> bool {
        let capacity = self.budget.share(RUNNING_SHARE, RUNNING_BYTES_MAX);
        let fits = loads.running < RUNNING_MAX && loads.running_bytes + bytes <= capacity;
        let is_admitted = fits || loads.running == 0;
        if is_admitted {
            loads.running += 1;
            loads.running_bytes += bytes;
        }
        is_admitted
    }

    fn start(self: &Arc<Self>, bytes: usize, read: Read) {
        self.charge(ENTRY_BYTES, 0);
        let has_slot = Arc::new(AtomicBool::new(true));
        let charge = self.reads.begin(bytes);
        let permit = LoadPermit { loader: self.clone(), bytes, has_slot: has_slot.clone(), charge };

        let loader = self.clone();
        self.engine.load(Box::new(move || {
            let scope = permit.charge.scope();
            let owner = loader.clone();
            let waiting = scope.clone();
            let release = move || {
                waiting.drop_estimate();
                owner.release(&has_slot, bytes);
            };
            let read = || scope.run(|| read(&*loader.engine, &loader.batches, permit));
            storage::on_remote_wait(release, read);
        }));
    }

    /// Passes the slot of a load on, unless that has been done.
    fn release(self: &Arc<Self>, has_slot: &AtomicBool, bytes: usize) {
        if has_slot.swap(false, Ordering::AcqRel) {
            let mut loads = lock(&self.loads);
            debug_assert!(loads.running_bytes >= bytes, "a load with a slot is counted");
            loads.running -= 1;
            loads.running_bytes -= bytes;
            drop(loads);
            self.start_waiting();
        }
    }

    fn start_waiting(self: &Arc<Self>) {
        loop {
            let mut loads = lock(&self.loads);
            let Some(&(bytes, _)) = loads.waiting.front() else { return };
            if !self.admit(&mut loads, bytes) {
                return;
            }
            let Some((_, read)) = loads.waiting.pop_front() else {
                debug_assert!(false, "the admitted load is still at the front");
                return;
            };
            drop(loads);
            self.start(bytes, read);
        }
    }

    fn charge(&self, before: u64, now: u64) {
        self.budget.adjust(MemoryClass::Cursors, before, now);
    }

    /// Returns an offset below which the records of a log are older than `age_ms`. It is lower than
    /// necessary until the index has been loaded, and 0 if the log cannot be read.
    pub(crate) fn older_than(self: &Arc<Self>, log: LogId, age_ms: u64) -> u64 {
        self.look_up(log, Lookup::OlderThan(age_ms)).value.unwrap_or(0)
    }

    /// Answers a lookup from memory. If that is not possible, it returns the previous answer and
    /// loads a new one for the next call.
    pub(crate) fn look_up(self: &Arc<Self>, log: LogId, lookup: Lookup) -> Answer {
        match lookup.run(self.engine(), log) {
            Ok(answer) => return answer,
            Err(ReadError::NotResident) => {}
            Err(ReadError::NoLog | ReadError::OutOfRange { .. } | ReadError::Unreadable(_)) => {
                return Answer { is_current: true, ..Answer::default() };
            }
        }

        let version = lookup.version(self.engine());
        let key = (log, lookup);
        if self.queue_lookup(&key, version) {
            self.submit(0, |_, _, permit| permit.loader.run_lookups());
        }
        lock(&self.lookups).answers.get(&key).map(|stored| stored.at(version)).unwrap_or_default()
    }

    /// Queues a lookup unless it is queued or answered. Returns `true` if a load must be started.
    fn queue_lookup(&self, key: &(LogId, Lookup), version: u64) -> bool {
        let Lookups { answers, waiting, is_loading } = &mut *lock(&self.lookups);
        let stored = answers.entry(key.clone()).or_insert_with(|| {
            self.charge(0, ENTRY_BYTES);
            StoredAnswer::default()
        });
        stored.unused_sweeps = 0;
        if stored.is_waiting || stored.at(version).is_current || waiting.len() >= LOOKUPS_MAX {
            return false;
        }

        stored.is_waiting = true;
        waiting.push_back(key.clone());
        !std::mem::replace(is_loading, true)
    }

    fn run_lookups(&self) {
        loop {
            let mut lookups = lock(&self.lookups);
            let next = lookups.waiting.pop_front();
            lookups.is_loading = next.is_some();
            drop(lookups);

            let Some(key) = next else { return };
            let (log, lookup) = &key;
            let answer = lookup.run(self.engine(), *log);
            if let Some(stored) = lock(&self.lookups).answers.get_mut(&key) {
                stored.is_waiting = false;
                stored.answer = answer.unwrap_or(stored.answer);
            }
        }
    }

    /// Removes the answers that are no longer used. It is called once per maintenance tick.
    pub(crate) fn sweep(&self) {
        lock(&self.lookups).answers.retain(|_, stored| {
            stored.unused_sweeps += 1;
            let is_kept = stored.unused_sweeps < ANSWER_SWEEPS;
            if !is_kept {
                self.charge(ENTRY_BYTES, 0);
            }
            is_kept
        });
    }
}

model::opaque_debug!(Loader);

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use storage::memory::MemoryEngine;

    use super::*;

    #[test]
    fn load_counts_against_limits_and_budget_until_its_permit_is_dropped() {
        for (bytes, running) in [(1, RUNNING_MAX), (RUNNING_BYTES_MAX / 2, 2), (1 << 30, 1)] {
            let budget = Arc::<MemoryAccount>::default();
            let batches = Arc::new(BatchCache::new(budget.clone()));
            let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::new());
            let loader = Loader::new(&engine, &batches, &budget, Arc::default());
            let (sender, events) = mpsc::channel();
            for number in 0..100 {
                let sender = sender.clone();
                loader.submit(bytes, move |_, _, permit| sender.send((number, permit)).unwrap());
            }
            let first: Vec<_> = events.try_iter().collect();
            assert_eq!(first.len(), running);
            assert!(budget.usage() >= (running * bytes) as u64);
            drop(first);
            assert!(events.try_iter().map(|(number, _)| number).eq(running..100));
            assert_eq!(budget.usage(), 0);
        }
    }
}
