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

mod waiting;

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use model::fields::Origin;
use model::limits::Limits;
use mqtt_codec::publish::Assurance;
use mqtt_codec::{Ack, Packet, PacketId, PublishParts, Qos, ReasonCode};
use protocol::{Delivery, Message, Place, Remember, Request, Scope, Tag};

use crate::aliases::Aliases;
use crate::fields;
use crate::replay;
use crate::resume::{self, Parting};
use crate::subscriptions::Shape;
use crate::turn::{Asked, Link, Turn};
pub(crate) use waiting::Waiting;

/// Most QoS 1 and 2 messages in flight to a client, whatever it would take.
pub(crate) const WINDOW_MAX: u16 = 256;

/// Most packet identifiers in use, with those of earlier connections: all are looked through.
const IN_FLIGHT_MAX: usize = 4 * WINDOW_MAX as usize;

/// Places to this number are kept while nothing is in flight.
const PLACES_KEPT: usize = 4;

/// Payloads to this length are encoded with their packet for all receivers; longer ones are shared
/// by themselves anyway.
const SHARED_MAX: usize = 1024;

/// The form of an MQTT 5 packet without anything of its receiver's in it; the lowest bit is RETAIN.
const FORM: u32 = (Origin::Mqtt as u32) << 24 | 5 << 8;

/// One message on its way out.
#[derive(Debug)]
pub(crate) struct Outgoing {
    message: Arc<Message>,
    tag: Option<Tag>,
    shape: Shape,
    dup: bool,
    /// What it holds in memory while it waits.
    memory: u32,
}

/// One packet identifier in use.
#[derive(Debug)]
pub(crate) struct InFlight {
    id: PacketId,
    step: Step,
    qos: Qos,
    tag: Option<Tag>,
    /// It comes from an earlier connection.
    inherited: bool,
    /// Its delivery has come to this one.
    met: bool,
    /// See [`Shape::shared`].
    shared: bool,
    /// The message, while it may have to be sent again and nobody else has it.
    outgoing: Option<Outgoing>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// Sent by an earlier connection; the broker has yet to deliver it again.
    Expected,
    /// To be sent again under its old identifier.
    Waiting,
    /// Its row is being written.
    Storing,
    /// Sent.
    Published,
    /// The client has it; its row is being changed.
    Releasing,
    /// The client has it, and has been told to let go.
    Released,
}

impl Step {
    /// Whether it takes a place in the client's window.
    const fn is_open(self) -> bool {
        match self {
            Self::Storing | Self::Published | Self::Releasing | Self::Released => true,
            Self::Expected | Self::Waiting => false,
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
    open: u16,
    /// Of those in flight, how many come from an earlier connection.
    inherited: usize,
    /// Rows are written.
    durable: bool,
    /// In the order of their first sending.
    in_flight: VecDeque<InFlight>,
    /// Done with before their delivery came, which may still be on its way.
    passed: Vec<Tag>,
    /// Waiting for room.
    pending: Waiting,
    /// For a client that takes topic aliases.
    aliases: Option<Box<Aliases>>,
}

/// Writes one PUBLISH; `false` if the client takes no such packet.
fn write(
    outgoing: &Outgoing,
    assurance: Assurance,
    dup: bool,
    aliases: Option<&mut Aliases>,
    link: Link,
    turn: &mut Turn<'_>,
) -> bool {
    let Outgoing { message, shape, .. } = outgoing;
    let sent = send(message, shape, assurance, dup, aliases, link, turn);
    if !sent {
        turn.out.dropped.push(Arc::clone(message));
    }
    sent
}

/// Writes a message as a PUBLISH; `false` if MQTT or the client takes no such packet.
fn send(
    message: &Message,
    shape: &Shape,
    assurance: Assurance,
    dup: bool,
    aliases: Option<&mut Aliases>,
    link: Link,
    turn: &mut Turn<'_>,
) -> bool {
    let Some(subject) = message.subject().filter(|subject| !subject.is_none()) else {
        return false;
    };
    let payload = message.record.value.as_ref();
    if aliases.is_none() && is_shared(message, shape, assurance, link) {
        let form = FORM | u32::from(shape.retain);
        let frame = message.frames.get(form, || {
            let properties = fields::properties(message, turn.now.unix_ms);
            let parts = PublishParts {
                retain: shape.retain,
                properties: properties.as_deref(),
                ..PublishParts::new(subject.as_bytes(), 0)
            };
            let shared = parts.encode_shared(link.version, payload.map_or(&[], |own| &own[..]));
            shared.map_or_else(|_| Bytes::new(), |shared| shared.frame().clone())
        });
        return !frame.is_empty() && link.publish_shared(&frame, turn);
    }
    let mut properties = match link.version.is_v5() {
        true => fields::properties(message, turn.now.unix_ms),
        false => None,
    };
    if let Some((_, place)) = shape.found
        && link.version.is_v5()
    {
        properties.get_or_insert_default().user_properties.extend(replay::found_at(place));
    }
    let plain = PublishParts {
        dup,
        assurance,
        retain: shape.retain,
        subscription_ids: &shape.ids,
        properties: properties.as_deref(),
        ..PublishParts::new(subject.as_bytes(), payload.map_or(0, Bytes::len))
    };
    if let Some(aliases) = aliases
        && let Some(alias) = aliases.of(plain.topic)
    {
        let topic = if alias.is_known { &[] } else { plain.topic };
        let parts = PublishParts { topic, topic_alias: Some(alias.number), ..plain };
        if link.publish(&parts, payload, turn) {
            if !alias.is_known {
                aliases.told(alias, plain.topic);
            }
            return true;
        }
    }
    link.publish(&plain, payload, turn)
}

/// Sends a delivery that is not acknowledged, unless its time is over.
pub(crate) fn send_once(
    delivery: &Delivery,
    shape: &Shape,
    aliases: Option<&mut Aliases>,
    link: Link,
    turn: &mut Turn<'_>,
) {
    let Delivery { message, tag, .. } = delivery;
    if !message.record.is_expired(turn.now.unix_ms)
        && !send(message, shape, Assurance::AtMostOnce, false, aliases, link, turn)
    {
        turn.out.dropped.push(Arc::clone(message));
    }
    tag.iter().for_each(|tag| turn.settle(*tag));
}

/// Whether all MQTT 5 receivers of a message get the same bytes, and making them is worth keeping:
/// translating properties costs more than everything else about a small packet.
fn is_shared(message: &Message, shape: &Shape, assurance: Assurance, link: Link) -> bool {
    let record = &message.record;
    let (own, payload) = (record.properties.as_deref(), record.value.as_ref());
    link.version.is_v5()
        && assurance == Assurance::AtMostOnce
        && shape.ids.is_empty()
        && shape.found.is_none()
        && (own.is_some() || !record.headers.is_empty() || record.key.is_some())
        && own.is_none_or(|own| own.expires_at_ms.is_none() && own.reply_to.is_none())
        && payload.is_none_or(|payload| payload.len() <= SHARED_MAX)
}

impl Outgoing {
    /// Nobody else has it, and nobody waited to give it.
    fn is_live(&self) -> bool {
        self.tag.is_none() && self.shape.found.is_none()
    }
}

impl Outbound {
    pub(crate) fn new(window: u16, durable: bool, aliases: Option<Box<Aliases>>) -> Self {
        Self {
            window,
            last_id: 0,
            open: 0,
            inherited: 0,
            durable,
            in_flight: VecDeque::new(),
            passed: Vec::new(),
            pending: Waiting::default(),
            aliases,
        }
    }

    /// Sends a delivery, or keeps it until there is room. Without a `shape` no subscription wants it any
    /// more.
    pub(crate) fn deliver(
        &mut self,
        delivery: &Delivery,
        shape: Option<Shape>,
        limits: &Limits,
        link: Link,
        turn: &mut Turn<'_>,
    ) {
        let (message, tag) = (&delivery.message, delivery.tag);
        if self.has_passed(tag) {
            // After a restart its queue did not know of the delivery when it was settled.
            tag.into_iter().for_each(|tag| turn.settle(tag));
            return self.pump(link, turn);
        }
        if self.has_begun(delivery, shape.as_ref()) {
            return self.pump(link, turn);
        }
        let Some(shape) = shape else {
            return tag.into_iter().for_each(|tag| turn.give_back(tag));
        };
        if shape.is_unacknowledged() {
            return send_once(delivery, &shape, self.aliases.as_deref_mut(), link, turn);
        }
        let dup = delivery.redelivered && shape.qos == Qos::AtLeastOnce;
        let outgoing = Outgoing { message: Arc::clone(message), tag, shape, dup, memory: 0 };
        // Last values come no faster than the client takes them.
        if outgoing.is_live() && !delivery.last_value && !self.pending.has_room(&outgoing, limits) {
            turn.out.dropped.push(outgoing.message);
            return;
        }
        self.pending.push(outgoing);
        self.pump(link, turn);
    }

    /// Whether an earlier connection has begun to send this: then it goes on as it began, whatever
    /// became of the subscription and of the message's time [MQTT-3.10.4-3] [MQTT-4.3.3-7].
    fn has_begun(&mut self, delivery: &Delivery, shape: Option<&Shape>) -> bool {
        // Asked of the tags themselves: after a crash nobody knows what was delivered before.
        if delivery.tag.is_none() || self.inherited == 0 {
            return false;
        }
        let known = self.in_flight.iter_mut().find(|known| known.tag == delivery.tag);
        let Some(known) = known else { return false };
        known.met = true;
        if known.step == Step::Expected {
            known.step = Step::Waiting;
            let (qos, shared) = (known.qos, known.shared);
            let none = || Shape { qos, retain: false, ids: Vec::new(), found: None, shared };
            known.outgoing = Some(Outgoing {
                message: Arc::clone(&delivery.message),
                tag: delivery.tag,
                shape: shape.cloned().unwrap_or_else(none),
                dup: true,
                memory: 0,
            });
        }
        true
    }

    /// What waits for room.
    pub(crate) fn waiting(&self) -> &Waiting {
        &self.pending
    }

    /// Where a client is in a stream of which it was given all below these places: at the first
    /// message that it has not acknowledged.
    pub(crate) fn reached(&self, number: u32, mut places: Vec<Place>) -> Vec<Place> {
        let sent = self.in_flight.iter().filter_map(|sent| sent.outgoing.as_ref());
        for outgoing in sent.chain(self.pending.iter()) {
            let Some((of, found)) = outgoing.shape.found else { continue };
            let mut his = places.iter_mut().filter(|place| place.partition == found.partition);
            if let Some(place) = his.next().filter(|_| of == number) {
                place.offset = place.offset.min(found.offset);
            }
        }
        places
    }

    /// Drops what has not been sent and is not within the client's scope any more.
    pub(crate) fn narrow(&mut self, scope: &Scope, link: Link, turn: &mut Turn<'_>) {
        let out = |message: &Message| !message.subject().is_none_or(|subject| (scope.0)(subject));
        self.pending.retain(|waiting| {
            let drops = out(&waiting.message);
            if drops {
                waiting.tag.into_iter().for_each(|tag| turn.settle(tag));
            }
            !drops
        });
        // One that is sent again was the client's already, but one that waits for its row was not.
        let storing = |sent: &InFlight| {
            let message = sent.outgoing.as_ref().map(|outgoing| &outgoing.message);
            sent.step == Step::Storing && message.is_some_and(|message| out(message))
        };
        while let Some(place) = self.in_flight.iter().position(storing) {
            self.finish(place, turn);
        }
        self.pump(link, turn);
    }

    /// Sends what there is room for.
    fn pump(&mut self, link: Link, turn: &mut Turn<'_>) {
        while self.open < self.window {
            if self.in_flight.len() > usize::from(self.open)
                && let Some(place) =
                    self.in_flight.iter().position(|sent| sent.step == Step::Waiting)
            {
                self.open += 1;
                self.publish(place, true, link, turn); // [MQTT-3.3.1-1]
                continue;
            }
            let Some(outgoing) = self.pending.pop() else { break };
            if outgoing.message.record.is_expired(turn.now.unix_ms) && !outgoing.dup {
                // It may have waited long [MQTT-3.3.2-5].
                outgoing.tag.into_iter().for_each(|tag| turn.settle(tag));
                continue;
            }
            self.start(outgoing, link, turn);
        }
    }

    /// A packet identifier that is not in use [MQTT-2.2.1-4].
    fn free_id(&mut self, turn: &mut Turn<'_>) -> PacketId {
        if self.in_flight.len() >= IN_FLIGHT_MAX {
            self.forget_expected(turn);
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
    fn forget_expected(&mut self, turn: &mut Turn<'_>) {
        let place = self.in_flight.iter().position(|sent| sent.step == Step::Expected);
        if let Some(lost) = place.and_then(|place| self.in_flight.remove(place)) {
            self.inherited -= 1;
            if lost.qos == Qos::ExactlyOnce {
                // At once: the next message may get this identifier, and a row under it.
                let rows = vec![(resume::outbound_key(lost.id), None)];
                turn.out.tell(Request::Remember(Remember::new(rows)));
            }
        }
    }

    fn find(&self, id: PacketId) -> Option<usize> {
        self.in_flight.iter().position(|sent| sent.id == id)
    }

    fn assurance(id: PacketId, qos: Qos) -> Assurance {
        match qos {
            Qos::AtMostOnce => Assurance::AtMostOnce,
            Qos::AtLeastOnce => Assurance::AtLeastOnce(id),
            Qos::ExactlyOnce => Assurance::ExactlyOnce(id),
        }
    }

    fn start(&mut self, outgoing: Outgoing, link: Link, turn: &mut Turn<'_>) {
        let (id, tag) = (self.free_id(turn), outgoing.tag);
        let Shape { qos, shared, .. } = outgoing.shape;
        let step = if qos == Qos::ExactlyOnce && self.durable {
            let rows = vec![resume::outbound_row(id, tag, tag.is_none())];
            let token = Asked::Sending.token(u64::from(id.get()));
            turn.out.ask(token, Request::Remember(Remember::new(rows)));
            Step::Storing
        } else if write(
            &outgoing,
            Self::assurance(id, qos),
            outgoing.dup,
            self.aliases.as_deref_mut(),
            link,
            turn,
        ) {
            Step::Published
        } else {
            // As if it had been delivered [MQTT-3.1.2-25].
            tag.into_iter().for_each(|tag| turn.settle(tag));
            return;
        };
        let kept = step == Step::Storing || (self.durable && tag.is_none());
        let outgoing = kept.then_some(outgoing);
        self.in_flight.push_back(InFlight {
            id,
            step,
            qos,
            tag,
            inherited: false,
            met: true,
            shared,
            outgoing,
        });
        self.open += 1;
    }

    /// Sends a message that has its packet identifier and its place in the window.
    fn publish(&mut self, place: usize, dup: bool, link: Link, turn: &mut Turn<'_>) {
        let Some(sent) = self.in_flight.get_mut(place) else { return };
        sent.step = Step::Published;
        let assurance = Self::assurance(sent.id, sent.qos);
        let done = match &sent.outgoing {
            Some(outgoing) => {
                write(outgoing, assurance, dup, self.aliases.as_deref_mut(), link, turn)
            }
            None => false,
        };
        if sent.tag.is_some() {
            sent.outgoing = None;
        }
        if !done {
            self.finish(place, turn);
        }
    }

    /// The row of a message is written: it can be sent.
    pub(crate) fn stored(&mut self, id: PacketId, link: Link, turn: &mut Turn<'_>) {
        let Some(place) = self.find(id) else { return };
        if self.in_flight.get(place).is_some_and(|sent| sent.step == Step::Storing) {
            self.publish(place, false, link, turn);
            self.pump(link, turn);
        }
    }

    /// Takes in a PUBACK.
    pub(crate) fn acknowledged(&mut self, id: PacketId, link: Link, turn: &mut Turn<'_>) {
        let Some(place) = self.find(id) else { return };
        if self.in_flight.get(place).is_some_and(|sent| sent.qos == Qos::AtLeastOnce) {
            self.finish(place, turn);
            self.pump(link, turn);
        }
    }

    /// Takes in a PUBREC.
    pub(crate) fn received(&mut self, ack: &Ack, link: Link, turn: &mut Turn<'_>) {
        let id = ack.packet_id;
        let place = self.find(id);
        let sent = place.and_then(|place| self.in_flight.get_mut(place));
        let Some((place, sent)) = place.zip(sent).filter(|(_, sent)| sent.is_received()) else {
            let unknown = Ack::new(id, ReasonCode::PacketIdentifierNotFound);
            return link.send(&Packet::PubRel(unknown), turn);
        };
        match sent.step {
            Step::Published | Step::Expected | Step::Waiting if ack.code.is_failure() => {
                self.finish(place, turn); // [MQTT-4.3.3-4]
                self.pump(link, turn);
            }
            Step::Published | Step::Expected | Step::Waiting => {
                self.open += u16::from(!sent.step.is_open());
                sent.outgoing = None;
                sent.step = Step::Releasing;
                match sent.tag.filter(|_| self.durable) {
                    Some(tag) => {
                        let rows = vec![resume::outbound_row(id, Some(tag), true)];
                        let token = Asked::Received.token(u64::from(id.get()));
                        turn.out.ask(token, Request::Remember(Remember::new(rows)));
                    }
                    None if self.is_first_releasing(id) => self.release(id, link, turn),
                    None => {} // It follows the one before it.
                }
            }
            Step::Released => link.send(&Packet::PubRel(Ack::new(id, ReasonCode::Success)), turn),
            Step::Storing | Step::Releasing => {} // PUBREL follows.
        }
    }

    fn is_first_releasing(&self, id: PacketId) -> bool {
        let mut releasing = self.in_flight.iter().filter(|sent| sent.step == Step::Releasing);
        releasing.next().is_some_and(|first| first.id == id)
    }

    /// The row says that the client has the message: let go of it, and of those that were received
    /// after it and have no row to wait for [MQTT-4.6.0-4].
    pub(crate) fn release(&mut self, id: PacketId, link: Link, turn: &mut Turn<'_>) {
        let Some(place) = self.find(id) else { return };
        let durable = self.durable;
        for sent in self.in_flight.iter_mut().skip(place) {
            if sent.step != Step::Releasing {
                continue;
            }
            if sent.id != id && durable && sent.tag.is_some() {
                break;
            }
            sent.step = Step::Released;
            link.send(&Packet::PubRel(Ack::new(sent.id, ReasonCode::Success)), turn);
        }
    }

    /// Takes in a PUBCOMP.
    pub(crate) fn completed(&mut self, id: PacketId, link: Link, turn: &mut Turn<'_>) {
        let Some(place) = self.find(id) else { return };
        if self.in_flight.get(place).is_some_and(|sent| sent.step == Step::Released) {
            self.finish(place, turn);
            self.pump(link, turn);
        }
    }

    /// Whether this delivery is of a message that is done with.
    fn has_passed(&mut self, tag: Option<Tag>) -> bool {
        let place = self.passed.iter().position(|passed| Some(*passed) == tag);
        place.map(|place| self.passed.swap_remove(place)).is_some()
    }

    /// Frees a packet identifier; the message is done with.
    fn finish(&mut self, place: usize, turn: &mut Turn<'_>) {
        let Some(sent) = self.in_flight.remove(place) else { return };
        self.open -= u16::from(sent.step.is_open());
        self.inherited -= usize::from(sent.inherited);
        self.passed.extend(sent.tag.filter(|_| !sent.met));
        if let Some(tag) = sent.tag {
            turn.settle(tag);
        }
        if self.durable && sent.qos == Qos::ExactlyOnce {
            turn.forget(resume::outbound_key(sent.id));
        }
        if self.in_flight.is_empty() && self.in_flight.capacity() > PLACES_KEPT {
            self.in_flight.shrink_to(PLACES_KEPT);
        }
    }

    /// The QoS 2 messages that the client may have got: no other subscriber is to get them
    /// [MQTT-4.8.2-4] [MQTT-4.8.2-5].
    ///
    /// DEVIATES from the latter where a crash ends a session that does not last: it has no rows.
    pub(crate) fn half_sent(&self) -> Vec<Tag> {
        let sent = self.in_flight.iter().filter(|sent| sent.step != Step::Storing);
        sent.filter(|sent| sent.qos == Qos::ExactlyOnce).filter_map(|sent| sent.tag).collect()
    }

    /// Has the rows of messages removed that were not sent after all, before anyone else may get them.
    pub(crate) fn forget_unsent(&self, turn: &mut Turn<'_>) {
        let unsent =
            self.in_flight.iter().filter(|sent| sent.step == Step::Storing && sent.tag.is_some());
        let rows: Vec<_> = unsent.map(|sent| (resume::outbound_key(sent.id), None)).collect();
        if !rows.is_empty() {
            turn.out.tell(Request::Remember(Remember::new(rows)));
        }
    }

    /// What the next connection of the session needs of this one.
    pub(crate) fn part(&mut self) -> Parting {
        let in_flight = self.in_flight.drain(..).filter_map(InFlight::part).collect();
        let mut pending = std::mem::take(&mut self.pending);
        pending.retain(|pending| pending.tag.is_none());
        (self.open, self.inherited) = (0, 0);
        Parting { in_flight, pending, last_id: self.last_id, replays: Vec::new() }
    }

    /// Takes over from an earlier connection, and from the rows where they know more.
    pub(crate) fn resume(
        &mut self,
        parting: Parting,
        mut rows: Vec<(PacketId, Option<Tag>, bool)>,
        link: Link,
        turn: &mut Turn<'_>,
    ) {
        self.last_id = parting.last_id;
        self.in_flight = parting.in_flight.into();
        self.pending = parting.pending;
        // Identifiers begin again after a crash, so their order says nothing: places do.
        rows.sort_unstable_by_key(|(id, tag, _)| (*tag, *id));
        if self.last_id == 0 {
            // After a crash. An identifier that is still in use and ahead would be given again as soon
            // as it is free, and the row of the new message would go with that of the old one.
            self.last_id = rows.iter().map(|(id, ..)| id.get()).max().unwrap_or(0);
        }
        for (id, tag, released) in rows {
            if self.find(id).is_none() {
                let step = if released { Step::Released } else { Step::Expected };
                let qos = Qos::ExactlyOnce;
                let (inherited, met, shared) = (true, false, false);
                let sent = InFlight { id, step, qos, tag, inherited, met, shared, outgoing: None };
                self.in_flight.push_back(sent);
            }
        }
        self.inherited = self.in_flight.len();
        // [MQTT-4.4.0-1]
        for sent in self.in_flight.iter().filter(|sent| sent.step == Step::Released) {
            self.open += 1;
            link.send(&Packet::PubRel(Ack::new(sent.id, ReasonCode::Success)), turn);
        }
        self.pump(link, turn);
    }
}

impl InFlight {
    /// Whether a PUBREC can be for it.
    fn is_received(&self) -> bool {
        self.qos == Qos::ExactlyOnce
    }

    /// The state that the next connection begins with.
    fn part(mut self) -> Option<Self> {
        self.step = match self.step {
            // See `forget_unsent`.
            Step::Storing if self.tag.is_some() => return None,
            Step::Releasing | Step::Released => Step::Released,
            Step::Expected | Step::Waiting | Step::Published if self.tag.is_some() => {
                if self.shared && self.qos == Qos::AtLeastOnce {
                    return None; // Any member may get it now; if it is this one, then as a new message.
                }
                self.outgoing = None;
                Step::Expected
            }
            Step::Storing | Step::Expected | Step::Waiting | Step::Published => Step::Waiting,
        };
        (self.inherited, self.met) = (true, false);
        Some(self)
    }
}
