//! Merges state tables, keeping the newest entry for each key.

use std::borrow::Borrow;
use std::io;

use crate::files::FileId;
use crate::files::state_table::write::write_results;
use crate::files::state_table::{Entries, Entry, ReadError, Table, TableStats};
use crate::fs::vfs::Vfs;

/// Selects what a merge does with the entries that mark removed keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tombstones {
    /// They stay, and go on hiding their keys in older tables.
    Keep,
    /// They are left out.
    Drop,
}

/// Writes a table with the newest entry for each key of the input tables.
///
/// Drop tombstones only if the inputs include the oldest table. Otherwise dropping a
/// tombstone would bring back the older value.
///
/// # Durability
///
/// See [`write`](super::write()).
///
/// # Errors
///
/// Returns any I/O error, or `InvalidData` wrapping a [`ReadError`] if an input is corrupt.
pub fn merge<T: Borrow<Table>>(
    vfs: &dyn Vfs,
    newest_first: &[T],
    tombstones: Tombstones,
    id: FileId,
) -> io::Result<TableStats> {
    let entries = merged(newest_first, tombstones);
    write_results(vfs, id, entries.map(|entry| entry.map_err(io::Error::from)))
}

/// Returns the entries that [`merge`] would write.
pub fn merged<T: Borrow<Table>>(newest_first: &[T], tombstones: Tombstones) -> Merged<'_> {
    let sources =
        newest_first.iter().map(|table| Source { entries: table.borrow().entries(), head: None });
    Merged { sources: sources.collect(), tombstones, state: State::Fresh }
}

/// Like [`merged`], from the first key at or after `from`.
pub(crate) fn merged_from<'a, T: Borrow<Table>>(
    newest_first: &'a [T],
    tombstones: Tombstones,
    from: &[u8],
) -> Result<Merged<'a>, ReadError> {
    let source = |table: &'a T| Ok(Source { entries: table.borrow().range(from)?, head: None });
    let sources = newest_first.iter().map(source).collect::<Result<_, _>>()?;
    Ok(Merged { sources, tombstones, state: State::Fresh })
}

/// An iterator over the newest entry for each key, in key order. It ends after the first error.
#[derive(Debug)]
pub struct Merged<'a> {
    /// Newest first.
    sources: Vec<Source<'a>>,
    tombstones: Tombstones,
    state: State,
}

#[derive(Debug)]
struct Source<'a> {
    entries: Entries<'a>,
    /// The next entry of this source.
    head: Option<Entry>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// No source has been read yet.
    Fresh,
    /// All heads are loaded.
    Running,
    Failed,
}

impl Merged<'_> {
    /// Returns the newest entry of the next key, and skips the older entries of that key.
    fn step(&mut self) -> Result<Option<Entry>, ReadError> {
        if self.state == State::Fresh {
            for source in &mut self.sources {
                source.advance()?;
            }
            self.state = State::Running;
        }

        loop {
            // Find the smallest key. Among equal keys, `min_by` returns the first, which is the
            // newest. There are too few tables to need a heap.
            let heads = self.sources.iter().filter_map(|source| source.head.as_ref());
            let smallest = heads.min_by(|(key, _), (other_key, _)| key.cmp(other_key));
            let Some((key, value)) = smallest.cloned() else { return Ok(None) };

            for source in &mut self.sources {
                if source.head.as_ref().is_some_and(|(head_key, _)| *head_key == key) {
                    source.advance()?;
                }
            }
            let is_tombstone = value.is_none();
            if !is_tombstone || self.tombstones == Tombstones::Keep {
                return Ok(Some((key, value)));
            }
        }
    }
}

impl Source<'_> {
    fn advance(&mut self) -> Result<(), ReadError> {
        self.head = self.entries.next().transpose()?;
        Ok(())
    }
}

impl Iterator for Merged<'_> {
    type Item = Result<Entry, ReadError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.state == State::Failed {
            return None;
        }
        let step = self.step();
        if step.is_err() {
            self.state = State::Failed;
        }
        step.transpose()
    }
}
