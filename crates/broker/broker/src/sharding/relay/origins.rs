//! Remembers who has published the messages that the home passes on to their partitions (ADR 94).
//!
//! A stored record has neither its publisher nor the link that it has arrived on. The home needs both
//! when the relay brings the record back, so that it does not return to where it came from.

use std::hash::BuildHasher;

use broker_api::{ConnId, Message};
use bytes::Bytes;
use hashbrown::{DefaultHashBuilder, HashMap};
use model::record::{Address, Forwarded, Record};
use model::subject::Subject;

/// The memory of one generation at which the next one begins.
const GENERATION_BYTES: usize = 4 << 20;
/// The number of sweeps after which the next generation begins.
const GENERATION_SWEEPS: u8 = 30;
/// The estimated memory of an entry, without the groups of a link.
const ENTRY_BYTES: usize = 160;

#[derive(Debug)]
struct Origin {
    publisher: ConnId,
    forwarded: Option<Box<Forwarded>>,
}

impl Origin {
    fn memory(&self) -> usize {
        let groups = self.forwarded.iter().flat_map(|forwarded| &forwarded.groups);
        ENTRY_BYTES + groups.map(|name| size_of::<Bytes>() + name.len()).sum::<usize>()
    }
}

#[derive(Debug, Default)]
struct Generation {
    /// The origins by the hash of their message. Equal messages are interchangeable.
    entries: HashMap<u64, Vec<Origin>>,
    bytes: usize,
}

impl Generation {
    fn take(&mut self, key: u64) -> Option<Origin> {
        let origins = self.entries.get_mut(&key)?;
        let origin = origins.pop()?;
        if origins.is_empty() {
            self.entries.remove(&key);
        }
        debug_assert!(self.bytes >= origin.memory(), "the total includes every origin");
        self.bytes -= origin.memory();
        Some(origin)
    }
}

/// The origins of the messages that are on their way through a partition. A message that the
/// partition rejects never comes back, so an entry lasts for two generations only.
#[derive(Debug, Default)]
pub(crate) struct Origins {
    current: Generation,
    previous: Generation,
    sweeps: u8,
    hasher: DefaultHashBuilder,
}

impl Origins {
    pub(crate) fn is_empty(&self) -> bool {
        self.memory() == 0
    }

    /// Estimates the memory in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.current.bytes + self.previous.bytes
    }

    fn key(&self, subject: &Subject, record: &Record) -> u64 {
        let payload = record.value.as_deref().unwrap_or_default();
        self.hasher.hash_one((subject, record.timestamp_ms, payload))
    }

    /// Records that a connection has published a message.
    pub(crate) fn remember(&mut self, publisher: ConnId, subject: &Subject, record: &Record) {
        if self.current.bytes >= GENERATION_BYTES {
            self.begin_generation();
        }

        let forwarded = record.forwarded().map(|forwarded| {
            let groups = forwarded.groups.iter().map(|name| Bytes::copy_from_slice(name)).collect();
            Box::new(Forwarded { groups, ..*forwarded })
        });

        let key = self.key(subject, record);
        let origin = Origin { publisher, forwarded };
        self.current.bytes += origin.memory();
        self.current.entries.entry(key).or_default().push(origin);
    }

    /// Gives a message from a partition its origin, if that is known, and forgets the origin.
    pub(crate) fn restore(&mut self, message: &mut Message) {
        let Address::Subject(_, subject) = &message.address else { return };
        let key = self.key(subject, &message.record);
        let Some(origin) = self.previous.take(key).or_else(|| self.current.take(key)) else {
            return;
        };

        message.publisher = Some(origin.publisher);
        if origin.forwarded.is_some() {
            message.record.properties_mut().forwarded = origin.forwarded;
        }
    }

    /// Counts a maintenance tick.
    pub(crate) fn sweep(&mut self) {
        self.sweeps += 1;
        if self.sweeps >= GENERATION_SWEEPS {
            self.begin_generation();
        }
    }

    fn begin_generation(&mut self) {
        self.previous = std::mem::take(&mut self.current);
        self.sweeps = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONN: ConnId = ConnId { worker: 1, slot: 2, generation: 3 };

    fn record(timestamp_ms: i64) -> Record {
        Record { value: Some("x".into()), timestamp_ms, ..Record::default() }
    }

    fn publisher(origins: &mut Origins, timestamp_ms: i64) -> Option<ConnId> {
        let mut message = Message::new(Address::shared(Subject::NONE), record(timestamp_ms), None);
        origins.restore(&mut message);
        message.publisher
    }

    #[test]
    fn origin_is_restored_once_and_only_for_its_message() {
        let mut origins = Origins::default();
        origins.remember(CONN, &Subject::NONE, &record(1));
        assert_eq!([2, 1, 1].map(|time| publisher(&mut origins, time)), [None, Some(CONN), None]);
        assert!(origins.is_empty());
    }

    #[test]
    fn origins_are_bounded_in_size_and_age() {
        let mut origins = Origins::default();
        (0..100_000).for_each(|time| origins.remember(CONN, &Subject::NONE, &record(time)));
        assert!(origins.memory() <= 2 * (GENERATION_BYTES + ENTRY_BYTES));
        assert_eq!(publisher(&mut origins, 99_999), Some(CONN));
        (0..2 * GENERATION_SWEEPS).for_each(|_| origins.sweep());
        assert!(origins.is_empty());
    }
}
