//! Authorizes the requests that a cluster node answers itself.
//!
//! The users and the audit log are in the *kernel* of shard 0, the broker that only its leader
//! runs, so the node asks that leader. Two kinds of callers can do without one: those with the
//! cluster secret, and readers with an *approval*, which is a recent consent of the leader that
//! this node has cached. Both can thus diagnose a cluster that has no leader.

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use admin_api::{ApiError, CLUSTER_SECRET_HEADER, Code};
use axum::extract::{ConnectInfo, FromRequestParts};
use axum::http::request::Parts;
use axum::http::{Request, header};
use broker::{Actor, AuditKind};
use broker_api::{Credentials, Secret};
use model::log_throttle::LogThrottle;
use sha2::{Digest, Sha256};
use tokio::time::timeout;

use super::audit_hook::AuditedAction;
use super::context::{ApiContext, check_origin, credentials, is_local_request, needs_credentials};
use super::routes::alarms;
use super::{ApiResult, HttpError};
use crate::front::ATTEMPT_TIMEOUT;
use crate::{ClusterFront, Peer, ServerStatus};
use node::auth::{LoginThrottle, ThrottleDecision, ThrottleKeys, Verifier};
use node::cluster::messages::{AdminRequest, AdminStream, Authorize, HttpClient, receive};

/// The area of `admin` grants.
pub(super) const AREA: &str = "cluster";
/// The time for which an approval counts while there is no leader.
const APPROVAL_LIFETIME: Duration = Duration::from_secs(3600);
/// Maximum number of approvals. Further ones are not remembered.
const APPROVALS_MAX: usize = 1024;
/// The time within which the leader must decide. An authentication backend can take 5 seconds.
const DECISION_TIMEOUT: Duration = Duration::from_secs(8);

/// The credentials that a node accepts while there is no leader.
#[derive(Debug, Default)]
pub(crate) struct Approvals {
    /// The digests of the credentials that the leader has allowed to read an area, and when it has.
    approved: Mutex<HashMap<[u8; 32], Instant>>,
    throttle: LoginThrottle,
}

/// Identifies the credentials of one request in [`Approvals`].
struct CallerKeys {
    approval: [u8; 32],
    throttle: ThrottleKeys,
}

impl Approvals {
    fn lock(&self) -> MutexGuard<'_, HashMap<[u8; 32], Instant>> {
        self.approved.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Replaces the caller's earlier approval with the leader's new decision.
    fn record(&self, caller: &CallerKeys, is_approved: bool) {
        if is_approved {
            self.throttle.on_success(&caller.throttle, Instant::now());
        }
        let mut approved = self.lock();
        approved.retain(|key, at| *key != caller.approval && at.elapsed() < APPROVAL_LIFETIME);
        if is_approved && approved.len() < APPROVALS_MAX {
            approved.insert(caller.approval, Instant::now());
        }
    }

    /// Returns `true` if the credentials are approved. The answer reveals whether a password is
    /// correct, so it is throttled like a login.
    fn admit(&self, caller: &CallerKeys) -> bool {
        let now = Instant::now();
        if self.throttle.decide(&caller.throttle, now) != ThrottleDecision::Verify {
            return false;
        }
        let is_approved =
            self.lock().get(&caller.approval).is_some_and(|at| at.elapsed() < APPROVAL_LIFETIME);
        if !is_approved {
            self.throttle.on_failure(&caller.throttle, now);
        }
        is_approved
    }

    /// Returns the keys of a request that has credentials. A cookie is throttled like a token.
    fn caller_keys(&self, parts: &Parts, area: &str, address: IpAddr) -> Option<CallerKeys> {
        let approval = approval_key(parts, area)?;
        let given = match parts.headers.get(header::AUTHORIZATION) {
            Some(text) => credentials(text.to_str().ok()?).ok()?,
            None => Credentials::Token(Secret(approval.to_vec().into())),
        };
        let throttle =
            self.throttle.keys(Some(address), &given, Verifier::Remote { client: &approval })?;
        Some(CallerKeys { approval, throttle })
    }
}

/// Identifies the credentials of a request for an area, if it has any.
fn approval_key(parts: &Parts, area: &str) -> Option<[u8; 32]> {
    let headers = &parts.headers;
    let given = headers.get(header::AUTHORIZATION).or_else(|| headers.get(header::COOKIE))?;
    let methods = parts.extensions.get::<ConnectInfo<Peer>>()?.login_methods;
    Some(
        Sha256::new()
            .chain_update(format!("{area} {methods:?}"))
            .chain_update(given)
            .finalize()
            .into(),
    )
}

/// Describes the client of a request. Fails if it sends a wrong cluster secret.
pub(crate) fn client(front: &ClusterFront, parts: &Parts) -> Result<HttpClient, HttpError> {
    let Some(ConnectInfo(peer)) = parts.extensions.get::<ConnectInfo<Peer>>() else {
        return Err(HttpError::new(Code::Internal, "the peer address of the request is unknown"));
    };

    let secret = parts.headers.get(CLUSTER_SECRET_HEADER);
    if secret.is_some_and(|secret| !front.is_secret(secret.as_bytes())) {
        static THROTTLE: LogThrottle = LogThrottle::new(1);
        if let Some(suppressed) = THROTTLE.admit(node::auth::unix_ms()) {
            tracing::warn!(peer = %peer.address, suppressed, "rejected a wrong cluster secret");
        }
        return Err(HttpError::new(
            Code::Unauthenticated,
            "authentication failed: wrong cluster secret",
        ));
    }

    Ok(HttpClient {
        address: peer.address,
        encrypted: peer.encrypted,
        login_methods: peer.login_methods,
        has_cluster_secret: secret.is_some(),
    })
}

/// Returns the error for a request that has not reached a leader.
pub(crate) fn no_leader(front: &ClusterFront, error: &io::Error) -> HttpError {
    let reason = front.check_leaders().err().unwrap_or_else(|| error.to_string());
    HttpError::new(Code::Unavailable, format!("failed to reach the leader: {reason}")).hint(
        "`robust-ctl cluster status` works without a leader, on the node itself or with \
         ROBUST_CLUSTER_SECRET; a new cluster needs `robust-ctl cluster init`",
    )
}

/// Returns the error for a request that the leader has not answered. `is_safe` is `true` if the
/// request changes nothing.
pub(crate) fn leader_lost(is_safe: bool, error: &hyper::Error) -> HttpError {
    let text = format!("the leader did not answer: {error}");
    match is_safe {
        true => HttpError::new(Code::Unavailable, text).hint("retry the request"),
        false => HttpError::new(Code::UnknownOutcome, text)
            .hint("check the result before you repeat the request"),
    }
}

/// Authorizes a read. As for the metrics of a single node, a caller needs credentials wherever a
/// protocol client would.
pub(super) async fn authorize_read(
    front: &ClusterFront,
    parts: &Parts,
    area: &str,
) -> ApiResult<()> {
    let client = client(front, parts)?;
    let services = &front.services;
    if client.has_cluster_secret || !needs_credentials(services, parts) {
        return Ok(());
    }

    let request = question(client, parts, area, None);
    let approvals = &front.approvals;
    let caller = approvals.caller_keys(parts, area, client.address.ip());
    let remember_is_approved = |is_approved: bool| {
        if let Some(caller) = &caller {
            approvals.record(caller, is_approved);
        }
    };

    match decision(front.connect(0, &request).await).await {
        Decision::Approved => {
            remember_is_approved(true);
            Ok(())
        }
        // A leader that is losing its quorum has not decided, so an earlier approval remains.
        Decision::Refused(error) if error.code == Code::Unavailable => Err(error.into()),
        Decision::Refused(error) => {
            remember_is_approved(false);
            Err(error.into())
        }
        Decision::Unanswered(error) => {
            let was_approved = caller.as_ref().is_some_and(|caller| approvals.admit(caller));
            if was_approved { Ok(()) } else { Err(no_leader(front, &error)) }
        }
    }
}

/// Returns `true` if the caller has the cluster secret, or if the leader confirms its grant for an
/// area. Unlike [`authorize_read`], it does not admit everybody who needs no credentials.
pub(super) async fn can_describe(front: &ClusterFront, parts: &Parts, area: &str) -> bool {
    let Ok(client) = client(front, parts) else { return false };
    if client.has_cluster_secret {
        return true;
    }

    let request = question(client, parts, area, None);
    matches!(decision(front.connect(0, &request).await).await, Decision::Approved)
}

/// Returns `true` if the caller gets the texts that can name any object. Without a leader, only those
/// callers do that need no decision.
pub(super) async fn can_see_details(front: &ClusterFront, parts: &Parts) -> bool {
    let Ok(client) = client(front, parts) else { return false };
    if client.has_cluster_secret {
        return true;
    }

    match decision(front.connect(0, &question(client, parts, alarms::AREA, None)).await).await {
        Decision::Approved => true,
        Decision::Refused(error) if error.code != Code::Unavailable => false,
        Decision::Refused(_) | Decision::Unanswered(_) => {
            !needs_credentials(&front.services, parts)
        }
    }
}

/// Authorizes a change of the cluster. It is audited before it is made, because it can close the
/// kernel. `is_bootstrap` means that the change founds a cluster or joins one.
pub(super) async fn authorize_change(
    front: &ClusterFront,
    parts: &Parts,
    change: String,
    is_bootstrap: bool,
) -> ApiResult<()> {
    let client = client(front, parts)?;
    check_origin(&parts.headers)?;

    let reaches_leader = || front.announcement.borrow().is_some();
    // Before a cluster exists, no leader can decide, so a local caller is trusted to found or join
    // one. Any other caller without the secret needs the leader's decision.
    let is_local_bootstrap = is_bootstrap
        && is_local_request(parts)
        && !needs_credentials(&front.services, parts)
        && !reaches_leader();
    if client.has_cluster_secret || is_local_bootstrap {
        audit_trusted_change(front, client, change).await;
        return Ok(());
    }

    // The leader audits a change when it approves it.
    let request = question(client, parts, AREA, Some(change));
    match decision(front.connect_patiently(0, &request).await).await {
        Decision::Approved => Ok(()),
        Decision::Refused(error) => Err(error.into()),
        Decision::Unanswered(error) => Err(no_leader(front, &error)),
    }
}

/// Logs a change that needs no decision of the leader, and has it audited if a leader is reachable.
async fn audit_trusted_change(front: &ClusterFront, client: HttpClient, change: String) {
    tracing::info!(peer = %client.address, "requested: {change}");
    if let Ok(mut stream) =
        front.connect(0, &AdminRequest::Audit { client: Some(client), change }).await
    {
        // The log has the change even if the leader fails to record it.
        let _ = timeout(ATTEMPT_TIMEOUT, receive::<()>(&mut stream)).await;
    }
}

/// Builds the request that asks the leader to authorize a read, or else this change.
fn question(client: HttpClient, parts: &Parts, area: &str, change: Option<String>) -> AdminRequest {
    let headers = parts.headers.iter().map(|(name, value)| {
        (name.as_str().to_owned(), String::from_utf8_lossy(value.as_bytes()).into_owned())
    });
    let method = parts.method.as_str().to_owned();
    let area = area.to_owned();
    AdminRequest::Authorize(Authorize { client, method, headers: headers.collect(), area, change })
}

/// The result of asking the leader.
enum Decision {
    Approved,
    Refused(ApiError),
    Unanswered(io::Error),
}

/// Waits for the leader's answer, which [`decide`] produces.
async fn decision(stream: io::Result<AdminStream>) -> Decision {
    match receive_refusal(stream).await {
        Ok(None) => Decision::Approved,
        Ok(Some(error)) => Decision::Refused(error),
        Err(error) => Decision::Unanswered(error),
    }
}

async fn receive_refusal(stream: io::Result<AdminStream>) -> io::Result<Option<ApiError>> {
    timeout(DECISION_TIMEOUT, receive(&mut stream?)).await?
}

/// Decides on the leader about a request to another node. Returns the error if it is denied.
pub(crate) async fn decide(status: &Arc<ServerStatus>, request: Authorize) -> Option<ApiError> {
    check(status, request).await.err().map(HttpError::into_body)
}

async fn check(status: &Arc<ServerStatus>, request: Authorize) -> ApiResult<()> {
    let Authorize { client, method, headers, area, change } = request;
    let HttpClient { address, encrypted, login_methods, has_cluster_secret } = client;
    let peer = Peer { address, encrypted, login_methods, has_cluster_secret };
    let mut builder = Request::builder().method(method.as_str()).extension(ConnectInfo(peer));
    for (name, value) in headers {
        builder = builder.header(name, value.into_bytes());
    }
    let request = builder.body(()).map_err(|error| HttpError::invalid(error.to_string()))?;

    let cx = ApiContext::from_request_parts(&mut request.into_parts().0, status).await?;
    // This is the question of `can_see_details`, whose refusal fails no request and is not audited.
    if area == alarms::AREA && !cx.can_see_details(&area) {
        return Err(HttpError::new(Code::PermissionDenied, admin_api::HIDDEN_DETAILS));
    }

    let Some(change) = change else { return cx.require_describe(&area).map(drop) };
    cx.require_alter(&area)?;
    cx.audit_server(change)
}

/// Records on the leader a change that another node has authorized without a user.
pub(crate) fn audit(status: &Arc<ServerStatus>, client: Option<HttpClient>, change: String) {
    let identity = Arc::new(service::privileged_identity(client.map_or("signal", |_| "cluster")));
    let actor = Actor { identity, address: client.map(|it| it.address.ip().to_canonical()) };
    if let Some(services) = status.services() {
        AuditedAction::new(services.broker.clone(), AuditKind::Change, &actor, change).record();
    }
}
