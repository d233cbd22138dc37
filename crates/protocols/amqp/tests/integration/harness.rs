//! A test harness that drives a session as both the client and the broker.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use amqp::Amqp;
use amqp_codec::send::put_message;
use amqp_codec::{
    Frame, Limits, LongStr, Method, Properties, PropertyView, ShortStr, Table, TableWriter, Value,
    basic, channel, connection, decode,
};
use broker_api::{
    AccessRequest, Authenticate, Authenticated, Close, ConnId, Declared, Delivery, DeliveryTag,
    ExchangeDeclaration, ExchangeStatus, Input, Matched, Message, Node, Notice, Now, Outbox, Peer,
    Protocol, Published, QueueDeclaration, QueueRequest, QueueStatus, Reply, Request, RequestError,
    RequestId, Session,
};
use bytes::{Bytes, BytesMut};
use model::record::{Address, Exchange, Record};
use model::render;

pub(crate) fn text(text: &str) -> ShortStr {
    ShortStr::new(Bytes::copy_from_slice(text.as_bytes())).expect("short")
}

/// A session with its input, output and broker requests.
pub(crate) struct Harness {
    session: Box<dyn Session>,
    out: Outbox,
    pub(crate) now: Now,
    /// The input that the session has not consumed.
    input: BytesMut,
    /// The frames that the session sent and the test has not consumed.
    pub(crate) sent: VecDeque<Frame>,
    raw: BytesMut,
    requests: VecDeque<(Option<RequestId>, Request)>,
    pub(crate) paused: bool,
    pub(crate) closed: Option<Close>,
}

impl Harness {
    pub(crate) fn new() -> Self {
        let now = Now { instant: Instant::now(), unix_ms: 1_700_000_000_000 };
        let node = Node {
            cluster_id: "test-cluster-id-000000".to_owned(),
            version: "0.1.0",
            ..Node::default()
        };
        let peer = Peer {
            remote: ([127, 0, 0, 1], 50_000).into(),
            local: ([127, 0, 0, 1], 5672).into(),
            listener_port: 5672,
            seed: broker_api::Seed([0; 32]),
            conn: ConnId { worker: 0, slot: 0, generation: 0 },
            auth_required: false,
            encrypted: false,
            node: Arc::new(node),
        };
        let mut harness = Self {
            session: Amqp.open(now, peer),
            out: Outbox::new(),
            now,
            input: BytesMut::new(),
            sent: VecDeque::new(),
            raw: BytesMut::new(),
            requests: VecDeque::new(),
            paused: false,
            closed: None,
        };
        harness.feed(|session, now, out| session.handle(now, Input::Opened, out));
        harness
    }

    /// Returns a harness whose connection is open.
    pub(crate) fn open() -> Self {
        Self::open_with(0, TableWriter::new().finish())
    }

    pub(crate) fn open_with(heartbeat: u16, client_properties: Table) -> Self {
        let mut harness = Self::new();
        harness.handshake(heartbeat, client_properties);
        harness
    }

    /// Performs the handshake from the protocol header to connection.open-ok.
    pub(crate) fn handshake(&mut self, heartbeat: u16, client_properties: Table) {
        self.bytes(b"AMQP\x00\x00\x09\x01");
        assert!(matches!(self.next(), Method::Connection(connection::Method::Start(_))));
        self.send(0, start_ok(client_properties));
        self.accept_login();
        let Method::Connection(connection::Method::Tune(tune)) = self.next() else {
            panic!("connection.tune")
        };
        let connection::Tune { channel_max, frame_max, .. } = tune;
        self.send(0, connection::TuneOk { channel_max, frame_max, heartbeat });
        self.send(0, connection::Open { virtual_host: text("/"), ..connection::Open::default() });
        self.expect(0, connection::OpenOk::default());
    }

    /// Removes and returns the pending authentication request.
    pub(crate) fn take_authenticate(&mut self) -> (RequestId, Authenticate) {
        let Some((Some(token), Request::Access(AccessRequest::Authenticate(asked)))) =
            self.requests.pop_front()
        else {
            panic!("expected an authentication request");
        };
        (token, asked)
    }

    /// Removes the pending request to select `tenant` and returns its ID.
    pub(crate) fn take_select_tenant(&mut self, tenant: &str) -> RequestId {
        let Some((Some(token), Request::Access(AccessRequest::SelectTenant(asked)))) =
            self.requests.pop_front()
        else {
            panic!("expected a request to select the tenant");
        };
        assert_eq!(asked, tenant);
        token
    }

    /// Accepts the pending authentication request.
    pub(crate) fn accept_login(&mut self) {
        let (token, _) = self.take_authenticate();
        self.reply_to(token, Reply::Authenticated(Authenticated::default()));
    }

    /// Returns a harness with channel 1 open.
    pub(crate) fn channel() -> Self {
        let mut harness = Self::open();
        harness.open_channel(1);
        harness
    }

    pub(crate) fn open_channel(&mut self, number: u16) {
        self.send(number, channel::Open::default());
        self.expect(number, channel::OpenOk::default());
    }

    fn feed(
        &mut self,
        input: impl FnOnce(&mut dyn Session, Now, &mut Outbox) -> Result<(), Close>,
    ) {
        assert!(self.closed.is_none(), "the session is already closed");
        let result = input(&mut *self.session, self.now, &mut self.out);
        self.raw.extend_from_slice(&self.out.take_bytes());
        // A report only adds to the history of the client, which the tests with a server check.
        self.out.requests.retain(|(_, request)| {
            !matches!(request, Request::Session(broker_api::SessionRequest::Report(_)))
        });
        self.requests.extend(self.out.requests.drain(..));
        self.paused = self.out.take_pause();
        self.closed = result.err();
        if let Some(at) = self.raw.windows(8).position(|eight| eight == b"AMQP\x00\x00\x09\x01") {
            assert_eq!(at, 0);
            return;
        }
        while let Some(frame) =
            decode(&mut self.raw, &Limits { frame_max: 131_072 }).expect("well-formed")
        {
            self.sent.push_back(frame);
        }
        assert!(self.raw.is_empty(), "whole frames");
    }

    /// Sends bytes from the client.
    pub(crate) fn bytes(&mut self, bytes: &[u8]) {
        self.input.extend_from_slice(bytes);
        self.pump();
    }

    /// Passes unconsumed input to the session until it stops reading.
    fn pump(&mut self) {
        while !self.paused && self.closed.is_none() && !self.input.is_empty() {
            let left = self.input.len();
            let mut buffer = std::mem::take(&mut self.input);
            self.feed(|session, now, out| session.handle(now, Input::Bytes(&mut buffer), out));
            self.input = buffer;
            if self.input.len() == left {
                break;
            }
        }
    }

    /// Returns the number of bytes that the session has not consumed.
    pub(crate) fn unread(&self) -> usize {
        self.input.len()
    }

    /// Returns output that is not a frame, namely the protocol header.
    pub(crate) fn raw(&self) -> &[u8] {
        &self.raw
    }

    pub(crate) fn frame(&mut self, frame: &Frame) {
        let mut bytes = BytesMut::new();
        frame.encode(&mut bytes);
        self.bytes(&bytes);
    }

    pub(crate) fn send(&mut self, channel: u16, method: impl Into<Method>) {
        self.frame(&Frame::Method { channel, method: method.into() });
    }

    /// Publishes a message on channel 1.
    pub(crate) fn publish(
        &mut self,
        publish: basic::Publish,
        view: &PropertyView<'_>,
        body: &[u8],
    ) {
        let mut bytes = BytesMut::new();
        put_message(&mut bytes, 1, &publish.into(), &view.encode(), body, 131_072);
        self.bytes(&bytes);
    }

    pub(crate) fn reply_to(&mut self, token: RequestId, reply: Reply) {
        self.feed(|session, now, out| session.handle(now, Input::Reply(token, reply), out));
        self.pump();
    }

    pub(crate) fn deliver(&mut self, deliveries: &[Delivery]) {
        self.feed(|session, now, out| session.handle(now, Input::Deliveries(deliveries), out));
        self.pump();
    }

    pub(crate) fn notice(&mut self, notice: Notice) {
        self.feed(|session, now, out| session.handle(now, Input::Notice(notice), out));
        self.pump();
    }

    /// Advances the clock and fires every timeout that becomes due.
    pub(crate) fn advance(&mut self, time: Duration) {
        let end = self.now.instant + time;
        while let Some(deadline) = self.session.deadline().filter(|deadline| *deadline <= end) {
            self.now.instant = deadline.max(self.now.instant);
            self.feed(|session, now, out| session.handle(now, Input::Timeout, out));
            if self.closed.is_some() {
                return;
            }
        }
        self.now.instant = end;
    }

    /// The next method that the session sent.
    pub(crate) fn next(&mut self) -> Method {
        match self.sent.pop_front() {
            Some(Frame::Method { method, .. }) => method,
            other => panic!("a method, not {other:?}"),
        }
    }

    pub(crate) fn expect(&mut self, channel: u16, method: impl Into<Method>) {
        let method = method.into();
        assert_eq!(self.sent.pop_front(), Some(Frame::Method { channel, method }));
    }

    /// Header and body of the content that follows.
    pub(crate) fn content(&mut self) -> (Properties, Vec<u8>) {
        let Some(Frame::Header { header, .. }) = self.sent.pop_front() else { panic!("a header") };
        let mut body = Vec::new();
        while (body.len() as u64) < header.body_size {
            let Some(Frame::Body { payload, .. }) = self.sent.pop_front() else { panic!("a body") };
            body.extend_from_slice(&payload);
        }
        (header.properties, body)
    }

    pub(crate) fn nothing_sent(&self) {
        assert!(self.sent.is_empty(), "{:?}", self.sent);
    }

    /// Returns the next request, with its ID if it expects a reply.
    pub(crate) fn request(&mut self) -> (Option<RequestId>, Request) {
        self.requests.pop_front().expect("a request")
    }

    pub(crate) fn take_request(&mut self) -> Option<(Option<RequestId>, Request)> {
        self.requests.pop_front()
    }

    /// Returns the next request, which must not expect a reply.
    pub(crate) fn take_oneway(&mut self) -> Request {
        let (token, request) = self.request();
        assert_eq!(token, None, "{request:?}");
        request
    }

    /// Returns the next request, which must expect a reply.
    pub(crate) fn take_awaited(&mut self) -> (RequestId, Request) {
        let (token, request) = self.request();
        (token.unwrap_or_else(|| panic!("{request:?} expects no reply")), request)
    }

    pub(crate) fn no_requests(&self) {
        assert!(self.requests.is_empty(), "{:?}", self.requests);
    }

    /// Checks the next request with `looks` and replies to it.
    pub(crate) fn answer(&mut self, looks: impl FnOnce(&Request) -> bool, reply: Reply) {
        let (token, request) = self.take_awaited();
        assert!(looks(&request), "{request:?}");
        self.reply_to(token, reply);
    }

    /// Expects channel.close with this code and text, and answers with close-ok.
    pub(crate) fn channel_error(&mut self, number: u16, code: u16, reply_text: &str) {
        match self.sent.pop_front() {
            Some(Frame::Method {
                channel,
                method: Method::Channel(channel::Method::Close(close)),
            }) => {
                assert_eq!((channel, close.reply_code), (number, code), "{}", close.reply_text);
                assert_eq!(close.reply_text.to_text(), reply_text);
            }
            other => panic!("channel.close, not {other:?}"),
        }
        self.send(number, channel::CloseOk {});
    }

    /// Expects connection.close with this code and text, and answers with close-ok.
    pub(crate) fn connection_error(&mut self, code: u16, reply_text: &str) -> connection::Close {
        let Method::Connection(connection::Method::Close(close)) = self.next() else {
            panic!("connection.close")
        };
        assert_eq!(close.reply_code, code, "{}", close.reply_text);
        assert_eq!(close.reply_text.to_text(), reply_text);
        if self.closed.is_none() {
            self.send(0, connection::CloseOk {});
        }
        assert!(self.closed.is_some());
        close
    }

    /// Answers the lookup of a queue with a plain queue.
    pub(crate) fn describe_queue(&mut self) {
        let (token, Request::Queue(QueueRequest::Describe(name))) = self.take_awaited() else {
            panic!("a lookup")
        };
        let declaration = QueueDeclaration {
            name,
            durable: true,
            exclusive: false,
            auto_delete: false,
            arguments: Bytes::new(),
            options: None,
            default_type: None,
        };
        self.reply_to(token, Reply::Queue(QueueStatus { declaration, ready: 0, consumers: 0 }));
    }

    /// Passes several replies to the session before it takes the output, as the driver does.
    pub(crate) fn reply_to_all(&mut self, replies: Vec<(RequestId, Reply)>) {
        self.feed(|session, now, out| {
            let mut replies = replies.into_iter();
            replies.try_for_each(|(id, reply)| session.handle(now, Input::Reply(id, reply), out))
        });
    }

    /// Starts a consumer on channel 1 and returns its number.
    pub(crate) fn consume(&mut self, queue: &str, tag: &str, no_ack: bool) -> u32 {
        let consume = basic::Consume {
            queue: text(queue),
            consumer_tag: text(tag),
            no_ack,
            ..basic::Consume::default()
        };
        self.send(1, consume);
        self.describe_queue();
        let number = loop {
            match self.request() {
                (None, Request::Queue(QueueRequest::SetPrefetch { .. })) => {}
                (Some(token), Request::Queue(QueueRequest::Consume(consume))) => {
                    self.reply_to(token, Reply::Subscribed);
                    break consume.number;
                }
                (_, other) => panic!("{other:?}"),
            }
        };
        self.expect(1, basic::ConsumeOk { consumer_tag: text(tag) });
        number
    }
}

pub(crate) fn start_ok(client_properties: Table) -> connection::StartOk {
    connection::StartOk {
        client_properties,
        mechanism: text("PLAIN"),
        response: LongStr::from_static("\0guest\0guest"),
        locale: text("en_US"),
    }
}

/// Client properties with these capabilities.
pub(crate) fn capable(names: &[&str]) -> Table {
    let mut capabilities = TableWriter::new();
    for name in names {
        capabilities.push(name.as_bytes(), Value::Bool(true));
    }
    TableWriter::new().with("capabilities", Value::Table(capabilities.view())).finish()
}

pub(crate) fn declared(declaration: QueueDeclaration, ready: u64, consumers: u32) -> Reply {
    Reply::Declared(Declared::Queue(QueueStatus { declaration, ready, consumers }))
}

pub(crate) fn exchange_declaration(name: &str, kind: &'static str) -> ExchangeDeclaration {
    ExchangeDeclaration {
        name: Bytes::copy_from_slice(name.as_bytes()),
        kind: Bytes::from_static(kind.as_bytes()),
        durable: false,
        auto_delete: false,
        internal: false,
        arguments: Bytes::new(),
        builtin: false,
        options: None,
    }
}

pub(crate) fn described(declaration: ExchangeDeclaration) -> Reply {
    Reply::Exchange(ExchangeStatus { declaration })
}

pub(crate) fn routed(matched: u32, queues: u32) -> Reply {
    Reply::Published(Published { matched, queues })
}

pub(crate) fn rejected(error: RequestError) -> Reply {
    Reply::Error(error)
}

/// Returns a message that is addressed to a queue.
pub(crate) fn message(queue: &str, body: &'static str) -> Arc<Message> {
    let address = Address::Queue(Bytes::copy_from_slice(queue.as_bytes()));
    let record = Record { value: Some(Bytes::from_static(body.as_bytes())), ..Record::default() };
    Arc::new(Message::new(address, record, None))
}

pub(crate) fn delivery(number: u32, place: u64, message: &Arc<Message>) -> Delivery {
    Delivery {
        message: message.clone(),
        matched: Matched::One(number),
        tag: Some(tag(place)),
        redelivered: false,
        deliveries: None,
        retained: false,
        settled: false,
        queued: false,
    }
}

pub(crate) fn tag(offset: u64) -> DeliveryTag {
    DeliveryTag { source: 9, offset }
}

/// Returns the address of a routing key on an exchange.
pub(crate) fn subject(exchange: Exchange, key: &str) -> Address {
    Address::Subject(exchange, render::amqp::parse(key.as_bytes()).expect("a key"))
}
