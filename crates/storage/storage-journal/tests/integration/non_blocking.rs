//! Queries on a thread that must not wait for the disk (ADR 46), and reads of several WAL frames.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use model::filter::Filter;
use model::subject::Subject;
use storage::{
    Append, Body, Engine, LogId, NonBlocking, Op, ReadError, ReadLimits, StoredRecord, WriteBatch,
    WriteMode, allow_blocking, batch, suite,
};
use storage_journal::sim::SimFs;
use storage_journal::vfs::{RealFs, Vfs};
use storage_journal::{JournalEngine, Options};

const LOG: LogId = LogId(1);
const RECORDS: u64 = 100;
const ONE: ReadLimits = ReadLimits { max_bytes: 1, include_pinned: false };

/// Returns an engine without a tail cache, whose oldest records are in data files.
fn filled(vfs: Arc<dyn Vfs>) -> JournalEngine {
    let options = Options {
        segment_bytes: 64 << 10,
        flush_threshold_segments: 2,
        flush_bytes_per_second: 0,
        tail_cache_bytes: 0,
        ..Options::default()
    };
    let journal = JournalEngine::open_inline(vfs, options).expect("a healthy disk");
    let commit = |op| suite::commit(&journal, WriteBatch { ops: vec![op], mode: WriteMode::Async });
    commit(Op::CreateLog { log: LOG, mode: WriteMode::Async, first: 0 }).expect("space");
    for _ in 0..RECORDS {
        // The record has no key, no value and no headers.
        let tail = Bytes::from_static(&[1, 1, 0]);
        let body = Body::Record(StoredRecord { subject: subject(), timestamp_ms: 1, tail });
        let append = Append { log: LOG, body, targets: Vec::new(), dedup_id: None, rules: None };
        commit(Op::Append(append)).expect("space");
        while journal.maintain() {}
    }
    journal
}

fn subject() -> Subject {
    Subject::from_canonical(Bytes::from_static(b"a")).expect("valid")
}

fn first_base(journal: &JournalEngine, from: u64) -> Result<u64, ReadError> {
    Ok(journal.read(LOG, from, ONE)?[0].base)
}

#[test]
fn non_blocking_query_reads_no_file_and_blocking_query_succeeds() {
    let sim = SimFs::new(1);
    let journal = filled(Arc::new(sim.clone()));
    let filter = Filter::literal(&subject());
    let before = sim.counts();
    let _scope = NonBlocking::enter();
    let errors = [
        journal.read(LOG, 0, ONE).err(),
        journal.read(LOG, RECORDS - 1, ONE).err(),
        journal.seek(LOG, 0).err(),
        journal.next(LOG, &filter, 0).err(),
        journal.offsets(LOG, &filter, 0..RECORDS, 1).err(),
        journal.appended_since(LOG, i64::MIN).err(),
    ];
    assert!(errors.iter().all(|error| *error == Some(ReadError::NotResident)), "{errors:?}");
    assert!(journal.read(LOG, RECORDS, ONE).is_ok_and(|batches| batches.is_empty()));
    assert_eq!(sim.counts().reads, before.reads);
    assert_eq!(allow_blocking(|| first_base(&journal, 0)), Ok(0));
    assert_eq!(journal.next(LOG, &filter, 0), Ok(Some(0)), "the index is resident now");
}

#[test]
fn damage_in_the_page_cache_is_quarantined_only_by_a_blocking_read() {
    let dir = std::env::temp_dir().join(format!("non-blocking-{}", std::process::id()));
    let files = Arc::new(RealFs::open(&dir).expect("a directory"));
    let journal = filled(files.clone());
    let _scope = NonBlocking::enter();
    assert_eq!(allow_blocking(|| first_base(&journal, 0)), Ok(0));
    let pack = files.list("").expect("a list").into_iter().find(|name| name.ends_with(".pack"));
    let pack = files.open(&pack.expect("a flush has run")).expect("a file");
    // Some file systems, such as tmpfs, cannot read without blocking.
    let is_supported = pack.read_cached(64, 1).is_ok();
    assert_eq!(first_base(&journal, 0).is_ok(), is_supported);
    pack.pwrite(b"damage", 100).expect("space");
    assert_eq!(first_base(&journal, 0), Err(ReadError::NotResident));
    assert!(journal.damage().is_empty());
    assert!(allow_blocking(|| first_base(&journal, 0)).is_ok_and(|base| base > 0));
    assert_eq!(journal.damage().len(), 1);
    std::fs::remove_dir_all(dir).expect("a directory");
}

#[test]
fn adjacent_wal_frames_take_one_read_and_damage_loses_only_one_of_them() {
    let sim = SimFs::new(1);
    let options = Options { segment_bytes: 1 << 20, tail_cache_bytes: 0, ..Options::default() };
    let journal = JournalEngine::open_inline(Arc::new(sim.clone()), options).expect("a disk");
    let commit = |op| suite::commit(&journal, WriteBatch { ops: vec![op], mode: WriteMode::Async });
    commit(Op::CreateLog { log: LOG, mode: WriteMode::Async, first: 0 }).expect("space");
    for letter in b'a'..=b'e' {
        let mut tail = BytesMut::new();
        batch::put_varint(&mut tail, -1);
        batch::put_varint(&mut tail, 10_000);
        tail.extend_from_slice(&[letter; 10_000]);
        batch::put_varint(&mut tail, 0);
        let record = StoredRecord { subject: subject(), timestamp_ms: 1, tail: tail.freeze() };
        let body = Body::Record(record);
        let targets = Vec::new();
        let append = Append { log: LOG, body, targets, dedup_id: None, rules: None };
        commit(Op::Append(append)).expect("space");
    }
    let bases = || {
        let read = journal.read(LOG, 0, ReadLimits { max_bytes: 1 << 20, ..ONE });
        read.expect("readable").iter().map(|batch| batch.base).collect::<Vec<_>>()
    };
    let before = sim.counts().reads;
    assert_eq!((bases(), sim.counts().reads - before), (vec![0, 1, 2, 3, 4], 1));
    let mut segments = sim.list("").expect("a list").into_iter().filter(|n| n.ends_with(".seg"));
    assert!(segments.any(|name| {
        let bytes = sim.contents(&name).expect("a file");
        let at = bytes.windows(100).position(|window| window == [b'c'; 100]);
        at.is_some_and(|at| sim.flip_bit(&name, at, 0))
    }));
    assert_eq!((bases(), journal.damage().len()), (vec![0, 1, 3, 4], 1));
}
