//! Decides whether a client can attach to an existing session or replace it (ADR 38).
//!
//! The owner of a session is its attached connection, and the creator is the user that it belongs
//! to.

use broker_api::ConnId;
use security::{Action, Denial, Identity, Permissions, ResourceKind};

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
    ) -> Result<(), Denial> {
        let authorizer = &cx.shared.authorizer;
        let user = authorizer.user(conn);
        let Some(session) = self.sessions.get(id) else { return Ok(()) };
        if session.user == user {
            return Ok(());
        }

        // A logged-in user can take another user's offline session with a grant for its name.
        let permissions = authorizer.permissions(conn);
        let is_offline = session.owner.is_none();
        if user.is_some()
            && is_offline
            && permissions.allows(Action::Consume, ResourceKind::Session, name)
        {
            return Ok(());
        }

        // Otherwise a client that may use sessions can take this one in three cases: its creator
        // was anonymous, it is not in use, or its name is the client's user name.
        if can_use_session(&permissions) {
            let Some(creator) = &session.user else { return Ok(()) };
            // A session is in use as long as its client still has the permissions to use it.
            let is_in_use = match session.owner {
                Some(owner) => can_use_session(&authorizer.permissions(owner)),
                // An offline session with subscriptions counts as used without a check, because
                // the grants of an external user are unknown while it is offline.
                None => {
                    self.sessions.subscriptions(id) > 0
                        || can_use_session(&authorizer.compile(&Identity::builtin(creator), name))
                }
            };
            let is_named_after_user = user.as_ref().is_some_and(|user| user.as_bytes() == name);
            if !is_in_use || is_named_after_user {
                return Ok(());
            }
        }

        let name = String::from_utf8_lossy(name).into_owned();
        let creator = session.user.as_deref().map(str::to_owned);
        Err(Denial::ForeignSession { name, creator, id: id.0 })
    }
}

/// Returns `true` if a client can publish or receive any messages through a session.
fn can_use_session(permissions: &Permissions) -> bool {
    permissions.has_any_allow(ResourceKind::Subject)
        || permissions.has_any_allow(ResourceKind::Stream)
}
