//! Valid and invalid upgrade requests.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use driver::websocket::{HandshakeConfig, HandshakeResponse, REQUEST_BYTES_MAX, respond};

/// The example of RFC 6455 §1.3.
const REQUEST: &str = "GET /mqtt HTTP/1.1\r\nHost: server.example.com\r\nUpgrade: websocket\r\n\
    Connection: keep-alive, Upgrade\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\
    Origin: http://example.com\r\nSec-WebSocket-Protocol: chat, mqtt\r\n\
    Sec-WebSocket-Version: 13\r\n\r\n";

fn config() -> HandshakeConfig {
    HandshakeConfig {
        path: "/mqtt".to_owned(),
        subprotocols: &["mqtt", "mqttv3.1"],
        origins: Vec::new(),
    }
}

fn text(response: &HandshakeResponse) -> &str {
    std::str::from_utf8(&response.bytes).unwrap()
}

// covers: [MQTT-6.0.0-4] [MQTT311-6.0.0-4]
#[test]
fn rfc_example_request_is_accepted() {
    let response = respond(REQUEST.as_bytes(), &config()).unwrap();
    assert!(response.error.is_none() && !response.proxied);
    assert_eq!(
        text(&response),
        "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
         Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\nSec-WebSocket-Protocol: mqtt\r\n\r\n"
    );
}

#[test]
fn partial_request_waits_until_complete_or_too_large() {
    for end in 0..REQUEST.len() {
        assert_eq!(respond(&REQUEST.as_bytes()[..end], &config()), None);
    }
    let endless = format!("GET /mqtt HTTP/1.1\r\nX: {}", "x".repeat(REQUEST_BYTES_MAX));
    assert!(text(&respond(endless.as_bytes(), &config()).unwrap()).starts_with("HTTP/1.1 431 "));
    let many = format!("GET /mqtt HTTP/1.1\r\n{}\r\n", "X: y\r\n".repeat(65));
    assert!(text(&respond(many.as_bytes(), &config()).unwrap()).starts_with("HTTP/1.1 431 "));
}

#[test]
fn invalid_request_gets_the_matching_status() {
    let cases = [
        ("GET /mqtt", "GET /other", "404 "),
        ("GET /mqtt", "POST /mqtt", "405 "),
        ("HTTP/1.1", "HTTP/1.0", "405 "),
        ("Upgrade: websocket", "Upgrade: h2c", "426 "),
        ("keep-alive, Upgrade", "keep-alive", "426 "),
        ("Version: 13", "Version: 8", "426 "),
        ("Sec-WebSocket-Key", "X-Key", "400 "),
        ("dGhlIHNhbXBsZSBub25jZQ==", "dGhl", "400 "),
        ("chat, mqtt", "chat, amqp", "400 "),
        ("GET /mqtt", "\x10\x0c\x00\x04MQTT", "400 "),
        ("13\r\n\r\n", "13\r\n\r\n\x00", "400 "),
    ];
    for (from, to, status) in cases {
        let request = REQUEST.replace(from, to);
        let response = respond(request.as_bytes(), &config()).unwrap();
        assert!(response.error.is_some(), "{to}");
        let text = text(&response);
        assert!(text.starts_with(&format!("HTTP/1.1 {status}")), "{to}: {text}");
        let (head, body) = text.split_once("\r\n\r\n").unwrap();
        assert!(head.ends_with(&format!("Content-Length: {}", body.len())), "{text}");
    }
}

#[test]
fn subprotocol_is_optional() {
    let silent = REQUEST.replace("Sec-WebSocket-Protocol: chat, mqtt\r\n", "");
    let response = respond(silent.as_bytes(), &config()).unwrap();
    assert!(response.error.is_none() && !text(&response).contains("Sec-WebSocket-Protocol"));
    let response = respond(REQUEST.as_bytes(), &HandshakeConfig::default()).unwrap();
    assert!(response.error.is_none() && !text(&response).contains("Sec-WebSocket-Protocol"));
}

#[test]
fn origin_allowlist_is_enforced() {
    let with = |origins: &[&str]| {
        let origins = origins.iter().map(|origin| (*origin).to_owned()).collect();
        respond(REQUEST.as_bytes(), &HandshakeConfig { origins, ..config() }).unwrap().error
    };
    assert_eq!(with(&["https://a.example", "http://example.com"]), None);
    assert!(with(&["https://example.com"]).is_some());
    let silent = REQUEST.replace("Origin: http://example.com\r\n", "");
    let only = HandshakeConfig { origins: vec!["https://a.example".to_owned()], ..config() };
    assert_eq!(
        respond(silent.as_bytes(), &only).unwrap().error,
        None,
        "a request without Origin is allowed"
    );
}

#[test]
fn forwarded_for_entries_keep_their_order() {
    let more = "X-Forwarded-For: 203.0.113.7, 10.0.0.1\r\nx-forwarded-for: 10.0.0.2\r\nUpgrade:";
    let request = REQUEST.replacen("Upgrade:", more, 1);
    let response = respond(request.as_bytes(), &config()).unwrap();
    assert_eq!(response.forwarded_for, ["203.0.113.7, 10.0.0.1", "10.0.0.2"].map(str::as_bytes));
    assert!(response.proxied);
}

#[test]
fn origin_is_trusted_only_if_local_or_listed() {
    use driver::websocket::OriginKind::{Foreign, SameHost, Trusted};
    let kind = |origins: &[&str], listed: &[&str]| {
        let headers: String =
            origins.iter().flat_map(|origin| ["Origin: ", origin, "\r\n"]).collect();
        let request = format!("GET / HTTP/1.1\r\nHost: broker.example:8083\r\n{headers}\r\n");
        let origins = listed.iter().map(|origin| (*origin).to_owned()).collect();
        let config = HandshakeConfig { origins, ..HandshakeConfig::default() };
        respond(request.as_bytes(), &config).expect("a complete request").origin
    };
    assert_eq!(kind(&[], &[]), Trusted);
    for local in ["http://localhost:3000", "https://127.0.0.1", "http://[::1]:80"] {
        assert_eq!(kind(&[local], &[]), Trusted, "{local}");
    }
    assert_eq!(kind(&["https://Broker.example"], &[]), SameHost);
    for foreign in ["https://app.example", "null", "", "http://localhost.example", "localhost"] {
        assert_eq!(kind(&[foreign], &[]), Foreign, "{foreign}");
        assert_eq!(kind(&["http://localhost", foreign], &[]), Foreign, "{foreign}");
        assert_eq!(kind(&[foreign], &[foreign]), Trusted, "{foreign}");
        assert_eq!(kind(&[foreign], &["*"]), Trusted, "{foreign}");
    }
}
