//! The copies of all shards on one standby node, which advance from point to point together.

use std::collections::btree_map::{BTreeMap, Entry};
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use storage::replica::ReplicaHealth;
use tokio::sync::Mutex;

use crate::frame_file::FrameFile;
use crate::message::Point;
use crate::options::StandbyOptions;
use crate::shard_copy::ShardCopy;
use crate::transfer::TransferProgress;

/// The time for which the entries of a point share the link with the transfers of records.
const SHARED_LINK_TIME: Duration = Duration::from_secs(1);

/// The file whose write shows that the disk works.
const PROBE_FILE: &str = "probe";

pub(crate) struct Copies {
    options: Arc<StandbyOptions>,
    shards: BTreeMap<u16, ShardCopy>,
    /// The transfers of records wait while this is locked.
    download_pause: Arc<Mutex<()>>,
}

/// The records that the shards lack.
#[derive(Clone, Debug, Default)]
pub(crate) struct Shortfall {
    /// `true` if a replica lacks records of the point that it has applied.
    pub(crate) is_incomplete: bool,
    /// The estimated size of the records that remain to be fetched.
    pub(crate) remaining_bytes: u64,
    /// The reason why those of some shard do not arrive.
    pub(crate) fault: Option<String>,
}

fn in_shard(shard: u16) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("shard {shard}: {error}"))
}

impl Copies {
    pub(crate) fn new(options: Arc<StandbyOptions>) -> Self {
        Self { options, shards: BTreeMap::new(), download_pause: Arc::default() }
    }

    /// Opens the shards of the stored point that are not open, and continues to apply that point.
    pub(crate) async fn recover(&mut self, stored: &Point) -> io::Result<()> {
        for &(shard, target) in &stored.positions {
            if let Entry::Vacant(entry) = self.shards.entry(shard) {
                let copy =
                    ShardCopy::open(self.options.clone(), shard, self.download_pause.clone()).await;
                entry.insert(copy.map_err(in_shard(shard))?).start_apply(target);
            }
        }
        Ok(())
    }

    /// Pulls the entries up to a point without applying them. Returns `false` if it cannot be stored,
    /// because a shard is still receiving a snapshot or applying the previous point.
    pub(crate) async fn stage(&mut self, point: &Point) -> io::Result<bool> {
        for &(shard, _) in &point.positions {
            if let Entry::Vacant(entry) = self.shards.entry(shard) {
                let copy =
                    ShardCopy::open(self.options.clone(), shard, self.download_pause.clone()).await;
                entry.insert(copy.map_err(in_shard(shard))?);
            }
        }

        let mut pulls = Vec::new();
        for (&shard, copy) in &mut self.shards {
            // Skip a shard that the primary has removed. It is deleted once the point is stored.
            let Some(target) = point.position(shard) else { continue };
            pulls.push(async move { copy.stage(target).await.map_err(in_shard(shard)) });
        }

        // On a slow link the entries come first, because the primary keeps them only up to a limit.
        let mut pulls = pin!(join_all(pulls));
        let results = tokio::select! {
            biased;
            results = &mut pulls => results,
            () = self.options.network.sleep(SHARED_LINK_TIME) => {
                let _paused = self.download_pause.lock().await;
                pulls.await
            }
        };
        let are_ready = results.into_iter().collect::<io::Result<Vec<bool>>>()?;
        Ok(!are_ready.contains(&false))
    }

    /// Makes the staged entries of a point durable, so that it can be stored.
    pub(crate) fn seal(&mut self, point: &Point) -> io::Result<()> {
        for (&shard, copy) in &mut self.shards {
            if point.position(shard).is_some() {
                copy.seal().map_err(in_shard(shard))?;
            }
        }
        self.options.files.fsync_dir("")
    }

    /// Starts to apply a point that has just been stored, and deletes the shards that it lacks.
    pub(crate) async fn start_apply(&mut self, point: &Point) -> io::Result<()> {
        for (&shard, copy) in &mut self.shards {
            if let Some(target) = point.position(shard) {
                copy.start_apply(target);
            }
        }

        for (_, removed) in self.shards.extract_if(.., |shard, _| point.position(*shard).is_none())
        {
            removed.discard()?;
        }
        self.options.node.retain(point.cluster.shards.clone()).await
    }

    /// Waits until the stored point is applied, and fails if a shard lacks it. It can be cancelled.
    pub(crate) async fn await_applied(&mut self, stored: &Point) -> io::Result<()> {
        for (&shard, copy) in &mut self.shards {
            if let Some(target) = stored.position(shard) {
                copy.await_applied(target).await.map_err(in_shard(shard))?;
            }
        }
        Ok(())
    }

    /// Like [`Self::await_applied`], but also fails if a shard lacks records.
    pub(crate) async fn await_usable(&mut self, stored: &Point) -> io::Result<()> {
        self.await_applied(stored).await?;
        for (&shard, copy) in &mut self.shards {
            if stored.position(shard).is_some() {
                copy.await_complete().await.map_err(in_shard(shard))?;
            }
        }
        Ok(())
    }

    /// Returns the error of the disk, if that is full or broken. `failure` has ended a round.
    pub(crate) fn disk_fault(&self, failure: &io::Error) -> Option<String> {
        // A small write can still succeed on such a disk.
        if matches!(failure.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) {
            return Some(failure.to_string());
        }

        let of_replica = self.shards.iter().find_map(|(shard, copy)| match copy.health() {
            ReplicaHealth::Good => None,
            ReplicaHealth::Full => Some(format!("shard {shard}: the disk is full")),
            ReplicaHealth::Failed(reason) => Some(format!("shard {shard}: {reason}")),
        });
        // The failure itself does not tell the disk from the network.
        of_replica.or_else(|| self.probe_disk().err().map(|error| error.to_string()))
    }

    fn probe_disk(&self) -> io::Result<()> {
        let files = &*self.options.files;
        let mut file = FrameFile::create(files, PROBE_FILE)?;
        file.write(&[0])?;
        file.sync()?;
        files.remove(PROBE_FILE)
    }

    pub(crate) fn shortfall(&self) -> Shortfall {
        let mut shortfall = Shortfall::default();
        for (shard, copy) in &self.shards {
            let TransferProgress { remaining_bytes, fault } = copy.progress();
            shortfall.is_incomplete |= !copy.is_complete();
            shortfall.remaining_bytes += remaining_bytes;
            shortfall.fault = shortfall.fault.or(fault.map(|it| format!("shard {shard}: {it}")));
        }
        shortfall
    }

    /// Ends the downloads and closes the replicas.
    pub(crate) fn close(&mut self) {
        std::mem::take(&mut self.shards).into_values().for_each(ShardCopy::close);
    }
}
