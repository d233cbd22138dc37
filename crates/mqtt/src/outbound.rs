//! PUBLISH to the client: the window, packet identifiers, and the sender's half of QoS 1 and 2.
//!
//! ```text
//! QoS 1            Published --PUBACK--> done
//! QoS 2  Storing -> Published --PUBREC--> Releasing -> Released --PUBCOMP--> done
//!          '- the row is written first -'    '- and changed -'
//! resumed          Expected --delivered again--> Waiting --room--> Published
//! ```
//!
//! Rows are written for durable sessions only: after a crash they say which packet identifier a message
//! was sent under, and whether the client has it. What does not come again, such as a retained message,
//! counts as received from the start: else the client would take the next message under its identifier
//! for a repeat. Everything else goes through the states without waiting.

mod send_queue;

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use model::fields::SourceProtocol;
use model::limits::Limits;
use mqtt_codec::publish::PublishQos;
use mqtt_codec::{Ack, Packet, PacketId, PublishParts, Qos, ReasonCode};
use protocol::{Delivery, DeliveryTag, Message, PartitionOffset, PutSessionState, Request, Scope};

use crate::aliases::OutboundAliases;
use crate::context::{Context, PacketWriter, RequestKind};
use crate::fields;
use crate::resume::{self, TakeoverState};
use crate::stream_subscription;
use crate::subscriptions::DeliveryOptions;
pub(crate) use send_queue::SendQueue;

/// Most QoS 1 and 2 messages in flight to a client, whatever it would take.
pub(crate) const WINDOW_MAX: u16 = 256;

/// Most packet identifiers in use, with those of earlier connections: all are looked through.
const IN_FLIGHT_MAX: usize = 4 * WINDOW_MAX as usize;

/// Places to this number are kept while nothing is in flight.
const MIN_CAPACITY: usize = 4;

/// Payloads to this length are encoded with their packet for all receivers; longer ones are shared
/// by themselves anyway.
const SHARED_MAX: usize = 1024;

/// The form of an MQTT 5 packet without anything of its receiver's in it; the lowest bit is RETAIN.
const FORM: u32 = (SourceProtocol::Mqtt as u32) << 24 | 5 << 8;

/// One message on its way out.
#[derive(Debug)]
pub(crate) struct Outgoing {
    message: Arc<Message>,
    tag: Option<DeliveryTag>,
    options: DeliveryOptions,
    dup: bool,
    /// What it holds in memory while it waits.
    memory: u32,
}

/// One packet identifier in use.
#[derive(Debug)]
pub(crate) struct InFlight {
    id: PacketId,
    state: SendState,
    qos: Qos,
    tag: Option<DeliveryTag>,
    /// It comes from an earlier connection.
    inherited: bool,
    /// Its delivery has come to this one.
    delivery_seen: bool,
    /// See [`Shape::shared`].
    shared: bool,
    /// The message, while it may have to be sent again and nobody else has it.
    outgoing: Option<Outgoing>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SendState {
    /// Sent by an earlier connection; the broker has yet to deliver it again.
    Expected,
    /// To be sent again under its old identifier.
    Resend,
    /// Its row is being written.
    Storing,
    /// Sent.
    Published,
    /// The client has it; its row is being changed.
    Releasing,
    /// The client has it, and has been told to let go.
    Released,
}

impl SendState {
    /// Whether it takes a place in the client's window.
    const fn occupies_window(self) -> bool {
        match self {
            Self::Storing | Self::Published | Self::Releasing | Self::Released => true,
            Self::Expected | Self::Resend => false,
        }
    }
}

/// The sending half of a connection.
#[derive(Debug)]
pub(crate) struct Outbound {
    /// The client's Receive Maximum, or ours.
    window: u16,
    last_id: u16,
    /// Of those in flight, how many take a place in the window.
    window_used: u16,
    /// Of those in flight, how many come from an earlier connection.
    inherited: usize,
    /// Rows are written.
    durable: bool,
    /// In the order of their first sending.
    in_flight: VecDeque<InFlight>,
    /// Done with before their delivery came, which may still be on its way.
    completed_early: Vec<DeliveryTag>,
    /// Waiting for room.
    pending: SendQueue,
    /// For a client that takes topic aliases.
    aliases: Option<Box<OutboundAliases>>,
}

/// Writes one PUBLISH; `false` if the client takes no such packet.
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
        cx.out.dropped.push(Arc::clone(message));
    }
    sent
}

/// Writes a message as a PUBLISH; `false` if MQTT or the client takes no such packet.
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
    if aliases.is_none() && is_shared(message, options, publish_qos, writer) {
        let form = FORM | u32::from(options.retain);
        let frame = message.frames.get(form, || {
            let properties = fields::properties(message, cx.now.unix_ms);
            let parts = PublishParts {
                retain: options.retain,
                properties: properties.as_deref(),
                ..PublishParts::new(subject.as_bytes(), 0)
            };
            let shared =
                parts.encode_shared(writer.version, payload.map_or(&[], |inner| &inner[..]));
            shared.map_or_else(|_| Bytes::new(), |shared| shared.frame().clone())
        });
        return !frame.is_empty() && writer.publish_shared(&frame, cx);
    }
    let mut properties = match writer.version.is_v5() {
        true => fields::properties(message, cx.now.unix_ms),
        false => None,
    };
    if let Some((_, index)) = options.stream_offset
        && writer.version.is_v5()
    {
        properties
            .get_or_insert_default()
            .user_properties
            .extend(stream_subscription::offset_property(index));
    }
    let plain = PublishParts {
        dup,
        qos: publish_qos,
        retain: options.retain,
        subscription_ids: &options.ids,
        properties: properties.as_deref(),
        ..PublishParts::new(subject.as_bytes(), payload.map_or(0, Bytes::len))
    };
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

/// Sends a delivery that is not acknowledged, unless its time is over.
pub(crate) fn send_once(
    delivery: &Delivery,
    options: &DeliveryOptions,
    aliases: Option<&mut OutboundAliases>,
    writer: PacketWriter,
    cx: &mut Context<'_>,
) {
    let Delivery { message, tag, .. } = delivery;
    if !message.record.is_expired(cx.now.unix_ms)
        && !send(message, options, PublishQos::AtMostOnce, false, aliases, writer, cx)
    {
        cx.out.dropped.push(Arc::clone(message));
    }
    tag.iter().for_each(|tag| cx.settle(*tag));
}

/// Whether all MQTT 5 receivers of a message get the same bytes, and making them is worth keeping:
/// translating properties costs more than everything else about a small packet.
fn is_shared(
    message: &Message,
    options: &DeliveryOptions,
    publish_qos: PublishQos,
    writer: PacketWriter,
) -> bool {
    let record = &message.record;
    let (inner, payload) = (record.properties.as_deref(), record.value.as_ref());
    writer.version.is_v5()
        && publish_qos == PublishQos::AtMostOnce
        && options.ids.is_empty()
        && options.stream_offset.is_none()
        && (inner.is_some() || !record.headers.is_empty() || record.key.is_some())
        && inner.is_none_or(|inner| inner.expires_at_ms.is_none() && inner.reply_to.is_none())
        && payload.is_none_or(|payload| payload.len() <= SHARED_MAX)
}

impl Outgoing {
    /// Nobody else has it, and nobody waited to give it.
    fn is_live(&self) -> bool {
        self.tag.is_none() && self.options.stream_offset.is_none()
    }
}

impl Outbound {
    pub(crate) fn new(window: u16, durable: bool, aliases: Option<Box<OutboundAliases>>) -> Self {
        Self {
            window,
            last_id: 0,
            window_used: 0,
            inherited: 0,
            durable,
            in_flight: VecDeque::new(),
            completed_early: Vec::new(),
            pending: SendQueue::default(),
            aliases,
        }
    }

    /// Sends a delivery, or keeps it until there is room. Without a `shape` no subscription wants it any
    /// more.
    pub(crate) fn deliver(
        &mut self,
        delivery: &Delivery,
        options: Option<DeliveryOptions>,
        limits: &Limits,
        writer: PacketWriter,
        cx: &mut Context<'_>,
    ) {
        let (message, tag) = (&delivery.message, delivery.tag);
        if self.take_completed_early(tag) {
            // After a restart its queue did not know of the delivery when it was settled.
            tag.into_iter().for_each(|tag| cx.settle(tag));
            return self.pump(writer, cx);
        }
        if self.match_inherited(delivery, options.as_ref()) {
            return self.pump(writer, cx);
        }
        let Some(options) = options else {
            return tag.into_iter().for_each(|tag| cx.return_delivery(tag));
        };
        if options.is_unacknowledged() {
            return send_once(delivery, &options, self.aliases.as_deref_mut(), writer, cx);
        }
        let dup = delivery.redelivered && options.qos == Qos::AtLeastOnce;
        let outgoing = Outgoing { message: Arc::clone(message), tag, options, dup, memory: 0 };
        // Last values come no faster than the client takes them.
        if outgoing.is_live() && !delivery.retained && !self.pending.has_capacity(&outgoing, limits)
        {
            cx.out.dropped.push(outgoing.message);
            return;
        }
        self.pending.push(outgoing);
        self.pump(writer, cx);
    }

    /// Whether an earlier connection has begun to send this: then it goes on as it began, whatever
    /// became of the subscription and of the message's time [MQTT-3.10.4-3] [MQTT-4.3.3-7].
    fn match_inherited(&mut self, delivery: &Delivery, options: Option<&DeliveryOptions>) -> bool {
        // Asked of the tags themselves: after a crash nobody knows what was delivered before.
        if delivery.tag.is_none() || self.inherited == 0 {
            return false;
        }
        let known = self.in_flight.iter_mut().find(|known| known.tag == delivery.tag);
        let Some(known) = known else { return false };
        known.delivery_seen = true;
        if known.state == SendState::Expected {
            known.state = SendState::Resend;
            let (qos, shared) = (known.qos, known.shared);
            let none = || DeliveryOptions {
                qos,
                retain: false,
                ids: Vec::new(),
                stream_offset: None,
                shared,
            };
            known.outgoing = Some(Outgoing {
                message: Arc::clone(&delivery.message),
                tag: delivery.tag,
                options: options.cloned().unwrap_or_else(none),
                dup: true,
                memory: 0,
            });
        }
        true
    }

    /// What waits for room.
    pub(crate) fn queue(&self) -> &SendQueue {
        &self.pending
    }

    /// Where a client is in a stream of which it was given all below these places: at the first
    /// message that it has not acknowledged.
    pub(crate) fn acked_offsets(
        &self,
        number: u32,
        mut offsets: Vec<PartitionOffset>,
    ) -> Vec<PartitionOffset> {
        let sent = self.in_flight.iter().filter_map(|sent| sent.outgoing.as_ref());
        for outgoing in sent.chain(self.pending.iter()) {
            let Some((of, found)) = outgoing.options.stream_offset else { continue };
            let mut in_partition =
                offsets.iter_mut().filter(|index| index.partition == found.partition);
            if let Some(index) = in_partition.next().filter(|_| of == number) {
                index.offset = index.offset.min(found.offset);
            }
        }
        offsets
    }

    /// Drops what has not been sent and is not within the client's scope any more.
    pub(crate) fn retain_permitted(
        &mut self,
        scope: &Scope,
        writer: PacketWriter,
        cx: &mut Context<'_>,
    ) {
        let out = |message: &Message| !message.subject().is_none_or(|subject| (scope.0)(subject));
        self.pending.retain(|waiting| {
            let drops = out(&waiting.message);
            if drops {
                waiting.tag.into_iter().for_each(|tag| cx.settle(tag));
            }
            !drops
        });
        // One that is sent again was the client's already, but one that waits for its row was not.
        let storing = |sent: &InFlight| {
            let message = sent.outgoing.as_ref().map(|outgoing| &outgoing.message);
            sent.state == SendState::Storing && message.is_some_and(|message| out(message))
        };
        while let Some(index) = self.in_flight.iter().position(storing) {
            self.finish(index, cx);
        }
        self.pump(writer, cx);
    }

    /// Sends what there is room for.
    fn pump(&mut self, writer: PacketWriter, cx: &mut Context<'_>) {
        while self.window_used < self.window {
            if self.in_flight.len() > usize::from(self.window_used)
                && let Some(index) =
                    self.in_flight.iter().position(|sent| sent.state == SendState::Resend)
            {
                self.window_used += 1;
                self.publish(index, true, writer, cx); // [MQTT-3.3.1-1]
                continue;
            }
            let Some(outgoing) = self.pending.pop() else { break };
            if outgoing.message.record.is_expired(cx.now.unix_ms) && !outgoing.dup {
                // It may have waited long [MQTT-3.3.2-5].
                outgoing.tag.into_iter().for_each(|tag| cx.settle(tag));
                continue;
            }
            self.start(outgoing, writer, cx);
        }
    }

    /// A packet identifier that is not in use [MQTT-2.2.1-4].
    fn free_id(&mut self, cx: &mut Context<'_>) -> PacketId {
        if self.in_flight.len() >= IN_FLIGHT_MAX {
            self.forget_expected(cx);
        }
        loop {
            self.last_id = self.last_id.wrapping_add(1);
            if let Some(id) = PacketId::new(self.last_id)
                && self.find(id).is_none()
            {
                return id;
            }
        }
    }

    /// Gives up the oldest message that has not come again: its log may have let go of it. If it does
    /// come, it is sent as a new one.
    fn forget_expected(&mut self, cx: &mut Context<'_>) {
        let index = self.in_flight.iter().position(|sent| sent.state == SendState::Expected);
        if let Some(lost) = index.and_then(|index| self.in_flight.remove(index)) {
            self.inherited -= 1;
            if lost.qos == Qos::ExactlyOnce {
                // At once: the next message may get this identifier, and a row under it.
                let rows = vec![(resume::outbound_key(lost.id), None)];
                cx.out.send_oneway(Request::PutSessionState(PutSessionState::new(rows)));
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

    fn start(&mut self, outgoing: Outgoing, writer: PacketWriter, cx: &mut Context<'_>) {
        let (id, tag) = (self.free_id(cx), outgoing.tag);
        let DeliveryOptions { qos, shared, .. } = outgoing.options;
        let state = if qos == Qos::ExactlyOnce && self.durable {
            let rows = vec![resume::outbound_row(id, tag, tag.is_none())];
            let token = RequestKind::Sending.request_id(u64::from(id.get()));
            cx.out.send_request(token, Request::PutSessionState(PutSessionState::new(rows)));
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
            // As if it had been delivered [MQTT-3.1.2-25].
            tag.into_iter().for_each(|tag| cx.settle(tag));
            return;
        };
        let kept = state == SendState::Storing || (self.durable && tag.is_none());
        let outgoing = kept.then_some(outgoing);
        self.in_flight.push_back(InFlight {
            id,
            state,
            qos,
            tag,
            inherited: false,
            delivery_seen: true,
            shared,
            outgoing,
        });
        self.window_used += 1;
    }

    /// Sends a message that has its packet identifier and its place in the window.
    fn publish(&mut self, index: usize, dup: bool, writer: PacketWriter, cx: &mut Context<'_>) {
        let Some(sent) = self.in_flight.get_mut(index) else { return };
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

    /// The row of a message is written: it can be sent.
    pub(crate) fn stored(&mut self, id: PacketId, writer: PacketWriter, cx: &mut Context<'_>) {
        let Some(index) = self.find(id) else { return };
        if self.in_flight.get(index).is_some_and(|sent| sent.state == SendState::Storing) {
            self.publish(index, false, writer, cx);
            self.pump(writer, cx);
        }
    }

    /// Takes in a PUBACK.
    pub(crate) fn on_puback(&mut self, id: PacketId, writer: PacketWriter, cx: &mut Context<'_>) {
        let Some(index) = self.find(id) else { return };
        if self.in_flight.get(index).is_some_and(|sent| sent.qos == Qos::AtLeastOnce) {
            self.finish(index, cx);
            self.pump(writer, cx);
        }
    }

    /// Takes in a PUBREC.
    pub(crate) fn on_pubrec(&mut self, ack: &Ack, writer: PacketWriter, cx: &mut Context<'_>) {
        let id = ack.packet_id;
        let index = self.find(id);
        let sent = index.and_then(|index| self.in_flight.get_mut(index));
        let Some((index, sent)) = index.zip(sent).filter(|(_, sent)| sent.expects_pubrec()) else {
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
                match sent.tag.filter(|_| self.durable) {
                    Some(tag) => {
                        let rows = vec![resume::outbound_row(id, Some(tag), true)];
                        let token = RequestKind::Received.request_id(u64::from(id.get()));
                        cx.out.send_request(
                            token,
                            Request::PutSessionState(PutSessionState::new(rows)),
                        );
                    }
                    None if self.is_first_releasing(id) => self.release(id, writer, cx),
                    None => {} // It follows the one before it.
                }
            }
            SendState::Released => {
                writer.send(&Packet::PubRel(Ack::new(id, ReasonCode::Success)), cx)
            }
            SendState::Storing | SendState::Releasing => {} // PUBREL follows.
        }
    }

    fn is_first_releasing(&self, id: PacketId) -> bool {
        let mut releasing = self.in_flight.iter().filter(|sent| sent.state == SendState::Releasing);
        releasing.next().is_some_and(|first| first.id == id)
    }

    /// The row says that the client has the message: let go of it, and of those that were received
    /// after it and have no row to wait for [MQTT-4.6.0-4].
    pub(crate) fn release(&mut self, id: PacketId, writer: PacketWriter, cx: &mut Context<'_>) {
        let Some(index) = self.find(id) else { return };
        let durable = self.durable;
        for sent in self.in_flight.iter_mut().skip(index) {
            if sent.state != SendState::Releasing {
                continue;
            }
            if sent.id != id && durable && sent.tag.is_some() {
                break;
            }
            sent.state = SendState::Released;
            writer.send(&Packet::PubRel(Ack::new(sent.id, ReasonCode::Success)), cx);
        }
    }

    /// Takes in a PUBCOMP.
    pub(crate) fn on_pubcomp(&mut self, id: PacketId, writer: PacketWriter, cx: &mut Context<'_>) {
        let Some(index) = self.find(id) else { return };
        if self.in_flight.get(index).is_some_and(|sent| sent.state == SendState::Released) {
            self.finish(index, cx);
            self.pump(writer, cx);
        }
    }

    /// Whether this delivery is of a message that is done with.
    fn take_completed_early(&mut self, tag: Option<DeliveryTag>) -> bool {
        let index = self.completed_early.iter().position(|passed| Some(*passed) == tag);
        index.map(|index| self.completed_early.swap_remove(index)).is_some()
    }

    /// Frees a packet identifier; the message is done with.
    fn finish(&mut self, index: usize, cx: &mut Context<'_>) {
        let Some(sent) = self.in_flight.remove(index) else { return };
        self.window_used -= u16::from(sent.state.occupies_window());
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

    /// The QoS 2 messages that the client may have got: no other subscriber is to get them
    /// [MQTT-4.8.2-4] [MQTT-4.8.2-5].
    ///
    /// DEVIATES from the latter where a crash ends a session that does not last: it has no rows.
    pub(crate) fn inflight_tags(&self) -> Vec<DeliveryTag> {
        let sent = self.in_flight.iter().filter(|sent| sent.state != SendState::Storing);
        sent.filter(|sent| sent.qos == Qos::ExactlyOnce).filter_map(|sent| sent.tag).collect()
    }

    /// Has the rows of messages removed that were not sent after all, before anyone else may get them.
    pub(crate) fn forget_unsent(&self, cx: &mut Context<'_>) {
        let unsent = self
            .in_flight
            .iter()
            .filter(|sent| sent.state == SendState::Storing && sent.tag.is_some());
        let rows: Vec<_> = unsent.map(|sent| (resume::outbound_key(sent.id), None)).collect();
        if !rows.is_empty() {
            cx.out.send_oneway(Request::PutSessionState(PutSessionState::new(rows)));
        }
    }

    /// What the next connection of the session needs of this one.
    pub(crate) fn take_state(&mut self) -> TakeoverState {
        let in_flight = self.in_flight.drain(..).filter_map(InFlight::into_inherited).collect();
        let mut pending = std::mem::take(&mut self.pending);
        pending.retain(|pending| pending.tag.is_none());
        (self.window_used, self.inherited) = (0, 0);
        TakeoverState { in_flight, pending, last_id: self.last_id, streams: Vec::new() }
    }

    /// Takes over from an earlier connection, and from the rows where they know more.
    pub(crate) fn resume(
        &mut self,
        takeover: TakeoverState,
        mut rows: Vec<(PacketId, Option<DeliveryTag>, bool)>,
        writer: PacketWriter,
        cx: &mut Context<'_>,
    ) {
        self.last_id = takeover.last_id;
        self.in_flight = takeover.in_flight.into();
        self.pending = takeover.pending;
        // Identifiers begin again after a crash, so their order says nothing: places do.
        rows.sort_unstable_by_key(|(id, tag, _)| (*tag, *id));
        if self.last_id == 0 {
            // After a crash. An identifier that is still in use and ahead would be given again as soon
            // as it is free, and the row of the new message would go with that of the old one.
            self.last_id = rows.iter().map(|(id, ..)| id.get()).max().unwrap_or(0);
        }
        for (id, tag, released) in rows {
            if self.find(id).is_none() {
                let state = if released { SendState::Released } else { SendState::Expected };
                let qos = Qos::ExactlyOnce;
                let (inherited, delivery_seen, shared) = (true, false, false);
                let sent = InFlight {
                    id,
                    state,
                    qos,
                    tag,
                    inherited,
                    delivery_seen,
                    shared,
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
    /// Whether a PUBREC can be for it.
    fn expects_pubrec(&self) -> bool {
        self.qos == Qos::ExactlyOnce
    }

    /// The state that the next connection begins with.
    fn into_inherited(mut self) -> Option<Self> {
        self.state = match self.state {
            // See `forget_unsent`.
            SendState::Storing if self.tag.is_some() => return None,
            SendState::Releasing | SendState::Released => SendState::Released,
            SendState::Expected | SendState::Resend | SendState::Published
                if self.tag.is_some() =>
            {
                if self.shared && self.qos == Qos::AtLeastOnce {
                    return None; // Any member may get it now; if it is this one, then as a new message.
                }
                self.outgoing = None;
                SendState::Expected
            }
            SendState::Storing | SendState::Expected | SendState::Resend | SendState::Published => {
                SendState::Resend
            }
        };
        (self.inherited, self.delivery_seen) = (true, false);
        Some(self)
    }
}
