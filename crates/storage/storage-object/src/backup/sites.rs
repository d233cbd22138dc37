//! Tells the backups of a promoted standby from those of the site that it has replaced (ADR 149).
//!
//! A replaced site that is only cut off can continue its backups, and its clock can be ahead. Its
//! backup is *superseded* if it was made after the promotion, or if the new site has made any.

use std::collections::BTreeSet;

use bytes::Bytes;
use storage_journal::objects::{ObjectError, ObjectStore, PendingRequest};

use super::{BackupError, BackupSummary, Repository};

const MARKERS: &str = "backups/replaced";

/// The promotions that a store of backups knows.
#[derive(Debug)]
pub struct ReplacedSites {
    /// Each replaced site, and the id of the newest backup at its replacement if there was one.
    markers: Vec<(String, Option<String>)>,
    /// The sites whose successor has a backup.
    succeeded: BTreeSet<String>,
}

impl ReplacedSites {
    /// Stores that a site has been replaced. Blocks.
    ///
    /// # Errors
    ///
    /// Returns the error of the store.
    pub fn add(repository: &Repository, site: &str) -> Result<(), ObjectError> {
        let name = match repository.manifests()?.pop_last() {
            Some((newest, _)) => format!("{MARKERS}/{site}.{newest}"),
            None => format!("{MARKERS}/{site}"),
        };
        let content = Bytes::from_static(b"-");
        PendingRequest::start(|done| repository.store().put(&name, content, done)).wait()
    }

    /// Reads the markers and the manifests. Blocks.
    ///
    /// # Errors
    ///
    /// Fails if the store is unavailable.
    pub fn load(repository: &Repository) -> Result<Self, BackupError> {
        let mut markers = Vec::new();
        for object in PendingRequest::start(|done| repository.store().list(MARKERS, done)).wait()? {
            let name = object.name.rsplit('/').next().unwrap_or_default();
            markers.push(match name.split_once('.') {
                Some((site, newest)) => (site.to_owned(), Some(newest.to_owned())),
                None => (name.to_owned(), None),
            });
        }

        let mut succeeded = BTreeSet::new();
        for (_, summary) in repository.list()? {
            match summary {
                Ok(summary) => {
                    succeeded.extend(summary.site.into_iter().flat_map(|site| site.replaced))
                }
                // One damaged manifest must not make the other backups unusable.
                Err(BackupError::Store(error)) if error.is_permanent() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(Self { markers, succeeded })
    }

    /// Returns `true` if a restore takes this backup only if it is given its id.
    pub fn is_superseded(&self, backup: &BackupSummary) -> bool {
        let Some(site) = &backup.site else { return false };
        let is_after_promotion = self.markers.iter().any(|(replaced, newest)| {
            *replaced == site.id && newest.as_ref().is_none_or(|newest| *newest < backup.id)
        });
        is_after_promotion || self.succeeded.contains(&site.id)
    }
}

/// Returns the id of the newest backup that is not superseded.
pub(super) fn default_backup(repository: &Repository) -> Result<String, BackupError> {
    let replaced = ReplacedSites::load(repository)?;
    let mut backups = repository.list()?;
    if backups.is_empty() {
        return Err(BackupError::Refused("the store contains no backup".to_owned()));
    }

    // An unreadable manifest stays, so that the restore fails instead of taking an older backup.
    backups.retain(|(_, summary)| {
        !summary.as_ref().is_ok_and(|summary| replaced.is_superseded(summary))
    });
    let text = "all backups are from a site that a standby has replaced; give an id from --list";
    backups.pop().map(|(id, _)| id).ok_or_else(|| BackupError::Refused(text.to_owned()))
}
