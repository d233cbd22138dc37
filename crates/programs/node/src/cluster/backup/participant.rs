//! The part of a shard's leader in a backup. It has a thread of its own, so an upload continues if
//! the shard gets another leader.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use storage_journal::JournalEngine;
use storage_object::backup::{BackupError, Backups, PinnedShard, ShardSource, UploadOptions};
use tokio::time::timeout;

use super::{Answer, Channel, PAUSE_MAX, Step, new_runtime};
use crate::cluster::shards::Shards;
use crate::registry::object_storage::{self, ObjectStorage};

/// The time between two reports of an upload.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Starts the thread that follows the steps of a coordinator.
pub(super) fn start(shards: &Shards, shard: u16, mut channel: Channel) -> io::Result<()> {
    let journal = shards.engine(shard).and_then(|engine| object_storage::journal(&engine));
    let stores = shards.stores.clone();

    let serve = move || {
        let served = new_runtime().and_then(|runtime| {
            runtime.block_on(async {
                let answer = follow(&stores, shard, journal, &mut channel).await;
                channel
                    .send(&answer.unwrap_or_else(|error| Answer::Failed(error.to_string())))
                    .await
            })
        });
        if let Err(error) = served {
            tracing::debug!(shard, %error, "the coordinator has given up a backup");
        }
    };
    std::thread::Builder::new().name("backup".to_owned()).spawn(serve).map(drop)
}

/// Executes the steps, and returns the answer to the last one.
async fn follow(
    stores: &ObjectStorage,
    shard: u16,
    journal: Option<Arc<JournalEngine>>,
    channel: &mut Channel,
) -> io::Result<Answer> {
    let out_of_order = || io::Error::other("the steps of the backup are out of order");

    let Step::Prepare { url } = channel.receive().await? else { return Err(out_of_order()) };
    let backups =
        stores.backups.clone().filter(|backups| backups.repository().store().url() == url);
    let backups = backups.ok_or_else(|| {
        io::Error::other(format!("its backup.url is not {url}; set the same value on all nodes"))
    })?;
    let journal = journal.ok_or_else(|| io::Error::other("the node does not lead the shard"))?;
    let tier = if shard == 0 { stores.tier() } else { stores.opened_shard_tier(shard) };
    let source = ShardSource::new(shard, journal, tier).map_err(io::Error::other)?;

    let Step::Pause = next_step(channel).await? else { return Err(out_of_order()) };
    let paused = source.pause(PAUSE_MAX).map_err(io::Error::other)?;

    let Step::Resume = next_step(channel).await? else { return Err(out_of_order()) };
    let pinned = paused.resume().map_err(io::Error::other)?;

    let Step::Upload(options) = next_step(channel).await? else { return Err(out_of_order()) };
    upload(backups, pinned, options, channel).await
}

/// Confirms a step, and returns the next one.
async fn next_step(channel: &mut Channel) -> io::Result<Step> {
    channel.send(&Answer::Done).await?;
    channel.receive().await
}

/// What the uploading thread shares with the task that reports its progress.
#[derive(Default)]
struct UploadState {
    unreported_bytes: AtomicU64,
    is_abandoned: AtomicBool,
}

/// Uploads the shard and reports the progress. The upload ends early if the coordinator is gone.
async fn upload(
    backups: Arc<Backups>,
    pinned: PinnedShard,
    options: UploadOptions,
    channel: &mut Channel,
) -> io::Result<Answer> {
    let state = Arc::new(UploadState::default());
    let shared = state.clone();
    let mut task = tokio::task::spawn_blocking(move || {
        let UploadState { unreported_bytes, is_abandoned } = &*shared;
        backups.repository().upload(&pinned, &options, &|bytes| {
            unreported_bytes.fetch_add(bytes, Ordering::Relaxed);
            match is_abandoned.load(Ordering::Relaxed) {
                true => Err(BackupError::Refused("the coordinator has given up".to_owned())),
                false => Ok(()),
            }
        })
    });

    let UploadState { unreported_bytes, is_abandoned } = &*state;
    loop {
        let finished = timeout(PROGRESS_INTERVAL, &mut task).await;
        let progress = Answer::Progress(unreported_bytes.swap(0, Ordering::Relaxed));
        if let Err(error) = channel.send(&progress).await {
            is_abandoned.store(true, Ordering::Relaxed);
            return Err(error);
        }
        if let Ok(copy) = finished {
            return copy?.map(Answer::Uploaded).map_err(io::Error::other);
        }
    }
}
