//! The keys of the rows that have changed since the last checkpoint.

use std::sync::Arc;

use bytes::Bytes;
use hashbrown::HashSet;
use model::packed::{PackedMap, put_varint, take_varint};
use model::subject::Subject;

use super::checkpoint_rows::RowKey;
use super::cursors::{cursor_key, parse_cursor_key};
use crate::engine::LogId;

/// The keys of the changed rows. Rows with their own dirty flag are kept in lists, and the others
/// in sets. The kinds of which a checkpoint can have very many are packed.
#[derive(Debug, Default)]
pub(super) struct Dirty {
    logs: Vec<LogId>,
    /// Subjects with the ids of their logs.
    subjects: KeyList,
    /// Row keys with the positions of their tables in `tables`.
    rows: KeyList,
    tables: Vec<Arc<str>>,
    cursors: PackedMap,
    others: HashSet<RowKey>,
}

/// Pairs of a number and a key, each stored as `[number: varint][length: varint][key]`.
#[derive(Debug, Default)]
struct KeyList {
    bytes: Vec<u8>,
    len: usize,
}

impl KeyList {
    fn push(&mut self, number: u64, key: &[u8]) {
        put_varint(&mut self.bytes, number);
        put_varint(&mut self.bytes, key.len() as u64);
        self.bytes.extend_from_slice(key);
        self.len += 1;
    }

    fn into_pairs(self) -> impl Iterator<Item = (u64, Bytes)> {
        let mut all = Bytes::from(self.bytes);
        (0..self.len).map(move |_| {
            let mut rest = &all[..];
            let number = take_varint(&mut rest);
            let length = take_varint(&mut rest);
            let start = all.len() - rest.len();
            let length = usize::try_from(length).expect("the key was in memory");
            (number, all.split_to(start + length).split_off(start))
        })
    }
}

impl Dirty {
    pub(super) fn len(&self) -> usize {
        self.logs.len() + self.subjects.len + self.rows.len + self.cursors.len() + self.others.len()
    }

    /// Removes and returns all keys, unsorted and possibly with duplicates.
    pub(super) fn take(&mut self) -> Vec<RowKey> {
        let mut keys = Vec::with_capacity(self.len());
        let Self { logs, subjects, rows, tables, cursors, others } = std::mem::take(self);

        keys.extend(logs.into_iter().map(RowKey::Log));
        keys.extend(subjects.into_pairs().map(|(log, name)| {
            let subject = Subject::from_canonical(name).expect("the name came from a subject");
            RowKey::Subject(LogId(log), subject)
        }));
        keys.extend(rows.into_pairs().map(|(table, key)| {
            let table = usize::try_from(table).expect("the number was a position");
            RowKey::Row(tables[table].clone(), key)
        }));

        let mut cursor = cursors.seek(&[]);
        while let Some((key, _)) = cursor.advance() {
            let (name, log) = parse_cursor_key(key);
            keys.push(RowKey::Cursor(name, log));
        }
        keys.extend(others);
        keys
    }

    pub(super) fn extend(&mut self, keys: impl IntoIterator<Item = RowKey>) {
        self.others.extend(keys);
    }

    pub(super) fn mark_log(&mut self, id: LogId) {
        self.logs.push(id);
    }

    pub(super) fn mark_subject(&mut self, log: LogId, name: &[u8]) {
        self.subjects.push(log.0, name);
    }

    pub(super) fn mark_row(&mut self, table: &str, key: &[u8]) {
        let position =
            self.tables.iter().position(|known| **known == *table).unwrap_or_else(|| {
                self.tables.push(Arc::from(table));
                self.tables.len() - 1
            });
        self.rows.push(position as u64, key);
    }

    pub(super) fn add_cursor(&mut self, name: &[u8], log: LogId) {
        self.cursors.insert(&cursor_key(name, log), &[]);
    }

    pub(super) fn add(&mut self, key: RowKey) {
        self.others.insert(key);
    }
}
