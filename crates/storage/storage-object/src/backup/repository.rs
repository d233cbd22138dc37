//! Creates, lists, verifies and deletes the backups in one store. All methods block.
//!
//! A backup consists of *parts*, which are objects that backups can share, and a *manifest* that
//! lists them. An object of the tier is *lost* if it is missing or corrupt.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use storage::compression::block;
use storage_journal::FileSet;
use storage_journal::format::tier_rows::{ObjectRow, TierEpoch};
use storage_journal::objects::{ObjectError, ObjectInfo, ObjectStore, PendingRequest, UnknownKeys};
use storage_journal::tier::ObjectTier;

use super::manifest::{self, BackupSummary, FileEntry, Manifest, ObjectEntry, PART_BYTES, Part};
use super::{BackupError, BackupSource, PinnedShard, ShardCopy, ShardSource};
use crate::RemoteStore;

/// The id of a backup, and its summary or the reason why that cannot be read.
type ListedBackup = (String, Result<BackupSummary, BackupError>);

/// Receives the number of bytes that have been processed since its last call. An error ends the upload.
type ReportProgress<'a> = dyn Fn(u64) -> Result<(), BackupError> + 'a;

/// The number of requests that are in progress at the same time.
const REQUESTS_MAX: usize = 3;

/// The parts that a backup uploads even though an earlier one contains them.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct UploadOptions {
    is_full: bool,
    /// The parts that have failed a check on the node that has started the backup.
    damaged: HashSet<String>,
}

/// The backups in one store. Only one operation that writes may run at a time.
#[derive(Debug)]
pub struct Repository {
    store: Arc<RemoteStore>,
    /// The directory of the manifests.
    manifests: String,
    /// The directory of the parts.
    data: String,
    /// The summaries of the manifests that have been read. Manifests never change.
    summaries: Mutex<BTreeMap<String, BackupSummary>>,
    /// The names of the parts that have failed a check since their last upload.
    damaged: Mutex<HashSet<String>>,
}

pub(super) fn get(store: &dyn ObjectStore, object: &ObjectInfo) -> PendingRequest<Bytes> {
    PendingRequest::start(|done| store.get(object, 0..object.length, done))
}

/// Returns `true` for a name such as `20260102T030405678Z`.
pub(super) fn is_backup_id(name: &str) -> bool {
    let times = name.strip_suffix('Z').and_then(|rest| rest.split_once('T'));
    times.is_some_and(|(date, time)| date.parse::<u32>().is_ok() && time.parse::<u32>().is_ok())
}

impl Repository {
    /// Creates the repository. It sends no request.
    pub fn new(store: Arc<RemoteStore>) -> Self {
        Self::in_directory(store, "backups")
    }

    pub(super) fn in_directory(store: Arc<RemoteStore>, root: &str) -> Self {
        let manifests = format!("{root}/manifests");
        let data = format!("{root}/data");
        Self { store, manifests, data, summaries: Mutex::default(), damaged: Mutex::default() }
    }

    /// Returns the store.
    pub fn store(&self) -> &RemoteStore {
        &self.store
    }

    /// Returns the id and the summary of each complete backup, oldest first. The summary is an
    /// error if the manifest cannot be read.
    ///
    /// # Errors
    ///
    /// Returns the error of the listing.
    pub fn list(&self) -> Result<Vec<ListedBackup>, ObjectError> {
        let summaries = || self.summaries.lock().unwrap_or_else(PoisonError::into_inner);
        let manifests = self.manifests()?;
        summaries().retain(|id, _| manifests.contains_key(id));

        let mut backups = Vec::with_capacity(manifests.len());
        for (id, object) in manifests {
            let cached = summaries().get(&id).cloned();
            let summary = match cached {
                Some(summary) => Ok(summary),
                None => self.read_manifest(&object).map(|manifest| manifest.summary),
            };
            if let Ok(summary) = &summary {
                summaries().insert(id.clone(), summary.clone());
            }
            backups.push((id, summary));
        }
        Ok(backups)
    }

    /// Returns the manifests by the id of their backup.
    pub(super) fn manifests(&self) -> Result<BTreeMap<String, ObjectInfo>, ObjectError> {
        let objects =
            PendingRequest::start(|done| self.store.list(&self.manifests, done)).wait()?;
        let id =
            |object: &ObjectInfo| object.name.rsplit('/').next().unwrap_or_default().to_owned();
        let all = objects.into_iter().map(|object| (id(&object), object));
        Ok(all.filter(|(id, _)| is_backup_id(id)).collect())
    }

    /// Returns the manifest of the newest backup, if there is one.
    pub(super) fn newest(&self) -> Result<Option<Manifest>, BackupError> {
        self.manifests()?.pop_last().map(|(_, object)| self.read_manifest(&object)).transpose()
    }

    fn damaged(&self) -> MutexGuard<'_, HashSet<String>> {
        self.damaged.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the names and lengths of the parts that need no upload: those of the newest backup
    /// that are still intact. Other stored parts are not reused, as they may never have been
    /// verified.
    fn reusable_parts(
        &self,
        options: &UploadOptions,
    ) -> Result<HashSet<(String, u64)>, BackupError> {
        let newest = match self.newest() {
            Err(BackupError::Store(error @ ObjectError::WrongKey { .. })) => {
                let text = format!("{error}, or use --full to start again with the current key");
                return Err(BackupError::Refused(text));
            }
            // Without a readable manifest, all parts are uploaded again.
            Err(BackupError::Store(error)) if error.is_permanent() => None,
            newest => newest?,
        };

        let stored = self.stored_parts()?;
        let mut damaged = self.damaged().clone();
        damaged.extend(options.damaged.iter().cloned());

        let parts = newest.iter().flat_map(Manifest::parts);
        let intact = parts.filter(|part| !damaged.contains(&part.name));
        Ok(intact
            .map(|part| (part.name.clone(), part.length))
            .filter(|part| stored.contains(part))
            .collect())
    }

    pub(super) fn manifest(&self, id: &str) -> Result<Manifest, BackupError> {
        let object = self.manifests()?.remove(id);
        self.read_manifest(&object.ok_or_else(|| BackupError::NotFound(id.to_owned()))?)
    }

    fn read_manifest(&self, object: &ObjectInfo) -> Result<Manifest, BackupError> {
        // The error is not permanent, so that a recovery does not fall back to an older manifest.
        let max_bytes = self.store.metadata_bytes_max;
        if object.length > max_bytes as u64 {
            let ObjectInfo { name, length } = object;
            let reason = format!(
                "the manifest {name} has {length} bytes, and the limit is {max_bytes}; check the \
                 store, or raise memory.budget"
            );
            return Err(ObjectError::Unavailable(reason).into());
        }

        Manifest::decode(&get(&*self.store, object).wait()?)
            .map_err(|reason| ObjectError::Corrupt { name: object.name.clone(), reason }.into())
    }

    fn stored_parts(&self) -> Result<HashSet<(String, u64)>, ObjectError> {
        let objects = PendingRequest::start(|done| self.store.list(&self.data, done)).wait()?;
        Ok(objects.into_iter().map(|object| (object.name, object.length)).collect())
    }

    /// Reads and verifies parts, and passes their content to `take` in order. Also updates the set
    /// of damaged parts.
    pub(super) fn read_parts<'a>(
        &self,
        parts: impl IntoIterator<Item = &'a Part>,
        mut take: impl FnMut(Bytes) -> Result<(), BackupError>,
    ) -> Result<(), BackupError> {
        // The iterator is lazy: taking a part from it starts the download.
        let mut parts = parts.into_iter().map(|part| (part, get(&*self.store, &part.object())));
        let mut requests: VecDeque<_> = parts.by_ref().take(REQUESTS_MAX).collect();
        while let Some((part, request)) = requests.pop_front() {
            let content = request.wait();
            if let Some(next) = parts.next() {
                requests.push_back(next);
            }

            let checked = content.and_then(|content| part.decode(content));
            match &checked {
                Ok(_) => {
                    self.damaged().remove(&part.name);
                }
                Err(error) if error.is_permanent() => {
                    self.damaged().insert(part.name.clone());
                }
                // An outage says nothing about the part.
                Err(_) => {}
            }
            take(checked?)?;
        }
        Ok(())
    }

    /// Backs up everything that the source has acknowledged. With `is_full`, it also uploads the
    /// data that the store has already. Returns the number of lost objects that the backup lacks.
    pub(super) fn create(
        &self,
        source: &dyn BackupSource,
        summary: BackupSummary,
        is_full: bool,
        progress: &AtomicU64,
    ) -> Result<u64, BackupError> {
        let options = UploadOptions { is_full, damaged: self.damaged().clone() };
        let manifest = Manifest::of_copies(summary, source.upload(self, &options, progress)?);
        let manifest = manifest.ok_or_else(|| BackupError::Refused("it lacks shard 0".into()))?;
        self.finish(&manifest)?;

        // The damaged parts that this backup contains were uploaded again, possibly by other nodes.
        for part in manifest.parts().filter(|part| options.damaged.contains(&part.name)) {
            self.damaged().remove(&part.name);
        }
        Ok(manifest.summary.lost_objects)
    }

    /// Uploads one shard of a backup, and reads the new data back.
    ///
    /// # Errors
    ///
    /// Returns the failure of a store or of the disk, or the error of `report`.
    pub fn upload(
        &self,
        pinned: &PinnedShard,
        options: &UploadOptions,
        report: &ReportProgress<'_>,
    ) -> Result<ShardCopy, BackupError> {
        let ShardSource { shard, journal, tier, released, .. } = &pinned.source;
        let stored = if options.is_full { HashSet::new() } else { self.reusable_parts(options)? };
        let mut upload = Upload::new(self, stored);
        let files = upload.files(&pinned.files, report)?;

        // Copy every object that was not yet released for deletion when the files were pinned,
        // because the files can refer to it.
        let mut rows = ObjectRow::all(&**journal)?;
        rows.retain(|row| !released.contains(&row.id));
        // A row without a length only schedules the deletion of an upload that nothing refers to,
        // such as an unused id of a lease. Its object need not exist.
        rows.retain(|row| row.length > 0);
        let objects = match (TierEpoch::of(&**journal)?, tier) {
            (Some(epoch), Some(tier)) => upload.objects(tier, epoch, &rows, report)?,
            (_, _) if rows.is_empty() => Vec::new(),
            (_, _) => return Err(BackupError::Refused("the object tier is not configured".into())),
        };

        let lost_objects = (rows.len() - objects.len()) as u64;
        let uploaded_bytes = upload.finish()?;
        Ok(ShardCopy { shard: *shard, files, objects, uploaded_bytes, lost_objects })
    }

    /// Writes the manifest, unless a deletion on another node has removed a part meanwhile.
    pub(super) fn finish(&self, manifest: &Manifest) -> Result<(), BackupError> {
        let stored = self.stored_parts()?;
        if let Some(part) = manifest.parts().find(|p| !stored.contains(&(p.name.clone(), p.length)))
        {
            return Err(ObjectError::NotFound(part.name.clone()).into());
        }

        let content = serde_json::to_vec(manifest).map_err(io::Error::other)?;
        let name = format!("{}/{}", self.manifests, manifest.summary.id);
        Ok(PendingRequest::start(|done| self.store.put(&name, content.into(), done)).wait()?)
    }

    /// Reads all data of a backup and verifies its checksums.
    pub(super) fn verify(&self, id: &str, progress: &AtomicU64) -> Result<(), BackupError> {
        self.read_parts(self.manifest(id)?.parts(), |content| {
            progress.fetch_add(content.len() as u64, Ordering::Relaxed);
            Ok(())
        })
    }

    /// Deletes a backup, and all data that no other backup needs.
    pub(super) fn delete(&self, id: &str, progress: &AtomicU64) -> Result<(), BackupError> {
        let delete = |name: &str| PendingRequest::start(|done| self.store.delete(name, done));
        let mut unused: BTreeMap<_, _> = self.stored_parts()?.into_iter().collect();
        let mut manifests = self.manifests()?;
        let deleted = manifests.remove(id).ok_or_else(|| BackupError::NotFound(id.to_owned()))?;

        for (other, object) in &manifests {
            match self.read_manifest(object) {
                Ok(manifest) => {
                    for part in manifest.parts() {
                        unused.remove(&part.name);
                    }
                }
                // Keep all parts, because an unreadable manifest can refer to any of them.
                Err(BackupError::Store(error)) if error.is_permanent() => {
                    tracing::warn!("no data is freed until backup {other} is deleted too: {error}");
                    unused.clear();
                }
                Err(error) => return Err(error),
            }
        }

        // The manifest goes first, so that an interruption leaves no backup without its data.
        delete(&deleted.name).wait()?;
        for (name, length) in unused {
            delete(&name).wait()?;
            progress.fetch_add(length, Ordering::Relaxed);
        }
        Ok(())
    }
}

/// The uploads of one backup.
pub(super) struct Upload<'a> {
    repository: &'a Repository,
    /// The name and the length of each part that needs no upload.
    stored: HashSet<(String, u64)>,
    requests: VecDeque<PendingRequest<()>>,
    new: Vec<Part>,
}

impl<'a> Upload<'a> {
    pub(super) fn new(repository: &'a Repository, stored: HashSet<(String, u64)>) -> Self {
        Self { repository, stored, requests: VecDeque::new(), new: Vec::new() }
    }

    /// Starts the upload of a part that is named by its content.
    pub(super) fn part(&mut self, content: Bytes) -> Result<Part, ObjectError> {
        let length = content.len() as u64;
        let sha256 = manifest::sha256(&content);
        let part = Part {
            name: self.name(&sha256),
            length,
            sha256: Some(sha256),
            uncompressed_length: None,
        };
        self.put(&part, content).map(|()| part)
    }

    /// Like [`Self::part`], but compresses the content if it shrinks.
    fn compressed_part(&mut self, content: Bytes) -> Result<Part, ObjectError> {
        let Some(frame) = block::compress(&content) else { return self.part(content) };
        Ok(Part { uncompressed_length: Some(content.len() as u64), ..self.part(frame)? })
    }

    /// Waits for the uploads and reads them back. Returns their size.
    pub(super) fn finish(mut self) -> Result<u64, BackupError> {
        self.wait_until(0)?;
        self.repository.read_parts(&self.new, |_| Ok(()))?;
        Ok(self.new.iter().map(|part| part.length).sum())
    }

    /// Verifies the pinned files, and starts the uploads of their parts.
    fn files(
        &mut self,
        set: &FileSet,
        report: &ReportProgress<'_>,
    ) -> Result<Vec<FileEntry>, BackupError> {
        let unreadable = |error: io::Error| {
            if error.kind() == io::ErrorKind::InvalidData {
                BackupError::Damaged(error)
            } else {
                BackupError::Io(error)
            }
        };

        let mut files = Vec::new();
        for file in set.files().map_err(unreadable)? {
            // Verify the file first, because the parts would give damaged bytes a valid checksum.
            set.verify(&file).map_err(unreadable)?;

            let reader = set.open(&file)?;
            let mut parts = Vec::new();
            let mut position = 0;
            while position < file.length {
                let content = reader.read(position, PART_BYTES)?;
                if content.is_empty() {
                    return Err(BackupError::Refused(format!("file {} is truncated", file.name)));
                }
                let length = content.len() as u64;
                parts.push(self.compressed_part(content)?);
                position += length;
                report(length)?;
            }
            files.push(FileEntry { name: file.name.clone(), parts });
        }
        Ok(files)
    }

    /// Copies the objects of the tier that the repository lacks. The result omits the lost ones.
    fn objects(
        &mut self,
        tier: &ObjectTier,
        epoch: TierEpoch,
        rows: &[ObjectRow],
        report: &ReportProgress<'_>,
    ) -> Result<Vec<ObjectEntry>, BackupError> {
        let mut objects = Vec::new();
        let mut unknown_keys = UnknownKeys::default();
        for ObjectRow { id, link, length, .. } in rows {
            let (owner, pack) = epoch.locate(*id, *link);
            let name = self.name(&format!("{:032x}-{pack:016x}", owner.namespace));
            let part = Part { name, length: *length, sha256: None, uncompressed_length: None };

            if !self.stored.contains(&(part.name.clone(), part.length)) {
                match get(&**tier.store(), &owner.object(pack, *length)).wait() {
                    Ok(content) => self.put(&part, content)?,
                    Err(error) => {
                        tier.report_failure(*id, &error);
                        // Leave out a missing or corrupt object. An outage or a wrong key fails the
                        // backup.
                        if !unknown_keys.is_loss(&error) {
                            return Err(error.into());
                        }
                        tracing::error!("{error}; the backup continues without it");
                        continue;
                    }
                }
            }

            objects.push(ObjectEntry { id: *id, part });
            report(*length)?;
        }
        Ok(objects)
    }

    fn name(&self, identity: &str) -> String {
        format!("{}/{}", self.repository.data, self.repository.store.keys().content_name(identity))
    }

    /// Starts the upload of a part, unless the store has it.
    fn put(&mut self, part: &Part, content: Bytes) -> Result<(), ObjectError> {
        if !self.stored.insert((part.name.clone(), part.length)) {
            return Ok(());
        }
        self.wait_until(REQUESTS_MAX - 1)?;
        let request =
            PendingRequest::start(|done| self.repository.store.put(&part.name, content, done));
        self.requests.push_back(request);
        self.new.push(part.clone());
        Ok(())
    }

    /// Waits until at most `count` uploads are in progress.
    fn wait_until(&mut self, count: usize) -> Result<(), ObjectError> {
        let excess = self.requests.len().saturating_sub(count);
        self.requests.drain(..excess).try_for_each(PendingRequest::wait)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use storage::{LogId, Op, RetentionPolicy, WriteMode};
    use storage_journal::objects::SimStore;
    use storage_journal::sim::SimFs;
    use storage_journal::tier::{StagingOptions, TierOptions};
    use storage_journal::{JournalEngine, Options};

    use super::*;
    use crate::StoreOptions;
    use crate::backup::commit;

    /// Returns an engine with a bucket stream, and its tier. Its leases end at once.
    fn with_bucket_stream() -> (Arc<JournalEngine>, &'static ObjectTier) {
        let staging = StagingOptions { lease: Duration::ZERO, ..StagingOptions::default() };
        let tier = TierOptions { new_namespace: 1, staging, ..TierOptions::default() };
        let tier = &*Box::leak(Box::new(ObjectTier::new(Arc::new(SimStore::default()), tier)));
        let options = Options { segment_bytes: 64 << 10, tier: Some(tier), ..Options::default() };
        let journal = JournalEngine::open_inline(Arc::new(SimFs::new(1)), options).unwrap();

        let log = LogId(1);
        let policy = RetentionPolicy { bucket_stream: Some(1), ..RetentionPolicy::default() };
        commit(&journal, Op::CreateLog { log, mode: WriteMode::Durable, first: 0 }).unwrap();
        commit(&journal, Op::SetRetention { log, policy }).unwrap();
        (Arc::new(journal), tier)
    }

    #[test]
    fn backup_loses_no_object_when_a_lease_ends_unused() {
        let (journal, tier) = with_bucket_stream();
        let mut uploader = journal.uploader(journal.clone()).unwrap();
        uploader.step().unwrap();
        let lease = storage::Engine::lease_objects(&*journal).unwrap();

        // The unused ids get their rows after the backup has begun.
        let source = ShardSource::new(0, journal.clone(), Some(tier)).unwrap();
        let pinned = PinnedShard { source, files: journal.pin_files() };
        uploader.step().unwrap();
        assert_eq!(ObjectRow::all(&*journal).unwrap().len(), lease.objects.len());

        let directory = std::env::temp_dir().join(format!("backup-lease-{}", std::process::id()));
        std::fs::create_dir_all(&directory).unwrap();
        let url = format!("file://{}", directory.display());
        let store = RemoteStore::open(&url, &StoreOptions::default()).unwrap();
        let options = UploadOptions { is_full: true, damaged: HashSet::new() };
        let copy = Repository::new(Arc::new(store)).upload(&pinned, &options, &|_| Ok(()));
        std::fs::remove_dir_all(directory).unwrap();
        assert_eq!(copy.unwrap().lost_objects, 0);
    }
}
