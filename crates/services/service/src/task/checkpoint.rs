//! The stored position of a task (ADR 54).

use std::sync::Arc;

use crate::LocalClient;
use broker_api::{
    Checkpoint, CopyOrigin, NewRecord, PartitionRef, ReadCheckpoint, Reply, Request, RequestError,
    StreamRef, WriteRecords, WriteRequest, WriteTarget,
};
use bytes::Bytes;

use crate::task::TaskError;

/// The name of the default stream.
pub(crate) const DEFAULT_STREAM: &str = "_default";

/// Returns the first partition of the default stream, which every tenant has.
pub fn default_partition() -> PartitionRef {
    PartitionRef { stream: StreamRef::Name(DEFAULT_STREAM.into()), partition: 0 }
}

/// One checkpoint. A write fails if another writer has changed the checkpoint since it was read.
#[derive(Debug)]
pub struct CheckpointSlot {
    partition: PartitionRef,
    key: Bytes,
    /// The version of the checkpoint, or 0 if it does not exist.
    version: u64,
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
        let read = ReadCheckpoint { partition: partition.clone(), key: key.clone() };
        let reply = client.send(Request::Write(WriteRequest::ReadCheckpoint(read))).await?;
        let Reply::Checkpoint(stored) = reply else { return Err(RequestError::UnknownOutcome) };
        let version = stored.as_ref().map_or(0, |stored| stored.version);
        Ok((Self { partition, key, version }, stored.map(|stored| stored.value)))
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
        let checkpoint =
            Checkpoint { key, value, expected_version: Some(self.version), is_on_disk: false };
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
}

/// A checkpoint with the client that writes it.
#[derive(Debug)]
pub struct CheckpointStore {
    client: Arc<LocalClient>,
    slot: CheckpointSlot,
}

impl CheckpointStore {
    /// Reads a checkpoint, and returns its value if it exists.
    ///
    /// # Errors
    ///
    /// Fails if the partition does not exist.
    pub async fn open(
        client: Arc<LocalClient>,
        partition: PartitionRef,
        key: String,
    ) -> Result<(Self, Option<Bytes>), TaskError> {
        let read = CheckpointSlot::read(&client, partition, key.into()).await;
        let (slot, value) =
            read.map_err(|error| TaskError::failed("read the checkpoint", error))?;
        Ok((Self { client, slot }, value))
    }

    /// Publishes records to the checkpoint's partition and stores a new value, in one commit.
    ///
    /// # Errors
    ///
    /// Returns the broker's error. Unless it is `UnknownOutcome`, nothing was written.
    pub async fn commit(
        &mut self,
        records: Vec<NewRecord>,
        value: Bytes,
    ) -> Result<(), RequestError> {
        self.slot.write(&self.client, None, records, Some(value)).await
    }

    /// Stores a new value without records.
    ///
    /// # Errors
    ///
    /// Fails if the broker rejects the write.
    pub async fn save(&mut self, value: Bytes) -> Result<(), TaskError> {
        let result = self.commit(Vec::new(), value).await;
        result.map_err(|error| TaskError::failed("store the checkpoint", error))
    }
}
