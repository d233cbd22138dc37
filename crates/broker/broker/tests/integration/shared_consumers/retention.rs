//! Interest and work-queue retention.

use broker_api::{SessionRequest, Settle, Settlement};

use super::*;

fn stream(consumption: Consumption) -> Jobs {
    Jobs::on(TestBroker::new(), Retention::default(), consumption)
}

/// Returns the offsets of the records in the stream, after the pending removals.
fn stored(jobs: &mut Jobs) -> Vec<u64> {
    jobs.advance(25);
    let logs = (1..40).map(storage::LogId);
    let offsets = |log| jobs.broker.engine.offsets(log, &filter("jobs/#"), 0..u64::MAX, 999).ok();
    logs.filter_map(offsets).flatten().collect()
}

#[test]
fn interest_stream_keeps_a_record_until_all_its_consumers_acknowledge() {
    let mut jobs = stream(Consumption::Interest);
    jobs.publish("a");
    assert!(stored(&mut jobs).is_empty(), "no consumer wants the record");
    jobs.put("two", filtered(&["jobs/a", "jobs/b"])).unwrap();
    jobs.put("one", filtered(&["jobs/b"])).unwrap();
    jobs.publish("a b c b");
    assert_eq!(stored(&mut jobs), [1, 2, 4]);
    jobs.pull("two", 3);
    jobs.ack("two", [1, 2, 4]);
    assert_eq!(stored(&mut jobs), [2, 4]);
    jobs.pull("one", 2);
    jobs.ack("one", [4]);
    assert_eq!(stored(&mut jobs), [2]);
}

#[test]
fn interest_stream_drops_the_backlog_of_an_expired_consumer() {
    let mut jobs = stream(Consumption::Interest);
    jobs.put("stays", filtered(&["jobs/a"])).unwrap();
    jobs.put("expires", ConsumerConfig { inactive_ms: Some(500), ..config() }).unwrap();
    jobs.put("memory", ConsumerConfig { is_stored: false, ..filtered(&["jobs/c"]) }).unwrap();
    jobs.publish("a b c");
    jobs.advance(500);
    assert_eq!(stored(&mut jobs), [0, 2]);
    assert_eq!(stored(&mut jobs.restarted()), [0]);
}

#[test]
fn work_queue_keeps_records_that_no_consumer_covers() {
    let mut jobs = stream(Consumption::WorkQueue);
    jobs.publish("a b a");
    jobs.put("a", filtered(&["jobs/a"])).unwrap();
    assert_eq!(jobs.pull("a", 2), [0, 2]);
    jobs.ack("a", [0, 1, 2]);
    assert_eq!(stored(&mut jobs), [1]);
    let overlap = jobs.put("all", filtered(&["jobs/+"]));
    assert_eq!(overlap.err(), Some(ConsumerError::WorkQueueOverlap.into()));
    jobs.put("b", filtered(&["jobs/b"])).unwrap();
    assert_eq!(jobs.pull("b", 2), [1]);
}

#[test]
fn record_at_the_delivery_limit_stays_in_the_stream() {
    for consumption in [Consumption::WorkQueue, Consumption::Interest] {
        let mut jobs = stream(consumption);
        let config = ConsumerConfig { max_deliveries: Some(3), max_pending: Some(5), ..config() };
        jobs.put("c", config).unwrap();
        jobs.publish_many(200);
        let mut delivered = jobs.pull("c", 1_000);
        for _ in 0..200 {
            jobs.ack("c", delivered.iter().copied().filter(|offset| offset % 10 != 0));
            delivered = jobs.offsets();
            if delivered.is_empty() {
                jobs.advance(WAIT_MS);
            }
        }
        assert_eq!(jobs.broker.stats().queue_delivery_limited, 20);
        let mut jobs = jobs.restarted();
        assert!(stored(&mut jobs).into_iter().eq((0..200).step_by(10)), "{consumption:?}");
        assert!(jobs.fetch("c", 9).is_empty());
        jobs.ack("c", [10]);
        assert_eq!(stored(&mut jobs).len(), 19, "a late acknowledgement removes the record");
    }
}

/// Returns an interest stream that keeps unread records. It has a limit, under which other interest
/// streams remove such records in their own commit.
fn keeping_unread() -> Jobs {
    let retention = Retention { keep_unread: true, max_records: Some(99), ..Retention::default() };
    Jobs::on(TestBroker::new(), retention, Consumption::Interest)
}

/// Returns the configuration of a durable consumer with an inactivity threshold.
fn expiring() -> ConsumerConfig {
    ConsumerConfig { inactive_ms: Some(5_000), ..config() }
}

/// Starts a durable session that reads the whole stream.
fn add_session(jobs: &mut Jobs, conn: ConnId, name: &str) {
    jobs.broker.attach(conn, name, false, 10);
    jobs.broker.subscribe(conn, 1, "jobs/#", true);
}

/// Acknowledges the deliveries of a session that have these indexes.
fn session_ack(jobs: &mut Jobs, conn: ConnId, indexes: &[usize]) {
    session_settle(jobs, conn, indexes, Settlement::Ack);
}

fn session_settle(jobs: &mut Jobs, conn: ConnId, indexes: &[usize], outcome: Settlement) {
    let deliveries = jobs.broker.take_deliveries(conn);
    let tags = indexes.iter().map(|index| deliveries[*index].tag.unwrap()).collect();
    jobs.broker.request(conn, SessionRequest::Settle(Settle { tags, outcome }));
}

/// Returns the offsets of the records that remain once the cursors of idle sessions have moved.
fn stored_after_sweeps(jobs: &mut Jobs) -> Vec<u64> {
    jobs.advance(1_000);
    jobs.advance(1_000);
    stored(jobs)
}

#[test]
fn interest_stream_keeps_a_record_until_its_sessions_and_consumers_acknowledge() {
    let mut jobs = keeping_unread();
    add_session(&mut jobs, conn(3), "one");
    add_session(&mut jobs, conn(4), "two");
    jobs.put("c", ConsumerConfig { is_stored: false, ..config() }).unwrap();
    jobs.publish_many(4);

    jobs.pull("c", 4);
    jobs.ack("c", [1, 2, 3]);
    session_ack(&mut jobs, conn(3), &[0, 2, 3]);
    assert_eq!(stored(&mut jobs), [0, 1, 2, 3]);
    session_ack(&mut jobs, conn(4), &[0, 1, 3]);
    assert_eq!(stored(&mut jobs), [0, 1, 2]);
    jobs.ack("c", [0]);
    assert_eq!(stored(&mut jobs), [1, 2]);
}

#[test]
fn interest_stream_keeps_unread_records_for_their_first_stored_consumer() {
    let mut jobs = keeping_unread();
    jobs.publish("a b a");
    jobs.put("memory", ConsumerConfig { is_stored: false, ..config() }).unwrap();
    jobs.pull("memory", 3);
    jobs.ack("memory", [0, 1, 2]);
    assert_eq!(stored(&mut jobs), [0, 1, 2]);

    jobs.put("a", filtered(&["jobs/a"])).unwrap();
    assert_eq!(jobs.pull("a", 2), [0, 2]);
    jobs.ack("a", [2]);
    assert_eq!(stored(&mut jobs), [0, 1]);
}

#[test]
fn ephemeral_consumer_does_not_release_the_records_that_it_skips() {
    use ConsumerStart::{Last, LastPerSubject, New, Offset};

    for start in [New, Last, LastPerSubject, Offset(2)] {
        let mut jobs = keeping_unread();
        jobs.publish_many(3);
        jobs.put("c", ConsumerConfig { start, is_ephemeral: true, ..expiring() }).unwrap();
        jobs.fetch("c", 3);
        assert_eq!(stored(&mut jobs), [0, 1, 2], "{start:?}");
        assert_eq!(stored(&mut jobs.restarted()), [0, 1, 2], "{start:?}");
    }
}

#[test]
fn ephemeral_consumer_does_not_release_the_records_that_it_acknowledges() {
    let mut jobs = keeping_unread();
    jobs.publish_many(2);
    jobs.put("c", ConsumerConfig { is_ephemeral: true, ..expiring() }).unwrap();
    assert_eq!(jobs.pull("c", 2), [0, 1]);
    jobs.ack("c", [0, 1]);
    assert_eq!(stored(&mut jobs), [0, 1]);
}

#[test]
fn expiring_durable_consumer_releases_the_records_that_it_acknowledges() {
    let mut jobs = keeping_unread();
    jobs.put("c", ConsumerConfig { start: ConsumerStart::New, ..expiring() }).unwrap();
    jobs.publish_many(2);
    jobs.pull("c", 2);
    jobs.ack("c", [0]);
    assert_eq!(stored(&mut jobs), [1]);
}

#[test]
fn session_does_not_release_the_records_of_other_subjects() {
    let mut jobs = keeping_unread();
    jobs.broker.attach(conn(3), "one", false, 10);
    jobs.broker.subscribe(conn(3), 1, "jobs/a", true);
    jobs.publish("b a b");
    session_ack(&mut jobs, conn(3), &[0]);
    assert_eq!(stored_after_sweeps(&mut jobs), [0, 2]);
}

#[test]
fn session_does_not_release_the_records_from_before_its_subscription() {
    let mut jobs = keeping_unread();
    jobs.publish_many(2);
    add_session(&mut jobs, conn(3), "late");
    jobs.publish_many(1);
    session_ack(&mut jobs, conn(3), &[0]);
    assert_eq!(stored_after_sweeps(&mut jobs), [0, 1]);

    // The session does not hold the records that it has skipped.
    jobs.put("c", config()).unwrap();
    assert_eq!(jobs.pull("c", 2), [0, 1]);
    jobs.ack("c", [0, 1]);
    assert!(stored(&mut jobs).is_empty());
}

#[test]
fn session_releases_only_with_an_acknowledgement() {
    for outcome in [Settlement::Discard, Settlement::Unsubscribed, Settlement::Reject] {
        let mut jobs = keeping_unread();
        add_session(&mut jobs, conn(3), "one");
        jobs.publish_many(1);
        session_settle(&mut jobs, conn(3), &[0], outcome);
        assert_eq!(stored_after_sweeps(&mut jobs), [0], "{outcome:?}");
    }
}

#[test]
fn durable_consumer_releases_only_the_records_that_it_receives() {
    use ConsumerStart::{Last, LastPerSubject, New, Offset};

    let cases: [(_, &[u64]); 4] =
        [(New, &[0, 1, 2]), (Last, &[0, 1]), (LastPerSubject, &[1]), (Offset(1), &[0])];
    for (start, waiting) in cases {
        for ack_policy in [AckPolicy::All, AckPolicy::Explicit] {
            let mut jobs = keeping_unread();
            jobs.publish("a b b");
            jobs.put("c", ConsumerConfig { start, ack_policy, ..config() }).unwrap();
            let received = jobs.pull("c", 3);
            if !received.is_empty() {
                jobs.ack("c", received);
            }
            assert_eq!(stored(&mut jobs), waiting, "{start:?} {ack_policy:?}");
            assert_eq!(stored(&mut jobs.restarted()), waiting, "{start:?} {ack_policy:?}");
        }
    }
}

#[test]
fn consumer_without_acknowledgements_releases_nothing() {
    let mut jobs = keeping_unread();
    jobs.publish_many(2);
    jobs.put("c", ConsumerConfig { ack_policy: AckPolicy::None, ..config() }).unwrap();
    assert_eq!(jobs.pull("c", 2), [0, 1]);
    assert_eq!(stored_after_sweeps(&mut jobs), [0, 1]);
}

#[test]
fn skipped_delivery_neither_releases_nor_holds_its_record() {
    let mut jobs = keeping_unread();
    jobs.publish_many(2);
    jobs.put("skips", config()).unwrap();
    assert_eq!(jobs.pull("skips", 2), [0, 1]);
    jobs.settle("skips", 0, AckOutcome::Skipped);
    assert_eq!(stored_after_sweeps(&mut jobs), [0, 1]);

    jobs.put("reads", config()).unwrap();
    assert_eq!(jobs.pull("reads", 2), [0, 1]);
    jobs.ack("reads", [0, 1]);
    assert_eq!(stored(&mut jobs), [1]);

    jobs.settle("skips", 1, AckOutcome::Skipped);
    assert!(stored(&mut jobs).is_empty());
}

#[test]
fn new_filters_do_not_release_the_records_that_the_consumer_has_passed() {
    let mut jobs = keeping_unread();
    jobs.put("c", filtered(&["jobs/a"])).unwrap();
    jobs.publish("b a");
    assert_eq!(jobs.pull("c", 1), [1]);
    jobs.ack("c", [1]);
    assert_eq!(stored(&mut jobs), [0]);

    jobs.put("c", filtered(&["jobs/+"])).unwrap();
    assert_eq!(stored(&mut jobs.restarted()), [0]);
}

#[test]
fn acknowledgement_outlasts_its_reader_and_a_restart() {
    let mut jobs = keeping_unread();
    jobs.put("holds", ConsumerConfig { is_ephemeral: true, ..config() }).unwrap();
    add_session(&mut jobs, conn(3), "one");
    jobs.publish_many(2);
    session_ack(&mut jobs, conn(3), &[1]);
    jobs.broker.disconnect(conn(3));
    jobs.broker.attach(conn(4), "one", true, 10);
    assert_eq!(stored_after_sweeps(&mut jobs), [0, 1]);

    let mut jobs = jobs.restarted();
    assert_eq!(jobs.pull("holds", 2), [0, 1]);
    jobs.ack("holds", [0, 1]);
    assert_eq!(stored_after_sweeps(&mut jobs), [0]);

    (0..10).for_each(|_| jobs.advance(1_000));
    assert_eq!(jobs.broker.engine.scan("acknowledged", b"", 9), []);
}

#[test]
fn interest_stream_waits_for_an_offline_session_until_it_ends() {
    let mut jobs = keeping_unread();
    add_session(&mut jobs, conn(3), "away");
    jobs.broker.disconnect(conn(3));
    jobs.put("c", config()).unwrap();
    jobs.publish_many(2);
    jobs.pull("c", 2);
    jobs.ack("c", [0]);
    assert_eq!(stored(&mut jobs), [0, 1]);

    let mut jobs = jobs.restarted();
    assert_eq!(stored(&mut jobs), [0, 1]);
    jobs.broker.attach(conn(3), "away", true, 10);
    jobs.advance(1_000);
    assert_eq!(stored(&mut jobs), [1]);
}

#[test]
fn offline_session_gets_the_records_that_an_interest_stream_has_discarded() {
    let mut jobs = stream(Consumption::Interest);
    add_session(&mut jobs, conn(3), "away");
    jobs.broker.disconnect(conn(3));
    jobs.put("a", filtered(&["jobs/a"])).unwrap();
    jobs.publish("a b");
    jobs.pull("a", 1);
    jobs.ack("a", [0]);
    assert!(stored(&mut jobs).is_empty());

    let mut jobs = jobs.restarted();
    jobs.broker.attach(conn(3), "away", false, 10);
    assert_eq!(jobs.broker.take_deliveries(conn(3)).len(), 2);
}
