//! Macros for test engines that wrap another engine in a field `inner` and change only how it
//! writes.

/// Implements all read methods of `storage::Engine` by delegating to `inner`.
macro_rules! delegate_reads {
    () => {
        fn read(
            &self,
            log: storage::LogId,
            from: storage::Offset,
            limits: storage::ReadLimits,
        ) -> Result<Vec<storage::StoredBatch>, storage::ReadError> {
            self.inner.read(log, from, limits)
        }

        delegate_lookups!();
    };
}

/// Implements all read methods except `read` by delegating to `inner`.
macro_rules! delegate_lookups {
    () => {
        fn pending_bytes(&self) -> u64 {
            self.inner.pending_bytes()
        }

        fn index_memory(&self, tenant: u32) -> storage::IndexMemory {
            self.inner.index_memory(tenant)
        }

        fn read_isolated(
            &self,
            log: storage::LogId,
            from: storage::Offset,
            max_bytes: usize,
            isolation: storage::Isolation,
        ) -> Result<Vec<storage::StoredBatch>, storage::ReadError> {
            // Test engines change `read`, which gives the same result without transactions.
            let producers = self.inner.producers(log);
            let bounds = self.inner.bounds(log).unwrap_or_default();
            if producers.is_empty() && bounds.unstable == 0 {
                let limits = storage::ReadLimits { max_bytes, include_pinned: false };
                return self.read(log, from, limits);
            }
            self.inner.read_isolated(log, from, max_bytes, isolation)
        }

        fn producers(&self, log: storage::LogId) -> Vec<storage::ProducerStatus> {
            self.inner.producers(log)
        }

        fn bounds(&self, log: storage::LogId) -> Option<storage::Bounds> {
            self.inner.bounds(log)
        }

        fn seek_isolated(
            &self,
            log: storage::LogId,
            timestamp_ms: i64,
            isolation: storage::Isolation,
        ) -> Result<Option<(storage::Offset, i64)>, storage::ReadError> {
            self.inner.seek_isolated(log, timestamp_ms, isolation)
        }

        fn last(
            &self,
            log: storage::LogId,
            filter: &model::filter::Filter,
        ) -> Result<Option<storage::Offset>, storage::ReadError> {
            self.inner.last(log, filter)
        }

        fn next(
            &self,
            log: storage::LogId,
            filter: &model::filter::Filter,
            from: storage::Offset,
        ) -> Result<Option<storage::Offset>, storage::ReadError> {
            self.inner.next(log, filter, from)
        }

        fn count(
            &self,
            log: storage::LogId,
            filter: &model::filter::Filter,
            range: std::ops::Range<storage::Offset>,
        ) -> Result<u64, storage::ReadError> {
            self.inner.count(log, filter, range)
        }

        fn offsets(
            &self,
            log: storage::LogId,
            filter: &model::filter::Filter,
            range: std::ops::Range<storage::Offset>,
            limit: usize,
        ) -> Result<Vec<storage::Offset>, storage::ReadError> {
            self.inner.offsets(log, filter, range, limit)
        }

        fn subject(
            &self,
            log: storage::LogId,
            subject: &model::subject::Subject,
        ) -> Result<Option<storage::SubjectSpan>, storage::ReadError> {
            self.inner.subject(log, subject)
        }

        fn subject_count(&self, log: storage::LogId) -> Result<u64, storage::ReadError> {
            self.inner.subject_count(log)
        }

        fn last_appended(
            &self,
            log: storage::LogId,
            filter: &model::filter::Filter,
            range: std::ops::Range<storage::Offset>,
        ) -> Result<Option<storage::Offset>, storage::ReadError> {
            self.inner.last_appended(log, filter, range)
        }

        fn is_partly_trimmed(
            &self,
            log: storage::LogId,
            subject: &model::subject::Subject,
        ) -> bool {
            self.inner.is_partly_trimmed(log, subject)
        }

        fn note_purged(
            &self,
            log: storage::LogId,
            subject: &model::subject::Subject,
            range: std::ops::Range<storage::Offset>,
        ) {
            self.inner.note_purged(log, subject, range);
        }

        fn subjects(
            &self,
            log: storage::LogId,
            filter: &model::filter::Filter,
            after: Option<&model::subject::Subject>,
            limit: usize,
        ) -> Result<Vec<(model::subject::Subject, storage::SubjectSpan)>, storage::ReadError> {
            self.inner.subjects(log, filter, after, limit)
        }

        fn appended_since(
            &self,
            log: storage::LogId,
            clock_ms: i64,
        ) -> Result<storage::Offset, storage::ReadError> {
            self.inner.appended_since(log, clock_ms)
        }

        fn clock_ms(&self) -> i64 {
            self.inner.clock_ms()
        }

        fn deleted(
            &self,
            log: storage::LogId,
            range: std::ops::Range<u64>,
            limit: usize,
        ) -> Vec<std::ops::Range<u64>> {
            self.inner.deleted(log, range, limit)
        }

        fn retention(&self, log: storage::LogId) -> Option<storage::RetentionPolicy> {
            self.inner.retention(log)
        }

        fn get(&self, table: storage::Table, key: &[u8]) -> Option<bytes::Bytes> {
            self.inner.get(table, key)
        }

        fn scan(
            &self,
            table: storage::Table,
            from: &[u8],
            limit: usize,
        ) -> Vec<(bytes::Bytes, bytes::Bytes)> {
            self.inner.scan(table, from, limit)
        }

        fn cursors(&self, from: &[u8], limit: usize) -> Vec<storage::StoredCursor> {
            self.inner.cursors(from, limit)
        }

        fn acked_offsets(&self, log: storage::LogId) -> Option<Vec<std::ops::Range<u64>>> {
            self.inner.acked_offsets(log)
        }

        fn refs(&self, queue: storage::LogId, from: u64, limit: usize) -> Vec<storage::Reference> {
            self.inner.refs(queue, from, limit)
        }
    };
}
