//! Opens and closes the brokers of all tenants while the workers keep running (ADR 45).
//!
//! ```text
//!         open            close             release returns true
//! empty -------> open -----------> closing ------------------------> empty
//! ```
//!
//! The caller's thread recovers and frees the brokers. A worker only takes a dispatcher, ends its
//! connections in slices, and drops the dispatcher.
//!
//! Brokers open only after their predecessors have posted their last event. A worker handles events
//! in order, so it can discard everything before [`LifecycleEvent::Opening`].

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use broker_api::{ConnId, Now, ShardId};
use storage::Engine;

use super::dispatcher::TenantDispatcher;
use super::{OptionsFactory, TenantEventSender, TenantId, TenantPorts, Tenants, announce};
use crate::broker::close::ClosedTenant;
use crate::context::sink::ConnectionSink;
use crate::context::tables::OpenError;
use crate::event::{BrokerEvent, EventKind, LifecycleEvent};

/// The place of the tenants on a set of workers. At most one set of tenants exists at a time.
pub struct KernelSlot {
    events: Arc<dyn TenantEventSender>,
    workers: u16,
    shard: ShardId,
    state: Mutex<SlotState>,
    /// The dispatchers that their workers have not taken yet.
    dispatchers: Mutex<Vec<Option<TenantDispatcher>>>,
}

#[derive(Default)]
struct SlotState {
    open: Option<Arc<Tenants>>,
    closed: Vec<ClosedTenant>,
    /// The sender of the last tenants, even if they have failed to open. It lives as long as they
    /// can post events.
    events: Weak<OpenSender>,
}

/// The event sender of one set of tenants.
struct OpenSender(Arc<dyn TenantEventSender>);

impl TenantEventSender for OpenSender {
    fn post(&self, worker: u16, tenant: TenantId, event: BrokerEvent) {
        self.0.post(worker, tenant, event);
    }
}

impl KernelSlot {
    /// Creates a slot without tenants for `workers` I/O workers. The in-process clients have the
    /// index `workers`. Every index needs a [`SlotDispatcher`] that handles its events.
    pub fn new(events: Arc<dyn TenantEventSender>, workers: u16, shard: ShardId) -> Arc<Self> {
        let state = Mutex::default();
        let dispatchers = Mutex::default();
        Arc::new(Self { events, workers, shard, state, dispatchers })
    }

    /// Returns the shard whose kernel the slot opens.
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    /// Recovers the tenants from the engine and passes them to the workers. It blocks for writes, so
    /// do not call it on a worker.
    ///
    /// # Errors
    ///
    /// Returns [`OpenError::InUse`] unless the previous tenants are released, or the error of
    /// [`Tenants::open`].
    pub fn open(
        &self,
        engine: Arc<dyn Engine>,
        ports: TenantPorts,
        options: OptionsFactory,
    ) -> Result<Arc<Tenants>, OpenError> {
        let mut state = lock(&self.state);
        let is_released = state.release();
        if !is_released {
            return Err(OpenError::InUse);
        }

        let events = Arc::new(OpenSender(self.events.clone()));
        state.events = Arc::downgrade(&events);
        announce(&*events, self.workers, 0, LifecycleEvent::Opening);
        let tenants =
            Tenants::open_shard(self.shard, engine, events, self.workers, ports, options)?;

        let of_workers = (0..self.workers).map(|worker| tenants.dispatcher(worker));
        let all = of_workers.chain([tenants.admin_dispatcher(self.workers)]).map(Some).collect();
        *lock(&self.dispatchers) = all;
        announce(&*self.events, self.workers, 0, LifecycleEvent::Opened);
        Ok(state.open.insert(tenants).clone())
    }

    /// Closes the tenants, if they are open. They start no more requests, new connections are
    /// refused, and each connection gets [`broker_api::Notice::BrokerClosed`].
    pub fn close(&self) {
        let mut state = lock(&self.state);
        if let Some(tenants) = state.open.take() {
            state.closed = tenants.close();
        }
    }

    /// Frees the closed brokers that are no longer in use. Returns `true` once tenants can be opened
    /// again: all connections have ended, all writes have completed, and the caller has dropped its
    /// references. Freeing takes time, so do not call it on a worker.
    pub fn release(&self) -> bool {
        lock(&self.state).release()
    }

    /// Returns the dispatcher for a worker or for the in-process clients. Call it once per index.
    pub fn dispatcher(self: &Arc<Self>, worker: u16) -> SlotDispatcher {
        let current = self.take_dispatcher(worker);
        SlotDispatcher { slot: self.clone(), worker, current, early_events: None }
    }

    fn take_dispatcher(&self, worker: u16) -> Option<TenantDispatcher> {
        lock(&self.dispatchers).get_mut(usize::from(worker))?.take()
    }
}

impl SlotState {
    fn release(&mut self) -> bool {
        self.closed.retain_mut(|broker| !broker.release());
        self.closed.is_empty() && self.events.strong_count() == 0
    }
}

model::opaque_debug!(KernelSlot);

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// One worker's dispatcher for the tenants that its slot has open.
#[derive(Debug)]
pub struct SlotDispatcher {
    slot: Arc<KernelSlot>,
    worker: u16,
    /// After the tenants have closed, it stays until the worker's last connection has ended.
    current: Option<TenantDispatcher>,
    /// The events that the tenants have posted while they were opening.
    early_events: Option<Vec<(TenantId, BrokerEvent)>>,
}

impl SlotDispatcher {
    /// Returns the dispatcher. It exists whenever the worker has a connection.
    #[inline]
    pub fn get(&self) -> Option<&TenantDispatcher> {
        self.current.as_ref()
    }

    /// Returns the dispatcher. Events and disconnects must go to this type's own methods instead.
    #[inline]
    pub fn get_mut(&mut self) -> Option<&mut TenantDispatcher> {
        self.current.as_mut()
    }

    /// Handles an event, or discards it if its broker is closed.
    pub fn on_event(
        &mut self,
        now: Now,
        event: (TenantId, BrokerEvent),
        sink: &mut dyn ConnectionSink,
    ) {
        if let Some(dispatcher) = &mut self.current {
            dispatcher.on_event(now, event, sink);
            self.drop_finished();
            return;
        }

        // The events between `Opening` and `Opened` wait until the new dispatcher exists.
        let (_, BrokerEvent(kind)) = &event;
        if matches!(kind, EventKind::Lifecycle(LifecycleEvent::Opening)) {
            self.early_events = Some(Vec::new());
        } else if matches!(kind, EventKind::Lifecycle(LifecycleEvent::Opened)) {
            // A worker that started after the opening has already had its dispatcher.
            let Some(early_events) = self.early_events.take() else { return };
            self.current = self.slot.take_dispatcher(self.worker);
            for early_event in early_events {
                self.on_event(now, early_event, sink);
            }
        } else if let Some(early_events) = &mut self.early_events {
            early_events.push(event);
        }
    }

    /// Cleans up after a closed connection.
    pub fn on_disconnect(&mut self, now: Now, conn: ConnId, sink: &mut dyn ConnectionSink) {
        if let Some(dispatcher) = &mut self.current {
            dispatcher.on_disconnect(now, conn, sink);
            self.drop_finished();
        }
    }

    #[inline]
    fn drop_finished(&mut self) {
        if self.current.as_ref().is_some_and(TenantDispatcher::is_finished) {
            self.current = None;
        }
    }
}
