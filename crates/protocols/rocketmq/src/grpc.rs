//! The gRPC protocol of RocketMQ 5.
//!
//! ```text
//! transport  HTTP/2 on the session's buffers, and the messages of one call
//! convert    messages, names and status codes
//! checks     the rules for the fields of a message
//! calls      the unary calls and ReceiveMessage
//! telemetry  the stream that carries settings and transaction checks
//! ```

mod calls;
mod checks;
mod convert;
mod telemetry;
mod transport;

use std::sync::Arc;
use std::time::Duration;

use broker_api::{Close, Coordinator, Now, Peer, Protocol, Seed, Session};
use bytes::{Bytes, BytesMut};
use h2::RecvStream;
use h2::server::SendResponse;
use http::HeaderMap;
use rocketmq_codec::grpc::StatusResponse;
use rocketmq_codec::remoting::{Library, VERSION};
use tokio::sync::Semaphore;

use self::telemetry::TelemetryStreams;
use self::transport::{Call, Pipe};
use crate::client::{Client, Signature};
use crate::coordinator::GroupCoordinator;
use crate::error::{Argument, Error, ErrorKind, Result};
use crate::session::{FrontEnd, TaskSession};
use crate::shared::Shared;

const SERVICE: &str = "/apache.rocketmq.v2.MessagingService/";
/// Maximum number of concurrent calls of a connection.
const CALLS_MAX: u32 = 512;
/// Maximum number of refused calls that a client can leave unfinished before it has authenticated.
const REFUSED_CALLS_MAX: usize = 16;
/// Maximum difference between a signed time and the server's time, in seconds. Clients sign their
/// local time as if it were UTC, which is wrong by up to 14 hours.
const CLOCK_DIFFERENCE_MAX: u64 = 15 * 3600;
/// Maximum length of a signed time in bytes.
const TIME_BYTES_MAX: usize = 40;
/// The flow control window of a connection and of a call, in bytes.
const WINDOW_BYTES: u32 = 1 << 20;
const HEADER_BYTES_MAX: u32 = 16 << 10;
/// The approximate memory of the buffers and header tables of `h2`, in bytes.
const HTTP2_BYTES: usize = 48 << 10;
/// Maximum length of a client id in bytes.
pub(crate) const CLIENT_ID_BYTES_MAX: usize = 255;

/// The gRPC protocol. It also provides the coordinator of both protocols.
#[derive(Debug, Default)]
pub struct Grpc(pub Arc<Shared>);

impl Protocol for Grpc {
    fn name(&self) -> &'static str {
        "rocketmq"
    }

    fn port(&self) -> u16 {
        8081
    }

    fn message_fields(&self, record: &model::record::Record) -> Vec<(&'static str, String)> {
        crate::message::own_fields(record)
    }

    fn counters(&self, _: &broker_api::Node) -> Vec<broker_api::ProtocolCounter> {
        self.0.counters().collect()
    }

    fn survives_failover(&self) -> bool {
        true
    }

    fn shard_routing(&self) -> broker_api::ShardRouting {
        broker_api::ShardRouting { receives_consumer_output: true, ..Default::default() }
    }

    fn open(&self, now: Now, peer: Peer) -> Box<dyn Session> {
        let client = Client::new(now, peer, self.0.clone());
        client.spawn(serve(client.clone()));
        Box::new(TaskSession::new(client.clone(), Http2(client)))
    }

    fn detects_tls(&self) -> bool {
        true
    }

    fn tls_alpn(&self) -> Option<&'static str> {
        Some("h2")
    }

    fn coordinators(&self, _: Seed) -> Vec<Box<dyn Coordinator>> {
        vec![Box::<GroupCoordinator>::default()]
    }
}

/// Passes the peer's bytes to the task that runs HTTP/2.
struct Http2(Arc<Client>);

impl FrontEnd for Http2 {
    fn on_bytes(&mut self, input: &mut BytesMut, _: usize) -> std::result::Result<bool, Close> {
        let mut buffers = self.0.buffers();
        buffers.input.extend_from_slice(input);
        input.clear();
        if let Some(reader) = buffers.reader.take() {
            reader.wake();
        }
        Ok(true)
    }
}

/// The sender of a call.
struct Caller {
    client: Arc<Client>,
    /// The client id. A connection can carry several.
    id: String,
    library: Library,
    /// The time after which the client abandons the call.
    timeout: Option<Duration>,
    streams: Arc<TelemetryStreams>,
}

/// Runs HTTP/2, and starts a task for each call.
async fn serve(client: Arc<Client>) {
    let streams = Arc::<TelemetryStreams>::default();
    let refused_call_permits = Arc::new(Semaphore::new(REFUSED_CALLS_MAX));
    let handshake = h2::server::Builder::new()
        .max_concurrent_streams(CALLS_MAX)
        .initial_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES)
        .max_header_list_size(HEADER_BYTES_MAX)
        .handshake::<_, Bytes>(Pipe(client.clone()));
    let _charge = client.charge(HTTP2_BYTES);

    let run = async {
        let mut connection = handshake.await?;
        while let Some((request, respond)) = connection.accept().await.transpose()? {
            // `identify` fills in the id, the library and the timeout from the headers.
            let caller = Caller {
                client: client.clone(),
                id: String::new(),
                library: Library::default(),
                timeout: None,
                streams: streams.clone(),
            };
            client.spawn(answer(caller, request, respond, refused_call_permits.clone()));
        }
        Ok::<_, h2::Error>(())
    };

    client.close(match run.await {
        Ok(()) => Close::Done,
        Err(error) if error.is_remote() => Close::Done,
        Err(error) => Close::Violation(format!("HTTP/2: {error}")),
    });
}

/// Authenticates and executes one call, and sends its response.
async fn answer(
    mut caller: Caller,
    request: http::Request<RecvStream>,
    respond: SendResponse<Bytes>,
    refused_call_permits: Arc<Semaphore>,
) {
    let (head, body) = request.into_parts();
    let mut call = Call::new(caller.client.clone(), body, respond);
    let method = head.uri.path().strip_prefix(SERVICE).unwrap_or_default();

    let result = match identify(&mut caller, &head.headers).await {
        Ok(()) => dispatch(&caller, method, &mut call).await,
        Err(error) => Err(error),
    };
    // RocketMQ reports errors in the response message, and the status of gRPC stays OK.
    if let Err(error) = result {
        call.push(&StatusResponse { status: Some(convert::failure(error)) });
    }

    // `finish` waits for the end of the request, so a client without credentials could keep many
    // calls open. Each of its calls holds a permit until then.
    let _permit = if caller.client.is_trusted() {
        None
    } else if let Ok(permit) = refused_call_permits.try_acquire() {
        Some(permit)
    } else {
        let reason = format!("more than {REFUSED_CALLS_MAX} refused calls are unfinished");
        caller.client.close(Close::Rejected(reason));
        return;
    };
    call.finish().await;
}

/// Copies the client id, the timeout and the client library from the headers of a call to `caller`,
/// and authenticates the call by its signature.
async fn identify(caller: &mut Caller, headers: &HeaderMap) -> Result<()> {
    let header =
        |name: &str| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let id = header("x-mq-client-id");
    if !(1..=CLIENT_ID_BYTES_MAX).contains(&id.len()) {
        let message =
            format!("the header x-mq-client-id must have 1 to {CLIENT_ID_BYTES_MAX} bytes");
        return Err(Error::invalid(Argument::Other, message));
    }
    id.clone_into(&mut caller.id);
    caller.timeout = timeout(header("grpc-timeout"));

    // The remoting protocol has other names for two languages.
    let language = header("x-mq-language");
    let language = if language == "GOLANG" {
        "GO"
    } else if language == "DOT_NET" {
        "DOTNET"
    } else {
        language
    };
    caller.library = Library::new(language, VERSION);

    let date_time = header("x-mq-date-time");
    let now = caller.client.now().unix_ms / 1000;
    let signature = signature(header("authorization"), date_time);
    let is_recent = |signed: i64| signed.abs_diff(now) <= CLOCK_DIFFERENCE_MAX;
    if signature.is_some() && !unix_seconds(date_time).is_some_and(is_recent) {
        let message = "authentication failed: x-mq-date-time is not a time within 15 hours of the \
                       server's time; check the clocks";
        return Err(Error::new(ErrorKind::Unauthenticated, message));
    }
    caller.client.authenticate(signature, id.as_bytes()).await
}

/// Parses the header `grpc-timeout`, which is a number and the letter of its unit.
fn timeout(text: &str) -> Option<Duration> {
    let (number, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let unit = match unit.chars().next()? {
        'H' => Duration::from_secs(3600),
        'M' => Duration::from_secs(60),
        'S' => Duration::from_secs(1),
        'm' => Duration::from_millis(1),
        'u' => Duration::from_micros(1),
        'n' => Duration::from_nanos(1),
        _ => return None,
    };
    unit.checked_mul(number.parse().ok()?)
}

/// Parses `20260102T030405Z` or a time of RFC 3339, and ignores its time zone. Any other text is
/// rejected, so that the signed content of a remoting request cannot be replayed as a time.
fn unix_seconds(text: &str) -> Option<i64> {
    let is_allowed = |byte: u8| byte.is_ascii_digit() || b"TZ+-:.".contains(&byte);
    if text.len() > TIME_BYTES_MAX || !text.bytes().all(is_allowed) {
        return None;
    }

    let text = text.replace(['-', ':'], "");
    let (date, time) = text.split_once('T')?;
    let date = date.parse::<u32>().ok()?;
    let time = time.get(..6)?.parse::<u32>().ok()?;
    let split = |number: u32| [number / 10_000, number / 100 % 100, number % 100].map(i64::from);
    let [year, month, day] = split(date);
    let [hour, minute, second] = split(time);

    // The years of this calculation start in March, so that a leap day is the last day.
    let (year, month) = if month > 2 { (year, month - 3) } else { (year - 1, month + 9) };
    let leap_days = year / 4 - year / 100 + year / 400;
    let days_before_month = (153 * month + 2) / 5;
    let unix_epoch_day = 719_469;
    let days = year * 365 + leap_days + days_before_month + day - unix_epoch_day;
    Some(((days * 24 + hour) * 60 + minute) * 60 + second)
}

/// Parses `MQv2-HMAC-SHA1 Credential=KEY, SignedHeaders=x-mq-date-time, Signature=HEX`.
fn signature(authorization: &str, date_time: &str) -> Option<Signature> {
    let part =
        |name: &str| authorization.split([' ', ',']).find_map(|part| part.strip_prefix(name));
    let key = part("Credential=")?.split('/').next().filter(|key| !key.is_empty())?;
    let digits = part("Signature=").unwrap_or_default().as_bytes().chunks(2);
    let mac: Vec<u8> =
        digits.map_while(|pair| u8::from_str_radix(str::from_utf8(pair).ok()?, 16).ok()).collect();
    Some(Signature {
        key: key.to_owned().into(),
        content: date_time.to_owned().into(),
        mac: mac.into(),
    })
}

async fn dispatch(caller: &Caller, method: &str, call: &mut Call) -> Result<()> {
    /// Decodes the request, runs the handler and queues its response.
    macro_rules! unary {
        ($handler:path) => {{
            let request = call.request().await?;
            let response = Box::pin($handler(caller, request)).await?;
            call.push(&response);
            Ok(())
        }};
    }

    match method {
        "SendMessage" => unary!(calls::send_message),
        "AckMessage" => unary!(calls::ack_message),
        "ReceiveMessage" => Box::pin(calls::receive_message(caller, call)).await,
        "ChangeInvisibleDuration" => unary!(calls::change_invisible_duration),
        "ForwardMessageToDeadLetterQueue" => unary!(calls::forward_to_dead_letter_queue),
        "EndTransaction" => unary!(calls::end_transaction),
        "QueryRoute" => unary!(calls::query_route),
        "QueryAssignment" => unary!(calls::query_assignment),
        "Heartbeat" => unary!(calls::heartbeat),
        "NotifyClientTermination" => unary!(calls::notify_client_termination),
        "Telemetry" => Box::pin(telemetry::serve(caller, call)).await,
        other => {
            Err(Error::new(ErrorKind::Unsupported, format!("the call {other:?} is not supported")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::unix_seconds;

    #[test]
    fn signed_time_counts_leap_days() {
        for (text, seconds) in [
            ("19700101T000000Z", 0),
            ("20240229T235959Z", 1_709_251_199),
            ("20240301T000000Z", 1_709_251_200),
            ("20991231T000000Z", 4_102_358_400),
        ] {
            assert_eq!(unix_seconds(text), Some(seconds), "{text}");
        }
    }
}
