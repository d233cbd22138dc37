//! The record batches whose delivery is in progress on one worker.
//!
//! A batch can have many records, and each record many receivers, so its delivery is divided into
//! slices. Later commits of the same log wait until the last slice is done.

use std::collections::VecDeque;
use std::iter::Enumerate;
use std::vec;

use broker_api::ConnId;
use hashbrown::HashMap;
use storage::batch::RecordView;
use storage::{Committed, LogId, SubmitError};

use crate::publish::batch::PendingBatch;
use crate::publish::pending::{PendingAppend, PendingPublish};
use crate::publish::pending_records::CopiedRecords;
use crate::publish::pending_relay::PendingAck;

/// A part of a write that is handled in the order of its log.
#[derive(Debug)]
pub(crate) enum LogCommit {
    Publishes(Box<PendingBatch>),
    Append(Box<PendingAppend>),
    Copied(Box<CopiedRecords>),
    /// The withheld records of the log below this offset have been released.
    Released(LogId, u64),
    /// The records of a step of the relay have been delivered.
    Relayed(PendingAck),
}

impl LogCommit {
    /// Returns the log, or `None` for a publish whose write has no record.
    pub(crate) fn log(&self) -> Option<LogId> {
        match self {
            Self::Publishes(batch) => batch.log,
            Self::Append(pending) => Some(pending.log),
            Self::Copied(copied) => Some(copied.log),
            Self::Released(log, _) => Some(*log),
            Self::Relayed((_, ack)) => Some(LogId(ack.log)),
        }
    }

    pub(crate) fn as_publishes(&mut self) -> Option<&mut PendingBatch> {
        if let Self::Publishes(batch) = self { Some(batch) } else { None }
    }

    /// Returns the result of the commit's own appends, if it has records.
    pub(crate) fn result(&mut self) -> Option<&mut Result<Committed, SubmitError>> {
        match self {
            Self::Publishes(batch) => Some(&mut batch.result),
            Self::Append(pending) => Some(&mut pending.result),
            Self::Copied(copied) => Some(&mut copied.result),
            Self::Released(..) | Self::Relayed(_) => None,
        }
    }

    /// Returns the clients that have sent the records. One can be listed several times.
    pub(crate) fn producers(&self) -> Vec<ConnId> {
        match self {
            Self::Publishes(batch) => {
                batch.publishes.iter().filter_map(PendingPublish::conn).collect()
            }
            Self::Append(pending) => vec![pending.reply_to.conn],
            // Their senders limit themselves, because they wait for the replies.
            Self::Copied(_) | Self::Released(..) | Self::Relayed(_) => Vec::new(),
        }
    }

    /// Returns the estimated memory in bytes.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Publishes(batch) => batch.publishes.iter().map(PendingPublish::size).sum(),
            Self::Append(pending) => size_of::<PendingAppend>() + pending.batch.len(),
            Self::Copied(copied) => size_of::<CopiedRecords>() + copied.bytes,
            Self::Released(..) | Self::Relayed(_) => size_of::<Self>(),
        }
    }
}

/// A committed batch, and its records that are not yet delivered.
#[derive(Debug)]
pub(crate) struct BatchDelivery {
    pub(crate) pending: Box<PendingAppend>,
    pub(crate) records: Enumerate<vec::IntoIter<RecordView>>,
}

/// The logs whose commits wait for a later event-loop iteration.
#[derive(Debug, Default)]
pub(crate) struct FanOuts {
    logs: HashMap<Option<LogId>, LogFanOut>,
    waiting_bytes: usize,
}

#[derive(Debug, Default)]
struct LogFanOut {
    batch: Option<BatchDelivery>,
    waiting: VecDeque<LogCommit>,
}

impl FanOuts {
    /// Returns the size in bytes of the commits that wait.
    pub(crate) fn waiting_bytes(&self) -> usize {
        self.waiting_bytes
    }

    /// Returns `true` if the commits of a log must wait.
    pub(crate) fn is_suspended(&self, log: Option<LogId>) -> bool {
        self.logs.contains_key(&log)
    }

    /// Returns the commit if it can be handled now. Otherwise the commit waits for its turn.
    pub(crate) fn admit(&mut self, commit: LogCommit) -> Option<LogCommit> {
        let Some(log) = self.logs.get_mut(&commit.log()) else { return Some(commit) };
        self.waiting_bytes += commit.bytes();
        log.waiting.push_back(commit);
        None
    }

    /// Makes later commits of the log wait. `batch` is the unfinished delivery, if there is one.
    pub(crate) fn suspend(&mut self, log: Option<LogId>, batch: Option<BatchDelivery>) {
        self.logs.entry(log).or_default().batch = batch;
    }

    /// Takes the unfinished delivery of a log.
    pub(crate) fn take_batch(&mut self, log: Option<LogId>) -> Option<BatchDelivery> {
        self.logs.get_mut(&log)?.batch.take()
    }

    /// Takes the oldest waiting commit of a log. If there is none, later commits no longer wait.
    pub(crate) fn take_commit(&mut self, log: Option<LogId>) -> Option<LogCommit> {
        let commit = self.logs.get_mut(&log)?.waiting.pop_front();
        match &commit {
            Some(commit) => self.waiting_bytes -= commit.bytes(),
            None => drop(self.logs.remove(&log)),
        }
        commit
    }
}
