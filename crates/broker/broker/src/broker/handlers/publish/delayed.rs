//! Stores messages that are to be published after a delay.

use broker_api::{ConnId, Publish, RequestError, StreamViolation};
use model::record::Address;
use storage::{Op, WriteMode};

use super::due::{drop_due, is_storage_failure};
use super::record_rules::check_can_fit;
use crate::broker::handle::BrokerHandle;
use crate::broker::handlers::queue::client_hash;
use crate::connections::ConnectionStates;
use crate::context::sink::ReplyTo;
use crate::context::tables::{session_key, table, write_error};
use crate::context::{Context, EventContext};
use crate::event::EventKind;
use crate::limits::owners::ResourceOwners;
use crate::request_context::RequestContext;
use crate::routing::target::connection_hash;
use crate::scheduler::message::DelayedMessage;
use crate::scheduler::{DueSource, Scheduler};
use crate::sessions::Sessions;
use crate::will::{DueWill, remove_will_op};

impl BrokerHandle {
    /// Stores a delayed message, and replies when it is durable.
    pub(crate) fn publish_delayed(
        &self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        publish: Publish,
    ) {
        let checked = self.check_delayed(cx, &publish);
        match checked.and_then(|()| {
            self.broker.inspect(|state| {
                accept_delayed(
                    &state.connections,
                    &state.sessions,
                    &state.scheduler,
                    &state.owners,
                    cx,
                    reply_to.conn,
                    publish,
                )
            })
        }) {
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

    /// Checks the rules of the target stream now, while the publisher can learn of a rejection.
    pub(super) fn check_delayed(
        &self,
        cx: &RequestContext<'_>,
        publish: &Publish,
    ) -> Result<(), RequestError> {
        if let Address::Subject(exchange, subject) = &publish.to
            && exchange.is_shared()
            && let Some(stream) = cx.shared.router.target_stream(subject)
        {
            if stream.options.sealed {
                return Err(RequestError::Stream(StreamViolation::Sealed));
            } else if stream.options.counter {
                return Err(RequestError::Stream(StreamViolation::CounterMismatch));
            }
            self.apply_record_rules(cx, &stream, &mut publish.record.clone())?;
            check_can_fit(cx, &stream, &publish.to, &publish.record)?;
        }
        Ok(())
    }

    /// Moves a due will to the scheduler, where it waits for the delay of its publish.
    pub(super) fn postpone_will(&self, cx: &RequestContext<'_>, will: DueWill) {
        let DueWill { publish, principal, row, client } = will;
        let message = DelayedMessage::new(cx, publish, principal, true);
        let at_ms = message.at_ms;
        let ops = delay_ops(
            &self.broker.lock().scheduler,
            cx,
            &message,
            client.map(|client| client.hash),
        );
        let will = DueWill { publish: message.publish, principal: message.principal, row, client };
        match ops {
            Ok(mut ops) => {
                ops.extend(row.map(remove_will_op));
                cx.submit(ops, WriteMode::Durable, self.worker, move |result| match result {
                    Ok(_) => EventKind::DelayedStored { reply_to: ReplyTo::NOBODY, at_ms },
                    Err(_) => EventKind::WillNotPostponed(Box::new(will)),
                });
            }
            Err(error) if row.is_some() && is_storage_failure(&error) => {
                self.broker.lock().sessions.put_back_will(will);
            }
            Err(error) => drop_due(cx, &will.publish.to, row.map(DueSource::Will), &error),
        }
    }
}

/// Returns the operations that store a client's delayed message and its session state, and the
/// due time.
pub(super) fn accept_delayed(
    connections: &ConnectionStates,
    sessions: &Sessions,
    scheduler: &Scheduler,
    owners: &ResourceOwners,
    cx: &RequestContext<'_>,
    conn: ConnId,
    mut publish: Publish,
) -> Result<(Vec<Op>, i64), RequestError> {
    check_quotas(owners, cx, &publish.to)?;
    let receipt = publish.extras.to_mut().session_state.take();
    let principal = cx.shared.authorizer.principal(conn);
    let message = DelayedMessage::new(cx, publish, principal, false);
    let publisher =
        client_hash(connections, sessions, conn).unwrap_or_else(|| connection_hash(conn));
    let mut ops = delay_ops(scheduler, cx, &message, Some(publisher))?;
    if let Some((key, value)) = receipt {
        let session = connections.session_of(conn).ok_or(RequestError::NotFound)?;
        let (table, key) = (table::SESSION_STATE, session_key(session, &key));
        ops.push(Op::Put { table, key, value });
    }
    Ok((ops, message.at_ms))
}

/// Returns the operations that add a message to the scheduler, if there is space for it.
fn delay_ops(
    scheduler: &Scheduler,
    cx: &RequestContext<'_>,
    message: &DelayedMessage,
    publisher: Option<u64>,
) -> Result<Vec<Op>, RequestError> {
    if let Some(error) = cx.shared.resources.storage_error() {
        return Err(error);
    }
    scheduler.insert_ops(cx, message, publisher)
}

/// Checks the storage quotas for a message that is published later. They are checked on
/// acceptance, because at the due time no client can be told of an error, and messages waiting
/// for quota would accumulate without limit.
pub(crate) fn check_quotas(
    owners: &ResourceOwners,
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
    target.map_or(Ok(()), |target| owners.check_bytes(&target.name))
}
