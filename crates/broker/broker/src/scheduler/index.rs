//! Finds the due messages in the scheduler's log with an external merge sort.
//!
//! The index has one slot for each new message. When these messages reach a size limit, they are
//! rewritten as a run in the order of their due times, which needs only one slot. The index is derived
//! from the log alone, and rebuilding it reads one batch of each run.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use model::filter::{Filter, WildcardScope};
use storage::batch::RecordView;
use storage::{Engine, Op, ReadError};

use super::entry::{DueKey, LogEntry, run_end, sort_ops};
use crate::context::reserved_logs::{self, DELAYED};

/// Maximum number of messages that one round publishes.
const ROUND_MESSAGES: usize = 1_000;
/// A read of a run also keeps the messages that are due within this time.
const READ_AHEAD_MS: i64 = 10_000;
/// Messages are sorted only if a run has room for this many of their size.
const RUN_MESSAGES_MIN: usize = 4;
/// The approximate memory of a slot in bytes.
const SLOT_BYTES: usize = 80;

#[derive(Debug)]
enum Slot {
    Unsorted {
        offset: u64,
        bytes: usize,
    },
    /// The rest of a sorted run. The slot has the key of its first message.
    Run(Range<u64>),
    /// A message of a run that was read ahead.
    Loaded(Box<LogEntry>),
}

/// The work of one round. All of it must complete before the next round is read.
#[derive(Debug, Default)]
pub(crate) struct Round {
    /// The due messages in order.
    pub(super) due: Vec<LogEntry>,
    /// A write that moves messages to the end of the log.
    pub(super) ops: Vec<Op>,
}

/// The waiting messages in the order of their due times.
#[derive(Debug, Default)]
pub(crate) struct DueIndex {
    slots: BTreeMap<DueKey, Slot>,
    /// The offset of the first record that the index does not cover.
    end: u64,
    runs: usize,
    unsorted_bytes: usize,
    loaded_bytes: usize,
    /// The offsets in lost objects, which the index leaves out until they are back (ADR 113).
    lost: Vec<Range<u64>>,
}

impl DueIndex {
    pub(super) fn memory(&self) -> usize {
        self.slots.len() * SLOT_BYTES + self.loaded_bytes
    }

    pub(super) fn first_due_ms(&self) -> Option<i64> {
        self.slots.first_key_value().map(|(key, _)| key.at_ms)
    }

    pub(super) fn has_lost_messages(&self) -> bool {
        !self.lost.is_empty()
    }

    /// Reads the next round, and can wait for the disk. `buffer_bytes` limits each of the due
    /// messages, the unsorted ones and those that are read ahead. An error invalidates the index.
    pub(super) fn next_round(
        &mut self,
        engine: &dyn Engine,
        buffer_bytes: usize,
    ) -> Result<Round, ReadError> {
        let lost = engine.lost_offsets().into_iter().filter(|(log, _)| *log == DELAYED);
        let lost: Vec<_> = lost.map(|(_, offsets)| offsets).collect();
        if lost != self.lost {
            // The set of readable records has changed, so the index is rebuilt.
            *self = Self { lost, ..Self::default() };
        }

        let clock_ms = engine.clock_ms();
        self.scan(engine, buffer_bytes)?;
        let mut round =
            Round { due: self.take_due(engine, clock_ms, buffer_bytes)?, ops: Vec::new() };
        if self.unsorted_bytes >= buffer_bytes {
            round.ops = sort_ops(read_entries(engine, self.take_unsorted(buffer_bytes))?);
        }
        Ok(round)
    }

    /// Like [`reserved_logs::read`], but passes over the lost offsets.
    fn read(
        &self,
        engine: &dyn Engine,
        mut offsets: Range<u64>,
    ) -> Result<Vec<RecordView>, ReadError> {
        let everything = Filter::everything(WildcardScope::All);
        for lost in &self.lost {
            let has_earlier_records = offsets.start < lost.start
                && engine.count(DELAYED, &everything, offsets.start..lost.start)? > 0;
            if has_earlier_records {
                break;
            }
            offsets.start = offsets.start.max(lost.end);
        }
        reserved_logs::read(engine, DELAYED, offsets)
    }

    /// Indexes the records from `self.end`, where the last call stopped, to the end of the log. A
    /// run, which is a range of records already sorted by due time, gets one slot. Every other
    /// record gets its own.
    fn scan(&mut self, engine: &dyn Engine, buffer_bytes: usize) -> Result<(), ReadError> {
        let log_end = engine.bounds(DELAYED).map_or(0, |bounds| bounds.end);
        while self.end < log_end {
            let records = self.read(engine, self.end..log_end)?;
            if records.is_empty() {
                // No readable record remains.
                self.end = log_end;
                break;
            }

            for record in records {
                let offset = record.offset;
                let bytes = record.value.as_ref().map_or(0, Bytes::len);
                if offset < self.end {
                    // Skip the later records of a run. The slot of its first record covers them.
                    continue;
                }

                let run_end = run_end(&record);
                self.end = run_end.unwrap_or(offset + 1);
                // A message that is too large to be sorted counts as a run of its own.
                let slot = if run_end.is_some() || bytes > buffer_bytes / RUN_MESSAGES_MIN {
                    self.runs += 1;
                    Slot::Run(offset..self.end)
                } else {
                    self.unsorted_bytes += bytes;
                    Slot::Unsorted { offset, bytes }
                };
                self.slots.insert(DueKey::of(&record), slot);
            }
        }
        Ok(())
    }

    /// Removes the due messages within the limits of a round, and returns them in order.
    fn take_due(
        &mut self,
        engine: &dyn Engine,
        clock_ms: i64,
        buffer_bytes: usize,
    ) -> Result<Vec<LogEntry>, ReadError> {
        let mut due = Vec::new();
        let mut due_offsets_to_read = Vec::new();
        let mut due_bytes = 0;
        while due.len() + due_offsets_to_read.len() < ROUND_MESSAGES
            && due_bytes < buffer_bytes
            && let Some(first) = self.slots.first_entry()
            && first.key().at_ms <= clock_ms
        {
            match first.remove() {
                Slot::Unsorted { offset, bytes } => {
                    self.unsorted_bytes -= bytes;
                    due_bytes += bytes;
                    due_offsets_to_read.push(offset);
                }
                Slot::Loaded(entry) => {
                    self.loaded_bytes -= entry.value.len();
                    due_bytes += entry.value.len();
                    due.push(*entry);
                }
                Slot::Run(offsets) => {
                    // Its first messages become `Slot::Loaded`, which later iterations take.
                    debug_assert!(self.runs > 0, "every slot of a run is counted");
                    let until_ms = clock_ms.saturating_add(READ_AHEAD_MS);
                    self.load_run(engine, offsets, until_ms, buffer_bytes / self.runs)?;
                }
            }
        }

        due.append(&mut read_entries(engine, due_offsets_to_read)?);
        due.sort_unstable_by_key(|entry| entry.key);
        Ok(due)
    }

    /// Loads the first message of the sorted run at `offsets` into a slot of its own. Further
    /// messages are loaded while they are due by `until_ms` and fit into `bytes_max`.
    fn load_run(
        &mut self,
        engine: &dyn Engine,
        mut offsets: Range<u64>,
        until_ms: i64,
        bytes_max: usize,
    ) -> Result<(), ReadError> {
        let mut loaded_memory = 0;
        loop {
            let records = self.read(engine, offsets.clone())?;
            if records.is_empty() {
                // The run has been read to its end, so it gets no new slot.
                self.runs -= 1;
                return Ok(());
            }

            for record in records {
                let key = DueKey::of(&record);
                let bytes = record.value.as_ref().map_or(0, Bytes::len);
                let is_beyond_limits = key.at_ms > until_ms || loaded_memory + bytes > bytes_max;
                let is_first = loaded_memory == 0;
                if !is_first && is_beyond_limits {
                    // Put the rest of the run back, under the due time of its next message.
                    self.slots.insert(key, Slot::Run(record.offset..offsets.end));
                    return Ok(());
                }
                loaded_memory += SLOT_BYTES + bytes;
                self.loaded_bytes += bytes;
                self.slots.insert(key, Slot::Loaded(Box::new(LogEntry::of(&record))));
                offsets.start = record.offset + 1;
            }
        }
    }

    /// Removes the oldest unsorted messages, and returns their offsets.
    fn take_unsorted(&mut self, bytes_max: usize) -> Vec<u64> {
        let unsorted = self.slots.iter().filter_map(|(key, slot)| match slot {
            Slot::Unsorted { offset, bytes } => Some((*offset, *bytes, *key)),
            Slot::Run(_) | Slot::Loaded(_) => None,
        });
        let mut unsorted: Vec<_> = unsorted.collect();
        unsorted.sort_unstable();

        let mut offsets = Vec::new();
        let mut total = 0;
        for (offset, bytes, key) in unsorted {
            self.slots.remove(&key);
            offsets.push(offset);
            total += bytes;
            if total >= bytes_max {
                break;
            }
        }
        self.unsorted_bytes -= total;
        offsets
    }
}

/// Reads entries in offset order. Records that the engine has reported as damaged are missing.
fn read_entries(engine: &dyn Engine, mut offsets: Vec<u64>) -> Result<Vec<LogEntry>, ReadError> {
    offsets.sort_unstable();
    let mut entries = Vec::with_capacity(offsets.len());
    let mut rest = &offsets[..];
    while let Some((first, last)) = rest.first().zip(rest.last()) {
        let records = reserved_logs::read(engine, DELAYED, *first..last + 1)?;
        let Some(reached) = records.last().map(|record| record.offset) else { break };

        let (wanted, later) = rest.split_at(rest.partition_point(|offset| *offset <= reached));
        let found = records.iter().filter(|record| wanted.binary_search(&record.offset).is_ok());
        entries.extend(found.map(LogEntry::of));
        rest = later;
    }
    Ok(entries)
}
