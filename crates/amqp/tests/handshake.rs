//! From the protocol header to connection.open, and how connections end.

mod rig;

use std::time::Duration;

use amqp_codec::{Frame, LongStr, Method, TableWriter, Value, channel, connection, queue};
use bytes::Bytes;
use protocol::{Authenticated, Close, Credentials, Delete, Notice, Reply, Request, RequestError};
use rig::{Harness, capable, declared, start_ok, text};

#[test]
fn start_names_the_server_and_what_it_can() {
    let mut harness = Harness::new();
    harness.bytes(b"AMQP\x00\x00");
    harness.nothing_sent();
    harness.bytes(b"\x09\x01");
    let Method::Connection(connection::Method::Start(start)) = harness.next() else {
        panic!("start")
    };
    assert_eq!((start.version_major, start.version_minor), (0, 9));
    assert_eq!(start.mechanisms, LongStr::from_static("PLAIN AMQPLAIN"));
    let properties = start.server_properties.view();
    assert_eq!(properties.get("product"), Some(Value::LongStr(b"RabbitMQ")));
    assert_eq!(properties.get("version"), Some(Value::LongStr(b"3.13.0")));
    assert_eq!(properties.get("robustmq_version"), Some(Value::LongStr(b"0.1.0")));
    let Some(Value::Table(capabilities)) = properties.get("capabilities") else { panic!("some") };
    assert_eq!(capabilities.get("publisher_confirms"), Some(Value::Bool(true)));
    let keys: Vec<_> = capabilities.iter().map(|(key, _)| key).collect();
    assert!(keys.is_sorted(), "RabbitMQ sorts keys");
}

#[test]
fn strangers_are_told_which_protocol_is_spoken() {
    for hello in [&b"AMQP\x00\x00\x08\x00"[..], b"GET / HTTP/1.1", b"\x16\x03\x01\x00", b"\x10"] {
        let mut harness = Harness::new();
        harness.bytes(hello);
        assert_eq!(harness.raw(), b"AMQP\x00\x00\x09\x01");
        assert!(matches!(harness.closed, Some(Close::Violation(_))));
    }
}

#[test]
fn a_client_that_says_nothing_is_dropped_after_ten_seconds() {
    let mut harness = Harness::new();
    harness.bytes(b"AMQP");
    harness.advance(Duration::from_secs(9));
    assert_eq!(harness.closed, None);
    harness.advance(Duration::from_secs(2));
    assert_eq!(harness.closed, Some(Close::Timeout));
}

#[test]
fn amqplain_logs_in_as_well() {
    let mut harness = Harness::new();
    harness.bytes(b"AMQP\x00\x00\x09\x01");
    harness.next();
    let login = TableWriter::new()
        .with("LOGIN", Value::LongStr(b"guest"))
        .with("PASSWORD", Value::LongStr(b"guest"))
        .finish();
    let ok = connection::StartOk {
        mechanism: text("AMQPLAIN"),
        response: LongStr(login.as_bytes().clone()),
        ..start_ok(capable(&[]))
    };
    harness.send(0, ok);
    harness.accept_login();
    assert!(matches!(harness.next(), Method::Connection(connection::Method::Tune(_))));
}

#[test]
fn a_login_that_fails_is_told_to_those_who_can_hear_it() {
    let bad = LongStr::from_static("no separators");
    let refusal = "ACCESS_REFUSED - Login was refused using authentication mechanism PLAIN. For \
                   details see the broker logfile.";
    let mut harness = Harness::new();
    harness.bytes(b"AMQP\x00\x00\x09\x01");
    harness.next();
    let properties = capable(&["authentication_failure_close"]);
    harness.send(0, connection::StartOk { response: bad.clone(), ..start_ok(properties) });
    harness.connection_error(403, refusal);
    let mut harness = Harness::new();
    harness.bytes(b"AMQP\x00\x00\x09\x01");
    harness.next();
    harness.send(0, connection::StartOk { response: bad, ..start_ok(capable(&[])) });
    harness.nothing_sent();
    assert!(matches!(harness.closed, Some(Close::Rejected(_))));
}

#[test]
fn whoever_is_not_let_in_is_told_and_nothing_after_start_ok_is_read_before() {
    let mut harness = Harness::new();
    harness.bytes(b"AMQP\x00\x00\x09\x01");
    harness.next();
    let response = LongStr::from_static("\0ada\0secret");
    let mut able = TableWriter::new();
    able.push(b"authentication_failure_close", Value::Bool(true));
    let properties = TableWriter::new()
        .with("capabilities", Value::Table(able.view()))
        .with("connection_name", Value::LongStr(b"pump-7"))
        .finish();
    harness.send(0, connection::StartOk { response, ..start_ok(properties) });
    harness.nothing_sent();
    assert!(harness.paused);
    let (token, asked) = harness.take_authenticate();
    assert_eq!(&asked.client[..], b"pump-7");
    let Credentials::Password { user, .. } = &asked.credentials else { panic!("PLAIN") };
    assert_eq!(&user[..], b"ada");
    assert!(!format!("{asked:?}").contains("secret"), "passwords are never printed");
    harness.reply_to(token, Reply::Error(RequestError::PermissionDenied));
    harness.connection_error(
        403,
        "ACCESS_REFUSED - Login was refused using authentication mechanism PLAIN. For details see \
         the broker logfile.",
    );
}

#[test]
fn a_mechanism_that_was_not_offered_is_503() {
    let mut harness = Harness::new();
    harness.bytes(b"AMQP\x00\x00\x09\x01");
    harness.next();
    let ok = connection::StartOk { mechanism: text("GSSAPI"), ..start_ok(capable(&[])) };
    harness.send(0, ok);
    harness.connection_error(503, "COMMAND_INVALID - unknown authentication mechanism 'GSSAPI'");
}

#[test]
fn limits_outside_of_the_servers_are_530() {
    let mut harness = Harness::new();
    harness.bytes(b"AMQP\x00\x00\x09\x01");
    harness.next();
    harness.send(0, start_ok(capable(&[])));
    harness.accept_login();
    harness.next();
    harness.send(0, connection::TuneOk { channel_max: 2047, frame_max: 0, heartbeat: 0 });
    let close = harness.connection_error(
        530,
        "NOT_ALLOWED - negotiated frame_max = 0 (no limit) is higher than the maximum allowed value \
         (131072)",
    );
    assert_eq!((close.class_id, close.method_id), (10, 30), "connection.tune");
}

#[test]
fn a_virtual_host_that_is_not_there_is_530() {
    let mut harness = Harness::new();
    harness.bytes(b"AMQP\x00\x00\x09\x01");
    harness.next();
    harness.send(0, start_ok(capable(&[])));
    harness.accept_login();
    harness.next();
    harness.send(0, connection::TuneOk { channel_max: 10, frame_max: 4096, heartbeat: 0 });
    harness.send(0, connection::Open { virtual_host: text("nov"), ..connection::Open::default() });
    let token = harness.take_select_tenant("nov");
    harness.reply_to(token, Reply::Error(RequestError::NotFound));
    harness.connection_error(530, "NOT_ALLOWED - vhost nov not found");
}

#[test]
fn methods_out_of_turn_end_the_handshake() {
    let mut harness = Harness::new();
    harness.bytes(b"AMQP\x00\x00\x09\x01");
    harness.next();
    harness.send(1, channel::Open::default());
    harness.connection_error(504, "CHANNEL_ERROR - unexpected frame before the connection is open");
}

#[test]
fn everything_but_close_ok_is_dropped_after_the_server_closed() {
    let mut harness = Harness::channel();
    harness.send(1, channel::Open::default());
    assert!(matches!(harness.next(), Method::Connection(connection::Method::Close(_))));
    harness.send(1, queue::Declare { queue: text("q"), ..queue::Declare::default() });
    harness.frame(&Frame::Body { channel: 7, payload: Bytes::from("x") });
    harness.nothing_sent();
    harness.no_requests();
    assert_eq!(harness.closed, None);
    harness.advance(Duration::from_secs(31));
    assert!(matches!(harness.closed, Some(Close::Violation(_))), "and not for ever");
}

#[test]
fn exclusive_queues_are_gone_before_close_ok() {
    let mut harness = Harness::channel();
    for name in ["one", "two"] {
        let declare =
            queue::Declare { queue: text(name), exclusive: true, ..queue::Declare::default() };
        harness.send(1, declare);
        let (token, request) = harness.take_awaited();
        let Request::Declare(protocol::Declare::Queue(declaration)) = request else { panic!() };
        harness.reply_to(token, declared(declaration, 0, 0));
        harness.next();
    }
    harness.send(0, connection::Close::default());
    harness.nothing_sent();
    harness.answer(
        |request| matches!(request, Request::Delete(Delete::ExclusiveQueues)),
        Reply::Deleted(0),
    );
    harness.expect(0, connection::CloseOk {});
    assert_eq!(harness.closed, Some(Close::Done));
}

#[test]
fn heartbeats_are_sent_when_idle_and_silence_ends_the_connection() {
    let mut harness = Harness::open_with(10, capable(&[]));
    harness.advance(Duration::from_secs(6));
    assert_eq!(harness.sent.pop_front(), Some(Frame::Heartbeat));
    harness.frame(&Frame::Heartbeat);
    harness.advance(Duration::from_secs(19));
    assert_eq!(harness.closed, None);
    assert!(harness.sent.drain(..).all(|frame| frame == Frame::Heartbeat));
    harness.advance(Duration::from_secs(2));
    assert_eq!(harness.closed, Some(Close::Timeout));
}

#[test]
fn silence_says_nothing_while_the_session_does_not_read() {
    let mut harness = Harness::open_with(10, capable(&[]));
    harness.open_channel(1);
    harness.send(1, queue::Purge { queue: text("q"), ..queue::Purge::default() });
    assert!(harness.paused);
    harness.advance(Duration::from_secs(100));
    assert_eq!(harness.closed, None);
    assert!(harness.paused, "still");
}

#[test]
fn no_heartbeat_means_no_deadline() {
    let mut harness = Harness::open();
    harness.advance(Duration::from_secs(1_000_000));
    assert_eq!(harness.closed, None);
    harness.nothing_sent();
}

#[test]
fn a_server_going_down_says_so() {
    let mut harness = Harness::channel();
    harness.notice(Notice::Draining);
    assert_eq!(harness.closed, Some(Close::Draining));
    harness.connection_error(
        320,
        "CONNECTION_FORCED - broker forced connection closure with reason 'shutdown'",
    );
}

#[test]
fn frame_errors_end_the_connection_at_once_and_others_wait_for_close_ok() {
    let mut harness = Harness::channel();
    harness.bytes(b"\x01\x00\x01\x00\x00\x00\x00\x00");
    harness.connection_error(501, "FRAME_ERROR - invalid_frame_end_marker");
    let mut harness = Harness::channel();
    harness.bytes(b"\x08\x00\x01\x00\x00\x00\x00\xce");
    assert_eq!(harness.closed, None);
    harness.connection_error(505, "UNEXPECTED_FRAME - heartbeat on a channel");
    let mut harness = Harness::channel();
    harness.bytes(b"\x01\x00\x01\x00\x00\x00\x04\x03\xe7\x03\xe7\xce");
    harness.connection_error(503, "COMMAND_INVALID - unknown method");
}

#[test]
fn a_new_secret_is_taken_if_it_proves_the_same_user() {
    let refused = "NOT_ALLOWED - New secret was refused by one of the backends";
    let is = |user| Reply::Authenticated(Authenticated { user, ..Authenticated::default() });
    for (reply, is_taken) in [
        (is(Bytes::from("guest")), true),
        (is(Bytes::from("ada")), false),
        (Reply::Error(RequestError::PermissionDenied), false),
    ] {
        let mut harness = Harness::open();
        let new_secret = LongStr::from_static("new");
        harness.send(0, connection::UpdateSecret { new_secret, reason: text("") });
        harness.nothing_sent();
        let (token, asked) = harness.take_authenticate();
        let Credentials::Password { user, password } = asked.credentials else {
            panic!("a secret")
        };
        assert_eq!((&user[..], &password.0[..]), (&b"guest"[..], &b"new"[..]));
        harness.reply_to(token, reply);
        if is_taken {
            harness.expect(0, connection::UpdateSecretOk {});
        } else {
            harness.connection_error(530, refused);
        }
    }
}
