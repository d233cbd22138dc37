//! The operations with which services authorize their callers (ADR 53).

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use model::budget::MemoryAccount;
use security::{Denial, Identity};

use crate::auth::audit::{Actor, AuditEvent, AuditKind};
use crate::auth::caller::CallerInfo;
use crate::auth::principal::Principal;
use crate::broker::TenantBroker;

impl TenantBroker {
    /// Returns the caller for an identity and a client id, with its current permissions.
    pub fn caller_for(&self, identity: Arc<Identity>, client: Bytes) -> CallerInfo {
        let permissions = Arc::new(self.shared.authorizer.compile(&identity, &client));
        self.shared.caller(Some(&Principal { identity, client, address: None }), permissions)
    }

    /// Returns the caller that [`CallerInfo::encode`] has stored, with its current permissions.
    /// Returns `None` if the bytes are malformed.
    pub fn restore_caller(&self, stored: Bytes) -> Option<CallerInfo> {
        if stored.is_empty() {
            return Some(self.caller_for(Identity::anonymous().into(), Bytes::new()));
        }
        let Principal { identity, client, .. } = Principal::decode(stored)?;
        Some(self.caller_for(identity, client))
    }

    /// Like [`Self::restore_caller`], for work that was authorized when it was accepted. Only the
    /// denies of the result apply. They outlast the deletion of the user.
    pub fn restore_denies(&self, stored: Bytes) -> CallerInfo {
        let principal = Principal::decode(stored).map(Arc::new);
        self.shared.caller(principal.as_deref(), self.shared.authorizer.denies_of(&principal))
    }

    /// Returns `false` if the user of a stored identity is deleted or disabled.
    pub fn is_active_user(&self, identity: &Identity) -> bool {
        self.shared.authorizer.is_active(identity)
    }

    /// Records in the audit log that a service has denied an action, such as `consume mailbox a`.
    pub fn audit_denial(&self, caller: &CallerInfo, denial: Denial, unix_ms: i64) {
        let event = event_of(caller, AuditKind::Denial, denial.to_string(), unix_ms);
        self.shared.record_denial(Some(&caller.principal()), &caller.permissions, &denial, event);
    }

    /// Records in the audit log that a service has made a change, such as `delete mailbox a`.
    pub fn audit_change(&self, caller: &CallerInfo, action: String, unix_ms: i64) {
        self.record_audit(event_of(caller, AuditKind::Change, action, unix_ms));
    }

    /// Returns the number of messages since the last call that the full buffer of a site has rejected,
    /// and whose publishers have got no error.
    pub fn take_sync_rejections(&self) -> u64 {
        self.shared.sync_rejections.swap(0, Ordering::Relaxed)
    }

    /// Returns `true` once after a crash that can have lost the delayed writes of a site's buffer.
    pub fn take_sync_gap(&self) -> bool {
        self.shared.has_sync_gap.swap(false, Ordering::Relaxed)
    }

    /// Returns the current settings of the node.
    pub fn node(&self) -> Arc<broker_api::Node> {
        Arc::clone(&self.shared.node.get())
    }

    /// Returns the tenant's memory account.
    pub fn memory_account(&self) -> &Arc<MemoryAccount> {
        self.shared.resources.budget()
    }
}

fn event_of(caller: &CallerInfo, kind: AuditKind, action: String, unix_ms: i64) -> AuditEvent {
    let actor = Actor { identity: caller.identity.clone(), address: caller.address };
    let client = String::from_utf8_lossy(&caller.client).into_owned();
    AuditEvent { client, ..AuditEvent::new(kind, &actor, unix_ms, action) }
}
