//! The metrics of the object store.

use std::fmt;

use model::counter::Counter;

use super::TOP_COUNT;
use super::encoder::MetricsEncoder;
use crate::Services;
use node::registry::protocols::objects::STREAM_PREFIX;

/// Counts the transfers of objects over HTTP.
#[derive(Debug, Default)]
pub(crate) struct ObjectCounters {
    stored_uploads: Counter,
    failed_uploads: Counter,
    pub(crate) aborted_downloads: Counter,
    pub(crate) uploaded_bytes: Counter,
    pub(crate) downloaded_bytes: Counter,
}

impl ObjectCounters {
    pub(crate) fn count_upload(&self, is_stored: bool) {
        let counter = if is_stored { &self.stored_uploads } else { &self.failed_uploads };
        counter.add(1);
    }

    pub(super) fn encode(&self, out: &mut MetricsEncoder<'_>, services: &Services) -> fmt::Result {
        let mut family = out.counters("object_uploads_total", "Uploads of objects over HTTP.")?;
        family.sample(&[("result", "stored")], self.stored_uploads.get())?;
        family.sample(&[("result", "failed")], self.failed_uploads.get())?;

        let help = "Downloads over HTTP that the server ended because a chunk was not readable.";
        out.counter("object_downloads_aborted_total", help, self.aborted_downloads.get())?;

        let help = "Bytes of objects that were uploaded (in) or downloaded (out) over HTTP.";
        let mut family = out.counters("object_transferred_bytes_total", help)?;
        family.sample(&[("direction", "in")], self.uploaded_bytes.get())?;
        family.sample(&[("direction", "out")], self.downloaded_bytes.get())?;

        let buckets = services.tenants.stream_sizes(STREAM_PREFIX.as_bytes());
        out.gauge("buckets", "Buckets of the object store.", buckets.len() as u64)?;
        let mut family = out.gauges("bucket_bytes", "Size of the 50 largest buckets.")?;
        for (tenant, (stream, size)) in buckets.iter().take(TOP_COUNT) {
            let bucket = String::from_utf8_lossy(&stream[STREAM_PREFIX.len()..]);
            family.sample(&[("tenant", tenant.api_name()), ("bucket", &bucket)], size.bytes)?;
        }
        Ok(())
    }
}
