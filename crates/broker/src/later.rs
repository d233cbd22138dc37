//! Messages that are published later. Each is kept as the will of a session that never was, so that
//! what there is no room for, and what a crash interrupts, goes on as wills do.

use std::collections::HashSet;

use bytes::Bytes;
use model::record::Address;
use protocol::{ConnId, Publish, Refusal, Token};
use storage::{Engine, Mode, Op};

use crate::completion::Step;
use crate::deadlines::{Deadline, Kind};
use crate::desk::Desk;
use crate::publish::memory_key;
use crate::sessions::after;
use crate::sessions::wills::{self, DueWill, Will};
use crate::state::{Core, table};
use crate::turn::{Turn, refusal_of};

/// Bytes of all that wait, and the part of the budget that they may take: they are rows, which stand
/// in memory.
const BYTES_MAX: usize = 256 << 20;
const SHARE: u64 = 10;

/// What is known of them in memory.
#[derive(Debug, Default)]
pub(crate) struct Later {
    bytes: usize,
    /// Those that came due while the rows of their deadlines are not gone: they do so once.
    met: HashSet<u64>,
}

impl Later {
    /// At the start: there is one of this length.
    pub(crate) fn restore(&mut self, row: &Bytes) {
        self.bytes += row.len();
    }

    /// The rows of all deadlines that were met are gone.
    pub(crate) fn forget_met(&mut self) {
        self.met.clear();
    }
}

impl Desk {
    /// Keeps a message until its time; the answer goes once it is durable.
    pub(crate) fn publish_later(
        &self,
        turn: &mut Turn<'_>,
        (conn, token): (ConnId, Option<Token>),
        publish: Publish,
    ) {
        let mut core = self.broker.lock();
        match core.take_for_later(turn, conn, publish) {
            Err(refusal) => turn.refuse(conn, token, refusal),
            Ok((ops, at_ms)) => {
                turn.shared.submit(ops, Mode::Durable, self.worker, move |result| match result {
                    Ok(_) => Step::KeptForLater { conn, token, at_ms },
                    Err(error) => {
                        let reply = protocol::Reply::Refused(refusal_of(&error));
                        Step::Reply { conn, token, reply }
                    }
                });
            }
        }
    }

    /// A will is due that is to be published later still: from now on it waits for its time alone.
    pub(crate) fn postpone_will(&self, turn: &mut Turn<'_>, due: DueWill) {
        let DueWill { publish, by, session } = due;
        let at_ms = after(turn.shared.engine.clock_ms(), publish.delay_ms);
        let will = Will { publish, by, at_ms };
        let mut core = self.broker.lock();
        match core.keep_for_later(turn, &will) {
            Ok((row, deadline)) => {
                let rows = session.map(wills::remove).into_iter().chain([row]).collect();
                core.keep_deadlines(turn, rows, vec![deadline]);
            }
            Err(refusal) => {
                drop(core);
                let Will { publish, by, .. } = will;
                self.refuse_will(turn, DueWill { publish, by, session }, &refusal);
            }
        }
    }
}

impl Core {
    /// What keeps a message of a client, with its receipt, and when it is due.
    fn take_for_later(
        &mut self,
        turn: &Turn<'_>,
        conn: ConnId,
        mut publish: Publish,
    ) -> Result<(Vec<Op>, i64), Refusal> {
        self.check_quotas(turn, &publish.to)?;
        let at_ms = after(turn.shared.engine.clock_ms(), publish.delay_ms);
        let receipt = publish.remember.take();
        let will = Will { publish, by: turn.shared.guard.author(conn), at_ms };
        let (row, deadline) = self.keep_for_later(turn, &will)?;
        let mut ops = vec![row, deadline.put()];
        if let Some((key, value)) = receipt {
            let session = self.session_of(conn).ok_or(Refusal::NotFound)?;
            let (table, key) = (table::MEMORY, memory_key(session, &key));
            ops.push(Op::Put { table, key, value });
        }
        Ok((ops, at_ms))
    }

    /// The row of one more of them and its deadline, if there is room.
    fn keep_for_later(&mut self, turn: &Turn<'_>, will: &Will) -> Result<(Op, Deadline), Refusal> {
        if let Some(refusal) = turn.shared.pressure.refuses_storing() {
            return Err(refusal);
        }
        let id = self.sessions.take_number();
        let row = will.row(id, true, &turn.shared.guard).ok_or(Refusal::InvalidName)?;
        let Op::Put { value, .. } = &row else { return Err(Refusal::InvalidName) };
        let most = turn.shared.pressure.budget.share(SHARE, BYTES_MAX);
        if self.sessions.later.bytes + value.len() > most {
            return Err(Refusal::Limit("bytes of messages that are published later"));
        }
        self.sessions.later.bytes += value.len();
        Ok((row, Deadline { at_ms: will.at_ms, kind: Kind::Will, object: id }))
    }

    /// Whether quotas leave room for what is to be published there later. They are asked when that is
    /// taken in: once it is due nobody can be told, and what waits for room would grow for ever.
    pub(crate) fn check_quotas(&self, turn: &Turn<'_>, to: &Address) -> Result<(), Refusal> {
        if turn.shared.pressure.is_sated() {
            return Err(Refusal::NoRoom);
        }
        let home = match to {
            Address::Subject(space, subject) if space.is_shared() => turn.shared.home(subject),
            Address::Subject(..) | Address::Queue(_) => None,
        };
        home.map_or(Ok(()), |home| self.makers.check_bytes(&home.name))
    }

    /// One of them is due, or a will whose session has ended since.
    pub(crate) fn later_is_due(&mut self, engine: &dyn Engine, due: Deadline) {
        let Some(row) = Will::find(engine, due.object) else { return };
        let length = row.len();
        if let Some((will, true)) = Will::read(row)
            && will.at_ms == due.at_ms
            && self.sessions.later.met.insert(due.object)
        {
            self.sessions.later.bytes = self.sessions.later.bytes.saturating_sub(length);
            self.sessions.is_due(will, due.object);
        }
    }
}
