//! Runs the conformance cases on logs that are bucket streams (ADR 176).

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use model::filter::Filter;
use model::subject::Subject;

use crate::delegate::{delegate, delegate_log_methods};
use crate::engine::{
    Bounds, CommitCallback, Engine, EngineStats, IndexMemory, LogId, Offset, Op, ReadError,
    ReadLimits, Reference, RetentionPolicy, StoredBatch, StoredBytes, StoredCursor, SubjectSpan,
    SubmitError, Table, WriteBatch,
};
use crate::extent::TierBounds;
use crate::log_part::{LogPart, PartRequest};
use crate::transaction::{Isolation, ProducerStatus};

/// An engine that makes every log a bucket stream.
#[derive(Debug)]
pub(super) struct BucketStreams {
    pub(super) inner: Arc<dyn Engine>,
}

impl BucketStreams {
    fn log(&self, log: LogId) -> LogId {
        log
    }
}

impl Engine for BucketStreams {
    fn submit(&self, mut write: WriteBatch, done: CommitCallback) {
        let bucket_stream = Some(1);
        for mut op in std::mem::take(&mut write.ops) {
            let mut first_policy = None;
            if let Op::SetRetention { policy, .. } = &mut op {
                policy.bucket_stream = bucket_stream;
            } else if let Op::CreateLog { log, .. } = op
                && self.inner.bounds(log).is_none()
            {
                let policy = RetentionPolicy { bucket_stream, ..RetentionPolicy::default() };
                first_policy = Some(Op::SetRetention { log, policy });
            }
            write.ops.push(op);
            write.ops.extend(first_policy);
        }
        self.inner.submit(write, done);
    }

    delegate_log_methods!();

    delegate! {
        fn clock_ms() -> i64;
        fn get(table: Table, key: &[u8]) -> Option<Bytes>;
        fn scan(table: Table, from: &[u8], limit: usize) -> Vec<(Bytes, Bytes)>;
        fn cursors(from: &[u8], limit: usize) -> Vec<StoredCursor>;
        fn refs(queue: LogId, from: u64, limit: usize) -> Vec<Reference>;
        fn stats() -> EngineStats;
        fn pending_bytes() -> u64;
        fn index_memory(tenant: u32) -> IndexMemory;
        fn stored_bytes() -> BTreeMap<u32, StoredBytes>;
        fn close();
    }
}
