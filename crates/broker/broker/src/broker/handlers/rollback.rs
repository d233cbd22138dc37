//! Rolls back a newly created resource if its metadata write fails. Otherwise the router would send
//! messages to a log that does not exist.

use broker_api::RequestError;
use catalog::view_key;
use storage::{LogId, Op, WriteMode};

use crate::broker::state::TenantState;
use crate::context::ids::QueueId;
use crate::context::tables::table;
use crate::context::write_scope::CrossScopeWrite;
use crate::context::{Context, EventContext};
use crate::event::EventKind;
use crate::publish::pending::PendingCreate;
use crate::request_context::RequestContext;
use crate::streams::registry::StreamOrView;

impl TenantState {
    /// Starts a rollback. It first waits for all earlier writes, because they decide which logs
    /// exist.
    pub(crate) fn on_create_failed(
        &mut self,
        cx: &mut RequestContext<'_>,
        create: Box<PendingCreate>,
        error: RequestError,
    ) {
        if create.logs.is_empty() {
            return self.rollback_create(cx, &create, error);
        }
        cx.submit(Vec::new(), WriteMode::Durable, cx.worker, move |_| {
            EventKind::RollbackCreate(create, error)
        });
    }

    /// Undoes a request whose write has failed: removes the subscription, queues and streams that
    /// it has created in memory, and replies with the error.
    pub(crate) fn rollback_create(
        &mut self,
        cx: &mut RequestContext<'_>,
        create: &PendingCreate,
        error: RequestError,
    ) {
        if let Some(number) = create.subscription
            && let Some(removed) =
                self.session_handler().take_subscription(cx, create.reply_to.conn, number)
        {
            self.session_handler().unroute(cx, &removed.routes);
        }

        let mut ops = Vec::new();
        for log in &create.logs {
            if let Some(queue) = self.queues.get(QueueId(log.0)) {
                let name = queue.declaration.name.clone();
                self.session_handler().revert_to_live_group(cx, &name);
                let (_, removal_ops) = self.queue_handler().take_queue(cx, &name);
                ops.extend(removal_ops);
            }

            self.remove_unstored_stream(cx, *log, &mut ops);
        }

        if !ops.is_empty() {
            // Write the removals although the creation has failed, because some of a stream's logs
            // may exist.
            let kind = Some(CrossScopeWrite::Catalog);
            cx.shared.submit_as(kind, ops, WriteMode::Async, cx.worker, |_| EventKind::Noop);
        }
        cx.reject(create.reply_to, error);
    }

    /// Removes the stream to which a log belongs, unless the log was stored.
    fn remove_unstored_stream(
        &mut self,
        cx: &mut RequestContext<'_>,
        log: LogId,
        ops: &mut Vec<Op>,
    ) {
        let stream = self.catalog.streams().find(|stream| stream.logs.contains(&log.0));
        // A new stream also has a write of its own. If that succeeded, other clients may have
        // published to it, so it stays.
        let is_stored = cx.shared.engine.bounds(log).is_some();
        if !is_stored && let Some(stream) = stream.cloned() {
            self.stream_rollbacks += 1;
            let view = view_key(&stream.name);
            self.stream_handler().take_stream(cx, &StreamOrView::Stream(stream), ops);
            // The view that the stream replaced still has its row, so restore it.
            if let Some(row) = cx.shared.engine.get(table::CATALOG, &view) {
                self.catalog.restore(&view, row).expect("the row was decoded before");
            }
        }
    }
}
