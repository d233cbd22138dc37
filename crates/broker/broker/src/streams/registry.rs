//! Looks up streams and views in the catalog, by name or id.

use broker_api::{Cleanup, Durability, Retention, StreamRef, StreamStatus};
use bytes::Bytes;
use catalog::{Catalog, Stream, View};
use model::filter::Filter;
use storage::{LogId, Op, WriteMode};

use super::bucket::BucketStreams;
use super::retention::log_policy;
use super::source::PartitionSource;
use crate::context::tables::{DEFAULT_STREAM, SPOOL, catalog_ops};
use crate::sharding::shards::Shards;

/// The stream or view that a name or id resolves to.
#[derive(Clone, Debug)]
pub(crate) enum StreamOrView {
    /// A stream.
    Stream(Stream),
    /// A view: one subject of a stream.
    View(View),
}

impl StreamOrView {
    pub(crate) fn name(&self) -> &Bytes {
        match self {
            Self::Stream(stream) => &stream.name,
            Self::View(view) => &view.name,
        }
    }

    /// Describes the stream or view for a client that has named it as `requested`. A view has one
    /// partition, is never internal, and reports the default retention.
    pub(crate) fn status(&self, shards: &Shards, requested: StreamRef) -> StreamStatus {
        let (name, id, logs) = match self {
            Self::Stream(stream) => (&stream.name, stream.id, &stream.logs[..]),
            Self::View(view) => (&view.name, view.id, std::slice::from_ref(&view.log)),
        };
        let internal =
            matches!(self, Self::Stream(stream) if stream.internal || has_server_data(stream));
        let retention = match self {
            Self::Stream(stream) => stream.retention.clone(),
            Self::View(_) => Retention::default(),
        };

        StreamStatus {
            requested,
            name: name.clone(),
            id,
            partitions: u32::try_from(logs.len()).unwrap_or(u32::MAX),
            shards: shards.of_logs(logs),
            internal,
            retention,
            error: None,
        }
    }
}

/// Returns `true` if a stream has the data of the server or of one of its services. The default stream has
/// the messages of clients, and a client can have taken the name of a stream before its service.
pub(crate) fn has_server_data(stream: &Stream) -> bool {
    (stream.internal && stream.name != DEFAULT_STREAM)
        || (security::is_service_stream(&stream.name) && stream.options.private_exchange.is_some())
}

/// Returns `true` if newer records of a stream supersede older ones, so that a reader below the
/// start offset has missed nothing. Records that expired in such a stream cannot be told apart.
/// For a view, the stream that stores its records decides.
pub(crate) fn is_compacted(
    catalog: &Catalog,
    stream: &StreamRef,
    source: &PartitionSource,
) -> bool {
    let supersedes = |stream: &Stream| {
        stream.retention.max_per_subject.is_some() || stream.retention.cleanup.compacts()
    };
    if let Some(stream) = stream_name(catalog, stream).and_then(|name| catalog.stream(name)) {
        return supersedes(stream);
    }

    let capturing = source.view_parts().flat_map(|part| catalog.streams_overlapping(&part.filter));
    let mut streams = capturing.chain(catalog.stream(DEFAULT_STREAM));
    streams.any(|stream| stream.logs.contains(&source.log().0) && supersedes(stream))
}

/// Updates a stream in the catalog, and adds the operations that store its row and its logs'
/// policies.
pub(crate) fn store_stream(
    catalog: &mut Catalog,
    shards: &Shards,
    bucket_streams: &BucketStreams,
    stream: &Stream,
    ops: &mut Vec<Op>,
) {
    shards.add_stream(stream);

    // The catalog disables a filter view that gets too many partitions, by clearing its logs.
    let count_disabled =
        |catalog: &Catalog| catalog.filter_views().filter(|view| view.logs.is_empty()).count();
    let disabled_before = count_disabled(catalog);
    let mut changes = Vec::new();
    catalog.add_stream(stream.clone(), &mut changes);
    if count_disabled(catalog) > disabled_before {
        let views = catalog.filter_views().filter(|view| view.logs.is_empty());
        let views: Vec<_> = views.map(|view| String::from_utf8_lossy(&view.name)).collect();
        tracing::warn!(?views, "views have too many partitions to be read; create them again");
    }

    ops.extend(catalog_ops(changes));
    let policy = log_policy(stream, bucket_streams);
    let local = stream.logs.iter().map(|log| LogId(*log)).filter(|log| shards.is_local(*log));
    ops.extend(local.map(|log| Op::SetRetention { log, policy: policy.clone() }));
}

/// Returns the age at which records leave a view, which is that of the streams that store them.
pub(crate) fn max_age_of_view(catalog: &Catalog, filter: &Filter) -> Option<u64> {
    let streams = catalog.streams_overlapping(filter);
    let is_captured = filter.is_literal() && !streams.is_empty();
    let default = if is_captured { None } else { catalog.stream(DEFAULT_STREAM) };
    let streams = streams.into_iter().filter(|stream| stream.captures_some(filter)).chain(default);
    let expiring = streams.filter(|stream| stream.retention.cleanup != Cleanup::Compact);
    expiring.filter_map(|stream| stream.retention.max_age_ms).min()
}

/// Returns the name that a reference stands for, or `None` if the id is unknown.
pub(crate) fn stream_name<'a>(catalog: &'a Catalog, stream: &'a StreamRef) -> Option<&'a Bytes> {
    match stream {
        StreamRef::Name(name) => Some(name),
        StreamRef::Id(id) => catalog.name_of(id),
    }
}

/// Looks up a filter view. [`find_stream`] does not find these, because they own no records.
pub(crate) fn find_filter_view<'a>(catalog: &'a Catalog, view: &StreamRef) -> Option<&'a Stream> {
    catalog.filter_view(stream_name(catalog, view)?)
}

/// Looks up a stream or view. The spool is hidden from all clients.
pub(crate) fn find_stream(catalog: &Catalog, stream: &StreamRef) -> Option<StreamOrView> {
    let name = stream_name(catalog, stream)?;
    if name == SPOOL {
        return None;
    }
    if let Some(stream) = catalog.stream(name) {
        return Some(StreamOrView::Stream(stream.clone()));
    }
    catalog.view(name).map(|view| StreamOrView::View(view.clone()))
}

pub(crate) fn all_streams(catalog: &Catalog, shards: &Shards) -> Vec<StreamStatus> {
    let streams =
        catalog.streams().chain(catalog.filter_views()).filter(|s| s.name != SPOOL).map(|s| {
            StreamOrView::Stream(s.clone()).status(shards, StreamRef::Name(s.name.clone()))
        });
    let views = catalog
        .views()
        .chain(catalog.listed_views())
        .map(|v| StreamOrView::View(v.clone()).status(shards, StreamRef::Name(v.name.clone())));
    streams.chain(views).collect()
}

/// Converts a stream's durability to the durability of its logs.
pub(crate) fn durability_of(durability: Durability) -> WriteMode {
    match durability {
        Durability::Memory => WriteMode::Memory,
        Durability::Async => WriteMode::Async,
        Durability::Durable => WriteMode::Durable,
    }
}

/// Returns `true` if the named queue is a stream queue.
pub(crate) fn is_stream_queue(catalog: &Catalog, name: &[u8]) -> bool {
    catalog.queue(name).is_some_and(|queue| queue.declaration.options().is_stream)
}
