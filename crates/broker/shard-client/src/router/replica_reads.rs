//! Fetches whose records come from the followers on this node (ADR 177).
//!
//! ```text
//!  Permitting --- reply with permits ---> Applying ---> Loading ---> reply to the session
//!      |                                     '-------------'-------> the same fetch without permits
//!      '--- no reply in time ---> Abandoned, and an error that sends the client to the leader
//! ```
//!
//! The fetch itself takes the usual way to the leaders. The router only keeps a copy of it, and holds
//! back the reply until the replicas have filled in the records.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use broker::{
    Fallback, Fetched, LocalReplicas, PermittedRead, ReadProgress, ReplicaEvent, ReplicaRecords,
};
use broker_api::{
    ConnId, Now, Read, ReadRequest, Reply, RequestError, RequestId, ShardId, ShardRequest,
    StreamPage,
};

use super::ShardRouter;
use super::path::Context;
use super::request::OutgoingRequest;
use crate::split;
use crate::worker::{Output, WorkerSink};

/// The time after the end of a fetch's own wait at which its leaders count as unreachable.
const PERMIT_WAIT: Duration = Duration::from_secs(2);
/// The longest wait of a fetch that any record ends. A longer one would delay the detection of
/// unreachable leaders, and an early empty response costs the client only another request.
const IDLE_WAIT_MS: u64 = 1_000;
/// The longest wait of a fetch, and its [`PERMIT_WAIT`], shortly after a leader has not answered. The
/// leader can send the client back here until it has noticed that this node is cut off.
const PROBE_WAIT_MS: u64 = 100;
const PROBE_PERMIT_WAIT: Duration = Duration::from_millis(400);
/// The time for which a fetch waits until the replicas have applied the indexes of its permits.
const APPLY_WAIT: Duration = Duration::from_millis(100);
/// The same for a fetch with a minimum size, as far as its own wait lasts. Its client prefers
/// efficiency, and a fallback sends the next seconds of its records across zones.
const APPLY_WAIT_MAX: Duration = Duration::from_secs(1);
/// The time for which a fetch waits for a reader thread, including its downloads.
const LOAD_WAIT: Duration = Duration::from_secs(3);
/// The time for which fetched records are summed up, before their leader is told of them.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The approximate memory of a fetch, and of each of its items with its outcome.
const FETCH_BYTES: usize = 512;
const ITEM_BYTES: usize = 256;

/// A connection, and the id that its session has given a fetch.
type FetchId = (ConnId, RequestId);

/// The end of a fetch's wait for a replica, for [`ShardRouter::on_replica_wakeup`].
#[derive(Debug)]
pub struct ReplicaWakeup {
    fetch: FetchId,
    event: ReplicaEvent,
}

/// Passes a [`ReplicaWakeup`] from any thread to the router's worker. It must not block.
pub type PostWakeup = Arc<dyn Fn(ReplicaWakeup) + Send + Sync>;

#[derive(Clone)]
struct Replicas {
    local: Arc<LocalReplicas>,
    post: PostWakeup,
}

model::opaque_debug!(Replicas);

/// The fetches of one worker that can get permits.
#[derive(Debug, Default)]
pub(super) struct ReplicaReads {
    replicas: Option<Replicas>,
    fetches: BTreeMap<FetchId, Fetch>,
    /// The times at which fetches stop waiting for their replicas.
    deadlines: BTreeSet<(Instant, FetchId)>,
    /// The records that the leaders have yet to count for the tenants.
    unreported: BTreeMap<(ConnId, ShardId), Fetched>,
    report_at: Option<Instant>,
    bytes: usize,
}

#[derive(Debug)]
enum Fetch {
    /// The leaders have not replied yet. The wait ends at this time.
    Permitting(Read, Instant),
    /// The session has got an error, and must not get the reply of the leaders too.
    Abandoned,
    /// A replica has yet to apply its index. The wait ends at this time.
    Applying(Arc<PermittedRead>, Instant),
    /// A reader thread has the read. The wait ends at this time.
    Loading(Arc<PermittedRead>, Instant),
}

impl Fetch {
    fn deadline(&self) -> Option<Instant> {
        match self {
            Self::Abandoned => None,
            Self::Permitting(_, deadline)
            | Self::Applying(_, deadline)
            | Self::Loading(_, deadline) => Some(*deadline),
        }
    }

    /// Returns the approximate memory in bytes.
    fn memory(&self) -> usize {
        match self {
            Self::Abandoned => FETCH_BYTES,
            Self::Permitting(read, _) => FETCH_BYTES + read.items.len() * ITEM_BYTES,
            Self::Applying(read, _) | Self::Loading(read, _) => {
                let from_leader = read.outcomes.iter().flat_map(|outcome| &outcome.batches);
                let batch_bytes: usize = from_leader.map(|batch| batch.len()).sum();
                FETCH_BYTES + read.outcomes.len() * ITEM_BYTES + batch_bytes
            }
        }
    }
}

impl ReplicaReads {
    pub(super) fn memory(&self) -> usize {
        self.bytes
    }

    /// Returns the time at which [`ShardRouter::poll_replica_reads`] must be called.
    #[inline]
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.deadlines.first().map(|(at, _)| *at).into_iter().chain(self.report_at).min()
    }

    fn insert(&mut self, id: FetchId, fetch: Fetch) {
        // A fetch that a shard has returned is routed a second time.
        self.take(id);
        self.bytes += fetch.memory();
        self.deadlines.extend(fetch.deadline().map(|at| (at, id)));
        self.fetches.insert(id, fetch);
    }

    fn take(&mut self, id: FetchId) -> Option<Fetch> {
        let fetch = self.fetches.remove(&id)?;
        debug_assert!(self.bytes >= fetch.memory(), "a fetch is charged until it ends");
        self.bytes -= fetch.memory();
        if let Some(at) = fetch.deadline() {
            self.deadlines.remove(&(at, id));
        }
        Some(fetch)
    }
}

impl ShardRouter {
    /// Lets fetches read the followers on this node. Without this call, the leaders send all records.
    pub fn enable_replica_reads(&mut self, local: Arc<LocalReplicas>, post: PostWakeup) {
        self.replica_reads.replicas = Some(Replicas { local, post });
    }

    /// Leaves only those of `shards` in the fetch's request for permits whose follower can be read,
    /// and keeps a copy of the fetch if this node has a follower of any of them.
    pub(super) fn prepare_replica_read(
        &mut self,
        now: Now,
        id: FetchId,
        read: &mut Read,
        shards: &[ShardId],
    ) {
        let Some(choice) = &mut read.replicas else { return };
        let is_abandoned = matches!(self.replica_reads.fetches.get(&id), Some(Fetch::Abandoned));
        let Some(replicas) = self.replica_reads.replicas.as_ref() else {
            return choice.local.clear();
        };

        // The session's topology can be older than this node's leadership.
        let is_follower =
            |shard| self.paths.get(shard).is_some_and(|it| it.gateway.epoch().is_none());
        choice.local.retain(|shard| !is_abandoned && is_follower(*shard) && shards.contains(shard));
        let has_follower = !choice.local.is_empty();
        let mut is_probe = false;
        choice.local.retain(|shard| {
            let checked = replicas.local.check(now.instant, *shard);
            is_probe |= checked == Err(Fallback::NoLeader);
            checked.inspect_err(|reason| replicas.local.count_fallback(*reason)).is_ok()
        });
        if choice.local.is_empty() && choice.redirected.is_empty() {
            read.replicas = None;
        }

        if !has_follower {
            return;
        }

        let (wait_ms_max, permit_wait) = if is_probe {
            (PROBE_WAIT_MS, PROBE_PERMIT_WAIT)
        } else if read.min_bytes <= 1 {
            (IDLE_WAIT_MS, PERMIT_WAIT)
        } else {
            (u32::MAX.into(), PERMIT_WAIT)
        };
        read.wait_ms = read.wait_ms.min(wait_ms_max);
        let deadline = now.instant + Duration::from_millis(read.wait_ms) + permit_wait;
        self.replica_reads.insert(id, Fetch::Permitting(read.clone(), deadline));
    }

    /// Passes the final reply of the shards to a session, unless it has permits to read first.
    #[inline]
    pub(super) fn reply_to_session(
        &mut self,
        cx: &mut Context<'_>,
        conn: ConnId,
        id: RequestId,
        mut reply: Reply,
    ) {
        if let Reply::StreamDetails(page) = &mut reply {
            self.use_local_sizes(page);
        }

        if self.replica_reads.fetches.is_empty() {
            self.paths.emit(cx, conn, Output::Reply(id, reply));
        } else {
            self.use_permits(cx, (conn, id), reply);
        }
    }

    /// Replaces the leaders' sizes on the disk by those of the replicas on this node.
    #[inline(never)]
    fn use_local_sizes(&self, page: &mut StreamPage) {
        let Some(replicas) = &self.replica_reads.replicas else { return };
        for details in &mut page.partitions {
            if let Some(log) = details.contents.stored_log
                && let Some(bytes) = replicas.local.local_bytes(details.shard, log)
            {
                details.contents.local_bytes = bytes;
            }
        }
    }

    #[inline(never)]
    fn use_permits(&mut self, cx: &mut Context<'_>, fetch: FetchId, reply: Reply) {
        let (conn, id) = fetch;
        match (self.replica_reads.take(fetch), reply) {
            (Some(Fetch::Permitting(read, deadline)), Reply::Read(outcomes))
                if outcomes.iter().any(|outcome| outcome.permit().is_some()) =>
            {
                let now = cx.now.instant;
                let own_wait = deadline.saturating_duration_since(now).saturating_sub(PERMIT_WAIT);
                let wait_max = if read.min_bytes > 1 { APPLY_WAIT_MAX } else { APPLY_WAIT };
                let apply_by = now + own_wait.clamp(APPLY_WAIT, wait_max);

                let read = Arc::new(PermittedRead { tenant: self.tenant(conn), read, outcomes });
                self.read_replicas(cx, fetch, read, apply_by);
            }
            (Some(Fetch::Abandoned), _) => {}
            (_, reply) => self.paths.emit(cx, conn, Output::Reply(id, reply)),
        }
    }

    /// Tries to read the permitted records. `apply_by` ends the wait for a replica that is behind.
    fn read_replicas(
        &mut self,
        cx: &mut Context<'_>,
        fetch: FetchId,
        read: Arc<PermittedRead>,
        apply_by: Instant,
    ) {
        let Some(Replicas { local, post }) = self.replica_reads.replicas.clone() else {
            debug_assert!(false, "only a router with replicas asks for permits");
            return;
        };
        match local.read(&read, move |event| post(ReplicaWakeup { fetch, event })) {
            Ok(ReadProgress::Done(records)) => self.send_records(cx, fetch, records),
            Ok(ReadProgress::Behind) => {
                self.replica_reads.insert(fetch, Fetch::Applying(read, apply_by));
            }
            Ok(ReadProgress::Loading) => {
                self.replica_reads.insert(fetch, Fetch::Loading(read, cx.now.instant + LOAD_WAIT));
            }
            Err(reason) => self.fall_back(cx, fetch, &read, reason),
        }
    }

    /// Continues a fetch whose wait for a replica has ended.
    pub fn on_replica_wakeup(
        &mut self,
        now: Now,
        ReplicaWakeup { fetch, event }: ReplicaWakeup,
        worker: &mut dyn WorkerSink,
    ) {
        let cx = &mut Context { now, worker };
        match (self.replica_reads.take(fetch), event) {
            (Some(Fetch::Applying(read, apply_by)), ReplicaEvent::Applied) => {
                self.read_replicas(cx, fetch, read, apply_by);
            }
            (Some(Fetch::Loading(read, _)), ReplicaEvent::Loaded(loaded)) => match loaded {
                Ok(records) => self.send_records(cx, fetch, records),
                Err(reason) => self.fall_back(cx, fetch, &read, reason),
            },
            (Some(other), _) => {
                debug_assert!(
                    false,
                    "a fetch has one wait at a time, and its id is not used again"
                );
                self.replica_reads.insert(fetch, other);
            }
            // The fetch has gone to the leader, or its connection has closed.
            (None, _) => {}
        }
        self.handle_events(cx);
    }

    /// Answers the session, and notes the records for the tenant's usage.
    fn send_records(&mut self, cx: &mut Context<'_>, (conn, id): FetchId, records: ReplicaRecords) {
        let reads = &mut self.replica_reads;
        for (shard, fetched) in &records.fetched {
            let sum = reads.unreported.entry((conn, *shard)).or_default();
            sum.records += fetched.records;
            sum.bytes += fetched.bytes;
            reads.replicas.iter().for_each(|replicas| replicas.local.count_read(fetched.bytes));
        }
        reads.report_at.get_or_insert(cx.now.instant + REPORT_INTERVAL);

        self.paths.emit(cx, conn, Output::Reply(id, Reply::Read(records.outcomes)));
    }

    /// Repeats a fetch without permits.
    fn fall_back(
        &mut self,
        cx: &mut Context<'_>,
        (conn, id): FetchId,
        permitted: &PermittedRead,
        reason: Fallback,
    ) {
        if let Some(replicas) = &self.replica_reads.replicas {
            replicas.local.count_fallback(reason);
        }

        // The fetch has already waited for its records.
        let mut read = Read { wait_ms: 0, ..permitted.read.clone() };
        if let Some(choice) = &mut read.replicas {
            choice.local.clear();
        }
        self.submit(cx, conn, OutgoingRequest::new(Some(id), ReadRequest::Batches(read).into()));
    }

    /// Fails a fetch whose leaders have not answered. This node may be cut off from them, and the
    /// client, which came here only for the replica, can reach them itself.
    fn abandon(&mut self, cx: &mut Context<'_>, fetch: FetchId, read: Read) {
        if let Some(replicas) = &self.replica_reads.replicas {
            replicas.local.count_fallback(Fallback::NoLeader);
            for shard in read.replicas.iter().flat_map(|choice| &choice.local) {
                replicas.local.pause_without_leader(cx.now.instant, *shard);
            }
        }
        self.replica_reads.insert(fetch, Fetch::Abandoned);

        let failed = |item| split::failed_outcome(item, RequestError::ShardUnavailable);
        let (conn, id) = fetch;
        let reply = Reply::Read(read.items.into_iter().map(failed).collect());
        self.paths.emit(cx, conn, Output::Reply(id, reply));
    }

    /// Sends the fetches whose replicas have taken too long to the leaders, and the due reports.
    #[inline]
    pub(super) fn poll_replica_reads(&mut self, cx: &mut Context<'_>) {
        let now = cx.now.instant;
        while let Some(&(at, fetch)) = self.replica_reads.deadlines.first()
            && at <= now
        {
            self.replica_reads.deadlines.pop_first();
            let (read, reason) = match self.replica_reads.take(fetch) {
                Some(Fetch::Applying(read, _)) => (read, Fallback::Behind),
                Some(Fetch::Loading(read, _)) => (read, Fallback::Slow),
                Some(Fetch::Permitting(read, _)) => {
                    self.abandon(cx, fetch, read);
                    continue;
                }
                Some(Fetch::Abandoned) | None => {
                    debug_assert!(false, "only a fetch that waits has a deadline");
                    continue;
                }
            };
            if let Some(replicas) = &self.replica_reads.replicas {
                replicas.local.pause(now, &read, reason);
            }
            self.fall_back(cx, fetch, &read, reason);
        }

        if self.replica_reads.report_at.take_if(|at| *at <= now).is_some() {
            for ((conn, shard), fetched) in std::mem::take(&mut self.replica_reads.unreported) {
                self.report_fetched(cx, conn, shard, fetched);
            }
        }
    }

    /// Forgets the fetches of a connection that is about to be removed, and sends its last reports.
    pub(super) fn end_replica_reads(&mut self, cx: &mut Context<'_>, conn: ConnId) {
        let reads = &mut self.replica_reads;
        let of_connection = (conn, RequestId(0))..=(conn, RequestId(u64::MAX));
        while let Some((&fetch, _)) = reads.fetches.range(of_connection.clone()).next() {
            reads.take(fetch);
        }

        let of_connection = (conn, ShardId(0))..=(conn, ShardId(u16::MAX));
        let unreported: Vec<_> = reads.unreported.extract_if(of_connection, |_, _| true).collect();
        for ((_, shard), fetched) in unreported {
            self.report_fetched(cx, conn, shard, fetched);
        }
    }

    /// Adds records to the tenant's counters on a shard. A failover since their permit loses them, as it
    /// does the leader's own newest counts.
    fn report_fetched(&mut self, cx: &mut Context<'_>, conn: ConnId, shard: ShardId, sum: Fetched) {
        if self.connections.get(conn).is_some_and(|it| it.shards.is_attached(shard)) {
            let request = ShardRequest::CountFetched { records: sum.records, bytes: sum.bytes };
            self.paths.request(cx, shard, conn, None, request.into());
        }
    }
}
