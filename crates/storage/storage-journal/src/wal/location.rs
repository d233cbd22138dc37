//! The location of a batch in the WAL.

use std::num::NonZeroU32;
use std::sync::Arc;

use bytes::Bytes;
use storage::state::Location;
use storage::state::mutation::BatchMeta;

/// The location of a batch that has not been flushed to a data file.
#[derive(Clone, Debug)]
pub(crate) enum BatchLocation {
    /// In memory only, because the log is not persistent.
    Memory(Arc<Bytes>),
    /// In a WAL frame.
    Disk {
        /// Sequence of the segment.
        segment: NonZeroU32,
        /// The position of the frame in the segment.
        position: u32,
        /// Length of the frame.
        length: u32,
        /// See [`BatchMeta::staged_bytes`].
        staged_bytes: u32,
    },
}

// The index has one location for each batch in the WAL.
const _: () = assert!(size_of::<BatchLocation>() <= 16);

impl BatchLocation {
    /// Returns the location of a batch whose frame has `length` bytes at `position` of a segment.
    #[inline]
    pub(crate) fn of_frame(meta: &BatchMeta, segment: u64, position: u64, length: usize) -> Self {
        let segment = u32::try_from(segment).ok().and_then(NonZeroU32::new);
        Self::Disk {
            segment: segment.expect("segments are numbered from 1 to 2^32"),
            position: u32::try_from(position).expect("a segment is shorter than 4 GiB"),
            length: u32::try_from(length).expect("a frame is at most 264 MiB"),
            staged_bytes: meta.staged_bytes,
        }
    }

    /// Returns `true` if the frame has a placeholder.
    #[inline]
    pub(crate) fn is_placeholder(&self) -> bool {
        matches!(self, Self::Disk { staged_bytes: 1.., .. })
    }
}

impl Location for BatchLocation {
    fn segment_id(&self) -> u32 {
        match self {
            Self::Memory(_) => 0,
            Self::Disk { segment, .. } => segment.get(),
        }
    }

    fn bytes(&self) -> u64 {
        match self {
            Self::Memory(bytes) => bytes.len() as u64,
            Self::Disk { length, staged_bytes, .. } => {
                u64::from(*length) + u64::from(*staged_bytes)
            }
        }
    }

    fn stored_bytes(&self) -> u64 {
        match self {
            Self::Memory(bytes) => bytes.len() as u64,
            Self::Disk { length, .. } => u64::from(*length),
        }
    }
}
