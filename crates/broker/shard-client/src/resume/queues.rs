//! The requests of a connection that wait for their replies, and those that wait for a leader.

use std::collections::VecDeque;

use broker_api::{Request, RequestId};

use super::requests::{Recovery, request_memory};

/// The capacity that an empty queue keeps.
const IDLE_CAPACITY: usize = 16;

/// A request that the brokers have yet to answer.
#[derive(Debug)]
pub(super) struct SentRequest {
    /// The id that the brokers know.
    pub(super) number: u64,
    /// The id that the session knows.
    pub(super) id: Option<RequestId>,
    pub(super) recovery: Recovery,
    /// A handover waits for the reply.
    pub(super) is_prompt: bool,
    /// An earlier leader may have executed the request.
    pub(super) is_repeat: bool,
    bytes: usize,
}

impl SentRequest {
    pub(super) fn is_last_message(&self) -> bool {
        matches!(self.recovery, Recovery::LastMessage)
    }
}

/// The requests in flight, in ascending order of their numbers.
#[derive(Debug, Default)]
pub(super) struct SentRequests {
    requests: VecDeque<SentRequest>,
    last_number: u64,
    bytes: usize,
}

impl SentRequests {
    /// Returns the approximate memory on the heap in bytes.
    #[inline]
    pub(super) fn memory(&self) -> usize {
        self.requests.capacity() * size_of::<SentRequest>() + self.bytes
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &SentRequest> {
        self.requests.iter()
    }

    /// Keeps the recovery of a request until its reply. Returns the id under which it must be sent.
    pub(super) fn push(
        &mut self,
        id: Option<RequestId>,
        recovery: Recovery,
        request: &Request,
    ) -> RequestId {
        let bytes = recovery.memory();
        self.bytes += bytes;
        self.last_number += 1;
        let number = self.last_number;
        let is_prompt = request.is_answered_promptly();
        let is_repeat = false;
        self.requests.push_back(SentRequest { number, id, recovery, is_prompt, is_repeat, bytes });
        RequestId(number)
    }

    /// Records that the latest request repeats one to an earlier leader.
    pub(super) fn mark_repeat(&mut self) {
        self.requests.back_mut().expect("the request has just been added").is_repeat = true;
    }

    /// Takes the request that the brokers know by this id.
    pub(super) fn take(&mut self, RequestId(number): RequestId) -> Option<SentRequest> {
        let position = self.requests.binary_search_by_key(&number, |sent| sent.number).ok()?;
        let sent = self.requests.remove(position)?;
        debug_assert!(self.bytes >= sent.bytes, "a sent request is charged until its reply");
        self.bytes -= sent.bytes;
        if self.requests.is_empty() {
            self.requests.shrink_to(IDLE_CAPACITY);
        }
        Some(sent)
    }

    /// Takes all requests. Their numbers are not used again, so late replies match nothing.
    pub(super) fn take_all(&mut self) -> VecDeque<SentRequest> {
        self.bytes = 0;
        std::mem::take(&mut self.requests)
    }
}

/// A request that waits on this node until the next leader can take it.
#[derive(Debug)]
pub(super) struct HeldRequest {
    pub(super) id: Option<RequestId>,
    pub(super) request: Request,
    /// An earlier leader may have executed the request.
    pub(super) is_repeat: bool,
    bytes: usize,
}

/// The held requests, in the order in which the next leader gets them.
#[derive(Debug, Default)]
pub(super) struct HeldRequests {
    requests: VecDeque<HeldRequest>,
    bytes: usize,
}

impl HeldRequests {
    /// Returns the approximate memory of the requests in bytes.
    #[inline]
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &HeldRequest> {
        self.requests.iter()
    }

    /// Lets the caller remove tags from the requests. Their charge stays the same.
    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut HeldRequest> {
        self.requests.iter_mut()
    }

    /// Adds a request that no leader has seen.
    pub(super) fn push_back(&mut self, id: Option<RequestId>, request: Request) {
        let bytes = request_memory(&request);
        self.bytes += bytes;
        self.requests.push_back(HeldRequest { id, request, is_repeat: false, bytes });
    }

    /// Adds a request that repeats or continues the work of an earlier leader.
    pub(super) fn push_front(&mut self, id: Option<RequestId>, request: Request) {
        let bytes = request_memory(&request);
        self.bytes += bytes;
        self.requests.push_front(HeldRequest { id, request, is_repeat: true, bytes });
    }

    pub(super) fn pop_front(&mut self) -> Option<HeldRequest> {
        let held = self.requests.pop_front()?;
        self.bytes -= held.bytes;
        if self.requests.is_empty() {
            debug_assert_eq!(self.bytes, 0, "only held requests are charged");
            self.requests = VecDeque::new();
        }
        Some(held)
    }

    /// Removes the requests that `is_taken` selects, and returns them in their order.
    pub(super) fn take_if(&mut self, is_taken: impl FnMut(&HeldRequest) -> bool) -> Vec<Request> {
        let (taken, kept): (Vec<_>, Vec<_>) = self.requests.drain(..).partition(is_taken);
        self.requests = kept.into();
        self.bytes -= taken.iter().map(|held| held.bytes).sum::<usize>();
        taken.into_iter().map(|held| held.request).collect()
    }

    pub(super) fn take_all(&mut self) -> Vec<Request> {
        self.take_if(|_| true)
    }
}
