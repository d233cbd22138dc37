//! The connections of one shard connection that write to bucket streams, and their requests that wait
//! for uploads (ADR 178).
//!
//! A waiting request is like one in the output of the shard connection: it is in flight for everything
//! above, it keeps its place in the order of its connection, and it is lost with the shard connection.
//!
//! A connection becomes a *producer* with its first reply that has `Appended::may_upload`. Only then
//! are its appends tracked, so that each reply grants or revokes the uploads for its stream.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use broker::TenantId;
use broker_api::{AckLevel, Append, Appended, ConnId, Reply, Request, RequestId, WriteRequest};
use storage::StreamKey;

use crate::destination::request_bytes;
use crate::frame::{ObjectReply, ObjectRequest, StagedAppend, ToLeader, request_cost};
use crate::resume::is_unacknowledged;
use crate::uploads::collector::Collector;
use crate::uploads::object::{Progress, StagedObject};
use crate::uploads::store::{UploadRoute, lock};
use crate::uploads::{LeaderKey, UploadAccess};

/// The memory of the waiting requests from which each connection that adds one is suspended.
pub(crate) const WAITING_BYTES_MAX: usize = 32 << 20;
/// Maximum number of grants of a connection, and of its appends whose replies are tracked.
const GRANTS_MAX: usize = 4_096;
/// The approximate memory of a producer, and of each of its grants and tracked appends.
const PRODUCER_BYTES: usize = 512;
const GRANT_BYTES: usize = 48;

/// Returns `true` if a reply allows its connection to upload the batches for the same stream.
#[inline]
pub(super) fn grants_uploads(reply: &Reply) -> bool {
    matches!(reply, Reply::Appended(Appended { may_upload: true, .. }))
}

/// The appends to which a grant applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct GrantKey {
    /// A hash of the stream's name or id, because the client chooses the length of the name.
    stream: u64,
    /// The partition of a transactional append. Its shard, the home, stores only some partitions itself.
    partition: Option<u32>,
}

impl GrantKey {
    fn of(append: &Append) -> Self {
        Self {
            stream: BuildHasherDefault::<DefaultHasher>::new().hash_one(&append.stream),
            partition: append.transaction.as_ref().map(|_| append.partition),
        }
    }
}

#[derive(Debug)]
enum WaitingRequest {
    /// An append whose batch has this position in the object with this id.
    Staged { id: RequestId, append: Append, object: u64, position: u32 },
    /// A request that only follows such an append.
    Follower(Option<RequestId>, Request),
}

impl WaitingRequest {
    fn memory(&self) -> usize {
        match self {
            Self::Staged { append, .. } => request_cost(append.batch.len()),
            Self::Follower(_, request) => request_bytes(request),
        }
    }
}

#[derive(Debug, Default)]
struct Producer {
    grants: BTreeSet<GrantKey>,
    /// The appends without a reply, by their ids.
    in_flight: BTreeMap<u64, GrantKey>,
    /// The waiting requests in order, each with its memory.
    waiting: VecDeque<(WaitingRequest, usize)>,
}

impl Producer {
    fn memory(&self) -> usize {
        PRODUCER_BYTES + (self.grants.len() + self.in_flight.len()) * GRANT_BYTES
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The object must be polled at this time.
    Uploading(Instant),
    /// The wait for the leader's download ends at this time.
    Downloading(Instant),
    Downloaded,
    Failed,
}

#[derive(Debug)]
struct AwaitedObject {
    object: Arc<StagedObject>,
    stage: Stage,
    /// The number of waiting appends that have a batch in it.
    appends: usize,
}

/// Something that the shard connection must do.
#[derive(Debug)]
pub(super) enum Action {
    /// Sends the frame of a request.
    Request(ConnId, ToLeader),
    Object(ObjectRequest),
    /// Suspends or resumes a connection, as far as its waiting requests are concerned.
    Suspend(ConnId, bool),
}

/// The producers of one shard connection. Each call can cause [`Self::next_action`].
#[derive(Debug)]
pub(super) struct Producers {
    access: UploadAccess,
    leader: Arc<str>,
    collector: Arc<Mutex<Collector>>,
    producers: BTreeMap<ConnId, Producer>,
    objects: BTreeMap<u64, AwaitedObject>,
    /// The memory of the waiting requests, and that of the producers without them.
    waiting_bytes: usize,
    producer_bytes: usize,
    suspended: BTreeSet<ConnId>,
    /// The time of the request for a lease that has no answer yet.
    lease_requested_at: Option<Instant>,
    /// The leader is handing its shard over, so no request waits.
    is_stopped: bool,
    actions: VecDeque<Action>,
}

impl Producers {
    pub(super) fn new(access: UploadAccess, leader: LeaderKey) -> Self {
        Self {
            leader: leader.1.clone(),
            collector: access.node.collector(leader),
            access,
            producers: BTreeMap::new(),
            objects: BTreeMap::new(),
            waiting_bytes: 0,
            producer_bytes: 0,
            suspended: BTreeSet::new(),
            lease_requested_at: None,
            is_stopped: false,
            actions: VecDeque::new(),
        }
    }

    pub(super) fn next_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    #[inline]
    pub(super) fn contains(&self, conn: ConnId) -> bool {
        self.producers.contains_key(&conn)
    }

    /// Returns the memory in bytes. The sessions count the batches too, but an upload copies them.
    pub(super) fn memory(&self) -> usize {
        self.waiting_bytes + self.producer_bytes
    }

    /// Grants or revokes the uploads for the stream of an append.
    pub(super) fn on_reply(&mut self, conn: ConnId, RequestId(id): RequestId, reply: &Reply) {
        let is_granted = grants_uploads(reply);
        if is_granted && !self.contains(conn) {
            self.producers.insert(conn, Producer::default());
            self.producer_bytes += PRODUCER_BYTES;
        }
        let Some(producer) = self.producers.get_mut(&conn) else { return };

        self.producer_bytes -= producer.memory();
        if let Some(key) = producer.in_flight.remove(&id) {
            if !is_granted {
                producer.grants.remove(&key);
            } else if producer.grants.len() < GRANTS_MAX {
                producer.grants.insert(key);
            }
        }
        self.producer_bytes += producer.memory();
    }

    /// Takes a request of a producer. It is sent now, or after the uploads that it waits for.
    pub(super) fn submit(
        &mut self,
        now: Instant,
        conn: ConnId,
        tenant: TenantId,
        id: Option<RequestId>,
        request: Request,
    ) {
        let waiting = match (id, request) {
            (Some(id), Request::Write(WriteRequest::Append(append))) => {
                match self.stage(now, conn, tenant, id, &append) {
                    Some((object, position)) => {
                        WaitingRequest::Staged { id, append, object, position }
                    }
                    None => WaitingRequest::Follower(Some(id), WriteRequest::Append(append).into()),
                }
            }
            (id, request) => WaitingRequest::Follower(id, request),
        };

        let producer = self.producers.get_mut(&conn).expect("the caller has found the producer");
        match waiting {
            WaitingRequest::Follower(id, request) if producer.waiting.is_empty() => {
                self.actions.push_back(Action::Request(conn, ToLeader::Request(id, request)));
            }
            WaitingRequest::Follower(..) | WaitingRequest::Staged { .. } => {
                let bytes = waiting.memory();
                producer.waiting.push_back((waiting, bytes));
                self.waiting_bytes += bytes;
                if self.waiting_bytes >= WAITING_BYTES_MAX && self.suspended.insert(conn) {
                    self.actions.push_back(Action::Suspend(conn, true));
                }
            }
        }
    }

    /// Adds the batch of an append to an object, if it should be uploaded. Returns the id of that
    /// object and the position in it.
    fn stage(
        &mut self,
        now: Instant,
        conn: ConnId,
        tenant: TenantId,
        RequestId(id): RequestId,
        append: &Append,
    ) -> Option<(u64, u32)> {
        // An append that is not tracked is not uploaded, because its reply could revoke nothing.
        let producer =
            self.producers.get_mut(&conn).filter(|it| it.in_flight.len() < GRANTS_MAX)?;
        let key = GrantKey::of(append);
        if producer.in_flight.insert(id, key).is_none() {
            self.producer_bytes += GRANT_BYTES;
        }
        if !producer.grants.contains(&key) {
            return None;
        }

        let stream = StreamKey { tenant, stream: key.stream };
        let mut collector = lock(&self.collector);
        let added = match self.is_stopped {
            true => Err(UploadRoute::Interrupted),
            false => collector.add(now, stream, &append.batch, &self.access.wake),
        };
        let is_worth_a_lease =
            matches!(added, Ok(_) | Err(UploadRoute::NoLease | UploadRoute::SlowStore));
        if is_worth_a_lease
            && self.lease_requested_at.is_none()
            && collector.take_lease_request(now)
        {
            self.lease_requested_at = Some(now);
            let key_id = self.access.node.key_id();
            self.actions.push_back(Action::Object(ObjectRequest::Lease { key_id }));
        }
        drop(collector);

        let count_direct = |route: &UploadRoute| self.access.node.count(*route, append.batch.len());
        let (object, position) = added.inspect_err(count_direct).ok()?;
        let object_id = object.id;
        let awaited = AwaitedObject { object, stage: Stage::Uploading(now), appends: 0 };
        self.objects.entry(object_id).or_insert(awaited).appends += 1;
        Some((object_id, position))
    }

    /// Handles the leader's answer about a lease or an object.
    pub(super) fn on_object_reply(&mut self, now: Instant, reply: ObjectReply) {
        let (id, error) = match reply {
            ObjectReply::Lease { objects, duration_ms } => {
                if let Some(requested_at) = self.lease_requested_at.take() {
                    let duration = Duration::from_millis(duration_ms);
                    lock(&self.collector).on_lease(requested_at, duration, objects);
                }
                return;
            }
            ObjectReply::OtherKey => {
                self.lease_requested_at = None;
                return lock(&self.collector).on_other_key(&self.leader);
            }
            ObjectReply::Downloaded(id) => (id, None),
            ObjectReply::Failed(id, error) => (id, Some(error)),
        };

        // After a late answer, the appends have been sent with their bytes, or will be.
        let is_awaited = |it: &&mut AwaitedObject| matches!(it.stage, Stage::Downloading(_));
        let Some(awaited) = self.objects.get_mut(&id).filter(is_awaited) else { return };
        if let Some(error) = error {
            awaited.stage = Stage::Failed;
            let error = format!("the download has failed: {error}");
            lock(&self.collector).on_failure(now, &self.leader, &error);
        } else {
            awaited.stage = Stage::Downloaded;
            lock(&self.collector).on_downloaded();
        }
        self.send_ready();
    }

    /// Returns the time at which [`Self::poll`] must be called.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let deadlines = self.objects.values().filter_map(|awaited| match awaited.stage {
            Stage::Uploading(at) | Stage::Downloading(at) => Some(at),
            Stage::Downloaded | Stage::Failed => None,
        });
        deadlines.min()
    }

    /// Starts the uploads and the downloads that are due, and gives up those that take too long.
    pub(super) fn poll(&mut self, now: Instant) {
        let mut has_failure = false;
        for (id, AwaitedObject { object, stage, .. }) in &mut self.objects {
            let progress = match *stage {
                Stage::Uploading(_) => object.poll(now),
                Stage::Downloading(deadline) if now >= deadline => {
                    Progress::Failed("the leader has not downloaded it in time".to_owned())
                }
                Stage::Downloading(_) | Stage::Downloaded | Stage::Failed => continue,
            };

            *stage = match progress {
                Progress::Waiting(at) => Stage::Uploading(at),
                Progress::Stored { length, workers, deadline } => {
                    let request = ObjectRequest::Download { object: *id, length, workers };
                    self.actions.push_back(Action::Object(request));
                    Stage::Downloading(deadline)
                }
                Progress::Failed(error) => {
                    lock(&self.collector).on_failure(now, &self.leader, &error);
                    has_failure = true;
                    Stage::Failed
                }
            };
        }

        if has_failure {
            self.send_ready();
        }
    }

    /// Sends all waiting requests now, and lets no later one wait.
    pub(super) fn stop(&mut self) {
        self.is_stopped = true;
        self.send_ready();
    }

    /// Sends the waiting requests of a connection now, and forgets it.
    pub(super) fn remove(&mut self, conn: ConnId) {
        let Some(producer) = self.producers.remove(&conn) else { return };
        self.producer_bytes -= producer.memory();
        self.suspended.remove(&conn);
        for (waiting, bytes) in producer.waiting {
            self.send(conn, waiting, bytes);
        }
    }

    /// Sends the requests at the front of each connection's queue whose wait has ended.
    fn send_ready(&mut self) {
        let mut producers = std::mem::take(&mut self.producers);
        for (conn, producer) in &mut producers {
            while let Some((waiting, bytes)) =
                producer.waiting.pop_front_if(|(waiting, _)| self.is_ready(waiting))
            {
                self.send(*conn, waiting, bytes);
            }
            if producer.waiting.is_empty() {
                producer.waiting.shrink_to_fit();
            }
        }
        self.producers = producers;
    }

    fn is_ready(&self, waiting: &WaitingRequest) -> bool {
        let WaitingRequest::Staged { object, .. } = waiting else { return true };
        self.is_stopped || matches!(self.objects[object].stage, Stage::Downloaded | Stage::Failed)
    }

    /// Sends a request that has left its queue. An append has its bytes, unless the leader has them.
    fn send(&mut self, conn: ConnId, waiting: WaitingRequest, bytes: usize) {
        match waiting {
            WaitingRequest::Follower(id, request) => {
                self.actions.push_back(Action::Request(conn, ToLeader::Request(id, request)));
            }
            WaitingRequest::Staged { id, append, object, position } => {
                self.send_append(conn, id, append, object, position);
            }
        }

        self.waiting_bytes -= bytes;
        if self.waiting_bytes < WAITING_BYTES_MAX {
            let resumed = std::mem::take(&mut self.suspended);
            self.actions.extend(resumed.into_iter().map(|conn| Action::Suspend(conn, false)));
        }
    }

    fn send_append(
        &mut self,
        conn: ConnId,
        id: RequestId,
        append: Append,
        object: u64,
        position: u32,
    ) {
        let awaited = self.objects.get_mut(&object).expect("an object outlives its appends");
        let route = match awaited.stage {
            Stage::Downloaded => UploadRoute::Uploaded,
            Stage::Failed => UploadRoute::SlowStore,
            Stage::Uploading(_) | Stage::Downloading(_) => UploadRoute::Interrupted,
        };
        self.access.node.count(route, append.batch.len());

        let frame = if route == UploadRoute::Uploaded {
            awaited.object.mark_referenced();
            ToLeader::Staged(StagedAppend::new(id, append, object, position))
        } else {
            ToLeader::Request(Some(id), WriteRequest::Append(append).into())
        };
        self.actions.push_back(Action::Request(conn, frame));

        awaited.appends -= 1;
        if awaited.appends == 0 {
            self.objects.remove(&object);
            self.actions.push_back(Action::Object(ObjectRequest::Release(object)));
        }
    }

    /// Returns the number of waiting requests whose clients await no acknowledgement.
    pub(super) fn unacknowledged(&self) -> usize {
        let waiting = self.producers.values().flat_map(|producer| &producer.waiting);
        let is_live = |(waiting, _): &&(WaitingRequest, usize)| match waiting {
            WaitingRequest::Staged { append, .. } => append.ack_level == AckLevel::Routed,
            WaitingRequest::Follower(_, request) => is_unacknowledged(request),
        };
        waiting.filter(is_live).count()
    }
}
