//! The stored form of the archive: sorted pages in a log, and a directory in a table.
//!
//! The engine keeps its tables in memory, but not its records. Each page is one record, and has the
//! ids after those of the previous page, up to its key. A changed page is appended again.
//!
//! ```text
//! key               value
//! [1][last id]      the offset after a page
//! [2]               the offset after the last page, which has no upper bound
//!
//! page = (id, row, time of the last change)*    as the fields of a catalog row
//! ```
//!
//! A further byte after the offset marks a page whose ids are forgotten.

use std::collections::BTreeMap;

use broker_api::IdleId;
use bytes::Bytes;
use catalog::row::{DecodeError, Reader, Writer};
use storage::{Engine, Op, ReadError};

use crate::context::reserved_logs::{self, ID_PAGES};
use crate::context::tables::table::ID_ARCHIVE;

/// The approximate size above which a page is split.
pub(crate) const PAGE_BYTES: usize = 16 << 10;
/// Maximum number of pages that one step reads.
pub(super) const STEP_PAGES: usize = 64;
const PAGE_PREFIX: &[u8] = &[1];
const LAST_PAGE_KEY: &[u8] = &[2];

fn key_of(id: &[u8]) -> Bytes {
    [PAGE_PREFIX, id].concat().into()
}

fn number(value: &[u8]) -> Option<u64> {
    value.first_chunk().copied().map(u64::from_be_bytes)
}

/// Returns the value that marks the ids of a page as forgotten, unless they are already.
pub(super) fn forgotten(value: &[u8]) -> Option<Bytes> {
    (value.len() == size_of::<u64>()).then(|| [value, &[1]].concat().into())
}

/// An entry of the directory.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Page {
    pub(super) key: Bytes,
    offset: u64,
    is_forgotten: bool,
}

impl Page {
    /// Returns up to `limit` pages, starting at a key.
    pub(super) fn list(engine: &dyn Engine, from: &[u8], limit: usize) -> Vec<Self> {
        let rows = engine.scan(ID_ARCHIVE, from, limit).into_iter();
        let page = |(key, value): (Bytes, Bytes)| {
            let is_forgotten = value.len() > size_of::<u64>();
            Some(Self { key, offset: number(&value)?.checked_sub(1)?, is_forgotten })
        };
        rows.filter_map(page).collect()
    }

    /// Returns the only page that can contain an id.
    pub(crate) fn of(engine: &dyn Engine, id: &[u8]) -> Option<Self> {
        Self::list(engine, &key_of(id), 1).pop()
    }

    /// Reads the ids. A page that was replaced, forgotten or quarantined has none.
    pub(crate) fn read(&self, engine: &dyn Engine) -> Result<Vec<IdleId>, ReadError> {
        if self.is_forgotten {
            return Ok(Vec::new());
        }
        let mut records = reserved_logs::read(engine, ID_PAGES, self.offset..self.offset + 1)?;
        let Some(record) = records.pop() else { return Ok(Vec::new()) };
        record.value.and_then(|value| decode(value).ok()).ok_or_else(|| {
            ReadError::Unreadable(format!("page {} of the archived ids is malformed", self.offset))
        })
    }
}

fn decode(page: Bytes) -> Result<Vec<IdleId>, DecodeError> {
    let mut reader = Reader::new(page)?;
    let mut ids = Vec::new();
    while !reader.is_done() {
        let id = reader.bytes()?;
        let row = reader.bytes()?;
        ids.push(IdleId { id, row, updated_ms: reader.number()?.cast_signed() });
    }
    Ok(ids)
}

fn encode(ids: &[IdleId]) -> Bytes {
    let page = ids.iter().fold(Writer::default(), |page, idle| {
        page.bytes(&idle.id).bytes(&idle.row).number(idle.updated_ms.cast_unsigned())
    });
    page.finish()
}

/// The replacement of some pages.
#[derive(Debug, Default)]
pub(crate) struct Rewrite {
    /// The ids that it adds.
    pub(crate) added: Vec<IdleId>,
    old: Vec<Page>,
    /// The key and the content of each new page.
    new: Vec<(Bytes, Bytes)>,
}

impl Rewrite {
    /// Prepares a rewrite that merges `ids`, which must be ascending, into their pages. It stops
    /// after [`STEP_PAGES`] pages. The result's `added` lists the ids that were merged.
    pub(super) fn adding(
        engine: &dyn Engine,
        mut ids: Vec<IdleId>,
        expired_until_ms: i64,
    ) -> Result<Self, ReadError> {
        let mut rewrite = Self::default();
        let mut merged_count = 0;
        while rewrite.old.len() < STEP_PAGES
            && let Some(first) = ids.get(merged_count)
        {
            // Find the page of the next id. `ids[merged_count..end]` are all the ids that belong to
            // it.
            // If there is no such page, all remaining ids go into a new last page.
            let page = Page::of(engine, &first.id);
            let stored = page.as_ref().map_or(Ok(Vec::new()), |page| page.read(engine))?;
            let end = ids.partition_point(|idle| {
                page.as_ref().is_none_or(|page| key_of(&idle.id) <= page.key)
            });

            // An added id replaces its stored copy.
            let mut merged = BTreeMap::new();
            merged
                .extend(stored.iter().chain(&ids[merged_count..end]).map(|idle| (&idle.id, idle)));
            rewrite.replace(page, merged.into_values().cloned().collect(), expired_until_ms);
            merged_count = end;
        }

        ids.truncate(merged_count);
        Ok(Self { added: ids, ..rewrite })
    }

    /// Removes the expired ids of pages.
    pub(super) fn expiring(
        engine: &dyn Engine,
        pages: Vec<Page>,
        expired_until_ms: i64,
    ) -> Result<Self, ReadError> {
        let mut rewrite = Self::default();
        for page in pages {
            let ids = page.read(engine)?;
            if ids.is_empty() || ids.iter().any(|idle| idle.updated_ms <= expired_until_ms) {
                rewrite.replace(Some(page), ids, expired_until_ms);
            }
        }
        Ok(rewrite)
    }

    /// Replaces the page `old` by pages of similar sizes that hold the unexpired `ids`. Each new
    /// page is keyed by its highest id, except the last one, which inherits the key of `old`.
    fn replace(&mut self, old: Option<Page>, mut ids: Vec<IdleId>, expired_until_ms: i64) {
        ids.retain(|idle| idle.updated_ms > expired_until_ms);
        let size = |idle: &IdleId| idle.id.len() + idle.row.len();
        let total_bytes: usize = ids.iter().map(size).sum();
        let page_count = total_bytes.div_ceil(PAGE_BYTES).max(1);
        let bytes_per_page = total_bytes.div_ceil(page_count);

        let mut page_start = 0;
        let mut page_bytes = 0;
        for (index, idle) in ids.iter().enumerate() {
            page_bytes += size(idle);
            let is_last_id = index + 1 == ids.len();
            if is_last_id {
                let key =
                    old.as_ref().map_or(Bytes::from_static(LAST_PAGE_KEY), |old| old.key.clone());
                self.new.push((key, encode(&ids[page_start..])));
            } else if page_bytes >= bytes_per_page {
                self.new.push((key_of(&idle.id), encode(&ids[page_start..=index])));
                page_start = index + 1;
                page_bytes = 0;
            }
        }

        if let Some(old) = old {
            self.old.push(old);
        }
    }

    /// Returns the operations that store the change, which must be one write.
    pub(crate) fn ops(&self, engine: &dyn Engine) -> Vec<Op> {
        let log = ID_PAGES;
        let table = ID_ARCHIVE;
        let mut ops = Vec::from_iter(reserved_logs::create_op(engine, log));
        for Page { key, offset, .. } in &self.old {
            ops.push(Op::Remove { table, key: key.clone() });
            ops.push(reserved_logs::delete_op(log, *offset));
        }
        for (key, bytes) in self.new.iter().cloned() {
            ops.push(reserved_logs::append_batch_op(log, std::iter::once((Bytes::new(), bytes))));
            ops.push(Op::PutEnd { log, table, key });
        }
        ops
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_hold_the_latest_version_of_each_id_until_it_expires() {
        let engine = &storage::memory::MemoryEngine::new();
        let log = ID_PAGES;
        let write = |ops| {
            let write = storage::WriteBatch { ops, mode: storage::WriteMode::Durable };
            engine.submit(write, Box::new(|result| drop(result.unwrap())));
        };
        let mut expected = BTreeMap::new();
        for round in 1..=5_u8 {
            let idle = |number| IdleId {
                id: format!("{number:04}").into(),
                row: vec![round; 2_000].into(),
                updated_ms: round.into(),
            };
            let mut ids: Vec<_> = (0..1_000).step_by(usize::from(round) + 1).map(idle).collect();
            expected.extend(ids.iter().map(|idle| (idle.id.clone(), idle.clone())));
            while !ids.is_empty() {
                let rewrite = Rewrite::adding(engine, ids.clone(), 0).unwrap();
                write(rewrite.ops(engine));
                ids.drain(..rewrite.added.len());
            }
        }
        let all = || Page::list(engine, b"", 1_000);
        assert!(all().len() > STEP_PAGES);
        for expired_until_ms in [0, 3, 5] {
            write(Rewrite::expiring(engine, all(), expired_until_ms).unwrap().ops(engine));
            expected.retain(|_, idle| idle.updated_ms > expired_until_ms);
            let stored: Vec<_> = all().iter().flat_map(|page| page.read(engine).unwrap()).collect();
            assert!(stored.iter().eq(expected.values()));
            for idle in expected.values() {
                assert!(Page::of(engine, &idle.id).unwrap().read(engine).unwrap().contains(idle));
            }
            assert_eq!(engine.bounds(log).unwrap().records, all().len() as u64);
        }
        assert_eq!(all(), []);
    }
}
