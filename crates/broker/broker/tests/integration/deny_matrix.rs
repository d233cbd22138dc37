//! The deny matrix of the broker API (ADR 110): every request, on every kind of stream and queue,
//! with all grants, with a deny, and with a missing grant.

use broker::AuditKind;
use broker_api::{
    AccessRequest, AckLevel, AddPartitions, Alter, ApiCall, Append, AtomicPublish, Consume,
    ConsumerConfig, ConsumerOperation, CopyOrigin, Declare, Delete, FindPartition, GetRecords,
    InspectStreams, Isolation, MovePartition, PartitionRef, Position, Publish, Pull, PurgeSelector,
    PurgeStream, PutMode, QueueDeclaration, QueueOptions, QueueRequest, Read, ReadBookmark,
    ReadItem, ReadRequest, RecordSelector, Reply, Request, Retention, ServiceRequest,
    SessionRequest, StartPosition, StreamDeclaration, StreamDetail, StreamOptions, StreamRequest,
    StreamSelector, StreamSource, StreamSources, Tail, ViewDeclaration, WriteRecords, WriteRequest,
    WriteTarget,
};
use model::filter::Filter;
use model::record::{Address, DeliveryGuarantee, Exchange};

use crate::authorization::{bytes, is_permission_denied, name, put_user, setup_as_ada, stream};
use crate::harness::queues::{binding, queue};
use crate::harness::{TestBroker, conn, message, subscription};
use crate::shared_consumers::request_for;

/// The names of the streams and views, and whether grants for subjects cover their records.
const STREAMS: [(&str, bool); 8] = [
    ("wide", true),
    ("single", true),
    ("wide.x", true),
    ("named", true),
    ("mirror", true),
    ("log", false),
    ("logcopy", false),
    ("mq9.mail", false),
];
const QUEUES: [&str; 4] = ["transient", "durable", "quorum", "log"];
const KINDS: [&str; 6] = ["subject", "stream", "queue", "exchange", "group", "admin"];

/// The action and the kind of resource that a request needs, and the request for a resource.
type Row = (&'static str, &'static str, fn(&'static str) -> Request);

/// Defines the rows. A request that is neither a row nor exempt does not compile.
macro_rules! matrix {
    (exempt: $exempt:pat, $($pattern:pat => $action:ident $kind:ident, $make:expr;)*) => {
        fn rows() -> Vec<Row> {
            let pattern_of = |request: Request| match request {
                $($pattern => stringify!($pattern),)*
                $exempt => "exempt",
            };
            vec![$({
                let row: Row = (stringify!($action), stringify!($kind), |it| $make(it).into());
                assert_eq!(pattern_of(row.2("x")), stringify!($pattern));
                row
            }),*]
        }
    };
}

matrix! {
    // The first group concerns only the connection or originates in the server. The second names no
    // stream or queue, and has its tests in `authorization`, `denies` and the suites of the services.
    exempt:
        Request::Access(AccessRequest::Authenticate(_) | AccessRequest::SelectTenant(_))
        | Request::Session(SessionRequest::Detach(_) | SessionRequest::PutState(_))
        | Request::Session(SessionRequest::Unsubscribe(_) | SessionRequest::Settle(_))
        | Request::Session(SessionRequest::LimitSubscription { .. } | SessionRequest::Report(_))
        | Request::Queue(QueueRequest::Cancel(_) | QueueRequest::SetPrefetch { .. } | QueueRequest::Credit { .. })
        | Request::Read(ReadRequest::Reread(_) | ReadRequest::ApiCall(ApiCall::Count { .. }))
        | Request::Write(WriteRequest::PublishSystem(_))
        | Request::Service(ServiceRequest::InitProducerId)
        | Request::Shard(_)

        | Request::Stream(StreamRequest::ListMoves)
        | Request::Read(ReadRequest::ApiCall(ApiCall::Admit(_) | ApiCall::Attempt(..)))
        | Request::Session(SessionRequest::Attach(_) | SessionRequest::Link(_))
        | Request::Service(ServiceRequest::Coordinator(_) | ServiceRequest::Call(_)),

    Request::Publish(_) => publish queue, |it| Request::Publish(to_queue(it));
    Request::Write(WriteRequest::PublishAtomic(_)) => publish queue, atomic;
    Request::Write(WriteRequest::FindQueues(_)) => publish queue,
        |it| WriteRequest::FindQueues(to_queue(it).into());
    Request::Write(WriteRequest::FindPartition(_)) => publish subject,
        |it| WriteRequest::FindPartition(FindPartition { to: to_subject(it).to, key: None });
    Request::Write(WriteRequest::Append(_)) => publish stream, append;
    Request::Write(WriteRequest::Records(_)) => publish stream, copy;
    Request::Write(WriteRequest::ReadBookmark(_)) => publish stream, bookmark;
    Request::Write(WriteRequest::Purge(_)) => purge stream, purge;
    Request::Read(ReadRequest::CountReceivers(_)) => consume subject,
        |it| ReadRequest::CountReceivers(to_subject(it).to);
    Request::Read(ReadRequest::Batches(_)) => consume stream, fetch;
    Request::Read(ReadRequest::Tail(_)) => consume stream, tail;
    Request::Read(ReadRequest::Records(_)) => consume stream, |it| ReadRequest::Records(get(it));
    Request::Read(ReadRequest::ApiCall(ApiCall::Get(..))) => consume stream,
        |it| ReadRequest::ApiCall(ApiCall::Get(to_subject("api").to, get(it)));
    Request::Read(ReadRequest::Inspect(_)) => consume stream, list_subjects;
    Request::Read(ReadRequest::ListOffset(..)) => describe stream,
        |it| ReadRequest::ListOffset(name(it), 0, Position::Latest);
    Request::Consumer(_) => consume stream, consumer;
    Request::Stream(StreamRequest::Declare(_)) => create stream,
        |it| StreamRequest::Declare(Box::new(stream(it)));
    Request::Stream(StreamRequest::DeclareView(_)) => create stream, view;
    Request::Stream(StreamRequest::AddPartitions(_)) => alter stream, add_partitions;
    Request::Stream(StreamRequest::Move(_)) => alter stream,
        |it| StreamRequest::Move(MovePartition { stream: bytes(it), partition: 0, to: None });
    Request::Stream(StreamRequest::Alter(_)) => alter stream, alter;
    Request::Stream(StreamRequest::Delete(_)) => delete stream, |it| StreamRequest::Delete(name(it));
    Request::Stream(StreamRequest::InheritDenies(_)) => publish subject, inherit_denies;
    Request::Stream(StreamRequest::Describe { .. }) => describe stream, describe;
    Request::Session(SessionRequest::Subscribe(_)) => consume subject,
        |it| SessionRequest::Subscribe(subscription(1, it, false));
    Request::Queue(QueueRequest::Declare(_)) => create queue,
        |it| QueueRequest::Declare(Declare::Queue(queue(it, true)));
    Request::Queue(QueueRequest::Delete(_)) => delete queue, delete_queue;
    Request::Queue(QueueRequest::Bind(_)) => publish queue,
        |it| QueueRequest::Bind(binding(Exchange::SHARED, it, filter("other")));
    Request::Queue(QueueRequest::ListBindings(_)) => publish queue,
        |it| QueueRequest::ListBindings(binding(Exchange::SHARED, it, filter("other")));
    Request::Queue(QueueRequest::Unbind(_)) => publish queue,
        |it| QueueRequest::Unbind(binding(Exchange::SHARED, it, filter("other")));
    Request::Queue(QueueRequest::Describe(_)) => describe queue, |it| QueueRequest::Describe(bytes(it));
    Request::Queue(QueueRequest::DescribeExchange(_)) => describe exchange,
        |it| QueueRequest::DescribeExchange(bytes(it));
    Request::Queue(QueueRequest::Purge(_)) => purge queue, |it| QueueRequest::Purge(bytes(it));
    Request::Queue(QueueRequest::Consume(_)) => consume queue, consume;
    Request::Queue(QueueRequest::Browse(_)) => consume queue,
        |it| QueueRequest::Browse(Box::new(broker_api::Browse { queue: bytes(it), ..Default::default() }));
    Request::Queue(QueueRequest::Pull(_)) => consume queue,
        |it| QueueRequest::Pull(Pull { queue: bytes(it), no_ack: true });
    Request::Access(AccessRequest::DescribePolicy) => describe admin, |_| AccessRequest::DescribePolicy;
    Request::Access(AccessRequest::ChangePolicy(_)) => alter admin,
        |_| AccessRequest::ChangePolicy(Vec::new());
}

fn filter(text: &'static str) -> Filter {
    Filter::mqtt(&bytes(text)).unwrap()
}

fn to_subject(subject: &str) -> Publish {
    message(subject, "x", DeliveryGuarantee::AtMostOnce)
}

fn to_queue(queue: &'static str) -> Publish {
    Publish { to: Address::Queue(bytes(queue)), ..to_subject("unused") }
}

fn inherit_denies(subject: &'static str) -> StreamRequest {
    let subject = filter(subject).as_literal().unwrap();
    StreamRequest::InheritDenies(broker_api::InheritDenies { subject, originals: vec![] }.into())
}

fn atomic(queue: &'static str) -> WriteRequest {
    let publishes = vec![to_queue(queue)];
    WriteRequest::PublishAtomic(
        AtomicPublish { publishes, queues: vec![], settlements: vec![] }.into(),
    )
}

fn append(stream: &'static str) -> WriteRequest {
    let stream = name(stream);
    let batch = bytes("");
    let ack_level = AckLevel::Stored;
    WriteRequest::Append(Append { stream, partition: 0, batch, transaction: None, ack_level })
}

fn copy(stream: &'static str) -> WriteRequest {
    let partition = PartitionRef { stream: name(stream), partition: 0 };
    let target = WriteTarget::Copy { partition, end: None, origin: CopyOrigin::Client };
    WriteRequest::Records(WriteRecords { target, records: Vec::new(), bookmark: None }.into())
}

fn bookmark(stream: &'static str) -> WriteRequest {
    let partition = PartitionRef { stream: name(stream), partition: 0 };
    WriteRequest::ReadBookmark(ReadBookmark { partition, key: bytes("key"), entries_from: None })
}

fn purge(stream: &'static str) -> WriteRequest {
    let selector = PurgeSelector::Below(None);
    WriteRequest::Purge(PurgeStream { stream: name(stream), partition: 0, selector })
}

fn fetch(stream: &'static str) -> ReadRequest {
    let stream = name(stream);
    let isolation = Isolation::Committed;
    let item = ReadItem { stream, partition: 0, offset: 0, isolation, max_bytes: 1 };
    ReadRequest::Batches(Read {
        items: vec![item],
        min_bytes: 0,
        max_bytes: 1,
        wait_ms: 0,
        replicas: None,
    })
}

fn tail(stream: &'static str) -> ReadRequest {
    let stream = name(stream);
    let filter = filter("wide/x");
    let from = StartPosition::First;
    ReadRequest::Tail(Tail { number: 1, stream, filter, from, known_partitions: None })
}

fn get(stream: &'static str) -> GetRecords {
    let stream = name(stream);
    let selector = RecordSelector::Last(filter("wide/x"));
    GetRecords { stream, partition: 0, selector, batch: None, max_bytes: 1, direct: false }
}

fn list_subjects(stream: &'static str) -> ReadRequest {
    let detail = StreamDetail::Contents { subjects: Some((filter("#"), 0)), deleted: false };
    ReadRequest::Inspect(InspectStreams { selector: StreamSelector::One(name(stream), 0), detail })
}

fn consumer(stream: &'static str) -> Request {
    let config = ConsumerConfig { filters: vec![filter("wide/x")], ..ConsumerConfig::default() };
    request_for(stream, "group", ConsumerOperation::Put(config.into(), PutMode::Create))
}

fn view(view: &'static str) -> StreamRequest {
    StreamRequest::DeclareView(ViewDeclaration { name: bytes(view), filter: filter("wide/+") })
}

fn add_partitions(stream: &'static str) -> StreamRequest {
    StreamRequest::AddPartitions(AddPartitions { stream: name(stream), total: 2, dry_run: false })
}

fn alter(stream: &'static str) -> StreamRequest {
    let stream = name(stream);
    let retention = Retention { max_records: Some(9), ..Retention::default() };
    StreamRequest::Alter(Box::new(Alter {
        stream,
        retention,
        filters: None,
        options: None,
        dry_run: false,
    }))
}

fn describe(stream: &'static str) -> StreamRequest {
    StreamRequest::Describe { streams: Some(vec![name(stream)]), create: false }
}

fn delete_queue(queue: &'static str) -> QueueRequest {
    QueueRequest::Delete(Delete::Queue { name: bytes(queue), if_unused: false, if_empty: false })
}

fn consume(queue: &'static str) -> QueueRequest {
    QueueRequest::Consume(Consume {
        number: 1,
        queue: bytes(queue),
        no_ack: true,
        exclusive: false,
        priority: 0,
        prefetch_ids: Vec::new(),
        needs_credit: false,
        selector: None,
    })
}

/// Returns the declarations of the resources. The gate knows the stream of a service by its name.
fn resources() -> [Request; 9] {
    let capturing = |name, text| {
        StreamRequest::Declare(Box::new(StreamDeclaration {
            filters: vec![filter(text)],
            ..stream(name)
        }))
    };
    let mirror = |name, origin| {
        let sources = vec![StreamSource { stream: bytes(origin), ..StreamSource::default() }];
        let sources = Some(StreamSources { sources, is_mirror: true, ..Default::default() }.into());
        let options = StreamOptions { no_capture: true, sources, ..StreamOptions::default() };
        StreamRequest::Declare(Box::new(StreamDeclaration { options, ..stream(name) }))
    };
    let queue = |name: &'static str| {
        let options = QueueOptions {
            store_all: name == "quorum",
            is_stream: name == "log",
            ..QueueOptions::default()
        };
        let declaration =
            QueueDeclaration { options: Some(options.into()), ..queue(name, name != "transient") };
        QueueRequest::Declare(Declare::Queue(declaration)).into()
    };
    [
        capturing("wide", "wide/#").into(),
        capturing("single", "door/open").into(),
        view("named").into(),
        mirror("mirror", "wide").into(),
        queue("transient"),
        queue("durable"),
        queue("quorum"),
        queue("log"),
        mirror("logcopy", "log").into(),
    ]
}

/// Returns `true` if a request is denied to a user with all grants of some kinds and further grants.
/// It also checks that a denial and a change leave an audit event.
fn is_denied(kinds: &[&str], more: &[&str], request: Request) -> bool {
    let all: Vec<_> = kinds.iter().map(|kind| format!("allow all {kind} **")).collect();
    let grants: Vec<_> = all.iter().map(String::as_str).chain(more.iter().copied()).collect();
    let (mut broker, ada) = setup_as_ada(&grants);
    for declare in resources() {
        let reply = broker.request(conn(8), declare);
        assert!(matches!(reply, Some(Reply::Declared(_))), "{reply:?}");
    }
    broker.request(conn(8), Request::Publish(to_subject("wide/x")));
    broker.request(conn(8), describe("wide.x"));
    broker
        .request(conn(8), QueueRequest::Bind(binding(Exchange::SHARED, "quorum", filter("other"))));
    let definitions = |broker: &TestBroker| {
        ["catalog", "consumers", "security"].map(|table| broker.engine.scan(table, b"", 1000))
    };
    // A lookup can give a view or the audit stream a row.
    let is_lookup = matches!(request, Request::Stream(StreamRequest::Describe { .. }));
    let text = format!("{request:?}");
    let before = definitions(&broker);
    let reply = broker.request(ada, request);
    let is_denied = is_permission_denied(reply.as_ref());
    let is_change =
        matches!(reply, Some(Reply::Deleted(_) | Reply::Purged(_) | Reply::StreamPurged(_)))
            || (!is_lookup && definitions(&broker) != before);
    let events = broker.inner.audit(0, 1000);
    let has = |kind| events.iter().any(|event| event.user == "ada" && event.kind == kind);
    assert_eq!(has(AuditKind::Denial), is_denied, "{text}");
    if is_change || matches!(reply, Some(Reply::Error(_))) {
        assert_eq!(has(AuditKind::Change), is_change, "{text}: {reply:?}");
    }
    is_denied
}

#[test]
fn every_request_obeys_a_deny_and_a_missing_grant() {
    let mut failures = Vec::new();
    for (action, kind, make) in rows() {
        let names = match kind {
            "stream" => STREAMS.map(|(name, _)| name).to_vec(),
            "queue" => QUEUES.to_vec(),
            "admin" => vec!["users"],
            _ => vec!["wide"],
        };
        // Grants for subjects can replace those for streams, which the next test covers.
        let mut others = KINDS.to_vec();
        others.retain(|other| *other != kind && (kind, *other) != ("stream", "subject"));
        for name in names {
            let outcomes = [
                is_denied(&KINDS, &[], make(name)),
                is_denied(&KINDS, &[&format!("deny {action} {kind} {name}")], make(name)),
                is_denied(&others, &[&format!("allow all {kind} elsewhere")], make(name)),
            ];
            if outcomes != [false, true, true] {
                failures.push(format!("{outcomes:?} for {:.150}", format!("{:?}", make(name))));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn grants_for_subjects_cover_only_records_that_were_published_to_them() {
    for (_, _, make) in rows().into_iter().filter(|row| (row.0, row.1) == ("consume", "stream")) {
        for (name, is_covered) in STREAMS {
            let is_allowed = !is_denied(&["subject", "queue", "group"], &[], make(name));
            assert_eq!(is_allowed, is_covered, "{:?}", make(name));
        }
    }
}

#[test]
fn capturing_a_subject_does_not_allow_publishing_to_it() {
    let denied =
        |grant| is_denied(&[], &["allow all stream single", grant], append("single").into());
    assert!(denied("allow consume subject door/**"));
    assert!(!denied("allow publish subject door/**"));
    assert!(!denied("allow publish stream door.open"));
}

#[test]
fn audit_stream_needs_the_grant_for_the_audit_log_and_takes_no_writes() {
    for (action, _, make) in rows().into_iter().filter(|row| row.1 == "stream") {
        let reply = |grants: &[&str]| {
            let (mut broker, ada) = setup_as_ada(&["allow describe admin audit"]);
            broker.request(ada, describe("__audit"));
            put_user(&broker, "ada", grants);
            broker.request(ada, make("__audit"))
        };
        let data = ["allow all stream **", "allow all subject **", "allow all group **"];
        let [without, with] =
            [&data[..], &[&data[..], &["allow describe admin audit"]].concat()].map(reply);
        let text = format!("{:?}: {without:?}, {with:?}", make("__audit"));
        if matches!(action, "consume" | "describe") {
            assert!(is_permission_denied(without.as_ref()), "{text}");
            assert!(!is_permission_denied(with.as_ref()), "{text}");
        } else {
            assert!(matches!(with, Some(Reply::Error(_))), "{text}");
        }
    }
}
