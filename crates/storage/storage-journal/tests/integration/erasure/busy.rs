//! With one busy log and a thousand slow ones, each job of the engine makes progress or reports a delay.

use std::ops::Range;
use std::sync::Arc;

use storage::{Engine, LogId, Op, WriteBatch, WriteMode, suite};
use storage_journal::Options;
use storage_journal::objects::SimStore;
use storage_journal::tier::{ObjectTier, TierOptions};
use storage_journal::vfs::Vfs;

use super::{LOG, NOW_MS, Node, delete, markers, record, small};

/// The ids of the slow logs, which are also the markers of their records.
const SLOW: Range<u64> = 1_000..2_000;

impl Node {
    /// Returns a node whose data files have one record of each slow log.
    fn with_slow_logs(options: Options) -> Self {
        let node = Self::create(options);
        let create = |log| Op::CreateLog { log: LogId(log), mode: WriteMode::Durable, first: 0 };
        node.write(SLOW.map(create));
        node.write(SLOW.map(|log| Op::Append(record(LogId(log), log, 50))));
        node.keep_busy(3);
        node
    }

    fn write(&self, ops: impl Iterator<Item = Op>) {
        let write = WriteBatch { ops: ops.collect(), mode: WriteMode::Durable };
        suite::commit(&*self.journal, write).unwrap();
    }

    /// Runs maintenance steps. The busy log makes a flush due before each of them.
    fn keep_busy(&self, steps: usize) {
        for _ in 0..steps {
            (0..3).for_each(|_| self.write([Op::Append(record(LOG, 0, 40_000))].into_iter()));
            self.journal.maintain();
        }
    }

    fn slow_on_disk(&self) -> usize {
        self.on_disk().range(SLOW).count()
    }

    fn delay_minutes(&self, job: &str) -> u64 {
        self.journal.stats().delays.iter().find(|delay| delay.job == job).unwrap().delay_ms / 60_000
    }
}

fn pass_minutes(minutes: i64) {
    NOW_MS.set(NOW_MS.get() + minutes * 60_000);
}

#[test]
fn erasure_completes_beside_a_busy_log() {
    let node = Node::with_slow_logs(small());
    node.write(SLOW.step_by(10).map(|log| delete(LogId(log), 0)));
    node.keep_busy(1);
    pass_minutes(75);
    node.keep_busy(1);
    assert_eq!(node.delay_minutes("erasure"), 15);
    node.keep_busy(80);
    assert_eq!((node.slow_on_disk(), node.delay_minutes("erasure")), (900, 0));
}

#[test]
fn merges_continue_beside_a_busy_log() {
    let node = Node::with_slow_logs(small());
    node.write(SLOW.skip(100).map(|log| delete(LogId(log), 0)));
    pass_minutes(15);
    node.keep_busy(1);
    assert_eq!(node.delay_minutes("merge"), 15);
    node.keep_busy(40);
    assert_eq!(node.slow_on_disk(), 100);
    let files = node.disk.list("").unwrap().iter().filter(|name| name.contains(".log")).count();
    assert!(files < 25, "the busy log has {files} files");
    node.wait(0);
    node.wait(1);
    assert_eq!(node.delay_minutes("merge"), 0);
}

#[test]
fn uploads_reach_all_logs_beside_a_busy_one() {
    let store = SimStore::default();
    // One step of the uploader takes less than the busy log adds.
    let tier =
        TierOptions { object_bytes: 50_000, upload_concurrency: 1, ..TierOptions::default() };
    let tier = Box::leak(Box::new(ObjectTier::new(Arc::new(store.clone()), tier)));
    let mut node = Node::with_slow_logs(Options { tier: Some(tier), ..small() });
    pass_minutes(20);
    node.restart();
    node.keep_busy(1);
    assert!(node.delay_minutes("upload") >= 14);
    let mut uploader = node.journal.uploader(node.journal.clone()).unwrap();
    for _ in 0..20 {
        node.keep_busy(1);
        uploader.step().unwrap();
    }
    let uploaded: Vec<u64> = store.objects().values().flat_map(|object| markers(object)).collect();
    assert_eq!(SLOW.filter(|log| uploaded.contains(log)).count(), 1_000);
    while uploader.step().unwrap() | node.journal.maintain() {}
    assert_eq!(node.delay_minutes("upload"), 0);
}

#[test]
fn scrubber_finds_damage_beside_a_busy_log() {
    let node = Node::with_slow_logs(small());
    let pack = node.disk.list("").unwrap().into_iter().find(|name| name.contains(".pack")).unwrap();
    let content = node.disk.contents(&pack).unwrap();
    let position = content.windows(6).position(|bytes| bytes == b"~m1999").unwrap();
    assert!(node.disk.flip_bit(&pack, position, 0) && node.journal.scan_next());
    pass_minutes(25 * 60);
    node.journal.scan_next();
    assert_eq!(node.delay_minutes("scrub"), 59);
    let has_ended = (0..5_000).any(|_| {
        // The busy log gets two groups for each part that the scrubber reads.
        (0..2).for_each(|_| node.write([Op::Append(record(LOG, 0, 50))].into_iter()));
        !node.journal.scan_next()
    });
    assert!(has_ended && !node.journal.damage().is_empty());
    assert_eq!(node.delay_minutes("scrub"), 0);
}
