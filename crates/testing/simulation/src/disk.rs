//! A journal replica whose syncs take time. It also compares digests and can lose a proposal.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use broker_api::ShardId;
use bytes::Bytes;
use consensus::simulation::{elapsed, sleep};
use storage::compression::transit::Selection;
use storage::replica::{
    AppliedState, Completeness, Entry, EntryId, EntryPayload, PlannedGroup, Proposer,
    ReadableReplica, RecordFetch, RecordSink, RecordsReply, RecordsRequest, Replica,
    ReplicaCallback, ReplicaClocks, ReplicaError, ReplicaHealth, ReplicaState, SnapshotSink,
    SnapshotSource, Unreadable,
};
use storage::{Damage, Engine, EngineStats};
use storage_journal::JournalReplica;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use crate::clock::HOUR_MS;
use crate::disk_space::{self, FullDiskCounter};
use crate::world::{EntryKind, PlantedFault, Process};
use crate::{staging, tier, transfers};

/// The replicas compare their digests at the multiples of this index.
const DIGEST_INTERVAL: u64 = 100;

/// The gain of a shard's clock that is tolerated, because every failover rounds the time.
const EARLY_MS_MAX: i64 = 1_000;

type Completion = (Duration, Box<dyn FnOnce() + Send>);

#[derive(Debug)]
pub(crate) struct SimulatedReplica {
    inner: Arc<JournalReplica>,
    process: Process,
    shard: ShardId,
    completions: UnboundedSender<Completion>,
}

impl SimulatedReplica {
    /// Starts the tasks that stand in for the threads of the journal.
    pub(crate) fn start(inner: Arc<JournalReplica>, process: &Process, shard: ShardId) -> Self {
        let (completions, mut queue) = unbounded_channel::<Completion>();
        let own = process.clone();
        process.spawn(async move {
            while let Some((started, complete)) = queue.recv().await {
                let due = started + own.world.millis(0..2) + own.machine(|it| it.sync_delay);
                sleep(due.saturating_sub(elapsed())).await;
                own.wait_while_paused().await;
                own.enter();
                complete();
            }
        });
        process.spawn(maintain(inner.clone(), process.clone(), shard));
        Self { inner, process: process.clone(), shard, completions }
    }

    /// Calls a function with the machine's record of the unapplied entries, unless a later replica
    /// has taken this one's place.
    fn with_appended<T: Default>(
        &self,
        access: impl FnOnce(&mut BTreeMap<u64, EntryKind>) -> T,
    ) -> T {
        match is_current(&self.inner, &self.process, self.shard) {
            true => self.process.replica(self.shard, |replica| access(&mut replica.appended)),
            false => T::default(),
        }
    }

    fn journal(&self) -> &JournalReplica {
        self.process.enter();
        &self.inner
    }

    /// Like [`Self::journal`], for a call that can write.
    fn writer(&self) -> &JournalReplica {
        disk_space::assign(&self.process, self.shard);
        self.journal()
    }

    /// Checks that a new epoch does not start ahead of the virtual time, which would expire data early.
    fn check_clock(&self, own: ReplicaClocks, elapsed_ms: i64) {
        let world = &self.process.world;
        if own.elapsed_ms - elapsed_ms >= HOUR_MS {
            world.count("leaders whose downtime is overruled");
        }

        let offset_ms = own.last_group_ms + elapsed_ms - elapsed().as_millis() as i64;
        // Before the first group, the clock can start anywhere.
        if own.last_group_ms == 0 {
            world.state().shards[self.shard].clock_offset_ms = offset_ms;
        }
        let early_ms = offset_ms - world.state().shards[self.shard].clock_offset_ms;
        if early_ms > EARLY_MS_MAX {
            world.fail(format!("the records of {:?} expire {early_ms} ms early", self.shard));
        }
    }

    /// Returns a callback that passes its result on after the time of a sync.
    fn after_sync(&self, done: ReplicaCallback) -> ReplicaCallback {
        let completions = self.completions.clone();
        Box::new(move |result| {
            let _ = completions.send((elapsed(), Box::new(move || done(result))));
        })
    }
}

/// Returns `false` once the process has ended or has deleted the replica.
pub(crate) fn is_current(journal: &JournalReplica, process: &Process, shard: ShardId) -> bool {
    process.replica(shard, |it| it.journal.as_deref().is_some_and(|it| std::ptr::eq(it, journal)))
}

async fn maintain(replica: Arc<JournalReplica>, process: Process, shard: ShardId) {
    let world = &process.world;
    let mut full_disks = FullDiskCounter::default();
    loop {
        sleep(world.millis(50..500)).await;
        process.wait_while_paused().await;
        if !is_current(&replica, &process, shard) {
            return;
        }
        process.enter();
        disk_space::assign(&process, shard);
        full_disks.observe(&process, shard);
        if world.below(3) == 0 {
            replica.idle();
        }
        for _ in (0..4).take_while(|_| replica.maintain()) {
            world.count("maintenance steps");
        }
        tier::check_objects(&replica, &process, shard);
        if world.planted == Some(PlantedFault::EarlyAcknowledgement) && world.below(4) == 0 {
            process
                .replica(shard, |it| it.durable_disk = it.disk.as_ref().map(|disk| disk.fork(0)));
        }
    }
}

/// Compares the replica's digest with that of the first replica that had applied the same index.
pub(crate) fn compare_digest(replica: &JournalReplica, process: &Process, shard: ShardId) {
    let world = &process.world;
    let node = process.node;
    if !is_current(replica, process, shard) || process.machine(|machine| machine.is_disk_faulty) {
        return;
    }
    tier::check_objects(replica, process, shard);
    // An incomplete replica is compared once it has all records.
    if replica.completeness() != Completeness::Complete {
        return world.count("digests of incomplete replicas");
    }
    match replica.digest() {
        Ok((None, _)) => {}
        Ok((Some(index), digest)) => {
            let first = world.state().shards[shard].digests.get(&index).copied();
            match first {
                None => drop(world.state().shards[shard].digests.insert(index, digest)),
                Some(first) if first == digest => world.count("equal digests"),
                Some(_) => {
                    world.fail(format!("node {node} has another digest at {index} of {shard:?}"))
                }
            }
        }
        Err(_) if tier::explains_read_error(world, replica) => {
            world.count("digests that the bucket has prevented");
        }
        Err(error) => world.fail(format!("node {node} failed to compute a digest: {error}")),
    }
}

impl RecordSink for SimulatedReplica {
    fn import_records(&self, records: RecordsReply, done: ReplicaCallback) {
        self.process.world.count("fetched chunks of records");
        transfers::on_step(&self.process, self.shard);
        self.writer().import_records(records, self.after_sync(done));
    }

    fn commit_records(&self, done: ReplicaCallback) {
        transfers::on_step(&self.process, self.shard);
        self.writer().commit_records(self.after_sync(done));
    }
}

impl ReadableReplica for SimulatedReplica {
    fn applied_state(&self) -> Result<AppliedState, Unreadable> {
        let state = self.inner.applied_state()?;
        Ok(match self.process.world.planted {
            Some(PlantedFault::EarlyReplicaRead) => AppliedState { index: u64::MAX, ..state },
            _ => state,
        })
    }

    fn local_bytes(&self, log: storage::LogId) -> Option<u64> {
        self.inner.local_bytes(log)
    }

    fn on_applied(&self, index: u64, wake: Box<dyn FnOnce() + Send>) {
        self.inner.on_applied(index, wake);
    }
}

impl Replica for SimulatedReplica {
    fn state(&self) -> ReplicaState {
        self.journal().state()
    }

    fn health(&self) -> ReplicaHealth {
        self.journal().health()
    }

    fn clocks(&self) -> ReplicaClocks {
        self.journal().clocks()
    }

    fn stats(&self) -> EngineStats {
        self.journal().stats()
    }

    fn save_metadata(&self, metadata: Bytes, done: ReplicaCallback) {
        self.writer().save_metadata(metadata, self.after_sync(done));
    }

    fn append(&self, entries: Vec<Entry>, done: ReplicaCallback) {
        for entry in &entries {
            let kind = match entry.payload {
                EntryPayload::Blank | EntryPayload::Membership(_) => None,
                EntryPayload::Epoch => Some(EntryKind::Epoch),
                EntryPayload::Group(PlannedGroup { epoch, sequence, .. }) => {
                    Some(EntryKind::Group { epoch, sequence })
                }
            };
            self.with_appended(|appended| {
                appended.split_off(&entry.id.index);
                appended.extend(kind.map(|kind| (entry.id.index, kind)));
            });
        }
        self.writer().append(entries, self.after_sync(done));
    }

    fn truncate(&self, index: u64, done: ReplicaCallback) {
        self.process.world.count("truncations");
        self.writer().truncate(index, self.after_sync(done));
    }

    fn apply(&self, index: u64, done: ReplicaCallback) {
        let applied = self.with_appended(|appended| {
            let rest = appended.split_off(&(index + 1));
            std::mem::replace(appended, rest)
        });
        self.process.world.state().shards[self.shard].committed.extend(applied);
        let sample = index - index % DIGEST_INTERVAL;
        if self.journal().state().applied.is_some_and(|applied| applied.index < sample) {
            self.inner.apply(sample, Box::new(drop));
            compare_digest(&self.inner, &self.process, self.shard);
        }
        self.inner.apply(index, done);
    }

    fn read(&self, indexes: Range<u64>, max_bytes: usize, done: ReplicaCallback<Vec<Entry>>) {
        self.journal().read(indexes, max_bytes, done);
    }

    fn purgeable(&self, needed_from: u64) -> Option<u64> {
        self.journal().purgeable(needed_from)
    }

    fn purge(&self, id: EntryId, done: ReplicaCallback) {
        self.process.world.count("purges");
        self.writer().purge(id, self.after_sync(done));
    }

    fn lead(&self, epoch: u64, elapsed_ms: i64, inner: Arc<dyn Proposer>) -> Arc<dyn Engine> {
        let own = self.clocks();
        let elapsed_ms = match self.process.world.planted {
            Some(PlantedFault::OwnDowntime) => own.elapsed_ms,
            _ => elapsed_ms,
        };
        self.check_clock(own, elapsed_ms);

        let process = self.process.clone();
        let has_gap = AtomicBool::new(false);
        let proposer = Arc::new(LossyProposer { inner, process, shard: self.shard, has_gap });
        let engine = self.journal().lead(epoch, elapsed_ms, proposer);
        staging::start(&self.process, self.shard, &engine);
        engine
    }

    fn resign(&self) {
        self.journal().resign();
    }

    fn set_quorum_full(&self, is_full: bool) {
        self.journal().set_quorum_full(is_full);
    }

    fn export(&self, done: ReplicaCallback<Box<dyn SnapshotSource>>) {
        self.writer().export(done);
    }

    fn import(&self) -> Box<dyn SnapshotSink> {
        let process = self.process.clone();
        let shard = self.shard;
        Box::new(SlowSink { inner: self.writer().import(), process, shard })
    }

    fn damage(&self) -> Vec<Damage> {
        self.inner.damage()
    }

    fn adds_data(&self, group: &PlannedGroup) -> bool {
        self.inner.adds_data(group)
    }

    fn compressible_parts(&self, group: &PlannedGroup) -> Selection {
        self.inner.compressible_parts(group)
    }

    fn completeness(&self) -> Completeness {
        self.inner.completeness()
    }

    fn missing_records(&self, done: ReplicaCallback<RecordFetch>) {
        self.inner.missing_records(done);
    }

    fn records_to_refill(&self, done: ReplicaCallback<RecordFetch>) {
        self.writer().records_to_refill(done);
    }

    fn end_fetch_round(&self) {
        self.inner.end_fetch_round();
    }

    fn export_records(&self, request: RecordsRequest, done: ReplicaCallback<RecordsReply>) {
        let world = &self.process.world;
        if world.state().withholds_records {
            return done(Err(ReplicaError("the records are withheld".to_owned())));
        }
        // The shards are so small that a transfer would otherwise have one step.
        let sizes: &[usize] =
            if world.keeps_no_log { &[1 << 10] } else { &[2 << 10, 8 << 10, 64 << 10] };
        let max_bytes = request.max_bytes.min(world.choose(sizes));
        self.journal().export_records(RecordsRequest { max_bytes, ..request }, done);
    }

    fn close(&self) {
        self.journal().close();
    }
}

/// Takes time for each chunk, so that faults can interrupt a snapshot.
struct SlowSink {
    inner: Box<dyn SnapshotSink>,
    process: Process,
    shard: ShardId,
}

impl SlowSink {
    /// Prepares a call that can write. The returned callback passes its result on after some time.
    fn begin_write(&self, done: ReplicaCallback) -> ReplicaCallback {
        let process = self.process.clone();
        process.enter();
        disk_space::assign(&process, self.shard);
        Box::new(move |result| {
            let delay = sleep(process.world.millis(0..20));
            process.spawn(async move {
                delay.await;
                done(result);
            });
        })
    }
}

impl RecordSink for SlowSink {
    fn import_records(&self, records: RecordsReply, done: ReplicaCallback) {
        self.process.world.count("staged chunks of records");
        self.inner.import_records(records, self.begin_write(done));
    }

    fn commit_records(&self, done: ReplicaCallback) {
        self.inner.commit_records(self.begin_write(done));
    }
}

impl SnapshotSink for SlowSink {
    fn write_chunk(&mut self, chunk: Bytes, done: ReplicaCallback) {
        transfers::on_step(&self.process, self.shard);
        let done = self.begin_write(done);
        self.inner.write_chunk(chunk, done);
    }

    fn records_to_stage(&mut self, done: ReplicaCallback<RecordFetch>) {
        self.process.enter();
        self.inner.records_to_stage(done);
    }

    fn install(self: Box<Self>, done: ReplicaCallback) {
        self.process.enter();
        disk_space::assign(&self.process, self.shard);
        self.process.world.count("snapshots");
        transfers::on_step(&self.process, self.shard);
        self.process.replica(self.shard, |replica| replica.appended.clear());
        self.inner.install(done);
    }
}

/// Loses one group on request and passes the next ones on, as openraft can within one term.
#[derive(Debug)]
struct LossyProposer {
    inner: Arc<dyn Proposer>,
    process: Process,
    shard: ShardId,
    has_gap: AtomicBool,
}

impl Proposer for LossyProposer {
    fn propose(&self, mut group: PlannedGroup) {
        if self.process.replica(self.shard, |it| std::mem::take(&mut it.refuses_proposal)) {
            return self.has_gap.store(true, Ordering::Relaxed);
        }
        if self.process.world.planted == Some(PlantedFault::AppliedGap) {
            group.sequence -= u64::from(self.has_gap.load(Ordering::Relaxed));
        }
        self.inner.propose(group);
    }
}
