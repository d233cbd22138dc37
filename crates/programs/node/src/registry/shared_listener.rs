//! Two protocols on one listener, of which the first bytes of a connection select one.

use std::time::{Duration, Instant};

use broker_api::{
    AppliedPolicies, ClientDescription, ClientEvent, ClientLabel, Close, ConsumerAdvisory,
    Coordinator, Declare, DeliveryTag, GroupAdmin, Input, Message, Node, Notice, Now, Outbox, Peer,
    Protocol, Publish, Published, RecordOrigin, RequestId, ResourcePolicy, ScheduleRecord, Seed,
    Session, SessionStats, ShardRouting, SlowReceiver,
};
use bytes::Bytes;
use model::record::{Address, Record};
use model::subject::Subject;

/// A protocol, and a second one that serves the connections that begin with its
/// [`Protocol::headers`]. In both, the client must speak first.
///
/// The first protocol supplies the name, the settings and the behavior in a cluster for both.
#[derive(Debug)]
pub struct SharedListener<A, B>(pub A, pub B);

/// Implements methods of [`Protocol`] with those of the first protocol.
macro_rules! from_first {
    ($($method:ident($($argument:ident: $type:ty),*) -> $result:ty;)*) => {
        $(fn $method(&self, $($argument: $type),*) -> $result {
            self.0.$method($($argument),*)
        })*
    };
}

#[deny(clippy::missing_trait_methods, reason = "a default would hide the protocol's own method")]
impl<A: Protocol, B: Protocol> Protocol for SharedListener<A, B> {
    fn open(&self, now: Now, peer: Peer) -> Box<dyn Session> {
        let second = Some((self.1.headers(), self.1.open(now, peer.clone())));
        Box::new(SelectingSession { current: self.0.open(now, peer), second })
    }

    fn routing_headers(&self, message: &Message) -> Option<Vec<(Bytes, Bytes)>> {
        self.1.routing_headers(message).or_else(|| self.0.routing_headers(message))
    }

    fn extra_addresses(&self, message: &Message) -> Vec<Address> {
        let addresses = self.1.extra_addresses(message);
        if addresses.is_empty() { self.0.extra_addresses(message) } else { addresses }
    }

    fn message_fields(&self, record: &Record) -> Vec<(&'static str, String)> {
        [self.0.message_fields(record), self.1.message_fields(record)].concat()
    }

    fn selector_fields(&self, message: &Message) -> Option<broker_api::SelectorFields> {
        self.1.selector_fields(message).or_else(|| self.0.selector_fields(message))
    }

    fn message_group<'a>(&self, message: &'a Message) -> Option<&'a [u8]> {
        self.1.message_group(message).or_else(|| self.0.message_group(message))
    }

    fn counters(&self, node: &Node) -> Vec<broker_api::ProtocolCounter> {
        [self.0.counters(node), self.1.counters(node)].concat()
    }

    from_first! {
        name() -> &'static str;
        port() -> u16;
        headers() -> &'static [&'static [u8]];
        open_websocket(now: Now, peer: Peer) -> Box<dyn Session>;
        open_stream(now: Now, peer: Peer, first: Bytes) -> Box<dyn Session>;
        slow_receiver() -> SlowReceiver;
        survives_failover() -> bool;
        shard_routing() -> ShardRouting;
        tls_first_timeout(node: &Node) -> Option<Duration>;
        detects_tls() -> bool;
        tls_alpn() -> Option<&'static str>;
        subprotocols() -> Option<&'static [&'static str]>;
        alpn() -> Option<&'static str>;
        builtins() -> Vec<Declare>;
        apply_policies(declared: &Declare, matching: &[&ResourcePolicy]) -> Option<AppliedPolicies>;
        inflight_delivery(key: &[u8], value: &[u8]) -> Option<DeliveryTag>;
        envelope_size(message: &Message, unix_ms: i64) -> Option<usize>;
        never_expires(record: &Record) -> bool;
        republished(origin: &RecordOrigin<'_>, record: &Record) -> Option<Record>;
        consumer_advisory(event: &ConsumerAdvisory, id: [u8; 16], unix_ms: i64) -> Option<Publish>;
        client_event(event: &ClientEvent) -> Option<Publish>;
        birth_certificate(birth: &Message) -> Option<Publish>;
        schedule(subject: &Subject, record: &Record) -> Option<ScheduleRecord>;
        group_admin() -> Option<Box<dyn GroupAdmin>>;
        coordinators(seed: Seed) -> Vec<Box<dyn Coordinator>>;
    }
}

type Headers = &'static [&'static [u8]];

/// The session of a connection to a [`SharedListener`].
struct SelectingSession {
    current: Box<dyn Session>,
    /// The session of the second protocol, until the first bytes have decided.
    second: Option<(Headers, Box<dyn Session>)>,
}

#[deny(clippy::missing_trait_methods, reason = "a default would hide the session's own method")]
impl Session for SelectingSession {
    fn handle(&mut self, now: Now, input: Input<'_>, out: &mut Outbox) -> Result<(), Close> {
        // `second` has the other protocol's session and the headers that select it. It is `None`
        // once the protocol is chosen.
        let Some((headers, second)) = &mut self.second else {
            return self.current.handle(now, input, out);
        };

        // The first bytes select the protocol. Its session becomes `current`, and the other one is
        // dropped.
        if let Input::Bytes(bytes) = &input {
            if headers.iter().any(|header| bytes.starts_with(header)) {
                std::mem::swap(&mut self.current, second);
            } else if headers.iter().any(|header| header.starts_with(bytes)) {
                // The bytes are only the start of a header, so the decision needs more of them.
                return Ok(());
            }
            self.second = None;
            return self.current.handle(now, input, out);
        }

        if let Input::Notice(notice @ Notice::PublishingBlocked(_)) = &input {
            // The driver does not repeat this notice, so both sessions must remember it.
            second.handle(now, Input::Notice(notice.clone()), out)?;
        } else if matches!(input, Input::Opened) {
            second.handle(now, Input::Opened, out)?;
        }

        self.current.handle(now, input, out)
    }

    fn on_published(
        &mut self,
        now: Now,
        replies: &[(RequestId, Published)],
        out: &mut Outbox,
    ) -> Result<(), Close> {
        self.current.on_published(now, replies, out)
    }

    fn set_label(&mut self, label: &ClientLabel) {
        self.current.set_label(label);
    }

    fn deadline(&self) -> Option<Instant> {
        self.current.deadline()
    }

    fn on_read_delayed(&mut self, now: Now) {
        self.current.on_read_delayed(now);
    }

    fn memory(&self) -> usize {
        self.current.memory()
    }

    fn close_reason(&self) -> Option<Close> {
        self.current.close_reason()
    }

    fn stats(&self) -> Option<SessionStats> {
        self.current.stats()
    }

    fn client(&self) -> Option<ClientDescription> {
        self.current.client()
    }
}
