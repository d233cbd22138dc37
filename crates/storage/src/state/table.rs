//! The rows of one table, packed into pages (ADR 72).
//!
//! ```text
//! packed value  [flags: u8][value, unless it is large]
//! ```

use bytes::Bytes;
use hashbrown::HashMap;
use model::packed::PackedMap;

/// The maximum size of a value that is stored in a page, in bytes. Reads copy such values.
pub(super) const INLINE_BYTES_MAX: usize = 384;

/// The row has changed since the last checkpoint.
const DIRTY: u8 = 1;
/// The value is stored outside the pages.
const LARGE: u8 = 2;

/// The rows of one table.
#[derive(Debug, Default)]
pub(super) struct TableRows {
    rows: PackedMap,
    large: HashMap<Box<[u8]>, Bytes>,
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
    pub(super) fn put(&mut self, key: &[u8], value: &[u8], is_dirty: bool) -> Option<OldRow> {
        let (flags, is_large) = (if is_dirty { DIRTY } else { 0 }, value.len() > INLINE_BYTES_MAX);
        let packed = if is_large { vec![flags | LARGE] } else { [&[flags], value].concat() };
        let old = self.rows.insert(key, &packed).and_then(|old| self.release(key, &old));
        if is_large {
            self.large.insert(key.into(), Bytes::copy_from_slice(value));
        }
        old
    }

    pub(super) fn remove(&mut self, key: &[u8]) -> Option<OldRow> {
        let old = self.rows.remove(key)?;
        self.release(key, &old)
    }

    fn release(&mut self, key: &[u8], packed: &[u8]) -> Option<OldRow> {
        let (flags, inline) = packed.split_first()?;
        let bytes = if flags & LARGE == 0 { inline.len() } else { self.large.remove(key)?.len() };
        Some(OldRow { bytes, was_dirty: flags & DIRTY != 0 })
    }

    pub(super) fn mark_clean(&mut self, key: &[u8]) {
        if let Some([flags, ..]) = self.rows.get_mut(key) {
            *flags &= !DIRTY;
        }
    }
}
