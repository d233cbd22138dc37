//! The publish path. A message passes through three steps:
//!
//! 1. [`route`] finds its subscribers, its queues and the stream that captures its subject.
//! 2. [`persist`] builds one atomic write for the record, queue references and retained message.
//! 3. [`deliver`] sends it to subscribers and sessions, and [`reorder`] puts it into its queues.
//!
//! ```text
//! no stream, no queue   route -> deliver                      QoS 0, core NATS, transient
//! stream                route -> persist -> commit -> deliver
//! queues only           route -> persist (spool) -> deliver   non-durable queues keep it in memory
//! ```
//!
//! No step calls a later one. [`steps`] passes a message on before its write, and [`commit`] after it.
//! `layers.txt` has the order of all modules.
//!
//! Every write of messages is built by [`builder`] and submitted by [`mod@write`].
//! [`batch`] lets many messages share a write, if each only needs one record.
//! [`reject`] handles messages that cannot be stored. [`order`] keeps each publisher's order on the
//! way to subscribers, and [`reorder`] on the way into queues. [`broadcast`] delivers to very many
//! subscribers in slices. [`atomic`] stores several messages and settlements with one write.
//! Wills, delayed messages and dead letters join the same path.

mod atomic;
pub(crate) mod batch;
pub(crate) mod broadcast;
mod bucket;
pub(crate) mod builder;
pub(crate) mod commit;
pub(crate) mod delayed;
pub(crate) mod deliver;
pub(crate) mod due;
mod events;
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
mod retry;
pub(crate) mod route;
pub(crate) mod select_queues;
mod slices;
mod steps;
mod system;
pub(crate) mod transaction;
mod unsubscribe_barrier;
mod write;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use broker_api::Publish;

use self::reply::reject_publish;
use self::route::{admit, note_live_subject};
use crate::broker::handle::TenantHandle;
use crate::broker::handlers::access::authorize_schedule::reset_broker_properties;
use crate::context::sink::ReplyTo;
use crate::publish::pending::PublishOptions;
use crate::request_context::RequestContext;
use crate::routing::router::Route;

impl TenantHandle {
    /// Publishes a message. `reply_to` is `None` for a message that the server originates.
    pub(crate) fn publish(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: Option<ReplyTo>,
        mut publish: Publish,
    ) {
        if !cx.shared.shards.is_home() && reply_to.is_none() {
            // On other shards than the home, the server's message may be forwarded to the home.
            let Some(kept) = self.keep_or_forward(cx, publish) else { return };
            publish = kept;
        }

        // `prepare` fills in the route, unless the message is delayed.
        let mut route = None;
        let is_admitted = self.prepare(cx, reply_to, &mut publish, &mut route);
        if !is_admitted {
            return;
        }
        match &route {
            Some(route) => self.publish_prepared(cx, reply_to, publish, route),
            None => self.publish_delayed(cx, reply_to.unwrap_or(ReplyTo::NOBODY), publish),
        }
    }

    /// Checks a message against the limits, and prepares it for routing. Returns `false` if it has
    /// rejected the message. Otherwise `route` is set afterwards, unless the message is delayed. A
    /// route that the caller passes in is reused.
    #[inline(always)]
    pub(crate) fn prepare(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: Option<ReplyTo>,
        publish: &mut Publish,
        route: &mut Option<Arc<Route>>,
    ) -> bool {
        // If the message is addressed to a reply alias, send it to the target that the
        // authorization has found for that alias.
        if let Some(target) = cx.reply_target.take() {
            target.redirect(publish);
        }
        if let Err(rejection) = admit(cx, publish) {
            reject_publish(cx, reply_to, &publish.to, rejection);
            return false;
        }

        // Clear the properties that only the broker may set. A record that schedules later
        // publishes also gets the identity of its author.
        let is_schedule =
            publish.extras.stream_write.as_ref().is_some_and(|write| write.schedule.is_some());
        let schedule_author =
            if is_schedule { reply_to.map(|reply_to| reply_to.conn) } else { None };
        reset_broker_properties(cx, &mut publish.record, schedule_author);

        if let Some(reply_to) = reply_to
            && publish.extras.delay_ms > 0
        {
            debug_assert!(route.is_none(), "a delayed message shares no route");
            self.add_delayed_sender(cx, reply_to.conn, publish);
        } else if route.is_none() {
            let found = self.route_of(cx, publish);
            if found.note_due_ms.load(Ordering::Relaxed) <= cx.now.unix_ms {
                note_live_subject(cx, publish, &found);
            }
            *route = Some(found);
        }
        true
    }

    /// Publishes a message that [`Self::prepare`] has admitted and given a route.
    #[inline(always)]
    pub(crate) fn publish_prepared(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: Option<ReplyTo>,
        publish: Publish,
        route: &Arc<Route>,
    ) {
        let sequence =
            if publish.block_when_full { cx.shared.resources.take_sequence() } else { 0 };
        let options = PublishOptions { sequence, ..PublishOptions::default() };
        self.persist_or_deliver(cx, reply_to, options, publish, route);
    }
}
