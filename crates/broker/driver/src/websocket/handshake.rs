//! The opening handshake: parses the upgrade request and builds the response (RFC 6455 §4.2).

use std::net::IpAddr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use httparse::{EMPTY_HEADER, Header, Request, Status};
use sha1::{Digest, Sha1};

/// Maximum size of an upgrade request.
pub const REQUEST_BYTES_MAX: usize = 8 * 1024;

const HEADERS_MAX: usize = 64;

/// Headers that indicate a proxied request, in lower case.
pub const PROXY_HEADERS: [&str; 6] =
    ["forwarded", "via", "x-forwarded-for", "x-forwarded-host", "x-forwarded-prefix", "x-real-ip"];

/// The GUID from which `Sec-WebSocket-Accept` is derived (RFC 6455 §1.3).
const MAGIC: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

/// The requirements for an upgrade request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HandshakeConfig {
    /// The required path. An empty string allows any path.
    pub path: String,
    /// The supported subprotocols. If the list is not empty, a client that offers only others is
    /// rejected. A client that offers none is accepted.
    pub subprotocols: &'static [&'static str],
    /// The allowed values of `Origin`. An empty list and the entry `*` allow all. Requests without
    /// the header, which do not come from browsers, are always allowed.
    pub origins: Vec<String>,
}

/// The response to an upgrade request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HandshakeResponse {
    /// The encoded HTTP response.
    pub bytes: Vec<u8>,
    /// The reason if the request was rejected, in which case the connection must be closed.
    pub error: Option<&'static str>,
    /// The lines of `X-Forwarded-For`, with the nearest proxy last.
    pub forwarded_for: Vec<Vec<u8>>,
    /// Whether the request has any of [`PROXY_HEADERS`].
    pub proxied: bool,
    /// The kind of page that sent the request.
    pub origin: OriginKind,
}

/// The relation of a request's `Origin` to the server. Browsers let every page open a WebSocket to
/// every address (RFC 6455 §10.2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OriginKind {
    /// The request has no origin, a configured origin, or an origin on the loopback interface.
    Trusted,
    /// The origin has the host that the request is addressed to. Some client libraries send this,
    /// but so does a foreign page after DNS rebinding.
    SameHost,
    /// Any other origin, including `null`.
    Foreign,
}

/// Returns `true` if a host, with an optional port, is `localhost` or a loopback address.
pub fn is_loopback_host(host: &str) -> bool {
    let name = without_port(host);
    let address = name.trim_start_matches('[').trim_end_matches(']');
    name.eq_ignore_ascii_case("localhost")
        || address.parse().is_ok_and(|address: IpAddr| address.is_loopback())
}

fn without_port(host: &str) -> &str {
    match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    }
}

/// Returns `true` if the configuration names an origin.
fn is_listed(origin: &[u8], config: &HandshakeConfig) -> bool {
    let matches = |entry: &String| entry == "*" || entry.as_bytes().eq_ignore_ascii_case(origin);
    config.origins.iter().any(matches)
}

/// Returns the values of all `Origin` headers.
fn origins<'a>(headers: &'a [Header<'_>]) -> impl Iterator<Item = &'a [u8]> {
    let named = headers.iter().filter(|header| header.name.eq_ignore_ascii_case("origin"));
    named.map(|header| header.value)
}

/// Classifies the least trusted origin of a request.
fn origin_kind(headers: &[Header<'_>], config: &HandshakeConfig) -> OriginKind {
    let target = header_values(headers, "host").next().map(without_port);
    let kind = |origin: &[u8]| {
        let host = std::str::from_utf8(origin).ok().and_then(|text| text.split_once("://"));
        let host = host.map(|(_, host)| without_port(host));
        if is_listed(origin, config) || host.is_some_and(is_loopback_host) {
            OriginKind::Trusted
        } else if host.zip(target).is_some_and(|(host, target)| host.eq_ignore_ascii_case(target)) {
            OriginKind::SameHost
        } else {
            OriginKind::Foreign
        }
    };
    origins(headers).map(kind).max().unwrap_or(OriginKind::Trusted)
}

/// Parses an upgrade request and returns the response, or `None` if the request is incomplete.
pub fn respond(request: &[u8], config: &HandshakeConfig) -> Option<HandshakeResponse> {
    let mut headers = [EMPTY_HEADER; HEADERS_MAX];
    let mut parsed = Request::new(&mut headers);
    let outcome = match parsed.parse(request) {
        Ok(Status::Complete(length)) if length > REQUEST_BYTES_MAX => Err(TOO_LONG),
        // A client must wait for the response before it sends more data (RFC 6455 §4.1).
        Ok(Status::Complete(length)) if length < request.len() => {
            Err((BAD, "unexpected data after the upgrade request"))
        }
        Ok(Status::Complete(_)) => accept(&parsed, config),
        Ok(Status::Partial) if request.len() > REQUEST_BYTES_MAX => Err(TOO_LONG),
        Ok(Status::Partial) => return None,
        Err(httparse::Error::TooManyHeaders) => Err(TOO_LONG),
        Err(_) => Err((BAD, "malformed HTTP request")),
    };

    let forwarded_for = parsed
        .headers
        .iter()
        .filter(|header| header.name.eq_ignore_ascii_case("x-forwarded-for"))
        .map(|header| header.value.to_vec())
        .collect();
    let is_proxy_header = |header: &Header<'_>| {
        PROXY_HEADERS.iter().any(|name| name.eq_ignore_ascii_case(header.name))
    };
    let proxied = parsed.headers.iter().any(is_proxy_header);
    let origin = origin_kind(parsed.headers, config);

    Some(match outcome {
        Ok(bytes) => HandshakeResponse { bytes, error: None, forwarded_for, proxied, origin },
        Err((status, reason)) => {
            // The body is the reason and a newline.
            let length = reason.len() + 1;
            let text = format!(
                "HTTP/1.1 {status}\r\nConnection: close\r\nContent-Type: text/plain\r\n\
                 Content-Length: {length}\r\n\r\n{reason}\n"
            );
            HandshakeResponse {
                bytes: text.into_bytes(),
                error: Some(reason),
                forwarded_for,
                proxied,
                origin,
            }
        }
    })
}

/// The status line, including any headers specific to it, and the reason text.
type Rejection = (&'static str, &'static str);

const BAD: &str = "400 Bad Request";
const UPGRADE: &str = "426 Upgrade Required\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13";
const TOO_LONG: Rejection =
    ("431 Request Header Fields Too Large", "request headers are too large");

/// Validates a complete upgrade request, and returns the encoded response that accepts it.
fn accept(request: &Request<'_, '_>, config: &HandshakeConfig) -> Result<Vec<u8>, Rejection> {
    let headers = &*request.headers;
    let target = request.path.unwrap_or_default();
    let path = target.split_once('?').map_or(target, |(path, _)| path);
    if !config.path.is_empty() && path != config.path {
        return Err(("404 Not Found", "no WebSocket endpoint at this path"));
    }
    let is_http_1_1 = request.version == Some(1);
    if request.method != Some("GET") || !is_http_1_1 {
        return Err((
            "405 Method Not Allowed\r\nAllow: GET",
            "a WebSocket upgrade requires GET and HTTP/1.1",
        ));
    }

    let has =
        |name, word: &str| header_values(headers, name).any(|item| item.eq_ignore_ascii_case(word));
    if !has("upgrade", "websocket") || !has("connection", "upgrade") {
        return Err((UPGRADE, "this endpoint accepts only WebSocket connections"));
    }
    if !has("sec-websocket-version", "13") {
        return Err((UPGRADE, "unsupported WebSocket version; use version 13"));
    }

    let key = header_values(headers, "sec-websocket-key").next().unwrap_or_default();
    if STANDARD.decode(key).map_or(0, |key| key.len()) != 16 {
        return Err((BAD, "Sec-WebSocket-Key must be 16 bytes in Base64"));
    }
    let restricts_origins = !config.origins.is_empty();
    if restricts_origins && !origins(headers).all(|origin| is_listed(origin, config)) {
        return Err(("403 Forbidden", "origin is not allowed"));
    }

    let subprotocol = subprotocol(headers, config.subprotocols)?;
    let accept_key = STANDARD.encode(Sha1::new().chain_update(key).chain_update(MAGIC).finalize());
    let mut text = format!(
        "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
         Sec-WebSocket-Accept: {accept_key}\r\n"
    );
    if let Some(name) = subprotocol {
        text += &format!("Sec-WebSocket-Protocol: {name}\r\n");
    }
    text += "\r\n";
    Ok(text.into_bytes())
}

/// Selects the first subprotocol offered by the client that is supported.
fn subprotocol(
    headers: &[Header<'_>],
    supported: &'static [&'static str],
) -> Result<Option<&'static str>, Rejection> {
    let mut named = header_values(headers, "sec-websocket-protocol").peekable();
    if supported.is_empty() || named.peek().is_none() {
        return Ok(None);
    }
    let found = named.find_map(|name| supported.iter().find(|supported| **supported == name));
    found.map(|name| Some(*name)).ok_or((BAD, "none of the offered subprotocols is supported"))
}

/// Returns the comma-separated values of all headers with this name.
fn header_values<'a>(
    headers: &'a [Header<'_>],
    name: &'static str,
) -> impl Iterator<Item = &'a str> {
    let named = headers.iter().filter(move |header| header.name.eq_ignore_ascii_case(name));
    let texts = named.filter_map(|header| std::str::from_utf8(header.value).ok());
    texts.flat_map(|text| text.split(',')).map(str::trim).filter(|item| !item.is_empty())
}
