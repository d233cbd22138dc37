//! Queues and bindings: ordering, dispatch, requeue, routing between exchanges, and deletion.

use std::sync::Arc;

use crate::harness::faulty_engine::FaultyEngine;
use crate::harness::queues::{
    binding, consume, create_queue, declare, drain, exchange, pull, queue, ready, send, settle,
    take,
};
use crate::harness::{TestBroker, conn, message, payload};
use broker_api::{
    BindTarget, Binding, Consume, Declare, Declared, Delete, DetachSession, HeaderMatch,
    HeaderMatchMode, Notice, Published, QueueDeclaration, QueueOptions, QueueRequest, Reply,
    Request, RequestError, SessionRequest, Settle, Settlement, StreamRequest,
};
use bytes::Bytes;
use model::filter::{Filter, WildcardScope};
use model::record::{Address, DeliveryGuarantee, Exchange};
use model::subject::Subject;

use DeliveryGuarantee::{AtLeastOnce, AtMostOnce};

#[test]
fn queue_keeps_order_and_persistent_messages_survive_restart() {
    let mut broker = TestBroker::new();
    declare(&mut broker, 1, queue("q", true));
    assert_eq!(send(&mut broker, "q", "1", AtLeastOnce), Published { matched: 1, queues: 1 });
    send(&mut broker, "q", "2", AtMostOnce);
    send(&mut broker, "q", "3", AtLeastOnce);
    assert_eq!(pull(&mut broker, 1, "q"), Some(("1".to_owned(), false, 2)));
    broker.advance(std::time::Duration::from_millis(50));
    let mut broker = broker.restarted();
    assert_eq!(pull(&mut broker, 1, "q"), Some(("3".to_owned(), true, 0)));
    assert_eq!(pull(&mut broker, 1, "q"), None);
}

#[test]
fn queue_delivery_tag_is_stable_across_restart() {
    let mut broker = TestBroker::new();
    declare(&mut broker, 1, queue("q", true));
    for body in ["1", "2", "3"] {
        send(&mut broker, "q", body, AtLeastOnce);
    }
    let first = take(&mut broker, 1, "q").expect("a message is ready");
    settle(&mut broker, 1, &[first], Settlement::Ack);
    let tag_of_next =
        |broker: &mut TestBroker| take(broker, 1, "q").map(|next| (payload(&next), next.tag));
    let before = tag_of_next(&mut broker);
    broker.advance(std::time::Duration::from_millis(50));
    assert_eq!(tag_of_next(&mut broker.restarted()), before);
}

#[test]
fn queue_keeps_publish_order_across_logs_and_guarantees() {
    let engine = Arc::new(FaultyEngine::new());
    let mut broker = TestBroker::on(engine.clone());
    declare(&mut broker, 1, queue("q", true));
    broker.request(conn(1), QueueRequest::Declare(Declare::Exchange(exchange("x"))));
    for source in [Exchange::SHARED, Exchange::named("exchange/x")] {
        let all = Filter::everything(WildcardScope::All);
        broker.request(conn(1), QueueRequest::Bind(binding(source.clone(), "q", all)));
        engine.hold_writes(true);
        for n in 0..12 {
            // Every third message does not wait for the disk.
            let guarantee = if n % 3 == 2 { AtMostOnce } else { AtLeastOnce };
            let mut publish = message(&format!("order/{n}"), &n.to_string(), guarantee);
            let Address::Subject(_, subject) = publish.to else { unreachable!() };
            publish.to = Address::Subject(source.clone(), subject);
            broker.start(conn(2), Request::Publish(publish));
        }
        engine.hold_writes(false);
        engine.release_all();
        // Run all commits of one worker before those of the other.
        broker.run_worker(0);
        broker.run_until_idle();
        let got: Vec<String> =
            std::iter::from_fn(|| pull(&mut broker, 1, "q")).map(|pulled| pulled.0).collect();
        assert_eq!(got, (0..12).map(|n| n.to_string()).collect::<Vec<_>>(), "{source:?}");
        assert_eq!(std::mem::take(&mut broker.sink.replies).len(), 12, "every publish got a reply");
    }
}

#[test]
fn queue_receives_all_messages_reordered_behind_slow_write() {
    let engine = Arc::new(FaultyEngine::new());
    let mut broker = TestBroker::on(engine.clone());
    declare(&mut broker, 1, queue("q", true));
    engine.hold_writes(true);
    for n in 0..1_000 {
        let guarantee = if n == 0 { AtLeastOnce } else { AtMostOnce };
        let mut publish = message("q", &n.to_string(), guarantee);
        publish.to = Address::Queue(Bytes::from_static(b"q"));
        broker.start(conn(2), Request::Publish(publish));
    }
    assert_eq!(pull(&mut broker, 1, "q"), None);
    engine.hold_writes(false);
    engine.release_all();
    broker.run_until_idle();
    assert_eq!(broker.sink.replies.len(), 1_000, "every publish got a reply");
    assert_eq!(drain(&mut broker, "q"), (0..1_000).map(|n| n.to_string()).collect::<Vec<_>>());
}

#[test]
fn queue_settlement_survives_restart_when_storage_was_busy() {
    let engine = Arc::new(FaultyEngine::new());
    let mut broker = TestBroker::on(engine.clone());
    create_queue(
        &mut broker,
        "q",
        QueueOptions { report_delivery_count: true, ..QueueOptions::default() },
    );
    for body in ["1", "2", "3"] {
        send(&mut broker, "q", body, AtLeastOnce);
    }
    engine.set_busy(true);
    assert_eq!(payload(&take(&mut broker, 1, "q").unwrap()), "1");
    assert_eq!(pull(&mut broker, 1, "q").unwrap().0, "2");
    let purged = broker.request(conn(1), QueueRequest::Purge(Bytes::from_static(b"q")));
    assert!(matches!(purged, Some(Reply::Purged(1))), "{purged:?}");
    broker.advance(std::time::Duration::from_millis(50));
    engine.set_busy(false);
    broker.advance(std::time::Duration::from_millis(50));
    let mut broker = broker.restarted();
    let again = take(&mut broker, 1, "q").unwrap();
    assert_eq!((payload(&again), again.deliveries), ("1".to_owned(), Some(1)));
    assert_eq!(ready(&mut broker, "q"), Some(0));
}

#[test]
fn message_behind_a_write_reaches_queues_and_subscribers_once_and_in_order() {
    let engine = Arc::new(FaultyEngine::new());
    let mut broker = TestBroker::on(engine.clone());
    declare(&mut broker, 1, queue("q", true));
    let all = Filter::everything(WildcardScope::All);
    broker.request(conn(1), QueueRequest::Bind(binding(Exchange::SHARED, "q", all)));
    broker.subscribe(conn(3), 1, "live", false);
    engine.hold_writes(true);
    broker.start(conn(2), Request::Publish(message("a", "1", AtLeastOnce)));
    for (body, retain) in [("2", true), ("3", false)] {
        let mut publish = message("live", body, AtMostOnce);
        publish.record.retain = retain;
        broker.start(conn(2), Request::Publish(publish));
    }
    assert_eq!(broker.take(conn(3)), Vec::<String>::new());
    engine.hold_writes(false);
    engine.release_all();
    broker.run_until_idle();
    assert_eq!(drain(&mut broker, "q"), ["1", "2", "3"]);
    assert_eq!(broker.take(conn(3)), ["2", "3"]);
}

#[test]
fn publish_by_queue_name_reaches_recreated_queue() {
    let mut broker = TestBroker::new();
    for (body, durable) in [("1", false), ("2", true), ("3", true)] {
        assert_eq!(send(&mut broker, "q", "early", AtLeastOnce).queues, 0);
        declare(&mut broker, 1, queue("q", durable));
        assert_eq!(send(&mut broker, "q", body, AtLeastOnce).queues, 1);
        assert_eq!(pull(&mut broker, 1, "q"), Some((body.to_owned(), false, 0)));
        let name = Bytes::from_static(b"q");
        let destroy = Delete::Queue { name, if_unused: false, if_empty: false };
        broker.request(conn(1), QueueRequest::Delete(destroy));
        assert_eq!(send(&mut broker, "q", "late", AtLeastOnce).queues, 0);
    }
}

#[test]
fn requeued_messages_return_to_their_position() {
    let mut broker = TestBroker::new();
    declare(&mut broker, 1, queue("q", true));
    for n in 0..5 {
        send(&mut broker, "q", &n.to_string(), AtLeastOnce);
    }
    consume(&mut broker, 2, "q", 3);
    let got = broker.take_deliveries(conn(2));
    assert_eq!(got.iter().map(payload).collect::<Vec<_>>(), ["0", "1", "2"]);
    broker.request(conn(2), QueueRequest::Cancel(1));
    let tags = vec![got[2].tag.unwrap(), got[0].tag.unwrap()];
    broker.request(conn(2), SessionRequest::Settle(Settle { tags, outcome: Settlement::Requeue }));
    assert_eq!(pull(&mut broker, 1, "q"), Some(("0".to_owned(), true, 3)));
    broker.disconnect(conn(2));
    let rest: Vec<_> = std::iter::from_fn(|| pull(&mut broker, 1, "q")).collect();
    let rest: Vec<_> = rest.iter().map(|(body, again, _)| (body.as_str(), *again)).collect();
    assert_eq!(rest, [("1", true), ("2", true), ("3", false), ("4", false)]);
}

#[test]
fn queue_dispatch_is_round_robin_within_prefetch_and_skips_paused_consumers() {
    let mut broker = TestBroker::new();
    declare(&mut broker, 1, queue("q", false));
    consume(&mut broker, 2, "q", 2);
    consume(&mut broker, 3, "q", 2);
    broker.set_paused(conn(3), true);
    for n in 0..5 {
        send(&mut broker, "q", &n.to_string(), AtMostOnce);
    }
    assert_eq!(broker.take(conn(2)), ["0", "1"]);
    assert!(broker.take(conn(3)).is_empty());
    broker.set_paused(conn(3), false);
    assert_eq!(broker.take(conn(3)), ["2", "3"]);
}

#[test]
fn queues_sharing_a_prefetch_window_are_all_served() {
    let mut broker = TestBroker::new();
    broker.request(conn(2), QueueRequest::SetPrefetch { prefetch_id: 1, size: 1 });
    for (number, name) in [(1, "one"), (2, "two")] {
        declare(&mut broker, 1, queue(name, false));
        for _ in 0..40 {
            send(&mut broker, name, name, AtMostOnce);
        }
        let consume = Consume {
            number,
            queue: Bytes::from_static(name.as_bytes()),
            no_ack: false,
            exclusive: false,
            priority: 0,
            prefetch_ids: vec![1],
            needs_credit: false,
            selector: None,
        };
        broker.request(conn(2), QueueRequest::Consume(consume));
    }
    for _ in 0..40 {
        let got = broker.take_deliveries(conn(2));
        settle(&mut broker, 2, &got, Settlement::Ack);
    }
    for name in ["one", "two"] {
        let left = ready(&mut broker, name).expect("the queue exists");
        assert!((10..=30).contains(&left), "{left} are left in {name}");
    }
}

#[test]
fn queue_ack_before_clean_shutdown_is_not_redelivered() {
    let mut broker = TestBroker::new();
    declare(&mut broker, 1, queue("q", true));
    for body in ["1", "2"] {
        send(&mut broker, "q", body, AtLeastOnce);
    }
    assert_eq!(pull(&mut broker, 1, "q"), Some(("1".to_owned(), false, 1)));
    broker.tenants.flush(broker.now);
    let mut broker = broker.restarted();
    assert_eq!(drain(&mut broker, "q"), ["2"]);
}

#[test]
fn queue_gets_one_copy_when_several_bindings_match() {
    let mut broker = TestBroker::new();
    for name in ["q1", "q2"] {
        declare(&mut broker, 1, queue(name, true));
        for key in ["a.#", "a.*"] {
            let filter = Filter::amqp(key.as_bytes()).unwrap();
            broker.request(conn(1), QueueRequest::Bind(binding(Exchange::SHARED, name, filter)));
        }
    }
    let reply = broker.publish(conn(9), "a/b", "x", AtLeastOnce);
    assert!(matches!(reply, Reply::Published(Published { matched: 2, queues: 2 })), "{reply:?}");
    let mut broker = broker.restarted();
    for name in ["q1", "q2"] {
        assert_eq!(pull(&mut broker, 1, name), Some(("x".to_owned(), true, 0)));
    }
}

#[test]
fn exchange_binding_cycle_delivers_once_per_queue() {
    let mut broker = TestBroker::new();
    for name in ["one", "two"] {
        broker.request(conn(1), QueueRequest::Declare(Declare::Exchange(exchange(name))));
    }
    declare(&mut broker, 1, queue("q", true));
    let all = || Filter::everything(WildcardScope::All);
    let chained = |from: &str, to: &'static str| Binding {
        target: BindTarget::Exchange(Bytes::from_static(to.as_bytes())),
        ..binding(Exchange::named(&format!("exchange/{from}")), "unused", all())
    };
    broker.request(conn(1), QueueRequest::Bind(chained("one", "two")));
    broker.request(conn(1), QueueRequest::Bind(chained("two", "one")));
    let mut conditional = binding(Exchange::named("exchange/two"), "q", all());
    conditional.headers = Some(HeaderMatch {
        mode: HeaderMatchMode::All,
        headers: vec![(Bytes::from_static(b"k"), Some(Bytes::from_static(b"v")))],
    });
    broker.request(conn(1), QueueRequest::Bind(conditional));
    let mut publish = |attributes: Vec<(Bytes, Bytes)>| {
        let mut publish = message("x", "hit", AtLeastOnce);
        publish.to = Address::Subject(Exchange::named("exchange/one"), Subject::NONE);
        publish.extras.to_mut().routing_headers = attributes;
        match broker.request(conn(9), Request::Publish(publish)) {
            Some(Reply::Published(published)) => published.queues,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(publish(Vec::new()), 0);
    assert_eq!(publish(vec![(Bytes::from_static(b"k"), Bytes::from_static(b"v"))]), 1);
    assert_eq!(pull(&mut broker, 1, "q"), Some(("hit".to_owned(), false, 0)));
}

#[test]
fn header_bindings_between_exchanges_are_evaluated_independently() {
    let mut broker = TestBroker::new();
    for name in ["one", "two", "three"] {
        broker.request(conn(1), QueueRequest::Declare(Declare::Exchange(exchange(name))));
    }
    declare(&mut broker, 1, queue("q", true));
    let all = || Filter::everything(WildcardScope::All);
    broker.request(
        conn(1),
        QueueRequest::Bind(binding(Exchange::named("exchange/three"), "q", all())),
    );
    let color =
        |color: &'static str| (Bytes::from_static(b"k"), Bytes::from_static(color.as_bytes()));
    for (from, to, by) in [
        ("one", "two", "red"),
        ("one", "three", "green"),
        ("one", "three", "blue"),
        ("two", "three", "pink"),
    ] {
        let (name, value) = color(by);
        let headers = vec![(name, Some(value))];
        let chained = Binding {
            target: BindTarget::Exchange(Bytes::from_static(to.as_bytes())),
            identity: Bytes::from_static(by.as_bytes()),
            headers: Some(HeaderMatch { mode: HeaderMatchMode::All, headers }),
            ..binding(Exchange::named(&format!("exchange/{from}")), "unused", all())
        };
        broker.request(conn(1), QueueRequest::Bind(chained));
    }
    let ways: [(&[&'static str], bool); 6] = [
        (&["red"], false),
        (&["green"], true),
        (&["blue"], true),
        (&["pink"], false),
        (&["red", "pink"], true),
        (&["red", "green", "blue", "pink"], true),
    ];
    for (colors, arrives) in ways {
        let mut publish = message("x", "hit", AtLeastOnce);
        publish.to = Address::Subject(Exchange::named("exchange/one"), Subject::NONE);
        publish.extras.to_mut().routing_headers = colors.iter().copied().map(color).collect();
        broker.request(conn(9), Request::Publish(publish));
        assert_eq!(pull(&mut broker, 1, "q").is_some(), arrives, "{colors:?}");
        assert_eq!(pull(&mut broker, 1, "q"), None, "at most one copy: {colors:?}");
    }
}

#[test]
fn header_binding_to_shared_exchange_stores_messages_for_sessions() {
    let mut broker = TestBroker::new();
    broker.request(conn(1), QueueRequest::Declare(Declare::Exchange(exchange("private"))));
    broker.attach(conn(2), "s", false, 10);
    broker.subscribe(conn(2), 1, "a/#", true);
    let headers = vec![(Bytes::from_static(b"k"), None)];
    let chained = Binding {
        target: BindTarget::Exchange(Bytes::new()),
        headers: Some(HeaderMatch { mode: HeaderMatchMode::All, headers }),
        ..binding(
            Exchange::named("exchange/private"),
            "unused",
            Filter::everything(WildcardScope::All),
        )
    };
    broker.request(conn(1), QueueRequest::Bind(chained));
    for here in [true, false] {
        let mut publish = message("a/b", "x", AtLeastOnce);
        let Address::Subject(_, subject) = publish.to else { unreachable!() };
        publish.to = Address::Subject(Exchange::named("exchange/private"), subject);
        publish.extras.to_mut().routing_headers =
            vec![(Bytes::from_static(b"k"), Bytes::from_static(b"v"))];
        broker.request(conn(9), Request::Publish(publish));
        if here {
            assert_eq!(broker.take(conn(2)), ["x"]);
            broker.request(conn(2), SessionRequest::Detach(DetachSession::default()));
        }
    }
    broker.attach(conn(2), "s", false, 10);
    assert_eq!(broker.take(conn(2)), ["x", "x"], "neither message was acknowledged");
}

#[test]
fn binding_to_shared_exchange_delivers_and_stores() {
    let mut broker = TestBroker::new();
    broker.request(conn(1), QueueRequest::Declare(Declare::Exchange(exchange("private"))));
    broker.subscribe(conn(2), 1, "a/#", false);
    let opened = Binding {
        target: BindTarget::Exchange(Bytes::new()),
        ..binding(Exchange::named("exchange/private"), "unused", Filter::amqp(b"a.#").unwrap())
    };
    let reply = broker.request(conn(1), QueueRequest::Bind(opened));
    assert!(matches!(reply, Some(Reply::Done)), "{reply:?}");
    let mut publish = message("a/b", "x", AtLeastOnce);
    let Address::Subject(_, subject) = publish.to else { panic!("expected a subject") };
    publish.to = Address::Subject(Exchange::named("exchange/private"), subject);
    broker.request(conn(9), Request::Publish(publish));
    assert_eq!(broker.take(conn(2)), ["x"]);
    let stream = broker_api::StreamRef::Name(Bytes::from_static(b"a.b"));
    let request =
        Request::Stream(StreamRequest::Describe { streams: Some(vec![stream]), create: false });
    match broker.request(conn(1), request) {
        Some(Reply::Streams(statuses)) => assert_eq!(statuses[0].error, None),
        other => panic!("{other:?}"),
    }
}

#[test]
fn queue_redeclare_is_compared_and_exclusive_queue_is_locked() {
    let mut broker = TestBroker::new();
    declare(&mut broker, 1, queue("q", true));
    assert!(matches!(
        declare(&mut broker, 1, queue("q", true)),
        Reply::Declared(Declared::Queue(_))
    ));
    let different = declare(&mut broker, 1, queue("q", false));
    assert!(matches!(different, Reply::Error(RequestError::DifferentQueue(_))));
    let mine = QueueDeclaration { exclusive: true, ..queue("mine", false) };
    declare(&mut broker, 1, mine.clone());
    assert!(matches!(declare(&mut broker, 2, mine), Reply::Error(RequestError::Locked)));
    assert!(matches!(consume(&mut broker, 2, "mine", 1), Reply::Error(RequestError::Locked)));
    broker.disconnect(conn(1));
    assert!(matches!(consume(&mut broker, 2, "mine", 1), Reply::Error(RequestError::NotFound)));
}

#[test]
fn queue_deletion_cancels_consumers_and_survives_restart() {
    let mut broker = TestBroker::new();
    declare(&mut broker, 1, queue("q", true));
    consume(&mut broker, 2, "q", 1);
    broker.sink.notices.clear();
    for _ in 0..3 {
        send(&mut broker, "q", "x", AtLeastOnce);
    }
    let destroy = |if_unused, if_empty| {
        Request::Queue(QueueRequest::Delete(Delete::Queue {
            name: Bytes::from_static(b"q"),
            if_unused,
            if_empty,
        }))
    };
    let rejected = broker.request(conn(1), destroy(true, false));
    assert!(matches!(rejected, Some(Reply::Error(RequestError::InUse))), "{rejected:?}");
    let rejected = broker.request(conn(1), destroy(false, true));
    assert!(matches!(rejected, Some(Reply::Error(RequestError::NotEmpty))), "{rejected:?}");
    let destroyed = broker.request(conn(1), destroy(false, false));
    assert!(matches!(destroyed, Some(Reply::Deleted(2))), "{destroyed:?}");
    assert_eq!(broker.sink.notices, [(conn(2), Notice::ConsumerCancelled(1))]);
    let mut broker = broker.restarted();
    assert_eq!(send(&mut broker, "q", "x", AtLeastOnce).queues, 0);
}

#[test]
fn publish_in_flight_reaches_other_queues_when_one_is_deleted() {
    let engine = Arc::new(FaultyEngine::new());
    let mut broker = TestBroker::on(engine.clone());
    for name in ["gone", "stays"] {
        declare(&mut broker, 1, queue(name, true));
        let all = Filter::everything(WildcardScope::All);
        broker.request(conn(1), QueueRequest::Bind(binding(Exchange::SHARED, name, all)));
    }
    engine.hold_writes(true);
    let request_id = broker.start(conn(2), Request::Publish(message("a", "x", AtLeastOnce)));
    engine.hold_writes(false);
    let name = Bytes::from_static(b"gone");
    broker.request(
        conn(1),
        QueueRequest::Delete(Delete::Queue { name, if_unused: false, if_empty: false }),
    );
    engine.release_all();
    broker.run_until_idle();
    let reply = broker.sink.replies.remove(&request_id);
    assert!(matches!(reply, Some(Reply::Published(_))), "{reply:?}");
    assert_eq!(pull(&mut broker, 1, "stays"), Some(("x".to_owned(), false, 0)));
}

/// Starts a no-ack consumer on `q`.
fn consume_unacknowledged(broker: &mut TestBroker) {
    let consume = Consume {
        number: 1,
        queue: Bytes::from_static(b"q"),
        no_ack: true,
        exclusive: false,
        priority: 0,
        prefetch_ids: Vec::new(),
        needs_credit: false,
        selector: None,
    };
    broker.request(conn(2), QueueRequest::Consume(consume));
}

#[test]
fn no_ack_consumer_receives_whole_long_queue() {
    let mut broker = TestBroker::new();
    declare(&mut broker, 1, queue("q", true));
    for n in 0..2_000 {
        send(&mut broker, "q", &n.to_string(), AtLeastOnce);
    }
    consume_unacknowledged(&mut broker);
    let got = broker.take(conn(2));
    assert_eq!(got, (0..2_000).map(|n| n.to_string()).collect::<Vec<_>>());
}

#[test]
fn no_ack_consumer_is_subject_to_flow_control() {
    let mut broker = TestBroker::new();
    declare(&mut broker, 1, queue("q", true));
    for _ in 0..10 {
        send(&mut broker, "q", &"x".repeat(200_000), AtLeastOnce);
    }
    broker.request(conn(2), QueueRequest::SetPrefetch { prefetch_id: 1, size: 0 });
    broker.set_paused(conn(2), true);
    consume_unacknowledged(&mut broker);
    let got = broker.take_next_page(conn(2));
    assert_eq!(got.len(), 2, "dispatch stops at the byte limit per iteration");
    assert!(
        got.iter().all(|delivery| !delivery.is_live()),
        "the driver must not drop these deliveries"
    );
    assert_eq!(ready(&mut broker, "q"), Some(8));
    broker.set_paused(conn(2), false);
    assert_eq!(broker.take_deliveries(conn(2)).len(), 8);
}

#[test]
fn disconnect_deletes_only_own_exclusive_queues() {
    for by_request in [false, true] {
        let mut broker = TestBroker::new();
        declare(&mut broker, 1, QueueDeclaration { exclusive: true, ..queue("jobs", false) });
        declare(&mut broker, 1, QueueDeclaration { exclusive: true, ..queue("own", false) });
        let jobs = Bytes::from_static(b"jobs");
        let destroy = Delete::Queue { name: jobs, if_unused: false, if_empty: false };
        broker.request(conn(1), QueueRequest::Delete(destroy));
        declare(&mut broker, 2, queue("jobs", true));
        send(&mut broker, "jobs", "x", AtLeastOnce);
        if by_request {
            broker.request(conn(1), QueueRequest::Delete(Delete::ExclusiveQueues));
        } else {
            broker.disconnect(conn(1));
        }
        assert_eq!((ready(&mut broker, "jobs"), ready(&mut broker, "own")), (Some(1), None));
    }
}
