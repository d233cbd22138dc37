//! Drives a session as both the client and the broker, without sockets.

use std::sync::Arc;
use std::time::{Duration, Instant};

use broker_api::{
    Close, ConnId, Input, Node, Notice, Now, Outbox, Peer, Reply, Request, RequestId, Retention,
    ServiceRequest, Session, StreamRef, StreamStatus,
};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use kafka::KafkaSession;
use kafka_codec::wire::{Reader, Writer};
use kafka_codec::{
    AnyRequest, AnyResponse, ApiKey, Limits, RequestHeader, Text, response_header_is_flexible,
};

/// A session with its input, output and broker requests.
pub(crate) struct TestClient {
    pub(crate) session: KafkaSession,
    pub(crate) now: Now,
    /// The input that the session has not consumed.
    pub(crate) buffer: BytesMut,
    /// The output that the test has not consumed.
    pub(crate) received: BytesMut,
    /// The requests that the session submitted to the broker.
    pub(crate) requests: Vec<(Option<RequestId>, Request)>,
    pub(crate) paused: bool,
    /// The numbers and causes of the records that the session has reported as dropped.
    pub(crate) dropped: Vec<(u64, String)>,
    next_correlation: i32,
    /// The real coordinator of the settings, which answers its commands at once.
    settings: Box<dyn broker_api::Coordinator>,
    /// API and version by correlation id.
    sent: Vec<(ApiKey, i16)>,
}

pub(crate) fn node() -> Node {
    Node { cluster_id: "AAAAAAAAAAAAAAAAAAAAAA".to_owned(), version: "0.1.0", ..Node::default() }
}

impl TestClient {
    pub(crate) fn new() -> Self {
        Self::with_node(node())
    }

    pub(crate) fn with_node(node: Node) -> Self {
        Self::open(node, false)
    }

    /// Opens a session on a listener that may require authentication.
    pub(crate) fn open(node: Node, auth_required: bool) -> Self {
        let now = Now { instant: Instant::now(), unix_ms: 1_700_000_000_000 };
        let peer = Peer {
            remote: "127.0.0.1:50000".parse().unwrap(),
            local: "127.0.0.1:9092".parse().unwrap(),
            listener_port: 0,
            seed: broker_api::Seed([0; 32]),
            conn: ConnId { worker: 0, slot: 0, generation: 0 },
            auth_required,
            encrypted: false,
            node: Arc::new(node),
        };
        Self {
            session: KafkaSession::new(now, peer),
            now,
            buffer: BytesMut::new(),
            received: BytesMut::new(),
            requests: Vec::new(),
            paused: false,
            dropped: Vec::new(),
            next_correlation: 0,
            settings: broker_api::Protocol::coordinators(&kafka::Kafka, broker_api::Seed([0; 32]))
                .into_iter()
                .find(|one| one.name() == "kafka-settings")
                .unwrap(),
            sent: Vec::new(),
        }
    }

    fn input(
        &mut self,
        input: impl FnOnce(&mut BytesMut) -> Option<Input<'_>>,
    ) -> Result<(), Close> {
        let mut out = Outbox::new();
        let mut buffer = std::mem::take(&mut self.buffer);
        let taken = match input(&mut buffer) {
            Some(input) => self.session.handle(self.now, input, &mut out),
            None => self.session.handle(self.now, Input::Bytes(&mut buffer), &mut out),
        };
        self.buffer = buffer;
        self.paused = out.take_pause();
        self.dropped.append(&mut out.dropped_publishes);
        self.received.extend_from_slice(&out.take_bytes());
        let mut effects = broker_api::Effects::default();
        for (id, request) in std::mem::take(&mut out.requests) {
            if let Request::Service(ServiceRequest::Coordinator(command)) = &request
                && command.coordinator == self.settings.name()
            {
                let conn = ConnId { worker: 0, slot: 0, generation: 0 };
                let from = broker_api::Requester { conn, request_id: id.unwrap() };
                let key = command.key.clone();
                let command = command.command.clone();
                self.settings.on_command(self.now, from, key, command, &mut effects);
            } else {
                self.requests.push((id, request));
            }
        }
        taken?;
        let mut replies = effects.replies.into_iter();
        replies.try_for_each(|(to, body)| self.reply(to.request_id, Reply::Coordinator(body)))
    }

    /// Sends bytes.
    pub(crate) fn bytes(&mut self, bytes: &[u8]) -> Result<(), Close> {
        self.buffer.extend_from_slice(bytes);
        self.input(|_| None)
    }

    /// Passes the unconsumed input to the session again.
    pub(crate) fn feed_again(&mut self) -> Result<(), Close> {
        self.input(|_| None)
    }

    pub(crate) fn reply(&mut self, token: RequestId, reply: Reply) -> Result<(), Close> {
        self.input(|_| Some(Input::Reply(token, reply)))
    }

    pub(crate) fn notice(&mut self, notice: Notice) -> Result<(), Close> {
        self.input(|_| Some(Input::Notice(notice)))
    }

    pub(crate) fn timeout(&mut self, after: Duration) -> Result<(), Close> {
        self.now.instant += after;
        self.input(|_| Some(Input::Timeout))
    }

    /// Encodes a request frame with the next correlation ID.
    pub(crate) fn frame(&mut self, request: &AnyRequest, version: i16) -> Bytes {
        let header = RequestHeader {
            key: request.key().number(),
            version,
            correlation_id: self.next_correlation,
            client_id: Some(Text::from("test")),
        };
        self.next_correlation += 1;
        self.sent.push((request.key(), version));
        let mut writer = Writer::new(version, false);
        header.write(request.key(), &mut writer);
        request.write(&mut writer);
        let body = writer.into_bytes();
        let mut frame = BytesMut::new();
        frame.put_i32(i32::try_from(body.len()).unwrap());
        frame.put_slice(&body);
        frame.freeze()
    }

    pub(crate) fn send(
        &mut self,
        request: impl Into<AnyRequest>,
        version: i16,
    ) -> Result<(), Close> {
        let frame = self.frame(&request.into(), version);
        self.bytes(&frame)
    }

    /// Returns the next response and its correlation ID. Panics if it is malformed or has trailing
    /// bytes.
    pub(crate) fn receive(&mut self) -> Option<(i32, AnyResponse)> {
        if self.received.is_empty() {
            return None;
        }
        let length = usize::try_from(self.received.get_i32()).unwrap();
        let frame = self.received.split_to(length).freeze();
        let correlation = i32::from_be_bytes(*frame.first_chunk().unwrap());
        let (api, version) = self.sent[usize::try_from(correlation).unwrap()];
        let flexible = response_header_is_flexible(api, version);
        let mut header = Reader::new(frame.slice(4..), version, flexible, &Limits::default());
        header.skip_tagged().unwrap();
        let flexible = api.is_flexible(version);
        let mut body = Reader::new(header.into_rest(), version, flexible, &Limits::default());
        let response = AnyResponse::read(api, &mut body).unwrap();
        assert_eq!(body.remaining(), 0, "{api:?} v{version}: trailing bytes in the response");
        Some((correlation, response))
    }

    /// Returns the only response.
    pub(crate) fn response(&mut self) -> AnyResponse {
        let response = self.receive().expect("a response").1;
        assert!(self.received.is_empty(), "one response");
        response
    }

    /// Removes and returns the only broker request.
    pub(crate) fn take_request(&mut self) -> (RequestId, Request) {
        assert_eq!(self.requests.len(), 1, "{:?}", self.requests);
        let (token, request) = self.requests.remove(0);
        (token.expect("the request expects a reply"), request)
    }

    /// Sends a request, replies to its only broker request and returns both that request and the
    /// response.
    pub(crate) fn exchange(
        &mut self,
        request: impl Into<AnyRequest>,
        version: i16,
        reply: Reply,
    ) -> (Request, AnyResponse) {
        self.send(request, version).unwrap();
        let (token, submitted) = self.take_request();
        self.reply(token, reply).unwrap();
        (submitted, self.response())
    }
}

/// Returns the status of a stream whose ID is derived from the first letter of its name.
pub(crate) fn stream(name: &str, partitions: u32) -> StreamStatus {
    StreamStatus {
        requested: StreamRef::Name(Bytes::copy_from_slice(name.as_bytes())),
        name: Bytes::copy_from_slice(name.as_bytes()),
        id: id(name),
        partitions,
        shards: Vec::new(),
        internal: false,
        retention: Retention::default(),
        error: None,
    }
}

pub(crate) fn id(name: &str) -> [u8; 16] {
    [name.as_bytes()[0]; 16]
}

pub(crate) fn name(name: &str) -> StreamRef {
    StreamRef::Name(Bytes::copy_from_slice(name.as_bytes()))
}

/// Returns a version 2 batch that is valid only in the fields that the session checks.
pub(crate) fn batch(codec: u8, body: usize) -> Bytes {
    let mut batch = BytesMut::zeroed(61 + body);
    let length = i32::try_from(61 + body - 12).unwrap();
    batch[8..12].copy_from_slice(&length.to_be_bytes());
    batch[16] = 2;
    batch[22] = codec;
    batch.freeze()
}
