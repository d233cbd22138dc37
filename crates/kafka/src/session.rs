//! One connection: frames in, responses out strictly in the order of the requests.
//!
//! ```text
//! frame -> header -> body -> call --asks--> broker
//!                             |               |
//!       pending: [ call ][ ready ][ call ] <--' replies, in any order
//!                   `-- a response leaves when everything before it has left
//! ```
//!
//! Requests are begun in order as they arrive, so produces of one connection reach the broker in
//! order; a response that must wait behind a long poll is held encoded. A commit first asks which
//! topics exist: what comes behind it is read once the commit itself is on its way.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kafka_codec::messages::ApiVersionsResponse;
use kafka_codec::{
    AnyResponse, ApiKey, Limits, RequestHeader, frame, header, response_frame, response_frame_of,
};
use protocol::{Close, Input, Notice, Now, Outbox, Peer, Reply, RequestId, Session};

use crate::handler::{self, HandlerResult, PendingRequest, RequestContext, RequestStatus};
use crate::sasl::SaslState;
use crate::{dispatch, versions};

/// Most requests of one connection that are not answered yet; reading waits beyond.
const PENDING_MAX: usize = 256;
/// Most bytes of responses that wait behind an earlier request; reading waits beyond.
const BUFFERED_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Most bytes of requests that are not answered yet; reading waits beyond.
const PENDING_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Most memory that the array elements of one request may take.
const ELEMENT_BYTES_MAX: usize = 8 * 1024 * 1024;
/// A new connection must have sent a whole request by then.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// A connection without requests is closed after this time (Kafka's `connections.max.idle.ms`).
const IDLE_MAX: Duration = Duration::from_secs(600);
/// Bodies up to this length are copied out of the read buffer, so that a request that waits long
/// does not keep the whole buffer alive.
const DETACHED_MAX: usize = 64 * 1024;

/// A client's connection.
#[derive(Debug)]
pub struct KafkaSession {
    peer: Peer,
    limits: Limits,
    pending: VecDeque<InflightRequest>,
    /// The number of the first of `pending`; it only grows.
    first_sequence: u64,
    buffered_bytes: usize,
    pending_bytes: usize,
    /// When the last whole request came or the last response left.
    active_at: Instant,
    received_request: bool,
    draining: bool,
    sasl: SaslState,
    /// Nothing is read before this: the client is too fast.
    throttled_until: Option<Instant>,
}

#[derive(Debug)]
struct InflightRequest {
    header: RequestHeader,
    api: ApiKey,
    /// Length of the request.
    bytes: usize,
    state: ResponseState,
}

impl InflightRequest {
    fn blocks_later_requests(&self) -> bool {
        matches!(&self.state, ResponseState::Pending(handler) if handler.blocks_later_requests())
    }
}

#[derive(Debug)]
enum ResponseState {
    Pending(Box<dyn PendingRequest>),
    /// Encoded; no chunks if no answer is owed.
    Ready(Vec<Bytes>),
}

impl KafkaSession {
    /// A session for a connection that was just accepted.
    pub fn new(now: Now, peer: Peer) -> Self {
        Self {
            peer,
            limits: Limits { element_bytes: ELEMENT_BYTES_MAX, ..Limits::default() },
            pending: VecDeque::new(),
            first_sequence: 0,
            buffered_bytes: 0,
            pending_bytes: 0,
            active_at: now.instant,
            received_request: false,
            draining: false,
            sasl: SaslState::default(),
            throttled_until: None,
        }
    }

    fn is_full(&self) -> bool {
        matches!(self.sasl, SaslState::Verifying(_) | SaslState::Failed)
            || self.pending.back().is_some_and(InflightRequest::blocks_later_requests)
            || self.pending.len() >= PENDING_MAX
            || self.buffered_bytes >= BUFFERED_BYTES_MAX
            || self.pending_bytes >= PENDING_BYTES_MAX
    }

    /// For how long the client had better send nothing.
    fn throttle_ms(&self, now: Now) -> i32 {
        let until = self.throttled_until.unwrap_or(now.instant);
        let left = until.saturating_duration_since(now.instant).as_millis();
        i32::try_from(left).unwrap_or(i32::MAX)
    }

    fn request(&mut self, now: Now, frame: Bytes, out: &mut Outbox) -> Result<(), Close> {
        let violation = |error: kafka_codec::DecodeError| Close::Violation(error.to_string());
        let bytes = frame.len();
        let header::SplitRequest { header, body } =
            RequestHeader::split(frame).map_err(violation)?;
        let Some((api, body)) = body else {
            if header.key == ApiKey::ApiVersions.number() {
                self.respond_in_version_zero(header, &versions::unsupported());
                return Ok(());
            }
            // Nobody knows the form of an answer; Kafka closes here, too.
            let (key, version) = (header.key, header.version);
            let unknown = format!("API key {key} version {version} is not advertised");
            return Err(Close::Violation(unknown));
        };
        if self.peer.auth_required && !self.sasl.allows(api) {
            let reason = format!("{api:?} before the login that is required here");
            return Err(Close::Rejected(reason));
        }
        let body = if api != ApiKey::Produce && body.len() <= DETACHED_MAX {
            Bytes::copy_from_slice(&body)
        } else {
            body
        };
        let sequence = self.first_sequence + self.pending.len() as u64;
        let sasl = &mut self.sasl;
        let mut cx = RequestContext { peer: &self.peer, header: &header, sasl, sequence, out };
        let started = dispatch::begin(api, body, &self.limits, &mut cx).map_err(violation)?;
        let state = match started {
            HandlerResult::Pending(handler) => ResponseState::Pending(handler),
            HandlerResult::Complete(status) => {
                encode_response(&header, api, status, self.throttle_ms(now))?
            }
        };
        self.push(InflightRequest { header, api, bytes, state });
        Ok(())
    }

    fn respond_in_version_zero(&mut self, header: RequestHeader, response: &ApiVersionsResponse) {
        let chunks = response_frame(header.correlation_id, 0, &response.clone().into());
        let state = ResponseState::Ready(chunks);
        self.push(InflightRequest { header, api: ApiKey::ApiVersions, bytes: 0, state });
    }

    fn push(&mut self, pending: InflightRequest) {
        self.buffered_bytes += pending.state.bytes();
        self.pending_bytes += pending.bytes;
        self.pending.push_back(pending);
    }

    fn reply(
        &mut self,
        now: Now,
        (token, reply): (RequestId, Reply),
        out: &mut Outbox,
    ) -> Result<(), Close> {
        let throttle_ms = self.throttle_ms(now);
        let (sequence, index) = handler::split_request_id(token);
        let position =
            sequence.checked_sub(self.first_sequence).and_then(|at| usize::try_from(at).ok());
        let Some(pending) = position.and_then(|at| self.pending.get_mut(at)) else { return Ok(()) };
        let ResponseState::Pending(handler) = &mut pending.state else { return Ok(()) };
        let sasl = &mut self.sasl;
        let mut cx =
            RequestContext { peer: &self.peer, header: &pending.header, sasl, sequence, out };
        let status = handler.on_reply(index, reply, &mut cx);
        if !matches!(status, RequestStatus::Pending) {
            pending.state = encode_response(&pending.header, pending.api, status, throttle_ms)?;
            self.buffered_bytes += pending.state.bytes();
        }
        Ok(())
    }

    /// Sends what is ready at the front.
    fn flush(&mut self, out: &mut Outbox) {
        while let Some(InflightRequest { state: ResponseState::Ready(chunks), bytes, .. }) =
            self.pending.front()
        {
            self.pending_bytes -= bytes;
            for chunk in chunks {
                self.buffered_bytes -= chunk.len();
                out.frame(chunk);
            }
            self.pending.pop_front();
            self.first_sequence += 1;
        }
        if self.pending.is_empty() && self.pending.capacity() > 16 {
            self.pending = VecDeque::new();
        }
    }

    fn read(
        &mut self,
        now: Now,
        buffer: &mut bytes::BytesMut,
        out: &mut Outbox,
    ) -> Result<(), Close> {
        while !self.is_full() && !self.draining {
            let next = frame::decode(buffer, &self.limits);
            let Some(frame) = next.map_err(|error| Close::Violation(error.to_string()))? else {
                return Ok(());
            };
            self.active_at = now.instant;
            self.received_request = true;
            let result = self.request(now, frame, out);
            self.flush(out);
            result?;
        }
        Ok(())
    }
}

impl ResponseState {
    fn bytes(&self) -> usize {
        match self {
            Self::Pending(_) => 0,
            Self::Ready(chunks) => chunks.iter().map(Bytes::len).sum(),
        }
    }
}

/// The outcome of a call as bytes; it says for how long the client had better send nothing, where
/// records are moved (KIP-219).
fn encode_response(
    header: &RequestHeader,
    api: ApiKey,
    status: RequestStatus,
    throttle_ms: i32,
) -> Result<ResponseState, Close> {
    let RequestHeader { version, correlation_id, .. } = *header;
    Ok(ResponseState::Ready(match status {
        RequestStatus::Response(mut response) => {
            if let AnyResponse::Produce(body) = &mut *response {
                body.throttle_time_ms = throttle_ms;
            } else if let AnyResponse::Fetch(body) = &mut *response {
                body.throttle_time_ms = throttle_ms;
            }
            response_frame(correlation_id, version, &response)
        }
        RequestStatus::EncodedResponse(body) => {
            response_frame_of(correlation_id, api, version, body)
        }
        RequestStatus::NoResponse => Vec::new(),
        RequestStatus::Close(close) => return Err(close),
        RequestStatus::Pending => {
            debug_assert!(false, "a call that has begun waits as itself");
            Vec::new()
        }
    }))
}

impl Session for KafkaSession {
    fn handle(&mut self, now: Now, input: Input<'_>, out: &mut Outbox) -> Result<(), Close> {
        match input {
            Input::Bytes(buffer) => self.read(now, buffer, out)?,
            Input::Reply(token, reply) => {
                self.active_at = now.instant;
                let result = self.reply(now, (token, reply), out);
                self.flush(out);
                result?;
            }
            Input::Notice(Notice::Draining) => self.draining = true,
            Input::Notice(Notice::Throttled(time)) => {
                self.throttled_until = Some(now.instant + time);
            }
            Input::Timeout => {
                if self.deadline().is_some_and(|deadline| deadline <= now.instant) {
                    return Err(Close::Timeout);
                }
            }
            Input::Notice(Notice::Kicked) => {
                return Err(Close::Rejected("sent away".to_owned()));
            }
            Input::Notice(
                Notice::SessionTakenOver
                | Notice::ConsumerCancelled(_)
                | Notice::PublishingBlocked(_)
                | Notice::PermissionsReduced(_)
                | Notice::PublishDenied(_)
                | Notice::SlowReceiver,
            )
            | Input::Opened
            | Input::Deliveries(_)
            | Input::End => {}
        }
        if self.sasl == SaslState::Failed && self.pending.is_empty() {
            return Err(Close::Rejected("nobody was let in".to_owned()));
        }
        if self.draining && self.pending.is_empty() {
            return Err(Close::Draining);
        }
        if self.is_full() || self.draining {
            out.pause();
        }
        Ok(())
    }

    fn deadline(&self) -> Option<Instant> {
        let timeout = if self.received_request { IDLE_MAX } else { FIRST_REQUEST_TIMEOUT };
        self.pending.is_empty().then(|| self.active_at + timeout)
    }
}
