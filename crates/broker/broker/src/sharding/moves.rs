//! The state with which a home moves partitions between shards (ADR 148).
//!
//! ```text
//! Copying --- the copy has caught up ---> Sealed --- the copy is complete ---> Done
//!    ^------- that takes too long ----------'
//! ```
//!
//! The phase is in the catalog. Everything here can be lost, because each step can be repeated.

pub(crate) mod balance;
pub(crate) mod run;

use std::collections::{BTreeMap, BTreeSet};

use broker_api::{PublishStage, Request, RequestError};
use catalog::{Catalog, MovePhase};
use storage::{LogId, Op, Table};

use self::balance::Balancer;
use self::run::{MoveActivity, MoveRun, MoveStage};
use crate::context::sink::ReplyTo;
use crate::context::tables::table;
use crate::sharding::shards::TenantChannel;
use crate::sharding::shards::feed::row_op;
use crate::sharding::shards::move_message::{MoveId, StepResult};

/// Maximum number of a tenant's partitions that are copied at the same time.
pub(crate) const RUNNING_MAX: usize = 4;

/// The tables whose rows move with their partition.
pub(crate) const MOVED_TABLES: [Table; 7] = [
    table::CONSUMERS,
    table::CONSUMER_STATE,
    table::BOOKMARKS,
    table::COMPACTION,
    table::RELAY,
    table::VIEW_HISTORIES,
    table::REMOVAL_WATCHES,
];

/// The moves of one tenant in one kernel.
#[derive(Debug, Default)]
pub(crate) struct Moves {
    /// At home, the moves by the logs of their partitions.
    pub(crate) runs: BTreeMap<LogId, MoveRun>,
    last_ticket: u64,
    pub(crate) balancer: Balancer,
    /// On a host, the partitions whose copies have a write in flight.
    pub(crate) storing: BTreeSet<LogId>,
}

/// Identifies a step or a catalog write of a [`MoveRun`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ticket {
    pub(crate) log: LogId,
    number: u64,
}

impl Moves {
    /// Continues the moves of a recovered catalog. The first sweep ends their seals.
    pub(crate) fn restore(&mut self, catalog: &Catalog) {
        for stream in catalog.streams() {
            for moving in stream.moves.all() {
                let stage = match moving.phase {
                    MovePhase::Copying => MoveStage::READY_TO_SEAL,
                    MovePhase::Sealed => MoveStage::Sealed { sweeps_until_expiry: 0 },
                    MovePhase::Done => continue,
                };
                self.runs.insert(LogId(moving.log), MoveRun::new(stream.id, stage));
            }
        }
    }

    /// Returns the number of moves that have a step in flight.
    pub(crate) fn steps_in_flight(&self) -> usize {
        self.runs
            .values()
            .filter(|run| matches!(run.activity, MoveActivity::Stepping { .. }))
            .count()
    }

    /// Makes a run wait for the result of a step.
    pub(crate) fn begin_step(&mut self, log: LogId) -> Ticket {
        self.begin(log, |ticket| MoveActivity::Stepping { ticket })
    }

    /// Makes a run wait for a write of the catalog, which has these further operations.
    pub(crate) fn begin_save(&mut self, log: LogId, ops: Vec<Op>) -> Ticket {
        self.begin(log, |ticket| MoveActivity::Saving { ticket, ops })
    }

    fn begin(&mut self, log: LogId, activity: impl FnOnce(u64) -> MoveActivity) -> Ticket {
        self.last_ticket += 1;
        let number = self.last_ticket;
        self.runs.entry(log).and_modify(|run| run.activity = activity(number));
        Ticket { log, number }
    }

    /// Returns the run that has waited for a step, or `None` if it has moved on.
    pub(crate) fn end_step(&mut self, ended: Ticket) -> Option<&mut MoveRun> {
        let run = self.runs.get_mut(&ended.log)?;
        if !matches!(run.activity, MoveActivity::Stepping { ticket } if ticket == ended.number) {
            return None;
        }
        run.activity = MoveActivity::Idle;
        Some(run)
    }

    /// Ends a write of the catalog. Returns `true` if it has stored the current state of its move.
    pub(crate) fn end_save(&mut self, ended: Ticket, is_stored: bool) -> bool {
        let Some(run) = self.runs.get_mut(&ended.log) else { return false };
        let MoveActivity::Saving { ticket, ops } = &mut run.activity else { return false };
        if *ticket != ended.number {
            return false;
        }

        run.activity = if is_stored {
            MoveActivity::Idle
        } else {
            MoveActivity::SaveFailed { ops: std::mem::take(ops) }
        };
        is_stored
    }
}

/// Returns the row with which a host remembers that a move can make a stored log obsolete.
pub(crate) fn watch_op(stream: [u8; 16], log: u64, stored: u64) -> Op {
    let value = [&stream[..], &stored.to_be_bytes()].concat();
    row_op(table::MOVES, &log.to_be_bytes(), Some(&value))
}

/// Returns the stream and the stored log in the value of a [`watch_op`].
pub(crate) fn watched(value: &[u8]) -> Option<([u8; 16], u64)> {
    Some((*value.first_chunk()?, u64::from_be_bytes(*value.last_chunk()?)))
}

/// The receiver of a step's result.
#[derive(Clone, Copy, Debug)]
pub(crate) enum StepCaller {
    /// This kernel is the home.
    Own(Ticket),
    /// The home has sent a query with this id.
    Home(TenantChannel, u64),
}

/// A request that waits for a sealed partition, or behind one that does.
#[derive(Debug)]
pub(crate) enum ParkedRequest {
    /// `is_authorized` is `true` on a host if the home has authorized the write (ADR 94).
    Request {
        reply_to: ReplyTo,
        request: Request,
        is_authorized: bool,
    },
    Barrier(ReplyTo),
    AwaitPublishes(ReplyTo, PublishStage),
}

/// Events that continue moves.
#[derive(Debug)]
pub(crate) enum MoveEvent {
    /// At home, a write of the catalog has completed.
    Saved { ticket: Ticket, reply_to: ReplyTo, is_stored: bool },
    /// A step has ended.
    Finished(StepCaller, Box<Result<StepResult, RequestError>>),
    /// The event visits all workers, which submit the writes that they have begun before the seal.
    Freeze(Box<(StepCaller, MoveId)>),
    /// The write of a step has completed.
    Written(Box<StepWrite>),
    /// The worker must examine its parked requests.
    Resume,
}

#[derive(Debug)]
pub(crate) struct StepWrite {
    pub(crate) caller: StepCaller,
    pub(crate) id: MoveId,
    /// The result of a `Store`, or `None` for a `Freeze`.
    pub(crate) stored: Option<StepResult>,
    pub(crate) error: Option<RequestError>,
}
