//! The rows of one table, packed into pages (ADR 72).
//!
//! ```text
//! packed value  [flags: u8][value, unless it is large]
//! ```

use bytes::Bytes;
use hashbrown::HashMap;
use model::packed::PackedMap;

/// The maximum size of a value that is stored in a page, in bytes. Reads copy such values.
const INLINE_BYTES_MAX: usize = 384;
/// The length above which a key is likely to be stored a second time, as the key of its page.
const SHORT_KEY_BYTES: usize = 512;
/// The approximate overhead of a row in a page, and of a large one, in bytes.
const ROW: u64 = 16;
const LARGE_ROW: u64 = 160;

/// The row has changed since the last checkpoint.
const DIRTY: u8 = 1;
/// The value is stored outside the pages.
const LARGE: u8 = 2;

/// Estimates the memory of a row with a key and a value of these sizes, without compression.
pub(super) fn row_bytes(key: usize, value: usize) -> u64 {
    if value <= INLINE_BYTES_MAX && key <= SHORT_KEY_BYTES {
        ROW + (key + value) as u64
    } else {
        LARGE_ROW + (2 * key + value) as u64
    }
}

/// The rows of one table.
#[derive(Debug, Default)]
pub(super) struct TableRows {
    rows: PackedMap,
    large: HashMap<Box<[u8]>, Bytes>,
    /// The sum of the [`row_bytes`] of the rows whose values are in the pages.
    estimated_bytes: u64,
}

/// Whether the next checkpoint must store a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RowState {
    Clean,
    Dirty,
}

/// A row that was replaced or removed.
pub(super) struct OldRow {
    /// The size of its value in bytes.
    pub(super) bytes: usize,
    pub(super) was_dirty: bool,
}

impl TableRows {
    pub(super) fn len(&self) -> usize {
        self.rows.len()
    }

    /// Returns the bytes by which the pages are smaller than the [`row_bytes`] of their rows.
    pub(super) fn saved_bytes(&self) -> u64 {
        self.estimated_bytes.saturating_sub(self.rows.memory() as u64)
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.value(key, self.rows.get(key)?)
    }

    fn value(&self, key: &[u8], packed: &[u8]) -> Option<Bytes> {
        match packed.split_first()? {
            (flags, value) if flags & LARGE == 0 => Some(Bytes::copy_from_slice(value)),
            _ => self.large.get(key).cloned(),
        }
    }

    /// Iterates in order over the rows from a key on.
    pub(super) fn scan(&self, from: &[u8]) -> impl Iterator<Item = (Bytes, Bytes)> + use<'_> {
        let mut cursor = self.rows.seek(from);
        std::iter::from_fn(move || {
            let (key, packed) = cursor.advance()?;
            Some((Bytes::copy_from_slice(key), self.value(key, packed)?))
        })
    }

    /// Sets a row to a copy of `value`.
    pub(super) fn put(&mut self, key: &[u8], value: &[u8], state: RowState) -> Option<OldRow> {
        let flags = if state == RowState::Dirty { DIRTY } else { 0 };
        let is_large = value.len() > INLINE_BYTES_MAX;
        let packed = if is_large { vec![flags | LARGE] } else { [&[flags], value].concat() };
        let old = self.rows.insert(key, &packed).and_then(|old| self.release(key, &old));

        if is_large {
            self.large.insert(key.into(), Bytes::copy_from_slice(value));
        } else {
            self.estimated_bytes += row_bytes(key.len(), value.len());
        }
        old
    }

    pub(super) fn remove(&mut self, key: &[u8]) -> Option<OldRow> {
        let old = self.rows.remove(key)?;
        self.release(key, &old)
    }

    /// Frees the value of a row whose entry `packed` has left the pages.
    fn release(&mut self, key: &[u8], packed: &[u8]) -> Option<OldRow> {
        let (flags, inline) = packed.split_first()?;
        let bytes = if flags & LARGE == 0 {
            self.estimated_bytes -= row_bytes(key.len(), inline.len());
            inline.len()
        } else {
            self.large.remove(key)?.len()
        };
        Some(OldRow { bytes, was_dirty: flags & DIRTY != 0 })
    }

    pub(super) fn mark_clean(&mut self, key: &[u8]) {
        if let Some([flags, ..]) = self.rows.get_mut(key) {
            *flags &= !DIRTY;
        }
    }
}
