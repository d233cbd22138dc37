//! The coordinator state that an operation on one group can access.

use std::collections::BTreeSet;

use broker_api::{ConnId, Effects, Now, Requester, SecureRandom, Seed};
use kafka_codec::{Message, Text};
use model::limits::Limits;
use model::reached_limits::exceeds;

use super::timers::Timers;

/// The destination and API version of a response.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplyTo {
    pub(super) from: Requester,
    pub(super) version: i16,
}

/// A parked or pending member, with the connection on which it waits.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ParkedMember {
    pub(super) conn: ConnId,
    pub(super) group: Text,
    pub(super) member: Text,
}

/// The parked and pending members, ordered by connection.
pub(super) type ParkedByConnection = BTreeSet<ParkedMember>;

/// Generates member IDs, which authorize a member's requests and must not be predictable.
#[derive(Debug)]
pub(super) struct Random(SecureRandom);

impl Random {
    pub(super) const fn new(seed: Seed) -> Self {
        Self(SecureRandom::new(seed))
    }

    /// Returns a random version 4 UUID.
    pub(super) fn uuid(&mut self) -> String {
        let high = self.0.next_u64();
        let low = self.0.next_u64();
        // Sets the bits of the version and of the variant (RFC 9562 §5.4).
        let high = high & !0xf000 | 0x4000;
        let low = low & !(0b11 << 62) | 0b10 << 62;
        format!(
            "{:08x}-{:04x}-{:04x}-{:04x}-{:012x}",
            high >> 32,
            (high >> 16) & 0xffff,
            high & 0xffff,
            low >> 48,
            low & 0xffff_ffff_ffff,
        )
    }
}

/// The clock, timers and outputs that are available to an operation on one group.
pub(super) struct Context<'a> {
    pub(super) now: Now,
    pub(super) timers: &'a mut Timers,
    pub(super) parked: &'a mut ParkedByConnection,
    pub(super) random: &'a mut Random,
    pub(super) settings: &'a crate::settings::Settings,
    pub(super) out: &'a mut Effects,
    /// The remaining memory budget of all groups, in bytes.
    pub(super) available_bytes: usize,
}

impl Context<'_> {
    /// Returns the current limits of the node.
    pub(super) fn limits(&self) -> Limits {
        self.settings.read().node.get().limits
    }

    /// Returns `true` if the members of a group, which have `bytes`, can grow by `grown` bytes. Their
    /// stored rows need the same memory again.
    pub(super) fn can_grow(&self, bytes: usize, grown: usize) -> bool {
        grown == 0
            || !(exceeds("memory for consumer groups", 2 * grown, self.available_bytes)
                || self.is_too_large(bytes + grown))
    }

    /// Returns `true` if the members of a group cannot have this many bytes.
    pub(super) fn is_too_large(&self, bytes: usize) -> bool {
        exceeds("bytes per consumer group", bytes, self.limits().max_group_bytes)
    }

    /// Returns `true` if a group whose assignments the coordinator computes can get another member.
    pub(super) fn can_assign_another(&self, members: usize) -> bool {
        let max = self.limits().max_assigned_group_members;
        !exceeds("members per server-assigned group", members + 1, max)
    }

    pub(super) fn respond(&mut self, to: ReplyTo, response: &impl Message) {
        self.out.replies.push((to.from, response.encode(to.version)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_uuids_are_valid_and_depend_only_on_the_seed() {
        let mut random = Random::new(Seed([7; 32]));
        let first = random.uuid();
        assert_eq!(first.len(), 36);
        assert_eq!(first.as_bytes()[14], b'4');
        assert!(b"89ab".contains(&first.as_bytes()[19]));
        assert_ne!(first, random.uuid());
        assert_eq!(first, Random::new(Seed([7; 32])).uuid());
    }
}
