//! The conformance suite, recovery without a clean shutdown, and reads that must not block.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{fs, process};

use bytes::Bytes;
use model::record::{Address, Record};
use model::subject::Subject;
use storage::suite::{self, Generator, Model, Shutdown, commit};
use storage::{
    Append, Body, Engine, LogId, NonBlocking, Op, ReadError, ReadLimits, StoredRecord, WriteBatch,
    WriteMode,
};
use storage_journal::Options;
use storage_rocksdb::RocksDbEngine;

/// A directory that is deleted at the end of a test.
struct Scratch(PathBuf);

impl Scratch {
    fn new(test: &str) -> Self {
        let path = std::env::temp_dir().join(format!("robust-rocksdb-{}-{test}", process::id()));
        fs::create_dir_all(&path).expect("the directory can be created");
        Self(path)
    }

    fn path(&self, number: u64) -> PathBuf {
        self.0.join(number.to_string())
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        fs::remove_dir_all(&self.0).expect("the directory can be deleted");
    }
}

/// Opens an engine that writes a checkpoint after every few groups.
fn open(path: &Path) -> Arc<dyn Engine> {
    let options = Options { checkpoint_rows: 12, ..Options::default() };
    Arc::new(RocksDbEngine::open(path, options).expect("the engine opens"))
}

#[test]
fn rocksdb_engine_passes_conformance_suite() {
    let scratch = Scratch::new("suite");
    let next = AtomicU64::new(0);
    suite::run(|| open(&scratch.path(next.fetch_add(1, Ordering::Relaxed))));
}

#[test]
fn rocksdb_engine_keeps_data_across_restarts() {
    let scratch = Scratch::new("restart");
    suite::restart(|number| open(&scratch.path(number)));
}

#[test]
fn rocksdb_engine_recovers_from_a_copy_of_its_open_files() {
    let scratch = Scratch::new("crash");
    for seed in 0..10 {
        let mut model = Model::default();
        let mut generator = Generator::new(seed);
        for round in 0..4 {
            let path = scratch.path(seed * 10 + round);
            let next = scratch.path(seed * 10 + round + 1);
            let engine = open(&path);
            model.stop(engine.as_ref(), Shutdown::Unclean);
            assert_eq!(model.difference(engine.as_ref()), None, "seed {seed} round {round}");
            for _ in 0..60 {
                let write = generator.write(&model);
                let expected = model.apply(&write);
                assert_eq!(commit(engine.as_ref(), write), expected);
            }
            copy_database(&path, &next);
        }
    }
}

/// Copies a database as a killed process leaves it, after its background compactions.
fn copy_database(from: &Path, to: &Path) {
    let list = || {
        let files = fs::read_dir(from).expect("the directory exists").flatten();
        files
            .map(|file| (file.file_name(), file.metadata().map(|metadata| metadata.len()).ok()))
            .collect::<Vec<_>>()
    };
    loop {
        fs::create_dir(to).expect("the directory can be created");
        let files = list();
        let is_copied =
            files.iter().all(|(name, _)| fs::copy(from.join(name), to.join(name)).is_ok());
        if is_copied && list() == files {
            return;
        }
        fs::remove_dir_all(to).expect("the directory can be deleted");
    }
}

const LOG: LogId = LogId(1);

fn write(engine: &dyn Engine, op: Op) {
    commit(engine, WriteBatch { ops: vec![op], mode: WriteMode::Durable })
        .expect("the write is valid");
}

/// Creates a database whose log has one record.
fn create_with_record(path: &Path) {
    let engine = open(path);
    write(engine.as_ref(), Op::CreateLog { log: LOG, mode: WriteMode::Durable, first: 0 });
    let tail = storage::record::encode(&Address::Queue(Bytes::from("q")), &Record::default());
    let body = Body::Record(StoredRecord { subject: Subject::NONE, timestamp_ms: 1, tail });
    let append = Append { log: LOG, body, targets: Vec::new(), dedup_id: None, rules: None };
    write(engine.as_ref(), Op::Append(append));
}

#[test]
fn read_is_not_resident_until_a_blocking_read_has_cached_it() {
    let scratch = Scratch::new("resident");
    create_with_record(&scratch.path(0));
    let engine = open(&scratch.path(0));
    let limits = ReadLimits { max_bytes: 1, include_pinned: false };
    let read = || engine.read(LOG, 0, limits).map(|batches| batches.len());
    let _scope = NonBlocking::enter();
    assert_eq!(read(), Err(ReadError::NotResident));
    assert_eq!(storage::allow_blocking(read), Ok(1));
    assert_eq!(read(), Ok(1));
}

#[test]
fn trimmed_batch_is_deleted_from_the_database() {
    let scratch = Scratch::new("trim");
    let path = scratch.path(0);
    let count_batches = || {
        let db = rocksdb::DB::open_cf(&rocksdb::Options::default(), &path, ["batches"]).unwrap();
        db.iterator_cf(db.cf_handle("batches").unwrap(), rocksdb::IteratorMode::Start).count()
    };
    create_with_record(&path);
    assert_eq!(count_batches(), 1);
    write(open(&path).as_ref(), Op::Trim { log: LOG, first: 1 });
    assert_eq!(count_batches(), 0);
}

#[test]
fn database_of_an_older_format_is_refused_and_left_unchanged() {
    let scratch = Scratch::new("older-format");
    let path = scratch.path(0);
    rocksdb::DB::open_default(&path).expect("created").put(b"m", [1_u8]).expect("written");
    let files = || {
        let paths = fs::read_dir(&path).expect("listed").map(|file| file.expect("listed").path());
        BTreeMap::from_iter(paths.map(|path| (path.clone(), fs::read(path).expect("readable"))))
    };
    let before = files();
    let opened = RocksDbEngine::open(&path, Options::default());
    assert!(opened.is_err_and(|error| error.to_string().contains("another server version")));
    assert!(files() == before, "the directory has changed");
}
