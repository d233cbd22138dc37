//! The row format of wills and delayed messages. The will of an offline session is stored, so that
//! the will and its delay survive a crash.
//!
//! ```text
//! key = [session: u64 BE]
//! row = [due time: number, ms of the engine's clock][flags: retain, delayed message]
//!       [exchange][subject][timestamp: number, Unix ms][encoded record][principal]
//!       [optional publish delay after the due time: number, ms]
//! ```
//!
//! The row is written together with the session's row and is removed in the write that stores the
//! message, so a crash neither loses nor repeats the will. A message that is not stored is
//! delivered before its row is removed.

use std::sync::Arc;

use bytes::Bytes;
use model::record::{Address, Exchange};
use model::subject::Subject;
use protocol::Publish;
use storage::{Engine, Op};

use crate::auth::authorizer::Authorizer;
use crate::auth::principal::Principal;
use crate::context::ids::SessionId;
use crate::context::message::record_of;
use crate::context::tables::{session_cursor_name, table};

/// A will that is due.
#[derive(Debug)]
pub(crate) struct DueWill {
    pub(crate) publish: Publish,
    /// The principal of the client that set the will.
    pub(crate) principal: Option<Arc<Principal>>,
    /// The session id of the will's row, which is removed when the will is published.
    pub(crate) session: Option<SessionId>,
}

/// A will that is not yet due.
#[derive(Debug)]
pub(crate) struct Will {
    pub(crate) publish: Publish,
    pub(crate) principal: Option<Arc<Principal>>,
    /// The due time on the engine's clock.
    pub(crate) at_ms: i64,
}

impl Will {
    /// Estimates the memory of the will in bytes.
    pub(crate) fn memory(&self) -> usize {
        size_of::<Self>() + self.publish.to.memory() + self.publish.record.memory()
    }

    /// Returns the operation that stores the will. The flag marks a delayed message, which has no
    /// session.
    pub(crate) fn row(
        &self,
        id: SessionId,
        is_delayed: bool,
        authorizer: &Authorizer,
    ) -> Option<Op> {
        let Self { publish: will, principal, at_ms } = self;
        // Only subject addresses can be stored.
        let Address::Subject(exchange, subject) = &will.to else { return None };
        let mut row = meta::row::Writer::default()
            .number(at_ms.cast_unsigned())
            .flags(&[will.record.retain, is_delayed])
            .bytes(exchange.name().unwrap_or_default().as_bytes())
            .bytes(subject.as_bytes())
            .number(will.record.timestamp_ms.cast_unsigned())
            .bytes(&storage::record::encode(&will.to, &will.record))
            .bytes(&authorizer.encode_principal(principal));
        // The due time of a delayed message already includes its delay.
        if !is_delayed && will.delay_ms > 0 {
            row = row.number(will.delay_ms);
        }
        Some(Op::Put { table: table::WILLS, key: session_cursor_name(id), value: row.finish() })
    }

    /// Reads the row with this id.
    pub(crate) fn find(engine: &dyn Engine, id: SessionId) -> Option<Bytes> {
        engine.get(table::WILLS, &session_cursor_name(id))
    }

    /// Decodes a row. The flag is `true` for a delayed message.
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

/// Returns the operation that removes the row of a will.
pub(crate) fn remove_will_op(session: SessionId) -> Op {
    Op::Remove { table: table::WILLS, key: session_cursor_name(session) }
}
