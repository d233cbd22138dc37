//! The subscription index: finds the items of all filters that match a subject.
//!
//! Filters without wildcards are looked up by the hash of the subject. The others are paths in a
//! trie of levels. There is one trie per [`WildcardScope`], so that private subjects and reply
//! inboxes never reach the wildcards that must not match them.
//!
//! ```text
//! subject --hash--> literal filters
//!         \-walk--> tries: All, Inboxes (no $..., no _sync), Public (no _INBOX either)
//!                   node: literal children | one (+) | any (#) | items that end here
//! ```
//!
//! Outside of `#`, a walk visits each node at most once. Below a `#` that is not the last level,
//! the walk simulates an NFA over the set of active nodes, so a filter that matches in several ways
//! is evaluated and reported once. The depth is bounded by
//! [`SUBJECT_LEVELS_MAX`](crate::subject::SUBJECT_LEVELS_MAX).

use std::hash::BuildHasher;

use foldhash::fast::FixedState;
use hashbrown::HashSet;

use crate::budget::{heap_bytes, slot_bytes};
use crate::filter::{Filter, Level, Levels, WildcardScope};
use crate::sharded::{ShardedMap, ShardedTable};
use crate::small_set::SmallSet;
use crate::sorted_set::SortedSet;
use crate::subject::Subject;

/// Maximum number of literal children that a node stores in a list instead of a hash table.
const LINEAR_CHILDREN_MAX: usize = 8;

/// The items of one filter.
#[derive(Debug)]
pub enum Items<'a, T> {
    /// A few items in unspecified order.
    Few(&'a [T]),
    /// Any number of items.
    Many(&'a SortedSet<T>),
}

impl<'a, T> Items<'a, T> {
    /// Calls `visit` for each item.
    pub fn for_each(self, visit: impl FnMut(&'a T)) {
        match self {
            Self::Few(items) => items.iter().for_each(visit),
            Self::Many(set) => set.iter().for_each(visit),
        }
    }
}

/// A set of (filter, item) pairs that is queried by subject.
///
/// The order of matches is unspecified, but deterministic for a given seed and sequence of
/// insertions and removals.
#[derive(Debug)]
pub struct FilterIndex<T> {
    literals: ShardedMap<Box<[u8]>, SmallSet<T>, FixedState>,
    /// Filters that begin with a literal token and have a wildcard later, and those of
    /// [`WildcardScope::All`].
    all: Node<T>,
    inboxes: Node<T>,
    public: Node<T>,
    len: usize,
    /// The approximate heap memory in bytes.
    memory: usize,
    hasher: FixedState,
}

impl<T> Default for FilterIndex<T> {
    fn default() -> Self {
        Self::seeded(0)
    }
}

impl<T> FilterIndex<T> {
    /// Creates an empty index. Keep `seed` secret from clients to prevent hash flooding.
    #[must_use]
    pub fn seeded(seed: u64) -> Self {
        let hasher = FixedState::with_seed(seed);
        Self {
            literals: ShardedMap::with_hasher(hasher.clone()),
            all: Node::default(),
            inboxes: Node::default(),
            public: Node::default(),
            len: 0,
            memory: 0,
            hasher,
        }
    }

    /// Returns the number of pairs.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns `true` if the index is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the approximate heap memory of the index in bytes, without that of the items.
    #[must_use]
    pub fn memory(&self) -> usize {
        self.memory
    }

    /// Returns an upper bound on the growth of [`FilterIndex::memory`] when a pair with this filter
    /// is inserted.
    #[must_use]
    pub fn memory_bound(filter: &Filter) -> usize {
        let path = if filter.is_literal() {
            literal_bytes::<T>(filter.text())
        } else {
            filter.levels().map(node_bytes::<T>).sum()
        };
        path + item_bytes::<T>()
    }

    /// Calls `report` once for each pair whose filter matches `subject`.
    ///
    /// An item that is stored under two matching filters is reported twice.
    pub fn matches<'a>(&'a self, subject: &Subject, mut report: impl FnMut(&'a T)) {
        self.matching_filters(subject, |items| items.for_each(&mut report));
    }

    /// Like [`Self::matching_filters`], but only for the filter that has no wildcard.
    pub fn matching_literal<'a>(&'a self, subject: &Subject, mut report: impl FnMut(Items<'a, T>)) {
        if let Some(members) = self.literals.get(subject.as_bytes()) {
            members.report(&mut report);
        }
    }

    /// Calls `report` once with the items of each filter that matches `subject`. The time does not
    /// depend on the number of items.
    pub fn matching_filters<'a>(&'a self, subject: &Subject, mut report: impl FnMut(Items<'a, T>)) {
        self.matching_literal(subject, &mut report);
        if self.all.is_empty() && self.inboxes.is_empty() && self.public.is_empty() {
            return;
        }

        let mut tokens = Vec::with_capacity(16);
        tokens.extend(subject.tokens().map(|token| Token::new(token, &self.hasher)));
        walk(&self.all, &tokens, &self.hasher, &mut report);
        if !subject.is_private() && !subject.is_site_reply() {
            walk(&self.inboxes, &tokens, &self.hasher, &mut report);
            if !subject.is_inbox() {
                walk(&self.public, &tokens, &self.hasher, &mut report);
            }
        }
    }

    /// Reports the [`filter_key`] of each filter that matches `subject`. It can also report the keys of
    /// filters that do not match because of their scope or of their levels after a `#`.
    /// A key is a hash of the levels of a filter, computed with the hasher `keys`.
    pub fn matching_keys(
        &self,
        subject: &Subject,
        keys: &impl BuildHasher,
        report: &mut dyn FnMut(u64),
    ) {
        if self.literals.get(subject.as_bytes()).is_some() {
            report(keys.hash_one(subject.as_bytes()));
        }

        let tokens: Vec<&[u8]> = subject.tokens().collect();
        // Each pending node has the number of tokens and the key of the levels that lead to it.
        let mut pending: Vec<(&Node<T>, usize, u64)> =
            vec![(&self.all, 0, 0), (&self.inboxes, 0, 0), (&self.public, 0, 0)];
        while let Some((node, depth, key)) = pending.pop() {
            // A key ends at the first `#`, so the nodes below that need no visit.
            if node.any.is_some() {
                report(extend_key(key, Level::Any, keys));
            }

            let Some(&token) = tokens.get(depth) else {
                if !node.items.is_empty() {
                    report(key);
                }
                continue;
            };
            if let Some(child) = node.children.get(Token::new(token, &self.hasher)) {
                pending.push((child, depth + 1, extend_key(key, Level::Literal(token), keys)));
            }
            if let Some(child) = node.one.as_deref() {
                pending.push((child, depth + 1, extend_key(key, Level::One, keys)));
            }
        }
    }

    /// Calls `report` once for each filter, with its items.
    pub fn for_each_filter<'a>(&'a self, mut report: impl FnMut(&Filter, Items<'a, T>)) {
        for (text, members) in self.literals.iter() {
            let filter = Filter::from_text(text, WildcardScope::All);
            members.report(&mut |items| report(&filter, items));
        }

        let roots = [
            (&self.all, WildcardScope::All),
            (&self.inboxes, WildcardScope::Inboxes),
            (&self.public, WildcardScope::Public),
        ];
        for (root, scope) in roots {
            root.visit(&mut Vec::new(), &mut |text, members| {
                let filter = Filter::from_text(text, scope);
                members.report(&mut |items| report(&filter, items));
            });
        }
    }

    fn root_mut(&mut self, scope: WildcardScope) -> &mut Node<T> {
        match scope {
            WildcardScope::All => &mut self.all,
            WildcardScope::Inboxes => &mut self.inboxes,
            WildcardScope::Public => &mut self.public,
        }
    }
}

impl<T: Ord + Clone> FilterIndex<T> {
    /// Inserts a pair. Returns `false` if it is already present.
    pub fn insert(&mut self, filter: &Filter, item: T) -> bool {
        let hasher = self.hasher.clone();
        let mut added_bytes = 0;
        let members = if filter.is_literal() {
            self.literals.get_or_insert_with(filter.text(), || {
                added_bytes = literal_bytes::<T>(filter.text());
                (filter.text().into(), SmallSet::None)
            })
        } else {
            let mut node = self.root_mut(filter.scope());
            for level in filter.levels() {
                node = match level {
                    Level::Literal(token) => node.children.get_or_insert(token, &hasher),
                    Level::One => node.one.get_or_insert_default(),
                    Level::Any => node.any.get_or_insert_default(),
                };
                // Count the memory of a node that was just created. No other node is empty, because
                // a removal prunes those.
                if node.is_empty() {
                    added_bytes += node_bytes::<T>(level);
                }
            }
            &mut node.items
        };

        // Count memory only for further items, because the first item of a filter is stored inline.
        if !members.is_empty() {
            added_bytes += item_bytes::<T>();
        }
        let is_new = members.insert(item);
        if is_new {
            self.len += 1;
            self.memory += added_bytes;
        }
        is_new
    }

    /// Removes a pair. Returns `false` if it is not present.
    pub fn remove(&mut self, filter: &Filter, item: &T) -> bool {
        let hasher = self.hasher.clone();
        let freed = if filter.is_literal() {
            self.remove_literal(filter.text(), item)
        } else {
            remove(self.root_mut(filter.scope()), filter.levels(), item, &hasher)
        };
        let Some(freed) = freed else { return false };
        self.len -= 1;
        self.memory -= freed;
        true
    }

    /// Returns the freed bytes, or `None` if the pair is not present.
    fn remove_literal(&mut self, text: &[u8], item: &T) -> Option<usize> {
        let members = self.literals.get_mut(text)?;
        let freed = remove_item(members, item)?;
        if !members.is_empty() {
            return Some(freed);
        }
        self.literals.remove(text);
        Some(literal_bytes::<T>(text))
    }
}

/// Returns a hash of the levels of a filter up to its first `#`.
pub fn filter_key(filter: &Filter, keys: &impl BuildHasher) -> u64 {
    if filter.is_literal() {
        return keys.hash_one(filter.text());
    }
    let mut key = 0;
    for level in filter.levels() {
        key = extend_key(key, level, keys);
        if level == Level::Any {
            break;
        }
    }
    key
}

fn extend_key(key: u64, level: Level<'_>, keys: &impl BuildHasher) -> u64 {
    keys.hash_one((key, level))
}

/// Returns the memory of the entry for a filter without wildcards.
fn literal_bytes<T>(text: &[u8]) -> usize {
    slot_bytes::<(Box<[u8]>, SmallSet<T>)>() + heap_bytes(text.len())
}

/// Returns the memory of the trie node for a level.
fn node_bytes<T>(level: Level<'_>) -> usize {
    match level {
        Level::Literal(token) => slot_bytes::<Child<T>>() + heap_bytes(token.len()),
        Level::One | Level::Any => heap_bytes(size_of::<Node<T>>()),
    }
}

/// Returns the memory of each item of a filter except the first, which is stored inline.
fn item_bytes<T>() -> usize {
    slot_bytes::<T>() + slot_bytes::<u32>()
}

/// A token with its hash, which is computed once for all nodes that a walk visits.
#[derive(Clone, Copy)]
struct Token<'a> {
    bytes: &'a [u8],
    hash: u64,
}

impl<'a> Token<'a> {
    fn new(bytes: &'a [u8], hasher: &FixedState) -> Self {
        Self { bytes, hash: hasher.hash_one(bytes) }
    }
}

/// One level of a trie. Invariant: only a root can be empty.
#[derive(Debug, smart_default::SmartDefault)]
struct Node<T> {
    #[default(Children::List(Vec::new()))]
    children: Children<T>,
    one: Option<Box<Self>>,
    any: Option<Box<Self>>,
    /// The items of the filter that ends at this node.
    #[default(SmallSet::None)]
    items: SmallSet<T>,
}

impl<T> Node<T> {
    fn is_empty(&self) -> bool {
        self.items.is_empty() && self.is_leaf()
    }

    /// Reports the text and the items of each filter below this node. `path` has the levels up to
    /// this node, each with a separator before it.
    fn visit<'a>(&'a self, path: &mut Vec<u8>, report: &mut dyn FnMut(&[u8], &'a SmallSet<T>)) {
        if !self.items.is_empty() {
            report(path.get(1..).unwrap_or_default(), &self.items);
        }

        let mut descend = |level: &[u8], node: &'a Self| {
            let length = path.len();
            path.push(b'/');
            path.extend_from_slice(level);
            node.visit(path, report);
            path.truncate(length);
        };
        match &self.children {
            Children::List(list) => list.iter().for_each(|(token, node)| descend(token, node)),
            Children::Table(table) => table.iter().for_each(|(token, node)| descend(token, node)),
        }
        if let Some(node) = self.one.as_deref() {
            descend(b"+", node);
        }
        if let Some(node) = self.any.as_deref() {
            descend(b"#", node);
        }
    }

    fn is_leaf(&self) -> bool {
        self.one.is_none() && self.any.is_none() && self.children.is_empty()
    }
}

type Child<T> = (Box<[u8]>, Node<T>);

/// The children of a node by literal token.
#[derive(Debug)]
enum Children<T> {
    List(Vec<Child<T>>),
    Table(Box<ShardedTable<Child<T>>>),
}

impl<T> Children<T> {
    fn is_empty(&self) -> bool {
        match self {
            Self::List(list) => list.is_empty(),
            Self::Table(table) => table.is_empty(),
        }
    }

    fn get(&self, token: Token<'_>) -> Option<&Node<T>> {
        let is_child = |child: &Child<T>| *child.0 == *token.bytes;
        let child = match self {
            Self::List(list) => list.iter().find(|child| is_child(child)),
            Self::Table(table) => table.find(token.hash, is_child),
        };
        child.map(|(_, node)| node)
    }

    fn get_mut(&mut self, token: Token<'_>) -> Option<&mut Node<T>> {
        let is_child = |child: &Child<T>| *child.0 == *token.bytes;
        let child = match self {
            Self::List(list) => list.iter_mut().find(|child| is_child(child)),
            Self::Table(table) => table.find_mut(token.hash, is_child),
        };
        child.map(|(_, node)| node)
    }

    /// Returns the child for a token, creating it if necessary. A full list then becomes a table.
    fn get_or_insert(&mut self, token: &[u8], hasher: &FixedState) -> &mut Node<T> {
        let is_child = |child: &Child<T>| *child.0 == *token;
        let hash = |child: &Child<T>| hasher.hash_one(&*child.0);

        if let Self::List(list) = self
            && list.len() >= LINEAR_CHILDREN_MAX
            && !list.iter().any(is_child)
        {
            let mut table = ShardedTable::default();
            for child in std::mem::take(list) {
                // The children are distinct, so none needs to be compared.
                table.find_or_insert(hash(&child), |_| false, hash, || child);
            }
            *self = Self::Table(Box::new(table));
        }

        match self {
            Self::List(list) => {
                let index = match list.iter().position(is_child) {
                    Some(index) => index,
                    None => {
                        // Most nodes have one child, and a vector would reserve space for four.
                        list.reserve_exact(1);
                        list.push((token.into(), Node::default()));
                        list.len() - 1
                    }
                };
                let (_, node) = &mut list[index];
                node
            }
            Self::Table(table) => {
                let create = || (token.into(), Node::default());
                let (_, node) =
                    table.find_or_insert(hasher.hash_one(token), is_child, hash, create);
                node
            }
        }
    }

    /// Removes a child and releases its space, because [`FilterIndex::memory`] no longer counts it.
    fn remove(&mut self, token: Token<'_>, hasher: &FixedState) {
        let is_child = |child: &Child<T>| *child.0 == *token.bytes;
        match self {
            Self::List(list) => {
                list.retain(|child| !is_child(child));
                list.shrink_to_fit();
            }
            Self::Table(table) => {
                table.remove(token.hash, is_child, |child| hasher.hash_one(&*child.0));
                if table.len() <= LINEAR_CHILDREN_MAX / 2 {
                    *self = Self::List(table.take_all());
                }
            }
        }
    }
}

/// Removes an item from a set. Returns the freed bytes, or `None` if it is not present.
fn remove_item<T: Ord + Clone>(items: &mut SmallSet<T>, item: &T) -> Option<usize> {
    if !items.remove(item) {
        return None;
    }
    // The only item of a filter is stored inline.
    Some(if items.is_empty() { 0 } else { item_bytes::<T>() })
}

/// Removes an item below `node` and prunes the nodes that become empty. Returns the freed bytes, or
/// `None` if the item is not present.
fn remove<T: Ord + Clone>(
    node: &mut Node<T>,
    mut levels: Levels<'_>,
    item: &T,
    hasher: &FixedState,
) -> Option<usize> {
    let Some(level) = levels.next() else { return remove_item(&mut node.items, item) };
    let child = match level {
        Level::Literal(token) => node.children.get_mut(Token::new(token, hasher))?,
        Level::One => node.one.as_deref_mut()?,
        Level::Any => node.any.as_deref_mut()?,
    };
    let freed = remove(child, levels, item, hasher)?;
    if !child.is_empty() {
        return Some(freed);
    }

    match level {
        Level::Literal(token) => node.children.remove(Token::new(token, hasher), hasher),
        Level::One => node.one = None,
        Level::Any => node.any = None,
    }
    Some(freed + node_bytes::<T>(level))
}

/// Reports the matches of the remaining tokens below `node`, whose path contains no `#`.
fn walk<'a, T, F: FnMut(Items<'a, T>)>(
    node: &'a Node<T>,
    tokens: &[Token<'_>],
    hasher: &FixedState,
    report: &mut F,
) {
    if let Some(any) = &node.any {
        if any.is_leaf() {
            // A final `#` matches all remaining tokens.
            any.items.report(report);
        } else {
            walk_multi_level(any, tokens, hasher, report);
        }
    }

    let Some((token, rest)) = tokens.split_first() else {
        node.items.report(report);
        return;
    };
    if let Some(child) = node.children.get(*token) {
        walk(child, rest, hasher, report);
    }
    if let Some(child) = &node.one {
        walk(child, rest, hasher, report);
    }
}

/// Reports the matches of the remaining tokens below `start`, which is a `#` node.
///
/// All active nodes advance together on each token. A `#` node stays active once it is entered, so
/// it is entered only once. Any other node is entered at most once per token, from its only parent.
fn walk_multi_level<'a, T, F: FnMut(Items<'a, T>)>(
    start: &'a Node<T>,
    tokens: &[Token<'_>],
    hasher: &FixedState,
    report: &mut F,
) {
    let mut multi_level =
        MultiLevelNodes { nodes: Vec::new(), seen: HashSet::with_hasher(hasher.clone()) };
    multi_level.enter(start);

    // The active nodes other than `#`, before and after the current token.
    let mut active: Vec<&Node<T>> = Vec::new();
    let mut next: Vec<&Node<T>> = Vec::new();
    for token in tokens {
        next.clear();
        for node in active.iter().chain(&multi_level.nodes) {
            if let Some(child) = node.children.get(*token) {
                next.push(child);
            }
            if let Some(child) = node.one.as_deref() {
                next.push(child);
            }
        }

        // A `#` can match zero tokens, so it becomes active together with its parent.
        for node in &next {
            if let Some(any) = &node.any {
                multi_level.enter(any);
            }
        }
        std::mem::swap(&mut active, &mut next);
    }

    for node in active.iter().chain(&multi_level.nodes) {
        node.items.report(report);
    }
}

/// The active `#` nodes.
struct MultiLevelNodes<'a, T> {
    nodes: Vec<&'a Node<T>>,
    /// The addresses of `nodes`, to detect duplicates.
    seen: HashSet<usize, FixedState>,
}

impl<'a, T> MultiLevelNodes<'a, T> {
    /// Activates a node and the chain of `#` nodes directly below it.
    fn enter(&mut self, node: &'a Node<T>) {
        let mut at = Some(node);
        while let Some(node) = at {
            if !self.seen.insert(std::ptr::from_ref(node).addr()) {
                return;
            }
            self.nodes.push(node);
            at = node.any.as_deref();
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn memory_stays_within_its_bound_and_returns_to_zero(
            pairs in prop::collection::vec(("[a-l*#](\\.[ab*#]){0,2}", 0_u8..3), 0..100),
        ) {
            let filter = |key: &str| Filter::amqp(key.as_bytes()).unwrap();
            let mut index = FilterIndex::default();
            for (key, item) in &pairs {
                let before = index.memory();
                let bound = FilterIndex::<u8>::memory_bound(&filter(key));
                let added = index.insert(&filter(key), *item);
                prop_assert!(added || index.memory() == before);
                prop_assert!(index.memory() <= before + bound);
            }
            for (key, item) in &pairs {
                index.remove(&filter(key), item);
            }
            prop_assert_eq!(index.memory(), 0);
        }
    }
}
