//! A write of messages while it waits for its commit (ADR 104).

use storage::{Appended, Committed, LogId, SubmitError};

use crate::presence::WaitingEvent;
use crate::publish::fan_out::LogCommit;
use crate::publish::pending_atomic::PendingAtomic;
use crate::publish::pending_records::PendingRecords;
use crate::publish::pending_relay::PendingStep;

/// The records of one atomic write, and the work that follows its commit.
#[derive(Debug)]
pub(crate) struct PendingWrite {
    /// The records, in the order of their appends.
    pub(crate) records: Vec<PendingRecord>,
    pub(crate) effect: WriteEffect,
    /// The last offset that the write has appended, if it has succeeded.
    pub(crate) result: Result<Option<u64>, SubmitError>,
}

/// A message or a batch of messages in a write.
#[derive(Debug)]
pub(crate) struct PendingRecord {
    pub(crate) commit: LogCommit,
    /// The number of the write's appends that belong to it.
    pub(crate) appends: usize,
}

/// The work that follows a write, besides the delivery of its records.
#[derive(Debug)]
pub(crate) enum WriteEffect {
    /// Each record answers its own publisher, also after a failure.
    None,
    /// The writer gets the positions of all records (ADR 54).
    Records(Box<PendingRecords>),
    /// Deliveries are settled, and the publisher gets one reply (ADR 80).
    Atomic(Box<PendingAtomic>),
    /// The withheld records of a log below `next` count as released (ADR 76).
    Release { log: LogId, next: u64 },
    /// A step of the relay is acknowledged (ADR 92).
    Relay(Box<PendingStep>),
    /// The next client events follow, or these ones are written again (ADR 143).
    ClientEvents(Vec<WaitingEvent>),
}

impl PendingWrite {
    pub(crate) fn new(records: Vec<PendingRecord>, effect: WriteEffect) -> Self {
        Self { records, effect, result: Ok(None) }
    }

    /// Gives each record its part of the engine's result.
    pub(crate) fn complete(&mut self, result: Result<Committed, SubmitError>) {
        let appended = match result {
            Ok(committed) => committed.appended,
            Err(error) => {
                for outcome in self.records.iter_mut().filter_map(|record| record.commit.result()) {
                    *outcome = Err(error.clone());
                }
                self.result = Err(error);
                return;
            }
        };
        self.result = Ok(appended.last().map(|appended| appended.last));

        // A single record takes the whole list, which saves an allocation.
        if let [only] = &mut self.records[..]
            && only.appends == appended.len()
        {
            only.add_positions(appended);
            return;
        }

        // Each record takes as many positions as it has appends. Positions that are left over are
        // ignored: they come from appends to the reserved logs, which belong to no record.
        let mut appended = appended.into_iter();
        for record in &mut self.records {
            record.add_positions(appended.by_ref().take(record.appends).collect());
        }
    }
}

impl PendingRecord {
    /// Adds the results of the record's appends. A released batch already has its first position.
    fn add_positions(&mut self, appended: Vec<Appended>) {
        debug_assert_eq!(appended.len(), self.appends, "each append belongs to one record");
        match self.commit.result() {
            Some(Ok(committed)) if committed.appended.is_empty() => committed.appended = appended,
            Some(Ok(committed)) => committed.appended.extend(appended),
            Some(Err(_)) | None => {}
        }
    }
}
