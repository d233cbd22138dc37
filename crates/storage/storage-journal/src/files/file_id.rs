//! Unique ids for data files and state tables.

use std::sync::atomic::{AtomicU32, Ordering};
use std::{fmt, io};

/// A file id, made of the directory's boot counter and a sequence number within that boot.
///
/// The boot counter is synced before the first file of a boot is created. Ids are therefore never
/// reused, even after a crash, and can serve as cache keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FileId(pub u64);

/// The number of digits of an id in a file name.
const DIGITS: usize = 20;

impl FileId {
    /// Creates the id of the `sequence`-th file of a boot.
    pub fn new(boot: u32, sequence: u32) -> Self {
        Self(u64::from(boot) << 32 | u64::from(sequence))
    }

    /// Returns the boot in which the file was created.
    pub fn boot(self) -> u32 {
        (self.0 >> 32) as u32
    }

    /// Returns the sequence number within the boot.
    pub fn sequence(self) -> u32 {
        self.0 as u32
    }

    /// Parses the `Display` format, which is exactly 20 digits.
    pub fn parse(text: &str) -> Option<Self> {
        let digits = text.len() == DIGITS && text.bytes().all(|byte| byte.is_ascii_digit());
        if digits { text.parse().ok().map(Self) } else { None }
    }
}

impl fmt::Display for FileId {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:0DIGITS$}", self.0)
    }
}

/// Assigns the file ids of one open directory.
#[derive(Debug, Default)]
pub(crate) struct FileIds {
    /// The boot counter, or 0 until it has been recorded in the manifest.
    boot: AtomicU32,
    sequence: AtomicU32,
}

impl FileIds {
    pub(crate) fn has_boot(&self) -> bool {
        self.boot.load(Ordering::Acquire) > 0
    }

    /// Sets the boot counter, which must be durable.
    pub(crate) fn set_boot(&self, boot: u32) {
        debug_assert!(boot > 0 && !self.has_boot(), "a directory gets one boot counter per start");
        self.boot.store(boot, Ordering::Release);
    }

    /// Returns a new id. It fails before [`Self::set_boot`].
    pub(crate) fn next(&self) -> io::Result<FileId> {
        match self.boot.load(Ordering::Acquire) {
            0 => Err(io::Error::other("the manifest cannot be written; check the disk")),
            boot => Ok(FileId::new(boot, self.sequence.fetch_add(1, Ordering::Relaxed) + 1)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_id_round_trips_through_its_name() {
        let id = FileId::new(7, 9);
        assert_eq!((id.boot(), id.sequence()), (7, 9));
        assert_eq!(id.to_string(), "00000000030064771081");
        assert_eq!(FileId::parse(&id.to_string()), Some(id));
        assert_eq!(FileId::parse(&FileId(u64::MAX).to_string()), Some(FileId(u64::MAX)));
        for wrong in
            ["", "7", "+0000000030064771081", "99999999999999999999", "0000000003006477108x"]
        {
            assert_eq!(FileId::parse(wrong), None, "{wrong}");
        }
        assert!(FileId::new(1, u32::MAX) < FileId::new(2, 0), "later boots sort after");
    }
}
