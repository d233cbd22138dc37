//! Tests the memory limits of a log.

use super::*;
use crate::state::producers::ProducerBatch;

#[test]
fn producers_are_evicted_oldest_first_when_over_budget() {
    let mut log = Log::<Bytes>::new(LogRow::none(LogId(1)));
    let write = |log: &mut Log<Bytes>, id: i64, base: u64, over_budget| {
        let (window, removed) = log.producer(id, over_budget);
        let batch = ProducerBatch { first_sequence: 0, last_sequence: 0, base, last: base };
        window.batches.push_back(batch);
        removed.len()
    };
    for id in 0..1_000 {
        assert_eq!(write(&mut log, id, id.unsigned_abs(), false), 0);
    }
    let removed = write(&mut log, 1_000, 1_000, true);
    assert!(removed > 0);
    for id in 1_001..1_100 {
        write(&mut log, id, id.unsigned_abs(), true);
    }
    let producers = &log.extra().producers;
    assert!(producers.len() <= PRODUCERS_MAX_OVER_BUDGET, "{}", producers.len());
    assert!((1_090..1_100).all(|id| producers.contains_key(&id)));
}

#[test]
fn dedup_window_shrinks_oldest_first_when_over_budget() {
    let mut dedup = DedupWindow::default();
    for id in 0..5_000 {
        assert!(dedup.push(id, 0, 0, 1_000, false).is_empty());
    }
    for id in 5_000..6_000 {
        assert_eq!(dedup.push(id, 0, 1, 1_000, true).len(), 2);
    }
    assert_eq!(dedup.seen.len(), 4_000);
    assert!(!dedup.seen.contains_key(&1_999) && dedup.seen.contains_key(&2_000));
}

#[test]
fn idle_log_stays_small() {
    // A log also needs one hash table slot. The journal engine's batch location takes 16 bytes.
    assert_eq!(size_of::<Log<(u64, u64)>>(), 176);
}
