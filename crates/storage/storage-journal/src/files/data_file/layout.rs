//! The header and footer of a data file, and bounds-checked reads.

use std::sync::Arc;

use bytes::{BufMut, Bytes};

use super::{Corruption, DataFileError, DataFileKind, FileId};
use crate::format::frame::{put, u32_at, u64_at};
use crate::fs::vfs::{self, Vfs, VfsFile};

pub(super) const HEADER_BYTES: usize = 64;
pub(super) const FOOTER_BYTES: usize = 64;
/// The position of the checksum in the footer. It covers the bytes before it.
const FOOTER_CRC_AT: usize = 52;
/// The position of the header's field with the end of the index copy.
const COPY_END_AT: usize = 48;

const MAGIC: &[u8; 8] = b"RMQUNIT\0";
const FOOTER_MAGIC: &[u8; 8] = b"RMQUNEND";
const FORMAT: u16 = 4;
/// Features that a reader must know; none exist yet.
const INCOMPAT_KNOWN: u32 = 0;

/// An open file with its name, for error messages.
#[derive(Clone, Debug)]
pub(super) struct NamedFile {
    name: String,
    file: Arc<dyn VfsFile>,
}

impl NamedFile {
    pub(super) fn new(name: String, file: Arc<dyn VfsFile>) -> Self {
        Self { name, file }
    }

    pub(super) fn open(vfs: &dyn Vfs, name: String) -> Result<Self, DataFileError> {
        // Opening a file can read its directory and its inode from the disk.
        let opened = if storage::may_block() {
            vfs.open(&name)
        } else {
            Err(std::io::ErrorKind::WouldBlock.into())
        };
        match opened {
            Ok(file) => Ok(Self { name, file }),
            Err(source) => Err(DataFileError::Io { file: name, source }),
        }
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn length(&self) -> Result<u64, DataFileError> {
        self.file.length().map_err(|source| self.failed(source))
    }

    /// Reads up to `length` bytes, or fewer at the end of the file. The caller must bound `length`.
    pub(super) fn read_some(&self, position: u64, length: usize) -> Result<Bytes, DataFileError> {
        vfs::read_bytes(self.file.as_ref(), position, length).map_err(|source| self.failed(source))
    }

    /// See [`vfs::reserve_batches`].
    pub(super) fn reserve(
        &self,
        bytes: usize,
        largest: usize,
    ) -> Result<storage::Reservation, DataFileError> {
        vfs::reserve_batches(self.file.as_ref(), bytes, largest)
            .map_err(|source| self.failed(source))
    }

    /// Reads exactly `length` bytes. The caller must bound `length`.
    pub(super) fn read(&self, position: u64, length: usize) -> Result<Bytes, DataFileError> {
        let bytes = self.read_some(position, length)?;
        if bytes.len() == length {
            Ok(bytes)
        } else {
            Err(self.corruption(position, "unexpected end of file").into())
        }
    }

    /// Returns `true` if the byte at a position is known to be in the page cache.
    pub(super) fn is_cached(&self, position: u64) -> bool {
        self.file.read_cached(position, 1).is_ok_and(|bytes| !bytes.is_empty())
    }

    /// Returns the file, for advice about the page cache.
    pub(super) fn file(&self) -> &dyn VfsFile {
        self.file.as_ref()
    }

    pub(super) fn corruption(&self, position: u64, reason: &'static str) -> Corruption {
        Corruption { file: self.name.clone(), position, reason: reason.into() }
    }

    fn failed(&self, source: std::io::Error) -> DataFileError {
        DataFileError::Io { file: self.name.clone(), source }
    }
}

/// Returns the checksum seed of a data file.
pub(crate) fn seed(id: FileId) -> u32 {
    crc32c::crc32c(&id.0.to_le_bytes())
}

/// Returns the kind and the base offset as the header stores them.
fn kind_byte(kind: DataFileKind) -> (u8, u64) {
    match kind {
        DataFileKind::Pack => (1, 0),
        DataFileKind::Dedicated { base } => (2, base),
        DataFileKind::Adopted => (3, 0),
    }
}

/// Encodes the header of a pack, or of a dedicated file's index. Only a pack has a `copy_end`
/// other than 0, which is the position after its index copy.
pub(super) fn header(id: FileId, kind: DataFileKind, copy_end: u64) -> [u8; HEADER_BYTES] {
    let mut header = [0; HEADER_BYTES];
    let (kind, base) = kind_byte(kind);
    let mut out = header.as_mut_slice();
    out.put_slice(MAGIC);
    out.put_u16_le(FORMAT);
    out.put_u8(kind);
    // One unused byte, and the three sets of feature flags.
    out.put_bytes(0, 1 + 12);
    out.put_u64_le(id.0);
    // The key id.
    out.put_u64_le(0);
    out.put_u64_le(base);
    out.put_u64_le(copy_end);
    let crc = crc32c::crc32c(&header[..HEADER_BYTES - 4]);
    put(&mut header, HEADER_BYTES - 4, &crc.to_le_bytes());
    header
}

/// Returns the position after the index copy of a pack.
pub(super) fn read_copy_end(pack: &NamedFile, id: FileId) -> Result<u64, DataFileError> {
    let header = read_header(pack, id, DataFileKind::Pack)?;
    Ok(u64_at(&header, COPY_END_AT).expect("the header is complete"))
}

/// Reads the header, and checks that it belongs to this id and kind.
pub(super) fn read_header(
    file: &NamedFile,
    id: FileId,
    kind: DataFileKind,
) -> Result<Bytes, DataFileError> {
    let corrupt = |reason| DataFileError::from(file.corruption(0, reason));
    let bytes = file.read(0, HEADER_BYTES)?;
    if !bytes.starts_with(MAGIC) {
        return Err(corrupt("invalid magic number in header"));
    }
    let checked = bytes.get(..HEADER_BYTES - 4).unwrap_or_default();
    if u32_at(&bytes, HEADER_BYTES - 4) != Some(crc32c::crc32c(checked)) {
        return Err(corrupt("header checksum mismatch"));
    }

    // The format is the lower half of these four bytes.
    let format = u32_at(&bytes, 8).unwrap_or_default() as u16;
    let features = u32_at(&bytes, 20).unwrap_or_default();
    if format != FORMAT || features & !INCOMPAT_KNOWN != 0 {
        return Err(DataFileError::OtherVersion { file: file.name.clone(), format, features });
    }

    let (kind_code, base) = kind_byte(kind);
    let is_this_file = bytes.get(10) == Some(&kind_code)
        && u64_at(&bytes, 24) == Some(id.0)
        && u64_at(&bytes, 40) == Some(base);
    if !is_this_file {
        return Err(corrupt("the header belongs to another data file"));
    }
    Ok(bytes)
}

/// The footer of a pack, or of a dedicated file's index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Footer {
    /// The end position of the data part, in the file that holds it.
    pub(super) data_end: u64,
    /// The position of the directory, which the footer follows.
    pub(super) directory: u64,
    pub(super) directory_length: u64,
    pub(super) directory_crc: u32,
    pub(super) extents: u64,
}

impl Footer {
    pub(super) fn put(&self, out: &mut Vec<u8>, id: FileId) {
        let start = out.len();
        out.put_u64_le(id.0);
        out.put_u64_le(self.data_end);
        out.put_u64_le(self.directory);
        out.put_u64_le(self.directory_length);
        out.put_u64_le(self.extents);
        out.put_u32_le(self.directory_crc);
        out.put_u64_le(0);
        let crc = crc32c::crc32c_append(seed(id), out.get(start..).unwrap_or_default());
        out.put_u32_le(crc);
        out.put_slice(FOOTER_MAGIC);
    }

    /// Reads the footer and checks that its positions lie within the file.
    pub(super) fn read(
        file: &NamedFile,
        id: FileId,
        kind: DataFileKind,
    ) -> Result<Self, DataFileError> {
        let length = file.length()?;
        if length < (HEADER_BYTES + FOOTER_BYTES) as u64 {
            return Err(file.corruption(0, "too short for a data file").into());
        }

        let footer_at = length - FOOTER_BYTES as u64;
        let corrupt = |reason| DataFileError::from(file.corruption(footer_at, reason));
        let bytes = file.read(footer_at, FOOTER_BYTES)?;
        if !bytes.ends_with(FOOTER_MAGIC) {
            return Err(corrupt("invalid magic number in footer"));
        }
        let crc = crc32c::crc32c_append(seed(id), bytes.get(..FOOTER_CRC_AT).unwrap_or_default());
        if u32_at(&bytes, FOOTER_CRC_AT) != Some(crc) {
            return Err(corrupt("footer checksum mismatch"));
        }

        let number = |at| u64_at(&bytes, at).unwrap_or_default();
        let stored_id = FileId(number(0));
        let footer = Self {
            data_end: number(8),
            directory: number(16),
            directory_length: number(24),
            extents: number(32),
            directory_crc: u32_at(&bytes, 40).unwrap_or_default(),
        };

        let parts_are_in_order = data_start(kind) <= footer.data_end
            && footer.index_start(kind) <= footer.directory
            && footer.directory.checked_add(footer.directory_length) == Some(footer_at);
        if !parts_are_in_order || stored_id != id {
            return Err(corrupt("the footer does not match the file"));
        }
        Ok(footer)
    }

    /// Returns the start of the index part, in the file that holds it.
    pub(super) fn index_start(&self, kind: DataFileKind) -> u64 {
        match kind {
            DataFileKind::Pack => self.data_end,
            DataFileKind::Dedicated { .. } | DataFileKind::Adopted => HEADER_BYTES as u64,
        }
    }
}

/// Returns the start of the data part, in the file that holds it.
pub(super) fn data_start(kind: DataFileKind) -> u64 {
    match kind {
        DataFileKind::Pack => HEADER_BYTES as u64,
        DataFileKind::Dedicated { .. } | DataFileKind::Adopted => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::sim::SimFs;

    #[test]
    fn data_file_header_with_unknown_features_is_rejected() {
        let sim = SimFs::new(1);
        let mut bytes = header(FileId(7), DataFileKind::Pack, 0);
        put(&mut bytes, 20, &4_u32.to_le_bytes());
        let crc = crc32c::crc32c(&bytes[..HEADER_BYTES - 4]);
        put(&mut bytes, HEADER_BYTES - 4, &crc.to_le_bytes());
        sim.create("a").expect("new").pwrite(&bytes, 0).expect("writes");
        let file = NamedFile::open(&sim, "a".into()).expect("exists");
        let rejected = read_header(&file, FileId(7), DataFileKind::Pack);
        assert!(matches!(
            rejected,
            Err(DataFileError::OtherVersion { format: FORMAT, features: 4, .. })
        ));
    }

    #[test]
    fn footer_pointing_outside_file_is_rejected() {
        let good = Footer {
            data_end: 64,
            directory: 70,
            directory_length: 8,
            directory_crc: 0,
            extents: 0,
        };
        let read = |footer: Footer, kind| {
            let sim = SimFs::new(1);
            let mut bytes = vec![0; 78];
            footer.put(&mut bytes, FileId(7));
            sim.create("a").expect("new").pwrite(&bytes, 0).expect("writes");
            let file = NamedFile::open(&sim, "a".into()).expect("exists");
            Footer::read(&file, FileId(7), kind)
        };
        assert_eq!(read(good, DataFileKind::Pack).expect("good"), good);
        for bad in [
            Footer { data_end: 63, ..good },
            Footer { data_end: 71, ..good },
            Footer { directory: u64::MAX, ..good },
            Footer { directory_length: 9, ..good },
            Footer { directory: 63, directory_length: 15, data_end: 64, ..good },
        ] {
            assert!(
                matches!(read(bad, DataFileKind::Pack), Err(DataFileError::Corrupt(_))),
                "{bad:?}"
            );
        }
        let index_file = Footer { data_end: u64::MAX, ..good };
        assert!(
            read(index_file, DataFileKind::Dedicated { base: 0 }).is_ok(),
            "the data is in another file"
        );
    }
}
