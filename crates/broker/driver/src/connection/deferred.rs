//! The requests of a connection that wait for its next time slice.

use broker_api::{Request, RequestId, RequestQueue, WriteRequest};

/// The handling of a socket after the last request of its session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum SocketClose {
    /// The socket closes at once.
    #[default]
    Immediate,
    /// The socket stays open for a while, so that the peer can read the remaining output.
    Linger,
}

/// Requests in the order in which the session made them. There are at most those of one input and
/// of the replies and deliveries that follow it, because the socket is not read meanwhile.
#[derive(Debug, Default)]
pub(crate) struct DeferredRequests {
    pub(crate) requests: RequestQueue,
    /// The size of the messages that have been deferred since the queue was created.
    message_bytes: usize,
    /// The size of the messages of a transaction that is in the queue.
    transaction_bytes: usize,
    /// Set when the session ends, and applied after its last request.
    pub(crate) socket_close: SocketClose,
}

impl DeferredRequests {
    /// Moves all of `requests` to the end of the queue.
    pub(crate) fn append(&mut self, requests: &mut RequestQueue) {
        for (_, request) in &*requests {
            if let Request::Publish(publish) = request {
                self.message_bytes += publish.record.size() + publish.extras.memory();
            } else {
                self.transaction_bytes += transaction_bytes(request);
            }
        }

        if self.requests.is_empty() && requests.len() > requests.capacity() / 4 {
            // The requests stay in their allocation, unless most of it would be wasted.
            let empty = RequestQueue::with_capacity(requests.capacity());
            self.requests = std::mem::replace(requests, empty);
        } else {
            self.requests.append(requests);
        }
    }

    /// Stops counting the transactions that have left the queue.
    pub(crate) fn recount_transactions(&mut self) {
        if self.transaction_bytes > 0 {
            self.transaction_bytes =
                self.requests.iter().map(|(_, request)| transaction_bytes(request)).sum();
        }
    }

    /// Returns the approximate memory use in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.requests.capacity() * size_of::<(Option<RequestId>, Request)>()
            + self.message_bytes
            + self.transaction_bytes
    }
}

fn transaction_bytes(request: &Request) -> usize {
    let Request::Write(WriteRequest::PublishAtomic(atomic)) = request else { return 0 };
    atomic.publishes.iter().map(|publish| size_of_val(publish) + publish.record.memory()).sum()
}
