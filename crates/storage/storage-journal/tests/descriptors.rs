//! Tests the engine at the file descriptor limit. The limit applies to the whole process, so this
//! test has its own binary.

use std::sync::Arc;

use bytes::Bytes;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use storage::{Op, SubmitError, WriteBatch, WriteMode, suite};
use storage_journal::vfs::RealFs;
use storage_journal::{JournalEngine, Options};

fn put() -> WriteBatch {
    let key = Bytes::from_static(b"k");
    let value = Bytes::from(vec![7; 3_000]);
    WriteBatch { ops: vec![Op::Put { table: "one", key, value }], mode: WriteMode::Durable }
}

#[test]
fn writes_fail_at_descriptor_limit_and_resume_afterwards() {
    let dir = std::env::temp_dir().join(format!("descriptors-{}", std::process::id()));
    let files = Arc::new(RealFs::open(&dir).expect("creates the directory"));
    let options = Options { seed: 1, segment_bytes: 64 << 10, ..Options::default() };
    let journal = JournalEngine::open_inline(files, options).expect("opens");
    let limit = getrlimit(Resource::Nofile);
    let allow = |current| {
        let changed = Rlimit { current, maximum: limit.maximum };
        setrlimit(Resource::Nofile, changed).expect("within the maximum");
    };
    // Fill more than half a segment, which starts the preallocation of free segments.
    for _ in 0..10 {
        suite::commit(&journal, put()).expect("space");
    }
    allow(Some(0));
    let rejected = (0..1_000).find_map(|_| suite::commit(&journal, put()).err());
    allow(limit.current);
    assert_eq!(rejected, Some(SubmitError::Full), "writes fail once the free segments are used up");
    suite::commit(&journal, put()).expect("files can be opened again");
    drop(journal);
    let _ = std::fs::remove_dir_all(&dir);
}
