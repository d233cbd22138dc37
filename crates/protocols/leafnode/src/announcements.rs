//! The interest that a link sends in addition to the broker's, and the order of the broker's.
//!
//! Acknowledgement subjects and reply aliases have no subscription in the broker. A link announces
//! them before the first message that needs them, so that only the servers that use a consumer
//! learn of it.
//!
//! *Interest* is the set of subjects for which a server asks its peer to send messages.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use broker_api::{ConsumerEnvelope, Interest, InterestChanges, Seed};
use bytes::{Bytes, BytesMut};
use jetstream::StreamName;
use model::budget::{heap_bytes, slot_bytes};
use model::render;
use model::subject::Subject;
use nats_codec::leaf;

/// Maximum number of consumers whose acknowledgement subjects are announced.
const CONSUMERS_MAX: usize = 1024;
/// The time after a consumer's last output at which its subjects are withdrawn.
const CONSUMER_IDLE: Duration = Duration::from_secs(3600);
const CONSUMER_PREFIXES: [&str; 2] = ["$JS.ACK.", "$JS.FC."];
/// The index of the seed's value that names the inbox for reply aliases.
const ALIAS_SEED_INDEX: u64 = 3;
const INBOX: &[u8] = b"_INBOX.";

/// The state of a link's announcements.
#[derive(Debug, Default)]
pub(crate) struct Announcements {
    next_sequence: u64,
    /// The changes that have overtaken earlier ones.
    early: BTreeMap<u64, Vec<Interest>>,
    /// The time of the last output of each announced consumer, by `stream.consumer`.
    consumers: HashMap<String, Instant>,
    consumer_bytes: usize,
    /// `_INBOX.<unique>.`, once it is announced.
    alias_prefix: Option<Bytes>,
}

fn consumer_memory(name: &str) -> usize {
    slot_bytes::<(String, Instant)>() + heap_bytes(name.len())
}

/// Announces the subjects of a consumer, or withdraws them with a `weight` of 0.
fn write_consumer(name: &str, weight: u32, out: &mut BytesMut) {
    for prefix in CONSUMER_PREFIXES {
        leaf::subscription(out, format!("{prefix}{name}.>").as_bytes(), None, weight);
    }
}

impl Announcements {
    pub(crate) fn memory(&self) -> usize {
        self.consumer_bytes
    }

    /// Returns the changes that are in order after this notice.
    pub(crate) fn reorder(&mut self, notice: InterestChanges) -> Vec<Interest> {
        self.early.insert(notice.sequence, notice.changes);
        let mut ready = Vec::new();
        while let Some(changes) = self.early.remove(&self.next_sequence) {
            ready.extend(changes);
            self.next_sequence += 1;
        }
        if self.early.is_empty() {
            self.early = BTreeMap::new();
        }
        ready
    }

    /// Expects the first notice of a new leader.
    pub(crate) fn restart_sequence(&mut self) {
        self.next_sequence = 0;
        self.early = BTreeMap::new();
    }

    /// Returns `true` while a change waits for an earlier one. A request must not overtake the
    /// announcement of its inbox.
    pub(crate) fn has_gap(&self) -> bool {
        !self.early.is_empty()
    }

    /// Announces the subjects on which a consumer's output is answered. A known consumer is only
    /// marked as used. At the limit, the least recently used one is withdrawn.
    pub(crate) fn add_consumer(
        &mut self,
        now: Instant,
        envelope: &ConsumerEnvelope,
        out: &mut BytesMut,
    ) {
        let consumer = &envelope.consumer;
        let stream = StreamName::of_partition(
            consumer.stream.clone(),
            consumer.partition,
            envelope.partitions,
        );
        let name = format!("{stream}.{}", String::from_utf8_lossy(&consumer.name));
        if let Some(last) = self.consumers.get_mut(&name) {
            *last = now;
            return;
        }

        if self.consumers.len() >= CONSUMERS_MAX
            && let Some((oldest, _)) = self.consumers.iter().min_by_key(|(_, last)| **last)
        {
            self.remove_consumer(&oldest.clone(), out);
        }

        // A weight of 1 announces the subjects, and 0 withdraws them.
        write_consumer(&name, 1, out);
        self.consumer_bytes += consumer_memory(&name);
        self.consumers.insert(name, now);
    }

    /// Withdraws the subjects of the consumers that have long been idle.
    pub(crate) fn expire_consumers(&mut self, now: Instant, out: &mut BytesMut) {
        let idle = self.consumers.iter().filter(|(_, last)| **last + CONSUMER_IDLE <= now);
        for name in idle.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            self.remove_consumer(&name, out);
        }
    }

    fn remove_consumer(&mut self, name: &str, out: &mut BytesMut) {
        self.consumers.remove(name);
        self.consumer_bytes -= consumer_memory(name);
        write_consumer(name, 0, out);
    }

    /// Returns whether a subject answers a consumer that this link has announced, or `None` if it
    /// answers no consumer at all.
    pub(crate) fn answers_own_consumer(&self, subject: &[u8]) -> Option<bool> {
        let rest =
            CONSUMER_PREFIXES.iter().find_map(|prefix| subject.strip_prefix(prefix.as_bytes()))?;
        let end = rest.iter().enumerate().filter(|(_, byte)| **byte == b'.').nth(1);
        let name = end.and_then(|(end, _)| std::str::from_utf8(&rest[..end]).ok());
        Some(name.is_some_and(|name| self.consumers.contains_key(name)))
    }

    /// Returns the reply subject that stands for a reply alias on this link.
    pub(crate) fn export_alias(
        &mut self,
        alias: &Subject,
        seed: Seed,
        out: &mut BytesMut,
    ) -> Bytes {
        let prefix = self.alias_prefix.get_or_insert_with(|| {
            let prefix = format!("_INBOX.{:032x}.", seed.value(ALIAS_SEED_INDEX));
            leaf::subscription(out, format!("{prefix}>").as_bytes(), None, 1);
            prefix.into()
        });
        let name = render::nats::to_bytes(alias);
        [&prefix[..], name.strip_prefix(INBOX).unwrap_or(&name)].concat().into()
    }

    /// Reverses [`Self::export_alias`].
    pub(crate) fn import_alias(&self, subject: &[u8]) -> Option<Bytes> {
        Some([INBOX, subject.strip_prefix(self.alias_prefix.as_deref()?)?].concat().into())
    }
}
