//! The interest that links announce to other servers (ADR 57).
//!
//! The table counts the router's entries by filter and group. It exists only while a link does, so
//! a broker without links pays one branch for each change of the router.
//!
//! A link is a connection to another server, and its origin identifies that server's cluster. An
//! isolated link is told only the local interest, and its own is not announced to other links.

use std::sync::Arc;

use broker_api::{ConnId, Interest, InterestChanges, LeafLinkOpened, OpenLeafLink};
use bytes::Bytes;
use hashbrown::HashMap;
use model::budget::{heap_bytes, slot_bytes};
use model::filter::Filter;
use model::record::Exchange;
use security::{Permissions, TenantName};
use sha2::{Digest, Sha256};

use super::target::is_private;

/// The memory of a link in the table, without its names.
const LINK_BYTES: usize = 512;
/// The memory of one origin's share of a count.
const SHARE_BYTES: usize = 96;

/// Returns `true` if the permissions allow publishing to some subject of the filter.
pub(crate) type MayPublish = fn(&Permissions, &Filter) -> bool;

/// A filter and the name of a group.
type InterestKey = (Filter, Option<Bytes>);
/// The user and the announced name of a link.
type LeafLinkName = (Arc<str>, Bytes);

/// What an entry of the router adds to the interest.
#[derive(Clone, Debug)]
pub(super) struct Contribution {
    /// The connection of a live subscription.
    pub(super) conn: Option<ConnId>,
    pub(super) group: Option<Bytes>,
    pub(super) weight: u16,
}

/// The way in which an entry of the router has changed.
#[derive(Clone, Copy, Debug)]
pub(super) enum EntryChange {
    Added,
    Removed,
}

/// The summed weights of the entries with one key.
#[derive(Debug, Default)]
struct Counts {
    local: u64,
    /// The sum of `local` and all shares.
    total: u64,
    /// The weights behind links, by their origin.
    shares: HashMap<u64, u64>,
}

/// The counts of a key at the last announcement. `shares` has only those that have changed.
#[derive(Debug)]
struct Previous {
    counts: Counts,
    /// Whether every link was told of the key.
    was_seen_by_all: bool,
}

impl Counts {
    fn share(&self, origin: u64) -> u64 {
        self.shares.get(&origin).copied().unwrap_or(0)
    }

    /// Returns `true` if every link that is not isolated sees a weight above 0.
    fn is_seen_by_all(&self) -> bool {
        self.local > 0 || self.shares.len() > 1
    }
}

/// A link. It stays after its connection has closed until its entries have left the router.
#[derive(Debug)]
struct LeafLinkState {
    origin: u64,
    is_isolated: bool,
    entries: usize,
}

/// An open link, as the receiver of announcements.
#[derive(Debug)]
struct Watcher {
    name: LeafLinkName,
    marker: Filter,
    origin: u64,
    permissions: Arc<Permissions>,
    next_sequence: u64,
}

impl Watcher {
    fn memory(&self) -> usize {
        heap_bytes(self.name.1.len()) + self.marker.memory()
    }
}

/// The way in which the marker of an open link has come back (ADR 109).
#[derive(Clone, Copy, Debug)]
pub(crate) enum ReturnedMarker {
    /// From the cluster that it was sent to. Any server on that side can cause this.
    Echo,
    /// From another cluster.
    Loop,
}

/// The counts of all filters, and the links that watch them.
#[derive(Debug)]
pub(crate) struct InterestTable {
    private: Exchange,
    markers: Filter,
    may_publish: MayPublish,
    counts: HashMap<InterestKey, Counts>,
    changed: HashMap<InterestKey, Previous>,
    links: HashMap<ConnId, LeafLinkState>,
    by_name: HashMap<LeafLinkName, ConnId>,
    /// The origin that each open link has sent its marker to.
    sent_markers: HashMap<Filter, u64>,
    /// The watchers of all interest, and those of local interest only.
    connected: HashMap<ConnId, Watcher>,
    isolated: HashMap<ConnId, Watcher>,
    memory: usize,
}

impl InterestTable {
    pub(super) fn new(open: &OpenLeafLink, may_publish: MayPublish) -> Self {
        Self {
            private: open.private.clone(),
            markers: open.markers.detached(),
            may_publish,
            counts: HashMap::new(),
            changed: HashMap::new(),
            links: HashMap::new(),
            by_name: HashMap::new(),
            sent_markers: HashMap::new(),
            connected: HashMap::new(),
            isolated: HashMap::new(),
            memory: 0,
        }
    }

    /// Estimates the memory of the table in bytes.
    pub(super) fn memory(&self) -> usize {
        self.memory + self.links.len() * LINK_BYTES
    }

    /// Returns `true` if no link needs the table.
    pub(super) fn is_unused(&self) -> bool {
        self.links.is_empty()
    }

    pub(super) fn has_changes(&self) -> bool {
        !self.changed.is_empty()
    }

    pub(super) fn discard_changes(&mut self) {
        self.changed = HashMap::new();
    }

    /// Returns `true` if a connection is a link that was neither closed nor replaced.
    pub(crate) fn is_open(&self, conn: ConnId) -> bool {
        self.connected.contains_key(&conn) || self.isolated.contains_key(&conn)
    }

    /// Returns `true` if a connection is or was a link.
    pub(crate) fn contains(&self, conn: ConnId) -> bool {
        self.links.contains_key(&conn)
    }

    /// Classifies a link's subscription if it is the marker of an open link.
    pub(crate) fn returned_marker(&self, conn: ConnId, filter: &Filter) -> Option<ReturnedMarker> {
        let is_echo = *self.sent_markers.get(filter)? == self.links.get(&conn)?.origin;
        Some(if is_echo { ReturnedMarker::Echo } else { ReturnedMarker::Loop })
    }

    /// Counts an entry that was added to the router or removed from it.
    pub(super) fn count(
        &mut self,
        exchange: &Exchange,
        filter: &Filter,
        entry: &Contribution,
        change: EntryChange,
    ) {
        // An entry of a link stands for subscribers in a remote cluster, which the link's origin
        // identifies. A local entry has no origin.
        let mut origin = None;
        if let Some(conn) = entry.conn
            && let Some(link) = self.links.get_mut(&conn)
        {
            link.entries = match change {
                EntryChange::Added => link.entries + 1,
                EntryChange::Removed => link.entries.saturating_sub(1),
            };
            let is_isolated = link.is_isolated;
            origin = Some(link.origin);
            self.forget_link_if_unused(conn);
            // The interest behind an isolated link is not announced to other links.
            if is_isolated {
                return;
            }
        }

        if !self.is_carried_by_links(exchange, filter) {
            return;
        }
        for filter in filter.portable() {
            // Ignore a local subscription that looks like a loop-detection marker, so that a
            // client cannot make another server report a loop.
            let is_local = origin.is_none();
            if is_local && self.is_marker(&filter) {
                continue;
            }
            self.update_counts((filter, entry.group.clone()), origin, entry.weight.into(), change);
        }
    }

    /// Links carry private (`$`) filters from the private exchange, and all others from the shared
    /// one. A leading wildcard on the private exchange, for example, is not carried, because it
    /// only repeats a subscription on the shared one.
    fn is_carried_by_links(&self, exchange: &Exchange, filter: &Filter) -> bool {
        if is_private(filter) { *exchange == self.private } else { exchange.is_shared() }
    }

    /// Adds a weight to the counts of a key or subtracts it. The first change since the last
    /// announcement saves the previous counts.
    fn update_counts(
        &mut self,
        key: InterestKey,
        origin: Option<u64>,
        weight: u64,
        change: EntryChange,
    ) {
        let apply = |count: &mut u64| match change {
            EntryChange::Added => *count += weight,
            EntryChange::Removed => *count = count.saturating_sub(weight),
        };

        let counts = self.counts.entry(key.clone()).or_default();
        self.memory -= counts_memory(&key, counts);
        let previous = self.changed.entry(key.clone()).or_insert_with(|| Previous {
            counts: Counts { local: counts.local, total: counts.total, shares: HashMap::new() },
            was_seen_by_all: counts.is_seen_by_all(),
        });

        // Change the total, and the part that is local or belongs to a remote cluster (its share).
        apply(&mut counts.total);
        match origin {
            None => apply(&mut counts.local),
            Some(origin) => {
                let share = counts.shares.entry(origin).or_default();
                previous.counts.shares.entry(origin).or_insert(*share);
                apply(share);
                if *share == 0 {
                    counts.shares.remove(&origin);
                }
            }
        }

        self.memory += counts_memory(&key, counts);
        if counts.total == 0 {
            self.counts.remove(&key);
        }
    }

    /// Returns the open link of a user that has this name.
    pub(crate) fn find(&self, user: &Arc<str>, name: &Bytes) -> Option<ConnId> {
        self.by_name.get(&(user.clone(), name.clone())).copied()
    }

    /// Adds a link and returns its current interest. All changes must have been taken before.
    pub(crate) fn open(
        &mut self,
        conn: ConnId,
        user: Arc<str>,
        permissions: Arc<Permissions>,
        open: &OpenLeafLink,
    ) -> LeafLinkOpened {
        let origin = origin_of(&user, &open.cluster);
        let name = (user.clone(), Bytes::copy_from_slice(&open.name));
        let marker = open.own_marker.detached();
        self.sent_markers.insert(marker.clone(), origin);
        let watcher = Watcher { name: name.clone(), marker, origin, permissions, next_sequence: 0 };
        let interest = self.current_interest(&watcher, open.is_isolated);

        self.memory += watcher.memory();
        self.by_name.insert(name, conn);
        self.links
            .insert(conn, LeafLinkState { origin, is_isolated: open.is_isolated, entries: 0 });
        let watchers = if open.is_isolated { &mut self.isolated } else { &mut self.connected };
        watchers.insert(conn, watcher);
        LeafLinkOpened { tenant: TenantName::DEFAULT, user: user.to_string(), origin, interest }
    }

    /// Returns all interest that a link is told of, with the markers first.
    fn current_interest(&self, watcher: &Watcher, is_isolated: bool) -> Vec<Interest> {
        let mut visible = Vec::new();
        for (key, counts) in &self.counts {
            let (filter, _) = key;
            // A link is never told of the interest that has come from its own origin.
            let count = if is_isolated {
                counts.local
            } else {
                counts.total - counts.share(watcher.origin)
            };
            if count > 0 && self.is_visible(watcher, filter) {
                visible.push(interest(key, count));
            }
        }
        visible.sort_by_key(|interest| !self.is_marker(&interest.filter));
        visible
    }

    /// Ends the announcements to a link.
    pub(crate) fn close(&mut self, conn: ConnId) {
        if let Some(watcher) = self.connected.remove(&conn).or_else(|| self.isolated.remove(&conn))
        {
            self.memory -= watcher.memory();
            self.sent_markers.remove(&watcher.marker);
            self.by_name.remove(&watcher.name);
            self.forget_link_if_unused(conn);
        }
    }

    /// Forgets a link if it is closed and has no entries.
    fn forget_link_if_unused(&mut self, conn: ConnId) {
        if self.links.get(&conn).is_some_and(|link| link.entries == 0) && !self.is_open(conn) {
            self.links.remove(&conn);
        }
    }

    /// Returns the changes since the last call, for each link that they concern.
    pub(crate) fn take_changes(&mut self) -> Vec<(ConnId, InterestChanges)> {
        let mut changed: Vec<_> = std::mem::take(&mut self.changed).into_iter().collect();
        // Announce the loop-detection markers first (`false` sorts before `true`).
        changed.sort_by_key(|((filter, _), _)| !self.is_marker(filter));

        let mut by_link = HashMap::new();
        for (key, previous) in &changed {
            self.announce_change(key, previous, &mut by_link);
        }

        let mut announcements = Vec::new();
        for (conn, changes) in by_link {
            let Some(watcher) = self.connected.get_mut(&conn).or(self.isolated.get_mut(&conn))
            else {
                debug_assert!(false, "changes are collected only for open links");
                continue;
            };
            announcements
                .push((conn, InterestChanges { sequence: watcher.next_sequence, changes }));
            watcher.next_sequence += 1;
        }
        announcements
    }

    /// Adds an announcement to `by_link` for each link whose view of the interest in `key` has
    /// changed. A link is told a weight: the count for a group, and otherwise only whether there is
    /// any interest.
    fn announce_change(
        &self,
        key: &InterestKey,
        previous: &Previous,
        by_link: &mut HashMap<ConnId, Vec<Interest>>,
    ) {
        let (filter, group) = key;
        let zero = Counts::default();
        let old = &previous.counts;
        let new = self.counts.get(key).unwrap_or(&zero);
        let mut announce = |conn: &ConnId, watcher: &Watcher, count: u64| {
            if self.is_visible(watcher, filter) {
                by_link.entry(*conn).or_default().push(interest(key, count));
            }
        };

        // An isolated link sees only the local interest.
        if weight(key, old.local) != weight(key, new.local) {
            for (conn, watcher) in &self.isolated {
                announce(conn, watcher, new.local);
            }
        }

        // Skip the other links if each of them saw some interest before and still does. Without a
        // group, the weight only tells whether there is any, so nothing changes for them.
        if group.is_none() && previous.was_seen_by_all && new.is_seen_by_all() {
            return;
        }

        // Any other link sees all interest except the share that comes from its own cluster.
        for (conn, watcher) in &self.connected {
            let new_share = new.share(watcher.origin);
            // `old.shares` has only the shares that have changed.
            let old_share = old.shares.get(&watcher.origin).copied().unwrap_or(new_share);
            let seen_before = old.total - old_share;
            let seen_now = new.total - new_share;
            if weight(key, seen_before) != weight(key, seen_now) {
                announce(conn, watcher, seen_now);
            }
        }
    }

    /// Returns `true` for a subscription with which servers detect loops of links (ADR 109).
    fn is_marker(&self, filter: &Filter) -> bool {
        is_private(filter)
            && filter.as_literal().is_some_and(|subject| self.markers.matches(&subject))
    }

    fn is_visible(&self, watcher: &Watcher, filter: &Filter) -> bool {
        (self.may_publish)(&watcher.permissions, filter) || self.is_marker(filter)
    }
}

/// Returns the origin of a user's links to a cluster. It is the same on every leader, because a link
/// and its messages can continue with the next one.
fn origin_of(user: &str, cluster: &[u8]) -> u64 {
    let digest = Sha256::digest([user.as_bytes(), b"\0", cluster].concat());
    u64::from_be_bytes(*digest[..].first_chunk().expect("a digest has 32 bytes"))
}

/// Returns the weight that is announced for a count.
fn weight((_, group): &InterestKey, count: u64) -> u32 {
    if group.is_some() { u32::try_from(count).unwrap_or(u32::MAX) } else { u32::from(count > 0) }
}

fn interest(key: &InterestKey, count: u64) -> Interest {
    Interest { filter: key.0.clone(), group: key.1.clone(), weight: weight(key, count) }
}

fn counts_memory((filter, group): &InterestKey, counts: &Counts) -> usize {
    if counts.total == 0 {
        return 0;
    }
    slot_bytes::<(InterestKey, Counts)>()
        + filter.memory()
        + group.as_ref().map_or(0, |name| heap_bytes(name.len()))
        + counts.shares.len() * SHARE_BYTES
}
