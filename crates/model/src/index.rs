//! The subscription index: finds the items of all filters that match a subject.
//!
//! Filters without wildcards are looked up by the hash of the subject. The others are paths in a
//! trie of levels. There is one trie per [`WildcardScope`], so that private subjects and reply
//! inboxes never reach the wildcards that must not match them.
//!
//! ```text
//! subject --hash--> literal filters
//!         \-walk--> tries: All, Inboxes (no $...), Public (no $..., no _INBOX)
//!                   node: literal children | one (+) | any (#) | items that end here
//! ```
//!
//! Outside of `#`, a walk visits each node at most once. Below a `#` that is not the last level,
//! the walk simulates an NFA over the set of active nodes, so a filter that matches in several ways
//! is evaluated and reported once. The depth is bounded by
//! [`SUBJECT_LEVELS_MAX`](crate::subject::SUBJECT_LEVELS_MAX).

use std::hash::Hash;

use foldhash::fast::FixedState;
use hashbrown::{HashMap, HashSet};

use crate::filter::{Filter, Level, Levels, WildcardScope};
use crate::small_set::SmallSet;
use crate::subject::{Subject, Tokens};

/// Maximum number of literal children that a node stores in a list instead of a hash table.
const LINEAR_CHILDREN_MAX: usize = 8;

/// A set of (filter, item) pairs that is queried by subject.
///
/// The order of matches is unspecified, but deterministic for a given seed and sequence of
/// insertions and removals.
#[derive(Debug)]
pub struct FilterIndex<T> {
    literals: HashMap<Box<[u8]>, SmallSet<T>, FixedState>,
    /// Filters that begin with a literal token and have a wildcard later, and those of
    /// [`Reach::All`].
    all: Node<T>,
    inboxes: Node<T>,
    public: Node<T>,
    len: usize,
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
            literals: HashMap::with_hasher(hasher.clone()),
            all: Node::default(),
            inboxes: Node::default(),
            public: Node::default(),
            len: 0,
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

    /// Calls `report` once for each pair whose filter matches `subject`.
    ///
    /// An item that is stored under two matching filters is reported twice.
    pub fn matches<'a>(&'a self, subject: &Subject, mut report: impl FnMut(&'a T)) {
        if let Some(members) = self.literals.get(subject.as_bytes()) {
            members.as_slice().iter().for_each(&mut report);
        }
        walk(&self.all, subject.tokens(), &self.hasher, &mut report);
        if !subject.is_private() {
            walk(&self.inboxes, subject.tokens(), &self.hasher, &mut report);
            if !subject.is_inbox() {
                walk(&self.public, subject.tokens(), &self.hasher, &mut report);
            }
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

impl<T: Eq + Hash> FilterIndex<T> {
    /// Inserts a pair. Returns `false` if it is already present.
    pub fn insert(&mut self, filter: &Filter, item: T) -> bool {
        let hasher = self.hasher.clone();
        let members = if filter.is_literal() {
            self.literals.entry(filter.text().into()).or_insert(SmallSet::None)
        } else {
            let mut node = self.root_mut(filter.scope());
            for level in filter.levels() {
                node = match level {
                    Level::Literal(token) => node.children.get_or_insert(token, &hasher),
                    Level::One => node.one.get_or_insert_default(),
                    Level::Any => node.any.get_or_insert_default(),
                };
            }
            &mut node.items
        };
        let added = members.insert(item, &hasher);
        self.len += usize::from(added);
        added
    }

    /// Removes a pair. Returns `false` if it is not present.
    pub fn remove(&mut self, filter: &Filter, item: &T) -> bool {
        let hasher = self.hasher.clone();
        let removed = if filter.is_literal() {
            self.remove_literal(filter.text(), item)
        } else {
            remove(self.root_mut(filter.scope()), filter.levels(), item, &hasher)
        };
        self.len -= usize::from(removed);
        removed
    }

    fn remove_literal(&mut self, text: &[u8], item: &T) -> bool {
        let Some(members) = self.literals.get_mut(text) else { return false };
        let removed = members.remove(item, &self.hasher);
        if removed && members.is_empty() {
            self.literals.remove(text);
            shrink(&mut self.literals);
        }
        removed
    }
}

/// One level of a trie. Invariant: only a root can be empty.
#[derive(Debug)]
struct Node<T> {
    children: Children<T>,
    one: Option<Box<Self>>,
    any: Option<Box<Self>>,
    /// The items of the filter that ends at this node.
    items: SmallSet<T>,
}

impl<T> Default for Node<T> {
    fn default() -> Self {
        Self { children: Children::List(Vec::new()), one: None, any: None, items: SmallSet::None }
    }
}

impl<T> Node<T> {
    fn is_empty(&self) -> bool {
        self.items.is_empty() && self.is_leaf()
    }

    fn is_leaf(&self) -> bool {
        self.one.is_none() && self.any.is_none() && self.children.is_empty()
    }
}

/// The children of a node by literal token.
#[derive(Debug)]
enum Children<T> {
    List(Vec<(Box<[u8]>, Node<T>)>),
    Table(Box<HashMap<Box<[u8]>, Node<T>, FixedState>>),
}

impl<T> Children<T> {
    fn is_empty(&self) -> bool {
        match self {
            Self::List(list) => list.is_empty(),
            Self::Table(table) => table.is_empty(),
        }
    }

    fn get(&self, token: &[u8]) -> Option<&Node<T>> {
        match self {
            Self::List(list) => list.iter().find(|(key, _)| **key == *token).map(|(_, node)| node),
            Self::Table(table) => table.get(token),
        }
    }

    fn get_mut(&mut self, token: &[u8]) -> Option<&mut Node<T>> {
        match self {
            Self::List(list) => {
                list.iter_mut().find(|(key, _)| **key == *token).map(|(_, node)| node)
            }
            Self::Table(table) => table.get_mut(token),
        }
    }

    fn get_or_insert(&mut self, token: &[u8], hasher: &FixedState) -> &mut Node<T> {
        if let Self::List(list) = self
            && list.len() >= LINEAR_CHILDREN_MAX
            && !list.iter().any(|(key, _)| **key == *token)
        {
            let mut table = HashMap::with_hasher(hasher.clone());
            table.extend(std::mem::take(list));
            *self = Self::Table(Box::new(table));
        }
        match self {
            Self::List(list) => {
                let at = match list.iter().position(|(key, _)| **key == *token) {
                    Some(at) => at,
                    None => {
                        list.push((token.into(), Node::default()));
                        list.len() - 1
                    }
                };
                &mut list[at].1
            }
            Self::Table(table) => table.entry(token.into()).or_insert_with(Node::default),
        }
    }

    fn remove(&mut self, token: &[u8]) {
        match self {
            Self::List(list) => {
                list.retain(|(key, _)| **key != *token);
                if list.is_empty() {
                    *list = Vec::new();
                }
            }
            Self::Table(table) => {
                table.remove(token);
                if table.is_empty() {
                    *self = Self::List(Vec::new());
                } else {
                    shrink(table);
                }
            }
        }
    }
}

/// Shrinks a table that is mostly empty. The amortized cost per removal is constant.
fn shrink<V>(table: &mut HashMap<Box<[u8]>, V, FixedState>) {
    if table.capacity() > 64 && table.len() < table.capacity() / 4 {
        table.shrink_to(table.len() * 2);
    }
}

/// Removes an item below `node` and prunes the nodes that become empty.
fn remove<T: Eq + Hash>(
    node: &mut Node<T>,
    mut levels: Levels<'_>,
    item: &T,
    hasher: &FixedState,
) -> bool {
    match levels.next() {
        None => node.items.remove(item, hasher),
        Some(Level::Literal(token)) => {
            let Some(child) = node.children.get_mut(token) else { return false };
            let removed = remove(child, levels, item, hasher);
            if removed && child.is_empty() {
                node.children.remove(token);
            }
            removed
        }
        Some(Level::One) => remove_branch(&mut node.one, levels, item, hasher),
        Some(Level::Any) => remove_branch(&mut node.any, levels, item, hasher),
    }
}

fn remove_branch<T: Eq + Hash>(
    branch: &mut Option<Box<Node<T>>>,
    levels: Levels<'_>,
    item: &T,
    hasher: &FixedState,
) -> bool {
    let Some(child) = branch else { return false };
    let removed = remove(child, levels, item, hasher);
    if removed && child.is_empty() {
        *branch = None;
    }
    removed
}

/// Reports the matches of the remaining tokens below `node`, whose path contains no `#`.
fn walk<'a, T, F: FnMut(&'a T)>(
    node: &'a Node<T>,
    mut tokens: Tokens<'_>,
    hasher: &FixedState,
    report: &mut F,
) {
    if let Some(any) = &node.any {
        if any.is_leaf() {
            any.items.as_slice().iter().for_each(&mut *report);
        } else {
            walk_multi_level(any, tokens.clone(), hasher, report);
        }
    }
    let Some(token) = tokens.next() else {
        return node.items.as_slice().iter().for_each(report);
    };
    if let Some(child) = node.children.get(token) {
        walk(child, tokens.clone(), hasher, report);
    }
    if let Some(child) = &node.one {
        walk(child, tokens, hasher, report);
    }
}

/// Reports the matches of the remaining tokens below `start`, which is a `#` node.
///
/// All active nodes advance together on each token. A `#` node stays active once it is entered, so
/// it is entered only once. Any other node is entered at most once per token, from its only parent.
fn walk_multi_level<'a, T, F: FnMut(&'a T)>(
    start: &'a Node<T>,
    tokens: Tokens<'_>,
    hasher: &FixedState,
    report: &mut F,
) {
    let mut loops =
        MultiLevelNodes { nodes: Vec::new(), seen: HashSet::with_hasher(hasher.clone()) };
    loops.enter(start);
    let mut live: Vec<&Node<T>> = Vec::new();
    let mut next: Vec<&Node<T>> = Vec::new();
    for token in tokens {
        next.clear();
        for node in live.iter().chain(&loops.nodes) {
            next.extend(node.children.get(token));
            next.extend(node.one.as_deref());
        }
        for node in &next {
            if let Some(any) = &node.any {
                loops.enter(any);
            }
        }
        std::mem::swap(&mut live, &mut next);
    }
    for node in live.iter().chain(&loops.nodes) {
        node.items.as_slice().iter().for_each(&mut *report);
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
