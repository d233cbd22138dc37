//! Cross-origin resource sharing (WHATWG Fetch §3.2) for the pages of `http.allowed_origins`.
//!
//! These headers only let a page read its responses. `ApiContext` rejects the requests of all other
//! origins, and never accepts a cookie or a password from an allowed one.

use axum::extract::Request;
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};

/// The time for which a browser can keep the answer to a preflight request, in seconds.
const PREFLIGHT_SECONDS: HeaderValue = HeaderValue::from_static("600");
const METHODS: HeaderValue = HeaderValue::from_static("GET, POST, PUT, PATCH, DELETE");

/// Returns `true` if the value of an `Origin` header is in the list.
pub(crate) fn is_listed(allowed_origins: &[String], origin: &[u8]) -> bool {
    allowed_origins.iter().any(|allowed| allowed.as_bytes().eq_ignore_ascii_case(origin))
}

/// The origin of a request, which the configuration allows.
#[derive(Debug)]
pub(crate) struct AllowedOrigin(HeaderValue);

impl AllowedOrigin {
    pub(crate) fn of(request: &Request, allowed_origins: &[String]) -> Option<Self> {
        let origin = request.headers().get(header::ORIGIN)?;
        is_listed(allowed_origins, origin.as_bytes()).then(|| Self(origin.clone()))
    }

    /// Returns the answer to a preflight request, or `None` for any other request.
    pub(crate) fn preflight(&self, request: &Request) -> Option<Response> {
        let headers = request.headers();
        if request.method() != Method::OPTIONS
            || !headers.contains_key(header::ACCESS_CONTROL_REQUEST_METHOD)
        {
            return None;
        }

        let mut response = StatusCode::NO_CONTENT.into_response();
        let answer = response.headers_mut();
        answer.insert(header::ACCESS_CONTROL_ALLOW_METHODS, METHODS);
        answer.insert(header::ACCESS_CONTROL_MAX_AGE, PREFLIGHT_SECONDS);
        if let Some(names) = headers.get(header::ACCESS_CONTROL_REQUEST_HEADERS) {
            answer.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, names.clone());
        }
        Some(response)
    }

    /// Lets the page read a response.
    pub(crate) fn share(self, response: &mut Response) {
        let headers = response.headers_mut();
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, self.0);
        headers.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("*"));
        headers.append(header::VARY, HeaderValue::from_static("origin"));
    }
}
