//! The consumer API: `$JS.API.CONSUMER`, `$JS.ACK` and `$JS.FC` (ADR 52).
//!
//! A JetStream consumer is a shared consumer of the broker, so a connection keeps no state for it.
//!
//! ```text
//! config   the JSON configuration, its defaults and its checks
//! flow     pull requests, acknowledgements and flow control answers
//! relay    acknowledgements for the consumers of other servers
//! output   delivered messages, status messages and advisories
//! ```

pub(crate) mod config;
mod flow;
pub(crate) mod output;
mod relay;

use broker_api::{
    Call, ConsumerCounts, ConsumerError, ConsumerName, ConsumerOperation, ConsumerProgress,
    ConsumerRequest, ConsumerStatus, FixedSetting, PutMode, Reply, Request, RequestError,
};
use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Value, json};

use self::config::Config;
pub(crate) use self::flow::implied_pull;
use crate::call::{ApiRequest, Connection, Context, Next, unsupported};
use crate::error::{ApiError, ErrorCode};
use crate::json::{Timestamp, parse};
use crate::name::StreamName;
use crate::streams;
use crate::streams::config::RetentionPolicy;
use crate::task::{ApiResult, TaskContext};

/// The page sizes of `NAMES` and `LIST`.
const NAMES_PAGE: usize = 1_024;
const LIST_PAGE: usize = 256;
/// The first of the values of a connection's seed that name its consumers.
const NAME_SEED_INDEX: u64 = 1 << 32;

/// The header with which the mirrors and sources of nats-server notice that a stream was deleted and
/// created again (API level 5). A response field of this name is sent as that header.
pub(crate) const IDENTITY_HEADER: &str = "Nats-Stream-Identity";

const GENERAL: ErrorCode = ErrorCode::new(500, 10012, "consumer request failed");
const NOT_FOUND: ErrorCode = ErrorCode::new(404, 10014, "consumer not found");

/// Returns an error with the status 400.
fn invalid(code: u16, description: impl std::fmt::Display) -> ApiError {
    ErrorCode::new(400, code, "").with(description)
}

/// The stream and the consumer that a request names.
#[derive(Debug)]
pub(crate) struct Target {
    stream: StreamName,
    name: String,
}

impl Target {
    pub(crate) fn new(stream: &str, name: &str) -> Self {
        Self { stream: StreamName::parse(stream), name: name.to_owned() }
    }

    fn consumer(&self) -> ConsumerName {
        consumer_name(&self.stream, &self.name)
    }

    /// Executes an operation whose reply is `Done`.
    async fn execute(
        &self,
        cx: &mut TaskContext,
        operation: ConsumerOperation,
    ) -> Result<(), ApiError> {
        let reply = cx.call(request(&self.stream, &self.name, operation)).await;
        reply.map(drop).map_err(|error| failure(self, &error))
    }

    async fn status(&self, cx: &mut TaskContext) -> Result<ConsumerStatus, ApiError> {
        cx.call(Call::describe_consumer(self.consumer()))
            .await
            .map_err(|error| failure(self, &error))
    }
}

pub(crate) fn request(stream: &StreamName, name: &str, operation: ConsumerOperation) -> Request {
    let consumer = consumer_name(stream, name);
    Request::Consumer(Box::new(ConsumerRequest { consumer, operation }))
}

fn consumer_name(stream: &StreamName, name: &str) -> ConsumerName {
    let name = Bytes::copy_from_slice(name.as_bytes());
    ConsumerName { stream: stream.stream.clone(), partition: stream.partition(), name }
}

/// Returns the configuration of a consumer as JSON, for a snapshot.
pub(crate) fn config_json(status: &ConsumerStatus) -> Bytes {
    json!(Config::of(status)).to_string().into()
}

/// Returns the request that creates a consumer from the result of [`config_json`].
pub(crate) fn create_request(
    cx: &Context<'_, '_>,
    stream: &StreamName,
    settings: &streams::config::StreamConfig,
    declaration: &broker_api::StreamDeclaration,
    json: &[u8],
) -> Result<Request, ApiError> {
    let config: Config = parse(json)?;
    let name = config.name().unwrap_or_default().to_owned();
    let pedantic = false;
    let config = config.normalized(&name, settings, &cx.connection.peer.node, pedantic)?;
    let config = Box::new(config.to_broker(declaration, cx.connection.private)?);
    Ok(request(stream, &name, ConsumerOperation::Put(config, PutMode::CreateOrUpdate)))
}

/// A pull request or an acknowledgement that waits for the broker.
#[derive(Debug)]
pub(crate) enum Step {
    Flow(flow::Step),
    Relay(relay::Step),
}

/// The effect that a request with the configuration of a consumer may have.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    /// The consumer is created or changed.
    #[default]
    #[serde(rename = "")]
    CreateOrUpdate,
    /// An existing consumer must have the same configuration.
    Create,
    /// The consumer must exist.
    Update,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct CreateRequest {
    stream_name: String,
    #[serde(deserialize_with = "config::without_nulls")]
    config: Config,
    action: Action,
    pedantic: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct PageRequest {
    offset: usize,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct PauseRequest {
    pause_until: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct UnpinRequest {
    group: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct ResetRequest {
    seq: u64,
}

/// The consumer state of one connection.
#[derive(Debug, Default)]
pub(crate) struct Consumers {
    pulls: flow::WaitingPulls,
    local: relay::LocalConsumers,
}

impl Consumers {
    /// Returns the approximate heap memory in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.pulls.memory() + self.local.memory()
    }

    /// Ends the pull requests that can still be waiting.
    pub(crate) fn end_pulls(&mut self, connection: &mut Connection<'_>, reason: &str) {
        self.pulls.end_all(connection, reason);
    }

    /// Starts a pull request, an acknowledgement or a flow control answer.
    pub(crate) fn start(
        &mut self,
        cx: &mut Context<'_, '_>,
        request: &ApiRequest<'_>,
    ) -> Next<Step> {
        let answer = match request.tokens {
            ["API", "CONSUMER", "MSG", "NEXT", stream, name] => {
                return flow::pull(cx, &mut self.pulls, stream, name, request.payload)
                    .map(Step::Flow);
            }
            ["ACK", tokens @ ..] => flow::parse_acknowledgement(cx, tokens, request.payload),
            // The only other subjects that get here start with `FC`.
            tokens => {
                flow::answer_flow_control(tokens.get(1..).unwrap_or_default(), request.message)
            }
        };
        self.local.send(cx, request.message, answer).map(Step::Relay)
    }

    /// Continues it with the broker's reply.
    pub(crate) fn resume(
        &mut self,
        cx: &mut Context<'_, '_>,
        step: Step,
        reply: &Reply,
    ) -> Next<Step> {
        match step {
            Step::Flow(step) => {
                flow::resume(cx, step, reply);
                Next::Done
            }
            Step::Relay(step) => self.local.resume(cx, step, reply).map(Step::Relay),
        }
    }
}

/// Executes a request that manages consumers. `number` is unique within the connection, and `identity`
/// is the value of [`IDENTITY_HEADER`].
pub(crate) async fn handle(
    cx: &mut TaskContext,
    subject: &[&str],
    body: &[u8],
    number: u64,
    identity: Option<&str>,
) -> ApiResult {
    // The subject starts with `API.CONSUMER`.
    let tokens = subject.get(2..).unwrap_or_default();
    match *tokens {
        ["CREATE", stream, ..] | ["DURABLE", "CREATE", stream, _] => {
            put(cx, parse_create(tokens, stream, body)?, number, identity).await
        }
        ["INFO", stream, name] => describe(cx, &Target::new(stream, name)).await,
        ["DELETE", stream, name] => {
            Target::new(stream, name).execute(cx, ConsumerOperation::Delete).await?;
            Ok(json!({ "success": true }))
        }
        ["PAUSE", stream, name] => {
            let until = parse::<PauseRequest>(body)?.pause_until;
            pause(cx, &Target::new(stream, name), until).await
        }
        ["RESET", stream, name] => {
            let to = crate::name::offset(parse::<ResetRequest>(body)?.seq);
            let target = Target::new(stream, name);
            let mut response = reset(cx, &target, to).await?;
            // A mirror or source of nats-server asks for the stream's identity, to notice that the
            // stream was deleted and created again.
            if identity.is_some() {
                let reply = cx.call(streams::describe(&target.stream)).await;
                let (_, details) = streams::described(&target.stream, reply)?;
                response[IDENTITY_HEADER] = identity_of(&details).into();
            }
            Ok(response)
        }
        ["UNPIN", stream, name] => {
            let group = parse::<UnpinRequest>(body)?.group;
            config::check_group(&group)?;
            let operation = ConsumerOperation::Unpin { group: group.into() };
            Target::new(stream, name).execute(cx, operation).await?;
            Ok(json!({}))
        }
        [verb @ ("NAMES" | "LIST"), stream] => list(cx, stream, verb == "NAMES", body).await,
        _ => Err(unsupported(subject)),
    }
}

/// Pauses a consumer until an RFC 3339 time, or resumes it if there is none.
async fn pause(cx: &mut TaskContext, target: &Target, until: Option<String>) -> ApiResult {
    let call = Call::pause_consumer(target.consumer(), config::pause_time(until.as_deref())?);
    let status = cx.call(call).await.map_err(|error| failure(target, &error))?;

    let remaining = pause_remaining(&status, cx.unix_ms());
    let until = until.unwrap_or_else(|| Timestamp::ZERO.to_string());
    let mut response = json!({ "paused": remaining.is_some(), "pause_until": until });
    if let Some(nanos) = remaining {
        response["pause_remaining"] = nanos.into();
    }
    Ok(response)
}

/// Generates the name of an ephemeral consumer from a number that is unique within the connection.
fn new_name(cx: &TaskContext, number: u64) -> String {
    format!("{:016X}", cx.peer.seed.short_value(NAME_SEED_INDEX + number))
}

/// Returns a text that differs between a stream and a later one with the same name.
fn identity_of(details: &broker_api::StreamDetails) -> String {
    format!("{:X}", details.created_ms)
}

pub(crate) async fn describe(cx: &mut TaskContext, target: &Target) -> ApiResult {
    let status = target.status(cx).await?;
    streams::check_name(&target.stream, status.partitions)?;
    Ok(replicated_info(cx, &target.stream, &status))
}

/// Creates or updates a consumer from a configuration that a user of the admin API has written.
pub(crate) async fn put_named(
    cx: &mut TaskContext,
    stream: &str,
    name: &str,
    config: &Value,
    action: Action,
) -> ApiResult {
    // The limits on the size of a configuration apply to its text.
    let mut config: Config = parse(config.to_string().as_bytes())?;
    config.check_subject(name, "")?;

    let request = CreateRequest { stream_name: stream.to_owned(), config, action, pedantic: false };
    put(cx, request, 0, None).await
}

/// Creates or updates a consumer. `number` is unique within the connection, and selects generated
/// names. A mirror or source can send `expected_identity` to detect a recreated stream.
async fn put(
    cx: &mut TaskContext,
    request: CreateRequest,
    number: u64,
    expected_identity: Option<&str>,
) -> ApiResult {
    let CreateRequest { stream_name, mut config, action, pedantic } = request;
    // Up to two names are generated below, and each needs a unique number.
    let name_number = 2 * number;
    let suffix_number = name_number + 1;
    let name = config.name().map_or_else(|| new_name(cx, name_number), str::to_owned);
    let mut target = Target::new(&stream_name, &name);

    // The stream supplies defaults and limits.
    let reply = cx.call(streams::describe(&target.stream)).await;
    let (stream, details) = streams::described(&target.stream, reply)?;
    let identity_to_report = match expected_identity {
        Some(expected) if config.is_for_mirror_or_source() => {
            Some(check_identity(&details, expected)?)
        }
        Some(_) | None => None,
    };

    // A sourcing consumer copies this stream for a mirror or source. If the stream removes
    // acknowledged messages, that consumer must be durable.
    let is_sourcing = config.is_direct_sourcing();
    let is_durable_sourcing = is_sourcing && stream.retention != RetentionPolicy::Limits;
    if is_durable_sourcing {
        config.make_durable_sourcing(&target.name);
    } else if is_sourcing {
        // Make the name unique, because a mirror or source asks for the same name each time, with a
        // later start.
        target.name = format!("{}-{}", target.name, new_name(cx, suffix_number));
    }

    let config = config.normalized(&target.name, &stream, &cx.peer.node, pedantic)?;
    let config = config.to_broker(&details.declaration, &cx.private)?;
    let status = submit_config(cx, &target, config, action).await?;

    let mut response = if is_durable_sourcing && status.delivered.sequence > 0 {
        // An existing consumer must continue at its first unacknowledged message.
        reset(cx, &target, None).await?
    } else {
        replicated_info(cx, &target.stream, &status)
    };
    if let Some(identity) = identity_to_report {
        response[IDENTITY_HEADER] = identity.into();
    }
    Ok(response)
}

/// Returns the identity of a stream, or fails if the client expects another. An empty `expected`
/// only asks for the identity.
fn check_identity(details: &broker_api::StreamDetails, expected: &str) -> Result<String, ApiError> {
    let identity = identity_of(details);
    if !expected.is_empty() && expected != identity {
        let text = format_args!("consumer's stream identity does not match: {identity}");
        return Err(invalid(10225, text));
    }
    Ok(identity)
}

/// Asks the broker to create or update a consumer, and converts a refusal to its API error.
async fn submit_config(
    cx: &mut TaskContext,
    target: &Target,
    config: broker_api::ConsumerConfig,
    action: Action,
) -> Result<ConsumerStatus, ApiError> {
    let mode = match action {
        Action::CreateOrUpdate => PutMode::CreateOrUpdate,
        Action::Create => PutMode::Create,
        Action::Update => PutMode::Update,
    };
    let is_filtered = !config.filters.is_empty();
    let reply = cx.call(Call::put_consumer(target.consumer(), config, mode)).await;
    reply.map_err(|error| {
        put_error(&error, mode, is_filtered).unwrap_or_else(|| failure(target, &error))
    })
}

pub(crate) async fn reset(cx: &mut TaskContext, target: &Target, to: Option<u64>) -> ApiResult {
    target.execute(cx, ConsumerOperation::Reset(to)).await?;
    let status = target.status(cx).await?;
    let mut response = replicated_info(cx, &target.stream, &status);
    response["reset_seq"] = crate::name::sequence(status.ack_floor.offset).into();
    Ok(response)
}

async fn list(cx: &mut TaskContext, stream: &str, names_only: bool, body: &[u8]) -> ApiResult {
    let stream = StreamName::parse(stream);
    let offset = parse::<PageRequest>(body)?.offset;
    let limit = if names_only { NAMES_PAGE } else { LIST_PAGE };
    let counts = if names_only { ConsumerCounts::Estimated } else { ConsumerCounts::Exact };
    let list = Call::list_consumers(consumer_name(&stream, ""), offset, limit, counts);
    let reply = cx.call(list).await;
    let page = reply.map_err(|error| streams::failure(&stream, &error, GENERAL))?;
    if let Some(first) = page.consumers.first() {
        streams::check_name(&stream, first.partitions)?;
    }

    let entry = |status: &ConsumerStatus| match names_only {
        true => String::from_utf8_lossy(&status.consumer.name).into(),
        false => replicated_info(cx, &stream, status),
    };
    let consumers: Vec<Value> = page.consumers.iter().map(entry).collect();
    let total = page.total;
    let offset = offset.min(page.total);
    Ok(json!({ "total": total, "offset": offset, "limit": limit, "consumers": consumers }))
}

/// Parses a request to create a consumer, and checks it against the tokens of its subject.
fn parse_create(tokens: &[&str], stream: &str, payload: &[u8]) -> Result<CreateRequest, ApiError> {
    let mut body = parse::<CreateRequest>(payload)?;
    if body.stream_name != stream {
        return Err(ErrorCode::STREAM_MISMATCH.into());
    }

    match *tokens {
        ["DURABLE", _, _, name] => {
            body.config.check_durable()?;
            body.config.check_subject(name, "")?;
        }
        [_, _, name, ref filter @ ..] => body.config.check_subject(name, &filter.join("."))?,
        _ => body.config.check_ephemeral()?,
    }
    Ok(body)
}

/// Converts an error of the broker.
fn failure(target: &Target, error: &RequestError) -> ApiError {
    if *error == ConsumerError::NotFound.into() {
        NOT_FOUND.into()
    } else if *error == RequestError::OutOfRange {
        invalid(10204, "invalid reset: the deliver policy does not allow this sequence")
    } else if *error == ConsumerError::UnknownGroup.into() {
        invalid(10160, "Provided priority group does not exist for this consumer")
    } else {
        let object = format_args!("consumer {} of stream {}", target.name, target.stream);
        ApiError::from_broker(error, GENERAL, object)
    }
}

/// Returns the error of a failed create or update, if it has a code of its own.
fn put_error(error: &RequestError, mode: PutMode, is_filtered: bool) -> Option<ApiError> {
    if *error == RequestError::InUse {
        return Some(invalid(10013, "consumer name already in use"));
    }
    if *error == RequestError::Exists {
        return Some(invalid(10148, "consumer already exists"));
    }
    let RequestError::Consumer(error) = error else { return None };

    Some(match error {
        ConsumerError::NotFound if mode == PutMode::Update => {
            invalid(10149, "consumer does not exist")
        }
        ConsumerError::TooMany => invalid(10026, "maximum consumers limit reached"),
        ConsumerError::Immutable(setting) => GENERAL.with(match setting {
            FixedSetting::Start => "deliver policy can not be updated",
            FixedSetting::AckPolicy => "ack policy can not be updated",
            FixedSetting::Storage => "storage type can not be updated",
            FixedSetting::Mode => "can not update a consumer between push and pull based",
            FixedSetting::MaxWaiting => "max waiting can not be updated",
            FixedSetting::Heartbeat => "heart beats can not be updated",
            FixedSetting::FlowControl => "flow control can not be updated",
        }),
        ConsumerError::WorkQueueAckPolicy => {
            invalid(10098, "workqueue stream requires explicit ack")
        }
        ConsumerError::WorkQueueStart => {
            invalid(10101, "consumer must be deliver all on workqueue stream")
        }
        ConsumerError::WorkQueueOverlap if is_filtered => {
            invalid(10100, "filtered consumer not unique on workqueue stream")
        }
        ConsumerError::WorkQueueOverlap => {
            invalid(10099, "multiple non-filtered consumers not allowed on workqueue stream")
        }
        ConsumerError::NotFound
        | ConsumerError::NotPull
        | ConsumerError::TooManyWaiting
        | ConsumerError::PullRecords(_)
        | ConsumerError::PullBytes(_)
        | ConsumerError::PullWait(_)
        | ConsumerError::UnknownGroup
        | ConsumerError::WrongSelection
        | ConsumerError::PinMismatch => return None,
    })
}

/// Returns the nanoseconds for which a consumer stays paused, or `None` if it is not paused.
fn pause_remaining(status: &ConsumerStatus, now_ms: i64) -> Option<i64> {
    let ms = status.config.paused_until_ms?.saturating_sub(now_ms);
    (ms > 0).then(|| ms.saturating_mul(1_000_000))
}

fn replicated_info(cx: &TaskContext, stream: &StreamName, status: &ConsumerStatus) -> Value {
    crate::cluster::with_replicas(info(stream, status, cx.unix_ms()), &cx.peer.node, status.shard)
}

/// Builds the `ConsumerInfo` object.
pub(crate) fn info(stream: &StreamName, status: &ConsumerStatus, now_ms: i64) -> Value {
    // The offset after a record is that record's sequence number.
    let progress = |progress: &ConsumerProgress| {
        let mut pair = json!({ "consumer_seq": progress.sequence, "stream_seq": progress.offset });
        if let Some(ms) = progress.active_ms {
            pair["last_active"] = json!(Timestamp(ms));
        }
        pair
    };

    let config = Config::of(status);
    let mut info = json!({
        "stream_name": stream.to_string(),
        "name": String::from_utf8_lossy(&status.consumer.name),
        "created": Timestamp(status.created_ms),
        "config": config,
        "delivered": progress(&status.delivered),
        "ack_floor": progress(&status.ack_floor),
        "num_ack_pending": status.pending,
        "num_redelivered": status.redelivered,
        "num_waiting": status.waiting,
        "num_pending": status.backlog,
        "ts": Timestamp(now_ms),
    });

    if status.is_bound {
        info["push_bound"] = true.into();
    }
    if let Some(nanos) = pause_remaining(status, now_ms) {
        info["paused"] = true.into();
        info["pause_remaining"] = nanos.into();
    }
    if let Some(group) = config.first_group() {
        let since = status.pin.map_or(Timestamp::ZERO, |(_, since_ms)| Timestamp(since_ms));
        let mut state = json!({ "group": group, "pinned_ts": since });
        if let Some((pin, _)) = status.pin {
            state["pinned_client_id"] = output::pin_text(pin).into();
        }
        info["priority_groups"] = json!([state]);
    }
    info
}
