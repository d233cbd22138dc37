//! The links on which a client sends: assembles its messages, publishes them and reports their outcomes.
//!
//! ```text
//! accepted  all queues have the message, on disk if it is durable; or it was sent to a topic
//! released  the message has reached no queue or subscriber
//! rejected  a queue, a limit or a permission has refused the message
//! ```
//!
//! A settled message cannot be rejected, so its link is detached with the error instead.
//!
//! A *route* is the broker address that a target resolves to. A link with a fixed target has one
//! route, and on other links each message has its own.

use amqp::rules::{AmqpError, Context, Resource, reply_error};
use amqp_codec::ShortStr;
use amqp10_codec::frame::Transfer;
use amqp10_codec::message::Sections;
use amqp10_codec::send;
use amqp10_codec::types::definitions::{LinkError, Role};
use amqp10_codec::types::messaging::{Accepted, DeliveryState, Outcome, Rejected, Released};
use amqp10_codec::types::transaction::TransactionalState;
use broker_api::{
    AckLevel, MessageEvent, Publish, Published, QueueRequest, Reply, Request, RequestError,
    Unroutable,
};
use bytes::Bytes;
use model::budget::heap_bytes;
use model::reached_limits::{describe, exceeds};
use model::record::Address;

use crate::address::{JmsKind, Node};
use crate::connection::{Connection, Purpose, session_of};
use crate::error::{Condition, Error, error, invalid_field};
use crate::link::{Link, Topology};
use crate::management::{self, AccessError, Caller};
use crate::message;
use crate::target::{self, KnownNodes, Route, Target};
use crate::transaction::TransactionId;

/// The number of messages that a link can have in flight. Credit is renewed when half of it is free.
const CREDIT: u32 = 2048;
/// The maximum total size of a connection's incomplete messages, unless the message size limit is higher.
const ASSEMBLING_MAX: usize = 64 << 20;
const ASSEMBLING_LIMIT: &str = "bytes of unfinished messages per connection";
/// The values of `x-opt-jms-dest` for a topic and for a temporary topic.
const JMS_TOPICS: [i64; 2] = [1, 3];
/// An `amqp-value` section with null.
const NULL_BODY: &[u8] = b"\x00\x53\x77\x40";

#[derive(Debug)]
pub(crate) struct Publisher {
    pub(crate) link: Link,
    target: Target,
    /// The number of publishes that wait for the broker.
    pub(crate) in_flight: u32,
    /// The message whose last frame has not arrived yet.
    unfinished: Option<(Incoming, Vec<u8>)>,
}

impl Publisher {
    pub(crate) fn new(link: Link, target: Target) -> Self {
        Self { link, target, in_flight: 0, unfinished: None }
    }

    /// Returns the memory of the names and of the unfinished message, in bytes.
    pub(crate) fn memory(&self) -> usize {
        let target = match &self.target {
            Target::Fixed(route) => route.address.memory(),
            Target::BySubject(_) => heap_bytes(ShortStr::LEN_MAX),
            Target::Anonymous | Target::Management | Target::Coordinator => 0,
        };
        let unfinished = self.unfinished.as_ref().map_or(0, |(_, bytes)| bytes.capacity());
        self.link.memory() + target + unfinished
    }
}

/// A delivery from the client.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Incoming {
    pub(crate) publisher: u32,
    channel: u16,
    id: u32,
    is_settled: bool,
    transaction: Option<TransactionId>,
}

impl Incoming {
    /// Returns what the broker does if no queue takes the message. A topic needs no subscribers.
    /// Otherwise the client is told, if it waits for the broker's outcome.
    #[inline]
    fn if_unroutable(&self, is_topic: bool) -> Unroutable {
        if is_topic {
            Unroutable::Ignored
        } else if self.is_settled || self.transaction.is_some() {
            Unroutable::Dropped
        } else {
            Unroutable::Returned
        }
    }
}

/// A publish that waits for the broker's reply.
#[derive(Debug)]
pub(crate) struct PendingPublish {
    incoming: Incoming,
    /// The route, unless it is that of the link.
    route: Option<Box<Route>>,
}

impl PendingPublish {
    /// Returns the memory of the route in bytes.
    fn memory(&self) -> usize {
        self.route.as_ref().map_or(0, |route| size_of::<Route>() + route.address.memory())
    }
}

/// Consecutive deliveries that one disposition accepts.
#[derive(Debug)]
pub(crate) struct AcceptedRange {
    channel: u16,
    first: u32,
    last: u32,
}

/// Returns the node in the field `to` of a message.
fn node_of(sections: &Sections<'_>) -> Result<Node, AmqpError> {
    let missing =
        || invalid_field("a message on a link without a target address needs the field 'to'");
    Node::parse(sections.to().ok_or_else(missing)?, jms_kind(sections))
}

fn jms_kind(sections: &Sections<'_>) -> Option<JmsKind> {
    let code = sections.annotation("x-opt-jms-dest")?.as_i64()?;
    Some(if JMS_TOPICS.contains(&code) { JmsKind::Topic } else { JmsKind::Queue })
}

/// Appends a frame to a message. The buffer doubles, but not beyond `max_bytes`.
#[inline]
fn append_frame(buffer: &mut Vec<u8>, payload: &[u8], max_bytes: usize) {
    let length = buffer.len() + payload.len();
    if length > buffer.capacity() {
        let capacity = (2 * buffer.capacity()).clamp(length, max_bytes);
        buffer.reserve_exact(capacity - buffer.len());
    }
    buffer.extend_from_slice(payload);
}

impl Connection {
    pub(crate) fn on_transfer(
        &mut self,
        cx: &mut Context<'_>,
        channel: u16,
        transfer: Transfer,
    ) -> Result<(), Error> {
        let session = session_of(&mut self.sessions, channel)?;
        session.next_incoming_id = session.next_incoming_id.wrapping_add(1);
        let number = session.link(transfer.handle)?;
        let transaction = TransactionId::of_state(transfer.state.as_deref());
        let is_settled = transfer.settled && !transfer.more;

        match self.assemble(cx, number, transaction, transfer) {
            Ok(Some((incoming, encoded))) => self.on_message(cx, incoming, &encoded),
            Ok(None) => {}
            Err(error) => {
                if is_settled {
                    self.report_drop(cx, number, &error);
                }
                self.transactions.fail(transaction, &error);
                self.fail_link(cx, number, error);
            }
        }

        self.grant_credit(cx, number);
        Ok(())
    }

    /// Adds a frame to the message of its link, and returns the message if it is complete. Returns
    /// `None` if more frames follow or the client has aborted it. The last frame uses one credit.
    fn assemble(
        &mut self,
        cx: &mut Context<'_>,
        number: u32,
        transaction: Option<TransactionId>,
        transfer: Transfer,
    ) -> Result<Option<(Incoming, Bytes)>, Error> {
        let Some(Publisher { link, unfinished, .. }) = self.publishers.get_mut(&number) else {
            return Err(error(Condition::IllegalState, "the link does not accept messages"));
        };

        let limit = self.node.limits.message_limit();
        let earlier_bytes = unfinished.as_ref().map_or(0, |(_, bytes)| bytes.len());
        if earlier_bytes + transfer.payload.len() > limit.bytes {
            cx.out.oversized = Some(limit);
            return Err(error(
                LinkError::MessageSizeExceeded,
                format!("the message is larger than {limit}"),
            ));
        }
        if transfer.more
            && exceeds(ASSEMBLING_LIMIT, self.assembling_bytes, ASSEMBLING_MAX.max(limit.bytes))
        {
            return Err(error(Condition::ResourceLimitExceeded, describe(ASSEMBLING_LIMIT)));
        }
        if transfer.message_format != 0 {
            return Err(error(Condition::NotImplemented, "only the message format 0 is supported"));
        }

        let (mut incoming, mut bytes) = match unfinished.take() {
            Some(started) => started,
            None => (Self::begin_message(number, link, &transfer)?, Vec::new()),
        };
        incoming.is_settled |= transfer.settled;
        incoming.transaction = incoming.transaction.or(transaction);

        // The connection counts the length of each unfinished message for `ASSEMBLING_LIMIT`, and
        // its capacity as memory. Both are added again below if this one stays unfinished.
        self.assembling_bytes -= earlier_bytes;
        self.publisher_bytes -= bytes.capacity();

        let is_single_frame = !transfer.more && earlier_bytes == 0;
        if !is_single_frame {
            append_frame(&mut bytes, &transfer.payload, limit.bytes);
        }
        if transfer.more && !transfer.aborted {
            self.assembling_bytes += bytes.len();
            self.publisher_bytes += bytes.capacity();
            *unfinished = Some((incoming, bytes));
            return Ok(None);
        }

        // An aborted message uses credit too.
        link.credit -= 1;
        link.delivery_count = link.delivery_count.wrapping_add(1);
        if transfer.aborted {
            return Ok(None);
        }

        // A message in a single frame is not copied.
        let encoded =
            if is_single_frame { transfer.payload } else { bytes.into_boxed_slice().into() };
        Ok(Some((incoming, encoded)))
    }

    /// Checks the first frame of a message, and returns the message's initial state.
    #[inline]
    fn begin_message(publisher: u32, link: &Link, transfer: &Transfer) -> Result<Incoming, Error> {
        let Some(id) = transfer.delivery_id else {
            return Err(error(
                Condition::InvalidField,
                "the first frame of a message needs a delivery-id",
            ));
        };
        if link.credit == 0 {
            return Err(error(LinkError::TransferLimitExceeded, "the link has no credit"));
        }
        Ok(Incoming { publisher, channel: link.channel, id, is_settled: false, transaction: None })
    }

    fn on_message(&mut self, cx: &mut Context<'_>, incoming: Incoming, encoded: &Bytes) {
        let result = match Sections::parse(encoded) {
            Ok(sections) => self
                .route_message(cx, incoming, encoded, &sections)
                .map_err(|cause| self.client.error(cause)),
            // Retry without a leading empty body, which RabbitMQ's Python client puts before the
            // properties of a management request.
            Err(_)
                if encoded.starts_with(NULL_BODY)
                    && self.is_management(incoming)
                    && Sections::parse(&encoded[NULL_BODY.len()..]).is_ok() =>
            {
                self.on_message(cx, incoming, &encoded.slice(NULL_BODY.len()..));
                return;
            }
            Err(malformed) => {
                Err(error(Condition::DecodeError, format!("invalid message: {}", malformed.0)))
            }
        };
        if let Err(error) = result {
            self.reject(cx, incoming, error);
        }
    }

    fn is_management(&self, incoming: Incoming) -> bool {
        let publisher = self.publishers.get(&incoming.publisher);
        publisher.is_some_and(|publisher| matches!(publisher.target, Target::Management))
    }

    /// Passes a complete message to the target of its link. On a link without a fixed target, the
    /// message itself names the routing key or the node (a queue or an exchange).
    fn route_message(
        &mut self,
        cx: &mut Context<'_>,
        incoming: Incoming,
        encoded: &Bytes,
        sections: &Sections<'_>,
    ) -> Result<(), AmqpError> {
        // The link can have been detached while the message was waiting for a lookup.
        let Some(publisher) = self.publishers.get(&incoming.publisher) else {
            self.transactions.fail(incoming.transaction, &detached());
            return Ok(());
        };

        let node = match &publisher.target {
            Target::Fixed(route) => {
                let route = route.clone();
                // The reply can use the route of the link, so no copy is kept.
                let pending = PendingPublish { incoming, route: None };
                return self.publish(cx, pending, route, encoded, sections);
            }
            Target::BySubject(node) => node.clone(),
            Target::Anonymous => node_of(sections)?,
            Target::Management | Target::Coordinator if incoming.transaction.is_some() => {
                return Err(invalid_field(
                    "only messages to queues and exchanges can be part of a transaction",
                ));
            }
            Target::Management => {
                let responses = self.response_link(&publisher.link)?;
                self.manage(cx, incoming, responses, encoded);
                return Ok(());
            }
            Target::Coordinator => {
                return self.on_control(cx, incoming, sections.body_value().unwrap_or_default());
            }
        };

        let subject = sections.subject().unwrap_or_default();
        if let Some(route) = self.known_nodes.route(&node, subject, cx.now.instant)? {
            let pending = PendingPublish { incoming, route: Some(Box::new(route.clone())) };
            return self.publish(cx, pending, route, encoded, sections);
        }
        let is_jms = jms_kind(sections).is_some();
        self.look_up_and_repeat(cx, incoming, node, is_jms, encoded.clone());
        Ok(())
    }

    /// Handles a message again once its node is known.
    fn look_up_and_repeat(
        &mut self,
        cx: &Context<'_>,
        incoming: Incoming,
        to: Node,
        is_jms: bool,
        encoded: Bytes,
    ) {
        let node = self.node.clone();
        let now = cx.now;
        self.task_bytes = encoded.len();
        let work = move |calls| async move {
            (target::look_up(&Topology { calls, node, now, is_jms }, &to).await, to)
        };

        self.spawn(work, move |this, cx, (lookup, to)| {
            match lookup {
                Ok(exchange) => {
                    this.known_nodes.insert(&to, exchange.as_ref(), cx.now.instant);
                    this.on_message(cx, incoming, &encoded);
                }
                Err(cause) => this.reject(cx, incoming, this.client.error(cause)),
            }
            Ok(())
        });
    }

    /// Sends a message to the broker, or adds it to its transaction.
    fn publish(
        &mut self,
        cx: &mut Context<'_>,
        pending: PendingPublish,
        route: Route,
        encoded: &Bytes,
        sections: &Sections<'_>,
    ) -> Result<(), AmqpError> {
        let incoming = pending.incoming;
        let required_user =
            if self.client.is_impersonator { None } else { Some(&self.client.user[..]) };
        let from = message::Publisher {
            user: required_user,
            is_delayed: route.is_delayed,
            unix_ms: cx.now.unix_ms,
        };
        let mut publish = message::to_publish(encoded, sections, route.address, from)?;
        publish.unroutable = incoming.if_unroutable(route.is_topic);
        self.count(cx, incoming.channel, MessageEvent::Publish, 1);

        if let Some(id) = incoming.transaction {
            match self.transactions.add_publish(id, publish, self.node.limits.max_transaction_bytes)
            {
                Ok(()) => self.send_outcome(cx, incoming, Outcome::Accepted(Accepted {})),
                Err(error) => self.reject(cx, incoming, error),
            }
            return Ok(());
        }

        // The sender of a settled message cannot be told of a rejection, so a durable message waits
        // for capacity. For an unsettled message, the broker reports a full queue instead.
        publish.block_when_full = incoming.is_settled && publish.ack_level == AckLevel::Stored;
        publish.report_queue_drops = !incoming.is_settled;

        let publish_number = self.track_publish(pending);

        // Look up the queue of a delayed message first. The broker would notice a missing one only
        // after the delay, when the client has already got `accepted`.
        if publish.extras.delay_ms > 0
            && !incoming.is_settled
            && let Address::Queue(queue) = &publish.to
        {
            // The lookup runs as a task, so count the message as that task's memory.
            self.task_bytes = encoded.len();
            self.publish_if_exists(queue.clone(), publish_number, publish);
        } else {
            cx.out.send_request(Purpose::Publish.id(publish_number), Request::Publish(publish));
        }
        Ok(())
    }

    /// Records a publish until the broker's reply, and returns the number for its request.
    #[inline]
    fn track_publish(&mut self, pending: PendingPublish) -> u32 {
        if let Some(publisher) = self.publishers.get_mut(&pending.incoming.publisher) {
            publisher.in_flight += 1;
        }
        self.last_publish = self.last_publish.wrapping_add(1);
        self.publisher_bytes += pending.memory();
        self.publishes.insert(self.last_publish, pending);
        self.last_publish
    }

    /// Publishes a delayed message unless its queue is missing. The broker would notice that only at the
    /// end of the delay, when the client has got `accepted`.
    fn publish_if_exists(&mut self, queue: Bytes, number: u32, publish: Publish) {
        self.call(QueueRequest::Describe(queue).into(), move |this, cx, reply| {
            if reply == Err(RequestError::NotFound) {
                let unrouted = Published { matched: 0, queues: 0 };
                this.on_published(cx, number, &Reply::Published(unrouted));
            } else {
                cx.out.send_request(Purpose::Publish.id(number), Request::Publish(publish));
            }
            Ok(())
        });
    }

    /// Reports the outcome of the publish `number` from the broker's reply, and renews the link's
    /// credit. Can also detach a link whose fixed target has been deleted.
    pub(crate) fn on_published(&mut self, cx: &mut Context<'_>, number: u32, reply: &Reply) {
        let Some(pending) = self.publishes.remove(&number) else { return };
        self.publisher_bytes -= pending.memory();
        let PendingPublish { incoming, route: message_route } = pending;
        // The link can have been detached since the publish.
        let Some(publisher) = self.publishers.get_mut(&incoming.publisher) else { return };
        publisher.in_flight -= 1;

        // A message has its own route only if its link has no fixed target.
        let uses_link_route = message_route.is_none();
        let route = if let Some(route) = message_route.as_deref() {
            route
        } else if let Target::Fixed(route) = &publisher.target {
            route
        } else {
            return;
        };

        // The outcome `released` tells the client that no queue has taken the message.
        let released = Outcome::Released(Released {});
        match (reply, &route.address) {
            // A subscriber or a queue has the message, or it went to a topic, which needs neither.
            (Reply::Published(published), _)
                if published.matched > 0 || published.queues > 0 || route.is_topic =>
            {
                self.accept(cx, incoming);
            }
            // No queue took the message, and a full one would have reported an error. So the link's
            // queue has been deleted, which ends the link.
            (Reply::Published(_), Address::Queue(name))
                if uses_link_route && !incoming.is_settled =>
            {
                let mut error = self.client.error(Resource::Queue(name).not_found());
                error.condition = Condition::ResourceDeleted.into();
                self.fail_link(cx, incoming.publisher, error);
            }
            (Reply::Published(_), Address::Queue(_)) => {
                // The queue may have been deleted, so the next message looks it up again.
                self.known_nodes = KnownNodes::default();
                self.send_outcome(cx, incoming, released);
            }
            (Reply::Published(_) | Reply::Error(RequestError::Unmatched), _) => {
                self.send_outcome(cx, incoming, released);
            }
            (Reply::Error(RequestError::NotFound), address) if uses_link_route => {
                let error = self.client.error(target::resource(address).not_found());
                self.send_outcome(cx, incoming, released);
                self.fail_link(cx, incoming.publisher, error);
            }
            // A full queue drops and counts a message that was sent at most once.
            (Reply::Error(RequestError::Limit(_)), _) if incoming.is_settled => {}
            (_, address) => {
                let error = self.client.error(reply_error(&target::resource(address), reply));
                self.reject(cx, incoming, error);
            }
        }

        self.grant_credit(cx, incoming.publisher);
    }

    /// Adds an unsettled delivery to the range that the next disposition accepts.
    fn accept(&mut self, cx: &mut Context<'_>, incoming: Incoming) {
        let Incoming { channel, id, .. } = incoming;
        match &mut self.accepted {
            _ if incoming.is_settled => {}
            Some(range) if range.channel == channel && range.last.checked_add(1) == Some(id) => {
                range.last = id
            }
            _ => {
                self.flush_accepted(cx);
                self.accepted = Some(AcceptedRange { channel, first: id, last: id });
            }
        }
    }

    pub(crate) fn flush_accepted(&mut self, cx: &mut Context<'_>) {
        let Some(AcceptedRange { channel, first, last }) = self.accepted.take() else { return };
        send::put_settled(
            cx.out.buffer(),
            channel,
            Role::Receiver,
            [first, last],
            Accepted {}.into(),
        );

        let count = last - first + 1;
        self.count(cx, channel, MessageEvent::Confirm, count as usize);
        self.node.channel_totals.confirms_requested.add(count.into());
        self.node.channel_totals.confirmed.add(count.into());
    }

    pub(crate) fn reject(&mut self, cx: &mut Context<'_>, incoming: Incoming, error: Error) {
        self.transactions.fail(incoming.transaction, &error);
        if incoming.is_settled {
            self.report_drop(cx, incoming.publisher, &error);
            self.fail_link(cx, incoming.publisher, error);
        } else {
            self.send_outcome(cx, incoming, Outcome::Rejected(Rejected { error: Some(error) }));
        }
    }

    /// Counts and logs a settled message that is refused. Its link can have been detached already.
    fn report_drop(&self, cx: &mut Context<'_>, number: u32, error: &Error) {
        let link = self.publishers.get(&number).map_or("", |publisher| &publisher.link.name);
        let reason = error.description.as_deref().unwrap_or_default();
        cx.out.drop_publishes(1, format_args!("link '{link}' has refused it: {reason}"));
    }

    /// Settles a delivery, unless the client has done that.
    pub(crate) fn send_outcome(
        &mut self,
        cx: &mut Context<'_>,
        incoming: Incoming,
        outcome: Outcome,
    ) {
        if incoming.is_settled {
            return;
        }

        self.flush_accepted(cx);
        let state = match incoming.transaction {
            Some(id) => DeliveryState::TransactionalState(TransactionalState {
                txn_id: id.encode(),
                outcome: Some(outcome),
            }),
            None => outcome.into(),
        };
        send::put_settled(
            cx.out.buffer(),
            incoming.channel,
            Role::Receiver,
            [incoming.id; 2],
            state,
        );
    }

    /// Renews the credit of a publisher if that is due.
    pub(crate) fn grant_credit(&mut self, cx: &mut Context<'_>, number: u32) {
        let Some(Publisher { link, target, in_flight, .. }) = self.publishers.get_mut(&number)
        else {
            return;
        };
        // Deletions and the commits of consumers free space, so they are never blocked.
        let is_blocked =
            self.client.is_blocked && !matches!(target, Target::Management | Target::Coordinator);
        if link.credit + *in_flight <= CREDIT / 2
            && !is_blocked
            && let Some(session) = self.sessions.get(&link.channel)
        {
            link.credit = CREDIT - *in_flight;
            session.send_flow(cx.out, Some(link));
        }
    }

    pub(crate) fn set_blocked(&mut self, cx: &mut Context<'_>, is_blocked: bool) {
        self.client.is_blocked = is_blocked;
        for number in self.publishers.keys().copied().collect::<Vec<_>>() {
            self.grant_credit(cx, number);
        }
    }

    pub(crate) fn remove_publisher(&mut self, cx: &mut Context<'_>, number: u32) -> Option<Link> {
        let publisher = self.publishers.remove(&number)?;
        self.publisher_bytes -= publisher.memory();
        if let Some((incoming, bytes)) = publisher.unfinished {
            self.assembling_bytes -= bytes.len();
            self.transactions.fail(incoming.transaction, &detached());
        }
        if let Target::Coordinator = publisher.target {
            self.transactions.roll_back_all(cx, number);
        }
        Some(publisher.link)
    }

    /// Executes a management request, whose response goes to the link `responses`.
    fn manage(
        &mut self,
        cx: &mut Context<'_>,
        incoming: Incoming,
        responses: u32,
        request: &Bytes,
    ) {
        let caller = Caller {
            node: self.node.clone(),
            now: cx.now,
            user: self.client.user.clone(),
            // A renewed token must have the client id of the login, which precedes the open frame.
            name: Bytes::new(),
            vhost: self.client.vhost.clone(),
        };

        self.send_outcome(cx, incoming, Outcome::Accepted(Accepted {}));
        self.task_bytes = request.len();
        self.task_follows_publishes = true;
        let work = |calls| management::handle(calls, caller, request.clone());
        self.spawn(work, move |this, cx, response| {
            if let Some(identity) = &response.renewed_login {
                this.client.set_identity(identity);
            }

            // The request can have deleted a queue or an exchange.
            this.known_nodes = KnownNodes::default();
            match response.message {
                Ok(message) => this.send_response(cx, responses, message),
                Err(AccessError::Unauthorized(text)) => this.fail_session(
                    cx,
                    incoming.channel,
                    error(Condition::UnauthorizedAccess, text),
                ),
                Err(AccessError::Token(text)) => {
                    return Err(error(Condition::UnauthorizedAccess, text).into());
                }
            }
            Ok(())
        });
    }
}

fn detached() -> Error {
    error(LinkError::DetachForced, "a link was detached during one of its messages")
}
