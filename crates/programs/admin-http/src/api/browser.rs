//! The rules for requests from browsers: the session cookie, CSRF protection and response headers.

use std::sync::Arc;

use admin_api::Code;
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use axum::middleware::Next;
use axum::response::Response;
use driver::read_clocks;

use super::{ApiResult, HttpError, ROOT, ServerStatus};
use crate::login_sessions::LoginSession;
use crate::{Peer, Services};

/// The header that carries the CSRF token of the session.
const CSRF_TOKEN: HeaderName = HeaderName::from_static("x-csrf-token");
/// The header that marks a periodic request, which does not restart the idle timeout.
const BACKGROUND: HeaderName = HeaderName::from_static("x-background");
/// The header in which browsers state the relation of the requesting page to the server.
const FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// The cookie of a login session.
pub(super) const SESSION_COOKIE: Cookie = Cookie { purpose: "session", max_age_seconds: None };

/// A cookie that scripts cannot read and that other sites cannot send.
pub(super) struct Cookie {
    pub(super) purpose: &'static str,
    /// Without a limit, the browser keeps the cookie until it closes.
    pub(super) max_age_seconds: Option<u32>,
}

impl Cookie {
    /// Browsers share cookies between the ports of a host, so the name contains a part of the
    /// cluster id.
    fn name(&self, services: &Services) -> String {
        let id = services.cluster_id.chars().filter(char::is_ascii_alphanumeric).take(8);
        format!("robust_{}_{}", self.purpose, id.collect::<String>())
    }

    /// Returns the values that a request has for the cookie.
    pub(super) fn values<'a>(
        &self,
        services: &Services,
        headers: &'a HeaderMap,
    ) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let prefix = self.name(services) + "=";
        let lines = headers.get_all(header::COOKIE).into_iter();
        let pairs = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
        pairs.filter_map(move |pair| pair.trim_ascii().strip_prefix(prefix.as_bytes()))
    }

    /// Returns the header that sets the cookie, or that deletes it if `value` is `None`.
    pub(super) fn set(
        &self,
        services: &Services,
        peer: Peer,
        headers: &HeaderMap,
        value: Option<&str>,
    ) -> [(HeaderName, String); 1] {
        let mut cookie = format!(
            "{}={}; Path={}{ROOT}; HttpOnly; SameSite=Strict",
            self.name(services),
            value.unwrap_or_default(),
            crate::path_prefix::of(headers)
        );

        // The origin shows whether a proxy terminates TLS.
        let origin = headers.get(header::ORIGIN);
        if peer.encrypted || origin.is_some_and(|origin| origin.as_bytes().starts_with(b"https://"))
        {
            cookie += "; Secure";
        }

        let max_age_seconds = if value.is_some() { self.max_age_seconds } else { Some(0) };
        if let Some(seconds) = max_age_seconds {
            cookie += &format!("; Max-Age={seconds}");
        }
        [(header::SET_COOKIE, cookie)]
    }
}

/// Returns the valid session that the request's cookie names. Other cookies are ignored.
pub(super) fn find_session(
    status: &ServerStatus,
    peer: Peer,
    headers: &HeaderMap,
) -> Option<Arc<LoginSession>> {
    let services = status.services()?;
    let mut values = SESSION_COOKIE.values(services, headers);
    let find = |value| status.logins.find(value, &services.broker.policy(), read_clocks());
    // A browser sends its cookies to all ports of a host.
    values.find_map(find).filter(|session| peer.login_methods.covers(session.login_methods))
}

/// Checks that the console itself sent a request that has a session cookie, and records the
/// activity.
pub(super) fn use_session(session: &LoginSession, parts: &Parts) -> ApiResult<()> {
    // `SameSite` does not separate the ports of a host or the hosts of a domain.
    if parts.headers.get(FETCH_SITE).is_some_and(|site| site != "same-origin" && site != "none") {
        let text = "a login session cannot be used by a page of another origin";
        return Err(HttpError::new(Code::PermissionDenied, text));
    }

    let token = parts.headers.get(CSRF_TOKEN);
    if !parts.method.is_safe()
        && !token.is_some_and(|token| session.is_csrf_token(token.as_bytes()))
    {
        return Err(HttpError::new(Code::PermissionDenied, "the CSRF token is missing or wrong")
            .hint("reload the page, or send csrf_token from GET /api/v1/login in X-CSRF-Token"));
    }

    if !parts.headers.contains_key(BACKGROUND) {
        session.touch(read_clocks());
    }
    Ok(())
}

/// Keeps responses out of caches, and keeps browsers from interpreting payloads as markup. A
/// request from a web page gets no Basic challenge, which would open the browser's password dialog.
pub(super) async fn response_headers(request: Request, next: Next) -> Response {
    let from_page = [header::ORIGIN, header::REFERER, header::COOKIE, CSRF_TOKEN, BACKGROUND];
    let is_from_page = from_page.iter().any(|name| request.headers().contains_key(name));
    let mut response = next.run(request).await;

    let headers = response.headers_mut();
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    let challenge = headers.get(header::WWW_AUTHENTICATE);
    if is_from_page && challenge.is_some_and(|it| it.as_bytes().starts_with(b"Basic")) {
        headers.remove(header::WWW_AUTHENTICATE);
    }
    response
}
