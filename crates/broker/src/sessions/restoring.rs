//! Sessions after a start: taken back, and swept of what is left of lives that have ended.

use std::sync::Arc;

use bytes::Bytes;
use hashbrown::HashMap;
use protocol::Expiry;
use storage::{Engine, LogId, Op};

use super::{Cursor, cursor_name};
use crate::deadlines::{Deadline, Kind};
use crate::exclusive::Holder;
use crate::objects::read_subscription;
use crate::open::{OpenError, PAGE, each_row};
use crate::router::{Router, Target};
use crate::state::{Core, table};
use crate::turn::Shared;

impl Core {
    /// Takes back all sessions; `left` gets the removal of what belongs to none.
    pub(crate) fn restore_sessions(
        &mut self,
        shared: &Shared,
        router: &mut Router,
        left: &mut Vec<Op>,
    ) -> Result<(), OpenError> {
        let engine = &*shared.engine;
        let sessions = &mut self.sessions;
        each_row(engine, table::SESSIONS, |key, value| {
            let id = key[..].try_into().map(u64::from_be_bytes);
            let (Ok(id), Some(mut kept)) = (id, KeptSession::read(value)) else { return false };
            // Claimed without room it has its old row: its owner was there when the server stopped.
            let stands = |at_ms: &i64| {
                Deadline { at_ms: *at_ms, kind: Kind::SessionEnd, object: id }.is_kept(engine)
            };
            kept.ends_ms = kept.ends_ms.filter(stands);
            if let Some(before) = sessions.restore(id, kept) {
                left.push(Op::Remove { table: table::SESSIONS, key: cursor_name(before) });
            }
            true
        })?;
        self.sessions.restore_wills(engine, &mut self.deadlines)?;
        self.restore_subscriptions(engine, router, left)?;
        self.restore_cursors(engine, left)?;
        self.restore_memory(shared, left)
    }

    /// Looks through the memory of sessions: what clients may have got of queues waits for them.
    fn restore_memory(&mut self, shared: &Shared, left: &mut Vec<Op>) -> Result<(), OpenError> {
        let Self { sessions, queues, .. } = self;
        let mut sent = HashMap::new();
        each_row(&*shared.engine, table::MEMORY, |key, value| {
            let Some((id, own)) = key.split_first_chunk() else { return false };
            let id = u64::from_be_bytes(*id);
            sessions.see(id);
            if !sessions.map.contains_key(&id) {
                left.push(Op::Remove { table: table::MEMORY, key });
                return true;
            }
            let mut protocols = shared.protocols.0.iter();
            if let Some(tag) = protocols.find_map(|protocol| protocol.half_sent(own, &value)) {
                sent.insert(tag, id);
            }
            true
        })?;
        for (tag, unsettled) in queues.take_restored(&sent) {
            sessions.held.entry(sent[&tag]).or_default().push((tag, unsettled));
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
        left: &mut Vec<Op>,
    ) -> Result<(), OpenError> {
        let Self { sessions, exclusive, .. } = self;
        let mut shares = Vec::new();
        each_row(engine, table::SUBSCRIPTIONS, |key, value| {
            let Ok((id, number, durable)) = read_subscription(&key, value) else { return false };
            sessions.see(id);
            let Some(session) = sessions.map.get_mut(&id) else {
                left.push(Op::Remove { table: table::SUBSCRIPTIONS, key });
                return true;
            };
            if let Some(queue) = durable.queue() {
                shares.push(queue);
            } else {
                let target = Target::Durable { session: id, number };
                router.insert(&durable.space, &durable.filter, target);
            }
            if durable.exclusive {
                exclusive.restore(&durable.space, &durable.filter, (Holder::Session(id), number));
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
        left: &mut Vec<Op>,
    ) -> Result<(), OpenError> {
        let cursors = &mut self.cursors;
        each_row(engine, table::CURSORS, |name, row| cursors.restore(name, row))?;
        let mut from: Vec<u8> = Vec::new();
        let mut orphans: Vec<(Bytes, LogId)> = Vec::new();
        loop {
            let page = engine.cursors(&from, PAGE);
            let Some((last, ..)) = page.last() else { break };
            let next = last.to_vec();
            for (name, log, state) in &page {
                self.cursors.restore_state(name, state);
                let Some(id) = name[..].try_into().map(u64::from_be_bytes).ok() else { continue };
                self.sessions.see(id);
                match self.sessions.map.get_mut(&id) {
                    Some(session) => {
                        session.cursors.get_or_insert_with(*log, || Cursor::restored(state));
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
            if page.len() < PAGE {
                break;
            }
        }
        orphans.dedup();
        let gone = orphans.into_iter();
        left.extend(gone.map(|(name, log)| Op::Cursor { name, log, state: None }));
        Ok(())
    }
}

/// What the row of a session says.
pub(super) struct KeptSession {
    pub(super) name: Bytes,
    pub(super) expiry: Expiry,
    pub(super) ends_ms: Option<i64>,
    pub(super) user: Option<Arc<str>>,
}

impl KeptSession {
    fn read(row: Bytes) -> Option<Self> {
        let mut row = meta::row::Reader::new(row).ok()?;
        Some(Self {
            name: row.bytes().ok()?,
            expiry: row.maybe().ok()?.map_or(Expiry::Never, Expiry::After),
            ends_ms: row.maybe().ok()?.map(u64::cast_signed),
            user: match &row.bytes().ok()?[..] {
                [] => None,
                user => Some(std::str::from_utf8(user).ok()?.into()),
            },
        })
    }
}
