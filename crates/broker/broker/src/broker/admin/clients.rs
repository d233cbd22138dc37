//! Broker operations that only the admin API uses: listing clients, sessions and subscriptions,
//! removing them, and checking administrative permissions.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use broker_api::{ConnId, Now, RequestError};
use bytes::Bytes;
use catalog::Catalog;
use hashbrown::HashMap;
use security::{Action, Decision, Explanation, Identity, Permissions, ResourceKind};
use storage::LogId;

use crate::auth::AuthEvent;
use crate::auth::authorizer::login::{LoginOrigin, Membership, NewLogin};
use crate::auth::denies::{check_queue, check_queue_sources};
use crate::auth::permissions::{STREAM_ACTIONS, lacks_permission};
use crate::auth::principal::{Principal, user_name};
use crate::broker::TenantBroker;
use crate::broker::handle::TenantHandle;
use crate::connections::ActiveSubscription;
use crate::context::ids::SessionId;
use crate::context::sink::ConnectionSink;
use crate::context::tables::DEFAULT_STREAM;
use crate::request_context::RequestContext;
use crate::routing::groups::{group_label, queue_key, shared_queue_filter};
use crate::routing::inverse_transform::InverseTransform;
use crate::routing::router::RouteTarget;
use crate::routing::target::subject_of_stream;
use crate::sessions::listing::{LogState, SessionStatus, SubscriptionStatus};
use crate::streams::gate::{can_access_stream, contents_deny, is_denied_under_other_name};

/// The identity of a connected client.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientInfo {
    /// The user name, or empty for an anonymous client.
    pub user: String,
    /// The client id.
    pub client: String,
}

impl TenantBroker {
    /// Returns the user and client id of each of the given connections.
    pub fn client_infos(&self, conns: &[ConnId]) -> Vec<ClientInfo> {
        let state = self.lock();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let client_info = |conn: &ConnId| {
            let principal = self.shared.authorizer.principal(*conn);
            let client_id = principal.as_ref().map(|principal| &principal.client[..]);
            let session_name = || state.sessions.name_of(state.connections.session_of(*conn)?);
            let client = client_id.filter(|id| !id.is_empty()).or_else(session_name);
            ClientInfo {
                user: user_name(principal.as_deref()).to_owned(),
                client: client.map(text).unwrap_or_default(),
            }
        };
        conns.iter().map(client_info).collect()
    }

    /// Disconnects a client. Its protocol session decides how to tell the client.
    pub fn kick(&self, conn: ConnId) {
        self.shared.post(conn.worker, AuthEvent::Kick(conn));
    }

    /// Returns one page of sessions with ids greater than `after`, in id order, and the id to
    /// continue after (`None` on the last page).
    pub fn sessions(&self, after: u64) -> (Vec<SessionStatus>, Option<u64>) {
        let state = self.lock();
        state.sessions.statuses_after(after, &mut self.log_states(&state.catalog))
    }

    /// Iterates over all sessions in id order. The broker's lock is taken for each batch.
    pub fn session_batches(&self) -> impl Iterator<Item = Vec<SessionStatus>> {
        const BATCH: usize = 512;
        let mut ids = self.lock().sessions.ids(usize::MAX);
        ids.sort_unstable_by_key(|id| id.0);
        let starts = (0..ids.len()).step_by(BATCH);
        starts.map(move |start| self.session_statuses(&ids[start..ids.len().min(start + BATCH)]))
    }

    /// Returns those of the sessions that still exist.
    pub(super) fn session_statuses(&self, ids: &[SessionId]) -> Vec<SessionStatus> {
        let state = self.lock();
        let mut logs = self.log_states(&state.catalog);
        ids.iter().filter_map(|id| state.sessions.status_of(*id, &mut logs)).collect()
    }

    /// Returns the session with this name.
    pub fn session_named(&self, name: &[u8]) -> Option<SessionStatus> {
        let state = self.lock();
        state.sessions.status_of(state.sessions.id_of(name)?, &mut self.log_states(&state.catalog))
    }

    /// Returns a function that looks up each log once.
    pub(super) fn log_states(&self, catalog: &Catalog) -> impl FnMut(LogId) -> LogState {
        let mut known = HashMap::new();
        move |log| {
            *known.entry(log).or_insert_with(|| LogState {
                end: self.shared.engine.bounds(log).map_or(0, |bounds| bounds.end),
                has_transform: InverseTransform::of(catalog, log).is_some(),
            })
        }
    }

    /// Returns the non-durable subscriptions of a connection.
    pub fn live_subscriptions(&self, conn: ConnId) -> Vec<SubscriptionStatus> {
        let state = self.lock();
        let subscriptions =
            state.connections.get(conn).map_or(&[][..], |conn| conn.subscriptions());
        let status = |active: &ActiveSubscription| SubscriptionStatus {
            number: active.number,
            exchange: active.exchange.name().map(str::to_owned),
            filter: active.filter.to_string(),
            group: match &active.target {
                RouteTarget::Member { group, .. } => Some(group_label(group)),
                RouteTarget::Live { .. }
                | RouteTarget::Durable { .. }
                | RouteTarget::Queue { .. }
                | RouteTarget::Exchange { .. }
                | RouteTarget::Capture(_) => None,
            },
        };
        let mut statuses: Vec<_> = subscriptions.iter().map(status).collect();

        // Add the shared subscriptions that consume from a queue, which the list above lacks.
        let session = state.connections.session_of(conn);
        for (number, queue_id) in state.queues.consumers_of(conn) {
            // Durable subscriptions are listed with the session instead.
            let is_durable = session.is_some_and(|id| state.sessions.has_subscription(id, number));
            if !is_durable
                && let Some(queue) = state.queues.get(queue_id)
                && let Some(filter) = shared_queue_filter(&queue.declaration.name)
            {
                let filter = filter.to_string();
                let group = Some(group_label(&queue.declaration.name));
                statuses.push(SubscriptionStatus { number, exchange: None, filter, group });
            }
        }

        statuses.sort_unstable_by_key(|status| status.number);
        statuses
    }

    /// Returns the durable subscriptions of a session.
    pub fn durable_subscriptions(&self, session: u64) -> Vec<SubscriptionStatus> {
        self.lock().sessions.subscriptions_of(SessionId(session))
    }

    /// Returns a handle for a thread that is not an I/O worker. It handles no log commits and no
    /// timers. `worker` must be greater than the index of every I/O worker.
    pub fn admin_handle(self: &Arc<Self>, worker: u16) -> TenantHandle {
        self.shared.handles.fetch_max(worker + 1, Ordering::Relaxed);
        self.new_handle(worker)
    }

    /// Returns the authorization decision for a client and an action, with the grant that decides
    /// it.
    pub fn explain(
        &self,
        identity: &Identity,
        client: &[u8],
        action: Action,
        kind: ResourceKind,
        name: &str,
    ) -> Explanation {
        let permissions = self.shared.authorizer.compile(identity, client);
        let direct = permissions.explain(action, kind, name.as_bytes());

        let state = self.lock();
        // A deny for another name on the way to the same data overrides the grants for this name.
        if direct.decision != Decision::Denied
            && let Some(reason) = indirect_deny(&state.catalog, &permissions, action, kind, name)
        {
            return Explanation { decision: Decision::Denied, reason };
        }
        if kind != ResourceKind::Stream || direct.decision != Decision::NoMatch {
            return direct;
        }

        // No grant names this action on the stream, but other grants can imply it.
        if can_access_stream(&state.catalog, &permissions, action, name.as_bytes()) {
            return explain_implied_access(&state.catalog, &permissions, action, name.as_bytes());
        }
        if action == Action::Consume {
            let hint = ", and the grants on subjects do not cover all subjects of the stream, which \
                        can include its own name for the records of Kafka producers";
            return Explanation { reason: direct.reason + hint, ..direct };
        }
        direct
    }
}

/// Finds the grant that allows an action on a stream without naming both. It is a grant for another
/// action on the stream, or one for the stream's subjects.
fn explain_implied_access(
    catalog: &Catalog,
    permissions: &Permissions,
    action: Action,
    stream: &[u8],
) -> Explanation {
    // Each of the `STREAM_ACTIONS` implies `describe`.
    let granted_action = if action == Action::Describe {
        let is_allowed = |other: &Action| can_access_stream(catalog, permissions, *other, stream);
        STREAM_ACTIONS.into_iter().find(is_allowed).unwrap_or(action)
    } else {
        action
    };

    let by_stream_name = permissions.explain(granted_action, ResourceKind::Stream, stream);
    if by_stream_name.decision == Decision::Allowed {
        return by_stream_name;
    }
    match subject_of_stream(stream, catalog.stream(stream)) {
        Some(subject) => {
            permissions.explain(granted_action, ResourceKind::Subject, subject.as_bytes())
        }
        None => by_stream_name,
    }
}

/// Describes a deny grant for another name that leads to the data of a stream, view or queue.
fn indirect_deny(
    catalog: &Catalog,
    permissions: &Permissions,
    action: Action,
    kind: ResourceKind,
    name: &str,
) -> Option<String> {
    let name = Bytes::copy_from_slice(name.as_bytes());
    if kind == ResourceKind::Queue {
        let name = queue_key(&name);
        let checked = match action == Action::Consume {
            true => check_queue_sources(catalog, permissions, &name),
            false => check_queue(permissions, action, &name),
        };
        return checked.err().map(|denial| format!("a grant denies {denial}"));
    }

    if kind != ResourceKind::Stream {
        return None;
    }
    if is_denied_under_other_name(catalog, permissions, action, &name) {
        return Some(permissions.explain(action, kind, DEFAULT_STREAM).reason);
    }
    contents_deny(permissions, action, &name, catalog.stream(&name))
}

/// The way in which a client has come to this tenant.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TenantChoice {
    Assigned,
    SelectedByClient,
}

impl TenantHandle {
    /// Marks a connection as authenticated with an identity that the I/O layer has verified.
    /// Returns `false` if the identity is banned, removed or over its connection quota.
    pub fn set_authenticated(
        &mut self,
        now: Now,
        conn: ConnId,
        identity: Identity,
        client: Bytes,
    ) -> bool {
        self.assign_identity(now, conn, identity, client, TenantChoice::Assigned)
    }

    /// Like [`Self::set_authenticated`], for a user of the default tenant that has selected this one.
    pub(crate) fn set_selected_by(&mut self, now: Now, conn: ConnId, user: &Principal) -> bool {
        let identity = Identity::clone(&user.identity);
        self.assign_identity(
            now,
            conn,
            identity,
            user.client.clone(),
            TenantChoice::SelectedByClient,
        )
    }

    fn assign_identity(
        &mut self,
        now: Now,
        conn: ConnId,
        identity: Identity,
        client: Bytes,
        choice: TenantChoice,
    ) -> bool {
        let shared = &self.broker.shared;
        let is_counted = !shared.is_in_process(conn);
        let has_selected_tenant = choice == TenantChoice::SelectedByClient;
        let origin = LoginOrigin::Assigned(Membership { is_counted, has_selected_tenant });
        let login = NewLogin { identity, client, address: shared.peers.address(conn), origin };

        self.permissions.invalidate(conn);
        shared.authorizer.log_in(conn, login, now.unix_ms).is_ok()
    }

    /// Deletes a session and kicks its client, if one is connected. Returns `false` if the session
    /// does not exist.
    pub fn delete_session(
        &mut self,
        now: Now,
        session: u64,
        sink: &mut dyn ConnectionSink,
    ) -> bool {
        let broker = self.broker.clone();
        let mut cx = RequestContext::new(now, sink, &broker.shared, self.worker);
        let found = broker.lock().session_handler().delete_session(&mut cx, SessionId(session));
        self.run_deferred(&mut cx);
        found
    }

    /// Deletes a durable subscription. Returns `false` if it does not exist.
    pub fn delete_subscription(
        &mut self,
        now: Now,
        session: u64,
        number: u32,
        sink: &mut dyn ConnectionSink,
    ) -> bool {
        let broker = self.broker.clone();
        let mut cx = RequestContext::new(now, sink, &broker.shared, self.worker);
        let found = broker.lock().session_handler().delete_subscription(
            &mut cx,
            SessionId(session),
            number,
        );
        self.run_deferred(&mut cx);
        found
    }

    /// Records a denied administrative action, and returns its error.
    pub(crate) fn deny_admin(
        &self,
        now: Now,
        conn: ConnId,
        action: Action,
        area: &str,
        sink: &mut dyn ConnectionSink,
    ) -> RequestError {
        let denial = lacks_permission(action, ResourceKind::Admin, area.as_bytes());
        RequestContext::new(now, sink, &self.broker.shared, self.worker).deny(conn, denial);
        RequestError::PermissionDenied
    }

    /// Returns `true` if a connection can perform an administrative action. Nothing is recorded in
    /// the audit log.
    pub fn can_administer(&mut self, conn: ConnId, action: Action, area: &str) -> bool {
        let permissions = self.permissions.get(&self.broker.shared.authorizer, conn);
        permissions.allows(action, ResourceKind::Admin, area.as_bytes())
    }
}
