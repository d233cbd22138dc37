//! Cursor-based pagination of lists.

use std::time::{Duration, Instant};

use admin_api::{LIMIT, LIMIT_MAX, Page, PageQuery};
use broker::Page as BrokerPage;
use bytes::Bytes;

use super::HttpError;
use super::cursors::CursorTable;

/// Maximum length of a `match` pattern in bytes.
const PATTERN_MAX: usize = 1024;
/// The encoded size of AMQP arguments at which a page ends. Their JSON form can take a hundred times
/// as much memory.
pub(super) const PAGE_ARGUMENT_BYTES: usize = 256 << 10;

/// Limits the work of one list request. A request that has spent its budget returns the items found
/// so far with a cursor, so a selective filter can yield a short or empty page.
#[derive(Debug)]
pub(super) struct ScanBudget {
    deadline: Instant,
    scanned: usize,
}

impl ScanBudget {
    /// The time for each 1,000 requested items.
    const TIME: Duration = Duration::from_millis(80);
    /// Number of objects that are scanned however long it takes, so that the pages of a small list
    /// do not depend on the load of the machine.
    const SCAN_MIN: usize = 10_000;

    /// Counts scanned objects. Returns `true` if the budget is spent.
    pub(super) fn spend(&mut self, scanned: usize) -> bool {
        self.scanned += scanned;
        self.scanned > Self::SCAN_MIN && Instant::now() >= self.deadline
    }
}

/// The pagination parameters of a request for the list at `path`.
#[derive(Debug)]
pub(super) struct PageRequest {
    pub(super) query: PageQuery,
    pub(super) path: String,
    pub(super) cursors: CursorTable,
}

/// The validated pagination parameters of a list request.
#[derive(Debug)]
pub(super) struct Paginator {
    /// The page starts after this key. An empty key selects the first page.
    pub(super) after: String,
    /// Maximum number of items.
    pub(super) limit: usize,
    pattern: Option<String>,
    path: String,
    cursors: CursorTable,
}

impl Paginator {
    /// Number of objects that are scanned while the broker's lock is held.
    const SCAN_BATCH: usize = 1_000;

    pub(super) fn of(PageRequest { query, path, cursors }: PageRequest) -> Result<Self, HttpError> {
        let limit = query.limit.unwrap_or(LIMIT);
        if !(1..=LIMIT_MAX).contains(&limit) {
            return Err(HttpError::invalid(format!("limit must be between 1 and {LIMIT_MAX}")));
        }
        if query.pattern.as_ref().is_some_and(|pattern| pattern.len() > PATTERN_MAX) {
            return Err(HttpError::invalid(format!(
                "match must not be longer than {PATTERN_MAX} bytes"
            )));
        }
        let after = cursors.resolve(&path, query.after.unwrap_or_default())?;
        Ok(Self { after, limit: limit as usize, pattern: query.pattern, path, cursors })
    }

    /// Returns an opaque cursor for a scanned key, which the caller may not be allowed to see.
    pub(super) fn opaque(&self, key: String) -> String {
        self.cursors.insert(&self.path, key)
    }

    /// Starts the budget for scanning this page.
    pub(super) fn budget(&self) -> ScanBudget {
        let thousands = u32::try_from(self.limit.div_ceil(1_000)).unwrap_or(1);
        ScanBudget { deadline: Instant::now() + ScanBudget::TIME * thousands, scanned: 0 }
    }

    pub(super) fn has_pattern(&self) -> bool {
        self.pattern.is_some()
    }

    /// Returns `true` if the key matches the pattern, regardless of the page's bounds.
    pub(super) fn matches(&self, key: &str) -> bool {
        self.pattern.as_ref().is_none_or(|pattern| is_match(pattern.as_bytes(), key.as_bytes()))
    }

    /// Parses `after` for a list with numeric keys.
    pub(super) fn number_after(&self) -> Result<u64, HttpError> {
        if self.after.is_empty() {
            return Ok(0);
        }
        self.after.parse().map_err(|_| {
            HttpError::invalid("after must be a number; pass the `next` value of the previous page")
        })
    }

    /// Builds a page from matching items, of which there are more than the limit.
    pub(super) fn cut<T>(&self, mut items: Vec<T>, key: impl Fn(&T) -> String) -> Page<T> {
        items.truncate(self.limit);
        let next = items.last().map(key);
        Page { items, next }
    }

    /// Builds a page from items in key order. Items before the page are skipped, and the iterator
    /// is not consumed beyond it.
    pub(super) fn page<T>(
        &self,
        items: impl Iterator<Item = T>,
        key: impl Fn(&T) -> &str,
    ) -> Page<T> {
        let matching =
            items.filter(|item| key(item) > self.after.as_str() && self.matches(key(item)));
        self.first(matching, |item| key(item).to_owned())
    }

    /// Builds a page from the first items, which are already filtered.
    pub(super) fn first<T>(
        &self,
        mut matching: impl Iterator<Item = T>,
        key: impl Fn(&T) -> String,
    ) -> Page<T> {
        let page: Vec<T> = matching.by_ref().take(self.limit).collect();
        let next = matching.next().and(page.last()).map(key);
        Page { items: page, next }
    }
}

impl Paginator {
    /// Builds a page from a list that is scanned in batches. `scan` receives the key to start after
    /// and the batch size. Other requests run between batches.
    pub(super) async fn collect<T>(
        &self,
        scan: impl FnMut(&[u8], usize) -> BrokerPage<T>,
        key: impl Fn(&T) -> String,
    ) -> Page<T> {
        self.collect_with_size(scan, key, |_| 0, usize::MAX).await
    }

    /// Like [`Self::collect`], but also ends the page after `max_bytes`.
    pub(super) async fn collect_with_size<T>(
        &self,
        mut scan: impl FnMut(&[u8], usize) -> BrokerPage<T>,
        key: impl Fn(&T) -> String,
        size: impl Fn(&T) -> usize,
        max_bytes: usize,
    ) -> Page<T> {
        let (mut items, mut bytes) = (Vec::new(), 0);
        let mut after = Bytes::copy_from_slice(self.after.as_bytes());
        let mut budget = self.budget();
        loop {
            let part = scan(&after, Self::SCAN_BATCH);
            for item in part.items.into_iter().filter(|item| self.matches(&key(item))) {
                if items.len() == self.limit || bytes >= max_bytes {
                    let next = items.last().map(&key);
                    return Page { items, next };
                }
                bytes += size(&item);
                items.push(item);
            }
            let Some(next) = part.next else { return Page { items, next: None } };
            after = next;
            if budget.spend(Self::SCAN_BATCH) {
                let next = self.opaque(String::from_utf8_lossy(&after).into_owned());
                return Page { items, next: Some(next) };
            }
            tokio::task::yield_now().await;
        }
    }
}

/// Matches a glob in which `*` is any sequence of bytes and `\` escapes the next byte. The time is
/// at most the product of both lengths.
pub(super) fn is_match(pattern: &[u8], name: &[u8]) -> bool {
    let (mut at, mut pos) = (0, 0);
    // The position from which to retry if the last star must match one more byte.
    let mut star = None;
    while pos < name.len() {
        let (literal, width) = match pattern.get(at..) {
            Some([b'*', ..]) => {
                star = Some((at + 1, pos));
                at += 1;
                continue;
            }
            Some([b'\\', byte, ..]) => (Some(byte), 2),
            Some([byte, ..]) => (Some(byte), 1),
            Some([]) | None => (None, 0),
        };
        if literal == Some(&name[pos]) {
            at += width;
            pos += 1;
        } else if let Some((after, from)) = star {
            star = Some((after, from + 1));
            at = after;
            pos = from + 1;
        } else {
            return false;
        }
    }
    pattern[at..].iter().all(|byte| *byte == b'*')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn window(after: &str, limit: usize, pattern: Option<&str>) -> Paginator {
        let (path, cursors) = Default::default();
        Paginator {
            after: after.to_owned(),
            limit,
            pattern: pattern.map(str::to_owned),
            path,
            cursors,
        }
    }

    #[test]
    fn pages_continue_after_cursor_until_end() {
        let all = ["a", "b", "c", "d"];
        let page = |after, limit| window(after, limit, None).page(all.iter(), |item| item);
        assert_eq!(page("", 2), Page { items: vec![&"a", &"b"], next: Some("b".to_owned()) });
        assert_eq!(page("b", 2), Page { items: vec![&"c", &"d"], next: None });
        assert_eq!(page("bb", 1), Page { items: vec![&"c"], next: Some("c".to_owned()) });
        assert_eq!(page("d", 9), Page { items: vec![], next: None });
        let some = window("", 1, Some("*d")).page(all.iter(), |item| item);
        assert_eq!(some, Page { items: vec![&"d"], next: None });
    }

    #[test]
    fn budget_ends_only_after_deadline_and_minimum_scan() {
        let mut late = ScanBudget { deadline: Instant::now(), scanned: 0 };
        assert!(!late.spend(ScanBudget::SCAN_MIN) && late.spend(1));
        let deadline = Instant::now() + Duration::from_secs(3600);
        assert!(!ScanBudget { deadline, scanned: 0 }.spend(1_000_000));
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
            let found = is_match(pattern.as_bytes(), name.as_bytes());
            assert_eq!(found, expected, "{pattern} {name}");
        }
    }
}
