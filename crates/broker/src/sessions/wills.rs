//! Wills of sessions whose owner is gone, as rows: a crash of the server takes no delay away.
//!
//! ```text
//! key = [session: u64 BE]
//! row = [time: number, ms of the engine's clock][retain, is no session's: flags][space][subject]
//!       [timestamp: number, ms since 1970][record as it is stored][whose it is]
//!       [how much later than its time it is published: number, ms; if at all]
//! ```
//!
//! A row is written with the session's own, and goes in the write that stores the message, so that
//! a crash neither loses nor repeats it. A message that nobody stores goes out before its row does.

use std::sync::Arc;

use bytes::Bytes;
use model::record::{Address, Space};
use model::subject::Subject;
use protocol::Publish;
use storage::{Engine, Op};

use super::{Session, Sessions, cursor_name};
use crate::author::{Author, By};
use crate::deadlines::{Deadlines, Kind};
use crate::guard::Guard;
use crate::message::record_of;
use crate::open::{OpenError, each_row};
use crate::state::table;

/// A will that is due.
#[derive(Debug)]
pub(crate) struct DueWill {
    pub(crate) publish: Publish,
    /// Whose it is.
    pub(crate) by: By,
    /// The session whose row of it goes with it.
    pub(crate) session: Option<u64>,
}

/// A will that waits.
#[derive(Debug)]
pub(crate) struct Will {
    pub(crate) publish: Publish,
    pub(crate) by: By,
    /// When it is due.
    pub(crate) at_ms: i64,
}

impl Will {
    /// What keeps it; `later`: it belongs to no session, and waits for its time alone.
    pub(crate) fn row(&self, id: u64, later: bool, guard: &Guard) -> Option<Op> {
        let Self { publish: will, by, at_ms } = self;
        // Only subjects outlive the server's run as addresses.
        let Address::Subject(space, subject) = &will.to else { return None };
        let mut row = meta::row::Writer::default()
            .number(at_ms.cast_unsigned())
            .flags(&[will.record.retain, later])
            .bytes(space.name().unwrap_or_default().as_bytes())
            .bytes(subject.as_bytes())
            .number(will.record.timestamp_ms.cast_unsigned())
            .bytes(&storage::record::encode(&will.to, &will.record))
            .bytes(&guard.row_of(by));
        // The time of one that belongs to no session has its delay in it.
        if !later && will.delay_ms > 0 {
            row = row.number(will.delay_ms);
        }
        Some(Op::Put { table: table::WILLS, key: cursor_name(id), value: row.finish() })
    }

    /// The row of this number.
    pub(crate) fn find(engine: &dyn Engine, id: u64) -> Option<Bytes> {
        engine.get(table::WILLS, &cursor_name(id))
    }

    /// From a row, and whether it belongs to no session.
    pub(crate) fn read(value: Bytes) -> Option<(Self, bool)> {
        let mut row = meta::row::Reader::new(value).ok()?;
        let at_ms = row.number().ok()?.cast_signed();
        let [retain, later] = row.flags().ok()?;
        let space = row.bytes().ok()?;
        let space = match std::str::from_utf8(&space).ok()? {
            "" => Space::SHARED,
            name => Space::named(name),
        };
        let subject = Subject::from_canonical(row.bytes().ok()?).ok()?;
        let timestamp_ms = row.number().ok()?.cast_signed();
        let mut record = record_of(&subject, timestamp_ms, row.bytes().ok()?)?;
        record.retain = retain;
        let author = row.bytes().ok()?;
        let by = match author.is_empty() {
            true => None,
            false => Some(Arc::new(Author::decode(author)?)),
        };
        let delay_ms = if row.is_done() { 0 } else { row.number().ok()? };
        let publish =
            Publish { delay_ms, ..Publish::new(Address::Subject(space, subject), record) };
        Some((Self { publish, by, at_ms }, later))
    }
}

impl Session {
    /// What keeps the will, if there is one.
    pub(super) fn will_row(&self, id: u64, guard: &Guard) -> Option<Op> {
        self.will.as_ref()?.row(id, false, guard)
    }

    /// The will is not published after all.
    pub(super) fn drop_will(&mut self, id: u64, ops: &mut Vec<Op>) {
        if self.will.take().is_some() && self.kept {
            ops.push(remove(id));
        }
    }

    /// The will is due now.
    pub(super) fn take_will(&mut self, id: u64) -> Option<DueWill> {
        let Will { publish, by, .. } = *self.will.take()?;
        Some(DueWill { publish, by, session: self.kept.then_some(id) })
    }
}

impl Sessions {
    /// Wills that are due, to be published outside of the lock.
    pub(crate) fn take_wills(&mut self) -> Vec<DueWill> {
        std::mem::take(&mut self.wills)
    }

    /// A will whose session is no more is to be published now.
    pub(crate) fn is_due(&mut self, will: Will, id: u64) {
        let Will { publish, by, .. } = will;
        self.wills.push(DueWill { publish, by, session: Some(id) });
    }

    /// There was no room for a will that is due.
    pub(crate) fn put_back_will(&mut self, will: DueWill) {
        self.refused_wills.push(will);
    }

    /// Lets wills be tried again that were refused.
    pub(crate) fn retry_wills(&mut self) {
        for will in std::mem::take(&mut self.refused_wills) {
            // Where the session has left another will since, the row is that one's.
            let session = will.session.filter(|session| {
                self.map.get(session).is_none_or(|session| session.will.is_none())
            });
            self.wills.push(DueWill { session, ..will });
        }
    }

    /// Takes back all wills; those of sessions that have ended are due. The others must have
    /// deadlines: one that was met went before its message, for which there may have been no room.
    pub(super) fn restore_wills(
        &mut self,
        engine: &dyn Engine,
        deadlines: &mut Deadlines,
    ) -> Result<(), OpenError> {
        each_row(engine, table::WILLS, |key, value| {
            let id = key[..].try_into().map(u64::from_be_bytes);
            let (Ok(id), Some((will, later))) = (id, Will::read(value.clone())) else {
                return false;
            };
            self.see(id);
            let session = self.map.get_mut(&id);
            if session.is_some() || later {
                deadlines.expect(engine, Kind::Will, id, [will.at_ms]);
            }
            match session {
                Some(session) => session.will = Some(Box::new(will)),
                None if later => self.later.restore(&value),
                None => self.is_due(will, id),
            }
            true
        })
    }
}

/// What lets go of a will's row.
pub(crate) fn remove(session: u64) -> Op {
    Op::Remove { table: table::WILLS, key: cursor_name(session) }
}
