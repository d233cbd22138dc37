//! Closes a broker in a running process. This ends a removed tenant, and all tenants when their host
//! closes (ADR 45).
//!
//! For the stored state, closing is the same as a crash: nothing more is written, and the next
//! broker on the engine recovers.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use super::TenantBroker;
use super::handle::TenantHandle;
use crate::event::EventSender;

/// A closed broker whose memory has not been released yet.
///
/// It holds the last reference, so that no worker spends time on freeing the state.
#[derive(Debug)]
pub(crate) struct ClosedTenant {
    broker: Option<Arc<TenantBroker>>,
    /// Every write, read and authentication in flight holds the sender, to post its completion.
    events: Weak<dyn EventSender>,
}

impl ClosedTenant {
    /// Stops a broker from handling requests, events and timers. The caller must make the workers
    /// end its connections.
    pub(crate) fn close(broker: Arc<TenantBroker>) -> Self {
        broker.shared.closed.store(true, Ordering::Relaxed);
        Self { events: Arc::downgrade(&broker.shared.events), broker: Some(broker) }
    }

    /// Frees the broker if nothing else refers to it. Returns `true` once it is freed and all its
    /// writes have completed.
    pub(crate) fn release(&mut self) -> bool {
        self.broker = self.broker.take().and_then(|broker| Arc::try_unwrap(broker).err());
        self.events.strong_count() == 0
    }
}

impl TenantHandle {
    /// Returns `true` if the broker was closed.
    #[inline]
    pub(crate) fn is_closed(&self) -> bool {
        self.broker.shared.closed.load(Ordering::Relaxed)
    }
}
