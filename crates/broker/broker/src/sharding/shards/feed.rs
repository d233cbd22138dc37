//! Sends the committed rows of one scope through one shard channel: first all of them, then the
//! changed ones.
//!
//! A change only marks its keys. The shard channel's worker reads the values when it sends them, so
//! a feed never sends an older value after a newer one, and its memory is bounded by the number of
//! rows.
//!
//! A scope is a set of tables that one shard owns and the data shards copy.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use storage::{Engine, Table};

use super::message::{CopiedTable, Rows, Scope, Update};

/// Maximum number of rows that one step of a scan reads.
const PAGE_ROWS: usize = 512;
/// The size of the rows after which an update ends, in bytes.
const UPDATE_BYTES: usize = 1 << 20;

/// The tables of a scope, in the order of [`CopiedTable`], and the engine that stores them.
#[derive(Clone, Debug)]
pub(crate) struct FeedSource {
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) tables: Vec<(CopiedTable, Table)>,
}

/// The index of a table in [`FeedSource::tables`], and the first key that is still to be sent.
type ScanPosition = (usize, Bytes);

#[derive(Debug)]
pub(super) struct Feed {
    source: FeedSource,
    /// `None` once all rows have been sent.
    scan: Option<ScanPosition>,
    changed: BTreeSet<(CopiedTable, Bytes)>,
    /// The version that the receiver has when all changes have been sent.
    version: u64,
}

impl Feed {
    pub(super) fn new(source: FeedSource, version: u64) -> Self {
        let scan = Some((0, Bytes::new()));
        Self { source, scan, changed: BTreeSet::new(), version }
    }

    pub(super) fn mark(&mut self, keys: &[(CopiedTable, Bytes)], version: u64) {
        self.changed.extend(keys.iter().cloned());
        self.version = version;
    }

    pub(super) fn is_scanning(&self) -> bool {
        self.scan.is_some()
    }

    /// Takes the next step, which the caller runs without a lock.
    pub(super) fn take_step(&mut self, scope: Scope) -> FeedStep {
        let work = match self.scan.clone() {
            Some(position) => Work::Scan(position),
            None => Work::Changes(std::mem::take(&mut self.changed), self.version),
        };
        FeedStep { scope, source: self.source.clone(), work }
    }

    /// Records the progress of a step of the scan.
    pub(super) fn advance(&mut self, step: FeedStep) {
        if let Work::Scan(position) = step.work {
            self.scan = Some(position).filter(|(table, _)| *table < self.source.tables.len());
        }
    }
}

#[derive(Debug)]
enum Work {
    Scan(ScanPosition),
    Changes(BTreeSet<(CopiedTable, Bytes)>, u64),
}

/// The rows that a feed sends next.
#[derive(Debug)]
pub(super) struct FeedStep {
    pub(super) scope: Scope,
    source: FeedSource,
    work: Work,
}

impl FeedStep {
    /// Reads the rows from the engine.
    pub(super) fn run(&mut self) -> Vec<Update> {
        let scope = self.scope;
        match &mut self.work {
            Work::Scan(position) => {
                vec![Update { scope, tables: scan(&self.source, position), version: None }]
            }
            Work::Changes(keys, version) => {
                read_changes(&self.source, scope, std::mem::take(keys), *version)
            }
        }
    }
}

/// Reads the current values of changed rows. Only the last update has the version, because the
/// copy is incomplete before it.
fn read_changes(
    source: &FeedSource,
    scope: Scope,
    keys: BTreeSet<(CopiedTable, Bytes)>,
    version: u64,
) -> Vec<Update> {
    let mut updates = Vec::new();
    let mut tables = Vec::<Rows>::new();
    let mut bytes = 0;
    for (table, key) in keys {
        let name = source.tables.iter().find(|(source_table, _)| *source_table == table);
        let value = name.and_then(|(_, name)| source.engine.get(name, &key));
        bytes += key.len() + value.as_ref().map_or(0, Bytes::len);
        match tables.last_mut().filter(|last| last.table == table) {
            Some(last) => last.rows.push((key, value)),
            None => tables.push(Rows { table, range: None, rows: vec![(key, value)] }),
        }

        if bytes > UPDATE_BYTES {
            updates.push(Update { scope, tables: std::mem::take(&mut tables), version: None });
            bytes = 0;
        }
    }

    updates.push(Update { scope, tables, version: Some(version) });
    updates
}

/// Reads the next page of rows, and advances the position past it. If a table ends before the page
/// is full, the page continues with the next table.
fn scan(source: &FeedSource, (table_index, from): &mut ScanPosition) -> Vec<Rows> {
    let mut tables = Vec::new();
    let mut bytes = 0;
    while let Some(&(table, name)) = source.tables.get(*table_index) {
        let mut rows = Vec::new();
        let mut next_page_key = None;
        // The extra row provides the first key of the next page.
        for (key, value) in source.engine.scan(name, from, PAGE_ROWS + 1) {
            if rows.len() == PAGE_ROWS || bytes > UPDATE_BYTES {
                next_page_key = Some(key);
                break;
            }
            bytes += key.len() + value.len();
            rows.push((key, Some(value)));
        }

        // Taking `from` leaves the empty key, at which the scan of the next table starts.
        tables.push(Rows {
            table,
            range: Some((std::mem::take(from), next_page_key.clone())),
            rows,
        });
        if let Some(next_page_key) = next_page_key {
            *from = next_page_key;
            break;
        }
        *table_index += 1;
    }
    tables
}

/// Returns the changes that bring this shard's copy of the table `name` up to date with received
/// rows. A value of `None` removes its row. If the rows come with a range of keys, they are all
/// that the sender has in that range.
pub(crate) fn differences(
    engine: &dyn Engine,
    name: Table,
    Rows { range, rows, .. }: Rows,
) -> Vec<(Bytes, Option<Bytes>)> {
    // An update without a range already consists of changes.
    let Some((from, end)) = range else { return rows };

    // A stored row in the range that the sender has not listed must be removed.
    let mut changes = Vec::new();
    for_each_key(engine, name, from, end.as_ref(), |key| {
        let is_listed = rows.binary_search_by(|(row_key, _)| row_key.cmp(&key)).is_ok();
        if !is_listed {
            changes.push((key, None));
        }
    });

    // A received row must be stored if it is new or has another value.
    changes.extend(rows.into_iter().filter(|(key, value)| engine.get(name, key) != *value));
    changes
}

/// Visits the stored keys of a table from `from` on, and stops before `end` if that is given.
fn for_each_key(
    engine: &dyn Engine,
    name: Table,
    mut from: Bytes,
    end: Option<&Bytes>,
    mut visit: impl FnMut(Bytes),
) {
    loop {
        let mut page = engine.scan(name, &from, PAGE_ROWS);
        page.retain(|(key, _)| end.is_none_or(|end| key < end));
        let last_of_full_page = page.get(PAGE_ROWS - 1).map(|(key, _)| key.clone());
        for (key, _) in page {
            visit(key);
        }

        let Some(last) = last_of_full_page else { return };
        // Appending a zero byte gives the smallest key after the last one.
        from = Bytes::from([&last[..], &[0]].concat());
    }
}

/// Returns the operation that stores a copied row. It does not keep the shard channel's buffer
/// alive.
pub(crate) fn row_op(table: Table, key: &[u8], value: Option<&[u8]>) -> storage::Op {
    let key = Bytes::copy_from_slice(key);
    match value {
        Some(value) => storage::Op::Put { table, key, value: Bytes::copy_from_slice(value) },
        None => storage::Op::Remove { table, key },
    }
}
