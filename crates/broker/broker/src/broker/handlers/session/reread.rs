//! Reads stored messages again for a non-durable subscriber that could not buffer them (ADR 42).
//!
//! A handover passes a shard to its next leader, and stops the timers of the old one. A session is
//! carried if it ends with its connection, and a handover has stored it.

use std::sync::Arc;

use broker_api::{Delivery, Message, Reply, RequestError, Reread, RereadBatch};
use storage::{Engine, LogId, ReadError, ReadLimits};

use crate::broker::handle::TenantHandle;
use crate::broker::handlers::publish::deliver::live_delivery;
use crate::context::batch_cache::{BatchCache, StepLimits};
use crate::context::message::{detached, matched_in};
use crate::context::sink::ReplyTo;
use crate::context::{Context, EventContext};
use crate::event::EventKind;
use crate::request_context::RequestContext;
use crate::routing::inverse_transform::{InverseTransform, as_published};
use crate::routing::large::Subscriber;
use crate::streams::StreamEvent;

/// Approximate maximum bytes that one request reads.
const READ_BYTES: usize = 256 * 1024;
/// Bytes to read per offset if the offsets are close to each other.
const MESSAGE_BYTES: usize = 256;
/// Offsets are close to each other if their average distance is below this.
const DENSE_DISTANCE: u64 = 4;

impl TenantHandle {
    pub(crate) fn reread(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        reread: Reread,
    ) {
        let inverse = InverseTransform::of(&self.broker.lock().catalog, LogId(reread.source));
        match read_messages(cx.engine(), cx.batches(), &reread, inverse) {
            Err(ReadError::NotResident) => {
                cx.load_for(reply_to, READ_BYTES, move |engine, batches| {
                    let messages = read_messages(engine, batches, &reread, inverse);
                    StreamEvent::RereadLoaded(reply_to, messages.unwrap_or_default())
                })
            }
            read => self.finish_reread(cx, reply_to, &read.unwrap_or_default()),
        }
    }

    /// Replies to a connection that has asked to read messages again. `messages` are those of the
    /// first requested offsets. Only the ones that still match its subscriptions are delivered.
    pub(crate) fn finish_reread(
        &mut self,
        cx: &RequestContext<'_>,
        reply_to: ReplyTo,
        messages: &[Arc<Message>],
    ) {
        let mut batch = RereadBatch { covered: messages.len(), deliveries: Vec::new() };
        // A handover moves the subscriptions of a connection to its session.
        let carried_session = self.broker.inspect(|state| {
            let id = state.connections.session_of(reply_to.conn)?;
            state.sessions.get(id)?.is_carried().then_some(id)
        });
        let subscriber = carried_session.map_or(reply_to.conn.into(), Subscriber::Session);

        for message in messages {
            // The route leaves out the subscriptions that have ended or are no longer permitted.
            let Some((exchange, subject)) = matched_in(message) else { continue };
            let mut route = self.subject_route(cx, &exchange, subject);
            // A route with very many subscribers is reduced to the subscriptions of this
            // connection.
            if let Some(large) = &route.large {
                let mut own_route = large.route_to(subscriber);
                cx.shared.authorizer.filter_route(subject, &mut own_route);
                route = own_route.into();
            }
            let matched = if let Some(session) = carried_session {
                route.sessions.iter().find(|(id, _)| *id == session).map(|(_, matched)| matched)
            } else {
                let index = route.live.binary_search_by_key(&reply_to.conn, |target| target.conn);
                index.ok().map(|index| &route.live[index].matched)
            };
            if let Some(matched) = matched {
                let delivery = live_delivery(message, matched.clone());
                batch.deliveries.push(Delivery { settled: true, ..delivery });
            }
        }

        // A handover can have moved the subscriptions meanwhile, so leave the request to the next
        // leader.
        if self.broker.lock().timers.is_stopped() {
            return;
        }

        let reply = match batch.covered {
            0 => Reply::Error(RequestError::NotFound),
            _ => Reply::Reread(batch),
        };
        // Post the reply instead of sending it, so that other work can run before the next request,
        // which the reply causes.
        cx.post(cx.worker, EventKind::Reply { reply_to, reply });
    }
}

/// Returns the limits of a read for `count` offsets, the last of which is `distance` after the
/// first. Distant offsets are read one by one, each with the smallest possible read.
fn read_limits(count: usize, distance: u64) -> ReadLimits {
    let is_dense = distance < DENSE_DISTANCE * count as u64;
    let max_bytes = if is_dense { count * MESSAGE_BYTES } else { 1 };
    ReadLimits { max_bytes, include_pinned: true }
}

/// Reads the messages of the first requested offsets, up to one that is no longer stored. It fails
/// only if the first one cannot be read.
///
/// `inverse` is set if the stream transforms subjects. The messages then get back the subjects to
/// which they were published.
fn read_messages(
    engine: &dyn Engine,
    batches: &BatchCache,
    reread: &Reread,
    inverse: Option<InverseTransform>,
) -> Result<Vec<Arc<Message>>, ReadError> {
    let mut messages = Vec::new();
    let mut bytes = 0;
    while bytes < READ_BYTES {
        let found_so_far = messages.len();
        let unread_offsets = reread.offsets.get(found_so_far..).unwrap_or_default();
        let (Some(&from), Some(&last)) = (unread_offsets.first(), unread_offsets.last()) else {
            break;
        };

        let distance = last.saturating_sub(from);
        let limits = read_limits(unread_offsets.len(), distance);
        let stored = match engine.read(LogId(reread.source), from, limits) {
            Ok(stored) => stored,
            Err(error) if messages.is_empty() => return Err(error),
            Err(_) => break,
        };

        // The read also returns the records between the requested ones.
        let records = usize::try_from(distance + 1).unwrap_or(usize::MAX);
        let step = batches.decode(&stored, from, StepLimits { records, bytes: READ_BYTES });
        for (offset, mut message) in step.messages {
            let next_requested = reread.offsets.get(messages.len());
            if next_requested != Some(&offset) {
                continue;
            }
            if inverse.is_some() {
                message = as_published(&message).unwrap_or(message);
            }
            // Copy the message, or it would keep the whole read in memory while it is queued.
            messages.push(detached(&message));
        }

        if messages.len() == found_so_far {
            // The next requested offset is no longer stored.
            break;
        }
        bytes += step.bytes;
    }
    Ok(messages)
}
