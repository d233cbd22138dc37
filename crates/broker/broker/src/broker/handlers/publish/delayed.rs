//! Stores messages that are to be published after a delay.

use broker_api::{ConnId, Publish, RequestError};
use model::record::Address;
use storage::{Op, WriteMode};

use crate::broker::handle::BrokerHandle;
use crate::broker::state::BrokerState;
use crate::context::durable_timers::{Deadline, store_deadlines};
use crate::context::sink::ReplyTo;
use crate::context::tables::{session_key, table, write_error};
use crate::context::timers::add_ms;
use crate::context::{Context, EventContext};
use crate::event::EventKind;
use crate::request_context::RequestContext;
use crate::will::{DueWill, Will, remove_will_op};

impl BrokerHandle {
    /// Stores a delayed message, and replies when it is durable.
    pub(crate) fn publish_delayed(
        &self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        publish: Publish,
    ) {
        // The publisher could no longer learn of a rejection when the message is due.
        if let Address::Subject(exchange, subject) = &publish.to
            && let Some(stream) = cx.shared.router.target_stream(subject)
            && exchange.is_shared()
            && let Err(error) = self.apply_record_rules(cx, &stream, &mut publish.record.clone())
        {
            return cx.reject(reply_to, error);
        }
        let mut state = self.broker.lock();
        match state.accept_delayed(cx, reply_to.conn, publish) {
            Err(error) => cx.reject(reply_to, error),
            Ok((ops, at_ms)) => {
                cx.submit(ops, WriteMode::Durable, self.worker, move |result| match result {
                    Ok(_) => EventKind::DelayedStored { reply_to, at_ms },
                    Err(error) => {
                        let reply = broker_api::Reply::Error(write_error(&error));
                        EventKind::Reply { reply_to, reply }
                    }
                });
            }
        }
    }

    /// Converts a due will that has a publish delay of its own into a delayed message.
    pub(crate) fn postpone_will(&self, cx: &mut RequestContext<'_>, due: DueWill) {
        let DueWill { publish, principal, row, client } = due;
        let at_ms = add_ms(cx.shared.engine.clock_ms(), publish.delay_ms);
        let will = Will { publish, principal, at_ms };
        let mut state = self.broker.lock();
        match state.store_delayed(cx, &will) {
            Ok((delayed, deadline)) => {
                let rows = row.map(remove_will_op).into_iter().chain([delayed]).collect();
                store_deadlines(cx, rows, vec![deadline]);
            }
            Err(error) => {
                drop(state);
                let Will { publish, principal, .. } = will;
                self.reject_will(cx, DueWill { publish, principal, row, client }, &error);
            }
        }
    }
}

impl BrokerState {
    /// Returns the operations that store a client's delayed message and its session state, and the
    /// due time.
    pub(super) fn accept_delayed(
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

    /// Reserves capacity for a delayed message and returns its row and timer.
    fn store_delayed(
        &mut self,
        cx: &RequestContext<'_>,
        will: &Will,
    ) -> Result<(Op, Deadline), RequestError> {
        if let Some(error) = cx.shared.resources.storage_error() {
            return Err(error);
        }
        self.delayed.insert(cx, &cx.shared.authorizer, self.sessions.allocate_id(), will)
    }

    /// Checks the storage quotas for a message that is published later. They are checked on
    /// acceptance, because at the due time no client can be told of an error, and messages waiting
    /// for quota would accumulate without limit.
    pub(crate) fn check_quotas(
        &self,
        cx: &RequestContext<'_>,
        to: &Address,
    ) -> Result<(), RequestError> {
        if cx.shared.resources.is_over_quota() {
            return Err(RequestError::ResourceExhausted);
        }
        let target = match to {
            Address::Subject(exchange, subject) if exchange.is_shared() => {
                cx.shared.router.target_stream(subject)
            }
            Address::Subject(..) | Address::Queue(_) => None,
        };
        target.map_or(Ok(()), |target| self.owners.check_bytes(&target.name))
    }
}
