//! Finds the bookmark of a site, and moves it when another stream captures the site's subjects.
//!
//! The bookmark is in the stream of the site's records, so that one write stores both. The default
//! stream has its location. That entry outlives the bookmark, and so distinguishes a hub whose
//! operator has deleted a position from one that never had it or was restored.

use broker_api::{PartitionRef, StreamRef, TargetPartition};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use service::LocalClient;
use service::task::default_partition;

use crate::error::CopyError;
use crate::requests::Stored;

#[derive(Debug, Default, Deserialize, Serialize)]
struct Entry {
    /// The id of the stream, and the partition.
    partition: Option<([u8; 16], u32)>,
    was_deleted: bool,
}

/// The location of the bookmark of one site.
pub(super) struct Location<'a> {
    client: &'a LocalClient,
    site: &'a str,
    entry: Stored<Entry>,
}

impl<'a> Location<'a> {
    pub(super) async fn read(client: &'a LocalClient, site: &'a str) -> Result<Self, CopyError> {
        let key = format!("sync/location/{site}").into();
        Ok(Self { client, site, entry: Stored::read(client, default_partition(), key).await? })
    }

    /// Returns `true` if the site or the stream with its bookmark was ever deleted.
    pub(super) fn was_deleted(&self) -> bool {
        self.entry.value.was_deleted
    }

    /// Reads the bookmark, or returns `None` if its stream was deleted. That of a site without a
    /// stored location is read from `target`.
    pub(super) async fn find<T: Serialize + DeserializeOwned + Default>(
        &self,
        target: &TargetPartition,
    ) -> Result<Option<Stored<T>>, CopyError> {
        let (id, partition) = self.entry.value.partition.unwrap_or((target.id, target.partition));
        match self.read_in(PartitionRef { stream: StreamRef::Id(id), partition }).await {
            Err(CopyError::TargetDeleted) => Ok(None),
            found => found.map(Some),
        }
    }

    /// Returns the bookmark in `target`, after moving it there if necessary. `replacement` gives
    /// the value if its stream was deleted. Each step can be repeated after a crash.
    pub(super) async fn move_to<T: Serialize + DeserializeOwned + Default + Clone>(
        &mut self,
        target: &TargetPartition,
        replacement: impl FnOnce() -> T,
    ) -> Result<Stored<T>, CopyError> {
        let client = self.client;
        let partition = Some((target.id, target.partition));
        let mut stored = self.read_in(target.reference()).await?;
        if self.entry.value.partition == partition {
            return Ok(stored);
        }

        // If the bookmark was in another partition, copy its value from there.
        let mut old = None;
        let mut was_deleted = self.was_deleted();
        if self.entry.value.partition.is_some() {
            old = self.find::<T>(target).await?;
            let value = if let Some(old) = &old {
                old.value.clone()
            } else {
                was_deleted = true;
                replacement()
            };
            stored.save(client, value).await?;
        }

        // The location changes after the copy is stored, and before the original is deleted.
        self.entry.save(client, Entry { partition, was_deleted }).await?;
        if let Some(old) = old.filter(Stored::exists)
            && let Err(error) = old.delete(client).await
        {
            tracing::debug!("an unused checkpoint of site {} remains: {error}", self.site);
        }
        Ok(stored)
    }

    /// Deletes the bookmark.
    pub(super) async fn delete(mut self, target: &TargetPartition) -> Result<(), CopyError> {
        let entry = Entry { was_deleted: true, ..self.entry.value };
        self.entry.save(self.client, entry).await?;
        match self.find::<serde_json::Value>(target).await?.filter(Stored::exists) {
            Some(stored) => stored.delete(self.client).await,
            None => Ok(()),
        }
    }

    async fn read_in<T: Serialize + DeserializeOwned + Default>(
        &self,
        partition: PartitionRef,
    ) -> Result<Stored<T>, CopyError> {
        Stored::read(self.client, partition, format!("sync/site/{}", self.site).into()).await
    }
}
