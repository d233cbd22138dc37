//! Runs the handler of a request with a JSON response as an `async fn`.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::task::Poll;

use broker_api::{Call, Calls, Peer, Reply, Request, RequestError, RequestId, Task};
use bytes::Bytes;
use model::record::{Exchange, Record};
use serde_json::Value;

use crate::call::{Connection, Next};
use crate::error::ApiError;

/// The object with which a handler responds, without its `type` field.
pub(crate) type ApiResult = Result<Value, ApiError>;

/// The parts of a [`Connection`] that an `async` handler uses.
#[derive(Debug)]
pub(crate) struct TaskContext {
    pub(crate) peer: Peer,
    pub(crate) private: Exchange,
    pub(crate) header_block: fn(&Record, i64) -> Bytes,
    calls: Calls,
    unix_ms: Arc<AtomicI64>,
}

impl TaskContext {
    /// Creates the context of a handler that runs without a session, and reads no messages.
    pub(crate) fn local(peer: Peer, private: Exchange, calls: Calls, unix_ms: i64) -> Self {
        let unix_ms = Arc::new(AtomicI64::new(unix_ms));
        Self { peer, private, header_block: |_, _| Bytes::new(), calls, unix_ms }
    }

    /// Executes a broker request. The exclusive borrow allows only one at a time.
    pub(crate) fn call<T>(
        &mut self,
        call: impl Into<Call<T>>,
    ) -> impl Future<Output = Result<T, RequestError>> {
        self.calls.call(call)
    }

    /// Sends a request that gets no reply.
    pub(crate) fn send_oneway(&self, request: impl Into<Request>) {
        self.calls.send_oneway(request.into());
    }

    /// Returns the current Unix time in milliseconds.
    pub(crate) fn unix_ms(&self) -> i64 {
        self.unix_ms.load(Ordering::Relaxed)
    }
}

/// A handler that waits for the broker.
#[derive(Debug)]
pub(crate) struct ApiTask {
    task: Task<ApiResult>,
    awaited: RequestId,
    unix_ms: Arc<AtomicI64>,
    /// The approximate memory of the handler and its request in bytes.
    pub(crate) memory: usize,
}

impl ApiTask {
    /// Starts a handler that keeps `request_bytes` of its request.
    pub(crate) fn start<F: Future<Output = ApiResult> + Send + 'static>(
        connection: &mut Connection<'_>,
        request_bytes: usize,
        handler: impl FnOnce(TaskContext) -> F,
    ) -> Result<Next<Self>, ApiError> {
        let unix_ms = Arc::<AtomicI64>::default();
        let task = Task::new(|calls| {
            handler(TaskContext {
                peer: connection.peer.clone(),
                private: connection.private.clone(),
                header_block: connection.header_block,
                calls,
                unix_ms: unix_ms.clone(),
            })
        });

        let memory = task.memory() + request_bytes;
        Self { task, awaited: RequestId(0), unix_ms, memory }.poll(connection)
    }

    /// Continues the handler with the broker's reply.
    pub(crate) fn resume(
        self,
        connection: &mut Connection<'_>,
        reply: Reply,
    ) -> Result<Next<Self>, ApiError> {
        self.task.calls().complete(self.awaited, reply);
        self.poll(connection)
    }

    fn poll(mut self, connection: &mut Connection<'_>) -> Result<Next<Self>, ApiError> {
        self.unix_ms.store(connection.now.unix_ms, Ordering::Relaxed);
        let result = self.task.poll();

        // A handler awaits one request at a time, so a request with an id is the last one.
        for (id, request) in self.task.calls().take_requests() {
            match id {
                Some(awaited) => return Ok(Next::Request(request, Self { awaited, ..self })),
                None => connection.out.send_oneway(request),
            }
        }

        debug_assert!(result.is_ready(), "a handler waits only for the broker");
        match result {
            Poll::Ready(result) => result.map(Next::Json),
            Poll::Pending => Ok(Next::Done),
        }
    }
}
