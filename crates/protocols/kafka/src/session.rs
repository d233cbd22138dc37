//! A Kafka connection: reads frames and sends responses strictly in request order.
//!
//! ```text
//! frame -> header -> body -> handler --requests--> broker
//!                              |                     |
//!       pending: [ pending ][ ready ][ pending ] <---' replies, in any order
//!                    `-- a response is sent after all earlier responses
//! ```
//!
//! Handlers start in the order in which requests arrive, so the produce requests of a connection
//! reach the broker in order. Only [`crate::producer_order`] can hold a batch back. A response that is
//! queued behind a long poll is buffered in encoded form. OffsetCommit first looks up its topics, and
//! later requests are not read until the commit has been submitted. A request for the end of a log
//! is not read until all earlier requests have been answered.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use broker_api::{
    AccessRequest, Authenticate, Close, Credentials, Input, Notice, Now, Outbox, Peer, Reply,
    RequestError, RequestId, Session, SessionStats,
};
use bytes::Bytes;
use kafka_codec::messages::ApiVersionsResponse;
use kafka_codec::{
    AnyResponse, ApiKey, Limits, RequestHeader, Text, frame, header, response_frame,
    response_frame_of,
};
use model::limits::UNAUTHENTICATED_FRAME_BYTES_MAX;

use crate::client_id_quotas::{ClientThrottle, Direction, LOOKUP_ID};
use crate::fetch_session::FetchSession;
use crate::handler::{self, HandlerResult, PendingRequest, RequestContext, RequestStatus};
use crate::producer_order::ProducerOrder;
use crate::read_replica::Redirects;
use crate::sasl::{SaslState, peek_header};
use crate::share_session::ShareSessionsHandle;
use crate::{dispatch, versions};

/// The maximum number of in-flight requests per connection. Reading pauses at the limit.
const PENDING_MAX: usize = 256;
/// The largest capacity that the queue of in-flight requests keeps while it is empty.
const IDLE_CAPACITY_MAX: usize = 16;
/// The maximum number of requests other than Produce that wait for the broker. Reading pauses at
/// the limit, because a request of a few bytes can have a response of many megabytes.
const QUERIES_MAX: usize = 2;
/// The maximum total size of responses queued behind an earlier request. Reading pauses at the
/// limit.
const BUFFERED_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The maximum total size of in-flight requests. Reading pauses at the limit.
const PENDING_BYTES_MAX: usize = 32 * 1024 * 1024;
/// The maximum memory for the decoded array elements of one request.
const ELEMENT_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The time within which a new connection must send a complete request and, if that is
/// required, authenticate.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The time after which an idle connection is closed (Kafka's `connections.max.idle.ms`).
const IDLE_MAX: Duration = Duration::from_secs(600);
/// The time after a Metadata response for which a shutdown keeps the connection open. If librdkafka
/// 2.16 handles that response after the loss of its last broker, it cancels its return to the bootstrap
/// servers (KIP-899), and never finds brokers at other addresses.
const METADATA_LINGER: Duration = Duration::from_millis(250);
/// The longest time for which a connection is still read after records with `acks=0` were refused.
/// The client has sent further records meanwhile, and those that are never read cannot be counted.
const REFUSAL_LINGER: Duration = Duration::from_secs(1);
/// Bodies up to this size are copied out of the read buffer, so that a long-running request does
/// not keep the whole buffer alive.
const DETACHED_MAX: usize = 64 * 1024;
/// Maximum length in bytes at which the client ID is kept for monitoring.
const CLIENT_ID_BYTES_MAX: usize = 255;
/// The id of the request with which a session logs in by its client certificate.
const CERTIFICATE_LOGIN_ID: RequestId = RequestId(LOOKUP_ID.0 - 1);

/// The state of a Kafka client connection.
#[derive(Debug)]
pub struct KafkaSession {
    peer: Peer,
    limits: Limits,
    pending: VecDeque<InflightRequest>,
    /// The sequence number of the first entry of `pending`. It only increases.
    first_sequence: u64,
    buffered_bytes: usize,
    pending_bytes: usize,
    /// The number of requests other than Produce that wait for the broker.
    non_produce_requests: usize,
    /// The time by which the client must have authenticated. `None` if it has, or need not.
    login_deadline: Option<Instant>,
    /// The time of the last complete request or broker reply.
    active_at: Instant,
    received_request: bool,
    /// The client has sent a request that is not part of the handshake.
    is_established: bool,
    draining: bool,
    /// The end of [`METADATA_LINGER`] for the last Metadata response.
    linger_until: Option<Instant>,
    /// The end of [`REFUSAL_LINGER`]. The connection closes earlier if no request is left.
    refused_until: Option<Instant>,
    /// The last read has left a request, or a part of one, in the buffer.
    has_unread_input: bool,
    /// The next request in the buffer waits until `pending` is empty.
    is_next_deferred: bool,
    sasl: SaslState,
    shares: Option<ShareSessionsHandle>,
    /// The time until which the client is throttled.
    throttled_until: Option<Instant>,
    client_throttle: ClientThrottle,
    fetch_session: FetchSession,
    redirects: Redirects,
    producers: ProducerOrder,
    /// The first client ID that the client has sent.
    client_id: Box<str>,
}

#[derive(Debug)]
struct InflightRequest {
    header: RequestHeader,
    api: ApiKey,
    /// The size of the request frame.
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
    /// The encoded response, which is empty if the request has no response.
    Ready(Vec<Bytes>),
}

impl KafkaSession {
    /// Creates the session of a newly accepted connection.
    pub fn new(now: Now, peer: Peer) -> Self {
        let frame_bytes = peer.node.limits.max_request_bytes;
        Self {
            login_deadline: peer.auth_required.then(|| now.instant + FIRST_REQUEST_TIMEOUT),
            peer,
            limits: Limits { frame_bytes, element_bytes: ELEMENT_BYTES_MAX },
            pending: VecDeque::new(),
            first_sequence: 0,
            buffered_bytes: 0,
            pending_bytes: 0,
            non_produce_requests: 0,
            active_at: now.instant,
            received_request: false,
            draining: false,
            linger_until: None,
            refused_until: None,
            has_unread_input: false,
            is_next_deferred: false,
            sasl: SaslState::default(),
            shares: None,
            throttled_until: None,
            client_throttle: ClientThrottle::default(),
            fetch_session: FetchSession::default(),
            redirects: Redirects::default(),
            producers: ProducerOrder::default(),
            client_id: Box::default(),
            is_established: false,
        }
    }

    /// Returns `true` while no further request may be read.
    fn is_full(&self) -> bool {
        matches!(
            self.sasl,
            SaslState::Verifying(_) | SaslState::VerifyingCertificate | SaslState::Failed
        ) || self.pending.back().is_some_and(InflightRequest::blocks_later_requests)
            || (self.is_next_deferred && !self.pending.is_empty())
            || self.pending.len() >= PENDING_MAX
            || self.client_throttle.paused_until.is_some()
            || self.non_produce_requests >= QUERIES_MAX
            || self.buffered_bytes >= BUFFERED_BYTES_MAX
            || self.pending_bytes >= PENDING_BYTES_MAX
    }

    /// Returns the remaining throttle time in milliseconds.
    fn throttle_ms(&self, now: Now) -> i32 {
        let until =
            self.throttled_until.max(self.client_throttle.paused_until).unwrap_or(now.instant);
        let left = until.saturating_duration_since(now.instant).as_millis();
        i32::try_from(left).unwrap_or(i32::MAX)
    }

    /// Keeps the first client id of the connection as its name.
    #[inline]
    fn note_client_id(&mut self, header: &RequestHeader) {
        if self.client_id.is_empty()
            && let Some(id) = header.client_id.as_ref().map(Text::as_str)
        {
            self.client_id = id[..id.floor_char_boundary(CLIENT_ID_BYTES_MAX)].into();
        }
    }

    /// Starts the handler of a request, and gives the request its position among the responses. A
    /// Produce request is also charged to the byte rate of its client id.
    fn start_request(&mut self, now: Now, frame: Bytes, out: &mut Outbox) -> Result<(), Close> {
        let violation = |error: kafka_codec::DecodeError| Close::Violation(error.to_string());
        let bytes = frame.len();
        let header::SplitRequest { header, body } =
            RequestHeader::split(frame).map_err(violation)?;
        self.note_client_id(&header);

        // There is no body if the API or its version is not supported.
        let Some((api, body)) = body else {
            return self.on_unsupported(header);
        };

        self.check_authenticated(api)?;
        let is_handshake_request = SaslState::Initial.allows(api);
        if !is_handshake_request {
            self.is_established = true;
        }

        // The copy lets the read buffer be freed while the request waits.
        let body = if api != ApiKey::Produce && body.len() <= DETACHED_MAX {
            Bytes::copy_from_slice(&body)
        } else {
            body
        };
        let sequence = self.first_sequence + self.pending.len() as u64;
        if api == ApiKey::Produce {
            let client_id = header.client_id.as_ref();
            self.client_throttle.charge_and_report(
                now.instant,
                Direction::Produce,
                bytes,
                client_id,
                out,
            );
        }

        let mut cx = RequestContext {
            peer: &self.peer,
            header: &header,
            sasl: &mut self.sasl,
            fetch_session: &mut self.fetch_session,
            redirects: &mut self.redirects,
            producers: &mut self.producers,
            shares: &mut self.shares,
            now,
            sequence,
            out,
        };
        let started = dispatch::begin(api, body, &self.limits, &mut cx).map_err(violation)?;

        let state = match started {
            HandlerResult::Pending(handler) => {
                if api != ApiKey::Produce {
                    self.non_produce_requests += 1;
                }
                ResponseState::Pending(handler)
            }
            HandlerResult::Complete(status) => {
                if matches!(status, RequestStatus::Refused) {
                    // A Produce with `acks=0` was refused. It has no response, so the client is
                    // told by closing the connection, at this time at the latest.
                    self.refused_until.get_or_insert(now.instant + REFUSAL_LINGER);
                }
                encode_response(&header, api, status, self.throttle_ms(now))?
            }
        };
        self.push(InflightRequest { header, api, bytes, state });
        Ok(())
    }

    /// Handles a request whose API or version is not supported. Only ApiVersions gets a response.
    fn on_unsupported(&mut self, header: RequestHeader) -> Result<(), Close> {
        if header.key == ApiKey::ApiVersions.number() {
            self.respond_in_version_zero(header, &versions::unsupported());
            return Ok(());
        }
        // The response format is unknown, so close the connection, as Kafka does.
        let key = header.key;
        let version = header.version;
        let unknown = format!("unsupported API key {key} or version {version}");
        Err(Close::Violation(unknown))
    }

    /// Rejects a request that must wait until the client has authenticated.
    #[inline]
    fn check_authenticated(&self, api: ApiKey) -> Result<(), Close> {
        if self.peer.auth_required && !self.sasl.allows(api) {
            let reason =
                format!("authentication required: received {api:?} before SASL authentication");
            return Err(Close::Rejected(reason));
        }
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

    /// Passes a broker reply to its handler, and encodes the response if that completes it. A fetch
    /// response is also charged to the byte rate of its client id, and a completed login cancels
    /// the login deadline.
    fn reply(
        &mut self,
        now: Now,
        token: RequestId,
        reply: Reply,
        out: &mut Outbox,
    ) -> Result<(), Close> {
        let throttle_ms = self.throttle_ms(now);

        // A request can complete before all its replies arrive. The late ones are ignored.
        let (sequence, index) = handler::split_request_id(token);
        let position =
            sequence.checked_sub(self.first_sequence).and_then(|at| usize::try_from(at).ok());
        let Some(pending) = position.and_then(|at| self.pending.get_mut(at)) else { return Ok(()) };
        let ResponseState::Pending(handler) = &mut pending.state else { return Ok(()) };

        let mut cx = RequestContext {
            peer: &self.peer,
            header: &pending.header,
            sasl: &mut self.sasl,
            fetch_session: &mut self.fetch_session,
            redirects: &mut self.redirects,
            producers: &mut self.producers,
            shares: &mut self.shares,
            now,
            sequence,
            out,
        };
        let status = handler.on_reply(index, reply, &mut cx);
        if matches!(status, RequestStatus::Refused) {
            // A Produce with `acks=0` was refused, so the connection closes by this time.
            self.refused_until.get_or_insert(now.instant + REFUSAL_LINGER);
        }

        if !matches!(status, RequestStatus::Pending) {
            pending.state = encode_response(&pending.header, pending.api, status, throttle_ms)?;
            self.buffered_bytes += pending.state.bytes();
            if pending.api != ApiKey::Produce {
                self.non_produce_requests -= 1;
            }
            if matches!(pending.api, ApiKey::Fetch | ApiKey::ShareFetch) {
                self.client_throttle.charge_and_report(
                    now.instant,
                    Direction::Fetch,
                    pending.state.bytes(),
                    pending.header.client_id.as_ref(),
                    out,
                );
            }
        }

        if self.sasl == SaslState::Authenticated {
            self.login_deadline = None;
        }
        Ok(())
    }

    /// Fails the batches that must not reach the broker, as their log would.
    fn fail_refused_batches(&mut self, now: Now, out: &mut Outbox) -> Result<(), Close> {
        while let Some(token) = self.producers.take_refused() {
            self.reply(now, token, Reply::Error(RequestError::OutOfOrder), out)?;
        }
        Ok(())
    }

    /// Completes a login by certificate. Kafka has no response for a failure.
    fn on_certificate_login(&mut self, reply: Reply) -> Result<(), Close> {
        if let Reply::Authenticated(_) = reply {
            self.sasl = SaslState::Authenticated;
            self.login_deadline = None;
            return Ok(());
        }
        let error = reply.error();
        Err(Close::Rejected(if *error == RequestError::PermissionDenied {
            "authentication required: the client used neither SASL nor the certificate of an \
             allowed user; see security.certificate_user"
                .to_owned()
        } else {
            format!("authentication by certificate failed: {error}")
        }))
    }

    /// Sends the completed responses at the front of the queue.
    fn flush(&mut self, now: Now, out: &mut Outbox) {
        while let Some(InflightRequest {
            state: ResponseState::Ready(chunks), bytes, api, ..
        }) = self.pending.front()
        {
            if *api == ApiKey::Metadata {
                self.linger_until = Some(now.instant + METADATA_LINGER);
            }
            self.pending_bytes -= bytes;
            for chunk in chunks {
                self.buffered_bytes -= chunk.len();
                out.frame(chunk);
            }
            self.pending.pop_front();
            self.first_sequence += 1;
        }

        if self.pending.is_empty() && self.pending.capacity() > IDLE_CAPACITY_MAX {
            self.pending = VecDeque::new();
        }
    }

    /// Removes the next frame from the buffer. Its size is checked as soon as its prefix arrives.
    fn next_frame(&self, buffer: &mut bytes::BytesMut) -> Result<Option<Bytes>, Close> {
        let (frame_bytes, context) =
            if self.peer.auth_required && self.sasl != SaslState::Authenticated {
                (UNAUTHENTICATED_FRAME_BYTES_MAX, "before authentication")
            } else {
                (self.limits.frame_bytes, "(an eighth of memory.budget, at most 100 MiB)")
            };
        frame::decode(buffer, &Limits { frame_bytes, ..self.limits }).map_err(|error| {
            Close::Violation(format!("{error}; the limit is {frame_bytes} bytes {context}"))
        })
    }

    /// Starts the complete requests in the buffer, until reading must pause.
    fn read(
        &mut self,
        now: Now,
        buffer: &mut bytes::BytesMut,
        out: &mut Outbox,
    ) -> Result<(), Close> {
        while !self.is_full() && !self.draining {
            // A TLS client that skips SASL logs in with its certificate.
            if self.sasl == SaslState::Initial && self.peer.auth_required && self.peer.encrypted {
                let Some((key, client)) = peek_header(buffer) else { return Ok(()) };
                let needs_login =
                    ApiKey::from_number(key).is_some_and(|api| !self.sasl.allows(api));
                if needs_login {
                    // The request stays in the buffer until the broker has replied.
                    self.sasl = SaslState::VerifyingCertificate;
                    let login =
                        Authenticate::new(Credentials::None, Bytes::copy_from_slice(client));
                    out.send_request(CERTIFICATE_LOGIN_ID, AccessRequest::Authenticate(login));
                    return Ok(());
                }
            }

            // Defer a query for the end of a log until the earlier requests are answered, because
            // that end must include their records.
            self.is_next_deferred = !self.pending.is_empty() && asks_for_log_end(buffer);
            if self.is_next_deferred {
                return Ok(());
            }

            let Some(frame) = self.next_frame(buffer)? else { return Ok(()) };
            self.active_at = now.instant;
            self.received_request = true;
            let result = self
                .start_request(now, frame, out)
                .and_then(|()| self.fail_refused_batches(now, out));
            // The completed responses are sent even if the connection then closes.
            self.flush(now, out);
            result?;
        }
        Ok(())
    }

    /// Fails if the connection must now close after a failed login, a refused write or a drain.
    fn check_close(&self, now: Now) -> Result<(), Close> {
        if self.sasl == SaslState::Failed && self.pending.is_empty() {
            return Err(Close::Rejected("authentication failed".to_owned()));
        }

        // A write with acks=0 has no response, so disconnect to make the client refresh its
        // metadata. Its other requests can complete first, until `refused_until`.
        let is_idle = self.pending.is_empty() && !self.has_unread_input;
        if self.refused_until.is_some_and(|until| is_idle || until <= now.instant) {
            return Err(Close::Rejected("a produce request with acks=0 was rejected".to_owned()));
        }

        if self.draining && self.pending.is_empty() && self.linger_until.is_none() {
            return Err(Close::Draining);
        }
        Ok(())
    }
}

/// Returns `true` if the next request in the buffer reports the end of a log. That end must include
/// the records of all earlier responses, or the client concludes that the log was truncated (KIP-320).
fn asks_for_log_end(buffer: &[u8]) -> bool {
    let api = peek_header(buffer).and_then(|(key, _)| ApiKey::from_number(key));
    matches!(api, Some(ApiKey::OffsetForLeaderEpoch | ApiKey::ListOffsets))
}

impl ResponseState {
    fn bytes(&self) -> usize {
        match self {
            Self::Pending(_) => 0,
            Self::Ready(chunks) => chunks.iter().map(Bytes::len).sum(),
        }
    }
}

/// Encodes the result of a handler. Produce and Fetch responses carry the throttle time (KIP-219).
/// The encoding is empty if the request has no response. An error closes the connection.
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
            } else if let AnyResponse::ShareFetch(body) = &mut *response {
                body.throttle_time_ms = throttle_ms;
            }
            response_frame(correlation_id, version, &response)
        }
        RequestStatus::EncodedResponse(body) => {
            response_frame_of(correlation_id, api, version, body)
        }
        RequestStatus::NoResponse | RequestStatus::Refused => Vec::new(),
        RequestStatus::Close(close) => return Err(close),
        RequestStatus::Pending => {
            debug_assert!(false, "a pending request has no response to encode");
            Vec::new()
        }
    }))
}

impl Session for KafkaSession {
    fn handle(&mut self, now: Now, input: Input<'_>, out: &mut Outbox) -> Result<(), Close> {
        // A shutdown keeps the connection open briefly after a Metadata response. End that delay
        // once its time has passed.
        self.linger_until.take_if(|until| *until <= now.instant);
        match input {
            Input::Bytes(buffer) => {
                self.read(now, buffer, out)?;
                self.has_unread_input = !buffer.is_empty();
            }
            Input::Reply(token, reply) if token == LOOKUP_ID => {
                self.client_throttle.on_rates(now.instant, reply);
            }
            Input::Reply(CERTIFICATE_LOGIN_ID, reply) => self.on_certificate_login(reply)?,
            Input::Reply(token, reply) => {
                self.active_at = now.instant;
                let result = self
                    .reply(now, token, reply, out)
                    .and_then(|()| self.fail_refused_batches(now, out));
                // The completed responses are sent even if the connection then closes.
                self.flush(now, out);
                result?;
            }
            Input::Notice(Notice::Draining) => self.draining = true,
            Input::Notice(Notice::Throttled(time)) => {
                self.throttled_until = Some(now.instant + time);
            }
            Input::Timeout => {
                self.client_throttle.paused_until.take_if(|until| *until <= now.instant);
                let is_due = self.deadline().is_some_and(|deadline| deadline <= now.instant);
                // After a refusal, the connection is closed below with that reason.
                if is_due && self.refused_until.is_none() {
                    return Err(Close::Timeout);
                }
            }
            // Clients treat the requests in flight on a closed connection as timed out.
            Input::Notice(Notice::BrokerClosed) => return Err(Close::Draining),
            Input::Notice(Notice::Kicked) => {
                return Err(Close::Rejected("disconnected by the server".to_owned()));
            }
            Input::Notice(
                Notice::SessionTakenOver
                | Notice::ConsumerCancelled(_)
                | Notice::Interest(_)
                | Notice::LinkReopened(_)
                | Notice::Interrupted
                | Notice::LameDuck
                | Notice::BrokersChanged
                | Notice::ReportClient
                | Notice::ShareSuspended
                | Notice::Shard(_)
                | Notice::PublishingBlocked(_)
                | Notice::PermissionsReduced(_)
                | Notice::PublishDenied(_)
                | Notice::SlowReceiver,
            )
            | Input::Opened
            | Input::Deliveries(_) => {}
            Input::End => {
                if let Some(shares) = &self.shares {
                    shares.lock().close_all(out);
                }
            }
        }

        self.check_close(now)?;

        if self.is_full() || self.draining {
            out.pause();
        }
        out.set_queued_bytes(self.buffered_bytes);
        Ok(())
    }

    fn deadline(&self) -> Option<Instant> {
        let timeout = if self.received_request { IDLE_MAX } else { FIRST_REQUEST_TIMEOUT };
        let idle = self.active_at + timeout;
        let timeout = self.pending.is_empty().then(|| self.login_deadline.unwrap_or(idle));
        let linger = if self.draining { self.linger_until } else { None };
        self.refused_until.or(linger).or(self.client_throttle.paused_until).or(timeout)
    }

    fn client(&self) -> Option<broker_api::ClientDescription> {
        self.is_established.then(|| broker_api::ClientDescription::named(&*self.client_id))
    }

    fn stats(&self) -> Option<SessionStats> {
        Some(SessionStats { name: String::from(&*self.client_id), ..SessionStats::default() })
    }

    fn memory(&self) -> usize {
        self.pending_bytes
            + self.client_id.len()
            + self.fetch_session.memory()
            + self.redirects.memory()
            + self.producers.memory()
            + self.shares.as_ref().map_or(0, |shares| shares.lock().memory())
            + self.pending.capacity() * size_of::<InflightRequest>()
    }
}
