//! Finds the stream that stores the subjects of a filter, for a reader or a publisher that names no
//! stream.

use broker_api::is_site_buffer;
use catalog::{Catalog, Stream};
use model::filter::Filter;

use crate::broker::TenantBroker;
use crate::context::tables::DEFAULT_STREAM;

/// The stream that stores all subjects of a filter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoringStream {
    /// The id of the stream.
    pub id: [u8; 16],
    /// `true` for the default stream, which stores only persistent messages.
    pub is_default: bool,
    /// The partition, if the filter is a subject that only one partition stores.
    pub partition: Option<u32>,
    /// `true` if the stream skips a message whose id it has stored recently.
    pub detects_duplicates: bool,
}

impl StoringStream {
    fn of(stream: &Stream, partition: Option<u32>) -> Self {
        let is_default = stream.name == DEFAULT_STREAM;
        let window_ms = stream.options.effective_dedup_window_ms(&stream.name, &stream.retention);
        let detects_duplicates = !is_default && window_ms > 0;
        Self { id: stream.id, is_default, partition, detects_duplicates }
    }
}

impl TenantBroker {
    /// Returns the stream that stores new messages of all subjects of a filter, or `None` if several
    /// streams share them. It checks no permission.
    pub fn storing_stream(&self, filter: &Filter) -> Option<StoringStream> {
        let Some(subject) = filter.as_literal() else {
            let state = self.lock();
            let stream = covering_stream(&state.catalog, filter)?;
            return Some(StoringStream::of(stream, None));
        };

        let target = self.shared.router.target_stream(&subject);
        // A stream with a single subject chooses the partition by the key or the publisher.
        let partition =
            target.as_ref().filter(|target| !target.single_subject).and_then(|target| {
                let log = target.log(&subject, None, None);
                (0..)
                    .zip(&target.logs)
                    .find(|(_, own)| **own == log)
                    .map(|(partition, _)| partition)
            });

        let name = target.as_ref().map_or(DEFAULT_STREAM, |target| &target.name);
        self.lock().catalog.stream(name).map(|stream| StoringStream::of(stream, partition))
    }
}

/// Returns the stream that captures all subjects of a filter, or the default stream if no stream
/// captures any.
fn covering_stream<'a>(catalog: &'a Catalog, filter: &Filter) -> Option<&'a Stream> {
    let overlapping = catalog.streams().filter(|stream| {
        !stream.internal && stream.filters.iter().any(|captured| captured.overlaps(filter))
    });
    // The buffer of a site can overlap another stream, which has precedence.
    match overlapping.min_by_key(|stream| is_site_buffer(&stream.name)) {
        Some(stream) => stream.filters.iter().any(|own| own.covers(filter)).then_some(stream),
        None => catalog.stream(DEFAULT_STREAM),
    }
}
