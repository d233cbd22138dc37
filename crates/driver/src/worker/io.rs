//! Per-connection I/O: feeds input to the session, passes its requests to the broker, writes its
//! output to the socket, and closes the connection.

use std::io::{self, IoSlice, Read, Write};
use std::net::Shutdown;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use model::budget::MemoryClass;
use protocol::{Close, ConnId, Delivery, Input, Notice, Outbox, Reply};

use crate::broker_api::BrokerApi;
use crate::connection::{Inbox, InboxEvent};
use crate::limits::overload::OverloadLevel;
use crate::telemetry::metrics::{add, published_count};
use crate::transport::close::CloseReason;
use crate::transport::read_buffer::MAX_PREFIX_BYTES;
use crate::transport::write_buffer::{WriteBuffer, is_flushed, is_retryable};
use crate::worker::Worker;

/// Pending output above which the broker pauses deliveries.
const HIGH_WATER_BYTES: usize = 256 * 1024;

/// Pending output below which the broker resumes deliveries.
const LOW_WATER_BYTES: usize = 64 * 1024;

/// Maximum bytes read from one connection per event-loop iteration.
const READ_BUDGET: usize = 128 * 1024;

/// The read budget at the highest overload level, which allows a single read.
const READ_BUDGET_OVERLOADED: usize = 1;

/// Buffered output at which a write is issued.
const FLUSH_BYTES: usize = 64 * 1024;

/// Maximum number of deliveries passed to a session in one input.
const DELIVERY_BATCH: usize = 256;

/// Maximum buffer capacity that a reused outbox keeps.
const OUTBOX_BYTES: usize = 256 * 1024;

/// Time that the peer of a closed session has to read the remaining output and close its side.
const LINGER: Duration = Duration::from_secs(2);

impl<R: BrokerApi> Worker<R> {
    /// Processes the pending work of a connection. The socket is read only if `reads` is `true`.
    pub(super) fn process(&mut self, slot: u32, reads: bool) {
        match self.table.slab.get(slot) {
            None => return,
            Some(connection)
                if connection.session.is_none() && connection.handshake_stage().is_none() =>
            {
                return self.linger(slot);
            }
            Some(_) => {}
        }
        let mut out = self.outboxes.pop().unwrap_or_default();
        self.depth += 1;
        let outcome =
            self.feed_inputs(slot, reads, &mut out).and_then(|()| self.flush(slot, &mut out));
        match outcome {
            Ok(()) => self.finish_connection(slot),
            Err(reason) => self.close(slot, reason, &mut out),
        }
        self.depth -= 1;
        trim(&mut out);
        self.outboxes.push(out);
    }

    /// Feeds the session until it has no more input or its read budget is used up.
    fn feed_inputs(&mut self, slot: u32, reads: bool, out: &mut Outbox) -> Result<(), CloseReason> {
        let requests =
            self.table.shared.settings.limits.max_inflight_requests.load(Ordering::Relaxed);
        let limit =
            if self.load == OverloadLevel::Reading { READ_BUDGET_OVERLOADED } else { READ_BUDGET };
        let mut budget = if reads { limit } else { 0 };
        loop {
            let connection = self.table.slab.get(slot).ok_or(CloseReason::Gone)?;
            let accepts_input = connection.accepts_input(requests);
            if connection.opening {
                if !self.open(slot, out)? {
                    return Ok(());
                }
            } else if std::mem::take(&mut connection.timer_due) {
                self.on_timeout(slot, out)?;
            } else if connection.inbox.is_some() {
                if let Some(mut inbox) = self.table.take_inbox(slot) {
                    let outcome = self.feed_inbox(slot, &mut inbox, out);
                    self.table.recycle_inbox(inbox);
                    outcome?;
                }
            } else if connection.has_unparsed && accepts_input {
                let buffered = connection.buffered.take().unwrap_or_default();
                self.feed_buffered(slot, *buffered, out)?;
            } else if connection.readable && accepts_input && budget > 0 {
                budget = budget.saturating_sub(self.read(slot, out)?);
            } else if connection.broken && !accepts_input {
                return Err(CloseReason::PeerClosed);
            } else {
                return Ok(());
            }
            if out.outbound_bytes() >= FLUSH_BYTES {
                self.flush(slot, out)?;
            }
        }
    }

    /// Handles an expired deadline: that of a stalled write, or that of the session.
    fn on_timeout(&mut self, slot: u32, out: &mut Outbox) -> Result<(), CloseReason> {
        let (now, limit) = (self.now.instant, self.table.shared.settings.stalled_max);
        let is_due =
            |output: &WriteBuffer| output.stalled_since.is_some_and(|since| since + limit <= now);
        let is_throttled = self.table.rate_limiters.is_write_throttled(slot);
        let connection = self.table.slab.get(slot).ok_or(CloseReason::Gone)?;
        if let Some(output) = connection.write_buffer.as_deref_mut().filter(|output| is_due(output))
        {
            if is_throttled || !connection.blocked {
                // The server is holding the output back, so the peer is not at fault.
                output.stalled_since = Some(now);
            } else {
                // A socket is reported writable only when much of its buffer is free. Try a write,
                // because a slow reader may have freed a little.
                connection.blocked = false;
                self.flush(slot, out)?;
                let connection = self.table.slab.get(slot).ok_or(CloseReason::Gone)?;
                if connection.write_buffer.as_deref().is_some_and(is_due) {
                    return Err(CloseReason::Slow);
                }
            }
        }
        let connection = self.table.slab.get(slot).ok_or(CloseReason::Gone)?;
        let Some(session) = &mut connection.session else { return Ok(()) };
        if session.deadline().is_none_or(|deadline| deadline > now) {
            return Ok(());
        }
        if connection.readable {
            session.on_read_delayed(self.now);
        }
        self.feed(slot, Input::Timeout, out)
    }

    /// Feeds one input to the session and dispatches the resulting requests.
    pub(super) fn feed(
        &mut self,
        slot: u32,
        input: Input<'_>,
        out: &mut Outbox,
    ) -> Result<(), CloseReason> {
        let connection = self.table.slab.get(slot).ok_or(CloseReason::Gone)?;
        let session = connection.session.as_mut().ok_or(CloseReason::Gone)?;
        let now = self.now;
        // Unwinding is safe: a session that panics is never used again and shares no state.
        let outcome = catch_unwind(AssertUnwindSafe(|| session.handle(now, input, out)));
        connection.paused = out.take_pause();
        connection.near_capacity = out.take_deliveries_paused();
        connection.session_bytes = u32::try_from(out.take_queued_bytes()).unwrap_or(u32::MAX);
        for message in out.dropped.drain(..) {
            self.table.shared.counters.count_dropped(connection.protocol, &message);
        }
        match outcome {
            Ok(result) => {
                self.dispatch_requests(slot, out);
                result.map_err(CloseReason::Closed)
            }
            Err(_) => {
                out.requests.clear();
                Err(CloseReason::Panicked)
            }
        }
    }

    /// Passes a session's requests to the broker, in order.
    fn dispatch_requests(&mut self, slot: u32, out: &mut Outbox) {
        if out.requests.is_empty() {
            return;
        }
        let conn = self.id(slot);
        let mut requests = std::mem::take(&mut out.requests);
        let authenticating =
            self.totals(slot).is_some_and(|totals| totals.count_requests(&requests));
        if let Some(connection) = self.table.slab.get(slot) {
            let awaiting_reply = requests.iter().filter(|(token, _)| token.is_some()).count();
            connection.in_flight += u32::try_from(awaiting_reply).unwrap_or(u32::MAX / 2);
            connection.authenticating |= authenticating;
        }
        if !self.table.rate_limiters.is_empty() {
            let messages = requests.iter().map(|(_, request)| published_count(request)).sum();
            let now = self.now.instant;
            self.table.charge(slot, |limiter| limiter.received(now, messages, 0));
        }
        if self.tracing.is_some() {
            self.otel_requests(slot, &mut requests);
        }
        if self.table.is_traced() {
            self.trace_client_requests(slot, &requests);
        }
        for (token, request) in requests.drain(..) {
            self.table.shared.counters.count_published(&request);
            self.broker.request(self.now, conn, token, request, &mut self.table);
            if self.depth == 1 && self.table.should_drain() {
                self.drain_inboxes(Some(slot));
            }
        }
        out.requests = requests;
    }

    /// Delivers the contents of all inboxes before more input is read. Skips `except`, the
    /// connection that is being processed.
    pub(super) fn drain_inboxes(&mut self, except: Option<u32>) {
        self.table.flush_to_mailboxes();
        for slot in self.table.take_ready() {
            if except == Some(slot) {
                self.table.with_inbox.push(slot);
            } else {
                self.process(slot, false);
            }
        }
    }

    fn feed_inbox(
        &mut self,
        slot: u32,
        inbox: &mut Inbox,
        out: &mut Outbox,
    ) -> Result<(), CloseReason> {
        if self.tracing.is_some() {
            self.otel_inbox(slot, inbox);
        }
        if self.table.is_traced() {
            self.trace_client_inbox(slot, inbox);
        }
        if let Some(totals) = self.totals(slot) {
            totals.count_deliveries(&inbox.deliveries);
        }
        self.table.shared.counters.count_delivered(&inbox.deliveries);
        let mut rest = inbox.deliveries.as_slice();
        let mut before = 0;
        for entry in inbox.events.drain(..) {
            let (first, others) = rest.split_at(entry.after - before);
            (rest, before) = (others, entry.after);
            self.feed_deliveries(slot, first, out)?;
            match entry.event {
                InboxEvent::Reply(token, reply) => {
                    self.count_reply(slot, &reply);
                    self.table.shared.counters.count_tailed(&reply);
                    self.feed(slot, Input::Reply(token, reply), out)?;
                }
                InboxEvent::Notice(notice) => {
                    let reason = match notice {
                        Notice::SlowReceiver => Err(CloseReason::Slow),
                        Notice::Kicked => Err(CloseReason::Closed(Close::Rejected(
                            "kicked by the server".to_owned(),
                        ))),
                        Notice::SessionTakenOver
                        | Notice::ConsumerCancelled(_)
                        | Notice::Draining
                        | Notice::PermissionsReduced(_)
                        | Notice::PublishDenied(_)
                        | Notice::PublishingBlocked(_)
                        | Notice::Throttled(_) => Ok(()),
                    };
                    self.feed(slot, Input::Notice(notice), out)?;
                    reason?;
                }
            }
        }
        self.feed_deliveries(slot, rest, out)
    }

    fn count_reply(&mut self, slot: u32, reply: &Reply) {
        let Some(connection) = self.table.slab.get(slot) else { return };
        connection.in_flight = connection.in_flight.saturating_sub(1);
        let authenticating = connection.authenticating;
        let still =
            self.totals(slot).is_some_and(|totals| totals.count_reply(reply, authenticating));
        if let Some(connection) = self.table.slab.get(slot) {
            connection.authenticating = still;
        }
    }

    fn feed_deliveries(
        &mut self,
        slot: u32,
        deliveries: &[Delivery],
        out: &mut Outbox,
    ) -> Result<(), CloseReason> {
        for slice in deliveries.chunks(DELIVERY_BATCH) {
            self.feed(slot, Input::Deliveries(slice), out)?;
            if !self.table.rate_limiters.is_empty() {
                let now = self.now.instant;
                self.table.charge(slot, |limiter| limiter.sent(now, slice.len(), 0));
            }
            if out.outbound_bytes() >= FLUSH_BYTES {
                self.flush(slot, out)?;
            }
        }
        Ok(())
    }

    /// Reads once and feeds the data to the session. Returns the number of bytes to charge to the
    /// read budget.
    fn read(&mut self, slot: u32, out: &mut Outbox) -> Result<usize, CloseReason> {
        let connection = self.table.slab.get(slot).ok_or(CloseReason::Gone)?;
        let buffered = connection.buffered.as_ref().map_or::<&[u8], _>(&[], |buffered| buffered);
        let short = buffered.len() <= MAX_PREFIX_BYTES;
        let front = if short { buffered.len() } else { 0 };
        let buffer = self.read_buffer.prepare(&buffered[..front]);
        let Some(read) = connection.read(&mut self.tls_buffers, &mut buffer[front..])? else {
            return Ok(0);
        };
        let count = read.bytes;
        // An incomplete TLS record yields no data; the buffered input stays as it is.
        let buffered = if count == 0 { None } else { connection.buffered.take() };
        connection.received += read.wire as u64;
        if let Some(totals) = self.totals(slot) {
            add(&totals.received_bytes, read.wire);
        }
        if count == 0 {
            return Ok(read.wire);
        }
        if !self.table.rate_limiters.is_empty() {
            let now = self.now.instant;
            self.table.charge(slot, |limiter| limiter.received(now, 0, count));
        }
        if short {
            let mut input = self.read_buffer.take(front + count);
            drop(buffered);
            self.feed(slot, Input::Bytes(&mut input), out)?;
            self.keep_unparsed(slot, BytesMut::from(input.as_ref()));
        } else {
            let mut buffered = buffered.unwrap_or_default();
            buffered.extend_from_slice(self.read_buffer.peek(count));
            self.feed_buffered(slot, *buffered, out)?;
        }
        Ok(count)
    }

    /// Feeds input from the connection's own buffer.
    fn feed_buffered(
        &mut self,
        slot: u32,
        mut buffered: BytesMut,
        out: &mut Outbox,
    ) -> Result<(), CloseReason> {
        let before = buffered.len();
        self.feed(slot, Input::Bytes(&mut buffered), out)?;
        let paused = self.table.slab.get(slot).is_some_and(|connection| connection.paused);
        if !paused && buffered.len() < before {
            // Release the capacity that the consumed packet needed.
            buffered = BytesMut::from(buffered.as_ref());
        }
        self.keep_unparsed(slot, buffered);
        Ok(())
    }

    /// Stores the input that the session did not consume.
    fn keep_unparsed(&mut self, slot: u32, buffered: BytesMut) {
        if let Some(connection) = self.table.slab.get(slot) {
            connection.has_unparsed = connection.paused && !buffered.is_empty();
            connection.buffered = if buffered.is_empty() { None } else { Some(Box::new(buffered)) };
        }
    }

    /// Writes the session's output and buffers the part that the socket does not accept.
    fn flush(&mut self, slot: u32, out: &mut Outbox) -> Result<(), CloseReason> {
        let connection = self.table.slab.get(slot).ok_or(CloseReason::Gone)?;
        connection.frame(out);
        if out.has_no_frames() && (connection.blocked || connection.write_buffer.is_none()) {
            return Ok(());
        }
        let before = connection.pending_bytes() + out.outbound_bytes();
        let mut ready = std::mem::take(out.ready());
        let buffer = out.buffer();
        let mut output = connection.write_buffer.take();
        if connection.blocked {
            // The connection may also be blocked by its outbound rate limit.
            output.get_or_insert_default();
        }
        let (socket, blocked) = (&mut connection.socket, connection.blocked);
        let outcome = match &mut connection.tls {
            None => write(socket, blocked, &mut ready, buffer, &mut output),
            Some(tls) => {
                let socket = &mut tls.over(socket, &mut self.tls_buffers);
                match write(socket, blocked, &mut ready, buffer, &mut output) {
                    Ok(true) => is_flushed(socket),
                    other => other,
                }
            }
        };
        buffer.clear();
        *out.ready() = ready;
        let empty = outcome.map_err(CloseReason::Reset)?;
        connection.blocked = !empty;
        connection.write_buffer = if empty { None } else { Some(output.unwrap_or_default()) };
        let written = match connection.tls {
            None => before - connection.pending_bytes(),
            Some(_) => self.tls_buffers.take_written(),
        };
        connection.sent += written as u64;
        if let Some(output) = &mut connection.write_buffer
            && (written > 0 || output.stalled_since.is_none())
        {
            output.stalled_since = Some(self.now.instant);
        }
        if let Some(totals) = self.totals(slot) {
            add(&totals.sent_bytes, written);
        }
        if !self.table.rate_limiters.is_empty() {
            let now = self.now.instant;
            self.table.charge(slot, |limiter| limiter.sent(now, 0, written));
        }
        Ok(())
    }

    /// Ends the processing of a connection for this iteration: updates flow control, arms its
    /// timer, and requeues it if input remains.
    fn finish_connection(&mut self, slot: u32) {
        let conn = self.id(slot);
        let limits = &self.table.shared.settings.limits;
        let requests = limits.max_inflight_requests.load(Ordering::Relaxed);
        let max_pending = limits.max_pending_bytes.load(Ordering::Relaxed);
        let soonest = self.now.instant + Duration::from_millis(1);
        self.table.account(slot);
        let Some(connection) = self.table.slab.get(slot) else { return };
        let output = connection.pending_bytes();
        let crossed = if connection.above_high_water {
            output < LOW_WATER_BYTES
        } else {
            output > HIGH_WATER_BYTES
        };
        connection.above_high_water ^= crossed;
        // Some clients do not read while they write. They must still be read while transient
        // messages fill their buffer, so this limit is at least as high as that for transient
        // messages.
        connection.output_full = output > max_pending.max(HIGH_WATER_BYTES);
        let flow_paused = connection.above_high_water || connection.near_capacity;
        if connection.flow_paused != flow_paused {
            connection.flow_paused = flow_paused;
            self.broker.set_paused(self.now, conn, flow_paused, &mut self.table);
        }
        let Some(connection) = self.table.slab.get(slot) else { return };
        let deadline = connection.deadline(self.table.shared.settings.stalled_max);
        // A deadline in the past must not make the worker spin.
        let deadline = deadline.map(|deadline| deadline.max(soonest));
        let more =
            (connection.readable || connection.has_unparsed) && connection.accepts_input(requests);
        if more {
            self.table.queue(slot);
        }
        self.table.arm(slot, deadline);
    }

    /// Ends the session. The socket stays open until the peer has read the remaining output.
    pub(super) fn close(&mut self, slot: u32, reason: CloseReason, out: &mut Outbox) {
        let usable = match &reason {
            CloseReason::Gone => return,
            CloseReason::Closed(_)
            | CloseReason::PeerClosed
            | CloseReason::Slow
            | CloseReason::Panicked
            | CloseReason::Tls(_) => true,
            CloseReason::Reset(_) => false,
        };
        let usable = usable && self.flush(slot, out).is_ok();
        out.buffer().clear();
        out.ready().clear();
        let conn = self.id(slot);
        let Some(connection) = self.table.slab.get(slot) else { return };
        let session = connection.session.take();
        (connection.buffered, connection.session_bytes) = (None, 0);
        if let Some(transport) = &mut connection.transport {
            transport.stage = None;
        }
        connection.close_websocket(&reason);
        if let Some(totals) = self.totals(slot) {
            totals.count_close(reason.label());
        }
        self.log_close(slot, &reason);
        if let Some(mut session) = session {
            let now = self.now;
            let panicked = matches!(reason, CloseReason::Panicked)
                || catch_unwind(AssertUnwindSafe(|| session.handle(now, Input::End, out))).is_err();
            if panicked {
                out.requests.clear();
            }
            self.dispatch_requests(slot, out);
            // A panic in `Drop` must not stop the worker.
            if catch_unwind(AssertUnwindSafe(|| drop(session))).is_err() {
                tracing::error!("session panicked while being dropped");
            }
        }
        out.take_pause();
        out.take_deliveries_paused();
        out.take_queued_bytes();
        out.dropped.clear();
        out.buffer().clear();
        out.ready().clear();
        self.broker.on_disconnect(self.now, conn, &mut self.table);
        if let Some(tracing) = &mut self.tracing {
            tracing.on_disconnect(conn);
        }
        if self.table.is_traced() {
            self.trace_client_close(conn, &reason);
        }
        self.table.clear_state(slot);
        let Some(connection) = self.table.slab.get(slot) else { return };
        let nothing_left = matches!(reason, CloseReason::PeerClosed)
            && connection.write_buffer.is_none()
            && connection.tls.is_none();
        if !usable || nothing_left {
            self.remove(slot);
        } else {
            self.table.arm(slot, Some(self.now.instant + LINGER));
            self.linger(slot);
        }
    }

    fn log_close(&mut self, slot: u32, reason: &CloseReason) {
        let Some(connection) = self.table.slab.get(slot) else { return };
        let name = self
            .table
            .shared
            .settings
            .protocols
            .get(usize::from(connection.protocol))
            .map_or("", |protocol| protocol.name());
        let peer = connection.remote().map_or_else(|| "?".into(), |a| a.to_string());
        match reason {
            CloseReason::Closed(close) => {
                tracing::debug!(%peer, ?close, "{name} connection closed")
            }
            CloseReason::PeerClosed => {
                tracing::debug!(%peer, "{name} connection closed by the peer")
            }
            CloseReason::Reset(error) => {
                tracing::debug!(%peer, %error, "{name} connection closed: socket error")
            }
            CloseReason::Slow => {
                tracing::info!(%peer, "{name} connection closed: slow consumer")
            }
            CloseReason::Panicked => {
                tracing::error!(%peer, "{name} connection closed: session panicked");
            }
            CloseReason::Tls(message) => {
                tracing::debug!(%peer, %message, "{name} connection closed: TLS error")
            }
            CloseReason::Gone => {}
        }
    }

    /// Drives a connection whose session has ended: flushes the remaining output, then discards
    /// input until the peer closes or the linger time expires. Closing immediately would reset the
    /// connection, and the peer could lose the output.
    fn linger(&mut self, slot: u32) {
        let Some(connection) = self.table.slab.get(slot) else { return };
        if std::mem::take(&mut connection.timer_due) {
            return self.remove(slot);
        }
        if !connection.blocked && !connection.write_closed {
            match connection.finish(&mut self.tls_buffers) {
                Ok(true) => connection.write_buffer = None,
                Ok(false) => connection.blocked = true,
                Err(_) => return self.remove(slot),
            }
        }
        if connection.write_buffer.is_none() && !connection.write_closed {
            connection.write_closed = true;
            if connection.socket.shutdown(Shutdown::Write).is_err() {
                return self.remove(slot);
            }
        }
        let mut budget = READ_BUDGET;
        while connection.readable && budget > 0 {
            match connection.socket.read(self.read_buffer.prepare(&[])) {
                Ok(0) if connection.write_buffer.is_none() => return self.remove(slot),
                Ok(0) => connection.readable = false,
                Ok(count) => budget = budget.saturating_sub(count),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    connection.readable = false;
                }
                Err(_) => return self.remove(slot),
            }
        }
        if connection.readable {
            self.table.queue(slot);
        }
    }

    /// Closes the socket and frees its slot.
    pub(super) fn remove(&mut self, slot: u32) {
        self.table.clear_state(slot);
        let conn = self.id(slot);
        if let Some(connection) = self.table.slab.remove(slot) {
            self.table
                .shared
                .settings
                .budget
                .release(MemoryClass::Connections, connection.accounted_bytes as usize);
            self.table.notify_disconnected(conn);
            self.release_slot(connection.admission);
        }
    }

    pub(super) fn id(&self, slot: u32) -> ConnId {
        self.table.id(slot)
    }
}

/// Writes the pending output, then the new frames. Returns `true` if everything was written.
#[inline]
fn write(
    socket: &mut impl Write,
    blocked: bool,
    ready: &mut Vec<Bytes>,
    buffer: &BytesMut,
    output: &mut Option<Box<WriteBuffer>>,
) -> io::Result<bool> {
    if output.is_some() {
        keep_unwritten(ready, buffer, 0, output);
    } else if ready.is_empty() {
        write_buffer(socket, buffer, output)?;
    } else {
        write_frames(socket, ready, buffer, output)?;
    }
    match output {
        Some(output) if !blocked => output.write_to(socket),
        Some(_) => Ok(false),
        None => Ok(true),
    }
}

/// Writes the buffer and moves the unwritten part to the write buffer.
fn write_buffer(
    socket: &mut impl Write,
    buffer: &BytesMut,
    output: &mut Option<Box<WriteBuffer>>,
) -> io::Result<()> {
    match socket.write(buffer) {
        Ok(written) if written == buffer.len() => Ok(()),
        Ok(written) => {
            output.get_or_insert_default().push_copy(&buffer[written..]);
            Ok(())
        }
        Err(error) if is_retryable(&error) => {
            output.get_or_insert_default().push_copy(buffer);
            Ok(())
        }
        Err(error) => Err(error),
    }
}

/// Writes the frames and then the buffer, and moves the unwritten part to the write buffer.
fn write_frames(
    socket: &mut impl Write,
    ready: &mut Vec<Bytes>,
    buffer: &BytesMut,
    output: &mut Option<Box<WriteBuffer>>,
) -> io::Result<()> {
    const SLICES: usize = 32;
    let mut slices = [IoSlice::new(&[]); SLICES];
    let frames = ready.iter().map(Bytes::as_ref).chain([buffer.as_ref()]);
    let mut count = 0;
    for (slice, frame) in slices.iter_mut().zip(frames) {
        *slice = IoSlice::new(frame);
        count += 1;
    }
    let written = match socket.write_vectored(&slices[..count]) {
        Ok(written) => written,
        Err(error) if is_retryable(&error) => 0,
        Err(error) => return Err(error),
    };
    keep_unwritten(ready, buffer, written, output);
    Ok(())
}

/// Moves the frames and the buffer to the write buffer, except for the first `written` bytes.
fn keep_unwritten(
    ready: &mut Vec<Bytes>,
    buffer: &BytesMut,
    mut written: usize,
    output: &mut Option<Box<WriteBuffer>>,
) {
    for frame in ready.drain(..) {
        if written >= frame.len() {
            written -= frame.len();
        } else {
            output.get_or_insert_default().push(frame.slice(written..));
            written = 0;
        }
    }
    if written < buffer.len() {
        output.get_or_insert_default().push_copy(&buffer[written..]);
    }
}

/// Releases the memory of an outbox that grew unusually large.
fn trim(out: &mut Outbox) {
    if out.buffer().capacity() > OUTBOX_BYTES {
        *out.buffer() = BytesMut::new();
    }
    if out.requests.capacity() > 1024 {
        out.requests = Vec::new();
    }
}
