//! The committed placements of the tenants whose home is this shard, and the routers that watch them.
//!
//! A watcher first pages through the placements. A change is queued for it unless a later page will
//! contain the result.
//!
//! A placement names the shard of each partition of a stream. A router sends each request to its
//! shard. A tenant's home is the shard that owns its catalog.

use std::collections::BTreeMap;
use std::ops::Bound;

use broker_api::{ConnId, PlacementChange, ShardNotice};
use bytes::Bytes;
use model::subject::Subject;

/// Maximum number of placements that one step sends to a new watcher.
const PAGE: usize = 256;

/// A tenant's number, and the key of a row in its catalog or of a push subject.
type PlacementKey = (u32, Bytes);

/// A key with the change that adds its entry, or with `None` if it has no entry.
pub(super) type WatchedRow = (Bytes, Option<PlacementChange>);

/// Returns the row for the subject of push consumers. No key of the catalog begins with its prefix.
pub(super) fn push_subject_row(subject: Subject, is_used: bool) -> WatchedRow {
    let key = [b"\xffpush/", subject.as_bytes()].concat().into();
    (key, is_used.then_some(PlacementChange::PushSubject(subject, is_used)))
}

/// Returns the change that removes an entry.
fn removal(entry: PlacementChange) -> PlacementChange {
    match entry {
        PlacementChange::Put(placement) => PlacementChange::Remove(placement.id),
        PlacementChange::Remove(id) => PlacementChange::Remove(id),
        PlacementChange::PushSubject(subject, _) => {
            let is_used = false;
            PlacementChange::PushSubject(subject, is_used)
        }
    }
}

#[derive(Debug)]
struct Watcher {
    /// The position of the next page, or `None` after the last one.
    next_page: Option<Bound<PlacementKey>>,
    changes: Vec<(u32, PlacementChange)>,
}

impl Watcher {
    /// Returns `true` if the pages that remain to be sent do not cover `key`.
    fn has_paged_past(&self, key: &PlacementKey) -> bool {
        match &self.next_page {
            None => true,
            Some(Bound::Excluded(last) | Bound::Included(last)) => key <= last,
            Some(Bound::Unbounded) => false,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Watchers {
    placements: BTreeMap<PlacementKey, PlacementChange>,
    watchers: BTreeMap<ConnId, Watcher>,
}

impl Watchers {
    pub(super) fn add(&mut self, conn: ConnId) {
        let watcher = Watcher { next_page: Some(Bound::Unbounded), changes: Vec::new() };
        self.watchers.insert(conn, watcher);
    }

    pub(super) fn remove(&mut self, conn: ConnId) {
        self.watchers.remove(&conn);
    }

    /// Stores the placements of a tenant. `wake` is called for the watchers that get new output.
    pub(super) fn update(&mut self, tenant: u32, rows: Vec<WatchedRow>, wake: impl Fn(ConnId)) {
        for (key, placement) in rows {
            let key = (tenant, key);
            let old = match placement.clone() {
                Some(placement) => self.placements.insert(key.clone(), placement),
                None => self.placements.remove(&key),
            };
            if old == placement {
                continue;
            }

            // Announce the new placement, or the removal of the old one if there is no new one.
            let Some(change) = placement.or(old.map(removal)) else {
                debug_assert!(false, "one of two different placements exists");
                continue;
            };
            for (conn, watcher) in &mut self.watchers {
                // Wake only an idle watcher, because one with pending output is already scheduled.
                if watcher.changes.is_empty() && watcher.next_page.is_none() {
                    wake(*conn);
                }

                // A new watcher receives all placements page by page. Queue the change only if it
                // is already past this key, because otherwise a later page contains the change.
                if watcher.has_paged_past(&key) {
                    watcher.changes.push((tenant, change.clone()));
                }
            }
        }
    }

    /// Returns the removal of all placements of a tenant.
    pub(super) fn removals(&self, tenant: u32) -> Vec<WatchedRow> {
        let all = self.placements.range((tenant, Bytes::new())..).map(|(key, _)| key);
        all.take_while(|(key_tenant, _)| *key_tenant == tenant)
            .map(|(_, key)| (key.clone(), None))
            .collect()
    }

    /// Takes the next notices of a watcher: its queued changes, and the next page of placements
    /// if it has not yet received them all. The flag is `true` if more pages follow.
    pub(super) fn take_notices(&mut self, conn: ConnId) -> (Vec<ShardNotice>, bool) {
        let Some(watcher) = self.watchers.get_mut(&conn) else { return (Vec::new(), false) };
        let mut changes = std::mem::take(&mut watcher.changes);

        let mut is_last_page = false;
        if let Some(from) = watcher.next_page.take() {
            let page: Vec<_> = self.placements.range((from, Bound::Unbounded)).take(PAGE).collect();
            is_last_page = page.len() < PAGE;
            if !is_last_page {
                watcher.next_page = page.last().map(|(key, _)| Bound::Excluded((*key).clone()));
            }
            changes.extend(page.into_iter().map(|((tenant, _), change)| (*tenant, change.clone())));
        }

        let mut notices = Vec::new();
        for of_tenant in changes.chunk_by(|(tenant, _), (next, _)| tenant == next) {
            let (tenant, _) = of_tenant[0];
            let changes = of_tenant.iter().map(|(_, change)| change.clone()).collect();
            notices.push(ShardNotice::Placement { tenant, changes, is_complete: false });
        }
        if is_last_page {
            // An empty notice tells the watcher that it has the placements of all tenants.
            notices.push(ShardNotice::Placement {
                tenant: 0,
                changes: Vec::new(),
                is_complete: true,
            });
        }
        (notices, watcher.next_page.is_some())
    }
}
