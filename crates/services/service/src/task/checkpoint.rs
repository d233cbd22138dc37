//! The stored position of a task (ADR 54).

use std::sync::Arc;

use crate::LocalClient;
use broker_api::{
    Checkpoint, NewRecord, PartitionRef, ReadCheckpoint, Reply, Request, RequestError, StreamRef,
    WriteRecords, WriteRequest, WriteTarget,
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
pub struct CheckpointStore {
    client: Arc<LocalClient>,
    partition: PartitionRef,
    key: Bytes,
    version: u64,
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
        let key = Bytes::from(key);
        let read = ReadCheckpoint { partition: partition.clone(), key: key.clone() };
        let reply = client.send(Request::Write(WriteRequest::ReadCheckpoint(read))).await;
        let reply = reply.map_err(|error| TaskError::failed("read the checkpoint", error))?;
        let Reply::Checkpoint(stored) = reply else { return Err(TaskError::unexpected_reply()) };
        let version = stored.as_ref().map_or(0, |stored| stored.version);
        Ok((Self { client, partition, key, version }, stored.map(|stored| stored.value)))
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
        let checkpoint = Checkpoint {
            key: self.key.clone(),
            value: Some(value),
            expected_version: Some(self.version),
            is_on_disk: false,
        };
        let target = WriteTarget::Publish(Some(self.partition.clone()));
        let write = WriteRecords { target, records, checkpoint: Some(checkpoint) };
        let reply =
            self.client.send(Request::Write(WriteRequest::Records(Box::new(write)))).await?;
        let Reply::Written(written) = reply else { return Err(RequestError::UnknownOutcome) };
        self.version = written.checkpoint_version;
        Ok(())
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
