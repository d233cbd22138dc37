//! A client of the remoting protocol. Fields and properties are written as `name=value&name=value`.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Buf, Bytes, BytesMut};
use rocketmq_codec::remoting::{Command, RESPONSE};
use rocketmq_codec::stored;
use serde_json::Value;
use testkit::{Connection, TestServer};

use crate::codes::*;
use crate::server::{put_user, sign};

/// The fields of every request, unless it replaces them.
const DEFAULTS: &str = "topic=orders&b=orders&queueId=0&e=0&group=billing&consumerGroup=billing";
pub const PULL_FIELDS: &str = "queueOffset=0&maxMsgNums=100&sysFlag=0";

pub fn command(code: i32, fields: &str, body: &[u8]) -> Command {
    let pairs = DEFAULTS.split('&').chain(fields.split('&')).filter_map(|it| it.split_once('='));
    let request = Command { body: Bytes::copy_from_slice(body), ..Command::new(code) };
    pairs.fold(request, |request, (name, value)| request.with(name, value))
}

pub fn encode(command: &Command) -> BytesMut {
    let mut frame = BytesMut::new();
    command.encode_head(&mut frame);
    frame.extend_from_slice(&command.body);
    frame
}

pub fn encode_properties(properties: &str) -> String {
    properties.replace('=', "\u{1}").replace('&', "\u{2}")
}

/// A message in the body of a frame.
#[derive(Debug)]
pub struct Message {
    pub queue: u32,
    pub flag: i32,
    pub offset: u64,
    pub physical_offset: u64,
    pub born_ms: i64,
    pub stored_ms: i64,
    pub retries: u32,
    pub body: String,
    pub properties: BTreeMap<String, String>,
}

impl Message {
    fn decode(bytes: &[u8]) -> Self {
        let at = |position: usize| &bytes[position..];
        let (body, rest) = at(88).split_at(at(84).get_u32() as usize);
        let properties =
            stored::properties(str::from_utf8(&rest[usize::from(rest[0]) + 3..]).unwrap());
        Self {
            queue: at(12).get_u32(),
            flag: at(16).get_i32(),
            offset: at(20).get_u64(),
            physical_offset: at(28).get_u64(),
            born_ms: at(40).get_i64(),
            stored_ms: at(56).get_i64(),
            retries: at(72).get_u32(),
            body: String::from_utf8(body.to_vec()).unwrap(),
            properties: properties.map(|(name, value)| (name.into(), value.into())).collect(),
        }
    }
}

/// A response or a request of the server.
#[derive(Debug, derive_more::Deref)]
pub struct Frame(Command);

impl Frame {
    #[track_caller]
    pub fn ok(self) -> Self {
        assert_eq!(self.code, SUCCESS, "{}", self.remark);
        self
    }

    #[track_caller]
    pub fn number(&self, field: &str) -> i64 {
        assert!(self.fields.contains_key(field), "{self:?}");
        self.fields[field].parse().unwrap()
    }

    /// Returns the code of a pull, and the offset of the next one.
    #[track_caller]
    pub fn progress(&self) -> (i32, i64) {
        (self.code, self.number("nextBeginOffset"))
    }

    /// Returns the physical offset in the id of a sent message.
    #[track_caller]
    pub fn physical_offset(self) -> u64 {
        u64::from_str_radix(&self.ok().fields["msgId"][16..], 16).unwrap()
    }

    pub fn text(&self) -> &str {
        str::from_utf8(&self.body).unwrap()
    }

    /// Parses the body. The keys of an offset table are objects, which become `QUEUE@TOPIC`.
    #[track_caller]
    pub fn json(self) -> Value {
        let mut text = self.ok().text().to_owned();
        if text.contains("offsetTable") {
            text = text.replace(r#"{"brokerName":"robustmq","queueId":"#, "\"");
            text = text.replace(r#","topic":""#, "@").replace("\"}:", "\":");
        }
        serde_json::from_str(&text).expect(&text)
    }

    /// Asserts that the body has these values. Its objects can have further fields.
    #[track_caller]
    pub fn assert_json(self, expected: &str) {
        let actual = self.json();
        assert!(
            includes(&actual, &serde_json::from_str(expected).unwrap()),
            "{actual}\nlacks {expected}"
        );
    }

    pub fn messages(&self) -> Vec<Message> {
        let mut rest = self.body.clone();
        let mut messages = Vec::new();
        while !rest.is_empty() {
            let size = (&rest[..]).get_u32() as usize;
            messages.push(Message::decode(&rest.split_to(size)));
        }
        messages
    }

    #[track_caller]
    pub fn message(&self) -> Message {
        let mut all = self.messages();
        assert_eq!(all.len(), 1, "{self:?}");
        all.remove(0)
    }

    pub fn bodies(&self) -> String {
        self.messages().into_iter().map(|message| message.body).collect()
    }
}

fn includes(actual: &Value, expected: &Value) -> bool {
    match (actual, expected) {
        (Value::Object(_), Value::Object(fields)) if !fields.is_empty() => {
            fields.iter().all(|(name, value)| includes(&actual[name], value))
        }
        (Value::Array(actual), Value::Array(items)) if actual.len() == items.len() => {
            actual.iter().zip(items).all(|(actual, item)| includes(actual, item))
        }
        _ => actual == expected,
    }
}

pub struct RemotingClient {
    pub connection: Connection,
    /// The access key with which requests are signed.
    pub key: Option<&'static str>,
    last_opaque: Cell<i32>,
    received: RefCell<Vec<Command>>,
}

impl RemotingClient {
    pub fn connect(server: &TestServer) -> Self {
        let connection = server.connect("rocketmq_remoting");
        Self { connection, key: None, last_opaque: Cell::new(0), received: RefCell::default() }
    }

    /// Creates or replaces a user, and connects with its key.
    pub fn log_in(server: &TestServer, user: &'static str, grants: &[&str]) -> Self {
        put_user(server, user, grants);
        Self { key: Some(user), ..Self::connect(server) }
    }

    /// Sends a request, and returns its number.
    pub fn start(&self, mut request: Command) -> i32 {
        self.last_opaque.update(|last| last + 1);
        request.opaque = self.last_opaque.get();
        if let Some(key) = self.key {
            request = request.with("AccessKey", key);
            let values: String = request.fields.values().map(String::as_str).collect();
            let signature = sign(&[values.as_bytes(), &request.body].concat());
            request = request.with("Signature", STANDARD.encode(signature));
        }

        self.connection.send(encode(&request));
        request.opaque
    }

    fn take(&self, selects: &dyn Fn(&Command) -> bool) -> Vec<Frame> {
        let mut received = self.received.borrow_mut();
        let mut bytes = self.connection.take().into();
        while let Some(frame) = Command::decode(&mut bytes, usize::MAX).unwrap() {
            received.push(frame);
        }
        received.extract_if(.., |frame| selects(frame)).map(Frame).collect()
    }

    pub fn response(&self, number: i32) -> Option<Frame> {
        self.take(&|frame| frame.flag == RESPONSE && frame.opaque == number).pop()
    }

    /// Takes the server's requests with a code.
    pub fn callbacks(&self, code: i32) -> Vec<Frame> {
        self.take(&|frame| frame.flag != RESPONSE && frame.code == code)
    }

    #[track_caller]
    pub fn request(&self, request: Command) -> Frame {
        self.response(self.start(request)).expect("the response arrives at once")
    }

    #[track_caller]
    pub fn call(&self, code: i32, fields: &str) -> Frame {
        self.request(command(code, fields, b""))
    }

    /// Sends a JSON object with these members.
    #[track_caller]
    pub fn post(&self, code: i32, members: &str) -> Frame {
        self.request(command(code, "", format!("{{{members}}}").as_bytes()))
    }

    #[track_caller]
    pub fn put_topic(&self, queues: u32, fields: &str) {
        self.call(PUT_TOPIC, &format!("readQueueNums={queues}&writeQueueNums={queues}&{fields}"))
            .ok();
    }

    #[track_caller]
    pub fn put_group(&self, settings: &str) -> Frame {
        self.post(PUT_GROUP, &format!(r#""groupName":"billing",{settings}"#))
    }

    #[track_caller]
    pub fn send(&self, fields: &str, properties: &str, body: &str) -> Frame {
        self.request(
            command(SEND, fields, body.as_bytes()).with("i", encode_properties(properties)),
        )
    }

    /// Sends a message for each letter, which is its body and its tag.
    #[track_caller]
    pub fn fill(&self, letters: &str) {
        for letter in letters.chars() {
            self.send("", &format!("TAGS={letter}"), &letter.to_string()).ok();
        }
    }

    pub fn start_pull(&self, fields: &str) -> i32 {
        self.start(command(PULL, &format!("{PULL_FIELDS}&{fields}"), b""))
    }

    #[track_caller]
    pub fn pull(&self, fields: &str) -> Frame {
        self.call(PULL, &format!("{PULL_FIELDS}&{fields}"))
    }

    #[track_caller]
    pub fn pop(&self, fields: &str) -> Frame {
        self.call(POP, &format!("maxMsgNums=100&invisibleTime=10000&{fields}"))
    }

    /// Joins the group with a tag filter.
    #[track_caller]
    pub fn join(&self, id: &str, tags: &str) {
        self.subscribe(id, &format!(r#""topic":"orders","subString":"{tags}""#)).ok();
    }

    #[track_caller]
    pub fn subscribe(&self, id: &str, subscription: &str) -> Frame {
        let group = format!(
            r#""groupName":"billing","subscriptionDataSet":[{{{subscription}}}],
            "messageModel":1,"consumeType":"consume_passively","consumeFromWhere":4"#
        );
        self.post(HEARTBEAT, &format!(r#""clientID":"{id}","consumerDataSet":[{{{group}}}]"#))
    }

    #[track_caller]
    pub fn announce_producer(&self, group: &str) {
        self.post(
            HEARTBEAT,
            &format!(r#""clientID":"p","producerDataSet":[{{"groupName":"{group}"}}]"#),
        )
        .ok();
    }

    #[track_caller]
    pub fn commit(&self, offset: u64) {
        self.call(COMMIT, &format!("commitOffset={offset}")).ok();
    }

    /// Returns the position of the group, if it has one.
    #[track_caller]
    pub fn position(&self) -> Option<i64> {
        let response = self.call(GET_OFFSET, "setZeroIfNotFound=false");
        (response.code != QUERY_NOT_FOUND).then(|| response.number("offset"))
    }
}
