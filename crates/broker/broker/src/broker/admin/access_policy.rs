//! Changes to users, roles and quotas, and access to the audit log.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use security::{
    AccessPolicy, Change, ChangeError, Grantee, Quota, TenantAdministrator, TenantName,
};
use storage::Op;

use crate::auth::audit::{Actor, AuditEvent, AuditKind, details};
use crate::auth::policy_store::grantee_rows;
use crate::broker::TenantBroker;
use crate::broker::handlers::access::authenticate::login_action;
use crate::context::reserve::ReserveUse;
use crate::context::tables::change_error;
use crate::limits::memory;

impl TenantBroker {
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
    ///
    /// # Panics
    ///
    /// Panics if an earlier policy change panicked.
    pub fn change_policies(
        &self,
        changes: Vec<Change>,
        actor: &Actor,
        unix_ms: i64,
    ) -> Vec<Result<(), ChangeError>> {
        let _change_lock = self.change_lock.lock().expect("lock is not poisoned");
        let before = self.policy();
        let mut policy = before.clone();
        let tenant_administrator = TenantAdministrator::of(&before, &actor.identity);
        let actor_tenant = before.tenant(&actor.identity);

        let mut accepted = Vec::new();
        let mut results = Vec::with_capacity(changes.len());
        for change in changes {
            let action = change.to_string();
            let result = match &tenant_administrator {
                Some(administrator) => administrator.change(&mut policy, change),
                None => policy.change(change),
            };
            if let Err(ChangeError::Denied(_)) = result {
                let event = AuditEvent::new(AuditKind::Denial, actor, unix_ms, action.clone());
                self.record_audit(AuditEvent { tenant: actor_tenant.to_owned(), ..event });
            }
            if let Ok(grantee) = &result {
                accepted.push((action, grantee.clone()));
            }
            results.push(result.map(|_| ()));
        }
        if accepted.is_empty() {
            return results;
        }

        let within_limits = match tenant_administrator {
            Some(administrator) => {
                let grantee = Grantee::Tenant(actor_tenant.grant_name().to_owned());
                let configured = before.quota_of(&grantee);
                let memory_limit = self.shared.resources.budget().limit();
                let quota = memory::quota_of(memory_limit, actor_tenant, configured.memory_bytes);
                administrator.check_limits(&policy, quota, self.is_full(actor_tenant))
            }
            None => Ok(()),
        };
        let stored = within_limits.and_then(|()| {
            policy.check_self_lockout(&actor.identity, &before)?;
            self.store_changes(accepted, &before, &policy, actor, unix_ms)
        });
        if let Err(failed) = stored {
            // The accepted changes fail together. The rejected ones keep their own errors.
            return results.into_iter().map(|result| result.and(Err(failed.clone()))).collect();
        }

        self.for_all_tenants(|broker| broker.apply_policy(policy.clone()));
        results
    }

    /// Writes the changes that lead from one policy to another, with their audit events. Each
    /// change is given by the text of its action and by its grantee.
    fn store_changes(
        &self,
        changes: Vec<(String, Grantee)>,
        before: &AccessPolicy,
        after: &AccessPolicy,
        actor: &Actor,
        unix_ms: i64,
    ) -> Result<(), ChangeError> {
        // A row has the whole user or role, so it is written once for all its changes.
        let grantees: BTreeSet<_> = changes.iter().map(|(_, grantee)| grantee).collect();
        let mut ops =
            grantees.into_iter().flat_map(|grantee| grantee_rows(after, grantee)).collect();
        // An operator frees a full disk by deleting a tenant, which includes its users and its quota.
        let actor_tenant = before.tenant(&actor.identity);
        if actor_tenant.is_default() {
            self.shared.resources.use_reserve(&*self.shared.engine, ReserveUse::Settings, &mut ops);
        }

        let mut described = BTreeSet::new();
        let mut events = Vec::with_capacity(changes.len());
        for (action, grantee) in changes {
            let mut event = AuditEvent::done(actor, unix_ms, action);
            // An actor of the default tenant can change any tenant, so its event belongs to the
            // tenant of the grantee.
            event.tenant = if actor_tenant.is_default() {
                tenant_of(&grantee, [after, before])
            } else {
                actor_tenant.clone()
            };
            // Attach the details only to the first event of each user or role, because they
            // describe the combined result of all its changes.
            if described.insert(grantee.id()) {
                event.details = details::of_grantee(before, after, &grantee);
            }
            events.push(event);
        }

        self.write_audited(ops, combine(events))
    }

    /// Runs a closure on this broker and on the brokers of the other tenants, which share its
    /// policy.
    pub(crate) fn for_all_tenants(&self, act: impl Fn(&Self)) {
        act(self);
        self.tenant_brokers.lock().expect("lock is not poisoned").retain(|tenant| {
            let Some(broker) = tenant.upgrade() else { return false };
            act(&broker);
            true
        });
    }

    /// Returns `true` if a named tenant has used up its storage in this kernel.
    fn is_full(&self, tenant: &TenantName) -> bool {
        let brokers = self.tenant_brokers.lock().expect("lock is not poisoned");
        let mut open = brokers.iter().filter_map(std::sync::Weak::upgrade);
        open.any(|it| it.shared.tenant == *tenant && it.shared.resources.is_over_quota())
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

    /// Makes a tenant's broker use this broker's users, roles, bans and audit log from now on.
    pub(crate) fn share_policy_with(self: &Arc<Self>, broker: &Arc<Self>) {
        broker.policy_owner.get_or_init(|| Arc::downgrade(self));
        let _change_lock = self.change_lock.lock().expect("lock is not poisoned");
        broker.shared.authorizer.set_default_quota(self.shared.authorizer.default_quota());
        broker.apply_policy(self.policy());
        broker.shared.authorizer.set_bans(self.bans());
        broker.shared.default_tenant.get_or_init(|| Arc::downgrade(&self.shared));
        let mut tenants = self.tenant_brokers.lock().expect("lock is not poisoned");
        tenants.push(Arc::downgrade(broker));
    }

    /// Applies a policy and has every worker authorize the affected connections again.
    pub(super) fn apply_policy(&self, policy: AccessPolicy) {
        self.shared.reauthorize(self.shared.authorizer.set_policy(policy));
        let memory_bytes = self.shared.authorizer.tenant_quota().memory_bytes;
        memory::set_quota(self.shared.resources.budget(), &self.shared.tenant, memory_bytes);
    }

    /// Writes a change of the users, roles or bans atomically with its audit events. Blocks.
    pub(super) fn write_audited(
        &self,
        mut ops: Vec<Op>,
        mut events: Vec<AuditEvent>,
    ) -> Result<(), ChangeError> {
        ops.extend(events.iter_mut().map(|event| self.shared.audit.prepare(event)));
        self.write_meta(ops).map_err(change_error)?;
        events.into_iter().for_each(|event| self.record_audit(event));
        Ok(())
    }

    /// Records an event of this tenant in the audit log. It does not block.
    pub fn record_audit(&self, event: AuditEvent) {
        self.shared.record_audit(event);
    }

    /// Records the failed authentication of a client that has no broker connection, such as an HTTP
    /// client.
    pub fn deny_login(&self, user: Option<&str>, address: IpAddr, unix_ms: i64) {
        let event = AuditEvent::anonymous(AuditKind::Denial, unix_ms, login_action(user));
        self.shared.record_failed_login(user, AuditEvent { address: Some(address), ..event });
    }

    /// Returns `true` if this kernel has recorded a denial for the actor since `unix_ms`.
    pub fn has_denial_since(&self, actor: &Actor, unix_ms: i64) -> bool {
        self.shared.audit_owner().audit.has_denial_since(actor, unix_ms)
    }

    /// Returns up to `limit` audit events with sequence numbers greater than `after`, oldest first.
    /// The broker of the default tenant has the events of all tenants, and the others have none.
    pub fn audit(&self, after: u64, limit: usize) -> Vec<AuditEvent> {
        self.shared.audit.events(&*self.shared.engine, after.saturating_add(1)..u64::MAX, limit)
    }

    /// Like [`Self::audit`], for sequence numbers below `before`, newest first.
    pub fn audit_before(&self, before: u64, limit: usize) -> Vec<AuditEvent> {
        let numbers = self.shared.audit.start_before(before, limit)..before;
        let events = self.shared.audit.events(&*self.shared.engine, numbers, usize::MAX);
        events.into_iter().rev().take(limit).collect()
    }
}

/// Returns the tenant of a grantee. The move of a user belongs to neither tenant, because it names both.
fn tenant_of(grantee: &Grantee, policies: [&AccessPolicy; 2]) -> TenantName {
    match grantee {
        Grantee::User(name) => {
            let mut tenants =
                policies.into_iter().filter_map(|it| it.user(name)).map(|it| &it.tenant);
            let first = tenants.next();
            first.filter(|first| tenants.all(|it| it == *first)).cloned().unwrap_or_default()
        }
        Grantee::Tenant(name) => TenantName::from_grant_name(name),
        Grantee::Role(_) => TenantName::DEFAULT,
    }
}

/// Combines the events of a bulk change that differ only in the user, so that the import of a fleet
/// does not displace the rest of the audit log.
fn combine(mut events: Vec<AuditEvent>) -> Vec<AuditEvent> {
    const SEPARATE_EVENTS_MAX: usize = 16;
    const ACTION_BYTES_MAX: usize = 2000;

    if events.len() > SEPARATE_EVENTS_MAX {
        events.dedup_by(|next, first| {
            let Some((verb, name)) = next.action.split_once(" user ") else { return false };
            let fits = first.action.split_once(" user ").is_some_and(|(own, _)| own == verb)
                && (&first.tenant, &first.details) == (&next.tenant, &next.details)
                && first.action.len() + name.len() < ACTION_BYTES_MAX;
            if fits {
                first.action.extend([", ", name]);
            }
            fits
        });
    }
    events
}
