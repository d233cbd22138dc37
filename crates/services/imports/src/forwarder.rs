//! The task of one import. It has a local client in each of the two tenants, whose grants cover only
//! the subjects of the import, so the broker authorizes every message on both sides.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use broker_api::{
    AckLevel, Message, Node, Notice, Now, Publish, ReadRequest, Reply, Request, RequestError,
    SessionRequest, Subscribe,
};
use driver::read_clocks;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use jetstream::{ErrorCode, PublishAck};
use model::filter::{Filter, FilterToken};
use model::record::{Address, Exchange, Record};
use model::subject::Subject;
use nats::imports::Converter;
use security::{Identity, TenantName};
use service::{LocalClient, LocalEvent, MemoryCharge, PendingReply, ServiceContext};

use crate::backlog::Backlog;
use crate::resolve::Route;
use crate::responses::PendingRequests;
use crate::rules::{Kind, ResponseType};
use crate::status::{DropCause, ImportEntry};

/// The number of messages after which the task yields.
const BATCH: usize = 64;
/// Maximum size of the messages of one import that the broker has yet to confirm.
const IN_FLIGHT_BYTES_MAX: usize = 4 << 20;
/// The approximate memory of a request to the broker, without its record.
const STEP_BYTES: usize = 1024;
/// The interval at which expired requests are removed.
const EXPIRE_INTERVAL: Duration = Duration::from_secs(1);
/// The grant for responses. Any other reply address needs the permission of the requester.
const REPLY_GRANT: &str = "allow publish subject _INBOX*/**";

/// A message with a reply address.
#[derive(Debug)]
struct Requester {
    /// The address that it was published to.
    asked: Address,
    reply_to: Address,
    wants_no_responders: bool,
    /// Its number in [`PendingRequests`], if the import is a service.
    number: Option<u64>,
    /// The error for a capturing stream's acknowledgement, if the headers are invalid.
    invalid: Option<&'static ErrorCode>,
}

/// What a reply of the broker belongs to.
#[derive(Debug)]
enum Step {
    /// The copy of a message.
    Message,
    /// The copy of a request, with its address.
    Request(Box<Requester>, Address),
    /// A response to the request with this number.
    Response(u64),
    /// The number of receivers in the destination, including a capturing stream.
    DestinationCount(Box<Requester>),
    /// The number of receivers in the source, including this import.
    SourceCount(Box<Requester>),
}

type Outcome = Result<Reply, RequestError>;

/// A request in flight that the broker has answered.
struct Completion {
    step: Step,
    /// The memory that was charged for the request.
    bytes: usize,
    outcome: Outcome,
}

/// The connected state of an import.
pub(crate) struct Forwarder {
    entry: Arc<ImportEntry>,
    route: Route,
    converter: Converter,
    source: LocalClient,
    destination: LocalClient,
    messages: Arc<Backlog>,
    responses: Arc<Backlog>,
    requests: PendingRequests,
    in_flight: FuturesUnordered<BoxFuture<'static, Completion>>,
    in_flight_memory: MemoryCharge,
    now: Now,
}

impl Forwarder {
    /// Connects and subscribes. Returns `None` if a tenant does not exist or is unavailable.
    pub(crate) async fn connect(
        context: &ServiceContext,
        node: &Arc<Node>,
        entry: &Arc<ImportEntry>,
    ) -> Option<Self> {
        let import = &entry.import;
        let route = entry.route.as_ref().ok()?;
        let mapping = &route.mapping;

        let charge = || context.memory(&import.tenant);
        let messages = Arc::new(Backlog::new(entry.clone(), charge()?));
        let responses = Arc::new(Backlog::new(entry.clone(), charge()?));
        let requests = PendingRequests::new(entry.clone(), route.response_threshold, charge()?)?;
        let in_flight_memory = charge()?;

        let connect = |tenant: &TenantName, grants: &[String]| {
            // An inbox is readable only by its user, so no two imports have the same user.
            let user = format!("import {:?} of {:?}", import.name, import.tenant);
            let grants = grants.iter().filter_map(|grant| grant.parse().ok()).collect();
            let identity = Identity { grants, ..service::privileged_identity(&user) };
            context.connect_from_meta_shard(tenant, identity)
        };
        let (from, to) = import.source_and_destination();
        let destination = connect(to, &[grant("publish,consume", &mapping.destination)])?;
        let source = connect(from, &[grant("consume", &mapping.source), REPLY_GRANT.to_owned()])?;
        // Deliveries go directly into the two backlogs, from which this task takes them.
        source.divert_deliveries(messages.clone());
        destination.divert_deliveries(responses.clone());

        let converter = Converter::new(node.clone(), import.account_name());
        if import.kind == Kind::Service {
            let inbox = subscribe(0, Exchange::SHARED, requests.filter()?);
            destination.request(inbox).await.ok()?;
        }
        for (number, (exchange, filter)) in (0..).zip(converter.subscriptions(&mapping.source)) {
            source.request(subscribe(number, exchange, filter)).await.ok()?;
        }

        entry.is_active.store(true, Ordering::Relaxed);
        Some(Self {
            entry: entry.clone(),
            route: route.clone(),
            converter,
            source,
            destination,
            messages,
            responses,
            requests,
            in_flight: FuturesUnordered::new(),
            in_flight_memory,
            now: read_clocks(),
        })
    }

    /// Forwards messages until the broker ends one of the clients.
    pub(crate) async fn run(mut self) {
        let mut expiry = tokio::time::interval(EXPIRE_INTERVAL);
        expiry.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let has_room = self.has_room();
            tokio::select! {
                event = self.source.next() => if ends_client(&event) { return },
                event = self.destination.next() => if ends_client(&event) { return },
                Some(done) = self.in_flight.next() => self.on_done(done),
                () = self.messages.ready(), if has_room => {}
                () = self.responses.ready(), if has_room => {}
                _ = expiry.tick(), if !self.requests.is_empty() => {
                    self.requests.expire(read_clocks().instant);
                }
            }

            self.now = read_clocks();
            self.run_batch();
            tokio::task::yield_now().await;
        }
    }

    fn has_room(&self) -> bool {
        self.in_flight_memory.bytes() < IN_FLIGHT_BYTES_MAX
    }

    /// Handles the replies and messages that are ready.
    fn run_batch(&mut self) {
        for _ in 0..BATCH {
            if let Some(Some(done)) = self.in_flight.next().now_or_never() {
                self.on_done(done);
            } else if !self.has_room() {
                return;
            } else if let Some(response) = self.responses.pop() {
                self.on_response(&response);
            } else if let Some(message) = self.messages.pop() {
                self.on_message(&message);
            } else {
                return;
            }
        }
    }

    /// Publishes the copy of a message or a request in the destination.
    fn on_message(&mut self, message: &Message) {
        let Some(subject) =
            message.subject().and_then(|original| self.route.mapping.apply(original))
        else {
            self.entry.count_drops(DropCause::Rejected, 1, "its new subject is too long");
            return;
        };
        let properties = message.record.properties.as_deref();
        let requester = self.converter.response_address(message).map(|reply_to| Requester {
            asked: message.address.clone(),
            reply_to,
            wants_no_responders: properties
                .is_some_and(|properties| properties.wants_no_responders),
            number: None,
            invalid: None,
        });

        if self.entry.import.kind == Kind::Stream {
            // A stream returns no responses, so keep a requester only to report "no responders".
            let requester = requester.filter(|requester| requester.wants_no_responders);
            let publish = self.converter.stream_message(message, subject, self.now);
            self.publish_in_destination(publish, requester);
        } else {
            self.forward_request(message, subject, requester);
        }
    }

    /// Publishes the copy of a request to a service, and notes where its responses must go.
    fn forward_request(
        &mut self,
        message: &Message,
        subject: Subject,
        mut requester: Option<Requester>,
    ) {
        let (mut publish, invalid) = self.converter.request(message, subject, self.now);
        if let Some(requester) = &mut requester {
            let added = self.requests.insert(requester.reply_to.clone(), self.now.instant);
            let Some((number, inbox)) = added else {
                self.entry.count_drops(DropCause::Overload, 1, "the memory is full");
                return;
            };
            requester.number = Some(number);
            requester.invalid = invalid;

            // Responses go to this import's inbox, and `on_response` passes them on.
            let properties = publish.record.properties_mut();
            properties.reply_to = Some(Address::Subject(Exchange::SHARED, inbox));
            properties.wants_no_responders = requester.wants_no_responders;
            // A stream that captures the request responds with its acknowledgement.
            if self.converter.node().stream_api {
                publish.ack_level = AckLevel::Captured;
            }
        }
        self.publish_in_destination(publish, requester);
    }

    fn publish_in_destination(&mut self, publish: Publish, requester: Option<Requester>) {
        let step = match requester {
            Some(requester) => Step::Request(Box::new(requester), publish.to.clone()),
            None => Step::Message,
        };
        self.entry.messages.fetch_add(1, Ordering::Relaxed);
        let bytes = publish.record.size();
        let reply = self.destination.send(Request::Publish(publish));
        self.track(step, bytes, reply);
    }

    fn on_response(&mut self, message: &Message) {
        let number = message.subject().and_then(|subject| self.requests.number_of(subject));
        let record = self.converter.response(message, self.now);
        // No request has the number 0, so a response with an invalid subject counts as late.
        self.respond(number.unwrap_or_default(), record);
    }

    /// Publishes a response to the request with this number.
    fn respond(&mut self, number: u64, record: Record) {
        let is_empty = record.size() == 0 && record.properties.is_none();
        let is_last = is_empty || self.route.response_type == ResponseType::Singleton;
        let Some(to) = self.requests.answer(number, is_last, self.now.instant) else {
            self.entry.count_drops(DropCause::Late, 1, "no request waits for the response");
            return;
        };
        self.entry.responses.fetch_add(1, Ordering::Relaxed);
        self.publish_in_source(Step::Response(number), to, record);
    }

    fn publish_in_source(&mut self, step: Step, to: Address, record: Record) {
        let bytes = record.size();
        let reply = self.source.send(Request::Publish(Publish::new(to, record)));
        self.track(step, bytes, reply);
    }

    /// Handles the broker's reply now if it has arrived, and otherwise when it does.
    fn track(&mut self, step: Step, bytes: usize, mut reply: PendingReply) {
        if let Some(outcome) = (&mut reply).now_or_never() {
            self.on_reply(step, outcome);
            return;
        }
        let bytes = bytes + STEP_BYTES;
        self.in_flight_memory.set(self.in_flight_memory.bytes() + bytes);
        self.in_flight.push(reply.map(move |outcome| Completion { step, bytes, outcome }).boxed());
    }

    fn on_done(&mut self, Completion { step, bytes, outcome }: Completion) {
        self.in_flight_memory.release(bytes);
        self.now = read_clocks();
        self.on_reply(step, outcome);
    }

    /// Continues after the broker has replied to `step`. A "no responders" status takes two checks:
    /// the destination tenant has no receiver, and the source tenant has only this import.
    fn on_reply(&mut self, step: Step, outcome: Outcome) {
        let reply = outcome.unwrap_or_else(Reply::Error);
        // The number of receivers, unless the request has failed.
        let matched =
            if let Reply::Published(published) = &reply { Some(published.matched) } else { None };

        match step {
            Step::Message => self.count_error(&reply),
            Step::Request(requester, to) => self.on_request_routed(requester, to, &reply, matched),
            Step::Response(number) => {
                self.count_error(&reply);
                // The requester no longer listens, so further responses have no receiver either.
                if matched == Some(0) {
                    self.requests.remove(number);
                }
            }
            Step::DestinationCount(requester) if matched == Some(0) => {
                self.request_source_count(requester)
            }
            // Report "no responders" only if this import is the sole receiver in the requester's
            // tenant, because any other one can still respond.
            Step::SourceCount(requester) if matched == Some(1) => {
                let status = self.converter.no_responders(&requester.asked, self.now);
                self.publish_in_source(Step::Message, requester.reply_to, status);
            }
            Step::DestinationCount(_) | Step::SourceCount(_) => {}
        }
    }

    /// Continues after the copy of a request was published. If a stream has stored it, the
    /// requester gets the JetStream acknowledgement. If nobody has got it, the checks for "no
    /// responders" start. `receivers` is `None` if the reply has no count, as after a failure.
    fn on_request_routed(
        &mut self,
        requester: Box<Requester>,
        to: Address,
        reply: &Reply,
        receivers: Option<u32>,
    ) {
        // The import of a stream does not number its requests, because it returns no responses.
        let Some(number) = requester.number else {
            self.count_error(reply);
            if receivers == Some(0) {
                let reply = self.destination.send(ReadRequest::CountReceivers(to));
                let message_bytes = 0;
                self.track(Step::DestinationCount(requester), message_bytes, reply);
            }
            return;
        };

        match PublishAck::new(reply, requester.invalid, self.converter.node()) {
            PublishAck::Json(ack) => {
                self.respond(number, Record { value: Some(ack), ..Record::default() });
            }
            // No stream has stored the request and no subscriber has got it, so no response
            // follows.
            PublishAck::NotCaptured if receivers.is_none_or(|count| count == 0) => {
                self.count_error(reply);
                self.requests.remove(number);
                if receivers == Some(0) && requester.wants_no_responders {
                    self.request_source_count(requester);
                }
            }
            PublishAck::NotCaptured | PublishAck::Silent => {}
        }
    }

    /// Counts the receivers of a request in the requester's own tenant.
    fn request_source_count(&mut self, requester: Box<Requester>) {
        let reply = self.source.send(ReadRequest::CountReceivers(requester.asked.clone()));
        self.track(Step::SourceCount(requester), 0, reply);
    }

    fn count_error(&self, reply: &Reply) {
        if let Reply::Error(error) = reply {
            self.entry.count_drops(DropCause::Rejected, 1, &error.to_string());
        }
    }
}

impl Drop for Forwarder {
    fn drop(&mut self) {
        self.entry.is_active.store(false, Ordering::Relaxed);
        self.entry.pending.store(0, Ordering::Relaxed);
    }
}

fn ends_client(event: &LocalEvent) -> bool {
    matches!(
        event,
        LocalEvent::Notice(Notice::BrokerClosed | Notice::Kicked | Notice::ConsumerCancelled(_))
    )
}

fn subscribe(number: u32, exchange: Exchange, filter: Filter) -> Request {
    Request::Session(SessionRequest::Subscribe(Subscribe {
        // A response is never taken for a new message.
        no_local: true,
        ..Subscribe::live(number, exchange, filter)
    }))
}

/// Returns the text of a grant for the subjects of a filter.
fn grant(actions: &str, filter: &Filter) -> String {
    let tokens = filter.tokens().map(|token| match token {
        FilterToken::Literal(name) => {
            let pattern = security::Pattern::literal(&String::from_utf8_lossy(name));
            pattern.map_or_else(|_| "*".to_owned(), String::from)
        }
        FilterToken::One => "*".to_owned(),
        FilterToken::TailZero | FilterToken::TailOne | FilterToken::AnyZero => "**".to_owned(),
    });
    format!("allow {actions} subject {}", tokens.collect::<Vec<_>>().join("/"))
}
