//! The origins from which a stream copies records: its mirror or its sources (ADR 56).
//!
//! The broker validates, authorizes and stores this definition. The service [`SOURCES_SERVICE`]
//! copies the records.

use bytes::Bytes;
pub use model::fields::SOURCE_HEADER;
use model::filter::Filter;
use model::subject::Subject;
use model::transform::SubjectTransform;

use crate::ConsumerStart;

/// Maximum number of sources of a stream.
pub const SOURCES_MAX: usize = 1_024;
/// The name of the service that copies the records of mirrors and sources.
pub const SOURCES_SERVICE: &str = "sources";
/// The operation that applies the current definitions of streams, and reports their progress. The
/// request is a JSON array of stream names. The response has an array for each of them, with an
/// object of `lag`, `idle_ms` and `error` for each source.
pub const REFRESH_SOURCES: &str = "refresh";
/// The operation that finds a mirror with [`StreamSources::serves_origin`]. The request is the name
/// of the origin, and the response is the name of the mirror, or empty.
pub const FIND_MIRROR: &str = "find-mirror";

/// The origins of a stream.
#[derive(Clone, Debug, Default, PartialEq, Eq, wire::Wire)]
pub struct StreamSources {
    /// The origins, at most [`SOURCES_MAX`].
    pub sources: Vec<StreamSource>,
    /// `true` if the stream has one origin, and keeps the offsets of its records.
    pub is_mirror: bool,
    /// `true` if a mirror answers direct reads of its origin while this server has no such stream.
    pub serves_origin: bool,
    /// The original subjects of the records that were copied under other subjects. A deny for one of
    /// them covers the whole stream. The broker sets this field, and never removes a filter.
    pub renamed_filters: Vec<Filter>,
    /// `true` if records of a stream queue or a service were copied, which no grant for subjects
    /// covers. The broker sets this field, and never clears it.
    pub has_private_copies: bool,
    /// The direct and indirect origins that were removed or deleted, and the exchanges and queues
    /// that the messages of a stream queue have passed. Their denies still cover the stream. The broker
    /// sets this field.
    pub former_origins: Vec<(Bytes, OriginKind)>,
}

/// The kind of resource from which records have come into a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, wire::Wire)]
pub enum OriginKind {
    /// A stream.
    Stream,
    /// A queue.
    Queue,
    /// A declared exchange.
    Exchange,
}

/// One origin of a stream.
#[derive(Clone, Debug, Default, PartialEq, Eq, wire::Wire)]
pub struct StreamSource {
    /// The name of the origin in dotted form. It does not have to exist.
    pub stream: Bytes,
    /// The partition, if the origin has several.
    pub partition: Option<u32>,
    /// The first record to copy: `First`, `Offset` or `Time`.
    pub start: ConsumerStart,
    /// The subjects to copy. If empty, all are copied.
    pub filters: Vec<Filter>,
    /// The first of these transforms that matches a subject renames it.
    pub transforms: Vec<SubjectTransform>,
    /// The subject below which another server answers the JetStream API, or `None` for an origin on
    /// this server.
    pub api_prefix: Option<Subject>,
    /// The subject below which the other server sends the records, instead of an inbox.
    pub deliver_prefix: Option<Subject>,
    /// The name and the subject of an existing push consumer that delivers the records.
    pub consumer: Option<(Bytes, Subject)>,
    /// The encoded identity with which the origin is read. The broker sets this field to the client
    /// that adds the source.
    pub creator: Bytes,
}

impl StreamSource {
    /// Returns `true` if the origin is on this server.
    pub fn is_local(&self) -> bool {
        self.api_prefix.is_none()
    }

    /// Returns the bytes that identify the source within its stream, and therefore its position.
    /// They do not depend on the start position.
    pub fn key(&self) -> Vec<u8> {
        let prefix = self.api_prefix.as_ref().map_or(&b""[..], Subject::as_bytes);
        let partition = self.partition.unwrap_or(0).to_string();
        let filters: Vec<Bytes> = self.filters.iter().map(Filter::to_bytes).collect();
        let mut parts = vec![prefix, &self.stream[..], partition.as_bytes()];
        parts.extend(filters.iter().map(|filter| &filter[..]));
        parts.extend(
            self.transforms.iter().map(|transform| transform.destination_text().as_bytes()),
        );
        parts.join(&0)
    }

    fn memory(&self) -> usize {
        let deliver_prefix =
            self.deliver_prefix.as_ref().map_or(0, |prefix| prefix.as_bytes().len());
        let consumer_subject =
            self.consumer.as_ref().map_or(0, |(_, subject)| subject.as_bytes().len());

        size_of::<Self>()
            + self.creator.len()
            + 3 * self.key().len()
            + deliver_prefix
            + consumer_subject
            + memory_of_filters(&self.filters)
            + size_of_val(&self.transforms[..])
    }
}

fn memory_of_filters(filters: &[Filter]) -> usize {
    size_of_val(filters) + filters.iter().map(Filter::memory).sum::<usize>()
}

impl StreamSources {
    /// Estimates the memory of the definition in bytes.
    pub fn memory(&self) -> usize {
        size_of::<Self>()
            + self.sources.iter().map(StreamSource::memory).sum::<usize>()
            + size_of_val(&self.former_origins[..])
            + self.former_origins.iter().map(|(name, _)| name.len()).sum::<usize>()
            + memory_of_filters(&self.renamed_filters)
    }
}
