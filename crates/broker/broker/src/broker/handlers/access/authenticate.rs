//! Authenticates connections and disconnects banned clients.

use std::sync::Arc;

use broker_api::{
    Authenticate, Authenticated, ConnId, Credentials, Limit, Notice, Reply, RequestError,
    VerifiedLogin,
};
use bytes::Bytes;
use security::{AccessPolicy, BanTarget, Change, Denial, Identity, Quota, RateLimit, TenantName};

use crate::auth::AuthEvent;
use crate::auth::audit::{AuditEvent, AuditKind};
use crate::auth::authenticator::{
    AuthCompletion, AuthRequest, AuthResult, Authenticator, LoginStatus,
};
use crate::auth::authorizer::authenticated_reply;
use crate::auth::authorizer::login::{LoginEffect, LoginOrigin, NewLogin};
use crate::auth::principal::Principal;
use crate::auth::verified_login::{check_login, describe_login};
use crate::broker::handle::TenantHandle;
use crate::client_history::record::RefusalCause;
use crate::context::Context;
use crate::context::sink::ReplyTo;
use crate::event::{BrokerEvent, EventKind};
use crate::request_context::RequestContext;

/// Checks that a login which an earlier leader has verified is still valid.
fn recheck_verified(
    cx: &RequestContext<'_>,
    policy: &AccessPolicy,
    login: &VerifiedLogin,
) -> AuthResult {
    match cx.shared.login_status(&login.identity) {
        LoginStatus::Revoked => AuthResult::Failure(Some(login.identity.user.to_string())),
        LoginStatus::Valid | LoginStatus::Outdated => check_login(policy, login, cx.now.unix_ms),
    }
}

/// Returns the name that a client gives, which can be empty, if there is nothing to verify: it has
/// sent no credentials, or the server has no users.
fn unverified_name(credentials: &Credentials, server_has_users: bool) -> Option<Bytes> {
    match credentials {
        Credentials::None => Some(Bytes::new()),
        _ if server_has_users => None,
        Credentials::Password { user, .. } => Some(user.clone()),
        Credentials::Token(_) | Credentials::Nkey { .. } | Credentials::UserJwt(_) => {
            Some(Bytes::new())
        }
        // A SASL client expects a proof from the server, and an earlier login is checked again.
        Credentials::Sasl { .. } | Credentials::Verified(_) => None,
    }
}

impl TenantHandle {
    /// Returns the rate limits of a connection, which are the anonymous ones until it authenticates.
    pub fn rate_limits(&self, conn: ConnId) -> Vec<RateLimit> {
        self.broker.shared.authorizer.rate_limits(conn)
    }

    /// Applies the policy changes of an authorized client. It blocks the worker for the write,
    /// because changes are rare and each builds on the previous one.
    pub(crate) fn change_policy(
        &self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        changes: Vec<Change>,
    ) {
        let actor = cx.actor(reply_to.conn);
        let owner = match self.broker.policy_owner.get() {
            Some(default_tenant) => default_tenant.upgrade(),
            None => Some(self.broker.clone()),
        };
        let Some(owner) = owner else {
            // The broker of the default tenant, which stores the policy, has been closed.
            cx.reject(reply_to, RequestError::StorageUnavailable);
            return;
        };

        let results = owner.change_policies(changes, &actor, cx.now.unix_ms);
        let reply = Reply::PolicyChanged(results);
        if cx.shared.shards.shard_channels.data_shards().is_empty() {
            cx.reply(reply_to, reply);
            return;
        }

        // The reply waits for the data shards, so that the client's next request sees the change.
        let events = cx.shared.events.clone();
        let worker = cx.worker;
        let event = BrokerEvent(EventKind::Reply { reply_to, reply });
        owner.after_shards_applied(move |_| events.post(worker, event));
    }

    /// Returns `true` if a connection has logged in as a user, so that a further login is a renewal.
    pub(crate) fn has_user(&self, conn: ConnId) -> bool {
        self.broker.shared.authorizer.user(conn).is_some()
    }

    /// Returns `true` if a connection's authentication is in progress.
    pub(crate) fn is_authenticating(&self, conn: ConnId) -> bool {
        self.authenticating.contains(&conn)
    }

    /// Marks a connection as authenticating after it has moved here from another tenant.
    pub(crate) fn mark_authenticating(&mut self, conn: ConnId) {
        self.authenticating.insert(conn);
    }

    /// Marks a new connection as requiring authentication.
    pub fn require_authentication(&mut self, conn: ConnId) {
        self.permissions.invalidate(conn);
        self.broker.shared.authorizer.require_authentication(conn, Quota::default());
    }

    /// Marks a connection as exceeding its listener's connection limit, so that its authentication
    /// fails.
    pub fn mark_over_limit(&mut self, conn: ConnId) {
        self.permissions.invalidate(conn);
        let none = Quota { connections: Some(0), ..Quota::default() };
        self.broker.shared.authorizer.require_authentication(conn, none);
    }

    /// Starts authenticating a client. A connection has at most one such request in flight.
    pub(crate) fn authenticate(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        request: Authenticate,
    ) {
        let conn = reply_to.conn;
        if cx.shared.authorizer.is_over_limit(conn) {
            cx.refuse(reply_to, &request.client, RequestError::Limit(Limit::ConnectionsPerPort));
            return;
        }

        let policy = cx.shared.authorizer.policy();
        let has_users = |authenticator: &&Arc<dyn Authenticator>| authenticator.has_users(&policy);
        let authenticator = cx.shared.authenticator.as_ref().filter(has_users);

        // The client has logged in with an earlier leader.
        if let Credentials::Verified(login) = &request.credentials {
            let result = recheck_verified(cx, &policy, login);
            self.resume_login(cx, reply_to, request.client, result, policy);
            return;
        }
        if let Some(user) = unverified_name(&request.credentials, authenticator.is_some())
            && self.can_stay_anonymous(cx, conn)
        {
            self.accept_unverified(cx, reply_to, &request.client, user);
            return;
        }

        let Some(authenticator) = authenticator else {
            cx.record_refusal(
                conn,
                &request.client,
                RefusalCause::UnknownUser,
                "the server has no users",
            );
            cx.reject(reply_to, RequestError::PermissionDenied);
            return;
        };

        // The authenticator can finish on another thread, so its result returns as an event.
        self.authenticating.insert(conn);
        let events = cx.shared.events.clone();
        let worker = cx.worker;
        let client = Bytes::copy_from_slice(&request.client);
        let auth_request = AuthRequest { conn, request, policy: policy.clone() };
        let post_result = move |result| {
            let completion = AuthCompletion { reply_to, client, result, policy, is_resumed: false };
            let event = AuthEvent::Authenticated(Box::new(completion));
            events.post(worker, BrokerEvent(event.into()));
        };
        authenticator.authenticate(auth_request, Box::new(post_result));
    }

    /// Returns `true` if a connection has no user and counts as authenticated all the same, because
    /// its listener requires no login.
    fn can_stay_anonymous(&self, cx: &RequestContext<'_>, conn: ConnId) -> bool {
        cx.shared.authorizer.is_authenticated(conn) && !self.has_user(conn)
    }

    /// Completes the authentication of a client that has logged in with an earlier leader.
    fn resume_login(
        &mut self,
        cx: &RequestContext<'_>,
        reply_to: ReplyTo,
        client: Bytes,
        result: AuthResult,
        policy: AccessPolicy,
    ) {
        let completion = AuthCompletion { reply_to, client, result, policy, is_resumed: true };
        self.authenticating.insert(reply_to.conn);
        // Post the result, because the dispatcher must see it to move the connection to its tenant.
        cx.shared.post(cx.worker, AuthEvent::Authenticated(Box::new(completion)));
    }

    /// Accepts a client under the user name that it presents. It keeps the anonymous permissions.
    fn accept_unverified(
        &mut self,
        cx: &mut RequestContext<'_>,
        reply_to: ReplyTo,
        client: &Bytes,
        user: Bytes,
    ) {
        let conn = reply_to.conn;
        if let Err(error) = cx.shared.check_connection_share(conn, 1) {
            cx.refuse(reply_to, client, error);
            return;
        }

        self.on_unverified_login(conn, client, &user);
        if !user.is_empty() {
            cx.shared.name_user(conn, &user, &cx.shared.tenant);
            cx.shared.announce_unverified(conn, Some([client, &user]), cx.sink);
        }
        let authenticated = Authenticated { user, ..Authenticated::default() };
        cx.reply(reply_to, Reply::Authenticated(authenticated));
    }

    /// Answers a client with the authenticator's result. A success also logs the connection in, and
    /// a denial is recorded in the audit log.
    pub(crate) fn on_auth_result(
        &mut self,
        cx: &mut RequestContext<'_>,
        completion: AuthCompletion,
    ) {
        let AuthCompletion { reply_to, client, mut result, policy: policy_at_start, is_resumed } =
            completion;
        let conn = reply_to.conn;
        let was_authenticating = self.authenticating.remove(&conn);
        if !was_authenticating {
            return; // The connection has closed, so state created now would never be removed.
        }

        let policy = cx.shared.authorizer.policy();
        if let AuthResult::Success(identity, _) = &result
            && policy.password_id(identity) != policy_at_start.password_id(identity)
        {
            // The password has changed during the verification, so make the client try again.
            result = AuthResult::Unavailable;
        }

        match result {
            AuthResult::Success(identity, final_message) => {
                let mut authenticated =
                    authenticated_reply(&identity, final_message, cx.now.unix_ms);
                authenticated.login = Some(Box::new(describe_login(&policy, &identity)));
                authenticated.roles = policy.roles_of(&identity);

                let user = identity.user.clone();
                let tenant = policy.tenant(&identity).clone();
                match self.log_in(cx, conn, identity, client.clone(), is_resumed) {
                    Ok(()) => {
                        cx.reply(reply_to, Reply::Authenticated(authenticated));
                        self.on_login(conn, cx.sink);
                    }
                    // A renewal has failed, and the connection keeps its identity.
                    Err(error) if self.has_user(conn) => {
                        cx.deny(conn, denied_renewal(&user, &tenant));
                        cx.reject(reply_to, error);
                    }
                    Err(error) => {
                        cx.shared.name_refused_user(conn, &user, &cx.shared.tenant, cx.sink);
                        cx.shared.record_audit(failed_login(cx, conn, client.clone(), Some(&user)));
                        cx.refuse(reply_to, &client, error);
                    }
                }
            }
            AuthResult::Challenge(bytes) => cx.reply(reply_to, Reply::Challenge(bytes)),
            AuthResult::Failure(user) => {
                let user = user.as_deref();
                if let Some(name) = user
                    && !self.has_user(conn)
                {
                    let tenant = policy.user(name).map_or(&cx.shared.tenant, |user| &user.tenant);
                    cx.shared.name_refused_user(conn, name, tenant, cx.sink);
                }
                cx.shared.record_failed_login(user, failed_login(cx, conn, client, user));
                cx.reject(reply_to, RequestError::PermissionDenied);
            }
            AuthResult::Unavailable => cx.reject(reply_to, RequestError::StorageUnavailable),
        }
    }

    /// Gives a connection the identity that its credentials have proven. `is_resumed` is `true` if
    /// the client has logged in with an earlier leader.
    fn log_in(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        identity: Identity,
        client: Bytes,
        is_resumed: bool,
    ) -> Result<(), RequestError> {
        let shared = cx.shared;
        // Check the tenant's share of connections, but only at the first login. Leave this
        // connection out of the count, and also the previous owner of its session, which it is
        // about to replace.
        let former = self.broker.lock().sessions.owner_of(&client);
        let was_admitted = is_resumed || shared.authorizer.principal(conn).is_some();
        if !was_admitted {
            let own_connections = if former.is_some() { 2 } else { 1 };
            shared.check_connection_share(conn, own_connections)?;
        }

        let address = shared.peers.address(conn);
        let origin = LoginOrigin::Credentials { former };
        let login = NewLogin { identity, client, address, origin };
        let effect = shared.authorizer.log_in(conn, login, cx.now.unix_ms)?;
        self.permissions.invalidate(conn);

        cx.sink.set_rate_limit(conn, &shared.authorizer.rate_limits(conn));
        shared.announce_login(conn, cx.sink);
        if shared.audit.options.client_logins {
            cx.record(conn, AuditKind::Login, login_action(None), String::new());
        }
        shared.recheck_login(conn);
        if effect == LoginEffect::PermissionsChanged {
            self.on_permissions_renewed(cx, conn);
        }
        Ok(())
    }

    /// Removes the authentication state of a closed connection.
    pub(crate) fn clear_auth(&mut self, conn: ConnId) {
        self.permissions.invalidate(conn);
        self.authenticating.remove(&conn);
        self.direct_publishers.remove(&conn);
        self.restricted_writers.remove(&conn);
        self.announced_moves.remove(&conn);
        self.session_hashes.remove(&conn);
        self.senders.remove(&conn);

        let shared = &self.broker.shared;
        shared.authorizer.on_disconnect(conn);
        if let Some(authenticator) = &shared.authenticator {
            authenticator.on_disconnect(conn);
        }
        if let Some(services) = &shared.services {
            services.on_disconnect(conn);
        }
    }

    /// Kicks this worker's connections that match a new ban.
    pub(crate) fn kick_banned(&mut self, cx: &mut RequestContext<'_>, target: &BanTarget) {
        let worker = cx.worker;
        let authorizer = &cx.shared.authorizer;
        let banned: Vec<ConnId> = match target {
            BanTarget::Address(network) => {
                cx.shared.peers.matching(worker, |address| network.contains(address))
            }
            BanTarget::User(user) => {
                authorizer.connections_of(|principal| *principal.identity.user == **user)
            }
            BanTarget::Client(client) => {
                let mut banned =
                    authorizer.connections_of(|principal| principal.client == client.as_bytes());
                // Also kick the owner of the session with this name, because an anonymous client
                // has its id only there.
                if let Some(owner) = self.broker.lock().sessions.owner_of(client.as_bytes()) {
                    banned.push(owner);
                }
                banned.sort_unstable();
                banned.dedup();
                banned
            }
        };

        for conn in banned.into_iter().filter(|conn| conn.worker == worker) {
            cx.sink.notice(conn, Notice::Kicked);
        }
    }
}

/// Returns the audit event of a failed authentication, with the client id that was presented.
fn failed_login(
    cx: &RequestContext<'_>,
    conn: ConnId,
    client: Bytes,
    user: Option<&str>,
) -> AuditEvent {
    let anonymous =
        || Arc::new(Principal { identity: Arc::new(Identity::anonymous()), client, address: None });
    let actor = cx.shared.authorizer.principal(conn).unwrap_or_else(anonymous);
    let address = cx.shared.peers.address(conn);
    cx.audit_event(AuditKind::Denial, Some(&*actor), address, login_action(user))
}

/// Returns the denial of a renewal.
fn denied_renewal(user: &str, tenant: &TenantName) -> Denial {
    Denial::LoginRenewal { user: user.to_owned(), tenant: tenant.grant_name().to_owned() }
}

/// Returns the audit-log text of an authentication attempt.
pub(crate) fn login_action(user: Option<&str>) -> String {
    user.map_or_else(|| "log in".to_owned(), |name| format!("log in as {name}"))
}
