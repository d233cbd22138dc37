//! The AMQP 0-9-1 sink and source, against a scripted broker.

use amqp_codec::frame::put_method;
use amqp_codec::{
    Frame, Limits, Method, PropertyView, ShortStr, basic, channel, confirm, connection, send,
};
use broker_api::{Declare, QueueDeclaration, QueueRequest, Request};
use bytes::BytesMut;
use testkit::{jump, unix_ms};

use super::local::{
    Local, NOTHING, SECOND, assert_fails, definition, input, record, sent, template, text,
};
use super::network::Peer;
use crate::{Definition, Kind};

const FRAME_MAX: u32 = 4_096;

pub(super) fn sink() -> Definition {
    definition(
        "amqp",
        Kind::AmqpSink { input: input(), exchange: "x".to_owned(), to: template("up/{subject}") },
    )
}

pub(super) fn source(queue: Option<&str>) -> Definition {
    let queue = queue.map(str::to_owned);
    definition(
        "amqp",
        Kind::AmqpSource { from: "q".to_owned(), to: template("in/{subject}"), queue },
    )
}

struct Broker(Peer);

impl Broker {
    fn accept() -> Self {
        let mut broker = Self(Peer::accept());
        assert_eq!(broker.0.input().split(), &b"AMQP\0\0\x09\x01"[..]);
        broker.send(0, connection::Start::default());
        let Method::Connection(connection::Method::StartOk(start)) = broker.method() else {
            panic!("expected connection.start-ok")
        };
        assert_eq!(start.response.0, "\0u\0p");

        broker.send(0, connection::Tune { frame_max: FRAME_MAX, ..Default::default() });
        broker.expect(connection::TuneOk { channel_max: 1, frame_max: FRAME_MAX, heartbeat: 30 });
        let virtual_host = ShortStr::new(sink().remote.path).unwrap();
        broker.expect(connection::Open { virtual_host, ..Default::default() });
        broker.send(0, connection::OpenOk::default());
        broker.expect(channel::Open::default());
        broker.send(1, channel::OpenOk::default());
        broker
    }

    fn accept_sink() -> Self {
        let mut broker = Self::accept();
        broker.expect(confirm::Select::default());
        broker.send(1, confirm::SelectOk::default());
        broker
    }

    fn accept_source() -> Self {
        let mut broker = Self::accept();
        broker.expect(basic::Qos { prefetch_count: 100, ..Default::default() });
        broker.send(1, basic::QosOk::default());
        broker.expect(basic::Consume { queue: ShortStr::from_static("q"), ..Default::default() });
        broker.send(1, basic::ConsumeOk::default());
        broker
    }

    fn send(&mut self, channel: u16, method: impl Into<Method>) {
        let mut bytes = BytesMut::new();
        put_method(&mut bytes, channel, &method.into());
        self.0.send(&bytes);
    }

    fn deliver(&mut self, messages: &[(u64, &str)]) {
        let properties =
            PropertyView { content_type: Some(b"text/csv"), ..Default::default() }.encode();
        let mut bytes = BytesMut::new();
        for &(delivery_tag, body) in messages {
            let routing_key = ShortStr::from_static("a.b");
            let deliver = basic::Deliver { delivery_tag, routing_key, ..Default::default() };
            send::put_message(
                &mut bytes,
                1,
                &deliver.into(),
                &properties,
                body.as_bytes(),
                FRAME_MAX,
            );
        }
        self.0.send(&bytes);
    }

    fn next(&mut self) -> Option<Frame> {
        amqp_codec::decode(self.0.input(), &Limits { frame_max: FRAME_MAX }).unwrap()
    }

    #[track_caller]
    fn method(&mut self) -> Method {
        let frame = self.next();
        let Some(Frame::Method { method, .. }) = frame else { panic!("{frame:?}") };
        method
    }

    #[track_caller]
    fn expect(&mut self, method: impl Into<Method>) {
        assert_eq!(self.method(), method.into());
    }
}

#[test]
fn sink_publishes_the_properties_but_only_its_own_user_id() {
    for (user, forwarded) in [("u", Some("u")), ("other", None)] {
        let local = Local::new(&[]);
        let properties = PropertyView {
            user_id: Some(user.as_bytes()),
            app_id: Some(b"app"),
            ..Default::default()
        };
        local.publish_record(amqp::to_record(&properties.encode(), "1".into(), unix_ms()));
        local.start(sink());

        let mut broker = Broker::accept_sink();
        broker.expect(basic::Publish {
            exchange: ShortStr::from_static("x"),
            routing_key: ShortStr::from_static("up.out.a"),
            ..Default::default()
        });
        let Some(Frame::Header { header, .. }) = broker.next() else { panic!("expected a header") };
        let view = header.properties.view();
        assert_eq!(view.user_id, forwarded.map(str::as_bytes));
        assert_eq!(view.app_id, properties.app_id);
        let names = view.headers.into_iter().flatten().map(|(name, _)| text(name));
        assert_eq!(Vec::from_iter(names), ["Robust-Hops"]);
        assert_eq!(broker.next(), Some(Frame::Body { channel: 1, payload: "1".into() }));
    }
}

#[test]
fn sink_waits_for_the_confirm_of_every_message() {
    let local = Local::new(&["1", "2", "3", "4"]);
    let connector = local.start(sink());
    let mut broker = Broker::accept_sink();
    for (delivery_tag, multiple, total) in [(4, false, 0), (2, true, 0), (3, false, 4)] {
        broker.send(1, basic::Ack { delivery_tag, multiple });
        assert_eq!(sent(&connector), total);
    }

    local.publish(&["5"]);
    broker.send(1, basic::Ack { delivery_tag: 5, multiple: false });
    assert_eq!(sent(&connector), 5);
}

#[test]
fn sink_fails_without_a_confirm() {
    let close =
        channel::Close { reply_text: ShortStr::from_static("NOT_FOUND"), ..Default::default() };
    for (answer, failure) in [
        (Method::from(basic::Nack::default()), "did not accept a message"),
        (close.into(), "NOT_FOUND"),
        (basic::QosOk::default().into(), "did not answer within 5s"),
    ] {
        let local = Local::new(&["1"]);
        let connector = local.start(sink());
        let mut broker = Broker::accept_sink();
        broker.send(1, answer);
        assert_fails(&connector, failure);
        assert_eq!(sent(&connector), 0);
    }
}

#[test]
fn sink_rejects_headers_that_exceed_a_frame() {
    let local = Local::new(&[]);
    let mut large = record("1");
    large.headers[0].value = Some("x".repeat(4_096).into());
    local.publish_record(large);
    local.publish(&["2"]);
    local.start(sink());
    Broker::accept_sink().send(1, basic::Ack { delivery_tag: 1, multiple: false });
    assert_eq!(local.payloads("dead"), ["1"]);
}

#[test]
fn client_gives_up_after_seven_silent_intervals() {
    let local = Local::new(&[]);
    let connector = local.start(sink());
    let mut broker = Broker::accept_sink();
    for _ in 0..2 {
        broker.0.send(b"\x08\0\0\0\0\0\0\xce");
        for _ in 0..7 {
            jump(11 * SECOND);
            assert_eq!(broker.next(), Some(Frame::Heartbeat));
        }
    }
    assert_fails(&connector, "sends no heartbeats");
    assert_eq!(broker.next(), None);
}

#[test]
fn source_stores_whole_messages_under_their_routing_keys() {
    let local = Local::new(&[]);
    let connector = local.start(source(None));
    let mut broker = Broker::accept_source();
    assert_eq!(connector.monitor.status().state, admin_api::StreamTaskState::Running);
    let large = "x".repeat(10_000);
    broker.deliver(&[(1, &large), (2, "")]);
    broker.expect(basic::Ack { delivery_tag: 2, multiple: true });

    assert_eq!(local.payloads("in"), [&large, ""]);
    let stored = local.records("in", 0).remove(0);
    assert_eq!(stored.subject.to_string(), "in/a/b");
    assert_eq!(stored.record.properties.unwrap().content_type.unwrap(), "text/csv");
}

#[test]
fn source_acknowledges_a_refused_message_after_its_dead_letter() {
    let local = Local::new(&[]);
    local.limit_size();
    local.start(source(None));
    let mut broker = Broker::accept_source();
    let large = "x".repeat(1_000);
    broker.deliver(&[(1, "1"), (2, &large)]);
    broker.expect(basic::Ack { delivery_tag: 1, multiple: true });

    broker.deliver(&[(3, "3")]);
    broker.expect(basic::Ack { delivery_tag: 3, multiple: true });
    assert_eq!(local.payloads("dead"), [large]);
}

#[test]
fn source_waits_for_its_local_queue() {
    let local = Local::new(&[]);
    let connector = local.start(source(Some("jobs")));
    let mut broker = Broker::accept_source();
    broker.deliver(&[(1, "1")]);
    assert_fails(&connector, "the local queue does not exist");
    assert_eq!(broker.next(), None);

    let queue = QueueDeclaration { name: "jobs".into(), durable: true, ..Default::default() };
    local.execute(Request::Queue(QueueRequest::Declare(Declare::Queue(queue))));
    Broker::accept_source().deliver(&[(1, "1")]);
    assert_eq!(sent(&connector), 1);
    assert_eq!(local.payloads("in"), NOTHING);
}

#[test]
fn source_fails_when_its_remote_queue_is_deleted() {
    let local = Local::new(&[]);
    let connector = local.start(source(None));
    Broker::accept_source().send(1, basic::Cancel::default());
    assert_fails(&connector, "has deleted the queue q");
}

#[test]
fn large_delivery_fails_the_connection_at_the_quota() {
    let local = Local::new(&[]);
    local.memory().set_quota(2 << 20);
    let connector = local.start(source(None));
    Broker::accept_source().deliver(&[(1, &"x".repeat(3 << 20))]);
    assert_fails(&connector, "its input needs");
}
