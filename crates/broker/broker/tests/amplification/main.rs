//! Compares the memory that requests make the broker allocate with the memory that it accounts for
//! (ADR 37).
//!
//! Each case repeats one kind of request until the broker rejects it or stops growing: once with
//! the shortest names, for the highest count, and once with the longest. The list of cases is an
//! exhaustive match on [`Request`], so a new request does not compile until it has a case.

#![expect(
    clippy::unwrap_used,
    unreachable_pub,
    reason = "tests panic on unexpected values and export nothing"
)]

mod allocator;
#[expect(dead_code, reason = "this binary uses only a part of the harness")]
#[path = "../integration/harness/mod.rs"]
mod harness;
mod requests;

use std::sync::Arc;
use std::time::Duration;

use broker_api::{
    AccessRequest, AttachSession, ConnId, Expiry, QueueRequest, ReadRequest, Reply, Request,
    ServiceRequest, SessionRequest, StreamRequest, WriteRequest,
};
use harness::{TestBroker, TestConfig, conn};
use kafka::group::GroupCoordinator;
use model::budget::MemoryBudget;
use model::record::DeliveryGuarantee;
use requests::{Size, Step};
use storage::LogId;

const BUDGET: isize = 4 << 20;
/// The difference between allocated and accounted bytes that is always tolerated.
const SLACK: isize = 48 << 10;
/// The number of requests without growth after which a case ends.
const IDLE_REQUESTS: u32 = 200;
/// The memory of a batch in the in-memory engine beyond its stored size. It stands for the disk.
const STORED_BATCH: u64 = 128;

/// Builds the next request. It can first send other requests that this one depends on.
type Case = fn(&mut Step<'_>) -> (ConnId, Request);

/// Generates a test for each request type, and the exhaustive match.
macro_rules! cases {
    ($($pattern:pat => $name:ident: [$($case:ident),+];)*) => {
        fn test_of(request: &Request) -> &'static str {
            match request {
                $($pattern => stringify!($name),)*
            }
        }

        $(#[test]
        fn $name() {
            check(stringify!($name), &[$((stringify!($case), requests::$case)),+]);
        })*
    };
}

cases! {
    Request::Access(AccessRequest::Authenticate(_)) => authenticate_is_accounted: [client_ids];
    Request::Access(AccessRequest::SelectTenant(_)) => select_tenant_is_accounted: [select_tenant];
    Request::Shard(_) => shard_is_accounted: [watch_placement];
    Request::Publish(_) => publish_is_accounted: [
        cached_routes, wide_routes, reply_aliases, stored_subjects, retained, retained_properties,
        retained_tombstones, delayed, transient_queue, durable_queue, receipts
    ];
    Request::Write(WriteRequest::PublishAtomic(_))
        => publish_atomic_is_accounted: [atomic_publishes];
    Request::Write(WriteRequest::PublishSystem(_)) => publish_system_is_accounted: [system_events];
    Request::Write(WriteRequest::Append(_)) => append_is_accounted: [producers];
    Request::Write(WriteRequest::Records(_)) => write_records_is_accounted: [bookmarks];
    Request::Write(WriteRequest::ReadBookmark(_))
        => read_bookmark_is_accounted: [read_bookmark];
    Request::Write(WriteRequest::FindQueues(_)) => find_queues_is_accounted: [find_queues];
    Request::Write(WriteRequest::FindPartition(_)) => find_partition_is_accounted: [find_partition];
    Request::Read(ReadRequest::CountReceivers(_))
        => count_receivers_is_accounted: [count_receivers];
    Request::Read(ReadRequest::Batches(_)) => read_is_accounted: [delayed_fetches];
    Request::Read(ReadRequest::ListOffset(..)) => list_offset_is_accounted: [list_offset];
    Request::Session(SessionRequest::Subscribe(_)) => subscribe_is_accounted: [
        literal_filters, deep_filters, wildcard_shapes, durable_filters, durable_catch_all,
        exclusive_filters, inboxes, queue_groups, shared_subscriptions
    ];
    Request::Session(SessionRequest::Unsubscribe(_)) => unsubscribe_is_accounted: [unsubscribe];
    Request::Session(SessionRequest::LimitSubscription { .. } | SessionRequest::Report(_))
        => limit_subscription_is_accounted: [limit_subscription];
    Request::Read(ReadRequest::Tail(_)) => tail_is_accounted: [tail_readers];
    Request::Read(ReadRequest::Reread(_)) => reread_is_accounted: [reread];
    Request::Session(SessionRequest::Attach(_))
        => attach_session_is_accounted: [offline_sessions, connected_wills];
    Request::Session(SessionRequest::Detach(_)) => detach_session_is_accounted: [wills, handovers];
    Request::Session(SessionRequest::PutState(_)) => put_session_state_is_accounted: [session_rows];
    Request::Session(SessionRequest::Settle(_)) => settle_is_accounted: [requeues];
    Request::Stream(
        StreamRequest::Declare(_) | StreamRequest::DeclareView(_) | StreamRequest::AddPartitions(_)
    ) | Request::Queue(QueueRequest::Declare(_)) => declare_is_accounted: [
        streams, stream_metadata, exchanges, durable_queues, exclusive_queues
    ];
    Request::Stream(StreamRequest::Alter(_) | StreamRequest::Move(_))
        => alter_is_accounted: [alter];
    Request::Stream(StreamRequest::InheritDenies(_)) => inherit_denies_is_accounted: [copy_origins];
    Request::Stream(StreamRequest::Delete(_))
    | Request::Queue(QueueRequest::Delete(_)) => delete_is_accounted: [delete];
    Request::Queue(QueueRequest::Bind(_))
        => bind_is_accounted: [bindings, pattern_bindings, header_bindings];
    Request::Queue(QueueRequest::ListBindings(_)) => list_bindings_is_accounted: [list_bindings];
    Request::Queue(QueueRequest::Unbind(_)) => unbind_is_accounted: [unbind];
    Request::Stream(StreamRequest::Describe { .. } | StreamRequest::ListMoves) => describe_streams_is_accounted: [
        created_streams, capture_leases, views
    ];
    Request::Read(ReadRequest::ApiCall(_)) => api_call_is_accounted: [api_call];
    Request::Read(ReadRequest::Inspect(_)) => inspect_streams_is_accounted: [inspect_streams];
    Request::Read(ReadRequest::Records(_)) => get_records_is_accounted: [get_records];
    Request::Session(SessionRequest::Link(_)) => link_is_accounted: [link_subscriptions];
    Request::Service(ServiceRequest::Call(_)) => call_service_is_accounted: [call_service];
    Request::Queue(QueueRequest::Describe(_)) => describe_queue_is_accounted: [describe_queue];
    Request::Queue(QueueRequest::DescribeExchange(_))
        => describe_exchange_is_accounted: [describe_exchange];
    Request::Queue(QueueRequest::Purge(_)) => purge_queue_is_accounted: [purge_queue];
    Request::Write(WriteRequest::Purge(_)) => purge_stream_is_accounted: [purge_stream];
    Request::Queue(QueueRequest::Consume(_)) => consume_is_accounted: [consumers, selectors];
    Request::Queue(QueueRequest::Browse(_)) => browse_is_accounted: [browse];
    Request::Queue(QueueRequest::Cancel(_)) => cancel_is_accounted: [cancel];
    Request::Queue(QueueRequest::SetPrefetch { .. })
        => set_prefetch_is_accounted: [prefetch_windows];
    Request::Queue(QueueRequest::Credit { .. }) => credit_is_accounted: [credit];
    Request::Queue(QueueRequest::Pull(_)) => pull_is_accounted: [unacknowledged];
    Request::Consumer(_) => consumer_is_accounted: [
        stored_consumers, push_consumers, waiting_pulls, pending_records
    ];
    Request::Service(ServiceRequest::Coordinator(_))
        => coordinator_is_accounted: [committed_offsets, group_members];
    Request::Service(ServiceRequest::InitProducerId)
        => init_producer_id_is_accounted: [producer_ids];
    Request::Access(AccessRequest::DescribePolicy)
        => describe_policy_is_accounted: [describe_policy];
    Request::Access(AccessRequest::ChangePolicy(_)) => change_policy_is_accounted: [change_policy];
}

/// Runs the cases of one test at both sizes, and reports all that fail.
fn check(test: &str, cases: &[(&str, Case)]) {
    let mut failures = Vec::new();
    for (name, case) in cases {
        for size in [Size::Smallest, Size::Largest] {
            let Usage { requests, allocated, highest, accounted, serves_others } =
                run(test, *case, size);
            // The budget counts offline sessions at their size before they are packed (ADR 72).
            let needed = if *name == "durable_catch_all" { highest } else { allocated };
            let problem = if allocated > accounted + accounted / 5 + SLACK {
                "accounts for too little"
            } else if accounted > 3 * needed.max(0) + SLACK {
                "accounts for too much"
            } else if allocated > BUDGET {
                "exceeds the budget"
            } else if !serves_others {
                "locks out other clients"
            } else {
                continue;
            };
            failures.push(format!(
                "{name} at {size:?} {problem}: {requests} requests, {allocated} bytes allocated, \
                 {accounted} accounted"
            ));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// The result of one case.
struct Usage {
    requests: u32,
    allocated: isize,
    /// The bytes that were allocated before the periodic maintenance ran.
    highest: isize,
    accounted: isize,
    serves_others: bool,
}

fn run(test: &str, case: Case, size: Size) -> Usage {
    let budget = Arc::new(MemoryBudget::new(BUDGET as u64));
    let config = TestConfig {
        budget: budget.clone(),
        coordinators: || vec![Box::new(GroupCoordinator::new(broker_api::Seed([1; 32])))],
        ..TestConfig::default()
    };
    let mut broker = TestBroker::with(Arc::new(harness::memory()), config);
    broker.sink.is_direct = true;
    requests::declare_resources(&mut broker);
    let measure = |broker: &mut TestBroker| {
        // The periodic measurement runs on every tenth tick.
        (0..11).for_each(|_| broker.advance(Duration::from_secs(1)));
        broker.sink = harness::RecordingSink::default();
        let used = isize::try_from(budget.used()).unwrap();
        (allocator::live_bytes() - stored_bytes(broker), used)
    };
    let before = measure(&mut broker);
    let start = allocator::live_bytes();
    let mut requests = 0;
    let mut limit = u32::MAX;
    let mut highest = 0;
    let mut grown_at = 0;
    while requests < limit.min(grown_at + IDLE_REQUESTS) && highest < 3 * BUDGET {
        let mut step = Step { broker: &mut broker, number: requests, size, limit };
        let (conn, request) = case(&mut step);
        limit = step.limit;
        assert_eq!(test_of(&request), test, "the case builds a request of another type");
        broker.request(conn, request);
        broker.sink = harness::RecordingSink::default();
        requests += 1;
        if allocator::live_bytes() - start > highest + 1024 {
            highest = allocator::live_bytes() - start;
            grown_at = requests;
        }
    }
    let after = measure(&mut broker);
    let allocated = after.0 - before.0;
    let accounted = after.1 - before.1;
    Usage { requests, allocated, highest, accounted, serves_others: serves_others(&mut broker) }
}

/// Returns the memory of the batches that a disk engine would keep in its files. Every batch of
/// these tests has one record, except in the reserved logs.
fn stored_bytes(broker: &TestBroker) -> isize {
    let logs = (1..=requests::LOGS).filter_map(|log| broker.engine.bounds(LogId(log)));
    let bytes = logs.map(|log| (log.bytes + log.pinned_bytes, log.end)).filter(|log| log.0 > 0);
    let bytes = bytes.map(|(bytes, batches)| bytes + batches * STORED_BATCH);
    let reserved = broker::RESERVED_LOGS.into_iter().filter_map(|log| {
        let limits = storage::ReadLimits { max_bytes: 1 << 30, include_pinned: false };
        let batches = broker.engine.read(log, broker.engine.bounds(log)?.first, limits).unwrap();
        // The scheduler deletes batches, and the engine's list of them shrinks only at a quarter.
        let overhead = STORED_BATCH * if log == broker::RESERVED_LOGS[0] { 3 } else { 1 };
        Some(batches.iter().map(|batch| batch.bytes.len() as u64 + overhead).sum::<u64>())
    });
    isize::try_from(bytes.chain(reserved).sum::<u64>()).unwrap()
}

/// Returns `true` if a new client can attach, subscribe and publish a persistent message.
fn serves_others(broker: &mut TestBroker) -> bool {
    let client = ConnId { generation: u32::MAX, ..conn(5_000) };
    let attach = AttachSession {
        name: "other".into(),
        clean: true,
        expiry: Expiry::After(0),
        window: 1,
        will: None,
        claim: None,
    };
    let publish = harness::message(requests::STREAM, "x", DeliveryGuarantee::AtLeastOnce);
    let requests = [
        Request::Session(SessionRequest::Attach(attach)),
        Request::Session(SessionRequest::Subscribe(harness::subscription(1, "other/+", false))),
        Request::Publish(publish),
    ];
    let is_served = |request| !matches!(broker.request(client, request), Some(Reply::Error(_)));
    requests.into_iter().all(is_served)
}
