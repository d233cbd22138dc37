//! Routes the output of the brokers to the sessions of a worker, and to the other workers.

use std::collections::{BTreeSet, VecDeque};

use broker::{ConnectionSink, RateLimit};
use broker_api::{ConnId, Delivery, Notice, Reply, RequestId, ShardId};
use shard_client::{Output, WorkerSink};

use crate::world::{WorkerEvent, WorkerSenders};

/// The output of one thread, and the allocator of its connection ids.
///
/// As in the driver, output for another worker waits for [`ConnectionSink::flush`], so the events
/// of the brokers can overtake it.
pub(crate) struct Sink {
    worker: u16,
    workers: WorkerSenders,
    own: VecDeque<(ConnId, Output)>,
    outgoing: Vec<(ShardId, ConnId, Output)>,
    released: Vec<ConnId>,
    /// The ids that both the worker and the router have yet to release.
    retained: BTreeSet<ConnId>,
    slots: u32,
}

impl Sink {
    pub(crate) fn new(worker: u16, workers: WorkerSenders) -> Self {
        let own = VecDeque::new();
        let outgoing = Vec::new();
        let released = Vec::new();
        Self { worker, workers, own, outgoing, released, retained: BTreeSet::new(), slots: 0 }
    }

    /// Returns `true` if there is output for a session of this worker.
    pub(crate) fn has_output(&self) -> bool {
        !self.own.is_empty()
    }

    /// Takes the oldest output for a session of this worker.
    pub(crate) fn next_output(&mut self) -> Option<(ConnId, Output)> {
        self.own.pop_front()
    }

    fn send(&mut self, conn: ConnId, output: Output) {
        if conn.worker == self.worker {
            self.own.push_back((conn, output));
        } else {
            self.post(ShardId::META, conn, output);
        }
    }
}

impl ConnectionSink for Sink {
    fn deliver(&mut self, conn: ConnId, delivery: Delivery) {
        self.send(conn, Output::Delivery(delivery));
    }

    fn reply(&mut self, conn: ConnId, request_id: RequestId, reply: Reply) {
        self.send(conn, Output::Reply(request_id, reply));
    }

    fn notice(&mut self, conn: ConnId, notice: Notice) {
        self.send(conn, Output::Notice(notice));
    }

    fn flush(&mut self) {
        for (shard, conn, output) in self.outgoing.drain(..) {
            if self.workers.is_local(conn.worker) {
                self.workers.local.post_output(shard, conn, output);
            } else {
                self.workers.send(conn.worker, WorkerEvent::Output(shard, conn, Box::new(output)));
            }
        }
    }

    fn set_rate_limit(&mut self, _: ConnId, _: &[RateLimit]) {}
}

impl WorkerSink for Sink {
    fn reserve(&mut self) -> ConnId {
        if let Some(conn) = self.released.pop() {
            return ConnId { generation: conn.generation + 1, ..conn };
        }
        self.slots += 1;
        ConnId { worker: self.worker, slot: self.slots - 1, generation: 1 }
    }

    fn retain(&mut self, conn: ConnId) {
        self.retained.insert(conn);
    }

    fn release(&mut self, conn: ConnId) {
        if !self.retained.remove(&conn) {
            self.released.push(conn);
        }
    }

    fn post(&mut self, shard: ShardId, conn: ConnId, output: Output) {
        self.outgoing.push((shard, conn, output));
    }
}
