//! A test harness that plays the client and the broker, and a compact notation for the session's
//! output.
//!
//! Each step returns the output as a list separated by semicolons: packets in upper case, then
//! broker requests in lower case, then the close reason.

use std::collections::VecDeque;
use std::fmt::Write;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use broker_api::{
    AccessRequest, Close, ConnId, Credentials, Delivery, DeliveryTag, Expiry, Handover, Input,
    Matched, Message, Node, Notice, Now, Outbox, PartitionOffset, Peer, Published, ReadRequest,
    Reply, Request, RequestId, Session as _, SessionAttached, SessionRequest, StartPosition,
    StreamRef,
};
use bytes::{Bytes, BytesMut};
use model::limits::Limits;
use model::record::{Address, Record};
use model::render;
use mqtt::Session;
use mqtt_codec::publish::PublishQos;
use mqtt_codec::{
    Ack, Connect, MqttString, Packet, PacketId, Properties, Publish, Qos, ReasonCode,
    RetainHandling, Subscribe, Subscription, SubscriptionOptions, Unsubscribe, Version, decode,
};

/// One connection.
pub(crate) struct Script {
    session: Session,
    version: Version,
    pub(crate) now: Now,
    buffer: BytesMut,
    out: Outbox,
    /// Requests that await a reply.
    pending: VecDeque<RequestId>,
    /// The takeover state from the last detach.
    pub(crate) handover: Option<Handover>,
    /// The reason strings in the last output.
    pub(crate) reasons: Vec<String>,
    pub(crate) paused: bool,
    /// Whether the session reported its send queue as nearly full.
    pub(crate) near_capacity: bool,
    /// The reported memory use of the send queue.
    pub(crate) waiting: usize,
}

pub(crate) fn node() -> Node {
    Node {
        version: "test",
        limits: Limits { max_queued_messages: 3, max_subscriptions: 4, ..Limits::default() },
        ..Node::default()
    }
}

impl Script {
    /// Creates a new connection for this version.
    pub(crate) fn new(version: Version) -> Self {
        Self::at(node(), version)
    }

    /// Like [`Self::new`], with custom server settings.
    pub(crate) fn at(node: Node, version: Version) -> Self {
        let now = Now { instant: Instant::now(), unix_ms: 1_000_000 };
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
        let conn = ConnId { worker: 0, slot: 0, generation: 0 };
        let node = Arc::new(node);
        let peer = Peer {
            remote: address,
            local: address,
            listener_port: 0,
            seed: broker_api::Seed([0; 32]),
            conn,
            auth_required: false,
            encrypted: false,
            node,
        };
        Self {
            session: Session::new(now, &peer),
            version,
            now,
            buffer: BytesMut::new(),
            out: Outbox::new(),
            pending: VecDeque::new(),
            handover: None,
            reasons: Vec::new(),
            paused: false,
            near_capacity: false,
            waiting: 0,
        }
    }

    /// Opens a connection with a clean, non-persistent session.
    pub(crate) fn open(version: Version) -> Self {
        Self::with(version, Properties::default())
    }

    /// Like [`Self::open`], with MQTT 5 CONNECT properties.
    pub(crate) fn with(version: Version, own: Properties) -> Self {
        let mut script = Self::new(version);
        let mut packet = plain_connect(version);
        packet.properties = Some(Box::new(own));
        script.send_packet(Packet::Connect(Box::new(packet)));
        script.reply(attached());
        script
    }

    /// Opens a connection with a persistent session, and returns it with its first output.
    pub(crate) fn durable(version: Version, claimed: SessionAttached) -> (Self, String) {
        let mut script = Self::new(version);
        let mut packet = plain_connect(version);
        packet.clean_start = false;
        if version.is_v5() {
            let forever = Properties { session_expiry_secs: Some(3600), ..Properties::default() };
            packet.properties = Some(Box::new(forever));
        }
        script.send_packet(Packet::Connect(Box::new(packet)));
        let output = script.reply(Reply::SessionAttached(Box::new(claimed)));
        (script, output)
    }

    /// Subscribes and lets the broker accept. The subscription number is its slot.
    pub(crate) fn subscribed(&mut self, filter: &'static str, qos: Qos) {
        self.send_packet(subscribe(1, filter, options(qos)));
        while !self.pending.is_empty() {
            self.reply(Reply::Subscribed);
        }
    }

    fn input(&mut self, input: Input<'_>) -> String {
        let result = self.session.handle(self.now, input, &mut self.out);
        self.paused = self.out.take_pause();
        self.near_capacity = self.out.take_deliveries_paused();
        self.waiting = self.out.take_queued_bytes();
        let mut output = Vec::new();
        let mut frames = BytesMut::from(&self.out.take_bytes()[..]);
        let limits = mqtt_codec::Limits::default();
        self.reasons.clear();
        while let Some(packet) = decode(&mut frames, self.version, &limits).expect("valid MQTT") {
            output.push(show_packet(&packet));
            self.reasons.extend(reason_of(&packet).map(MqttString::to_string));
        }
        assert!(frames.is_empty(), "whole packets only");
        let dropped = self.out.dropped.drain(..);
        output
            .extend(dropped.map(|(message, _)| format!("drop {}", show_address(&message.address))));
        for (token, request) in self.out.requests.drain(..) {
            // A report only adds to the history of the client.
            if matches!(request, Request::Session(SessionRequest::Report(_))) {
                continue;
            }
            if let Request::Session(SessionRequest::Detach(release)) = request {
                output.push(format!("detach {}", show_release(&release)));
                self.handover = release.handover;
                self.pending.extend(token);
                continue;
            }
            output.push(show_request(&request));
            self.pending.extend(token);
        }
        match result {
            Ok(()) => {}
            Err(Close::Violation(_)) => output.push("close violation".to_owned()),
            Err(Close::SessionTakenOver) => output.push("close taken over".to_owned()),
            Err(Close::Rejected(_)) => output.push("close rejected".to_owned()),
            Err(close) => output.push(format!("close {close:?}").to_lowercase()),
        }
        output.join("; ")
    }

    /// The client sends a packet.
    pub(crate) fn send_packet(&mut self, packet: Packet) -> String {
        let mut bytes = BytesMut::new();
        packet.encode(self.version, &mut bytes).expect("a short packet");
        self.send(&bytes)
    }

    /// The client sends bytes.
    pub(crate) fn send(&mut self, bytes: &[u8]) -> String {
        let mut buffer = std::mem::take(&mut self.buffer);
        buffer.extend_from_slice(bytes);
        let output = self.input(Input::Bytes(&mut buffer));
        self.buffer = buffer;
        output
    }

    /// The broker replies to the oldest request.
    pub(crate) fn reply(&mut self, reply: Reply) -> String {
        self.reply_nth(0, reply)
    }

    /// The broker replies to the nth pending request.
    pub(crate) fn reply_nth(&mut self, nth: usize, reply: Reply) -> String {
        let token = self.pending.remove(nth).expect("a request is pending");
        self.input(Input::Reply(token, reply))
    }

    /// The broker delivers.
    pub(crate) fn deliver(&mut self, deliveries: &[Delivery]) -> String {
        self.input(Input::Deliveries(deliveries))
    }

    pub(crate) fn notice(&mut self, notice: Notice) -> String {
        self.input(Input::Notice(notice))
    }

    /// Advances the clock, and fires the timeout if the deadline has passed.
    pub(crate) fn wait(&mut self, secs: u64) -> String {
        self.now.instant += Duration::from_secs(secs);
        self.now.unix_ms += 1000 * i64::try_from(secs).expect("a short time");
        if self.session.deadline().is_some_and(|deadline| deadline <= self.now.instant) {
            return self.input(Input::Timeout);
        }
        String::new()
    }

    /// Tells the session that the server was too busy to read the client's input.
    pub(crate) fn unread(&mut self) {
        self.session.on_read_delayed(self.now);
    }

    /// Closes the connection.
    pub(crate) fn end(&mut self) -> String {
        self.input(Input::End)
    }
}

pub(crate) fn text(text: &str) -> MqttString {
    MqttString::try_from(text).expect("valid")
}

pub(crate) fn id(id: u16) -> PacketId {
    PacketId::new(id).expect("not zero")
}

pub(crate) fn plain_connect(version: Version) -> Connect {
    Connect::new(version, text("c"), 10)
}

pub(crate) fn connect(version: Version) -> Packet {
    Packet::Connect(Box::new(plain_connect(version)))
}

pub(crate) fn attached() -> Reply {
    Reply::SessionAttached(Box::default())
}

pub(crate) fn present() -> SessionAttached {
    SessionAttached { present: true, ..SessionAttached::default() }
}

pub(crate) fn published(matched: u32) -> Reply {
    Reply::Published(Published { matched, queues: 0 })
}

pub(crate) fn plain_publish(topic: &str, qos: Qos, packet_id: u16) -> Publish {
    Publish {
        dup: false,
        qos: match qos {
            Qos::AtMostOnce => PublishQos::AtMostOnce,
            Qos::AtLeastOnce => PublishQos::AtLeastOnce(id(packet_id)),
            Qos::ExactlyOnce => PublishQos::ExactlyOnce(id(packet_id)),
        },
        retain: false,
        topic: text(topic),
        topic_alias: None,
        subscription_ids: Vec::new(),
        properties: None,
        payload: Bytes::from_static(b"hi"),
    }
}

pub(crate) fn publish(topic: &str, qos: Qos, packet_id: u16) -> Packet {
    Packet::Publish(plain_publish(topic, qos, packet_id))
}

pub(crate) fn ack(packet_id: u16) -> Ack {
    Ack::new(id(packet_id), ReasonCode::Success)
}

pub(crate) fn options(qos: Qos) -> SubscriptionOptions {
    SubscriptionOptions { qos, ..SubscriptionOptions::default() }
}

pub(crate) fn subscribe(packet_id: u16, filter: &str, options: SubscriptionOptions) -> Packet {
    let subscriptions = vec![Subscription { filter: text(filter), options }];
    Packet::Subscribe(Subscribe { packet_id: id(packet_id), subscriptions, properties: None })
}

pub(crate) fn unsubscribe(packet_id: u16, filters: &[&str]) -> Packet {
    let filters = filters.iter().map(|filter| text(filter)).collect();
    Packet::Unsubscribe(Unsubscribe { packet_id: id(packet_id), filters, properties: None })
}

pub(crate) fn quiet(qos: Qos) -> SubscriptionOptions {
    SubscriptionOptions { retain_handling: RetainHandling::DoNotSend, ..options(qos) }
}

pub(crate) fn message(topic: &'static str, record: Record) -> Arc<Message> {
    let subject = render::mqtt::parse(&Bytes::from_static(topic.as_bytes())).expect("a topic");
    Arc::new(Message::new(Address::shared(subject), record, None))
}

pub(crate) fn record(qos: Qos) -> Record {
    let publish_qos = match qos {
        Qos::AtMostOnce => model::record::DeliveryGuarantee::AtMostOnce,
        Qos::AtLeastOnce => model::record::DeliveryGuarantee::AtLeastOnce,
        Qos::ExactlyOnce => model::record::DeliveryGuarantee::ExactlyOnce,
    };
    Record { value: Some(Bytes::from_static(b"hi")), guarantee: publish_qos, ..Record::default() }
}

/// Builds a transient delivery for subscription 0.
pub(crate) fn live(topic: &'static str, qos: Qos) -> Delivery {
    Delivery {
        message: message(topic, record(qos)),
        matched: Matched::One(0),
        tag: None,
        redelivered: false,
        deliveries: None,
        retained: false,
        settled: false,
        queued: false,
    }
}

pub(crate) fn tag(offset: u64) -> DeliveryTag {
    DeliveryTag { source: 1, offset }
}

/// Builds a stored delivery for subscription 0.
pub(crate) fn stored(topic: &'static str, qos: Qos, place: u64) -> Delivery {
    Delivery { tag: Some(tag(place)), ..live(topic, qos) }
}

pub(crate) fn redelivered(delivery: Delivery) -> Delivery {
    Delivery { redelivered: true, ..delivery }
}

fn reason_of(packet: &Packet) -> Option<&MqttString> {
    let properties = match packet {
        Packet::ConnAck(own) => &own.properties,
        Packet::PubAck(own) | Packet::PubRec(own) => &own.properties,
        Packet::SubAck(own) => &own.properties,
        Packet::Disconnect(own) => &own.properties,
        Packet::Connect(_)
        | Packet::Publish(_)
        | Packet::PubRel(_)
        | Packet::PubComp(_)
        | Packet::Subscribe(_)
        | Packet::Unsubscribe(_)
        | Packet::UnsubAck(_)
        | Packet::PingReq
        | Packet::PingResp
        | Packet::Auth(_) => return None,
    };
    properties.as_ref()?.reason_string.as_ref()
}

/// Formats the authentication method and data.
fn show_auth(properties: &Properties) -> String {
    let Some(method) = &properties.authentication_method else { return String::new() };
    let data = properties.authentication_data.as_ref().map_or(&b""[..], |data| data.as_bytes());
    format!(" {method}:{}", String::from_utf8_lossy(data))
}

fn show_packet(packet: &Packet) -> String {
    let ack = |name: &str, ack: &Ack| format!("{name} #{}{}", ack.packet_id, show_code(ack.code));
    match packet {
        Packet::ConnAck(connack) => {
            let mut output = "CONNACK".to_owned();
            if connack.session_present {
                output += " present";
            }
            output += &show_code(connack.code);
            let Some(own) = connack.properties.as_deref() else { return output };
            for (name, value) in [
                ("id", own.assigned_client_id.as_ref()),
                ("reply", own.response_information.as_ref()),
                ("use", own.server_reference.as_ref()),
            ] {
                let _ = value.map(|value| write!(output, " {name}={value}"));
            }
            if let Some(secs) = own.server_keep_alive_secs {
                let _ = write!(output, " keep-alive={secs}");
            }
            output + &show_auth(own)
        }
        Packet::Publish(publish) => show_publish(publish),
        Packet::PubAck(own) => ack("PUBACK", own),
        Packet::PubRec(own) => ack("PUBREC", own),
        Packet::PubRel(own) => ack("PUBREL", own),
        Packet::PubComp(own) => ack("PUBCOMP", own),
        Packet::SubAck(suback) => format!("SUBACK #{} {}", suback.packet_id, codes(&suback.codes)),
        Packet::UnsubAck(own) => format!("UNSUBACK #{} {}", own.packet_id, codes(&own.codes)),
        Packet::PingResp => "PINGRESP".to_owned(),
        Packet::Disconnect(own) => {
            let expiry = own.properties.as_ref().and_then(|own| own.session_expiry_secs);
            assert_eq!(expiry, None, "only a client may set the session expiry in DISCONNECT");
            format!("DISCONNECT{}", show_code(own.code))
        }
        Packet::Auth(own) => {
            let proof = own.properties.as_ref().map(|own| show_auth(own));
            format!("AUTH{}{}", show_code(own.code), proof.unwrap_or_default())
        }
        Packet::Connect(_) | Packet::Subscribe(_) | Packet::Unsubscribe(_) | Packet::PingReq => {
            panic!("a server must not send {packet:?}")
        }
    }
}

fn show_code(code: ReasonCode) -> String {
    if code == ReasonCode::Success { String::new() } else { format!(" {:02x}", code.as_u8()) }
}

fn codes(codes: &[ReasonCode]) -> String {
    let codes: Vec<_> = codes.iter().map(|code| format!("{:02x}", code.as_u8())).collect();
    codes.join(",")
}

fn show_publish(publish: &Publish) -> String {
    let topic = if publish.topic.is_empty() { "-".to_owned() } else { publish.topic.to_string() };
    let mut output = format!("PUBLISH {topic} q{}", publish.qos.level().as_u8());
    if let Some(id) = publish.qos.packet_id() {
        let _ = write!(output, " #{id}");
    }
    for (set, word) in [(publish.dup, " dup"), (publish.retain, " retain")] {
        output += if set { word } else { "" };
    }
    for id in &publish.subscription_ids {
        let _ = write!(output, " id={}", id.get());
    }
    if let Some(alias) = publish.topic_alias {
        let _ = write!(output, " alias={alias}");
    }
    if let Some(secs) = publish.properties.as_ref().and_then(|own| own.message_expiry_secs) {
        let _ = write!(output, " expires={secs}");
    }
    let pairs = publish.properties.iter().flat_map(|own| &own.user_properties);
    for (name, value) in pairs.filter(|(name, _)| *name == "stream-offset") {
        let _ = write!(output, " {name}={value}");
    }
    output
}

fn show_expiry(expiry: Expiry) -> String {
    match expiry {
        Expiry::After(ms) => format!("{}s", ms / 1000),
        Expiry::Never => "never".to_owned(),
    }
}

fn show_address(address: &Address) -> String {
    match address {
        Address::Subject(exchange, subject) => match exchange.name() {
            Some(exchange) => format!("{exchange}:{subject}"),
            None => subject.to_string(),
        },
        Address::Queue(_) => "a queue".to_owned(),
    }
}

fn show_published(publish: &broker_api::Publish) -> String {
    let record = &publish.record;
    let mut output = format!("{} {:?}", show_address(&publish.to), record.guarantee);
    output += if record.retain { " retain" } else { "" };
    for header in &record.headers {
        let _ = write!(output, " {}", String::from_utf8_lossy(&header.name));
    }
    if let Some(at) = record.properties.as_ref().and_then(|own| own.expires_at_ms) {
        let _ = write!(output, " until={at}");
    }
    if publish.ack_level == broker_api::AckLevel::Stored {
        output += " stored";
    }
    if publish.extras.delay_ms > 0 {
        let _ = write!(output, " in {} ms", publish.extras.delay_ms);
    }
    if let Some((key, _)) = &publish.extras.session_state {
        let _ = write!(output, " +{}", show_key(key));
    }
    output
}

fn show_key(key: &Bytes) -> String {
    let number = key.iter().skip(1).fold(0u32, |number, &byte| number << 8 | u32::from(byte));
    format!("{}{number}", char::from(key[0]))
}

fn show_release(release: &broker_api::DetachSession) -> String {
    let mut output = release.expiry.map_or_else(String::new, show_expiry);
    for tag in &release.keep {
        let _ = write!(output, " keep={}", tag.offset);
    }
    output += if release.discard_will { " discard will" } else { "" };
    output
}

#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "any request that MQTT does not use fails the test"
)]
fn show_request(request: &Request) -> String {
    match request {
        Request::Session(SessionRequest::Attach(claim)) => {
            let name = String::from_utf8_lossy(&claim.name);
            let clean = if claim.clean { " clean" } else { "" };
            let will = claim.will.as_ref().map_or_else(String::new, |will| {
                format!(" will={} after {}s", show_published(&will.publish), will.delay_ms / 1000)
            });
            let expiry = show_expiry(claim.expiry);
            let window = claim.window;
            format!("attach {name}{clean} {expiry} window={window}{will}")
        }
        Request::Access(AccessRequest::Authenticate(login)) => match &login.credentials {
            Credentials::Sasl { mechanism, message } => {
                let mechanism = String::from_utf8_lossy(mechanism);
                format!("login {mechanism}:{}", String::from_utf8_lossy(&message.0))
            }
            Credentials::None => "login".to_owned(),
            other => format!("login {other:?}"),
        },
        Request::Publish(publish) => format!("publish {}", show_published(publish)),
        Request::Session(SessionRequest::Subscribe(own)) => {
            let filter = own.filter.to_mqtt().expect("an MQTT filter");
            let mut output = format!("subscribe {} ", own.number);
            if let Some(exchange) = own.exchange.name() {
                let _ = write!(output, "{exchange}:");
            }
            output += &String::from_utf8_lossy(&filter);
            if let Some(group) = &own.group {
                let _ = write!(output, " {group:?}");
            }
            for (set, word) in [
                (own.durable, " durable"),
                (own.no_local, " no-local"),
                (own.exclusive, " exclusive"),
            ] {
                output += if set { word } else { "" };
            }
            let _ = write!(output, " {:?}", own.send_retained);
            output
        }
        Request::Session(SessionRequest::Unsubscribe(number)) => format!("unsubscribe {number}"),
        Request::Read(ReadRequest::Reread(reread)) => format!("reread {:?}", reread.offsets),
        Request::Read(ReadRequest::Tail(follow)) => {
            let StreamRef::Name(stream) = &follow.stream else { panic!("expected a stream name") };
            let stream = String::from_utf8_lossy(stream);
            let from = match &follow.from {
                StartPosition::Offsets(places) => {
                    let place =
                        |place: &PartitionOffset| format!("{}:{}", place.partition, place.offset);
                    places.iter().map(place).collect::<Vec<_>>().join(",")
                }
                start => format!("{start:?}"),
            };
            format!("tail {} {stream} {} {from}", follow.number, follow.filter)
        }
        Request::Session(SessionRequest::PutState(remember)) => {
            let row = |(key, value): &(Bytes, Option<Bytes>)| {
                let sign = if value.is_some() { '+' } else { '-' };
                let end = match value {
                    Some(value) if key[0] == b'o' && value.last() == Some(&1) => ":released",
                    Some(_) if key[0] == b'o' => ":sent",
                    Some(_) | None => "",
                };
                format!("{sign}{}{end}", show_key(key))
            };
            let rows: Vec<_> = remember.rows.iter().map(row).collect();
            let source = if remember.uses_reserve { " from reserve" } else { "" };
            format!("state {}{source}", rows.join(" "))
        }
        Request::Session(SessionRequest::Settle(settle)) => {
            let places: Vec<_> = settle.tags.iter().map(|tag| tag.offset.to_string()).collect();
            let how = match settle.outcome {
                broker_api::Settlement::Ack => "settle",
                broker_api::Settlement::Discard => "discard",
                broker_api::Settlement::Unsubscribed => "return",
                other => panic!("unexpected outcome {other:?}"),
            };
            format!("{how} {}", places.join(" "))
        }
        other => panic!("unexpected request {other:?}"),
    }
}
