//! Filters, sorts and counts a list in one pass, and keeps only the items up to the end of one page.
//!
//! The caller scans its list in batches and offers the items without the broker's lock, because one
//! match of a pattern can take a millisecond. [`Fields`] names the figures by which a list sorts.

use std::borrow::Cow;

use security::NameRegex;

use crate::ranking::Ranking;

/// Describes the items of a list.
#[derive(Debug)]
pub struct Fields<T> {
    /// Returns the text to which the filters apply.
    pub name: fn(&T) -> Cow<'_, str>,
    /// Returns a numeric field by its name in the API, or `None` if there is no such field.
    pub figure: fn(&T, &str) -> Option<u64>,
    /// Returns the size that counts against [`PageSpec::max_bytes`].
    pub bytes: fn(&T) -> usize,
}

impl<T> Fields<T> {
    /// Describes small items that have no figures.
    pub const fn named(name: fn(&T) -> Cow<'_, str>) -> Self {
        Self { name, figure: |_, _| None, bytes: |_| 0 }
    }
}

/// The order of a list. Equal items keep the order of the scan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SortOrder {
    /// The figure, or `None` for the position in the scan.
    pub field: Option<String>,
    /// `true` if the highest value is first.
    pub is_descending: bool,
}

/// Selects one page.
#[derive(Clone, Debug, Default)]
pub struct PageSpec {
    /// A pattern of [`matches_glob`] for the names.
    pub glob: Option<String>,
    /// An expression for the names.
    pub regex: Option<NameRegex>,
    /// With an order, the whole list is scanned. Without one, the scan ends after the page.
    pub order: Option<SortOrder>,
    /// The number of matching items before the page of a sorted list.
    pub skipped: usize,
    /// The page ends with the item that reaches this size.
    pub max_bytes: usize,
}

impl PageSpec {
    /// Returns `true` if a name passes the filters.
    pub fn matches(&self, name: &str) -> bool {
        self.glob.as_ref().is_none_or(|glob| matches_glob(glob.as_bytes(), name.as_bytes()))
            && self.regex.as_ref().is_none_or(|regex| regex.is_match(name.as_bytes()))
    }

    /// Returns the number of items before the page that must be held in memory.
    pub fn held(&self) -> usize {
        if self.order == Some(SortOrder::default()) { 0 } else { self.skipped }
    }
}

/// The items of a list have no figure with this name.
#[derive(Debug, PartialEq, Eq)]
pub struct UnknownField(pub String);

/// Builds one page.
#[derive(Debug)]
pub struct Pager<'a, T> {
    spec: &'a PageSpec,
    fields: Fields<T>,
    limit: usize,
    /// The number of first items that are before the page, whatever follows them.
    dropped: usize,
    ranking: Ranking<(u64, usize), T>,
    added: usize,
    /// The size of the added items, unless the list is sorted.
    bytes: usize,
    is_full: bool,
    /// The number of counted items.
    pub total: usize,
    /// The number of those whose name matches.
    pub matched: usize,
}

impl<'a, T> Pager<'a, T> {
    /// Starts a page of at most `limit` items.
    pub fn new(spec: &'a PageSpec, fields: Fields<T>, limit: usize) -> Self {
        Self {
            spec,
            fields,
            limit,
            dropped: spec.skipped - spec.held(),
            // One more item shows whether another page follows.
            ranking: Ranking::new(spec.held() + limit + 1),
            added: 0,
            bytes: 0,
            is_full: false,
            total: 0,
            matched: 0,
        }
    }

    /// Returns `true` if the rest of the list cannot change the result.
    pub fn is_full(&self) -> bool {
        self.is_full
    }

    /// Counts an item, and returns `true` if its name matches.
    pub fn count(&mut self, item: &T) -> bool {
        let has_filter = self.spec.glob.is_some() || self.spec.regex.is_some();
        let is_match = !has_filter || self.spec.matches(&(self.fields.name)(item));
        self.total += 1;
        if is_match {
            self.matched += 1;
        }
        is_match
    }

    /// Returns the sort key of an item: its figure, and its position in the scan to break ties.
    fn rank(&self, item: &T) -> Result<(u64, usize), UnknownField> {
        let Some(order) = &self.spec.order else { return Ok((0, self.added)) };
        let figure = match &order.field {
            Some(field) => {
                (self.fields.figure)(item, field).ok_or_else(|| UnknownField(field.clone()))?
            }
            None => self.added as u64,
        };
        Ok((if order.is_descending { !figure } else { figure }, self.added))
    }

    /// Returns `false` if an item would come after the page.
    pub fn admits(&self, item: &T) -> bool {
        self.rank(item).ok().is_none_or(|rank| self.ranking.admits(&rank))
    }

    /// Adds an item for which [`Self::count`] has returned `true`.
    ///
    /// # Errors
    ///
    /// Returns [`UnknownField`] if the item lacks the figure of the order.
    pub fn add(&mut self, item: T) -> Result<(), UnknownField> {
        if self.spec.order.is_none() {
            self.is_full = self.added >= self.limit || self.bytes >= self.spec.max_bytes;
            self.bytes += (self.fields.bytes)(&item);
        }
        if self.added >= self.dropped {
            self.ranking.offer(self.rank(&item)?, item);
        }
        self.added += 1;
        Ok(())
    }

    /// Returns the items of the page, and `true` if another item follows.
    pub fn finish(self) -> (Vec<T>, bool) {
        let mut items = Vec::new();
        let mut bytes = 0;
        for item in self.ranking.into_items().into_iter().skip(self.spec.held()) {
            if items.len() == self.limit || bytes >= self.spec.max_bytes {
                return (items, true);
            }
            bytes += (self.fields.bytes)(&item);
            items.push(item);
        }
        (items, false)
    }
}

/// Matches a glob in which `*` is any sequence of bytes and `\` escapes the next byte. The time is
/// at most the product of both lengths.
pub fn matches_glob(pattern: &[u8], name: &[u8]) -> bool {
    let mut pattern_pos = 0;
    let mut name_pos = 0;
    // The position after the last star, and the end of the bytes that it matches in the name.
    let mut last_star = None;
    while name_pos < name.len() {
        let (literal, width) = match pattern.get(pattern_pos..) {
            Some([b'*', ..]) => {
                pattern_pos += 1;
                last_star = Some((pattern_pos, name_pos));
                continue;
            }
            Some([b'\\', byte, ..]) => (Some(byte), 2),
            Some([byte, ..]) => (Some(byte), 1),
            Some([]) | None => (None, 0),
        };

        if literal == Some(&name[name_pos]) {
            pattern_pos += width;
            name_pos += 1;
        } else if let Some((after_star, matched_end)) = last_star {
            // Backtrack, and let the last star match one more byte.
            pattern_pos = after_star;
            name_pos = matched_end + 1;
            last_star = Some((pattern_pos, name_pos));
        } else {
            return false;
        }
    }

    pattern[pattern_pos..].iter().all(|byte| *byte == b'*')
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a page of two items, whether another follows, and the number of scanned items.
    fn page(spec: &PageSpec) -> (Vec<u64>, bool, usize) {
        let fields: Fields<u64> = Fields {
            name: |item| item.to_string().into(),
            figure: |item, _| Some(item / 10),
            bytes: |_| 1,
        };
        let mut pager = Pager::new(spec, fields, 2);
        for item in [21, 10, 31, 20, 41] {
            if !pager.is_full() && pager.count(&item) {
                pager.add(item).unwrap();
            }
        }
        let total = pager.total;
        let (items, has_more) = pager.finish();
        (items, has_more, total)
    }

    #[test]
    fn unsorted_scan_ends_one_item_after_the_page() {
        let spec = PageSpec { max_bytes: 9, ..PageSpec::default() };
        assert_eq!(page(&spec), (vec![21, 10], true, 3));
        assert_eq!(page(&PageSpec { max_bytes: 1, ..spec.clone() }), (vec![21], true, 2));
        assert_eq!(page(&PageSpec { glob: Some("*0".into()), ..spec }), (vec![10, 20], false, 5));
    }

    #[test]
    fn sorted_page_covers_the_whole_list_and_keeps_the_order_of_equal_items() {
        let sorted = |field: Option<&str>, is_descending, skipped| {
            let order = Some(SortOrder { field: field.map(str::to_owned), is_descending });
            page(&PageSpec { order, skipped, max_bytes: 9, ..PageSpec::default() })
        };
        assert_eq!(sorted(Some("tens"), false, 1), (vec![21, 20], true, 5));
        assert_eq!(sorted(Some("tens"), true, 2), (vec![21, 20], true, 5));
        assert_eq!(sorted(None, false, 3), (vec![20, 41], false, 5));
        assert_eq!(sorted(None, true, 3), (vec![10, 21], false, 5));
    }

    #[test]
    fn glob_star_matches_any_sequence() {
        let cases = [
            ("", "", true),
            ("*", "", true),
            ("a*c", "abbc", true),
            ("a*c", "abcb", false),
            ("*ab*ab", "abaabab", true),
            ("*a", "", false),
            ("a", "ab", false),
            ("\\*", "*", true),
            ("\\*", "a", false),
            ("a\\", "a\\", true),
        ];
        for (pattern, name, expected) in cases {
            let found = matches_glob(pattern.as_bytes(), name.as_bytes());
            assert_eq!(found, expected, "{pattern} {name}");
        }
    }
}
