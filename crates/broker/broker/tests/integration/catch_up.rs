//! Catch-up reads of lagging sessions, and concurrent activity while such a read waits for the
//! disk.

use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use broker_api::{
    AttachSession, DetachSession, Durability, Expiry, Notice, Reply, Request, Retention,
    SessionRequest, Settle, Settlement, StreamDeclaration,
};
use bytes::Bytes;
use model::filter::Filter;
use model::record::DeliveryGuarantee::AtLeastOnce;
use storage::{Engine, LogId};

use crate::harness::faulty_engine::FaultyEngine;
use crate::harness::{DetachedWorker, TestBroker, TestConfig, conn, message, payload};
use crate::retention::declare;

/// Turns a deadlock into a test failure.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Returns a broker whose session `s` acknowledged one message and then missed `messages` more
/// while it was offline.
fn with_lagging_session(subject: &str, messages: usize) -> (Arc<FaultyEngine>, TestBroker) {
    with_lagging_session_in(TestConfig::default(), subject, messages)
}

/// Returns options with a stream whose partitions are divided among both workers.
fn partitioned() -> TestConfig {
    let filter = |text| Filter::mqtt(&Bytes::from_static(text)).unwrap();
    let stream = StreamDeclaration {
        name: Bytes::from_static(b"spread"),
        filters: vec![filter(b"a/#"), filter(b"b")],
        partitions: 8,
        retention: Retention::default(),
        durability: Durability::Durable,
        options: broker_api::StreamOptions::default(),
        dry_run: false,
    };
    TestConfig { streams: vec![stream], ..TestConfig::default() }
}

fn with_lagging_session_in(
    config: TestConfig,
    subject: &str,
    messages: usize,
) -> (Arc<FaultyEngine>, TestBroker) {
    let engine = Arc::new(FaultyEngine::default());
    let mut broker = TestBroker::with(engine.clone(), config);
    broker.attach(conn(1), "s", true, 100);
    broker.subscribe(conn(1), 1, "a/#", true);
    broker.publish(conn(2), subject, "done with", AtLeastOnce);
    assert_eq!(ack_all(&mut broker, 1), ["done with"]);
    broker.disconnect(conn(1));
    for n in 0..messages {
        broker.publish(conn(2), subject, &n.to_string(), AtLeastOnce);
    }
    (engine, broker)
}

/// Blocks the next read of the only non-empty log until worker 0 has run `act` on another thread.
/// The receiver yields `None` if that worker timed out.
fn while_reading(
    engine: &FaultyEngine,
    broker: &TestBroker,
    act: impl FnOnce(&mut DetachedWorker) + Send + 'static,
) -> mpsc::Receiver<Option<DetachedWorker>> {
    let mut worker = broker.detached_worker();
    let (sender, done) = mpsc::channel();
    let filled = |log: &LogId| engine.bounds(*log).is_some_and(|bounds| bounds.end > 0);
    let log = (1..100).map(LogId).find(filled).unwrap();
    engine.on_next_read(log, move || {
        let (finished, waits) = mpsc::channel();
        thread::spawn(move || {
            act(&mut worker);
            // The receiver is gone after a timeout.
            drop(finished.send(worker));
        });
        drop(sender.send(waits.recv_timeout(TIMEOUT).ok()));
    });
    done
}

fn join_worker(done: &mpsc::Receiver<Option<DetachedWorker>>) -> DetachedWorker {
    let worker = done.try_recv().expect("the session did not read its log");
    worker.expect("the catch-up read blocked another worker")
}

fn ack_all(broker: &mut TestBroker, number: u32) -> Vec<String> {
    let deliveries = broker.take_deliveries(conn(number));
    let tags = deliveries.iter().filter_map(|delivery| delivery.tag).collect();
    broker.request(conn(number), SessionRequest::Settle(Settle { tags, outcome: Settlement::Ack }));
    deliveries.iter().map(payload).collect()
}

#[test]
fn catch_up_read_does_not_block_other_clients() {
    let (engine, mut broker) = with_lagging_session_in(partitioned(), "a/1", 3);
    broker.attach(conn(4), "t", true, 100);
    broker.subscribe(conn(4), 1, "b", true);
    let done = while_reading(&engine, &broker, |worker| {
        let publish = message("b", "not held up", AtLeastOnce);
        worker.start(conn(6), 1000, Request::Publish(publish));
        worker.run_until_idle();
    });
    broker.attach(conn(3), "s", false, 100);
    let worker = join_worker(&done);
    let values: Vec<_> = worker.sink.deliveries.iter().map(|(_, d)| payload(d)).collect();
    assert_eq!(values, ["not held up"]);
    assert!(matches!(worker.sink.replies.get(&1000), Some(Reply::Published(_))));
    assert_eq!(ack_all(&mut broker, 3), ["0", "1", "2"]);
}

#[test]
fn catch_up_delivers_concurrent_commits_once_and_in_order() {
    // Use several subjects, so that commits are handled both by the busy worker and by the other.
    for (before, number) in (0..16).map(|n| (n / 8 * 3, n % 8)) {
        let subject = format!("a/{number}");
        let (engine, mut broker) = with_lagging_session_in(partitioned(), &subject, before);
        let meanwhile = subject.clone();
        let done = while_reading(&engine, &broker, move |worker| {
            for n in 0..5_u64 {
                let publish = message(&meanwhile, &format!("meanwhile {n}"), AtLeastOnce);
                worker.start(conn(6), 1000 + n, Request::Publish(publish));
                worker.run_until_idle();
            }
        });
        let attach = AttachSession {
            name: "s".into(),
            clean: false,
            expiry: Expiry::Never,
            window: 100,
            will: None,
            claim: None,
        };
        broker.start(conn(3), SessionRequest::Attach(attach));
        broker.run_worker(1);

        let mut worker = join_worker(&done);
        worker.run_until_idle();
        broker.run_until_idle();
        assert!(worker.sink.deliveries.is_empty(), "the session is still catching up");
        let mut expected: Vec<String> = (0..before).map(|n| n.to_string()).collect();
        expected.extend((0..5).map(|n| format!("meanwhile {n}")));
        assert_eq!(ack_all(&mut broker, 3), expected);
        broker.publish(conn(2), &subject, "live", AtLeastOnce);
        assert_eq!(ack_all(&mut broker, 3), ["live"]);
    }
}

#[test]
fn catch_up_loses_nothing_when_session_is_taken_over() {
    let (engine, mut broker) = with_lagging_session("a/1", 3);
    let done = while_reading(&engine, &broker, |worker| {
        let attach = AttachSession {
            name: Bytes::from("s"),
            clean: false,
            expiry: Expiry::Never,
            window: 100,
            will: None,
            claim: None,
        };
        worker.start(conn(4), 1000, SessionRequest::Attach(attach));
    });
    broker.attach(conn(3), "s", false, 100);
    let worker = join_worker(&done);
    assert!(worker.sink.replies.is_empty(), "the old connection must detach first");
    assert_eq!(worker.sink.notices, [(conn(3), Notice::SessionTakenOver)]);
    let first = broker.take(conn(3));
    let release = DetachSession::default();
    broker.request(conn(3), SessionRequest::Detach(release));
    let again = broker.take_deliveries(conn(4));
    assert_eq!(again.iter().map(payload).collect::<Vec<_>>(), ["0", "1", "2"]);
    assert!(again.iter().all(|delivery| delivery.redelivered != first.is_empty()));
}

#[test]
fn catch_up_skips_records_dropped_during_the_read() {
    let engine = Arc::new(FaultyEngine::default());
    let mut broker = TestBroker::on(engine.clone());
    let quota = Retention { max_pinned_bytes: Some(1_000), ..Retention::default() };
    declare(&mut broker, "t", "t/#", Retention { max_records: Some(2), ..quota });
    broker.attach(conn(1), "s", true, 1_000);
    broker.subscribe(conn(1), 1, "t/#", true);
    broker.disconnect(conn(1));
    for n in 0..100 {
        broker.publish(conn(2), "t/1", &n.to_string(), AtLeastOnce);
    }
    let done = while_reading(&engine, &broker, |worker| {
        (0..11).for_each(|_| worker.advance(Duration::from_secs(1)));
    });
    broker.attach(conn(3), "s", false, 1_000);
    join_worker(&done);
    let values = ack_all(&mut broker, 3);
    let lost = usize::try_from(broker.inner.stats().pinned_records_dropped).unwrap();
    assert!((1..99).contains(&lost), "{lost}");
    assert_eq!(values, (lost..100).map(|n| n.to_string()).collect::<Vec<_>>());
}

/// Returns a broker with stream `t` and an offline session `s` that subscribes to `t/7/#`.
fn with_offline_session(retention: Retention) -> (Arc<FaultyEngine>, TestBroker) {
    let engine = Arc::new(FaultyEngine::default());
    let mut broker = TestBroker::on(engine.clone());
    declare(&mut broker, "t", "t/#", retention);
    broker.attach(conn(1), "s", true, 100);
    broker.subscribe(conn(1), 1, "t/7/#", true);
    broker.disconnect(conn(1));
    (engine, broker)
}

fn publish_for_others(broker: &mut TestBroker) {
    let body = "x".repeat(10_000);
    (0..200).for_each(|n| drop(broker.publish(conn(2), &format!("t/{n}0"), &body, AtLeastOnce)));
}

#[test]
fn catch_up_skips_batches_of_other_subjects() {
    let (engine, mut broker) = with_offline_session(Retention::default());
    publish_for_others(&mut broker);
    engine.take_batches_read();
    broker.attach(conn(3), "s", false, 100);
    assert_eq!((ack_all(&mut broker, 3), engine.take_batches_read()), (vec![], 0));
    broker.disconnect(conn(3));
    publish_for_others(&mut broker);
    broker.publish(conn(2), "t/7/a", "for it", AtLeastOnce);
    publish_for_others(&mut broker);
    engine.take_batches_read();
    broker.attach(conn(3), "s", false, 100);
    assert_eq!(ack_all(&mut broker, 3), ["for it"]);
    let batches = engine.take_batches_read();
    assert!(batches < 100, "{batches} of 401");
    broker.publish(conn(2), "t/7/a", "live", AtLeastOnce);
    assert_eq!(ack_all(&mut broker, 3), ["live"]);
}

#[test]
fn catch_up_delivers_pinned_records_when_skipping_other_subjects() {
    let newest = Retention { max_per_subject: Some(1), ..Retention::default() };
    let (_, mut broker) = with_offline_session(newest);
    for n in 0..3 {
        broker.publish(conn(2), "t/7/a", &n.to_string(), AtLeastOnce);
        publish_for_others(&mut broker);
    }
    broker.attach(conn(3), "s", false, 100);
    assert_eq!(ack_all(&mut broker, 3), ["0", "1", "2"]);
}

#[test]
fn catch_up_with_many_filters_delivers_once_with_all_matches() {
    let (_, mut broker) = with_offline_session(Retention::default());
    broker.attach(conn(3), "s", false, 100);
    (2..40).for_each(|n| broker.subscribe(conn(3), n, &format!("t/{n}/+"), true));
    broker.disconnect(conn(3));
    for subject in ["t/7/a", "t/39/a", "t/40/a"] {
        broker.publish(conn(2), subject, subject, AtLeastOnce);
    }
    broker.attach(conn(3), "s", false, 100);
    let got = broker.take_deliveries(conn(3));
    let got: Vec<_> = got.iter().map(|d| (payload(d), d.matched.as_slice().to_vec())).collect();
    assert_eq!(got, [("t/7/a".to_owned(), vec![1, 7]), ("t/39/a".to_owned(), vec![39])]);
}

#[test]
fn catch_up_with_small_window_does_not_reread_the_backlog() {
    let (engine, mut broker) = with_offline_session(Retention::default());
    let body = "x".repeat(1_000);
    (0..200).for_each(|_| drop(broker.publish(conn(2), "t/7/a", &body, AtLeastOnce)));
    engine.take_batches_read();
    broker.attach(conn(3), "s", false, 10);
    let got: usize = (0..20).map(|_| ack_all(&mut broker, 3).len()).sum();
    assert_eq!(got, 200);
    let batches = engine.take_batches_read();
    assert!(batches < 500, "{batches} for 200 messages");
}

/// Lets 40 devices miss two commands each among 6,000 other messages, and restarts the broker. Returns
/// the number of batches that the last device reads.
fn batches_of_last_device(filter: &str, retention: Retention) -> usize {
    let (engine, mut broker) = with_offline_session(retention);
    for device in 0..40 {
        broker.attach(conn(3), &format!("d{device}"), true, 100);
        broker.subscribe(conn(3), 1, &filter.replace("ID", &format!("d{device}")), true);
        broker.disconnect(conn(3));
    }
    for round in ["first", "second"] {
        for device in 0..40 {
            for other in 0..75 {
                broker.publish(conn(2), &format!("t/o{other}/a/b"), "other", AtLeastOnce);
            }
            broker.publish(conn(2), &format!("t/d{device}/a/set"), round, AtLeastOnce);
        }
    }
    let mut broker = broker.restarted();
    for device in 0..40 {
        engine.take_batches_read();
        broker.attach(conn(3), &format!("d{device}"), false, 100);
        assert_eq!(ack_all(&mut broker, 3), ["first", "second"], "{filter} of device {device}");
        broker.disconnect(conn(3));
    }
    engine.take_batches_read()
}

#[test]
fn catch_up_reads_only_own_messages_with_any_filter() {
    for filter in ["t/ID/+/set", "+/ID/#", "t/ID/a/set"] {
        let batches = batches_of_last_device(filter, Retention::default());
        assert!(batches < 100, "{batches} of 6,080 with {filter}");
    }
}

#[test]
fn catch_up_reads_only_own_messages_when_they_are_pinned() {
    let retention = Retention { max_records: Some(2), ..Retention::default() };
    let batches = batches_of_last_device("+/ID/+/set", retention);
    assert!(batches < 100, "{batches} of 6,080");
}

#[test]
fn catch_up_finds_messages_of_a_subscription_that_is_newer_than_the_index() {
    let (_, mut broker) =
        with_offline_session(Retention { max_records: Some(2), ..Retention::default() });
    for number in 2..5 {
        broker.attach(conn(3), "s", false, 100);
        broker.subscribe(conn(3), number, &format!("+/new{number}"), true);
        broker.disconnect(conn(3));
        broker.attach(conn(4), "builder", false, 100);
        broker.subscribe(conn(4), 1, "t/none", true);
        broker.disconnect(conn(4));
        publish_for_others(&mut broker);
        broker.publish(conn(2), &format!("t/new{number}"), "for it", AtLeastOnce);
        publish_for_others(&mut broker);
        broker.attach(conn(4), "builder", false, 100);
        broker.disconnect(conn(4));
        // The index loses its unused part meanwhile.
        (0..650).for_each(|_| broker.advance(Duration::from_secs(1)));
        broker.attach(conn(3), "s", false, 100);
        assert_eq!(ack_all(&mut broker, 3), ["for it"]);
        broker.disconnect(conn(3));
    }
}

#[test]
fn sessions_of_one_worker_catch_up_over_several_iterations() {
    let mut broker = TestBroker::new();
    let devices: Vec<_> = (1..=40).map(|number| conn(2 * number)).collect();
    for device in &devices {
        broker.attach(*device, &device.slot.to_string(), true, 1);
        broker.subscribe(*device, 1, "a/#", true);
        broker.disconnect(*device);
    }
    for body in ["x".repeat(2_000), "y".repeat(300_000)] {
        broker.publish(conn(1), "a/b", &body, AtLeastOnce);
    }
    for device in &devices {
        broker.attach(*device, &device.slot.to_string(), false, 1);
    }
    for device in &devices {
        let tags = broker.take_deliveries(*device).iter().filter_map(|it| it.tag).collect();
        broker.start(*device, SessionRequest::Settle(Settle { tags, outcome: Settlement::Ack }));
    }
    let at_once: usize = devices.iter().map(|device| broker.take(*device).len()).sum();
    assert!(at_once < 20, "{at_once} sessions have read in one iteration");
    broker.begin_disconnect(devices[30]);
    broker.run_until_idle();
    let later: usize = devices.iter().map(|device| broker.take(*device).len()).sum();
    assert_eq!(at_once + later, 39);
    broker.attach(conn(3), &devices[30].slot.to_string(), false, 1);
    assert_eq!(broker.take(conn(3)).len(), 1);
}
