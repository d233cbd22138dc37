//! A connection that stands: which packet goes where, and what is left when it ends.

use std::time::Instant;

use model::limits::Limits;
use mqtt_codec::{Disconnect, Packet, PacketId, Publish, ReasonCode, Subscription};
use protocol::{
    Claimed, Close, Delivery, DurableSubscription, Expiry, Followed, Handover, Matched, Outbox,
    Refusal, Release, Remember, Reply, Request, Start, Token,
};

use crate::aliases::Aliases;
use crate::inbound::Inbound;
use crate::keep_alive::KeepAlive;
use crate::outbound::{self, Outbound};
use crate::proving::Proving;
use crate::replay::{self, REPLAYS_MAX, Replay, Replays, WAITING_MAX};
use crate::resume::{self, Parting, Row};
use crate::subscribing::{self, Answers, Scope};
use crate::subscriptions::{Grant, Shape, Subscriptions, Wanted};
use crate::turn::{Asked, Ending, Link, Turn};
use crate::will::Will;

const NOT_REMEMBERED: &str = "storage takes no writes";

/// A connection after CONNACK.
#[derive(Debug)]
pub(crate) struct Open {
    link: Link,
    pub(crate) keep_alive: KeepAlive,
    expiry: Expiry,
    will: Option<Box<Will>>,
    subscriptions: Subscriptions,
    /// There while the client waits for any.
    answers: Option<Box<Answers>>,
    /// Most QoS 1 and 2 messages in flight to the client.
    window: u16,
    /// `None` before the client publishes anything.
    inbound: Option<Box<Inbound>>,
    /// `None` before it is sent anything that it acknowledges, or by an alias.
    outbound: Option<Box<Outbound>>,
    proving: Option<Box<Proving>>,
    /// Streams that the client follows.
    replays: Replays,
}

/// What CONNECT settled.
#[derive(Debug)]
pub(crate) struct Terms {
    pub(crate) link: Link,
    pub(crate) keep_alive_secs: u16,
    pub(crate) expiry: Expiry,
    pub(crate) will: Option<Box<Will>>,
    /// Most QoS 1 and 2 messages in flight to the client.
    pub(crate) window: u16,
    /// The client's Topic Alias Maximum.
    pub(crate) topic_alias_maximum: u16,
    /// How it proves who it is, if not by a password.
    pub(crate) proving: Option<Box<Proving>>,
}

impl Open {
    pub(crate) fn new(terms: Terms, now: Instant) -> Self {
        let Terms { link, keep_alive_secs, expiry, will, window, topic_alias_maximum, proving } =
            terms;
        let durable = expiry.is_durable();
        let outbound = Aliases::new(topic_alias_maximum)
            .map(|aliases| Box::new(Outbound::new(window, durable, Some(aliases))));
        Self {
            link,
            keep_alive: KeepAlive::new(keep_alive_secs, now),
            expiry,
            will,
            subscriptions: Subscriptions::default(),
            answers: None,
            window,
            inbound: None,
            outbound,
            proving,
            replays: Replays::default(),
        }
    }

    pub(crate) fn link(&self) -> Link {
        self.link
    }

    /// Whether the client has a subscription with this filter.
    pub(crate) fn is_subscribed(&self, filter: &[u8]) -> bool {
        self.subscriptions.contains(filter)
    }

    /// The filter of a subscription, and how it was granted.
    pub(crate) fn subscription(&self, number: u32) -> Option<(&[u8], Grant)> {
        self.subscriptions.text(number).zip(self.subscriptions.grant(number))
    }

    fn durable(&self) -> bool {
        self.expiry.is_durable()
    }

    fn inbound(&mut self) -> &mut Inbound {
        self.inbound.get_or_insert_with(|| Box::new(Inbound::new(self.link.version)))
    }

    fn outbound(&mut self) -> &mut Outbound {
        let (window, durable) = (self.window, self.expiry.is_durable());
        self.outbound.get_or_insert_with(|| Box::new(Outbound::new(window, durable, None)))
    }

    /// Goes on where the session's last connection ended.
    pub(crate) fn resume(&mut self, claimed: Claimed, limits: &Limits, turn: &mut Turn<'_>) {
        let Claimed { subscriptions, memory, handover, .. } = claimed;
        for DurableSubscription { number, filter, group, memo } in subscriptions {
            let grant = Grant::read(&memo).map(|(grant, _)| grant);
            let exclusive = grant.is_some_and(|grant| grant.exclusive);
            let text = Wanted::text(&filter, group.as_ref(), exclusive);
            let restored = grant
                .zip(text)
                .is_some_and(|(grant, text)| self.subscriptions.restore(number, text, grant));
            if !restored {
                turn.out.tell(Request::Unsubscribe(number));
            }
        }
        let parting = handover.and_then(|handover| handover.0.downcast::<Parting>().ok());
        let mut parting = parting.map(|parting| *parting).unwrap_or_default();
        // What the last connection knew is more than what it wrote down.
        let mut replays = std::mem::take(&mut parting.replays);
        let mut sent = Vec::new();
        for (key, value) in memory {
            match Row::read(&key, &value) {
                Some(Row::Inbound { id, content }) => self.inbound().qos2.restore(id, content),
                Some(Row::Outbound { id, tag, released }) => sent.push((id, tag, released)),
                Some(Row::Subscription { number, grant, text }) => {
                    self.subscribe_again(number, grant, text, limits, turn);
                }
                Some(Row::Places { number, places }) => {
                    if replays.iter().all(|(known, _)| *known != number) {
                        replays.push((number, places));
                    }
                }
                None => turn.forget(key),
            }
        }
        for (number, places) in replays {
            let text = self.subscriptions.text(number);
            if let Some(replay) = text.and_then(|text| Replay::at(number, text, places)) {
                self.replays.push(replay);
            }
        }
        if !parting.is_empty() || !sent.is_empty() {
            let link = self.link;
            self.outbound().resume(parting, sent, link, turn);
        }
    }

    /// A QoS 0 subscription is live only: the broker forgot it with the last connection.
    fn subscribe_again(
        &mut self,
        number: u32,
        grant: Grant,
        text: Box<[u8]>,
        limits: &Limits,
        turn: &mut Turn<'_>,
    ) {
        let wanted = Wanted::read(&text);
        if (wanted.is_some() || replay::is_stream(&text))
            && self.subscriptions.len() < limits.subscriptions
            && self.subscriptions.restore(number, text, grant)
            && let Some(wanted) = wanted
        {
            turn.out.tell(subscribing::subscribe(number, wanted, grant, false, Start::Now));
        }
    }

    /// Subscribes the client to what it need not ask for.
    pub(crate) fn give(
        &mut self,
        subscriptions: &[Subscription],
        limits: &Limits,
        turn: &mut Turn<'_>,
    ) {
        if !subscriptions.is_empty() {
            let scope = Scope { link: self.link, durable: self.durable(), limits };
            let answers = self.answers.get_or_insert_default();
            answers.give(subscriptions, &mut self.subscriptions, scope, turn);
        }
    }

    /// Takes in a packet.
    pub(crate) fn packet(
        &mut self,
        packet: Packet,
        limits: &Limits,
        turn: &mut Turn<'_>,
    ) -> Result<(), Ending> {
        let link = self.link;
        match packet {
            Packet::Publish(publish) => return self.publish(publish, limits, turn),
            Packet::PubAck(ack) => self.outbound().acknowledged(ack.packet_id, link, turn),
            Packet::PubRec(ack) => self.outbound().received(&ack, link, turn),
            Packet::PubComp(ack) => self.outbound().completed(ack.packet_id, link, turn),
            Packet::PubRel(ack) => {
                let durable = self.durable();
                self.inbound().release(ack.packet_id, link, durable, turn);
            }
            Packet::Subscribe(mut subscribe) => {
                if link.is_bridge {
                    subscribing::as_bridge(&mut subscribe.subscriptions);
                }
                let scope = Scope { link, durable: self.durable(), limits };
                let answers = self.answers.get_or_insert_default();
                return answers.subscribe(&subscribe, &mut self.subscriptions, scope, turn);
            }
            Packet::Unsubscribe(unsubscribe) => {
                let scope = Scope { link, durable: self.durable(), limits };
                let answers = self.answers.get_or_insert_default();
                answers.unsubscribe(&unsubscribe, &mut self.subscriptions, scope, turn);
            }
            Packet::PingReq => link.send(&Packet::PingResp, turn), // [MQTT-3.12.4-1]
            Packet::Disconnect(disconnect) => return self.disconnect(&disconnect),
            Packet::Connect(_) => return unexpected("a second CONNECT"), // [MQTT-3.1.0-2]
            Packet::Auth(auth) => match &mut self.proving {
                Some(proving) => return proving.packet(&auth, link, turn),
                None => return unexpected("AUTH without an authentication method"),
            },
            Packet::ConnAck(_) => return unexpected("CONNACK from a client"),
            Packet::SubAck(_) => return unexpected("SUBACK from a client"),
            Packet::UnsubAck(_) => return unexpected("UNSUBACK from a client"),
            Packet::PingResp => return unexpected("PINGRESP from a client"),
        }
        Ok(())
    }

    fn publish(
        &mut self,
        publish: Publish,
        limits: &Limits,
        turn: &mut Turn<'_>,
    ) -> Result<(), Ending> {
        let (link, durable) = (self.link, self.durable());
        self.inbound().publish(publish, link, durable, limits, turn)
    }

    /// Takes in a DISCONNECT: only a normal one deletes the will [MQTT-3.14.4-3].
    fn disconnect(&mut self, disconnect: &Disconnect) -> Result<(), Ending> {
        let expiry = disconnect.properties.as_ref().and_then(|own| own.session_expiry_secs);
        if let Some(secs) = expiry {
            if !self.durable() && secs != 0 {
                let why = "a session expiry where CONNECT had none"; // §3.14.2.2.2
                return unexpected(why);
            }
            self.expiry = expiry_of(secs);
        }
        if disconnect.code == ReasonCode::Success {
            self.will = None;
        }
        Err(Ending::Close(Close::Done))
    }

    /// Takes in an answer of the broker.
    pub(crate) fn reply(
        &mut self,
        token: Token,
        reply: Reply,
        limits: &Limits,
        turn: &mut Turn<'_>,
    ) -> Result<(), Ending> {
        let link = self.link;
        let Some((asked, number)) = Asked::of(token) else { return Ok(()) };
        if asked == Asked::Proof {
            return self.proven(reply, turn);
        }
        if let Reply::Followed(followed) = reply {
            match asked == Asked::Item {
                true => self.follow(number, followed, turn),
                false => self.followed(followed, limits, turn),
            }
            return Ok(());
        }
        let reply = &reply;
        let id = PacketId::new((number & 0xFFFF) as u16);
        match (asked, id) {
            (Asked::Publish, _) => return self.inbound().answered(number, reply, link, turn),
            (Asked::Replay, _) => {
                if let Reply::Refused(_) = reply {
                    self.unfollow((number & u64::from(u32::MAX)) as u32, turn);
                }
            }
            (Asked::Item | Asked::Rows, _) => {
                self.answered(number, asked == Asked::Item, reply, turn);
            }
            // PUBCOMP frees the identifier: with its receipt still there, the next message under it
            // would be taken for a repeat after a restart. The client asks again.
            (Asked::Released, Some(_)) if matches!(reply, Reply::Refused(_)) => {
                return Err(Ending::Refused(ReasonCode::ServerBusy, NOT_REMEMBERED));
            }
            (Asked::Sending | Asked::Received, Some(_)) if is_lost(reply) => {
                return Err(Ending::Refused(ReasonCode::ServerBusy, NOT_REMEMBERED));
            }
            (Asked::Released, Some(id)) => self.inbound().released(id, link, turn),
            // What cannot be remembered for want of room is done all the same, within this run:
            // settling it is what makes room.
            (Asked::Sending, Some(id)) => self.outbound().stored(id, link, turn),
            (Asked::Received, Some(id)) => self.outbound().release(id, link, turn),
            (Asked::Released | Asked::Sending | Asked::Received, None)
            | (Asked::Claim | Asked::Proof, _) => {
                debug_assert!(false, "no such request");
            }
        }
        Ok(())
    }

    /// The broker has answered for a part of a SUBSCRIBE or UNSUBSCRIBE.
    fn answered(&mut self, number: u64, is_item: bool, reply: &Reply, turn: &mut Turn<'_>) {
        let Some(answers) = &mut self.answers else { return };
        answers.answered(number, is_item, reply, &mut self.subscriptions, self.link, turn);
        if answers.is_empty() {
            self.answers = None;
        }
    }

    /// It is known where a client begins that subscribes to a stream: `item` of its answers.
    fn follow(&mut self, item: u64, followed: Followed, turn: &mut Turn<'_>) {
        let Followed { number, places, .. } = followed;
        let reply = match self.subscription(number) {
            Some(_) if self.replays.as_slice().len() >= REPLAYS_MAX => {
                Reply::Refused(Refusal::Limit("streams that one connection follows"))
            }
            Some((text, grant)) => {
                let rows = vec![
                    resume::subscription_row(number, grant, text),
                    replay::place_row(number, &places),
                ];
                if let Some(replay) = Replay::at(number, text, places) {
                    self.replays.push(replay);
                }
                if self.durable() {
                    // Its answer is the one for the item.
                    turn.out.ask(Asked::Item.token(item), Request::Remember(Remember::new(rows)));
                    return;
                }
                Reply::Subscribed
            }
            None => Reply::Done, // The client has unsubscribed already.
        };
        self.answered(item, true, &reply, turn);
    }

    /// Messages of a stream have come.
    fn followed(&mut self, followed: Followed, limits: &Limits, turn: &mut Turn<'_>) {
        let Followed { number, messages, places } = followed;
        let mut replays = self.replays.as_mut_slice().iter_mut();
        let Some(replay) = replays.find(|replay| replay.number == number) else { return };
        let is_row_due = replay.came(messages.len(), places);
        for (place, message) in messages {
            let delivery = Delivery {
                message,
                matched: Matched::One(number),
                tag: None,
                redelivered: false,
                deliveries: None,
                last_value: false,
                settled: false,
            };
            let found = Some((number, place));
            let shape = self.subscriptions.shape(&delivery).map(|shape| Shape { found, ..shape });
            let link = self.link;
            self.outbound().deliver(&delivery, shape, limits, link, turn);
        }
        if is_row_due && self.durable() {
            self.write_places(turn);
        }
    }

    /// Writes down where the client is in the streams that it follows.
    fn write_places(&self, turn: &mut Turn<'_>) {
        let row = |replay: &Replay| {
            let (number, places) = (replay.number, replay.places.clone());
            let reached = match &self.outbound {
                Some(outbound) => outbound.reached(number, places),
                None => places,
            };
            replay::place_row(number, &reached)
        };
        let rows: Vec<_> = self.replays.as_slice().iter().map(row).collect();
        if !rows.is_empty() {
            turn.out.tell(Request::Remember(Remember::new(rows)));
        }
    }

    /// A stream is gone, or the right to it: so is its subscription.
    fn unfollow(&mut self, number: u32, turn: &mut Turn<'_>) {
        self.subscriptions.remove_number(number);
        if self.durable() {
            turn.forget(resume::subscription_key(number));
            turn.forget(replay::place_key(number));
        }
    }

    /// Asks for more of the streams that the client follows, if it has taken most of what came.
    pub(crate) fn go_on(&mut self, turn: &mut Turn<'_>) {
        self.replays.retain(|replay| self.subscriptions.grant(replay.number).is_some());
        if self.outbound.as_ref().is_none_or(|outbound| outbound.waiting().len() < WAITING_MAX) {
            for replay in self.replays.as_mut_slice() {
                if let Some(request) = replay.ask() {
                    turn.out.ask(Asked::Replay.token(u64::from(replay.number)), request);
                }
            }
        }
    }

    /// The client has proven itself again, or not: then the connection ends [MQTT-4.12.1-2].
    fn proven(&mut self, reply: Reply, turn: &mut Turn<'_>) -> Result<(), Ending> {
        let Some(proving) = &mut self.proving else { return Ok(()) };
        match proving.answered(reply, self.link, turn) {
            Ok(Some(last)) => proving.confirm(last, self.link, turn),
            Ok(None) => {}
            Err((code, why)) => return Err(Ending::Refused(code, why)),
        }
        Ok(())
    }

    /// Takes in messages.
    pub(crate) fn deliver(
        &mut self,
        deliveries: &[Delivery],
        limits: &Limits,
        turn: &mut Turn<'_>,
    ) {
        let link = self.link;
        for delivery in deliveries {
            let shape = self.subscriptions.shape(delivery);
            match shape {
                Some(shape) if self.outbound.is_none() && shape.is_unacknowledged() => {
                    outbound::send_once(delivery, &shape, None, link, turn);
                }
                Some(_) | None => self.outbound().deliver(delivery, shape, limits, link, turn),
            }
        }
    }

    /// Tells the driver what waits for the client, and whether that is enough.
    pub(crate) fn tell_waiting(&self, limits: &Limits, out: &mut Outbox) {
        if let Some(outbound) = &self.outbound {
            out.keep_waiting(outbound.waiting().memory());
            if outbound.waiting().is_sated(limits) {
                out.sate();
            }
        }
    }

    /// What waits for the client and is not within its scope any more is not sent.
    pub(crate) fn narrow(&mut self, scope: &protocol::Scope, turn: &mut Turn<'_>) {
        if let Some(outbound) = &mut self.outbound {
            outbound.narrow(scope, self.link, turn);
        }
    }

    /// The deadline has passed, perhaps.
    pub(crate) fn timeout(&mut self, turn: &mut Turn<'_>) -> Result<(), Ending> {
        if self.keep_alive.deadline().is_none_or(|deadline| turn.now.instant < deadline) {
            return Ok(());
        }
        if self.inbound.as_ref().is_some_and(|inbound| inbound.is_owing()) {
            // The client waits for us; its socket may not have been read meanwhile.
            self.keep_alive.renew(turn.now.instant);
            return Ok(());
        }
        self.link.goodbye(ReasonCode::KeepAliveTimeout, "no whole packet in time", turn);
        Err(Ending::Close(Close::Timeout))
    }

    /// Lets go of the session: the will, and what the next connection needs.
    pub(crate) fn end(&mut self, turn: &mut Turn<'_>) {
        let unix_ms = turn.now.unix_ms;
        let mut later = None;
        if let Some(will) = self.will.take() {
            let delay_ms = will.delay_ms();
            if delay_ms == 0 || !self.durable() {
                turn.out.tell(Request::Publish(will.publish(0, unix_ms)));
            } else {
                // The session may end before the delay does [MQTT-3.1.2-8].
                let delay_ms = match self.expiry {
                    Expiry::After(expiry_ms) => delay_ms.min(expiry_ms),
                    Expiry::Never => delay_ms,
                };
                let publish = will.publish(delay_ms, unix_ms);
                later = Some(Box::new(protocol::Will { delay_ms, publish }));
            }
        }
        if let Some(outbound) = &self.outbound {
            outbound.forget_unsent(turn);
        }
        let keep = self.outbound.as_ref().map(|own| own.half_sent()).unwrap_or_default();
        let handover = self.durable().then(|| {
            self.write_places(turn);
            let place = |replay: &Replay| (replay.number, replay.places.clone());
            let replays = self.replays.as_slice().iter().map(place).collect();
            let parting = self.outbound.as_mut().map(|own| own.part()).unwrap_or_default();
            Handover(Box::new(Parting { replays, ..parting }))
        });
        turn.out.tell(Request::Release(Release {
            expiry: Some(self.expiry),
            will: later,
            handover,
            keep,
        }));
    }
}

/// The expiry that MQTT 5 says in seconds (§3.1.2.11.2).
pub(crate) const fn expiry_of(secs: u32) -> Expiry {
    match secs {
        u32::MAX => Expiry::Never,
        secs => Expiry::After(secs as u64 * 1000),
    }
}

/// Storage takes nothing any more: what is not remembered now would be done twice after a restart.
fn is_lost(reply: &Reply) -> bool {
    matches!(reply, Reply::Refused(refusal) if *refusal != Refusal::NoRoom)
}

fn unexpected(why: &str) -> Result<(), Ending> {
    Err(Ending::fault(ReasonCode::ProtocolError, why))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_connection_is_small() {
        let size = size_of::<Open>();
        assert!(size <= 136, "{size} bytes for each connection that stands");
    }
}
