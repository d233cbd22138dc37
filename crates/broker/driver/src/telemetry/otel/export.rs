//! Exports spans to a collector in batches, as OTLP/HTTP with JSON encoding.
//!
//! If the collector fails or is too slow, spans are dropped and counted. Workers never wait for it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use ureq::Agent;

use super::{Endpoint, Span, SpanCounts};

/// Maximum number of spans per request.
const BATCH: usize = 512;
/// Maximum time that a span waits for its batch to fill.
const LINGER: Duration = Duration::from_secs(1);
/// Maximum size of a response body that is read.
const MAX_RESPONSE_BYTES: u64 = 64 * 1024;
/// Timeout of a whole request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The shortest time between two warnings about failed exports.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// The OTLP status code of a span that has failed.
const STATUS_ERROR: u8 = 2;

/// The resource attributes that identify this server to the collector.
#[derive(Clone, Debug)]
pub(super) struct Service {
    pub(super) version: &'static str,
    pub(super) instance: String,
}

/// Exports spans until all senders are dropped.
pub(super) fn run(
    spans: &Receiver<Span>,
    endpoint: &Endpoint,
    roots: &client_tls::CaCertificates,
    service: &Service,
    counts: &Arc<SpanCounts>,
) {
    // Spans go only to the configured address: no proxy from the environment and no redirects.
    let config =
        Agent::config_builder().timeout_global(Some(REQUEST_TIMEOUT)).max_redirects(0).proxy(None);
    let config = config.tls_config(roots.http().build());
    let agent = config.build().new_agent();
    let url = endpoint.to_string();

    let mut last_warning: Option<Instant> = None;
    while let Ok(first) = spans.recv() {
        let batch = collect_batch(first, spans);
        let body = encode(&batch, service).to_string();
        match send(&agent, &url, &body) {
            Ok(()) => {
                counts.exported.fetch_add(batch.len() as u64, Ordering::Relaxed);
            }
            Err(error) => {
                counts.dropped.fetch_add(batch.len() as u64, Ordering::Relaxed);
                if last_warning.is_none_or(|time| time.elapsed() > WARNING_INTERVAL) {
                    last_warning = Some(Instant::now());
                    tracing::warn!(%error, %endpoint, "failed to export spans; dropping batch");
                }
            }
        }
    }
}

/// Returns `first` and the spans that arrive within the linger time.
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

/// Returns the body of an OTLP export request.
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
            Some(error) => json!({ "code": STATUS_ERROR, "message": error }),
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

/// Posts one batch. Any status other than 2xx is an error.
fn send(agent: &Agent, url: &str, body: &str) -> Result<(), ureq::Error> {
    let mut response = agent.post(url).header("content-type", "application/json").send(body)?;
    if !response.status().is_success() {
        return Err(ureq::Error::StatusCode(response.status().as_u16()));
    }
    // Reading the body lets the agent reuse the connection. The spans are accepted either way.
    let _ = response.body_mut().with_config().limit(MAX_RESPONSE_BYTES).read_to_vec();
    Ok(())
}
