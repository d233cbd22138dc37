//! The shards that a backup copies, and the steps that pin their files. All methods block.

use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use storage::Op;
use storage_journal::format::tier_rows::ObjectRow;
use storage_journal::tier::{DeletionHold, ObjectTier};
use storage_journal::{FileSet, JournalEngine, WritePause};

use super::{BackupError, Repository, ShardCopy, Site, UploadOptions, commit};

/// The data of a server or of a cluster.
pub trait BackupSource: fmt::Debug + Send + Sync {
    /// Returns the value of [`super::BackupSummary::site`].
    ///
    /// # Errors
    ///
    /// Fails if the node no longer leads its cluster.
    fn site(&self) -> Result<Option<Site>, BackupError>;

    /// Uploads all shards as they are at one point in time, and adds their bytes to `progress`.
    ///
    /// # Errors
    ///
    /// Returns the first failure of any shard.
    fn upload(
        &self,
        repository: &Repository,
        options: &UploadOptions,
        progress: &AtomicU64,
    ) -> Result<Vec<ShardCopy>, BackupError>;
}

/// A single node, or the leader of a cluster without data shards. Its writes need no pause.
#[derive(Debug)]
pub struct SingleShard {
    /// The engine.
    pub journal: Arc<JournalEngine>,
    /// Its object tier.
    pub tier: Option<&'static ObjectTier>,
}

impl BackupSource for SingleShard {
    fn site(&self) -> Result<Option<Site>, BackupError> {
        Ok(None)
    }

    fn upload(
        &self,
        repository: &Repository,
        options: &UploadOptions,
        progress: &AtomicU64,
    ) -> Result<Vec<ShardCopy>, BackupError> {
        let report = |bytes| {
            progress.fetch_add(bytes, Ordering::Relaxed);
            Ok(())
        };
        confirm_leadership(&self.journal)?;
        let pinned = ShardSource::new(0, self.journal.clone(), self.tier)?.pin();
        Ok(vec![repository.upload(&pinned, options, &report)?])
    }
}

/// Only a current leader can commit, so no other one has committed anything before this call.
fn confirm_leadership(journal: &JournalEngine) -> Result<(), BackupError> {
    Ok(commit(journal, Op::Remove { table: "backup", key: Bytes::new() })?)
}

/// A shard whose objects are protected from deletion.
#[derive(Debug)]
pub struct ShardSource {
    pub(super) shard: u16,
    pub(super) journal: Arc<JournalEngine>,
    pub(super) tier: Option<&'static ObjectTier>,
    /// The objects that files which are pinned later cannot refer to.
    pub(super) released: HashSet<u64>,
    _hold: Option<DeletionHold<'static>>,
}

impl ShardSource {
    /// Prepares the backup of a shard on its leader.
    ///
    /// # Errors
    ///
    /// Fails if the rows of the object tier are unreadable.
    pub fn new(
        shard: u16,
        journal: Arc<JournalEngine>,
        tier: Option<&'static ObjectTier>,
    ) -> Result<Self, BackupError> {
        let hold = tier.map(ObjectTier::hold_deletions);
        let rows = ObjectRow::all(&*journal)?;
        let released = rows.iter().filter(|row| row.delete_at_ms.is_some()).map(|row| row.id);
        Ok(Self { shard, journal, tier, released: released.collect(), _hold: hold })
    }

    fn pin(self) -> PinnedShard {
        PinnedShard { files: self.journal.pin_files(), source: self }
    }

    /// Pauses the writes for at most `limit`, and pins the files, which then contain exactly the
    /// committed writes.
    ///
    /// # Errors
    ///
    /// Fails if the writes in flight are not committed within the limit.
    pub fn pause(self, limit: Duration) -> Result<PausedShard, BackupError> {
        let late = || BackupError::Refused(format!("its writes did not pause within {limit:?}"));
        let pause = self.journal.pause_writes(limit).ok_or_else(late)?;
        Ok(PausedShard { pause, pinned: self.pin() })
    }
}

/// A shard that commits nothing. Dropping it lets the writes continue.
#[derive(Debug)]
pub struct PausedShard {
    pause: WritePause,
    pinned: PinnedShard,
}

impl PausedShard {
    /// Lets the writes continue, and returns the files, which were current until this call.
    ///
    /// # Errors
    ///
    /// Fails if the shard can have committed a write since its pause began, because the pause has
    /// expired or because another node has become the leader.
    pub fn resume(self) -> Result<PinnedShard, BackupError> {
        if !self.pause.end() {
            let text = "the pause of its writes expired before all shards had paused";
            return Err(BackupError::Refused(text.to_owned()));
        }
        confirm_leadership(&self.pinned.source.journal).map(|()| self.pinned)
    }
}

/// The files and objects of a shard at one point in time.
#[derive(Debug)]
pub struct PinnedShard {
    pub(super) source: ShardSource,
    pub(super) files: FileSet,
}
