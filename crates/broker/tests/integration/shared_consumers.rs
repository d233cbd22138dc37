//! Shared consumers: each record goes to one member, in order, and is redelivered until settled.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::harness::faulty_engine::FaultyEngine;
use crate::harness::queues::{declare, drain, queue};
use crate::harness::{TestBroker, conn, message, payload};
use bytes::Bytes;
use model::record::{Address, DeliveryGuarantee};
use protocol::{
    CloseCursor, CursorPolicy, DeadLetter, Declare, Delete, Delivery, DeliveryTag, Notice,
    OpenCursor, Position, PullCursor, Reply, Request, RequestError, Retention, Settle, Settlement,
    StreamDeclaration, StreamRef,
};

const WAIT_MS: u64 = 1_000;

fn policy() -> CursorPolicy {
    CursorPolicy {
        ack_wait_ms: Some(WAIT_MS),
        max_deliveries: None,
        max_pending: 100,
        filter: None,
        dead_letter: None,
    }
}

fn jobs() -> StreamRef {
    StreamRef::Name(Bytes::from_static(b"jobs"))
}

fn setup() -> TestBroker {
    with_stream(TestBroker::new())
}

fn with_stream(mut broker: TestBroker) -> TestBroker {
    let stream = StreamDeclaration {
        name: Bytes::from_static(b"jobs"),
        filters: vec![model::filter::Filter::mqtt(&Bytes::from_static(b"jobs/#")).unwrap()],
        partitions: 1,
        retention: Retention::default(),
        durability: protocol::Durability::Durable,
        options: protocol::StreamOptions::default(),
        dry_run: false,
    };
    let reply = broker.request(conn(9), Request::Declare(Declare::Stream(stream)));
    assert!(matches!(reply, Some(Reply::Declared(_))), "{reply:?}");
    broker
}

fn put(broker: &mut TestBroker, range: std::ops::Range<u64>) {
    for n in range {
        broker.publish(conn(9), "jobs/a", &n.to_string(), DeliveryGuarantee::AtLeastOnce);
    }
}

fn open_with(broker: &mut TestBroker, member: u32, policy: CursorPolicy) -> Option<Reply> {
    let open = OpenCursor {
        number: 5,
        name: Bytes::from_static(b"workers"),
        stream: jobs(),
        partition: 0,
        start: Position::Earliest,
        policy,
    };
    broker.request(conn(member), Request::OpenCursor(open))
}

fn open(broker: &mut TestBroker, member: u32) {
    let reply = open_with(broker, member, policy());
    assert!(matches!(reply, Some(Reply::Subscribed)), "{reply:?}");
}

fn pull(broker: &mut TestBroker, member: u32, records: u32) {
    let reply =
        broker.request(conn(member), Request::PullCursor(PullCursor { number: 5, records }));
    assert!(matches!(reply, Some(Reply::Done)), "{reply:?}");
}

fn settle(
    broker: &mut TestBroker,
    member: u32,
    deliveries: &[Delivery],
    outcome: Settlement,
) -> Reply {
    let tags = deliveries.iter().filter_map(|delivery| delivery.tag).collect();
    broker.request(conn(member), Request::Settle(Settle { tags, outcome })).unwrap()
}

fn close(broker: &mut TestBroker, member: u32, delete: bool) {
    let reply =
        broker.request(conn(member), Request::CloseCursor(CloseCursor { number: 5, delete }));
    assert!(matches!(reply, Some(Reply::Done)), "{reply:?}");
}

fn bodies(deliveries: &[Delivery]) -> Vec<String> {
    deliveries.iter().map(payload).collect()
}

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

#[test]
fn shared_consumer_delivers_each_record_to_one_member_within_credit() {
    let mut broker = setup();
    put(&mut broker, 0..4);
    open(&mut broker, 1);
    open(&mut broker, 2);
    assert!(broker.take(conn(1)).is_empty(), "no delivery without credit");
    pull(&mut broker, 1, 3);
    assert_eq!(broker.take(conn(1)), ["0", "1", "2"]);
    pull(&mut broker, 2, 2);
    assert_eq!(broker.take(conn(2)), ["3"]);
    put(&mut broker, 4..6);
    assert_eq!((broker.take(conn(1)).len(), broker.take(conn(2))), (0, vec!["4".to_owned()]));
    pull(&mut broker, 1, 5);
    assert_eq!(broker.take(conn(1)), ["5"]);
    pull(&mut broker, 1, 0);
    put(&mut broker, 6..7);
    assert!(broker.take(conn(1)).is_empty(), "the credit was cancelled");
}

#[test]
fn shared_consumer_redelivers_at_ack_deadline_and_on_disconnect() {
    let mut broker = setup();
    put(&mut broker, 0..3);
    open(&mut broker, 1);
    pull(&mut broker, 1, 3);
    let first = broker.take_deliveries(conn(1));
    open(&mut broker, 2);
    pull(&mut broker, 2, 10);
    settle(&mut broker, 1, &first[1..2], Settlement::Ack);
    settle(&mut broker, 1, &first[2..3], Settlement::Extend(5_000));
    broker.advance(ms(WAIT_MS - 1));
    assert!(broker.take(conn(2)).is_empty());
    broker.advance(ms(1));
    let again = broker.take_deliveries(conn(2));
    assert_eq!(bodies(&again), ["0"]);
    assert_eq!((again[0].redelivered, again[0].deliveries), (true, Some(1)));
    let reply = settle(&mut broker, 1, &first[..1], Settlement::Ack);
    assert!(
        matches!(reply, Reply::Error(RequestError::NotFound)),
        "another member holds the record"
    );
    broker.disconnect(conn(1));
    assert_eq!(broker.take(conn(2)), ["2"], "redelivery is immediate");
}

#[test]
fn shared_consumer_requeues_in_offset_order_with_optional_delay() {
    let mut broker = setup();
    put(&mut broker, 0..4);
    open(&mut broker, 1);
    pull(&mut broker, 1, 2);
    let got = broker.take_deliveries(conn(1));
    settle(&mut broker, 1, &got[1..], Settlement::Requeue);
    settle(&mut broker, 1, &got[..1], Settlement::RequeueAfter(300));
    pull(&mut broker, 1, 2);
    assert_eq!(broker.take(conn(1)), ["1", "2"]);
    broker.advance(ms(300));
    pull(&mut broker, 1, 2);
    let got = broker.take_deliveries(conn(1));
    assert_eq!(bodies(&got), ["0", "3"], "redeliveries precede new records");
    settle(&mut broker, 1, &got[..1], Settlement::RequeueUndelivered);
    pull(&mut broker, 1, 1);
    assert_eq!(
        broker.take_deliveries(conn(1))[0].deliveries,
        Some(1),
        "the undelivered attempt is not counted"
    );
}

#[test]
fn shared_consumer_restores_pending_records_and_counts_after_crash() {
    let mut broker = setup();
    put(&mut broker, 0..5);
    open(&mut broker, 1);
    pull(&mut broker, 1, 4);
    let got = broker.take_deliveries(conn(1));
    settle(&mut broker, 1, &got[1..2], Settlement::Ack);
    settle(&mut broker, 1, &got[3..4], Settlement::RequeueAfter(10_000));
    broker.advance(ms(50));
    let mut broker = broker.restarted();
    open(&mut broker, 1);
    pull(&mut broker, 1, 10);
    assert_eq!(broker.take(conn(1)), ["4"], "only the new record is ready");
    let reply = settle(&mut broker, 1, &got[2..3], Settlement::Ack);
    assert!(matches!(reply, Reply::Done), "an unheld record can still be acknowledged");
    broker.advance(ms(WAIT_MS - 50));
    let again = broker.take_deliveries(conn(1));
    assert_eq!((bodies(&again), again[0].deliveries), (vec!["0".to_owned()], Some(1)));
    settle(&mut broker, 1, &again, Settlement::Ack);
    broker.advance(ms(20_000));
    assert_eq!(broker.take(conn(1)), ["3", "4"]);
}

#[test]
fn shared_consumer_ack_survives_restart_when_storage_was_busy() {
    let engine = Arc::new(FaultyEngine::new());
    let mut broker = with_stream(TestBroker::on(engine.clone()));
    put(&mut broker, 0..2);
    open(&mut broker, 1);
    pull(&mut broker, 1, 1);
    let got = broker.take_deliveries(conn(1));
    engine.set_busy(true);
    settle(&mut broker, 1, &got, Settlement::Ack);
    broker.advance(ms(50));
    engine.set_busy(false);
    broker.advance(ms(50));
    let mut broker = broker.restarted();
    open(&mut broker, 1);
    pull(&mut broker, 1, 10);
    broker.advance(ms(WAIT_MS));
    assert_eq!(broker.take(conn(1)), ["1", "1"], "only unsettled records are redelivered");
}

#[test]
fn shared_consumer_dead_letters_atomically_on_reject_and_delivery_limit() {
    let mut broker = setup();
    declare(&mut broker, 9, queue("dead", true));
    put(&mut broker, 0..3);
    let dead_letter = Some(DeadLetter::To(Address::Queue(Bytes::from_static(b"dead"))));
    let limited = CursorPolicy { max_deliveries: Some(2), dead_letter, ..policy() };
    open_with(&mut broker, 1, limited);
    pull(&mut broker, 1, 100);
    let got = broker.take_deliveries(conn(1));
    settle(&mut broker, 1, &got[1..2], Settlement::Reject);
    settle(&mut broker, 1, &got[2..3], Settlement::Ack);
    broker.advance(ms(WAIT_MS));
    assert_eq!(broker.take(conn(1)), ["0"], "the second delivery");
    broker.advance(ms(WAIT_MS));
    assert!(broker.take(conn(1)).is_empty());
    assert_eq!(broker.stats().dead_lettered, 2);
    // No flush has run since, so only the dead-letter write can have stored the acknowledgement.
    let mut broker = broker.restarted();
    broker.advance(ms(2 * WAIT_MS));
    open(&mut broker, 1);
    pull(&mut broker, 1, 100);
    assert!(broker.take(conn(1)).is_empty());
    assert_eq!(drain(&mut broker, "dead"), ["1", "0"]);
}

#[test]
fn shared_consumer_drops_dead_letters_without_destination() {
    let mut broker = setup();
    put(&mut broker, 0..2);
    open_with(&mut broker, 1, CursorPolicy { max_deliveries: Some(1), ..policy() });
    pull(&mut broker, 1, 1);
    broker.advance(ms(WAIT_MS));
    pull(&mut broker, 1, 5);
    let got = broker.take_deliveries(conn(1));
    assert_eq!(bodies(&got), ["0", "1"]);
    settle(&mut broker, 1, &got[1..], Settlement::Reject);
    broker.advance(ms(10 * WAIT_MS));
    assert!(broker.take(conn(1)).is_empty());
}

#[test]
fn shared_consumer_pending_limit_blocks_new_records_but_not_redeliveries() {
    let mut broker = setup();
    put(&mut broker, 0..20);
    open_with(&mut broker, 1, CursorPolicy { max_pending: 5, ..policy() });
    pull(&mut broker, 1, 100);
    let got = broker.take_deliveries(conn(1));
    assert_eq!(got.len(), 5);
    settle(&mut broker, 1, &got[4..5], Settlement::Ack);
    settle(&mut broker, 1, &got[..2], Settlement::Requeue);
    assert_eq!(broker.take(conn(1)), ["5", "0", "1"]);
}

#[test]
fn shared_consumer_filter_skips_other_records_and_advances_floor() {
    let mut broker = setup();
    let filter = model::filter::Filter::mqtt(&Bytes::from_static(b"jobs/b")).unwrap();
    open_with(&mut broker, 1, CursorPolicy { filter: Some(filter), ..policy() });
    pull(&mut broker, 1, 100);
    put(&mut broker, 0..50);
    broker.request(
        conn(9),
        Request::Publish(message("jobs/b", "mine", DeliveryGuarantee::AtLeastOnce)),
    );
    put(&mut broker, 50..60);
    let got = broker.take_deliveries(conn(1));
    assert_eq!(bodies(&got), ["mine"]);
    settle(&mut broker, 1, &got, Settlement::Ack);
    broker.advance(ms(20_000));
    let cursors = broker.engine.cursors(&[], 10);
    assert_eq!(cursors.len(), 1);
    assert_eq!(cursors[0].2.floor, 61, "the floor advances past skipped records");
}

#[test]
fn shared_consumer_does_not_pin_purged_records() {
    let mut broker = setup();
    put(&mut broker, 0..10);
    open(&mut broker, 1);
    pull(&mut broker, 1, 4);
    assert_eq!(broker.take(conn(1)).len(), 4);
    let selector = protocol::PurgeSelector::Below(Some(6));
    let purge = protocol::PurgeStream { stream: jobs(), partition: 0, selector };
    broker.request(conn(9), Request::PurgeStream(purge));
    for _ in 0..12 {
        broker.advance(ms(1_000));
    }
    let log = broker.engine.cursors(&[], 10)[0].1;
    assert_eq!(broker.engine.bounds(log).unwrap().pinned_bytes, 0);
    pull(&mut broker, 1, 100);
    assert_eq!(broker.take(conn(1)), ["6", "7", "8", "9"]);
}

#[test]
fn shared_consumer_is_deleted_on_request_and_with_its_stream() {
    let mut broker = setup();
    put(&mut broker, 0..2);
    open(&mut broker, 1);
    open(&mut broker, 2);
    close(&mut broker, 1, true);
    assert_eq!(broker.sink.notices.pop(), Some((conn(2), Notice::ConsumerCancelled(5))));
    assert!(broker.engine.cursors(&[], 10).is_empty());
    open(&mut broker, 1);
    pull(&mut broker, 1, 1);
    assert_eq!(broker.take(conn(1)), ["0"], "a new consumer starts at the beginning");
    close(&mut broker, 1, false);
    open(&mut broker, 2);
    pull(&mut broker, 2, 9);
    assert_eq!(broker.take(conn(2)), ["0", "1"], "a closed consumer keeps its position");
    broker.request(conn(9), Request::Delete(Delete::Stream(jobs())));
    assert_eq!(broker.sink.notices.pop(), Some((conn(2), Notice::ConsumerCancelled(5))));
    let mut broker = broker.restarted();
    let reply = open_with(&mut broker, 1, policy());
    assert!(matches!(reply, Some(Reply::Error(RequestError::NotFound))), "{reply:?}");
    assert!(broker.engine.scan("cursors", &[], 10).is_empty());
}

/// The state of one record in the reference model.
#[derive(Clone, Copy, Debug, PartialEq)]
enum RecordState {
    Undelivered,
    InFlight { by: u32, deliveries: u32, until: u64 },
    Requeued { deliveries: u32, at: u64 },
    Done,
}

struct Model {
    records: Vec<RecordState>,
    clock: u64,
    credit: BTreeMap<u32, u32>,
    max_pending: usize,
}

impl Model {
    fn available(&self) -> Option<(usize, u32)> {
        let back = self.records.iter().enumerate().find_map(|(at, record)| match record {
            RecordState::Requeued { deliveries, at: time } if *time <= self.clock => {
                Some((at, *deliveries))
            }
            _ => None,
        });
        let pending = self
            .records
            .iter()
            .filter(|r| matches!(r, RecordState::InFlight { .. } | RecordState::Requeued { .. }));
        let fresh = || {
            let at = self.records.iter().position(|record| *record == RecordState::Undelivered)?;
            (pending.count() < self.max_pending).then_some((at, 0))
        };
        back.or_else(fresh)
    }

    fn advance(&mut self, ms: u64) {
        self.clock += ms;
        for record in &mut self.records {
            if let RecordState::InFlight { deliveries, until, .. } = *record
                && until <= self.clock
            {
                *record = RecordState::Requeued { deliveries, at: until };
            }
        }
    }

    fn disconnect(&mut self, member: u32) {
        for record in &mut self.records {
            if let RecordState::InFlight { by, deliveries, .. } = *record
                && by == member
            {
                *record = RecordState::Requeued { deliveries, at: self.clock };
            }
        }
        self.credit.remove(&member);
    }

    /// Asserts that exactly the deliveries that the model predicts were made, in order.
    fn check(&mut self, seed: u64, deliveries: &[(u32, Delivery)]) {
        for (member, delivery) in deliveries {
            let at: usize = payload(delivery).parse().unwrap();
            let due = self.available().map(|(at, deliveries)| (at, Some(deliveries)));
            assert_eq!(Some((at, delivery.deliveries)), due, "seed {seed}");
            let (_, deliveries) = self.available().unwrap();
            let credit = self.credit.get_mut(member).unwrap();
            assert!(*credit > 0, "seed {seed}: member {member} has no credit");
            *credit -= 1;
            let until = self.clock + WAIT_MS;
            self.records[at] =
                RecordState::InFlight { by: *member, deliveries: deliveries + 1, until };
        }
        let wants = self.credit.values().any(|credit| *credit > 0);
        assert!(!wants || self.available().is_none(), "seed {seed}: {:?}", self.available());
    }
}

fn next(random: &mut u64, below: u64) -> u64 {
    *random ^= *random << 13;
    *random ^= *random >> 7;
    *random ^= *random << 17;
    *random % below
}

fn run(seed: u64) {
    let mut random = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut broker = setup();
    let max_pending = 1 + next(&mut random, 12);
    let open = |broker: &mut TestBroker, member: u32| {
        let max_pending = u32::try_from(max_pending).unwrap();
        open_with(broker, member, CursorPolicy { max_pending, ..policy() });
    };
    let mut model = Model {
        records: Vec::new(),
        clock: 0,
        credit: BTreeMap::new(),
        max_pending: usize::try_from(max_pending).unwrap(),
    };
    for _ in 0..200 {
        let member = u32::try_from(1 + next(&mut random, 3)).unwrap();
        let joined = model.credit.contains_key(&member);
        match next(&mut random, 12) {
            0 | 1 => {
                let from = model.records.len() as u64;
                let more = next(&mut random, 6);
                for n in from..from + more {
                    model.records.push(RecordState::Undelivered);
                    put(&mut broker, n..n + 1);
                    take(&mut broker, &mut model, seed);
                }
            }
            2 | 3 if joined => {
                let records = u32::try_from(1 + next(&mut random, 5)).unwrap();
                *model.credit.get_mut(&member).unwrap() += records;
                pull(&mut broker, member, records);
            }
            4 if joined && next(&mut random, 3) == 0 => {
                model.disconnect(member);
                broker.disconnect(conn(member));
            }
            4 if !joined => {
                open(&mut broker, member);
                model.credit.insert(member, 0);
            }
            5 => {
                let time = next(&mut random, 700);
                model.advance(time);
                broker.advance(ms(time));
            }
            6 if next(&mut random, 4) == 0 => {
                await_persisted(&mut broker, &mut model, seed);
                broker = broker.restarted();
                model.credit.clear();
                for record in &mut model.records {
                    if let RecordState::InFlight { deliveries, until, .. } = *record {
                        *record = RecordState::Requeued { deliveries, at: until };
                    }
                }
                broker.advance(Duration::ZERO);
            }
            _ => settle_one(&mut broker, &mut model, &mut random, seed),
        }
        take(&mut broker, &mut model, seed);
    }
}

fn take(broker: &mut TestBroker, model: &mut Model, seed: u64) {
    let got: Vec<(u32, Delivery)> =
        broker.sink.deliveries.drain(..).map(|(conn, d)| (conn.slot, d)).collect();
    model.check(seed, &got);
}

/// Advances the clock until a flush has run without new deliveries.
fn await_persisted(broker: &mut TestBroker, model: &mut Model, seed: u64) {
    loop {
        model.advance(25);
        broker.advance(ms(25));
        let quiet = broker.sink.deliveries.is_empty();
        take(broker, model, seed);
        if quiet {
            return;
        }
    }
}

/// Settles a random in-flight record in a random way.
fn settle_one(broker: &mut TestBroker, model: &mut Model, random: &mut u64, seed: u64) {
    let held: Vec<(usize, u32, u32)> = model
        .records
        .iter()
        .enumerate()
        .filter_map(|(at, record)| match record {
            RecordState::InFlight { by, deliveries, .. } => Some((at, *by, *deliveries)),
            _ => None,
        })
        .collect();
    if held.is_empty() {
        return;
    }
    let choice = usize::try_from(next(random, held.len() as u64)).unwrap();
    let (at, by, deliveries) = held[choice];
    let after = next(random, 500);
    let clock = model.clock;
    let (outcome, then) = match next(random, 8) {
        0..=2 => (Settlement::Ack, RecordState::Done),
        3 => (Settlement::Reject, RecordState::Done),
        4 => (Settlement::Requeue, RecordState::Requeued { deliveries, at: clock }),
        5 => (
            Settlement::RequeueAfter(after),
            RecordState::Requeued { deliveries, at: clock + after },
        ),
        6 => (
            Settlement::RequeueUndelivered,
            RecordState::Requeued { deliveries: deliveries - 1, at: clock },
        ),
        _ => {
            let until = clock + after + 1;
            (Settlement::Extend(after + 1), RecordState::InFlight { by, deliveries, until })
        }
    };
    model.records[at] = then;
    let number = broker.engine.scan("cursors", &[], 1)[0].1.clone();
    let number = u64::from_le_bytes(number[5..13].try_into().unwrap());
    let tags = vec![DeliveryTag { source: number, offset: at as u64 }];
    let reply = broker.request(conn(by), Request::Settle(Settle { tags, outcome })).unwrap();
    assert!(matches!(reply, Reply::Done), "seed {seed}: {outcome:?} {reply:?}");
}

#[test]
fn shared_consumer_matches_reference_model_on_random_histories() {
    for seed in 0..150 {
        run(seed);
    }
}
