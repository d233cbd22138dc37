//! Messages that are published later. Each is kept as the will of a session that never was, so that
//! what there is no room for, and what a crash interrupts, goes on as wills do.

use std::collections::HashSet;

use bytes::Bytes;
use model::record::Address;
use protocol::{ConnId, Publish, RequestError, RequestId};
use storage::{Engine, Op, WriteMode};

use crate::completion::EventKind;
use crate::deadlines::{Deadline, DeadlineKind};
use crate::desk::BrokerHandle;
use crate::publish::session_key;
use crate::sessions::add_ms;
use crate::sessions::wills::{self, DueWill, Will};
use crate::state::{BrokerState, table};
use crate::turn::{RequestContext, write_error};

/// Bytes of all that wait, and the part of the budget that they may take: they are rows, which stand
/// in memory.
const BYTES_MAX: usize = 256 << 20;
const SHARE: u64 = 10;

/// What is known of them in memory.
#[derive(Debug, Default)]
pub(crate) struct DelayedMessages {
    bytes: usize,
    /// Those that came due while the rows of their deadlines are not gone: they do so once.
    fired: HashSet<u64>,
}

impl DelayedMessages {
    /// At the start: there is one of this length.
    pub(crate) fn restore(&mut self, row: &Bytes) {
        self.bytes += row.len();
    }

    /// The rows of all deadlines that were met are gone.
    pub(crate) fn clear_fired(&mut self) {
        self.fired.clear();
    }
}

impl BrokerHandle {
    /// Keeps a message until its time; the answer goes once it is durable.
    pub(crate) fn publish_delayed(
        &self,
        cx: &mut RequestContext<'_>,
        (conn, request_id): (ConnId, Option<RequestId>),
        publish: Publish,
    ) {
        let mut state = self.broker.lock();
        match state.accept_delayed(cx, conn, publish) {
            Err(error) => cx.reject(conn, request_id, error),
            Ok((ops, at_ms)) => {
                cx.shared.submit(
                    ops,
                    WriteMode::Durable,
                    self.worker,
                    move |result| match result {
                        Ok(_) => EventKind::DelayedStored { conn, request_id, at_ms },
                        Err(error) => {
                            let reply = protocol::Reply::Error(write_error(&error));
                            EventKind::Reply { conn, request_id, reply }
                        }
                    },
                );
            }
        }
    }

    /// A will is due that is to be published later still: from now on it waits for its time alone.
    pub(crate) fn postpone_will(&self, cx: &mut RequestContext<'_>, due: DueWill) {
        let DueWill { publish, principal, session } = due;
        let at_ms = add_ms(cx.shared.engine.clock_ms(), publish.delay_ms);
        let will = Will { publish, principal, at_ms };
        let mut state = self.broker.lock();
        match state.store_delayed(cx, &will) {
            Ok((row, deadline)) => {
                let rows = session.map(wills::remove_will_op).into_iter().chain([row]).collect();
                state.store_deadlines(cx, rows, vec![deadline]);
            }
            Err(error) => {
                drop(state);
                let Will { publish, principal, .. } = will;
                self.reject_will(cx, DueWill { publish, principal, session }, &error);
            }
        }
    }
}

impl BrokerState {
    /// What keeps a message of a client, with its receipt, and when it is due.
    fn accept_delayed(
        &mut self,
        cx: &RequestContext<'_>,
        conn: ConnId,
        mut publish: Publish,
    ) -> Result<(Vec<Op>, i64), RequestError> {
        self.check_quotas(cx, &publish.to)?;
        let at_ms = add_ms(cx.shared.engine.clock_ms(), publish.delay_ms);
        let receipt = publish.session_state.take();
        let will = Will { publish, principal: cx.shared.authorizer.principal(conn), at_ms };
        let (row, deadline) = self.store_delayed(cx, &will)?;
        let mut ops = vec![row, deadline.put()];
        if let Some((key, value)) = receipt {
            let session = self.session_of(conn).ok_or(RequestError::NotFound)?;
            let (table, key) = (table::SESSION_STATE, session_key(session, &key));
            ops.push(Op::Put { table, key, value });
        }
        Ok((ops, at_ms))
    }

    /// The row of one more of them and its deadline, if there is room.
    fn store_delayed(
        &mut self,
        cx: &RequestContext<'_>,
        will: &Will,
    ) -> Result<(Op, Deadline), RequestError> {
        if let Some(error) = cx.shared.resources.storage_error() {
            return Err(error);
        }
        let id = self.sessions.allocate_id();
        let row = will.row(id, true, &cx.shared.authorizer).ok_or(RequestError::InvalidName)?;
        let Op::Put { value, .. } = &row else { return Err(RequestError::InvalidName) };
        let limit = cx.shared.resources.budget.share(SHARE, BYTES_MAX);
        if self.sessions.later.bytes + value.len() > limit {
            return Err(RequestError::Limit("bytes of messages that are published later"));
        }
        self.sessions.later.bytes += value.len();
        Ok((row, Deadline { at_ms: will.at_ms, kind: DeadlineKind::Will, object: id }))
    }

    /// Whether quotas leave room for what is to be published there later. They are asked when that is
    /// taken in: once it is due nobody can be told, and what waits for room would grow for ever.
    pub(crate) fn check_quotas(
        &self,
        cx: &RequestContext<'_>,
        to: &Address,
    ) -> Result<(), RequestError> {
        if cx.shared.resources.is_over_quota() {
            return Err(RequestError::ResourceExhausted);
        }
        let home = match to {
            Address::Subject(exchange, subject) if exchange.is_shared() => {
                cx.shared.target_stream(subject)
            }
            Address::Subject(..) | Address::Queue(_) => None,
        };
        home.map_or(Ok(()), |home| self.owners.check_bytes(&home.name))
    }

    /// One of them is due, or a will whose session has ended since.
    pub(crate) fn on_delayed_due(&mut self, engine: &dyn Engine, due: Deadline) {
        let Some(row) = Will::find(engine, due.object) else { return };
        let length = row.len();
        if let Some((will, true)) = Will::read(row)
            && will.at_ms == due.at_ms
            && self.sessions.later.fired.insert(due.object)
        {
            self.sessions.later.bytes = self.sessions.later.bytes.saturating_sub(length);
            self.sessions.push_due_will(will, due.object);
        }
    }
}
