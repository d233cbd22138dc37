//! The requests of the webhook sink, and the meaning of each status.

use model::record::Record;
use serde_json::{Value, json};
use testkit::{advance, unix_ms, wait_until};

use super::local::{Local, SECOND, definition, input, record, sent};
use super::network::HttpServer;
use crate::transport::http_agent;
use crate::{BodyTemplate, Definition, Kind, WebhookFormat, WebhookHeaders};

pub(super) fn raw() -> Definition {
    definition(
        "http",
        Kind::WebhookSink {
            input: input(),
            format: WebhookFormat::Raw,
            headers: WebhookHeaders::default(),
        },
    )
}

fn as_json() -> Definition {
    definition(
        "http",
        Kind::WebhookSink {
            input: input(),
            format: WebhookFormat::Json,
            headers: WebhookHeaders::default(),
        },
    )
}

#[test]
fn raw_request_describes_its_record_in_headers() {
    let http = HttpServer::start();
    let local = Local::new(&["1"]);
    let mut typed = record("2");
    typed.properties_mut().content_type = Some("text/csv".into());
    local.publish_record(typed);
    local.start(raw());

    let requests = http.take();
    assert_eq!(requests[0].uri(), "http://far:1/path?token=hidden");
    assert_eq!(requests[0].headers()["content-type"], "application/octet-stream");
    for (name, value) in [
        ("authorization", "Basic dTpw"),
        ("content-type", "text/csv"),
        ("robust-subject", "out/a"),
        ("robust-partition", "0"),
        ("robust-offset", "1"),
    ] {
        assert_eq!(requests[1].headers()[name], value);
    }
}

#[test]
fn json_request_has_the_whole_batch() {
    let http = HttpServer::start();
    let local = Local::new(&["1"]);
    local.publish_record(Record { key: Some(vec![0xff].into()), ..record("2") });
    let mut sink = as_json();
    sink.remote.authorization = Some("Bearer t".to_owned());
    local.start(sink);

    let [request] = &http.take()[..] else { panic!("expected one request") };
    assert_eq!(request.headers()["authorization"], "Bearer t");
    assert_eq!(request.headers()["content-type"], "application/json");
    let batch: Value = serde_json::from_str(request.body()).unwrap();
    let expected = json!({
        "subject": "out/a", "partition": 0, "offset": 1, "epoch": batch[0]["epoch"],
        "timestamp_ms": unix_ms(), "headers": { "k": "v" }, "key_base64": "/w==", "payload": "2",
    });
    assert_eq!(batch[1], expected);
}

#[test]
fn refused_record_becomes_a_dead_letter_after_its_attempts() {
    for (status, attempts) in [(400, 2), (413, 2), (415, 2), (422, 2), (404, 15), (500, 15)] {
        let http = HttpServer::start();
        http.refuse("bad one", status);
        let local = Local::new(&["1", "bad one", "3"]);
        let connector = local.start(as_json());
        wait_until(|| connector.monitor.status().received == 3);

        assert_eq!(sent(&connector), 2);
        assert_eq!(local.payloads("dead"), ["bad one"]);
        // The other requests are those of the batch and of the accepted records.
        assert_eq!(http.take().len(), 3 + attempts, "{status}");
    }
}

#[test]
fn unavailable_receiver_gets_the_same_record_until_it_recovers() {
    for status in [302, 401, 407, 408, 425, 429, 502, 503, 504] {
        let http = HttpServer::start();
        http.refuse("2", status);
        let local = Local::new(&["1", "2", "3"]);
        let connector = local.start(raw());
        advance(SECOND);
        http.refuse("other", status);
        wait_until(|| sent(&connector) == 3);

        let mut bodies = http.take_bodies();
        bodies.dedup();
        assert_eq!(bodies, ["1", "2", "3"], "{status}");
    }
}

#[test]
fn http_client_has_a_timeout_and_follows_no_redirect() {
    let agent = http_agent(&raw().remote);
    assert_eq!(agent.config().max_redirects(), 0);
    assert_eq!(agent.config().timeouts().global, Some(5 * SECOND));
    assert!(!agent.config().http_status_as_error());
}

#[test]
fn body_escapes_each_value_for_its_place() {
    for (content_type, body, expected) in [
        (
            "application/json",
            r#"{"a":"\"${value.t}","b":${value.t},"c":${value.n}}"#,
            r#"{"a":"\"x\"&","b":"x\"&","c":1.50}"#,
        ),
        ("application/x-www-form-urlencoded", "a=${value.t}", "a=x%22%26"),
        ("text/plain", "${subject}: ${value.t}", "out/a: x\"&"),
    ] {
        let http = HttpServer::start();
        let local = Local::new(&[r#"{"t": "x\"&", "n": 1.50}"#, "{}"]);
        let mut headers = WebhookHeaders::default();
        headers.insert("Content-Type", content_type).unwrap();
        let format = WebhookFormat::Template(BodyTemplate::new(body, Some(content_type)).unwrap());
        let kind = Kind::WebhookSink { input: input(), format, headers };
        let connector = local.start(definition("http", kind));
        wait_until(|| connector.monitor.status().dead_lettered == 1);

        let request = &http.take()[0];
        assert_eq!(request.body(), expected);
        assert_eq!(Vec::from_iter(request.headers().get_all("content-type")), [content_type]);
    }
}

#[test]
fn malformed_body_or_header_is_refused() {
    for body in ["${value.a", "${temp}", "{text: ${value}}"] {
        assert!(BodyTemplate::new(body, None).is_err(), "{body}");
    }
    for (name, value) in [("Host", "other"), ("a b", "c"), ("a", "b\r\nHost: other")] {
        assert!(WebhookHeaders::default().insert(name, value).is_err(), "{name}");
    }
}
