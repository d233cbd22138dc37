//! Macros for the methods of [`crate::Engine`] that only pass their arguments on.
//!
//! A module that uses one of them imports the types in its signatures.

/// Implements methods by calling the inner engine. With `of_log`, their first argument is a log.
macro_rules! delegate {
    (of_log $(fn $name:ident($($argument:ident: $type:ty),*) $(-> $result:ty)?;)*) => {$(
        fn $name(&self, log: LogId, $($argument: $type),*) $(-> $result)? {
            self.inner.$name(self.log(log), $($argument),*)
        }
    )*};
    ($(fn $name:ident($($argument:ident: $type:ty),*) $(-> $result:ty)?;)*) => {$(
        fn $name(&self, $($argument: $type),*) $(-> $result)? {
            self.inner.$name($($argument),*)
        }
    )*};
}

/// Implements the methods about one log for an engine that wraps the engine in its field `inner`.
/// Its method `log` returns the id that a log has there.
macro_rules! delegate_log_methods {
    () => {
        $crate::delegate::delegate! {
            of_log
            fn read(from: Offset, limits: ReadLimits) -> Result<Vec<StoredBatch>, ReadError>;
            fn read_part(offsets: Range<Offset>, limits: ReadLimits)
                -> Result<Vec<StoredBatch>, ReadError>;
            fn read_isolated(from: Offset, max_bytes: usize, isolation: Isolation)
                -> Result<Vec<StoredBatch>, ReadError>;
            fn export(request: &PartRequest) -> Result<LogPart, ReadError>;
            fn adopt(part: &mut LogPart) -> Result<bool, ReadError>;
            fn producers() -> Vec<ProducerStatus>;
            fn bounds() -> Option<Bounds>;
            fn compressed_share() -> f64;
            fn local_bytes() -> u64;
            fn tier_bounds() -> Option<TierBounds>;
            fn routed_bytes() -> $crate::staging::RoutedBytes;
            fn seek_isolated(timestamp_ms: i64, isolation: Isolation)
                -> Result<Option<(Offset, i64)>, ReadError>;
            fn last(filter: &Filter) -> Result<Option<Offset>, ReadError>;
            fn next(filter: &Filter, from: Offset) -> Result<Option<Offset>, ReadError>;
            fn count(filter: &Filter, range: Range<Offset>) -> Result<u64, ReadError>;
            fn offsets(filter: &Filter, range: Range<Offset>, limit: usize)
                -> Result<Vec<Offset>, ReadError>;
            fn subject(subject: &Subject) -> Result<Option<SubjectSpan>, ReadError>;
            fn subjects(filter: &Filter, after: Option<&Subject>, limit: usize)
                -> Result<Vec<(Subject, SubjectSpan)>, ReadError>;
            fn subject_count() -> Result<u64, ReadError>;
            fn note_purged(subject: &Subject, range: Range<Offset>);
            fn last_appended(filter: &Filter, range: Range<Offset>)
                -> Result<Option<Offset>, ReadError>;
            fn is_partly_trimmed(subject: &Subject) -> bool;
            fn appended_since(clock_ms: i64) -> Result<Offset, ReadError>;
            fn purge_lost(below: Offset) -> Result<u64, SubmitError>;
            fn epochs() -> Vec<(u64, Offset)>;
            fn repair_losses() -> Vec<Range<Offset>>;
            fn gap_mark() -> u64;
            fn purged_end() -> Offset;
            fn skipped_offsets() -> Vec<Range<Offset>>;
            fn deleted(range: Range<Offset>, limit: usize) -> Vec<Range<Offset>>;
            fn excluded(range: Range<Offset>, limit: usize) -> Vec<Range<Offset>>;
            fn acked_offsets() -> Option<Vec<Range<Offset>>>;
            fn retention() -> Option<RetentionPolicy>;
        }
    };
}

pub(crate) use {delegate, delegate_log_methods};

/// Implements the queries of an engine that keeps its indexes in a [`crate::state::State`].
///
/// `state` is an expression for that state, and `query` is one for the
/// [`crate::state::query::Query`] that reads the log.
#[macro_export]
macro_rules! state_queries {
    (|$engine:ident, $log:ident| state: $state:expr, query: $query:expr $(,)?) => {
        $crate::delegate::state_queries! {
            @call $engine, $state;
            fn producers($log: LogId) -> Vec<ProducerStatus>;
            fn bounds($log: LogId) -> Option<Bounds>;
            fn compressed_share($log: LogId) -> f64;
            fn local_bytes($log: LogId) -> u64;
            fn deleted($log: LogId, range: Range<Offset>, limit: usize) -> Vec<Range<Offset>>;
            fn excluded($log: LogId, range: Range<Offset>, limit: usize) -> Vec<Range<Offset>>;
            fn acked_offsets($log: LogId) -> Option<Vec<Range<Offset>>>;
            fn retention($log: LogId) -> Option<RetentionPolicy>;
            fn is_partly_trimmed($log: LogId, subject: &Subject) -> bool;
            fn get(table: Table, key: &[u8]) -> Option<Bytes>;
            fn scan(table: Table, from: &[u8], limit: usize) -> Vec<(Bytes, Bytes)>;
            fn cursors(from: &[u8], limit: usize) -> Vec<StoredCursor>;
            fn refs(queue: LogId, from: u64, limit: usize) -> Vec<Reference>;
        }

        $crate::delegate::state_queries! {
            @call $engine, $query;
            fn read($log: LogId, from: Offset, limits: ReadLimits)
                -> Result<Vec<StoredBatch>, ReadError>;
            fn read_part($log: LogId, offsets: Range<Offset>, limits: ReadLimits)
                -> Result<Vec<StoredBatch>, ReadError>;
            fn read_isolated($log: LogId, from: Offset, max_bytes: usize, isolation: Isolation)
                -> Result<Vec<StoredBatch>, ReadError>;
            fn last($log: LogId, filter: &Filter) -> Result<Option<Offset>, ReadError>;
            fn next($log: LogId, filter: &Filter, from: Offset)
                -> Result<Option<Offset>, ReadError>;
            fn subject($log: LogId, subject: &Subject) -> Result<Option<SubjectSpan>, ReadError>;
            fn subjects($log: LogId, filter: &Filter, after: Option<&Subject>, limit: usize)
                -> Result<Vec<(Subject, SubjectSpan)>, ReadError>;
            fn subject_count($log: LogId) -> Result<u64, ReadError>;
            fn note_purged($log: LogId, subject: &Subject, range: Range<Offset>);
            fn last_appended($log: LogId, filter: &Filter, range: Range<Offset>)
                -> Result<Option<Offset>, ReadError>;
            fn appended_since($log: LogId, clock_ms: i64) -> Result<Offset, ReadError>;
        }

        fn seek_isolated(
            &$engine,
            $log: LogId,
            timestamp_ms: i64,
            isolation: Isolation,
        ) -> Result<Option<(Offset, i64)>, ReadError> {
            $query.seek($log, timestamp_ms, isolation)
        }

        fn count(
            &$engine,
            $log: LogId,
            filter: &Filter,
            range: Range<Offset>,
        ) -> Result<u64, ReadError> {
            $query.count($log, &Search { filter, range, limit: usize::MAX })
        }

        fn offsets(
            &$engine,
            $log: LogId,
            filter: &Filter,
            range: Range<Offset>,
            limit: usize,
        ) -> Result<Vec<Offset>, ReadError> {
            $query.offsets($log, &Search { filter, range, limit })
        }
    };
    (@call $engine:ident, $target:expr;
        $(fn $name:ident($($argument:ident: $type:ty),*) $(-> $result:ty)?;)*) => {$(
        fn $name(&$engine, $($argument: $type),*) $(-> $result)? {
            $target.$name($($argument),*)
        }
    )*};
}

pub use state_queries;
