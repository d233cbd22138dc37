//! The path below which a reverse proxy publishes the server.
//!
//! A proxy either removes the prefix and names it in `X-Forwarded-Prefix`, or forwards the path
//! unchanged. In the second case, the listener does what the first kind of proxy does, so routes never
//! see the prefix. The header needs no trust: it changes only the URLs in the response to its sender.

use axum::extract::Request;
use axum::http::{HeaderMap, HeaderName, HeaderValue};

const HEADER: HeaderName = HeaderName::from_static("x-forwarded-prefix");

/// Moves `prefix`, the value of `http.path_prefix`, from the path of a request to its header.
pub(crate) fn strip(request: &mut Request, prefix: &str) {
    if prefix.is_empty() {
        return;
    }

    let target = request.uri().path_and_query();
    let Some(rest) = target.and_then(|target| target.as_str().strip_prefix(prefix)) else { return };
    let target = match rest.bytes().next() {
        Some(b'/') => rest.parse(),
        None | Some(b'?') => format!("/{rest}").parse(),
        // The prefix ends in the middle of a path segment.
        Some(_) => return,
    };

    if let (Ok(target), Ok(prefix)) = (target, HeaderValue::from_str(prefix)) {
        *request.uri_mut() = target;
        request.headers_mut().insert(HEADER, prefix);
    }
}

/// Returns the prefix under which the client has sent a request. It is empty if there is no valid one.
pub(crate) fn of(headers: &HeaderMap) -> &str {
    let prefix = headers.get(HEADER).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let prefix = prefix.trim_end_matches('/');
    if config::is_path_prefix(prefix) { prefix } else { "" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strip_removes_only_whole_segments() {
        for (sent, path, prefix) in [
            ("/mq/queues/a%2Fb?x=1", "/queues/a%2Fb?x=1", "/mq"),
            ("/mq", "/", "/mq"),
            ("/mq?x=1", "/?x=1", "/mq"),
            ("/mqtt", "/mqtt", ""),
            ("/health/live", "/health/live", ""),
        ] {
            let mut request = Request::get(sent).body(axum::body::Body::empty()).unwrap();
            strip(&mut request, "/mq");
            assert_eq!((&*request.uri().to_string(), of(request.headers())), (path, prefix));
        }
    }
}
