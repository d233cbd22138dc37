//! The replica of one shard at the standby, and the entries that are staged for it.
//!
//! A replica keeps its unapplied entries in memory, and the distance between two points has no limit.
//! The entries therefore wait in files until all shards have reached the point:
//!
//! ```text
//!  <shard>.staged   the entries after the stored point, or after a snapshot
//!  <shard>.sealed   the entries up to the stored point, until they are applied
//! ```
//!
//! Separate tasks download a snapshot and apply a point, because both can take hours. The entries
//! are pulled meanwhile, before the primary purges them. Another task repairs a replica that is damaged
//! or lacks records.
//!
//! A point is one log position of each shard, such that the shards are consistent.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use consensus::call;
use futures_util::FutureExt;
use storage::replica::{Completeness, EntryId, Replica, ReplicaHealth};
use storage_journal::vfs::Vfs;
use tokio::sync::{Mutex, oneshot, watch};

use crate::frame_file::{self, FrameFile};
use crate::message::{PullReply, Request, decode_entry, encode_entry, refuse};
use crate::options::StandbyOptions;
use crate::peer::Peer;
use crate::transfer::{Downloaded, Source, Transfer, TransferProgress};

/// The size in bytes of the entries that are appended with one sync.
const APPEND_BYTES: usize = 8 << 20;

/// The number and the interval of the checks whether a replica is complete. Its maintenance must first
/// notice that the applied entries have deleted the records which a snapshot lacked.
const COMPLETENESS_POLLS: u32 = 50;
const COMPLETENESS_POLL: Duration = Duration::from_millis(100);

const INCOMPLETE: &str = "a crash has left its copy incomplete, so it must be copied again";

/// The result of a task. Dropping it ends the task.
type Task<T> = oneshot::Receiver<io::Result<T>>;

enum Snapshot {
    Downloading(Task<Downloaded>),
    Complete(Downloaded),
}

/// The data that follows the stored point.
#[derive(Default)]
struct Staged {
    /// A snapshot, which the entries continue.
    snapshot: Option<(EntryId, Snapshot)>,
    /// The file of the entries, and the last of them.
    entries: Option<(EntryId, FrameFile)>,
}

pub(crate) struct ShardCopy {
    options: Arc<StandbyOptions>,
    shard: u16,
    replica: Arc<dyn Replica>,
    staged: Staged,
    /// The position in the stored point, while a task applies it.
    applying: Option<(EntryId, Task<()>)>,
    /// The source of the last successful pull.
    source: Option<Source>,
    transfer: Transfer,
    /// A round of requests for the records that the replica lacks. It never runs beside a snapshot.
    repair: Option<Task<()>>,
}

impl ShardCopy {
    /// Opens the replica. Its transfers request no records while `download_pause` is locked.
    pub(crate) async fn open(
        options: Arc<StandbyOptions>,
        shard: u16,
        download_pause: Arc<Mutex<()>>,
    ) -> io::Result<Self> {
        let replica = options.node.open(shard).await?;
        let transfer = Transfer {
            network: options.network.clone(),
            primary: options.primary.clone(),
            receiver: options.name.clone(),
            shard,
            pause: download_pause,
            progress: watch::Sender::default(),
        };
        Ok(Self {
            options,
            shard,
            replica,
            staged: Staged::default(),
            applying: None,
            source: None,
            transfer,
            repair: None,
        })
    }

    pub(crate) fn progress(&self) -> TransferProgress {
        self.transfer.progress.borrow().clone()
    }

    /// Returns `true` if the replica has all records of the entries that it has applied.
    pub(crate) fn is_complete(&self) -> bool {
        self.replica.completeness() == Completeness::Complete
    }

    pub(crate) fn health(&self) -> ReplicaHealth {
        self.replica.health()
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

    /// Returns the entry at which a pull continues, or `None` if the replica is empty.
    fn staged_end(&self) -> Option<EntryId> {
        if let Some((last_entry, _)) = &self.staged.entries {
            Some(*last_entry)
        } else if let Some((position, _)) = &self.staged.snapshot {
            Some(*position)
        } else if let Some((target, _)) = &self.applying {
            Some(*target)
        } else {
            self.replica.state().last
        }
    }

    /// Pulls the entries up to `target`, or starts to download a snapshot if they are gone. Returns
    /// `true` if the shard is ready to apply `target`.
    pub(crate) async fn stage(&mut self, target: EntryId) -> io::Result<bool> {
        self.poll_tasks()?;
        self.continue_repair();
        let mut source = match self.source.take() {
            Some(source) => source,
            None => self.find_source(target).await?,
        };

        let shard = self.shard;
        let reply = match self.staged_end() {
            Some(after) => {
                source.peer.call(Request::Pull { shard, after, to: target.index }).await?
            }
            None => PullReply::Purged,
        };
        match (reply, &self.staged.snapshot) {
            (PullReply::Entries, _) => self.receive_entries(&mut source.peer, target).await?,
            // The download continues, so that a newer snapshot needs only the records since this one.
            // If each purge restarted it, no attempt might get beyond the state.
            (PullReply::Purged, Some((_, Snapshot::Downloading(_)))) => {}
            (PullReply::Purged, Some((_, Snapshot::Complete(_))) | None) => {
                self.start_download(source, target).await?;
                return Ok(false);
            }
        }
        self.source = Some(source);

        self.poll_tasks()?;
        let has_records = match &self.staged.snapshot {
            Some((_, Snapshot::Downloading(_))) => false,
            Some((_, Snapshot::Complete(snapshot))) => target.index >= snapshot.earliest_point,
            None => true,
        };
        Ok(has_records && self.applying.is_none() && self.staged_end() == Some(target))
    }

    /// Connects to the preferred one of the nodes that have an entry.
    async fn find_source(&mut self, target: EntryId) -> io::Result<Source> {
        match self.transfer.sources(target.index).await?.into_iter().next() {
            Some(source) => Ok(source),
            None => refuse("no node in cluster.other_site has it; list all nodes that store data"),
        }
    }

    /// Takes the results of the tasks that have ended.
    fn poll_tasks(&mut self) -> io::Result<()> {
        self.finish_apply().now_or_never().transpose()?;
        self.finish_download().now_or_never().transpose()?;
        self.repair.take_if(|task| task.now_or_never().is_some());
        Ok(())
    }

    /// Starts another round of a repair, if the replica needs one and no other task runs.
    fn continue_repair(&mut self) {
        if self.repair.is_some() || self.applying.is_some() || self.staged.snapshot.is_some() {
            return;
        }

        if !self.is_complete() || !self.replica.damage().is_empty() {
            let repair = self.transfer.clone().repair(self.replica.clone());
            self.repair = Some(self.spawn(repair.map(Ok)));
        }
    }

    /// Asks a node for a snapshot that contains `target`. The download takes over the connection.
    async fn start_download(&mut self, mut source: Source, target: EntryId) -> io::Result<()> {
        // The installation of an earlier snapshot would remove the files of this one.
        self.finish_apply().await?;
        // A repair would wait for entries that never arrive. It continues after the installation.
        self.repair = None;
        // This drops the sink of an earlier snapshot, whose records serve the next one.
        self.staged = Staged::default();

        let request = Request::Snapshot { shard: self.shard, index: target.index };
        let position = source.peer.call(request).await?;
        let download = self.transfer.clone().download(source, position, self.replica.import());
        self.staged.snapshot = Some((position, Snapshot::Downloading(self.spawn(download))));
        Ok(())
    }

    async fn finish_download(&mut self) -> io::Result<()> {
        let Some((_, snapshot)) = &mut self.staged.snapshot else { return Ok(()) };
        let Snapshot::Downloading(task) = snapshot else { return Ok(()) };
        match result_of(task).await {
            Ok(downloaded) => {
                *snapshot = Snapshot::Complete(downloaded);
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
    async fn receive_entries(&mut self, source: &mut Peer, target: EntryId) -> io::Result<()> {
        while let Some(end) = self.staged_end().filter(|end| end.index < target.index) {
            let header = source.receive().await?;
            let content = source.receive().await?;
            let entry = decode_entry(&header, content)?;
            let id = entry.id;
            if id.index != end.index + 1 {
                return refuse("the primary site has just purged the next entries");
            }

            // Take the file out of `staged` during the write. A failure thus drops it, and its
            // entries are pulled again.
            let mut file = match self.staged.entries.take() {
                Some((_, file)) => file,
                None => FrameFile::create(&*self.options.files, &self.staged_name())?,
            };
            let [header, content] = encode_entry(entry);
            file.write(&header)?;
            file.write(&content)?;
            self.staged.entries = Some((id, file));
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
    pub(crate) fn start_apply(&mut self, target: EntryId) {
        let snapshot = self.staged.snapshot.take();
        debug_assert!(!matches!(snapshot, Some((_, Snapshot::Downloading(_)))));
        let replica = self.replica.clone();
        let files = self.options.files.clone();
        let name = self.sealed_name();
        // The state of a transfer that has ended or was given up no longer describes this shard.
        if self.repair.is_none() && self.is_complete() && self.replica.damage().is_empty() {
            self.transfer.progress.send_replace(TransferProgress::default());
        }

        let task = self.spawn(async move {
            if let Some((_, Snapshot::Complete(Downloaded { sink, .. }))) = snapshot {
                call(|done| sink.install(done)).await?;
            }
            if files.exists(&name)? {
                append_file(&*replica, &*files, &name, target).await?;
                files.remove(&name)?;
            }
            if replica.state().last != Some(target) {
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
    pub(crate) async fn await_applied(&mut self, target: EntryId) -> io::Result<()> {
        self.finish_apply().await?;
        let state = self.replica.state();
        if state.last != Some(target) || state.applied != state.last {
            return refuse(INCOMPLETE);
        }
        Ok(())
    }

    /// Fails unless the replica has all records. A later round can repair it.
    pub(crate) async fn await_complete(&mut self) -> io::Result<()> {
        for _ in 0..COMPLETENESS_POLLS {
            if self.is_complete() {
                return Ok(());
            }
            self.options.network.sleep(COMPLETENESS_POLL).await;
        }
        refuse("its copy lacks records, which it must first fetch from the primary site")
    }

    /// Ends the tasks and closes the replica.
    pub(crate) fn close(self) {
        drop(self.staged);
        drop(self.applying);
        drop(self.repair);
        self.replica.close();
    }

    /// Like [`Self::close`], but also removes the files of the entries.
    pub(crate) fn discard(self) -> io::Result<()> {
        let names = [self.staged_name(), self.sealed_name()];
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
    target: EntryId,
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
        apply_and_purge(replica, last).await?;
    }
    Ok(())
}

async fn apply_and_purge(replica: &dyn Replica, last: EntryId) -> io::Result<()> {
    call(|done| replica.apply(last.index, done)).await?;
    // `u64::MAX` says that no other replica needs any entry, because none reads the log of a standby.
    if replica.purgeable(u64::MAX).is_some() {
        call(|done| replica.purge(last, done)).await?;
    }
    Ok(())
}
