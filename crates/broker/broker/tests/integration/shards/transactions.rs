//! Transactions whose partitions are on another shard than their coordinator (ADR 92), or move there.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use broker_api::{
    Append, AppendTransaction, ConnId, Coordinator, CoordinatorCommand, Effects, Now, Operation,
    QueueRequest, Reply, Request, RequestError, Requester, Retention, ServiceRequest,
    TransactionEnd, TransactionPart, WriteRequest,
};
use bytes::Bytes;
use model::filter::Filter;
use model::record::Exchange;
use storage::{Engine, batch};

use super::moves::{move_to, pass_rounds};
use super::relay::{HOME, PARTITION, Relay, live};
use crate::harness::queues::binding;
use crate::harness::{TestConfig, conn};
use crate::publish::{append, name};

const PRODUCER: i64 = 7;
const OTHER_PRODUCER: i64 = 8;

/// Coordinates one transaction per producer. After a restart, it commits an open one if it has
/// stored that decision, and otherwise aborts it.
#[derive(Default)]
struct OneTransaction {
    committed: BTreeSet<i64>,
    restored: BTreeSet<i64>,
    waiters: BTreeMap<i64, Requester>,
}

impl OneTransaction {
    fn end(&self, producer_id: i64, rows: Vec<(Bytes, Option<Bytes>)>) -> TransactionEnd {
        let is_commit = self.committed.contains(&producer_id);
        TransactionEnd { producer_id, epoch: 1, is_commit, timed_out: None, rows }
    }
}

fn producer_of(key: &[u8]) -> i64 {
    std::str::from_utf8(key).unwrap().parse().unwrap()
}

impl Coordinator for OneTransaction {
    fn name(&self) -> &'static str {
        "one"
    }
    fn restore(&mut self, key: &[u8], value: &[u8]) {
        if value == b"commit" {
            self.committed.insert(producer_of(key));
        }
    }
    fn on_command(&mut self, _: Now, from: Requester, key: Bytes, end: Bytes, out: &mut Effects) {
        let producer = producer_of(&key);
        self.restore(&key, &end);
        self.waiters.insert(producer, from);
        out.ends.push(self.end(producer, vec![(key, Some(end))]));
    }
    fn on_disconnect(&mut self, _: Now, _: ConnId, _: &mut Effects) {}
    fn on_streams_deleted(&mut self, _: Now, _: &[Bytes], _: &mut Effects) {}
    fn deadline(&self) -> Option<Instant> {
        None
    }
    fn on_timeout(&mut self, _: Now, out: &mut Effects) {
        for producer in std::mem::take(&mut self.restored) {
            out.ends.push(self.end(producer, Vec::new()));
        }
    }
    fn memory_bytes(&self) -> usize {
        self.restored.len()
    }
    fn admit_batch(
        &mut self,
        _: Now,
        _: &AppendTransaction,
        _: TransactionPart<'_>,
    ) -> Result<(), Bytes> {
        Ok(())
    }
    fn restore_transaction(&mut self, part: TransactionPart<'_>) {
        assert_eq!((part.epoch, &part.stream[..]), (0, &b"t"[..]));
        self.restored.insert(part.producer_id);
    }
    fn on_transaction_ended(&mut self, _: Now, producer: i64, out: &mut Effects) {
        out.replies.extend(self.waiters.remove(&producer).map(|to| (to, Bytes::new())));
    }
}

fn config() -> TestConfig {
    TestConfig { coordinators: || vec![Box::<OneTransaction>::default()], ..TestConfig::default() }
}

fn coordinated() -> Relay {
    let mut relay = Relay::with(Retention::default(), config);
    relay.add_durable_receivers();
    relay
}

fn transactional(producer: i64, sequence: i32, value: &str) -> Request {
    let Request::Write(WriteRequest::Append(append)) = append(name("t"), &[value]) else {
        unreachable!()
    };
    let mut bytes = append.batch.to_vec();
    bytes[22] |= 0x10;
    let producer = [&producer.to_be_bytes()[..], &[0, 0], &sequence.to_be_bytes()].concat();
    bytes[43..57].copy_from_slice(&producer);
    batch::reseal(&mut bytes);
    let transaction =
        AppendTransaction { coordinator: "one".into(), id: "id".into(), may_join: true };
    Request::Write(WriteRequest::Append(Append {
        batch: bytes.into(),
        transaction: Some(transaction),
        ..append
    }))
}

fn end(producer: i64, decision: &'static str) -> Request {
    let coordinator = "one".into();
    let key = producer.to_string().into();
    let command = decision.into();
    Request::Service(ServiceRequest::Coordinator(CoordinatorCommand {
        coordinator,
        key,
        operation: Operation::Use,
        command,
    }))
}

fn write_two_batches(relay: &mut Relay) {
    let home = &mut relay.cluster.kernels[HOME];
    let ids = [(0, "a"), (1, "b")]
        .map(|(at, value)| home.start(conn(2), transactional(PRODUCER, at, value)));
    relay.cluster.settle();
    for (offset, id) in (0..).zip(ids) {
        let reply = relay.cluster.kernels[HOME].sink.replies.remove(&id);
        assert!(
            matches!(reply, Some(Reply::Appended(at)) if at.base_offset == offset),
            "{reply:?}"
        );
    }
}

fn unstable(relay: &Relay) -> u64 {
    relay.engines[PARTITION].bounds(relay.log()).unwrap().unstable
}

#[test]
fn receivers_get_the_records_only_after_a_commit() {
    for (decision, expected) in [("commit", &["a", "b"][..]), ("abort", &[])] {
        let mut relay = coordinated();
        relay.subscribe(6, live());
        write_two_batches(&mut relay);
        assert_eq!(unstable(&relay), 2);
        assert!(relay.cluster.kernels[HOME].take(conn(6)).is_empty());
        assert!(relay.cluster.request(HOME, conn(2), end(PRODUCER, decision)).is_some());
        assert_eq!(unstable(&relay), 0);
        assert_eq!(relay.cluster.kernels[HOME].take(conn(6)), expected);
        assert_eq!(relay.received(), [expected, expected]);
    }
}

#[test]
fn marker_is_repeated_after_a_failover_of_either_side() {
    for crashed in [HOME, PARTITION] {
        let mut relay = coordinated();
        write_two_batches(&mut relay);
        relay.cluster.isolate(PARTITION);
        assert!(relay.cluster.request(HOME, conn(2), end(PRODUCER, "commit")).is_none());
        relay.cluster.restart(crashed);
        relay.cluster.advance_seconds(3);
        assert_eq!(unstable(&relay), 2, "the partition does not end the transaction by itself");
        relay.cluster.heal();
        assert_eq!(relay.received(), [["a", "b"], ["a", "b"]]);
        relay.cluster.advance_seconds(2);
        assert_eq!(relay.rows(HOME), 1, "only the position is left");
    }
}

#[test]
fn undecided_transaction_does_not_hang_after_a_failover_of_the_home() {
    let mut relay = coordinated();
    write_two_batches(&mut relay);
    relay.cluster.restart(HOME);
    relay.cluster.heal();
    relay.cluster.advance_seconds(1);
    assert_eq!(unstable(&relay), 0);

    // The queue first awaits the clients of the failed leader.
    relay.cluster.advance_seconds(2);
    assert!(relay.received().iter().all(Vec::is_empty));
}

#[test]
fn batch_fails_definitely_without_a_shard_channel_and_indefinitely_if_the_shard_channel_closes() {
    let mut relay = coordinated();
    let home = &mut relay.cluster.kernels[HOME];
    let id = home.start(conn(2), transactional(PRODUCER, 0, "a"));
    home.run_until_idle();
    relay.cluster.isolate(PARTITION);
    let reply = relay.cluster.kernels[HOME].sink.replies.remove(&id);
    assert!(matches!(reply, Some(Reply::Error(RequestError::UnknownOutcome))), "{reply:?}");
    let reply = relay.cluster.request(HOME, conn(2), transactional(PRODUCER, 0, "a"));
    assert!(matches!(reply, Some(Reply::Error(RequestError::ShardUnavailable))), "{reply:?}");
}

fn write(relay: &mut Relay, producer: i64, sequence: i32, value: &str) {
    let reply = relay.cluster.request(HOME, conn(2), transactional(producer, sequence, value));
    assert!(matches!(reply, Some(Reply::Appended(_))), "{reply:?}");
}

fn finish(relay: &mut Relay, producer: i64, decision: &'static str) {
    assert!(relay.cluster.request(HOME, conn(2), end(producer, decision)).is_some());
}

/// Returns a partition at the home, with the records `a1` and `b1` of two open transactions.
fn overlapping() -> Relay {
    let mut relay = Relay::before_move(config);
    relay.add_durable_receivers();
    write(&mut relay, PRODUCER, 0, "a1");
    write(&mut relay, OTHER_PRODUCER, 0, "b1");
    relay
}

#[test]
fn partition_leaves_its_home_with_overlapping_transactions() {
    let cases = [
        ("commit", "commit", &["a1", "b1", "a2", "plain", "b2"][..]),
        ("commit", "abort", &["a1", "a2", "plain"]),
        ("abort", "commit", &["b1", "plain", "b2"]),
        ("abort", "abort", &["plain"]),
    ];
    for (first, second, expected) in cases {
        let mut relay = overlapping();
        relay.subscribe(6, live());
        relay.cluster.request(HOME, conn(4), move_to(PARTITION));
        write(&mut relay, PRODUCER, 1, "a2");
        relay.produce(&["plain"]);
        relay.cluster.advance_seconds(3);
        assert!(relay.stored().is_empty());

        finish(&mut relay, PRODUCER, first);
        write(&mut relay, OTHER_PRODUCER, 1, "b2");
        finish(&mut relay, OTHER_PRODUCER, second);
        relay.cluster.advance_seconds(2);

        assert_eq!(relay.stored(), expected);
        assert_eq!(relay.cluster.kernels[HOME].take(conn(6)), expected);
        assert_eq!(relay.received(), [expected, expected]);
    }
}

#[test]
fn publish_at_the_home_does_not_wait_for_moved_transactions() {
    let mut relay = overlapping();
    relay.cluster.request(HOME, conn(4), move_to(PARTITION));
    finish(&mut relay, OTHER_PRODUCER, "abort");

    assert!(matches!(relay.publish("plain"), Some(Reply::Published(_))));
    assert_eq!(unstable(&relay), 4, "the partition has three records and one marker");

    finish(&mut relay, PRODUCER, "commit");
    relay.cluster.advance_seconds(2);
    assert_eq!(relay.stored(), ["a1", "plain"]);
    // A queue gets a plain message at once, as on a single node.
    assert_eq!(relay.received(), [["a1", "plain"], ["plain", "a1"]]);
}

#[test]
fn unbound_queue_gets_its_records_of_moved_transactions() {
    let mut relay = overlapping();
    let bound = binding(Exchange::SHARED, "q", Filter::amqp(b"#").unwrap());
    relay.cluster.request(HOME, conn(4), QueueRequest::Unbind(bound));
    relay.cluster.request(HOME, conn(4), move_to(PARTITION));
    write(&mut relay, PRODUCER, 1, "a2");
    relay.cluster.advance_seconds(12);
    assert_eq!(unstable(&relay), 3, "the partition has moved");

    finish(&mut relay, PRODUCER, "commit");
    finish(&mut relay, OTHER_PRODUCER, "abort");
    relay.cluster.advance_seconds(2);

    assert_eq!(relay.received(), [&["a1", "a2"][..], &["a1"]]);
}

#[test]
fn transactions_end_at_any_step_of_a_move_and_survive_a_failover_at_any_later_one() {
    for crashed in [HOME, PARTITION] {
        'ends: for before_end in 0.. {
            for before_crash in 1.. {
                let mut relay = overlapping();
                relay.cluster.kernels[HOME].start(conn(4), move_to(PARTITION));
                if !pass_rounds(&mut relay.cluster, before_end) {
                    break 'ends;
                }
                relay.cluster.kernels[HOME].start(conn(2), end(PRODUCER, "commit"));
                relay.cluster.kernels[HOME].start(conn(7), end(OTHER_PRODUCER, "abort"));
                let is_interrupted = pass_rounds(&mut relay.cluster, before_crash);
                if is_interrupted {
                    relay.cluster.restart(crashed);
                    relay.cluster.heal();
                }
                relay.cluster.advance_seconds(16);
                relay.produce(&["plain"]);

                let case = (crashed, before_end, before_crash);
                let expected = ["a1", "plain"];
                assert_eq!(relay.stored(), expected, "{case:?}");
                assert_eq!(relay.received(), [expected, expected], "{case:?}");
                if !is_interrupted {
                    break;
                }
            }
        }
    }
}
