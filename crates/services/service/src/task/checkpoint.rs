//! The stored position of a task (ADR 54).

use std::ops::Range;

use broker_api::{
    Checkpoint, CopyOrigin, Durability, NewRecord, PartitionContents, PartitionRef, ReadCheckpoint,
    Reply, Request, RequestError, StreamRef, StreamViolation, WriteRecords, WriteRequest,
    WriteTarget,
};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use storage::ranges;

use crate::task::{GapCount, TaskError};
use crate::{LocalClient, calls};

/// The name of the default stream.
pub(crate) const DEFAULT_STREAM: &str = "_default";
/// The start of the key under which the losses of a checkpoint are counted.
const LOSSES_PREFIX: &[u8] = b"lost/";

/// Returns the first partition of the default stream, which every tenant has.
pub fn default_partition() -> PartitionRef {
    PartitionRef { stream: StreamRef::Name(DEFAULT_STREAM.into()), partition: 0 }
}

/// Encodes the value of a checkpoint as JSON.
///
/// # Errors
///
/// Fails if JSON cannot represent the value.
pub fn encode_position(position: &impl Serialize) -> Result<Bytes, TaskError> {
    let json = serde_json::to_vec(position).map(Bytes::from);
    json.map_err(|error| TaskError::failed("encode the checkpoint", error))
}

/// One checkpoint. A write fails if another writer has changed the checkpoint since it was read.
#[derive(Debug)]
pub struct CheckpointSlot {
    partition: PartitionRef,
    key: Bytes,
    /// The version of the checkpoint, or 0 if it does not exist.
    version: u64,
    /// The changes of entries that the next write includes.
    staged: Vec<(Bytes, Option<Bytes>)>,
}

impl CheckpointSlot {
    /// Reads a checkpoint, and returns its value if it exists.
    ///
    /// # Errors
    ///
    /// Returns the broker's error, which is `NotFound` if the partition does not exist.
    pub async fn read(
        client: &LocalClient,
        partition: PartitionRef,
        key: Bytes,
    ) -> Result<(Self, Option<Bytes>), RequestError> {
        let read =
            ReadCheckpoint { partition: partition.clone(), key: key.clone(), entries_from: None };
        let reply = client.send(Request::Write(WriteRequest::ReadCheckpoint(read))).await?;
        let Reply::Checkpoint(stored) = reply else { return Err(RequestError::UnknownOutcome) };
        let version = stored.as_ref().map_or(0, |stored| stored.version);
        Ok((
            Self { partition, key, version, staged: Vec::new() },
            stored.map(|stored| stored.value),
        ))
    }

    /// Deletes a checkpoint with its entries and its count of losses.
    ///
    /// # Errors
    ///
    /// Returns the broker's error.
    pub async fn remove(
        client: &LocalClient,
        partition: &PartitionRef,
        key: &[u8],
    ) -> Result<(), RequestError> {
        for key in [[LOSSES_PREFIX, key].concat(), key.to_vec()] {
            let (mut slot, _) = Self::read(client, partition.clone(), key.into()).await?;
            if slot.exists() {
                slot.write(client, None, Vec::new(), None).await?;
            }
            slot.remove_entries(client, &[], None).await?;
        }
        Ok(())
    }

    /// Returns the next entries, or none after the last. `from` is the lowest name, and is advanced.
    ///
    /// # Errors
    ///
    /// Returns the broker's error.
    pub async fn read_entries(
        &self,
        client: &LocalClient,
        from: &mut Bytes,
    ) -> Result<Vec<(Bytes, Bytes)>, RequestError> {
        let (partition, key) = (self.partition.clone(), self.key.clone());
        let read = ReadCheckpoint { partition, key, entries_from: Some(from.clone()) };
        let reply = client.send(Request::Write(WriteRequest::ReadCheckpoint(read))).await?;
        let Reply::Checkpoint(Some(page)) = reply else { return Err(RequestError::UnknownOutcome) };
        if let Some((last, _)) = page.entries.last() {
            *from = [&last[..], &[0]].concat().into();
        }
        Ok(page.entries)
    }

    /// Makes the next write store these entries, and delete those without a value.
    pub fn stage(&mut self, entries: Vec<(Bytes, Option<Bytes>)>) {
        self.staged = entries;
    }

    /// Deletes the entries whose names have a prefix, and returns their number. It takes several
    /// writes, of which each stores `value`.
    ///
    /// # Errors
    ///
    /// Returns the broker's error.
    pub async fn remove_entries(
        &mut self,
        client: &LocalClient,
        prefix: &[u8],
        value: Option<Bytes>,
    ) -> Result<usize, RequestError> {
        let (mut from, mut count) = (Bytes::copy_from_slice(prefix), 0);
        loop {
            let mut page = self.read_entries(client, &mut from).await?;
            page.retain(|(name, _)| name.starts_with(prefix));
            if page.is_empty() {
                return Ok(count);
            }
            count += page.len();
            self.stage(page.into_iter().map(|(name, _)| (name, None)).collect());
            self.write(client, None, Vec::new(), value.clone()).await?;
        }
    }

    /// Replaces this checkpoint with the one in another partition, if that exists, and deletes it there.
    /// Returns its value. The value is written last, so an interrupted call can be repeated.
    ///
    /// # Errors
    ///
    /// Returns the broker's error, also if a writer has changed the other checkpoint meanwhile.
    pub async fn take_from(
        &mut self,
        client: &LocalClient,
        partition: PartitionRef,
    ) -> Result<Option<Bytes>, RequestError> {
        let (mut old, value) = Self::read(client, partition, self.key.clone()).await?;
        if value.is_none() {
            return Ok(None);
        }
        self.remove_entries(client, &[], None).await?;
        let mut from = Bytes::new();
        loop {
            let page = old.read_entries(client, &mut from).await?;
            if page.is_empty() {
                break;
            }
            self.stage(page.into_iter().map(|(name, entry)| (name, Some(entry))).collect());
            self.write(client, None, Vec::new(), None).await?;
        }
        self.write(client, None, Vec::new(), value.clone()).await?;
        old.write(client, None, Vec::new(), None).await?;
        Self::remove(client, &old.partition, &old.key).await.map(|()| value)
    }

    /// Returns the partition that stores the checkpoint.
    pub fn partition(&self) -> &PartitionRef {
        &self.partition
    }

    /// Returns `true` if the checkpoint exists.
    pub fn exists(&self) -> bool {
        self.version > 0
    }

    /// Writes records to the partition and stores or deletes the value, in one commit. Records with an
    /// origin are stored as copies, and others are published.
    ///
    /// # Errors
    ///
    /// Returns the broker's error. Unless it is `UnknownOutcome`, nothing was written.
    pub async fn write(
        &mut self,
        client: &LocalClient,
        origin: Option<CopyOrigin>,
        records: Vec<NewRecord>,
        value: Option<Bytes>,
    ) -> Result<(), RequestError> {
        let (key, partition) = (self.key.clone(), self.partition.clone());
        let checkpoint = Checkpoint {
            key,
            value,
            expected_version: Some(self.version),
            is_on_disk: false,
            entries: std::mem::take(&mut self.staged),
        };
        let target = match origin {
            Some(origin) => WriteTarget::Copy { partition, end: None, origin },
            None => WriteTarget::Publish(Some(partition)),
        };
        let write = WriteRecords { target, records, checkpoint: Some(checkpoint) };
        let reply = client.send(Request::Write(WriteRequest::Records(Box::new(write)))).await?;
        let Reply::Written(written) = reply else { return Err(RequestError::UnknownOutcome) };
        self.version = written.checkpoint_version;
        Ok(())
    }

    /// Checks that [`Self::write`] could publish these records, and stores nothing.
    ///
    /// # Errors
    ///
    /// Returns the error of that write.
    pub async fn check(
        &self,
        client: &LocalClient,
        records: Vec<NewRecord>,
    ) -> Result<(), RequestError> {
        // The broker checks the records before the version, and no checkpoint has this version.
        let (partition, key) = (self.partition.clone(), self.key.clone());
        let mut outdated = Self { partition, key, version: u64::MAX, staged: Vec::new() };
        match outdated.write(client, None, records, None).await {
            Err(RequestError::Stream(StreamViolation::WrongCheckpoint)) => Ok(()),
            result => result,
        }
    }

    /// Counts the records that the partition has lost in a repair or a recovery, although this
    /// checkpoint has passed them (ADR 122). Call it before the first write. The count is an upper bound
    /// if the partition has other writers.
    ///
    /// A power loss is no gap, because it cannot separate the records from the position. A repair can keep
    /// a later position (ADR 124).
    ///
    /// # Errors
    ///
    /// Returns the broker's error.
    pub async fn count_lost_copies(
        &self,
        client: &LocalClient,
    ) -> Result<LostCopies, RequestError> {
        self.count(client, self.exists(), true).await
    }

    /// Like [`Self::count_lost_copies`], for a task whose position is elsewhere, so that a power loss is
    /// a gap too. Unless it `can_have_written` to the partition, the losses are only noted as those of others.
    ///
    /// # Errors
    ///
    /// Returns the broker's error.
    pub async fn count_losses(
        &self,
        client: &LocalClient,
        can_have_written: bool,
    ) -> Result<LostCopies, RequestError> {
        self.count(client, can_have_written, false).await
    }

    async fn count(
        &self,
        client: &LocalClient,
        can_have_written: bool,
        has_position: bool,
    ) -> Result<LostCopies, RequestError> {
        let PartitionRef { stream, partition } = self.partition.clone();
        let details = calls::inspect_partition(client, stream, partition).await?;
        let PartitionContents { lost, unknown_gaps, gap_id, repair_id, .. } = details.contents;
        // A stream in memory loses its records and its checkpoints at every start, as it is meant to.
        let is_in_memory = details.declaration.durability == Durability::Memory;
        if is_in_memory || (lost.is_empty() && unknown_gaps == 0) {
            return Ok(LostCopies::default());
        }
        let key = [LOSSES_PREFIX, &self.key[..]].concat().into();
        let (mut slot, value) = Self::read(client, self.partition.clone(), key).await?;
        let before: CountedLosses =
            value.and_then(|value| serde_json::from_slice(&value).ok()).unwrap_or_default();
        let mut count = LostCopies::default();
        // A task that begins after a loss has not written the lost records.
        if can_have_written {
            let new = ranges::subtract(&lost, &before.offsets);
            count.new = new.iter().map(|range| range.end - range.start).sum();
            count.total = before.records + count.new;
            count.new_gaps = if has_position {
                u64::from(repair_id.is_some() && repair_id != before.repair_id)
            } else {
                let counted = GapCount { count: before.unknown_gaps, last_id: before.gap_id };
                GapCount { count: unknown_gaps, last_id: gap_id }.since(counted)
            };
            count.total_gaps = before.total_gaps + count.new_gaps;
        }
        let LostCopies { total: records, total_gaps, .. } = count;
        let after =
            CountedLosses { offsets: lost, records, total_gaps, unknown_gaps, gap_id, repair_id };
        if after != before {
            slot.write(client, None, Vec::new(), encode_position(&after).ok()).await?;
        }
        Ok(count)
    }
}

/// The result of [`CheckpointSlot::count_lost_copies`].
#[derive(Clone, Copy, Debug, Default)]
pub struct LostCopies {
    /// The number of records that no earlier call has counted.
    pub new: u64,
    /// The number of records since the checkpoint was created.
    pub total: u64,
    /// The number of gaps of unknown size that no earlier call has counted.
    pub new_gaps: u64,
    /// The number of such gaps since the checkpoint was created.
    pub total_gaps: u64,
}

/// The losses of a partition that a task has counted. Only a partition with losses has this checkpoint.
#[derive(Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
struct CountedLosses {
    /// The ascending offsets that are counted. A later repair can lose lower ones.
    offsets: Vec<Range<u64>>,
    records: u64,
    total_gaps: u64,
    /// The last values of these fields of [`PartitionContents`].
    unknown_gaps: u64,
    gap_id: Option<u64>,
    repair_id: Option<u64>,
}

/// A new position, and the records that are stored atomically with it in the checkpoint's partition.
#[derive(Debug)]
pub struct Commit<'a> {
    /// The client whose permissions apply.
    pub client: &'a LocalClient,
    /// The checkpoint.
    pub slot: &'a mut CheckpointSlot,
    /// Records with an origin are stored as copies, and others are published.
    pub origin: Option<CopyOrigin>,
    /// The records.
    pub records: Vec<NewRecord>,
    /// The value of the checkpoint.
    pub position: Bytes,
}

impl Commit<'_> {
    /// Stores the records and the position.
    ///
    /// # Errors
    ///
    /// Returns the broker's error. Unless it is `UnknownOutcome`, nothing was written.
    pub async fn execute(self) -> Result<(), RequestError> {
        self.slot.write(self.client, self.origin, self.records, Some(self.position)).await
    }
}
