//! The memory of reads that return large batches, from the WAL, from data files and from objects.

#![allow(clippy::unwrap_used, reason = "a failed step fails the test")]

use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::BytesMut;
use model::budget::{MemoryAccount, MemoryBudget};
use model::subject::Subject;
use storage::{
    Append, Body, Downloads, Engine, LogId, NonBlocking, Op, ReadAccount, ReadError, ReadLimits,
    StoredRecord, WriteBatch, WriteMode, batch, suite,
};
use storage_journal::objects::SimStore;
use storage_journal::random::Random;
use storage_journal::sim::SimFs;
use storage_journal::tier::{ObjectTier, TierOptions};
use storage_journal::{JournalEngine, Options};

const LOG: LogId = LogId(1);
const RECORDS: u64 = 5;
const VALUE_BYTES: usize = 3 << 20;
const CACHE_BYTES: u64 = 1 << 20;
const ONE: ReadLimits = ReadLimits { max_bytes: 1, include_pinned: false };

fn options(tier: Option<&'static ObjectTier>) -> Options {
    Options {
        segment_bytes: 4 << 20,
        flush_threshold_segments: 2,
        flush_bytes_per_second: 0,
        tail_cache_bytes: 0,
        tier,
        ..Options::default()
    }
}

fn tier() -> &'static ObjectTier {
    let options = TierOptions {
        local_max_age_ms: Some(0),
        cache_bytes: CACHE_BYTES,
        new_namespace: 1,
        ..TierOptions::default()
    };
    Box::leak(Box::new(ObjectTier::new(Arc::new(SimStore::default()), options)))
}

/// Returns an engine with records that shrink to a third. It has not flushed them yet.
fn filled(disk: &SimFs, options: Options) -> Arc<JournalEngine> {
    let journal = JournalEngine::open_inline(Arc::new(disk.clone()), options).unwrap();
    let commit =
        |op| suite::commit(&journal, WriteBatch { ops: vec![op], mode: WriteMode::Durable });
    commit(Op::CreateLog { log: LOG, mode: WriteMode::Durable, first: 0 }).unwrap();

    let mut value = Random::new(1).bytes(VALUE_BYTES / 3);
    value.resize(VALUE_BYTES, 0);
    let mut tail = BytesMut::new();
    batch::put_varint(&mut tail, -1);
    batch::put_varint(&mut tail, VALUE_BYTES.try_into().unwrap());
    tail.extend_from_slice(&value);
    batch::put_varint(&mut tail, 0);

    let subject = Subject::from_canonical("a".into()).unwrap();
    let record = StoredRecord { subject, timestamp_ms: 1, tail: tail.freeze() };
    for _ in 0..RECORDS {
        let body = Body::Record(record.clone());
        let append = Append { log: LOG, body, targets: Vec::new(), dedup_id: None, rules: None };
        commit(Op::Append(append)).unwrap();
    }
    Arc::new(journal)
}

/// Returns an engine whose first record is only in an object.
fn evicted(tier: &'static ObjectTier) -> Arc<JournalEngine> {
    let journal = filled(&SimFs::new(1), options(Some(tier)));
    let mut uploader = journal.uploader(journal.clone()).unwrap();
    for _ in 0..3 {
        while journal.maintain() | uploader.step().unwrap() {}
    }
    journal
}

/// Returns the bytes that the read of the first record is charged with at its end.
fn charged_bytes(journal: &JournalEngine) -> usize {
    let account = Arc::<MemoryAccount>::default();
    let charge = ReadAccount::new(Arc::default(), account.clone()).begin(0);
    let _batches = charge.scope().run(|| journal.read(LOG, 0, ONE)).unwrap();
    account.usage() as usize
}

#[test]
fn read_is_charged_with_its_decompressed_size_wherever_the_batch_is() {
    let expected = VALUE_BYTES..VALUE_BYTES + 1_000;
    let local = filled(&SimFs::new(1), options(None));
    assert!(expected.contains(&charged_bytes(&local)));
    while local.maintain() {}
    assert!(expected.contains(&charged_bytes(&local)));

    let tier = tier();
    assert!(expected.contains(&charged_bytes(&evicted(tier))));
    assert!(tier.cached_bytes() > 0, "the batch was downloaded");
}

#[test]
fn large_batch_is_not_resident_even_if_it_is_cached() {
    let journal = evicted(tier());
    journal.read(LOG, 0, ONE).unwrap();
    let _scope = NonBlocking::enter();
    assert_eq!(journal.read(LOG, 0, ONE).err(), Some(ReadError::NotResident));
}

#[test]
fn fetches_start_no_download_while_they_hold_the_whole_cache() {
    let tier = tier();
    let journal = evicted(tier);
    let fetch = |offset| Downloads::collect(1, || journal.read(LOG, offset, ONE).map(drop));
    let _fetches = [0, 1, 2].map(fetch);
    assert!((CACHE_BYTES..2 * CACHE_BYTES).contains(&tier.cached_bytes()));
}

#[test]
fn reads_that_exceed_the_budget_run_one_after_the_other() {
    let disk = SimFs::new(1);
    filled(&disk, options(None)).close();
    let journal = Arc::new(JournalEngine::open(Arc::new(disk), options(None)).unwrap());
    let account = Arc::new(MemoryAccount::new(Arc::new(MemoryBudget::new(1 << 20))));
    let reads = ReadAccount::new(Arc::default(), account.clone());

    // There are more reads than threads in the pool.
    let (sender, events) = mpsc::channel();
    for _ in 0..20 {
        let reader = journal.clone();
        let charge = reads.begin(0);
        let sender = sender.clone();
        journal.load(Box::new(move || {
            let batches = charge.scope().run(|| reader.read(LOG, 0, ONE));
            sender.send((batches.unwrap(), charge)).unwrap();
        }));
    }
    for _ in 0..20 {
        let _event = events.recv_timeout(Duration::from_secs(60)).unwrap();
        assert!((VALUE_BYTES..2 * VALUE_BYTES).contains(&(account.usage() as usize)));
    }
    journal.close();
}
