//! The coordinator state that an operation on one group can access.

use std::collections::BTreeSet;

use kafka_codec::{Message, Text};
use protocol::{ConnId, Effects, Now, Requester};

use super::timers::Timers;

/// The destination and API version of a response.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplyTo {
    pub(super) from: Requester,
    pub(super) version: i16,
}

/// The connection, group ID and member ID of each parked or pending member.
pub(super) type ParkedByConnection = BTreeSet<(ConnId, Text, Text)>;

/// A seeded random number generator (SplitMix64).
#[derive(Debug)]
pub(super) struct Random(u64);

impl Random {
    pub(super) const fn new(seed: u64) -> Self {
        Self(seed)
    }

    fn bits(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut bits = self.0;
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        bits ^ (bits >> 31)
    }

    /// Returns a random version 4 UUID.
    pub(super) fn uuid(&mut self) -> String {
        let (high, low) = (self.bits(), self.bits());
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
    pub(super) out: &'a mut Effects,
    /// The remaining memory budget of all groups, in bytes.
    pub(super) available_bytes: usize,
}

impl Context<'_> {
    pub(super) fn respond(&mut self, to: ReplyTo, response: &impl Message) {
        self.out.replies.push((to.from, response.encode(to.version)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_uuids_are_valid_and_depend_only_on_the_seed() {
        let mut random = Random::new(7);
        let first = random.uuid();
        assert_eq!(first.len(), 36);
        assert_eq!(first.as_bytes()[14], b'4');
        assert!(b"89ab".contains(&first.as_bytes()[19]));
        assert_ne!(first, random.uuid());
        assert_eq!(first, Random::new(7).uuid());
    }
}
