//! The remoting protocol of the classic clients. One port serves as the name server and the broker.
//!
//! ```text
//! convert    request fields, messages and response codes
//! admin      routes, topics and groups
//! producer   sends and transactions
//! consumer   heartbeats, pulls, offsets, locks and retries
//! assignment assignment by the server, and POP
//! relay      replies, and the requests that concern other connections
//! stats      statistics, and the reset of offsets
//! query      the queries for single messages
//! ```

mod admin;
mod assignment;
mod consumer;
mod convert;
mod producer;
mod query;
mod relay;
mod stats;
mod stored_options;

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use broker_api::{Close, Now, Peer, Protocol, Session};
use bytes::BytesMut;
use rocketmq_codec::DecodeError;
use rocketmq_codec::remoting::{Command, HEADER_BYTES_MAX, ONEWAY, RESPONSE};
use tokio::sync::Notify;

use self::consumer::ConsumerState;
use self::convert::Fields;
use self::relay::Questions;
use crate::client::{Client, Signature};
use crate::error::{Error, ErrorKind, Result};
use crate::events::{self, Callback};
use crate::produce;
use crate::session::{FrontEnd, TaskSession};
use crate::shared::Shared;

/// Maximum number of concurrent requests of a connection.
const REQUESTS_MAX: usize = 4096;
/// Maximum size of a body in bytes before the client has authenticated. There is no login request,
/// so the first frame can carry a message of the size that clients allow by default.
const FIRST_BODY_BYTES_MAX: usize = 4 << 20;
/// The number of requests with wrong credentials after which a connection is closed.
const FAILED_LOGINS_MAX: u32 = 10;
/// The approximate memory of a request's field beyond its name and value, in bytes.
const FIELD_BYTES: usize = 128;
/// The codes of the requests that the server sends.
const CHECK_TRANSACTION_STATE: i32 = 39;
const NOTIFY_CONSUMER_IDS_CHANGED: i32 = 40;

/// The remoting protocol. It needs the coordinator of [`crate::Grpc`].
#[derive(Debug, Default)]
pub struct Remoting(pub Arc<Shared>);

impl Protocol for Remoting {
    fn name(&self) -> &'static str {
        "rocketmq_remoting"
    }

    fn port(&self) -> u16 {
        9876
    }

    fn survives_failover(&self) -> bool {
        true
    }

    fn shard_routing(&self) -> broker_api::ShardRouting {
        broker_api::ShardRouting { receives_consumer_output: true, ..Default::default() }
    }

    fn open(&self, now: Now, peer: Peer) -> Box<dyn Session> {
        let client = Client::new(now, peer, self.0.clone());
        let caller = Arc::new(Caller {
            client: client.clone(),
            consumers: Mutex::default(),
            resets: Notify::new(),
            questions: Mutex::default(),
            inspection: tokio::sync::Mutex::default(),
            failed_logins: AtomicU32::new(0),
        });
        Box::new(TaskSession::new(client, Frames(caller)))
    }

    fn detects_tls(&self) -> bool {
        true
    }
}

/// The state of a connection.
struct Caller {
    client: Arc<Client>,
    consumers: Mutex<ConsumerState>,
    /// Ends the waiting pulls after a reset of offsets.
    resets: Notify,
    questions: Mutex<Questions>,
    /// Held during a request of [`inspect`].
    inspection: tokio::sync::Mutex<()>,
    failed_logins: AtomicU32,
}

/// Decodes frames and starts a task for each request.
struct Frames(Arc<Caller>);

impl FrontEnd for Frames {
    /// Starts a task for each complete request, and relays the client's responses. Returns `false`
    /// if the rest of the input must wait for running requests to end.
    fn on_bytes(
        &mut self,
        input: &mut BytesMut,
        mut running_tasks: usize,
    ) -> std::result::Result<bool, Close> {
        let client = &self.0.client;
        let limits = &client.peer.node.limits;
        let is_trusted = client.is_trusted();
        let body_max = if is_trusted {
            limits.max_message_bytes
        } else {
            limits.max_message_bytes.min(FIRST_BODY_BYTES_MAX)
        };
        // Until a client has authenticated, it has one request at a time.
        let requests_max = if is_trusted { REQUESTS_MAX } else { 1 };

        while !input.is_empty() {
            if running_tasks >= requests_max || client.memory() > limits.max_request_bytes {
                return Ok(false);
            }
            match Command::decode(input, body_max + HEADER_BYTES_MAX) {
                Ok(Some(request)) if request.flag & RESPONSE == 0 => {
                    spawn_request(&self.0, request);
                    running_tasks += 1;
                }
                Ok(Some(response)) => relay::on_response(&self.0, response),
                Ok(None) => break,
                Err(DecodeError::TooLarge(_)) if is_trusted => {
                    return Err(Close::Violation(
                        produce::oversized(client, limits.message_limit()).message,
                    ));
                }
                Err(error) => return Err(Close::Violation(format!("invalid frame: {error}"))),
            }
        }
        Ok(true)
    }
}

/// Starts the task that answers a request. The request is charged until the task ends.
fn spawn_request(caller: &Arc<Caller>, request: Command) {
    let client = &caller.client;
    let fields = request.fields.iter().map(|(name, value)| FIELD_BYTES + name.len() + value.len());
    let charge = client.charge(request.body.len() + fields.sum::<usize>());
    let caller = caller.clone();
    client.spawn(async move {
        answer(&caller, request).await;
        drop(charge);
    });
}

fn write(client: &Client, command: Command) {
    let mut buffers = client.buffers();
    command.encode_head(&mut buffers.output);
    if !command.body.is_empty() {
        let head = buffers.output.split().freeze();
        buffers.chunks.extend([head, command.body]);
    }
}

/// Authenticates and executes a request, and responds unless it is one-way. Too many failed logins
/// close the connection.
async fn answer(caller: &Arc<Caller>, request: Command) {
    let result = match authenticate(&caller.client, &request).await {
        Ok(()) => dispatch(caller, &request).await,
        Err(error) => {
            if error.kind == ErrorKind::Unauthenticated {
                let failures = caller.failed_logins.fetch_add(1, Ordering::Relaxed) + 1;
                if failures >= FAILED_LOGINS_MAX {
                    let reason = format!("authentication has failed {FAILED_LOGINS_MAX} times");
                    caller.client.close(Close::Rejected(reason));
                }
            }
            Err(error)
        }
    };

    if request.flag & ONEWAY == 0 {
        let response = result.unwrap_or_else(convert::failure);
        let Command { opaque, is_binary, .. } = request;
        write(&caller.client, Command { opaque, is_binary, flag: RESPONSE, ..response });
    } else if let Err(error) = result {
        caller.client.warn(format_args!(
            "a one-way RocketMQ request with code {} failed: {error}",
            request.code
        ));
    }
}

/// Verifies the signature of a request. It covers the values of all other fields, in the order of
/// their names, and the body. It covers neither the request code nor a time (ADR 85).
async fn authenticate(client: &Client, request: &Command) -> Result<()> {
    let key = request.text("AccessKey");
    client.await_login().await;
    if key.is_empty() && client.is_anonymous() {
        return Ok(());
    }

    let signature = (!key.is_empty()).then(|| {
        let fields = request.fields.iter().filter(|(name, _)| *name != "Signature");
        let mut content: Vec<u8> = fields.flat_map(|(_, value)| value.bytes()).collect();
        content.extend_from_slice(&request.body);
        let mac = STANDARD.decode(request.text("Signature")).unwrap_or_default();
        Signature { key: key.to_owned().into(), content: content.into(), mac: mac.into() }
    });
    Box::pin(client.authenticate(signature, b"")).await
}

async fn dispatch(caller: &Arc<Caller>, request: &Command) -> Result<Command> {
    let client = &caller.client;
    // The codes are those of Apache RocketMQ's `RequestCode`.
    match request.code {
        10 | 310 | 320 => Box::pin(producer::send(caller, request)).await,
        11 | 361 => Box::pin(consumer::pull(caller, request)).await,
        14 => Box::pin(consumer::query_offset(client, request)).await,
        15 => Box::pin(consumer::update_offset(caller, request)).await,
        17 => Box::pin(admin::put_topic(client, request)).await,
        29..=31 => Box::pin(consumer::locate(client, request)).await,
        34 => Box::pin(consumer::heartbeat(caller, request)).await,
        35 => Box::pin(consumer::unregister(caller, request)).await,
        36 => Box::pin(consumer::send_back(client, request)).await,
        37 => Box::pin(producer::end_transaction(client, request)).await,
        38 => Box::pin(consumer::members(client, request)).await,
        41 | 42 => Box::pin(consumer::lock_queues(client, request)).await,
        46 => consumer::check_filter(client, request),
        100..=102 => Box::pin(admin::order_config(client, request)).await,
        26 => Ok(admin::broker_config(client)),
        105 => Box::pin(admin::route(client, request)).await,
        106 => Ok(admin::cluster(client)),
        200 => Box::pin(admin::put_group(client, request)).await,
        207 => Box::pin(admin::delete_group(client, request)).await,
        215 | 216 => Box::pin(admin::delete_topic(client, request)).await,
        304 | 305 => Ok(admin::system_topics()),
        324 | 325 => Box::pin(relay::reply(client, request)).await,
        400 => Box::pin(assignment::assign(client, request)).await,
        401 => Box::pin(assignment::set_mode(client, request)).await,
        200050 => Box::pin(assignment::receive(client, request)).await,
        200051 => Box::pin(assignment::acknowledge(client, request)).await,
        200053 => Box::pin(assignment::postpone(client, request)).await,
        _ => Box::pin(inspect(caller, request)).await,
    }
}

/// Executes a request of an operator's tool. It can read much and have a large response, so a
/// connection executes one at a time, and only while its peer reads the responses.
async fn inspect(caller: &Arc<Caller>, request: &Command) -> Result<Command> {
    let client = &caller.client;
    let _turn = caller.inspection.lock().await;
    client.check_output()?;

    // The codes are those of Apache RocketMQ's `RequestCode`.
    let response = match request.code {
        12 => query::by_key(client, request).await,
        21 => admin::topic_configs(client).await,
        28 => stats::broker_status(client).await,
        32 => stats::earliest_time(client, request).await,
        33 => query::by_offset(client, request).await,
        201 => admin::group_configs(client).await,
        202 => stats::topic_offsets(client, request).await,
        203 => relay::consumers(client, request).await,
        204 => relay::producers(client, request).await,
        206 | 224 => admin::topics(client, request).await,
        208 => stats::group_offsets(client, request).await,
        222 => stats::reset_offsets(client, request).await,
        300 => stats::groups_of_topic(client, request).await,
        307 => relay::ask_consumer(caller, request).await,
        314 => stats::clone_offsets(client, request).await,
        315 => stats::counts(client, request).await,
        317 => stats::all_group_offsets(client, request).await,
        343 => stats::topics_of_group(client, request).await,
        351 => admin::topic_config(client, request).await,
        352 => admin::group_config(client, request).await,
        other => Err(Error::new(
            ErrorKind::Unsupported,
            format!("request code {other} is not supported"),
        )),
    }?;

    Ok(Command { body: client.track_output(response.body.into()), ..response })
}

/// Makes sure that the coordinator's events reach the client.
fn start_callbacks(caller: &Arc<Caller>) {
    let client = &caller.client;
    let caller = caller.clone();
    events::start(client, move |callback| match callback {
        Callback::Rebalance(group) => {
            let request = Command::new(NOTIFY_CONSUMER_IDS_CHANGED).with("consumerGroup", group);
            write(&caller.client, Command { flag: ONEWAY, ..request });
        }
        Callback::Check(half) => {
            let request = producer::check_request(&caller.client, &half);
            write(
                &caller.client,
                Command { code: CHECK_TRANSACTION_STATE, flag: ONEWAY, ..request },
            );
        }
        Callback::Reset(group) => consumer::on_reset(&caller, group),
        Callback::Question { token, frame } => relay::on_question(&caller, token, frame),
        Callback::Answer { token, frame } => relay::on_answer(&caller, token, frame),
    });
}
