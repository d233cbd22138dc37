//! The frames and requests that a session emits. The driver collects them after each input.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use model::limits::SizeLimit;

use crate::{Message, Request, RequestId};

/// Frames up to this size in bytes are copied into the buffer. Larger frames are shared by
/// reference.
const COPY_MAX: usize = 2048;

/// The number of causes that [`Outbox::drop_publishes`] keeps for one input.
const CAUSES_MAX: usize = 16;

/// The requests of one connection that wait for their execution, in order.
pub type RequestQueue = VecDeque<(Option<RequestId>, Request)>;

/// Outgoing frames and requests of one input. One outbox serves all connections of a worker.
#[derive(Debug, Default)]
pub struct Outbox {
    ready: Vec<Bytes>,
    /// The total size of the chunks that [`Outbox::frame`] has added to `ready`.
    ready_bytes: usize,
    buffer: BytesMut,
    /// The bytes by which the connection's pending output is below its limit, if it has one.
    room: Option<isize>,
    has_overflowed: bool,
    paused: bool,
    deliveries_paused: bool,
    queued_bytes: usize,
    /// Messages that the session dropped, each with the cause. The driver counts and logs them.
    pub dropped: Vec<(Arc<Message>, &'static str)>,
    /// The limit that a message from the peer exceeded, if the session rejected one. The driver
    /// counts and logs it.
    pub oversized: Option<SizeLimit>,
    /// The numbers and causes from [`Outbox::drop_publishes`]. The driver counts and logs them.
    pub dropped_publishes: Vec<(u64, String)>,
    /// The client id of a handshake that has begun, for the log. The session must not set it after
    /// it has described its client.
    pub client_id: Option<Bytes>,
    /// The requests in order. Only requests with an id receive a reply.
    pub requests: Vec<(Option<RequestId>, Request)>,
}

impl Outbox {
    /// Creates an empty outbox.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the buffer into which the next frame is encoded.
    #[inline]
    pub fn buffer(&mut self) -> &mut BytesMut {
        &mut self.buffer
    }

    /// Appends an encoded frame; a large one is shared, not copied.
    #[inline]
    pub fn frame(&mut self, frame: &Bytes) {
        if frame.len() <= COPY_MAX {
            self.buffer.extend_from_slice(frame);
        } else {
            self.share(frame);
        }
    }

    #[inline]
    fn share(&mut self, frame: &Bytes) {
        self.ready_bytes += self.buffer.len() + frame.len();
        if !self.buffer.is_empty() {
            self.push_buffer();
        }
        self.ready.push(frame.clone());
    }

    /// It is out of line, because the batches of a fetch directly follow each other.
    #[inline(never)]
    fn push_buffer(&mut self) {
        self.ready.push(self.buffer.split().freeze());
    }

    /// Reports messages from the peer that are dropped, and for which it expects no acknowledgement.
    /// `cause` names their destination and the reason.
    #[cold]
    pub fn drop_publishes(&mut self, messages: u64, cause: fmt::Arguments<'_>) {
        match self.dropped_publishes.get_mut(CAUSES_MAX - 1) {
            Some((last, _)) => *last += messages,
            None => self.dropped_publishes.push((messages, cause.to_string())),
        }
    }

    /// Sets the connection's pending output and its limit for the next input, in bytes. Called by
    /// the driver.
    #[inline]
    pub fn set_pending(&mut self, pending: usize, limit: usize) {
        self.room = isize::try_from(limit).ok().map(|limit| limit - pending.cast_signed());
        self.has_overflowed = false;
    }

    /// Returns `true` if the session can write a further copy of a message with this size. One such
    /// message is allowed beyond the limit, so that the limit does not depend on the message size.
    ///
    /// After a refusal, the driver closes the connection as that of a slow consumer.
    pub fn admit_copy(&mut self, bytes: usize) -> bool {
        let written = self.added_bytes().cast_signed();
        self.has_overflowed |= self.room.is_some_and(|room| written - bytes.cast_signed() > room);
        !self.has_overflowed
    }

    /// Returns `true` if [`Outbox::admit_copy`] has refused a copy during this input.
    #[inline]
    pub fn has_overflowed(&self) -> bool {
        self.has_overflowed
    }

    /// Queues a request whose reply arrives as [`crate::Input::Reply`] with the same id.
    #[inline]
    pub fn send_request(&mut self, id: RequestId, request: impl Into<Request>) {
        self.requests.push((Some(id), request.into()));
    }

    /// Queues a request that receives no reply.
    #[inline]
    pub fn send_oneway(&mut self, request: impl Into<Request>) {
        self.requests.push((None, request.into()));
    }

    /// Suspends [`crate::Input::Bytes`] until the session handles another input without pausing
    /// again. Use it when the next packet must wait for a reply.
    pub fn pause(&mut self) {
        self.paused = true;
    }

    /// Returns and clears the flag set by [`Outbox::pause`]. Called by the driver.
    pub fn take_pause(&mut self) -> bool {
        std::mem::take(&mut self.paused)
    }

    /// Signals that the session's send queue is full. Deliveries that can wait in the broker are
    /// suspended until the session handles another input without calling this method.
    pub fn pause_deliveries(&mut self) {
        self.deliveries_paused = true;
    }

    /// Returns and clears the flag set by [`Outbox::pause_deliveries`]. Called by the driver.
    pub fn take_deliveries_paused(&mut self) -> bool {
        std::mem::take(&mut self.deliveries_paused)
    }

    /// Reports the bytes of messages queued inside the session. The value applies until the next
    /// input.
    pub fn set_queued_bytes(&mut self, bytes: usize) {
        self.queued_bytes = bytes;
    }

    /// Returns and clears the value set by [`Outbox::set_queued_bytes`]. Called by the driver.
    pub fn take_queued_bytes(&mut self) -> usize {
        std::mem::take(&mut self.queued_bytes)
    }

    /// Returns the number of bytes waiting to be sent.
    pub fn outbound_bytes(&self) -> usize {
        self.buffer.len() + self.ready.iter().map(Bytes::len).sum::<usize>()
    }

    /// Returns the number of bytes that were added since the driver last took the output. Unlike
    /// [`Outbox::outbound_bytes`], it takes constant time.
    #[inline]
    pub fn added_bytes(&self) -> usize {
        self.ready_bytes + self.buffer.len()
    }

    /// Returns `true` if there is nothing to send.
    pub fn has_no_frames(&self) -> bool {
        self.buffer.is_empty() && self.ready.is_empty()
    }

    /// Returns the completed chunks in order. Bytes encoded after the last large frame are still in
    /// [`Outbox::buffer`]. Called by the driver, which takes the chunks.
    pub fn ready(&mut self) -> &mut Vec<Bytes> {
        self.ready_bytes = 0;
        &mut self.ready
    }

    /// Removes and concatenates all outgoing bytes. Intended for tests.
    pub fn take_bytes(&mut self) -> Bytes {
        let mut all = BytesMut::new();
        for chunk in self.ready().drain(..) {
            all.extend_from_slice(&chunk);
        }
        all.extend_from_slice(&self.buffer.split());
        all.freeze()
    }
}
