//! Estimates the long-lived memory of sessions.

use model::budget::{heap_bytes, slot_bytes};
use model::filter::Filter;
use protocol::SubscriptionGroup;

use super::cursor::SessionCursor;
use super::subscription::StoredSubscription;
use super::{Session, Sessions};
use crate::will::SessionWill;

/// The memory of a cursor, including its share of the map that holds it.
pub(crate) const CURSOR_BYTES: usize = size_of::<SessionCursor>() + 96;
/// The memory of a subscription in its map and in the protocol session, without its names.
const SUBSCRIPTION_BYTES: usize = size_of::<StoredSubscription>() + 400;

/// The long-lived memory of all sessions in bytes.
#[derive(Debug, Default)]
pub(super) struct SessionMemory {
    /// Sessions and their subscriptions. Every change updates it.
    pub(super) exact: usize,
    /// Cursors, wills and handovers. Requests that change them update it, and a periodic
    /// measurement adds the changes that deliveries and timers make.
    attachments: usize,
}

impl SessionMemory {
    /// Records that the attachments of a session changed from `before` to `after` bytes.
    pub(super) fn adjust(&mut self, before: usize, after: usize) {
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
        let handover = self.handover.as_ref().map_or(0, |left| left.1.1);
        self.cursors.len() * CURSOR_BYTES + will + handover
    }
}

impl Sessions {
    /// Estimates the long-lived memory of all sessions in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.memory.exact + self.memory.attachments
    }

    /// Measures all sessions. Returns the memory of their buffered and unacknowledged messages,
    /// which is not long-lived.
    pub(crate) fn measure_memory(&mut self) -> usize {
        let (mut attachments, mut buffered) = (0, 0);
        for (_, session) in self.iter() {
            attachments += session.attachment_memory();
            buffered += session.buffered_memory();
        }
        self.memory.attachments = attachments;
        buffered
    }
}
