//! An ordered map keyed by subject that can be scanned by filter and in pages, and the steps
//! of that scan for other sorted collections.
//!
//! Keys are ordered by token: a subject is followed by its whole subtree and then by its next
//! sibling. The matches of a filter therefore lie in ranges, and a scan seeks past the ranges that
//! cannot match:
//!
//! ```text
//! filter +/temp      a/hum  a/temp  a/wind  a/x  b/hum  b/temp
//!                    |----->|------------------->|------>|
//! ```

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::collections::btree_map::Range;
use std::ops::Bound;

use bytes::{BufMut, BytesMut};

use crate::filter::{Filter, Level, WildcardScope};
use crate::subject::{INBOX, SITE_REPLIES, Subject, Tokens, is_inbox, is_private, is_site_reply};

/// The bytes of subject and filter that count as one more visit towards a scan limit.
const VISIT_BYTES: usize = 512;

/// A map from [`Subject`] to `V`, in the order of tokens.
#[derive(Clone, Debug, smart_default::SmartDefault)]
pub struct SubjectTree<V> {
    map: BTreeMap<OrderedSubject, V>,
}

impl<V> SubjectTree<V> {
    /// Creates an empty map.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the number of subjects.
    #[must_use]
    pub fn len(&self) -> usize {
        self.map.len()
    }

    /// Returns `true` if the map is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.map.is_empty()
    }

    /// Sets the value of a subject and returns the previous value. The subject's bytes are copied.
    pub fn insert(&mut self, subject: &Subject, value: V) -> Option<V> {
        if let Some(existing) = self.get_mut(subject) {
            return Some(std::mem::replace(existing, value));
        }
        self.map.insert(OrderedSubject(subject.detached()), value)
    }

    /// Removes a subject and returns its value.
    pub fn remove(&mut self, subject: &Subject) -> Option<V> {
        self.map.remove(subject as &dyn LookupKey)
    }

    /// Returns the value of a subject.
    #[must_use]
    pub fn get(&self, subject: &Subject) -> Option<&V> {
        self.map.get(subject as &dyn LookupKey)
    }

    /// Returns a mutable reference to the value of a subject.
    pub fn get_mut(&mut self, subject: &Subject) -> Option<&mut V> {
        self.map.get_mut(subject as &dyn LookupKey)
    }

    /// Iterates over all entries in order.
    pub fn iter(&self) -> impl Iterator<Item = (&Subject, &V)> {
        self.map.iter().map(|(key, value)| (&key.0, value))
    }

    /// Iterates in order over the entries that match `filter`, starting after `after`.
    ///
    /// To paginate, use `.take(n)` and pass the last subject of a page as `after`. This remains
    /// correct if entries are inserted or removed between pages. Each seek takes O(log n), and
    /// there is at most one per prefix that the filter can match. Below a `#` that is not the last
    /// level, every subject is visited.
    pub fn matching(&self, filter: &Filter, after: Option<&Subject>) -> Matching<'_, V> {
        let start = OrderedSubject(first_reachable(filter));
        let range = match after.map(|after| OrderedSubject(after.clone())) {
            Some(after) if after >= start => {
                self.map.range((Bound::Excluded(after), Bound::Unbounded))
            }
            Some(_) | None => self.map.range(start..),
        };
        let filter = filter.clone();
        Matching { map: &self.map, range, filter, done: false }
    }
}

/// The iterator returned by [`SubjectTree::matching`].
#[derive(Debug)]
pub struct Matching<'a, V> {
    map: &'a BTreeMap<OrderedSubject, V>,
    range: Range<'a, OrderedSubject, V>,
    filter: Filter,
    done: bool,
}

impl<'a, V> Iterator for Matching<'a, V> {
    type Item = (&'a Subject, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        while !self.done {
            let found = self.step();
            if found.is_some() {
                return found;
            }
        }
        None
    }
}

impl<'a, V> Matching<'a, V> {
    /// Visits the next subject and returns its entry if it matches.
    fn step(&mut self) -> Option<(&'a Subject, &'a V)> {
        let Some((key, value)) = self.range.next() else {
            self.done = true;
            return None;
        };

        match scan_action(&self.filter, key.0.as_bytes()) {
            ScanAction::Match => return Some((&key.0, value)),
            ScanAction::Next => {}
            ScanAction::Seek(to) => {
                let to = OrderedSubject(to);
                if to > *key {
                    self.range = self.map.range(to..);
                }
            }
            ScanAction::End => self.done = true,
        }
        None
    }
}

impl<V> std::iter::FusedIterator for Matching<'_, V> {}

/// Returns how much the visit of a subject counts towards a scan limit.
#[must_use]
pub fn visit_cost(filter: &Filter, subject: &[u8]) -> usize {
    1 + (filter.text().len() + subject.len()) / VISIT_BYTES
}

/// The action that a scan takes after visiting a subject.
#[derive(Debug)]
pub enum ScanAction {
    /// The subject matches.
    Match,
    /// The subject does not match, but the next one might.
    Next,
    /// No subject before this seek key matches. A key that does not lie ahead must be ignored.
    Seek(Subject),
    /// No later subject matches.
    End,
}

/// Returns the action after visiting the subject with the canonical form `text`.
#[must_use]
pub fn scan_action(filter: &Filter, text: &[u8]) -> ScanAction {
    let scope = filter.scope();
    if scope != WildcardScope::All && is_private(text) {
        // Skip all subjects that begin with `$`. The next byte in ASCII is `%`.
        return ScanAction::Seek(seek_key(b"%", b""));
    }
    if scope != WildcardScope::All && is_site_reply(text) {
        return skip_subtree(SITE_REPLIES);
    }
    if scope == WildcardScope::Public && is_inbox(text) {
        return skip_subtree(INBOX);
    }

    let mut levels = filter.levels();
    let mut tokens = Tokens::of(text);
    // The prefix of `text` that the levels have matched so far.
    let mut matched: Option<&[u8]> = None;
    // The prefix that ends with the last token that a wildcard has matched.
    let mut wildcard_prefix: Option<&[u8]> = None;
    loop {
        let level = levels.next();
        if level == Some(Level::Any) {
            // A `#` before further levels can match any number of tokens, so no seek is possible.
            return match levels.next() {
                None => ScanAction::Match,
                Some(_) if filter.matches_canonical(text) => ScanAction::Match,
                Some(_) => ScanAction::Next,
            };
        }

        let Some(token) = tokens.next() else {
            // The subject ends here. If the filter goes on, only subjects below it can match.
            return match level {
                None => ScanAction::Match,
                Some(Level::Literal(literal)) => ScanAction::Seek(child(matched, literal)),
                Some(Level::One | Level::Any) => ScanAction::Next,
            };
        };

        // This is `text` up to the end of `token`, without the separator after it.
        let through_token = match tokens.rest() {
            Some(rest) => text.get(..text.len() - rest.len() - 1).unwrap_or(text),
            None => text,
        };
        // If the subject sorts before the wanted literal, seek to that literal. If it sorts after
        // it or is longer than the filter, seek to the next token for the last wildcard.
        match level {
            None => return advance_wildcard(wildcard_prefix),
            Some(Level::Literal(literal)) => match token.cmp(literal) {
                Ordering::Equal => {}
                Ordering::Less => return ScanAction::Seek(child(matched, literal)),
                Ordering::Greater => return advance_wildcard(wildcard_prefix),
            },
            Some(Level::One | Level::Any) => wildcard_prefix = Some(through_token),
        }
        matched = Some(through_token);
    }
}

/// Seeks to the next token for the last wildcard, after the scan has passed all matches below the
/// current one. Without a wildcard, no match remains.
#[inline]
fn advance_wildcard(wildcard_prefix: Option<&[u8]>) -> ScanAction {
    wildcard_prefix.map_or(ScanAction::End, skip_subtree)
}

/// Returns the seek key of the first subject that the filter can match.
#[must_use]
pub fn first_reachable(filter: &Filter) -> Subject {
    let mut prefix: Option<Subject> = None;
    for level in filter.levels() {
        match level {
            Level::Literal(literal) => {
                prefix = Some(child(prefix.as_ref().map(Subject::as_bytes), literal));
            }
            Level::One | Level::Any => break,
        }
    }
    prefix.unwrap_or_default()
}

/// Returns the seek key of `token` below `prefix`.
fn child(prefix: Option<&[u8]>, token: &[u8]) -> Subject {
    match prefix {
        None => seek_key(token, b""),
        Some(prefix) => {
            let mut under = BytesMut::with_capacity(prefix.len() + 1 + token.len());
            under.put_slice(prefix);
            under.put_u8(b'/');
            seek_key_from(under, token)
        }
    }
}

/// Seeks past `prefix` and its subtree. No token contains NUL, so appending 0x01 gives the lowest
/// possible later key.
fn skip_subtree(prefix: &[u8]) -> ScanAction {
    ScanAction::Seek(seek_key(prefix, b"\x01"))
}

/// Returns the position after the canonical `prefix` and all subjects below it, and before its next
/// sibling. It is not a valid subject and is meant only as the `after` of a scan.
#[must_use]
pub fn subtree_end(prefix: &[u8]) -> Subject {
    // UTF-8 never contains 0xFF.
    seek_key(prefix, b"/\xff")
}

fn seek_key(start: &[u8], end: &[u8]) -> Subject {
    seek_key_from(BytesMut::from(start), end)
}

fn seek_key_from(mut start: BytesMut, end: &[u8]) -> Subject {
    start.put_slice(end);
    Subject::from_seek_key(start.freeze())
}

/// A subject ordered by token, which is byte order with `/` sorted before every other byte.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OrderedSubject(pub Subject);

impl Ord for OrderedSubject {
    fn cmp(&self, other: &Self) -> Ordering {
        compare(self.0.as_bytes(), other.0.as_bytes())
    }
}

impl PartialOrd for OrderedSubject {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// A borrowed map key, so that lookups do not clone the subject.
trait LookupKey {
    fn bytes(&self) -> &[u8];
}

impl LookupKey for OrderedSubject {
    fn bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }
}

impl LookupKey for Subject {
    fn bytes(&self) -> &[u8] {
        self.as_bytes()
    }
}

impl<'a> Borrow<dyn LookupKey + 'a> for OrderedSubject {
    fn borrow(&self) -> &(dyn LookupKey + 'a) {
        self
    }
}

impl Ord for dyn LookupKey + '_ {
    fn cmp(&self, other: &Self) -> Ordering {
        compare(self.bytes(), other.bytes())
    }
}

impl PartialOrd for dyn LookupKey + '_ {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for dyn LookupKey + '_ {
    fn eq(&self, other: &Self) -> bool {
        self.bytes() == other.bytes()
    }
}

impl Eq for dyn LookupKey + '_ {}

/// Compares two canonical forms or seek keys in the order of [`OrderedSubject`].
#[must_use]
pub fn compare(ours: &[u8], theirs: &[u8]) -> Ordering {
    // Neighboring keys share long prefixes, so skip the common prefix eight bytes at a time.
    let steps = ours.as_chunks::<8>().0.iter().zip(theirs.as_chunks::<8>().0);
    let same = 8 * steps.take_while(|(our, their)| our == their).count();
    match ours[same..].iter().zip(&theirs[same..]).find(|(our, their)| our != their) {
        Some((our, their)) => rank(*our).cmp(&rank(*their)),
        None => ours.len().cmp(&theirs.len()),
    }
}

/// Sorts `/` before every byte that a token can contain.
fn rank(byte: u8) -> u8 {
    if byte == b'/' { 0 } else { byte }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    /// Counts the subjects that a scan visits in a tree of `x/N/y` and `x/N/z/1..5`, for N below
    /// 1,000.
    fn visited_subjects(filter: &'static str) -> usize {
        let mut tree = SubjectTree::new();
        for n in 0..1_000 {
            for leaf in ["y", "z/1", "z/2", "z/3", "z/4", "z/5"] {
                let text = Bytes::from(format!("x/{n}/{leaf}"));
                tree.insert(&Subject::from_canonical(text).unwrap(), n);
            }
        }
        let filter = Filter::mqtt(&Bytes::from_static(filter.as_bytes())).unwrap();
        let mut matching = tree.matching(&filter, None);
        let mut count = 0;
        while !matching.done {
            matching.step();
            count += 1;
        }
        count
    }

    #[test]
    fn scan_limit_counts_long_subjects_several_times() {
        let all = Filter::everything(WildcardScope::All);
        assert_eq!(visit_cost(&all, &[b'0'; 9 * VISIT_BYTES]), 10);
    }

    #[test]
    fn matching_skips_subtrees_outside_the_filter() {
        assert_eq!(visited_subjects("x/777/y"), 2, "the match and the subject that ends the scan");
        assert_eq!(visited_subjects("x/777/#"), 7);
        assert_eq!(visited_subjects("y/#"), 1);
        assert_eq!(visited_subjects("x/+/y"), 2_001, "the match and one sibling per prefix");
        assert_eq!(visited_subjects("x/+/z/5"), 3_001, "one seek per literal token");
        assert_eq!(visited_subjects("+"), 2);
    }
}
