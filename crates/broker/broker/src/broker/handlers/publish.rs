//! The publish path. A message passes through three steps:
//!
//! 1. [`route`] finds its subscribers, its queues and the stream that captures its subject.
//! 2. [`persist`] builds one atomic write for the record, queue references and retained message.
//! 3. [`deliver`] sends it to subscribers, sessions and queues, and replies to the publisher.
//!
//! ```text
//! no stream, no queue   route -> deliver                      QoS 0, core NATS, transient
//! stream                route -> persist -> commit -> deliver
//! queues only           route -> persist (spool) -> deliver   non-durable queues keep it in memory
//! ```
//!
//! Every write of messages is built by [`builder`], and is submitted and completed by [`mod@write`].
//! [`batch`] runs steps 2 and 3 for many messages at once, if each only needs one record.
//! [`reject`] handles messages that cannot be stored. [`order`] keeps each publisher's order on the
//! way to subscribers, and [`reorder`] on the way into queues. [`broadcast`] delivers to very many
//! subscribers in slices. [`atomic`] stores several messages and settlements with one write.
//! Wills, delayed messages and dead letters join the same path.

mod atomic;
pub(crate) mod batch;
pub(crate) mod broadcast;
pub(crate) mod builder;
pub(crate) mod commit;
pub(crate) mod conditional;
pub(crate) mod delayed;
pub(crate) mod deliver;
pub(crate) mod due;
pub(crate) mod order;
pub(crate) mod persist;
pub(crate) mod produce;
pub(crate) mod record_rules;
pub(crate) mod records;
pub(crate) mod reject;
mod relayed;
pub(crate) mod release;
pub(crate) mod reorder;
pub(crate) mod reply;
pub(crate) mod republish;
pub(crate) mod route;
mod system;
pub(crate) mod transaction;
mod unsubscribe_barrier;
mod write;

use std::sync::Arc;

use broker_api::{Publish, Published, Reply, RequestError};
use bytes::Bytes;

use self::reply::reject_publish;
use self::route::RouteOutcome;
use crate::broker::handle::BrokerHandle;
use crate::broker::handlers::access::authorize_schedule::reset_broker_properties;
use crate::context::Context;
use crate::context::sink::ReplyTo;
use crate::publish::pending::PublishOptions;
use crate::request_context::RequestContext;
use crate::routing::router::Route;

impl BrokerHandle {
    /// Publishes a message. `reply_to` is `None` for a message that the server originates.
    pub(crate) fn publish(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: Option<ReplyTo>,
        mut publish: Publish,
    ) {
        if !cx.shared.shards.is_home() && reply_to.is_none() {
            let Some(kept) = self.keep_or_forward(cx, publish) else { return };
            publish = kept;
        }
        self.publish_on(cx, reply_to, publish, &mut None);
    }

    /// Admits a message and publishes it on `route`, which is looked up if it is `None`.
    #[inline(always)]
    pub(crate) fn publish_on(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: Option<ReplyTo>,
        mut publish: Publish,
        route: &mut Option<Arc<Route>>,
    ) {
        if let Some(target) = cx.reply_target.take() {
            target.redirect(&mut publish);
        }
        if let Err(rejection) = admit(cx, &mut publish) {
            return reject_publish(cx, reply_to, rejection);
        }
        let is_schedule =
            publish.extras.stream_write.as_ref().is_some_and(|write| write.schedule.is_some());
        let author = reply_to.filter(|_| is_schedule).map(|reply_to| reply_to.conn);
        reset_broker_properties(cx, &mut publish.record, author);
        if let Some(reply_to) = reply_to.filter(|_| publish.extras.delay_ms > 0) {
            self.add_delayed_sender(cx, reply_to.conn, &mut publish);
            return self.publish_delayed(cx, reply_to, publish);
        }
        let sequence =
            if publish.block_when_full { cx.shared.resources.take_sequence() } else { 0 };
        let options = PublishOptions { sequence, ..PublishOptions::default() };
        let route = route.get_or_insert_with(|| self.route_of(cx, &publish));
        self.persist_or_deliver(cx, reply_to, options, publish, route);
    }

    /// Publishes a message that has passed the limit checks.
    pub(crate) fn publish_admitted(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: Option<ReplyTo>,
        options: PublishOptions,
        publish: Publish,
    ) {
        let route = self.route_of(cx, &publish);
        self.persist_or_deliver(cx, reply_to, options, publish, &route);
    }

    #[inline(always)]
    fn persist_or_deliver(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: Option<ReplyTo>,
        options: PublishOptions,
        publish: Publish,
        route: &Arc<Route>,
    ) {
        match self.route_publish(cx, reply_to, options, publish, route, None) {
            RouteOutcome::Live { message, chained_routes } => {
                let matched = self.deliver_unstored(cx, &message, route, &chained_routes);
                if let Some(reply_to) = reply_to.filter(|to| to.request_id.is_some()) {
                    cx.reply(reply_to, Reply::Published(Published { matched, queues: 0 }));
                }
            }
            RouteOutcome::Persist(routed, options) => self.persist(cx, routed, options),
            RouteOutcome::Stopped => {}
        }
    }
}

/// Checks the size limits and sets the timestamp. A delayed message gets it when it is due.
#[inline(always)]
fn admit(cx: &mut RequestContext<'_>, publish: &mut Publish) -> Result<(), RequestError> {
    let limits = cx.message_limits();
    let payload = publish.record.value.as_ref().map_or(0, Bytes::len);
    if payload > limits.payload.bytes {
        return Err(reply::too_large(cx, limits.payload));
    }
    if publish.record.headers.len() > limits.max_headers {
        return Err(RequestError::Limit("headers per message"));
    }
    if publish.extras.extra_addresses.len() > broker_api::EXTRA_ADDRESSES_MAX {
        return Err(RequestError::Limit("addresses per message"));
    }
    cx.traffic.add_publish(publish.record.size());
    if publish.record.timestamp_ms == 0 && publish.extras.delay_ms == 0 {
        publish.record.timestamp_ms = cx.now.unix_ms;
    }
    Ok(())
}
