//! A minimal NATS client, through which tests reach JetStream and the services.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use bytes::{Buf, Bytes, BytesMut};
use serde_json::{Value, json};

use crate::connection::Connection;
use crate::scheduler::{Actor, register, run_until_idle, wait_for};
use crate::server::TestServer;
use crate::users::PASSWORD;

thread_local! {
    /// Numbers the subscriptions and inboxes of all clients of a test.
    static LAST_ID: Cell<u64> = const { Cell::new(0) };
}

fn next_id() -> u64 {
    LAST_ID.set(LAST_ID.get() + 1);
    LAST_ID.get()
}

/// A delivered message.
#[derive(Clone, Debug)]
pub struct NatsMessage {
    /// The id of the subscription.
    pub sid: u64,
    /// The subject.
    pub subject: String,
    /// The reply subject, or empty.
    pub reply: String,
    /// The header block with its status line, or empty.
    pub headers: String,
    /// The payload.
    pub payload: Bytes,
}

impl NatsMessage {
    /// Returns the payload as text.
    pub fn text(&self) -> &str {
        str::from_utf8(&self.payload).expect("the payload is text")
    }

    /// Parses the payload.
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.payload).unwrap_or_else(|_| panic!("not JSON: {self:?}"))
    }

    /// Returns the first value of a header.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
            .map(str::trim)
    }

    /// Returns the code of a status message.
    pub fn status(&self) -> Option<u16> {
        self.headers.lines().next()?.split(' ').nth(1)?.parse().ok()
    }
}

/// A connected client. It answers the server's pings while time passes.
#[derive(Debug)]
pub struct NatsClient(Rc<Reader>);

#[derive(Debug)]
struct Reader {
    connection: Connection,
    input: RefCell<BytesMut>,
    messages: RefCell<Vec<NatsMessage>>,
    errors: RefCell<Vec<String>>,
}

impl NatsClient {
    /// Connects anonymously.
    pub fn connect(server: &TestServer) -> Self {
        Self::open(server, json!({}))
    }

    /// Connects as a user.
    pub fn log_in(server: &TestServer, user: &str) -> Self {
        Self::open(server, json!({ "user": user, "pass": PASSWORD }))
    }

    fn open(server: &TestServer, mut options: Value) -> Self {
        options["verbose"] = false.into();
        options["headers"] = true.into();
        options["no_responders"] = true.into();

        let client = Self(register(Reader {
            connection: server.connect("nats"),
            input: RefCell::default(),
            messages: RefCell::default(),
            errors: RefCell::default(),
        }));
        client.connection().send(format!("CONNECT {options}\r\nPING\r\n"));
        client
    }

    /// Returns the connection, for sending other operations.
    pub fn connection(&self) -> &Connection {
        &self.0.connection
    }

    /// Subscribes to a subject, which a queue group can follow. Returns the id of the subscription.
    pub fn subscribe(&self, subject: &str) -> u64 {
        let sid = next_id();
        self.connection().send(format!("SUB {subject} {sid}\r\n"));
        sid
    }

    /// Publishes a message. The reply subject and the headers can be empty.
    pub fn publish(&self, subject: &str, reply: &str, headers: &[(&str, &str)], payload: &[u8]) {
        let subjects = format!("{subject} {reply}");
        let subjects = subjects.trim_end();
        let head = if headers.is_empty() {
            format!("PUB {subjects} {}\r\n", payload.len())
        } else {
            let lines: Vec<_> =
                headers.iter().map(|(name, value)| format!("{name}: {value}")).collect();
            let block = format!("NATS/1.0\r\n{}\r\n\r\n", lines.join("\r\n"));
            format!("HPUB {subjects} {} {}\r\n{block}", block.len(), block.len() + payload.len())
        };
        self.connection().send([head.as_bytes(), payload, b"\r\n"].concat());
    }

    /// Publishes a request, and returns the id of the subscription that gets its replies.
    pub fn send_request(&self, subject: &str, headers: &[(&str, &str)], payload: &[u8]) -> u64 {
        // An inbox needs no grant if its name has 16 characters.
        let inbox = format!("_INBOX.{:016}", next_id());
        let sid = self.subscribe(&inbox);
        self.publish(subject, &inbox, headers, payload);
        sid
    }

    /// Sends text or JSON, and lets time pass until the first reply arrives.
    #[track_caller]
    pub fn request(&self, subject: &str, payload: impl ToString) -> NatsMessage {
        self.receive(self.send_request(subject, &[], payload.to_string().as_bytes()))
    }

    /// Lets time pass until a subscription has a message, and takes it.
    #[track_caller]
    pub fn receive(&self, sid: u64) -> NatsMessage {
        wait_for(|| {
            let mut messages = self.0.messages.borrow_mut();
            let index = messages.iter().position(|message| message.sid == sid)?;
            Some(messages.remove(index))
        })
    }

    /// Takes the messages that a subscription has now.
    pub fn take(&self, sid: u64) -> Vec<NatsMessage> {
        run_until_idle();
        self.0.messages.borrow_mut().extract_if(.., |message| message.sid == sid).collect()
    }

    /// Takes the `-ERR` lines that have arrived.
    pub fn take_errors(&self) -> Vec<String> {
        self.0.errors.take()
    }
}

impl Reader {
    /// Handles the first operation and returns its length, or `None` if it is incomplete.
    fn read_operation(&self, input: &[u8]) -> Option<usize> {
        let line_length = input.iter().position(|byte| *byte == b'\n')? + 1;
        let line = String::from_utf8_lossy(&input[..line_length]);
        let words: Vec<_> = line.split_ascii_whitespace().collect();

        match words[0] {
            "MSG" | "HMSG" => {
                return Some(line_length + self.read_message(words, &input[line_length..])?);
            }
            "PING" => self.connection.write(b"PONG\r\n"),
            "-ERR" => self.errors.borrow_mut().push(line.trim_end().to_owned()),
            "INFO" | "PONG" | "+OK" => {}
            _ => panic!("unknown operation: {line}"),
        }
        Some(line_length)
    }

    /// Stores a message and returns its length after the first line, or `None` if it is incomplete.
    fn read_message(&self, mut words: Vec<&str>, rest: &[u8]) -> Option<usize> {
        let has_headers = words[0] == "HMSG";
        let mut pop_size =
            || words.pop().and_then(|word| word.parse::<usize>().ok()).expect("a size");
        let total_size = pop_size();
        let header_size = if has_headers { pop_size() } else { 0 };
        let body = rest.get(..total_size + 2)?;

        self.messages.borrow_mut().push(NatsMessage {
            sid: words[2].parse().expect("the id is a number"),
            subject: words[1].to_owned(),
            reply: words.get(3).copied().unwrap_or_default().to_owned(),
            headers: String::from_utf8_lossy(&body[..header_size]).into_owned(),
            payload: Bytes::copy_from_slice(&body[header_size..total_size]),
        });
        Some(body.len())
    }
}

impl Actor for Reader {
    fn run(&self) {
        let mut input = self.input.borrow_mut();
        input.extend_from_slice(&self.connection.take());
        while let Some(length) = self.read_operation(&input) {
            input.advance(length);
        }
    }

    fn has_work(&self) -> bool {
        self.connection.has_bytes()
    }
}
