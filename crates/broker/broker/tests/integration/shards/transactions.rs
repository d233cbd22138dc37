//! Transactions whose partitions are on another shard than their coordinator (ADR 92).

use std::time::Instant;

use broker_api::{
    Append, AppendTransaction, ConnId, Coordinator, CoordinatorCommand, Effects, Now, Operation,
    Reply, Request, RequestError, Requester, Retention, ServiceRequest, TransactionEnd,
    TransactionPart, WriteRequest,
};
use bytes::Bytes;
use storage::{Engine, batch};

use super::relay::{HOME, PARTITION, Relay, live};
use crate::harness::{TestConfig, conn};
use crate::publish::{append, name};

const PRODUCER: i64 = 7;

/// Coordinates one transaction. After a restart, it commits an open one if it has stored that
/// decision, and otherwise aborts it.
#[derive(Default)]
struct OneTransaction {
    is_committed: bool,
    is_restored: bool,
    waiter: Option<Requester>,
}

impl OneTransaction {
    fn end(&self, rows: Vec<(Bytes, Option<Bytes>)>) -> TransactionEnd {
        let is_commit = self.is_committed;
        TransactionEnd { producer_id: PRODUCER, epoch: 1, is_commit, timed_out: None, rows }
    }
}

impl Coordinator for OneTransaction {
    fn name(&self) -> &'static str {
        "one"
    }
    fn restore(&mut self, _: &[u8], value: &[u8]) {
        self.is_committed = value == b"commit";
    }
    fn on_command(&mut self, _: Now, from: Requester, key: Bytes, end: Bytes, out: &mut Effects) {
        self.is_committed = end == "commit";
        self.waiter = Some(from);
        out.ends.push(self.end(vec![(key, Some(end))]));
    }
    fn on_disconnect(&mut self, _: Now, _: ConnId, _: &mut Effects) {}
    fn on_streams_deleted(&mut self, _: Now, _: &[Bytes], _: &mut Effects) {}
    fn deadline(&self) -> Option<Instant> {
        None
    }
    fn on_timeout(&mut self, _: Now, out: &mut Effects) {
        out.ends.extend(std::mem::take(&mut self.is_restored).then(|| self.end(Vec::new())));
    }
    fn memory_bytes(&self) -> usize {
        usize::from(self.is_restored)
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
        assert_eq!((part.producer_id, part.epoch, &part.stream[..]), (PRODUCER, 0, &b"t"[..]));
        self.is_restored = true;
    }
    fn on_transaction_ended(&mut self, _: Now, _: i64, out: &mut Effects) {
        out.replies.extend(self.waiter.take().map(|to| (to, Bytes::new())));
    }
}

fn coordinated() -> Relay {
    let config = || TestConfig {
        coordinators: || vec![Box::<OneTransaction>::default()],
        ..TestConfig::default()
    };
    let mut relay = Relay::with(Retention::default(), config);
    relay.add_durable_receivers();
    relay
}

fn transactional(sequence: i32, value: &str) -> Request {
    let Request::Write(WriteRequest::Append(append)) = append(name("t"), &[value]) else {
        unreachable!()
    };
    let mut bytes = append.batch.to_vec();
    bytes[22] |= 0x10;
    let producer = [&PRODUCER.to_be_bytes()[..], &[0, 0], &sequence.to_be_bytes()].concat();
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

fn end(decision: &'static str) -> Request {
    let coordinator = "one".into();
    let key = "id".into();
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
    let ids = [(0, "a"), (1, "b")].map(|(at, value)| home.start(conn(2), transactional(at, value)));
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
        assert!(relay.cluster.request(HOME, conn(2), end(decision)).is_some());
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
        assert!(relay.cluster.request(HOME, conn(2), end("commit")).is_none());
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
    assert!(relay.received().iter().all(Vec::is_empty));
}

#[test]
fn batch_fails_definitely_without_a_shard_channel_and_indefinitely_if_the_shard_channel_closes() {
    let mut relay = coordinated();
    let home = &mut relay.cluster.kernels[HOME];
    let id = home.start(conn(2), transactional(0, "a"));
    home.run_until_idle();
    relay.cluster.isolate(PARTITION);
    let reply = relay.cluster.kernels[HOME].sink.replies.remove(&id);
    assert!(matches!(reply, Some(Reply::Error(RequestError::UnknownOutcome))), "{reply:?}");
    let reply = relay.cluster.request(HOME, conn(2), transactional(0, "a"));
    assert!(matches!(reply, Some(Reply::Error(RequestError::ShardUnavailable))), "{reply:?}");
}
