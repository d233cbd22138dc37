//! The broker node's end of a shard connection: sends the requests of one worker, and hands out
//! what the leader sends back.
//!
//! Requests take credit, which the leader returns when it has executed them. A connection without
//! credit is suspended, and so is one whose tenant has used up its share. Without credit for the
//! shard connection, the worker stops reading its clients. The shard connection itself is always
//! read.

pub(crate) mod producers;
pub(crate) mod tenant_credit;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use broker::TenantId;
use broker_api::{AckLevel, ConnId, Message, Notice, Reply, Request, RequestId, log_client};
use hashbrown::HashMap;
use model::budget::{MemoryAccount, MemoryBudget, slot_bytes};

use self::producers::{Action, Producers, grants_uploads};
use self::tenant_credit::TenantCredit;
use crate::client::Client;
use crate::compression::is_compressible_request;
use crate::error::ShardConnectionError;
use crate::frame::{
    CONNECTION_WINDOW, FromLeader, HandoverStep, Receiver, SHARD_CONNECTION_WINDOW, ToLeader,
    VERSION, request_cost,
};
use crate::framing::{FrameReader, Target, decode, write_frame};
use crate::messages::{ReceivedMessages, mark_publisher_as_remote};
use crate::resume::is_unacknowledged;
use crate::transport::{ClosedShardConnection, FrameTransport, ShardConnectionId};
use crate::uploads::UploadAccess;
use crate::worker::WorkerSink;

/// The number of election timeouts of silence after which a broker node ends its shard connection.
/// A stalled leader keeps its epoch for as long (ADR 118).
const SILENT_TIMEOUTS: u32 = 8;

/// The broker node's end of a shard connection.
#[derive(Debug)]
pub(crate) struct Uplink {
    pub(crate) transport: FrameTransport,
    worker_index: u16,
    connections: HashMap<ConnId, UplinkConnection>,
    /// The cost of the requests for which the shard connection has not got its credit back.
    spent_credit: usize,
    tenant_credit: TenantCredit,
    messages: ReceivedMessages,
    bulk: FrameReader,
    budget: Arc<MemoryBudget>,
    /// The accounts of the tenants that have a memory quota or had one.
    accounts: BTreeMap<TenantId, Arc<MemoryAccount>>,
    /// The last step of a handover that the leader has started, and the last one that was confirmed.
    pub(crate) handover: Option<HandoverStep>,
    confirmed_step: Option<HandoverStep>,
    /// The epoch of the leader, once that has accepted the shard connection.
    epoch: u64,
    /// Present if the node has an object tier.
    pub(crate) uploads: Option<UploadAccess>,
    /// Present once the leader has granted uploads to a connection.
    producers: Option<Box<Producers>>,
}

/// The result of writing the frame of a request.
#[derive(Clone, Copy, Debug)]
enum Written {
    Sent,
    /// It was sent, and has used up the credit of its connection.
    Suspended,
    /// Its connection is unknown or has failed.
    Dropped,
    TooLarge,
}

/// A client connection on the shard connection.
#[derive(Debug, Default)]
struct UplinkConnection {
    /// The cost of the requests for which the connection has not got its credit back.
    spent_credit: usize,
    tenant: TenantId,
    /// The connection is suspended until its tenant has credit again.
    awaits_tenant_credit: bool,
    /// The connection is suspended until fewer requests wait for uploads.
    awaits_uploads: bool,
    /// A frame of the connection was lost, so its later requests must not be executed.
    has_failed: bool,
}

impl UplinkConnection {
    fn is_suspended(&self) -> bool {
        self.spent_credit >= CONNECTION_WINDOW || self.awaits_tenant_credit || self.awaits_uploads
    }
}

impl Uplink {
    pub(crate) fn new(
        id: ShardConnectionId,
        leader: &str,
        now: Instant,
        election_timeout: Duration,
        worker_index: u16,
        budget: Arc<MemoryBudget>,
        uploads: Option<UploadAccess>,
    ) -> Self {
        let mut transport =
            FrameTransport::new(id, leader, now, election_timeout * SILENT_TIMEOUTS);
        transport.send(Target::SHARD_CONNECTION, &ToLeader::Hello { version: VERSION });
        Self {
            transport,
            worker_index,
            connections: HashMap::new(),
            spent_credit: 0,
            tenant_credit: TenantCredit::default(),
            messages: ReceivedMessages::default(),
            bulk: FrameReader::default(),
            budget,
            accounts: BTreeMap::new(),
            handover: None,
            confirmed_step: None,
            epoch: 0,
            uploads,
            producers: None,
        }
    }

    /// Announces a connection. Its requests can follow at once.
    pub(crate) fn connect(&mut self, conn: ConnId, client: Client) {
        self.connections.insert(conn, UplinkConnection::default());
        self.transport.send(Target::of(conn), &ToLeader::Connect(Box::new(client)));
    }

    /// Queues a request, and suspends its connection if that uses up its credit. Returns `false` if
    /// the request is dropped: it is too large, or its connection has failed or had another leader.
    #[inline]
    pub(crate) fn request(
        &mut self,
        now: Instant,
        conn: ConnId,
        id: Option<RequestId>,
        request: Request,
        worker: &mut dyn WorkerSink,
    ) -> bool {
        if let Some(producers) = &mut self.producers
            && producers.contains(conn)
            && let Some(connection) = self.connections.get(&conn).filter(|it| !it.has_failed)
        {
            producers.submit(now, conn, connection.tenant, id, request);
            self.act_for_producers(worker);
            return true;
        }
        self.send_request(conn, &ToLeader::Request(id, request), worker)
    }

    /// Writes the frame of a request, and tells the worker if that suspends or fails its connection.
    #[inline]
    fn send_request(
        &mut self,
        conn: ConnId,
        frame: &ToLeader,
        worker: &mut dyn WorkerSink,
    ) -> bool {
        let written = self.write_request(conn, frame);
        match written {
            Written::Sent | Written::Dropped => {}
            Written::Suspended => worker.suspend_requests(conn, true),
            Written::TooLarge => {
                self.fail(conn, &"a request exceeds the size limit of a frame", worker);
            }
        }
        matches!(written, Written::Sent | Written::Suspended)
    }

    /// Writes the frame of a request, and spends its credit.
    fn write_request(&mut self, conn: ConnId, frame: &ToLeader) -> Written {
        let Some(connection) =
            self.connections.get_mut(&conn).filter(|connection| !connection.has_failed)
        else {
            return Written::Dropped;
        };

        let start = self.transport.buffer.len();
        let Ok(bytes) = write_frame(&mut self.transport.buffer, Target::of(conn), frame) else {
            return Written::TooLarge;
        };
        // A live message is one whose sender waits for no acknowledgement. No node repeats it, so
        // the transport counts it to report its loss if the shard connection ends.
        let is_live = matches!(frame, ToLeader::Request(_, request) if is_unacknowledged(request))
            || matches!(frame, ToLeader::Staged(append) if append.ack_level() == AckLevel::Routed);
        if is_live {
            self.transport.count_live();
        }
        if matches!(frame, ToLeader::Request(_, request) if is_compressible_request(request)) {
            self.transport.mark_compressible(start);
        }

        // `spent_credit` is the cost of the requests for which the leader has not returned credit
        // yet.
        let was_suspended = connection.is_suspended();
        let cost = request_cost(bytes);
        connection.spent_credit += cost;
        self.spent_credit += cost;
        self.tenant_credit.spend(connection.tenant, cost);
        if !connection.awaits_tenant_credit {
            connection.awaits_tenant_credit =
                self.tenant_credit.must_suspend(connection.tenant, conn, self.spent_credit);
        }
        if !was_suspended && connection.is_suspended() { Written::Suspended } else { Written::Sent }
    }

    /// Sends the frames that the producers have ready, and suspends or resumes their connections.
    #[inline(never)]
    fn act_for_producers(&mut self, worker: &mut dyn WorkerSink) {
        while let Some(action) = self.producers.as_deref_mut().and_then(Producers::next_action) {
            self.act(action, worker);
        }
    }

    fn act(&mut self, action: Action, worker: &mut dyn WorkerSink) {
        match action {
            Action::Request(conn, frame) => {
                self.send_request(conn, &frame, worker);
            }
            Action::Object(request) => {
                self.transport.send(Target::SHARD_CONNECTION, &ToLeader::Object(request));
            }
            Action::Suspend(conn, awaits_uploads) => {
                let Some(connection) = self.connections.get_mut(&conn) else { return };
                let was_suspended = connection.is_suspended();
                connection.awaits_uploads = awaits_uploads;
                if connection.is_suspended() != was_suspended {
                    worker.suspend_requests(conn, !was_suspended);
                }
            }
        }
    }

    /// Lets a reply grant or revoke the uploads of its connection.
    #[inline]
    fn observe_reply(&mut self, conn: ConnId, id: RequestId, reply: &Reply) {
        if self.producers.is_none()
            && grants_uploads(reply)
            && self.handover.is_none()
            && let Some(access) = &self.uploads
        {
            let leader = (self.transport.id.shard(), self.transport.peer.clone(), self.epoch);
            self.producers = Some(Box::new(Producers::new(access.clone(), leader)));
        }
        if let Some(producers) = &mut self.producers {
            producers.on_reply(conn, id, reply);
        }
    }

    /// Continues the uploads, and sends the requests whose wait for them has ended.
    #[inline]
    pub(crate) fn poll_uploads(&mut self, now: Instant, worker: &mut dyn WorkerSink) {
        if let Some(producers) = &mut self.producers {
            producers.poll(now);
            self.act_for_producers(worker);
        }
    }

    /// Returns the time at which the gateway must be polled.
    pub(crate) fn deadline(&self) -> Instant {
        let of_transport = self.transport.deadline();
        let of_uploads = self.producers.as_deref().and_then(Producers::deadline);
        of_uploads.map_or(of_transport, |at| at.min(of_transport))
    }

    pub(crate) fn set_paused(&mut self, conn: ConnId, paused: bool) {
        if self.connections.contains_key(&conn) {
            self.transport.send(Target::of(conn), &ToLeader::Pause(paused));
        }
    }

    /// Removes a connection. Its requests that wait for uploads are sent first, with their bytes.
    pub(crate) fn disconnect(&mut self, conn: ConnId, worker: &mut dyn WorkerSink) {
        if let Some(producers) = &mut self.producers {
            producers.remove(conn);
        }
        while let Some(action) = self.producers.as_deref_mut().and_then(Producers::next_action) {
            match action {
                // The worker must not suspend this connection, because no credit would resume it.
                Action::Request(conn, frame) => {
                    self.write_request(conn, &frame);
                }
                other @ (Action::Object(_) | Action::Suspend(..)) => self.act(other, worker),
            }
        }

        if let Some(connection) = self.connections.remove(&conn) {
            self.tenant_credit.release(connection.tenant, connection.spent_credit);
            self.transport.send(Target::of(conn), &ToLeader::Disconnect);
        }
    }

    /// Closes one connection, because a frame of it cannot cross the shard connection.
    fn fail(&mut self, conn: ConnId, cause: &dyn std::fmt::Display, worker: &mut dyn WorkerSink) {
        if let Some(linked) = self.connections.get_mut(&conn)
            && !linked.has_failed
        {
            linked.has_failed = true;
            log_client!(
                WARN,
                worker.client(conn),
                "closing a client connection that uses the shard connection to the leader: {cause}"
            );
            worker.notice(conn, Notice::BrokerClosed);
        }
    }

    /// Handles bytes from the leader.
    pub(crate) fn receive(
        &mut self,
        now: Instant,
        mut input: &[u8],
        worker: &mut dyn WorkerSink,
    ) -> Result<(), ShardConnectionError> {
        while let Some((target, body)) = self.transport.read(now, &mut input)? {
            match target {
                Target::SHARD_CONNECTION => self.on_shard_conn_frame(now, decode(body)?, worker)?,
                Target::MESSAGE => {
                    let bytes = body.len();
                    // Store the message for the deliveries that refer to it by number. Store `None`
                    // if it cannot be decoded, which keeps the numbering and closes only its
                    // receivers.
                    let mut message = decode::<Message>(body).ok();
                    if let Some(message) = &mut message {
                        mark_publisher_as_remote(message);
                    }
                    self.messages.push(message, bytes)?;
                }
                Target::BULK => {
                    // The bodies of these frames form a second stream of frames.
                    let mut chunk = &*body;
                    while let Some((target, body)) = self.bulk.next(&mut chunk)? {
                        self.on_connection_frame(target.conn(self.worker_index), body, worker)?;
                    }
                }
                target => self.on_connection_frame(target.conn(self.worker_index), body, worker)?,
            }
        }
        Ok(())
    }

    /// Handles a frame that names no client connection.
    fn on_shard_conn_frame(
        &mut self,
        now: Instant,
        frame: FromLeader,
        worker: &mut dyn WorkerSink,
    ) -> Result<(), ShardConnectionError> {
        match frame {
            FromLeader::Welcome { epoch } => {
                self.transport.is_open = true;
                self.epoch = epoch;
            }
            FromLeader::KeepAlive => {
                // Use this periodic frame to drop the tenants' memory accounts that are not needed.
                self.accounts.retain(|_, account| {
                    let is_in_use = Arc::strong_count(account) > 1;
                    let has_quota = account.quota() < account.limit();
                    is_in_use || has_quota
                });
            }
            FromLeader::Credit(cost) => {
                // The amount comes from another node, and a faulty one can return more than was spent.
                self.spent_credit = self.spent_credit.saturating_sub(cost);
                self.resume_tenants(worker);
            }
            FromLeader::Deliveries(receivers) => {
                receivers.into_iter().for_each(|receiver| self.deliver(receiver, worker));
            }
            FromLeader::Handover(step) => {
                if self.handover.replace(step).is_none() {
                    // The leader expects all earlier requests ahead of the answer.
                    self.producers.iter_mut().for_each(|producers| producers.stop());
                    self.act_for_producers(worker);
                    self.transport.send(Target::SHARD_CONNECTION, &ToLeader::Holding);
                }
            }
            FromLeader::Object(reply) => {
                if let Some(producers) = &mut self.producers {
                    producers.on_object_reply(now, reply);
                    self.act_for_producers(worker);
                }
            }
            FromLeader::Forget(count) => self.messages.forget(count)?,
            FromLeader::Describe(query, targets) => {
                let describe = |target: Target| {
                    Some((target, worker.describe(target.conn(self.worker_index))?))
                };
                let details = targets.into_iter().filter_map(describe).collect();
                self.transport.send(Target::SHARD_CONNECTION, &ToLeader::Described(query, details));
            }

            FromLeader::Refused
            | FromLeader::Reply(..)
            | FromLeader::Notice(_)
            | FromLeader::Delivery(_)
            | FromLeader::RateLimit(_)
            | FromLeader::Tenant(..)
            | FromLeader::Pace
            | FromLeader::Failed(_)
            | FromLeader::Overflow => {
                return Err(ShardConnectionError::Violation("a frame has no connection"));
            }
        }
        Ok(())
    }

    /// Resumes the connections that have waited only for the credit of their tenant.
    fn resume_tenants(&mut self, worker: &mut dyn WorkerSink) {
        for conn in self.tenant_credit.take_resumed(self.spent_credit) {
            let Some(connection) = self.connections.get_mut(&conn) else { continue };
            connection.awaits_tenant_credit = false;
            if !connection.is_suspended() {
                worker.suspend_requests(conn, false);
            }
        }
    }

    fn deliver(&mut self, receiver: Receiver, worker: &mut dyn WorkerSink) {
        let conn = receiver.target().conn(self.worker_index);
        match self.messages.get(receiver.message_number()) {
            Some(message) => worker.deliver(conn, receiver.into_delivery(message.clone())),
            None => self.fail(conn, &"a message for it cannot be decoded", worker),
        }
    }

    /// Handles a frame from the leader for one client connection. A frame that cannot be decoded
    /// fails only that client. A returned error ends the whole shard connection.
    fn on_connection_frame(
        &mut self,
        conn: ConnId,
        body: Cow<'_, [u8]>,
        worker: &mut dyn WorkerSink,
    ) -> Result<(), ShardConnectionError> {
        // Ignore the frame if its connection has closed while it was in flight.
        let Some(connection) = self.connections.get_mut(&conn) else { return Ok(()) };
        let frame = match decode(body) {
            Ok(frame) => frame,
            Err(error) => {
                self.fail(conn, &error, worker);
                return Ok(());
            }
        };

        match frame {
            FromLeader::Reply(id, reply) => {
                self.observe_reply(conn, id, &reply);
                worker.reply(conn, id, reply);
            }
            FromLeader::Notice(notice) => worker.notice(conn, notice),
            FromLeader::Delivery(mut delivery) => {
                if let Some(message) = Arc::get_mut(&mut delivery.message) {
                    mark_publisher_as_remote(message);
                }
                worker.deliver(conn, delivery);
            }
            FromLeader::Credit(cost) => {
                // Resume the client's requests if this credit brings it back within its window.
                let was_suspended = connection.is_suspended();
                // A faulty leader can return more than was spent.
                let cost = cost.min(connection.spent_credit);
                connection.spent_credit -= cost;
                self.tenant_credit.release(connection.tenant, cost);
                if was_suspended && !connection.is_suspended() {
                    worker.suspend_requests(conn, false);
                }
            }
            FromLeader::Refused => worker.on_refused(conn),
            FromLeader::RateLimit(limits) => worker.set_rate_limit(conn, &limits),
            FromLeader::Tenant(tenant, quota) => {
                self.tenant_credit.release(connection.tenant, connection.spent_credit);
                self.tenant_credit.spend(tenant, connection.spent_credit);
                connection.tenant = tenant;
                let create = || Arc::new(MemoryAccount::new(self.budget.clone()));
                let account = self.accounts.entry(tenant).or_insert_with(create);
                account.set_quota(quota.unwrap_or(u64::MAX));
            }
            FromLeader::Failed(cause) => self.fail(conn, &cause, worker),
            FromLeader::Pace => worker.pace(conn),
            FromLeader::Overflow => worker.on_overflow(conn),

            FromLeader::Welcome { .. }
            | FromLeader::KeepAlive
            | FromLeader::Deliveries(_)
            | FromLeader::Forget(_)
            | FromLeader::Handover(_)
            | FromLeader::Object(_)
            | FromLeader::Describe(..) => {
                return Err(ShardConnectionError::Violation(
                    "a frame of the shard connection names a client connection",
                ));
            }
        }
        Ok(())
    }

    /// Tells the leader once that this worker has completed a step of its handover.
    pub(crate) fn confirm_step(&mut self, step: HandoverStep) {
        if self.confirmed_step.replace(step) != Some(step) {
            self.transport.request_receipt();
            self.transport.send(Target::SHARD_CONNECTION, &ToLeader::Handover(step));
        }
    }

    /// Returns `true` if the shard connection has no credit.
    pub(crate) fn is_congested(&self) -> bool {
        self.spent_credit >= SHARD_CONNECTION_WINDOW
    }

    /// Returns the tenant of a client connection on the shard connection.
    pub(crate) fn tenant(&self, conn: ConnId) -> Option<TenantId> {
        Some(self.connections.get(&conn)?.tenant)
    }

    /// Returns the account of a connection's tenant, if it needs one of its own.
    pub(crate) fn memory_account(&self, conn: ConnId) -> Option<&Arc<MemoryAccount>> {
        if self.accounts.is_empty() { None } else { self.accounts.get(&self.tenant(conn)?) }
    }

    pub(crate) fn memory(&self) -> usize {
        self.transport.memory()
            + self.messages.memory()
            + self.bulk.memory()
            + self.producers.as_deref().map_or(0, Producers::memory)
            + self.connections.len() * slot_bytes::<(ConnId, UplinkConnection)>()
    }

    /// Ends the shard connection, and returns the client connections on it.
    pub(crate) fn close(
        mut self,
        error: ShardConnectionError,
    ) -> (ClosedShardConnection, Vec<ConnId>) {
        for _ in 0..self.producers.as_deref().map_or(0, Producers::unacknowledged) {
            self.transport.count_live();
        }

        let mut conns: Vec<_> = self.connections.into_keys().collect();
        conns.sort_unstable();
        (self.transport.into_closed(error, conns.len()), conns)
    }
}
