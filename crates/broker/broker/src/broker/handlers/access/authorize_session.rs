//! Decides whether a client can attach to an existing session or replace it (ADR 38).

use broker_api::ConnId;
use security::{Action, Identity, Permissions, ResourceKind};

use crate::auth::permissions::describe_permission;
use crate::broker::borrow::SessionHandler;
use crate::context::ids::SessionId;
use crate::request_context::RequestContext;

impl SessionHandler<'_> {
    /// Checks that a connection can take the client id of an existing session. The caller discards
    /// the session if it belongs to another user.
    pub(crate) fn check_takeover(
        &self,
        cx: &RequestContext<'_>,
        conn: ConnId,
        id: SessionId,
        name: &[u8],
    ) -> Result<(), String> {
        let authorizer = &cx.shared.authorizer;
        let user = authorizer.user(conn);
        let Some(session) = self.sessions.get(id).filter(|session| session.user != user) else {
            return Ok(());
        };
        let permissions = authorizer.permissions(conn);
        let required = (Action::Consume, ResourceKind::Session, name);
        let is_granted = user.is_some()
            && session.owner.is_none()
            && permissions.allows(required.0, required.1, required.2);
        let is_unprotected = || {
            let Some(creator) = &session.user else { return true };
            let is_in_use = match session.owner {
                Some(owner) => can_use_session(&authorizer.permissions(owner)),
                // The grants of an external user are unknown while it is offline.
                None => {
                    self.sessions.subscriptions(id) > 0
                        || can_use_session(&authorizer.compile(&Identity::builtin(creator), name))
                }
            };
            !is_in_use || user.as_ref().is_some_and(|user| user.as_bytes() == name)
        };
        if is_granted || (can_use_session(&permissions) && is_unprotected()) {
            return Ok(());
        }
        let creator = session.user.as_ref().map(|creator| format!(" of user {creator}"));
        let required = describe_permission(required);
        let creator = creator.unwrap_or_default();
        Err(format!("{required}{creator}; robust-ctl session delete {} ends it", id.0))
    }
}

/// Returns `true` if a client can publish or receive any messages through a session.
fn can_use_session(permissions: &Permissions) -> bool {
    permissions.has_any_allow(ResourceKind::Subject)
        || permissions.has_any_allow(ResourceKind::Stream)
}
