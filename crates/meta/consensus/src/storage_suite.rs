//! Runs openraft's test suite for storage on the journal.
//!
//! The suite treats the log and the state machine as independent: it applies entries that it has not
//! appended. Each of the two therefore gets its own journal, and the state machine's journal receives
//! an entry just before it is applied.

use std::io;
use std::sync::Arc;

use futures_util::{Stream, TryStreamExt, stream};
use openraft::StorageError;
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use storage::replica::{Entry, EntryId, EntryPayload};
use storage_journal::sim::SimFs;
use storage_journal::{JournalReplica, Options};

use crate::local::{Local, call};
use crate::log_store::LogStore;
use crate::message::to_stored;
use crate::raft_types::{LogId, SnapshotMeta, StoredMembership, Tokio};
use crate::state_machine::{Snapshot, SnapshotData, StateMachine};
use crate::timing::Timing;

struct Journals {
    is_threaded: bool,
    /// The state machine that has built the last snapshot.
    sender: Arc<std::sync::Mutex<Option<StateMachine>>>,
}

impl Journals {
    async fn open(&self) -> Arc<Local> {
        let disk = Arc::new(SimFs::new(1));
        let options = Options { segment_bytes: 1 << 20, ..Options::default() };
        let open =
            if self.is_threaded { JournalReplica::open } else { JournalReplica::open_inline };
        let replica = Arc::new(open(disk, options).expect("an empty disk opens"));
        Local::open(replica, Timing::default(), 0).await.expect("the id is stored")
    }
}

impl StoreBuilder<Tokio, LogStore, Appending> for Journals {
    async fn build(&self) -> Result<((), LogStore, Appending), StorageError<Tokio>> {
        let inner = StateMachine(self.open().await);
        Ok((
            (),
            LogStore { local: self.open().await, transport: None },
            Appending { inner, sender: self.sender.clone() },
        ))
    }
}

struct Appending {
    inner: StateMachine,
    sender: Arc<std::sync::Mutex<Option<StateMachine>>>,
}

impl RaftStateMachine<Tokio> for Appending {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = StateMachine;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        RaftStateMachine::<Tokio>::applied_state(&mut self.inner).await
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Tokio>>> + Unpin + Send,
    {
        let entries: Vec<_> = entries.try_collect().await?;
        let replica = self.inner.0.replica.clone();
        for (entry, _) in &entries {
            let entry = to_stored(entry.clone());
            let next = replica.state().last.map_or(0, |last| last.index + 1);
            let blank =
                |index| Entry { id: EntryId { index, ..entry.id }, payload: EntryPayload::Blank };
            let all = (next..entry.id.index).map(blank).chain([entry.clone()]).collect();
            call(|done| replica.append(all, done)).await?;
        }
        let entries = stream::iter(entries.into_iter().map(Ok));
        RaftStateMachine::<Tokio>::apply(&mut self.inner, entries).await
    }

    async fn get_snapshot_builder(&mut self) -> StateMachine {
        *crate::local::lock(&self.sender) = Some(self.inner.clone());
        self.inner.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, _: SnapshotData) -> io::Result<()> {
        let sender = crate::local::lock(&self.sender).clone().expect("a snapshot was built");
        let mut source = call(|done| sender.0.replica.export(done)).await?;
        let mut sink = self.inner.0.replica.import();
        while let Some(chunk) = call(|done| source.next_chunk(done)).await? {
            call(|done| sink.write_chunk(chunk, done)).await?;
        }
        let received = SnapshotData::Received(sink);
        RaftStateMachine::<Tokio>::install_snapshot(&mut self.inner, meta, received).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        RaftStateMachine::<Tokio>::get_current_snapshot(&mut self.inner).await
    }
}

async fn run(is_threaded: bool) {
    let suite = Suite::test_all(Journals { is_threaded, sender: Arc::default() });
    Box::pin(suite).await.expect("the suite passes");
}

#[tokio::test]
async fn journal_passes_the_storage_suite() {
    run(true).await;
}

#[tokio::test]
async fn journal_without_threads_passes_the_storage_suite() {
    run(false).await;
}
