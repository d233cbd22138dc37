//! What was made and storage did not keep goes again: else messages would be routed to a log that is
//! not there, and refused.

use meta::catalog::view_key;
use protocol::{ConnId, RequestError, RequestId};
use storage::{LogId, Op, SubmitError, WriteMode};

use crate::completion::EventKind;
use crate::state::{BrokerState, table};
use crate::streams::StreamOrView;
use crate::turn::{RequestContext, write_error};

/// A request that rows are being written for, and what is there only if they are kept.
#[derive(Debug)]
pub(crate) struct PendingCreate {
    conn: ConnId,
    request_id: Option<RequestId>,
    logs: Vec<LogId>,
    /// The number of a new subscription.
    subscription: Option<u32>,
}

impl PendingCreate {
    pub(crate) fn new(conn: ConnId, request_id: Option<RequestId>, ops: &[Op]) -> Self {
        let created = |op: &Op| if let Op::CreateLog { log, .. } = op { Some(*log) } else { None };
        Self {
            conn,
            request_id,
            logs: ops.iter().filter_map(created).collect(),
            subscription: None,
        }
    }

    pub(crate) fn with_subscription(self, subscription: Option<u32>) -> Self {
        Self { subscription, ..self }
    }

    /// Storage did not take the rows.
    pub(crate) fn failed(self, error: &SubmitError) -> EventKind {
        EventKind::CreateFailed(Box::new(self), write_error(error))
    }
}

impl BrokerState {
    /// What is to be taken out is known when all that was written before is there.
    pub(crate) fn on_create_failed(
        &mut self,
        cx: &mut RequestContext<'_>,
        create: Box<PendingCreate>,
        error: RequestError,
    ) {
        if create.logs.is_empty() {
            return self.rollback_create(cx, &create, error);
        }
        cx.shared.submit(Vec::new(), WriteMode::Durable, cx.worker, move |_| {
            EventKind::RollbackCreate(create, error)
        });
    }

    /// Takes out what is not kept, and says so.
    pub(crate) fn rollback_create(
        &mut self,
        cx: &mut RequestContext<'_>,
        create: &PendingCreate,
        error: RequestError,
    ) {
        let mut ops = Vec::new();
        if let Some(number) = create.subscription
            && let Some(removed) = self.take_subscription(cx, create.conn, number)
        {
            self.unroute(cx, &removed.routes);
        }
        for log in &create.logs {
            if let Some(queue) = self.queues.get(log.0) {
                let name = queue.declaration.name.clone();
                self.revert_to_live_group(cx, &name);
                ops.extend(self.take_queue(cx, &name).1);
            }
            let stream = self.catalog.streams().find(|stream| stream.logs.contains(&log.0));
            // A stream is also written by itself, and others may have published to it since.
            let is_stored = cx.shared.engine.bounds(*log).is_some();
            if let Some(stream) = stream.filter(|_| !is_stored).cloned() {
                let view = view_key(&stream.name);
                self.take_stream(cx, &StreamOrView::Stream(stream), &mut ops);
                // The view that it took the place of still has its row.
                if let Some(row) = cx.shared.engine.get(table::CATALOG, &view) {
                    self.catalog.restore(&view, row).expect("it was read before");
                }
            }
        }
        if !ops.is_empty() {
            // Most of it was never there; a stream's logs may be.
            cx.shared.submit(ops, WriteMode::Async, cx.worker, |_| EventKind::Noop);
        }
        cx.reject(create.conn, create.request_id, error);
    }
}
