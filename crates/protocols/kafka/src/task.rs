//! Runs the handler of a request as an `async fn`. Only Produce, Fetch and SASL have hand-written
//! state machines, because they are on the message path or change the state of the connection.

use std::task::Poll;

use broker_api::{
    Call, Calls, Node, Peer, Reply, ReplyFuture, Request, RequestError, RequestId, Retention,
    ServiceRequest, StreamRef, StreamStatus, Task,
};
use bytes::Bytes;
use kafka_codec::{ApiKey, RequestHeader};

use crate::handler::{HandlerResult, PendingRequest, RequestContext, RequestStatus};

/// The number of broker requests that [`TaskContext::call_each`] has in flight. Each takes about 1 KiB.
pub(crate) const CALLS_MAX: usize = 1024;

/// Gives an `async` handler access to the connection's identity and to the broker.
#[derive(Debug)]
pub(crate) struct TaskContext {
    pub(crate) peer: Peer,
    pub(crate) header: RequestHeader,
    pub(crate) calls: Calls,
}

/// Selects what a lookup does about topics that do not exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MissingTopics {
    Create,
    Report,
}

impl TaskContext {
    /// Sends a request to the broker at once.
    pub(crate) fn call<T>(&self, call: impl Into<Call<T>>) -> ReplyFuture<'_, T> {
        self.calls.call(call)
    }

    /// Sends one request for each item, [`CALLS_MAX`] at a time, and handles the replies in order.
    pub(crate) async fn call_each<T, R>(
        &self,
        items: Vec<T>,
        request: impl Fn(&T) -> Call<R>,
        mut on_reply: impl FnMut(&T, Result<R, RequestError>),
    ) {
        for chunk in items.chunks(CALLS_MAX) {
            let requests = chunk.iter().map(&request).collect();
            let replies = self.calls.call_all(requests).await;
            chunk.iter().zip(replies).for_each(|(item, reply)| on_reply(item, reply));
        }
    }

    /// Describes streams like [`Self::streams`], without creating the missing ones.
    pub(crate) async fn existing_streams(&self, streams: Vec<StreamRef>) -> Vec<StreamStatus> {
        self.streams(streams, MissingTopics::Report).await
    }

    /// Describes streams. If the request fails as a whole, each of them has its error.
    pub(crate) async fn streams(
        &self,
        streams: Vec<StreamRef>,
        missing: MissingTopics,
    ) -> Vec<StreamStatus> {
        if streams.is_empty() {
            return Vec::new();
        }

        let request =
            Call::describe_streams(Some(streams.clone()), missing == MissingTopics::Create);
        self.call(request).await.unwrap_or_else(|error| {
            let failed = |requested| StreamStatus {
                requested,
                name: Bytes::new(),
                id: [0; 16],
                partitions: 0,
                shards: Vec::new(),
                internal: false,
                retention: Retention::default(),
                error: Some(error.clone()),
            };
            streams.into_iter().map(failed).collect()
        })
    }

    /// Describes all streams, and optionally the stored subjects as topics of their own.
    pub(crate) async fn all_streams(
        &self,
        with_subjects: bool,
    ) -> Result<Vec<StreamStatus>, RequestError> {
        self.call(Call::describe_streams(None, with_subjects)).await
    }

    /// Returns the API version of the request.
    pub(crate) fn version(&self) -> i16 {
        self.header.version
    }

    /// Returns the settings of this node.
    pub(crate) fn node(&self) -> &Node {
        &self.peer.node
    }
}

#[derive(Debug)]
struct PendingTask {
    task: Task<RequestStatus>,
    /// Later requests wait until the task has sent its command to the coordinator.
    is_blocking: bool,
}

/// Runs a handler until it waits for the broker.
pub(crate) fn spawn<R, F>(
    handler: impl FnOnce(R, TaskContext) -> F,
    request: R,
    cx: &mut RequestContext<'_>,
) -> HandlerResult
where
    F: Future<Output: Into<RequestStatus>> + Send + 'static,
{
    let task = Task::new(|calls| {
        let future = handler(
            request,
            TaskContext { peer: cx.peer.clone(), header: cx.header.clone(), calls },
        );
        async move { future.await.into() }
    });
    PendingTask::start(task, cx)
}

impl PendingTask {
    fn start(task: Task<RequestStatus>, cx: &mut RequestContext<'_>) -> HandlerResult {
        // A LeaveGroup request must not overtake a commit that is looking up its topics.
        let mut pending =
            Self { task, is_blocking: cx.header.key == ApiKey::OffsetCommit.number() };
        match pending.poll(cx) {
            Poll::Ready(status) => HandlerResult::Complete(status),
            Poll::Pending => HandlerResult::pending(pending),
        }
    }

    fn poll(&mut self, cx: &mut RequestContext<'_>) -> Poll<RequestStatus> {
        let result = self.task.poll();
        for (id, request) in self.task.calls().take_requests() {
            if matches!(request, Request::Service(ServiceRequest::Coordinator(_))) {
                self.is_blocking = false;
            }
            match id {
                Some(id) => cx.submit(u32::try_from(id.0).unwrap_or(u32::MAX), request),
                None => cx.out.send_oneway(request),
            }
        }
        result
    }
}

impl PendingRequest for PendingTask {
    fn on_reply(&mut self, index: u32, reply: Reply, cx: &mut RequestContext<'_>) -> RequestStatus {
        self.task.calls().complete(RequestId(index.into()), reply);
        match self.poll(cx) {
            Poll::Ready(status) => status,
            Poll::Pending => RequestStatus::Pending,
        }
    }

    fn blocks_later_requests(&self) -> bool {
        self.is_blocking
    }
}
