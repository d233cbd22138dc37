//! Framing, timeouts, failed writes and changes of the leader.

use std::sync::Arc;
use std::time::{Duration, Instant};

use broker_api::{
    Close, ConnId, Input, Notice, Now, Outbox, Peer, Protocol, Reply, Request, Seed,
    ServiceRequest, Session,
};
use rocketmq_codec::remoting::{Command, ONEWAY};
use testkit::{SubmitError, TestServer};

use crate::codes::*;
use crate::grpc_client::{GrpcClient, message};
use crate::remoting_client::{PULL_FIELDS, RemotingClient, command, encode};
use crate::server::{ALL_GRANTS, options, pass_ms, start, start_with};

#[test]
fn response_has_the_header_format_of_its_request() {
    let (_server, client) = start("");
    for is_binary in [false, true] {
        let response = client.request(Command { is_binary, ..Command::new(9999) });
        assert_eq!((response.code, response.is_binary), (NOT_SUPPORTED, is_binary));
    }
}

#[test]
fn one_way_request_is_executed_without_a_response() {
    let (_server, client) = start("");
    let number = client.start(Command { flag: ONEWAY, ..command(SEND, "", b"a") });
    assert!(client.response(number).is_none());
    assert_eq!(client.pull("").bodies(), "a");
}

#[test]
fn malformed_input_ends_the_connection() {
    let (server, _) = start("");
    for (protocol, bytes) in [
        ("rocketmq_remoting", &b"\x7f\xff\xff\xff"[..]),
        ("rocketmq_remoting", b"\0\0\0\x06\0\0\0\x02{]"),
        ("rocketmq", b"GET / HTTP/1.1\r\nHost: a\r\n\r\n"),
    ] {
        let connection = server.connect(protocol);
        connection.send(bytes);
        assert!(connection.is_closed(), "{bytes:?}");
    }
}

#[test]
fn grpc_call_needs_a_known_method_and_a_client_id() {
    let (server, _) = start("");
    let mut client = GrpcClient::connect(&server);
    assert_eq!(client.code("RecallMessage", &()), status::UNSUPPORTED);
    client.headers.clear();
    assert_eq!(client.code("Heartbeat", &()), status::BAD_REQUEST);
}

#[test]
fn connection_ends_two_minutes_after_its_last_input() {
    let (_server, client) = start("");
    pass_ms(100_000);
    client.call(ROUTE, "");

    pass_ms(119_999);
    assert!(!client.connection.is_closed());
    pass_ms(3);
    assert!(client.connection.is_closed());
}

fn secured_server() -> TestServer {
    let mut options = options();
    options.requires_auth = true;
    TestServer::start(options)
}

#[test]
fn client_has_ten_seconds_to_authenticate() {
    let server = secured_server();
    let known = RemotingClient::log_in(&server, "ada", &ALL_GRANTS);
    let unknown = RemotingClient::connect(&server);
    pass_ms(9_999);
    known.call(CLUSTER, "").ok();
    assert_eq!(unknown.call(CLUSTER, "").code, NO_PERMISSION);

    pass_ms(3);
    assert!(unknown.connection.is_closed() && !known.connection.is_closed());
}

#[test]
fn frame_above_4_mib_needs_an_earlier_login() {
    let server = secured_server();
    let known = RemotingClient::log_in(&server, "ada", &ALL_GRANTS);
    known.call(CLUSTER, "").ok();
    for (client, is_closed) in [(known, false), (RemotingClient::connect(&server), true)] {
        client.connection.send((5_u32 << 20).to_be_bytes());
        assert_eq!(client.connection.is_closed(), is_closed);
    }
}

#[test]
fn connection_ends_when_more_than_16_refused_calls_are_unfinished() {
    let server = secured_server();
    let client = GrpcClient::connect(&server);
    for _ in 0..=16 {
        assert!(!client.connection.is_closed());
        client.open("Heartbeat");
    }
    assert!(client.connection.is_closed());
}

#[test]
fn failed_write_is_reported_with_a_code_on_which_clients_try_again() {
    for (error, classic, grpc) in [
        (SubmitError::Full, BUSY, status::TOO_MANY_REQUESTS),
        (SubmitError::Poisoned, UNAVAILABLE, status::SERVER_ERROR),
    ] {
        let (server, client) = start("a");
        server.engine().fail_writes(error);
        assert_eq!(client.send("", "", "b").code, classic);
        assert_eq!(GrpcClient::connect(&server).send(message("b")), grpc);
    }
}

#[test]
fn write_with_an_unknown_outcome_ends_the_connection_without_a_response() {
    let (server, client) = start("a");
    server.engine().fail_writes(SubmitError::InDoubt);
    assert!(client.response(client.start(command(SEND, "", b"b"))).is_none());
    assert!(client.connection.is_closed());
}

#[test]
fn requests_wait_while_too_many_bytes_are_in_flight() {
    let mut options = options();
    options.node.limits.max_request_bytes = 20_000;
    let (server, client) = start_with(options);
    server.engine().hold_writes();
    client.start(command(SEND, "", &[0; 20_000]));
    let next = client.start(command(CLUSTER, "", b""));
    assert!(client.response(next).is_none());

    server.engine().release_writes();
    assert!(client.response(next).is_some());
}

#[test]
fn pull_must_be_repeated_while_too_many_responses_are_unread() {
    let mut options = options();
    options.node.limits.max_pending_bytes = 10_000;
    let (_server, client) = start_with(options);
    client.send("", "", &"a".repeat(10_000)).ok();

    let pull = |opaque| encode(&Command { opaque, ..command(PULL, PULL_FIELDS, b"") });
    client.connection.send([pull(100), pull(101)].concat());
    assert_eq!(client.response(100).unwrap().progress(), (SUCCESS, 1));
    assert_eq!(client.response(101).unwrap().progress(), (RETRY_IMMEDIATELY, 0));
    assert_eq!(client.pull("").progress(), (SUCCESS, 1));
}

/// A session without a server, for the notices of a cluster.
struct Script {
    session: Box<dyn Session>,
    now: Now,
}

impl Script {
    fn new() -> Self {
        let now = Now { instant: Instant::now(), unix_ms: 1 };
        let peer = Peer {
            remote: ([127, 0, 0, 1], 50_000).into(),
            local: ([127, 0, 0, 1], 9876).into(),
            listener_port: 9876,
            seed: Seed([0; 32]),
            conn: ConnId { worker: 0, slot: 0, generation: 0 },
            auth_required: false,
            encrypted: false,
            node: Arc::default(),
        };
        Self { session: rocketmq::Remoting::default().open(now, peer), now }
    }

    /// Returns the names of the commands for the coordinator that an input causes. They all succeed.
    fn commands(&mut self, input: Input<'_>) -> Vec<String> {
        let mut out = Outbox::new();
        let mut names = Vec::new();
        self.session.handle(self.now, input, &mut out).unwrap();

        while let Some((id, request)) = out.requests.pop() {
            // A report about the client has no reply.
            let Some(id) = id else { continue };
            let mut reply = Reply::Authenticated(Default::default());
            if let Request::Service(ServiceRequest::Coordinator(call)) = request {
                let name = str::from_utf8(&call.command).unwrap().split('"').nth(1).unwrap();
                if name == "Poll" {
                    continue;
                }
                names.push(name.to_owned());
                reply = Reply::Coordinator(r#"{"Ok":null}"#.into());
            }
            self.session.handle(self.now, Input::Reply(id, reply), &mut out).unwrap();
        }
        names.sort();
        names
    }

    fn send(&mut self, code: i32, fields: &str, body: &str) -> Vec<String> {
        self.commands(Input::Bytes(&mut encode(&command(code, fields, body.as_bytes()))))
    }
}

#[test]
fn next_leader_gets_the_current_registrations_a_second_before_it_is_asked_for_members() {
    let mut script = Script::new();
    let groups = r#"[{"groupName":"kept"},{"groupName":"left"}]"#;
    let heartbeat =
        format!(r#"{{"clientID":"a","consumerDataSet":{groups},"producerDataSet":{groups}}}"#);
    script.send(HEARTBEAT, "", &heartbeat);
    script.send(UNREGISTER, "clientID=a&consumerGroup=left&producerGroup=left", "");

    assert_eq!(script.commands(Input::Notice(Notice::Interrupted)), ["Join", "Produce"]);
    assert!(script.send(MEMBERS, "", "").is_empty());
    script.now.instant += Duration::from_secs(1);
    assert_eq!(script.commands(Input::Timeout), ["Members"]);
}

#[test]
fn connection_ends_when_the_server_stops() {
    for notice in [Notice::Draining, Notice::BrokerClosed] {
        let Script { mut session, now } = Script::new();
        assert_eq!(
            session.handle(now, Input::Notice(notice), &mut Outbox::new()),
            Err(Close::Draining)
        );
    }
}
