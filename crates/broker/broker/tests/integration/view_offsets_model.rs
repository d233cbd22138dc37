//! Compares the offsets of views with a model that knows every record, through random publishes,
//! removals, flushes and crashes of the journal (ADR 156).

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use broker_api::{
    Alter, Isolation, PurgeSelector, PurgeStream, Read, ReadItem, ReadRequest, Reply, RequestError,
    Retention, StreamRequest, ViewDeclaration, WriteRequest,
};
use model::filter::Filter;
use model::record::DeliveryGuarantee::AtLeastOnce;
use storage_journal::random::Random;
use storage_journal::sim::{CrashModel, SimFs};
use storage_journal::{JournalEngine, Options};

use crate::harness::{TestBroker, TestConfig, conn};
use crate::publish::{describe, name, records};
use crate::retention::declare;
use crate::view_offsets::offsets;

const STREAM: &str = "site";
const SUBJECTS: [&str; 4] = ["site/a/door", "site/b/door", "site/a/pump", "site/b/pump"];
/// The views with the indexes of their subjects. The last one is a named view.
const VIEWS: [(&str, &[usize]); 4] =
    [("site.a.door", &[0]), ("site.b.door", &[1]), ("site.a.pump", &[2]), ("doors", &[0, 1])];

thread_local! {
    static UNIX_MS: Cell<i64> = const { Cell::new(1_000_000) };
}

struct ModelRecord {
    offset: u64,
    subject: usize,
    is_removed: bool,
    /// The purge of one subject has removed it, which is only a gap in the named view.
    is_deleted: bool,
}

/// A broker, and all records that it has ever stored.
struct Run {
    seed: u128,
    random: Random,
    disk: SimFs,
    engine: Arc<JournalEngine>,
    broker: TestBroker,
    records: Vec<ModelRecord>,
}

fn open_journal(disk: &SimFs, random: &mut Random) -> Arc<JournalEngine> {
    let options = Options {
        segment_bytes: 32 << 10,
        flush_threshold_segments: 1,
        wall_clock: || UNIX_MS.get(),
        seed: random.next_u64().into(),
        ..Options::default()
    };
    Arc::new(JournalEngine::open_inline(Arc::new(disk.clone()), options).unwrap())
}

impl Run {
    /// Starts a broker on which a client has read all views.
    fn new(seed: u128) -> Self {
        let mut random = Random::new(seed);
        let disk = SimFs::new(1);
        let engine = open_journal(&disk, &mut random);
        let mut broker = TestBroker::on(engine.clone());

        declare(&mut broker, STREAM, "site/#", Retention::default());
        let filter = Filter::mqtt(&"+/+/door".into()).unwrap();
        let doors = ViewDeclaration { name: "doors".into(), filter };
        broker.request(conn(9), StreamRequest::DeclareView(doors));
        for (view, _) in VIEWS {
            describe(&mut broker, name(view), true);
        }

        let mut run = Self { seed, random, disk, engine, broker, records: Vec::new() };
        run.check(Precision::Exact);
        run
    }

    /// Publishes to a rare subject and three frequent ones.
    fn publish(&mut self, count: u64) {
        for _ in 0..count {
            let subject = match self.random.below(100) {
                0 => 0,
                1..30 => 1,
                30..70 => 2,
                _ => 3,
            };
            let [_, offset] = offsets(&mut self.broker, STREAM, 0);
            let reply = self.broker.publish(conn(1), SUBJECTS[subject], "reading", AtLeastOnce);
            assert!(matches!(reply, Reply::Published(_)), "{reply:?}");
            self.records.push(ModelRecord {
                offset,
                subject,
                is_removed: false,
                is_deleted: false,
            });
        }
    }

    fn set_retention(&mut self, retention: Retention) {
        let alter =
            Alter { stream: name(STREAM), retention, filters: None, options: None, dry_run: false };
        let reply = self.broker.request(conn(9), StreamRequest::Alter(Box::new(alter)));
        assert!(matches!(reply, Some(Reply::Declared(_))), "{reply:?}");
    }

    /// Purges a random number of the oldest records of a topic that has these subjects.
    fn purge(&mut self, topic: &str, subjects: &[usize]) {
        self.note_trims();
        let [start, end] = offsets(&mut self.broker, topic, 0);
        let below = start + self.random.below(end - start + 1);
        let selector = PurgeSelector::Below(Some(below));
        let purge = PurgeStream { stream: name(topic), partition: 0, selector };
        let reply = self.broker.request(conn(9), WriteRequest::Purge(purge));
        assert!(matches!(reply, Some(Reply::StreamPurged(_))), "{reply:?}");

        for record in self.records.iter_mut().filter(|record| !record.is_removed) {
            record.is_removed = record.offset < below && subjects.contains(&record.subject);
            record.is_deleted = record.is_removed && topic != STREAM;
        }
    }

    /// Restarts the broker after a downtime, which makes the records older.
    fn crash(&mut self, downtime_ms: i64) {
        UNIX_MS.set(UNIX_MS.get() + downtime_ms);
        self.disk = self.disk.crash(CrashModel::Kill);
        self.engine = open_journal(&self.disk, &mut self.random);
        self.broker = TestBroker::open(self.engine.clone(), self.broker.now, TestConfig::default());
    }

    fn sweep(&mut self) {
        self.broker.advance(Duration::from_secs(1));
    }

    /// Publishes up to `publishes_max` records, and then does one random thing.
    fn step(&mut self, publishes_max: u64) {
        let count = self.random.below(publishes_max);
        self.publish(count);
        match self.random.below(16) {
            0 => self.purge(STREAM, &[0, 1, 2, 3]),
            1..3 => self.purge("site.a.pump", &[2]),
            3..7 => self.crash(60_000),
            _ => while self.engine.maintain() {},
        }
    }

    fn fetch(&mut self, view: &str, partition: u32, offset: u64) -> Option<Reply> {
        let isolation = Isolation::Committed;
        let item = ReadItem { isolation, stream: name(view), partition, offset, max_bytes: 1 };
        let read =
            Read { items: vec![item], min_bytes: 1, max_bytes: 1, wait_ms: 0, replicas: None };
        self.broker.request(conn(9), ReadRequest::Batches(read))
    }

    fn note_trims(&mut self) {
        let [log_start, _] = offsets(&mut self.broker, STREAM, 0);
        for record in &mut self.records {
            record.is_removed |= record.offset < log_start;
        }
    }

    fn check(&mut self, precision: Precision) {
        self.note_trims();
        for (view, subjects) in VIEWS {
            self.check_view(view, subjects, precision);
        }
    }

    fn check_view(&mut self, view: &str, subjects: &[usize], precision: Precision) {
        let context =
            format!("{view} with seed {} after {} records", self.seed, self.records.len());
        let own = self.records.iter().filter(|record| subjects.contains(&record.subject));
        let last_removed = own.clone().take_while(|record| record.is_removed).last();
        let true_start = last_removed.map_or(0, |record| record.offset + 1);
        let is_gap = |record: &ModelRecord| record.is_deleted && subjects.len() > 1;
        let last_lost = own.clone().rfind(|record| record.is_removed && !is_gap(record));
        let lost_end = last_lost.map_or(0, |record| record.offset + 1);
        let true_end = own.clone().next_back().map_or(0, |record| record.offset + 1);
        let first_remaining =
            own.clone().find(|record| !record.is_removed).map(|record| record.offset);

        // In a named view, the partitions of the default stream come first.
        let partition = describe(&mut self.broker, name(view), false).partitions - 1;
        let [start, end] = offsets(&mut self.broker, view, partition);
        let allowed_starts = match (precision, first_remaining) {
            (Precision::NoHiddenLoss, Some(first)) if last_lost.is_some() => lost_end..=first,
            (Precision::NoHiddenLoss, Some(_)) => 0..=true_start,
            (Precision::NoHiddenLoss, None) | (Precision::Exact, _) => true_start..=true_start,
        };
        assert!(allowed_starts.contains(&start), "{context}: {start} is not in {allowed_starts:?}");
        assert_eq!(end, true_end, "{context}");

        // A consumer that is in range gets the next record, and so does one after a reset.
        for position in [true_start.max(start), start] {
            let fetched = records(self.fetch(view, partition, position));
            assert_eq!(fetched.first().map(|(offset, _)| *offset), first_remaining, "{context}");
        }
        if let Some(missed) = start.checked_sub(1) {
            let reply = self.fetch(view, partition, missed);
            let Some(Reply::Read(outcomes)) = reply else { panic!("{context}: {reply:?}") };
            assert_eq!(outcomes[0].error, Some(RequestError::OutOfRange), "{context}");
        }
    }
}

/// The requirement for the start offset of a view.
#[derive(Clone, Copy)]
enum Precision {
    Exact,
    /// A view that has lost some records but not all can start as late as its first remaining one.
    NoHiddenLoss,
}

#[test]
fn offsets_are_exact_through_retention_purges_and_crashes() {
    let by_count = Retention { max_records: Some(600), ..Retention::default() };
    let by_size = Retention { max_bytes: Some(20_000), ..Retention::default() };
    let by_age = Retention { max_age_ms: Some(150_000), ..Retention::default() };
    for (seed, retention) in (0..6).zip([by_count, by_size, by_age].iter().cycle()) {
        let mut run = Run::new(seed);
        run.set_retention(retention.clone());
        for _ in 0..40 {
            run.step(100);
            run.check(Precision::Exact);
            run.sweep();
            run.check(Precision::Exact);
        }
    }
}

#[test]
fn no_loss_is_hidden_when_removals_of_data_files_overtake_the_sweep() {
    for seed in 0..4 {
        let mut run = Run::new(seed);
        for _ in 0..20 {
            let records = 4 << run.random.below(10);
            let by_count = Retention { max_records: Some(records), ..Retention::default() };
            let by_size = Retention { max_bytes: Some(40 * records), ..Retention::default() };
            run.set_retention(if seed % 2 == 0 { by_count } else { by_size });
            run.step(400);
            // This deletes records in the middle of the named view.
            if run.random.chance(20) {
                run.purge("site.b.door", &[1]);
            }
            if run.random.chance(30) {
                run.sweep();
            }
            run.check(Precision::NoHiddenLoss);
        }
    }
}

#[test]
fn purge_of_many_records_is_exact_after_a_crash() {
    let mut run = Run::new(1);
    for _ in 0..4 {
        run.publish(600);
        run.purge(STREAM, &[0, 1, 2, 3]);
        run.purge("site.a.pump", &[2]);
        run.crash(0);
        run.check(Precision::Exact);
    }
}

#[test]
fn lower_limit_is_exact_for_a_frequent_subject_in_a_data_file() {
    let mut run = Run::new(1);
    run.publish(2_000);
    while run.engine.maintain() {}
    run.sweep();

    run.set_retention(Retention { max_records: Some(1_100), ..Retention::default() });
    run.publish(1);
    run.crash(0);
    run.check(Precision::Exact);
}

#[test]
fn offsets_are_exact_without_a_sweep_when_a_small_limit_removes_records_before_crashes() {
    let mut run = Run::new(1);
    run.set_retention(Retention { max_bytes: Some(1_000), ..Retention::default() });
    for round in 0..20 {
        run.publish(150);
        // With a flush, the removals are in a checkpoint. Without one, they are replayed.
        if round % 2 == 0 {
            while run.engine.maintain() {}
        }
        run.crash(0);
        run.check(Precision::Exact);
    }
}

#[test]
fn loss_is_reported_when_a_limit_removes_whole_data_files_before_a_sweep() {
    let mut run = Run::new(1);
    run.publish(1_000);
    while run.engine.maintain() {}

    // The merge removes the subjects of the trimmed records, and the other records stay flushed.
    run.set_retention(Retention { max_records: Some(100), ..Retention::default() });
    for _ in 0..10 {
        run.publish(10);
        run.crash(3_600_000);
        while run.engine.maintain() {}
        run.check(Precision::NoHiddenLoss);
    }
}

#[test]
fn loss_in_a_data_file_is_reported_while_the_log_before_a_capture_has_records() {
    let mut run = Run::new(1);
    let publish = |run: &mut Run, subject: &str, count: u64| {
        for _ in 0..count {
            run.broker.publish(conn(1), subject, "reading", AtLeastOnce);
        }
    };
    publish(&mut run, "yard/gate", 1);
    describe(&mut run.broker, name("yard.gate"), false);
    assert_eq!(offsets(&mut run.broker, "yard.gate", 0), [0, 1]);

    let retention = Retention { max_records: Some(1_000), ..Retention::default() };
    declare(&mut run.broker, "yard", "yard/#", retention);
    let [lost, _] = offsets(&mut run.broker, "yard", 0);
    for subject in ["yard/gate", "yard/lamp", "yard/gate"] {
        publish(&mut run, subject, 1);
        publish(&mut run, "yard/camera", 400);
        while run.engine.maintain() {}
    }

    let fetched = run.fetch("yard.gate", 0, 1);
    let Some(Reply::Read(outcomes)) = fetched else { panic!("{fetched:?}") };
    assert_eq!(outcomes[0].error, Some(RequestError::OutOfRange));
    assert!(offsets(&mut run.broker, "yard.gate", 0)[0] > lost);
}
