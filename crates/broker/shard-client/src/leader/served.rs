//! The connections that the brokers of this worker serve, and the path of their output.
//!
//! A transient message is a live delivery that is not retained, and may be dropped. A blocked
//! connection is suspended or throttled, so its requests wait.

use std::collections::{BTreeMap, VecDeque};

use broker::{ConnectionSink, TenantId};
use broker_api::{ConnId, Delivery, Notice, Reply, RequestId, RequestQueue};
use security::RateLimit;

use crate::destination::is_report;
use crate::downlink::{Downlink, UnsentOutput};
use crate::frame::FromLeader;
use crate::framing::Target;
use crate::gate::QuorumGate;
use crate::transport::ShardConnectionId;
use crate::worker::{Activity, Output, WorkerSink};

/// The output of one connection in the gate above which the connection is throttled.
const HELD_BYTES_MAX: usize = 1 << 20;

/// The output of all connections in the gate above which transient messages are dropped.
const GATE_BYTES_MAX: usize = 128 << 20;

/// The cost of all waiting requests up to which blocked connections leave their shard connection
/// its credit.
const PARKED_BYTES_MAX: usize = 256 << 20;

/// The work of one turn. A publish and each of its deliveries count as one unit.
pub(super) const TURN_UNITS: usize = 64;

/// A connection of this node or of another one.
#[derive(Debug, Default)]
pub(super) struct ServedConnection {
    pub(super) generation: u32,
    pub(super) protocol: u8,
    /// The client reads slowly.
    pub(super) is_client_paused: bool,
    /// Much output of the connection waits for the shard connection or the quorum. It gets no
    /// deliveries that can wait, and its requests are not executed.
    pub(super) is_throttled: bool,
    /// The broker has been told to pause the deliveries.
    pub(super) is_paused: bool,
    /// The broker has suspended the requests.
    pub(super) is_suspended: bool,
    pub(super) remote: Option<Box<RemoteConnection>>,
}

/// A connection of another node.
#[derive(Debug)]
pub(super) struct RemoteConnection {
    pub(super) shard_conn: ShardConnectionId,
    pub(super) target: Target,
    /// The requests that wait for their turn, and the cost of each.
    pub(super) requests: RequestQueue,
    pub(super) costs: VecDeque<usize>,
    /// The number of requests that have left that queue.
    pub(super) taken_requests: u64,
    /// The cost of the waiting requests that still counts against the shard connection.
    pub(super) shard_conn_cost: usize,
    /// The cost of the executed requests for which the connection has not got its credit back.
    pub(super) credit_to_return: usize,
    /// The connection is in the ready queue.
    pub(super) is_ready: bool,
    /// No more requests will arrive.
    pub(super) is_closing: bool,
    /// A frame of the connection was lost, so its later requests must not be executed.
    pub(super) has_failed: bool,
    /// A request was executed after a handover had copied the state.
    pub(super) has_late_request: bool,
    /// The tenant in whose turns the requests run.
    pub(super) tenant: TenantId,
    /// The tenant and its memory quota, as the connection's node knows them.
    pub(super) announced_tenant: (TenantId, Option<u64>),
    unsent: UnsentOutput,
    /// The position in the shard connection's output of the last report of a dropped message.
    overflow_end: u64,
}

impl RemoteConnection {
    pub(super) fn new(shard_conn: ShardConnectionId, target: Target) -> Self {
        Self {
            shard_conn,
            target,
            requests: VecDeque::new(),
            costs: VecDeque::new(),
            taken_requests: 0,
            shard_conn_cost: 0,
            credit_to_return: 0,
            is_ready: false,
            is_closing: false,
            has_failed: false,
            has_late_request: false,
            tenant: 0,
            announced_tenant: (0, None),
            unsent: UnsentOutput::default(),
            overflow_end: 0,
        }
    }

    /// Returns `true` if a request waits that can change the state of queues.
    pub(super) fn has_waiting_changes(&self) -> bool {
        self.requests.iter().any(|(_, request)| !is_report(request))
    }
}

impl ServedConnection {
    /// Returns `true` if the requests must wait. The last ones of a closed session never do.
    pub(super) fn is_blocked(&self) -> bool {
        (self.is_suspended || self.is_throttled)
            && self.remote.as_ref().is_none_or(|remote| !remote.is_closing)
    }
}

/// The served connections by slot.
#[derive(Debug, Default)]
pub(super) struct ConnectionSlots(Vec<Option<ServedConnection>>);

impl ConnectionSlots {
    #[inline]
    pub(super) fn get(&self, conn: ConnId) -> Option<&ServedConnection> {
        self.0
            .get(conn.slot as usize)?
            .as_ref()
            .filter(|served| served.generation == conn.generation)
    }

    #[inline]
    pub(super) fn get_mut(&mut self, conn: ConnId) -> Option<&mut ServedConnection> {
        self.0
            .get_mut(conn.slot as usize)?
            .as_mut()
            .filter(|served| served.generation == conn.generation)
    }

    /// Returns `true` if any connection has the slot of this id. One that has closed during a handover
    /// keeps its slot, although the worker uses that again.
    pub(super) fn is_taken(&self, conn: ConnId) -> bool {
        self.0.get(conn.slot as usize).is_some_and(Option::is_some)
    }

    pub(super) fn remote(&mut self, conn: ConnId) -> Option<&mut RemoteConnection> {
        self.get_mut(conn)?.remote.as_deref_mut()
    }

    pub(super) fn insert(
        &mut self,
        conn: ConnId,
        protocol: u8,
        remote: Option<Box<RemoteConnection>>,
    ) {
        let slot = conn.slot as usize;
        if self.0.len() <= slot {
            self.0.resize_with(slot + 1, || None);
        }
        let generation = conn.generation;
        self.0[slot] =
            Some(ServedConnection { generation, protocol, remote, ..ServedConnection::default() });
    }

    pub(super) fn remove(&mut self, conn: ConnId) -> Option<ServedConnection> {
        self.0.get_mut(conn.slot as usize)?.take_if(|served| served.generation == conn.generation)
    }

    /// Iterates over the slots from `from` on. An unused slot yields `None`.
    pub(super) fn iter_from(
        &self,
        worker_index: u16,
        from: u32,
    ) -> impl Iterator<Item = Option<(ConnId, &ServedConnection)>> {
        self.0.iter().skip(from as usize).zip(from..).map(move |(served, slot)| {
            served.as_ref().map(|served| {
                (ConnId { worker: worker_index, slot, generation: served.generation }, served)
            })
        })
    }

    pub(super) fn memory(&self) -> usize {
        self.0.capacity() * size_of::<Option<ServedConnection>>()
    }
}

/// The state that the output of the brokers passes through.
#[derive(Debug, Default)]
pub(super) struct Connections {
    pub(super) worker_index: u16,
    /// `None` while this node does not lead.
    pub(super) epoch: Option<u64>,
    /// The last epoch has ended, although its brokers may not have closed yet.
    pub(super) is_deposed: bool,
    /// The connections whose broker has closed. They are told at the next poll, unless all brokers
    /// have closed: that is a failover, which they may survive.
    pub(super) closed: Vec<ConnId>,
    /// The client connections of ended shard connections, each with the round after which it is
    /// disconnected.
    pub(super) unlinked: VecDeque<(u64, ConnId)>,
    pub(super) slots: ConnectionSlots,
    pub(super) gate: QuorumGate,
    pub(super) shard_conns: BTreeMap<ShardConnectionId, Downlink>,
    /// The remote connections whose requests can be executed, or which have closed, by tenant. No
    /// queue is empty between two turns.
    pub(super) ready: BTreeMap<TenantId, VecDeque<ConnId>>,
    pub(super) throttled: Vec<ConnId>,
    /// The connections whose pause or tenant may have changed during a call of the broker.
    pub(super) changed: Vec<ConnId>,
    /// The cost of all waiting requests.
    pub(super) waiting_bytes: usize,
    /// The number of deliveries since the last remote request or run began. It wraps around.
    pub(super) delivered: usize,
    /// The number of live messages that were dropped, because the epoch or their shard connection
    /// had ended.
    pub(super) dropped_messages: u64,
}

impl Connections {
    /// Sends output to a connection of any worker, through the gate.
    /// The gate holds output that could be stale until a quorum confirms that this node leads.
    #[inline]
    pub(super) fn send(&mut self, conn: ConnId, output: Output, worker: &mut dyn WorkerSink) {
        if conn.worker != self.worker_index {
            // Drop the transient messages of a deposed leader, because they include the wills of
            // clients that in fact continue with the next leader.
            if self.is_deposed && output.transient().is_some() {
                self.dropped_messages += 1;
            } else {
                output.send(conn, worker);
            }
            return;
        }

        let is_leading = self.epoch.is_some();
        if !is_leading {
            // Drop the output, because the connection is about to be disconnected.
            if output.is_at_most_once() {
                self.dropped_messages += 1;
            }
            return;
        }
        if matches!(output, Output::Notice(Notice::BrokerClosed)) {
            // Keep the notice back until the next poll, which decides whether this is a failover
            // that the connection may survive.
            self.closed.push(conn);
            return;
        }

        // If the gate is full, drop a transient message that would have to wait there behind the
        // connection's earlier output.
        if self.gate.memory() > GATE_BYTES_MAX
            && output.transient().is_some()
            && self.gate.bytes_of(conn) > 0
        {
            self.drop_transient(conn, &output, worker);
            return;
        }
        match self.gate.admit(conn, output) {
            Some(output) => self.send_admitted(conn, output, worker),
            // The gate holds the output. Throttle the connection if too much of it waits there.
            None if self.gate.bytes_of(conn) > HELD_BYTES_MAX => self.throttle(conn, worker),
            None => {}
        }
    }

    /// Sends output that has passed the gate to a connection of this worker.
    #[inline]
    pub(super) fn send_admitted(
        &mut self,
        conn: ConnId,
        output: Output,
        worker: &mut dyn WorkerSink,
    ) {
        // Output can outlive its connection, in the gate or on its way from another worker.
        let Some(served) = self.slots.get_mut(conn) else { return };
        let Some(remote) = served.remote.as_deref_mut() else {
            // The client is connected to this node.
            output.send(conn, worker);
            return;
        };
        let Some(shard_conn) = self.shard_conns.get_mut(&remote.shard_conn) else {
            // The shard connection has ended, and its connections have yet to be removed.
            if output.is_at_most_once() {
                self.dropped_messages += 1;
            }
            return;
        };
        if remote.is_closing {
            return;
        }

        // If the shard connection cannot keep up, slow down the publisher of a transient message.
        // If it overflows, also drop the message.
        if shard_conn.is_slow()
            && let Some(message) = output.transient()
        {
            if let Some(publisher) = message.publisher {
                worker.pace(publisher);
            }
            if shard_conn.is_overflowing() {
                self.drop_transient(conn, &output, worker);
                return;
            }
        }

        if matches!(output, Output::Notice(Notice::PublishingBlocked(_))) {
            // Make the next poll check the connection's tenant, because the brokers send this
            // notice whenever a connection changes its tenant.
            self.changed.push(conn);
        }
        worker.observe(conn, Activity::Output(&output));
        if shard_conn.send(remote.target, &mut remote.unsent, output).is_err() {
            self.fail(conn, &"its output exceeds the size limit of a frame");
        } else if shard_conn.is_behind(&remote.unsent) {
            self.throttle(conn, worker);
        }
    }

    /// Reports a dropped transient message to the counters and to the worker of its receiver.
    fn drop_transient(&mut self, conn: ConnId, output: &Output, worker: &mut dyn WorkerSink) {
        let Some(message) = output.transient() else {
            debug_assert!(false, "only transient messages are dropped");
            return;
        };
        // The gate can still hold output of a connection that has ended.
        let Some(served) = self.slots.get_mut(conn) else { return };
        worker.observe(conn, Activity::Dropped { protocol: served.protocol, message });

        let Some(remote) = &mut served.remote else {
            worker.on_overflow(conn);
            return;
        };
        // Queue a report only if the previous one, which ends at `overflow_end`, has been sent. An
        // unsent report covers this drop too.
        if let Some(shard_conn) = self.shard_conns.get_mut(&remote.shard_conn)
            && remote.overflow_end <= shard_conn.transport.sent()
        {
            shard_conn.transport.send(remote.target, &FromLeader::Overflow);
            remote.overflow_end = shard_conn.transport.position();
        }
    }

    /// Makes the node of a remote connection close it, because a frame of it cannot cross the shard
    /// connection.
    pub(super) fn fail(&mut self, conn: ConnId, cause: &dyn std::fmt::Display) {
        if let Some(remote) = self.slots.remote(conn)
            && !remote.has_failed
        {
            remote.has_failed = true;
            // That node logs the cause, because it knows the names of the client.
            self.send_control(conn, &FromLeader::Failed(cause.to_string()));
        }
    }

    /// Sends a frame that needs no order with the output to a remote connection. Returns `false` for
    /// any other connection.
    pub(super) fn send_control(&mut self, conn: ConnId, frame: &FromLeader) -> bool {
        if conn.worker != self.worker_index {
            return false;
        }
        let Some(remote) = self.slots.remote(conn) else { return false };
        if let Some(shard_conn) = self.shard_conns.get_mut(&remote.shard_conn) {
            shard_conn.transport.send(remote.target, frame);
        }
        true
    }

    fn throttle(&mut self, conn: ConnId, worker: &mut dyn WorkerSink) {
        if let Some(served) = self.slots.get_mut(conn)
            && !served.is_throttled
        {
            served.is_throttled = true;
            self.throttled.push(conn);
            self.changed.push(conn);
            self.schedule(conn, worker);
        }
    }

    /// Returns `true` if a throttled connection still has too much waiting output.
    pub(super) fn is_behind(&self, conn: ConnId) -> bool {
        let remote = self.slots.get(conn).and_then(|served| served.remote.as_deref());
        let on_shard_conn = |remote: &RemoteConnection| {
            self.shard_conns
                .get(&remote.shard_conn)
                .is_some_and(|shard_conn| shard_conn.is_behind(&remote.unsent))
        };
        self.gate.bytes_of(conn) > HELD_BYTES_MAX || remote.is_some_and(on_shard_conn)
    }

    /// Releases the credit of the requests that have left the queue of a remote connection, and
    /// returns their number.
    pub(super) fn release_credit(&mut self, conn: ConnId) -> usize {
        let Some(remote) = self.slots.remote(conn) else {
            debug_assert!(false, "the requests have just been taken from this connection");
            return 0;
        };
        debug_assert!(remote.costs.len() >= remote.requests.len(), "each request has a cost");
        let count = remote.costs.len() - remote.requests.len();
        let cost: usize = remote.costs.drain(..count).sum();
        remote.taken_requests += count as u64;

        // The shard connection can have got its credit earlier, while this connection was blocked.
        let shard_conn_cost = cost.min(remote.shard_conn_cost);
        remote.shard_conn_cost -= shard_conn_cost;
        remote.credit_to_return += cost;
        debug_assert!(cost <= self.waiting_bytes, "the sum covers all waiting requests");
        self.waiting_bytes -= cost;
        if let Some(shard_conn) = self.shard_conns.get_mut(&remote.shard_conn) {
            shard_conn.credit_to_return += shard_conn_cost;
        }
        count
    }

    /// Makes the requests of a connection run or wait, according to its state.
    pub(super) fn schedule(&mut self, conn: ConnId, worker: &mut dyn WorkerSink) {
        let Some(served) = self.slots.get(conn) else {
            debug_assert!(false, "only a served connection is scheduled");
            return;
        };
        if served.remote.is_some() {
            self.schedule_remote(conn);
        } else {
            worker.suspend_requests(conn, served.is_blocked());
        }
    }

    /// Adds a remote connection that has work to the `ready` list, unless it is blocked.
    ///
    /// Each request uses credit twice: that of its own connection, and that which all connections
    /// of the shard connection share. For a blocked connection, this frees the shared credit,
    /// unless the waiting requests already take too much memory.
    pub(super) fn schedule_remote(&mut self, conn: ConnId) {
        let Some(served) = self.slots.get_mut(conn) else {
            debug_assert!(false, "only a served connection is scheduled");
            return;
        };
        let is_blocked = served.is_blocked();
        let Some(remote) = served.remote.as_deref_mut() else {
            debug_assert!(false, "the worker schedules the connections of this node");
            return;
        };

        if !is_blocked {
            let has_work = remote.is_closing || !remote.requests.is_empty();
            if has_work && !remote.is_ready {
                remote.is_ready = true;
                self.ready.entry(remote.tenant).or_default().push_back(conn);
            }
        } else if self.waiting_bytes < PARKED_BYTES_MAX
            && let Some(shard_conn) = self.shard_conns.get_mut(&remote.shard_conn)
        {
            // Return the shared credit of the blocked requests early, so that the other connections
            // can keep sending. This connection's own credit still limits its requests.
            shard_conn.credit_to_return += std::mem::take(&mut remote.shard_conn_cost);
        }
    }
}

/// The sink of the brokers on the leader.
pub(super) struct LeaderSink<'a>(pub(super) &'a mut Connections, pub(super) &'a mut dyn WorkerSink);

impl ConnectionSink for LeaderSink<'_> {
    fn deliver(&mut self, conn: ConnId, delivery: Delivery) {
        self.0.delivered = self.0.delivered.wrapping_add(1);
        self.0.send(conn, Output::Delivery(delivery), self.1);
    }

    fn reply(&mut self, conn: ConnId, request_id: RequestId, reply: Reply) {
        self.0.send(conn, Output::Reply(request_id, reply), self.1);
    }

    fn notice(&mut self, conn: ConnId, notice: Notice) {
        self.0.send(conn, Output::Notice(notice), self.1);
    }

    fn flush(&mut self) {
        self.1.flush();
    }

    fn set_rate_limit(&mut self, conn: ConnId, limits: &[RateLimit]) {
        if self.0.send_control(conn, &FromLeader::RateLimit(limits.to_vec())) {
            // The memory quota of the tenant may have changed as well.
            self.0.changed.push(conn);
        } else {
            self.1.set_rate_limit(conn, limits);
        }
    }

    fn suspend_requests(&mut self, conn: ConnId, is_suspended: bool) {
        if let Some(served) = self.0.slots.get_mut(conn) {
            served.is_suspended = is_suspended;
            self.0.schedule(conn, self.1);
        }
    }

    fn should_yield(&self, conn: ConnId) -> bool {
        self.0.delivered >= TURN_UNITS
            || self.0.slots.get(conn).is_none_or(ServedConnection::is_blocked)
    }

    fn on_slow_work(&mut self) {
        self.1.on_slow_work();
    }

    fn count_routed(&mut self, conn: ConnId, to_streams: usize, to_queues: usize) {
        match self.0.slots.get(conn) {
            Some(&ServedConnection { protocol, remote: Some(_), .. })
                if conn.worker == self.0.worker_index =>
            {
                self.1.observe(conn, Activity::Routed { protocol, to_streams, to_queues });
            }
            Some(_) | None => self.1.count_routed(conn, to_streams, to_queues),
        }
    }
}
