//! Serves the downloads of sites at the hub.
//!
//! A gap is a loss of an unknown number of records. A restored hub uses offsets again in a new
//! epoch, so a position needs both the offset and the epoch.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use broker_api::{
    Call, Message, PartitionOffset, PartitionRef, StartPosition, StreamRef, Tail, TailBatch,
};
use bytes::Bytes;
use model::filter::Filter;
use model::record::Record;
use model::subject::Subject;
use security::TenantName;
use service::task::{CopyPosition, Gaps, History, RemovalRules, SeenOffsets, count_removals};
use service::{LocalClient, ServiceContext, calls, ranges};

use super::download::DOWNLOAD_WAIT;
use super::frame::{self, DownloadPosition, FormerFilter, Losses, ResponseHead};
use super::replies::{Replies, is_request};
use super::selections::{Selection, Selections};
use crate::error::CopyError;
use crate::requests::{capturing_stream, selects_all, stream_id};

const READ: &str = "read the subjects that come down";

/// The stream from which one request downloads.
pub(super) struct Feed {
    /// A client with the permissions of the site, which reads the records.
    client: LocalClient,
    /// A client with all permissions, which describes the stream.
    lookup: LocalClient,
    id: [u8; 16],
    partitions: u32,
    filter: Filter,
    /// `true` if the filter selects every record of the stream.
    is_selected_whole: bool,
    /// It is set if the filter selects only some records.
    selections: Option<Arc<Selections>>,
}

impl Feed {
    /// Finds the stream that captures a filter.
    pub(super) async fn open(
        client: LocalClient,
        lookup: LocalClient,
        filter: Filter,
    ) -> Result<Self, CopyError> {
        let ignored_streams = &[];
        let found = capturing_stream(&lookup, &filter, ignored_streams).await.ok().flatten();
        let stream = found.map(|found| found.declaration).ok_or_else(|| {
            CopyError::other(format_args!(
                "no stream captures all subjects of {filter}; create one at the hub"
            ))
        })?;

        let id = stream_id(&lookup, &stream.name).await?;
        let is_selected_whole = selects_all(std::slice::from_ref(&filter), &stream);
        let partitions = stream.partitions;
        Ok(Self { client, lookup, id, partitions, filter, is_selected_whole, selections: None })
    }

    /// Makes the hub note the records of a filter that selects only a part of its stream.
    pub(super) async fn follow(
        mut self,
        selections: &Arc<Selections>,
        context: &ServiceContext,
        tenant: &TenantName,
    ) -> Result<Self, CopyError> {
        if self.is_selected_whole {
            return Ok(self);
        }

        self.selections = Some(selections.clone());
        if (0..self.partitions).any(|partition| self.selection(partition).is_none()) {
            self.check_site_may_read().await?;
            for partition in 0..self.partitions {
                let end = self.history(partition).await?.end;
                let empty = Selection { compared: end..end, selected: Vec::new() };
                selections.add(context, tenant, (self.id, partition), &self.filter, empty);
            }
        }
        Ok(self)
    }

    fn selection(&self, partition: u32) -> Option<Selection> {
        self.selections.as_ref()?.get((self.id, partition), &self.filter)
    }

    /// Returns the part of a position that refers to this stream.
    pub(super) fn position(&self, mut from: DownloadPosition) -> DownloadPosition {
        let stream = format!("{:032x}", u128::from_be_bytes(self.id));
        // A restored stream can have fewer partitions.
        from.offsets.retain(|(partition, _)| from.stream == stream && *partition < self.partitions);
        from.offsets.truncate(self.partitions as usize);
        from.offsets.shrink_to_fit();

        let is_initial =
            from.offsets.iter().any(|(partition, next)| *next < from.initial_end(*partition));
        let initial_ends = if is_initial {
            (0..self.partitions).map(|partition| from.initial_end(partition)).collect()
        } else {
            Vec::new()
        };
        DownloadPosition { stream, offsets: from.offsets, initial_ends, histories: Vec::new() }
    }

    /// Returns the response to [`frame::Operation::Download`].
    pub(super) async fn serve(
        &self,
        site: &str,
        from: DownloadPosition,
        copied: Option<Vec<(u32, CopyPosition)>>,
        former: &[FormerFilter],
        frame_bytes: usize,
        replies: &Replies,
    ) -> Result<Bytes, CopyError> {
        let known = from.stream.clone();
        let from = self.position(from);
        let is_replaced = !known.is_empty() && known != from.stream;
        if from.offsets.is_empty() || copied.is_some() {
            self.resume(site, from, copied.into_iter().flatten().collect(), is_replaced).await
        } else {
            self.read(site, from, former, frame_bytes, replies).await
        }
    }

    /// Answers without records, with the offsets at which the site's download must continue.
    /// `copied` has the epochs that the site has seen. `is_replaced` is `true` if its position
    /// belongs to another stream.
    async fn resume(
        &self,
        site: &str,
        mut position: DownloadPosition,
        mut copied: BTreeMap<u32, CopyPosition>,
        is_replaced: bool,
    ) -> Result<Bytes, CopyError> {
        // This request also checks the permissions of the site.
        let first_offsets = offsets_of(&self.tail(StartPosition::First).await?);
        let is_new = position.offsets.is_empty();
        if is_new {
            position.initial_ends = vec![0; self.partitions as usize];
            position.offsets = first_offsets;
            copied = BTreeMap::new();
        }

        // A site whose stream was replaced wants the new one from its creation. For a new site,
        // note the current end, so that earlier deletions do not count as its losses.
        for (partition, next) in &mut position.offsets {
            let history = self.history(*partition).await?;
            if is_replaced {
                *next = history.start();
            } else if is_new && let Some(end) = position.initial_ends.get_mut(*partition as usize) {
                *end = history.end;
            }

            // After a restore of the hub, move back to where the site's epochs still agree with it.
            let mut resumed =
                CopyPosition { next: *next, ..copied.remove(partition).unwrap_or_default() };
            resumed
                .rewind(&history, format_args!("the download of {} by site {site}", self.filter));
            *next = resumed.next;

            // Send the epochs before the offset, as many as the site stores. It returns them in
            // `copied` when it resumes again.
            let mut passed_history = history.excerpt(0..resumed.next);
            passed_history.shorten(self.partitions as usize);
            position.histories.push((*partition, passed_history));
        }
        Ok(frame::encode(&ResponseHead::Records(position, Losses::default()), []))
    }

    /// Waits for the records after a position, and returns the response: those that fit in
    /// `frame_bytes`, the position after them, and the losses in between. Records that the site has
    /// already got through a `former` filter are left out.
    async fn read(
        &self,
        site: &str,
        from: DownloadPosition,
        former: &[FormerFilter],
        frame_bytes: usize,
        replies: &Replies,
    ) -> Result<Bytes, CopyError> {
        let start_offsets: BTreeMap<u32, u64> = from.offsets.iter().copied().collect();
        let batch = &mut self.next_batch(&from).await?;
        let mut reached = DownloadPosition { offsets: offsets_of(batch), ..from };

        // Send the epochs of the passed offsets. The site returns them on its next link, so that
        // `resume` can tell whether the hub was restored meanwhile.
        for &(partition, next) in &reached.offsets {
            if let Some(&start) = start_offsets.get(&partition).filter(|start| **start < next) {
                let history = self.history(partition).await?.excerpt(start..next);
                reached.histories.push((partition, history));
            }
        }

        // List the found records first, because those that the site already has are no losses.
        let found_records: Vec<_> = batch.messages.iter().map(|(offset, _)| *offset).collect();
        remove_downloaded(batch, former)?;
        self.seal_requests(site, batch, replies).await?;

        // If not all records fit, this moves `reached` back to the first ones that are left out.
        let room = room_for_records(&reached, frame_bytes);
        let (records, oversized) = fitting_records(batch, &mut reached.offsets, room);

        let mut losses = Losses { records: oversized, gaps: 0 };
        for &(partition, next) in &reached.offsets {
            let passed = start_offsets.get(&partition).map_or(next, |start| *start)..next;
            losses.add(self.losses(&reached, partition, passed, &found_records).await?);
        }
        Ok(frame::encode(&ResponseHead::Records(reached, losses), records))
    }

    /// Replaces the reply addresses in a batch with tokens for a site.
    async fn seal_requests(
        &self,
        site: &str,
        batch: &mut TailBatch,
        replies: &Replies,
    ) -> Result<(), CopyError> {
        if !batch.messages.iter().any(|(_, message)| is_request(&message.record)) {
            return Ok(());
        }

        let sealer = replies.sealer(&self.lookup, site).await?;
        for (_, message) in &mut batch.messages {
            if is_request(&message.record) {
                let mut record = message.record.clone();
                sealer.seal(&mut record);
                *message = Arc::new(Message::new(message.address.clone(), record, None));
            }
        }
        Ok(())
    }

    /// Fails unless the site has the permission to read its filter. A trial read shows that.
    async fn check_site_may_read(&self) -> Result<(), CopyError> {
        self.tail(StartPosition::First).await.map(drop)
    }

    /// Returns the next records, or only an advanced position if there are none in time.
    async fn next_batch(&self, from: &DownloadPosition) -> Result<TailBatch, CopyError> {
        let offset = |&(partition, offset): &(u32, u64)| PartitionOffset { partition, offset };
        let offsets: Vec<_> = from.offsets.iter().map(offset).collect();
        self.check_site_may_read().await?;

        // A partition without a selected record can skip to its end. Report that without waiting if
        // the skipped range has losses. Do so too if the hub has not noted which of its records the
        // filter selects, because their later removal would count as a gap.
        let advanced = self.skip_unselected(offsets.clone()).await?;
        for (&(partition, next), (_, end)) in from.offsets.iter().zip(offsets_of(&advanced)) {
            let compared_from =
                self.selection(partition).map_or(0, |selection| selection.compared.start);
            let none_read = &[];
            let losses = self.losses(from, partition, next..end, none_read).await?;
            let skips_uncompared = next < compared_from.min(end);
            if skips_uncompared || losses != Losses::default() {
                return Ok(advanced);
            }
        }

        let tail = self.tail(StartPosition::Offsets(offsets.clone()));
        match tokio::time::timeout(DOWNLOAD_WAIT, tail).await {
            Ok(batch) => batch,
            Err(_) => self.skip_unselected(offsets).await,
        }
    }

    /// Counts the records in the range `passed` that the site wanted, but that the hub no longer
    /// has. `read` has the offsets at which a record was found. Missing records that the filter may
    /// or may not have selected count as one gap together.
    async fn losses(
        &self,
        position: &DownloadPosition,
        partition: u32,
        passed: Range<u64>,
        read: &[PartitionOffset],
    ) -> Result<Losses, CopyError> {
        if passed.is_empty() {
            return Ok(Losses::default());
        }

        let history = self.history(partition).await?;
        // For the offsets in `compared`, the hub has noted which ones the filter selects.
        let Selection { compared, selected } = self.selection(partition).unwrap_or_default();
        let seen = SeenOffsets::new(selected, &compared);
        let mut rules = RemovalRules {
            gaps: &Gaps::default(),
            // The records that the history lists as lost are added separately below.
            excluded: &ranges::from(&history.lost, history.first),
            seen_end: 0,
            seen: (!self.is_selected_whole).then_some(&seen),
            // Retention can remove the oldest records while a site is behind.
            can_be_overtaken: true,
            // Deletions below the end that the site first saw do not count.
            initial_end: position.initial_end(partition),
            initial_holes: &mut None,
        };

        let read: Vec<_> =
            read.iter().filter(|at| at.partition == partition).map(|at| at.offset).collect();
        let origin = PartitionRef { stream: StreamRef::Id(self.id), partition };
        let missed = count_removals(&self.lookup, &origin, passed.clone(), &read, &mut rules).await;
        let mut missed = missed.map_err(CopyError::of(READ))?;

        if self.is_selected_whole {
            missed.dropped += history.lost_in(passed);
        } else {
            // The subject of a lost record is unknown, so the filter may not have selected it.
            missed.uncertain += history.lost_in(passed);
        }
        Ok(Losses { records: missed.dropped, gaps: missed.uncertain.min(1) })
    }

    /// Moves offsets past the records of other subjects, whose later removal would look like a loss.
    async fn skip_unselected(
        &self,
        mut next_offsets: Vec<PartitionOffset>,
    ) -> Result<TailBatch, CopyError> {
        for PartitionOffset { partition, offset } in &mut next_offsets {
            let stream = StreamRef::Id(self.id);
            let end = self.history(*partition).await?.end;
            let found = calls::has_record(&self.lookup, stream, *partition, &self.filter, *offset);
            if end > *offset && !found.await.map_err(CopyError::of(READ))? {
                *offset = end;
            }
        }
        Ok(TailBatch { number: 0, messages: Vec::new(), next_offsets })
    }

    async fn tail(&self, from: StartPosition) -> Result<TailBatch, CopyError> {
        let stream = StreamRef::Id(self.id);
        let filter = self.filter.clone();
        let tail = Tail { number: 0, stream, filter, known_partitions: from.partitions(), from };
        self.client.send(Call::tail(tail)).await.map_err(CopyError::of(READ))
    }

    async fn history(&self, partition: u32) -> Result<History, CopyError> {
        let found = calls::inspect_partition(&self.lookup, StreamRef::Id(self.id), partition).await;
        Ok(found.map_err(CopyError::of(READ))?.contents.into())
    }
}

fn offsets_of(batch: &TailBatch) -> Vec<(u32, u64)> {
    batch.next_offsets.iter().map(|position| (position.partition, position.offset)).collect()
}

/// Returns the bytes that remain for records in a response whose head has `position`.
fn room_for_records(position: &DownloadPosition, frame_bytes: usize) -> usize {
    // The losses are not known yet, so the head is measured with the largest numbers.
    let largest = Losses { records: u64::MAX, gaps: u64::MAX };
    let head = frame::encode(&ResponseHead::Records(position.clone(), largest), []);
    // `frame::room` subtracts a fixed size, which a head with many partitions or epochs exceeds.
    frame::room(frame_bytes).min(frame_bytes.saturating_sub(head.len()))
}

/// Removes the records that the site has downloaded with its former filters.
fn remove_downloaded(
    batch: &mut TailBatch,
    former_filters: &[FormerFilter],
) -> Result<(), CopyError> {
    for former in former_filters {
        let filter = Filter::from_bytes(&former.filter.clone().into()).map_err(CopyError::other)?;
        batch.messages.retain(|(position, message)| {
            former.end_of(position.partition).is_none_or(|end| end <= position.offset)
                || !message.subject().is_some_and(|subject| filter.matches(subject))
        });
    }
    Ok(())
}

/// Returns the records that fit in `room` bytes, and the number of those that no frame can hold. The
/// offsets move back to the first records that are left out.
fn fitting_records<'a>(
    batch: &'a TailBatch,
    offsets: &mut [(u32, u64)],
    room: usize,
) -> (Vec<(&'a Subject, &'a Record)>, u64) {
    let mut records = Vec::new();
    let mut oversized = 0;
    let mut bytes = 0;
    let mut headers = 0;
    let mut receipts = 0;
    let mut first_left_out = batch.messages.len();

    for (index, (_, message)) in batch.messages.iter().enumerate() {
        let Some(subject) = message.subject() else { continue };
        let record = &message.record;
        let size = frame::size_bound(subject, record);
        let exceeds_any_frame = size > room || record.headers.len() > frame::HEADERS_MAX;
        if exceeds_any_frame {
            oversized += 1;
            continue;
        }

        bytes += size;
        headers += record.headers.len();
        // The site confirms such a record in its next request, which has a limit of receipts.
        if frame::receipt_id(record).is_some() {
            receipts += 1;
        }
        if receipts > frame::RECEIPTS_MAX || bytes > room || headers > frame::HEADERS_MAX {
            first_left_out = index;
            break;
        }
        records.push((subject, record));
    }

    // The next download must read the remaining records again.
    for (position, message) in &batch.messages[first_left_out..] {
        if message.subject().is_some()
            && let Some((_, next)) =
                offsets.iter_mut().find(|(partition, _)| *partition == position.partition)
        {
            *next = position.offset.min(*next);
        }
    }
    (records, oversized)
}
