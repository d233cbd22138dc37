//! Pages of lists.

use admin_api::{LIMIT, LIMIT_MAX, Page, PageQuery};
use broker::Page as BrokerPage;
use bytes::Bytes;

use super::HttpError;
use super::content::RESPONSE_BYTES_MAX;

/// Longest pattern, in bytes.
const PATTERN_MAX: usize = 1024;

/// Which part of a list is wanted, in its limits.
#[derive(Debug)]
pub(super) struct Paginator {
    /// The keys of the items come after this one; empty: from the start.
    pub(super) after: String,
    /// Most items.
    pub(super) limit: usize,
    pattern: Option<String>,
}

impl Paginator {
    /// Objects that are looked at under one lock.
    const SCAN_BATCH: usize = 1_000;
    /// Looks for one page; a page of a pattern that matches little may be short, or empty.
    pub(super) const ROUNDS: usize = 100;

    pub(super) fn of(query: PageQuery) -> Result<Self, HttpError> {
        let limit = query.limit.unwrap_or(LIMIT);
        if !(1..=LIMIT_MAX).contains(&limit) {
            return Err(HttpError::invalid(format!("limit is 1 to {LIMIT_MAX}")));
        }
        if query.pattern.as_ref().is_some_and(|pattern| pattern.len() > PATTERN_MAX) {
            return Err(HttpError::invalid(format!("match has at most {PATTERN_MAX} bytes")));
        }
        let after = query.after.unwrap_or_default();
        Ok(Self { after, limit: limit as usize, pattern: query.pattern })
    }

    /// Whether an item of this key is meant, but for where the page begins and ends.
    pub(super) fn matches(&self, key: &str) -> bool {
        self.pattern.as_ref().is_none_or(|pattern| is_match(pattern.as_bytes(), key.as_bytes()))
    }

    /// The key that the page comes after, where keys are numbers.
    pub(super) fn number_after(&self) -> Result<u64, HttpError> {
        if self.after.is_empty() {
            return Ok(0);
        }
        self.after.parse().map_err(|_| HttpError::invalid("after is a number: `next` of a page"))
    }

    /// The page out of items that are wanted, one more than it may have.
    pub(super) fn cut<T>(&self, mut items: Vec<T>, key: impl Fn(&T) -> String) -> Page<T> {
        items.truncate(self.limit);
        let next = items.last().map(key);
        Page { items, next }
    }

    /// The page out of a list whose items come in the order of their keys. Items before the page
    /// may be in it; nothing after the page is looked at.
    pub(super) fn page<T>(
        &self,
        items: impl Iterator<Item = T>,
        key: impl Fn(&T) -> &str,
    ) -> Page<T> {
        let wanted =
            items.filter(|item| key(item) > self.after.as_str() && self.matches(key(item)));
        self.first(wanted, |item| key(item).to_owned())
    }

    /// The page that the wanted items begin with.
    pub(super) fn first<T>(
        &self,
        mut wanted: impl Iterator<Item = T>,
        key: impl Fn(&T) -> String,
    ) -> Page<T> {
        let page: Vec<T> = wanted.by_ref().take(self.limit).collect();
        let next = wanted.next().and(page.last()).map(key);
        Page { items: page, next }
    }
}

impl Paginator {
    /// The page out of a list that is looked at part by part; `look` is told behind what to begin,
    /// and how many objects to look at. Other requests have their turn between the parts.
    pub(super) async fn collect<T>(
        &self,
        scan: impl FnMut(&[u8], usize) -> BrokerPage<T>,
        key: impl Fn(&T) -> String,
    ) -> Page<T> {
        self.collect_with_size(scan, key, |_| 0).await
    }

    /// The same of items that are large: the page ends after [`ANSWER_BYTES`] of them.
    pub(super) async fn collect_with_size<T>(
        &self,
        mut scan: impl FnMut(&[u8], usize) -> BrokerPage<T>,
        key: impl Fn(&T) -> String,
        size: impl Fn(&T) -> usize,
    ) -> Page<T> {
        let (mut items, mut bytes) = (Vec::new(), 0);
        let mut after = Bytes::copy_from_slice(self.after.as_bytes());
        for _ in 0..Self::ROUNDS {
            let part = scan(&after, Self::SCAN_BATCH);
            for item in part.items.into_iter().filter(|item| self.matches(&key(item))) {
                if items.len() == self.limit || bytes >= RESPONSE_BYTES_MAX {
                    let next = items.last().map(&key);
                    return Page { items, next };
                }
                bytes += size(&item);
                items.push(item);
            }
            let Some(next) = part.next else { return Page { items, next: None } };
            after = next;
            tokio::task::yield_now().await;
        }
        Page { items, next: Some(String::from_utf8_lossy(&after).into_owned()) }
    }
}

/// `*` is any run of bytes, `\` takes the next one as it is. The time is the product of both lengths
/// at most.
fn is_match(pattern: &[u8], name: &[u8]) -> bool {
    let (mut at, mut pos) = (0, 0);
    // Where to go on if the last star is to take one byte more.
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
        Paginator { after: after.to_owned(), limit, pattern: pattern.map(str::to_owned) }
    }

    #[test]
    fn pages_follow_each_other_until_the_end() {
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
    fn a_star_is_any_run() {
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
