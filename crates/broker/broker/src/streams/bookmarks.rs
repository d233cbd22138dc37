//! The bookmarks that writers store with the records of a partition (ADR 54).
//!
//! ```text
//! key   = [log id: u64 BE][key]
//! value = [version: u64 BE][value]
//! ```
//!
//! A value with [`Bookmark::is_on_disk`] is a record of a reserved log instead. A row with the same
//! key in a second table has the offset after that record (ADR 102).
//!
//! An entry is a row with the key `[log id][key][0][name]` and without a version.
//!
//! Each key has at most one write in flight, so the committed row is enough to check a version.

use broker_api::{Bookmark, Durability, RequestError, StoredBookmark, StreamViolation};
use bytes::Bytes;
use catalog::Catalog;
use hashbrown::HashSet;
use storage::{Engine, LogId, Op, ReadError};

use crate::context::reserved_logs::{self, BOOKMARK_VALUES};
use crate::context::tables::{TableScanner, table};

/// The number of rows that are read at a time.
const PAGE_ROWS: usize = 64;
/// The size in bytes at which a page of entries is complete.
const PAGE_BYTES: usize = 128 << 10;
/// The estimated memory of an entry without its key and value, in bytes.
const ENTRY_BYTES: usize = 96;
/// The value in the row of a bookmark that is on disk. It is neither JSON nor Protobuf.
const ON_DISK: &[u8] = &[0xff];

/// The bookmarks that are being written.
#[derive(Debug, Default)]
pub(crate) struct Bookmarks {
    in_flight: HashSet<Bytes>,
}

/// The right to write a bookmark, until it is passed to [`Bookmarks::end_write`].
#[derive(Debug)]
pub(crate) struct BookmarkWrite {
    row: Bytes,
    /// The version after the write, or 0 if the bookmark is deleted.
    pub(crate) version: u64,
    /// The bytes by which the rows grow.
    pub(crate) growth: usize,
}

impl BookmarkWrite {
    /// Returns the operations that update the named entries of a bookmark and replace its value.
    /// If the bookmark has no value, they remove its row.
    pub(crate) fn ops(&self, engine: &dyn Engine, bookmark: &Bookmark) -> Vec<Op> {
        let table = table::BOOKMARKS;
        let key = self.row.clone();
        let mut ops: Vec<Op> = remove_value_ops(engine, &key).collect();
        ops.extend(bookmark.entries.iter().map(|(name, value)| match value.clone() {
            Some(value) => Op::Put { table, key: entry_key(&key, name), value },
            None => Op::Remove { table, key: entry_key(&key, name) },
        }));

        let Some(value) = &bookmark.value else {
            ops.push(Op::Remove { table, key });
            return ops;
        };
        let mut row = Bytes::from([&self.version.to_be_bytes()[..], value].concat());
        if bookmark.is_on_disk {
            // The value goes to the log, and the row keeps only the version and a placeholder.
            let log = BOOKMARK_VALUES;
            ops.extend(reserved_logs::create_op(engine, log));
            ops.push(reserved_logs::append_op(log, key.clone(), row.clone()));
            ops.push(Op::PutEnd { log, table: table::BOOKMARK_ENDS, key: key.clone() });
            row = [&self.version.to_be_bytes()[..], ON_DISK].concat().into();
        }
        ops.push(Op::Put { table, key, value: row });
        ops
    }
}

impl Bookmarks {
    /// Checks the expected version of a bookmark and reserves its key.
    pub(crate) fn begin_write(
        &mut self,
        engine: &dyn Engine,
        log: LogId,
        bookmark: &Bookmark,
    ) -> Result<BookmarkWrite, RequestError> {
        let row = row_key(log, &bookmark.key);
        let stored = engine.get(table::BOOKMARKS, &row).and_then(decode);
        let version = stored.as_ref().map_or(0, |stored| stored.version);
        let is_wrong_version =
            bookmark.expected_version.is_some_and(|expected| expected != version);
        if is_wrong_version {
            return Err(RequestError::Stream(StreamViolation::WrongBookmark));
        }
        let is_only_write = self.in_flight.insert(row.clone());
        if !is_only_write {
            return Err(RequestError::Stream(StreamViolation::WrongBookmark));
        }

        let growth = memory_growth(engine, &row, stored.as_ref(), bookmark);
        // A write without a value removes the bookmark, and a missing bookmark has version 0.
        let version = if bookmark.value.is_some() { version + 1 } else { 0 };
        Ok(BookmarkWrite { row, version, growth })
    }

    /// Releases the key of a write that has completed or failed.
    pub(crate) fn end_write(&mut self, write: &BookmarkWrite) {
        self.in_flight.remove(&write.row);
    }

    /// Adds the removal of a log's bookmarks, including those that are not committed yet.
    pub(crate) fn remove_log(&self, engine: &dyn Engine, log: LogId, ops: &mut Vec<Op>) {
        let prefix = log.0.to_be_bytes();
        let mut keys: Vec<Bytes> =
            self.in_flight.iter().filter(|row| row.starts_with(&prefix)).cloned().collect();
        let mut from = prefix.to_vec();
        loop {
            let page = engine.scan(table::BOOKMARKS, &from, PAGE_ROWS).into_iter();
            let before = keys.len();
            keys.extend(page.map(|(key, _)| key).take_while(|key| key.starts_with(&prefix)));
            let is_page_full = keys.len() == before + PAGE_ROWS;
            match keys.last() {
                Some(last) if is_page_full => from = key_after(last),
                Some(_) | None => break,
            }
        }

        // An entry or a value on disk whose write is still in flight is removed at the next start.
        ops.extend(keys.iter().flat_map(|key| remove_value_ops(engine, key)));
        ops.extend(keys.into_iter().map(|key| Op::Remove { table: table::BOOKMARKS, key }));
    }
}

/// Returns the committed state of a bookmark.
pub(crate) fn read(
    engine: &dyn Engine,
    log: LogId,
    key: &[u8],
) -> Result<Option<StoredBookmark>, ReadError> {
    let key = row_key(log, key);
    loop {
        let offset = value_offset(engine, &key);
        let row = match offset {
            Some(offset) => reserved_logs::read(engine, BOOKMARK_VALUES, offset..offset + 1)?
                .pop()
                .and_then(|record| record.value),
            None => engine.get(table::BOOKMARKS, &key),
        };
        // A write can commit between the two reads.
        if value_offset(engine, &key) == offset {
            return Ok(row.and_then(decode));
        }
    }
}

/// Returns the additional bytes that `bookmark` and its entries need when they replace `stored`.
fn memory_growth(
    engine: &dyn Engine,
    row: &Bytes,
    stored: Option<&StoredBookmark>,
    bookmark: &Bookmark,
) -> usize {
    let mut old_bytes = stored.map_or(0, |stored| row.len() + stored.value.len());
    let mut new_bytes = match &bookmark.value {
        // A value on disk needs a second row in place of its own memory.
        Some(_) if bookmark.is_on_disk => 2 * row.len(),
        Some(value) => row.len() + value.len(),
        None => 0,
    };

    for (name, value) in &bookmark.entries {
        let key = entry_key(row, name);
        let size = |value: &Bytes| ENTRY_BYTES + key.len() + value.len();
        old_bytes += engine.get(table::BOOKMARKS, &key).as_ref().map_or(0, size);
        new_bytes += value.as_ref().map_or(0, size);
    }
    new_bytes.saturating_sub(old_bytes)
}

/// Returns a page of a bookmark's entries from the name `from` on, without its value and version.
pub(crate) fn read_entries(
    engine: &dyn Engine,
    log: LogId,
    key: &[u8],
    from: &[u8],
) -> StoredBookmark {
    let prefix = entry_key(&row_key(log, key), &[]);
    let mut from = [&prefix[..], from].concat();

    let mut entries = Vec::new();
    let mut bytes = 0;
    'page: loop {
        let rows = engine.scan(table::BOOKMARKS, &from, PAGE_ROWS);
        let Some((last, _)) = rows.last() else { break };
        from = key_after(last);
        for (key, value) in rows {
            if !key.starts_with(&prefix) || bytes >= PAGE_BYTES {
                break 'page;
            }
            bytes += key.len() + value.len();
            entries.push((key.slice(prefix.len()..), value));
        }
    }
    StoredBookmark { value: Bytes::new(), version: 0, entries }
}

/// Returns the offset of a bookmark's value, if that is on disk.
fn value_offset(engine: &dyn Engine, key: &[u8]) -> Option<u64> {
    u64::from_be_bytes(*engine.get(table::BOOKMARK_ENDS, key)?.first_chunk()?).checked_sub(1)
}

/// Returns the removal of a bookmark's value, if that is on disk.
fn remove_value_ops(engine: &dyn Engine, key: &Bytes) -> impl Iterator<Item = Op> + use<> {
    let ops = value_offset(engine, key).map(|offset| {
        let row = Op::Remove { table: table::BOOKMARK_ENDS, key: key.clone() };
        [reserved_logs::delete_op(BOOKMARK_VALUES, offset), row]
    });
    ops.into_iter().flatten()
}

fn decode(row: Bytes) -> Option<StoredBookmark> {
    let version = u64::from_be_bytes(*row.first_chunk()?);
    Some(StoredBookmark { value: row.slice(size_of::<u64>()..), version, entries: Vec::new() })
}

/// Returns the removal of the bookmarks whose records have not survived the restart.
pub(crate) fn remove_volatile(engine: &dyn Engine, catalog: &Catalog) -> Vec<Op> {
    let on_disk = catalog.streams().filter(|stream| stream.durability != Durability::Memory);
    let logs: HashSet<u64> = on_disk.flat_map(|stream| stream.logs.iter().copied()).collect();
    let is_lost =
        |key: &Bytes| key.first_chunk().is_none_or(|id| !logs.contains(&u64::from_be_bytes(*id)));
    let lost =
        |table| TableScanner::new(engine, table).flatten().map(|(key, _)| key).filter(is_lost);
    let values = lost(table::BOOKMARK_ENDS).flat_map(|key| remove_value_ops(engine, &key));
    let rows = lost(table::BOOKMARKS).map(|key| Op::Remove { table: table::BOOKMARKS, key });
    values.chain(rows).collect()
}

/// Returns the smallest key that is greater than `key`.
fn key_after(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

fn row_key(log: LogId, key: &[u8]) -> Bytes {
    [&log.0.to_be_bytes()[..], key].concat().into()
}

fn entry_key(row: &[u8], name: &[u8]) -> Bytes {
    [row, &[0], name].concat().into()
}
