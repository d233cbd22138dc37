//! Stores the parts of an upload that belong to other streams than the site's bookmark.
//!
//! A write covers one partition, so these parts are written first, and the bookmark of the site
//! last. After a failure in between, the site sends the records again. Each stream therefore
//! remembers the offsets of its part until the bookmark of the site includes them.

use std::collections::HashMap;

use broker_api::PartitionRef;
use bytes::Bytes;
use service::task::Span;
use service::{LocalClient, calls};

use super::fitting::publish_fitting;
use super::frame::{Entry, Upload};
use super::received::Received;
use crate::error::CopyError;
use crate::requests::Stored;

/// Maximum number of spans that a stream remembers per site.
const SPANS_MAX: usize = 512;

/// The records of an upload that one stream captures, each with its offset in the buffer.
pub(super) type Part = Vec<(Option<u64>, Entry)>;

/// The bookmark of a site in a stream.
#[derive(Debug, Default, serde::Deserialize, serde::Serialize)]
struct PartBookmark {
    /// The offsets whose records for this stream are stored, each with its installation.
    spans: Vec<(String, Span)>,
    /// The number of records that did not fit, and the [`Upload::after`] of their batch.
    skipped: (u64, u64),
}

impl PartBookmark {
    async fn read(
        client: &LocalClient,
        partition: PartitionRef,
        site: &str,
    ) -> Result<Stored<Self>, CopyError> {
        Stored::read(client, partition, Bytes::from(format!("sync/part/{site}"))).await
    }
}

/// Groups records by the partition that captures them.
pub(super) async fn split(
    client: &LocalClient,
    records: impl Iterator<Item = (Option<u64>, Entry)>,
) -> Result<HashMap<PartitionRef, Part>, CopyError> {
    let mut targets = HashMap::new();
    let mut parts = HashMap::<_, Part>::new();
    for (offset, (subject, record)) in records {
        if !targets.contains_key(&subject) {
            let target = calls::target_partition(client, subject.clone()).await;
            let target = target.map_err(CopyError::of("find the stream of a record"))?;
            targets.insert(subject.clone(), target.reference());
            tokio::task::consume_budget().await;
        }
        parts.entry(targets[&subject].clone()).or_default().push((offset, (subject, record)));
    }
    Ok(parts)
}

/// Writes the parts of one upload.
pub(super) struct PartWriter<'a> {
    /// The client that reads the bookmarks.
    pub(super) reader: &'a LocalClient,
    /// The client that publishes the records.
    pub(super) publisher: &'a LocalClient,
    pub(super) site: &'a str,
    pub(super) upload: &'a Upload,
    /// The state before the upload.
    pub(super) received: &'a Received,
}

impl PartWriter<'_> {
    /// Publishes the records that a partition does not have yet. Returns the number of records of the
    /// part that exceed a limit.
    pub(super) async fn write(
        &self,
        partition: PartitionRef,
        mut part: Part,
    ) -> Result<u64, CopyError> {
        let Upload { installation, lineage, after, .. } = self.upload;
        let mut stored = PartBookmark::read(self.reader, partition, self.site).await?;
        let PartBookmark { mut spans, skipped: (stored_skipped, stored_after) } =
            std::mem::take(&mut stored.value);

        // A span is a range of offsets in one epoch of the site's buffer. Forget the spans that the
        // site's bookmark covers, because no site sends them again.
        let is_complete = self.received.completeness();
        spans.retain(|(id, span)| id != installation || !is_complete(span));

        // Leave out the records that a failed attempt has already stored.
        let own_spans = spans.iter().filter(|(id, _)| id == installation);
        let known: Vec<_> = own_spans.map(|(_, span)| lineage.history.own_part(span)).collect();
        let is_known = |offset| known.iter().any(|range| range.contains(&offset));
        let sent_records = part.len();
        part.retain(|(offset, _)| !offset.is_some_and(is_known));
        let repeated_records = (sent_records - part.len()) as u64;

        // Remember the offsets of this upload, in case the site must repeat it.
        let new_spans = lineage.offsets.iter().flat_map(|run| lineage.history.spans(run.clone()));
        spans.extend(new_spans.map(|span| (installation.clone(), span)));
        spans.drain(..spans.len().saturating_sub(SPANS_MAX));

        // An earlier attempt of this upload can have skipped records and then failed, so the site's
        // bookmark has not counted them. `after` numbers the uploads, which reveals a retry.
        let is_retry = stored_after == *after;
        let skipped_earlier = if is_retry { stored_skipped.min(repeated_records) } else { 0 };
        if part.is_empty() {
            return Ok(skipped_earlier);
        }

        let entries: Vec<Entry> = part.into_iter().map(|(_, entry)| entry).collect();
        let bookmark = |skipped| PartBookmark {
            spans: spans.clone(),
            skipped: (skipped_earlier + skipped, *after),
        };
        let skipped = publish_fitting(self.publisher, &mut stored, &entries, bookmark).await?;
        Ok(skipped_earlier + skipped)
    }
}
