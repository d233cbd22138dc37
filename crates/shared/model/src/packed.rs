//! An ordered map of byte strings that needs about three bytes of overhead per entry (ADR 72).
//!
//! Entries are stored in pages of about 1 KiB. A key omits the prefix that it shares with the
//! previous key of its page:
//!
//! ```text
//! entry  [shared: varint][suffix length: varint][value length: varint][suffix][value]
//! ```
//!
//! `shared` is 0 for the first entry of a page, and can be less than the common prefix for others.

use std::collections::{BTreeMap, btree_map};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::ops::Range;

/// The size above which a page is split, in bytes.
const PAGE_BYTES: usize = 1024;
/// The memory of a page's entry in the tree, in bytes.
const PAGE_OVERHEAD: usize = 96;

/// Appends an integer in LEB128 form.
pub fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value.to_le_bytes()[0] | 0x80);
        value >>= 7;
    }
    out.push(value.to_le_bytes()[0]);
}

/// Takes an integer that [`put_varint`] has written from the front of `bytes`.
pub fn take_varint(bytes: &mut &[u8]) -> u64 {
    let mut value = 0;
    let mut shift = 0;
    while let Some((byte, rest)) = bytes.split_first() {
        *bytes = rest;
        value |= u64::from(byte & 0x7f).wrapping_shl(shift);
        if *byte < 0x80 {
            break;
        }
        shift += 7;
    }
    value
}

/// A map from byte strings to byte strings, in key order. Changes copy up to one page, so values
/// should be short.
#[derive(Debug, Default)]
pub struct PackedMap {
    /// Each page has the keys from its own key up to that of the next page. No page is empty.
    pages: BTreeMap<Box<[u8]>, Vec<u8>>,
    len: usize,
    /// The total length of the pages and their keys.
    bytes: usize,
}

/// One entry of a page.
struct Entry<'a> {
    shared: usize,
    suffix: &'a [u8],
    value: &'a [u8],
    /// The position of the entry in its page.
    span: Range<usize>,
}

/// The position of a key in a page.
enum KeyPosition<'a> {
    Found(Entry<'a>),
    /// The position of the first greater key, and the length of the prefix that the key shares
    /// with the entry before that position.
    Vacant(usize, usize),
}

impl PackedMap {
    /// Returns the number of entries.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns `true` if the map has no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Estimates the heap memory in bytes. The allocator adds up to an eighth to each page.
    #[must_use]
    pub fn memory(&self) -> usize {
        self.bytes + self.bytes / 8 + self.pages.len() * PAGE_OVERHEAD
    }

    fn page(&self, key: &[u8]) -> Option<(&[u8], &[u8])> {
        let (start, page) = self.pages.range::<[u8], _>((Unbounded, Included(key))).next_back()?;
        Some((start, page))
    }

    fn page_mut(&mut self, key: &[u8]) -> Option<&mut Vec<u8>> {
        Some(self.pages.range_mut::<[u8], _>((Unbounded, Included(key))).next_back()?.1)
    }

    /// Returns the value of a key.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<&[u8]> {
        match find(self.page(key)?.1, key) {
            KeyPosition::Found(entry) => Some(entry.value),
            KeyPosition::Vacant(..) => None,
        }
    }

    /// Returns the value of a key, for a change that keeps its length.
    pub fn get_mut(&mut self, key: &[u8]) -> Option<&mut [u8]> {
        let page = self.page_mut(key)?;
        let KeyPosition::Found(entry) = find(page, key) else { return None };
        let value = entry.span.end - entry.value.len()..entry.span.end;
        page.get_mut(value)
    }

    /// Sets the value of a key, and returns the previous value.
    pub fn insert(&mut self, key: &[u8], value: &[u8]) -> Option<Vec<u8>> {
        let mut encoded = Vec::with_capacity(8 + key.len() + value.len());
        let Some(page) = self.page_mut(key) else {
            // The key precedes all pages. Its new page starts at the empty key, so it is the first.
            put_entry(&mut encoded, 0, key, value);
            self.bytes += encoded.len();
            self.pages.insert(Box::default(), encoded);
            self.len += 1;
            return None;
        };

        // The entry replaces the bytes at `span`, which is empty for a new key.
        let (span, prefix_len, old) = match find(page, key) {
            KeyPosition::Found(entry) => (entry.span, entry.shared, Some(entry.value.to_vec())),
            // Insert without rewriting the next entry. Its omitted prefix stays valid, because it
            // shares at least as much with the new key as with the previous one.
            KeyPosition::Vacant(at, prefix_len) => (at..at, prefix_len, None),
        };
        put_entry(&mut encoded, prefix_len, &key[prefix_len..], value);

        let before = page.len();
        replace(page, span, &encoded);
        let upper = if page.len() > PAGE_BYTES { split(page) } else { None };
        let after = page.len();
        self.bytes = self.bytes + after - before;
        if let Some((page_key, upper)) = upper {
            self.bytes += page_key.len() + upper.len();
            self.pages.insert(page_key, upper);
        }

        if old.is_none() {
            self.len += 1;
        }
        old
    }

    /// Removes a key, and returns its value.
    pub fn remove(&mut self, key: &[u8]) -> Option<Vec<u8>> {
        let page = self.page_mut(key)?;
        let KeyPosition::Found(entry) = find(page, key) else { return None };
        let old = entry.value.to_vec();

        // If the next key omits bytes that only this entry stores, it is rewritten with them.
        let mut span = entry.span;
        let mut encoded = Vec::new();
        if let Some(next) = entry_at(page, span.end)
            && next.shared > entry.shared
        {
            let suffix = [&key[entry.shared..next.shared], next.suffix].concat();
            put_entry(&mut encoded, entry.shared, &suffix, next.value);
            span.end = next.span.end;
        }

        let before = page.len();
        replace(page, span, &encoded);
        let after = page.len();
        self.bytes = self.bytes + after - before;

        if after < PAGE_BYTES / 4 {
            self.merge_with_previous(key);
        }
        self.len -= 1;
        Some(old)
    }

    /// Appends the page of a key to the previous page if it fits there, or drops it if it is empty.
    fn merge_with_previous(&mut self, key: &[u8]) {
        let mut pages = self.pages.range_mut::<[u8], _>((Unbounded, Included(key)));
        let Some((start, page)) = pages.next_back() else {
            debug_assert!(false, "the key was just removed from a page");
            return;
        };

        if !page.is_empty() {
            // The first page has no previous one.
            let Some((_, previous)) = pages.next_back() else { return };
            if previous.len() + page.len() > PAGE_BYTES {
                return;
            }
            // The first entry of a page has its whole key, so no entry needs to be rewritten.
            previous.reserve_exact(page.len());
            previous.extend_from_slice(page);
        }

        let start = start.clone();
        self.bytes -= start.len();
        self.pages.remove(&start);
    }

    /// Returns a cursor before the first key at or after `from`.
    #[must_use]
    pub fn seek(&self, from: &[u8]) -> Cursor<'_> {
        let pages = self.pages.range::<[u8], _>((Excluded(from), Unbounded));
        let page = self.page(from).map_or(&[][..], |(_, page)| page);
        let at = match find(page, from) {
            KeyPosition::Found(entry) => entry.span.start,
            KeyPosition::Vacant(at, _) => at,
        };
        // `from` lies between the neighbors at `at`, so it has the prefix that they share.
        Cursor { pages, page, at, key: from.to_vec() }
    }
}

/// A position in a [`PackedMap`].
#[derive(Debug)]
pub struct Cursor<'a> {
    pages: btree_map::Range<'a, Box<[u8]>, Vec<u8>>,
    page: &'a [u8],
    at: usize,
    key: Vec<u8>,
}

impl<'a> Cursor<'a> {
    /// Returns the next key and its value.
    pub fn advance(&mut self) -> Option<(&[u8], &'a [u8])> {
        if self.at == self.page.len() {
            self.page = self.pages.next()?.1;
            self.at = 0;
        }
        let entry = entry_at(self.page, self.at)?;
        self.at = entry.span.end;
        self.key.truncate(entry.shared);
        self.key.extend_from_slice(entry.suffix);
        Some((&self.key, entry.value))
    }
}

fn put_entry(out: &mut Vec<u8>, shared: usize, suffix: &[u8], value: &[u8]) {
    for length in [shared, suffix.len(), value.len()] {
        put_varint(out, length as u64);
    }
    out.extend_from_slice(suffix);
    out.extend_from_slice(value);
}

fn entry_at(page: &[u8], at: usize) -> Option<Entry<'_>> {
    let mut rest = page.get(at..).filter(|rest| !rest.is_empty())?;
    let mut length = || usize::try_from(take_varint(&mut rest)).ok();
    let shared = length()?;
    let suffix_len = length()?;
    let value_len = length()?;

    let (suffix, rest) = rest.split_at_checked(suffix_len)?;
    let (value, rest) = rest.split_at_checked(value_len)?;
    Some(Entry { shared, suffix, value, span: at..page.len() - rest.len() })
}

fn common_prefix(one: &[u8], other: &[u8]) -> usize {
    one.iter().zip(other).take_while(|(one, other)| one == other).count()
}

/// Searches a page without rebuilding its keys.
fn find<'a>(page: &'a [u8], key: &[u8]) -> KeyPosition<'a> {
    // `matched` is the common prefix of `key` and the previous key, which is smaller.
    let mut at = 0;
    let mut matched = 0;
    while let Some(entry) = entry_at(page, at) {
        // A key that shares more than that with the previous key is smaller as well.
        if entry.shared <= matched {
            let rest = &key[entry.shared..];
            let same = common_prefix(entry.suffix, rest);
            match entry.suffix.get(same).cmp(&rest.get(same)) {
                std::cmp::Ordering::Less => matched = entry.shared + same,
                std::cmp::Ordering::Equal => return KeyPosition::Found(entry),
                std::cmp::Ordering::Greater => break,
            }
        }
        at = entry.span.end;
    }
    KeyPosition::Vacant(at, matched)
}

/// Replaces a part of a page, without keeping much spare capacity.
fn replace(page: &mut Vec<u8>, span: Range<usize>, with: &[u8]) {
    let before = page.len();
    let after = page.len() - span.len() + with.len();
    page.reserve_exact(after.saturating_sub(before));
    page.resize(before.max(after), 0);
    page.copy_within(span.end..before, span.start + with.len());
    page[span.start..span.start + with.len()].copy_from_slice(with);
    page.truncate(after);
    if page.capacity() > 2 * after {
        page.shrink_to_fit();
    }
}

/// Moves the upper half of a page into a new page, and returns that with its key. Returns `None` if
/// the page has fewer than two entries.
fn split(page: &mut Vec<u8>) -> Option<(Box<[u8]>, Vec<u8>)> {
    // Find the first entry of the upper page, and rebuild the key before it in `previous`. Advance
    // to the middle, but always past the first entry and never past the last one.
    let mut entry = entry_at(page, 0)?;
    let mut previous = Vec::new();
    while entry.span.start == 0
        || (entry.span.start < page.len() / 2 && entry.span.end < page.len())
    {
        previous.truncate(entry.shared);
        previous.extend_from_slice(entry.suffix);
        entry = entry_at(page, entry.span.end)?;
    }

    let key = [&previous[..entry.shared], entry.suffix].concat();
    let mut upper = Vec::with_capacity(page.len() - entry.span.start + entry.shared + 2);
    put_entry(&mut upper, 0, &key, entry.value);
    upper.extend_from_slice(&page[entry.span.end..]);
    *page = page[..entry.span.start].to_vec();

    // The key of the page is the shortest prefix that is greater than all keys of the lower page.
    let page_key = &key[..=common_prefix(&previous, &key)];
    Some((page_key.into(), upper))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packed_map_agrees_with_btree_map() {
        let mut state = 1_u64;
        let mut below = |limit: u64| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            usize::try_from((state >> 33) % limit).unwrap()
        };
        let mut map = PackedMap::default();
        let mut expected = BTreeMap::new();
        for step in 0..40_000 {
            let mut key: Vec<u8> = (0..below(8)).map(|_| b"\0ab"[below(3)]).collect();
            if below(100) == 0 {
                key.resize(1_500, b'a');
            }
            // The map grows and shrinks in turn.
            if below(10) < [8, 1][step / 10_000 % 2] {
                let value = vec![step.to_le_bytes()[0]; [0, 5, 20, 200][below(4)]];
                assert_eq!(map.insert(&key, &value), expected.insert(key.clone(), value));
            } else if below(2) == 0 {
                assert_eq!(map.remove(&key), expected.remove(&key));
            } else if let Some(next) = expected.range(key.clone()..).next().map(|(k, _)| k.clone())
            {
                assert_eq!(map.remove(&next), expected.remove(&next));
            }
            assert_eq!(map.get(&key), expected.get(&key).map(Vec::as_slice));
            assert_eq!(map.len(), expected.len());
            if step % 100 == 0 {
                let pages = map.pages.iter().map(|(key, page)| key.len() + page.len());
                assert_eq!(map.bytes, pages.sum::<usize>());
            }
            let mut cursor = map.seek(&key);
            let mut following = expected.range(key..).map(|(key, value)| (&key[..], &value[..]));
            for _ in 0..10 {
                assert_eq!(cursor.advance(), following.next());
            }
        }
    }

    #[test]
    fn packed_map_stores_common_prefixes_once() {
        let mut map = PackedMap::default();
        for number in 0..10_000 {
            map.insert(format!("factory/line/sensor/{number}").as_bytes(), b"");
        }
        let bytes: usize = map.pages.iter().map(|(key, page)| key.len() + page.capacity()).sum();
        assert!(bytes < 8 * map.len(), "{bytes} bytes");
    }

    #[test]
    fn varint_round_trips() {
        for value in [0, 127, 128, 1 << 40, u64::MAX] {
            let mut bytes = Vec::new();
            put_varint(&mut bytes, value);
            let mut rest = &bytes[..];
            assert_eq!((take_varint(&mut rest), rest.len()), (value, 0));
        }
    }
}
