//! The recovery images in the store of the object tier (ADR 113).
//!
//! A recovery image is a backup that has the state of the engine instead of files, and that refers
//! to the objects of the tier instead of copying them. Each epoch of the uploader has its own
//! repository, `catalogs/<namespace>/<epoch>`, so a deposed leader cannot delete the parts of its
//! successor. Its subdirectory `copy` is a second repository with the same content.
//!
//! An image is stored as *parts*, which are objects named by their content, and a *manifest* that
//! lists them.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use bytes::Bytes;
use storage_journal::format::tier_rows::TierEpoch;
use storage_journal::objects::{ObjectError, ObjectInfo, ObjectStore, PendingRequest};
use storage_journal::wal::Clocks;
use storage_journal::{ImageStore, RecoveryImage};

use super::manifest::{self, ImageEntry, Manifest, Part};
use super::operations::backup_id;
use super::repository::{Upload, is_backup_id};
use super::{BackupError, BackupSummary, Repository};
use crate::RemoteStore;

const ROOT: &str = "catalogs";
const COPY_SUFFIX: &str = "/copy";

/// Returns the two repositories in the directory of an epoch.
fn repositories(store: &Arc<RemoteStore>, directory: &str) -> [Repository; 2] {
    ["", COPY_SUFFIX].map(|it| Repository::in_directory(store.clone(), &format!("{directory}{it}")))
}

/// Takes the table, the key and the value of a row, and returns the value without secrets, or `None`
/// to leave the row out. It describes what it has removed in the set.
pub type RedactRow = fn(&str, &[u8], Bytes, &mut BTreeSet<String>) -> Option<Bytes>;

/// The content of an image that is in the store but has no manifest yet.
struct UploadedParts {
    /// The parts in each repository.
    parts: [Vec<Part>; 2],
    /// Descriptions of the secrets that were left out.
    omitted: BTreeSet<String>,
    uploaded_bytes: u64,
}

/// Keeps the newest recovery image of one engine in the store.
#[derive(Debug)]
pub struct ImageWriter {
    store: Arc<RemoteStore>,
    shard: u16,
    cluster: Option<String>,
    redact: RedactRow,
    /// The directory of the last recovery image that was completed.
    directory: String,
    /// Its parts in each repository, or none after a failure.
    parts: [Vec<Part>; 2],
    /// The number of checks so far, which selects the part for the next one.
    checks: usize,
    /// The time in the id of the last manifest. Ids increase even if the clock steps back.
    created_ms: i64,
}

impl ImageWriter {
    /// Creates the writer. It applies `redact` unless the store has an encryption key.
    pub fn new(
        store: Arc<RemoteStore>,
        shard: u16,
        cluster: Option<u128>,
        redact: RedactRow,
    ) -> Self {
        let is_encrypted = store.keys().current_id().is_some();
        let redact: RedactRow = if is_encrypted { |_, _, value, _| Some(value) } else { redact };
        let cluster = cluster.map(|id| format!("{id:032x}"));
        Self {
            store,
            shard,
            cluster,
            redact,
            directory: String::new(),
            parts: [Vec::new(), Vec::new()],
            checks: 0,
            created_ms: 0,
        }
    }

    /// Stores a recovery image in both repositories of the epoch, and then deletes the older
    /// recovery images.
    fn write(&mut self, epoch: TierEpoch, snapshot: &RecoveryImage) -> Result<(), BackupError> {
        let namespace = format!("{ROOT}/{:032x}", epoch.namespace);
        let directory = |epoch: u32| format!("{namespace}/{epoch:010}");
        let repositories = repositories(&self.store, &directory(epoch.epoch));

        // The parts of the previous image need no upload. Take them out of `self`, so that after a
        // failure the next attempt uploads all parts again.
        let previous_parts = std::mem::take(&mut self.parts);
        let uploaded = self.upload_parts(&repositories, snapshot, &previous_parts)?;

        // Parts are named by their content, so equal parts need no new manifest.
        if uploaded.parts != previous_parts {
            // The time becomes the id of the image, so it must increase even if the clock does not.
            self.created_ms = snapshot.clocks.wall_ms.max(self.created_ms + 1);
            // List first, so that the new manifests are not among the objects to delete.
            let existing_objects =
                PendingRequest::start(|done| self.store.list(&namespace, done)).wait()?;
            self.write_manifests(&repositories, snapshot.clocks, &uploaded)?;
            let next_epoch_directory = directory(epoch.epoch + 1);
            self.delete_older(existing_objects, &uploaded.parts, &next_epoch_directory)?;
        }

        self.directory = directory(epoch.epoch);
        self.parts = uploaded.parts;
        Ok(())
    }

    /// Encodes an image, and uploads the parts that are not among `previous_parts`.
    fn upload_parts(
        &self,
        repositories: &[Repository; 2],
        snapshot: &RecoveryImage,
        previous_parts: &[Vec<Part>; 2],
    ) -> Result<UploadedParts, BackupError> {
        let stored = previous_parts.iter().flatten().map(|part| (part.name.clone(), part.length));
        let mut uploads = repositories
            .each_ref()
            .map(|repository| Upload::new(repository, stored.clone().collect()));

        let mut parts = [Vec::new(), Vec::new()];
        let mut omitted = BTreeSet::new();
        snapshot.encode::<BackupError>(
            |table, key, value| (self.redact)(table, key, value, &mut omitted),
            |content| {
                for (upload, parts) in uploads.iter_mut().zip(&mut parts) {
                    parts.push(upload.part(content.clone())?);
                }
                Ok(())
            },
        )?;
        let uploaded_bytes = uploads.into_iter().map(Upload::finish).sum::<Result<u64, _>>()?;
        Ok(UploadedParts { parts, omitted, uploaded_bytes })
    }

    /// Completes an image by storing its manifest in each repository.
    fn write_manifests(
        &self,
        repositories: &[Repository; 2],
        clocks: Clocks,
        uploaded: &UploadedParts,
    ) -> Result<(), BackupError> {
        let Clocks { engine_ms, wall_ms } = clocks;
        let Self { shard, created_ms, .. } = *self;
        let uploaded_bytes = uploaded.uploaded_bytes;
        for (repository, parts) in repositories.iter().zip(uploaded.parts.clone()) {
            let id = backup_id(created_ms);
            let omitted = uploaded.omitted.clone();
            let cluster = self.cluster.clone();
            let entry = ImageEntry { shard, cluster, engine_ms, wall_ms, omitted, parts };
            repository.finish(&Manifest {
                version: manifest::VERSION,
                summary: BackupSummary { id, created_ms, uploaded_bytes, ..Default::default() },
                files: Vec::new(),
                objects: Vec::new(),
                image: Some(entry),
                shards: Vec::new(),
            })?;
        }
        Ok(())
    }

    /// Deletes the `older` objects that are not among the current `parts`, because their rows can
    /// have deleted payloads, such as retained messages.
    fn delete_older(
        &self,
        older: Vec<ObjectInfo>,
        parts: &[Vec<Part>; 2],
        next_epoch: &str,
    ) -> Result<(), BackupError> {
        let needed: HashSet<_> = parts.iter().flatten().map(|part| &part.name).collect();
        // Keep the objects of later epochs, which belong to a successor of this leader. Names
        // sort by epoch.
        for object in older {
            if object.name.as_str() < next_epoch && !needed.contains(&object.name) {
                PendingRequest::start(|done| self.store.delete(&object.name, done)).wait()?;
            }
        }
        Ok(())
    }

    /// Reads both copies of the manifest and of the next part.
    fn check(&mut self) -> Result<(), BackupError> {
        self.checks += 1;
        for (repository, parts) in
            repositories(&self.store, &self.directory).iter().zip(&self.parts)
        {
            // There are no parts before the first upload and after a failure.
            let Some(index) = self.checks.checked_rem(parts.len()) else { continue };
            let missing = || ObjectError::NotFound(format!("{}/manifests", self.directory));
            repository.newest()?.ok_or_else(missing)?;
            repository.read_parts(parts.get(index), |_| Ok(()))?;
        }
        Ok(())
    }
}

impl ImageStore for ImageWriter {
    fn replace(&mut self, epoch: TierEpoch, image: &RecoveryImage) -> Result<(), String> {
        self.write(epoch, image).map_err(|error| error.to_string())
    }

    fn find_damage(&mut self) -> Option<String> {
        match self.check() {
            Err(BackupError::Store(error)) if error.is_permanent() => {
                self.parts = Default::default();
                Some(error.to_string())
            }
            // The uploader's own requests report a store that is unavailable.
            _ => None,
        }
    }
}

/// The identity of a recovery image.
#[derive(Debug)]
pub struct ImageSummary {
    /// The shard, or 0 for a single node.
    pub shard: u16,
    /// The id of the cluster's Raft groups, which each founding changes. A single node has none.
    pub cluster: Option<String>,
    /// The UTC time of the upload.
    pub uploaded: String,
}

/// A recovery image that has been downloaded and verified.
#[derive(Debug)]
pub struct LoadedImage {
    /// The UTC time of the upload.
    pub uploaded: String,
    /// `false` if a later recovery image exists, but is damaged.
    pub is_newest: bool,
    /// The descriptions of the secrets that an unencrypted recovery image lacks.
    pub omitted: BTreeSet<String>,
    pub(super) clocks: Clocks,
    pub(super) parts: Vec<Bytes>,
}

/// The newest recovery image of one server or shard.
#[derive(Debug)]
pub struct StoredImage {
    /// The name of the directory of its objects.
    pub namespace: String,
    /// The repositories of all epochs, newest first. An older epoch remains until both copies of the
    /// next one are complete, so it is the second copy if the server has stopped in between.
    repositories: Vec<[Repository; 2]>,
}

impl StoredImage {
    /// Finds the recovery images in the store of an object tier. Blocks.
    ///
    /// # Errors
    ///
    /// Returns the error of the listing.
    pub fn list(store: &Arc<RemoteStore>) -> Result<Vec<Self>, ObjectError> {
        /// Returns the namespace and the epoch directory of a manifest, or `None` for other
        /// objects.
        fn parse(object: &ObjectInfo) -> Option<(&str, &str)> {
            let (root, id) = object.name.split_once("/manifests/")?;
            is_backup_id(id)
                .then_some((root.split('/').nth(1)?, root.trim_end_matches(COPY_SUFFIX)))
        }

        let objects = PendingRequest::start(|done| store.list(ROOT, done)).wait()?;
        let mut epochs = BTreeMap::<_, BTreeSet<_>>::new();
        for (namespace, root) in objects.iter().filter_map(parse) {
            epochs.entry(namespace).or_default().insert(root);
        }

        let images = epochs.into_iter().map(|(namespace, roots)| Self {
            namespace: namespace.to_owned(),
            repositories: roots.iter().rev().map(|root| repositories(store, root)).collect(),
        });
        Ok(images.collect())
    }

    /// Calls `read` with each repository, its recovery image and the id of that image, until a call
    /// succeeds. The newest epoch comes first. If all fail, it returns the first error.
    fn read_any<'a, T>(
        &'a self,
        read: impl Fn(&'a Repository, ImageEntry, String) -> Result<T, BackupError>,
    ) -> Result<T, BackupError> {
        let missing = || BackupError::NotFound(self.namespace.clone());
        let attempt = |from: &'a Repository| {
            let manifest = from.newest()?.ok_or_else(missing)?;
            read(from, manifest.image.ok_or_else(missing)?, manifest.summary.id)
        };

        let mut first_error = None;
        for copies in &self.repositories {
            let mut is_outage = false;
            for copy in copies {
                let error = match attempt(copy) {
                    Ok(found) => return Ok(found),
                    Err(error) => error,
                };
                is_outage |= matches!(&error, BackupError::Store(error) if !error.is_permanent());
                first_error = first_error.or(Some(error));
            }
            // After an outage, do not try an older epoch, because this newer image may be intact.
            if is_outage {
                break;
            }
        }
        Err(first_error.unwrap_or_else(missing))
    }

    /// Downloads the newest intact copy. Blocks.
    ///
    /// # Errors
    ///
    /// Fails if no copy can be read.
    pub fn load(&self) -> Result<LoadedImage, BackupError> {
        self.read_any(|repository, entry, uploaded| {
            let mut parts = Vec::new();
            repository.read_parts(&entry.parts, |content| {
                parts.push(content);
                Ok(())
            })?;
            let is_newest =
                self.repositories.iter().take(1).flatten().any(|own| std::ptr::eq(own, repository));
            let clocks = Clocks { engine_ms: entry.engine_ms, wall_ms: entry.wall_ms };
            Ok(LoadedImage { uploaded, is_newest, omitted: entry.omitted, clocks, parts })
        })
    }

    /// Reads only the manifest. Blocks.
    ///
    /// # Errors
    ///
    /// Fails if no copy can be read.
    pub fn describe(&self) -> Result<ImageSummary, BackupError> {
        self.read_any(|_, ImageEntry { shard, cluster, .. }, uploaded| {
            Ok(ImageSummary { shard, cluster, uploaded })
        })
    }
}
