//! Collects a tenant's transient state for a planned handover, and returns it to its connections on
//! the next leader (ADR 118).

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use broker_api::{BindTarget, Binding, ConnId, Reply, RequestError, UnsentRetained};
use storage::Op;

use crate::broker::handle::TenantHandle;
use crate::broker::state::TenantState;
use crate::cleanup::RESOURCE_STEPS;
use crate::context::Context;
use crate::context::ids::QueueId;
use crate::context::sink::ReplyTo;
use crate::context::tables::OpenError;
use crate::handover::{HandoverMark, TransientRows};
use crate::queues::QueueTimer;
use crate::queues::carried::QueueSnapshot;
use crate::request_context::RequestContext;
use crate::retained::delivery::RetainedDelivery;

/// The shortest time for which placeholders wait. The nodes of their clients wait as long for a leader.
const PLACEHOLDER_GRACE: Duration = Duration::from_secs(15);
/// The interval at which placeholders are checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The transient state of one tenant at a handover.
#[derive(Debug)]
pub(crate) struct TenantSnapshot {
    pub(crate) rows: TransientRows,
    pub(crate) queues: QueueSnapshot,
    /// The connections whose clean sessions must be stored, each with the size of its rows.
    pub(crate) clean_sessions: Vec<(ConnId, usize)>,
    /// The rows of each shared consumer that is only in memory.
    pub(crate) consumers: Vec<Vec<Op>>,
    pub(crate) unsent_retained: Vec<(ConnId, UnsentRetained)>,
    has_sessions: bool,
}

impl TenantSnapshot {
    /// Returns `true` if the next leader must learn of the handover. Sessions alone need that too,
    /// because it then spares their wills.
    pub(crate) fn needs_mark(&self) -> bool {
        self.has_sessions || !self.queues.is_empty() || !self.rows.catalog.is_empty()
    }

    /// Returns the size of the rows of the consumers.
    pub(crate) fn consumer_bytes(&self) -> usize {
        let row_bytes =
            |op: &Op| if let Op::Put { key, value, .. } = op { key.len() + value.len() } else { 0 };
        self.consumers.iter().flatten().map(row_bytes).sum()
    }
}

impl TenantState {
    /// Copies the state that would otherwise end with this broker.
    pub(crate) fn snapshot(&mut self, cx: &RequestContext<'_>) -> TenantSnapshot {
        // A durable session finds its deliveries through its own rows, also on a new connection.
        let mut queues = self.queues.snapshot(|conn| {
            let session = self.connections.session_of(conn).and_then(|id| self.sessions.get(id));
            session.is_none_or(|session| !session.expiry.is_durable())
        });
        // The clients inside the server end with this kernel.
        let workers = cx.shared.workers.load(Ordering::Relaxed);
        for conn in self.queues.client_ids().filter(|conn| conn.worker >= workers) {
            queues.give_up(conn);
        }

        let rows = TransientRows {
            catalog: self.catalog.transient_rows(&queues.transient),
            creators: self.creators.unstored_rows(),
            owners: self.owners.unstored_rows(),
        };
        let clean_sessions = self.session_handler().clean_sessions_to_store(cx);
        TenantSnapshot {
            rows,
            queues,
            clean_sessions,
            consumers: self.consumers.unstored_rows(),
            unsent_retained: self.retained.unsent(),
            has_sessions: self.sessions.len() > 0,
        }
    }

    /// Makes the objects that the recovery has restored from the rows of a handover transient again.
    pub(crate) fn make_transient(
        &mut self,
        cx: &RequestContext<'_>,
        mark: &HandoverMark,
    ) -> Result<(), OpenError> {
        mark.remove(cx)?;
        self.creators.forget_rows(&mark.creator_keys);
        self.owners.forget_rows(&mark.owner_keys);

        // The catalog has only the durable queues.
        let transient = self.catalog.queues().filter(|queue| !QueueId(queue.log).is_durable());
        let names: Vec<_> = transient.map(|queue| queue.declaration.name.clone()).collect();
        for name in names {
            self.catalog.remove_queue(&name, &mut Vec::new());
        }

        // A durable queue can have ended with its last consumer after its bindings were stored.
        let lacks_queue = |binding: &&Binding| matches!(&binding.target, BindTarget::Queue(name) if self.queues.id(name).is_none());
        let dangling: Vec<_> = self.catalog.bindings().filter(lacks_queue).cloned().collect();
        self.delete_bindings(cx, &dangling);
        Ok(())
    }

    /// Disconnects the placeholders whose connections will not return, and sets the timer for the
    /// others. `since` is the time of the first call, which follows the opening of all tenants.
    pub(crate) fn check_placeholders(&mut self, cx: &mut RequestContext<'_>, since: Instant) {
        let now = cx.now.instant;
        let restore = &cx.shared.shards.shard_channels.restore;
        if now >= since + PLACEHOLDER_GRACE && !restore.is_advancing(now) {
            let connections = self.queues.abandon_placeholders();
            if connections > 0 {
                tracing::warn!(
                    tenant = cx.shared.tenant.api_name(),
                    connections,
                    "connections have not returned after the handover; deleting their exclusive \
                     queues and requeuing their deliveries"
                );
            }
        }

        while cx.work.spend(RESOURCE_STEPS)
            && let Some(conn) = self.queues.take_abandoned()
        {
            self.queue_handler().remove_consumers(cx, conn);
            self.queues.remove_connection(conn);
        }
        if self.queues.has_placeholders() {
            self.timers.schedule(cx, now + CHECK_INTERVAL, QueueTimer::Placeholders(Some(since)));
        }
    }
}

impl TenantHandle {
    /// Gives a connection the queue state that it had on the previous leader.
    pub(crate) fn reclaim(&mut self, cx: &mut RequestContext<'_>, reply_to: ReplyTo, key: u64) {
        let conn = reply_to.conn;
        let mut state = self.broker.lock();
        if !state.queues.reclaim(key, conn) {
            return cx.reject(reply_to, RequestError::NotFound);
        }
        state.connections.register(conn);
        drop(state);
        cx.shared.shards.shard_channels.restore.advance(cx.now.instant);

        // The permissions can have changed while no broker knew the client.
        self.reauthorize_connection(cx, conn);
        cx.reply(reply_to, Reply::Done);
    }

    /// Delivers the retained messages that the previous leader had yet to send to a subscription.
    pub(crate) fn deliver_unsent_retained(
        &mut self,
        cx: &mut RequestContext<'_>,
        conn: ConnId,
        UnsentRetained { number, exchange, filter, after }: UnsentRetained,
    ) {
        let delivery = RetainedDelivery {
            conn,
            number,
            exchange,
            filter: filter.detached(),
            // Include the newest messages, which can have preceded the return of the subscription.
            mark: cx.shared.retained.mark(),
            after: after.map(|subject| subject.detached()),
        };
        self.broker.lock().confirmation_handler().deliver_retained(cx, delivery);
    }
}
