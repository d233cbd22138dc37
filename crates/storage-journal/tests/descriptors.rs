//! A process that may open no more files. Its limit counts for all threads, so this test is alone.

use std::sync::Arc;

use bytes::Bytes;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use storage::{Op, SubmitError, WriteBatch, WriteMode, suite};
use storage_journal::vfs::RealFs;
use storage_journal::{JournalEngine, Options};

fn put() -> WriteBatch {
    let (key, value) = (Bytes::from_static(b"k"), Bytes::from(vec![7; 3_000]));
    WriteBatch { ops: vec![Op::Put { table: "one", key, value }], mode: WriteMode::Durable }
}

#[test]
fn a_log_that_may_open_no_file_refuses_writes_until_it_may() {
    let dir = std::env::temp_dir().join(format!("descriptors-{}", std::process::id()));
    let files = Arc::new(RealFs::open(&dir).expect("a folder"));
    let options = Options { seed: 1, segment_bytes: 64 << 10, ..Options::default() };
    let journal = JournalEngine::open_inline(files, options).expect("opens");
    let limit = getrlimit(Resource::Nofile);
    let allow = |current| {
        let changed = Rlimit { current, maximum: limit.maximum };
        setrlimit(Resource::Nofile, changed).expect("within the maximum");
    };
    // Beyond half a segment free ones are made, so that there are some to go on with.
    for _ in 0..10 {
        suite::commit(&journal, put()).expect("space");
    }
    allow(Some(0));
    let rejected = (0..1_000).find_map(|_| suite::commit(&journal, put()).err());
    allow(limit.current);
    assert_eq!(rejected, Some(SubmitError::Full), "once they are used up");
    suite::commit(&journal, put()).expect("files can be opened again");
    drop(journal);
    let _ = std::fs::remove_dir_all(&dir);
}
