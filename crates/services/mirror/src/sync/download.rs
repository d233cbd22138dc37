//! Receives the records of one filter from the hub, and publishes them at the site.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use broker_api::{NewRecord, PartitionRef, RequestError, StreamRef};
use model::filter::Filter;
use model::record::Address;
use serde::{Deserialize, Serialize};
use service::LocalClient;
use service::task::CopyPosition;

use super::frame::{DownloadPosition, Entry, FORMER_MAX, FormerFilter, Operation, ResponseHead};
use super::retained::set_retained;
use super::uplink::Uplink;
use crate::error::{CopyError, TOO_MANY_HEADERS};
use crate::requests::{Stored, capturing_stream, former_filters, stable_hash};

/// The time after which the hub answers a download without records.
pub(super) const DOWNLOAD_WAIT: Duration = Duration::from_secs(300);
/// Maximum number of offsets in the former filters of a request, which must fit in its head.
const FORMER_OFFSETS_MAX: usize = 4_096;

/// The stored position of a download.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
struct DownloadCheckpoint {
    #[serde(flatten)]
    position: DownloadPosition,
    /// The epochs of each partition.
    #[serde(default)]
    copied: Vec<(u32, CopyPosition)>,
}

impl DownloadCheckpoint {
    async fn read(
        client: &LocalClient,
        partition: &PartitionRef,
        filter: &Filter,
    ) -> Result<Stored<Self>, CopyError> {
        let key = format!("sync/down/{:032x}", stable_hash(&filter.to_bytes()));
        Stored::read(client, partition.clone(), key.into()).await
    }

    /// Returns the checkpoint for the position of a response.
    fn after(&self, mut position: DownloadPosition) -> Self {
        let known = self.copied.iter().filter(|_| position.stream == self.position.stream);
        let mut known: BTreeMap<_, _> = known.cloned().collect();
        let mut histories: BTreeMap<_, _> = position.histories.drain(..).collect();
        let advance = |&(partition, next): &(u32, u64)| {
            let mut copied = known.remove(&partition).unwrap_or_default();
            copied.advance(
                &histories.remove(&partition).unwrap_or_default(),
                next,
                position.offsets.len(),
            );
            (!copied.epochs.is_empty()).then_some((partition, copied))
        };
        let copied = position.offsets.iter().filter_map(advance).collect();
        Self { position, copied }
    }
}

/// Downloads records until an error occurs. `on_progress` gets the number of records that were
/// too large or had been removed, after each response.
pub(super) async fn download(
    uplink: &Uplink,
    filter: &Filter,
    mut on_progress: impl FnMut(u64),
) -> Result<Infallible, CopyError> {
    let client = &uplink.client;
    let target = capturing_stream(client, filter, &[]).await?.ok_or_else(|| {
        CopyError::other("no stream of the site captures the subjects; restart the site")
    })?;
    let captured = target.declaration.filters;
    let partition = PartitionRef { stream: StreamRef::Name(target.declaration.name), partition: 0 };
    let mut stored = DownloadCheckpoint::read(client, &partition, filter).await?;
    let mut former = Box::pin(find_former(uplink, &partition, filter)).await?;
    let mut copied = Some(stored.value.copied.clone());
    loop {
        let from = stored.value.position.clone();
        let is_new = from.stream.is_empty();
        let request = Operation::Download {
            filter: filter.to_bytes().to_vec(),
            former: former.iter().filter(|former| former.is_ahead_of(&from)).cloned().collect(),
            from,
            copied: copied.take(),
            frame_bytes: uplink.frame_bytes,
        };
        let response = uplink.request(uplink.encode(request, []), 2 * DOWNLOAD_WAIT).await?;
        let (ResponseHead::Records(mut position, mut skipped), records) = response else {
            return Err(CopyError::unexpected_reply());
        };
        let mut entries = records.decode().map_err(CopyError::other)?;
        // The site publishes with all permissions, so the hub must not choose other subjects.
        if !entries.iter().all(|(subject, _)| filter.matches(subject)) {
            return Err(CopyError::other("the hub sent a subject that the site did not request"));
        }
        // A stream for `a.>` is accepted for the filter `a/#`, but cannot store the subject `a`.
        let received = entries.len();
        entries.retain(|(subject, _)| captured.iter().any(|filter| filter.matches(subject)));
        skipped += (received - entries.len()) as u64;
        former.retain(|former| former.stream == position.stream);
        // The records that were removed after the last download of a former filter are losses.
        for (partition, next) in position.offsets.iter_mut().filter(|_| is_new) {
            let end = former.iter().filter_map(|former| former.end_of(*partition)).max();
            *next = end.map_or(*next, |end| end.min(*next));
        }
        let position = stored.value.after(position);
        if position != stored.value {
            skipped += publish_fitting(client, &mut stored, &entries, |_| position.clone()).await?;
        }
        on_progress(skipped);
    }
}

/// Returns the positions that the site has reached with filters that overlap this one, newest first.
/// The hub translates each into its own history.
async fn find_former(
    uplink: &Uplink,
    partition: &PartitionRef,
    filter: &Filter,
) -> Result<Vec<FormerFilter>, CopyError> {
    let (client, mut found, mut total) = (&uplink.client, Vec::new(), 0);
    for other in former_filters(client, partition, filter).await?.iter().rev().take(FORMER_MAX) {
        let DownloadCheckpoint { position: from, copied } =
            DownloadCheckpoint::read(client, partition, other).await?.value;
        total += from.offsets.len();
        if from.offsets.is_empty() || total > FORMER_OFFSETS_MAX {
            continue;
        }
        let request = Operation::Download {
            filter: filter.to_bytes().to_vec(),
            from,
            copied: Some(copied),
            former: Vec::new(),
            frame_bytes: uplink.frame_bytes,
        };
        let response = uplink.request(uplink.encode(request, []), 2 * DOWNLOAD_WAIT).await?;
        let (ResponseHead::Records(DownloadPosition { stream, mut offsets, .. }, _), _) = response
        else {
            return Err(CopyError::unexpected_reply());
        };
        offsets.sort_unstable();
        found.push(FormerFilter { filter: other.to_bytes().to_vec(), stream, offsets });
    }
    Ok(found)
}

/// Publishes records together with a position, and returns the number of records that were left
/// out because they exceed a limit of the stream or the server. `position` gets that number.
pub(super) async fn publish_fitting<T>(
    client: &LocalClient,
    stored: &mut Stored<T>,
    entries: &[Entry],
    position: impl Fn(u64) -> T,
) -> Result<u64, CopyError>
where
    T: Serialize + serde::de::DeserializeOwned + Default,
{
    set_retained(client, entries).await?;
    let (mut limit, mut headers_max) = (usize::MAX, usize::MAX);
    loop {
        let fitting = entries.iter().filter(|(_, record)| {
            record.payload().len() <= limit && record.headers.len() <= headers_max
        });
        let most_headers = fitting.clone().map(|(_, record)| record.headers.len()).max();
        let records: Vec<_> = fitting
            .map(|(subject, record)| {
                NewRecord::new(Address::shared(subject.clone()), record.clone())
            })
            .collect();
        let skipped = (entries.len() - records.len()) as u64;
        match stored.publish(client, records, position(skipped)).await {
            Err(CopyError::Rejected { error: RequestError::TooLarge(max), .. }) if max < limit => {
                limit = max;
            }
            // The error does not name the limit, so only the records with the most headers go.
            Err(error) if error.is(&TOO_MANY_HEADERS) => {
                headers_max = most_headers.and_then(|most| most.checked_sub(1)).ok_or(error)?;
                tokio::task::yield_now().await;
            }
            result => return result.map(|()| skipped),
        }
    }
}
