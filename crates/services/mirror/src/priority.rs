//! The two priorities of the uploads of a site.
//!
//! Each has its own buffer and its own task, so urgent records neither wait behind others nor are
//! dropped for them. The hub keeps their positions like those of two installations.

use broker_api::{SYNC_UP_STREAM, SYNC_URGENT_STREAM, StreamRef};

/// The start of the installation id of an urgent buffer.
const URGENT_PREFIX: &str = "urgent-";

/// The priority of an upload. It is also an index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Priority {
    Normal,
    Urgent,
}

impl Priority {
    /// Returns the name of the buffer.
    pub(crate) fn stream(self) -> &'static str {
        match self {
            Self::Normal => SYNC_UP_STREAM,
            Self::Urgent => SYNC_URGENT_STREAM,
        }
    }

    pub(crate) fn buffer(self) -> StreamRef {
        StreamRef::Name(self.stream().into())
    }

    /// Returns the priority of the other buffer, if the named stream is a buffer.
    pub(crate) fn opposite_of(stream: &[u8]) -> Option<Self> {
        let other = if stream == SYNC_UP_STREAM.as_bytes() { Self::Urgent } else { Self::Normal };
        broker_api::is_site_buffer(stream).then_some(other)
    }

    /// Returns the id under which the hub knows the buffer with this stream id.
    pub(crate) fn installation(self, id: [u8; 16]) -> String {
        let prefix = if self == Self::Urgent { URGENT_PREFIX } else { "" };
        format!("{prefix}{:032x}", u128::from_be_bytes(id))
    }

    pub(crate) fn of_installation(id: &str) -> Self {
        if id.starts_with(URGENT_PREFIX) { Self::Urgent } else { Self::Normal }
    }
}
