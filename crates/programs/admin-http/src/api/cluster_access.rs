//! Authorizes the requests that a cluster node answers itself. The users are stored in the kernel, so
//! the node asks the leader. Without a leader, it accepts the cluster secret, and lets the callers
//! read whom the leader has recently allowed to.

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

impl Approvals {
    fn lock(&self) -> MutexGuard<'_, HashMap<[u8; 32], Instant>> {
        self.approved.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn record(&self, key: [u8; 32], login: &ThrottleKeys, is_approved: bool) {
        if is_approved {
            self.throttle.on_success(login, Instant::now());
        }
        let mut all = self.lock();
        all.retain(|other, at| *other != key && at.elapsed() < APPROVAL_LIFETIME);
        if is_approved && all.len() < APPROVALS_MAX {
            all.insert(key, Instant::now());
        }
    }

    /// Returns `true` if the credentials are approved. The answer reveals whether a password is
    /// correct, so it is throttled like a login.
    fn admit(&self, key: &[u8; 32], login: &ThrottleKeys) -> bool {
        let now = Instant::now();
        if self.throttle.decide(login, now) != ThrottleDecision::Verify {
            return false;
        }
        let is_approved = self.lock().get(key).is_some_and(|at| at.elapsed() < APPROVAL_LIFETIME);
        if !is_approved {
            self.throttle.on_failure(login, now);
        }
        is_approved
    }

    /// Returns the throttle's keys for a request with an approval key. A cookie counts as a token.
    fn throttle_keys(&self, parts: &Parts, key: [u8; 32], address: IpAddr) -> Option<ThrottleKeys> {
        let given = match parts.headers.get(header::AUTHORIZATION) {
            Some(text) => credentials(text.to_str().ok()?).ok()?,
            None => Credentials::Token(Secret(key.to_vec().into())),
        };
        self.throttle.keys(Some(address), &given, Verifier::Remote { client: &key })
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
    // `key` identifies the caller's approval in the cache, which decides while no leader answers.
    let keys = approval_key(parts, area).and_then(|key| {
        let throttle_keys = approvals.throttle_keys(parts, key, client.address.ip())?;
        Some((key, throttle_keys))
    });

    match decision(front.connect(0, &request).await).await {
        // A leader that is losing its quorum has not decided, so an earlier approval remains.
        Ok(Some(error)) if error.code == Code::Unavailable => Err(error.into()),
        Ok(denial) => {
            if let Some((key, throttle_keys)) = keys {
                approvals.record(key, &throttle_keys, denial.is_none());
            }
            match denial {
                Some(error) => Err(error.into()),
                None => Ok(()),
            }
        }
        Err(error) => {
            let was_approved =
                keys.is_some_and(|(key, throttle_keys)| approvals.admit(&key, &throttle_keys));
            if was_approved { Ok(()) } else { Err(no_leader(front, &error)) }
        }
    }
}

/// Authorizes a change of the cluster and records it in the audit log. That happens first, because
/// the change can close the kernel. A local caller may bring a node into a cluster (`is_bootstrap`).
pub(super) async fn authorize_change(
    front: &ClusterFront,
    parts: &Parts,
    change: String,
    is_bootstrap: bool,
) -> ApiResult<()> {
    let client = client(front, parts)?;
    check_origin(&parts.headers)?;

    // Trust a local bootstrap only while no kernel is reachable, which the missing announcement
    // shows. Any other caller without the secret needs the leader's decision.
    let is_trusted = is_bootstrap
        && is_local_request(parts)
        && !needs_credentials(&front.services, parts)
        && front.announcement.borrow().is_none();
    if !client.has_cluster_secret && !is_trusted {
        let request = question(client, parts, AREA, Some(change));
        return match decision(front.connect_patiently(0, &request).await).await {
            Ok(None) => Ok(()),
            Ok(Some(denial)) => Err(denial.into()),
            Err(error) => Err(no_leader(front, &error)),
        };
    }

    tracing::info!(peer = %client.address, "requested: {change}");
    if let Ok(mut stream) =
        front.connect(0, &AdminRequest::Audit { client: Some(client), change }).await
    {
        // The log has the change even if the leader fails to record it.
        let _ = timeout(ATTEMPT_TIMEOUT, receive::<()>(&mut stream)).await;
    }
    Ok(())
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

/// Waits for the leader's answer, which is `None` for an approval.
async fn decision(stream: io::Result<AdminStream>) -> io::Result<Option<ApiError>> {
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
