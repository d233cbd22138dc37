//! The replica of one shard at the standby, and the entries that are staged for it.
//!
//! A replica keeps its unapplied entries in memory, and the distance between two points has no limit.
//! The entries therefore wait in files until all shards have reached the point:
//!
//! ```text
//!  <shard>.staged   the entries after the stored point, or after a snapshot
//!  <shard>.sealed   the entries up to the stored point, until they are applied
//!  <shard>.sender   the node that sends a snapshot, until that is installed
//! ```
//!
//! Separate tasks download a snapshot and apply a point, because both can take hours. The entries
//! are pulled meanwhile, before the primary purges them.
//!
//! A point is one log position of each shard, such that the shards are consistent.

use std::io;
use std::sync::Arc;

use consensus::call;
use futures_util::FutureExt;
use storage::replica::{Replica, SnapshotSink};
use storage_journal::vfs::Vfs;
use tokio::sync::{Mutex, oneshot};

use crate::frame_file::{self, FrameFile};
use crate::message::{Position, Request, SnapshotId, decode_entry, refuse};
use crate::options::StandbyOptions;
use crate::peer::{Peer, describe_all};
use crate::sender::Sender;
use crate::snapshot::Download;

/// The size in bytes of the entries that are appended with one sync.
const APPEND_BYTES: usize = 8 << 20;

const INCOMPLETE: &str = "a crash has left its copy incomplete, so it must be copied again";

/// The result of a task. Dropping it ends the task.
type Task<T> = oneshot::Receiver<io::Result<T>>;

enum Snapshot {
    Downloading(Task<Box<dyn SnapshotSink>>),
    Complete(Box<dyn SnapshotSink>),
}

/// The data that follows the stored point.
#[derive(Default)]
struct Staged {
    /// A snapshot, which the entries continue.
    snapshot: Option<(Position, Snapshot)>,
    /// The file of the entries, and the last of them.
    entries: Option<(Position, FrameFile)>,
}

/// A node of the primary that has the shard.
struct Source {
    name: String,
    peer: Peer,
}

pub(crate) struct ShardCopy {
    options: Arc<StandbyOptions>,
    shard: u16,
    replica: Arc<dyn Replica>,
    staged: Staged,
    /// The position in the stored point, while a task applies it.
    applying: Option<(Position, Task<()>)>,
    /// The source of the last successful pull.
    source: Option<Source>,
    /// Present from the start of a snapshot until its installation, also across interruptions.
    sender: Option<Sender>,
}

fn sender_file(shard: u16) -> String {
    format!("{shard}.sender")
}

impl ShardCopy {
    pub(crate) async fn open(options: Arc<StandbyOptions>, shard: u16) -> io::Result<Self> {
        let replica = options.node.open(shard).await?;
        Ok(Self {
            sender: Sender::load(&*options.files, &sender_file(shard)),
            options,
            shard,
            replica,
            staged: Staged::default(),
            applying: None,
            source: None,
        })
    }

    fn staged_name(&self) -> String {
        format!("{}.staged", self.shard)
    }

    fn sealed_name(&self) -> String {
        format!("{}.sealed", self.shard)
    }

    fn spawn<T: Send + 'static>(
        &self,
        work: impl Future<Output = io::Result<T>> + Send + 'static,
    ) -> Task<T> {
        let (mut sender, task) = oneshot::channel();
        self.options.node.spawn(Box::pin(async move {
            tokio::select! {
                biased;
                () = sender.closed() => {}
                result = work => drop(sender.send(result)),
            }
        }));
        task
    }

    /// Returns the entry at which a pull continues, or `None` if it needs a snapshot.
    fn staged_end(&self) -> Option<Position> {
        if let Some((last_entry, _)) = &self.staged.entries {
            Some(*last_entry)
        } else if let Some((position, _)) = &self.staged.snapshot {
            Some(*position)
        } else if self.sender.is_some() {
            // An interrupted snapshot is completed, because its files would otherwise stay forever.
            None
        } else if let Some((target, _)) = &self.applying {
            Some(*target)
        } else if self.replica.damage().is_empty() {
            self.replica.state().last.map(Position::from)
        } else {
            None
        }
    }

    /// Pulls the entries up to `target`, or starts to download a snapshot if they are gone. Returns
    /// `true` if the shard is ready to apply `target`.
    pub(crate) async fn stage(
        &mut self,
        target: Position,
        download_pause: &Arc<Mutex<()>>,
    ) -> io::Result<bool> {
        self.poll_tasks()?;
        let mut source = match self.source.take() {
            Some(source) => source,
            None => self.find_source(target).await?,
        };

        let receiver = self.options.name.clone();
        let after = self.staged_end();
        let pull = Request::Pull { receiver, shard: self.shard, after, to: target.index };
        match source.peer.call(pull).await? {
            // The entries after a snapshot are gone. The next round asks its sender for a newer one.
            Some(Position { index, .. }) if self.staged.snapshot.is_some() => {
                self.staged = Staged::default();
                let id =
                    SnapshotId { receiver: self.options.name.clone(), shard: self.shard, index };
                source.peer.call::<()>(Request::ReleaseSnapshot(id)).await?;
                return Ok(false);
            }
            Some(position) => self.start_download(&source.name, position, download_pause).await?,
            None => self.receive_entries(&mut source.peer, target).await?,
        }
        self.source = Some(source);

        let have_tasks_ended = self.poll_tasks()?;
        Ok(have_tasks_ended && self.staged_end() == Some(target))
    }

    /// Connects to a node that has an entry. It prefers the sender of an interrupted snapshot, and
    /// then a follower, which has less work than the leader.
    async fn find_source(&mut self, target: Position) -> io::Result<Source> {
        let mut nodes =
            describe_all(&self.options.network, &self.options.primary, self.shard, target.index)
                .await?;
        nodes.retain(|(node, _)| node.has_entry);

        if self.staged.snapshot.is_none()
            && let Some(sender) = &mut self.sender
        {
            if nodes.iter().any(|(node, _)| node.name == sender.name) {
                sender.missing_since_ms = None;
                nodes.retain(|(node, _)| node.name == sender.name);
            } else if sender.note_missing(self.options.network.unix_ms()) {
                let name = &sender.name;
                return refuse(format!("its copy waits for node \"{name}\", which has begun it"));
            }
        }

        // The first node of the list would otherwise send all shards to all standby nodes.
        let name_sum: usize = self.options.name.bytes().map(usize::from).sum();
        let first = (name_sum + usize::from(self.shard)) % nodes.len().max(1);
        nodes.rotate_left(first);

        match nodes.into_iter().min_by_key(|(node, _)| node.is_leader) {
            Some((node, peer)) => Ok(Source { name: node.name, peer }),
            None => refuse("no node in cluster.other_site has it; list all nodes that store data"),
        }
    }

    /// Takes the results of the tasks that have ended. Returns `true` if none is left.
    fn poll_tasks(&mut self) -> io::Result<bool> {
        let applied = self.finish_apply().now_or_never().transpose()?;
        let downloaded = self.finish_download().now_or_never().transpose()?;
        Ok(applied.is_some() && downloaded.is_some())
    }

    async fn start_download(
        &mut self,
        sender: &str,
        position: Position,
        pause: &Arc<Mutex<()>>,
    ) -> io::Result<()> {
        // The installation of an earlier snapshot would remove the files of this one.
        self.finish_apply().await?;

        let shard = self.shard;
        if self.sender.as_ref().is_none_or(|earlier| earlier.name != sender) {
            let StandbyOptions { files, network, .. } = &*self.options;
            self.sender =
                Some(Sender::create(&**files, &sender_file(shard), sender, network.unix_ms())?);
        }

        self.staged = Staged::default();
        let download = Download {
            options: self.options.clone(),
            id: SnapshotId { receiver: self.options.name.clone(), shard, index: position.index },
            sender: sender.to_owned(),
            pause: pause.clone(),
        };
        let task = self.spawn(download.run(self.replica.import()));
        self.staged.snapshot = Some((position, Snapshot::Downloading(task)));
        Ok(())
    }

    async fn finish_download(&mut self) -> io::Result<()> {
        let Some((_, snapshot)) = &mut self.staged.snapshot else { return Ok(()) };
        let Snapshot::Downloading(task) = snapshot else { return Ok(()) };
        match result_of(task).await {
            Ok(sink) => {
                *snapshot = Snapshot::Complete(sink);
                Ok(())
            }
            Err(error) => {
                self.staged = Staged::default();
                self.source = None;
                Err(error)
            }
        }
    }

    /// Writes the entries up to `target` to the staging file.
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
                None => FrameFile::create(&*self.options.files, &self.staged_name())?,
            };
            file.write(&header)?;
            file.write(&content)?;
            self.staged.entries = Some((id.into(), file));
        }
        Ok(())
    }

    /// Syncs and renames the file of the staged entries. The caller syncs the directory.
    pub(crate) fn seal(&mut self) -> io::Result<()> {
        debug_assert!(self.applying.is_none(), "the previous sealed file has been applied");
        let Some((_, mut file)) = self.staged.entries.take() else { return Ok(()) };
        file.sync()?;
        self.options.files.rename(&self.staged_name(), &self.sealed_name())
    }

    /// Starts to apply the snapshot and the sealed entries, which end at `target`. This can be
    /// repeated after a crash, unless that has lost the snapshot.
    pub(crate) fn start_apply(&mut self, target: Position) {
        let snapshot = self.staged.snapshot.take();
        debug_assert!(!matches!(snapshot, Some((_, Snapshot::Downloading(_)))));
        let replica = self.replica.clone();
        let files = self.options.files.clone();
        let name = self.sealed_name();
        let sender_file = sender_file(self.shard);
        if snapshot.is_some() {
            self.sender = None;
        }

        let task = self.spawn(async move {
            if let Some((_, Snapshot::Complete(sink))) = snapshot {
                frame_file::remove(&*files, &sender_file)?;
                files.fsync_dir("")?;
                call(|done| sink.install(done)).await?;
            }
            if files.exists(&name)? {
                append_file(&*replica, &*files, &name, target).await?;
                files.remove(&name)?;
            }
            if replica.state().last != Some(target.into()) {
                return refuse(INCOMPLETE);
            }
            apply_and_purge(&*replica, target).await
        });
        self.applying = Some((target, task));
    }

    async fn finish_apply(&mut self) -> io::Result<()> {
        let Some((_, task)) = &mut self.applying else { return Ok(()) };
        let result = result_of(task).await;
        self.applying = None;
        if result.is_err() {
            // The staged entries follow a position that the replica has not reached.
            self.staged = Staged::default();
        }
        result
    }

    /// Waits for [`Self::start_apply`], and fails unless the replica ends at `target`.
    pub(crate) async fn await_applied(&mut self, target: Position) -> io::Result<()> {
        self.finish_apply().await?;
        let state = self.replica.state();
        if state.last != Some(target.into()) || state.applied != state.last {
            return refuse(INCOMPLETE);
        }
        Ok(())
    }

    /// Ends the tasks and closes the replica.
    pub(crate) fn close(self) {
        drop(self.staged);
        drop(self.applying);
        self.replica.close();
    }

    /// Like [`Self::close`], but also removes the files of the entries.
    pub(crate) fn discard(self) -> io::Result<()> {
        let names = [self.staged_name(), self.sealed_name(), sender_file(self.shard)];
        let files = self.options.files.clone();
        self.close();
        names.iter().try_for_each(|name| frame_file::remove(&*files, name))
    }
}

async fn result_of<T>(task: &mut Task<T>) -> io::Result<T> {
    task.await.map_err(io::Error::other)?
}

/// Appends and applies the entries of a file up to `target` in batches.
async fn append_file(
    replica: &dyn Replica,
    files: &dyn Vfs,
    name: &str,
    target: Position,
) -> io::Result<()> {
    let Some(mut last) = replica.state().last else { return refuse(INCOMPLETE) };
    let mut file = FrameFile::open(files, name)?;
    while last.index < target.index {
        let mut entries = Vec::new();
        let mut bytes = 0;
        while last.index < target.index && bytes < APPEND_BYTES {
            let header = file.read()?;
            let content = file.read()?;
            let size = header.len() + content.len();
            let entry = decode_entry(&header, content)?;
            if entry.id.index > last.index + 1 {
                return refuse(INCOMPLETE);
            }
            // Skip the entries that the replica has already appended before a crash.
            if entry.id.index > last.index {
                last = entry.id;
                bytes += size;
                entries.push(entry);
            }
        }

        call(|done| replica.append(entries, done)).await?;
        apply_and_purge(replica, last.into()).await?;
    }
    Ok(())
}

async fn apply_and_purge(replica: &dyn Replica, last: Position) -> io::Result<()> {
    call(|done| replica.apply(last.index, done)).await?;
    // `u64::MAX` says that no other replica needs any entry, because none reads the log of a standby.
    if replica.purgeable(u64::MAX).is_some() {
        call(|done| replica.purge(last.into(), done)).await?;
    }
    Ok(())
}
