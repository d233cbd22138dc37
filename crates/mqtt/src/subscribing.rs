//! SUBSCRIBE and UNSUBSCRIBE: one request for each filter, one answer when all are in.

use bytes::{Bytes, BytesMut};
use model::limits::Limits;
use mqtt_codec::{
    Packet, PacketId, Properties, Qos, ReasonCode, RetainHandling, SubAck, Subscribe, Subscription,
    SubscriptionOptions, Text, UnsubAck, Unsubscribe,
};
use protocol::{Refusal, Remember, Reply, Request, Start};

use crate::refusal::Cause;
use crate::replay::{self, Asks};
use crate::resume;
use crate::subscriptions::{self, Grant, Subscriptions, Wanted};
use crate::turn::{Asked, Ending, Link, Turn};

/// An answer that waits for the broker's.
#[derive(Debug)]
struct Answer {
    number: u32,
    /// `None`: nobody has asked.
    packet_id: Option<PacketId>,
    subscribe: bool,
    items: Vec<Item>,
    /// Requests in flight.
    left: usize,
    /// Why the first of those was refused that were.
    why: Option<String>,
}

#[derive(Debug)]
struct Item {
    code: ReasonCode,
    /// The subscription, unless the item was refused at once.
    number: Option<u32>,
    /// It goes again if it is refused.
    is_new: bool,
    /// A row is written for it meanwhile.
    has_row: bool,
}

/// All answers that wait; nearly always none or one.
#[derive(Debug, Default)]
pub(crate) struct Answers {
    waiting: Vec<Answer>,
    next: u32,
}

const fn granted(qos: Qos) -> ReasonCode {
    match qos {
        Qos::AtMostOnce => ReasonCode::Success,
        Qos::AtLeastOnce => ReasonCode::GrantedQos1,
        Qos::ExactlyOnce => ReasonCode::GrantedQos2,
    }
}

/// What the rest of a connection is, seen from here.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Scope<'a> {
    pub(crate) link: Link,
    /// The session outlives its connection.
    pub(crate) durable: bool,
    pub(crate) limits: &'a Limits,
}

type Rows = Vec<(Bytes, Option<Bytes>)>;

/// What a filter is refused with, and why if that is not plain.
type No = (ReasonCode, Option<&'static str>);

impl Answers {
    /// Whether the client waits for none.
    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    fn token(number: u32, item: usize) -> u64 {
        // The codec's `filters_max` keeps items below 2^16.
        u64::from(number) << 16 | item as u64 & 0xFFFF
    }

    /// Takes in a SUBSCRIBE.
    pub(crate) fn subscribe(
        &mut self,
        packet: &Subscribe,
        table: &mut Subscriptions,
        scope: Scope<'_>,
        turn: &mut Turn<'_>,
    ) -> Result<(), Ending> {
        let shared_and_no_local = |subscription: &Subscription| {
            subscription.options.no_local
                && subscriptions::is_shared(subscription.filter.as_bytes())
        };
        if packet.subscriptions.iter().any(shared_and_no_local) {
            let why = "no local on a shared subscription"; // [MQTT-3.8.3-4]
            return Err(Ending::fault(ReasonCode::ProtocolError, why));
        }
        let own = packet.properties.as_deref();
        self.ask(Some(packet.packet_id), own, &packet.subscriptions, table, scope, turn);
        Ok(())
    }

    /// Subscribes a client that has not asked, and is told nothing.
    pub(crate) fn give(
        &mut self,
        subscriptions: &[Subscription],
        table: &mut Subscriptions,
        scope: Scope<'_>,
        turn: &mut Turn<'_>,
    ) {
        self.ask(None, None, subscriptions, table, scope, turn);
    }

    fn ask(
        &mut self,
        packet_id: Option<PacketId>,
        own: Option<&Properties>,
        subscriptions: &[Subscription],
        table: &mut Subscriptions,
        scope: Scope<'_>,
        turn: &mut Turn<'_>,
    ) {
        let number = self.next;
        self.next = self.next.wrapping_add(1);
        let (mut items, mut rows, mut left, mut why) = (Vec::new(), Rows::new(), 0, None);
        for subscription in subscriptions {
            let asked = match replay::is_stream(subscription.filter.as_bytes()) {
                true => follow(subscription, own, table, scope, (&mut rows, turn)),
                false => request(subscription, own, table, scope, &mut rows),
            };
            let item = match asked {
                Ok((request, item)) => {
                    let token = Asked::Item.token(Self::token(number, items.len()));
                    turn.out.ask(token, request);
                    left += 1;
                    item
                }
                Err((code, because)) => {
                    why = why.or_else(|| because.map(str::to_owned));
                    Item { code, number: None, is_new: false, has_row: false }
                }
            };
            items.push(item);
        }
        let answer = Answer { number, packet_id, subscribe: true, items, left, why };
        self.wait(answer, rows, scope.link, turn);
    }

    /// Takes in an UNSUBSCRIBE.
    pub(crate) fn unsubscribe(
        &mut self,
        packet: &Unsubscribe,
        table: &mut Subscriptions,
        scope: Scope<'_>,
        turn: &mut Turn<'_>,
    ) {
        let number = self.next;
        self.next = self.next.wrapping_add(1);
        let (mut items, mut rows, mut left) = (Vec::new(), Rows::new(), 0);
        for filter in &packet.filters {
            let follows = replay::is_stream(filter.as_bytes());
            let code = match table.remove(filter.as_bytes()) {
                Some((subscription, grant)) => {
                    if scope.durable && (grant.qos == Qos::AtMostOnce || follows) {
                        rows.push((resume::subscription_key(subscription), None));
                    }
                    if scope.durable && follows {
                        rows.push((replay::place_key(subscription), None));
                    }
                    let token = Asked::Item.token(Self::token(number, items.len()));
                    turn.out.ask(token, Request::Unsubscribe(subscription));
                    left += 1;
                    ReasonCode::Success
                }
                None if !follows && Wanted::read(filter.as_bytes()).is_none() => {
                    ReasonCode::TopicFilterInvalid
                }
                None => ReasonCode::NoSubscriptionExisted,
            };
            items.push(Item { code, number: None, is_new: false, has_row: false });
        }
        let packet_id = Some(packet.packet_id);
        let answer = Answer { number, packet_id, subscribe: false, items, left, why: None };
        self.wait(answer, rows, scope.link, turn);
    }

    fn wait(&mut self, mut answer: Answer, rows: Rows, link: Link, turn: &mut Turn<'_>) {
        if !rows.is_empty() {
            let token = Asked::Rows.token(Self::token(answer.number, 0));
            turn.out.ask(token, Request::Remember(Remember::new(rows)));
            answer.left += 1;
        }
        if answer.left == 0 {
            answer.send(link, turn);
        } else {
            self.waiting.push(answer);
        }
    }

    /// The broker has answered for an item, or for the rows of all (`None`).
    pub(crate) fn answered(
        &mut self,
        token: u64,
        is_item: bool,
        reply: &Reply,
        table: &mut Subscriptions,
        link: Link,
        turn: &mut Turn<'_>,
    ) {
        let (number, item) = (token >> 16, (token & 0xFFFF) as usize);
        let found = self.waiting.iter().position(|answer| u64::from(answer.number) == number);
        let Some(place) = found else {
            debug_assert!(false, "an answer to nothing: {reply:?}");
            return;
        };
        let Some(answer) = self.waiting.get_mut(place) else { return };
        answer.left -= 1;
        if answer.subscribe
            && is_item
            && let Reply::Refused(refusal) = reply
            && let Some(item) = answer.items.get_mut(item)
        {
            item.code = refused(refusal);
            answer.why.get_or_insert_with(|| because(refusal));
            if let Some(number) = item.number.take().filter(|_| item.is_new) {
                table.remove_number(number);
                if item.has_row {
                    turn.forget(resume::subscription_key(number));
                }
            }
        }
        if answer.left == 0 {
            if let Some(subscribed) = &mut turn.subscribed {
                subscribed.extend(answer.items.iter().filter_map(|item| item.number));
            }
            self.waiting.remove(place).send(link, turn);
        }
    }
}

impl Answer {
    fn send(self, link: Link, turn: &mut Turn<'_>) {
        let Some(packet_id) = self.packet_id else { return };
        let codes: Vec<_> = self.items.into_iter().map(|item| item.code).collect();
        if !self.subscribe {
            let unsuback = UnsubAck { packet_id, codes, properties: None };
            return link.send(&Packet::UnsubAck(unsuback), turn);
        }
        let packet =
            |properties| Packet::SubAck(SubAck { packet_id, codes: codes.clone(), properties });
        match self.why.filter(|_| link.wants_reasons) {
            Some(why) => link.explain(&why, packet, turn),
            None => link.send(&packet(None), turn),
        }
    }
}

/// Gives a bridge before MQTT 5 the options that it cannot ask for.
pub(crate) fn as_bridge(subscriptions: &mut [Subscription]) {
    for Subscription { filter, options } in subscriptions {
        options.no_local = !subscriptions::is_shared(filter.as_bytes());
        options.retain_as_published = true;
    }
}

/// What a client of this name is subscribed to without asking. A name that would mean other topics than
/// its own gets nothing.
pub(crate) fn given(filters: &[String], client: &[u8], user: &[u8]) -> Vec<Subscription> {
    let options = SubscriptionOptions {
        qos: Qos::AtLeastOnce,
        no_local: false,
        retain_as_published: false,
        retain_handling: RetainHandling::SendIfNew,
    };
    let own = |filter: &String| {
        let mut text = filter.clone();
        for (variable, name) in [("${client}", client), ("${user}", user)] {
            if text.contains(variable) {
                let name = std::str::from_utf8(name).ok()?;
                if name.is_empty() || name.contains(['/', '+', '#']) {
                    return None;
                }
                text = text.replace(variable, name);
            }
        }
        let filter = Text::new(Bytes::from(text)).ok()?;
        Some(Subscription { filter, options })
    };
    filters.iter().filter_map(own).collect()
}

/// Enters a subscription in the table; what to ask of the broker, and what to answer if it agrees.
fn request(
    subscription: &Subscription,
    own: Option<&Properties>,
    table: &mut Subscriptions,
    scope: Scope<'_>,
    rows: &mut Rows,
) -> Result<(Request, Item), No> {
    let Subscription { filter, options } = subscription;
    let text = filter.as_bytes();
    let wanted = Wanted::read(text).ok_or((ReasonCode::TopicFilterInvalid, None))?;
    if table.len() >= scope.limits.subscriptions && !table.contains(text) {
        return Err((ReasonCode::QuotaExceeded, None));
    }
    let grant = Grant {
        qos: options.qos,
        retain_as_published: options.retain_as_published,
        no_local: options.no_local,
        exclusive: wanted.exclusive,
        id: own.and_then(|own| own.subscription_id),
    };
    let (number, new) = table.insert(text, grant);
    // The broker keeps what has to hold while the client is away.
    let durable = scope.durable && (grant.qos != Qos::AtMostOnce || grant.exclusive);
    let has_row = scope.durable && !durable;
    if has_row {
        rows.push(resume::subscription_row(number, grant, text));
    } else if scope.durable && !new {
        rows.push((resume::subscription_key(number), None));
    }
    let start = match options.retain_handling {
        _ if wanted.group.is_some() => Start::Now,
        RetainHandling::Send => Start::LastValues,
        RetainHandling::SendIfNew => Start::LastValuesIfNew,
        RetainHandling::DoNotSend => Start::Now,
    };
    let request = subscribe(number, wanted, grant, durable, start);
    let code = granted(grant.qos);
    Ok((request, Item { code, number: Some(number), is_new: new, has_row }))
}

/// The same for a stream. It is a new subscription each time, so that nothing of one before is taken
/// for its own; its rows are written when it is known where it begins. A message may come again after
/// a crash, so that QoS 2 is not to be had.
fn follow(
    subscription: &Subscription,
    own: Option<&Properties>,
    table: &mut Subscriptions,
    scope: Scope<'_>,
    (rows, turn): (&mut Rows, &mut Turn<'_>),
) -> Result<(Request, Item), No> {
    let Subscription { filter, options } = subscription;
    let text = filter.as_bytes();
    let asks = Asks::read(text, own).map_err(|why| (ReasonCode::TopicFilterInvalid, Some(why)))?;
    if let Some((old, _)) = table.remove(text) {
        turn.out.tell(Request::Unsubscribe(old));
        if scope.durable {
            rows.extend([(resume::subscription_key(old), None), (replay::place_key(old), None)]);
        }
    }
    if table.len() >= scope.limits.subscriptions {
        return Err((ReasonCode::QuotaExceeded, None));
    }
    let grant = Grant {
        qos: options.qos.min(Qos::AtLeastOnce),
        retain_as_published: options.retain_as_published,
        no_local: false,
        exclusive: false,
        id: own.and_then(|own| own.subscription_id),
    };
    let (number, _) = table.insert(text, grant);
    let code = granted(grant.qos);
    let item = Item { code, number: Some(number), is_new: true, has_row: false };
    Ok((asks.request(number), item))
}

/// The request for a subscription.
pub(crate) fn subscribe(
    number: u32,
    wanted: Wanted,
    grant: Grant,
    durable: bool,
    start: Start,
) -> Request {
    let mut memo = BytesMut::new();
    if durable {
        grant.write(&mut memo);
    }
    Request::Subscribe(protocol::Subscribe {
        number,
        space: wanted.space,
        filter: wanted.filter,
        group: wanted.group,
        settles: grant.qos != Qos::AtMostOnce,
        durable,
        skip_own: grant.no_local,
        exclusive: grant.exclusive,
        start,
        memo: memo.freeze(),
    })
}

/// Why a filter was refused, in words.
fn because(refusal: &Refusal) -> String {
    if *refusal == Refusal::NotFound {
        "there is no such stream".to_owned()
    } else if *refusal == Refusal::InvalidNumber {
        "the stream has several partitions: say PARTITION:OFFSET".to_owned()
    } else {
        refusal.to_string()
    }
}

fn refused(refusal: &Refusal) -> ReasonCode {
    if *refusal == Refusal::InUse {
        return ReasonCode::QuotaExceeded; // Another client has the exclusive subscription.
    }
    if *refusal == Refusal::NotFound {
        return ReasonCode::TopicFilterInvalid; // Only streams are to be found.
    }
    if let Refusal::OutOfRange | Refusal::InvalidNumber = refusal {
        return ReasonCode::ImplementationSpecific; // A place that the stream does not have.
    }
    match Cause::of(refusal) {
        Cause::Right => ReasonCode::NotAuthorized,
        Cause::Limit | Cause::Storage => ReasonCode::QuotaExceeded,
        Cause::Name => ReasonCode::TopicFilterInvalid,
        Cause::Nobody | Cause::Other => ReasonCode::UnspecifiedError,
    }
}
