//! Stores messages that are to be published after a delay, and retries or drops the rejected ones.

use std::fmt::Display;

use broker_api::{ConnId, Message, Publish, RequestError, StreamViolation, log_client};
use model::log_throttle::LogThrottle;
use model::record::Address;
use storage::{Op, WriteMode};

use super::record_rules::check_can_fit;
use super::reply::reject_publish;
use crate::auth::permissions::describe_address;
use crate::auth::principal::Principal;
use crate::broker::handle::TenantHandle;
use crate::connections::ConnectionStates;
use crate::context::metrics::add;
use crate::context::sink::ReplyTo;
use crate::context::tables::{session_key, table, write_error};
use crate::context::{Context, EventContext};
use crate::event::EventKind;
use crate::limits::owners::ResourceOwners;
use crate::publish::pending::PublishOptions;
use crate::request_context::RequestContext;
use crate::routing::target::connection_hash;
use crate::scheduler::message::DelayedMessage;
use crate::scheduler::{self, DueSource, RETRY_MIN_MS, Scheduler};
use crate::sessions::{Sessions, client_hash};
use crate::will::{DueWill, WillClient, remove_will_op};

impl TenantHandle {
    /// Stores a delayed message, and replies when it is durable.
    pub(crate) fn publish_delayed(
        &self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        publish: Publish,
    ) {
        let to = publish.to.clone();
        let accepted = self.check_delayed(cx, &publish).and_then(|()| {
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
        });

        match accepted {
            Err(error) => reject_publish(cx, Some(reply_to), &to, error),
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

    /// Hands a will that is due to the scheduler, because its publish has a delay of its own. One
    /// write stores the delayed message and removes the will's row.
    pub(super) fn postpone_will(&self, cx: &RequestContext<'_>, will: DueWill) {
        let DueWill { publish, principal, row, client } = will;
        let is_will = true;
        let message = DelayedMessage::new(cx, publish, principal, is_will);
        let at_ms = message.at_ms;
        let ops = delay_ops(
            &self.broker.lock().scheduler,
            cx,
            &message,
            client.as_ref().map(|client| client.hash),
        );

        // Reassemble the will, so that it can be put back for a retry if it is not stored.
        let will = DueWill { publish: message.publish, principal: message.principal, row, client };
        match ops {
            Ok(mut ops) => {
                if let Some(row) = row {
                    ops.push(remove_will_op(row));
                }
                cx.submit(ops, WriteMode::Durable, self.worker, move |result| match result {
                    Ok(_) => EventKind::DelayedStored { reply_to: ReplyTo::NOBODY, at_ms },
                    Err(_) => EventKind::WillNotPostponed(Box::new(will)),
                });
            }
            Err(error) if row.is_some() && is_storage_failure(&error) => {
                self.broker.lock().sessions.put_back_will(will);
            }
            Err(error) => {
                let options = PublishOptions {
                    due: row.map(DueSource::Will),
                    principal: will.principal,
                    will_client: will.client,
                    ..PublishOptions::default()
                };
                drop_due(cx, &options, &will.publish.to, &error);
            }
        }
    }

    /// Handles the rejection of a will or a delayed message, which has no client to report to. It
    /// is retried after a storage failure, or if its destination is full and it has not expired.
    /// Otherwise it is dropped.
    pub(super) fn reject_due(
        &self,
        cx: &mut RequestContext<'_>,
        message: &Message,
        mut options: PublishOptions,
        rejection: &RequestError,
    ) {
        let expiry = message.record.properties.as_ref().and_then(|all| all.expires_at_ms);
        let is_full = matches!(
            rejection,
            RequestError::Limit(_)
                | RequestError::OverQuota
                | RequestError::Stream(StreamViolation::SubjectLimit)
        );
        let can_wait = is_storage_failure(rejection)
            || (is_full && expiry.is_none_or(|at_ms| at_ms > cx.now.unix_ms));
        // Only a message with a stored source (`due`) can be retried.
        let retried = if can_wait { options.due.take() } else { None };
        let Some(source) = retried else {
            drop_due(cx, &options, &message.address, rejection);
            return;
        };

        count_retry(cx, options.principal.as_deref(), &message.address, rejection);
        match source {
            DueSource::Scheduler(due) => {
                let ops = self.broker.lock().scheduler.retry_ops(&due, cx.engine().clock_ms());
                scheduler::submit(cx, ops);
            }
            DueSource::Will(row) => {
                let principal = options.principal.take();
                let client = options.will_client.take();
                let publish = options.into_publish(message);
                let mut will = DueWill { publish, principal, row: Some(row), client };
                // The scheduler retries a will whose destination is full. It cannot take the will
                // during a storage failure, so the maintenance tick retries it then.
                if is_full {
                    will.publish.extras.to_mut().delay_ms = RETRY_MIN_MS.unsigned_abs();
                    self.postpone_will(cx, will);
                } else {
                    self.broker.lock().sessions.put_back_will(will);
                }
            }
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
    let session_state = publish.extras.to_mut().session_state.take();
    let principal = cx.shared.authorizer.principal(conn);
    let is_will = false;
    let message = DelayedMessage::new(cx, publish, principal, is_will);
    let publisher =
        client_hash(connections, sessions, conn).unwrap_or_else(|| connection_hash(conn));
    let mut ops = delay_ops(scheduler, cx, &message, Some(publisher))?;

    if let Some((key, value)) = session_state {
        let session = connections.session_of(conn).ok_or(RequestError::NotFound)?;
        let table = table::SESSION_STATE;
        let key = session_key(session, &key);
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

/// Returns `true` if an error means that no message can be stored at present.
fn is_storage_failure(error: &RequestError) -> bool {
    use RequestError::{ResourceExhausted, StorageUnavailable, UnknownOutcome};
    matches!(error, ResourceExhausted | StorageUnavailable | UnknownOutcome)
}

/// Counts and logs a message that is given up, and removes its stored form.
pub(super) fn drop_due(
    cx: &RequestContext<'_>,
    options: &PublishOptions,
    to: &Address,
    reason: &dyn Display,
) {
    count_dropped_due(cx, options.principal.as_deref(), options.will_client.as_deref(), to, reason);
    match &options.due {
        Some(DueSource::Scheduler(due)) => scheduler::submit(cx, vec![due.entry.remove_op()]),
        Some(row @ DueSource::Will(_)) => {
            cx.submit_detached(vec![row.remove_op()], WriteMode::Memory)
        }
        None => {}
    }
}

/// Counts and logs a delayed message, a run of a schedule or a will that a receiver does not get.
pub(crate) fn count_dropped_due(
    cx: &RequestContext<'_>,
    publisher: Option<&Principal>,
    will_client: Option<&WillClient>,
    to: &Address,
    reason: &dyn Display,
) {
    static THROTTLE: LogThrottle = LogThrottle::new(10);
    add(&cx.shared.counters.publishes_rejected, 1);
    add(&cx.shared.counters.delayed_messages_dropped, 1);
    if let Some(suppressed) = THROTTLE.admit(cx.now.unix_ms) {
        let to = describe_address(to);
        let mut label = cx.shared.label_of(publisher);
        // An anonymous client has no principal, and a stored principal can lack the client id.
        if let Some(client) = will_client {
            label = label.with_client(&client.name);
        }
        log_client!(
            WARN,
            label.into(),
            suppressed,
            "dropped a delayed message, a run of a schedule or a will for {to}: {reason}"
        );
    }
}

fn count_retry(
    cx: &RequestContext<'_>,
    publisher: Option<&Principal>,
    to: &Address,
    reason: &RequestError,
) {
    static THROTTLE: LogThrottle = LogThrottle::new(1);
    add(&cx.shared.counters.delayed_messages_retried, 1);
    if let Some(suppressed) = THROTTLE.admit(cx.now.unix_ms) {
        log_client!(
            WARN,
            cx.shared.label_of(publisher).into(),
            suppressed,
            "failed to store a delayed message or a will for {}: {reason}; it is retried until \
             there is space",
            describe_address(to)
        );
    }
}
