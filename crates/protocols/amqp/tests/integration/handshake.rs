//! The connection handshake, heartbeats and connection close.

use std::time::Duration;

use crate::harness::{Harness, capable, declared, start_ok, text};
use amqp_codec::{Frame, LongStr, Method, TableWriter, Value, channel, connection, queue};
use broker_api::{
    Authenticated, Close, Credentials, Delete, Notice, QueueRequest, Reply, Request, RequestError,
};
use bytes::Bytes;

#[test]
fn connection_start_lists_product_and_capabilities() {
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
    assert_eq!(properties.get("version"), Some(Value::LongStr(b"4.1.0")));
    assert_eq!(properties.get("robustmq_version"), Some(Value::LongStr(b"0.1.0")));
    let Some(Value::Table(capabilities)) = properties.get("capabilities") else { panic!("some") };
    assert_eq!(capabilities.get("publisher_confirms"), Some(Value::Bool(true)));
    assert_eq!(capabilities.get("connection.blocked"), Some(Value::Bool(true)));
    let keys: Vec<_> = capabilities.iter().map(|(key, _)| key).collect();
    assert!(keys.is_sorted(), "RabbitMQ sorts keys");
}

#[test]
fn unsupported_protocol_gets_the_amqp_header() {
    for hello in [&b"AMQP\x00\x00\x08\x00"[..], b"GET / HTTP/1.1", b"\x16\x03\x01\x00", b"\x10"] {
        let mut harness = Harness::new();
        harness.bytes(hello);
        assert_eq!(harness.raw(), b"AMQP\x00\x00\x09\x01");
        assert!(matches!(harness.closed, Some(Close::Violation(_))));
    }
}

#[test]
fn handshake_times_out_after_ten_seconds() {
    let mut harness = Harness::new();
    harness.bytes(b"AMQP");
    harness.advance(Duration::from_secs(9));
    assert_eq!(harness.closed, None);
    harness.advance(Duration::from_secs(2));
    assert_eq!(harness.closed, Some(Close::Timeout));
}

#[test]
fn amqplain_authenticates() {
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
fn failed_login_is_reported_only_with_the_failure_close_capability() {
    let bad = LongStr::from_static("no separators");
    let expected = "ACCESS_REFUSED - Login was refused using authentication mechanism PLAIN. For \
                   details see the broker logfile.";
    let mut harness = Harness::new();
    harness.bytes(b"AMQP\x00\x00\x09\x01");
    harness.next();
    let properties = capable(&["authentication_failure_close"]);
    harness.send(0, connection::StartOk { response: bad.clone(), ..start_ok(properties) });
    harness.connection_error(403, expected);
    let mut harness = Harness::new();
    harness.bytes(b"AMQP\x00\x00\x09\x01");
    harness.next();
    harness.send(0, connection::StartOk { response: bad, ..start_ok(capable(&[])) });
    harness.nothing_sent();
    assert!(matches!(harness.closed, Some(Close::Rejected(_))));
}

#[test]
fn authentication_pauses_reading_and_reports_rejection() {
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
    let (token, request) = harness.take_authenticate();
    assert_eq!(&request.client[..], b"pump-7");
    let Credentials::Password { user, .. } = &request.credentials else { panic!("PLAIN") };
    assert_eq!(&user[..], b"ada");
    assert!(!format!("{request:?}").contains("secret"), "passwords are never printed");
    harness.reply_to(token, Reply::Error(RequestError::PermissionDenied));
    harness.connection_error(
        403,
        "ACCESS_REFUSED - Login was refused using authentication mechanism PLAIN. For details see \
         the broker logfile.",
    );
}

#[test]
fn unknown_mechanism_is_503() {
    let mut harness = Harness::new();
    harness.bytes(b"AMQP\x00\x00\x09\x01");
    harness.next();
    let ok = connection::StartOk { mechanism: text("GSSAPI"), ..start_ok(capable(&[])) };
    harness.send(0, ok);
    harness.connection_error(503, "COMMAND_INVALID - unknown authentication mechanism 'GSSAPI'");
}

#[test]
fn tune_ok_outside_server_limits_is_530() {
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
fn unknown_virtual_host_is_530() {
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
fn error_names_the_virtual_host_of_the_connection() {
    let mut harness = Harness::new();
    harness.bytes(b"AMQP\x00\x00\x09\x01");
    harness.next();
    harness.send(0, start_ok(capable(&[])));
    harness.accept_login();
    harness.next();
    harness.send(0, connection::TuneOk { channel_max: 10, frame_max: 4096, heartbeat: 0 });
    harness.send(0, connection::Open { virtual_host: text("acme"), ..connection::Open::default() });
    let token = harness.take_select_tenant("acme");
    harness.reply_to(token, Reply::Done);
    harness.next();
    harness.open_channel(1);
    harness.send(1, amqp_codec::basic::Get { queue: text("q"), ..Default::default() });
    harness.answer(|_| true, Reply::Error(RequestError::NotFound));
    harness.channel_error(1, 404, "NOT_FOUND - no queue 'q' in vhost 'acme'");
}

#[test]
fn out_of_sequence_method_fails_the_handshake() {
    let mut harness = Harness::new();
    harness.bytes(b"AMQP\x00\x00\x09\x01");
    harness.next();
    harness.send(1, channel::Open::default());
    harness.connection_error(504, "CHANNEL_ERROR - unexpected frame before the connection is open");
}

#[test]
fn closing_connection_discards_frames_until_close_ok() {
    let mut harness = Harness::channel();
    harness.send(1, channel::Open::default());
    assert!(matches!(harness.next(), Method::Connection(connection::Method::Close(_))));
    harness.send(1, queue::Declare { queue: text("q"), ..queue::Declare::default() });
    harness.frame(&Frame::Body { channel: 7, payload: Bytes::from("x") });
    harness.nothing_sent();
    harness.no_requests();
    assert_eq!(harness.closed, None);
    harness.advance(Duration::from_secs(31));
    assert!(matches!(harness.closed, Some(Close::Violation(_))), "the wait for close-ok times out");
}

#[test]
fn exclusive_queues_are_deleted_before_close_ok() {
    let mut harness = Harness::channel();
    for name in ["one", "two"] {
        let declare =
            queue::Declare { queue: text(name), exclusive: true, ..queue::Declare::default() };
        harness.send(1, declare);
        let (token, request) = harness.take_awaited();
        let Request::Queue(QueueRequest::Declare(broker_api::Declare::Queue(declaration))) =
            request
        else {
            panic!()
        };
        harness.reply_to(token, declared(declaration, 0, 0));
        harness.next();
    }
    harness.send(0, connection::Close::default());
    harness.nothing_sent();
    harness.answer(
        |request| matches!(request, Request::Queue(QueueRequest::Delete(Delete::ExclusiveQueues))),
        Reply::Deleted(0),
    );
    harness.expect(0, connection::CloseOk {});
    assert_eq!(harness.closed, Some(Close::Done));
}

#[test]
fn heartbeats_are_sent_when_idle_and_silent_peer_times_out() {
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
fn heartbeat_timeout_is_suspended_while_reading_is_paused() {
    let mut harness = Harness::open_with(10, capable(&[]));
    harness.open_channel(1);
    harness.send(1, queue::Purge { queue: text("q"), ..queue::Purge::default() });
    assert!(harness.paused);
    harness.advance(Duration::from_secs(100));
    assert_eq!(harness.closed, None);
    assert!(harness.paused, "still");
}

#[test]
fn disabled_heartbeat_sets_no_deadline() {
    let mut harness = Harness::open();
    harness.advance(Duration::from_secs(1_000_000));
    assert_eq!(harness.closed, None);
    harness.nothing_sent();
}

#[test]
fn shutdown_sends_connection_forced() {
    let mut harness = Harness::channel();
    harness.notice(Notice::Draining);
    assert_eq!(harness.closed, Some(Close::Draining));
    harness.connection_error(
        320,
        "CONNECTION_FORCED - broker forced connection closure with reason 'shutdown'",
    );
}

#[test]
fn frame_error_closes_immediately_and_other_errors_wait_for_close_ok() {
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
fn update_secret_requires_the_same_user() {
    let expected = "NOT_ALLOWED - New secret was refused by one of the backends";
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
        let (token, request) = harness.take_authenticate();
        let Credentials::Password { user, password } = request.credentials else {
            panic!("expected password credentials")
        };
        assert_eq!((&user[..], &password.0[..]), (&b"guest"[..], &b"new"[..]));
        harness.reply_to(token, reply);
        if is_taken {
            harness.expect(0, connection::UpdateSecretOk {});
        } else {
            harness.connection_error(530, expected);
        }
    }
}
