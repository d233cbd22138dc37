//! `/login/oidc`: single sign-on for the console with OpenID Connect (ADR 109).

use std::sync::Arc;

use admin_api::{LoginStatus, OidcCallback, OidcRedirect};
use axum::http::request::Parts;
use axum::http::{HeaderMap, header};
use axum::response::{AppendHeaders, IntoResponse};
use node::auth::{OidcError, OidcFlow, SingleSignOn};

use super::login::start_session;
use super::prelude::*;
use crate::api::browser::Cookie;
use crate::api::context::admit;
use crate::login_sessions::random_secret;
use crate::{Peer, ServerStatus, Services};

/// Holds [`OidcFlow::secret`] while the user is at the provider.
const FLOW_COOKIE: Cookie = Cookie { purpose: "oidc", max_age_seconds: Some(600) };
/// Maximum length of that cookie and of the origin, which wait in a queue.
const FLOW_VALUE_BYTES_MAX: usize = 512;

define_routes!(begin, finish);

/// Begins a single sign-on: sets a cookie, and returns the login page of the OpenID provider. The
/// `Origin` header selects one of `oidc.redirect_urls`. No authentication is required.
#[route(post, "/login/oidc", AnsweredBy::Meta, body = OidcRedirect)]
async fn begin(State(status): State<Arc<ServerStatus>>, parts: Parts) -> ApiResult<Response> {
    let (services, peer) = admit(&status, &parts)?;
    let secret = random_secret().map_err(|_| HttpError::internal())?;
    let flow = flow(Some(secret.as_bytes()), &parts.headers);
    let url = configured(services, peer)?.begin(peer.address.ip(), flow).await;
    let url = url.map_err(|error| report(services, peer, error))?;
    let cookie = FLOW_COOKIE.set(services, peer, &parts.headers, Some(&secret));
    Ok((cookie, Json(OidcRedirect { url })).into_response())
}

/// Completes a single sign-on with the provider's response, and starts a login session.
#[route(post, "/login/oidc/callback", AnsweredBy::Meta, body = LoginStatus)]
async fn finish(
    State(status): State<Arc<ServerStatus>>,
    parts: Parts,
    Body(callback): Body<OidcCallback>,
) -> ApiResult<Response> {
    let (services, peer) = admit(&status, &parts)?;
    let flow = flow(FLOW_COOKIE.values(services, &parts.headers).next(), &parts.headers);
    let policy = services.broker.policy();
    let identity =
        configured(services, peer)?.finish(peer.address.ip(), flow, callback, &policy).await;
    let identity = identity.map_err(|error| report(services, peer, error))?;

    let action = format!("log in through single sign-on with roles {}", identity.roles.join(", "));
    let response = start_session(&status, &parts, identity, &policy, action).await?;
    let deleted = FLOW_COOKIE.set(services, peer, &parts.headers, None);
    Ok((AppendHeaders(deleted), response).into_response())
}

fn configured(services: &Services, peer: Peer) -> ApiResult<&SingleSignOn> {
    let is_allowed = peer.login_methods.allows(security::LoginMethod::Oidc);
    match &services.auth.single_sign_on {
        Some(single_sign_on) if is_allowed => Ok(single_sign_on),
        _ => Err(HttpError::new(Code::Unauthenticated, "single sign-on is not configured")
            .hint("log in with a password, or set oidc.issuer")),
    }
}

fn flow(secret: Option<&[u8]>, headers: &HeaderMap) -> OidcFlow {
    let origin = headers.get(header::ORIGIN).map(|origin| origin.as_bytes());
    let [secret, origin] = [secret, origin]
        .map(|value| value.filter(|value| value.len() <= FLOW_VALUE_BYTES_MAX).unwrap_or_default());
    let console_url =
        String::from_utf8_lossy(origin).into_owned() + crate::path_prefix::of(headers);
    OidcFlow { secret: secret.to_vec(), console_url }
}

/// Audits or logs a failure, and returns its response.
fn report(services: &Services, peer: Peer, error: OidcError) -> HttpError {
    let address = peer.address.ip().to_canonical();
    let (code, reason) = match error {
        OidcError::Rejected { user, reason } => {
            services.broker.deny_login(user.as_deref(), address, driver::read_clocks().unix_ms);
            (Code::Unauthenticated, reason)
        }
        OidcError::Provider(reason) => {
            tracing::warn!(%address, "single sign-on failed: {reason}");
            (Code::Unavailable, "a request to the provider failed; the server's log has the reason")
        }
        OidcError::Busy => (Code::Unavailable, "there are too many attempts; retry later"),
    };
    HttpError::new(code, format!("single sign-on failed: {reason}"))
}
