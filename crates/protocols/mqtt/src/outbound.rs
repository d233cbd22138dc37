//! Outbound PUBLISH packets: the send window, packet identifiers, and the sender side of QoS 1 and
//! 2.
//!
//! ```text
//! QoS 1            Published --PUBACK--> done
//! QoS 2  Storing -> Published --PUBREC--> Releasing -> Released --PUBCOMP--> done
//!          '- writes the state row          '- updates the state row
//! resumed          Expected --redelivery--> Resend --window has capacity--> Published
//! ```
//!
//! State rows are written only for persistent sessions. After a crash they give the packet
//! identifier of each message and whether the client has received it. A message that the broker
//! will not redeliver, such as a retained message, is recorded as received from the start.
//! Otherwise the client would mistake the next message with that identifier for a duplicate. Other
//! sessions pass through the states without waiting.
//!
//! A row that is refused for lack of capacity is written again from the reserve of the storage
//! engine, because deliveries are the way to free capacity. Rows can therefore complete in any order.

mod send_queue;
mod takeover;

use std::collections::VecDeque;
use std::sync::Arc;

use broker_api::{
    Delivery, DeliveryTag, Message, PartitionOffset, PutSessionState, ReadRequest, Scope,
    SessionRequest, detached,
};
use bytes::Bytes;
use model::fields::SourceProtocol;
use model::limits::Limits;
use mqtt_codec::publish::PublishQos;
use mqtt_codec::{Ack, Packet, PacketId, PublishParts, Qos, ReasonCode};

use crate::aliases::OutboundAliases;
use crate::context::{Context, DisconnectCause, PacketWriter, RequestKind};
use crate::fields;
use crate::resume;
use crate::stream_subscription;
use crate::subscriptions::DeliveryOptions;
pub(crate) use send_queue::SendQueue;
pub(crate) use takeover::TakeoverState;

/// Maximum number of QoS 1 and 2 messages in flight to a client, even if it allows more.
pub(crate) const WINDOW_MAX: u16 = 256;

/// Size of the unacknowledged messages above which no more are sent, unless the broker paces them.
const WINDOW_BYTES: usize = 4 << 20;

/// Maximum number of packet identifiers in use, including inherited ones. They are searched
/// linearly.
const IN_FLIGHT_MAX: usize = 4 * WINDOW_MAX as usize;

/// Capacity that an empty queue keeps.
const MIN_CAPACITY: usize = 4;

/// Maximum payload size that is copied into a frame shared by all subscribers. Larger payloads are
/// shared by reference anyway.
const SHARED_MAX: usize = 1024;

/// The frame cache key of an MQTT 5 packet without per-subscriber fields. The lowest bit is RETAIN.
const FORM: u32 = (SourceProtocol::Mqtt as u32) << 24 | 5 << 8;

/// A message to be sent to the client.
#[derive(Debug)]
pub(crate) struct Outgoing {
    message: Arc<Message>,
    tag: Option<DeliveryTag>,
    options: DeliveryOptions,
    dup: bool,
    /// The message is neither paced by the broker nor can it be read again.
    is_transient: bool,
    /// The memory charged for the message while it is queued.
    memory: u32,
}

/// The state of one packet identifier in use.
#[derive(Debug)]
pub(crate) struct InFlight {
    id: PacketId,
    state: SendState,
    row: RowState,
    qos: Qos,
    tag: Option<DeliveryTag>,
    /// Whether a previous connection started this exchange.
    inherited: bool,
    /// Whether this connection has received the delivery from the broker.
    delivery_seen: bool,
    /// See [`DeliveryOptions::shared`].
    shared: bool,
    /// The size that the message counts towards [`WINDOW_BYTES`].
    bytes: usize,
    /// The message, kept while it may have to be sent and the broker will not redeliver it.
    outgoing: Option<Box<Outgoing>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SendState {
    /// Sent by a previous connection and not yet redelivered by the broker.
    Expected,
    /// Waiting to be resent with its original packet identifier.
    Resend,
    /// The state row is being written.
    Storing,
    /// PUBLISH was sent.
    Published,
    /// PUBREC was received and the state row is being updated.
    Releasing,
    /// PUBREL was sent.
    Released,
}

/// The progress of the latest write of a state row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RowState {
    /// No write is in flight.
    Idle,
    Writing,
    /// The first write was refused, and the second one is in flight.
    WritingFromReserve,
}

impl SendState {
    /// Returns `true` if a message in this state counts against the send window.
    const fn occupies_window(self) -> bool {
        match self {
            Self::Storing | Self::Published | Self::Releasing | Self::Released => true,
            Self::Expected | Self::Resend => false,
        }
    }
}

/// The sending half of a connection.
#[derive(Debug, Default)]
pub(crate) struct Outbound {
    /// The lower of the client's Receive Maximum and [`WINDOW_MAX`].
    window: u16,
    last_id: u16,
    /// Number of identifiers after `last_id` that are known to be unused.
    unused_ids: u16,
    /// Number of in-flight messages that count against the window.
    window_used: u16,
    /// Total size of the in-flight messages that the broker does not pace.
    window_bytes: usize,
    /// Number of messages whose PUBLISH waits for their state row.
    storing: u16,
    /// Number of in-flight messages inherited from a previous connection.
    inherited: usize,
    /// Whether the session is persistent, so that state rows are written.
    durable: bool,
    /// Ordered by first transmission.
    in_flight: VecDeque<InFlight>,
    /// Tags of messages that completed before their redelivery arrived.
    completed_early: Vec<DeliveryTag>,
    /// Messages that wait for capacity in the window.
    pending: SendQueue,
    /// Present if the client accepts topic aliases.
    aliases: Option<Box<OutboundAliases>>,
}

/// Writes a PUBLISH. If the client cannot receive it, counts it as dropped and returns `false`.
fn write(
    outgoing: &Outgoing,
    publish_qos: PublishQos,
    dup: bool,
    aliases: Option<&mut OutboundAliases>,
    writer: PacketWriter,
    cx: &mut Context<'_>,
) -> bool {
    let Outgoing { message, options, .. } = outgoing;
    let sent = send(message, options, publish_qos, dup, aliases, writer, cx);
    if !sent {
        drop_unsendable(message, cx);
    }
    sent
}

/// Drops a message that has expired or that [`send`] has refused.
#[cold]
fn drop_unsendable(message: &Arc<Message>, cx: &mut Context<'_>) {
    let cause = if message.record.is_expired(cx.now.unix_ms) {
        "it has expired"
    } else if message.subject().is_none_or(model::subject::Subject::is_none) {
        "it has no topic"
    } else {
        "it exceeds the client's Maximum Packet Size"
    };
    cx.out.dropped.push((Arc::clone(message), cause));
}

/// Encodes a message as a PUBLISH. Returns `false` if MQTT cannot express it or it is too large for
/// the client.
#[inline(always)]
fn send(
    message: &Message,
    options: &DeliveryOptions,
    publish_qos: PublishQos,
    dup: bool,
    aliases: Option<&mut OutboundAliases>,
    writer: PacketWriter,
    cx: &mut Context<'_>,
) -> bool {
    let Some(subject) = message.subject().filter(|subject| !subject.is_none()) else {
        return false;
    };
    let payload = message.record.value.as_ref();
    let bare = || PublishParts {
        dup,
        qos: publish_qos,
        retain: options.retain,
        ..PublishParts::new(subject.as_bytes(), payload.map_or(0, Bytes::len))
    };
    let has_properties = writer.version.is_v5()
        && (aliases.is_some()
            || !options.ids.is_empty()
            || options.stream_offset.is_some()
            || !message.record.has_only_payload());
    match has_properties {
        true => send_with_properties(message, options, &bare(), aliases, writer, cx),
        false => writer.publish(&bare(), payload, cx),
    }
}

/// Adds the properties of MQTT 5 to the packet `bare`, and sends it.
fn send_with_properties(
    message: &Message,
    options: &DeliveryOptions,
    bare: &PublishParts<'_>,
    aliases: Option<&mut OutboundAliases>,
    writer: PacketWriter,
    cx: &mut Context<'_>,
) -> bool {
    let payload = message.record.value.as_ref();
    if aliases.is_none() && bare.qos == PublishQos::AtMostOnce && is_shared(message, options) {
        let form = FORM | u32::from(options.retain);
        let frame = message.frames.get(form, || {
            let properties = fields::properties(message, cx.now.unix_ms);
            let parts = PublishParts { properties: properties.as_deref(), ..*bare };
            let shared =
                parts.encode_shared(writer.version, payload.map_or(&[], |inner| &inner[..]));
            shared.unwrap_or_default()
        });
        return !frame.is_empty() && writer.publish_shared(&frame, cx);
    }
    let mut properties = fields::properties(message, cx.now.unix_ms);
    if let Some((_, index)) = options.stream_offset {
        properties
            .get_or_insert_default()
            .user_properties
            .extend(stream_subscription::offset_property(index));
    }
    let plain =
        PublishParts { subscription_ids: &options.ids, properties: properties.as_deref(), ..*bare };
    if let Some(aliases) = aliases
        && let Some(alias) = aliases.lookup(plain.topic)
    {
        let topic = if alias.is_known { &[] } else { plain.topic };
        let parts = PublishParts { topic, topic_alias: Some(alias.number), ..plain };
        if writer.publish(&parts, payload, cx) {
            if !alias.is_known {
                aliases.record(alias, plain.topic);
            }
            return true;
        }
    }
    writer.publish(&plain, payload, cx)
}

/// Sends a delivery with QoS 0, unless it has expired.
#[inline(always)]
pub(crate) fn send_once(
    delivery: &Delivery,
    options: &DeliveryOptions,
    aliases: Option<&mut OutboundAliases>,
    writer: PacketWriter,
    cx: &mut Context<'_>,
) {
    let Delivery { message, tag, .. } = delivery;
    if message.record.is_expired(cx.now.unix_ms)
        || !send(message, options, PublishQos::AtMostOnce, false, aliases, writer, cx)
    {
        drop_unsendable(message, cx);
    }
    tag.iter().for_each(|tag| cx.settle(*tag));
}

/// Returns `true` if all MQTT 5 subscribers get identical bytes and caching the frame pays off. For
/// a small packet, converting the properties is the dominant cost.
fn is_shared(message: &Message, options: &DeliveryOptions) -> bool {
    let record = &message.record;
    let inner = record.properties.as_deref();
    let payload = record.value.as_ref();
    options.ids.is_empty()
        && options.stream_offset.is_none()
        && inner.is_none_or(|inner| inner.expires_at_ms.is_none() && inner.reply_to.is_none())
        && payload.is_none_or(|payload| payload.len() <= SHARED_MAX)
}

impl Outgoing {
    pub(crate) fn new(delivery: &Delivery, options: DeliveryOptions) -> Self {
        let dup = delivery.redelivered && options.qos == Qos::AtLeastOnce;
        let message = Arc::clone(&delivery.message);
        Self { message, tag: delivery.tag, options, dup, is_transient: false, memory: 0 }
    }

    /// Returns `true` for a message that the broker delivers without flow control.
    fn is_live(&self) -> bool {
        self.tag.is_none() && self.options.stream_offset.is_none()
    }
}

impl Outbound {
    pub(crate) fn new(window: u16, durable: bool, aliases: Option<Box<OutboundAliases>>) -> Self {
        Self { window, durable, aliases, ..Self::default() }
    }

    /// Sends a delivery, or queues it until the window has capacity. `options` is `None` if all
    /// matching subscriptions are gone. Fails if a QoS 1 or 2 message would be lost.
    pub(crate) fn deliver(
        &mut self,
        delivery: &Delivery,
        options: Option<DeliveryOptions>,
        limits: &Limits,
        writer: PacketWriter,
        cx: &mut Context<'_>,
    ) -> Result<(), DisconnectCause> {
        let tag = delivery.tag;
        if self.take_completed_early(tag) {
            // Settle again: after a restart, the queue did not know the delivery when it was first
            // settled.
            tag.into_iter().for_each(|tag| cx.settle(tag));
        } else if !self.match_inherited(delivery, options.as_ref()) {
            match options {
                None => tag.into_iter().for_each(|tag| cx.return_delivery(tag)),
                Some(options) if options.is_unacknowledged() && !self.has_unsent() => {
                    send_once(delivery, &options, self.aliases.as_deref_mut(), writer, cx);
                    return Ok(());
                }
                Some(options)
                    if self.has_window()
                        && !self.has_unsent()
                        && !delivery.message.record.is_expired(cx.now.unix_ms) =>
                {
                    self.start(Outgoing::new(delivery, options), writer, cx);
                    return Ok(());
                }
                Some(options) => self.enqueue(delivery, options, limits, cx)?,
            }
        }
        self.pump(writer, cx);
        Ok(())
    }

    /// Returns `true` if a message that is sent now would overtake an earlier one.
    fn has_unsent(&self) -> bool {
        !self.pending.is_empty() || self.storing > 0 || self.next_resend().is_some()
    }

    /// Returns `true` if the window has capacity for another message.
    fn has_window(&self) -> bool {
        self.window_used < self.window && self.window_bytes < WINDOW_BYTES
    }

    /// Returns the index of the first message that waits to be resent.
    fn next_resend(&self) -> Option<usize> {
        if self.in_flight.len() == usize::from(self.window_used) {
            return None;
        }
        self.in_flight.iter().position(|sent| sent.state == SendState::Resend)
    }

    /// Adds a delivery to the send queue. Beyond the limits, a stored message is queued as its
    /// offset, a QoS 0 message is dropped, and any other message closes the connection.
    fn enqueue(
        &mut self,
        delivery: &Delivery,
        options: DeliveryOptions,
        limits: &Limits,
        cx: &mut Context<'_>,
    ) -> Result<(), DisconnectCause> {
        let mut outgoing = Outgoing::new(delivery, options);
        let is_qos0 = outgoing.options.is_unacknowledged();
        // Retained messages are exempt from the limits because the broker paces them.
        if !outgoing.is_live() || delivery.retained {
            self.pending.push(outgoing);
            return Ok(());
        }
        let can_reread = delivery.settled && !is_qos0 && !self.durable;
        let is_queued = match delivery.message.position.get().filter(|_| can_reread) {
            Some(position) if !self.pending.has_capacity(&outgoing, limits) => {
                self.pending.push_offset(*position, limits)
            }
            Some(_) => {
                self.pending.push(outgoing);
                true
            }
            None => {
                outgoing.is_transient = true;
                let fits = self.pending.has_transient_capacity(&outgoing, limits);
                if fits {
                    if is_qos0 {
                        outgoing.message = detached(&delivery.message);
                    }
                    self.pending.push(outgoing);
                }
                fits
            }
        };
        if is_queued {
            return Ok(());
        }
        cx.out.dropped.push((Arc::clone(&delivery.message), "its send queue is full"));
        let reason = "slow consumer: the send queue exceeds limits.max_pending_bytes";
        if is_qos0 {
            Ok(())
        } else {
            Err(DisconnectCause::Rejected(ReasonCode::QuotaExceeded, reason))
        }
    }

    /// Sends the messages that were read again for the first `covered` offsets of the send queue.
    pub(crate) fn on_reread(
        &mut self,
        covered: usize,
        messages: Vec<Outgoing>,
        writer: PacketWriter,
        cx: &mut Context<'_>,
    ) {
        self.pending.on_reread(covered, messages);
        self.pump(writer, cx);
    }

    /// Matches a delivery to an exchange that a previous connection started, and returns `true` if
    /// there is one. Such an exchange continues even if the subscription is gone or the message has
    /// expired [MQTT-3.10.4-3] [MQTT-4.3.3-7].
    fn match_inherited(&mut self, delivery: &Delivery, options: Option<&DeliveryOptions>) -> bool {
        // Compare tags, because the redelivered flag is not reliable after a crash.
        if delivery.tag.is_none() || self.inherited == 0 {
            return false;
        }
        let known = self.in_flight.iter_mut().find(|known| known.tag == delivery.tag);
        let Some(known) = known else { return false };
        known.delivery_seen = true;
        if known.state == SendState::Expected {
            known.state = SendState::Resend;
            let qos = known.qos;
            let shared = known.shared;
            let none = || DeliveryOptions {
                qos,
                retain: false,
                ids: Vec::new(),
                stream_offset: None,
                shared,
            };
            let options = options.cloned().unwrap_or_else(none);
            known.outgoing =
                Some(Box::new(Outgoing { dup: true, ..Outgoing::new(delivery, options) }));
        }
        true
    }

    /// Returns the approximate size in bytes of the topic aliases and the send window, without the
    /// queue.
    pub(crate) fn memory(&self) -> usize {
        // Only a persistent session keeps messages after it has sent them.
        let sent = self.in_flight.iter().take_while(|_| self.durable);
        let kept = sent.filter_map(|sent| sent.outgoing.as_deref());
        kept.map(|outgoing| size_of::<Outgoing>() + outgoing.message.record.size()).sum::<usize>()
            + self.in_flight.capacity() * size_of::<InFlight>()
            + self.aliases.as_ref().map_or(0, |aliases| aliases.memory())
    }

    /// Returns the queue of messages that wait for the window.
    pub(crate) fn queue(&self) -> &SendQueue {
        &self.pending
    }

    /// Lowers the read offsets of a stream subscription to its first unacknowledged message in each
    /// partition.
    pub(crate) fn acked_offsets(
        &self,
        number: u32,
        mut offsets: Vec<PartitionOffset>,
    ) -> Vec<PartitionOffset> {
        let sent = self.in_flight.iter().filter_map(|sent| sent.outgoing.as_deref());
        for outgoing in sent.chain(self.pending.iter()) {
            let Some((stream, found)) = outgoing.options.stream_offset else { continue };
            let mut in_partition =
                offsets.iter_mut().filter(|index| index.partition == found.partition);
            if let Some(index) = in_partition.next().filter(|_| stream == number) {
                index.offset = index.offset.min(found.offset);
            }
        }
        offsets
    }

    /// Drops the unsent messages that the client is no longer permitted to receive. Those of shared
    /// subscriptions return to their groups.
    pub(crate) fn retain_permitted(
        &mut self,
        scope: &Scope,
        writer: PacketWriter,
        cx: &mut Context<'_>,
    ) {
        let out =
            |message: &Message| !message.subject().is_none_or(|subject| scope.contains(subject));
        self.pending.retain(|waiting| {
            let drops = out(&waiting.message);
            match waiting.tag {
                Some(tag) if drops && waiting.options.shared => cx.return_delivery(tag),
                Some(tag) if drops => cx.settle(tag),
                Some(_) | None => {}
            }
            !drops
        });

        // The client has already seen a message that is being resent, but not one whose row is
        // still being written.
        let storing = |sent: &InFlight| {
            let message = sent.outgoing.as_ref().map(|outgoing| &outgoing.message);
            sent.state == SendState::Storing && message.is_some_and(|message| out(message))
        };
        while let Some(index) = self.in_flight.iter().position(storing) {
            let sent = &mut self.in_flight[index];
            if sent.shared
                && let Some(tag) = sent.tag.take()
            {
                cx.return_delivery(tag);
            }
            self.finish(index, cx);
        }
        self.publish_stored(writer, cx);
    }

    /// Returns the unsent messages of shared subscriptions after a failover or a cancellation. The
    /// broker may no longer know that they are here, and can give them to another member.
    pub(crate) fn return_unsent_shared(&mut self, writer: PacketWriter, cx: &mut Context<'_>) {
        self.pending.retain(|waiting| {
            let returned = waiting.tag.filter(|_| waiting.options.shared);
            returned.into_iter().for_each(|tag| cx.return_delivery(tag));
            returned.is_none()
        });
        let is_unsent = |sent: &InFlight| sent.state == SendState::Storing && sent.shared;
        while let Some(index) = self.in_flight.iter().position(is_unsent) {
            self.in_flight[index].tag.take().into_iter().for_each(|tag| cx.return_delivery(tag));
            self.finish(index, cx);
        }
        self.publish_stored(writer, cx);
    }

    /// Sends messages in order until one of them has to wait.
    fn pump(&mut self, writer: PacketWriter, cx: &mut Context<'_>) {
        while let Some(index) = self.next_resend() {
            // After a crash, an earlier message can lack the row that a later one has.
            if self.window_used >= self.window || self.storing > 0 {
                return;
            }
            self.window_used += 1;
            self.publish(index, true, writer, cx); // [MQTT-3.3.1-1]
        }
        while let Some(outgoing) = self.take_sendable() {
            let tag = outgoing.tag;
            if outgoing.message.record.is_expired(cx.now.unix_ms) && !outgoing.dup {
                // The message may have expired while it was queued [MQTT-3.3.2-5].
                drop_unsendable(&outgoing.message, cx);
                tag.into_iter().for_each(|tag| cx.settle(tag));
            } else if outgoing.options.is_unacknowledged() {
                let aliases = self.aliases.as_deref_mut();
                write(&outgoing, PublishQos::AtMostOnce, false, aliases, writer, cx);
                tag.into_iter().for_each(|tag| cx.settle(tag));
            } else {
                self.start(outgoing, writer, cx);
            }
        }
        if let Some(reread) = self.pending.next_reread() {
            cx.out.send_request(RequestKind::Reread.request_id(0), ReadRequest::Reread(reread));
        }
    }

    /// Takes the first queued message if it can be sent. While a QoS 2 message waits for its state
    /// row, only messages that also wait for one can follow it.
    fn take_sendable(&mut self) -> Option<Outgoing> {
        let has_window = self.has_window();
        let is_storing = self.storing > 0;
        self.pending.pop_if(|next| match next.options.qos {
            Qos::AtMostOnce => !is_storing,
            Qos::AtLeastOnce => has_window && !is_storing,
            Qos::ExactlyOnce => has_window,
        })
    }

    /// Allocates an unused packet identifier [MQTT-2.2.1-4].
    fn free_id(&mut self, cx: &mut Context<'_>) -> PacketId {
        if self.in_flight.len() >= IN_FLIGHT_MAX {
            self.forget_expected(cx);
        }
        loop {
            self.last_id = self.last_id.wrapping_add(1);
            if self.unused_ids == 0 {
                let distance = |sent: &InFlight| sent.id.get().wrapping_sub(self.last_id);
                self.unused_ids = self.in_flight.iter().map(distance).min().unwrap_or(u16::MAX);
            }
            let Some(rest) = self.unused_ids.checked_sub(1) else { continue };
            self.unused_ids = rest;
            if let Some(id) = PacketId::new(self.last_id) {
                return id;
            }
        }
    }

    /// Abandons the oldest message that has not been redelivered, which retention may have removed.
    /// If it does arrive, it is sent as a new message.
    fn forget_expected(&mut self, cx: &mut Context<'_>) {
        let index = self.in_flight.iter().position(|sent| sent.state == SendState::Expected);
        if let Some(lost) = index.and_then(|index| self.in_flight.remove(index)) {
            self.inherited -= 1;
            if lost.qos == Qos::ExactlyOnce {
                // Delete the row now, because the next message may reuse this identifier and its
                // key.
                let rows = vec![(resume::outbound_key(lost.id), None)];
                cx.out.send_oneway(SessionRequest::PutState(PutSessionState::new(rows)));
            }
        }
    }

    fn find(&self, id: PacketId) -> Option<usize> {
        self.in_flight.iter().position(|sent| sent.id == id)
    }

    fn publish_qos(id: PacketId, qos: Qos) -> PublishQos {
        match qos {
            Qos::AtMostOnce => PublishQos::AtMostOnce,
            Qos::AtLeastOnce => PublishQos::AtLeastOnce(id),
            Qos::ExactlyOnce => PublishQos::ExactlyOnce(id),
        }
    }

    #[inline(always)]
    fn start(&mut self, outgoing: Outgoing, writer: PacketWriter, cx: &mut Context<'_>) {
        let id = self.free_id(cx);
        let tag = outgoing.tag;
        let DeliveryOptions { qos, shared, .. } = outgoing.options;
        let state = if qos == Qos::ExactlyOnce && self.durable {
            SendState::Storing
        } else if write(
            &outgoing,
            Self::publish_qos(id, qos),
            outgoing.dup,
            self.aliases.as_deref_mut(),
            writer,
            cx,
        ) {
            SendState::Published
        } else {
            // Treat the message as delivered [MQTT-3.1.2-25].
            tag.into_iter().for_each(|tag| cx.settle(tag));
            return;
        };
        let bytes = if tag.is_none() { outgoing.message.record.size() } else { 0 };
        self.window_bytes += bytes;
        self.storing += u16::from(state == SendState::Storing);
        let kept = state == SendState::Storing || (self.durable && tag.is_none());
        let outgoing = kept.then(|| Box::new(outgoing));
        let mut sent = InFlight {
            id,
            state,
            row: RowState::Idle,
            qos,
            tag,
            inherited: false,
            delivery_seen: true,
            shared,
            bytes,
            outgoing,
        };
        if state == SendState::Storing {
            sent.write_row(RowState::Writing, cx);
        }
        self.in_flight.push_back(sent);
        self.window_used += 1;
    }

    /// Sends a message that already has a packet identifier and a slot in the window.
    fn publish(&mut self, index: usize, dup: bool, writer: PacketWriter, cx: &mut Context<'_>) {
        let Some(sent) = self.in_flight.get_mut(index) else { return };
        self.storing -= u16::from(sent.state == SendState::Storing);
        sent.state = SendState::Published;
        let publish_qos = Self::publish_qos(sent.id, sent.qos);
        let done = match &sent.outgoing {
            Some(outgoing) => {
                write(outgoing, publish_qos, dup, self.aliases.as_deref_mut(), writer, cx)
            }
            None => false,
        };
        if sent.tag.is_some() {
            sent.outgoing = None;
        }
        if !done {
            self.finish(index, cx);
        }
    }

    /// Sends the packets that waited for the state row of `id`, unless an earlier row is missing.
    pub(crate) fn on_row_written(
        &mut self,
        id: PacketId,
        writer: PacketWriter,
        cx: &mut Context<'_>,
    ) {
        let Some(sent) = self.in_flight.iter_mut().find(|sent| sent.id == id) else { return };
        sent.row = RowState::Idle;
        if sent.state == SendState::Releasing {
            return self.release(writer, cx);
        }
        self.publish_stored(writer, cx);
    }

    /// Sends the messages whose state rows are written, up to the first one that lacks its row.
    fn publish_stored(&mut self, writer: PacketWriter, cx: &mut Context<'_>) {
        let is_storing = |sent: &InFlight| sent.state == SendState::Storing;
        while let Some(index) = self.in_flight.iter().position(is_storing)
            && self.in_flight[index].row == RowState::Idle
        {
            self.publish(index, false, writer, cx);
        }
        self.pump(writer, cx);
    }

    /// Writes a refused row from the reserve. Returns `false` if that has been refused too.
    pub(crate) fn retry_row(&mut self, id: PacketId, cx: &mut Context<'_>) -> bool {
        let Some(sent) = self.in_flight.iter_mut().find(|sent| sent.id == id) else { return true };
        let is_first_attempt = sent.row == RowState::Writing;
        if is_first_attempt {
            sent.write_row(RowState::WritingFromReserve, cx);
        }
        is_first_attempt
    }

    /// Checks that an acknowledgement for `qos` does not answer a message with the other QoS.
    pub(crate) fn check_ack(&self, id: PacketId, qos: Qos) -> Result<(), DisconnectCause> {
        if self.in_flight.iter().find(|sent| sent.id == id).is_none_or(|sent| sent.qos == qos) {
            return Ok(());
        }
        let reason = "the acknowledgement does not match the QoS of the message"; // [MQTT311-4.8.0-1]
        Err(DisconnectCause::violation(ReasonCode::ProtocolError, reason))
    }

    /// Handles a PUBACK.
    pub(crate) fn on_puback(
        &mut self,
        id: PacketId,
        writer: PacketWriter,
        cx: &mut Context<'_>,
    ) -> Result<(), DisconnectCause> {
        let Some(index) = self.find(id) else { return Ok(()) };
        if self.in_flight[index].qos != Qos::AtLeastOnce {
            return self.check_ack(id, Qos::AtLeastOnce);
        }
        self.finish(index, cx);
        if self.has_unsent() {
            self.pump(writer, cx);
        }
        Ok(())
    }

    /// Handles a PUBREC.
    pub(crate) fn on_pubrec(&mut self, ack: &Ack, writer: PacketWriter, cx: &mut Context<'_>) {
        let id = ack.packet_id;
        let index = self.find(id);
        let sent = index.and_then(|index| self.in_flight.get_mut(index));
        let Some((index, sent)) = index.zip(sent) else {
            let unknown = Ack::new(id, ReasonCode::PacketIdentifierNotFound);
            return writer.send(&Packet::PubRel(unknown), cx);
        };
        match sent.state {
            SendState::Published | SendState::Expected | SendState::Resend
                if ack.code.is_failure() =>
            {
                self.finish(index, cx); // [MQTT-4.3.3-4]
                self.pump(writer, cx);
            }
            SendState::Published | SendState::Expected | SendState::Resend => {
                self.window_used += u16::from(!sent.state.occupies_window());
                sent.outgoing = None;
                sent.state = SendState::Releasing;
                match self.durable && sent.tag.is_some() {
                    true => sent.write_row(RowState::Writing, cx),
                    false => self.release(writer, cx),
                }
            }
            SendState::Released => {
                writer.send(&Packet::PubRel(Ack::new(id, ReasonCode::Success)), cx)
            }
            SendState::Storing | SendState::Releasing => {} // PUBREL follows.
        }
    }

    /// Sends PUBREL for the received messages in order, up to the first one whose row does not
    /// record the receipt yet [MQTT-4.6.0-4].
    fn release(&mut self, writer: PacketWriter, cx: &mut Context<'_>) {
        let releasing = self.in_flight.iter_mut().filter(|sent| sent.state == SendState::Releasing);
        for sent in releasing.take_while(|sent| sent.row == RowState::Idle) {
            sent.state = SendState::Released;
            writer.send(&Packet::PubRel(Ack::new(sent.id, ReasonCode::Success)), cx);
        }
    }

    /// Handles a PUBCOMP.
    pub(crate) fn on_pubcomp(&mut self, id: PacketId, writer: PacketWriter, cx: &mut Context<'_>) {
        let Some(index) = self.find(id) else { return };
        if self.in_flight.get(index).is_some_and(|sent| sent.state == SendState::Released) {
            self.finish(index, cx);
            self.pump(writer, cx);
        }
    }

    /// Returns `true`, and forgets the tag, if this delivery's exchange has already completed.
    fn take_completed_early(&mut self, tag: Option<DeliveryTag>) -> bool {
        let index = self.completed_early.iter().position(|passed| Some(*passed) == tag);
        index.map(|index| self.completed_early.swap_remove(index)).is_some()
    }

    /// Completes an exchange: settles the message and frees its packet identifier.
    fn finish(&mut self, index: usize, cx: &mut Context<'_>) {
        let sent =
            if index == 0 { self.in_flight.pop_front() } else { self.in_flight.remove(index) };
        let Some(sent) = sent else { return };
        self.window_used -= u16::from(sent.state.occupies_window());
        self.window_bytes -= sent.bytes;
        self.storing -= u16::from(sent.state == SendState::Storing);
        self.inherited -= usize::from(sent.inherited);
        self.completed_early.extend(sent.tag.filter(|_| !sent.delivery_seen));
        if let Some(tag) = sent.tag {
            cx.settle(tag);
        }
        if self.durable && sent.qos == Qos::ExactlyOnce {
            cx.delete_row(resume::outbound_key(sent.id));
        }
        if self.in_flight.is_empty() && self.in_flight.capacity() > MIN_CAPACITY {
            self.in_flight.shrink_to(MIN_CAPACITY);
        }
    }

    /// Returns the tags of the QoS 2 messages that the client may have received. They must not go
    /// to another subscriber [MQTT-4.8.2-4] [MQTT-4.8.2-5].
    ///
    /// DEVIATES from the latter if a crash ends a non-persistent session, which has no state rows.
    pub(crate) fn inflight_tags(&self) -> Vec<DeliveryTag> {
        let sent = self.in_flight.iter().filter(|sent| sent.state != SendState::Storing);
        sent.filter(|sent| sent.qos == Qos::ExactlyOnce).filter_map(|sent| sent.tag).collect()
    }

    /// Deletes the rows of messages that were never sent. This must happen before another
    /// subscriber can get them.
    pub(crate) fn forget_unsent(&self, cx: &mut Context<'_>) {
        let unsent = self
            .in_flight
            .iter()
            .filter(|sent| sent.state == SendState::Storing && sent.tag.is_some());
        let rows: Vec<_> = unsent.map(|sent| (resume::outbound_key(sent.id), None)).collect();
        if !rows.is_empty() {
            cx.out.send_oneway(SessionRequest::PutState(PutSessionState::new(rows)));
        }
    }

    /// Takes the state that the session's next connection needs.
    pub(crate) fn take_state(&mut self) -> TakeoverState {
        let in_flight = self.in_flight.drain(..).filter_map(InFlight::into_inherited).collect();
        let mut pending = std::mem::take(&mut self.pending);
        // A QoS 0 message would overtake the messages that the broker redelivers.
        let is_kept = |next: &Outgoing| !(next.is_live() && next.options.is_unacknowledged());
        pending.retain(|pending| pending.tag.is_none() && is_kept(pending));
        self.window_used = 0;
        self.window_bytes = 0;
        self.storing = 0;
        self.inherited = 0;
        TakeoverState { in_flight, pending, last_id: self.last_id, streams: Vec::new() }
    }

    /// Restores the state of a previous connection, and adds the exchanges known only from state
    /// rows.
    pub(crate) fn resume(
        &mut self,
        takeover: TakeoverState,
        mut rows: Vec<(PacketId, Option<DeliveryTag>, bool)>,
        writer: PacketWriter,
        cx: &mut Context<'_>,
    ) {
        self.last_id = takeover.last_id;
        self.unused_ids = 0;
        self.in_flight = takeover.in_flight.into();
        self.pending = takeover.pending;
        // Sort by tag: identifiers restart after a crash, so they do not reflect the message order.
        rows.sort_unstable_by_key(|(id, tag, _)| (*tag, *id));
        if self.last_id == 0 {
            // After a crash, continue above the highest identifier in use. Otherwise that
            // identifier could be reused as soon as it is free, and the deletion of its old row
            // would remove the new one.
            self.last_id = rows.iter().map(|(id, ..)| id.get()).max().unwrap_or(0);
        }
        // The previous connection can have ended before it learned the outcome of a write.
        for sent in self.in_flight.iter_mut().filter(|sent| sent.qos == Qos::ExactlyOnce) {
            let row = rows.iter().find(|(id, ..)| *id == sent.id);
            if sent.state == SendState::Expected && row.is_some_and(|(.., released)| *released) {
                sent.state = SendState::Released;
            } else if sent.state == SendState::Resend && row.is_none() && self.durable {
                sent.state = SendState::Storing;
                sent.write_row(RowState::Writing, cx);
                (self.storing, self.window_used) = (self.storing + 1, self.window_used + 1);
            }
        }
        for (id, tag, released) in rows {
            if self.find(id).is_none() {
                let state = if released { SendState::Released } else { SendState::Expected };
                let qos = Qos::ExactlyOnce;
                let inherited = true;
                let delivery_seen = false;
                let shared = false;
                let sent = InFlight {
                    id,
                    state,
                    row: RowState::Idle,
                    qos,
                    tag,
                    inherited,
                    delivery_seen,
                    shared,
                    bytes: 0,
                    outgoing: None,
                };
                self.in_flight.push_back(sent);
            }
        }
        self.inherited = self.in_flight.len();
        // [MQTT-4.4.0-1]
        for sent in self.in_flight.iter().filter(|sent| sent.state == SendState::Released) {
            self.window_used += 1;
            writer.send(&Packet::PubRel(Ack::new(sent.id, ReasonCode::Success)), cx);
        }
        self.pump(writer, cx);
    }
}

impl InFlight {
    /// Requests the write of the row for the state `Storing` or `Releasing`.
    fn write_row(&mut self, attempt: RowState, cx: &mut Context<'_>) {
        self.row = attempt;
        let is_received = self.state == SendState::Releasing;
        let rows = vec![resume::outbound_row(self.id, self.tag, is_received || self.tag.is_none())];
        let uses_reserve = attempt == RowState::WritingFromReserve;
        let kind = if is_received { RequestKind::Received } else { RequestKind::Sending };
        cx.out.send_request(
            kind.request_id(u64::from(self.id.get())),
            SessionRequest::PutState(PutSessionState {
                uses_reserve,
                ..PutSessionState::new(rows)
            }),
        );
    }

    /// Converts the entry to the state in which the next connection inherits it, or drops it.
    fn into_inherited(mut self) -> Option<Self> {
        self.state = match self.state {
            // See `forget_unsent`.
            SendState::Storing if self.tag.is_some() => return None,
            // The next connection sends PUBREL only if the row records the receipt.
            SendState::Releasing if self.row != RowState::Idle => SendState::Expected,
            SendState::Releasing | SendState::Released => SendState::Released,
            SendState::Expected | SendState::Resend | SendState::Published
                if self.tag.is_some() =>
            {
                if self.shared && self.qos == Qos::AtLeastOnce {
                    return None; // Any group member may get it now, as a new message.
                }
                self.outgoing = None;
                SendState::Expected
            }
            SendState::Storing | SendState::Expected | SendState::Resend | SendState::Published => {
                SendState::Resend
            }
        };
        self.inherited = true;
        self.delivery_seen = false;
        self.bytes = 0;
        self.row = RowState::Idle;
        Some(self)
    }
}
