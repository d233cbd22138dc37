//! The catalog of named resources, and the commands that change it.

mod stream_row;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use broker_api::{
    BindTarget, Binding, Durability, ExchangeDeclaration, Limit, RequestError, Retention,
    STREAM_METADATA_BYTES_MAX, ShardId, StreamDeclaration, StreamOptions, is_site_buffer,
};
use bytes::Bytes;
use model::filter::{Filter, FilterToken};
use model::intern::Interner;
use model::limits::PARTITIONS_MAX;
use model::record::Exchange;
use model::render;
use model::subject::Subject;
use model::tree::SubjectTree;

pub use self::stream_row::StreamRow;
use crate::memory::{binding_memory, exchange_memory, options_memory, stream_memory, view_memory};
use crate::moves::PartitionMoves;
use crate::queue::{Queue, is_queue_stream};
use crate::row::{self, DecodeError, Reader, Writer};
use crate::stream_index::PrefixIndex;

/// Maximum number of partitions of a view over a filter.
pub const VIEW_PARTITIONS_MAX: u32 = 1024;
/// Maximum length of a stream name in bytes. It equals Kafka's limit for topic names.
pub const NAME_BYTES_MAX: usize = 249;
/// Maximum length of [`StreamOptions::copied_filters`].
const COPIED_FILTERS_MAX: usize = 4_096;
/// The highest first offset of a stream. Kafka's offsets are signed.
const FIRST_OFFSET_MAX: u64 = 1 << 62;

/// A named, partitioned log that stores the messages of the subjects it captures.
#[derive(Clone, Debug, Default, PartialEq, Eq, wire::Wire)]
pub struct Stream {
    /// The stream name.
    pub name: Bytes,
    /// A random id that is never reused.
    pub id: [u8; 16],
    /// The subjects that the stream captures. It is empty for internal streams; the default stream
    /// stores the persistent messages that no other stream captures.
    pub filters: Vec<Filter>,
    /// The log id of each partition.
    pub logs: Vec<u64>,
    /// The shard of each partition. It is empty if the stream stays at its tenant's home, and for a
    /// filter view.
    pub shards: Vec<ShardId>,
    /// The moves of partitions between shards.
    pub moves: PartitionMoves,
    /// The stream is managed by the server and cannot be changed by clients.
    pub internal: bool,
    /// The retention settings.
    pub retention: Retention,
    /// The durability that a record must reach before it is acknowledged.
    pub durability: Durability,
    /// The log that stored the stream's subjects before the stream was created, if they were read
    /// through views. Those records are below the stream's first offset.
    pub predecessor: Option<PredecessorLog>,
    /// The other settings. The catalog lets streams with equal ones share them.
    pub options: Arc<StreamOptions>,
    /// The Unix time of the creation in milliseconds, or 0 if it is unknown.
    pub created_ms: i64,
    /// The filters that the stream had earlier. It can still hold records of their subjects.
    pub former_filters: Vec<Filter>,
}

impl Stream {
    /// Estimates the memory of the stream in bytes.
    pub fn memory(&self) -> usize {
        let former: usize = self.former_filters.iter().map(|f| size_of_val(f) + f.memory()).sum();
        let rules = self.retention.rules.as_ref().map_or(0, |rules| rules.memory());
        stream_memory(&self.filters, self.logs.len())
            + former
            + rules
            + size_of_val(self.moves.all())
            + options_memory(&self.options)
    }

    /// Returns the stream's row in the catalog.
    pub fn row(&self) -> RowChange {
        (stream_key(&self.name), Some(row::encode(self)))
    }

    /// Returns `true` if the stream captures a subject that `filter` matches and that is not private.
    pub fn captures_some(&self, filter: &Filter) -> bool {
        let is_private =
            |own: &Filter| matches!(own.tokens().next(), Some(FilterToken::Literal([b'$', ..])));
        self.filters.iter().any(|own| !is_private(own) && own.overlaps(filter))
    }

    /// Returns the subjects that the stream can hold although it does not capture them.
    pub fn uncaptured_filters(&self) -> impl Iterator<Item = &Filter> {
        let transformed = self.options.transform.as_ref().map(|rule| rule.destination());
        self.former_filters.iter().chain(&self.options.copied_filters).chain(transformed)
    }

    /// Returns the captured subject if the stream has exactly one filter and it has no wildcard.
    pub fn single_subject(&self) -> Option<Subject> {
        match &self.filters[..] {
            [one] => one.as_literal(),
            _ => None,
        }
    }
}

/// The log that contains the older records of a stream that was promoted from a view.
///
/// If the stream captures several subjects, each view records its own predecessor log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, wire::Wire)]
pub struct PredecessorLog {
    /// The log id.
    pub log: u64,
    /// The offset at which the stream's own log starts. Lower offsets are in the predecessor.
    pub end_offset: u64,
}

/// One subject of a stream, which can be read as if it were a stream.
#[derive(Clone, Debug, PartialEq, Eq, wire::Wire)]
pub struct View {
    /// The view name.
    pub name: Bytes,
    /// A random id. A stream that is promoted from the view inherits it.
    pub id: [u8; 16],
    /// The subject that the view selects.
    pub subject: Subject,
    /// The id of the log that stores the subject.
    pub log: u64,
}

/// The key of a binding, which sorts by target first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct BindingId {
    target: BindTarget,
    source: Exchange,
    identity: Bytes,
}

impl BindingId {
    /// Returns the lowest key that a binding from `source` to `target` can have.
    fn lowest(target: &BindTarget, source: Exchange) -> Self {
        Self { target: target.clone(), source, identity: Bytes::new() }
    }
}

/// A [`BindingId`] that sorts by source first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SourceKey {
    source: Exchange,
    target: BindTarget,
    identity: Bytes,
}

/// A changed row: its key, and its new value or `None` if the row was removed.
pub type RowChange = (Bytes, Option<Bytes>);

/// The streams, views, exchanges, queues and bindings of one tenant.
///
/// Commands append their row changes to a `changes` argument, and the caller stores them.
#[derive(Clone, Debug, Default)]
pub struct Catalog {
    /// The values are boxed, because about half of the slots of a tree are unused.
    streams: BTreeMap<Bytes, Box<Stream>>,
    views: BTreeMap<Bytes, View>,
    /// The views of the stored subjects in the last listing. They have no rows.
    listed: BTreeMap<Bytes, View>,
    /// The filter views. Each is described as a stream with one filter and the logs of others.
    filter_views: BTreeMap<Bytes, Stream>,
    by_id: BTreeMap<[u8; 16], Bytes>,
    exchanges: BTreeMap<Bytes, ExchangeDeclaration>,
    queues: BTreeMap<Bytes, Queue>,
    /// Keyed by target first, so that the bindings of a deleted queue form one range.
    bindings: BTreeMap<BindingId, Binding>,
    /// The keys of `bindings` with the source first.
    by_source: BTreeSet<SourceKey>,
    /// The names of the streams that have only filters without wildcards, by captured subject.
    literal_streams: SubjectTree<Bytes>,
    /// The names of the other streams.
    wildcard_streams: PrefixIndex,
    /// The streams that have a subject transform or can have had one, by log.
    transforming: BTreeMap<u64, Bytes>,
    /// The name of the origin and the own name of each mirror of a stream on this server.
    mirrors: BTreeSet<(Bytes, Bytes)>,
    /// The subject and the name of each view.
    view_subjects: BTreeSet<(Bytes, Bytes)>,
    options: Interner<StreamOptions>,
    next_log: u64,
    /// The estimated memory of all streams, views, exchanges and bindings in bytes.
    memory: usize,
}

/// The fields of a row that [`Catalog::outdated_stream`] reads.
#[derive(wire::Wire)]
struct OutdatedStream {
    name: Bytes,
    retention: OutdatedRetention,
}

#[derive(wire::Wire)]
struct OutdatedRetention {
    interest_based: bool,
}

/// The first byte of a row key, which identifies the kind of row.
mod kind {
    pub(super) const STREAM: u8 = b's';
    pub(super) const VIEW: u8 = b'v';
    pub(super) const FILTER_VIEW: u8 = b'f';
    pub(super) const EXCHANGE: u8 = b'x';
    pub(super) const QUEUE: u8 = b'q';
    pub(super) const BINDING: u8 = b'b';
    pub(super) const NEXT_LOG: u8 = b'n';
}

impl Catalog {
    /// Creates an empty catalog.
    pub fn new() -> Self {
        Self { next_log: 1, ..Self::default() }
    }

    /// Returns the name of the stream in a row that has the former setting `interest_based`.
    /// [`Self::restore`] would skip that field, and so change the stream's retention unnoticed.
    pub fn outdated_stream(key: &[u8], value: &Bytes) -> Option<Bytes> {
        if key.first() != Some(&kind::STREAM) {
            return None;
        }
        let stream: OutdatedStream = row::decode(value.clone()).ok()?;
        stream.retention.interest_based.then_some(stream.name)
    }

    /// Loads one stored row into the catalog.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError`] if the row is malformed or has an unknown kind or version.
    pub fn restore(&mut self, key: &[u8], value: Bytes) -> Result<(), DecodeError> {
        let mut row = Reader::new(value)?;
        match key.first().copied() {
            Some(kind::STREAM) => self.insert_stream(row.value()?),
            Some(kind::VIEW) => self.insert_view(row.value()?),
            Some(kind::FILTER_VIEW) => self.add_filter_view(row.value()?, &mut Vec::new()),
            Some(kind::EXCHANGE) => self.insert_exchange(row.value()?),
            Some(kind::QUEUE) => {
                let queue: Queue = row.value()?;
                self.queues.insert(queue.declaration.name.clone(), queue);
            }
            Some(kind::BINDING) => {
                self.bind(row.value()?, &mut Vec::new());
            }
            Some(kind::NEXT_LOG) => self.next_log = row.number()?,
            _ => return Err(DecodeError),
        }
        Ok(())
    }

    /// Adds or replaces an entry of another catalog. Unlike the commands, it changes no other entry.
    pub fn insert(&mut self, row: StreamRow) {
        match row {
            StreamRow::Stream(stream) => self.insert_stream(stream),
            StreamRow::View(view) => self.insert_view(view),
            StreamRow::FilterView(view) => self.add_filter_view(view, &mut Vec::new()),
        }
    }

    /// Returns the estimated memory of all streams, views, exchanges and bindings in bytes.
    pub fn memory(&self) -> usize {
        self.memory
    }

    /// Returns the stream of a log if it can store records under other subjects than those that
    /// they were published to.
    pub fn transforming_stream(&self, log: u64) -> Option<&Stream> {
        self.stream(self.transforming.get(&log)?)
    }

    /// Returns the names of the mirrors of a stream, in order.
    pub fn mirrors_of<'a>(&'a self, origin: &'a Bytes) -> impl Iterator<Item = &'a Bytes> {
        let following = self.mirrors.range((origin.clone(), Bytes::new())..);
        following.take_while(move |(other, _)| other == origin).map(|(_, name)| name)
    }

    /// Returns the entry of a stream in `mirrors`, if it has one.
    fn mirror_entry(stream: &Stream) -> Option<(Bytes, Bytes)> {
        let sources = stream.options.sources.as_ref().filter(|sources| sources.is_mirror)?;
        let origin = sources.sources.first().filter(|origin| origin.is_local())?;
        Some((origin.stream.clone(), stream.name.clone()))
    }

    /// Returns `true` if a stream belongs in the index that has one stream for each subject.
    fn owns_only_literals(stream: &Stream) -> bool {
        stream.filters.iter().all(Filter::is_literal) && !is_site_buffer(&stream.name)
    }

    /// Adds or replaces a stream and its entries in all indexes.
    fn insert_stream(&mut self, mut stream: Stream) {
        self.options.share(&mut stream.options);
        self.take_stream(&stream.name);
        self.memory += stream.memory();

        self.by_id.insert(stream.id, stream.name.clone());
        if Self::owns_only_literals(&stream) {
            for subject in stream.filters.iter().filter_map(Filter::as_literal) {
                self.literal_streams.insert(&subject, stream.name.clone());
            }
        } else {
            self.wildcard_streams.insert(&stream.name, &stream.filters);
        }
        if stream.options.transform.is_some() || !stream.former_filters.is_empty() {
            self.transforming.extend(stream.logs.iter().map(|log| (*log, stream.name.clone())));
        }
        if let Some(entry) = Self::mirror_entry(&stream) {
            self.mirrors.insert(entry);
        }

        self.streams.insert(stream.name.clone(), Box::new(stream));
    }

    /// Removes a stream and its entries in all indexes.
    fn take_stream(&mut self, name: &[u8]) -> Option<Stream> {
        let stream = *self.streams.remove(name)?;
        self.memory -= stream.memory();

        self.by_id.remove(&stream.id);
        self.wildcard_streams.remove(&stream.name, &stream.filters);
        if let Some(entry) = Self::mirror_entry(&stream) {
            self.mirrors.remove(&entry);
        }
        for log in &stream.logs {
            self.transforming.remove(log);
        }
        if Self::owns_only_literals(&stream) {
            for subject in stream.filters.iter().filter_map(Filter::as_literal) {
                self.literal_streams.remove(&subject);
            }
        }
        Some(stream)
    }

    fn insert_view(&mut self, view: View) {
        self.take_view(&view.name);
        self.memory += view_memory(&view.name, &view.subject);
        self.by_id.insert(view.id, view.name.clone());
        self.view_subjects.insert((view.subject.bytes().clone(), view.name.clone()));
        self.views.insert(view.name.clone(), view);
    }

    fn take_view(&mut self, name: &[u8]) -> Option<View> {
        let view = self.views.remove(name).or_else(|| self.listed.remove(name))?;
        self.memory -= view_memory(&view.name, &view.subject);
        self.by_id.remove(&view.id);
        self.view_subjects.remove(&(view.subject.bytes().clone(), view.name.clone()));
        Some(view)
    }

    fn insert_exchange(&mut self, exchange: ExchangeDeclaration) {
        self.memory += exchange_memory(&exchange);
        let replaced = self.exchanges.insert(exchange.name.clone(), exchange);
        self.memory -= replaced.as_ref().map_or(0, exchange_memory);
    }

    /// Allocates a log id that is never reused. The returned change must be stored in the same
    /// write as the first use of the id.
    pub fn allocate_log_id(&mut self) -> (u64, RowChange) {
        let log = self.next_log.max(1);
        self.next_log = log + 1;
        (log, (key(kind::NEXT_LOG, &[]), Some(Writer::default().number(self.next_log).finish())))
    }

    /// Records that another catalog has allocated this log id. Returns the change, if there is one.
    pub fn reserve_log_id(&mut self, log: u64) -> Option<RowChange> {
        if log < self.next_log {
            return None;
        }
        self.next_log = log;
        let (_, change) = self.allocate_log_id();
        Some(change)
    }

    /// Returns all streams in name order.
    pub fn streams(&self) -> impl Iterator<Item = &Stream> {
        self.streams.values().map(Box::as_ref)
    }

    /// Returns the streams whose names sort after `after`, or all streams for `None`.
    pub fn streams_after(&self, after: Option<&[u8]>) -> impl Iterator<Item = &Stream> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.streams.range::<[u8], _>((from, Bound::Unbounded)).map(|(_, stream)| &**stream)
    }

    /// Returns the streams that capture a subject that `filter` matches, in name order.
    pub fn streams_overlapping(&self, filter: &Filter) -> Vec<&Stream> {
        let literal = self.literal_streams.matching(filter, None).map(|(_, name)| name);
        let mut streams: Vec<&Stream> = self
            .wildcard_candidates(filter)
            .filter(|stream| stream.filters.iter().any(|captured| captured.overlaps(filter)))
            .chain(literal.filter_map(|name| self.stream(name)))
            .collect();
        streams.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        streams.dedup_by(|a, b| a.name == b.name);
        streams
    }

    /// Returns the streams with wildcards that the prefix of `filter` does not rule out, each once.
    fn wildcard_candidates(&self, filter: &Filter) -> impl Iterator<Item = &Stream> {
        let mut names = self.wildcard_streams.candidates(filter);
        names.sort_unstable();
        names.dedup();
        names.into_iter().filter_map(|name| self.stream(name))
    }

    /// Returns a bound on the levels that [`Self::streams_overlapping`] compares with these streams.
    fn overlap_steps(&self, filter: &Filter) -> usize {
        let filters: usize =
            self.wildcard_candidates(filter).map(|stream| stream.filters.len()).sum();
        filters * filter.tokens().count()
    }

    /// Returns the number of streams.
    pub fn stream_count(&self) -> usize {
        self.streams.len()
    }

    /// Returns the stream with this name.
    pub fn stream(&self, name: &[u8]) -> Option<&Stream> {
        self.streams.get(name).map(Box::as_ref)
    }

    /// Returns all views in name order.
    pub fn views(&self) -> impl Iterator<Item = &View> {
        self.views.values()
    }

    /// Returns the views whose names sort after `after`.
    pub fn views_after(&self, after: &[u8]) -> impl Iterator<Item = &View> {
        values_after(&self.views, after)
    }

    /// Returns the views whose subjects match one of `filters`.
    pub fn views_within(&self, filters: &[Filter]) -> Vec<&View> {
        if let [filter] = filters
            && let Some(subject) = filter.as_literal()
        {
            let from = self.view_subjects.range((subject.bytes().clone(), Bytes::new())..);
            let names = from.take_while(|(source, _)| source == subject.bytes());
            return names.filter_map(|(_, name)| self.views.get(name)).collect();
        }
        self.views().filter(|view| filters.iter().any(|f| f.matches(&view.subject))).collect()
    }

    /// Returns the number of views.
    pub fn view_count(&self) -> usize {
        self.views.len()
    }

    /// Returns the view with this name.
    pub fn view(&self, name: &[u8]) -> Option<&View> {
        self.views.get(name).or_else(|| self.listed.get(name))
    }

    /// Returns the views of the stored subjects in the last listing, in name order.
    pub fn listed_views(&self) -> impl Iterator<Item = &View> {
        self.listed.values()
    }

    /// Returns `true` if the view with this name exists only until the next listing.
    pub fn is_listed(&self, name: &[u8]) -> bool {
        self.listed.contains_key(name)
    }

    /// Replaces the listed views. A view whose name or id is taken is left out.
    pub fn set_listed_views(&mut self, views: Vec<View>) {
        for name in self.listed.keys().cloned().collect::<Vec<_>>() {
            self.take_view(&name);
        }
        for view in views {
            if !self.has_name(&view.name) && !self.by_id.contains_key(&view.id) {
                self.memory += view_memory(&view.name, &view.subject);
                self.by_id.insert(view.id, view.name.clone());
                self.listed.insert(view.name.clone(), view);
            }
        }
    }

    /// Returns `true` if a stream or any kind of view has this name.
    pub fn has_name(&self, name: &[u8]) -> bool {
        self.stream(name).or_else(|| self.filter_view(name)).is_some() || self.view(name).is_some()
    }

    /// Returns all filter views in name order.
    pub fn filter_views(&self) -> impl Iterator<Item = &Stream> {
        self.filter_views.values()
    }

    /// Returns the filter view with this name.
    pub fn filter_view(&self, name: &[u8]) -> Option<&Stream> {
        self.filter_views.get(name)
    }

    /// Adds or replaces a filter view.
    pub fn add_filter_view(&mut self, view: Stream, changes: &mut Vec<RowChange>) {
        self.remove_filter_view(&view.name, &mut Vec::new());
        changes.push((key(kind::FILTER_VIEW, &view.name), Some(row::encode(&view))));
        self.memory += view.memory();
        self.by_id.insert(view.id, view.name.clone());
        self.filter_views.insert(view.name.clone(), view);
    }

    /// Removes a filter view and returns it.
    pub fn remove_filter_view(
        &mut self,
        name: &[u8],
        changes: &mut Vec<RowChange>,
    ) -> Option<Stream> {
        let view = self.filter_views.remove(name)?;
        self.memory -= view.memory();
        self.by_id.remove(&view.id);
        changes.push((key(kind::FILTER_VIEW, name), None));
        Some(view)
    }

    /// Returns the name of the stream or view with this id.
    pub fn name_of(&self, id: &[u8; 16]) -> Option<&Bytes> {
        self.by_id.get(id)
    }

    /// Validates a stream declaration and returns the filters that the stream would capture.
    /// Without explicit filters, it captures the subject that its name stands for.
    ///
    /// # Errors
    ///
    /// Fails if the name or a setting is invalid, the name is taken, the stream limit is reached,
    /// or a filter overlaps that of another stream.
    pub fn check_stream(
        &self,
        declaration: &StreamDeclaration,
    ) -> Result<Vec<Filter>, RequestError> {
        let name = &declaration.name;
        if !is_stream_name(name) && !is_queue_stream(name, &declaration.options) {
            return Err(RequestError::InvalidName);
        }
        if declaration.partitions > PARTITIONS_MAX || !declaration.retention.is_valid() {
            return Err(RequestError::InvalidNumber);
        }
        // Do not check the names of plain views, because a new stream replaces such a view.
        if self.streams.contains_key(name) || self.filter_views.contains_key(name) {
            return Err(RequestError::Exists);
        }
        check_options(&declaration.options)?;

        if declaration.options.no_capture {
            if !declaration.filters.is_empty() {
                return Err(RequestError::InvalidNumber);
            }
            return Ok(Vec::new());
        }
        self.check_filters(name, &declaration.filters)
    }

    /// Returns the filters that the named stream would capture with these declared filters.
    ///
    /// # Errors
    ///
    /// Fails if a filter overlaps that of another stream, or if that takes too long to find out.
    pub fn check_filters(
        &self,
        name: &Bytes,
        filters: &[Filter],
    ) -> Result<Vec<Filter>, RequestError> {
        /// The levels that can be compared in about 0.2 seconds.
        const OVERLAP_STEPS_MAX: usize = 16 << 20;

        // A stream that declares no filters captures the subject that its name spells.
        let filters = if filters.is_empty() {
            let subject =
                render::stream_name::parse(name).map_err(|_| RequestError::InvalidName)?;
            vec![Filter::literal(&subject)]
        } else {
            filters.to_vec()
        };

        // The buffer of a site captures only the subjects that no other stream captures, so it
        // conflicts with none.
        if is_site_buffer(name) {
            return Ok(filters);
        }
        let conflicts = |other: &&Stream| other.name != name && !is_site_buffer(&other.name);

        let mut steps = 0;
        for filter in &filters {
            steps += self.overlap_steps(filter);
            if steps > OVERLAP_STEPS_MAX {
                return Err(RequestError::Limit(Limit::FilterComparisons));
            }
            if let Some(other) = self.streams_overlapping(filter).into_iter().find(conflicts) {
                return Err(RequestError::Overlap(other.name.clone()));
            }
        }
        Ok(filters)
    }

    /// Adds or replaces a stream. A view with the same name is removed, and the stream inherits its
    /// id.
    pub fn add_stream(&mut self, mut stream: Stream, changes: &mut Vec<RowChange>) {
        if let Some(view) = self.take_view(&stream.name) {
            changes.push((view_key(&view.name), None));
            stream.id = view.id;
        }
        changes.push(stream.row());
        let grown = self.filter_views().filter_map(|view| extended_view(view, &stream));
        for view in grown.collect::<Vec<_>>() {
            self.add_filter_view(view, changes);
        }
        self.insert_stream(stream);
    }

    /// Removes a stream or view. Returns the stream, or `None` if no stream has this name.
    pub fn remove_stream(&mut self, name: &[u8], changes: &mut Vec<RowChange>) -> Option<Stream> {
        if self.take_view(name).is_some() {
            changes.push((view_key(name), None));
        }
        let stream = self.take_stream(name)?;
        changes.push((stream_key(name), None));
        let listed = self.listed_views().filter(|view| stream.logs.contains(&view.log));
        for name in listed.map(|view| view.name.clone()).collect::<Vec<_>>() {
            self.take_view(&name);
        }
        Some(stream)
    }

    /// Adds a view.
    pub fn add_view(&mut self, view: View, changes: &mut Vec<RowChange>) {
        changes.push((view_key(&view.name), Some(row::encode(&view))));
        self.insert_view(view);
    }

    /// Returns the exchanges whose names sort after `after`.
    pub fn exchanges_after(&self, after: &[u8]) -> impl Iterator<Item = &ExchangeDeclaration> {
        values_after(&self.exchanges, after)
    }

    /// Returns the exchange with this name.
    pub fn exchange(&self, name: &[u8]) -> Option<&ExchangeDeclaration> {
        self.exchanges.get(name)
    }

    /// Adds an exchange. Only a durable exchange that is not predeclared gets a row.
    pub fn add_exchange(&mut self, exchange: ExchangeDeclaration, changes: &mut Vec<RowChange>) {
        if exchange.durable && !exchange.builtin {
            changes.push((key(kind::EXCHANGE, &exchange.name), Some(row::encode(&exchange))));
        }
        self.insert_exchange(exchange);
    }

    /// Removes an exchange. Its bindings must be removed separately.
    pub fn remove_exchange(&mut self, name: &[u8], changes: &mut Vec<RowChange>) {
        let Some(exchange) = self.exchanges.remove(name) else { return };
        self.memory -= exchange_memory(&exchange);
        if exchange.durable {
            changes.push((key(kind::EXCHANGE, name), None));
        }
    }

    /// Returns all queues in name order.
    pub fn queues(&self) -> impl Iterator<Item = &Queue> {
        self.queues.values()
    }

    /// Returns the queue with this name.
    pub fn queue(&self, name: &[u8]) -> Option<&Queue> {
        self.queues.get(name)
    }

    /// Returns the keys and the values of the rows that these queues, and the exchanges and bindings
    /// without a row, would have if they were durable.
    pub fn transient_rows(&self, queues: &[Queue]) -> Vec<(Bytes, Bytes)> {
        let mut rows = Vec::new();
        for queue in queues {
            rows.push((key(kind::QUEUE, &queue.declaration.name), row::encode(queue)));
        }
        for exchange in self.exchanges.values().filter(|it| !it.durable && !it.builtin) {
            rows.push((key(kind::EXCHANGE, &exchange.name), row::encode(exchange)));
        }
        for binding in self.bindings.values().filter(|binding| !binding.durable) {
            rows.push((binding_key(binding), row::encode(binding)));
        }
        rows
    }

    /// Adds a queue. Only a durable queue gets a row.
    pub fn add_queue(&mut self, queue: Queue, changes: &mut Vec<RowChange>) {
        if queue.declaration.durable {
            changes.push((key(kind::QUEUE, &queue.declaration.name), Some(row::encode(&queue))));
        }
        self.queues.insert(queue.declaration.name.clone(), queue);
    }

    /// Removes a queue and returns it. Its bindings must be removed separately.
    pub fn remove_queue(&mut self, name: &[u8], changes: &mut Vec<RowChange>) -> Option<Queue> {
        let queue = self.queues.remove(name)?;
        if queue.declaration.durable {
            changes.push((key(kind::QUEUE, name), None));
        }
        Some(queue)
    }

    /// Returns all bindings, ordered by target.
    pub fn bindings(&self) -> impl Iterator<Item = &Binding> {
        self.bindings.values()
    }

    /// Returns the binding that has the same target, source and identity as `probe`.
    pub fn binding(&self, probe: &Binding) -> Option<&Binding> {
        self.bindings.get(&binding_id(probe))
    }

    /// Returns the bindings after `after`. Without `after`, they start at the first binding to
    /// `first`, or at the beginning.
    pub fn bindings_after(
        &self,
        after: Option<&Binding>,
        first: Option<&BindTarget>,
    ) -> impl Iterator<Item = &Binding> {
        let from = match (after, first) {
            (Some(after), _) => Bound::Excluded(binding_id(after)),
            (None, Some(first)) => Bound::Included(BindingId::lowest(first, Exchange::SHARED)),
            (None, None) => Bound::Unbounded,
        };
        self.bindings.range((from, Bound::Unbounded)).map(|(_, binding)| binding)
    }

    /// Returns the bindings to a target.
    pub fn bindings_to(&self, target: &BindTarget) -> impl Iterator<Item = &Binding> {
        let from = BindingId::lowest(target, Exchange::SHARED);
        self.bindings.range(from..).map(|(_, b)| b).take_while(move |b| b.target == *target)
    }

    /// Returns each exchange that is bound to a queue or exchange once. The work does not depend on
    /// the number of bindings between the two.
    pub fn sources_of(&self, target: &BindTarget) -> impl Iterator<Item = &Exchange> {
        let first_from = move |source: Exchange| {
            let (_, binding) = self.bindings.range(BindingId::lowest(target, source)..).next()?;
            (binding.target == *target).then_some(&binding.source)
        };
        std::iter::successors(first_from(Exchange::SHARED), move |source| {
            // This is the lowest name that sorts after the source.
            let next = source.name().map_or_else(String::new, |name| format!("{name}\0"));
            first_from(Exchange::named(&next))
        })
    }

    /// Returns the bindings from an exchange.
    pub fn bindings_from(&self, source: Exchange) -> impl Iterator<Item = &Binding> {
        let lowest_target = BindTarget::Queue(Bytes::new());
        let from =
            SourceKey { source: source.clone(), target: lowest_target, identity: Bytes::new() };
        let keys = self.by_source.range(from..).take_while(move |key| key.source == source);
        keys.filter_map(|key| {
            let SourceKey { source, target, identity } = key.clone();
            self.bindings.get(&BindingId { target, source, identity })
        })
    }

    /// Adds a binding. Returns `false` if it already existed. The row of a durable binding is added
    /// to `changes` in both cases.
    pub fn bind(&mut self, binding: Binding, changes: &mut Vec<RowChange>) -> bool {
        let id = binding_id(&binding);
        let is_new = !self.bindings.contains_key(&id);
        if is_new {
            self.memory += binding_memory(&binding);
            self.by_source.insert(source_key(&binding));
        }
        let binding = self.bindings.entry(id).or_insert(binding);
        if binding.durable {
            changes.push((binding_key(binding), Some(row::encode(&*binding))));
        }
        is_new
    }

    /// Removes bindings and returns the ones that existed.
    pub fn unbind(&mut self, bindings: &[Binding], changes: &mut Vec<RowChange>) -> Vec<Binding> {
        let mut removed = Vec::new();
        for binding in bindings {
            let Some(binding) = self.bindings.remove(&binding_id(binding)) else { continue };
            self.memory -= binding_memory(&binding);
            self.by_source.remove(&source_key(&binding));
            if binding.durable {
                changes.push((binding_key(&binding), None));
            }
            removed.push(binding);
        }
        removed
    }
}

/// Validates the options of a stream.
///
/// # Errors
///
/// Fails if the metadata is too large or the first offset is out of range.
pub fn check_options(options: &StreamOptions) -> Result<(), RequestError> {
    if options.metadata.len() > STREAM_METADATA_BYTES_MAX {
        return Err(RequestError::Limit(Limit::MetadataBytesPerStream));
    }
    if options.copied_filters.len() > COPIED_FILTERS_MAX {
        return Err(RequestError::Limit(Limit::CopiedSubjectsPerStream));
    }
    if options.first_offset > FIRST_OFFSET_MAX { Err(RequestError::InvalidNumber) } else { Ok(()) }
}

/// Returns the values whose keys sort after `after`.
fn values_after<'a, T>(all: &'a BTreeMap<Bytes, T>, after: &[u8]) -> impl Iterator<Item = &'a T> {
    all.range::<[u8], _>((Bound::Excluded(after), Bound::Unbounded)).map(|(_, object)| object)
}

fn binding_id(binding: &Binding) -> BindingId {
    BindingId {
        target: binding.target.clone(),
        source: binding.source.clone(),
        identity: binding.identity.clone(),
    }
}

fn source_key(binding: &Binding) -> SourceKey {
    let BindingId { target, source, identity } = binding_id(binding);
    SourceKey { source, target, identity }
}

/// Returns `true` if a stream or view can have this name.
pub fn is_stream_name(name: &[u8]) -> bool {
    let is_allowed = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
    (1..=NAME_BYTES_MAX).contains(&name.len()) && name.iter().all(is_allowed)
}

/// Returns a filter view with the logs of a stream as further partitions, if it needs and lacks any.
///
/// A view that would have too many partitions loses all of them for good. Its readers then get an
/// error instead of missing records, and a reader's view cannot prevent the creation of streams.
fn extended_view(view: &Stream, stream: &Stream) -> Option<Stream> {
    if view.logs.is_empty() || !view.filters.iter().any(|filter| stream.captures_some(filter)) {
        return None;
    }
    let added = stream.logs.iter().filter(|log| !view.logs.contains(log));
    let logs: Vec<u64> = view.logs.iter().chain(added).copied().collect();
    let logs = if logs.len() > VIEW_PARTITIONS_MAX as usize { Vec::new() } else { logs };
    (logs.len() != view.logs.len()).then(|| Stream { logs, ..view.clone() })
}

fn key(kind: u8, name: &[u8]) -> Bytes {
    let mut key = Vec::with_capacity(1 + name.len());
    key.push(kind);
    key.extend_from_slice(name);
    Bytes::from(key)
}

/// Returns the row key of a stream.
pub fn stream_key(name: &[u8]) -> Bytes {
    key(kind::STREAM, name)
}

/// Returns the row key of a view.
pub fn view_key(name: &[u8]) -> Bytes {
    key(kind::VIEW, name)
}

fn binding_key(binding: &Binding) -> Bytes {
    let (tag, target) = match &binding.target {
        BindTarget::Queue(name) => (b'q', name),
        BindTarget::Exchange(name) => (b'x', name),
    };
    let row = Writer::default()
        .bytes(binding.source.name().unwrap_or_default().as_bytes())
        .bytes(&[tag])
        .bytes(target)
        .bytes(&binding.identity)
        .finish();
    key(kind::BINDING, &row)
}

#[cfg(test)]
mod tests;
