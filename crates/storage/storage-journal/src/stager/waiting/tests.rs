//! Tests the order, the limits and the outages of waiting writes.

use bytes::Bytes;
use storage::{Append, Body, StoredRecord, WriteMode};

use super::*;
use crate::objects::SimStore;
use crate::tier::{ObjectTier, TierOptions};

const DELAY: Duration = Duration::from_millis(250);
const TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const WRITE_BYTES: usize = 1_000;

/// The waiting writes with a clock. They have room for four writes, and an object for three.
struct Fixture {
    waiting: WaitingWrites,
    tier: &'static ObjectTier,
    now: Instant,
}

impl Fixture {
    fn new() -> Self {
        let tier = ObjectTier::new(Arc::new(SimStore::default()), TierOptions::default());
        tier.staged.set_ids(1, 1..100);
        let options = StagingOptions {
            delay: DELAY,
            timeout: TIMEOUT,
            object_bytes: 3 * WRITE_BYTES,
            ..StagingOptions::default()
        };
        let waiting = WaitingWrites::new(options, RETRY_INTERVAL, 4 * WRITE_BYTES);
        Self { waiting, tier: Box::leak(Box::new(tier)), now: Instant::now() }
    }

    /// Returns the description of the write if it does not wait.
    fn submit(&mut self, write: Write) -> Option<String> {
        self.waiting.submit(write, self.now).as_ref().map(describe)
    }

    fn poll_after(&mut self, time: Duration) -> Option<DueUpload> {
        self.now += time;
        self.waiting.poll(self.now)
    }

    fn succeed(&mut self, DueUpload { set, draft }: DueUpload) {
        let (content, layout) = draft.unwrap_or_default().encode(0);
        let object = self.tier.open_staged(content.len() as u32).unwrap();
        self.waiting.on_upload_ended(set, UploadOutcome::Stored(object, layout), self.now);
    }

    fn fail(&mut self, upload: &DueUpload) {
        self.waiting.on_upload_ended(upload.set, UploadOutcome::Failed("down".into()), self.now);
    }

    fn ready(&mut self) -> Vec<String> {
        let writes = std::iter::from_fn(|| self.waiting.take_ready()).flatten();
        writes.map(|write| describe(&write)).collect()
    }
}

/// Names the log and the route of a write's payload.
fn describe(write: &Write) -> String {
    let Some(Payload { log, destination, .. }) = write.payloads.first() else {
        return "other".to_owned();
    };
    match destination {
        Destination::Staged(..) => format!("{} staged", log.0),
        Destination::Replicated(reason) => format!("{} {}", log.0, reason.label()),
        Destination::Bucket | Destination::Drafted(_) => panic!("the write has no route"),
    }
}

fn write_of(ops: Vec<Op>, can_wait: bool) -> Write {
    let batch = WriteBatch { ops, mode: WriteMode::Durable };
    Write { batch, done: Box::new(drop), payloads: Vec::new(), bytes: 0, can_wait }
}

fn append_with(log: u64, destination: Destination) -> Write {
    let log = LogId(log);
    let tail = Bytes::from(vec![0; WRITE_BYTES]);
    let body = Body::Record(StoredRecord { subject: Default::default(), timestamp_ms: 0, tail });
    let append = Append { log, body, targets: Vec::new(), dedup_id: None, rules: None };
    let payloads = vec![Payload { op: 0, log, bytes: WRITE_BYTES as u64, destination }];
    Write { payloads, bytes: WRITE_BYTES, ..write_of(vec![Op::Append(append)], true) }
}

fn append(log: u64) -> Write {
    append_with(log, Destination::Bucket)
}

fn marker(log: u64) -> Write {
    append_with(log, Destination::Replicated(PayloadRoute::SmallBatch))
}

fn trim(log: u64, can_wait: bool) -> Write {
    write_of(vec![Op::Trim { log: LogId(log), first: 1 }], can_wait)
}

#[test]
fn upload_starts_after_the_delay_or_with_a_full_object() {
    let mut fixture = Fixture::new();
    fixture.submit(append(1));
    assert_eq!(fixture.waiting.deadline(), Some(fixture.now + DELAY));
    assert!(fixture.poll_after(DELAY / 2).is_none());
    assert!(fixture.poll_after(DELAY / 2).is_some());

    (0..3).for_each(|log| assert_eq!(fixture.submit(append(log)), None));
    assert!(fixture.poll_after(Duration::ZERO).is_some());
}

#[test]
fn sets_become_ready_in_order_and_a_marker_follows_the_last_batch_of_its_log() {
    let mut fixture = Fixture::new();
    fixture.submit(append(1));
    let first = fixture.poll_after(DELAY).unwrap();
    fixture.submit(append(2));
    let second = fixture.poll_after(DELAY).unwrap();
    assert_eq!(fixture.submit(marker(1)), None);
    assert_eq!(fixture.submit(trim(2, true)), None);
    assert_eq!(fixture.submit(marker(3)).as_deref(), Some("3 small_batch"));

    fixture.succeed(second);
    assert!(fixture.ready().is_empty());
    fixture.succeed(first);
    assert_eq!(fixture.ready(), ["1 staged", "1 small_batch", "2 staged", "other"]);
    assert_eq!((fixture.waiting.bytes(), fixture.waiting.deadline()), (0, None));
}

#[test]
fn write_that_cannot_wait_ends_only_the_waits_up_to_its_conflict() {
    let mut fixture = Fixture::new();
    let uploads = [1, 2, 3].map(|log| {
        fixture.submit(append(log));
        fixture.poll_after(DELAY).unwrap()
    });

    assert!(fixture.submit(trim(4, false)).is_some() && fixture.ready().is_empty());
    assert!(fixture.submit(trim(2, false)).is_some());
    assert_eq!(fixture.ready(), ["1 conflict", "2 conflict"]);
    uploads.into_iter().for_each(|upload| fixture.succeed(upload));
    assert_eq!(fixture.ready(), ["3 staged"]);
}

#[test]
fn barrier_ends_all_waits() {
    let mut fixture = Fixture::new();
    fixture.submit(append(1));

    assert!(fixture.submit(write_of(Vec::new(), false)).is_some());
    assert_eq!(fixture.ready(), ["1 conflict"]);
}

#[test]
fn write_beyond_the_memory_limit_is_replicated_after_those_of_its_log() {
    let mut fixture = Fixture::new();
    (1..=4).for_each(|log| assert_eq!(fixture.submit(append(log)), None));

    assert_eq!(fixture.submit(append(5)).as_deref(), Some("5 memory"));
    assert!(fixture.ready().is_empty());
    assert_eq!(fixture.submit(append(1)).as_deref(), Some("1 memory"));
    assert_eq!(fixture.ready(), ["1 memory", "2 memory", "3 memory"]);
    assert_eq!(fixture.waiting.bytes(), WRITE_BYTES);
}

#[test]
fn slow_upload_begins_an_outage_that_its_late_success_does_not_end() {
    let mut fixture = Fixture::new();
    fixture.submit(append(1));
    let slow = fixture.poll_after(DELAY).unwrap();
    fixture.now += TIMEOUT;
    fixture.submit(append(2));

    assert!(fixture.poll_after(Duration::ZERO).is_none());
    assert_eq!(fixture.ready(), ["1 slow_store", "2 slow_store"]);
    fixture.succeed(slow);
    assert_eq!(fixture.submit(append(1)).as_deref(), Some("1 slow_store"));
}

#[test]
fn tests_of_the_store_back_off_and_their_success_ends_the_outage() {
    let mut fixture = Fixture::new();
    fixture.submit(append(1));
    let mut upload = fixture.poll_after(DELAY).unwrap();

    for intervals in [1, 2, 4, 8, 8] {
        fixture.fail(&upload);
        assert_eq!(fixture.waiting.lasting_error().is_some(), intervals >= 4);
        assert_eq!(fixture.waiting.deadline(), Some(fixture.now + RETRY_INTERVAL * intervals));
        upload = fixture.poll_after(RETRY_INTERVAL * intervals).unwrap();
        assert!(upload.draft.is_none());
    }

    fixture.succeed(upload);
    assert_eq!(fixture.ready(), ["1 slow_store"]);
    assert_eq!((fixture.waiting.lasting_error(), fixture.waiting.deadline()), (None, None));
    assert_eq!(fixture.submit(append(1)), None);
}
