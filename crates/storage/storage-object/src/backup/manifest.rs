//! The description of one backup.

use std::collections::BTreeSet;

use aws_lc_rs::digest;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use storage::compression::block;
use storage_journal::objects::{ObjectError, ObjectInfo};

/// The version of the format. Lower ones are those of the development builds before version 0.1.0.
pub(super) const VERSION: u32 = 8;
/// The size of the parts of a file, before compression.
pub(super) const PART_BYTES: usize = 16 << 20;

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
    pub lost_objects: u64,
    /// The number of data shards.
    pub data_shards: u64,
    /// The cluster id that clients see. A single node has one too, and a restore keeps it.
    pub cluster_id: String,
    /// `true` if the schedule has created the backup, and will delete it.
    pub is_scheduled: bool,
    /// The cluster that has created the backup, or `None` for a single node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<Site>,
}

/// Distinguishes a cluster from its promoted standby, which has the same id for clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Site {
    /// The id of its Raft groups, which a promotion or a restore changes.
    pub id: String,
    /// The ids of the sites that it and its predecessors have replaced.
    pub replaced: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Manifest {
    pub(super) version: u32,
    pub(super) summary: BackupSummary,
    pub(super) files: Vec<FileEntry>,
    pub(super) objects: Vec<ObjectEntry>,
    /// The recovery image, which the manifests in the object tier have instead of files and
    /// objects.
    #[serde(rename = "catalog", default, skip_serializing_if = "Option::is_none")]
    pub(super) image: Option<ImageEntry>,
    /// The data shards. The fields above describe shard 0.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) shards: Vec<ShardCopy>,
}

/// The uploaded files and objects of one shard.
#[derive(Debug, Serialize, Deserialize)]
pub struct ShardCopy {
    pub(super) shard: u16,
    pub(super) files: Vec<FileEntry>,
    pub(super) objects: Vec<ObjectEntry>,
    pub(super) uploaded_bytes: u64,
    pub(super) lost_objects: u64,
}

/// The state of an engine whose records are in the object tier.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ImageEntry {
    pub(super) shard: u16,
    /// See [`super::ImageSummary::cluster`].
    pub(super) cluster: Option<String>,
    pub(super) engine_ms: i64,
    pub(super) wall_ms: i64,
    /// The descriptions of the secrets that were left out.
    pub(super) omitted: BTreeSet<String>,
    pub(super) parts: Vec<Part>,
}

impl Manifest {
    /// Decodes a manifest. The error is the reason why it cannot be used.
    pub(super) fn decode(json: &[u8]) -> Result<Self, String> {
        #[derive(Deserialize)]
        struct Versioned {
            version: u32,
        }

        let invalid = |error: serde_json::Error| format!("it is not a backup manifest: {error}");
        match serde_json::from_slice::<Versioned>(json).map_err(invalid)?.version {
            VERSION => serde_json::from_slice(json).map_err(invalid),
            other => Err(format!(
                "it was written by another server version (format {other}); use that version"
            )),
        }
    }

    /// Describes the copies of all shards. Returns `None` if shard 0 is not among them.
    pub(super) fn of_copies(summary: BackupSummary, mut shards: Vec<ShardCopy>) -> Option<Self> {
        let files = shards.iter().flat_map(|copy| &copy.files);
        let objects = shards.iter().flat_map(|copy| &copy.objects);
        let summary = BackupSummary {
            local_bytes: files.flat_map(|file| &file.parts).map(Part::content_length).sum(),
            object_bytes: objects.map(|object| object.part.length).sum(),
            uploaded_bytes: shards.iter().map(|copy| copy.uploaded_bytes).sum(),
            lost_objects: shards.iter().map(|copy| copy.lost_objects).sum(),
            data_shards: shards.iter().filter(|copy| copy.shard > 0).count() as u64,
            ..summary
        };

        let meta = shards.iter().position(|copy| copy.shard == 0)?;
        let ShardCopy { files, objects, .. } = shards.remove(meta);
        Some(Self { version: VERSION, summary, files, objects, image: None, shards })
    }

    /// Returns the objects of all shards.
    pub(super) fn all_objects(&self) -> impl Iterator<Item = &ObjectEntry> {
        self.objects.iter().chain(self.shards.iter().flat_map(|copy| &copy.objects))
    }

    pub(super) fn parts(&self) -> impl Iterator<Item = &Part> {
        let files = self.files.iter().chain(self.shards.iter().flat_map(|copy| &copy.files));
        let of_files = files.flat_map(|file| &file.parts);
        let of_image = self.image.iter().flat_map(|image| &image.parts);
        of_files.chain(of_image).chain(self.all_objects().map(|object| &object.part))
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
    /// Present if the object is compressed. The other fields describe it as it is stored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) uncompressed_length: Option<u64>,
}

impl Part {
    pub(super) fn object(&self) -> ObjectInfo {
        ObjectInfo { name: self.name.clone(), length: self.length }
    }

    /// Returns the length of the result of [`Self::decode`].
    pub(super) fn content_length(&self) -> u64 {
        self.uncompressed_length.unwrap_or(self.length)
    }

    /// Verifies and decompresses the stored object.
    pub(super) fn decode(&self, stored: Bytes) -> Result<Bytes, ObjectError> {
        let corrupt = |reason: &str| ObjectError::Corrupt {
            name: self.name.clone(),
            reason: reason.to_owned(),
        };
        if self.sha256.as_ref().is_some_and(|expected| *expected != sha256(&stored)) {
            return Err(corrupt("its SHA-256 does not match the backup"));
        }

        let Some(length) = self.uncompressed_length else { return Ok(stored) };
        let length = usize::try_from(length).ok().filter(|length| *length <= PART_BYTES);
        let content = length.and_then(|length| block::decompress(&stored, length));
        content
            .map(Bytes::from)
            .ok_or_else(|| corrupt("its decompressed length does not match the backup"))
    }
}

pub(super) fn sha256(content: &[u8]) -> String {
    hex::encode(digest::digest(&digest::SHA256, content).as_ref())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manifest_of_another_version_is_refused() {
        for version in [1, VERSION - 1, VERSION + 1] {
            let json = format!(r#"{{"version":{version}}}"#);
            let reason = Manifest::decode(json.as_bytes()).unwrap_err();
            assert!(reason.contains("another server version"), "{reason}");
        }
    }
}
