//! Opening and closing the brokers of all tenants while their workers keep running.

use std::sync::Arc;
use std::time::Instant;

use broker::{KernelSlot, OpenError, SlotDispatcher, Tenants};
use broker_api::{
    AttachSession, ConnId, Expiry, Notice, Now, Reply, Request, RequestId, SessionRequest,
};
use model::budget::MemoryBudget;
use model::record::DeliveryGuarantee::AtLeastOnce;

use crate::harness::faulty_engine::FaultyEngine;
use crate::harness::{
    EventQueue, RecordingSink, TestBroker, TestConfig, address, conn, message, payload,
    subscription,
};

const DEFAULT: u16 = 1883;
const ACME: u16 = 1884;

/// Two workers and the in-process clients, which outlive their brokers.
struct Workers {
    engine: Arc<FaultyEngine>,
    budget: Arc<MemoryBudget>,
    events: Arc<EventQueue>,
    slot: Arc<KernelSlot>,
    dispatchers: Vec<SlotDispatcher>,
    sink: RecordingSink,
    now: Now,
    last_request_id: u64,
}

impl Workers {
    fn new() -> Self {
        let events = Arc::new(EventQueue::default());
        let slot = KernelSlot::new(events.clone(), 2, broker_api::ShardId::META);
        Self {
            engine: Arc::new(FaultyEngine::new()),
            budget: Arc::default(),
            dispatchers: (0..=2).map(|worker| slot.dispatcher(worker)).collect(),
            events,
            slot,
            sink: RecordingSink::default(),
            now: Now { instant: Instant::now(), unix_ms: 1_000_000 },
            last_request_id: 0,
        }
    }

    fn open(&self) -> Result<Arc<Tenants>, OpenError> {
        let config = TestConfig { budget: self.budget.clone(), ..TestConfig::default() };
        let ports = vec![(ACME, "acme".into())];
        self.slot.open(self.engine.clone(), ports, config.into_options(self.now))
    }

    fn run_one_event(&mut self) -> bool {
        let next = self.events.0.lock().unwrap().pop_front();
        let Some((worker, event)) = next else { return false };
        self.dispatchers[usize::from(worker)].on_event(self.now, event, &mut self.sink);
        true
    }

    fn run_until_idle(&mut self) {
        while self.run_one_event() {}
    }

    fn connect(&mut self, conn: ConnId, port: u16) -> bool {
        let dispatcher = self.dispatchers[usize::from(conn.worker)].get_mut();
        dispatcher
            .is_some_and(|dispatcher| dispatcher.on_connect(conn, address(conn), port, 0, false))
    }

    /// Sends a request, runs until idle and returns the reply if one has arrived.
    fn request(&mut self, conn: ConnId, request: impl Into<Request>) -> Option<Reply> {
        self.last_request_id += 1;
        let id = RequestId(self.last_request_id);
        let dispatcher = self.dispatchers[usize::from(conn.worker)].get_mut().unwrap();
        dispatcher.request(self.now, conn, Some(id), request.into(), &mut self.sink);
        self.run_until_idle();
        self.sink.replies.remove(&id.0)
    }

    fn publish(&mut self, conn: ConnId, body: &str) -> Option<Reply> {
        self.request(conn, Request::Publish(message("a", body, AtLeastOnce)))
    }

    /// Attaches a durable session that is subscribed to `a`, and returns its backlog.
    fn attach(&mut self, conn: ConnId) -> Vec<String> {
        let name = "s".into();
        let expiry = Expiry::Never;
        let attach =
            AttachSession { name, clean: false, expiry, window: 100, will: None, claim: None };
        let reply = self.request(conn, SessionRequest::Attach(attach));
        let Some(Reply::SessionAttached(attached)) = reply else { panic!("{reply:?}") };
        if !attached.present {
            self.request(conn, SessionRequest::Subscribe(subscription(1, "a", true))).unwrap();
        }
        self.sink.deliveries.drain(..).map(|(_, delivery)| payload(&delivery)).collect()
    }

    /// Disconnects the connections that were told that their broker is closed, and returns them.
    fn disconnect_closed(&mut self) -> Vec<ConnId> {
        let notices = std::mem::take(&mut self.sink.notices).into_iter();
        let closed = notices.filter(|(_, notice)| *notice == Notice::BrokerClosed);
        let mut conns: Vec<_> = closed.map(|(conn, _)| conn).collect();
        conns.sort_by_key(|conn| conn.slot);
        conns.dedup();
        for conn in &conns {
            let dispatcher = &mut self.dispatchers[usize::from(conn.worker)];
            dispatcher.on_disconnect(self.now, *conn, &mut self.sink);
        }
        conns
    }
}

#[test]
fn reopened_brokers_recover_and_closed_ones_leave_nothing() {
    let mut workers = Workers::new();
    let clients = [(conn(1), DEFAULT), (conn(2), ACME)];
    let mut stored = Vec::new();
    for cycle in 0..10 {
        workers.engine.take_batches_read();
        let tenants = workers.open().unwrap();
        assert_eq!(workers.engine.take_batches_read(), 0, "opening reads no records");
        if cycle == 0 {
            tenants.create("acme").unwrap();
        }
        let brokers =
            ["", "acme"].map(|name| Arc::downgrade(&tenants.broker(&name.into()).unwrap()));
        drop(tenants);
        workers.run_until_idle();
        assert!(workers.sink.replies.is_empty(), "a completion of a closed broker was handled");
        for (conn, port) in clients {
            assert!(workers.connect(conn, port));
            assert_eq!(workers.attach(conn), stored);
        }
        stored.extend([format!("acknowledged {cycle}"), format!("in flight {cycle}")]);
        for (conn, _) in clients {
            let reply = workers.publish(conn, &stored[2 * cycle]);
            assert!(matches!(reply, Some(Reply::Published(_))), "{reply:?}");
        }
        workers.engine.hold_writes(true);
        for (conn, _) in clients {
            assert!(workers.publish(conn, &stored[2 * cycle + 1]).is_none());
        }
        assert!(workers.budget.used() > 0);

        workers.slot.close();
        assert!(!workers.connect(conn(3), DEFAULT) && !workers.connect(conn(4), ACME));
        assert!(workers.publish(conn(1), "after the close").is_none());
        assert!(!workers.slot.release(), "connections are open");
        assert_eq!(workers.disconnect_closed(), [conn(1), conn(2)]);
        assert!(workers.dispatchers.iter().all(|dispatcher| dispatcher.get().is_none()));
        assert!(matches!(workers.open(), Err(OpenError::InUse)), "writes are in flight");
        assert!(brokers.iter().all(|broker| broker.strong_count() == 0));

        // The completions stay in the queue until the next brokers have opened.
        workers.engine.hold_writes(false);
        workers.engine.release_all();
        assert!(workers.slot.release());
        assert_eq!(Arc::strong_count(&workers.engine), 1);
        workers.sink.deliveries.clear();
        if cycle % 2 == 1 {
            workers.run_until_idle();
            assert_eq!((workers.budget.used(), workers.budget.long_lived_used()), (0, 0));
        }
    }
}

#[test]
fn open_brokers_cannot_be_opened_again() {
    let workers = Workers::new();
    let _tenants = workers.open().unwrap();
    assert!(matches!(workers.open(), Err(OpenError::InUse)));
}

#[test]
fn brokers_can_close_before_a_worker_has_seen_them() {
    let mut workers = Workers::new();
    let tenants = workers.open().unwrap();
    workers.slot.close();
    assert!(tenants.create("late").is_err());
    drop(tenants);
    workers.run_until_idle();
    assert!(workers.slot.release());
    workers.open().unwrap();
    workers.run_until_idle();
    assert!(workers.connect(conn(1), DEFAULT));
}

#[test]
fn closing_ends_connections_in_slices() {
    let mut workers = Workers::new();
    workers.open().unwrap();
    workers.run_until_idle();
    (0..2000).for_each(|number| assert!(workers.connect(conn(number), DEFAULT)));
    workers.slot.close();
    let mut ended = 0;
    while workers.run_one_event() {
        let slice = workers.disconnect_closed().len();
        assert!(slice <= 256, "{slice}");
        ended += slice;
    }
    assert_eq!(ended, 2000);
    assert!(workers.slot.release());
}

#[test]
fn removed_tenant_is_cleared_only_after_its_writes() {
    let mut workers = Workers::new();
    let tenants = workers.open().unwrap();
    tenants.create("acme").unwrap();
    workers.run_until_idle();
    assert!(workers.connect(conn(1), ACME) && workers.connect(conn(2), DEFAULT));
    workers.engine.hold_writes(true);
    assert!(workers.publish(conn(1), "in flight").is_none());
    workers.engine.hold_writes(false);
    tenants.remove("acme").unwrap();
    workers.run_until_idle();
    assert_eq!(workers.disconnect_closed(), [conn(1)]);
    assert!(!tenants.clear_removed().unwrap());
    workers.engine.release_all();
    assert!(tenants.clear_removed().unwrap());
    assert!(matches!(workers.publish(conn(2), "x"), Some(Reply::Published(_))));
    assert!(workers.sink.replies.is_empty());
}

#[test]
fn kernel_opens_on_a_full_disk_with_another_limit_for_the_default_stream() {
    let engine = Arc::new(FaultyEngine::new());
    drop(TestBroker::on(engine.clone()));
    engine.set_full(true);
    let mut config = TestConfig::default();
    config.default_stream.max_bytes = Some(1 << 30);
    drop(TestBroker::with(engine, config));
}
