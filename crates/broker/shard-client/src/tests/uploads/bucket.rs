//! A bucket whose requests can fail or wait, and an engine that leases and downloads its objects.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use bytes::Bytes;
use model::filter::Filter;
use model::subject::Subject;
use storage::batch::BatchHeader;
use storage::memory::MemoryEngine;
use storage::{
    Body, Bounds, CommitCallback, DownloadCallback, DownloadedObject, Engine, EngineStats,
    IndexMemory, Isolation, LogId, ObjectLease, Offset, Op, ProducerStatus, ReadError, ReadLimits,
    Reference, RetentionPolicy, StoredBatch, StoredCursor, SubjectSpan, Table, WriteBatch,
};

use crate::{UploadCallback, UploadStore};

pub(super) const LEASE: Duration = Duration::from_secs(60);

/// The fate of a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Fault {
    #[default]
    None,
    /// It fails, although an upload takes effect.
    Fail,
    /// It succeeds with [`Bucket::finish_delayed`].
    Delay,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) objects: BTreeMap<String, Bytes>,
    pub(super) put_fault: Fault,
    pub(super) get_fault: Fault,
    pub(super) puts: usize,
    pub(super) gets: usize,
    pub(super) refuses_leases: bool,
    /// The timestamp of each appended batch, and whether it could have got a placeholder.
    pub(super) appended: Vec<(i64, bool)>,
    /// The contents of the objects that the leader holds.
    registered: Vec<Weak<Bytes>>,
    leased: BTreeSet<u64>,
    last_id: u64,
    delayed: Vec<Box<dyn FnOnce() + Send>>,
}

#[derive(Clone, Default)]
pub(super) struct Bucket(Arc<Mutex<State>>);

model::opaque_debug!(Bucket);

impl Bucket {
    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    /// Returns the number of objects that the leader holds.
    pub(super) fn registered(&self) -> usize {
        self.state().registered.iter().filter(|it| it.strong_count() > 0).count()
    }

    pub(super) fn finish_delayed(&self) {
        let delayed = std::mem::take(&mut self.state().delayed);
        delayed.into_iter().for_each(|finish| finish());
    }

    fn run(&self, fault: Fault, request: impl FnOnce() + Send + 'static) {
        match fault {
            Fault::None | Fault::Fail => request(),
            Fault::Delay => self.state().delayed.push(Box::new(request)),
        }
    }
}

/// The bucket as one node reaches it.
#[derive(Debug)]
pub(super) struct Store {
    pub(super) bucket: Bucket,
    pub(super) key_id: Option<u32>,
}

impl UploadStore for Store {
    fn key_id(&self) -> Option<u32> {
        self.key_id
    }

    fn put(&self, name: &str, batches: Vec<Bytes>, done: UploadCallback) {
        self.bucket.state().puts += 1;
        let fault = self.bucket.state().put_fault;
        let bucket = self.bucket.clone();
        let name = name.to_owned();
        self.bucket.run(fault, move || {
            let replaced = bucket.state().objects.insert(name, batches.concat().into());
            assert!(replaced.is_none(), "a name is used once");
            done(if fault == Fault::Fail { Err("no answer".to_owned()) } else { Ok(()) });
        });
    }

    fn delete(&self, name: &str) {
        self.bucket.state().objects.remove(name);
    }
}

#[derive(Debug)]
pub(super) struct LeasingEngine {
    pub(super) inner: MemoryEngine,
    pub(super) bucket: Bucket,
}

macro_rules! delegate {
    ($(fn $name:ident($($argument:ident: $type:ty),*) $(-> $result:ty)?;)*) => {
        $(fn $name(&self, $($argument: $type),*) $(-> $result)? {
            self.inner.$name($($argument),*)
        })*
    };
}

impl Engine for LeasingEngine {
    fn submit(&self, write: WriteBatch, done: CommitCallback) {
        for op in &write.ops {
            if let Op::Append(storage::Append { body: Body::Batch { bytes, .. }, .. }) = op {
                let mut state = self.bucket.state();
                let mut contents = state.registered.iter().filter_map(Weak::upgrade);
                let is_slice = contents.any(|it| it.as_ptr_range().contains(&bytes.as_ptr()));
                state
                    .appended
                    .push((BatchHeader::decode(bytes).unwrap().max_timestamp_ms, is_slice));
            }
        }
        self.inner.submit(write, done);
    }

    fn lease_objects(&self) -> Option<ObjectLease> {
        let mut state = self.bucket.state();
        if state.refuses_leases {
            return None;
        }
        let ids = state.last_id + 1..=state.last_id + 64;
        state.last_id = *ids.end();
        state.leased.extend(ids.clone());
        Some(ObjectLease { objects: ids.map(|id| (id, id.to_string())).collect(), duration: LEASE })
    }

    fn download_staged(&self, object: u64, length: u32, done: DownloadCallback) {
        let mut state = self.bucket.state();
        state.gets += 1;
        let fault = state.get_fault;
        let is_usable = state.leased.remove(&object) && fault != Fault::Fail;
        let content = state.objects.get(&object.to_string()).map(|it| Bytes::copy_from_slice(it));
        drop(state);

        let bucket = self.bucket.clone();
        self.bucket.run(fault, move || match content {
            Some(content) if is_usable && content.len() == length as usize => {
                let registration = Arc::new(content.clone());
                bucket.state().registered.push(Arc::downgrade(&registration));
                done(Ok(DownloadedObject { content, registration: Box::new(registration) }));
            }
            Some(_) | None => done(Err("it is not available".to_owned())),
        });
    }

    delegate! {
        fn read(log: LogId, from: Offset, limits: ReadLimits) -> Result<Vec<StoredBatch>, ReadError>;
        fn read_isolated(log: LogId, from: Offset, max_bytes: usize, isolation: Isolation)
            -> Result<Vec<StoredBatch>, ReadError>;
        fn producers(log: LogId) -> Vec<ProducerStatus>;
        fn bounds(log: LogId) -> Option<Bounds>;
        fn seek_isolated(log: LogId, timestamp_ms: i64, isolation: Isolation)
            -> Result<Option<(Offset, i64)>, ReadError>;
        fn last(log: LogId, filter: &Filter) -> Result<Option<Offset>, ReadError>;
        fn next(log: LogId, filter: &Filter, from: Offset) -> Result<Option<Offset>, ReadError>;
        fn count(log: LogId, filter: &Filter, range: Range<Offset>) -> Result<u64, ReadError>;
        fn offsets(log: LogId, filter: &Filter, range: Range<Offset>, limit: usize)
            -> Result<Vec<Offset>, ReadError>;
        fn subject(log: LogId, subject: &Subject) -> Result<Option<SubjectSpan>, ReadError>;
        fn subjects(log: LogId, filter: &Filter, after: Option<&Subject>, limit: usize)
            -> Result<Vec<(Subject, SubjectSpan)>, ReadError>;
        fn subject_count(log: LogId) -> Result<u64, ReadError>;
        fn last_appended(log: LogId, filter: &Filter, range: Range<Offset>)
            -> Result<Option<Offset>, ReadError>;
        fn is_partly_trimmed(log: LogId, subject: &Subject) -> bool;
        fn appended_since(log: LogId, clock_ms: i64) -> Result<Offset, ReadError>;
        fn clock_ms() -> i64;
        fn deleted(log: LogId, range: Range<Offset>, limit: usize) -> Vec<Range<Offset>>;
        fn retention(log: LogId) -> Option<RetentionPolicy>;
        fn get(table: Table, key: &[u8]) -> Option<Bytes>;
        fn scan(table: Table, from: &[u8], limit: usize) -> Vec<(Bytes, Bytes)>;
        fn cursors(from: &[u8], limit: usize) -> Vec<StoredCursor>;
        fn acked_offsets(log: LogId) -> Option<Vec<Range<Offset>>>;
        fn refs(queue: LogId, from: u64, limit: usize) -> Vec<Reference>;
        fn stats() -> EngineStats;
        fn pending_bytes() -> u64;
        fn index_memory(tenant: u32) -> IndexMemory;
        fn close();
    }
}
