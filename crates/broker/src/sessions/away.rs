//! Sessions whose owner is away, so that a message to a million of them looks at none.

use hashbrown::HashMap;
use roaring::RoaringTreemap;
use storage::LogId;

/// Sessions that a message can pass by. One that is missing here is looked at, and found again.
#[derive(Debug, Default)]
pub(super) struct OfflineSessions {
    /// Without an owner.
    all: RoaringTreemap,
    /// Those of them that stand at an earlier record of a log: what it takes in waits there.
    waiting: HashMap<LogId, RoaringTreemap>,
}

impl OfflineSessions {
    /// The sessions that a message passes by, `stored` in this log or nowhere.
    pub(super) fn skip_set(&mut self, stored: Option<LogId>) -> &mut RoaringTreemap {
        match stored {
            Some(log) => self.waiting.entry(log).or_default(),
            None => &mut self.all,
        }
    }

    /// A session has an owner, or is gone; it stood in these logs.
    pub(super) fn remove<'a>(&mut self, id: u64, logs: impl Iterator<Item = &'a LogId>) {
        self.all.remove(id);
        for log in logs {
            if let Some(waiting) = self.waiting.get_mut(log) {
                waiting.remove(id);
            }
        }
    }

    /// A log is gone.
    pub(super) fn forget_log(&mut self, log: LogId) {
        self.waiting.remove(&log);
    }
}
