//! The replica of one shard at the standby, and the entries that are staged for it.
//!
//! A replica keeps its unapplied entries in memory, and the distance between two points has no limit.
//! The entries therefore wait in a file until all shards have reached the point.

use std::io;
use std::sync::Arc;

use consensus::call;
use storage::replica::{Replica, SnapshotSink};
use storage_journal::vfs::Vfs;

use crate::frame_file::{self, FrameFile};
use crate::message::{Position, Request, decode_entry, refuse};
use crate::peer::{Network, Peer, describe_all};

/// The size in bytes of the entries that are appended with one sync.
const APPEND_BYTES: usize = 8 << 20;

/// The data that follows the last entry of the replica.
#[derive(Default)]
struct Staged {
    /// A complete snapshot, which the entries continue.
    snapshot: Option<(Position, Box<dyn SnapshotSink>)>,
    /// The file of the entries, and the last of them.
    entries: Option<(Position, FrameFile)>,
}

pub(crate) struct ShardCopy {
    shard: u16,
    pub(crate) replica: Arc<dyn Replica>,
    files: Arc<dyn Vfs>,
    staged: Staged,
    /// The connection of the last successful pull.
    source: Option<Peer>,
}

impl ShardCopy {
    pub(crate) fn new(shard: u16, replica: Arc<dyn Replica>, files: Arc<dyn Vfs>) -> Self {
        Self { shard, replica, files, staged: Staged::default(), source: None }
    }

    fn file_name(&self) -> String {
        format!("{}.staged", self.shard)
    }

    fn last(&self) -> Option<Position> {
        self.replica.state().last.map(Position::from)
    }

    /// Returns the entry at which a pull continues. A snapshot replaces a damaged replica.
    fn staged_end(&self) -> Option<Position> {
        let Staged { snapshot, entries } = &self.staged;
        match (entries, snapshot) {
            (Some((last_entry, _)), _) => Some(*last_entry),
            (None, Some((position, _))) => Some(*position),
            (None, None) if self.replica.damage().is_empty() => self.last(),
            (None, None) => None,
        }
    }

    /// Pulls the entries up to `target` durably. Returns `false` if it has got a later snapshot.
    pub(crate) async fn stage(
        &mut self,
        network: &Arc<dyn Network>,
        primary: &[String],
        target: Position,
    ) -> io::Result<bool> {
        let shard = self.shard;
        let after = self.staged_end();
        let mut source = match self.source.take() {
            Some(source) => source,
            None => find_source(network, primary, shard, target).await?,
        };

        match source.call(Request::Pull { shard, after, to: target.index }).await? {
            Some(position) => self.receive_snapshot(&mut source, position).await?,
            None => self.receive_entries(&mut source, target).await?,
        }
        self.source = Some(source);
        Ok(self.staged_end() == Some(target))
    }

    async fn receive_snapshot(&mut self, source: &mut Peer, position: Position) -> io::Result<()> {
        tracing::info!(shard = self.shard, "copying a whole shard from the primary site");
        self.staged = Staged::default();
        let mut sink = self.replica.import();
        loop {
            let chunk = source.receive().await?;
            if chunk.is_empty() {
                self.staged.snapshot = Some((position, sink));
                return Ok(());
            }
            call(|done| sink.write_chunk(chunk, done)).await?;
        }
    }

    /// Writes the entries up to `target` to the staging file, and syncs it after the last one.
    async fn receive_entries(&mut self, source: &mut Peer, target: Position) -> io::Result<()> {
        while let Some(end) = self.staged_end().filter(|end| end.index < target.index) {
            let header = source.receive().await?;
            let content = source.receive().await?;
            let id = decode_entry(&header, content.clone())?.id;
            if id.index != end.index + 1 {
                return refuse("the primary site has just purged the next entries");
            }

            // Take the file out of `staged` during the write. A failure thus drops it, and its
            // entries are pulled again.
            let mut file = match self.staged.entries.take() {
                Some((_, file)) => file,
                None => FrameFile::create(&*self.files, &self.file_name())?,
            };
            file.write(&header)?;
            file.write(&content)?;
            if id.index == target.index {
                file.sync()?;
            }
            self.staged.entries = Some((id.into(), file));
        }
        Ok(())
    }

    /// Applies the staged snapshot and entries, so that the replica ends at `target`, this shard's
    /// position in the stored point. Fails if they do not reach it. The call can be repeated after
    /// a crash, because staged entries are in a file. Only a staged snapshot is lost.
    pub(crate) async fn apply(&mut self, target: Position) -> io::Result<()> {
        let replica = self.replica.clone();
        // Install the staged snapshot and entries, unless they were staged for a point after
        // `target`.
        if self.staged_end().is_none_or(|end| end.index <= target.index) {
            if let Some((_, sink)) = std::mem::take(&mut self.staged).snapshot {
                call(|done| sink.install(done)).await?;
            }
            if self.files.exists(&self.file_name())? {
                self.append_staged(target).await?;
            }
        }

        if self.last() != Some(target) {
            return refuse("its copy is incomplete; undo any recent change of cluster.peers");
        }
        call(|done| replica.apply(target.index, done)).await?;
        // Purge the applied entries. `u64::MAX` says that no other replica needs any of them,
        // because none reads the log of a standby.
        if replica.purgeable(u64::MAX).is_some() {
            call(|done| replica.purge(target.into(), done)).await?;
        }
        Ok(())
    }

    /// Appends and applies the staged entries up to `target` in batches, and removes their file.
    async fn append_staged(&mut self, target: Position) -> io::Result<()> {
        let Some(Position { index: mut last, .. }) = self.last() else { return Ok(()) };
        if last >= target.index {
            return Ok(());
        }

        let mut file = FrameFile::open(&*self.files, &self.file_name())?;
        while last < target.index {
            let mut entries = Vec::new();
            let mut bytes = 0;
            while last < target.index && bytes < APPEND_BYTES {
                let header = file.read()?;
                let content = file.read()?;
                let size = header.len() + content.len();
                let entry = decode_entry(&header, content)?;
                // Skip the entries that the replica has already appended before a crash.
                if entry.id.index == last + 1 {
                    last += 1;
                    bytes += size;
                    entries.push(entry);
                }
            }

            call(|done| self.replica.append(entries, done)).await?;
            call(|done| self.replica.apply(last, done)).await?;
        }
        frame_file::remove(&*self.files, &self.file_name())
    }
}

/// Connects to a node that has an entry. It prefers a follower, which has less work than the leader.
async fn find_source(
    network: &Arc<dyn Network>,
    primary: &[String],
    shard: u16,
    target: Position,
) -> io::Result<Peer> {
    let mut nodes = describe_all(network, primary, shard, target.index).await?;
    nodes.retain(|(node, _)| node.has_entry);
    // The first node of the list would otherwise send all shards that it does not lead.
    let first = usize::from(shard) % nodes.len().max(1);
    nodes.rotate_left(first);
    match nodes.into_iter().min_by_key(|(node, _)| node.is_leader) {
        Some((_, source)) => Ok(source),
        None => refuse("no node in cluster.other_site has it; list all nodes that store data"),
    }
}
