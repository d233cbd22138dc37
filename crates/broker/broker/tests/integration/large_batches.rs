//! Readers decode a large stored batch in bounded steps and share one copy of it.

use std::sync::Arc;
use std::time::Duration;

use broker_api::{AttachSession, Expiry, SessionRequest};
use bytes::Bytes;
use model::budget::MemoryClass;
use model::record::DeliveryGuarantee::AtLeastOnce;
use storage::memory::MemoryEngine;
use storage::{
    CommitCallback, Engine, EngineStats, LogId, Offset, ReadError, ReadLimits, StoredBatch,
    WriteBatch,
};

use crate::harness::{TestBroker, TestConfig, conn, memory};
use crate::publish::{append, describe, name};

/// An engine that returns a new copy for each read, like one that reads from a disk.
#[derive(Debug)]
struct CopyingEngine {
    inner: MemoryEngine,
}

impl Engine for CopyingEngine {
    fn submit(&self, write: WriteBatch, done: CommitCallback) {
        self.inner.submit(write, done);
    }

    fn stats(&self) -> EngineStats {
        self.inner.stats()
    }

    fn read(
        &self,
        log: LogId,
        from: Offset,
        limits: ReadLimits,
    ) -> Result<Vec<StoredBatch>, ReadError> {
        let mut batches = self.inner.read(log, from, limits)?;
        for batch in &mut batches {
            batch.bytes = Bytes::copy_from_slice(&batch.bytes);
        }
        Ok(batches)
    }

    delegate_lookups!();

    fn close(&self) {
        self.inner.close();
    }
}

/// Returns a broker with offline sessions that subscribe to `t`.
fn with_offline_sessions(config: TestConfig, sessions: &[&str]) -> TestBroker {
    let mut broker = TestBroker::with(Arc::new(CopyingEngine { inner: memory() }), config);
    describe(&mut broker, name("t"), true);
    for (number, session) in (10..).zip(sessions) {
        broker.attach(conn(number), session, true, 100);
        broker.subscribe(conn(number), 1, "t", true);
        broker.disconnect(conn(number));
    }
    broker
}

#[test]
fn session_reads_large_batch_in_bounded_steps() {
    let mut broker = with_offline_sessions(TestConfig::default(), &["s"]);
    let values: Vec<String> = (0..20_000).map(|n| n.to_string()).collect();
    let texts: Vec<&str> = values.iter().map(String::as_str).collect();
    broker.request(conn(2), append(name("t"), &texts));

    let name = Bytes::from_static(b"s");
    let attach = AttachSession {
        name,
        clean: false,
        expiry: Expiry::Never,
        window: 30_000,
        will: None,
        claim: None,
    };
    broker.start(conn(3), SessionRequest::Attach(attach));
    let mut received = Vec::new();
    loop {
        let is_busy = broker.run_one_event();
        let step = broker.take(conn(3));
        assert!(step.len() <= 10_000, "one event delivered {} messages", step.len());
        received.extend(step);
        if !is_busy {
            break;
        }
    }
    assert!(received == values, "{} messages were received", received.len());
}

#[test]
fn resuming_sessions_share_one_accounted_copy_of_large_message() {
    const SIZE: usize = 512 * 1024;
    let config = TestConfig::default();
    let budget = config.budget.clone();
    let mut broker = with_offline_sessions(config, &["a", "b"]);
    broker.sink.is_direct = true;
    broker.publish(conn(2), "t", &"x".repeat(SIZE), AtLeastOnce);

    let [first, second] = [(3, "a"), (4, "b")].map(|(number, session)| {
        broker.attach(conn(number), session, false, 100);
        broker.take_deliveries(conn(number))[0].message.record.value.clone().unwrap()
    });
    assert_eq!(first.len(), SIZE);
    assert_eq!(first.as_ptr(), second.as_ptr());
    assert!(budget.used_by(MemoryClass::Cursors) >= SIZE as u64);

    for _ in 0..3 {
        broker.advance(Duration::from_secs(1));
    }
    assert!(budget.used_by(MemoryClass::Cursors) < SIZE as u64);
}
