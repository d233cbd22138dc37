//! Fetches and acknowledgements of a group without leases (ADR 140).
//!
//! A message that one connection has fetched is withheld from the group's other connections. While
//! only one of them holds messages at a time, the group is a plain cursor. Once two do, they
//! acknowledge out of order, and the group also stores [`Gaps`] until it has caught up.

use std::sync::Arc;

use admin_api::MailboxPriority as Priority;
use service::{Caller, now_ms};
use tokio::time::Instant;

use super::contents::{Entry, Mailbox, batch};
use super::holds::NewMember;
use super::index::MailboxRef;
use super::records::{Gaps, GroupState};
use super::store::{Store, no_group};
use crate::error::Result;

/// The result of a fetch in the index.
struct Selection {
    entries: Vec<Entry>,
    new_member: Option<NewMember>,
    /// `true` if the group has just got its [`Gaps`].
    is_unsaved: bool,
}

/// Selects the next messages that no other connection holds, and holds them for the caller.
pub(super) async fn hold_next(
    store: &Arc<Store>,
    caller: &Caller,
    target: &MailboxRef,
    group: &str,
    limit: usize,
) -> Result<Vec<Entry>> {
    let until = Instant::now() + store.limits.hold_timeout;
    let selected =
        store.update(target, |mailbox, _| select(mailbox, group, caller, limit, until))?;
    let Selection { entries, new_member, is_unsaved } =
        selected.ok_or_else(|| no_group(target, group))?;

    if let Some(member) = new_member {
        let target = target.clone();
        let group = group.to_owned();
        store.context.spawn(watch(store.clone(), caller.clone(), target, group, member));
    }

    // Store that the group now tracks gaps before returning the messages. Otherwise, an
    // acknowledgement after a restart would cover the messages of other workers.
    if is_unsaved {
        store.save_group(target, group).await?;
    }
    Ok(entries)
}

/// Selects up to `limit` unacknowledged messages that no other connection holds, and reserves them
/// for the caller until `until`. Returns `None` if the group does not exist.
fn select(
    mailbox: &mut Mailbox,
    name: &str,
    caller: &Caller,
    limit: usize,
    until: Instant,
) -> Option<Selection> {
    release_absent(mailbox, name);

    let group = mailbox.group(name)?;
    let now_ms = now_ms();
    let member = group.holds.member(caller);
    let unacknowledged = mailbox.unacknowledged(&group.state);
    let available = unacknowledged.filter(|entry| {
        !entry.is_expired(now_ms) && group.holds.is_available((entry.priority, entry.id), member)
    });
    let entries = batch(available, limit);
    if entries.is_empty() {
        return Some(Selection { entries, new_member: None, is_unsaved: false });
    }

    // The holds leave the mailbox for a moment, because pruning them borrows it.
    let mut holds = std::mem::take(&mut mailbox.group_mut(name)?.holds);
    holds.retain(|id| mailbox.entry(id).is_some());

    // Once two connections hold messages, their acknowledgements can be out of order. The group
    // must then track the unacknowledged messages between them, which are its gaps.
    let group = mailbox.group_mut(name)?;
    let starts_gaps = group.state.gaps.is_none() && holds.has_others(member);
    if starts_gaps {
        group.state.gaps = Some(Box::default());
    }

    let keys = entries.iter().map(|entry| (entry.priority, entry.id));
    let new_member = holds.hold(caller, keys, until);
    group.holds = holds;
    Some(Selection { entries, new_member, is_unsaved: starts_gaps })
}

fn release_absent(mailbox: &mut Mailbox, name: &str) {
    if mailbox.group_mut(name).is_some_and(|group| group.holds.release_absent(Instant::now())) {
        mailbox.notify();
    }
}

/// Releases the messages of a member when its connection closes or its timeout ends.
async fn watch(
    store: Arc<Store>,
    caller: Caller,
    target: MailboxRef,
    group: String,
    mut member: NewMember,
) {
    loop {
        let until = store.update(&target, |mailbox, _| {
            release_absent(mailbox, &group);
            mailbox.group(&group)?.holds.until(member.id)
        });
        // The member, its group or its mailbox can be gone.
        let Ok(Some(until)) = until else { return };

        tokio::select! {
            biased;
            _ = &mut member.removed => return,
            () = store.closed() => return,
            () = caller.disconnected() => {}
            () = tokio::time::sleep_until(until) => {}
        }
    }
}

/// Acknowledges a message and the earlier ones of its priority. If the group has [`Gaps`], only
/// those earlier messages are covered that the caller holds.
pub(super) fn acknowledge(
    store: &Store,
    caller: &Caller,
    target: &MailboxRef,
    name: &str,
    entry: Entry,
) -> Result<()> {
    let until = Instant::now() + store.limits.hold_timeout;
    let lane = entry.priority as usize;
    let acknowledged = store.update(target, |mailbox, _| {
        let group = mailbox.group_mut(name)?;
        let key = (entry.priority, entry.id);
        let gaps = group.state.gaps.take();
        let own_only = gaps.is_some();
        let acknowledged_ids = group.holds.acknowledge(caller, key, own_only, until);

        // A group without gaps is a plain cursor for each priority.
        let Some(mut gaps) = gaps else {
            group.state.cursors[lane] = group.state.cursors[lane].max(entry.id + 1);
            return Some(());
        };

        // Move the frontier, which is the id after the highest acknowledged one. The messages that
        // it passes become gaps, unless this acknowledgement covers them.
        let mut state = group.state.clone();
        let from_id = gaps.frontiers[lane].max(state.cursors[lane]);
        let passed = mailbox.lane(entry.priority, from_id).map(|passed| passed.id);
        gaps.unacknowledged[lane].extend(passed.take_while(|id| *id < entry.id));
        gaps.frontiers[lane] = from_id.max(entry.id + 1);
        for id in acknowledged_ids {
            gaps.unacknowledged[lane].remove(&id);
        }

        advance(mailbox, &mut state, gaps);
        mailbox.group_mut(name)?.state = state;
        Some(())
    })?;
    acknowledged.ok_or_else(|| no_group(target, name))
}

/// Moves each cursor to the first gap, and keeps the gaps unless the group has caught up.
fn advance(mailbox: &Mailbox, state: &mut GroupState, mut gaps: Box<Gaps>) {
    for lane in 0..Priority::ALL.len() {
        let cursor = &mut state.cursors[lane];
        let ids = &mut gaps.unacknowledged[lane];
        ids.retain(|id| *id >= *cursor && mailbox.entry(*id).is_some());
        *cursor = ids.first().copied().unwrap_or(gaps.frontiers[lane]).max(*cursor);
    }
    state.gaps = Some(gaps);
    if mailbox.unacknowledged(state).next().is_none() {
        state.gaps = None;
    }
}
