//! What the admin API needs besides the vocabulary: a desk for callers without a session, who they
//! are, and what they may administer.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use hashbrown::HashMap;
use protocol::{ConnId, Expiry, Now, RequestError};
use security::{Action, Decision, Explanation, Identity, ResourceKind};
use storage::LogId;

use crate::authorise::describe_permission;
use crate::completion::{BrokerEvent, EventKind};
use crate::conns::ActiveSubscription;
use crate::desk::BrokerHandle;
use crate::guard::STREAM_ACTIONS;
use crate::open::Broker;
use crate::port::ConnectionSink;
use crate::router::RouteTarget;
use crate::shares::{group_label, shared_queue_filter};
use crate::streams::subject_of_stream;
use crate::turn::RequestContext;

/// Who is at the other end of a connection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientInfo {
    /// The user; empty for one that did not log in.
    pub user: String,
    /// What the client calls itself.
    pub client: String,
}

/// A session as it stands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionStatus {
    /// Its number.
    pub id: u64,
    /// Its name: what its client calls itself.
    pub name: Bytes,
    /// The user whose it is; `None`: it was made without a login.
    pub user: Option<Arc<str>>,
    /// The connection that owns it now.
    pub owner: Option<ConnId>,
    /// How long it lives without an owner.
    pub expiry: Expiry,
    /// Its durable subscriptions.
    pub subscriptions: usize,
    /// Messages that were sent to its owner and not settled.
    pub unacked: u32,
    /// Records from the first that it holds to the end of its logs, whoever they are for.
    pub lag: u64,
}

/// A subscription as it stands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubscriptionStatus {
    /// Its number among those of its connection or session.
    pub number: u32,
    /// The private space, if it is one.
    pub exchange: Option<String>,
    /// What it matches, as an MQTT topic filter.
    pub filter: String,
    /// The group that it shares with.
    pub group: Option<Bytes>,
}

impl Broker {
    /// Who is at the other end of these connections.
    pub fn client_infos(&self, conns: &[ConnId]) -> Vec<ClientInfo> {
        let state = self.lock();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let client_info = |conn: &ConnId| {
            let principal = self.shared.authorizer.principal(*conn);
            let named =
                principal.as_ref().map(|found| &found.client[..]).filter(|name| !name.is_empty());
            let session = || state.sessions.name_of(state.session_of(*conn)?);
            ClientInfo {
                user: principal
                    .as_ref()
                    .map(|found| found.identity.user.to_string())
                    .unwrap_or_default(),
                client: named.or_else(session).map(text).unwrap_or_default(),
            }
        };
        conns.iter().map(client_info).collect()
    }

    /// Sends a client away, as its protocol has it.
    pub fn kick(&self, conn: ConnId) {
        self.shared.events.post(conn.worker, BrokerEvent(EventKind::Kick(conn)));
    }

    /// Sessions behind this number in the order of their numbers, as many as are looked at in one
    /// go, and the number to go on behind; `None` at the end.
    pub fn sessions(&self, after: u64) -> (Vec<SessionStatus>, Option<u64>) {
        let state = self.lock();
        let mut ends = HashMap::new();
        let mut end_of = |log: LogId| {
            let bounds = || self.shared.engine.bounds(log).map_or(0, |bounds| bounds.end);
            *ends.entry(log).or_insert_with(bounds)
        };
        state.sessions.statuses_after(after, &mut |log, cursor| {
            let processed = state.processed.get(&log).copied().unwrap_or_default();
            end_of(log).saturating_sub(cursor.floor(processed))
        })
    }

    /// The live subscriptions of a connection.
    pub fn live_subscriptions(&self, conn: ConnId) -> Vec<SubscriptionStatus> {
        let state = self.lock();
        let held = state.connections.get(conn).map_or(&[][..], |conn| &conn.subscriptions);
        let status = |held: &ActiveSubscription| SubscriptionStatus {
            number: held.number,
            exchange: held.exchange.name().map(str::to_owned),
            filter: held.filter.to_string(),
            group: match &held.target {
                RouteTarget::Member { group, .. } => Some(group_label(group)),
                RouteTarget::Live { .. }
                | RouteTarget::Durable { .. }
                | RouteTarget::Queue { .. }
                | RouteTarget::Exchange { .. }
                | RouteTarget::Capture(_) => None,
            },
        };
        let mut all: Vec<_> = held.iter().map(status).collect();
        // What its session keeps is listed there.
        let session = state.session_of(conn);
        let rare = state.connections.get(conn).and_then(|conn| conn.rare.as_deref());
        let consumers = rare.into_iter().flat_map(|rare| &rare.consumers);
        all.extend(consumers.filter_map(|(number, queue)| {
            let queue = &state.queues.get(*queue)?.declaration.name;
            let is_durable = session.is_some_and(|id| state.sessions.has_subscription(id, *number));
            let filter = shared_queue_filter(queue).filter(|_| !is_durable)?.to_string();
            let group = Some(group_label(queue));
            Some(SubscriptionStatus { number: *number, exchange: None, filter, group })
        }));
        all.sort_unstable_by_key(|one| one.number);
        all
    }

    /// The durable subscriptions of a session.
    pub fn durable_subscriptions(&self, session: u64) -> Vec<SubscriptionStatus> {
        self.lock().sessions.subscriptions_of(session)
    }

    /// A desk that takes no part in the workers' duties: it keeps the order of no log and no timers.
    /// `worker` comes after all workers.
    pub fn admin_handle(self: &Arc<Self>, worker: u16) -> BrokerHandle {
        self.shared.handles.fetch_max(worker + 1, Ordering::Relaxed);
        self.new_handle(worker)
    }

    /// What the guard would say to this client, and which grant decides.
    pub fn explain(
        &self,
        identity: &Identity,
        client: &[u8],
        (action, kind, name): (Action, ResourceKind, &str),
    ) -> Explanation {
        let permissions = self.policy().permissions(identity, client);
        let explained = permissions.explain(action, kind, name.as_bytes());
        if kind != ResourceKind::Stream || explained.decision != Decision::NoMatch {
            return explained;
        }
        let state = self.lock();
        let can = |action| state.can_access_stream(&permissions, action, name.as_bytes());
        if !can(action) {
            let more = match action == Action::Consume {
                true => ", nor all subjects that it holds",
                false => "",
            };
            return Explanation { reason: explained.reason + more, ..explained };
        }
        let found = match action == Action::Describe {
            true => STREAM_ACTIONS.into_iter().find(|found| can(*found)).unwrap_or(action),
            false => action,
        };
        let of_stream = permissions.explain(found, kind, name.as_bytes());
        match subject_of_stream(name.as_bytes(), state.catalog.stream(name.as_bytes())) {
            // The grants of its subjects decide, of which this is one.
            Some(subject) if of_stream.decision != Decision::Allowed => {
                permissions.explain(found, ResourceKind::Subject, subject.as_bytes())
            }
            Some(_) | None => of_stream,
        }
    }
}

impl BrokerHandle {
    /// A connection is at the other end of this identity, as the rim found out by itself. `false`:
    /// it may not be let in, any more.
    pub fn set_authenticated(
        &mut self,
        now: Now,
        conn: ConnId,
        identity: Identity,
        client: Bytes,
    ) -> bool {
        self.permissions.invalidate(conn);
        let shared = &self.broker.shared;
        let has_socket = conn.worker < shared.workers.load(Ordering::Relaxed);
        shared
            .authorizer
            .set_authenticated((conn, None), identity, client, now.unix_ms, has_socket)
            .is_ok()
    }

    /// Ends a session before its time; an owner is sent away. `false`: there is none.
    pub fn delete_session(
        &mut self,
        now: Now,
        session: u64,
        sink: &mut dyn ConnectionSink,
    ) -> bool {
        let broker = self.broker.clone();
        let mut cx = RequestContext::new(now, sink, &broker.shared, self.worker);
        let found = broker.lock().delete_session(&mut cx, session);
        self.run_deferred(&mut cx);
        found
    }

    /// Ends a subscription that outlives its connection. `false`: there is none.
    pub fn delete_subscription(
        &mut self,
        now: Now,
        (session, number): (u64, u32),
        sink: &mut dyn ConnectionSink,
    ) -> bool {
        let broker = self.broker.clone();
        let mut cx = RequestContext::new(now, sink, &broker.shared, self.worker);
        let found = broker.lock().delete_subscription(&mut cx, session, number);
        self.run_deferred(&mut cx);
        found
    }

    /// Whether a connection may look at ([`Action::Describe`]) or change ([`Action::Alter`]) this
    /// area of the admin API. What is refused is written down.
    ///
    /// # Errors
    ///
    /// [`Refusal::NotAllowed`].
    pub fn authorize_admin(
        &mut self,
        now: Now,
        conn: ConnId,
        (action, area): (Action, &str),
        sink: &mut dyn ConnectionSink,
    ) -> Result<(), RequestError> {
        if self.can_administer(conn, action, area) {
            return Ok(());
        }
        let what = describe_permission((action, ResourceKind::Admin, area.as_bytes()));
        RequestContext::new(now, sink, &self.broker.shared, self.worker).deny(conn, what);
        Err(RequestError::PermissionDenied)
    }

    /// The same as a question: nothing is written down.
    pub fn can_administer(&mut self, conn: ConnId, action: Action, area: &str) -> bool {
        let permissions = self.permissions.get(&self.broker.shared.authorizer, conn);
        permissions.allows(action, ResourceKind::Admin, area.as_bytes())
    }
}
