//! The part of the leader of shard 0 in a backup.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use cluster::{Node, Purpose};
use futures_util::future::try_join_all;
use storage_object::backup::{
    BackupError, BackupSource, Repository, ShardCopy, Site, UploadOptions,
};

use super::{Answer, Channel, Step, new_runtime, participant};
use crate::cluster::disaster_recovery::replaced_sites;
use crate::cluster::shards::Shards;

/// Maximum number of attempts to pause all shards together. They outlast a failover.
const ATTEMPTS_MAX: u32 = 5;
/// The time between two attempts, in which the writes that have waited are committed.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// The size of the buffers of a connection to a shard that this node leads.
const BUFFER_BYTES: usize = 64 * 1024;

const DEPOSED: &str = "this node no longer leads shard 0; start a new backup";

/// All shards of a cluster.
#[derive(Debug)]
pub struct ClusterSource {
    /// This node.
    pub node: Node,
    /// The shards that it leads.
    pub shards: Arc<Shards>,
}

impl BackupSource for ClusterSource {
    fn site(&self) -> Result<Option<Site>, BackupError> {
        let deposed = || BackupError::Refused(DEPOSED.to_owned());
        let id = self.node.view().borrow().id.clone().ok_or_else(deposed)?;
        let meta = self.shards.engine(0).ok_or_else(deposed)?;
        Ok(Some(Site { id, replaced: replaced_sites(&*meta) }))
    }

    fn upload(
        &self,
        repository: &Repository,
        options: &UploadOptions,
        progress: &AtomicU64,
    ) -> Result<Vec<ShardCopy>, BackupError> {
        let uploaded = new_runtime()?.block_on(async {
            let mut leaders = self.pin_patiently(repository.store().url()).await?;
            try_join_all(leaders.iter_mut().map(|leader| leader.upload(options, progress))).await
        });
        uploaded.map_err(|error| BackupError::Refused(error.to_string()))
    }
}

impl ClusterSource {
    async fn pin_patiently(&self, url: &str) -> io::Result<Vec<ShardLeader>> {
        for _ in 1..ATTEMPTS_MAX {
            match self.pin(url).await {
                Ok(leaders) => return Ok(leaders),
                Err(error) => tracing::warn!("failed to start a backup: {error}; trying again"),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        self.pin(url).await
    }

    fn data_shards(&self) -> io::Result<Vec<u16>> {
        let deposed = || io::Error::other(DEPOSED);
        cluster::used_data_shards(&*self.shards.engine(0).ok_or_else(deposed)?)
    }

    /// Makes the leaders of all shards pin their files at one point in time.
    async fn pin(&self, url: &str) -> io::Result<Vec<ShardLeader>> {
        let data_shards = self.data_shards()?;
        let ids = [0].into_iter().chain(data_shards.iter().copied());
        let mut leaders = try_join_all(ids.map(|shard| self.connect(shard))).await?;
        execute(&mut leaders, &Step::Prepare { url: url.to_owned() }).await?;

        let began = Instant::now();
        execute(&mut leaders, &Step::Pause).await?;
        // Shard 0 is paused, so its list is the one that the backup will contain.
        if self.data_shards()? != data_shards {
            return Err(io::Error::other("a data shard has been added"));
        }

        let paused_ms = began.elapsed().as_millis();
        execute(&mut leaders, &Step::Resume).await?;
        tracing::info!("paused the writes of {} shards for {paused_ms} ms", leaders.len());
        Ok(leaders)
    }

    async fn connect(&self, shard: u16) -> io::Result<ShardLeader> {
        if self.shards.engine(shard).is_some() {
            let (ours, theirs) = tokio::io::duplex(BUFFER_BYTES);
            participant::start(&self.shards, shard, Channel(Box::new(theirs)))?;
            let node = self.node.name().to_owned();
            return Ok(ShardLeader { shard, node, channel: Channel(Box::new(ours)) });
        }

        let stream =
            self.node.connect_to_leader(Purpose::Backup, shard).await.map_err(|error| {
                let advice = "`robust-ctl cluster status` shows its state";
                io::Error::other(format!("failed to reach shard {shard}: {error}; {advice}"))
            })?;
        let node = stream.peer_name().to_owned();
        Ok(ShardLeader { shard, node, channel: Channel(Box::new(stream.into_io())) })
    }
}

/// Has all leaders execute a step at the same time.
async fn execute(leaders: &mut [ShardLeader], step: &Step) -> io::Result<()> {
    try_join_all(leaders.iter_mut().map(|leader| leader.call(step))).await.map(drop)
}

/// The connection to the leader of one shard.
struct ShardLeader {
    shard: u16,
    node: String,
    channel: Channel,
}

impl ShardLeader {
    fn failure(&self, reason: impl std::fmt::Display) -> io::Error {
        io::Error::other(format!("shard {} on node \"{}\": {reason}", self.shard, self.node))
    }

    async fn call(&mut self, step: &Step) -> io::Result<Answer> {
        self.channel.send(step).await.map_err(|error| self.failure(error))?;
        self.answer().await
    }

    async fn answer(&mut self) -> io::Result<Answer> {
        match self.channel.receive().await {
            Ok(Answer::Failed(reason)) => Err(self.failure(reason)),
            Ok(answer) => Ok(answer),
            Err(error) => Err(self.failure(format!("it did not answer: {error}"))),
        }
    }

    async fn upload(
        &mut self,
        options: &UploadOptions,
        progress: &AtomicU64,
    ) -> io::Result<ShardCopy> {
        let mut answer = self.call(&Step::Upload(options.clone())).await?;
        while let Answer::Progress(bytes) = answer {
            progress.fetch_add(bytes, Ordering::Relaxed);
            answer = self.answer().await?;
        }
        let Answer::Uploaded(copy) = answer else { return Err(self.failure("it sent no copy")) };
        Ok(copy)
    }
}
