//! Compresses each commit group once for all followers in other zones.
//!
//! The first follower's task compresses a group, on the thread of Raft. The others find the result
//! here, unless they are far behind.

use std::collections::BTreeMap;

use bytes::Bytes;
use storage::compression::block::Backoff;
use storage::compression::transit::{self, BLOCK_BYTES_MIN, Selection};

use crate::raft_types::LogId;

/// The number of results, and their size, above which the oldest ones are removed. A late follower
/// gets a group up to 20 ms after the others.
const GROUPS_MAX: usize = 256;
const BYTES_MAX: usize = 4 << 20;

/// The groups that a leader has recently sent.
#[derive(Debug, Default)]
pub(crate) struct CompressedGroups {
    by_index: BTreeMap<u64, SentGroup>,
    bytes: usize,
    backoff: Backoff,
}

#[derive(Debug)]
struct SentGroup {
    id: LogId,
    /// `None` if the content is sent as it is.
    compressed: Option<Bytes>,
}

impl SentGroup {
    fn bytes(&self) -> usize {
        self.compressed.as_ref().map_or(0, Bytes::len)
    }
}

impl CompressedGroups {
    /// Returns the compressed content of an entry, or `None` if it must be sent as it is.
    pub(crate) fn compress(
        &mut self,
        id: LogId,
        content: &[u8],
        select: impl FnOnce() -> Selection,
    ) -> Option<Bytes> {
        if content.len() < BLOCK_BYTES_MIN {
            return None;
        }
        // Another leader's entry can have replaced the one with this index.
        if let Some(sent) = self.by_index.get(&id.index).filter(|sent| sent.id == id) {
            return sent.compressed.clone();
        }

        let compressed = transit::compress(content, &select(), &mut self.backoff).map(Bytes::from);
        let sent = SentGroup { id, compressed: compressed.clone() };
        self.bytes += sent.bytes();
        if let Some(replaced) = self.by_index.insert(id.index, sent) {
            self.bytes -= replaced.bytes();
        }
        while self.by_index.len() > GROUPS_MAX || self.bytes > BYTES_MAX {
            self.remove_oldest();
        }
        compressed
    }

    /// Removes the groups before an index, which all followers have.
    pub(crate) fn remove_before(&mut self, index: u64) {
        while self.by_index.first_key_value().is_some_and(|(oldest, _)| *oldest < index) {
            self.remove_oldest();
        }
    }

    fn remove_oldest(&mut self) {
        self.bytes -= self.by_index.pop_first().map_or(0, |(_, sent)| sent.bytes());
        debug_assert!(!self.by_index.is_empty() || self.bytes == 0, "no group has no bytes");
    }
}

#[cfg(test)]
mod tests {
    use storage::replica::EntryId;

    use super::*;
    use crate::raft_types::log_id;

    /// Sends a group whose content is its term. Returns `true` if that needed an attempt.
    fn send(groups: &mut CompressedGroups, term: u8, index: u64) -> bool {
        let content = [term; BLOCK_BYTES_MIN];
        let mut has_selected = false;
        let select = || {
            has_selected = true;
            let mut selection = Selection::default();
            selection.add(0..content.len(), content.len());
            selection
        };

        let id = log_id(EntryId { term: term.into(), leader: 1, index });
        let compressed = groups.compress(id, &content, select).unwrap();
        assert_eq!(transit::decompress(&compressed).unwrap(), content);
        has_selected
    }

    #[test]
    fn group_is_compressed_once_unless_another_entry_has_replaced_it() {
        let mut groups = CompressedGroups::default();
        assert!(send(&mut groups, 1, 5));
        assert!(!send(&mut groups, 1, 5));
        assert!(send(&mut groups, 2, 5));
    }

    #[test]
    fn follower_that_is_far_behind_displaces_no_recent_group() {
        let mut groups = CompressedGroups::default();
        let recent = 1_000..1_000 + GROUPS_MAX as u64;
        assert!(recent.clone().chain(0..10).all(|index| send(&mut groups, 1, index)));
        assert!(recent.clone().all(|index| !send(&mut groups, 1, index)));

        groups.remove_before(recent.end);
        assert_eq!((groups.by_index.len(), groups.bytes), (0, 0));
    }
}
