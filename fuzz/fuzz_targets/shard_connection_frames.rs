//! Fuzzes both ends of a shard connection between nodes. The first byte selects the end and the
//! size of a read. The seeds include compressed frames.
//!
//! A gateway must not panic or allocate without bound, whatever the other node sends.

#![no_main]

use std::sync::Arc;
use std::time::Instant;

use broker::{BrokerEvent, ConnectionSink, KernelSlot, TenantEventSender, TenantId};
use broker_api::{ConnId, Delivery, Notice, Now, Reply, RequestId};
use libfuzzer_sys::fuzz_target;
use security::RateLimit;
use shard_client::{Client, Gateway, WorkerSink};

const CONN: ConnId = ConnId { worker: 0, slot: 0, generation: 0 };

/// Discards events and output.
struct Worker;

impl TenantEventSender for Worker {
    fn post(&self, _: u16, _: TenantId, _: BrokerEvent) {}
}

impl ConnectionSink for Worker {
    fn deliver(&mut self, _: ConnId, _: Delivery) {}
    fn reply(&mut self, _: ConnId, _: RequestId, _: Reply) {}
    fn notice(&mut self, _: ConnId, _: Notice) {}
    fn set_rate_limit(&mut self, _: ConnId, _: &[RateLimit]) {}
}

impl WorkerSink for Worker {
    fn reserve(&mut self) -> ConnId {
        CONN
    }

    fn release(&mut self, _: ConnId) {}
}

fuzz_target!(|data: &[u8]| {
    let Some((&mode, stream)) = data.split_first() else { return };
    let now = Now { instant: Instant::now(), unix_ms: 0 };
    let dispatcher = KernelSlot::new(Arc::new(Worker), 1, broker_api::ShardId::META).dispatcher(0);
    let mut gateway = Gateway::new(0, dispatcher, Arc::default());
    let shard_conn = if mode & 1 == 0 {
        gateway.dial(now, "leader")
    } else {
        gateway.set_epoch(Some(1));
        gateway.accept(now, "broker")
    };
    let mut is_connected = false;
    for bytes in stream.chunks(usize::from(mode / 2) + 1) {
        gateway.receive(now, shard_conn, bytes, &mut Worker);
        is_connected = is_connected
            || gateway.connect(now, CONN, Client::new(([127, 0, 0, 1], 1).into(), 1883));
        gateway.step(now, &mut Worker);
        gateway.consume(shard_conn, gateway.output(shard_conn).len());
    }
});
