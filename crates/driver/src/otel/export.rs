//! Spans on their way to a collector: OTLP over HTTP, in JSON, in batches.
//!
//! What the collector does not take in time is dropped and counted: nobody waits for it.

use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::{Endpoint, Span, SpanCounts};

/// Spans of one request.
const BATCH: usize = 512;
/// How long a span waits for others.
const LINGER: Duration = Duration::from_secs(1);
/// How long each step of a request may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Who we are, for the collector.
#[derive(Clone, Debug)]
pub(super) struct Service {
    pub(super) version: &'static str,
    pub(super) instance: String,
}

/// Sends spans until nobody makes any more.
pub(super) fn run(
    spans: &Receiver<Span>,
    endpoint: &Endpoint,
    service: &Service,
    counts: &Arc<SpanCounts>,
) {
    let mut last_warning: Option<Instant> = None;
    while let Ok(first) = spans.recv() {
        let batch = collect_batch(first, spans);
        let body = encode(&batch, service).to_string();
        match send(endpoint, &body) {
            Ok(()) => {
                counts.exported.fetch_add(batch.len() as u64, Ordering::Relaxed);
            }
            Err(error) => {
                counts.dropped.fetch_add(batch.len() as u64, Ordering::Relaxed);
                if last_warning
                    .is_none_or(|last_warning| last_warning.elapsed() > Duration::from_secs(60))
                {
                    last_warning = Some(Instant::now());
                    tracing::warn!(%error, %endpoint, "spans are not taken and dropped");
                }
            }
        }
    }
}

/// The first span with those that come soon after it.
fn collect_batch(first: Span, spans: &Receiver<Span>) -> Vec<Span> {
    let end = Instant::now() + LINGER;
    let mut batch = vec![first];
    while batch.len() < BATCH {
        match spans.recv_timeout(end.saturating_duration_since(Instant::now())) {
            Ok(span) => batch.push(span),
            Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => break,
        }
    }
    batch
}

fn encode(spans: &[Span], service: &Service) -> Value {
    let text = |key: &str, value: &str| json!({ "key": key, "value": { "stringValue": value } });
    let spans = spans.iter().map(|span| {
        let mut attributes = vec![
            text("messaging.system", "robustmq"),
            text("messaging.destination.name", &span.subject),
            text("network.protocol.name", span.protocol),
        ];
        if span.messages > 1 {
            let count = json!({ "intValue": span.messages.to_string() });
            attributes.push(json!({ "key": "messaging.batch.message_count", "value": count }));
        }
        let status = match &span.error {
            Some(why) => json!({ "code": 2, "message": why }),
            None => json!({}),
        };
        json!({
            "traceId": format!("{:032x}", span.context.trace),
            "spanId": format!("{:016x}", span.context.span),
            "parentSpanId": span.parent.map_or_else(String::new, |parent| format!("{parent:016x}")),
            "name": span.name,
            "kind": span.kind,
            "startTimeUnixNano": span.begin_ns.to_string(),
            "endTimeUnixNano": span.end_ns.to_string(),
            "attributes": attributes,
            "status": status,
        })
    });
    let resource = [
        text("service.name", "robustmq"),
        text("service.version", service.version),
        text("service.instance.id", &service.instance),
    ];
    json!({ "resourceSpans": [{
        "resource": { "attributes": resource },
        "scopeSpans": [{ "scope": { "name": "robustmq" }, "spans": spans.collect::<Vec<_>>() }],
    }]})
}

fn send(endpoint: &Endpoint, body: &str) -> io::Result<()> {
    let Endpoint { authority, path } = endpoint;
    let nobody = || io::Error::other("the name has no address");
    let address = authority.to_socket_addrs()?.next().ok_or_else(nobody)?;
    let mut socket = TcpStream::connect_timeout(&address, REQUEST_TIMEOUT)?;
    socket.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    socket.set_write_timeout(Some(REQUEST_TIMEOUT))?;
    let length = body.len();
    write!(
        socket,
        "POST {path} HTTP/1.1\r\nHost: {authority}\r\nContent-Type: application/json\r\n\
         Content-Length: {length}\r\nConnection: close\r\n\r\n{body}"
    )?;
    // The status line says it all.
    let mut answer = [0; 12];
    socket.read_exact(&mut answer)?;
    match answer.get(9) {
        Some(b'2') => Ok(()),
        _ => Err(io::Error::other(String::from_utf8_lossy(&answer).into_owned())),
    }
}
