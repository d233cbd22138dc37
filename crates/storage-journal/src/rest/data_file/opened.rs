//! A unit that can be read: its files stay open, everything else is read when asked for.

use std::sync::Arc;

use super::layout::{self, Footer, NamedFile, seed};
use super::section::{ColumnsLocation, ExtentIndex, SECTION_HEADER_BYTES};
use super::{
    Corruption, DataFileError, DataFileKind, ExtentMeta, ExtentReader, FileId, data_name,
    directory, index_name,
};
use crate::vfs::Vfs;

/// An open unit, shared between readers.
#[derive(Debug)]
pub struct DataFile {
    id: FileId,
    kind: DataFileKind,
    pub(super) data: NamedFile,
    /// The file with the index, if it is another one.
    separate_index: Option<NamedFile>,
    pub(super) footer: Footer,
}

impl DataFile {
    /// Opens a unit; header and footer are read and checked, nothing else.
    ///
    /// # Errors
    ///
    /// [`RestError`].
    pub fn open(vfs: &Arc<dyn Vfs>, id: FileId, kind: DataFileKind) -> Result<Self, DataFileError> {
        let data = NamedFile::open(vfs.as_ref(), data_name(id, kind))?;
        let index_file = index_name(id, kind).map(|name| NamedFile::open(vfs.as_ref(), name));
        let index_file = index_file.transpose()?;
        let index = index_file.as_ref().unwrap_or(&data);
        layout::check_header(index, id, kind)?;
        let footer = Footer::read(index, id, kind)?;
        Ok(Self { id, kind, data, separate_index: index_file, footer })
    }

    /// Its name.
    pub fn id(&self) -> FileId {
        self.id
    }

    /// Its kind.
    pub fn kind(&self) -> DataFileKind {
        self.kind
    }

    /// Bytes of its files.
    pub fn disk_bytes(&self) -> u64 {
        let index = self.footer.directory + self.footer.directory_length;
        let index = index.saturating_add(layout::FOOTER_BYTES as u64);
        match self.kind {
            DataFileKind::Pack => index,
            DataFileKind::Dedicated { .. } => self.footer.data_end.saturating_add(index),
        }
    }

    /// Its runs, by log.
    ///
    /// # Errors
    ///
    /// [`RestError`].
    pub fn directory(&self) -> Result<Vec<ExtentMeta>, DataFileError> {
        let Footer { directory: at, directory_length, directory_crc, extents, .. } = self.footer;
        let corrupt = |reason| DataFileError::from(self.index_file().corruption(at, reason));
        let length = usize::try_from(directory_length);
        let bytes = self.index_file().read(at, length.map_err(|_| corrupt("too long"))?)?;
        if crc32c::crc32c_append(seed(self.id), &bytes) != directory_crc {
            return Err(corrupt("directory checksum mismatch"));
        }
        directory::decode(bytes, extents).ok_or_else(|| corrupt("the directory contradicts itself"))
    }

    /// Reads the index of a run, whose place is [`Holding::section`].
    ///
    /// # Errors
    ///
    /// [`RestError`].
    pub fn index(&self, section: (u64, u32)) -> Result<ExtentIndex, DataFileError> {
        let (at, length) = section;
        let part = self.index_file();
        let corrupt = |reason| DataFileError::from(part.corruption(at, reason));
        let start = self.footer.index_start(self.kind);
        let end = at.checked_add(length.into());
        let within = at >= start && end.is_some_and(|end| end <= self.footer.directory);
        let length = usize::try_from(length).ok().filter(|n| within && *n >= SECTION_HEADER_BYTES);
        let length = length.ok_or_else(|| corrupt("no section can be there"))?;
        let index = ExtentIndex::decode(&part.read(at, length)?, self.id, section);
        let index = index.map_err(corrupt)?;
        let data = index.data();
        let columns_within = match index.columns {
            ColumnsLocation::Inline(_) => true,
            ColumnsLocation::At(position) => position >= start,
        };
        let data_within =
            data.start >= layout::data_start(self.kind) && data.end <= self.footer.data_end;
        if columns_within && data_within {
            Ok(index)
        } else {
            Err(corrupt("a section points outside of the file"))
        }
    }

    /// Reads on one run.
    pub fn reader<'a>(&'a self, index: &'a ExtentIndex) -> ExtentReader<'a> {
        debug_assert_eq!(self.id, index.id, "the index of a run of this unit");
        ExtentReader { data_file: self, index }
    }

    /// The file with the index.
    pub(super) fn index_file(&self) -> &NamedFile {
        self.separate_index.as_ref().unwrap_or(&self.data)
    }

    /// A section is not what it should be.
    pub(super) fn section_corruption(
        &self,
        index: &ExtentIndex,
        reason: &'static str,
    ) -> Corruption {
        self.index_file().corruption(index.section.0, reason)
    }
}
