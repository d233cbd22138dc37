//! Stores the parts of an upload that belong to other streams than the site's checkpoint.
//!
//! A write covers one partition, so these parts are written first, and the checkpoint of the site last.
//! After a failure in between, the site sends the records again. Each stream therefore remembers the
//! offsets of its part until the checkpoint of the site includes them.

use std::collections::HashMap;

use broker_api::{PartitionRef, StreamRef, StreamSelector, TargetPartition};
use bytes::Bytes;
use model::filter::Filter;
use service::task::Span;
use service::{LocalClient, calls};

use super::fitting::publish_fitting;
use super::frame::{Entry, Upload};
use super::received::Received;
use crate::error::CopyError;
use crate::ledger::DropCounts;
use crate::requests::{Stored, stream_id};

/// Maximum number of spans that a stream remembers per site.
const SPANS_MAX: usize = 512;

/// The records of an upload that one stream captures, each with its offset in the buffer.
pub(super) type Part = Vec<(Option<u64>, Entry)>;

/// The checkpoint of a site in a stream.
#[derive(Debug, Default, serde::Deserialize, serde::Serialize)]
struct PartCheckpoint {
    /// The offsets whose records for this stream are stored, each with its installation.
    spans: Vec<(String, Span)>,
    /// The number of records that did not fit, and the [`Upload::after`] of their batch.
    skipped: (u64, u64),
}

impl PartCheckpoint {
    async fn read(
        client: &LocalClient,
        partition: PartitionRef,
        site: &str,
    ) -> Result<Stored<Self>, CopyError> {
        Stored::read(client, partition, Bytes::from(format!("sync/part/{site}"))).await
    }
}

/// Returns the numbers of a site's records that the streams for its `subjects` have lost in repairs and
/// recoveries. [`PartWriter`] finds these losses only when it writes to such a stream again.
pub(super) async fn lost_copies(
    client: &LocalClient,
    site: &str,
    subjects: Filter,
) -> Result<DropCounts, CopyError> {
    let selector = StreamSelector::Page { overlapping: Some(subjects), skip: 0, limit: 1_024 };
    let page = calls::inspect(client, selector).await.map_err(CopyError::of("list the streams"))?;
    let mut totals = DropCounts::default();
    for details in page.partitions.iter().filter(|details| details.declaration.partitions == 1) {
        let stream = StreamRef::Id(stream_id(client, &details.declaration.name).await?);
        let stored =
            PartCheckpoint::read(client, PartitionRef { stream, partition: 0 }, site).await?;
        if stored.exists() {
            totals.merge(&stored.total_lost_copies(client, "part").await?);
        }
    }
    Ok(totals)
}

/// Fails unless a stream can keep the order of a site's records.
pub(super) fn check_target(target: &TargetPartition) -> Result<PartitionRef, CopyError> {
    if target.partitions == 1 || target.is_default {
        return Ok(target.reference());
    }
    let name = String::from_utf8_lossy(&target.name);
    Err(CopyError::other(format_args!(
        "the stream {name} captures subjects of a site, so it must have one partition"
    )))
}

/// Groups records by the partition that captures them.
pub(super) async fn split(
    client: &LocalClient,
    records: impl Iterator<Item = (Option<u64>, Entry)>,
) -> Result<HashMap<PartitionRef, Part>, CopyError> {
    let (mut targets, mut parts) = (HashMap::new(), HashMap::<_, Part>::new());
    for (offset, (subject, record)) in records {
        if !targets.contains_key(&subject) {
            let target = calls::target_partition(client, subject.clone()).await;
            let target = target.map_err(CopyError::of("find the stream of a record"))?;
            targets.insert(subject.clone(), check_target(&target)?);
            tokio::task::consume_budget().await;
        }
        parts.entry(targets[&subject].clone()).or_default().push((offset, (subject, record)));
    }
    Ok(parts)
}

/// Writes the parts of one upload.
pub(super) struct PartWriter<'a> {
    /// The client that reads the checkpoints.
    pub(super) reader: &'a LocalClient,
    /// The client that publishes the records.
    pub(super) publisher: &'a LocalClient,
    pub(super) site: &'a str,
    pub(super) upload: &'a Upload,
    /// The state before the upload.
    pub(super) received: &'a Received,
    /// The numbers of earlier records that the streams have lost in repairs and recoveries.
    pub(super) lost_copies: DropCounts,
}

impl PartWriter<'_> {
    /// Publishes the records that a partition does not have yet. Returns the number of records of the
    /// part that exceed a limit.
    pub(super) async fn write(
        &mut self,
        partition: PartitionRef,
        mut part: Part,
    ) -> Result<u64, CopyError> {
        let Upload { installation, lineage, after, .. } = self.upload;
        let mut stored = PartCheckpoint::read(self.reader, partition, self.site).await?;
        self.lost_copies.merge(&stored.total_lost_copies(self.reader, "part").await?);
        let PartCheckpoint { mut spans, skipped } = std::mem::take(&mut stored.value);
        let (count, is_complete) = (part.len(), self.received.completeness());
        spans.retain(|(id, span)| id != installation || !is_complete(span));
        if let Some(lineage) = lineage {
            let own = spans.iter().filter(|(id, _)| id == installation);
            let known: Vec<_> = own.map(|(_, span)| lineage.history.own_part(span)).collect();
            let is_known = |offset| known.iter().any(|range| range.contains(&offset));
            part.retain(|(offset, _)| !offset.is_some_and(is_known));
            let new = lineage.offsets.iter().flat_map(|run| lineage.history.spans(run.clone()));
            spans.extend(new.map(|span| (installation.clone(), span)));
            spans.drain(..spans.len().saturating_sub(SPANS_MAX));
        }
        // The checkpoint of the site has not counted what the failed attempt has skipped.
        let earlier =
            if skipped.1 == *after { skipped.0.min((count - part.len()) as u64) } else { 0 };
        if part.is_empty() {
            return Ok(earlier);
        }
        let entries: Vec<Entry> = part.into_iter().map(|(_, entry)| entry).collect();
        let checkpoint =
            |skipped| PartCheckpoint { spans: spans.clone(), skipped: (earlier + skipped, *after) };
        Ok(earlier + publish_fitting(self.publisher, &mut stored, &entries, checkpoint).await?)
    }
}
