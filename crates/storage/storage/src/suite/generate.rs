//! Generates random writes for the current state of a model. Most are valid, and some are not.

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use model::subject::Subject;

use super::model::Model;
use crate::engine::{
    Append, Body, CursorState, DiscardPolicy, LogId, Op, PendingRecord, Producer, RefState,
    RefTarget, RetentionPolicy, StoredRecord, Table, WriteBatch, WriteMode,
};
use crate::format::batch::{self, BuiltBy, EncodedRecord};

/// A seeded source of writes.
#[derive(Clone, Debug)]
pub struct Generator {
    state: u64,
    value: u64,
}

const SUBJECTS: [&str; 6] = ["a", "a/b", "a/b/c", "b/b", "b", "$SYS/x"];
const TABLES: [Table; 2] = ["one", "two"];

/// Encodes the tail of a record that has only a value.
pub(super) fn tail(value: &[u8]) -> Bytes {
    let mut tail = BytesMut::new();
    batch::put_varint(&mut tail, -1);
    batch::put_varint(&mut tail, i32::try_from(value.len()).unwrap_or_default());
    tail.extend_from_slice(value);
    batch::put_varint(&mut tail, 0);
    tail.freeze()
}

/// Parses a subject in MQTT form.
pub(super) fn subject(text: &str) -> Subject {
    Subject::from_canonical(Bytes::copy_from_slice(text.as_bytes())).unwrap_or_default()
}

/// Builds a client batch with these values. Each record's timestamp is its index.
pub(super) fn client_batch(values: &[&[u8]]) -> Bytes {
    let records = values.iter().zip(0_u64..);
    batch::build(
        records.map(|(value, at)| EncodedRecord {
            offset: at,
            timestamp_ms: at.cast_signed(),
            tail: tail(value),
        }),
        BuiltBy::Client,
    )
}

/// Returns `true` if a log has a byte limit. It has one from its creation on, because the estimates
/// for earlier records depend on the engine.
fn has_byte_limit(log: LogId) -> bool {
    log.0.is_multiple_of(3)
}

impl Generator {
    /// Creates a generator whose output is determined by `seed`.
    pub fn new(seed: u64) -> Self {
        Self { state: seed.wrapping_mul(0x9e37_79b9_7f4a_7c15), value: seed << 32 }
    }

    /// Returns a random number in `0..bound`.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.state;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % bound.max(1)
    }

    fn pick<T: Copy>(&mut self, from: &[T]) -> Option<T> {
        from.get(usize::try_from(self.below(from.len() as u64)).ok()?).copied()
    }

    fn subject(&mut self) -> Subject {
        self.pick(&SUBJECTS).map(subject).unwrap_or_default()
    }

    /// Returns a unique value.
    fn value(&mut self) -> Bytes {
        self.value += 1;
        let mut value = self.value.to_le_bytes().to_vec();
        let length = if self.below(20) == 0 { 5_000 } else { 8 + self.below(30) };
        value.resize(usize::try_from(length).unwrap_or(8), 7);
        value.into()
    }

    /// Generates a write for the current state of `model`.
    pub fn write(&mut self, model: &Model) -> WriteBatch {
        let count = 1 + self.below(4) * self.below(2);
        let mut ops = Vec::new();
        for _ in 0..count {
            ops.push(self.op(model));
            if let Some(&Op::CreateLog { log, .. }) = ops.last()
                && has_byte_limit(log)
            {
                ops.push(Op::SetRetention { log, policy: self.policy(log) });
            }
        }
        WriteBatch { ops, mode: self.mode() }
    }

    /// Picks a write mode, which is durable in half of the cases.
    fn mode(&mut self) -> WriteMode {
        let modes = [WriteMode::Memory, WriteMode::Async, WriteMode::Durable, WriteMode::Durable];
        self.pick(&modes).unwrap_or(WriteMode::Durable)
    }

    fn create_log(&mut self, model: &Model) -> Op {
        let mode = self.mode();
        let log = LogId(model.fresh_id() + self.below(2));
        Op::CreateLog { log, mode, first: self.below(3) * 10 }
    }

    /// Generates an operation on a random log. It creates logs until there are four, and rarely
    /// after that.
    fn op(&mut self, model: &Model) -> Op {
        let logs = model.logs();
        let Some(log) = self.pick(&logs) else { return self.create_log(model) };
        if logs.len() <= 3 || self.below(30) == 0 {
            return self.create_log(model);
        }

        // An offset of the log, or one just beyond its end.
        let (first, end) = model.range(log);
        let random_offset = first + self.below(end - first + 2);

        // The length of each range is the share of its operation in percent.
        match self.below(100) {
            0..45 => self.append(log, &logs, end),
            45..53 => Op::Trim { log, first: random_offset },
            53..63 => Op::Delete { log, ranges: self.ranges(random_offset) },
            63..73 => {
                let name = self.pick(&["c", "d", "e"]).unwrap_or_default();
                let floor = random_offset;
                let acked = vec![floor + 2..floor + 4, floor + 6..floor + 7];
                let pending = vec![PendingRecord {
                    offset: floor + self.below(3),
                    deliveries: u32::try_from(self.below(5)).unwrap_or_default(),
                    deadline_ms: self.below(3).cast_signed(),
                }];
                let state = (self.below(4) > 0).then_some(CursorState { floor, acked, pending });
                Op::Cursor { name: Bytes::from_static(name.as_bytes()), log, state }
            }
            73..80 => {
                let queue_offsets = model.queue_offsets(log);
                let picked = (0..3).map(|_| self.pick(&queue_offsets).unwrap_or(3));
                Op::Settle { queue: log, queue_offsets: picked.collect() }
            }
            80..83 => {
                let queue_offsets = model.queue_offsets(log);
                let state = RefState {
                    queue_offset: self.pick(&queue_offsets).unwrap_or(5),
                    deliveries: u32::try_from(self.below(9)).unwrap_or_default(),
                    expires_ms: self.below(1_000).cast_signed(),
                };
                Op::UpdateRefs { queue: log, states: vec![state] }
            }
            83 => Op::SetRetention { log, policy: self.policy(log) },
            84..86 => Op::Unpin { log, ranges: self.ranges(random_offset) },
            86..92 => {
                let value = self.value();
                Op::Put { table: self.table(), key: self.key(), value }
            }
            92..97 => Op::Remove { table: self.table(), key: self.key() },
            97 => Op::DropLog(log),
            _ => Op::Trim { log, first: end },
        }
    }

    /// Generates a few ranges near `from`.
    fn ranges(&mut self, from: u64) -> Vec<Range<u64>> {
        let one = |from: u64, length: u64| from..from + length;
        (0..=self.below(3))
            .map(|_| one(from + self.below(3), 1 + self.below(2) * self.below(4)))
            .collect()
    }

    /// Returns a number in `1..=max` in `percent` of the calls, and otherwise `None`.
    fn maybe(&mut self, percent: u64, max: u64) -> Option<u64> {
        (self.below(100) < percent).then(|| 1 + self.below(max))
    }

    /// Returns `true` in `percent` of the calls.
    fn chance(&mut self, percent: u64) -> bool {
        self.maybe(percent, 1).is_some()
    }

    fn policy(&mut self, log: LogId) -> RetentionPolicy {
        let max_records = self.maybe(50, 12);
        let byte_limit = self.maybe(100, 600);
        let max_bytes = if has_byte_limit(log) { byte_limit } else { None };
        let max_per_subject = self.maybe(40, 3).and_then(|max| u32::try_from(max).ok());

        let indexes_cursors = self.chance(30);
        // The model has no clock, so the window must never end.
        let dedup_window_ms = if self.chance(30) { u64::MAX >> 2 } else { 0 };
        let rejects = self.chance(30);
        let discard = if rejects { DiscardPolicy::New } else { DiscardPolicy::Old };

        RetentionPolicy {
            max_records,
            max_bytes,
            max_per_subject,
            discard,
            indexes_cursors,
            dedup_window_ms,
            ..RetentionPolicy::default()
        }
    }

    fn table(&mut self) -> Table {
        self.pick(&TABLES).unwrap_or("one")
    }

    fn key(&mut self) -> Bytes {
        Bytes::from(vec![b'k', u8::try_from(self.below(8)).unwrap_or_default()])
    }

    fn record(&mut self, end: u64) -> StoredRecord {
        StoredRecord {
            subject: self.subject(),
            timestamp_ms: (end * 10 + self.below(30)).cast_signed(),
            tail: tail(&self.value()),
        }
    }

    /// Generates an append to a log that ends at `end`. Any of `logs` can serve as a queue.
    fn append(&mut self, log: LogId, logs: &[LogId], end: u64) -> Op {
        // Of six appends, one is a list of records, three are single records and two are batches.
        let kind = self.below(6);
        let (body, count) = if kind == 5 {
            let count = 1 + self.below(4);
            (Body::Records((0..count).map(|_| self.record(end)).collect()), count)
        } else if kind > 1 {
            (Body::Record(self.record(end)), 1)
        } else {
            let values: Vec<_> = (0..=self.below(4)).map(|_| self.value()).collect();
            let slices: Vec<_> = values.iter().map(|value| &value[..]).collect();
            let count = values.len() as u64;
            let producer = (self.below(3) == 0).then(|| Producer {
                kind: crate::transaction::BatchKind::Idempotent,
                id: 5,
                epoch: 0,
                first_sequence: i32::try_from(self.below(4)).unwrap_or_default(),
                count: i32::try_from(count).unwrap_or_default(),
            });
            let bytes = client_batch(&slices);
            (Body::Batch { bytes, subject: self.subject(), producer }, count)
        };

        let targets = (0..self.below(3))
            .filter_map(|_| {
                let record = u32::try_from(self.below(count)).ok()?;
                let priority = u8::try_from(self.below(3)).ok()?;
                Some(RefTarget { record, queue: self.pick(logs)?, priority })
            })
            .collect();

        let single = matches!(body, Body::Record(_));
        let dedup_id = (single && self.below(5) == 0).then(|| u128::from(self.below(6)));
        Op::Append(Append { log, body, targets, dedup_id, rules: None })
    }
}
