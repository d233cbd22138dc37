//! A worker without a thread, which a test runs one iteration at a time.

use std::sync::Arc;

use broker::SlotDispatcher;

use crate::broker_access::TenantEvent;
use crate::memory_network::MemoryNetwork;
use crate::shared::{Settings, Shared};
use crate::worker::Worker;
use crate::worker_queue::{Polls, WorkerQueues};

/// The only worker of a server without listeners.
#[derive(Debug)]
pub struct SteppedWorker {
    worker: Worker<SlotDispatcher>,
    worker_queues: Arc<WorkerQueues<TenantEvent>>,
    shared: Arc<Shared>,
}

impl SteppedWorker {
    /// Creates the worker.
    ///
    /// # Panics
    ///
    /// Panics unless the queues were created for one worker.
    pub fn new(
        settings: Settings,
        (mut polls, worker_queues): (Polls, Arc<WorkerQueues<TenantEvent>>),
        broker: SlotDispatcher,
    ) -> Self {
        assert_eq!(polls.0.len(), 1, "nothing would run the other workers");
        let poll = polls.0.remove(0);
        let shared = Shared::new(settings, 1);
        let worker = Worker::new(0, poll, broker, worker_queues.clone(), shared.clone(), None)
            .expect("there is no listener to register");
        Self { worker, worker_queues, shared }
    }

    /// Returns a handle for opening connections.
    pub fn memory_network(&self) -> MemoryNetwork<TenantEvent> {
        MemoryNetwork::new(self.worker_queues.clone(), self.shared.clone())
    }

    /// Runs one iteration of the event loop without waiting.
    pub fn step(&mut self) {
        self.worker.step();
    }

    /// Returns `true` if the event loop would not wait now.
    pub fn has_work(&self) -> bool {
        self.worker.has_work()
    }
}
