//! The node of the primary cluster from which a standby node has begun to copy a whole shard.
//!
//! Each node has its own data files, so only that node can continue the copy after a restart.

use std::io;

use storage_journal::vfs::Vfs;

use crate::frame_file::FrameFile;
use crate::message::decode;

/// The longest time for which a copy waits for its sender, before another node starts it again.
const WAIT_MS_MAX: i64 = 1_800_000;

pub(crate) struct Sender {
    pub(crate) name: String,
    began_ms: i64,
    /// The time since which only other nodes have offered the shard.
    pub(crate) missing_since_ms: Option<i64>,
}

impl Sender {
    /// Stores that a node begins to send the shard.
    pub(crate) fn create(
        files: &dyn Vfs,
        file_name: &str,
        name: &str,
        now_ms: i64,
    ) -> io::Result<Self> {
        let mut file = FrameFile::create(files, file_name)?;
        file.write(&wire::encode(&(name.to_owned(), now_ms)))?;
        file.sync()?;
        Ok(Self { name: name.to_owned(), began_ms: now_ms, missing_since_ms: None })
    }

    /// Returns `None` if the file is missing, or if a crash has left it incomplete.
    pub(crate) fn load(files: &dyn Vfs, file_name: &str) -> Option<Self> {
        let frame = FrameFile::open(files, file_name).ok()?.read().ok()?;
        let (name, began_ms) = decode(&frame).ok()?;
        Some(Self { name, began_ms, missing_since_ms: None })
    }

    /// Notes that the node is missing, and returns `true` if the copy should still wait for it. It
    /// waits at most as long as it has taken so far, which is what a new start would cost.
    pub(crate) fn note_missing(&mut self, now_ms: i64) -> bool {
        let since_ms = *self.missing_since_ms.get_or_insert(now_ms);
        now_ms - since_ms < (since_ms - self.began_ms).min(WAIT_MS_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_waits_as_long_as_it_has_taken_up_to_a_limit() {
        for (taken_ms, wait_ms) in [(5_000, 5_000), (9 * WAIT_MS_MAX, WAIT_MS_MAX)] {
            let mut sender =
                Sender { name: "east".to_owned(), began_ms: 0, missing_since_ms: None };
            let waits = [0, wait_ms - 1, wait_ms].map(|ms| sender.note_missing(taken_ms + ms));
            assert_eq!(waits, [true, true, false]);
        }
    }
}
