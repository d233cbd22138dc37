//! The planted faults of bucket streams. They act around the engine, so the product has no switch
//! for them.

use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use consensus::simulation::sleep;
use storage::batch::BatchHeader;
use storage::{
    Append, Body, CommitCallback, Engine, Op, StagedBatch, StagedRecords, Table, WriteBatch,
    WriteMode,
};
use storage_journal::format::tier_rows::{ObjectRow, ObjectSource, TierEpoch};

use crate::world::{Process, World};

/// The counter of the placeholders that were requested after the end of their lease.
pub(crate) const LATE_USES: &str = "placeholders after their lease";
/// The time for which a batch stays behind the markers. It exceeds the longest delay of the stager.
const HOLD_TIME: Duration = Duration::from_millis(400);

/// For [`crate::PlantedFault::EarlyOrphanRelease`]: releases the staged objects without a row, even
/// if they are open.
pub(super) async fn release_open_objects(process: Process, engine: Weak<dyn Engine>) {
    let bucket = process.world.bucket.clone().expect("bucket streams have a bucket");
    loop {
        sleep(process.world.millis(0..10)).await;
        process.wait_while_paused().await;
        process.enter();
        let Some(engine) = engine.upgrade() else { return };
        let Some(epoch) = TierEpoch::of(&*engine).expect("the row is valid") else { continue };

        let rows = ObjectRow::all(&*engine).expect("the rows are valid");
        for id in bucket.staged_names().iter().filter_map(|name| epoch.parse_name(name)) {
            if rows.iter().all(|row| row.id != id) {
                let ops = vec![ObjectRow::orphan(id, engine.clock_ms()).put()];
                engine.submit(WriteBatch { ops, mode: WriteMode::Durable }, Box::new(drop));
            }
        }
    }
}

/// For [`crate::PlantedFault::EarlyRelease`]: returns `true` for the row of a staged object. An
/// uploader that misses it finds no record that the packs lack.
pub(crate) fn is_staged_row(engine: &dyn Engine, table: Table, key: &[u8]) -> bool {
    let Ok(id) = key.try_into().map(u64::from_be_bytes) else { return false };
    let is_staged = |row: &ObjectRow| row.id == id && row.source == ObjectSource::Staging;
    table == "tier.objects"
        && ObjectRow::page(engine, id, 1).expect("the row is valid").iter().any(is_staged)
}

/// Returns the first batch of a client in a write, with the index of its operation.
fn client_batch(write: &WriteBatch) -> Option<(usize, &Bytes, BatchHeader)> {
    write.ops.iter().enumerate().find_map(|(index, op)| {
        let Op::Append(Append { body: Body::Batch { bytes, .. }, .. }) = op else { return None };
        Some((index, bytes, BatchHeader::decode(bytes).ok()?))
    })
}

/// For [`crate::PlantedFault::OvertakingMarker`]: submits a write, but lets the batch of a
/// transaction wait where the stager does not see it.
pub(crate) fn submit_behind_markers(
    process: &Process,
    engine: &Arc<dyn Engine>,
    write: WriteBatch,
    done: CommitCallback,
) {
    let is_held =
        |(_, _, header): (_, _, BatchHeader)| header.is_transactional() && !header.is_control();
    if !client_batch(&write).is_some_and(is_held) {
        return engine.submit(write, done);
    }

    let own = process.clone();
    let engine = engine.clone();
    process.spawn(async move {
        sleep(HOLD_TIME).await;
        own.wait_while_paused().await;
        own.enter();
        engine.submit(write, done);
    });
}

/// For [`crate::PlantedFault::ExpiredLease`]: the id of a leased object, and the end of its lease.
#[derive(Debug, Default)]
pub(crate) struct KeptLease(Mutex<Option<(u64, Instant)>>);

impl KeptLease {
    /// Takes a lease. After its end, gives the batch of a write a place in its first object.
    pub(crate) fn use_after_end(&self, world: &World, engine: &dyn Engine, write: &mut WriteBatch) {
        let mut kept = self.0.lock().expect("the lock is not poisoned");
        let Some((object, end)) = *kept else {
            let lease = engine.lease_objects();
            *kept = lease.map(|lease| (lease.objects[0].0, Instant::now() + lease.duration));
            return;
        };

        if Instant::now() >= end
            && let Some((index, bytes, BatchHeader { crc, .. })) = client_batch(write)
        {
            world.count(LATE_USES);
            let length = bytes.len() as u32;
            let batch = StagedBatch { object, object_length: length, position: 0, length, crc };
            write.ops.insert(index, Op::Staged(StagedRecords { batch, first_record: 0 }));
        }
    }
}
