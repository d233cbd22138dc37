//! The subjects that have a retained message, in the order of their tokens (ADR 72).
//!
//! ```text
//! key    the subject, with NUL in place of each separator so that it sorts first
//! value  [order][sequence - order, zigzag], then for a message [size][memory], then if it expires [time]: varints
//! ```

use std::ops::ControlFlow;

use model::filter::Filter;
use model::packed::{PackedMap, put_varint, take_varint};
use model::subject::Subject;
use model::tree::{ScanAction, first_reachable, scan_action, visit_cost};

/// Maximum number of subjects examined per scan. The reader holds the broker lock, and few subjects
/// may match.
const SCAN_MAX: usize = 1024;

/// A retained message, or the tombstone of a recently cleared one.
#[derive(Clone, Copy, Debug)]
pub(super) struct IndexEntry {
    /// The position in publish order among all retained messages.
    pub(super) order: u64,
    /// The position in the order in which messages became visible.
    pub(super) sequence: u64,
    pub(super) message: Option<MessageSummary>,
}

/// The properties of a message that the limits and expiry need.
#[derive(Clone, Copy, Debug)]
pub(super) struct MessageSummary {
    /// See [`model::record::Record::size`].
    pub(super) size: usize,
    /// See [`model::record::Record::memory`].
    pub(super) memory: usize,
    /// The Unix time in milliseconds at which the message expires.
    pub(super) expires_ms: Option<i64>,
}

impl IndexEntry {
    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(32);
        put_varint(&mut out, self.order);
        let ahead = self.sequence.wrapping_sub(self.order).cast_signed();
        put_varint(&mut out, (ahead << 1 ^ ahead >> 63).cast_unsigned());
        if let Some(MessageSummary { size, memory, expires_ms }) = self.message {
            put_varint(&mut out, size as u64);
            put_varint(&mut out, memory as u64);
            if let Some(expires_ms) = expires_ms {
                put_varint(&mut out, expires_ms.cast_unsigned());
            }
        }
        out
    }

    fn decode(mut bytes: &[u8]) -> Self {
        let mut next = || (!bytes.is_empty()).then(|| take_varint(&mut bytes));
        let order = next().unwrap_or(0);
        let ahead = next().unwrap_or(0);
        let sequence = order.wrapping_add(ahead >> 1 ^ (ahead & 1).wrapping_neg());

        // A tombstone ends here.
        let mut length = || usize::try_from(next()?).ok();
        let lengths = length().zip(length());
        let expires_ms = next().map(u64::cast_signed);
        let message = lengths.map(|(size, memory)| MessageSummary { size, memory, expires_ms });
        Self { order, sequence, message }
    }
}

fn key_of(subject: &Subject) -> Vec<u8> {
    subject.as_bytes().iter().map(|byte| if *byte == b'/' { 0 } else { *byte }).collect()
}

fn subject_of(name: &[u8]) -> Subject {
    Subject::from_canonical(name.to_vec().into()).expect("the key came from a valid subject")
}

/// The index of one exchange.
#[derive(Debug, Default)]
pub(super) struct SubjectIndex(PackedMap);

impl SubjectIndex {
    pub(super) fn memory(&self) -> usize {
        self.0.memory()
    }

    pub(super) fn get(&self, subject: &Subject) -> Option<IndexEntry> {
        self.0.get(&key_of(subject)).map(IndexEntry::decode)
    }

    pub(super) fn insert(&mut self, subject: &Subject, entry: &IndexEntry) {
        self.0.insert(&key_of(subject), &entry.encode());
    }

    pub(super) fn remove(&mut self, subject: &Subject) -> Option<IndexEntry> {
        self.0.remove(&key_of(subject)).as_deref().map(IndexEntry::decode)
    }

    /// Visits in order the subjects after `after` that match `filter`, until `visit` breaks or too
    /// many were examined. Returns the subject after which the scan continues, unless it is complete.
    pub(super) fn scan(
        &self,
        filter: &Filter,
        after: Option<&Subject>,
        mut visit: impl FnMut(&Subject, IndexEntry) -> ControlFlow<()>,
    ) -> Option<Subject> {
        // Appending a NUL gives the lowest key that sorts after a subject.
        let resume_key = after.map(|after| [&key_of(after)[..], &[0]].concat()).unwrap_or_default();
        let start_key = key_of(&first_reachable(filter)).max(resume_key);
        let mut cursor = self.0.seek(&start_key);

        let mut name = Vec::new();
        let mut cost = 0;
        while cost < SCAN_MAX {
            let (key, entry) = cursor.advance()?;
            // Turn the key back into a subject by restoring its separators.
            name.clear();
            name.extend(key.iter().map(|byte| if *byte == 0 { b'/' } else { *byte }));
            cost += visit_cost(filter, &name);

            match scan_action(filter, &name) {
                ScanAction::Match => {
                    if visit(&subject_of(&name), IndexEntry::decode(entry)).is_break() {
                        break;
                    }
                }
                ScanAction::Next => {}
                ScanAction::Seek(target) => {
                    // Ignore a target at or before the current key, so that the scan cannot loop.
                    let target_key = key_of(&target);
                    if target_key.as_slice() > key {
                        cursor = self.0.seek(&target_key);
                    }
                }
                ScanAction::End => return None,
            }
        }
        // The scan has stopped early. `name` is the last subject that it examined.
        Some(subject_of(&name))
    }
}
