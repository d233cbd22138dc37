//! Collects the payloads of waiting appends, and encodes them as a staged object.
//!
//! The object is a sequence of batches, sorted by log. A client's batch stays as it is. The single
//! records of a log are joined, so that one placeholder can stand for the records of many writes.

use bytes::Bytes;
use hashbrown::HashMap;
use storage::batch::{self, BatchHeader, BuiltBy, EncodedRecord};
use storage::{Append, Body, LogId, StagedBatch, StagedRecords, StoredRecord, sizes};

/// The size at which a batch takes no further single records. A reader of one record needs all.
const JOINED_BYTES_MAX: u64 = 128 << 10;

/// The position of the records of an append in a draft.
#[derive(Clone, Copy, Debug)]
pub(super) struct Slot {
    batch: usize,
    first_record: u32,
}

#[derive(Debug)]
enum Content {
    Encoded(Bytes),
    Records { records: Vec<EncodedRecord>, bytes: u64, compress: bool },
}

/// The batches of a future staged object.
#[derive(Debug, Default)]
pub(super) struct Draft {
    batches: Vec<(LogId, Content)>,
    /// The index of the batch that takes the next single records of each log.
    joining: HashMap<LogId, usize>,
    bytes: usize,
}

/// The place of a batch in an object that has no id yet.
#[derive(Clone, Copy, Debug)]
struct Span {
    position: u32,
    length: u32,
    crc: u32,
}

/// The places of the batches of a draft in its object.
#[derive(Debug)]
pub(super) struct Layout {
    /// `None` for a batch that was left out, because it is too small.
    spans: Vec<Option<Span>>,
    object_length: u32,
}

impl Layout {
    /// Returns the place of the records in a slot, unless their batch was left out.
    pub(super) fn place(&self, object: u64, slot: Slot) -> Option<StagedRecords> {
        let Span { position, length, crc } = self.spans[slot.batch]?;
        let batch =
            StagedBatch { object, object_length: self.object_length, position, length, crc };
        Some(StagedRecords { batch, first_record: slot.first_record })
    }
}

/// Returns the batch of a body that is encoded already.
pub(super) fn encoded_batch(body: &Body) -> Option<&Bytes> {
    match body {
        Body::Batch { bytes, .. } => Some(bytes),
        Body::Built(built) => Some(built.batch()),
        Body::Record(_) | Body::Records(_) => None,
    }
}

fn single_records(body: &Body) -> &[StoredRecord] {
    match body {
        Body::Record(record) => std::slice::from_ref(record),
        Body::Records(records) => records,
        Body::Batch { .. } | Body::Built(_) => &[],
    }
}

/// Returns the approximate size that a body has in a batch.
pub(super) fn payload_bytes(body: &Body) -> u64 {
    let encoded = encoded_batch(body).map_or(0, |batch| batch.len() as u64);
    encoded + single_records(body).iter().map(|it| sizes::record_size(&it.tail)).sum::<u64>()
}

impl Draft {
    /// Returns the approximate size of the object.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds the records of an append without copying them.
    pub(super) fn add(&mut self, append: &Append) -> Slot {
        let added_bytes = payload_bytes(&append.body);
        self.bytes += added_bytes as usize;
        if let Some(batch) = encoded_batch(&append.body) {
            self.batches.push((append.log, Content::Encoded(batch.clone())));
            return Slot { batch: self.batches.len() - 1, first_record: 0 };
        }

        let batch = self.joining_batch(append.log, added_bytes);
        let (_, Content::Records { records, bytes, compress }) = &mut self.batches[batch] else {
            unreachable!("only single records are joined");
        };
        let first_record = u32::try_from(records.len()).expect("the batch has a size limit");
        let added = (u64::from(first_record)..).zip(single_records(&append.body));
        records.extend(added.map(|(offset, record)| EncodedRecord {
            offset,
            timestamp_ms: record.timestamp_ms,
            tail: record.tail.clone(),
        }));
        *bytes += added_bytes;
        *compress |= append.rules.as_ref().is_some_and(|rules| rules.compress);
        Slot { batch, first_record }
    }

    /// Returns the index of a batch that has room for single records of a log.
    fn joining_batch(&mut self, log: LogId, added_bytes: u64) -> usize {
        if let Some(&index) = self.joining.get(&log)
            && let (_, Content::Records { bytes, .. }) = self.batches[index]
            && bytes + added_bytes <= JOINED_BYTES_MAX
        {
            return index;
        }
        let empty = Content::Records { records: Vec::new(), bytes: 0, compress: false };
        self.joining.insert(log, self.batches.len());
        self.batches.push((log, empty));
        self.batches.len() - 1
    }

    /// Encodes the object without the batches below `batch_bytes_min`. It can thus be empty.
    pub(super) fn encode(self, batch_bytes_min: usize) -> (Bytes, Layout) {
        let mut spans = vec![None; self.batches.len()];
        let mut content = Vec::with_capacity(self.bytes + self.batches.len() * batch::HEADER_BYTES);
        let mut by_log: Vec<_> = self.batches.into_iter().enumerate().collect();
        by_log.sort_by_key(|(_, (log, _))| *log);

        for (index, (_, batch)) in by_log {
            let start = content.len();
            match batch {
                Content::Encoded(batch) => content.extend_from_slice(&batch),
                Content::Records { records, compress: false, .. } => {
                    batch::build_into(&mut content, records, BuiltBy::Broker);
                }
                Content::Records { records, compress: true, .. } => {
                    let plain = batch::build(records, BuiltBy::Broker);
                    content.extend_from_slice(&batch::compressed(plain));
                }
            }

            // The planner rejects an append without a valid batch.
            let length = content.len() - start;
            match BatchHeader::decode(&content[start..]) {
                Ok(BatchHeader { crc, .. }) if length >= batch_bytes_min => {
                    spans[index] =
                        Some(Span { position: to_u32(start), length: to_u32(length), crc });
                }
                Ok(_) | Err(_) => content.truncate(start),
            }
        }

        let object_length = to_u32(content.len());
        (content.into(), Layout { spans, object_length })
    }
}

fn to_u32(bytes: usize) -> u32 {
    u32::try_from(bytes).expect("an object ends with the write that exceeds its size limit")
}

#[cfg(test)]
mod tests {
    use storage::AppendRules;
    use storage::batch::Placeholder;

    use super::*;

    fn append(log: u64, body: Body) -> Append {
        Append { log: LogId(log), body, targets: Vec::new(), dedup_id: None, rules: None }
    }

    fn record(byte: u8, bytes: usize) -> StoredRecord {
        let tail = vec![byte; bytes].into();
        StoredRecord { subject: Default::default(), timestamp_ms: 0, tail }
    }

    fn single(log: u64, byte: u8, bytes: usize) -> Append {
        append(log, Body::Record(record(byte, bytes)))
    }

    /// Returns the object of some appends, and the place of each.
    fn encode(appends: &[Append], batch_bytes_min: usize) -> (Bytes, Vec<Option<StagedRecords>>) {
        let mut draft = Draft::default();
        let slots: Vec<_> = appends.iter().map(|append| draft.add(append)).collect();
        let (content, layout) = draft.encode(batch_bytes_min);
        (content, slots.into_iter().map(|slot| layout.place(7, slot)).collect())
    }

    /// Returns the first byte of the record at a place.
    fn read(content: &[u8], records: StagedRecords) -> u8 {
        let placeholder = Placeholder { base: 0, count: 1, records, batch_bytes: 1 };
        let range = placeholder.range_in_object();
        let staged = content[range.start as usize..range.end as usize].to_vec();
        batch::tails(&placeholder.restore(staged).unwrap()).unwrap()[0].tail[0]
    }

    #[test]
    fn single_records_of_a_log_share_a_batch_and_logs_are_adjacent() {
        let built = Body::Built(Box::new(batch::build_records(vec![record(3, 10)])));
        let rules = Some(Box::new(AppendRules { compress: true, ..AppendRules::default() }));
        let compressed = Append { rules, ..single(2, 4, 1_000) };
        let appends = [single(2, 1, 10), single(1, 2, 10), append(2, built), compressed];

        let (content, places) = encode(&appends, 0);
        let places: Vec<_> = places.into_iter().flatten().collect();
        assert!(places.iter().map(|place| read(&content, *place)).eq(1..=4));
        assert_eq!((places[3].batch, places[3].first_record), (places[0].batch, 1));
        assert_eq!(places[1].batch.position, 0);
        assert_eq!(places[2].batch.position, places[0].batch.position + places[0].batch.length);
    }

    #[test]
    fn full_batch_takes_no_further_records() {
        let appends = [1, 2, 3].map(|byte| single(1, byte, JOINED_BYTES_MAX as usize / 2 - 100));

        let (_, places) = encode(&appends, 0);
        assert!(places.into_iter().flatten().map(|place| place.first_record).eq([0, 1, 0]));
    }

    #[test]
    fn small_and_invalid_batches_are_left_out() {
        let bytes = vec![0; 2_000].into();
        let invalid = Body::Batch { bytes, subject: Default::default(), producer: None };
        let empty = Body::Records(Vec::new());
        let appends = [single(1, 1, 10), append(2, invalid), append(3, empty), single(4, 2, 1_000)];

        let (content, places) = encode(&appends, 1_000);
        let [None, None, None, Some(place)] = places[..] else { panic!("{places:?}") };
        assert_eq!((place.batch.length as usize, read(&content, place)), (content.len(), 2));
    }
}
