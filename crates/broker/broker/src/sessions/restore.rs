//! Restores sessions at startup, and removes the leftover rows of ended generations.

use std::sync::Arc;

use broker_api::{DeliveryTag, Expiry, Protocol};
use bytes::Bytes;
use hashbrown::HashMap;
use storage::{Engine, LogId, Op};

use super::Sessions;
use super::cursor::SessionCursor;
use super::subscription::read_subscription;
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
            // An expiry without a timer row is stale: the session was attached while storage was
            // full, and was still connected when the server stopped.
            let is_stored = |at_ms: &i64| {
                Deadline { at_ms: *at_ms, kind: DeadlineKind::SessionEnd, object: id.0 }
                    .is_stored(engine)
            };
            stored.expires_ms = stored.expires_ms.filter(is_stored);
            if let Some(before) = self.restore(id, stored) {
                orphan_ops
                    .push(Op::Remove { table: table::SESSIONS, key: session_cursor_name(before) });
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
            let Some((id, own)) = key.split_first_chunk() else { return false };
            let id = SessionId::from_be_bytes(*id);
            self.reserve_id(id);
            if !self.map.contains_key(&id) {
                orphan_ops.push(Op::Remove { table: table::SESSION_STATE, key });
                return true;
            }
            let mut protocols = protocols.iter();
            if let Some(tag) =
                protocols.find_map(|protocol| protocol.inflight_delivery(own, &value))
            {
                sent.insert(tag, id);
            }
            true
        })?;
        Ok(sent)
    }

    pub(crate) fn restore_subscriptions(
        &mut self,
        engine: &dyn Engine,
        router: &mut SubjectRouter,
        exclusive: &mut ExclusiveFilters,
        groups: &mut SubscriptionGroups,
        orphan_ops: &mut Vec<Op>,
    ) -> Result<(), OpenError> {
        each_row(engine, table::SUBSCRIPTIONS, |key, value| {
            let Ok((id, number, durable)) = read_subscription(&key, value) else { return false };
            self.reserve_id(id);
            let Some(session) = self.map.restoring(id) else {
                orphan_ops.push(Op::Remove { table: table::SUBSCRIPTIONS, key });
                return true;
            };
            if let Some(queue) = durable.queue() {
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

    /// Restores the cursors of sessions. `on_cursor` sees every cursor, also those of shared
    /// consumers.
    pub(crate) fn restore_cursors(&mut self, engine: &dyn Engine, orphan_ops: &mut Vec<Op>) {
        let mut from: Vec<u8> = Vec::new();
        let mut orphans: Vec<(Bytes, LogId)> = Vec::new();
        loop {
            let page = engine.cursors(&from, SCAN_PAGE_ROWS);
            let Some((last, ..)) = page.last() else { break };
            let next = last.to_vec();
            for (name, log, state) in &page {
                let Some(id) = name[..].try_into().map(SessionId::from_be_bytes).ok() else {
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
            // A page can end in the middle of one name's cursors, so the next page starts at that
            // name.
            let only_one_name = page.iter().all(|(name, ..)| name[..] == next[..]);
            from = next;
            if only_one_name {
                from.push(0);
            }
            if page.len() < SCAN_PAGE_ROWS {
                break;
            }
        }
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
            if !self.claims.contains(&session.name) {
                rows.push(session.row(id));
                deadlines.extend(session.deadlines(id));
            }
        });
        rows
    }
}
