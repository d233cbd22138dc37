//! OpenTelemetry tracing across protocols. For a message with a W3C trace context (`traceparent`),
//! the broker records a span for the publish and one for each delivery. The message is forwarded
//! with the publish span as its parent.
//!
//! ```text
//!  publisher's span <- publish (until the reply) <- deliver, one per subscriber
//!                                                <- the subscribers' own spans
//! ```
//!
//! The field map translates the header between protocols like any other header. The driver inspects
//! requests and deliveries as they pass, so neither the sessions nor the broker know about tracing.
//! With tracing disabled, the cost is one `Option` check per batch (ADR 25).
//!
//! Other context formats are not supported. Compressed batches pass unchanged and get no spans, so
//! their consumers' spans are direct children of the producer's span.

// Without the exporter no tracer can be started, so spans are neither created nor read.
#![cfg_attr(not(feature = "otlp"), expect(dead_code, reason = "only the exporter starts a tracer"))]

mod context;
#[cfg(feature = "otlp")]
mod export;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::SyncSender;
use std::time::{SystemTime, UNIX_EPOCH};

use broker_api::{
    Append, ConnId, Delivery, Publish, ReadOutcome, Reply, Request, RequestId, StreamRef,
    WriteRequest,
};
use bytes::{Bytes, BytesMut};
use model::record::{Address, Header, Record};
use storage::batch::{self, BatchHeader, RecordView};
use storage::compression::Codec;

use context::{HEADER, LENGTH, TraceContext};

/// Whether this build can export spans, which requires the Cargo feature `otlp`.
pub const IS_AVAILABLE: bool = cfg!(feature = "otlp");

/// Maximum number of spans queued for export.
const QUEUE: usize = 8_192;
/// Maximum number of traced publishes per worker that await a reply.
const OPEN_MAX: usize = 8_192;
/// Maximum number of spans per appended batch and per read reply.
const RECORDS_MAX: usize = 128;
/// Maximum number of records inspected per read reply. Batches are inspected whole or not at all.
const READ_MAX: usize = 10_000;

/// OpenTelemetry span kinds.
const SERVER: u8 = 2;
const PRODUCER: u8 = 4;

/// The URL of an OTLP/HTTP collector.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{url}")]
pub struct Endpoint {
    url: String,
    /// The file with the CA certificates of an HTTPS collector, or empty for those of the system.
    ca_file: String,
}

impl Endpoint {
    /// Parses `http://host:port/path` or `https://host:port/path`. The path defaults to `/v1/traces`.
    pub fn parse(url: &str, ca_file: &str) -> Option<Self> {
        let (scheme, rest) =
            url.split_once("://").filter(|(scheme, _)| matches!(*scheme, "http" | "https"))?;
        let (authority, path) = match rest.find('/') {
            Some(at) => rest.split_at(at),
            None => (rest, "/v1/traces"),
        };
        let (host, port) = authority.rsplit_once(':')?;
        let good = !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port > 0);
        let plain = url.bytes().all(|byte| byte.is_ascii_graphic());
        let url = format!("{scheme}://{authority}{path}");
        (good && plain).then(|| Self { url, ca_file: ca_file.to_owned() })
    }
}

/// Counters of exported and dropped spans.
#[derive(Debug, Default)]
pub struct SpanCounts {
    exported: AtomicU64,
    dropped: AtomicU64,
}

/// The tracer that all workers share.
pub struct Tracer {
    spans: SyncSender<Span>,
    counts: Arc<SpanCounts>,
    /// A message without a context starts a trace if a random `u64` is at most this value.
    threshold: u64,
    random: AtomicU64,
}

model::opaque_debug!(Tracer, counts);

/// One publish or delivery.
#[derive(Debug)]
struct Span {
    context: TraceContext,
    parent: Option<u64>,
    name: &'static str,
    kind: u8,
    protocol: &'static str,
    subject: String,
    messages: usize,
    begin_ns: u128,
    end_ns: u128,
    error: Option<String>,
}

impl Tracer {
    /// Starts a thread that exports spans to `endpoint`. The fraction `ratio` of the messages
    /// without a context start a new trace. `seed` must be random.
    ///
    /// # Errors
    ///
    /// Returns an error if the CA file is invalid or the thread cannot be spawned.
    #[cfg(feature = "otlp")]
    pub fn start(
        endpoint: Endpoint,
        ratio: f64,
        seed: u64,
        version: &'static str,
        instance: String,
    ) -> std::io::Result<Arc<Self>> {
        let (sender, spans) = std::sync::mpsc::sync_channel(QUEUE);
        let counts = Arc::new(SpanCounts::default());
        let tracer = Self::new(sender, counts.clone(), ratio, seed);
        let roots = client_tls::CaCertificates::load(&endpoint.ca_file)
            .map_err(|reason| std::io::Error::other(format!("tracing.ca_file: {reason}")))?;
        let service = export::Service { version, instance };
        std::thread::Builder::new()
            .name("traces".to_owned())
            .spawn(move || export::run(&spans, &endpoint, &roots, &service, &counts))?;
        Ok(Arc::new(tracer))
    }

    /// Stands in for the exporter in a build without the `otlp` feature.
    ///
    /// # Errors
    ///
    /// Always returns an error.
    #[cfg(not(feature = "otlp"))]
    pub fn start(
        _: Endpoint,
        _: f64,
        _: u64,
        _version: &'static str,
        _instance: String,
    ) -> std::io::Result<Arc<Self>> {
        let message = "this build cannot export traces; use the standard build";
        Err(std::io::Error::new(std::io::ErrorKind::Unsupported, message))
    }

    fn new(spans: SyncSender<Span>, counts: Arc<SpanCounts>, ratio: f64, seed: u64) -> Self {
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            clippy::cast_precision_loss,
            reason = "the threshold is an approximate fraction of the u64 range"
        )]
        let threshold = (ratio.clamp(0.0, 1.0) * u64::MAX as f64) as u64;
        Self { spans, counts, threshold, random: AtomicU64::new(seed) }
    }

    /// Returns the numbers of exported and dropped spans.
    pub fn counts(&self) -> (u64, u64) {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        (read(&self.counts.exported), read(&self.counts.dropped))
    }

    /// Returns a non-zero random number (SplitMix64).
    fn random(&self) -> u64 {
        const STEP: u64 = 0x9e37_79b9_7f4a_7c15;
        let mut z = self.random.fetch_add(STEP, Ordering::Relaxed).wrapping_add(STEP);
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (z ^ (z >> 31)).max(1)
    }

    /// Returns a new root context if a message without a context is sampled.
    fn sample_root(&self) -> Option<TraceContext> {
        if self.threshold == 0 || self.random() > self.threshold {
            return None;
        }
        let trace = u128::from(self.random()) << 64 | u128::from(self.random());
        Some(TraceContext::sampled(trace, self.random()))
    }

    fn end(&self, span: Span) {
        if self.spans.try_send(span).is_err() {
            self.counts.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// The tracing state of one worker.
#[derive(Debug)]
pub(crate) struct WorkerTracer {
    tracer: Arc<Tracer>,
    /// Spans of the publishes that await a reply.
    open: HashMap<(ConnId, RequestId), Vec<Span>>,
}

impl WorkerTracer {
    pub(crate) fn new(tracer: Arc<Tracer>) -> Self {
        Self { tracer, open: HashMap::new() }
    }

    /// Starts spans for a request on its way to the broker.
    pub(crate) fn request(
        &mut self,
        conn: ConnId,
        protocol: &'static str,
        token: Option<RequestId>,
        request: &mut Request,
    ) {
        let mut spans = Vec::new();
        if let Request::Publish(publish) = request {
            spans.extend(self.publish(protocol, publish));
        } else if let Request::Write(WriteRequest::Append(append)) = request {
            spans = self.append(protocol, append);
        }
        if spans.is_empty() {
            return;
        }

        // Without a reply to wait for, or above the limit, the spans end at once.
        if let Some(token) = token
            && self.open.len() < OPEN_MAX
        {
            self.open.insert((conn, token), spans);
        } else {
            spans.into_iter().for_each(|span| self.tracer.end(span));
        }
    }

    /// Ends the spans of the request that this reply belongs to.
    pub(crate) fn reply(&mut self, conn: ConnId, token: RequestId, reply: &Reply) {
        let Some(spans) = self.open.remove(&(conn, token)) else { return };
        let end_ns = now_ns();
        let error =
            if let Reply::Error(rejection) = reply { Some(rejection.to_string()) } else { None };
        for span in spans {
            self.tracer.end(Span { end_ns, error: error.clone(), ..span });
        }
    }

    /// Ends the open spans of a closed connection.
    pub(crate) fn on_disconnect(&mut self, conn: ConnId) {
        if !self.open.is_empty() {
            let gone = self.open.extract_if(|(owner, _), _| *owner == conn);
            gone.flat_map(|(_, spans)| spans).for_each(|span| self.tracer.end(span));
        }
    }

    /// Records spans for messages that are about to be delivered to a session.
    pub(crate) fn deliver<'a>(
        &self,
        protocol: &'static str,
        deliveries: impl Iterator<Item = &'a Delivery>,
    ) {
        for Delivery { message, .. } in deliveries {
            let Some((_, context)) = find(&message.record) else { continue };
            if context.is_sampled() {
                let subject = name_of(&message.address);
                let span = self.span("deliver", PRODUCER, protocol, subject, context);
                self.tracer.end(span);
            }
        }
    }

    /// Records delivery spans for the first traced records in stored batches that are about to be
    /// sent to a session. The first batch may start before the requested offset.
    pub(crate) fn read(
        &self,
        protocol: &'static str,
        outcomes: &[ReadOutcome],
        name_of: impl Fn(&StreamRef) -> Option<Bytes>,
    ) {
        let mut records_left = READ_MAX;
        let mut spans_left = RECORDS_MAX;
        for ReadOutcome { stream, batches, .. } in outcomes {
            let contexts = batches.iter().flat_map(|batch| sampled(batch, &mut records_left));
            let contexts: Vec<_> = contexts.take(spans_left).collect();
            if contexts.is_empty() {
                continue;
            }

            spans_left -= contexts.len();
            let name = name_of(stream).unwrap_or_default();
            let subject = String::from_utf8_lossy(&name).into_owned();
            for context in contexts {
                let span = self.span("deliver", PRODUCER, protocol, subject.clone(), context);
                self.tracer.end(span);
            }
        }
    }

    /// Starts the span of a sampled publish, and makes it the context of the message. Returns
    /// `None` and changes nothing if the message is not sampled or its context is invalid.
    fn publish(&self, protocol: &'static str, publish: &mut Publish) -> Option<Span> {
        let record = &mut publish.record;
        let (old_traceparent, parent) = match find(record) {
            Some((old_traceparent, context)) => (Some(old_traceparent), context),
            // A context that cannot be parsed is forwarded unchanged.
            None if has_header(record) => return None,
            // The message has no context. Start a trace if the sampler selects it.
            None => (None, self.tracer.sample_root()?),
        };
        if !parent.is_sampled() {
            return None;
        }

        let subject = name_of(&publish.to);
        let mut span = self.span("publish", SERVER, protocol, subject, parent);
        let traceparent = Bytes::from(span.context.text());
        match old_traceparent {
            Some(old_traceparent) => replace(record, &old_traceparent, &traceparent),
            None => {
                // This span is the root of a new trace.
                span.parent = None;
                let name = Bytes::from_static(HEADER);
                record.headers.push(Header { name, value: Some(traceparent) });
            }
        }
        Some(span)
    }

    /// Starts spans for the traced records of a batch and rewrites their contexts in place.
    fn append(&self, protocol: &'static str, append: &mut Append) -> Vec<Span> {
        // Search the raw bytes for the header name first, to avoid decoding untraced batches.
        let may_be_traced = is_cheap_to_decode(&append.batch)
            && append.batch.windows(HEADER.len()).any(|part| part.eq_ignore_ascii_case(HEADER));
        if !may_be_traced {
            return Vec::new();
        }
        let Ok(records) = batch::records(&append.batch) else {
            return Vec::new();
        };

        let subject = match &append.stream {
            StreamRef::Name(name) => String::from_utf8_lossy(name).into_owned(),
            StreamRef::Id(_) => String::new(),
        };
        let batch_address = append.batch.as_ptr().addr();
        // The batch is copied only once a context must change.
        let mut rewritten_batch = BytesMut::new();
        let mut spans = Vec::new();
        for record in records {
            let Some((old_traceparent, parent)) = find_stored(&record) else { continue };
            if !parent.is_sampled() || spans.len() >= RECORDS_MAX {
                continue;
            }

            if rewritten_batch.is_empty() {
                rewritten_batch.extend_from_slice(&append.batch);
            }
            let span = self.span("publish", SERVER, protocol, subject.clone(), parent);
            // The old value is a slice of the uncompressed batch, so its address gives its offset.
            let offset = old_traceparent.as_ptr().addr().wrapping_sub(batch_address);
            rewritten_batch[offset..offset + LENGTH]
                .copy_from_slice(span.context.text().as_bytes());
            spans.push(span);
        }

        if !rewritten_batch.is_empty() {
            // The bytes have changed, so compute the batch's checksum again.
            batch::reseal(&mut rewritten_batch);
            append.batch = rewritten_batch.freeze();
        }
        spans
    }

    /// Creates a child span of `parent` with zero duration.
    fn span(
        &self,
        name: &'static str,
        kind: u8,
        protocol: &'static str,
        subject: String,
        parent: TraceContext,
    ) -> Span {
        let now = now_ns();
        Span {
            context: parent.with_span(self.tracer.random()),
            parent: Some(parent.span),
            name,
            kind,
            protocol,
            subject,
            messages: 1,
            begin_ns: now,
            end_ns: now,
            error: None,
        }
    }
}

fn now_ns() -> u128 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos()
}

fn name_of(address: &Address) -> String {
    match address {
        Address::Subject(_, subject) => String::from_utf8_lossy(subject.as_bytes()).into_owned(),
        Address::Queue(name) => String::from_utf8_lossy(name).into_owned(),
    }
}

fn has_header(record: &Record) -> bool {
    record.headers.iter().any(|header| header.name.eq_ignore_ascii_case(HEADER))
}

/// Returns a record's `traceparent` value and the parsed context.
fn find(record: &Record) -> Option<(Bytes, TraceContext)> {
    find_among(record.headers.iter().map(|header| (&header.name, header.value.as_ref())))
}

/// Like [`find`], for a stored record.
fn find_stored(record: &RecordView) -> Option<(Bytes, TraceContext)> {
    find_among(record.headers.iter().map(|(name, value)| (name, value.as_ref())))
}

/// Returns `true` if a client's batch is valid, uncompressed and small when decoded. Spans start
/// before the broker has authorized the batch, so tracing must not do expensive work.
fn is_cheap_to_decode(batch: &Bytes) -> bool {
    let limits = batch::CheckLimits { decoded_bytes: 8 << 20, ..Default::default() };
    BatchHeader::decode(batch).is_ok_and(|header| header.codec() == Ok(Codec::None))
        && batch::check(batch, &limits).is_ok()
}

/// Returns the sampled contexts in a batch, or none if it is compressed or has more than `left`
/// records.
fn sampled(batch: &Bytes, left: &mut usize) -> Vec<TraceContext> {
    let header = BatchHeader::decode(batch).ok();
    let plain = header.filter(|header| header.codec() == Ok(Codec::None));
    let Some(rest) = plain.and_then(|header| left.checked_sub(header.count as usize)) else {
        return Vec::new();
    };
    *left = rest;
    let records = batch::records(batch).unwrap_or_default();
    let contexts = records.iter().filter_map(find_stored).map(|(_, context)| context);
    contexts.filter(TraceContext::is_sampled).collect()
}

fn find_among<'a>(
    mut headers: impl Iterator<Item = (&'a Bytes, Option<&'a Bytes>)>,
) -> Option<(Bytes, TraceContext)> {
    let (_, value) = headers.find(|(name, _)| name.eq_ignore_ascii_case(HEADER))?;
    let value = value?;
    Some((value.clone(), TraceContext::parse(value)?))
}

/// Replaces a context in the headers and in the raw properties, which subscribers of the
/// publisher's protocol receive. Both contexts have the same length.
fn replace(record: &mut Record, old: &Bytes, new: &Bytes) {
    for header in &mut record.headers {
        if header.value.as_ref() == Some(old) {
            header.value = Some(new.clone());
        }
    }
    let native = record.properties.as_mut().and_then(|properties| properties.raw.as_mut());
    if let Some(native) = native
        && let Some(at) = native.block.windows(LENGTH).position(|part| part == &old[..])
    {
        let mut block = BytesMut::from(&native.block[..]);
        block[at..at + LENGTH].copy_from_slice(new);
        native.block = block.freeze();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, sync_channel};

    use broker_api::RequestError;
    use model::fields::SourceProtocol;
    use model::record::RawProperties;
    use model::subject::Subject;
    use storage::record::encode;

    use super::*;

    const GIVEN: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
    const CONN: ConnId = ConnId { worker: 0, slot: 1, generation: 1 };

    fn tracing(ratio: f64) -> (WorkerTracer, Receiver<Span>) {
        let (sender, spans) = sync_channel(8);
        (WorkerTracer::new(Arc::new(Tracer::new(sender, Arc::default(), ratio, 7))), spans)
    }

    fn publish(headers: &[(&'static str, &'static str)]) -> Request {
        let headers = headers.iter().map(|(name, value)| Header {
            name: Bytes::from_static(name.as_bytes()),
            value: Some(Bytes::from_static(value.as_bytes())),
        });
        let record = Record { headers: headers.collect(), ..Record::default() };
        Request::Publish(Publish::new(Address::shared(Subject::default()), record))
    }

    fn record(request: &Request) -> &Record {
        let Request::Publish(publish) = request else { panic!("{request:?}") };
        &publish.record
    }

    #[test]
    fn traced_message_is_forwarded_under_the_publish_span() {
        let (mut tracing, spans) = tracing(0.0);
        let mut request = publish(&[("a", "b"), ("TraceParent", GIVEN)]);
        if let Request::Publish(publish) = &mut request {
            let block = Bytes::from(format!("NATS/1.0\r\nTraceParent: {GIVEN}\r\n\r\n"));
            let native = RawProperties { protocol: SourceProtocol::Nats, block };
            publish.record.properties_mut().raw = Some(native);
        }
        tracing.request(CONN, "x", Some(RequestId(1)), &mut request);
        assert!(spans.try_recv().is_err(), "the span stays open until the reply");
        tracing.reply(CONN, RequestId(1), &Reply::Error(RequestError::ResourceExhausted));
        let span = spans.try_recv().expect("the span has ended");
        assert_eq!(span.parent, Some(0x00f0_67aa_0ba9_02b7));
        assert!(span.error.is_some() && span.end_ns >= span.begin_ns);
        let (value, context) = find(record(&request)).expect("the record still has a context");
        assert_eq!(context, span.context);
        let native = record(&request).properties.as_ref().and_then(|own| own.raw.as_ref());
        let block = String::from_utf8_lossy(&native.expect("kept").block).into_owned();
        assert!(block.contains(std::str::from_utf8(&value).expect("text")), "{block}");
        assert!(!block.contains(GIVEN));
    }

    #[test]
    fn unsampled_or_invalid_context_passes_unchanged() {
        let (mut tracing, spans) = tracing(1.0);
        for given in ["00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-00", "nonsense"] {
            let mut request = publish(&[("traceparent", given)]);
            tracing.request(CONN, "x", None, &mut request);
            assert_eq!(record(&request).headers[0].value.as_deref(), Some(given.as_bytes()));
        }
        assert!(spans.try_recv().is_err());
    }

    #[test]
    fn sample_ratio_decides_whether_a_new_trace_starts() {
        for (ratio, begins) in [(0.0, false), (1.0, true)] {
            let (mut tracing, spans) = tracing(ratio);
            let mut request = publish(&[]);
            tracing.request(CONN, "x", None, &mut request);
            let span = spans.try_recv().ok();
            assert_eq!(span.as_ref().map(|span| span.parent), begins.then_some(None));
            assert_eq!(find(record(&request)).map(|found| found.1), span.map(|span| span.context));
        }
    }

    #[test]
    fn read_creates_a_delivery_span_per_traced_record() {
        let (tracing, spans) = tracing(0.0);
        let stored = |count: usize| {
            let headers: [&[_]; 2] = [&[], &[("traceparent", GIVEN)]];
            let to = Address::shared(Subject::default());
            let tails = headers.map(|headers| encode(&to, record(&publish(headers))));
            let records = (0..).zip(tails.iter().cycle().take(count));
            batch::build(
                records.map(|(offset, tail)| batch::EncodedRecord {
                    offset,
                    timestamp_ms: 0,
                    tail,
                }),
                batch::BuiltBy::Client,
            )
        };
        let read = |batches| {
            let outcome = ReadOutcome {
                unstable: 0,
                stream: StreamRef::Id([7; 16]),
                partition: 0,
                error: None,
                end: 3,
                start: 0,
                batches,
                replica: None,
            };
            tracing.read("x", &[outcome], |_| Some(Bytes::from_static(b"t")));
        };
        read(vec![stored(READ_MAX + 1), stored(3)]);
        let span = spans.try_recv().expect("a delivery");
        assert_eq!((span.name, span.subject.as_str()), ("deliver", "t"));
        assert_eq!(span.parent, Some(0x00f0_67aa_0ba9_02b7));
        assert!(spans.try_recv().is_err(), "an oversized batch is skipped");
        read(vec![stored(RECORDS_MAX), stored(RECORDS_MAX), stored(RECORDS_MAX)]);
        let all = spans.try_iter().count() as u64 + tracing.tracer.counts().1;
        assert_eq!(all, RECORDS_MAX as u64, "a backlog does not crowd out other spans");
    }

    #[test]
    fn spans_are_counted_as_dropped_when_the_queue_is_full() {
        let (mut tracing, _spans) = tracing(1.0);
        for _ in 0..10 {
            tracing.request(CONN, "x", None, &mut publish(&[]));
        }
        assert_eq!(tracing.tracer.counts(), (0, 2));
    }

    #[test]
    fn endpoint_requires_http_url_with_port() {
        let good = Endpoint::parse("http://127.0.0.1:4318", "").expect("good");
        assert_eq!(good.to_string(), "http://127.0.0.1:4318/v1/traces");
        assert!(Endpoint::parse("https://collector:4318/x", "").is_some());
        for bad in
            ["ftp://a:1/x", "a:1", "http://a/x", "http://:1", "http://a:0", "http://a:1/\r\n"]
        {
            assert_eq!(Endpoint::parse(bad, ""), None, "{bad:?}");
        }
    }
}
