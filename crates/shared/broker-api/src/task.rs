//! Requests with several steps, written as `async fn` (ADRs 84 and 103).
//!
//! Such a function waits only for replies of the broker. Its session polls it after each of them,
//! so it needs no runtime, socket or clock.
//!
//! ```text
//! async fn --Calls::call--> Calls::take_requests --> Outbox --> broker
//!     ^                                                           |
//!     '------- poll <------ Calls::complete <---- Input::Reply <--'
//! ```

use std::collections::BTreeMap;
use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use crate::{Call, Now, Reply, ReplyReader, Request, RequestError, RequestId};

/// An authenticated connection to the broker whose replies can be awaited, such as a local client.
pub trait RequestExecutor: fmt::Debug + Send + Sync {
    /// Executes a request.
    fn execute(&self, request: Request) -> Pin<Box<dyn Future<Output = Reply> + Send + '_>>;

    /// Sends a request that gets no reply.
    fn send_oneway(&self, request: Request);

    /// Reads the clocks.
    fn now(&self) -> Now;
}

/// The broker requests of one or more tasks. Clones refer to the same requests.
#[derive(Clone, Debug, Default)]
pub struct Calls(Arc<Mutex<CallTable>>);

#[derive(Debug, Default)]
struct CallTable {
    requests: Vec<(Option<RequestId>, Request)>,
    awaited: BTreeMap<RequestId, AwaitedReply>,
    next_id: u64,
}

#[derive(Debug, Default)]
struct AwaitedReply {
    reply: Option<Box<Reply>>,
    waker: Option<Waker>,
}

impl Calls {
    /// A session that has panicked is never used again, so poisoning does not matter.
    fn table(&self) -> MutexGuard<'_, CallTable> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends a request at once, so requests keep the order of the calls. Their ids count up from 0.
    pub fn call<T>(&self, call: impl Into<Call<T>>) -> ReplyFuture<'_, T> {
        let (request, reader) = call.into().into_parts();
        ReplyFuture { calls: self, id: self.send(request), reader }
    }

    fn send(&self, request: Request) -> RequestId {
        let mut table = self.table();
        let id = RequestId(table.next_id);
        table.next_id += 1;
        table.requests.push((Some(id), request));
        table.awaited.insert(id, AwaitedReply::default());
        id
    }

    fn poll_reply(&self, id: RequestId, context: &Context<'_>) -> Poll<Reply> {
        let mut table = self.table();
        let awaited = table.awaited.entry(id).or_default();
        if let Some(reply) = awaited.reply.take() {
            return Poll::Ready(*reply);
        }
        awaited.waker = Some(context.waker().clone());
        Poll::Pending
    }

    fn discard_reply(&self, id: RequestId) {
        self.table().awaited.remove(&id);
    }

    /// Sends several requests together, and returns their replies in the same order.
    pub async fn call_all<T>(&self, calls: Vec<Call<T>>) -> Vec<Result<T, RequestError>> {
        let pending: Vec<_> = calls.into_iter().map(|call| self.call(call)).collect();
        let mut replies = Vec::with_capacity(pending.len());
        for reply in pending {
            replies.push(reply.await);
        }
        replies
    }

    /// Sends several requests, and returns the index of the first that gets its reply, or `None` if
    /// there are no requests. All replies are discarded.
    pub async fn call_any(&self, requests: Vec<Request>) -> Option<usize> {
        let mut pending: Vec<_> = requests.into_iter().map(|request| self.call(request)).collect();
        std::future::poll_fn(|context| {
            let first =
                pending.iter_mut().position(|reply| Pin::new(reply).poll(context).is_ready());
            if first.is_some() || pending.is_empty() { Poll::Ready(first) } else { Poll::Pending }
        })
        .await
    }

    /// Sends a request that gets no reply.
    pub fn send_oneway(&self, request: impl Into<Request>) {
        self.table().requests.push((None, request.into()));
    }

    /// Runs a task without a session. `executor` gets its requests one by one.
    ///
    /// # Panics
    ///
    /// Panics if the task waits for anything other than these calls.
    pub async fn run<F: Future>(&self, executor: &dyn RequestExecutor, task: F) -> F::Output {
        let mut task = std::pin::pin!(task);
        loop {
            // No waker is needed, because this loop supplies every reply and then polls again.
            let progress = task.as_mut().poll(&mut Context::from_waker(Waker::noop()));
            let requests = self.take_requests();
            assert!(
                progress.is_ready() || !requests.is_empty(),
                "a task waits only for the broker"
            );

            // Send the requests before returning, because a task that has ended can have left some,
            // such as an advisory.
            for (id, request) in requests {
                match id {
                    Some(id) => self.complete(id, executor.execute(request).await),
                    None => executor.send_oneway(request),
                }
            }
            if let Poll::Ready(output) = progress {
                return output;
            }
        }
    }

    /// Removes the requests that the session must pass to the broker.
    pub fn take_requests(&self) -> Vec<(Option<RequestId>, Request)> {
        std::mem::take(&mut self.table().requests)
    }

    /// Passes a reply to the task that waits for it, if one still does.
    pub fn complete(&self, id: RequestId, reply: Reply) {
        let mut table = self.table();
        let Some(awaited) = table.awaited.get_mut(&id) else { return };
        awaited.reply = Some(Box::new(reply));
        let waker = awaited.waker.take();
        drop(table);

        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

/// The reply to a request. Dropping it discards the reply, but does not cancel the request.
#[derive(Debug)]
#[must_use]
pub struct ReplyFuture<'a, T> {
    calls: &'a Calls,
    id: RequestId,
    reader: ReplyReader<T>,
}

impl<T> Future for ReplyFuture<'_, T> {
    type Output = Result<T, RequestError>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.calls.poll_reply(self.id, context).map(|reply| self.reader.read(reply))
    }
}

impl<T> Drop for ReplyFuture<'_, T> {
    fn drop(&mut self) {
        self.calls.discard_reply(self.id);
    }
}

/// An `async fn` that has its own [`Calls`], and waits for nothing else.
pub struct Task<T> {
    future: Pin<Box<dyn Future<Output = T> + Send>>,
    calls: Calls,
}

impl<T> Task<T> {
    /// Creates a task, which starts with the first poll.
    pub fn new<F: Future<Output = T> + Send + 'static>(start: impl FnOnce(Calls) -> F) -> Self {
        let calls = Calls::default();
        Self { future: Box::pin(start(calls.clone())), calls }
    }

    /// Returns the task's requests.
    pub fn calls(&self) -> &Calls {
        &self.calls
    }

    /// Runs the task until it waits for a reply. It must not be polled after it has ended.
    pub fn poll(&mut self) -> Poll<T> {
        self.future.as_mut().poll(&mut Context::from_waker(Waker::noop()))
    }

    /// Returns the size of the function's state in bytes, without the memory that it refers to.
    pub fn memory(&self) -> usize {
        size_of_val(&*self.future)
    }
}

impl<T> fmt::Debug for Task<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Task").field("calls", &self.calls).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn late_replies_are_discarded_and_the_others_keep_the_order_of_their_requests() {
        let two = || [Call::init_producer_id(), Call::init_producer_id()];
        let mut task = Task::new(|calls| async move {
            let first = calls.call_any(two().map(Request::from).into()).await;
            (first, calls.call_all(two().into()).await)
        });
        for (sent, id) in [(2, 1), (2, 0), (0, 3), (0, 2)] {
            assert!(task.poll().is_pending());
            assert_eq!(task.calls().take_requests().len(), sent);
            task.calls().complete(RequestId(id), Reply::ProducerId(id.cast_signed()));
        }
        let Poll::Ready((first, replies)) = task.poll() else { panic!("the task still waits") };
        assert_eq!(first, Some(1));
        assert_eq!(replies, [Ok(2), Ok(3)]);
        assert!(task.calls().table().awaited.is_empty());
    }
}
