//! Runs product code that blocks for its writes or for the object store, such as the recovery of a
//! kernel.
//!
//! Only the tasks of the simulation can complete a write, so such code runs on a second thread. The
//! two threads take turns, so the run stays deterministic.

use std::cell::RefCell;
use std::ops::Range;
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use broker_api::ShardId;
use bytes::Bytes;
use model::filter::Filter;
use model::subject::Subject;
use storage::{
    Bounds, ClockFault, CommitCallback, Committed, Damage, Engine, EngineStats, IndexMemory,
    LoadTask, LogId, LogPart, Offset, Op, PartRequest, ReadError, ReadLimits, Reference,
    RetentionPolicy, StoredBatch, StoredCursor, SubjectSpan, SubmitError, Table, WriteBatch,
};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;

use crate::bucket::UploaderId;
use crate::clock::Reading;
use crate::staging::planted::{self, KeptLease};
use crate::tier::as_journal;
use crate::world::{PlantedFault, Process, World};

type WriteResult = Result<Committed, SubmitError>;

/// The reason for a wait of the second thread.
enum Wait {
    Write(WriteBatch, mpsc::Sender<WriteResult>),
    Time(Duration),
}

/// The process of the second thread has ended during a wait.
#[derive(Debug)]
pub(crate) struct ProcessEnded;

/// The ends of the channels that the second thread holds.
struct Channels {
    waits: mpsc::Sender<Wait>,
    /// The clocks at the end of each wait.
    turns: mpsc::Receiver<Reading>,
}

impl Channels {
    /// Lets the thread of the simulation run until the wait is over.
    fn wait(&self, wait: Wait) -> Result<(), ProcessEnded> {
        self.waits.send(wait).map_err(|_| ProcessEnded)?;
        self.turns.recv().map_err(|_| ProcessEnded)?.enter();
        Ok(())
    }
}

/// Waits for a span of virtual time on a second thread. Returns at once on that of the simulation.
pub(crate) fn sleep(duration: Duration) -> Result<(), ProcessEnded> {
    CHANNELS.with_borrow(|it| it.as_ref().map_or(Ok(()), |it| it.wait(Wait::Time(duration))))
}

thread_local! {
    /// Set on the second thread.
    static CHANNELS: RefCell<Option<Channels>> = const { RefCell::new(None) };
}

/// The second thread. If the process dies, its writes fail and the simulation waits for its end.
struct SecondThread<T> {
    turns: Option<mpsc::Sender<Reading>>,
    thread: Option<JoinHandle<T>>,
}

impl<T> Drop for SecondThread<T> {
    fn drop(&mut self) {
        self.turns = None;
        drop(self.thread.take().map(JoinHandle::join));
    }
}

/// Calls a function that writes to a [`TurnTakingEngine`] around `engine`.
pub(crate) async fn run<T: Send + 'static>(
    process: &Process,
    engine: &dyn Engine,
    function: impl FnOnce() -> T + Send + 'static,
) -> T {
    let (waits, next_wait) = mpsc::channel();
    let (next_turn, turns) = mpsc::channel();
    let reading = process.reading();
    let thread = thread::spawn(move || {
        reading.enter();
        CHANNELS.set(Some(Channels { waits, turns }));
        let output = function();
        CHANNELS.set(None);
        output
    });
    let mut second = SecondThread { turns: Some(next_turn), thread: Some(thread) };
    while let Ok(wait) = next_wait.recv() {
        match wait {
            Wait::Write(write, reply) => {
                let (done, result) = oneshot::channel();
                process.enter();
                engine.submit(write, Box::new(move |result| drop(done.send(result))));
                drop(reply.send(result.await.expect("the engine completes every write")));
            }
            Wait::Time(duration) => consensus::simulation::sleep(duration).await,
        }
        process.wait_while_paused().await;
        let _ = second.turns.as_ref().map(|turns| turns.send(process.reading()));
    }
    let thread = second.thread.take().expect("only this function and `drop` take the thread");
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Passes the writes of the second thread to the thread of the simulation.
#[derive(Debug)]
pub(crate) struct TurnTakingEngine {
    inner: Arc<dyn Engine>,
    /// The queue of the reader thread. A data shard also opens tenants there, which blocks.
    loads: UnboundedSender<LoadTask>,
    /// See [`crate::world::Replica::appends`].
    appends: Option<UnboundedSender<LogId>>,
    kept_lease: KeptLease,
    process: Process,
    shard: ShardId,
    world: World,
    /// `true` on the home of the clients' tenant.
    is_home: bool,
}

impl TurnTakingEngine {
    pub(crate) fn start(process: &Process, shard: ShardId, inner: Arc<dyn Engine>) -> Self {
        let (loads, mut queue) = unbounded_channel::<LoadTask>();
        let own = process.clone();
        let engine = inner.clone();
        process.spawn(async move {
            while let Some(task) = queue.recv().await {
                own.wait_while_paused().await;
                run(&own, &*engine, || storage::allow_blocking(task)).await;
            }
        });
        let world = process.world.clone();
        Self {
            inner,
            loads,
            appends: process.replica(shard, |replica| replica.appends.clone()),
            kept_lease: KeptLease::default(),
            process: process.clone(),
            shard,
            is_home: shard == world.tenant_home.unwrap_or(ShardId::DEFAULT_HOME),
            world,
        }
    }

    /// Submits a write on the thread of the simulation.
    fn submit_directly(&self, mut write: WriteBatch, done: CommitCallback) {
        if self.world.planted == Some(PlantedFault::ExpiredLease) {
            self.kept_lease.use_after_end(&self.world, &*self.inner, &mut write);
        }
        if self.world.planted == Some(PlantedFault::OvertakingMarker) {
            return planted::submit_behind_markers(&self.process, &self.inner, write, done);
        }
        self.inner.submit(write, done);
    }

    /// Wakes the task of the stager, because an append can change its deadline.
    fn announce_appends(&self, write: &WriteBatch) {
        let Some(appends) = &self.appends else { return };
        for op in &write.ops {
            if let Op::Append(append) = op {
                let _ = appends.send(append.log);
            }
        }
    }

    /// Counts a write that turns a log with open transactions into a relay log. Only the end of a
    /// move expires all producers of a log.
    fn count_moved_transactions(&self, write: &WriteBatch) {
        for op in &write.ops {
            if let Op::ExpireProducers { log, idle_since_ms: i64::MAX } = op
                && self.inner.bounds(*log).is_some_and(|bounds| bounds.unstable > 0)
            {
                self.world.count("moves from the home with open transactions");
            }
        }
    }

    /// Counts the result of a write that stores a step of the relay. Only those have a mark.
    fn count_relay_step(&self, write: &WriteBatch, done: CommitCallback) -> CommitCallback {
        if !write.ops.iter().any(|op| matches!(op, Op::PutEnd { .. })) {
            return done;
        }
        let world = self.world.clone();
        let is_home = self.is_home;
        Box::new(move |result| {
            world.count(match &result {
                Ok(_) if is_home => "relay steps to the home",
                Ok(_) => "relay steps to partitions",
                Err(SubmitError::InDoubt) => "relay steps with an unknown outcome",
                Err(_) => "relay steps refused",
            });
            done(result);
        })
    }
}

macro_rules! delegate {
    ($(fn $name:ident($($argument:ident: $type:ty),*) $(-> $result:ty)?;)*) => {
        $(fn $name(&self, $($argument: $type),*) $(-> $result)? {
            self.inner.$name($($argument),*)
        })*
    };
}

impl Engine for TurnTakingEngine {
    fn submit(&self, write: WriteBatch, done: CommitCallback) {
        let done = self.count_relay_step(&write, done);
        self.count_moved_transactions(&write);
        self.announce_appends(&write);
        if write.ops.iter().any(|op| matches!(op, Op::Import { part, .. } if part.is_last())) {
            self.world.count("complete copies of partitions");
        }
        CHANNELS.with_borrow(|channels| {
            let Some(channels) = channels else { return self.submit_directly(write, done) };
            let (reply, result) = mpsc::channel();
            done(match channels.wait(Wait::Write(write, reply)) {
                Ok(()) => result.try_recv().expect("the result precedes the turn"),
                Err(ProcessEnded) => Err(SubmitError::Poisoned),
            });
        });
    }

    fn sync_queued(&self, done: CommitCallback) {
        // A thread that takes turns can await only writes.
        if CHANNELS.with_borrow(Option::is_some) {
            self.submit(WriteBatch { ops: Vec::new(), mode: storage::WriteMode::Durable }, done);
        } else {
            self.inner.sync_queued(done);
        }
    }

    fn load(&self, task: LoadTask) {
        drop(self.loads.send(task));
    }

    fn export(&self, log: LogId, request: &PartRequest) -> Result<LogPart, ReadError> {
        as_journal(&self.inner).export_through(self, log, request)
    }

    fn adopt(&self, log: LogId, part: &mut LogPart) -> Result<bool, ReadError> {
        let is_adopted = as_journal(&self.inner).adopt_through(self, log, part)?;
        if is_adopted {
            self.world.count("parts whose objects another shard has adopted");
        }
        Ok(is_adopted)
    }

    fn scan(&self, table: Table, from: &[u8], limit: usize) -> Vec<(Bytes, Bytes)> {
        let is_hidden =
            self.world.planted == Some(PlantedFault::LostRelayPosition) && table == "relay";
        if is_hidden { Vec::new() } else { self.inner.scan(table, from, limit) }
    }

    fn lease_objects(&self) -> Option<storage::ObjectLease> {
        let lease = self.inner.lease_objects()?;
        self.world.bucket.as_ref()?.note_lease(&lease, UploaderId::of(&self.process, self.shard));
        Some(lease)
    }

    fn get(&self, table: Table, key: &[u8]) -> Option<Bytes> {
        let is_hidden = self.world.planted == Some(PlantedFault::EarlyRelease)
            && planted::is_staged_row(&*self.inner, table, key);
        if is_hidden { None } else { self.inner.get(table, key) }
    }

    delegate! {
        fn read(log: LogId, from: Offset, limits: ReadLimits) -> Result<Vec<StoredBatch>, ReadError>;
        fn read_part(log: LogId, offsets: Range<Offset>, limits: ReadLimits)
            -> Result<Vec<StoredBatch>, ReadError>;
        fn read_isolated(log: LogId, from: Offset, max_bytes: usize, isolation: storage::Isolation)
            -> Result<Vec<StoredBatch>, ReadError>;
        fn producers(log: LogId) -> Vec<storage::ProducerStatus>;
        fn note_purged(log: LogId, subject: &Subject, range: Range<Offset>);
        fn last_appended(log: LogId, filter: &Filter, range: Range<Offset>)
            -> Result<Option<Offset>, ReadError>;
        fn is_partly_trimmed(log: LogId, subject: &Subject) -> bool;
        fn bounds(log: LogId) -> Option<Bounds>;
        fn seek_isolated(log: LogId, timestamp_ms: i64, isolation: storage::Isolation)
            -> Result<Option<(Offset, i64)>, ReadError>;
        fn last(log: LogId, filter: &Filter) -> Result<Option<Offset>, ReadError>;
        fn next(log: LogId, filter: &Filter, from: Offset) -> Result<Option<Offset>, ReadError>;
        fn count(log: LogId, filter: &Filter, range: Range<Offset>) -> Result<u64, ReadError>;
        fn offsets(log: LogId, filter: &Filter, range: Range<Offset>, limit: usize)
            -> Result<Vec<Offset>, ReadError>;
        fn subject(log: LogId, subject: &Subject) -> Result<Option<SubjectSpan>, ReadError>;
        fn subject_count(log: LogId) -> Result<u64, ReadError>;
        fn subjects(log: LogId, filter: &Filter, after: Option<&Subject>, limit: usize)
            -> Result<Vec<(Subject, SubjectSpan)>, ReadError>;
        fn appended_since(log: LogId, clock_ms: i64) -> Result<Offset, ReadError>;
        fn clock_ms() -> i64;
        fn applied_index() -> Option<u64>;
        fn wall_ms() -> Option<i64>;
        fn clock_fault() -> Option<ClockFault>;
        fn damage() -> Vec<Damage>;
        fn deleted(log: LogId, range: Range<Offset>, limit: usize) -> Vec<Range<Offset>>;
        fn acked_offsets(log: LogId) -> Option<Vec<Range<Offset>>>;
        fn retention(log: LogId) -> Option<RetentionPolicy>;
        fn routed_bytes(log: LogId) -> storage::RoutedBytes;
        fn download_staged(object: u64, length: u32, done: storage::DownloadCallback);
        fn cursors(from: &[u8], limit: usize) -> Vec<StoredCursor>;
        fn refs(queue: LogId, from: u64, limit: usize) -> Vec<Reference>;
        fn stats() -> EngineStats;
        fn pending_bytes() -> u64;
        fn index_memory(tenant: u32) -> IndexMemory;
        fn close();
    }
}
