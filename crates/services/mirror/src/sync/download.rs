//! Receives the records of one filter from the hub, and publishes them at the site.
//!
//! The bookmark is the stored position of a download. A former filter is one that the site
//! downloaded before its settings changed. A gap is a loss of an unknown number of records.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use broker_api::{PartitionRef, RequestError, StreamRef};
use futures_util::future::BoxFuture;
use model::filter::Filter;
use security::TenantName;
use serde::{Deserialize, Serialize};
use service::task::{
    Commit, CopyPosition, CopyTask, copy, default_partition, encode_position, log_lost_position,
    log_origin_gap,
};
use service::{LocalClient, ServiceContext};

use super::fitting::RecordLimits;
use super::frame::{
    Download, DownloadPosition, Entry, FORMER_MAX, FormerFilter, Losses, Operation, ResponseHead,
    receipt_id,
};
use super::replies::reply_filter;
use super::retained::set_retained;
use super::uplink::Uplink;
use crate::error::CopyError;
use crate::requests::{Stored, capturing_stream, former_filters, stable_hash};

/// The time after which the hub answers a download without records.
pub(super) const DOWNLOAD_WAIT: Duration = Duration::from_secs(300);
/// Maximum number of offsets in the former filters of a request, which must fit in its head.
const FORMER_OFFSETS_MAX: usize = 4_096;

/// The stored position of a download.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
struct DownloadBookmark {
    #[serde(flatten)]
    position: DownloadPosition,
    /// The epochs of each partition.
    copied: Vec<(u32, CopyPosition)>,
    /// All losses so far.
    losses: Losses,
    /// See [`Download::receipts`].
    receipts: Vec<String>,
}

impl DownloadBookmark {
    async fn read(
        client: &LocalClient,
        partition: &PartitionRef,
        filter: &Filter,
    ) -> Result<Stored<Self>, CopyError> {
        let key = format!("sync/down/{:032x}", stable_hash(&filter.to_bytes()));
        Stored::read(client, partition.clone(), key.into()).await
    }

    /// Returns the bookmark for the position of a response, and the number of new gaps of unknown
    /// size.
    fn after(&self, mut position: DownloadPosition) -> (Self, u64) {
        let mut known = BTreeMap::new();
        if position.stream == self.position.stream {
            known.extend(self.copied.iter().cloned());
        }
        let mut histories: BTreeMap<_, _> = position.histories.drain(..).collect();

        let mut copied = Vec::new();
        let mut gaps = 0_u64;
        for &(partition, next) in &position.offsets {
            let mut advanced: CopyPosition = known.remove(&partition).unwrap_or_default();
            let history = histories.remove(&partition);
            if let Some(history) = &history {
                gaps = gaps.saturating_add(advanced.count_gaps(history));
            }
            advanced.advance(&history.unwrap_or_default(), next, position.offsets.len());
            if !advanced.epochs.is_empty() || advanced.origin_gaps > 0 {
                copied.push((partition, advanced));
            }
        }
        (Self { position, copied, losses: self.losses, receipts: Vec::new() }, gaps)
    }
}

/// Makes the site upload the replies to the requests that it downloads.
pub(super) type CaptureReplies<'a> =
    &'a (dyn Fn() -> BoxFuture<'static, Result<(), CopyError>> + Sync);

/// Downloads records until an error occurs. `on_progress` gets all losses so far after each response.
pub(super) async fn download(
    context: &ServiceContext,
    uplink: &Uplink,
    filter: &Filter,
    capture_replies: CaptureReplies<'_>,
    mut on_progress: impl FnMut(Losses) + Send,
) -> Result<Infallible, CopyError> {
    let client = &uplink.client;
    let (partition, captured) = find_target(uplink, filter).await?;
    let stored = DownloadBookmark::read(client, &partition, filter).await?;
    let (former, former_gaps) = Box::pin(find_former(uplink, &partition, filter)).await?;

    let copied = Some(stored.value.copied.clone());
    let on_progress = &mut on_progress;
    let may_have_lost_position = former.is_empty() && context.bookmarks_lost_at_ms().is_some();
    let mut task = DownloadTask {
        uplink,
        filter,
        captured,
        stored,
        former,
        former_gaps,
        may_have_lost_position,
        copied,
        has_only_replies: *filter == reply_filter(&uplink.site)?,
        capture_replies,
        on_progress,
    };
    copy(&mut task, context.memory(&TenantName::DEFAULT)).await
}

/// Returns all losses of the download of a filter.
pub(super) async fn stored_losses(uplink: &Uplink, filter: &Filter) -> Result<Losses, CopyError> {
    let (partition, _) = find_target(uplink, filter).await?;
    Ok(DownloadBookmark::read(&uplink.client, &partition, filter).await?.value.losses)
}

/// Returns the partition that stores the downloads of a filter, and the filters of its stream.
async fn find_target(
    uplink: &Uplink,
    filter: &Filter,
) -> Result<(PartitionRef, Vec<Filter>), CopyError> {
    // Replies go to the addresses of their requesters, so only their position is stored.
    if *filter == reply_filter(&uplink.site)? {
        return Ok((default_partition(), Vec::new()));
    }

    let client = &uplink.client;
    let ignored_streams = &[];
    let target = capturing_stream(client, filter, ignored_streams).await?.ok_or_else(|| {
        CopyError::other("no stream of the site captures the subjects; restart the site")
    })?;
    let partition = PartitionRef { stream: StreamRef::Name(target.declaration.name), partition: 0 };
    Ok((partition, target.declaration.filters))
}

/// The download of one filter over one link.
struct DownloadTask<'a> {
    uplink: &'a Uplink,
    filter: &'a Filter,
    /// The filters of the receiving stream.
    captured: Vec<Filter>,
    stored: Stored<DownloadBookmark>,
    former: Vec<FormerFilter>,
    /// The gaps of unknown size since the last download with one of these filters.
    former_gaps: u64,
    /// `true` if a download without a position can have had one before a repair.
    may_have_lost_position: bool,
    /// The epochs that the first request sends, so that the hub finds a fork.
    copied: Option<Vec<(u32, CopyPosition)>>,
    /// `true` for the download of the replies to the site's requests.
    has_only_replies: bool,
    capture_replies: CaptureReplies<'a>,
    on_progress: &'a mut (dyn FnMut(Losses) + Send),
}

impl DownloadTask<'_> {
    /// Builds the request for the records after the stored position.
    fn next_request(&mut self) -> Download {
        let from = self.stored.value.position.clone();
        let former =
            self.former.iter().filter(|former| former.is_ahead_of(&from)).cloned().collect();
        Download {
            filter: self.filter.to_bytes().to_vec(),
            former,
            from,
            copied: self.copied.take(),
            receipts: self.stored.value.receipts.clone(),
            frame_bytes: self.uplink.frame_bytes,
        }
    }

    /// Removes the records that the receiving stream cannot store, and returns them as losses. For
    /// example, a stream for `a.>` is accepted for the filter `a/#`, but cannot store `a`.
    fn remove_uncaptured(&self, entries: &mut Vec<Entry>) -> Losses {
        let received = entries.len();
        entries.retain(|(subject, _)| self.captured.iter().any(|filter| filter.matches(subject)));
        Losses { records: (received - entries.len()) as u64, gaps: 0 }
    }

    /// Gives the requests among the records reply subjects of the site, and publishes and removes the
    /// replies. Returns those that were dropped as losses.
    async fn handle_replies(&mut self, entries: &mut Vec<Entry>) -> Result<Losses, CopyError> {
        let Uplink { client, site, replies, .. } = self.uplink;
        if replies.accept(client, site, entries).await? {
            (self.capture_replies)().await?;
        }
        if !self.has_only_replies {
            return Ok(Losses::default());
        }

        let outcomes = replies.deliver(client, site, std::mem::take(entries)).await?;
        let dropped = outcomes.iter().filter(|outcome| outcome.is_err()).count();
        Ok(Losses { records: dropped as u64, gaps: 0 })
    }

    /// Builds the batch for the records, the position and the losses of one response.
    fn batch_of(
        &mut self,
        entries: Vec<Entry>,
        mut position: DownloadPosition,
        mut losses: Losses,
    ) -> DownloadBatch {
        let is_new = self.stored.value.position.stream.is_empty();
        // A new download continues where the site's former filters stopped in the same stream.
        self.former.retain(|former| former.stream == position.stream);
        if is_new {
            self.rewind_to_former(&mut position);
        }

        // A download that seems new may only have lost its position. It can then have missed the
        // records that the hub has removed.
        let hub_has_removed_records =
            position.histories.iter().any(|(_, history)| history.first > history.start());
        let can_have_skipped = is_new && self.may_have_lost_position && hub_has_removed_records;
        let (bookmark, new_gaps) = self.stored.value.after(position);

        // Of the gaps that the hub's stream reports, a new download takes over
        // only those that its former filters have not counted. All others precede its start.
        let origin_gaps = if is_new { self.former_gaps } else { new_gaps };
        losses.add(Losses { records: 0, gaps: origin_gaps });
        if can_have_skipped {
            losses.add(Losses { records: 0, gaps: 1 });
        }
        let earlier_losses = bookmark.losses;
        losses.add(earlier_losses);

        DownloadBatch {
            entries,
            limits: RecordLimits::NONE,
            bookmark,
            losses,
            origin_gaps,
            can_have_skipped,
        }
    }

    /// Moves the first position of a download back to that of its former filters. The records that
    /// were removed since their last download then count as losses.
    fn rewind_to_former(&self, position: &mut DownloadPosition) {
        for (partition, next) in &mut position.offsets {
            if let Some(end) =
                self.former.iter().filter_map(|former| former.end_of(*partition)).max()
            {
                *next = end.min(*next);
            }
        }
    }
}

/// The records of one response, and the position after them.
struct DownloadBatch {
    entries: Vec<Entry>,
    limits: RecordLimits,
    bookmark: DownloadBookmark,
    /// The losses that the position has passed, and the new gaps of the origin among them.
    losses: Losses,
    origin_gaps: u64,
    /// `true` if the download starts after some records, although it can have had a position.
    can_have_skipped: bool,
}

impl CopyTask for DownloadTask<'_> {
    type Batch = DownloadBatch;
    type Error = CopyError;

    /// Requests the next records from the hub. Returns them with the bookmark after them, and with
    /// the total of the losses so far.
    async fn read(&mut self) -> Result<DownloadBatch, CopyError> {
        let uplink = self.uplink;
        let filter = self.filter;
        let request = uplink.encode(Operation::Download(self.next_request()), []);
        let response = uplink.request(request, 2 * DOWNLOAD_WAIT).await?;
        let (ResponseHead::Records(position, mut losses), records) = response else {
            return Err(CopyError::unexpected_response());
        };

        let mut entries = records.decode().map_err(CopyError::other)?;
        // The site publishes with all permissions, so the hub must not choose other subjects.
        if !entries.iter().all(|(subject, _)| filter.matches(subject)) {
            return Err(CopyError::other("the hub sent a subject that the site did not request"));
        }

        losses.add(Box::pin(self.handle_replies(&mut entries)).await?);
        losses.add(self.remove_uncaptured(&mut entries));
        Ok(self.batch_of(entries, position, losses))
    }

    fn batch_bytes(&self, batch: &DownloadBatch) -> usize {
        batch.entries.iter().map(|(_, record)| record.memory()).sum()
    }

    async fn write(&mut self, batch: &mut DownloadBatch) -> Result<Option<Commit<'_>>, CopyError> {
        let records = batch.limits.records(&batch.entries);
        let DownloadBookmark { losses, receipts, .. } = &mut batch.bookmark;
        *losses = Losses { records: batch.limits.left_out(&batch.entries), gaps: 0 };
        losses.add(batch.losses);
        let current = records.iter().filter(|new| !new.record.is_expired(service::now_ms()));
        *receipts = current.filter_map(|new| receipt_id(&new.record)).map(str::to_owned).collect();

        if batch.bookmark == self.stored.value {
            return Ok(None);
        }

        let client = &self.uplink.client;
        let slot = &mut self.stored.slot;
        // Store the retained messages only in the first attempt. That is the one without limits,
        // because only a rejection sets them.
        if batch.limits == RecordLimits::NONE {
            set_retained(client, &batch.entries).await?;
        }
        let position = encode_position(&batch.bookmark)?;
        Ok(Some(Commit { client, slot, origin: None, records, position }))
    }

    async fn on_rejection(
        &mut self,
        batch: &mut DownloadBatch,
        error: RequestError,
    ) -> Result<(), CopyError> {
        batch.limits.lower(&batch.entries, error)
    }

    async fn acknowledge(&mut self, batch: DownloadBatch) -> Result<(), CopyError> {
        self.stored.value = batch.bookmark;
        if batch.origin_gaps > 0 {
            log_origin_gap(format_args!("the download of {}", self.filter));
        }
        if batch.can_have_skipped {
            log_lost_position(format_args!("the download of {}", self.filter));
        }
        (self.on_progress)(self.stored.value.losses);
        Ok(())
    }
}

/// Returns the positions that the site has reached with earlier filters that overlap this one,
/// newest first, as the hub translates them into its current history. Also returns how many of the
/// hub's gaps (losses of unknown size) none of these filters has counted.
async fn find_former(
    uplink: &Uplink,
    partition: &PartitionRef,
    filter: &Filter,
) -> Result<(Vec<FormerFilter>, u64), CopyError> {
    let client = &uplink.client;
    let mut positions = Vec::new();
    let mut offset_count = 0;
    let mut uncounted_gaps = Vec::new();
    let former = former_filters(client, partition, std::slice::from_ref(filter)).await?.concat();
    for former_filter in former.iter().rev().take(FORMER_MAX) {
        let stored = DownloadBookmark::read(client, partition, former_filter).await?.value;
        let DownloadBookmark { position: from, copied, .. } = stored.clone();
        offset_count += from.offsets.len();
        if from.offsets.is_empty() || offset_count > FORMER_OFFSETS_MAX {
            continue;
        }

        // With `copied` set, the hub sends no records and only translates the position.
        let request = Download {
            filter: filter.to_bytes().to_vec(),
            from,
            copied: Some(copied),
            former: Vec::new(),
            receipts: Vec::new(),
            frame_bytes: uplink.frame_bytes,
        };
        let response = uplink
            .request(uplink.encode(Operation::Download(request), []), 2 * DOWNLOAD_WAIT)
            .await?;
        let (ResponseHead::Records(position, _), _) = response else {
            return Err(CopyError::unexpected_response());
        };

        let (resumed, new_gaps) = stored.after(position);
        uncounted_gaps.push(new_gaps);
        let DownloadPosition { stream, mut offsets, .. } = resumed.position;
        offsets.sort_unstable();
        positions.push(FormerFilter { filter: former_filter.to_bytes().to_vec(), stream, offsets });
    }
    // Take the minimum, because a gap is already counted if any former filter has seen it.
    Ok((positions, uncounted_gaps.into_iter().min().unwrap_or(0)))
}
