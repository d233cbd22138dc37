//! A group: its state, its members, and the invariants between them.
//!
//! ```text
//!          first join                  all joined                 leader's sync
//!  Empty -------------> Preparing ------------------> Completing ---------------> Stable
//!    ^                    |  ^ ^                           |                        |
//!    '---- nobody left ---'  | '---- join, leave, expiry --'                        |
//!                            '------------------ join, leave, expiry ---------------'
//! ```
//!
//! Kafka's fifth state, Dead, is a group that is not there.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kafka_codec::messages::{JoinGroupResponse, SyncGroupResponse};
use kafka_codec::{ErrorCode, Text};
use protocol::ConnId;

use super::context::Context;
use super::limits::{SWEEP_INTERVAL, VACANT_GROUP_RETENTION};
use super::member::{Member, ParkedRequest};
use super::offsets::CommittedOffsets;
use super::timers::{Timer, TimerKind};

/// Bytes of a group beside its members and offsets, about.
const OVERHEAD_BYTES: usize = 512;
/// Bytes of an id that was given out, about.
pub(super) const PENDING_BYTES: usize = 512;

/// Where a group is in its rebalance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GroupState {
    /// No members; perhaps offsets.
    Empty,
    /// The members are waited for.
    Preparing,
    /// They have joined; the leader's assignment is waited for.
    Completing,
    /// Everybody can have an assignment.
    Stable,
}

impl GroupState {
    pub(super) const fn name(self) -> Text {
        Text::from_static(match self {
            Self::Empty => "Empty",
            Self::Preparing => "PreparingRebalance",
            Self::Completing => "CompletingRebalance",
            Self::Stable => "Stable",
        })
    }
}

/// An id that was given out and not used yet.
#[derive(Debug)]
pub(super) struct PendingMember {
    conn: ConnId,
    timer: Timer,
}

/// One group.
#[derive(Debug)]
pub(super) struct Group {
    pub(super) id: Text,
    pub(super) state: GroupState,
    pub(super) generation: i32,
    pub(super) protocol_type: Option<Text>,
    /// The chosen protocol of this generation.
    pub(super) protocol: Option<Text>,
    pub(super) leader: Option<Text>,
    pub(super) members: BTreeMap<Text, Member>,
    /// Member ids of the static members, by instance id.
    pub(super) statics: BTreeMap<Text, Text>,
    /// Ids that were given out and not used yet (KIP-394).
    pub(super) pending: BTreeMap<Text, PendingMember>,
    /// How many members speak each protocol.
    supported: BTreeMap<Text, usize>,
    /// Members that are parked in a join.
    pub(super) joining: usize,
    /// Members that are not synced.
    pub(super) unsynced: usize,
    member_bytes: usize,
    pub(super) offsets: CommittedOffsets,
    /// When the last member left; of a restored group, when this run first looked.
    pub(super) empty_since_ms: i64,
    vacant_since: Option<Instant>,
    pub(super) join_timer: Timer,
    pub(super) sync_timer: Timer,
    sweep_timer: Timer,
    /// The weight that the node's sum holds for this group.
    pub(super) accounted_bytes: usize,
}

impl Group {
    /// An empty group.
    pub(super) fn new(id: &Text, unix_ms: i64) -> Self {
        Self {
            id: id.detached(),
            state: GroupState::Empty,
            generation: 0,
            protocol_type: None,
            protocol: None,
            leader: None,
            members: BTreeMap::new(),
            statics: BTreeMap::new(),
            pending: BTreeMap::new(),
            supported: BTreeMap::new(),
            joining: 0,
            unsynced: 0,
            member_bytes: 0,
            offsets: CommittedOffsets::default(),
            empty_since_ms: unix_ms,
            vacant_since: None,
            join_timer: Timer::default(),
            sync_timer: Timer::default(),
            sweep_timer: Timer::default(),
            accounted_bytes: 0,
        }
    }

    /// Bytes that it holds, about.
    pub(super) fn memory_bytes(&self) -> usize {
        OVERHEAD_BYTES
            + self.member_bytes
            + self.pending.len() * PENDING_BYTES
            + self.offsets.bytes()
    }

    pub(super) fn member_bytes(&self) -> usize {
        self.member_bytes
    }

    /// The end of a turn: arms the sweep. False when the group need not exist any longer.
    pub(super) fn schedule_sweep(&mut self, cx: &mut Context<'_>) -> bool {
        let vacant = self.state == GroupState::Empty
            && self.members.is_empty()
            && self.pending.is_empty()
            && self.offsets.is_empty();
        let now = cx.now.instant;
        let wait = if vacant {
            let since = *self.vacant_since.get_or_insert(now);
            // A group that never had a generation was never seen by anybody.
            if self.generation == 0
                || now.saturating_duration_since(since) >= VACANT_GROUP_RETENTION
            {
                return false;
            }
            VACANT_GROUP_RETENTION
        } else {
            self.vacant_since = None;
            SWEEP_INTERVAL
        };
        cx.timers.set_no_later_than(&mut self.sweep_timer, now + wait, &self.id, &TimerKind::Sweep);
        true
    }

    /// Takes back all deadlines and answers whoever waits: the group is about to be dropped.
    pub(super) fn close(&mut self, cx: &mut Context<'_>) {
        while let Some((id, _)) = self.members.first_key_value() {
            let id = id.clone();
            self.remove(&id, cx);
        }
        while let Some((id, _)) = self.pending.first_key_value() {
            let id = id.clone();
            self.drop_pending(&id, cx);
        }
        cx.timers.clear(&mut self.join_timer, &self.id, &TimerKind::Join);
        cx.timers.clear(&mut self.sync_timer, &self.id, &TimerKind::Sync);
        cx.timers.clear(&mut self.sweep_timer, &self.id, &TimerKind::Sweep);
    }

    /// A deadline was taken out of the set.
    pub(super) fn on_timer(&mut self, due: &TimerKind, cx: &mut Context<'_>) {
        let now = cx.now.instant;
        match due {
            TimerKind::Session(id) => {
                let Some(member) = self.members.get_mut(id) else { return };
                if cx.timers.fire(&mut member.session, now, &self.id, due) {
                    self.session_expired(id, cx);
                }
            }
            TimerKind::Pending(id) => {
                let Some(pending) = self.pending.get_mut(id) else { return };
                if cx.timers.fire(&mut pending.timer, now, &self.id, due) {
                    self.drop_pending(id, cx);
                    self.try_complete(cx);
                }
            }
            TimerKind::Join => {
                if cx.timers.fire(&mut self.join_timer, now, &self.id, due) {
                    self.complete(cx);
                }
            }
            TimerKind::Sync => {
                if cx.timers.fire(&mut self.sync_timer, now, &self.id, due) {
                    self.sync_expired(cx);
                }
            }
            TimerKind::Sweep => {
                if cx.timers.fire(&mut self.sweep_timer, now, &self.id, due) {
                    self.sweep(cx);
                }
            }
        }
    }

    /// Whether the request comes from who it says.
    pub(super) fn check_member(&self, id: &Text, instance: Option<&Text>) -> Result<(), ErrorCode> {
        if let Some(instance) = instance {
            match self.statics.get(instance) {
                None => return Err(ErrorCode::UnknownMemberId),
                Some(current) if current != id => return Err(ErrorCode::FencedInstanceId),
                Some(_) => {}
            }
        }
        if self.members.contains_key(id) { Ok(()) } else { Err(ErrorCode::UnknownMemberId) }
    }

    /// Expects a member under an id that was just given out.
    pub(super) fn add_pending(
        &mut self,
        id: &Text,
        conn: ConnId,
        wait: Duration,
        cx: &mut Context<'_>,
    ) {
        let mut timer = Timer::default();
        let due = TimerKind::Pending(id.clone());
        cx.timers.set(&mut timer, cx.now.instant + wait, &self.id, &due);
        cx.parked.insert((conn, self.id.clone(), id.clone()));
        self.pending.insert(id.clone(), PendingMember { conn, timer });
    }

    /// Expects it no longer; false if it was not expected.
    pub(super) fn drop_pending(&mut self, id: &Text, cx: &mut Context<'_>) -> bool {
        let Some(mut pending) = self.pending.remove(id) else { return false };
        cx.timers.clear(&mut pending.timer, &self.id, &TimerKind::Pending(id.clone()));
        cx.parked.remove(&(pending.conn, self.id.clone(), id.clone()));
        true
    }

    /// Puts a member in. It is not in the group.
    pub(super) fn insert(&mut self, id: &Text, member: Member) {
        if self.members.is_empty() {
            self.leader = None;
        }
        if let Some(instance) = &member.instance {
            self.statics.insert(instance.clone(), id.clone());
        }
        self.leader.get_or_insert_with(|| id.clone());
        self.count(&member);
        let before = self.members.insert(id.clone(), member);
        debug_assert!(before.is_none(), "a member is put in once");
    }

    /// Takes a member out; what it waits for ends with UNKNOWN_MEMBER_ID, so that it joins anew.
    pub(super) fn remove(&mut self, id: &Text, cx: &mut Context<'_>) {
        if let Some(member) = self.take(id, ErrorCode::UnknownMemberId, cx) {
            if let Some(instance) = &member.instance
                && self.statics.get(instance) == Some(id)
            {
                self.statics.remove(instance);
            }
            if self.leader.as_ref() == Some(id) {
                self.leader = self.members.keys().next().cloned();
            }
        }
    }

    /// Takes a member out; its place as a leader and as an instance is left to the caller.
    pub(super) fn take(
        &mut self,
        id: &Text,
        code: ErrorCode,
        cx: &mut Context<'_>,
    ) -> Option<Member> {
        self.fail_parked(id, code, cx);
        let mut member = self.members.remove(id)?;
        cx.timers.clear(&mut member.session, &self.id, &TimerKind::Session(id.clone()));
        self.uncount(&member);
        Some(member)
    }

    fn count(&mut self, member: &Member) {
        self.member_bytes += member.memory_bytes();
        self.unsynced += usize::from(!member.synced);
        for (protocol, _) in &member.protocols {
            *self.supported.entry(protocol.clone()).or_default() += 1;
        }
    }

    fn uncount(&mut self, member: &Member) {
        self.member_bytes -= member.memory_bytes();
        self.unsynced -= usize::from(!member.synced);
        for (protocol, _) in &member.protocols {
            if let Some(count) = self.supported.get_mut(protocol) {
                *count -= 1;
                if *count == 0 {
                    self.supported.remove(protocol);
                }
            }
        }
    }

    /// Changes a member, keeping the sums right.
    pub(super) fn update_member(&mut self, id: &Text, change: impl FnOnce(&mut Member)) {
        let Some((id, mut member)) = self.members.remove_entry(id) else { return };
        self.uncount(&member);
        change(&mut member);
        self.count(&member);
        self.members.insert(id, member);
    }

    /// Notes that a member has synced, or has to again.
    pub(super) fn set_synced(&mut self, id: &Text, synced: bool) {
        if let Some(member) = self.members.get_mut(id)
            && member.synced != synced
        {
            member.synced = synced;
            if synced { self.unsynced -= 1 } else { self.unsynced += 1 }
        }
    }

    /// Changes a member's assignment, keeping the sum right.
    pub(super) fn assign(&mut self, mut assignment: impl FnMut(&Text) -> Bytes) {
        for (id, member) in &mut self.members {
            self.member_bytes -= member.assignment.len();
            member.assignment = assignment(id);
            self.member_bytes += member.assignment.len();
        }
    }

    /// Moves a member's session timeout: it was heard of.
    pub(super) fn touch(&mut self, id: &Text, wait: Option<Duration>, cx: &mut Context<'_>) {
        if let Some(member) = self.members.get_mut(id) {
            let at = cx.now.instant + wait.unwrap_or(member.session_timeout);
            cx.timers.set(&mut member.session, at, &self.id, &TimerKind::Session(id.clone()));
        }
    }

    /// Lets a member wait. What it waited for before ends with REBALANCE_IN_PROGRESS: it has asked
    /// again since.
    pub(super) fn park(&mut self, id: &Text, parked: ParkedRequest, cx: &mut Context<'_>) {
        self.fail_parked(id, ErrorCode::RebalanceInProgress, cx);
        let Some(member) = self.members.get_mut(id) else { return };
        let waiter = match parked {
            ParkedRequest::Join(waiter) => {
                self.joining += 1;
                waiter
            }
            ParkedRequest::Sync(waiter) => waiter,
        };
        cx.parked.insert((waiter.from.conn, self.id.clone(), id.clone()));
        member.parked = Some(parked);
    }

    /// What a member waits for, to be answered by the caller.
    pub(super) fn unpark(&mut self, id: &Text, cx: &mut Context<'_>) -> Option<ParkedRequest> {
        let parked = self.members.get_mut(id)?.parked.take()?;
        let waiter = match parked {
            ParkedRequest::Join(waiter) => {
                self.joining -= 1;
                waiter
            }
            ParkedRequest::Sync(waiter) => waiter,
        };
        cx.parked.remove(&(waiter.from.conn, self.id.clone(), id.clone()));
        Some(parked)
    }

    /// Ends what a member waits for with an error.
    pub(super) fn fail_parked(&mut self, id: &Text, code: ErrorCode, cx: &mut Context<'_>) {
        match self.unpark(id, cx) {
            None => {}
            Some(ParkedRequest::Join(waiter)) => {
                let error_code = code.number();
                let member_id = id.clone();
                cx.respond(
                    waiter,
                    &JoinGroupResponse { error_code, member_id, ..Default::default() },
                );
            }
            Some(ParkedRequest::Sync(waiter)) => {
                let error_code = code.number();
                cx.respond(waiter, &SyncGroupResponse { error_code, ..Default::default() });
            }
        }
    }

    /// The connection of a waiting member is gone.
    ///
    /// The member stays until its session times out, but it is waited for again. One that was
    /// never told its id cannot come back, so it goes at once; an id that was not used yet goes
    /// too, or the others would wait for it. The caller then tries to complete the rebalance.
    pub(super) fn disconnect(&mut self, id: &Text, conn: ConnId, cx: &mut Context<'_>) {
        if self.pending.get(id).is_some_and(|pending| pending.conn == conn) {
            self.drop_pending(id, cx);
            return;
        }
        let Some(member) = self.members.get(id) else { return };
        let lost = !member.knows_id && member.instance.is_none();
        let waits = member.parked.is_some_and(|parked| match parked {
            ParkedRequest::Join(waiter) | ParkedRequest::Sync(waiter) => waiter.from.conn == conn,
        });
        if !waits {
            return;
        }
        match self.unpark(id, cx) {
            None => {}
            Some(ParkedRequest::Join(_)) if lost => self.remove(id, cx),
            Some(ParkedRequest::Join(_)) => self.touch(id, None, cx),
            Some(ParkedRequest::Sync(_)) => {
                self.set_synced(id, false);
                self.touch(id, None, cx);
            }
        }
    }

    /// How many members speak a protocol.
    pub(super) fn support_count(&self, protocol: &Text) -> usize {
        self.supported.get(protocol).copied().unwrap_or(0)
    }
}
