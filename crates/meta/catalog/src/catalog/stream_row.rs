//! The rows of streams and views as values, for the copies of a catalog on other shards.

use bytes::Bytes;

use super::{Catalog, Stream, View, key, kind};
use crate::row::{self, DecodeError};

/// A stream or a view, as a row of the catalog describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamRow {
    /// A stream.
    Stream(Stream),
    /// The view of one subject.
    View(View),
    /// A filter view.
    FilterView(Stream),
}

impl StreamRow {
    /// Returns the name in the key of such a row, or `None` if the row has another kind.
    pub fn name_in(key: &[u8]) -> Option<&[u8]> {
        let (kind, name) = key.split_first()?;
        matches!(*kind, kind::STREAM | kind::VIEW | kind::FILTER_VIEW).then_some(name)
    }

    /// Decodes a row.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError`] if the row is malformed or has another kind.
    pub fn decode(key: &[u8], value: Bytes) -> Result<Self, DecodeError> {
        match key.first().copied() {
            Some(kind::STREAM) => row::decode(value).map(Self::Stream),
            Some(kind::VIEW) => row::decode(value).map(Self::View),
            Some(kind::FILTER_VIEW) => row::decode(value).map(Self::FilterView),
            _ => Err(DecodeError),
        }
    }

    /// Returns the entry that a catalog has for the key of a row.
    pub fn find(catalog: &Catalog, key: &[u8]) -> Option<Self> {
        match key.split_first()? {
            (&kind::STREAM, name) => catalog.stream(name).cloned().map(Self::Stream),
            (&kind::VIEW, name) => catalog.view(name).cloned().map(Self::View),
            (&kind::FILTER_VIEW, name) => catalog.filter_view(name).cloned().map(Self::FilterView),
            _ => None,
        }
    }

    /// Returns the stream or view with this name.
    pub fn named(catalog: &Catalog, name: &[u8]) -> Option<Self> {
        let kinds = [kind::STREAM, kind::VIEW, kind::FILTER_VIEW];
        kinds.into_iter().find_map(|kind| Self::find(catalog, &key(kind, name)))
    }

    /// Returns the name of the stream or view.
    pub fn name(&self) -> &Bytes {
        match self {
            Self::Stream(stream) | Self::FilterView(stream) => &stream.name,
            Self::View(view) => &view.name,
        }
    }

    /// Returns the key of the row.
    pub fn key(&self) -> Bytes {
        let kind = match self {
            Self::Stream(_) => kind::STREAM,
            Self::View(_) => kind::VIEW,
            Self::FilterView(_) => kind::FILTER_VIEW,
        };
        key(kind, self.name())
    }

    /// Returns the value of the row.
    pub fn encode(&self) -> Bytes {
        match self {
            Self::Stream(stream) | Self::FilterView(stream) => row::encode(stream),
            Self::View(view) => row::encode(view),
        }
    }

    /// Returns the id of the stream or view.
    pub fn id(&self) -> [u8; 16] {
        match self {
            Self::Stream(stream) | Self::FilterView(stream) => stream.id,
            Self::View(view) => view.id,
        }
    }
}
