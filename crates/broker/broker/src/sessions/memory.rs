//! Estimates the long-lived memory of sessions.
//!
//! To pack an offline session is to replace it by one short byte string.

use broker_api::SubscriptionGroup;
use model::budget::{heap_bytes, slot_bytes};
use model::filter::Filter;

use super::cursor::SessionCursor;
use super::subscription::StoredSubscription;
use super::{Session, Sessions};
use crate::will::SessionWill;

/// The memory of a cursor, including its share of the map that holds it.
pub(crate) const CURSOR_BYTES: usize = size_of::<SessionCursor>() + 96;
/// The memory of a subscription in its map and in the protocol session, without its names.
const SUBSCRIPTION_BYTES: usize = size_of::<StoredSubscription>() + 400;

/// The number of sessions after which a step of a sweep ends.
const SWEEP_SESSIONS: usize = 2_048;

/// The long-lived memory of all sessions in bytes.
#[derive(Debug, Default)]
pub(super) struct SessionMemory {
    /// Sessions and their subscriptions. Every change updates it.
    pub(super) exact: usize,
    /// Cursors, wills and handovers. Requests that change them update it, and a periodic
    /// measurement adds the changes that deliveries and timers make.
    attachments: usize,
    /// Buffered and unacknowledged messages at the last sweep. They are not long-lived.
    buffered: usize,
    sweep: Option<Sweep>,
}

/// The progress of a sweep over all sessions.
#[derive(Debug, Default)]
struct Sweep {
    next_shard: usize,
    /// The estimate of the attachments when the sweep began.
    attachments_before: usize,
    /// The sums over the visited sessions.
    attachments: usize,
    buffered: usize,
}

impl SessionMemory {
    /// Records that the attachments of a session changed from `before` to `after` bytes.
    pub(super) fn adjust(&mut self, before: usize, after: usize) {
        // The total is only an estimate: a sweep replaces it by measurements that were taken over
        // several steps, so it can lack some of `before`.
        self.attachments = (self.attachments + after).saturating_sub(before);
    }
}

/// Estimates the memory of a session with a name of this length, including its index entries.
pub(crate) fn session_memory(name: usize) -> usize {
    size_of::<Session>() + 120 + heap_bytes(name)
}

/// Estimates the memory of a durable subscription that reaches `logs` logs.
pub(crate) fn subscription_memory(
    filter: &Filter,
    group: Option<&SubscriptionGroup>,
    options: usize,
    logs: usize,
) -> usize {
    let name = match group {
        Some(SubscriptionGroup::Named(name) | SubscriptionGroup::Share(name)) => name.len(),
        Some(SubscriptionGroup::Queue) | None => 0,
    };
    // A shared subscription also has its group key, which contains the name and the filter.
    let copies = if group.is_some() { 3 } else { 2 };
    SUBSCRIPTION_BYTES
        + copies * (filter.memory() + heap_bytes(name))
        + heap_bytes(options)
        + logs * slot_bytes::<(u64, u64)>()
}

impl Session {
    /// Estimates the memory of the session's cursors, will and handover.
    pub(super) fn attachment_memory(&self) -> usize {
        let will = self.will.as_deref().map_or(0, SessionWill::memory);
        let handover = self.handover.as_ref().map_or(0, |left| left.1.memory());
        self.cursors.len() * CURSOR_BYTES + will + handover
    }
}

impl Sessions {
    /// Estimates the long-lived memory of all sessions in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.memory.exact + self.memory.attachments
    }

    /// Returns the memory of the buffered and unacknowledged messages at the last sweep, and that of
    /// the backlog index.
    pub(crate) fn buffered_memory(&self) -> usize {
        self.memory.buffered + self.backlog_index.memory()
    }

    pub(crate) fn is_sweeping(&self) -> bool {
        self.memory.sweep.is_some()
    }

    /// Begins or continues a sweep, and returns `true` if sessions remain.
    ///
    /// A sweep measures the sessions. It also marks the connected ones for the next flush, so that
    /// their stored cursors advance and do not pin old records, and it packs the offline ones.
    pub(crate) fn sweep(&mut self) -> bool {
        let memory = &mut self.memory;
        let begin = || Sweep { attachments_before: memory.attachments, ..Sweep::default() };
        let mut sweep = memory.sweep.take().unwrap_or_else(begin);

        // The map of sessions is divided into shards, and each call visits some of them completely.
        let mut visited = 0;
        let mut to_pack = Vec::new();
        while visited < SWEEP_SESSIONS
            && let Some(shard) = self.map.slots().shard(sweep.next_shard)
        {
            sweep.next_shard += 1;
            for (id, slot) in shard {
                let summary = slot.summary();
                visited += 1;
                sweep.attachments += summary.attachments;
                sweep.buffered += summary.buffered;
                let is_offline = slot.owner().is_none();
                if is_offline {
                    if !slot.is_packed() {
                        to_pack.push(*id);
                    }
                } else if summary.has_cursors {
                    self.dirty.insert(*id);
                }
            }
        }
        for id in to_pack {
            self.map.pack(id);
        }

        let has_more_sessions = self.map.slots().shard(sweep.next_shard).is_some();
        if has_more_sessions {
            memory.sweep = Some(sweep);
            return true;
        }

        // The sweep is complete, so replace the estimates by its measurements. Add the growth since
        // it began, because that can be in sessions that it had already visited.
        let growth = memory.attachments.saturating_sub(sweep.attachments_before);
        memory.attachments = sweep.attachments + growth;
        memory.buffered = sweep.buffered;
        false
    }
}
