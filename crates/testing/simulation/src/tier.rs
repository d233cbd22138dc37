//! Runs the journal's object tier on the bucket of the cluster, and checks its objects (ADR 69).

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use broker_api::ShardId;
use consensus::simulation::{sleep, spawn};
use storage::Engine;
use storage::replica::Replica;
use storage_journal::format::tier_rows::{ObjectRow, ObjectSource, TierEpoch};
use storage_journal::objects::ObjectInfo;
use storage_journal::tier::{ObjectTier, TierOptions};
use storage_journal::{JournalEngine, JournalReplica};

use crate::blocking::{self, TurnTakingEngine};
use crate::bucket::{Bucket, Condition, UploaderId};
use crate::clock::wait_until;
use crate::world::{Process, World};

/// The time for which the cache of a tier keeps a failure.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
const FAULTS: [Condition; 5] = [
    Condition::Slow,
    Condition::Unreliable,
    Condition::RefusesWrites,
    Condition::LosesAnswers,
    Condition::Hangs,
];

/// Creates the tier of a replica, if the cluster has a bucket. Records leave the disk as soon as they
/// are uploaded, or a second later.
pub(crate) fn open(process: &Process, shard: ShardId) -> Option<&'static ObjectTier> {
    let world = &process.world;
    let store = world.bucket.as_ref()?.store(process, shard);
    let options = TierOptions {
        local_max_age_ms: Some(world.choose(&[0, 0, 1_000])),
        object_bytes: world.choose(&[4, 64]) << 10,
        upload_concurrency: world.choose(&[1, 4]),
        cache_bytes: world.choose(&[16, 64]) << 10,
        delete_delay: world.millis(200..2_000),
        retry_interval: RETRY_INTERVAL,
        new_namespace: u128::from(world.random()) << 64 | u128::from(world.random()),
        staging: world.bucket_streams.map(|streams| streams.options).unwrap_or_default(),
        ..TierOptions::default()
    };
    // The journal needs a static reference, because a server keeps its tiers until it ends.
    Some(Box::leak(Box::new(ObjectTier::new(store, options))))
}

/// Returns the engine of a leader as the journal that it is.
pub(crate) fn as_journal(engine: &Arc<dyn Engine>) -> &JournalEngine {
    let engine: &dyn Any = &**engine;
    engine.downcast_ref().expect("every replica is a journal")
}

/// Runs the uploader of a shard until its current kernel is closed, if the cluster has a bucket.
pub(crate) fn start_uploader(process: &Process, shard: ShardId, engine: Arc<dyn Engine>) {
    let Some(bucket) = process.world.bucket.clone() else { return };
    process.enter();
    let turn_taking = Arc::new(TurnTakingEngine::start(process, shard, engine.clone()));
    let mut uploader = as_journal(&engine).uploader(turn_taking).expect("the replica has a tier");

    let own = process.clone();
    let epoch = process.replica(shard, |replica| replica.epoch).expect("the kernel is open");
    process.spawn(async move {
        while own.replica(shard, |replica| replica.epoch == Some(epoch)) {
            own.wait_while_paused().await;
            let bucket = bucket.clone();
            let step = move || {
                bucket.enter(UploaderId { shard, epoch });
                (uploader.step(), uploader)
            };
            let result;
            (result, uploader) = blocking::run(&own, &*engine, step).await;

            let has_worked = result == Ok(true);
            own.replica(shard, |replica| replica.upload_error = result.err());
            sleep(own.world.millis(if has_worked { 0..10 } else { 100..500 })).await;
        }
    });
}

/// Changes the condition of the store until the last fault has ended, if the cluster has a bucket.
pub(crate) fn start_faults(world: &World) {
    let Some(bucket) = world.bucket.clone() else { return };
    let world = world.clone();
    // Nothing is staged during a fault and for a while after it.
    let pause_limit_ms = if world.bucket_streams.is_some() { 7_000 } else { 3_000 };
    spawn(async move {
        loop {
            sleep(world.millis(0..pause_limit_ms)).await;
            if world.state().is_healed {
                return;
            }

            let condition = world.choose(&FAULTS);
            let length = world.millis(200..2_000);
            world.note(format!("the store is {condition:?} for {length:.2?}"));
            bucket.set_condition(condition);
            sleep(length).await;
            bucket.set_condition(Condition::Healthy);
        }
    });
}

/// Returns the rows of the staged objects that have not been deleted.
fn staged_rows(engine: &dyn Engine) -> Vec<ObjectRow> {
    let mut rows = ObjectRow::all(engine).expect("the rows are valid");
    rows.retain(|row| row.source == ObjectSource::Staging);
    rows
}

/// Looks at the packs with extents, and at the staged objects from which placeholders are read. The
/// digests read the other placeholders from packs.
fn find_missing(bucket: &Bucket, replica: &JournalReplica) -> Option<ObjectInfo> {
    let engine = replica.reader();
    let epoch = TierEpoch::of(&*engine).expect("the row is valid")?;
    let unreleased = staged_rows(&*engine).into_iter().filter(|row| row.delete_at_ms.is_none());

    let mut objects = engine.referenced_objects().expect("the rows are valid");
    objects.extend(unreleased.map(|row| row.object(epoch)));
    bucket.find_missing(objects)
}

/// Checks that the bucket has every object to which a replica refers. A replica that is behind is
/// exempt, because the entries that it lacks can have released objects.
pub(crate) fn check_objects(replica: &JournalReplica, process: &Process, shard: ShardId) {
    let world = &process.world;
    let Some(bucket) = &world.bucket else { return };
    let committed = world.state().shards[shard].committed.keys().next_back().copied();
    let is_behind = replica.state().applied.map(|applied| applied.index) < committed;
    if is_behind || process.machine(|machine| machine.is_disk_faulty) {
        return;
    }

    let Some(ObjectInfo { name, .. }) = find_missing(bucket, replica) else { return };
    let text = format!("{shard:?} refers to object {name}, which the bucket lacks");
    let is_new = !world.state().failures.contains(&text);
    if is_new {
        world.fail(text);
    }
}

/// Checks that the uploaders complete their work after the writes have ended, if the cluster has a
/// bucket.
pub(crate) async fn check_completion(world: &World, limit: Duration) {
    let Some(bucket) = &world.bucket else { return };
    if !wait_until(limit, || remaining_work(world, bucket).is_none()).await
        && let Some(work) = remaining_work(world, bucket)
    {
        world.fail(format!("the object tier has not completed its work: {work}"));
    }
}

/// Describes one thing that the uploaders still have to do.
fn remaining_work(world: &World, bucket: &Bucket) -> Option<String> {
    let mut referenced = Vec::new();
    for shard in world.shards() {
        let Some(leader) = world.leader(shard).and_then(|node| world.process(node)) else {
            return Some(format!("{shard:?} has no leader"));
        };
        let Some((journal, tier)) = leader.replica(shard, |it| it.journal.clone().zip(it.tier))
        else {
            return Some(format!("the leader of {shard:?} has no replica"));
        };

        if let Some(error) = leader.replica(shard, |replica| replica.upload_error.clone()) {
            return Some(format!("the uploader of {shard:?} fails: {error}"));
        }
        if tier.backlog_bytes() > 0 {
            return Some(format!("{shard:?} has {} bytes to upload", tier.backlog_bytes()));
        }
        leader.enter();
        if let Some(row) = staged_rows(&*journal.reader()).first() {
            return Some(format!("{shard:?} has the staged object {row:x?}"));
        }
        referenced.extend(journal.reader().referenced_objects().expect("the rows are valid"));
    }
    bucket.find_unused(&referenced).map(|name| format!("no shard refers to object {name}"))
}

/// Returns `true` if the bucket explains that a replica cannot read its records: the store has just
/// failed, or an object is missing. [`check_objects`] decides whether the latter is a violation.
pub(crate) fn explains_read_error(world: &World, replica: &JournalReplica) -> bool {
    world.bucket.as_ref().is_some_and(|bucket| {
        bucket.has_failed_read(RETRY_INTERVAL) || find_missing(bucket, replica).is_some()
    })
}
