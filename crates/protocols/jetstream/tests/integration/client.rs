//! A JetStream client for the stream `S` with the subjects `s.>` and the consumer `C`, and assertions.

use std::fmt::Debug;
use std::time::Duration;

use broker_api::Node;
use serde_json::Value;
use testkit::{NatsClient, NatsMessage, Options, TestServer};

pub(crate) const SECOND: Duration = Duration::from_secs(1);
pub(crate) const MILLISECOND: Duration = Duration::from_millis(1);
/// The result of [`code`] for a response without an error.
pub(crate) const OK: u64 = 0;

/// Parses the fields of an object. A later field replaces an earlier one with the same name.
pub(crate) fn object(fields: &str) -> Value {
    let text = format!("{{{}}}", fields.trim_end_matches(',').replace('\'', "\""));
    serde_json::from_str(&text).expect(&text)
}

fn has(actual: &Value, expected: &Value) -> bool {
    match (actual, expected) {
        (Value::Object(_), Value::Object(fields)) => {
            fields.iter().all(|(name, value)| has(&actual[name], value))
        }
        (Value::Array(actual), Value::Array(expected)) => {
            actual.len() == expected.len() && actual.iter().zip(expected).all(|(a, b)| has(a, b))
        }
        _ => actual == expected,
    }
}

/// Asserts that an object has at least these fields. `null` stands for a missing one.
#[track_caller]
pub(crate) fn assert_has(actual: &Value, fields: &str) {
    assert!(has(actual, &object(fields)), "expected {fields} in {actual}");
}

/// Runs the cases in order, and reports all that have another result.
#[track_caller]
pub(crate) fn assert_cases<E: Debug, A: Debug + PartialEq<E>>(
    cases: &[(&str, E)],
    run: &dyn Fn(&str) -> A,
) {
    let mut failures = Vec::new();
    for (input, expected) in cases {
        let actual = run(input);
        if actual != *expected {
            failures.push(format!("{input:.200}: expected {expected:?}, found {actual:?}"));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

pub(crate) fn code(response: &Value) -> u64 {
    response["error"]["err_code"].as_u64().unwrap_or(OK)
}

/// Lists the payload of each message, or its status line if it has one.
pub(crate) fn summary(messages: &[NatsMessage]) -> String {
    let parts = messages.iter().map(|message| {
        let status = message.headers.lines().next().and_then(|line| line.strip_prefix("NATS/1.0 "));
        status.unwrap_or(message.text()).trim()
    });
    Vec::from_iter(parts).join(", ")
}

#[track_caller]
pub(crate) fn only(mut messages: Vec<NatsMessage>) -> NatsMessage {
    assert_eq!(messages.len(), 1, "{messages:?}");
    messages.remove(0)
}

/// Parses headers such as `A: 1, B: 2`.
pub(crate) fn headers(text: &str) -> Vec<(&str, &str)> {
    text.split(", ").filter_map(|field| field.split_once(": ")).collect()
}

#[track_caller]
pub(crate) fn assert_headers(message: &NatsMessage, expected: &str) {
    for (name, value) in headers(expected) {
        assert_eq!(message.header(name), Some(value), "{name} of {message:?}");
    }
}

/// A client with its own server. None of its methods lets time pass.
pub(crate) struct Client {
    pub(crate) nats: NatsClient,
    pub(crate) server: TestServer,
}

impl Client {
    pub(crate) fn new() -> Self {
        Self::with_node(|_| {})
    }

    pub(crate) fn with_node(configure: fn(&mut Node)) -> Self {
        let mut options = Options::new("test", vec![Box::<nats::Nats>::default()]);
        configure(&mut options.node);
        if options.node.topology.get().is_some() {
            // Only the sessions see the cluster, because the broker has no other shards to work with.
            options.configure = |broker| broker.node = Node::default().into();
        }
        let server = TestServer::start(options);
        Self { nats: NatsClient::connect(&server), server }
    }

    /// Creates the stream, and [fills](Self::fill) it.
    #[track_caller]
    pub(crate) fn with_stream(settings: &str, tokens: &str) -> Self {
        let client = Self::new();
        assert_has(&client.create(settings), "'error':null");
        client.fill(tokens);
        client
    }

    pub(crate) fn crash_and_restart(self) -> Self {
        let server = self.server.crash_and_restart();
        Self { nats: NatsClient::connect(&server), server }
    }

    /// Replaces the connection with that of a user.
    pub(crate) fn log_in(&mut self, grants: &[&str]) {
        self.server.put_user("", "ada", grants);
        self.nats = NatsClient::log_in(&self.server, "ada");
    }

    /// Returns the immediate replies to a request.
    pub(crate) fn replies(&self, subject: &str, fields: &str, payload: &str) -> Vec<NatsMessage> {
        self.nats.take(self.nats.send_request(subject, &headers(fields), payload.as_bytes()))
    }

    #[track_caller]
    pub(crate) fn publish(&self, subject: &str, headers: &str, payload: &str) -> Value {
        only(self.replies(subject, headers, payload)).json()
    }

    /// Stores a message on `s.TOKEN` for each letter. The payloads count from 1.
    #[track_caller]
    pub(crate) fn fill(&self, tokens: &str) {
        for (number, token) in (1..).zip(tokens.chars()) {
            let ack = self.publish(&format!("s.{token}"), "", &number.to_string());
            assert_has(&ack, "'error':null");
        }
    }

    /// Sends a request to the API, and returns the subscription for its replies.
    pub(crate) fn send(&self, operation: &str, fields: &str) -> u64 {
        let body = object(fields).to_string();
        self.nats.send_request(&format!("$JS.API.{operation}"), &[], body.as_bytes())
    }

    #[track_caller]
    pub(crate) fn call(&self, operation: &str, fields: &str) -> Value {
        only(self.nats.take(self.send(operation, fields))).json()
    }

    pub(crate) fn create(&self, settings: &str) -> Value {
        self.call("STREAM.CREATE.S", &format!("'name':'S','subjects':['s.>'],{settings}"))
    }

    /// Creates the stream and deletes it again. Returns the error code of the creation.
    pub(crate) fn try_stream(&self, settings: &str) -> u64 {
        let response = self.create(settings);
        self.call("STREAM.DELETE.S", "");
        code(&response)
    }

    pub(crate) fn update(&self, settings: &str) -> Value {
        self.call("STREAM.UPDATE.S", &format!("'name':'S','subjects':['s.>'],{settings}"))
    }

    pub(crate) fn state(&self) -> Value {
        self.call("STREAM.INFO.S", "")["state"].take()
    }

    /// Lists the sequence numbers of the stored messages.
    pub(crate) fn sequences(&self) -> String {
        let last = self.state()["last_seq"].as_u64().expect("the stream exists");
        let stored = (1..=last)
            .filter(|seq| code(&self.call("STREAM.MSG.GET.S", &format!("'seq':{seq}"))) == OK);
        Vec::from_iter(stored.map(|seq| seq.to_string())).join(", ")
    }

    /// Creates or updates the consumer. `options` are further fields of the request.
    pub(crate) fn put_consumer(&self, settings: &str, options: &str) -> Value {
        let config = object(&format!("'durable_name':'C','ack_policy':'explicit',{settings}"));
        self.call("CONSUMER.CREATE.S.C", &format!("'stream_name':'S','config':{config},{options}"))
    }

    #[track_caller]
    pub(crate) fn add_consumer(&self, settings: &str) {
        assert_has(&self.put_consumer(settings, ""), "'error':null");
    }

    pub(crate) fn consumer(&self) -> Value {
        self.call("CONSUMER.INFO.S.C", "")
    }

    pub(crate) fn start_pull(&self, fields: &str) -> u64 {
        self.send("CONSUMER.MSG.NEXT.S.C", fields)
    }

    pub(crate) fn pull(&self, fields: &str) -> Vec<NatsMessage> {
        self.nats.take(self.start_pull(fields))
    }

    pub(crate) fn answer(&self, message: &NatsMessage, payload: &str) {
        self.nats.publish(&message.reply, "", &[], payload.as_bytes());
    }

    /// Takes the messages of a subscription, and returns their [`summary`].
    pub(crate) fn received(&self, sid: u64) -> String {
        summary(&self.nats.take(sid))
    }
}
