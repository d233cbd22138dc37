//! Runs one operation on backups at a time in the background, and keeps its outcome.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, UNIX_EPOCH};

use super::{BackupError, BackupSource, BackupSummary, ReplacedSites, Repository};

/// How a backup is created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupKind {
    /// It uploads only the data that the newest backup lacks.
    Incremental,
    /// It uploads all data.
    Full,
    /// It is incremental, and the oldest scheduled backups are deleted after it.
    Scheduled {
        /// The number of scheduled backups that stay.
        keep: usize,
    },
}

/// An operation to run.
#[derive(Debug)]
pub enum BackupRequest {
    /// Creates a backup.
    Create {
        /// The data to back up.
        source: Arc<dyn BackupSource>,
        /// The kind of the backup.
        kind: BackupKind,
        /// See [`BackupSummary::cluster_id`].
        cluster_id: String,
    },
    /// Reads the backup with this id and verifies its checksums.
    Verify(String),
    /// Deletes the backup with this id.
    Delete(String),
}

/// The state of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OperationState {
    /// The operation is in progress.
    Running,
    /// The operation is complete.
    Succeeded,
    /// The operation has failed. Contains the reason.
    Failed(String),
}

/// The latest operation of this process.
#[derive(Clone, Debug)]
pub struct OperationStatus {
    /// `create`, `verify` or `delete`.
    pub kind: &'static str,
    /// The id of the backup.
    pub backup: String,
    /// The Unix time of the start in milliseconds.
    pub started_ms: i64,
    /// The bytes that have been processed.
    pub bytes: u64,
    /// The number of lost objects that a new backup lacks.
    pub lost_objects: u64,
    /// The state.
    pub state: OperationState,
}

/// A repository and the operation that runs on it.
#[derive(Debug)]
pub struct Backups {
    repository: Repository,
    latest: Mutex<Option<OperationStatus>>,
    progress: AtomicU64,
    failures: AtomicU64,
    last_success_ms: AtomicU64,
}

impl Backups {
    /// Creates the service. It has a thread only while an operation runs.
    pub fn new(repository: Repository) -> Self {
        Self {
            repository,
            latest: Mutex::default(),
            progress: AtomicU64::new(0),
            failures: AtomicU64::new(0),
            last_success_ms: AtomicU64::new(0),
        }
    }

    /// Returns the repository.
    pub fn repository(&self) -> &Repository {
        &self.repository
    }

    /// Returns the number of operations that have failed.
    pub fn failures(&self) -> u64 {
        self.failures.load(Ordering::Relaxed)
    }

    /// Takes the time of the last success from the newest backup in the store. Blocks.
    pub fn load_last_success(&self) {
        match self.repository.newest() {
            Ok(newest) => {
                let created_ms = newest.map_or(0, |manifest| manifest.summary.created_ms);
                self.last_success_ms.fetch_max(created_ms.unsigned_abs(), Ordering::Relaxed);
            }
            Err(error) => tracing::warn!("failed to read the newest backup: {error}"),
        }
    }

    /// Returns the Unix time in milliseconds of the last known backup, or 0.
    pub fn last_success_ms(&self) -> u64 {
        self.last_success_ms.load(Ordering::Relaxed)
    }

    /// Returns the running operation, or else the last one.
    pub fn status(&self) -> Option<OperationStatus> {
        let latest = self.latest().clone();
        latest.map(|status| OperationStatus {
            bytes: self.progress.load(Ordering::Relaxed),
            ..status
        })
    }

    /// Starts an operation. `now_ms` is the Unix time in milliseconds.
    ///
    /// # Errors
    ///
    /// Returns [`BackupError::Refused`] if an operation is running, or the I/O error if no thread
    /// can be started.
    pub fn start(
        self: &Arc<Self>,
        request: BackupRequest,
        now_ms: i64,
    ) -> Result<OperationStatus, BackupError> {
        let mut latest = self.latest();
        if let Some(running) = &*latest
            && running.state == OperationState::Running
        {
            let OperationStatus { kind, backup, .. } = running;
            let text =
                format!("the operation {kind} of backup {backup} is running; retry after it");
            return Err(BackupError::Refused(text));
        }

        let (kind, backup) = match &request {
            BackupRequest::Create { .. } => ("create", backup_id(now_ms)),
            BackupRequest::Verify(id) => ("verify", id.clone()),
            BackupRequest::Delete(id) => ("delete", id.clone()),
        };
        let state = OperationState::Running;
        let status =
            OperationStatus { kind, backup, started_ms: now_ms, bytes: 0, lost_objects: 0, state };

        // The lock is still held, so the thread cannot store its outcome before this status.
        let backups = self.clone();
        let started = status.clone();
        self.progress.store(0, Ordering::Relaxed);
        let thread = std::thread::Builder::new().name("backup".to_owned());
        thread.spawn(move || backups.run(request, started))?;
        *latest = Some(status.clone());
        Ok(status)
    }

    /// Runs an operation on the calling thread, and stores its outcome as the latest status.
    fn run(&self, request: BackupRequest, mut status: OperationStatus) {
        let result = match request {
            BackupRequest::Create { source, kind, cluster_id } => {
                let summary = BackupSummary {
                    id: status.backup.clone(),
                    created_ms: status.started_ms,
                    cluster_id,
                    is_scheduled: matches!(kind, BackupKind::Scheduled { .. }),
                    ..Default::default()
                };
                self.create(&*source, summary, kind).map(|lost| status.lost_objects = lost)
            }
            BackupRequest::Verify(id) => self.repository.verify(&id, &self.progress),
            BackupRequest::Delete(id) => self.repository.delete(&id, &self.progress),
        };

        let OperationStatus { kind, backup, .. } = &status;
        status.state = match result {
            Ok(()) => {
                tracing::info!("the operation {kind} of backup {backup} is complete");
                OperationState::Succeeded
            }
            Err(error) => {
                let text = format!("failed to {kind} backup {backup}: {error}");
                tracing::error!("{text}");
                self.failures.fetch_add(1, Ordering::Relaxed);
                OperationState::Failed(text)
            }
        };
        *self.latest() = Some(status);
    }

    /// Creates a backup, and returns the number of objects that it lacks because they are missing
    /// or corrupt in the object tier. A complete scheduled backup also deletes those beyond `keep`.
    fn create(
        &self,
        source: &dyn BackupSource,
        mut summary: BackupSummary,
        kind: BackupKind,
    ) -> Result<u64, BackupError> {
        summary.site = source.site()?;
        if summary.is_scheduled {
            check_not_replaced(&ReplacedSites::load(&self.repository)?, &summary)?;
        }

        // Refuse a scheduled backup if the newest one is from another cluster. This server may have
        // started with an empty disk, and a restore selects the newest backup by default.
        if summary.is_scheduled
            && let Some((id, Ok(newest))) = self.repository.list()?.pop()
            && newest.cluster_id != summary.cluster_id
        {
            return Err(BackupError::Refused(format!(
                "the newest backup {id} has the data of another server; restore it, change \
                 backup.url, or take the store over with `robust-ctl backup create`"
            )));
        }

        let is_full = kind == BackupKind::Full;
        let lost = self.repository.create(source, summary.clone(), is_full, &self.progress)?;
        self.last_success_ms.store(summary.created_ms.unsigned_abs(), Ordering::Relaxed);

        // Delete old backups only if this one lacks no object, because an older backup can have the
        // last copy of a lost one.
        if let BackupKind::Scheduled { keep } = kind
            && lost == 0
            && let Err(error) = self.delete_expired(&summary, keep)
        {
            tracing::error!("failed to delete the backups beyond backup.keep: {error}");
            self.failures.fetch_add(1, Ordering::Relaxed);
        }
        Ok(lost)
    }

    fn delete_expired(&self, newest: &BackupSummary, keep: usize) -> Result<(), BackupError> {
        // A site that was replaced during its upload must not delete the backups of its successor.
        let replaced = ReplacedSites::load(&self.repository)?;
        check_not_replaced(&replaced, newest)?;

        let readable = self.repository.list()?.into_iter().filter_map(|(_, summary)| summary.ok());
        let mut scheduled: Vec<_> = readable.rev().collect();
        scheduled.retain(|backup| backup.is_scheduled && backup.cluster_id == newest.cluster_id);
        // The backups of a replaced site count as the oldest ones, whatever their times.
        scheduled.sort_by_key(|backup| replaced.is_superseded(backup));
        for BackupSummary { id, .. } in scheduled.into_iter().skip(keep) {
            self.repository.delete(&id, &AtomicU64::new(0))?;
            tracing::info!("deleted backup {id}, because backup.keep is {keep}");
        }
        Ok(())
    }

    fn latest(&self) -> MutexGuard<'_, Option<OperationStatus>> {
        self.latest.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn check_not_replaced(replaced: &ReplacedSites, backup: &BackupSummary) -> Result<(), BackupError> {
    if replaced.is_superseded(backup) {
        let text =
            "a promoted standby has replaced this site; stop this site, or change backup.url";
        return Err(BackupError::Refused(text.to_owned()));
    }
    Ok(())
}

/// Returns an id such as `20260102T030405678Z`.
pub(super) fn backup_id(now_ms: i64) -> String {
    let time = UNIX_EPOCH + Duration::from_millis(now_ms.unsigned_abs());
    humantime::format_rfc3339_millis(time).to_string().replace(['-', ':', '.'], "")
}
