//! When flushing falls behind, data writes are throttled, control writes are not, and the WAL stays
//! bounded.

use std::sync::Arc;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use model::subject::Subject;
use storage::{
    Append, Body, Engine, LogId, Op, StoredRecord, SubmitError, WriteBatch, WriteMode, suite,
};
use storage_journal::sim::{CrashModel, SimFs};
use storage_journal::{JournalEngine, Options};

const LOG: LogId = LogId(1);
const QUEUE: LogId = LogId(2);
const SEGMENT: u64 = 256 << 10;
const TIMEOUT: Duration = Duration::from_secs(30);

fn record(bytes: usize) -> WriteBatch {
    let mut tail = BytesMut::new();
    storage::batch::put_varint(&mut tail, -1);
    storage::batch::put_varint(&mut tail, i32::try_from(bytes).expect("short"));
    tail.extend_from_slice(&vec![7; bytes]);
    storage::batch::put_varint(&mut tail, 0);
    let subject = Subject::from_canonical(bytes::Bytes::from_static(b"a")).expect("valid");
    let body = Body::Record(StoredRecord { subject, timestamp_ms: 1, tail: tail.freeze() });
    let append = Append { log: LOG, body, targets: Vec::new(), dedup_id: None, rules: None };
    WriteBatch { ops: vec![Op::Append(append)], mode: WriteMode::Durable }
}

fn open(sim: &SimFs, flush_bytes_per_second: u64, max_pending_bytes: usize) -> JournalEngine {
    let options = Options {
        seed: u128::from(sim.operations()),
        segment_bytes: SEGMENT,
        preallocated_segments: 1,
        max_pending_bytes,
        flush_threshold_segments: 2,
        flush_bytes_per_second,
        ..Options::default()
    };
    let journal = JournalEngine::open(Arc::new(sim.clone()), options).expect("a healthy disk");
    let create = |log| Op::CreateLog { log, mode: WriteMode::Durable, first: 0 };
    let ops = vec![create(LOG), create(QUEUE)];
    suite::commit(&journal, WriteBatch { ops, mode: WriteMode::Durable }).expect("space");
    journal
}

fn metric(journal: &JournalEngine, name: &str) -> u64 {
    let metrics = journal.stats().metrics;
    metrics.iter().find(|metric| metric.name == name).expect("the metric exists").value as u64
}

fn until(what: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[test]
fn wal_stays_bounded_when_writer_outpaces_flush() {
    let sim = SimFs::new(1);
    let journal = open(&sim, 16 << 20, 64 << 10);
    let (tx, answers) = mpsc::channel();
    let started = Instant::now();
    let mut taken = 0;
    let mut most = 0;
    let mut backlog = 0;
    while taken < 2_000 {
        let sender = tx.clone();
        journal.submit(record(16 << 10), Box::new(move |result| drop(sender.send(result))));
        match answers.try_recv() {
            Ok(Ok(_)) | Err(_) => {}
            Ok(Err(SubmitError::Busy)) => {
                taken -= 1;
                std::thread::sleep(Duration::from_millis(1));
            }
            Ok(Err(error)) => panic!("{error:?}"),
        }
        taken += 1;
        most = most.max(metric(&journal, "wal_bytes"));
        backlog = backlog.max(metric(&journal, "flush_backlog_segments"));
        assert!(started.elapsed() < TIMEOUT, "data writes must make progress: {taken}");
    }
    assert!(backlog > 0, "the flush fell behind");
    assert!(journal.metrics().paused_groups > 0, "writers were throttled");
    // About 32 MiB were written. The bound allows for the backlog.
    assert!(most <= 18 * SEGMENT, "{most} bytes in a log of segments of {SEGMENT}");
    until("the flush has caught up", || metric(&journal, "flush_backlog_bytes") == 0);
    assert!(metric(&journal, "flushes_total") > 4);
    until("all writes have completed", || journal.metrics().queued.data_bytes == 0);
    let end = journal.bounds(LOG).expect("exists").end;
    assert_eq!(end, taken, "all accepted writes are stored");
    drop(journal);
    let journal = open(&sim.crash(CrashModel::Kill), 0, 1 << 20);
    assert_eq!(journal.bounds(LOG).expect("exists").end, end);
}

#[test]
fn control_writes_bypass_throttling() {
    let sim = SimFs::new(1);
    let journal = open(&sim, 32 << 10, 1 << 20);
    until("writes are throttled", || {
        suite::commit(&journal, record(200 << 10)).expect("space");
        journal.metrics().paused_groups > 0
    });
    let (tx, answers) = mpsc::channel();
    let submit = |name: &'static str, write| {
        let tx = tx.clone();
        let tx = move |result: Result<_, _>| {
            let _ = tx.send((name, result.is_ok()));
        };
        journal.submit(write, Box::new(tx));
    };
    let started = Instant::now();
    submit("data", record(10));
    for place in 0..5 {
        let ops = vec![Op::Settle { queue: QUEUE, queue_offsets: vec![place] }];
        submit("settle", WriteBatch { ops, mode: WriteMode::Durable });
    }
    let mut order = Vec::new();
    for _ in 0..6 {
        order.push(answers.recv_timeout(TIMEOUT).expect("each write completes"));
    }
    assert_eq!(order.pop(), Some(("data", true)), "the data write completes last");
    assert_eq!(order, [("settle", true); 5]);
    assert!(started.elapsed() >= Duration::from_millis(500), "the data write was throttled");
    // A barrier must not overtake earlier writes.
    suite::commit(&journal, WriteBatch { ops: Vec::new(), mode: WriteMode::Durable })
        .expect("good");
    assert_eq!(journal.metrics().queued.data_writes, 0);
}
