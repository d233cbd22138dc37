//! Sessions after a start: taken back, and swept of what is left of lives that have ended.

use std::sync::Arc;

use bytes::Bytes;
use hashbrown::HashMap;
use protocol::Expiry;
use storage::{Engine, LogId, Op};

use super::{SessionCursor, session_cursor_name};
use crate::deadlines::{Deadline, DeadlineKind};
use crate::exclusive::SubscriptionOwner;
use crate::objects::read_subscription;
use crate::open::{OpenError, SCAN_PAGE_ROWS, each_row};
use crate::router::{RouteTarget, Router};
use crate::state::{BrokerState, table};
use crate::turn::SharedState;

impl BrokerState {
    /// Takes back all sessions; `left` gets the removal of what belongs to none.
    pub(crate) fn restore_sessions(
        &mut self,
        shared: &SharedState,
        router: &mut Router,
        orphan_ops: &mut Vec<Op>,
    ) -> Result<(), OpenError> {
        let engine = &*shared.engine;
        let sessions = &mut self.sessions;
        each_row(engine, table::SESSIONS, |key, value| {
            let id = key[..].try_into().map(u64::from_be_bytes);
            let (Ok(id), Some(mut stored)) = (id, StoredSession::read(value)) else { return false };
            // Claimed without room it has its old row: its owner was there when the server stopped.
            let is_stored = |at_ms: &i64| {
                Deadline { at_ms: *at_ms, kind: DeadlineKind::SessionEnd, object: id }
                    .is_stored(engine)
            };
            stored.expires_ms = stored.expires_ms.filter(is_stored);
            if let Some(before) = sessions.restore(id, stored) {
                orphan_ops
                    .push(Op::Remove { table: table::SESSIONS, key: session_cursor_name(before) });
            }
            true
        })?;
        self.sessions.restore_wills(engine, &mut self.deadlines)?;
        self.restore_subscriptions(engine, router, orphan_ops)?;
        self.restore_cursors(engine, orphan_ops)?;
        self.restore_session_state(shared, orphan_ops)
    }

    /// Looks through the memory of sessions: what clients may have got of queues waits for them.
    fn restore_session_state(
        &mut self,
        shared: &SharedState,
        orphan_ops: &mut Vec<Op>,
    ) -> Result<(), OpenError> {
        let Self { sessions, queues, .. } = self;
        let mut sent = HashMap::new();
        each_row(&*shared.engine, table::SESSION_STATE, |key, value| {
            let Some((id, own)) = key.split_first_chunk() else { return false };
            let id = u64::from_be_bytes(*id);
            sessions.reserve_id(id);
            if !sessions.map.contains_key(&id) {
                orphan_ops.push(Op::Remove { table: table::SESSION_STATE, key });
                return true;
            }
            let mut protocols = shared.protocols.0.iter();
            if let Some(tag) =
                protocols.find_map(|protocol| protocol.inflight_delivery(own, &value))
            {
                sent.insert(tag, id);
            }
            true
        })?;
        for (tag, unacked) in queues.take_restored(&sent) {
            sessions.held.entry(sent[&tag]).or_default().push((tag, unacked));
        }
        // In the order in which they were sent, which their rows may not have.
        for held in sessions.held.values_mut() {
            held.sort_unstable_by_key(|(tag, _)| *tag);
        }
        Ok(())
    }

    fn restore_subscriptions(
        &mut self,
        engine: &dyn Engine,
        router: &mut Router,
        orphan_ops: &mut Vec<Op>,
    ) -> Result<(), OpenError> {
        let Self { sessions, exclusive, .. } = self;
        let mut shares = Vec::new();
        each_row(engine, table::SUBSCRIPTIONS, |key, value| {
            let Ok((id, number, durable)) = read_subscription(&key, value) else { return false };
            sessions.reserve_id(id);
            let Some(session) = sessions.map.get_mut(&id) else {
                orphan_ops.push(Op::Remove { table: table::SUBSCRIPTIONS, key });
                return true;
            };
            if let Some(queue) = durable.queue() {
                shares.push(queue);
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
            session.subscriptions.insert(number, durable);
            true
        })?;
        for share in &shares {
            sessions.join_share(share);
        }
        Ok(())
    }

    fn restore_cursors(
        &mut self,
        engine: &dyn Engine,
        orphan_ops: &mut Vec<Op>,
    ) -> Result<(), OpenError> {
        let cursors = &mut self.consumers;
        each_row(engine, table::CURSORS, |name, row| cursors.restore(name, row))?;
        let mut from: Vec<u8> = Vec::new();
        let mut orphans: Vec<(Bytes, LogId)> = Vec::new();
        loop {
            let page = engine.cursors(&from, SCAN_PAGE_ROWS);
            let Some((last, ..)) = page.last() else { break };
            let next = last.to_vec();
            for (name, log, state) in &page {
                self.consumers.restore_state(name, state);
                let Some(id) = name[..].try_into().map(u64::from_be_bytes).ok() else { continue };
                self.sessions.reserve_id(id);
                match self.sessions.map.get_mut(&id) {
                    Some(session) => {
                        session.cursors.get_or_insert_with(*log, || SessionCursor::restored(state));
                    }
                    None => orphans.push((name.clone(), *log)),
                }
            }
            // A page may end within the logs of one name: that name is read again.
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
        let gone = orphans.into_iter();
        orphan_ops.extend(gone.map(|(name, log)| Op::Cursor { name, log, state: None }));
        Ok(())
    }
}

/// What the row of a session says.
pub(super) struct StoredSession {
    pub(super) name: Bytes,
    pub(super) expiry: Expiry,
    pub(super) expires_ms: Option<i64>,
    pub(super) user: Option<Arc<str>>,
}

impl StoredSession {
    fn read(row: Bytes) -> Option<Self> {
        let mut row = meta::row::Reader::new(row).ok()?;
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
