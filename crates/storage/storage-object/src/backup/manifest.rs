//! The description of one backup.

use std::collections::BTreeSet;

use aws_lc_rs::digest;
use serde::{Deserialize, Serialize};
use storage_journal::objects::{ObjectError, ObjectInfo};

use crate::envelope::hex;

/// The version of the manifest's format.
pub(super) const VERSION: u32 = 1;

/// The identity and the size of a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSummary {
    /// The id, which is the UTC time of the start. Later backups sort after earlier ones.
    pub id: String,
    /// The Unix time of the start in milliseconds.
    pub created_ms: i64,
    /// The size of the files of the data directory.
    pub local_bytes: u64,
    /// The size of the objects of the object tier.
    pub object_bytes: u64,
    /// The bytes that no earlier backup had.
    pub uploaded_bytes: u64,
    /// The number of objects of the object tier that were missing or corrupt.
    #[serde(default)]
    pub lost_objects: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Manifest {
    pub(super) version: u32,
    pub(super) summary: BackupSummary,
    pub(super) files: Vec<FileEntry>,
    pub(super) objects: Vec<ObjectEntry>,
    /// The catalog, which the manifests in the object tier have instead of files and objects.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) catalog: Option<CatalogEntry>,
}

/// The state of an engine whose records are in the object tier.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct CatalogEntry {
    pub(super) shard: u16,
    pub(super) engine_ms: i64,
    pub(super) wall_ms: i64,
    /// The descriptions of the secrets that were left out.
    pub(super) omitted: BTreeSet<String>,
    pub(super) parts: Vec<Part>,
}

impl Manifest {
    pub(super) fn parts(&self) -> impl Iterator<Item = &Part> {
        let of_files = self.files.iter().flat_map(|file| &file.parts);
        let of_catalog = self.catalog.iter().flat_map(|catalog| &catalog.parts);
        of_files.chain(of_catalog).chain(self.objects.iter().map(|object| &object.part))
    }
}

/// A file of the data directory.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct FileEntry {
    pub(super) name: String,
    pub(super) parts: Vec<Part>,
}

/// An object of the object tier.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ObjectEntry {
    pub(super) id: u64,
    pub(super) part: Part,
}

/// An object in the store of the backups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Part {
    pub(super) name: String,
    pub(super) length: u64,
    /// The SHA-256 of the content. A copy of an object has none, because an incremental backup does
    /// not read it again. The checksums of its blocks protect it.
    pub(super) sha256: Option<String>,
}

impl Part {
    pub(super) fn object(&self) -> ObjectInfo {
        ObjectInfo { name: self.name.clone(), length: self.length }
    }

    pub(super) fn check(&self, content: &[u8]) -> Result<(), ObjectError> {
        if self.sha256.as_ref().is_none_or(|expected| *expected == sha256(content)) {
            return Ok(());
        }
        let reason = "its SHA-256 does not match the backup".to_owned();
        Err(ObjectError::Corrupt { name: self.name.clone(), reason })
    }
}

pub(super) fn sha256(content: &[u8]) -> String {
    hex(digest::digest(&digest::SHA256, content).as_ref())
}
