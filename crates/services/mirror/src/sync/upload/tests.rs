//! Tests of the uploads of a site.

use broker_api::FoundRecord;
use model::record::Record;
use model::subject::Subject;

use super::*;
use crate::sync::frame::{RUNS_MAX, size_bound};

fn found(offsets: &[u64], remaining: u64, end: u64) -> FoundRecords {
    let record = |offset: &u64| FoundRecord {
        offset: *offset,
        subject: Subject::NONE,
        record: Record::default(),
    };
    FoundRecords { records: offsets.iter().map(record).collect(), remaining, end }
}

/// Returns the next offset, the number of records and the dropped ranges.
fn extend(found: FoundRecords, range: Range<u64>, bytes: usize) -> (u64, usize, Vec<(u64, u64)>) {
    let mut batch = Batch { encoded_bytes_max: 999, ..Batch::default() };
    let next = batch.extend(found, range, bytes);
    let dropped = batch.dropped.ranges.iter().map(|range| (range.start, range.end));
    (next, batch.records.len(), dropped.collect())
}

#[test]
fn batch_reports_exactly_the_missing_offsets() {
    assert_eq!(extend(found(&[5, 6], 3, 10), 2..u64::MAX, 999), (7, 2, vec![(2, 5)]));
    assert_eq!(extend(found(&[], 0, 10), 2..u64::MAX, 999), (10, 0, vec![(2, 10)]));
    assert_eq!(extend(found(&[], 0, 10), 10..u64::MAX, 999), (10, 0, vec![]));
    assert_eq!(extend(found(&[2, 8], 1, 10), 2..6, 999), (6, 1, vec![(3, 6)]));
    assert_eq!(extend(found(&[2, 3, 4], 0, 5), 2..5, 1), (3, 1, vec![]));
}

#[test]
fn batch_size_settles_at_the_transfer_time() {
    let round_trip = Duration::from_millis(500);
    let mut sizer = BatchSizer { bytes: BATCH_BYTES_FIRST, round_trip, bandwidth: None };
    for bytes_per_ms in [32, 4] {
        for _ in 0..5 {
            let transfer = Duration::from_millis((sizer.bytes / bytes_per_ms) as u64);
            sizer.observe(sizer.bytes, round_trip + transfer);
        }
        assert_eq!(sizer.bytes, 750 * bytes_per_ms);
    }
    sizer.set_bandwidth(None);
    assert_eq!(sizer.bytes, 3_000);
    sizer.set_bandwidth(Some(2_048));
    assert_eq!(sizer.bytes, 1_024);
}

#[test]
fn batch_stays_within_the_limits_of_a_frame() {
    let record_bytes = size_bound(&Subject::NONE, &Record::default());
    for (step, encoded_bytes_max, records) in
        [(1, 1 << 30, RECORDS_MAX), (2, 1 << 30, RUNS_MAX), (1, 3 * record_bytes, 3)]
    {
        let offsets: Vec<_> = (0..5_000).step_by(step).collect();
        let mut batch = Batch { encoded_bytes_max, ..Batch::default() };

        batch.extend(found(&offsets, 0, 5_000), 0..u64::MAX, usize::MAX);

        assert_eq!(batch.records.len(), records);
    }
}

#[test]
fn batch_does_not_count_skipped_offsets() {
    let mut batch = Batch { skipped: vec![2..4, 6..9], ..Batch::default() };

    batch.add_dropped(0..8);

    assert_eq!(batch.dropped.ranges, [0..2, 4..6]);
}

#[test]
fn batch_size_at_most_doubles_and_ignores_a_small_fast_upload() {
    let mut sizer = BatchSizer { bytes: 8_000, round_trip: Duration::ZERO, bandwidth: None };
    for (sent, elapsed_ms, expected) in [(3_999, 1, 8_000), (4_000, 1, 16_000), (100, 751, 512)] {
        sizer.observe(sent, Duration::from_millis(elapsed_ms));
        assert_eq!(sizer.bytes, expected);
    }
}
