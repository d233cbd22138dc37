//! Dispatches the requests of one connection by subject, and tracks its calls in flight.
//!
//! A *call* is a client's request in progress. Its *step* says how it continues after the broker's
//! next reply.

use std::collections::BTreeMap;
use std::time::Instant;

use broker_api::{
    ApiCall, Node, Now, ReadRequest, Reply, Request, RequestError, RequestId, WriteRequest,
};
use bytes::Bytes;
use model::reached_limits::exceeds;
use model::record::{Address, Record};
use model::subject::Subject;
use nats_codec::headers::{HeaderBuilder, Headers, no_responders};
use nats_codec::{Publish, encode};
use serde_json::{Value, json};

use crate::call::{ApiRequest, Connection, Context, Next, unsupported};
use crate::consumers::{self, Consumers, IDENTITY_HEADER};
use crate::error::{ApiError, ErrorCode};
use crate::ingest::{self, IncomingMessage, Ingest};
use crate::task::{ApiResult, ApiTask, TaskContext};
use crate::transfers::{self, Transfers};
use crate::{API_LEVEL, EPOCHS_HEADER, account, domain, messages, streams};

/// The bit that distinguishes the ids of this crate's broker requests from those of the session.
const ID_BIT: u64 = 1 << 63;
/// The number of stream calls in flight at which the session stops reading.
const STREAM_CALLS_MAX: usize = 64;
/// The number of reads in flight at which the session stops reading. It bounds the memory of their
/// responses, each of which can be far larger than its request.
const READS_MAX: usize = 2;
/// The prefixes of the requests that read messages, descriptions or listings.
const READS: [&[u8]; 8] = [
    DIRECT_GET,
    b"$JS.API.STREAM.MSG.GET.",
    b"$JS.API.STREAM.INFO.",
    b"$JS.API.STREAM.LIST",
    b"$JS.API.STREAM.NAMES",
    b"$JS.API.CONSUMER.INFO.",
    b"$JS.API.CONSUMER.LIST.",
    b"$JS.API.CONSUMER.NAMES.",
];
/// Maximum number of calls in flight. Pull requests can wait for long, so further ones fail.
const CALLS_MAX: usize = 65_536;
/// The prefix of the frequent requests that read single messages.
const DIRECT_GET: &[u8] = b"$JS.API.DIRECT.GET.";
/// The number of tokens that few subjects of the API exceed.
const TOKENS_USUAL: usize = 10;
/// Maximum number of headers of a request that are examined.
const HEADERS_MAX: usize = 64;

/// The JetStream state of one NATS connection. It allocates nothing until the API is used.
#[derive(Debug, Default)]
pub struct JetStream {
    /// The calls that wait for the broker, by the id of their request.
    calls: BTreeMap<RequestId, (Call, Step)>,
    /// The number of `calls` that are neither pull requests nor acknowledgements.
    stream_calls: usize,
    /// The number of `calls` that are reads.
    reads: usize,
    /// The memory of the reply subjects and the tasks in `calls`.
    call_bytes: usize,
    next_id: u64,
    consumers: Consumers,
    ingest: Ingest,
    /// A published message waits for the broker, and later ones must not overtake it.
    is_exclusive: bool,
    transfers: Transfers,
}

/// The destination and type of a response.
#[derive(Debug, Default)]
struct Call {
    reply_to: Option<Bytes>,
    /// The name of the response's schema, without the common prefix and suffix.
    schema: &'static str,
    /// The request is one of [`READS`].
    is_read: bool,
}

impl Call {
    /// `tokens` are those of the subject after `$JS`.
    fn new(message: &Publish, tokens: &[&str]) -> Self {
        let reply_to = message.reply.as_deref().map(Bytes::copy_from_slice);
        Self { reply_to, schema: schema(tokens), is_read: is_read(&message.subject) }
    }

    fn memory(&self) -> usize {
        self.reply_to.as_ref().map_or(0, Bytes::len)
    }
}

/// The handler of a call in flight, and its state.
#[derive(Debug)]
enum Step {
    /// The broker checks that the account has JetStream, and that no deny grant forbids the subject.
    Admission(Box<Publish>, Subject),
    Task(ApiTask),
    Message(messages::Step),
    Consumer(consumers::Step),
    Ingest(ingest::Step),
    Transfer(transfers::Step),
}

impl Step {
    fn is_stream_call(&self) -> bool {
        !matches!(self, Self::Consumer(_)) && !matches!(self, Self::Ingest(step) if step.is_flow())
    }

    fn memory(&self) -> usize {
        if let Self::Task(task) = self { task.memory } else { 0 }
    }

    fn is_exclusive(&self) -> bool {
        matches!(self, Self::Ingest(step) if step.is_exclusive())
    }
}

impl JetStream {
    /// Returns `true` if messages to this subject are for [`JetStream::on_request`].
    /// The messages for other domains are ordinary messages.
    #[inline]
    pub fn handles_subject(subject: &[u8], node: &Node) -> bool {
        subject.starts_with(b"$JS.") && domain::is_local(subject, node)
    }

    /// Returns `true` if the reply to this request is for [`JetStream::on_reply`].
    pub fn handles_reply(id: RequestId) -> bool {
        id.0 & ID_BIT != 0
    }

    /// Returns `true` if the session must stop reading until a call has completed.
    pub fn is_busy(&self) -> bool {
        self.stream_calls >= STREAM_CALLS_MAX
            || self.reads >= READS_MAX
            || self.is_exclusive
            || self.ingest.is_busy()
    }

    /// Returns the approximate memory of the calls in flight, in bytes.
    pub fn memory(&self) -> usize {
        self.calls.len() * 2 * size_of::<(Call, Step)>()
            + self.call_bytes
            + self.consumers.memory()
            + self.ingest.memory()
            + self.transfers.memory()
    }

    /// Returns the time at which the session must call [`JetStream::on_timeout`].
    pub fn deadline(&self) -> Option<Instant> {
        self.ingest.deadline()
    }

    /// Abandons the atomic batches that have waited too long for a message.
    pub fn on_timeout(&mut self, now: Now) {
        self.ingest.remove_idle(now.instant);
    }

    /// Tells the clients of waiting pull requests that the server is shutting down.
    pub fn on_shutdown(&mut self, connection: &mut Connection<'_>) {
        self.consumers.end_pulls(connection, "Server Shutdown");
    }

    /// Tells the clients of waiting pull requests to send them again, because the leader is gone.
    pub fn on_interrupted(&mut self, connection: &mut Connection<'_>) {
        self.consumers.end_pulls(connection, "Leadership Change");
    }

    /// Returns `true` if the call of this request can end without a response when its outcome is
    /// unknown. Batches, counters and transfers have later steps that depend on it.
    pub fn can_abandon(&self, id: RequestId) -> bool {
        !matches!(self.calls.get(&id), Some((_, Step::Ingest(_) | Step::Transfer(_))))
    }

    /// Deletes the streams of unfinished restores. The session calls this when it ends.
    pub fn on_close(&mut self, connection: &mut Connection<'_>) {
        self.transfers.abandon(connection);
    }

    /// Handles a message for which [`IncomingMessage::is_special`] is `true`.
    pub fn on_publish(&mut self, connection: &mut Connection<'_>, message: IncomingMessage) {
        let next = self.ingest.start(connection, message).map(Step::Ingest);
        self.advance(connection, Call::default(), Ok(next));
    }

    /// Takes the message from [`JetStream::on_publish`] that the last reply has shown to be an
    /// ordinary one. The session must publish it before it reads further messages.
    pub fn take_declined(&mut self) -> Option<Box<IncomingMessage>> {
        self.ingest.declined.take()
    }

    /// Returns the id and the deliver subject of each snapshot that has not started.
    pub fn waiting_snapshots(&self) -> impl Iterator<Item = (u64, &Bytes)> {
        self.transfers.waiting()
    }

    /// Starts a snapshot, because the connection has a subscription to its deliver subject.
    pub fn start_snapshot(&mut self, connection: &mut Connection<'_>, id: u64) {
        let cx = &mut Context { connection, reply_to: None };
        let next = self.transfers.on_message(cx, id, &Bytes::new());
        self.advance(connection, Call::default(), next.map(|next| next.map(Step::Transfer)));
    }

    /// Starts the call that a message asks for.
    pub fn on_request(&mut self, connection: &mut Connection<'_>, message: &Publish) {
        // A subject with this server's domain, `$JS.DOMAIN.API.`, means the same as `$JS.API.`.
        if let Some(rest) = domain::in_own_domain(&message.subject, &connection.peer.node) {
            let subject = [&b"$JS.API."[..], rest].concat().into();
            self.on_request(connection, &Publish { subject, ..message.clone() });
            return;
        }

        // Handle acknowledgements and flow control at once, without the broker's permission check
        // for API requests, so that later messages cannot overtake them.
        if !message.subject.starts_with(b"$JS.API.") {
            self.dispatch(connection, message);
            // The acknowledgement `+NXT` also asks for the next messages.
            if let Some(pull) = consumers::implied_pull(message) {
                self.on_request(connection, &pull);
            }
            return;
        }

        let name = std::str::from_utf8(&message.subject).ok();
        let Some(subject) = name.and_then(|name| Subject::from_tokens(name.split('.')).ok()) else {
            return;
        };
        self.request_admission(connection, message, subject);
    }

    /// Asks the broker whether the connection may send an API request to `subject`. This check is
    /// called admission, and `on_admission_reply` continues after it.
    #[inline]
    fn request_admission(
        &mut self,
        connection: &mut Connection<'_>,
        message: &Publish,
        subject: Subject,
    ) {
        // Save a round trip for a direct get. Preparing it only builds a read, which is safe before
        // the admission, so one broker request can both admit and execute it.
        if message.subject.starts_with(DIRECT_GET) {
            let (call, next) = self.prepare(connection, message);
            match next {
                Ok(Next::Request(Request::Read(ReadRequest::Records(get)), step)) => {
                    let to = Address::Subject(connection.private.clone(), subject);
                    let request = Request::Read(ReadRequest::ApiCall(ApiCall::Get(to, get)));
                    self.advance(connection, call, Ok(Next::Request(request, step)));
                    return;
                }
                // Any other request is prepared again after the admission.
                Ok(Next::Request(..)) => {}
                finished => {
                    self.advance(connection, call, finished);
                    return;
                }
            }
        }

        let to = Address::Subject(connection.private.clone(), subject.clone());
        let request = Request::Read(ReadRequest::ApiCall(ApiCall::Admit(to)));
        let step = Step::Admission(Box::new(message.clone()), subject);
        let call = Call { reply_to: None, schema: "", is_read: is_read(&message.subject) };
        self.advance(connection, call, Ok(Next::Request(request, step)));
    }

    /// Dispatches a request that the broker has permitted, or reports the refusal to the client.
    fn on_admission_reply(
        &mut self,
        connection: &mut Connection<'_>,
        message: &Publish,
        subject: Subject,
        reply: &Reply,
    ) {
        // `Reserved` means that the account has no JetStream.
        if let Reply::Error(error @ (RequestError::Reserved | RequestError::ShardUnavailable)) =
            reply
        {
            self.respond_unavailable(connection, message, error);
            return;
        }

        if !matches!(reply, Reply::Done) {
            let subject = String::from_utf8_lossy(&message.subject);
            let text = format!("Permissions Violation for Publish to \"{subject}\"");
            encode::err(connection.out.buffer(), &text);
            return;
        }

        // Publish a copy without a reply subject, so that subscribers can observe the request but
        // not answer it. Direct gets and transfers are left out.
        let is_transfer = message.subject.starts_with(transfers::SUBJECT_PREFIX.as_bytes());
        if !message.subject.starts_with(DIRECT_GET) && !is_transfer {
            let record = Record { value: Some(message.payload.clone()), ..Record::default() };
            let to = Address::Subject(connection.private.clone(), subject);
            connection
                .out
                .send_oneway(WriteRequest::PublishSystem(broker_api::Publish::new(to, record)));
        }
        self.dispatch(connection, message);
    }

    /// Tells the client that JetStream is disabled for its account (`Reserved`) or unavailable.
    fn respond_unavailable(
        &mut self,
        connection: &mut Connection<'_>,
        message: &Publish,
        error: &RequestError,
    ) {
        let name = String::from_utf8_lossy(&message.subject);
        let call = Call::new(message, &tokens_of(&name));
        if name.starts_with("$JS.API.CONSUMER.MSG.NEXT.") {
            // A pull request is answered with a status message instead of JSON.
            let mut cx = Context { connection, reply_to: call.reply_to.as_ref() };
            cx.respond(no_responders(&message.subject), Bytes::new());
        } else {
            let is_disabled = *error == RequestError::Reserved;
            let code = if is_disabled { ErrorCode::NOT_ENABLED } else { ErrorCode::UNAVAILABLE };
            self.advance(connection, call, Err(code.into()));
        }
    }

    fn dispatch(&mut self, connection: &mut Connection<'_>, message: &Publish) {
        let (call, next) = self.prepare(connection, message);
        self.advance(connection, call, next);
    }

    /// Starts the handler of a message, and returns its first action.
    fn prepare(
        &mut self,
        connection: &mut Connection<'_>,
        message: &Publish,
    ) -> (Call, Result<Next<Step>, ApiError>) {
        // The check for valid text is much faster than the lossy conversion.
        let subject = std::str::from_utf8(&message.subject)
            .map_or_else(|_| String::from_utf8_lossy(&message.subject), Into::into);
        let tokens = tokens_of(&subject);
        let request = ApiRequest { tokens: &tokens, payload: &message.payload, message };

        let call = Call::new(message, &tokens);
        let cx = &mut Context { connection, reply_to: call.reply_to.as_ref() };
        let next =
            check_api_level(message.headers.as_ref()).and_then(|()| self.start(cx, &request));
        (call, next)
    }

    /// Continues the call that waits for this reply.
    pub fn on_reply(&mut self, connection: &mut Connection<'_>, id: RequestId, reply: Reply) {
        let Some((call, step)) = self.calls.remove(&id) else { return };
        if step.is_stream_call() {
            self.stream_calls -= 1;
        }
        if step.is_exclusive() {
            self.is_exclusive = false;
        }
        if call.is_read {
            self.reads -= 1;
        }
        self.call_bytes -= call.memory() + step.memory();

        if matches!(reply, Reply::Error(RequestError::UnknownOutcome)) {
            // Send no response, because an error would claim that the call had no effect.
            return;
        }

        let cx = &mut Context { connection, reply_to: call.reply_to.as_ref() };
        let next = match step {
            Step::Admission(message, subject) => {
                self.on_admission_reply(cx.connection, &message, subject, &reply);
                return;
            }
            Step::Task(task) => task.resume(cx.connection, reply).map(|next| next.map(Step::Task)),
            Step::Message(step) => Ok(messages::resume(cx, step, reply).map(Step::Message)),
            Step::Ingest(step) => Ok(self.ingest.resume(cx, step, reply).map(Step::Ingest)),
            Step::Transfer(step) => {
                self.transfers.resume(cx, step, reply).map(|next| next.map(Step::Transfer))
            }
            Step::Consumer(step) => Ok(self.consumers.resume(cx, step, &reply).map(Step::Consumer)),
        };
        self.advance(connection, call, next);
    }

    /// Selects the handler of a request by its subject, and starts it.
    fn start(
        &mut self,
        cx: &mut Context<'_, '_>,
        request: &ApiRequest<'_>,
    ) -> Result<Next<Step>, ApiError> {
        if exceeds("stream API requests per connection", self.calls.len() + 1, CALLS_MAX) {
            return Err(ErrorCode::INSUFFICIENT_RESOURCES
                .with("the connection has too many JetStream requests in flight; retry later"));
        }

        match request.tokens {
            ["API", "CONSUMER", "MSG", "NEXT", _, _] | ["ACK" | "FC", ..] => {
                Ok(self.consumers.start(cx, request).map(Step::Consumer))
            }
            ["API", "DIRECT", "GET", stream, subject @ ..] => {
                Ok(messages::start(cx, stream, subject, request.payload).map(Step::Message))
            }
            ["API", "STREAM", "SNAPSHOT" | "RESTORE" | "TRANSFER", ..] => {
                Ok(self.transfers.start(cx, request)?.map(Step::Transfer))
            }
            tokens => {
                let subject = tokens.join(".");
                let body = request.payload.to_vec();
                let number = self.next_id;
                let headers = RequestHeaders::parse(request.message.headers.as_ref());
                let identity_bytes = headers.stream_identity.as_ref().map_or(0, String::len);
                let task_memory = subject.len() + body.len() + identity_bytes;
                let handler = |cx| handle(cx, subject, body, number, headers);
                Ok(ApiTask::start(cx.connection, task_memory, handler)?.map(Step::Task))
            }
        }
    }

    /// Adds a call to those in flight, and returns the id for its broker request.
    #[inline]
    fn track(&mut self, call: Call, step: Step) -> RequestId {
        if step.is_stream_call() {
            self.stream_calls += 1;
        }
        if step.is_exclusive() {
            self.is_exclusive = true;
        }
        if call.is_read {
            self.reads += 1;
        }
        self.call_bytes += call.memory() + step.memory();

        let id = RequestId(ID_BIT | self.next_id);
        self.next_id += 1;
        self.calls.insert(id, (call, step));
        id
    }

    /// Continues a call with its handler's result: sends the next request to the broker, or the
    /// JSON response to the client.
    fn advance(
        &mut self,
        connection: &mut Connection<'_>,
        call: Call,
        next: Result<Next<Step>, ApiError>,
    ) {
        let mut body = match next {
            Ok(Next::Request(request, step)) => {
                let id = self.track(call, step);
                connection.out.send_request(id, request);
                return;
            }
            Ok(Next::Done) => return,
            Ok(Next::Json(body)) => body,
            Err(error) => json!({ "error": error }),
        };

        // The broker counts the calls and errors of the account for `$JS.API.INFO`.
        let failed = body.get("error").is_some();
        connection.out.send_oneway(ReadRequest::ApiCall(ApiCall::Count { failed }));
        if !failed && let Some(domain) = connection.peer.node.domain.as_deref() {
            add_domain(call.schema, &mut body, domain);
        }

        let mut headers = HeaderBuilder::new();
        if let Value::Object(fields) = &mut body {
            // A handler returns this header as a field of the body.
            if let Some(Value::String(identity)) = fields.remove(IDENTITY_HEADER) {
                // The identity is a hexadecimal number, which is a valid value.
                let _ = headers.field(IDENTITY_HEADER.as_bytes(), identity.as_bytes());
            }
            let schema = format!("io.nats.jetstream.api.v1.{}_response", call.schema);
            fields.insert("type".to_owned(), schema.into());
        }

        let mut cx = Context { connection, reply_to: call.reply_to.as_ref() };
        let headers = if headers.is_empty() { Bytes::new() } else { headers.finish() };
        cx.respond(headers, body.to_string().into());
    }
}

/// Executes a request with a JSON response. `subject` follows `$JS`, and `number` is unique within
/// the connection.
async fn handle(
    mut cx: TaskContext,
    subject: String,
    body: Vec<u8>,
    number: u64,
    RequestHeaders { with_epochs, stream_identity }: RequestHeaders,
) -> ApiResult {
    let cx = &mut cx;
    let tokens = subject.split('.').collect::<Vec<_>>();
    match tokens[..] {
        ["API", "INFO"] => account::info(cx).await,
        ["API", "STREAM", "CREATE", stream] => streams::create(cx, stream, &body).await,
        ["API", "STREAM", "UPDATE", stream] => streams::update(cx, stream, &body).await,
        ["API", "STREAM", "INFO", stream] => streams::info(cx, stream, &body, with_epochs).await,
        ["API", "STREAM", verb @ ("NAMES" | "LIST")] => {
            streams::list(cx, verb == "NAMES", &body).await
        }
        ["API", "STREAM", "DELETE", stream] => streams::delete(cx, stream).await,
        ["API", "STREAM", "PURGE", stream] => streams::purge(cx, stream, &body).await,
        ["API", "STREAM", "MSG", "GET", stream] => messages::get(cx, stream, &body).await,
        ["API", "STREAM", "MSG", "DELETE", stream] => messages::delete(cx, stream, &body).await,
        ["API", "CONSUMER", ..] => {
            consumers::handle(cx, &tokens, &body, number, stream_identity.as_deref()).await
        }
        _ => Err(unsupported(&tokens)),
    }
}

/// Names the server's domain in the descriptions of the account and of streams.
fn add_domain(schema: &str, body: &mut Value, domain: &str) {
    let descriptions = match schema {
        "account_info" | "stream_create" | "stream_update" | "stream_info" => {
            std::slice::from_mut(body)
        }
        "stream_list" => {
            let streams = body.get_mut("streams").and_then(Value::as_array_mut);
            streams.map(Vec::as_mut_slice).unwrap_or_default()
        }
        _ => return,
    };
    for fields in descriptions.iter_mut().filter_map(Value::as_object_mut) {
        fields.insert("domain".to_owned(), domain.into());
    }
}

/// Returns the tokens of a subject after `$JS`.
fn tokens_of(subject: &str) -> Vec<&str> {
    let rest = subject.strip_prefix("$JS.").unwrap_or_default();
    let mut tokens = Vec::with_capacity(TOKENS_USUAL);
    let mut start = 0;
    for (at, byte) in rest.bytes().enumerate() {
        if byte == b'.' {
            tokens.push(&rest[start..at]);
            start = at + 1;
        }
    }
    tokens.push(&rest[start..]);
    tokens
}

fn is_read(subject: &[u8]) -> bool {
    subject.starts_with(b"$JS.API.") && READS.iter().any(|prefix| subject.starts_with(prefix))
}

/// The headers of a request that its handler acts on.
#[derive(Debug)]
struct RequestHeaders {
    /// The request has [`EPOCHS_HEADER`].
    with_epochs: bool,
    /// The value of [`IDENTITY_HEADER`], which can be empty.
    stream_identity: Option<String>,
}

impl RequestHeaders {
    fn parse(block: Option<&Bytes>) -> Self {
        let headers = block.and_then(|block| Headers::parse_first(block, HEADERS_MAX).ok());
        let get = |name| headers.as_ref().and_then(|headers| headers.get(name));
        Self {
            with_epochs: get(EPOCHS_HEADER).is_some(),
            stream_identity: get(IDENTITY_HEADER).map(|text| String::from_utf8_lossy(text).into()),
        }
    }
}

/// Checks the header with which a client demands an API level (NATS ADR-44).
fn check_api_level(headers: Option<&Bytes>) -> Result<(), ApiError> {
    let headers = headers.and_then(|block| Headers::parse_first(block, HEADERS_MAX).ok());
    let Some(level) = headers.as_ref().and_then(|headers| headers.get("Nats-Required-Api-Level"))
    else {
        return Ok(());
    };
    match String::from_utf8_lossy(level).parse::<u32>() {
        Ok(level) if level <= API_LEVEL => Ok(()),
        Ok(_) | Err(_) => Err(ErrorCode::REQUIRED_API_LEVEL.into()),
    }
}

/// Returns the name of the response's schema for the tokens of a request.
fn schema(tokens: &[&str]) -> &'static str {
    match tokens.get(1..).unwrap_or_default() {
        ["INFO"] => "account_info",
        ["STREAM", "CREATE" | "TRANSFER", ..] => "stream_create",
        ["STREAM", "UPDATE", ..] => "stream_update",
        ["STREAM", "INFO", ..] => "stream_info",
        ["STREAM", "NAMES"] => "stream_names",
        ["STREAM", "LIST"] => "stream_list",
        ["STREAM", "DELETE", ..] => "stream_delete",
        ["STREAM", "PURGE", ..] => "stream_purge",
        ["STREAM", "MSG", "GET", ..] => "stream_msg_get",
        ["STREAM", "MSG", "DELETE", ..] => "stream_msg_delete",
        ["STREAM", "SNAPSHOT", ..] => "stream_snapshot",
        ["STREAM", "RESTORE", ..] => "stream_restore",
        ["CONSUMER", "CREATE" | "DURABLE", ..] => "consumer_create",
        ["CONSUMER", "INFO", ..] => "consumer_info",
        ["CONSUMER", "NAMES", ..] => "consumer_names",
        ["CONSUMER", "LIST", ..] => "consumer_list",
        ["CONSUMER", "DELETE", ..] => "consumer_delete",
        ["CONSUMER", "PAUSE", ..] => "consumer_pause",
        ["CONSUMER", "UNPIN", ..] => "consumer_unpin",
        ["CONSUMER", "RESET", ..] => "consumer_reset",
        _ => "system",
    }
}
