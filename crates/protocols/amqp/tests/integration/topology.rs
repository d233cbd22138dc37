//! Channels, exchanges, queues and bindings: broker requests, replies and RabbitMQ's error texts.
#![expect(clippy::wildcard_enum_match_arm, reason = "any other variant fails the test")]

use crate::harness::{Harness, declared, described, exchange_declaration, rejected, text};
use amqp_codec::{
    Frame, Method, ReplyCode, TableWriter, Value, access, basic, channel, exchange, queue,
    transaction,
};
use broker_api::{
    BindTarget, Binding, Declare, Declared, Delete, HeaderMatchMode, Limit, Notice, Protocol,
    QueueDeclaration, QueueRequest, QueueStatus, Reply, Request, RequestError,
};
use bytes::Bytes;
use model::filter::Filter;
use model::record::Exchange;

fn queue_declaration(name: &str) -> QueueDeclaration {
    QueueDeclaration {
        name: Bytes::copy_from_slice(name.as_bytes()),
        durable: false,
        exclusive: false,
        auto_delete: false,
        arguments: Bytes::new(),
        options: None,
        default_type: None,
    }
}

fn declare(name: &str) -> queue::Declare {
    queue::Declare { queue: text(name), ..queue::Declare::default() }
}

fn bind(queue: &str, exchange: &str, key: &str) -> queue::Bind {
    queue::Bind {
        queue: text(queue),
        exchange: text(exchange),
        routing_key: text(key),
        ..queue::Bind::default()
    }
}

fn bound(request: Request) -> Binding {
    match request {
        Request::Queue(QueueRequest::Bind(binding) | QueueRequest::Unbind(binding)) => binding,
        other => panic!("a binding, not {other:?}"),
    }
}

#[test]
fn predeclared_exchanges_exist_without_a_lookup() {
    let names: Vec<Bytes> = amqp::Amqp
        .builtins()
        .into_iter()
        .map(|declare| match declare {
            Declare::Exchange(declaration) => {
                assert!(declaration.builtin && declaration.durable);
                declaration.name
            }
            other => panic!("{other:?}"),
        })
        .collect();
    let wanted =
        ["amq.direct", "amq.fanout", "amq.headers", "amq.match", "amq.rabbitmq.trace", "amq.topic"];
    assert_eq!(names, wanted);
    let mut harness = Harness::channel();
    for name in wanted {
        let passive = exchange::Declare {
            exchange: text(name),
            passive: true,
            ..exchange::Declare::default()
        };
        harness.send(1, passive);
        harness.expect(1, exchange::DeclareOk {});
    }
    harness.no_requests();
}

#[test]
fn invalid_channel_use_closes_the_connection() {
    let mut harness = Harness::channel();
    harness.send(1, channel::Open::default());
    harness.connection_error(504, "CHANNEL_ERROR - second 'channel.open' seen");
    let mut harness = Harness::open();
    harness.send(7, declare("q"));
    let close = harness.connection_error(504, "CHANNEL_ERROR - expected 'channel.open'");
    assert_eq!((close.class_id, close.method_id), (50, 10));
    let mut harness = Harness::open();
    harness.send(2048, channel::Open::default());
    harness.connection_error(
        530,
        "NOT_ALLOWED - number of channels opened (0) has reached the negotiated channel_max (2047)",
    );
    let mut harness = Harness::open();
    harness.send(0, declare("q"));
    harness.connection_error(504, "CHANNEL_ERROR - unexpected method in connection state running");
    let mut harness = Harness::open();
    harness.frame(&Frame::Body { channel: 0, payload: Bytes::from("x") });
    harness.connection_error(505, "UNEXPECTED_FRAME - content on channel 0");
}

#[test]
fn closed_channel_number_can_be_reused() {
    let mut harness = Harness::channel();
    harness.send(1, channel::Close::default());
    harness.expect(1, channel::CloseOk {});
    harness.open_channel(1);
    harness.send(1, channel::Flow { active: true });
    harness.expect(1, channel::FlowOk { active: true });
    harness.send(1, channel::Flow { active: false });
    harness.connection_error(540, "NOT_IMPLEMENTED - active=false");
}

#[test]
fn failed_channel_discards_frames_until_close_ok() {
    let mut harness = Harness::channel();
    harness.send(1, basic::Ack { delivery_tag: 1, multiple: false });
    assert!(matches!(harness.next(), Method::Channel(channel::Method::Close(_))));
    harness.send(1, declare("q"));
    harness.send(1, channel::Open::default());
    harness.nothing_sent();
    harness.no_requests();
    harness.send(1, channel::Close::default());
    harness.expect(1, channel::CloseOk {});
    harness.send(1, channel::CloseOk {});
    harness.open_channel(1);
}

#[test]
fn method_that_only_servers_send_is_rejected() {
    let mut harness = Harness::channel();
    harness.send(1, queue::DeclareOk::default());
    harness.connection_error(503, "COMMAND_INVALID - unimplemented method");
}

#[test]
fn commit_and_rollback_need_a_transactional_channel() {
    for method in [Method::from(transaction::Commit {}), Method::from(transaction::Rollback {})] {
        let mut harness = Harness::channel();
        harness.send(1, method);
        harness.channel_error(1, 406, "PRECONDITION_FAILED - channel is not transactional");
    }
}

#[test]
fn access_request_returns_a_ticket() {
    let mut harness = Harness::channel();
    harness.send(1, access::Request::default());
    harness.expect(1, access::RequestOk { ticket: 1 });
}

#[test]
fn queue_declare_returns_counts() {
    let mut harness = Harness::channel();
    harness.send(1, queue::Declare { durable: true, ..declare("q\r\n") });
    assert!(harness.paused, "reading pauses until the broker replies");
    harness.send(1, channel::Flow { active: true });
    harness.nothing_sent();
    let (token, request) = harness.take_awaited();
    let Request::Queue(QueueRequest::Declare(Declare::Queue(declaration))) = request else {
        panic!("{request:?}")
    };
    let durable = true;
    let default_type = Some(broker_api::QueueType::Classic);
    assert_eq!(declaration, QueueDeclaration { durable, default_type, ..queue_declaration("q") });
    harness.reply_to(token, declared(declaration, 5, 2));
    harness.expect(1, queue::DeclareOk { queue: text("q"), message_count: 5, consumer_count: 2 });
    harness.expect(1, channel::FlowOk { active: true });
    assert_eq!(harness.unread(), 0);
}

#[test]
fn exclusive_queue_is_not_durable_and_empty_name_is_generated() {
    let mut harness = Harness::channel();
    harness.send(1, queue::Declare { exclusive: true, durable: true, ..declare("") });
    let (token, request) = harness.take_awaited();
    let Request::Queue(QueueRequest::Declare(Declare::Queue(declaration))) = request else {
        panic!("{request:?}")
    };
    assert!(declaration.exclusive && !declaration.durable);
    assert!(declaration.name.starts_with(b"amq.gen-"));
    let name = declaration.name.clone();
    harness.reply_to(token, declared(declaration, 0, 0));
    let Method::Queue(queue::Method::DeclareOk(ok)) = harness.next() else { panic!("declare-ok") };
    assert_eq!(ok.queue.as_bytes(), &name[..]);
    // An empty queue name and an empty key now refer to this queue.
    harness.send(1, bind("", "amq.direct", ""));
    let (token, request) = harness.take_awaited();
    let binding = bound(request);
    assert_eq!(binding.target, BindTarget::Queue(name.clone()));
    let key = model::render::amqp::parse(&name).expect("a key");
    assert_eq!(binding.filter, Filter::literal(&key));
    harness.reply_to(token, Reply::Done);
    harness.expect(1, queue::BindOk {});
}

#[test]
fn empty_queue_name_is_404_without_a_declared_queue() {
    let mut harness = Harness::channel();
    harness.send(1, queue::Purge::default());
    harness.channel_error(1, 404, "NOT_FOUND - no previously declared queue");
}

#[test]
fn broker_errors_map_to_rabbitmq_errors() {
    let locked = "RESOURCE_LOCKED - cannot obtain exclusive access to locked queue 'q' in vhost '/'. \
                  It could be originally declared on another connection or the exclusive property \
                  value does not match that of the original declaration.";
    let cases: Vec<(Method, RequestError, u16, &str)> = vec![
        (declare("q").into(), RequestError::Locked, 405, locked),
        (
            queue::Declare { passive: true, ..declare("nope") }.into(),
            RequestError::NotFound,
            404,
            "NOT_FOUND - no queue 'nope' in vhost '/'",
        ),
        (
            queue::Delete { queue: text("q"), if_unused: true, ..queue::Delete::default() }.into(),
            RequestError::InUse,
            406,
            "PRECONDITION_FAILED - queue 'q' in vhost '/' in use",
        ),
        (
            queue::Delete { queue: text("q"), if_empty: true, ..queue::Delete::default() }.into(),
            RequestError::NotEmpty,
            406,
            "PRECONDITION_FAILED - queue 'q' in vhost '/' not empty",
        ),
        (
            queue::Purge { queue: text("q"), ..queue::Purge::default() }.into(),
            RequestError::NotFound,
            404,
            "NOT_FOUND - no queue 'q' in vhost '/'",
        ),
        (
            basic::Consume { queue: text("pq"), no_ack: true, ..basic::Consume::default() }.into(),
            RequestError::InUse,
            403,
            "ACCESS_REFUSED - queue 'pq' in vhost '/' in exclusive use",
        ),
        (
            declare("q").into(),
            RequestError::PermissionDenied,
            403,
            "ACCESS_REFUSED - configure access to queue 'q' in vhost '/' refused for user 'guest'",
        ),
        (
            declare("q").into(),
            RequestError::Limit(Limit::QueuesPerUser),
            406,
            "PRECONDITION_FAILED - queue 'q' in vhost '/': limit of queues per user \
             reached; use fewer or raise quota.queues",
        ),
        (
            bind("q", "amq.topic", "k").into(),
            RequestError::PermissionDenied,
            403,
            "ACCESS_REFUSED - write access to queue 'q' in vhost '/' or read access to exchange \
             'amq.topic' with key 'k' refused for user 'guest'",
        ),
        (
            basic::Get { queue: text("q"), ..basic::Get::default() }.into(),
            RequestError::PermissionDenied,
            403,
            "ACCESS_REFUSED - read access to queue 'q' in vhost '/' refused for user 'guest'",
        ),
        (
            basic::Get { queue: text("q"), ..basic::Get::default() }.into(),
            RequestError::NotFound,
            404,
            "NOT_FOUND - no queue 'q' in vhost '/'",
        ),
        (
            exchange::Delete {
                exchange: text("x"),
                if_unused: true,
                ..exchange::Delete::default()
            }
            .into(),
            RequestError::InUse,
            406,
            "PRECONDITION_FAILED - exchange 'x' in vhost '/' in use",
        ),
        (
            bind("q", "amq.topic", "k").into(),
            RequestError::NotFound,
            404,
            "NOT_FOUND - no queue 'q' in vhost '/'",
        ),
    ];
    assert_channel_errors(cases);
}

fn assert_channel_errors(cases: Vec<(Method, RequestError, u16, &str)>) {
    let mut harness = Harness::channel();
    for (method, refusal, code, expected) in cases {
        let id = method.id();
        let consumes = matches!(method, Method::Basic(basic::Method::Consume(_)));
        harness.send(1, method);
        if consumes {
            harness.describe_queue();
        }
        harness.answer(|_| true, rejected(refusal));
        let Some(Frame::Method { method: Method::Channel(channel::Method::Close(close)), .. }) =
            harness.sent.front()
        else {
            panic!("channel.close: {:?}", harness.sent)
        };
        assert_eq!((close.class_id, close.method_id), id, "{expected}");
        harness.channel_error(1, code, expected);
        harness.open_channel(1);
    }
}

#[test]
fn delete_and_unbind_succeed_when_the_resource_is_missing() {
    let mut harness = Harness::channel();
    harness.send(1, queue::Delete { queue: text("q"), ..queue::Delete::default() });
    harness.answer(|_| true, rejected(RequestError::NotFound));
    harness.expect(1, queue::DeleteOk { message_count: 0 });
    harness.send(1, exchange::Delete { exchange: text("x"), ..exchange::Delete::default() });
    harness.answer(
        |request| matches!(request, Request::Queue(QueueRequest::Delete(Delete::Exchange { name, .. })) if name == "x"),
        rejected(RequestError::NotFound),
    );
    harness.expect(1, exchange::DeleteOk {});
    let unbind =
        queue::Unbind { queue: text("q"), exchange: text("gone"), ..queue::Unbind::default() };
    harness.send(1, unbind);
    harness.answer(
        |request| matches!(request, Request::Queue(QueueRequest::DescribeExchange(_))),
        rejected(RequestError::NotFound),
    );
    harness.expect(1, queue::UnbindOk {});
}

#[test]
fn inequivalent_declaration_names_the_difference() {
    let mut harness = Harness::channel();
    harness.send(1, declare("pq"));
    let existing = QueueDeclaration { durable: true, ..queue_declaration("pq") };
    harness.answer(|_| true, rejected(RequestError::DifferentQueue(Box::new(existing))));
    harness.channel_error(
        1,
        406,
        "PRECONDITION_FAILED - inequivalent arg 'durable' for queue 'pq' in vhost '/': received \
         'false' but current is 'true'",
    );
    harness.open_channel(1);
    let declare = exchange::Declare {
        exchange: text("x"),
        kind: text("topic"),
        ..exchange::Declare::default()
    };
    harness.send(1, declare);
    harness.answer(
        |_| true,
        rejected(RequestError::DifferentExchange(Box::new(exchange_declaration("x", "direct")))),
    );
    harness.channel_error(
        1,
        406,
        "PRECONDITION_FAILED - inequivalent arg 'type' for exchange 'x' in vhost '/': received \
         'topic' but current is 'direct'",
    );
}

#[test]
fn queue_arguments_become_options_and_are_compared() {
    let mut harness = Harness::channel();
    let with = |value| {
        let arguments = TableWriter::new().with("x-message-ttl", value).finish();
        queue::Declare { arguments, ..declare("q") }
    };
    harness.send(1, with(Value::I32(1000)));
    let (token, Request::Queue(QueueRequest::Declare(Declare::Queue(first)))) =
        harness.take_awaited()
    else {
        panic!("a queue")
    };
    assert_eq!(first.options().message_ttl_ms, Some(1000));
    harness.reply_to(token, declared(first.clone(), 0, 0));
    harness.expect(1, queue::DeclareOk { queue: text("q"), message_count: 0, consumer_count: 0 });
    // The same integer in another width is equivalent.
    harness.send(1, with(Value::I64(1000)));
    let different = || RequestError::DifferentQueue(Box::new(first.clone()));
    harness.answer(
        |request| matches!(request, Request::Queue(QueueRequest::Declare(_))),
        rejected(different()),
    );
    let status = QueueStatus { declaration: first.clone(), ready: 3, consumers: 1 };
    harness.answer(
        |request| matches!(request, Request::Queue(QueueRequest::Describe(_))),
        Reply::Queue(status),
    );
    harness.expect(1, queue::DeclareOk { queue: text("q"), message_count: 3, consumer_count: 1 });
    harness.send(1, with(Value::I32(999)));
    harness.answer(|_| true, rejected(different()));
    harness.channel_error(
        1,
        406,
        "PRECONDITION_FAILED - inequivalent arg 'x-message-ttl' for queue 'q' in vhost '/': \
         received '999' but current is '1000'",
    );
}

#[test]
fn reserved_names_are_rejected() {
    let mut harness = Harness::channel();
    harness.send(1, declare("amq.foo"));
    harness.answer(
        |request| matches!(request, Request::Queue(QueueRequest::Describe(_))),
        rejected(RequestError::NotFound),
    );
    harness.channel_error(
        1,
        403,
        "ACCESS_REFUSED - queue name 'amq.foo' contains reserved prefix 'amq.*'",
    );
    harness.open_channel(1);
    // An existing queue with a reserved name can be redeclared.
    harness.send(1, declare("amq.gen-x"));
    let declaration = queue_declaration("amq.gen-x");
    let status = QueueStatus { declaration: declaration.clone(), ready: 1, consumers: 0 };
    harness.answer(
        |request| matches!(request, Request::Queue(QueueRequest::Describe(_))),
        Reply::Queue(status),
    );
    harness.answer(
        |request| matches!(request, Request::Queue(QueueRequest::Declare(_))),
        declared(declaration, 1, 0),
    );
    harness.expect(
        1,
        queue::DeclareOk { queue: text("amq.gen-x"), message_count: 1, consumer_count: 0 },
    );
    let named = |name: &str, kind: &str| exchange::Declare {
        exchange: text(name),
        kind: text(kind),
        durable: true,
        ..exchange::Declare::default()
    };
    harness.send(1, named("amq.direct", "direct"));
    harness.expect(1, exchange::DeclareOk {});
    for (method, code, expected) in [
        (
            Method::from(named("amq.foo", "direct")),
            403,
            "ACCESS_REFUSED - exchange name 'amq.foo' contains reserved prefix 'amq.*'",
        ),
        (
            Method::from(named("", "direct")),
            403,
            "ACCESS_REFUSED - operation not permitted on the default exchange",
        ),
        (Method::from(named("x", "zz")), 406, "PRECONDITION_FAILED - unknown exchange type 'zz'"),
        (
            Method::from(exchange::Delete {
                exchange: text("amq.topic"),
                ..exchange::Delete::default()
            }),
            403,
            "ACCESS_REFUSED - deletion of system exchange 'amq.topic' in vhost '/' not allowed",
        ),
        (
            Method::from(bind("q", "", "k")),
            403,
            "ACCESS_REFUSED - operation not permitted on the default exchange",
        ),
    ] {
        harness.send(1, method);
        harness.channel_error(1, code, expected);
        harness.open_channel(1);
    }
    harness.no_requests();
}

#[test]
fn nowait_suppresses_the_reply_but_not_errors() {
    let mut harness = Harness::channel();
    harness.send(1, queue::Declare { nowait: true, ..declare("q") });
    let (token, request) = harness.take_awaited();
    let Request::Queue(QueueRequest::Declare(Declare::Queue(declaration))) = request else {
        panic!("{request:?}")
    };
    harness.reply_to(token, declared(declaration, 0, 0));
    harness.nothing_sent();
    harness.send(1, queue::Purge { nowait: true, ..queue::Purge::default() });
    harness.answer(|_| true, rejected(RequestError::NotFound));
    harness.channel_error(1, 404, "NOT_FOUND - no queue 'q' in vhost '/'");
}

#[test]
fn binding_filter_depends_on_the_exchange_type() {
    let mut harness = Harness::channel();
    for (kind, key, filter) in [
        ("direct", "a.*", Filter::literal(&model::render::amqp::parse(b"a.*").expect("a key"))),
        ("fanout", "ignored", Filter::everything(model::filter::WildcardScope::All)),
        ("topic", "a.*.#", Filter::amqp(b"a.*.#").expect("a filter")),
    ] {
        harness.send(1, bind("q", kind, key));
        harness.answer(
            |request| matches!(request, Request::Queue(QueueRequest::DescribeExchange(name)) if name == kind),
            described(exchange_declaration(kind, kind)),
        );
        let (token, request) = harness.take_awaited();
        let binding = bound(request);
        assert_eq!(binding.source.name(), Some(&*format!("exchange/{kind}")));
        assert_eq!(binding.filter, filter, "{kind}");
        assert_eq!(binding.headers, None);
        harness.reply_to(token, Reply::Done);
        harness.expect(1, queue::BindOk {});
    }
    // Another connection has declared the exchange again with another type.
    harness.send(1, bind("q", "topic", "x"));
    harness.answer(|_| true, described(exchange_declaration("topic", "fanout")));
    let everything = Filter::everything(model::filter::WildcardScope::All);
    let is_fanout = |request: &Request| matches!(request, Request::Queue(QueueRequest::Bind(b)) if b.filter == everything);
    harness.answer(is_fanout, Reply::Done);
    harness.expect(1, queue::BindOk {});
}

#[test]
fn amq_topic_is_the_shared_exchange() {
    let mut harness = Harness::channel();
    harness.send(1, bind("q", "amq.topic", "factory.#"));
    let (token, request) = harness.take_awaited();
    assert_eq!(bound(request).source, Exchange::SHARED);
    harness.reply_to(token, Reply::Done);
    harness.expect(1, queue::BindOk {});
    let bind = exchange::Bind {
        destination: text("amq.topic"),
        source: text("amq.fanout"),
        ..exchange::Bind::default()
    };
    harness.send(1, bind);
    let (token, request) = harness.take_awaited();
    assert_eq!(bound(request).target, BindTarget::Exchange(Bytes::new()));
    harness.reply_to(token, Reply::Done);
    harness.expect(1, exchange::BindOk {});
}

#[test]
fn exchanges_are_bound_and_unbound() {
    let mut harness = Harness::channel();
    let bind = exchange::Bind {
        destination: text("to"),
        source: text("amq.direct"),
        routing_key: text("k"),
        ..exchange::Bind::default()
    };
    harness.send(1, bind);
    let (token, request) = harness.take_awaited();
    let binding = bound(request);
    assert_eq!(binding.target, BindTarget::Exchange(Bytes::from("to")));
    harness.reply_to(token, Reply::Done);
    harness.expect(1, exchange::BindOk {});
    let unbind = exchange::Unbind {
        destination: text("to"),
        source: text("amq.direct"),
        routing_key: text("k"),
        ..exchange::Unbind::default()
    };
    harness.send(1, unbind);
    let (token, request) = harness.take_awaited();
    assert!(matches!(&request, Request::Queue(QueueRequest::Unbind(_))));
    assert_eq!(bound(request), binding, "the same binding");
    harness.reply_to(token, Reply::Done);
    harness.expect(1, exchange::UnbindOk {});
    harness.send(
        1,
        exchange::Bind {
            destination: text("gone"),
            source: text("amq.direct"),
            ..exchange::Bind::default()
        },
    );
    harness.answer(|_| true, rejected(RequestError::NotFound));
    harness.channel_error(1, 404, "NOT_FOUND - no exchange 'gone' in vhost '/'");
}

#[test]
fn header_bindings_carry_their_condition() {
    let mut harness = Harness::channel();
    let arguments = TableWriter::new()
        .with("x-match", Value::LongStr(b"any"))
        .with("run", Value::I8(1))
        .finish();
    harness.send(1, queue::Bind { arguments, ..bind("q", "amq.headers", "") });
    let (token, request) = harness.take_awaited();
    let headers = bound(request).headers.expect("a condition");
    assert_eq!(headers.mode, HeaderMatchMode::Any);
    assert_eq!(headers.headers.len(), 1);
    harness.reply_to(token, Reply::Done);
    harness.expect(1, queue::BindOk {});
    let arguments = TableWriter::new().with("x-match", Value::LongStr(b"zz")).finish();
    harness.send(1, queue::Bind { arguments, ..bind("q", "amq.headers", "") });
    harness.channel_error(
        1,
        406,
        "PRECONDITION_FAILED - Invalid x-match field value \"zz\"; expected all, any, all-with-x, or \
         any-with-x",
    );
}

#[test]
fn exchange_is_declared_with_its_type() {
    let mut harness = Harness::channel();
    let declare = exchange::Declare {
        exchange: text("logs"),
        kind: text("topic"),
        internal: true,
        ..exchange::Declare::default()
    };
    harness.send(1, declare);
    let (token, request) = harness.take_awaited();
    let Request::Queue(QueueRequest::Declare(Declare::Exchange(declaration))) = request else {
        panic!("{request:?}")
    };
    assert_eq!((&declaration.name[..], &declaration.kind[..]), (&b"logs"[..], &b"topic"[..]));
    assert!(declaration.internal && !declaration.builtin);
    harness.reply_to(token, Reply::Declared(Declared::Exchange));
    harness.expect(1, exchange::DeclareOk {});
    let publish = basic::Publish { exchange: text("logs"), ..basic::Publish::default() };
    harness.send(1, publish);
    harness.channel_error(
        1,
        403,
        "ACCESS_REFUSED - cannot publish to internal exchange 'logs' in vhost '/'",
    );
}

#[test]
fn reply_is_dropped_when_its_channel_has_closed() {
    let mut harness = Harness::channel();
    harness.open_channel(2);
    // A publish on channel 1 is rejected while a bind on the same channel is pending.
    let publish = basic::Publish {
        exchange: text("amq.fanout"),
        mandatory: true,
        ..basic::Publish::default()
    };
    harness.publish(publish, &amqp_codec::PropertyView::default(), b"x");
    let (publish_token, _) = harness.take_awaited();
    harness.send(1, bind("q", "amq.topic", "k"));
    let (bind_token, _) = harness.take_awaited();
    harness.reply_to(publish_token, rejected(RequestError::NotFound));
    harness.channel_error(1, 404, "NOT_FOUND - no exchange 'amq.fanout' in vhost '/'");
    harness.reply_to(bind_token, Reply::Done);
    harness.nothing_sent();
    harness.send(2, channel::Flow { active: true });
    harness.expect(2, channel::FlowOk { active: true });
}

#[test]
fn consumer_cancel_is_sent_only_with_the_cancel_notify_capability() {
    for able in [true, false] {
        let names: &[&str] = if able { &["consumer_cancel_notify"] } else { &[] };
        let mut harness = Harness::open_with(0, crate::harness::capable(names));
        harness.open_channel(1);
        let number = harness.consume("q", "c1", true);
        harness.notice(Notice::ConsumerCancelled(number));
        if able {
            harness.expect(1, basic::Cancel { consumer_tag: text("c1"), nowait: true });
            harness.send(1, basic::CancelOk { consumer_tag: text("c1") });
        }
        harness.nothing_sent();
        // The consumer tag can be reused.
        harness.consume("q", "c1", true);
    }
}

#[test]
fn reply_codes_match_the_specification() {
    assert_eq!(ReplyCode::NoRoute.number(), 312);
    assert_eq!(ReplyCode::ResourceLocked.number(), 405);
}
