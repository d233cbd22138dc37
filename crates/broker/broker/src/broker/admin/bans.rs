//! Adds and removes bans. A new ban also applies to clients that are already connected.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use security::{Ban, BanTarget, Bans, ChangeError};
use storage::Op;

use crate::auth::AuthEvent;
use crate::auth::audit::{Actor, AuditEvent};
use crate::auth::bans::{EXPIRED_MAX, ban_key, remove_ban_op};
use crate::broker::TenantBroker;
use crate::broker::handle::TenantHandle;
use crate::context::tables::table;

impl TenantBroker {
    /// Returns the current bans, including expired ones that are not yet removed.
    pub fn bans(&self) -> Bans {
        self.shared.authorizer.bans()
    }

    /// Adds a ban, waits until it is durable, and kicks the affected clients. Blocks for one write.
    ///
    /// # Errors
    ///
    /// Returns [`ChangeError`] if the ban is rejected or cannot be stored. Nothing changes then.
    ///
    /// # Panics
    ///
    /// Panics if an earlier policy change panicked.
    pub fn ban(&self, ban: Ban, actor: impl Into<Actor>, unix_ms: i64) -> Result<(), ChangeError> {
        let _change_lock = self.change_lock.lock().expect("lock is not poisoned");
        let mut bans = self.bans();
        let target = Arc::new(ban.who.clone());

        // The same write removes expired bans, except one whose row the new ban replaces.
        let expired = bans.remove_expired(unix_ms, EXPIRED_MAX);
        let mut rows: Vec<Op> =
            expired.iter().filter(|expired| **expired != *target).map(remove_ban_op).collect();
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
                broker.shared.post(worker, AuthEvent::Banned(target.clone()));
            }
        });
        Ok(())
    }

    /// Removes a ban. Blocks for one write.
    ///
    /// # Errors
    ///
    /// Returns [`ChangeError`] if the ban does not exist or the write fails. Nothing changes then.
    ///
    /// # Panics
    ///
    /// Panics if an earlier policy change panicked.
    pub fn unban(
        &self,
        target: &BanTarget,
        actor: impl Into<Actor>,
        unix_ms: i64,
    ) -> Result<(), ChangeError> {
        let _change_lock = self.change_lock.lock().expect("lock is not poisoned");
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

    fn store_bans(&self, bans: Bans, rows: Vec<Op>, event: AuditEvent) -> Result<(), ChangeError> {
        self.write_audited(rows, vec![event])?;
        self.for_all_tenants(|broker| broker.shared.authorizer.set_bans(bans.clone()));
        Ok(())
    }
}

impl TenantHandle {
    /// Returns `true` unless the address is banned.
    pub fn is_address_allowed(&self, address: IpAddr, unix_ms: i64) -> bool {
        !self.broker.shared.authorizer.is_banned(|bans| bans.has_address(address, unix_ms))
    }
}
