//! Bans: kept in a table, in effect at once, also for those who are connected.
//!
//! ```text
//! address   asked for each connection that comes, before its first byte is read
//! user      asked at the login
//! client    asked at the login, and where a session of that name is claimed
//! ```

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use protocol::{ConnId, Notice};
use security::{Ban, BanTarget, Bans, ChangeError};
use storage::{Engine, Op};

use crate::audit::{Actor, AuditEvent};
use crate::completion::{BrokerEvent, EventKind};
use crate::desk::BrokerHandle;
use crate::open::{Broker, OpenError, each_row, write_blocking};
use crate::state::table;
use crate::turn::RequestContext;

/// Most ended bans that make room for a new one, as their rows go in one write.
const EXPIRED_MAX: usize = 1_000;

/// The bans that an earlier run kept.
pub(crate) fn restore_bans(engine: &dyn Engine) -> Result<Bans, OpenError> {
    let mut bans = Bans::default();
    each_row(engine, table::BANS, |_, value| {
        Ban::decode(&value).is_ok_and(|ban| bans.put(ban).is_ok())
    })?;
    Ok(bans)
}

fn ban_key(target: &BanTarget) -> bytes::Bytes {
    target.to_string().into()
}

/// The row of a ban goes.
fn remove_ban_op(target: &BanTarget) -> Op {
    Op::Remove { table: table::BANS, key: ban_key(target) }
}

impl Broker {
    /// The bans at this moment, those that have ended lately too.
    pub fn bans(&self) -> Bans {
        self.shared.authorizer.bans()
    }

    /// Keeps someone out from now on: durable, then whoever is concerned is sent away. Blocks for a
    /// write.
    ///
    /// # Errors
    ///
    /// [`ChangeError`]; nothing was changed.
    ///
    /// # Panics
    ///
    /// When another change has panicked.
    pub fn ban(&self, ban: Ban, actor: impl Into<Actor>, unix_ms: i64) -> Result<(), ChangeError> {
        let _change_lock = self.change_lock.lock().expect("no panic under this lock");
        let mut bans = self.bans();
        let target = Arc::new(ban.who.clone());
        let expired = bans.remove_expired(unix_ms, EXPIRED_MAX);
        let mut rows: Vec<Op> =
            expired.iter().filter(|one| **one != *target).map(remove_ban_op).collect();
        rows.push(Op::Put {
            table: table::BANS,
            key: ban_key(&target),
            value: ban.encode().into(),
        });
        let action = format!("ban {target}");
        bans.put(ban)?;
        self.store_bans(bans, rows, AuditEvent::done(&actor.into(), unix_ms, action))?;
        self.for_all_tenants(|broker| {
            for worker in 0..broker.shared.handles.load(Ordering::Relaxed) {
                broker.shared.events.post(worker, BrokerEvent(EventKind::Banned(target.clone())));
            }
        });
        Ok(())
    }

    /// Ends a ban. Blocks for a write.
    ///
    /// # Errors
    ///
    /// [`ChangeError`]; nothing was changed.
    ///
    /// # Panics
    ///
    /// When another change has panicked.
    pub fn unban(
        &self,
        target: &BanTarget,
        actor: impl Into<Actor>,
        unix_ms: i64,
    ) -> Result<(), ChangeError> {
        let _change_lock = self.change_lock.lock().expect("no panic under this lock");
        let mut bans = self.bans();
        if !bans.remove(target) {
            return Err(ChangeError::NotFound(format!("ban of {target}")));
        }
        let action = format!("end the ban of {target}");
        self.store_bans(
            bans,
            vec![remove_ban_op(target)],
            AuditEvent::done(&actor.into(), unix_ms, action),
        )
    }

    fn store_bans(
        &self,
        bans: Bans,
        mut rows: Vec<Op>,
        event: AuditEvent,
    ) -> Result<(), ChangeError> {
        rows.push(self.shared.audit.add(event));
        write_blocking(&*self.shared.engine, rows)
            .map_err(|error| ChangeError::Storage(error.to_string()))?;
        self.for_all_tenants(|broker| broker.shared.authorizer.set_bans(bans.clone()));
        Ok(())
    }
}

impl BrokerHandle {
    /// Whether a connection from there is taken at all.
    pub fn is_address_allowed(&self, address: IpAddr, unix_ms: i64) -> bool {
        !self.broker.shared.authorizer.is_banned(|bans| bans.has_address(address, unix_ms))
    }

    /// Sends away whoever of this worker is banned now.
    pub(crate) fn kick_banned(&mut self, cx: &mut RequestContext<'_>, target: &BanTarget) {
        let worker = cx.worker;
        let here = |conn: &ConnId| conn.worker == worker;
        let authorizer = &cx.shared.authorizer;
        let banned: Vec<ConnId> = match target {
            BanTarget::Address(network) => {
                cx.sink.connections_from(&|address| network.contains(address))
            }
            BanTarget::User(user) => {
                authorizer.connections_of(|principal| *principal.identity.user == **user)
            }
            BanTarget::Client(client) => {
                let mut banned =
                    authorizer.connections_of(|principal| principal.client == client.as_bytes());
                banned.extend(self.broker.lock().sessions.owner_of(client.as_bytes()));
                banned.sort_unstable();
                banned.dedup();
                banned
            }
        };
        for conn in banned.into_iter().filter(here) {
            cx.sink.notice(conn, Notice::Kicked);
        }
    }
}
