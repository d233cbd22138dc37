//! The messages that the members of a group without leases have fetched and not acknowledged.
//!
//! A member is a connection. Holds are not stored, so a restart releases them all.

use std::collections::BTreeMap;

use admin_api::MailboxPriority as Priority;
use service::Caller;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The approximate memory of a held message, and of a member with its timer, in bytes.
const HOLD_BYTES: usize = 48;
const MEMBER_BYTES: usize = 1024;

/// The priority and the id of a message.
pub(super) type MessageKey = (Priority, u64);

/// Identifies a member within its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MemberId(u64);

#[derive(Debug)]
struct Member {
    id: MemberId,
    caller: Caller,
    until: Instant,
    /// Dropping it ends the task that waits for the member's timeout or disconnection.
    _watched: oneshot::Sender<()>,
}

/// A member that has just joined. `removed` completes when it leaves the group.
#[derive(Debug)]
pub(super) struct NewMember {
    pub(super) id: MemberId,
    pub(super) removed: oneshot::Receiver<()>,
}

#[derive(Debug, Default)]
pub(super) struct Holds {
    messages: BTreeMap<MessageKey, MemberId>,
    members: Vec<Member>,
    last_member: u64,
}

impl Holds {
    pub(super) fn memory(&self) -> usize {
        self.messages.len() * HOLD_BYTES + self.members.len() * MEMBER_BYTES
    }

    pub(super) fn member(&self, caller: &Caller) -> Option<MemberId> {
        self.members.iter().find(|member| member.caller.is_same_client(caller)).map(|own| own.id)
    }

    /// Returns the time at which the holds of a member end.
    pub(super) fn until(&self, id: MemberId) -> Option<Instant> {
        self.members.iter().find(|member| member.id == id).map(|member| member.until)
    }

    /// Returns `true` unless another member holds the message.
    pub(super) fn is_available(&self, message: MessageKey, own: Option<MemberId>) -> bool {
        self.messages.get(&message).is_none_or(|holder| Some(*holder) == own)
    }

    /// Returns `true` if another member holds any message.
    pub(super) fn has_others(&self, own: Option<MemberId>) -> bool {
        self.messages.values().any(|holder| Some(*holder) != own)
    }

    /// Gives messages to the caller's connection, and starts its timeout again.
    /// Returns the member if the connection has just become one.
    pub(super) fn hold(
        &mut self,
        caller: &Caller,
        messages: impl Iterator<Item = MessageKey>,
        until: Instant,
    ) -> Option<NewMember> {
        let (id, new) = match self.renew(caller, until) {
            Some(id) => (id, None),
            None => {
                self.last_member += 1;
                let id = MemberId(self.last_member);
                let (watched, removed) = oneshot::channel();
                self.members.push(Member { id, caller: caller.clone(), until, _watched: watched });
                (id, Some(NewMember { id, removed }))
            }
        };
        self.messages.extend(messages.map(|message| (message, id)));
        new
    }

    fn renew(&mut self, caller: &Caller, until: Instant) -> Option<MemberId> {
        let own = self.members.iter_mut().find(|member| member.caller.is_same_client(caller))?;
        own.until = until;
        Some(own.id)
    }

    /// Ends the holds of a message and of the earlier ones of its priority, and returns their ids.
    /// With `own_only`, the earlier messages of other members stay held.
    pub(super) fn acknowledge(
        &mut self,
        caller: &Caller,
        message: MessageKey,
        own_only: bool,
        until: Instant,
    ) -> Vec<u64> {
        let acknowledger = self.renew(caller, until);

        let (priority, id) = message;
        let earlier = self.messages.range((priority, 0)..message);
        let earlier = earlier.filter(|(_, holder)| !own_only || Some(**holder) == acknowledger);
        let covered: Vec<u64> = earlier.map(|((_, id), _)| *id).chain([id]).collect();
        for id in &covered {
            self.messages.remove(&(priority, *id));
        }

        let holds_more = self.messages.values().any(|holder| Some(*holder) == acknowledger);
        if !holds_more {
            self.members.retain(|member| Some(member.id) != acknowledger);
        }
        covered
    }

    /// Forgets the messages for which `exists` is false.
    pub(super) fn retain(&mut self, exists: impl Fn(u64) -> bool) {
        self.messages.retain(|(_, id), _| exists(*id));
    }

    /// Removes the members that have disconnected or timed out. Returns `true` if there was one.
    pub(super) fn release_absent(&mut self, now: Instant) -> bool {
        let is_absent = |member: &mut Member| {
            member.until <= now || member.caller.is_connected() == Some(false)
        };
        let absent: Vec<_> = self.members.extract_if(.., is_absent).map(|gone| gone.id).collect();
        if !absent.is_empty() {
            self.messages.retain(|_, holder| !absent.contains(holder));
        }
        !absent.is_empty()
    }
}
