//! Restores sessions at startup, and removes the leftover rows of ended generations.
//!
//! A clean start begins a new generation of a session, with a new id.

use std::sync::Arc;

use broker_api::{DeliveryTag, Expiry, Protocol};
use bytes::Bytes;
use hashbrown::HashMap;
use storage::{Engine, LogId, Op, StoredCursor};

use super::Sessions;
use super::cursor::SessionCursor;
use super::subscription::{SubscriptionRow, read_subscription};
use super::table::SessionSlot;
use crate::context::durable_timers::{Deadline, DeadlineKind};
use crate::context::ids::SessionId;
use crate::context::tables::{OpenError, SCAN_PAGE_ROWS, each_row, session_cursor_name, table};
use crate::routing::exclusive::{ExclusiveFilters, SubscriptionOwner};
use crate::routing::groups::SubscriptionGroups;
use crate::routing::router::{RouteTarget, SubjectRouter};

/// The decoded row of a session.
pub(super) struct StoredSession {
    pub(super) name: Bytes,
    pub(super) expiry: Expiry,
    pub(super) expires_ms: Option<i64>,
    pub(super) user: Option<Arc<str>>,
}

impl StoredSession {
    fn read(row: Bytes) -> Option<Self> {
        let mut row = catalog::row::Reader::new(row).ok()?;
        Some(Self {
            name: row.bytes().ok()?,
            expiry: row.optional_number().ok()?.map_or(Expiry::Never, Expiry::After),
            expires_ms: row.optional_number().ok()?.map(u64::cast_signed),
            user: match &row.bytes().ok()?[..] {
                [] => None,
                user => Some(std::str::from_utf8(user).ok()?.into()),
            },
        })
    }
}

impl Sessions {
    /// Restores the rows of all sessions. Operations that remove orphaned rows are added to
    /// `orphan_ops`.
    pub(crate) fn restore_rows(
        &mut self,
        engine: &dyn Engine,
        orphan_ops: &mut Vec<Op>,
    ) -> Result<(), OpenError> {
        each_row(engine, table::SESSIONS, |key, value| {
            let id = key[..].try_into().map(SessionId::from_be_bytes);
            let (Ok(id), Some(mut stored)) = (id, StoredSession::read(value)) else { return false };

            // Ignore an expiry time that has no timer row, because it is stale: the session was
            // attached while storage was full, and was still connected when the server stopped.
            let is_stored = |at_ms: &i64| {
                Deadline { at_ms: *at_ms, kind: DeadlineKind::SessionEnd, object: id.0 }
                    .is_stored(engine)
            };
            stored.expires_ms = stored.expires_ms.filter(is_stored);

            // If two generations have the same name, remove the row of the older one.
            if let Some(older_generation) = self.restore(id, stored) {
                let key = session_cursor_name(older_generation);
                orphan_ops.push(Op::Remove { table: table::SESSIONS, key });
            }
            true
        })
    }

    /// Scans the key-value state of all sessions. Returns the queue deliveries that clients may
    /// have received before the restart, each with the id of its session.
    pub(crate) fn restore_session_state(
        &mut self,
        engine: &dyn Engine,
        protocols: &[Box<dyn Protocol>],
        orphan_ops: &mut Vec<Op>,
    ) -> Result<HashMap<DeliveryTag, SessionId>, OpenError> {
        let mut sent = HashMap::new();
        each_row(engine, table::SESSION_STATE, |key, value| {
            let Some((id, state_key)) = key.split_first_chunk() else { return false };
            let id = SessionId::from_be_bytes(*id);
            self.reserve_id(id);
            if !self.map.contains_key(&id) {
                orphan_ops.push(Op::Remove { table: table::SESSION_STATE, key });
                return true;
            }

            let delivery =
                protocols.iter().find_map(|protocol| protocol.inflight_delivery(state_key, &value));
            if let Some(tag) = delivery {
                sent.insert(tag, id);
            }
            true
        })?;
        Ok(sent)
    }

    /// Restores the durable subscriptions, and adds each to the router or to its group. The removal
    /// of those without a session is added to `orphan_ops`.
    pub(crate) fn restore_subscriptions(
        &mut self,
        engine: &dyn Engine,
        router: &mut SubjectRouter,
        exclusive: &mut ExclusiveFilters,
        groups: &mut SubscriptionGroups,
        orphan_ops: &mut Vec<Op>,
    ) -> Result<(), OpenError> {
        // The closure returns `false` for a row that cannot be decoded.
        each_row(engine, table::SUBSCRIPTIONS, |key, value| {
            let Ok(row) = read_subscription(&key, value) else { return false };
            let SubscriptionRow { session: id, number, subscription: durable } = row;
            self.reserve_id(id);
            let Some(session) = self.map.restoring(id) else {
                orphan_ops.push(Op::Remove { table: table::SUBSCRIPTIONS, key });
                return true;
            };

            if let Some(queue) = durable.queue() {
                // A shared subscription gets its messages through the queue of its group.
                groups.add_durable(&queue);
            } else {
                let target = RouteTarget::Durable { session: id, number };
                router.insert(&durable.exchange, &durable.filter, target);
            }
            if durable.exclusive {
                exclusive.restore(
                    &durable.exchange,
                    &durable.filter,
                    (SubscriptionOwner::Session(id), number),
                );
            }

            self.memory.exact += durable.memory();
            session.subscriptions.insert(number, durable);
            true
        })?;

        Ok(())
    }

    /// Restores the cursors of sessions, and the deliveries that were unacknowledged at a clean
    /// shutdown. The removal of the cursors without a session is added to `orphan_ops`.
    pub(crate) fn restore_cursors(&mut self, engine: &dyn Engine, orphan_ops: &mut Vec<Op>) {
        let mut from: Vec<u8> = Vec::new();
        let mut orphans: Vec<(Bytes, LogId)> = Vec::new();
        let mut limit = SCAN_PAGE_ROWS;
        loop {
            let page = engine.cursors(&from, limit);
            let Some(StoredCursor { name: last_name, .. }) = page.last() else { break };
            for StoredCursor { name, log, state } in &page {
                // A cursor whose name is not a session id belongs to another kind of consumer.
                let Ok(id) = name[..].try_into().map(SessionId::from_be_bytes) else {
                    continue;
                };
                self.reserve_id(id);
                match self.map.restoring(id) {
                    Some(session) => {
                        session.cursors.get_or_insert_with(*log, || SessionCursor::restored(state));
                    }
                    None => orphans.push((name.clone(), *log)),
                }
            }

            if page.len() < limit {
                break;
            }

            // A page can end in the middle of one name's cursors, so the next page starts at that
            // name. If the page has no other name, the next one must be larger to make progress.
            if page.iter().all(|cursor| cursor.name == *last_name) {
                limit *= 2;
            }
            from = last_name.to_vec();
        }

        // Remove duplicates, because the pages overlap.
        orphans.sort_unstable();
        orphans.dedup();
        let orphans = orphans.into_iter();
        orphan_ops.extend(orphans.map(|(name, log)| Op::Cursor { name, log, state: None }));
        self.restore_unacknowledged(engine, orphan_ops);
    }

    /// Starts the expiry of the sessions that were connected when the server stopped, and returns
    /// their rows. Their deadlines are added to `deadlines`.
    pub(crate) fn start_missing_expiries(
        &mut self,
        clock_ms: i64,
        deadlines: &mut Vec<Deadline>,
    ) -> Vec<Op> {
        let mut rows = Vec::new();
        let needs_expiry = |slot: &SessionSlot| slot.summary().needs_expiry;
        self.map.update(needs_expiry, |id, session| {
            session.start_expiry(clock_ms, None);
            // The timers of a claimed session are stored only when its claim expires.
            if !self.claims.contains(&session.name) {
                rows.push(session.row(id));
                deadlines.extend(session.deadlines(id));
            }
        });
        rows
    }
}
