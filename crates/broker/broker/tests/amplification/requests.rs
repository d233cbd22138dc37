//! The requests of each case.

use broker_api::{
    AccessRequest, AckLevel, Alter, Append, AttachSession, Authenticate, Binding, ConnId, Consume,
    CoordinatorCommand, Credentials, Declare, Delete, DetachSession, Durability,
    ExchangeDeclaration, Expiry, Handover, HeaderMatch, HeaderMatchMode, OFFSETS_MAX, Operation,
    PartitionOffset, Position, Publish, Pull, PurgeSelector, PurgeStream, PutSessionState,
    QueueDeclaration, QueueRequest, Read, ReadItem, ReadRequest, Reply, Request, Reread, Retention,
    ServiceRequest, SessionRequest, Settle, Settlement, StartPosition, StreamDeclaration,
    StreamRef, StreamRequest, Subscribe, SubscriptionGroup, Tail, Will, WriteRequest,
};
use broker_api::{
    ConsumerConfig, ConsumerName, ConsumerOperation, ConsumerRequest, DeliveryMode, Inbox,
    PullConfig, PullRequest, PushConfig, PutMode,
};
use bytes::{BufMut, Bytes};
use model::filter::Filter;
use model::record::DeliveryGuarantee::{self, AtLeastOnce, AtMostOnce};
use model::record::{Address, Exchange, Header, Record};
use model::render;
use model::subject::{SUBJECT_BYTES_MAX, SUBJECT_LEVELS_MAX};
use security::{Change, User};
use storage::batch::{BuiltBy, EncodedRecord};

use crate::harness::{TestBroker, conn, queues, subscription};

/// The stream, the durable queue and the in-memory queue that exist in every case.
pub const STREAM: &str = "stream";
const DURABLE: &str = "durable";
const TRANSIENT: &str = "transient";
/// An upper bound on the ids of their logs and of the internal logs.
pub const LOGS: u64 = 20;
/// The longest names: an MQTT string less a prefix, an AMQP short string and a Kafka topic.
const STRING: usize = SUBJECT_BYTES_MAX - 512;
const SHORT_STRING: usize = 255;
const TOPIC: usize = 249;
/// The size of an AMQP frame, which limits a table of arguments.
const TABLE: usize = 128 * 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Size {
    Smallest,
    Largest,
}

/// The context in which a case builds one request.
pub struct Step<'a> {
    pub broker: &'a mut TestBroker,
    /// The number of earlier requests.
    pub number: u32,
    pub size: Size,
    /// The number of requests after which the case ends.
    pub limit: u32,
}

type Sent = (ConnId, Request);

/// Returns the bytes as a slice of a larger buffer, as a decoder does. The broker must copy them to
/// keep them.
fn wire(bytes: impl AsRef<[u8]>) -> Bytes {
    let bytes = bytes.as_ref();
    Bytes::from([bytes, &[0; 4096]].concat()).slice(..bytes.len())
}

fn filter(text: impl AsRef<[u8]>) -> Filter {
    Filter::mqtt(&wire(text)).unwrap()
}

fn stream() -> StreamRef {
    StreamRef::Name(wire(STREAM))
}

fn stream_declaration(name: Bytes, partitions: u32) -> StreamDeclaration {
    let retention = Retention::default();
    let durability = Durability::Durable;
    StreamDeclaration {
        name,
        filters: Vec::new(),
        partitions,
        retention,
        durability,
        options: broker_api::StreamOptions::default(),
        dry_run: false,
    }
}

pub fn declare_resources(broker: &mut TestBroker) {
    for declare in [
        Request::Stream(StreamRequest::Declare(Box::new(stream_declaration(wire(STREAM), 1)))),
        Request::Queue(QueueRequest::Declare(Declare::Queue(queues::queue(DURABLE, true)))),
        Request::Queue(QueueRequest::Declare(Declare::Queue(queues::queue(TRANSIENT, false)))),
    ] {
        let reply = broker.request(conn(0), declare);
        assert!(matches!(reply, Some(Reply::Declared(_))), "{reply:?}");
    }
}

impl Step<'_> {
    /// Returns `smallest` or `largest`, according to the size of the run.
    fn pick<T>(&self, smallest: T, largest: T) -> T {
        if self.size == Size::Smallest { smallest } else { largest }
    }

    /// Returns a name that no other request of the run has, of up to `max` bytes.
    fn text(&self, max: usize) -> String {
        let number = self.number.to_string();
        "n".repeat(self.pick(1, max - number.len())) + &number
    }

    fn name(&self, max: usize) -> Bytes {
        wire(self.text(max))
    }

    /// Sends a request that the measured one depends on.
    fn prepare(&mut self, (conn, request): Sent) -> Option<Reply> {
        self.broker.request(conn, request)
    }

    /// Returns the client of the run, which has a durable session.
    fn with_session(&mut self) -> ConnId {
        if self.number == 0 {
            self.broker.attach(conn(2), "session", false, 10);
        }
        conn(2)
    }

    /// Returns a new client, after the previous one has disconnected.
    fn next_client(&mut self) -> ConnId {
        let client = |generation| ConnId { generation, ..conn(4) };
        self.broker.disconnect(client(self.number));
        client(self.number + 1)
    }

    fn message(&self, subject: &str, guarantee: DeliveryGuarantee) -> Publish {
        let to = Address::shared(render::mqtt::parse(&wire(subject)).unwrap());
        let record = Record { value: Some(wire("x")), guarantee, ..Record::default() };
        Publish { ack_level: AckLevel::Stored, ..Publish::new(to, record) }
    }

    /// Returns a message with a one-byte payload, and with as many headers and properties as fit.
    fn rich_message(&self, subject: &str, guarantee: DeliveryGuarantee) -> Publish {
        let mut publish = self.message(subject, guarantee);
        let header = Header { name: wire("h"), value: Some(wire("v")) };
        publish.record.headers = vec![header; self.pick(1, 1024)];
        publish.record.properties_mut().content_type = Some(self.name(STRING));
        publish
    }

    fn enqueue(&self, queue: &str, guarantee: DeliveryGuarantee) -> Sent {
        let to = Address::Queue(wire(queue));
        send(Request::Publish(Publish { to, ..self.rich_message("unused", guarantee) }))
    }

    fn subscription(&self, text: &str) -> Subscribe {
        Subscribe {
            filter: filter(text),
            manual_ack: false,
            ..subscription(self.number, "a", false)
        }
    }

    fn binding(&self, filter: Filter) -> Binding {
        Binding { identity: self.name(TABLE), ..queues::binding(Exchange::SHARED, DURABLE, filter) }
    }

    /// Encodes a request for Kafka's group coordinator, whose body starts with the group id.
    fn group_command(&self, api: i16, version: i16, body: &[u8]) -> Sent {
        let mut command = [api.to_be_bytes(), version.to_be_bytes()].concat();
        for text in ["host", "client", &self.text(1024)] {
            put_string(&mut command, text);
        }
        command.extend(body);
        send(ServiceRequest::Coordinator(CoordinatorCommand {
            coordinator: kafka::GROUP_MODULE.into(),
            key: self.name(1024),
            operation: Operation::Use,
            command: wire(command),
        }))
    }
}

fn put_string(out: &mut Vec<u8>, text: &str) {
    out.put_u16(text.len().try_into().unwrap());
    out.put_slice(text.as_bytes());
}

fn send(request: impl Into<Request>) -> Sent {
    (conn(0), request.into())
}

pub fn client_ids(step: &mut Step<'_>) -> Sent {
    // The driver limits the number of connections.
    step.limit = step.pick(2_000, 20);
    let request = Authenticate::new(Credentials::None, step.name(STRING));
    (conn(step.number), Request::Access(AccessRequest::Authenticate(request)))
}

pub fn select_tenant(step: &mut Step<'_>) -> Sent {
    send(AccessRequest::SelectTenant(step.name(SHORT_STRING)))
}

pub fn watch_placement(_: &mut Step<'_>) -> Sent {
    send(broker_api::ShardRequest::WatchPlacement)
}

pub fn cached_routes(step: &mut Step<'_>) -> Sent {
    send(Request::Publish(step.message(&step.text(STRING), AtMostOnce)))
}

pub fn wide_routes(step: &mut Step<'_>) -> Sent {
    if step.number == 0 {
        (0..step.pick(10, 500)).for_each(|n| step.broker.subscribe(conn(n), 1, "+", false));
    }
    send(Request::Publish(step.message(&step.number.to_string(), AtMostOnce)))
}

pub fn reply_aliases(step: &mut Step<'_>) -> Sent {
    let mut publish = step.message("request", AtMostOnce);
    let properties = publish.record.properties_mut();
    properties.reply_to = Some(step.message(&step.text(STRING), AtMostOnce).to);
    properties.correlation = Some(step.name(STRING));
    send(Request::Publish(publish))
}

pub fn stored_subjects(step: &mut Step<'_>) -> Sent {
    if step.number == 0 {
        step.broker.publish(conn(0), STREAM, "the subject of the other client", AtLeastOnce);
    }
    send(Request::Publish(step.message(&step.text(STRING), AtLeastOnce)))
}

fn retain(mut publish: Publish) -> Sent {
    publish.record.retain = true;
    send(Request::Publish(publish))
}

pub fn retained(step: &mut Step<'_>) -> Sent {
    retain(step.message(&step.text(STRING), AtMostOnce))
}

pub fn retained_properties(step: &mut Step<'_>) -> Sent {
    retain(step.rich_message(&step.number.to_string(), AtMostOnce))
}

pub fn retained_tombstones(step: &mut Step<'_>) -> Sent {
    let mut publish = step.message(&step.text(STRING), AtMostOnce);
    publish.record.value = None;
    retain(publish)
}

pub fn delayed(step: &mut Step<'_>) -> Sent {
    send(Request::Publish(step.rich_message("a", AtLeastOnce).with_delay(1 << 30)))
}

pub fn find_queues(step: &mut Step<'_>) -> Sent {
    send(WriteRequest::FindQueues(Box::new(step.message(&step.text(STRING), AtLeastOnce))))
}

pub fn atomic_publishes(step: &mut Step<'_>) -> Sent {
    if step.number == 0 {
        step.broker.publish(conn(0), STREAM, "the subject of the other client", AtLeastOnce);
    }
    let delayed = step.rich_message("a", AtLeastOnce).with_delay(1 << 30);
    let publishes = vec![step.message(&step.text(STRING), AtLeastOnce), delayed];
    let atomic = broker_api::AtomicPublish { publishes, ..Default::default() };
    send(WriteRequest::PublishAtomic(Box::new(atomic)))
}

pub fn transient_queue(step: &mut Step<'_>) -> Sent {
    step.enqueue(TRANSIENT, AtMostOnce)
}

pub fn durable_queue(step: &mut Step<'_>) -> Sent {
    // A backlog is limited by the disk, and by the level at which publishers are blocked.
    step.limit = step.pick(2_000, 20);
    step.enqueue(DURABLE, AtLeastOnce)
}

pub fn receipts(step: &mut Step<'_>) -> Sent {
    let session_state = Some((wire(step.number.to_be_bytes()), wire("hash")));
    let mut publish = step.message("a", AtMostOnce);
    publish.extras.to_mut().session_state = session_state;
    (step.with_session(), Request::Publish(publish))
}

pub fn system_events(step: &mut Step<'_>) -> Sent {
    send(WriteRequest::PublishSystem(step.message(&step.text(STRING), AtMostOnce)))
}

pub fn producers(step: &mut Step<'_>) -> Sent {
    // A log keeps the state of a few thousand producers.
    step.limit = step.pick(5_000, 50);
    // The record has no key, a value and no headers.
    let mut tail = vec![1];
    let length = step.pick(1, 60_000);
    storage::batch::put_varint(&mut tail, length);
    tail.extend((0..=length).map(|_| 0));
    let mut batch = storage::batch::build(
        [EncodedRecord { offset: 0, timestamp_ms: 0, tail }],
        BuiltBy::Client,
    )
    .to_vec();
    // The producer id is followed by its epoch and the first sequence number.
    batch[43..51].copy_from_slice(&i64::from(step.number).to_be_bytes());
    batch[51..57].fill(0);
    storage::batch::reseal(&mut batch);
    let batch = wire(batch);
    let ack_level = AckLevel::Stored;
    send(WriteRequest::Append(Append {
        transaction: None,
        stream: stream(),
        partition: 0,
        batch,
        ack_level,
    }))
}

pub fn delayed_fetches(step: &mut Step<'_>) -> Sent {
    // A connection has few fetches in flight, so small ones are limited like connections.
    step.limit = step.pick(1_000, 30);
    let item = ReadItem {
        isolation: broker_api::Isolation::Committed,
        stream: stream(),
        partition: 0,
        offset: 0,
        max_bytes: 1,
    };
    let items = vec![item; step.pick(1, 1_000)];
    send(ReadRequest::Batches(Read {
        items,
        min_bytes: 1 << 20,
        max_bytes: 1,
        wait_ms: 1 << 20,
        replicas: None,
    }))
}

pub fn list_offset(step: &mut Step<'_>) -> Sent {
    send(ReadRequest::ListOffset(stream(), 0, Position::Time(step.number.into())))
}

pub fn literal_filters(step: &mut Step<'_>) -> Sent {
    send(SessionRequest::Subscribe(step.subscription(&step.text(STRING))))
}

pub fn deep_filters(step: &mut Step<'_>) -> Sent {
    let levels = format!("/{}", "a".repeat(step.pick(1, 500))).repeat(SUBJECT_LEVELS_MAX - 2);
    send(SessionRequest::Subscribe(step.subscription(&format!("{}{levels}/+", step.number))))
}

pub fn wildcard_shapes(step: &mut Step<'_>) -> Sent {
    let level = |bit: u32| if step.number >> (bit % 16) & 1 == 0 { "a/" } else { "+/" };
    let levels: String = (0..step.pick(16, 127)).map(level).collect();
    send(SessionRequest::Subscribe(step.subscription(&(levels + "+"))))
}

pub fn durable_filters(step: &mut Step<'_>) -> Sent {
    let subscribe = Subscribe { durable: true, ..step.subscription(&step.text(STRING)) };
    (step.with_session(), Request::Session(SessionRequest::Subscribe(subscribe)))
}

pub fn durable_catch_all(step: &mut Step<'_>) -> Sent {
    if step.number == 0 {
        let wide = stream_declaration(wire("wide"), step.pick(1, 256));
        step.prepare(send(StreamRequest::Declare(Box::new(wide))));
    }
    let attach = offline_sessions(step);
    let client = attach.0;
    step.prepare(attach);
    (
        client,
        Request::Session(SessionRequest::Subscribe(Subscribe {
            durable: true,
            ..step.subscription("#")
        })),
    )
}

pub fn exclusive_filters(step: &mut Step<'_>) -> Sent {
    send(SessionRequest::Subscribe(Subscribe {
        exclusive: true,
        ..step.subscription(&step.text(STRING))
    }))
}

pub fn inboxes(step: &mut Step<'_>) -> Sent {
    send(SessionRequest::Subscribe(
        step.subscription(&format!("_INBOX/{:x>22}/+", step.text(STRING))),
    ))
}

pub fn queue_groups(step: &mut Step<'_>) -> Sent {
    let group = Some(SubscriptionGroup::Named(step.name(STRING)));
    send(SessionRequest::Subscribe(Subscribe { group, ..step.subscription("a") }))
}

pub fn shared_subscriptions(step: &mut Step<'_>) -> Sent {
    let group = Some(SubscriptionGroup::Share(step.name(1024)));
    let subscribe = Subscribe { group, durable: true, ..step.subscription(&step.text(1024)) };
    (step.with_session(), Request::Session(SessionRequest::Subscribe(subscribe)))
}

pub fn unsubscribe(step: &mut Step<'_>) -> Sent {
    let subscribe = exclusive_filters(step);
    step.prepare(subscribe);
    send(SessionRequest::Unsubscribe(step.number))
}

pub fn limit_subscription(step: &mut Step<'_>) -> Sent {
    let subscribe = queue_groups(step);
    step.prepare(subscribe);
    send(SessionRequest::LimitSubscription { number: step.number, remaining: 1 })
}

pub fn tail_readers(step: &mut Step<'_>) -> Sent {
    let positions = vec![PartitionOffset { partition: 0, offset: 0 }; step.pick(1, 1_024)];
    let filter = filter(step.text(STRING));
    let from = StartPosition::Offsets(positions);
    send(ReadRequest::Tail(Tail {
        number: step.number,
        stream: stream(),
        filter,
        from,
        known_partitions: None,
    }))
}

pub fn reread(step: &mut Step<'_>) -> Sent {
    let offsets = (0..step.pick(1, 1_000)).collect();
    send(ReadRequest::Reread(Reread { source: 1, offsets }))
}

pub fn offline_sessions(step: &mut Step<'_>) -> Sent {
    let name = step.name(STRING);
    let attach = AttachSession {
        name,
        clean: false,
        expiry: Expiry::After(1 << 30),
        window: 1,
        will: None,
        claim: None,
    };
    (step.next_client(), Request::Session(SessionRequest::Attach(attach)))
}

/// Attaches a new client to a session with a short name, and detaches it.
fn detach(step: &mut Step<'_>, will: Option<Box<Will>>, detach: DetachSession) -> Sent {
    let client = step.next_client();
    let name = wire(step.number.to_string());
    let attach =
        AttachSession { name, clean: false, expiry: Expiry::Never, window: 1, will, claim: None };
    step.limit = step.pick(u32::MAX, 200);
    step.prepare((client, Request::Session(SessionRequest::Attach(attach))));
    (client, Request::Session(SessionRequest::Detach(detach)))
}

pub fn wills(step: &mut Step<'_>) -> Sent {
    let will = Will { delay_ms: 1 << 30, publish: step.rich_message("will", AtLeastOnce) };
    detach(step, Some(Box::new(will)), DetachSession::default())
}

pub fn connected_wills(step: &mut Step<'_>) -> Sent {
    let will =
        Some(Box::new(Will { delay_ms: 0, publish: step.rich_message("will", AtLeastOnce) }));
    let attach = AttachSession {
        name: step.name(16),
        clean: true,
        expiry: Expiry::After(0),
        window: 1,
        will,
        claim: None,
    };
    // Each connection has a guaranteed amount of memory, so the number of connections is limited.
    step.limit = 2_000;
    (step.next_client(), Request::Session(SessionRequest::Attach(attach)))
}

pub fn handovers(step: &mut Step<'_>) -> Sent {
    let bytes = step.pick(64, 256 * 1024);
    let handover = Some(Handover::new(vec![0_u8; bytes].into(), Vec::new()));
    detach(step, None, DetachSession { handover, ..DetachSession::default() })
}

pub fn session_rows(step: &mut Step<'_>) -> Sent {
    let rows = vec![(wire(step.number.to_be_bytes()), Some(step.name(STRING)))];
    (step.with_session(), Request::Session(SessionRequest::PutState(PutSessionState::new(rows))))
}

pub fn requeues(step: &mut Step<'_>) -> Sent {
    let pull = unacknowledged(step);
    let tag = match step.prepare(pull) {
        Some(Reply::Pulled(pulled)) => pulled.and_then(|pulled| pulled.delivery.tag),
        other => panic!("{other:?}"),
    };
    let outcome = Settlement::Requeue;
    send(SessionRequest::Settle(Settle { tags: tag.into_iter().collect(), outcome }))
}

pub fn streams(step: &mut Step<'_>) -> Sent {
    let declaration = stream_declaration(step.name(TOPIC), step.pick(1, 1_024));
    send(StreamRequest::Declare(Box::new(declaration)))
}

pub fn exchanges(step: &mut Step<'_>) -> Sent {
    let name = step.name(SHORT_STRING);
    let arguments = step.name(TABLE);
    let exchange = ExchangeDeclaration { name, arguments, ..queues::exchange("") };
    send(QueueRequest::Declare(Declare::Exchange(exchange)))
}

fn declare_queue(step: &Step<'_>, exclusive: bool) -> Sent {
    let name = step.name(SHORT_STRING);
    let arguments = step.name(TABLE);
    let queue = QueueDeclaration { name, arguments, exclusive, ..queues::queue("", !exclusive) };
    send(QueueRequest::Declare(Declare::Queue(queue)))
}

pub fn durable_queues(step: &mut Step<'_>) -> Sent {
    declare_queue(step, false)
}

pub fn exclusive_queues(step: &mut Step<'_>) -> Sent {
    declare_queue(step, true)
}

pub fn alter(step: &mut Step<'_>) -> Sent {
    let retention =
        Retention { max_age_ms: Some(u64::from(step.number) + 1), ..Retention::default() };
    send(StreamRequest::Alter(Box::new(Alter {
        stream: stream(),
        retention,
        filters: None,
        options: None,
        dry_run: false,
    })))
}

pub fn copy_origins(step: &mut Step<'_>) -> Sent {
    let name = step.name(SHORT_STRING);
    let tokens = ["copies", str::from_utf8(&name).unwrap()];
    let subject = model::subject::Subject::from_tokens(tokens).unwrap();
    let originals = vec![broker_api::Original::Queue(name)];
    send(StreamRequest::InheritDenies(Box::new(broker_api::InheritDenies { subject, originals })))
}

pub fn delete(step: &mut Step<'_>) -> Sent {
    step.prepare(declare_queue(step, false));
    let name = step.name(SHORT_STRING);
    send(QueueRequest::Delete(Delete::Queue { name, if_unused: false, if_empty: false }))
}

pub fn bindings(step: &mut Step<'_>) -> Sent {
    send(QueueRequest::Bind(step.binding(filter(step.text(SHORT_STRING)))))
}

pub fn pattern_bindings(step: &mut Step<'_>) -> Sent {
    let key = format!("{}{}", step.number, ".#.a".repeat(step.pick(1, 60)));
    let binding = step.binding(Filter::amqp(key.as_bytes()).unwrap());
    send(QueueRequest::Bind(Binding { identity: wire(key), ..binding }))
}

pub fn header_bindings(step: &mut Step<'_>) -> Sent {
    let headers = vec![(wire("h"), Some(wire("v"))); step.pick(1, 1_024)];
    let headers = Some(HeaderMatch { mode: HeaderMatchMode::All, headers });
    let identity = wire(step.number.to_string());
    send(QueueRequest::Bind(Binding { headers, identity, ..step.binding(filter("headers")) }))
}

pub fn list_bindings(step: &mut Step<'_>) -> Sent {
    send(QueueRequest::ListBindings(step.binding(filter(step.text(SHORT_STRING)))))
}

pub fn unbind(step: &mut Step<'_>) -> Sent {
    let binding = step.binding(filter(step.text(SHORT_STRING) + "/+"));
    step.prepare(send(QueueRequest::Bind(binding.clone())));
    send(QueueRequest::Unbind(binding))
}

fn describe(step: &Step<'_>, create: bool) -> Sent {
    let name = |n| StreamRef::Name(wire(format!("{}-{n}", step.text(TOPIC - 8))));
    let streams = Some((0..step.pick(1, 20)).map(name).collect());
    send(StreamRequest::Describe { streams, create })
}

pub fn created_streams(step: &mut Step<'_>) -> Sent {
    describe(step, true)
}

pub fn capture_leases(step: &mut Step<'_>) -> Sent {
    describe(step, false)
}

pub fn views(step: &mut Step<'_>) -> Sent {
    if step.number == 0 {
        let filters = vec![filter("viewed/#")];
        let viewed = StreamDeclaration { filters, ..stream_declaration(wire("viewed"), 1) };
        step.prepare(send(StreamRequest::Declare(Box::new(viewed))));
    }
    let name = StreamRef::Name(wire(format!("viewed.{}", step.text(TOPIC - 8))));
    send(StreamRequest::Describe { streams: Some(vec![name]), create: true })
}

pub fn describe_queue(step: &mut Step<'_>) -> Sent {
    send(QueueRequest::Describe(step.name(SHORT_STRING)))
}

pub fn describe_exchange(step: &mut Step<'_>) -> Sent {
    send(QueueRequest::DescribeExchange(step.name(SHORT_STRING)))
}

pub fn stream_metadata(step: &mut Step<'_>) -> Sent {
    let mut declaration = stream_declaration(step.name(20), 1);
    declaration.options.metadata = wire(step.text(broker_api::STREAM_METADATA_BYTES_MAX));
    send(StreamRequest::Declare(Box::new(declaration)))
}

pub fn call_service(step: &mut Step<'_>) -> Sent {
    let service = step.name(20);
    let operation = step.name(SHORT_STRING);
    let call = broker_api::ServiceCall { service, operation, record: Default::default() };
    send(ServiceRequest::Call(Box::new(call)))
}

pub fn api_call(step: &mut Step<'_>) -> Sent {
    send(ReadRequest::ApiCall(broker_api::ApiCall::Admit(Address::Queue(step.name(SHORT_STRING)))))
}

pub fn link_subscriptions(step: &mut Step<'_>) -> Sent {
    let request = if step.number == 0 {
        let name = step.name(SHORT_STRING);
        let markers = filter("$marker/+");
        let cluster = name.clone();
        let private = Exchange::named("private");
        let own_marker = markers.clone();
        let open = broker_api::OpenLeafLink {
            name,
            cluster,
            is_isolated: false,
            private,
            markers,
            own_marker,
        };
        broker_api::LeafLinkRequest::Open(open)
    } else {
        broker_api::LeafLinkRequest::Subscribe(broker_api::LeafLinkSubscribe {
            number: step.number,
            exchange: Exchange::SHARED,
            filter: filter(step.text(SHORT_STRING)),
            group: Some(step.name(SHORT_STRING)),
            weight: 2,
        })
    };
    send(SessionRequest::Link(Box::new(request)))
}

pub fn inspect_streams(step: &mut Step<'_>) -> Sent {
    let subjects = Some((filter(step.text(SHORT_STRING)), 0));
    let detail = broker_api::StreamDetail::Contents { subjects, deleted: true };
    let selector = broker_api::StreamSelector::One(stream(), 0);
    send(ReadRequest::Inspect(broker_api::InspectStreams { selector, detail }))
}

pub fn get_records(step: &mut Step<'_>) -> Sent {
    send(ReadRequest::Records(broker_api::GetRecords {
        stream: stream(),
        partition: 0,
        selector: broker_api::RecordSelector::Last(filter(step.text(SHORT_STRING))),
        batch: None,
        max_bytes: u64::MAX,
        direct: false,
    }))
}

pub fn bookmarks(step: &mut Step<'_>) -> Sent {
    let key = step.name(SHORT_STRING);
    let value = Some(step.name(STRING));
    let partition = broker_api::PartitionRef { stream: stream(), partition: 0 };
    send(WriteRequest::Records(Box::new(broker_api::WriteRecords {
        target: broker_api::WriteTarget::Copy {
            partition,
            end: None,
            origin: broker_api::CopyOrigin::Client,
        },
        records: Vec::new(),
        bookmark: Some(broker_api::Bookmark {
            key,
            value,
            expected_version: None,
            is_on_disk: false,
            entries: Vec::new(),
        }),
    })))
}

pub fn read_bookmark(step: &mut Step<'_>) -> Sent {
    let partition = broker_api::PartitionRef { stream: stream(), partition: 0 };
    let key = step.name(SHORT_STRING);
    send(WriteRequest::ReadBookmark(broker_api::ReadBookmark {
        partition,
        key,
        entries_from: None,
    }))
}

pub fn count_receivers(step: &mut Step<'_>) -> Sent {
    send(ReadRequest::CountReceivers(step.message(&step.text(STRING), AtMostOnce).to))
}

pub fn find_partition(step: &mut Step<'_>) -> Sent {
    let to = step.message(&step.text(STRING), AtMostOnce).to;
    send(WriteRequest::FindPartition(broker_api::FindPartition { to, key: None }))
}

pub fn purge_queue(step: &mut Step<'_>) -> Sent {
    step.prepare(step.enqueue(TRANSIENT, AtMostOnce));
    send(QueueRequest::Purge(wire(TRANSIENT)))
}

pub fn purge_stream(step: &mut Step<'_>) -> Sent {
    step.limit = step.pick(u32::MAX, 10);
    let selector = PurgeSelector::Offsets((0..step.pick(1, OFFSETS_MAX as u64)).collect());
    send(WriteRequest::Purge(PurgeStream { stream: stream(), partition: 0, selector }))
}

pub fn consumers(step: &mut Step<'_>) -> Sent {
    let number = step.number;
    let queue = wire(TRANSIENT);
    let prefetch_ids = vec![1, 2];
    let consume = Consume {
        number,
        queue,
        no_ack: false,
        exclusive: false,
        priority: 0,
        prefetch_ids,
        needs_credit: false,
        selector: None,
    };
    // The largest case spreads the consumers over connections, which have a limit per queue.
    (conn(step.pick(0, number / 1_000)), Request::Queue(QueueRequest::Consume(consume)))
}

pub fn selectors(step: &mut Step<'_>) -> Sent {
    let (conn, mut request) = consumers(step);
    let ids: Vec<_> = (0..step.pick(1, 500)).map(|id| format!("'{id}'")).collect();
    if let Request::Queue(QueueRequest::Consume(consume)) = &mut request {
        consume.selector = Some(format!("JMSCorrelationID IN ({})", ids.join(",")));
    }
    (conn, request)
}

pub fn browse(_: &mut Step<'_>) -> Sent {
    let browse = broker_api::Browse { queue: wire(TRANSIENT), limit: 1, ..Default::default() };
    send(QueueRequest::Browse(Box::new(browse)))
}

pub fn cancel(step: &mut Step<'_>) -> Sent {
    let consume = consumers(step);
    step.prepare(consume);
    send(QueueRequest::Cancel(step.number))
}

pub fn credit(step: &mut Step<'_>) -> Sent {
    let (conn, mut request) = consumers(step);
    if let Request::Queue(QueueRequest::Consume(consume)) = &mut request {
        consume.needs_credit = true;
    }
    step.prepare((conn, request));
    let change = broker_api::CreditChange::Drain;
    (conn, QueueRequest::Credit { number: step.number, change }.into())
}

pub fn prefetch_windows(step: &mut Step<'_>) -> Sent {
    step.limit = 10_000;
    send(QueueRequest::SetPrefetch { prefetch_id: step.number, size: 1 })
}

pub fn unacknowledged(step: &mut Step<'_>) -> Sent {
    step.prepare(step.enqueue(TRANSIENT, AtMostOnce));
    send(QueueRequest::Pull(Pull { queue: wire(TRANSIENT), no_ack: false }))
}

fn to_consumer(name: Bytes, operation: ConsumerOperation) -> Sent {
    let consumer = ConsumerName { stream: wire(STREAM), partition: 0, name };
    send(Request::Consumer(Box::new(ConsumerRequest { consumer, operation })))
}

fn put_consumer(name: Bytes, config: ConsumerConfig) -> Sent {
    to_consumer(name, ConsumerOperation::Put(Box::new(config), PutMode::Create))
}

fn inbox(subject: &str) -> Inbox {
    Inbox { exchange: Exchange::SHARED, subject: render::mqtt::parse(&wire(subject)).unwrap() }
}

pub fn stored_consumers(step: &mut Step<'_>) -> Sent {
    let filters = vec![filter(step.text(4096))];
    let metadata = step.name(TABLE);
    let config = ConsumerConfig { filters, metadata, is_stored: true, ..ConsumerConfig::default() };
    put_consumer(step.name(SHORT_STRING), config)
}

pub fn push_consumers(step: &mut Step<'_>) -> Sent {
    let to = inbox(&step.text(STRING));
    let group = Some(step.name(SHORT_STRING));
    let push = PushConfig { to, group, flow_control: true, heartbeat_ms: None };
    let mode = DeliveryMode::Push(push);
    let inactive_ms = Some(1 << 30);
    put_consumer(
        step.name(SHORT_STRING),
        ConsumerConfig { mode, inactive_ms, ..Default::default() },
    )
}

pub fn waiting_pulls(step: &mut Step<'_>) -> Sent {
    let mode = DeliveryMode::Pull(PullConfig { max_waiting: 65_536, ..PullConfig::default() });
    step.prepare(put_consumer(wire("c"), ConsumerConfig { mode, ..ConsumerConfig::default() }));
    to_consumer(wire("c"), ConsumerOperation::Pull(PullRequest::new(inbox(&step.text(STRING)), 1)))
}

pub fn pending_records(step: &mut Step<'_>) -> Sent {
    if step.number == 0 {
        step.broker.subscribe(conn(1), 1, "inbox", false);
        for _ in 0..500 {
            step.prepare(send(Request::Publish(step.message(STREAM, AtLeastOnce))));
        }
    }
    let name = step.name(SHORT_STRING);
    let config =
        ConsumerConfig { ack_wait_ms: vec![1 << 30], is_stored: true, ..Default::default() };
    step.prepare(put_consumer(name.clone(), config));
    to_consumer(name, ConsumerOperation::Pull(PullRequest::new(inbox("inbox"), 500)))
}

/// Sends OffsetCommit version 2 for a new group without members.
pub fn committed_offsets(step: &mut Step<'_>) -> Sent {
    let mut body = Vec::new();
    let partitions = step.pick(1, 50);
    body.put_i32(-1);
    put_string(&mut body, "");
    body.put_i64(-1);
    body.put_i32(1);
    put_string(&mut body, &step.text(TOPIC));
    body.put_i32(partitions);
    for partition in 0..partitions {
        body.put_i32(partition);
        body.put_i64(0);
        put_string(&mut body, &step.text(4096));
    }
    step.group_command(8, 2, &body)
}

/// Sends JoinGroup version 1 for a new group.
pub fn group_members(step: &mut Step<'_>) -> Sent {
    let mut body = Vec::new();
    let protocols = step.pick(1, 100);
    body.put_i32(600_000);
    body.put_i32(600_000);
    put_string(&mut body, "");
    put_string(&mut body, &step.text(1024));
    body.put_i32(protocols);
    for protocol in 0..protocols {
        put_string(&mut body, &format!("{protocol}{}", step.text(1000)));
        body.put_i32(1);
        body.put_u8(0);
    }
    step.group_command(11, 1, &body)
}

pub fn producer_ids(_: &mut Step<'_>) -> Sent {
    send(ServiceRequest::InitProducerId)
}

pub fn describe_policy(_: &mut Step<'_>) -> Sent {
    send(AccessRequest::DescribePolicy)
}

/// Only administrators can change the policy, so a client leaves nothing but audit events.
pub fn change_policy(step: &mut Step<'_>) -> Sent {
    send(AccessRequest::ChangePolicy(vec![Change::PutUser(User::new(&step.text(SHORT_STRING)))]))
}
