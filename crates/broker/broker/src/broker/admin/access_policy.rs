//! Changes to users, roles and quotas, and access to the audit log.

use std::net::IpAddr;
use std::sync::Arc;

use security::{AccessPolicy, Change, ChangeError, Quota, TenantAdministrator};
use storage::Op;

use crate::auth::audit::{Actor, AuditEvent};
use crate::auth::policy_store::grantee_rows;
use crate::broker::Broker;
use crate::broker::handlers::access::authenticate::login_action;
use crate::context::tables::{change_error, write_blocking};
use crate::limits::memory;

impl Broker {
    /// Returns a snapshot of the users and roles.
    pub fn policy(&self) -> AccessPolicy {
        self.shared.authorizer.policy()
    }

    /// Applies a policy change, first durably and then to all connected clients. Blocks for one
    /// write, which includes the audit event. A change that would remove the actor's own permission
    /// to change users is rejected.
    ///
    /// # Errors
    ///
    /// Returns [`ChangeError`] if the change is rejected or cannot be stored. Nothing changes then.
    ///
    /// # Panics
    ///
    /// Panics if an earlier policy change panicked.
    pub fn change_policy(
        &self,
        change: Change,
        actor: impl Into<Actor>,
        unix_ms: i64,
    ) -> Result<(), ChangeError> {
        self.change_policies(vec![change], &actor.into(), unix_ms).pop().unwrap_or(Ok(()))
    }

    /// Applies several changes in one write and returns the result of each. The actor's own
    /// permission is checked on the final policy, so one change can revoke it and the next restore
    /// it.
    pub(crate) fn change_policies(
        &self,
        changes: Vec<Change>,
        actor: &Actor,
        unix_ms: i64,
    ) -> Vec<Result<(), ChangeError>> {
        let _change_lock = self.change_lock.lock().expect("lock is not poisoned");
        let shared = &self.shared;
        let before = self.policy();
        let mut policy = before.clone();
        let confined = TenantAdministrator::of(&before, &actor.identity);
        let mut ops: Vec<Op> = Vec::new();
        let mut done = Vec::new();
        let mut results = Vec::with_capacity(changes.len());
        for change in changes {
            let action = change.to_string();
            let changed = match &confined {
                Some(administrator) => administrator.change(&mut policy, change),
                None => policy.change(change),
            };
            if let Err(ChangeError::Denied(_)) = changed {
                let (user, client) = (actor.identity.user.to_string(), String::new());
                shared.audit.deny(AuditEvent::denied(
                    user,
                    actor.address,
                    client,
                    unix_ms,
                    action.clone(),
                ));
            }
            if let Ok(grantee) = &changed {
                ops.extend(grantee_rows(&policy, grantee));
                done.push(action);
            }
            results.push(changed.map(|_| ()));
        }
        if ops.is_empty() {
            return results;
        }
        let allowed =
            policy.check_self_lockout(&actor.identity, &before).map_err(ChangeError::from);
        let stored = allowed.and_then(|()| {
            confined.iter().try_for_each(|administrator| administrator.check_size(&policy))?;
            let event = |action| shared.audit.add(AuditEvent::done(actor, unix_ms, action));
            ops.extend(done.into_iter().map(event));
            self.write_meta(ops).map_err(change_error)
        });
        if let Err(failed) = stored {
            return results.into_iter().map(|result| result.and(Err(failed.clone()))).collect();
        }
        self.for_all_tenants(|broker| broker.apply_policy(policy.clone()));
        results
    }

    /// Runs a closure on this broker and on the brokers of the other tenants, which share its
    /// policy.
    pub(crate) fn for_all_tenants(&self, act: impl Fn(&Self)) {
        act(self);
        self.tenant_brokers.lock().expect("lock is not poisoned").retain(|tenant| {
            let tenant = tenant.upgrade();
            tenant.inspect(|broker| act(broker)).is_some()
        });
    }

    /// Sets the server-wide default quota, which roles and users can override.
    ///
    /// # Panics
    ///
    /// Panics if an earlier policy change panicked.
    pub fn set_quota(&self, quota: Quota) {
        let _change_lock = self.change_lock.lock().expect("lock is not poisoned");
        if self.shared.authorizer.default_quota() == quota {
            return;
        }
        let policy = self.policy();
        self.for_all_tenants(|broker| {
            broker.shared.authorizer.set_default_quota(quota);
            broker.apply_policy(policy.clone());
        });
    }

    /// Makes a tenant's broker use this broker's users, roles and bans, including future changes.
    pub(crate) fn share_policy_with(self: &Arc<Self>, broker: &Arc<Self>) {
        broker.policy_owner.get_or_init(|| Arc::downgrade(self));
        let _change_lock = self.change_lock.lock().expect("lock is not poisoned");
        broker.shared.authorizer.set_default_quota(self.shared.authorizer.default_quota());
        broker.apply_policy(self.policy());
        broker.shared.authorizer.set_bans(self.bans());
        let mut tenants = self.tenant_brokers.lock().expect("lock is not poisoned");
        tenants.push(Arc::downgrade(broker));
    }

    /// Applies a policy and has every worker authorize the affected connections again.
    pub(super) fn apply_policy(&self, policy: AccessPolicy) {
        self.shared.reauthorize(self.shared.authorizer.set_policy(policy));
        let memory_bytes = self.shared.authorizer.tenant_quota().memory_bytes;
        memory::set_quota(self.shared.resources.budget(), &self.shared.tenant, memory_bytes);
    }

    /// Records an administrative action other than a policy change in the audit log. Blocks for one
    /// write, unless the action repeats a recent one.
    ///
    /// # Errors
    ///
    /// Returns [`ChangeError::Storage`] if the write fails.
    pub fn record_audit(
        &self,
        actor: impl Into<Actor>,
        unix_ms: i64,
        action: &str,
    ) -> Result<(), ChangeError> {
        let event = AuditEvent::done(&actor.into(), unix_ms, action.to_owned());
        let noted =
            self.shared.audit.record(event, |row| write_blocking(&*self.shared.engine, vec![row]));
        noted.map_err(change_error)
    }

    /// Records the failed authentication of a client that has no broker connection, such as an HTTP
    /// client.
    pub fn deny_login(&self, user: Option<&str>, address: IpAddr, unix_ms: i64) {
        let (anonymous, client) = (String::new(), String::new());
        let event =
            AuditEvent::denied(anonymous, Some(address), client, unix_ms, login_action(user));
        self.shared.audit.deny(event);
    }

    /// Returns up to `limit` audit events with sequence numbers greater than `after`, oldest first.
    pub fn audit(&self, after: u64, limit: usize) -> Vec<AuditEvent> {
        self.shared.audit.events_after(&*self.shared.engine, after, limit)
    }

    /// Returns the sequence numbers of the oldest and the newest audit event.
    pub fn audit_numbers(&self) -> (u64, u64) {
        self.shared.audit.numbers()
    }
}
