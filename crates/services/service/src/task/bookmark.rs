//! The stored position of a task (ADR 54).

use broker_api::{
    Bookmark, Call, CopyOrigin, DEFAULT_STREAM, NewRecord, PartitionRef, ReadBookmark,
    RequestError, StreamRef, StreamViolation, WriteRecords, WriteTarget,
};
use bytes::Bytes;
use serde::Serialize;

use crate::LocalClient;
use crate::task::TaskError;

/// Returns the first partition of the default stream, which every tenant has.
pub fn default_partition() -> PartitionRef {
    PartitionRef { stream: StreamRef::Name(DEFAULT_STREAM.into()), partition: 0 }
}

/// Encodes the value of a bookmark as JSON.
///
/// # Errors
///
/// Fails if JSON cannot represent the value.
pub fn encode_position(position: &impl Serialize) -> Result<Bytes, TaskError> {
    let json = serde_json::to_vec(position).map(Bytes::from);
    json.map_err(|error| TaskError::failed("encode the checkpoint", error))
}

/// One bookmark. A write fails if another writer has changed the bookmark since it was read.
#[derive(Debug)]
pub struct BookmarkSlot {
    partition: PartitionRef,
    key: Bytes,
    /// The version of the bookmark, or 0 if it does not exist.
    version: u64,
    /// The changes of entries that the next write includes.
    staged: Vec<(Bytes, Option<Bytes>)>,
}

impl BookmarkSlot {
    /// Reads a bookmark, and returns its value if it exists.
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
            ReadBookmark { partition: partition.clone(), key: key.clone(), entries_from: None };
        let stored = client.send(Call::read_bookmark(read)).await?;
        let version = stored.as_ref().map_or(0, |stored| stored.version);
        Ok((
            Self { partition, key, version, staged: Vec::new() },
            stored.map(|stored| stored.value),
        ))
    }

    /// Deletes a bookmark with its entries.
    ///
    /// # Errors
    ///
    /// Returns the broker's error.
    pub async fn remove(
        client: &LocalClient,
        partition: &PartitionRef,
        key: &[u8],
    ) -> Result<(), RequestError> {
        let (mut slot, _) = Self::read(client, partition.clone(), key.to_vec().into()).await?;
        if slot.exists() {
            slot.write(client, None, Vec::new(), None).await?;
        }
        slot.remove_entries(client, &[], None).await.map(drop)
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
        let partition = self.partition.clone();
        let key = self.key.clone();
        let read = ReadBookmark { partition, key, entries_from: Some(from.clone()) };
        let reply = client.send(Call::read_bookmark(read)).await?;
        let page = reply.ok_or(RequestError::UnknownOutcome)?;

        if let Some((last, _)) = page.entries.last() {
            // This is the smallest name after the last one.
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
        let mut from = Bytes::copy_from_slice(prefix);
        let mut count = 0;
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

    /// Stores the staged entries and `value`. With `None`, the bookmark has no value afterward.
    async fn write_without_records(
        &mut self,
        client: &LocalClient,
        value: Option<Bytes>,
    ) -> Result<(), RequestError> {
        self.write(client, None, Vec::new(), value).await
    }

    /// Replaces this bookmark with the one in another partition, if that exists, and deletes it
    /// there. Returns its value. The value is written last, so an interrupted call can be repeated.
    ///
    /// # Errors
    ///
    /// Returns the broker's error, also if a writer has changed the other bookmark meanwhile.
    pub async fn take_from(
        &mut self,
        client: &LocalClient,
        partition: PartitionRef,
    ) -> Result<Option<Bytes>, RequestError> {
        let (mut old, value) = Self::read(client, partition, self.key.clone()).await?;
        if value.is_none() {
            return Ok(None);
        }

        // A bookmark has a value and named entries. First replace all entries, page by page.
        let any_prefix = b"";
        self.remove_entries(client, any_prefix, None).await?;
        let mut from = Bytes::new();
        loop {
            let page = old.read_entries(client, &mut from).await?;
            if page.is_empty() {
                break;
            }
            self.stage(page.into_iter().map(|(name, entry)| (name, Some(entry))).collect());
            self.write_without_records(client, None).await?;
        }
        self.write_without_records(client, value.clone()).await?;

        // Delete the old value with a write first. Unlike `remove`, a write fails if the bookmark
        // has changed since it was read.
        old.write_without_records(client, None).await?;
        Self::remove(client, &old.partition, &old.key).await?;
        Ok(value)
    }

    /// Returns the partition that stores the bookmark.
    pub fn partition(&self) -> &PartitionRef {
        &self.partition
    }

    /// Returns `true` if the bookmark exists.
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
        let partition = self.partition.clone();
        let target = match origin {
            Some(origin) => WriteTarget::Copy { partition, end: None, origin },
            None => WriteTarget::Publish(Some(partition)),
        };
        self.write_to(client, target, records, value).await
    }

    /// Like [`Self::write`], for any target in the bookmark's partition.
    ///
    /// # Errors
    ///
    /// Returns the broker's error. Unless it is `UnknownOutcome`, nothing was written.
    pub async fn write_to(
        &mut self,
        client: &LocalClient,
        target: WriteTarget,
        records: Vec<NewRecord>,
        value: Option<Bytes>,
    ) -> Result<(), RequestError> {
        let bookmark = Bookmark {
            key: self.key.clone(),
            value,
            expected_version: Some(self.version),
            is_on_disk: false,
            entries: std::mem::take(&mut self.staged),
        };
        let write = WriteRecords { target, records, bookmark: Some(bookmark) };
        let written = client.send(Call::write_records(write)).await?;
        self.version = written.bookmark_version;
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
        // The broker checks the records before the version, and no bookmark has this version.
        let partition = self.partition.clone();
        let key = self.key.clone();
        let mut outdated = Self { partition, key, version: u64::MAX, staged: Vec::new() };
        match outdated.write(client, None, records, None).await {
            Err(RequestError::Stream(StreamViolation::WrongBookmark)) => Ok(()),
            result => result,
        }
    }
}

/// A new position, and the records that are stored atomically with it in the bookmark's partition.
#[derive(Debug)]
pub struct Commit<'a> {
    /// The client whose permissions apply.
    pub client: &'a LocalClient,
    /// The bookmark.
    pub slot: &'a mut BookmarkSlot,
    /// Records with an origin are stored as copies, and others are published.
    pub origin: Option<CopyOrigin>,
    /// The records.
    pub records: Vec<NewRecord>,
    /// The value of the bookmark.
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
