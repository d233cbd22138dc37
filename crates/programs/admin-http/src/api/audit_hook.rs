//! Records the audit events that the broker does not see: the changes that a handler makes itself,
//! the reads of messages, and the requests that this API denies.

use std::sync::{Arc, Mutex, PoisonError};

use axum::extract::{ConnectInfo, Request, State};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode, Uri};
use axum::middleware::Next;
use axum::response::Response;
use broker::{Actor, AuditEvent, AuditKind, TenantBroker};
use percent_encoding::percent_decode_str;
use security::Identity;

use super::ROOT;
use crate::{Peer, ServerStatus};

/// An action in progress. It is also recorded when it is dropped, because it may take effect
/// although the caller disconnects before the response.
#[must_use]
pub(super) struct AuditedAction {
    broker: Arc<TenantBroker>,
    /// `None` once the action has been rejected.
    event: Option<AuditEvent>,
}

impl AuditedAction {
    /// Starts an action in the tenant of this broker.
    pub(super) fn new(
        broker: Arc<TenantBroker>,
        kind: AuditKind,
        actor: &Actor,
        action: String,
    ) -> Self {
        Self { broker, event: Some(AuditEvent::new(kind, actor, service::now_ms(), action)) }
    }

    /// Adds the new values, which must not contain a secret.
    pub(super) fn with_details(mut self, details: String) -> Self {
        self.event = self.event.take().map(|event| AuditEvent { details, ..event });
        self
    }

    /// Records the action now.
    pub(super) fn record(self) {
        drop(self);
    }

    /// Records the action, unless it was rejected.
    pub(super) fn end(mut self, was_rejected: bool) {
        if was_rejected {
            self.event = None;
        }
    }
}

impl Drop for AuditedAction {
    fn drop(&mut self) {
        if let Some(event) = self.event.take() {
            self.broker.record_audit(event);
        }
    }
}

/// The caller of a request with the broker of its tenant.
type Caller = (Actor, Arc<TenantBroker>);

/// The extension of a request through which [`observe`] learns the caller.
#[derive(Clone, Default)]
struct CallerSlot(Arc<Mutex<Option<Caller>>>);

/// Names the caller of a request.
pub(super) fn set_caller(parts: &Parts, actor: Actor, broker: &Arc<TenantBroker>) {
    if let Some(CallerSlot(slot)) = parts.extensions.get() {
        *slot.lock().unwrap_or_else(PoisonError::into_inner) = Some((actor, broker.clone()));
    }
}

/// Records a request that has read messages, or that was denied without an event.
pub(super) async fn observe(
    State(status): State<Arc<ServerStatus>>,
    mut request: Request,
    next: Next,
) -> Response {
    let began_ms = service::now_ms();
    let method = request.method().clone();
    let uri = request.uri().clone();
    let peer = request.extensions().get::<ConnectInfo<Peer>>();
    let address = peer.map(|peer| peer.address.ip().to_canonical());

    // `ApiContext` puts the caller into this slot once it has authenticated the request.
    let slot = CallerSlot::default();
    request.extensions_mut().insert(slot.clone());
    let response = next.run(request).await;

    let Some(services) = status.services() else { return response };
    let caller = slot.0.lock().unwrap_or_else(PoisonError::into_inner).take();
    // A known caller gets 401 instead of 403 if it is anonymous, and from RabbitMQ's API.
    let code = response.status();
    let is_denied =
        code == StatusCode::FORBIDDEN || (code == StatusCode::UNAUTHORIZED && caller.is_some());
    let (actor, broker) = caller.unwrap_or_else(|| {
        (Actor { identity: Identity::anonymous().into(), address }, services.broker.clone())
    });

    let decoded = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
    let action = || format!("{method} {}", decoded(uri.path()));
    if is_denied && !broker.has_denial_since(&actor, began_ms) {
        AuditedAction::new(broker, AuditKind::Denial, &actor, action()).record();
    } else if code < StatusCode::BAD_REQUEST && reads_messages(&method, &uri) {
        let read = AuditedAction::new(broker, AuditKind::Read, &actor, action());
        read.with_details(decoded(uri.query().unwrap_or_default())).record();
    }
    response
}

/// Returns `true` if the response of a route can contain payloads. The deny matrix checks this list.
fn reads_messages(method: &Method, uri: &Uri) -> bool {
    let path = uri.path().strip_prefix(ROOT).unwrap_or(uri.path());
    let segments: Vec<_> = path.split('/').filter(|segment| !segment.is_empty()).collect();
    match segments[..] {
        ["messages" | "retained" | "subject" | "subject-tree", ..]
        | ["agent-runs" | "agent-tasks", _, ..]
        | ["streams", .., "records"]
        | ["mailboxes", .., "messages"]
        | ["kv", _, "keys" | "revisions", ..]
        | ["buckets", _, "objects", _, ..] => method == Method::GET,
        ["streams" | "queues", .., "search"]
        | ["pipelines", _, "test"]
        | ["api", "queues", .., "get"] => method == Method::POST,
        ["events"] => percent_decode_str(uri.query().unwrap_or_default())
            .decode_utf8_lossy()
            .contains("tail="),
        _ => false,
    }
}
