//! openraft's state machine, on a replica.
//!
//! The applied state of a replica is always a valid snapshot. Building one therefore only reports
//! its position, and the rows are copied when a follower needs them.

use std::io;
use std::sync::Arc;

use futures_util::{Stream, TryStreamExt};
use openraft::RaftSnapshotBuilder;
use openraft::storage::{EntryResponder, RaftStateMachine};
use storage::replica::SnapshotSink;

use crate::local::{Local, call};
use crate::message::snapshot_meta;
use crate::raft_types::{LeaderId, LogId, Membership, Runtime, SnapshotMeta, StoredMembership};

/// The content of a snapshot.
pub(crate) enum SnapshotData {
    /// The applied state of this replica, at the snapshot's position or later.
    Applied,
    /// The state of the leader.
    Received(Box<dyn SnapshotSink>),
}

pub(crate) type Snapshot = openraft::Snapshot<LeaderId, Membership, SnapshotData>;

/// The Raft node of a shard.
pub(crate) type Raft<C> = openraft::Raft<C, StateMachine>;

#[derive(Clone, Debug)]
pub(crate) struct StateMachine(pub(crate) Arc<Local>);

impl StateMachine {
    fn snapshot(&self) -> io::Result<Snapshot> {
        let state = self.0.replica.state();
        let meta = snapshot_meta(state.applied, state.membership)?;
        Ok(Snapshot { meta, snapshot: SnapshotData::Applied })
    }
}

impl<C: Runtime> RaftSnapshotBuilder<C> for StateMachine {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        self.snapshot()
    }
}

impl<C: Runtime> RaftStateMachine<C> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let meta = self.snapshot()?.meta;
        Ok((meta.last_log_id, meta.last_membership))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<C>>> + Unpin + Send,
    {
        let mut last = None;
        let mut responders = Vec::new();
        while let Some((entry, responder)) = entries.try_next().await? {
            last = Some(entry.log_id.index);
            if let Some(responder) = responder {
                responders.push(responder);
            }
        }

        if let Some(last) = last {
            // On a full disk, the entries can wait for ever, and Raft would not pass on the snapshot
            // that frees it. The replica still executes the two in their order.
            let mut installing = self.0.installing.subscribe();
            tokio::select! {
                biased;
                applied = call(|done| self.0.replica.apply(last, done)) => applied?,
                _ = installing.wait_for(|snapshot| *snapshot >= Some(last)) => {}
            }
        }
        responders.into_iter().for_each(|responder| responder.send(()));
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, _: &SnapshotMeta, data: SnapshotData) -> io::Result<()> {
        match data {
            SnapshotData::Applied => Ok(()),
            SnapshotData::Received(sink) => call(|done| sink.install(done)).await,
        }
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(Some(self.snapshot()?).filter(|snapshot| snapshot.meta.last_log_id.is_some()))
    }
}
