//! The answers from the tenant's state that consecutive publishes of a run share, so that only the
//! first of them takes the lock.
//!
//! The publishes have one publisher and one route, and their worker handles no event between them.
//! Another worker can change the state meanwhile. They then act as if all had preceded that change.

use std::sync::Arc;

use broker_api::{ConnId, Matched, Message};
use model::record::Exchange;

use crate::queues::dispatch::QueueTarget;
use crate::routing::router::Route;

/// The answers for the publishes of a run that have the same destination.
#[derive(Debug)]
pub(crate) struct RunLookups {
    publisher: ConnId,
    pub(crate) route: Arc<Route>,
    /// The connections that get a transient message at once, with their matching subscriptions.
    pub(crate) sessions: Option<Vec<(ConnId, Matched)>>,
    pub(crate) queues: Option<SelectedQueues>,
}

/// The queues of a route, if they accept every persistent message without a priority or a TTL.
#[derive(Debug)]
pub(crate) struct SelectedQueues {
    pub(crate) accepted: Vec<QueueTarget>,
    pub(crate) must_store: bool,
    /// The exchange that counts the messages, or `None` if they are addressed to a queue.
    pub(crate) exchange: Option<Exchange>,
    /// The number of messages that the exchange has not counted yet.
    pub(crate) uncounted: usize,
}

impl RunLookups {
    /// Returns empty lookups, or `None` if a message on this route needs no lock anyway.
    #[inline]
    pub(crate) fn of(publisher: ConnId, route: &Arc<Route>) -> Option<Box<Self>> {
        if route.sessions.is_empty() && route.queues.is_empty() {
            return None;
        }
        Some(Box::new(Self { publisher, route: route.clone(), sessions: None, queues: None }))
    }

    /// Returns `false` for a message that a publish of the run has caused, such as a dead letter.
    pub(crate) fn covers(&self, message: &Message) -> bool {
        message.publisher == Some(self.publisher)
    }
}
