//! A gRPC client with as much of HTTP/2 (RFC 9113) as the tests need. It ignores response headers.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use bytes::{Buf, BufMut, BytesMut};
use rocketmq_codec::grpc::*;
use testkit::{Connection, TestServer, run_until_idle};

use crate::codes::status::{MESSAGE_NOT_FOUND, OK};
use crate::server::sign;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;
const FRAME_BYTES_MAX: usize = 16_384;
/// The time at which each test starts.
pub const START_TIME: &str = "20270115T080000Z";

pub fn resource(name: &str) -> Option<Resource> {
    Some(Resource { name: name.to_owned(), ..Resource::default() })
}

pub fn millis(ms: i64) -> Option<Duration> {
    Some(Duration::from_ms(ms))
}

pub fn endpoints() -> Option<Endpoints> {
    Some(Endpoints {
        scheme: 3,
        addresses: vec![Address { host: "mq.example".to_owned(), port: 443 }],
    })
}

pub fn message(body: &str) -> Message {
    let system = SystemProperties { message_id: "id".to_owned(), ..Default::default() };
    Message {
        topic: resource("orders"),
        user_properties: Vec::new(),
        system_properties: Some(system),
        body: body.to_owned().into(),
    }
}

pub fn message_with(body: &str, change: &dyn Fn(&mut SystemProperties)) -> Message {
    let mut message = message(body);
    change(message.system_properties.as_mut().unwrap());
    message
}

pub fn system(message: &Message) -> &SystemProperties {
    message.system_properties.as_ref().unwrap()
}

pub fn receipt(message: &Message) -> String {
    system(message).receipt_handle.clone().unwrap()
}

pub fn bodies(messages: &[Message]) -> String {
    messages.iter().map(|message| str::from_utf8(&message.body).unwrap()).collect()
}

/// Returns the request of a simple consumer that does not wait, and hides messages for ten seconds.
pub fn receive_request() -> ReceiveMessageRequest {
    ReceiveMessageRequest {
        group: resource("billing"),
        message_queue: Some(MessageQueue { topic: resource("orders"), ..Default::default() }),
        batch_size: 100,
        invisible_duration: millis(10_000),
        long_polling_timeout: millis(0),
        ..Default::default()
    }
}

#[derive(Default)]
struct Response {
    data: BytesMut,
    has_ended: bool,
}

pub struct GrpcClient {
    pub connection: Connection,
    /// The metadata of each call.
    pub headers: BTreeMap<&'static str, String>,
    next_call: Cell<u32>,
    responses: RefCell<BTreeMap<u32, Response>>,
}

impl GrpcClient {
    pub fn connect(server: &TestServer) -> Self {
        let client = Self {
            connection: server.connect("rocketmq"),
            headers: [("x-mq-client-id", "grpc".to_owned())].into(),
            next_call: Cell::new(1),
            responses: RefCell::default(),
        };
        client.connection.send("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n");
        client.write(SETTINGS, 0, 0, b"");
        client.write(SETTINGS, ACK, 0, b"");
        client
    }

    pub fn sign(&mut self, key: &str, time: &str) {
        let digits: Vec<_> =
            sign(time.as_bytes()).iter().map(|byte| format!("{byte:02X}")).collect();
        let value =
            format!("MQv2-HMAC-SHA1 Credential={key}/region, Signature={}", digits.concat());
        self.headers.extend([("authorization", value), ("x-mq-date-time", time.to_owned())]);
    }

    fn write(&self, kind: u8, flags: u8, call: u32, payload: &[u8]) {
        let mut frame = Vec::new();
        frame.put_uint(payload.len() as u64, 3);
        frame.put_slice(&[kind, flags]);
        frame.put_u32(call);
        frame.put_slice(payload);
        self.connection.write(&frame);
    }

    /// Starts a call without a request, and returns its stream.
    pub fn open(&self, method: &str) -> u32 {
        let path = format!("/apache.rocketmq.v2.MessagingService/{method}");
        let fixed = [(":method", "POST"), (":scheme", "http"), (":path", &path)];
        let own = self.headers.iter().map(|(name, value)| (*name, value.as_str()));

        // Each header is a literal whose lengths have one byte (RFC 7541 §6.2.2).
        let mut block = Vec::new();
        for (name, value) in fixed.into_iter().chain(own) {
            block.put_u8(0);
            for text in [name, value] {
                assert!(text.len() < 127);
                block.put_u8(text.len() as u8);
                block.put_slice(text.as_bytes());
            }
        }

        let call = self.next_call.replace(self.next_call.get() + 2);
        self.write(HEADERS, END_HEADERS, call, &block);
        run_until_idle();
        call
    }

    fn write_message(&self, call: u32, request: &impl prost::Message) {
        let mut bytes = BytesMut::new();
        put_frame(&mut bytes, request);
        bytes.chunks(FRAME_BYTES_MAX).for_each(|chunk| self.write(DATA, 0, call, chunk));
    }

    pub fn start(&self, method: &str, request: &impl prost::Message) -> u32 {
        let call = self.open(method);
        self.write_message(call, request);
        self.write(DATA, END_STREAM, call, b"");
        run_until_idle();
        call
    }

    pub fn cancel(&self, call: u32) {
        const CANCEL: u32 = 8;
        self.write(RST_STREAM, 0, call, &CANCEL.to_be_bytes());
        run_until_idle();
    }

    fn read(&self) {
        let mut bytes = self.connection.take();
        let mut responses = self.responses.borrow_mut();
        while !bytes.is_empty() {
            let length = bytes.get_uint(3) as usize;
            let [kind, flags] = bytes.get_u16().to_be_bytes();
            let response = responses.entry(bytes.get_u32()).or_default();
            let payload = bytes.split_to(length);
            response.has_ended |= kind == HEADERS && flags & END_STREAM != 0;
            if kind == DATA {
                response.data.put(payload);
            }
        }
    }

    pub fn has_ended(&self, call: u32) -> bool {
        self.read();
        self.responses.borrow().get(&call).is_some_and(|response| response.has_ended)
    }

    /// Takes the next response of a call, if it has arrived.
    pub fn next<M: prost::Message + Default>(&self, call: u32) -> Option<M> {
        self.read();
        let frame = take_frame(&mut self.responses.borrow_mut().get_mut(&call)?.data, usize::MAX);
        Some(M::decode(frame.unwrap()?).unwrap())
    }

    #[track_caller]
    pub fn call<M: prost::Message + Default>(
        &self,
        method: &str,
        request: &impl prost::Message,
    ) -> M {
        let call = self.start(method, request);
        assert!(self.has_ended(call), "the call ends at once");
        self.next(call).unwrap()
    }

    #[track_caller]
    pub fn code(&self, method: &str, request: &impl prost::Message) -> i32 {
        self.call::<StatusResponse>(method, request).status.unwrap().code
    }

    /// Opens the telemetry stream, and returns it with the server's settings.
    #[track_caller]
    pub fn telemetry(&self, settings: Settings) -> (u32, Settings) {
        let call = self.open("Telemetry");
        self.write_message(
            call,
            &TelemetryCommand { settings: Some(settings), ..Default::default() },
        );
        run_until_idle();
        (call, self.next::<TelemetryCommand>(call).unwrap().settings.unwrap())
    }

    #[track_caller]
    pub fn route(&self, topic: Option<Resource>) -> QueryRouteResponse {
        self.call("QueryRoute", &QueryRouteRequest { topic, endpoints: endpoints() })
    }

    #[track_caller]
    pub fn send_all(&self, messages: Vec<Message>) -> SendMessageResponse {
        self.call("SendMessage", &SendMessageRequest { messages })
    }

    #[track_caller]
    pub fn send(&self, message: Message) -> i32 {
        self.send_all(vec![message]).status.unwrap().code
    }

    /// Returns the messages of a receive that has ended.
    #[track_caller]
    pub fn received(&self, call: u32) -> Vec<Message> {
        assert!(self.has_ended(call), "the receive has ended");
        let status = self.next::<StatusResponse>(call).unwrap().status.unwrap();
        let next = || self.next::<ReceiveMessageResponse>(call)?.message;
        let messages: Vec<_> = std::iter::from_fn(next).collect();
        assert_eq!(
            status.code,
            if messages.is_empty() { MESSAGE_NOT_FOUND } else { OK },
            "{status:?}"
        );
        messages
    }

    #[track_caller]
    pub fn receive_with(&self, request: &ReceiveMessageRequest) -> Vec<Message> {
        self.received(self.start("ReceiveMessage", request))
    }

    #[track_caller]
    pub fn receive(&self) -> Vec<Message> {
        self.receive_with(&receive_request())
    }

    pub fn start_ack(&self, receipt_handle: String) -> u32 {
        let entries = vec![AckMessageEntry { receipt_handle, ..Default::default() }];
        self.start(
            "AckMessage",
            &AckMessageRequest { group: resource("billing"), topic: resource("orders"), entries },
        )
    }

    #[track_caller]
    pub fn ack(&self, receipt: String) -> i32 {
        self.next::<StatusResponse>(self.start_ack(receipt)).unwrap().status.unwrap().code
    }

    #[track_caller]
    pub fn dead_letter(&self, receipt_handle: String) -> i32 {
        let request = ForwardMessageToDeadLetterQueueRequest {
            group: resource("billing"),
            topic: resource("orders"),
            receipt_handle,
        };
        self.code("ForwardMessageToDeadLetterQueue", &request)
    }

    /// Receives and acknowledges messages, and returns their bodies.
    #[track_caller]
    pub fn consume(&self, batch_size: i32) -> String {
        let messages =
            self.receive_with(&ReceiveMessageRequest { batch_size, ..receive_request() });
        for message in &messages {
            assert_eq!(self.ack(receipt(message)), OK);
        }
        bodies(&messages)
    }
}
