//! Runs the stager of a leader, which has no thread here, and plants its faults (ADR 176).

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use broker_api::ShardId;
use consensus::simulation::sleep;
use shard_client::{NodeUploads, UploadOptions, UploadRoute};
use storage::{Engine, LogId, PayloadRoute, RoutedBytes};
use storage_journal::tier::StagingOptions;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use crate::clock::timeout;
use crate::tier::as_journal;
use crate::world::{PlantedFault, Process, World};

pub(crate) mod planted;

/// The longest time between two calls of the stager. The end of an upload can change its deadline.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The streams of a run that are bucket streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StreamChoice {
    /// All that are eligible, from their creation.
    All,
    /// Those for which an operator has just switched the mode on.
    Switched,
}

/// The bucket streams of a run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BucketStreams {
    pub(crate) choice: StreamChoice,
    pub(crate) options: StagingOptions,
    /// `true` if the node of a Kafka producer uploads its batches (ADR 178).
    has_node_uploads: bool,
}

impl BucketStreams {
    /// Chooses settings that stage every batch, however small and rare.
    pub(crate) fn choose(world: &World, choice: StreamChoice) -> Self {
        // This fault must wait for the end of a lease, and the stager must not replace its placeholder.
        let awaits_lease = world.planted == Some(PlantedFault::ExpiredLease);
        let options = StagingOptions {
            delay: Duration::from_millis(world.choose(&[2, 30, 250])),
            object_bytes: world.choose(&[2, 8, 8_192]) << 10,
            timeout: Duration::from_millis(world.choose(&[300, 1_000, 1_000])),
            quiet_bytes_per_second: if awaits_lease { 1 << 30 } else { 0 },
            batch_bytes_min: 0,
            backlog_bytes_max: world.choose(&[32, 128, 1_024]) << 10,
            lease: world.millis(if awaits_lease { 10..100 } else { 2_000..6_000 }),
        };
        Self { choice, options, has_node_uploads: world.planted.is_none() && world.below(3) > 0 }
    }
}

/// Returns the name under which a report counts the bytes of a route.
pub(crate) fn counter_of(route: PayloadRoute) -> &'static str {
    match route {
        PayloadRoute::Staged => "bytes of bucket streams: staged",
        PayloadRoute::Quiet => "bytes of bucket streams: quiet",
        PayloadRoute::SmallBatch => "bytes of bucket streams: small batch",
        PayloadRoute::Conflict => "bytes of bucket streams: conflict",
        PayloadRoute::SlowStore => "bytes of bucket streams: slow store",
        PayloadRoute::Backlog => "bytes of bucket streams: backlog",
        PayloadRoute::Memory => "bytes of bucket streams: memory",
    }
}

/// Returns the uploads of a new process for its producers, if the run has such uploads.
pub(crate) fn start_node_uploads(process: &Process) -> Option<Arc<NodeUploads>> {
    let world = &process.world;
    let streams = world.bucket_streams.filter(|streams| streams.has_node_uploads)?;
    let StagingOptions { delay, object_bytes, timeout, .. } = streams.options;
    let options = UploadOptions {
        delay,
        object_bytes,
        timeout,
        quiet_bytes_per_second: 0,
        batch_bytes_min: 0,
    };
    let uploads = Arc::new(NodeUploads::new(world.bucket.as_ref()?.upload_store(process), options));

    process.spawn(count_node_uploads(world.clone(), uploads.clone()));
    Some(uploads)
}

async fn count_node_uploads(world: World, uploads: Arc<NodeUploads>) {
    let mut counted = 0;
    loop {
        sleep(POLL_INTERVAL).await;
        let bytes = uploads.routed_bytes(UploadRoute::Uploaded);
        world.add("bytes that the nodes of producers have uploaded", bytes - counted);
        counted = bytes;
    }
}

/// Advances the stager of a new leader for as long as its engine exists, if the run has bucket
/// streams. Writes can still wait after the end of the epoch.
pub(crate) fn start(process: &Process, shard: ShardId, engine: &Arc<dyn Engine>) {
    if process.world.bucket_streams.is_none() || !process.is_alive() {
        return;
    }

    let (appends, appended_logs) = unbounded_channel();
    process.replica(shard, |replica| replica.appends = Some(appends));
    process.spawn(advance(process.clone(), Arc::downgrade(engine), appended_logs));
    if process.world.planted == Some(PlantedFault::EarlyOrphanRelease) {
        process.spawn(planted::release_open_objects(process.clone(), Arc::downgrade(engine)));
    }
}

async fn advance(
    process: Process,
    engine: Weak<dyn Engine>,
    mut appended_logs: UnboundedReceiver<LogId>,
) {
    let mut counted = BTreeMap::new();
    loop {
        process.wait_while_paused().await;
        process.enter();
        let Some(current) = engine.upgrade() else { return };
        let until_due = as_journal(&current).advance_staging();
        count_routes(&process.world, &*current, &mut counted);
        drop(current);

        let wait = until_due.map_or(POLL_INTERVAL, |time| time.min(POLL_INTERVAL));
        match timeout(wait, appended_logs.recv()).await {
            Some(Some(log)) => _ = counted.entry(log).or_default(),
            // A later epoch has replaced the channel.
            Some(None) => sleep(wait).await,
            None => {}
        }
    }
}

/// Adds the bytes that the logs have received since the last call to the counters of the run.
fn count_routes(world: &World, engine: &dyn Engine, counted: &mut BTreeMap<LogId, RoutedBytes>) {
    for (log, before) in counted {
        let now = engine.routed_bytes(*log);
        if now == *before {
            continue;
        }

        for route in PayloadRoute::ALL {
            // The engine forgets the bytes of a log that it drops.
            world.add(counter_of(route), now.of(route).saturating_sub(before.of(route)));
        }
        *before = now;
    }
}
