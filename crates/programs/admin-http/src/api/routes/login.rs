//! `/login`: login sessions for browsers.

use std::sync::Arc;

use admin_api::{Login, LoginStatus};
use axum::http::request::Parts;
use axum::response::IntoResponse;
use broker_api::{Credentials, Secret};
use driver::read_clocks;
use security::{AccessPolicy, Identity, LoginMethod};

use super::prelude::*;
use crate::api::browser::{SESSION_COOKIE, find_session, use_session};
use crate::api::context::{admit, anonymous_identity, authenticate};
use crate::login_sessions::LoginSession;
use crate::{Peer, ServerStatus, Services};

define_routes!(show, log_in, log_out);

fn view(
    services: &Services,
    peer: Peer,
    parts: &Parts,
    session: Option<&LoginSession>,
) -> LoginStatus {
    let policy = services.broker.policy();
    LoginStatus {
        session: session.map(|session| admin_api::LoginSession {
            user: session.identity.user.to_string(),
            tenant: policy.tenant(&session.identity).api_name().to_owned(),
            csrf_token: session.csrf_token.clone(),
            idle_timeout_ms: u64::try_from(session.idle_timeout.as_millis()).unwrap_or(u64::MAX),
            expires_ms: session.expires_ms,
        }),
        setup_required: !services.has_users(),
        anonymous: anonymous_identity(services, peer, &parts.headers).is_ok(),
        single_sign_on: services.auth.has_single_sign_on()
            && peer.login_methods.allows(LoginMethod::Oidc),
    }
}

/// Returns the caller's login session, if it has one. No authentication is required.
#[route(get, "/login", AnsweredBy::Meta)]
async fn show(
    State(status): State<Arc<ServerStatus>>,
    parts: Parts,
) -> ApiResult<Json<LoginStatus>> {
    let (services, peer) = admit(&status, &parts)?;
    // The broker refuses the session of a banned user.
    let session = find_session(&status, peer, &parts.headers)
        .filter(|session| ApiContext::connect(&status, peer, session.identity.clone()).is_ok());
    if let Some(session) = &session {
        use_session(session, &parts)?;
    }
    Ok(Json(view(services, peer, &parts, session.as_deref())))
}

/// Starts a login session and sets its cookie. Failed attempts are throttled as in all protocols.
#[route(post, "/login", AnsweredBy::Meta, body = LoginStatus)]
async fn log_in(
    State(status): State<Arc<ServerStatus>>,
    parts: Parts,
    Body(Login { user, password }): Body<Login>,
) -> ApiResult<Response> {
    let (services, peer) = admit(&status, &parts)?;
    // The session is bound to the password of this policy, even if it changes meanwhile.
    let policy = services.broker.policy();
    let credentials =
        Credentials::Password { user: user.into(), password: Secret(password.into()) };
    let identity = authenticate(services, peer, credentials, None).await;
    let identity = identity.map_err(|error| match error.is(Code::Unauthenticated) {
        true => error.hint("check the user name and the password"),
        false => error,
    })?;
    start_session(&status, &parts, identity, &policy, "log in".to_owned()).await
}

/// Replaces the caller's login session with one for an identity that was authenticated against
/// `policy`, and records `action` in the audit log.
pub(super) async fn start_session(
    status: &Arc<ServerStatus>,
    parts: &Parts,
    identity: Identity,
    policy: &AccessPolicy,
    action: String,
) -> ApiResult<Response> {
    let (services, peer) = admit(status, parts)?;
    let cx = ApiContext::connect(status, peer, identity.clone())?;
    if let Some(previous) = find_session(status, peer, &parts.headers) {
        previous.end();
    }

    let now = read_clocks();
    status.logins.prune(&services.broker.policy(), now);
    let started = status.logins.start(
        identity,
        peer.login_methods,
        policy,
        services.session_idle_timeout,
        now,
    );
    let (cookie, session) = started.map_err(|_| HttpError::internal())?;

    cx.audit(broker::AuditKind::Login, action);
    let cookie = SESSION_COOKIE.set(services, peer, &parts.headers, Some(&cookie));
    Ok((cookie, Json(view(services, peer, parts, Some(&session)))).into_response())
}

/// Ends the caller's login session, with its event streams, and deletes the cookie.
#[route(delete, "/login", AnsweredBy::Meta, description = "The caller is logged out.")]
async fn log_out(State(status): State<Arc<ServerStatus>>, parts: Parts) -> ApiResult<Response> {
    let (services, peer) = admit(&status, &parts)?;
    if let Some(session) = find_session(&status, peer, &parts.headers) {
        use_session(&session, &parts)?;
        session.end();
    }
    let cookie = SESSION_COOKIE.set(services, peer, &parts.headers, None);
    Ok((StatusCode::NO_CONTENT, cookie).into_response())
}
