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
use model::record::{Address, Exchange};
use model::subject::Subject;
use protocol::Publish;
use storage::{Engine, Op};

use super::{Session, Sessions, session_cursor_name};
use crate::author::{By, Principal};
use crate::deadlines::{DeadlineKind, DurableTimers};
use crate::guard::Authorizer;
use crate::message::record_of;
use crate::open::{OpenError, each_row};
use crate::state::table;

/// A will that is due.
#[derive(Debug)]
pub(crate) struct DueWill {
    pub(crate) publish: Publish,
    /// Whose it is.
    pub(crate) principal: By,
    /// The session whose row of it goes with it.
    pub(crate) session: Option<u64>,
}

/// A will that waits.
#[derive(Debug)]
pub(crate) struct Will {
    pub(crate) publish: Publish,
    pub(crate) principal: By,
    /// When it is due.
    pub(crate) at_ms: i64,
}

impl Will {
    /// What keeps it; `later`: it belongs to no session, and waits for its time alone.
    pub(crate) fn row(&self, id: u64, is_delayed: bool, authorizer: &Authorizer) -> Option<Op> {
        let Self { publish: will, principal, at_ms } = self;
        // Only subjects outlive the server's run as addresses.
        let Address::Subject(exchange, subject) = &will.to else { return None };
        let mut row = meta::row::Writer::default()
            .number(at_ms.cast_unsigned())
            .flags(&[will.record.retain, is_delayed])
            .bytes(exchange.name().unwrap_or_default().as_bytes())
            .bytes(subject.as_bytes())
            .number(will.record.timestamp_ms.cast_unsigned())
            .bytes(&storage::record::encode(&will.to, &will.record))
            .bytes(&authorizer.encode_principal(principal));
        // The time of one that belongs to no session has its delay in it.
        if !is_delayed && will.delay_ms > 0 {
            row = row.number(will.delay_ms);
        }
        Some(Op::Put { table: table::WILLS, key: session_cursor_name(id), value: row.finish() })
    }

    /// The row of this number.
    pub(crate) fn find(engine: &dyn Engine, id: u64) -> Option<Bytes> {
        engine.get(table::WILLS, &session_cursor_name(id))
    }

    /// From a row, and whether it belongs to no session.
    pub(crate) fn read(value: Bytes) -> Option<(Self, bool)> {
        let mut row = meta::row::Reader::new(value).ok()?;
        let at_ms = row.number().ok()?.cast_signed();
        let [retain, is_delayed] = row.flags().ok()?;
        let exchange = row.bytes().ok()?;
        let exchange = match std::str::from_utf8(&exchange).ok()? {
            "" => Exchange::SHARED,
            name => Exchange::named(name),
        };
        let subject = Subject::from_canonical(row.bytes().ok()?).ok()?;
        let timestamp_ms = row.number().ok()?.cast_signed();
        let mut record = record_of(&subject, timestamp_ms, row.bytes().ok()?)?;
        record.retain = retain;
        let encoded = row.bytes().ok()?;
        let principal = match encoded.is_empty() {
            true => None,
            false => Some(Arc::new(Principal::decode(encoded)?)),
        };
        let delay_ms = if row.is_done() { 0 } else { row.number().ok()? };
        let publish =
            Publish { delay_ms, ..Publish::new(Address::Subject(exchange, subject), record) };
        Some((Self { publish, principal, at_ms }, is_delayed))
    }
}

impl Session {
    /// What keeps the will, if there is one.
    pub(super) fn will_row(&self, id: u64, authorizer: &Authorizer) -> Option<Op> {
        self.will.as_ref()?.row(id, false, authorizer)
    }

    /// The will is not published after all.
    pub(super) fn drop_will(&mut self, id: u64, ops: &mut Vec<Op>) {
        if self.will.take().is_some() && self.persisted {
            ops.push(remove_will_op(id));
        }
    }

    /// The will is due now.
    pub(super) fn take_will(&mut self, id: u64) -> Option<DueWill> {
        let Will { publish, principal, .. } = *self.will.take()?;
        Some(DueWill { publish, principal, session: self.persisted.then_some(id) })
    }
}

impl Sessions {
    /// Wills that are due, to be published outside of the lock.
    pub(crate) fn take_wills(&mut self) -> Vec<DueWill> {
        std::mem::take(&mut self.wills)
    }

    /// A will whose session is no more is to be published now.
    pub(crate) fn push_due_will(&mut self, will: Will, id: u64) {
        let Will { publish, principal, .. } = will;
        self.wills.push(DueWill { publish, principal, session: Some(id) });
    }

    /// There was no room for a will that is due.
    pub(crate) fn put_back_will(&mut self, will: DueWill) {
        self.blocked_wills.push(will);
    }

    /// Lets wills be tried again that were refused.
    pub(crate) fn retry_wills(&mut self) {
        for will in std::mem::take(&mut self.blocked_wills) {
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
        deadlines: &mut DurableTimers,
    ) -> Result<(), OpenError> {
        each_row(engine, table::WILLS, |key, value| {
            let id = key[..].try_into().map(u64::from_be_bytes);
            let (Ok(id), Some((will, is_delayed))) = (id, Will::read(value.clone())) else {
                return false;
            };
            self.reserve_id(id);
            let session = self.map.get_mut(&id);
            if session.is_some() || is_delayed {
                deadlines.expect(engine, DeadlineKind::Will, id, [will.at_ms]);
            }
            match session {
                Some(session) => session.will = Some(Box::new(will)),
                None if is_delayed => self.later.restore(&value),
                None => self.push_due_will(will, id),
            }
            true
        })
    }
}

/// What lets go of a will's row.
pub(crate) fn remove_will_op(session: u64) -> Op {
    Op::Remove { table: table::WILLS, key: session_cursor_name(session) }
}
