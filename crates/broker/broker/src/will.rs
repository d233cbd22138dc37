//! Wills and their row format. A will is a delayed message that its session can still cancel. It is
//! stored when its client connects, so that it survives a crash (ADR 47).
//!
//! ```text
//! key = [id: u64 BE]
//! row = [the fields of a `DelayedMessage`]
//!       [publish delay after the due time: number, ms][session id: number][session name]
//!       [will delay: optional number, ms; present until the due time is known][flags: awaits return]
//! ```
//!
//! Each will has an id of its own, so the will of a session's next connection does not replace one
//! that is being published.
//!
//! The row is removed in the write that stores the message, so a crash neither loses nor repeats the
//! will. A message that is not stored is delivered before its row is removed.

use std::sync::Arc;

use broker_api::Publish;
use bytes::Bytes;
use catalog::row::Reader;
use storage::Op;

use crate::auth::authorizer::Authorizer;
use crate::auth::principal::Principal;
use crate::context::ids::SessionId;
use crate::context::tables::{session_cursor_name, table};
use crate::context::timers::add_ms;
use crate::scheduler::DueSource;
use crate::scheduler::message::DelayedMessage;

/// A will that is due.
#[derive(Debug)]
pub(crate) struct DueWill {
    pub(crate) publish: Publish,
    /// The principal of the client that set the will.
    pub(crate) principal: Option<Arc<Principal>>,
    /// The id of the will's row, which is removed when the will is published.
    pub(crate) row: Option<SessionId>,
    /// `None` if the session has ended before a restart.
    pub(crate) client: Option<Box<WillClient>>,
}

/// The client of a will. The will is routed like one of its own messages.
#[derive(Clone, Debug)]
pub(crate) struct WillClient {
    /// The name of the session, for the log.
    pub(crate) name: Vec<u8>,
    pub(crate) session: SessionId,
    /// The hash of the session name, which selects a partition.
    pub(crate) hash: u64,
}

/// The will of a session.
#[derive(Debug)]
pub(crate) struct SessionWill {
    /// The message. Its `at_ms` is the time of its timer, which after a crash can be later than
    /// the due time.
    pub(crate) will: DelayedMessage,
    /// The id of the row, or `None` if the will is only in memory.
    pub(crate) row: Option<SessionId>,
    pub(crate) state: WillState,
    /// A planned stop or a change of the leader has ended the connection, so any attach before the
    /// timer cancels the will.
    /// This DEVIATES from [MQTT-3.1.2-8] (ADR 118).
    pub(crate) awaits_return: bool,
}

/// Whether the due time of a will is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WillState {
    /// The client is connected. The expiry of the message is still relative.
    Connected { delay_ms: u64 },
    /// The connection has ended. From `due_ms` on the engine's clock, the will cannot be cancelled.
    Scheduled { due_ms: i64 },
}

impl SessionWill {
    /// Estimates the memory of the will in bytes.
    pub(crate) fn memory(&self) -> usize {
        let publish = &self.will.publish;
        size_of::<Self>() + publish.extras.memory() + publish.to.memory() + publish.record.memory()
    }

    /// Returns the time of the will's timer, or `None` while its client is connected.
    pub(crate) fn timer_ms(&self) -> Option<i64> {
        matches!(self.state, WillState::Scheduled { .. }).then_some(self.will.at_ms)
    }

    /// Returns `true` if the connection has ended, and the will can still be cancelled.
    pub(crate) fn is_delayed(&self, clock_ms: i64) -> bool {
        matches!(self.state, WillState::Scheduled { due_ms } if clock_ms < due_ms)
    }

    /// Returns the will delay in milliseconds while the client is connected.
    pub(crate) fn delay_ms(&self) -> Option<u64> {
        match self.state {
            WillState::Connected { delay_ms } => Some(delay_ms),
            WillState::Scheduled { .. } => None,
        }
    }

    /// Makes the will due in `delay_ms`, and sets its timer to fire in `timer_ms`.
    pub(crate) fn schedule(&mut self, clock_ms: i64, unix_ms: i64, delay_ms: u64, timer_ms: u64) {
        self.state = WillState::Scheduled { due_ms: add_ms(clock_ms, delay_ms) };
        self.will.at_ms = add_ms(clock_ms, timer_ms);
        let properties = self.will.publish.record.properties.as_mut();
        if let Some(expiry) = properties.and_then(|properties| properties.expires_at_ms.as_mut()) {
            *expiry = expiry.saturating_add(add_ms(unix_ms, timer_ms));
        }
    }

    /// Returns the operation that stores the will, if it has a row.
    pub(crate) fn put_op(
        &self,
        session: SessionId,
        name: &[u8],
        authorizer: &Authorizer,
    ) -> Option<Op> {
        let key = session_cursor_name(self.row?);
        let principal = authorizer.encode_principal(&self.will.principal);
        let row = self.will.write_fields(&principal)?.number(self.will.publish.extras.delay_ms);
        let row = row.number(session.0).bytes(name).optional_number(self.delay_ms());
        let value = row.flags(&[self.awaits_return]).finish();
        Some(Op::Put { table: table::WILLS, key, value })
    }
}

/// A decoded row of the table of wills.
#[derive(Debug)]
pub(crate) struct WillRow {
    pub(crate) will: SessionWill,
    pub(crate) session: SessionId,
    pub(crate) name: Bytes,
}

impl WillRow {
    /// Decodes the row with this id.
    pub(crate) fn read(id: SessionId, value: Bytes) -> Option<Self> {
        let mut row = Reader::new(value).ok()?;
        let mut will = DelayedMessage::read_fields(&mut row)?;
        will.publish = will.publish.with_delay(row.number().ok()?);
        let session = SessionId(row.number().ok()?);
        let name = row.bytes().ok()?;
        let state = match row.optional_number().ok()? {
            Some(delay_ms) => WillState::Connected { delay_ms },
            None => WillState::Scheduled { due_ms: will.at_ms },
        };
        let [awaits_return] = row.flags().ok()?;
        Some(Self {
            will: SessionWill { will, row: Some(id), state, awaits_return },
            session,
            name,
        })
    }
}

/// Returns the operation that removes the row of a will.
pub(crate) fn remove_will_op(row: SessionId) -> Op {
    DueSource::Will(row).remove_op()
}
