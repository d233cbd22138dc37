//! Closes connections, and logs and counts the reason.
//!
//! ```text
//! session ends -> deferred requests run -> broker is told -> output is flushed -> socket closes
//! ```

use std::io::{self, Read};
use std::net::Shutdown;
use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use broker_api::{Close, ConnId, Input, Outbox, Session, log_client};

use crate::broker_access::BrokerApi;
use crate::connection::Connection;
use crate::connection::deferred::SocketClose;
use crate::limits::memory::MemoryLimit;
use crate::telemetry::metrics::CloseLabel;
use crate::transport::close::CloseReason;
use crate::transport::read_buffer::ReadBuffer;
use crate::transport::tls::TlsBuffers;
use crate::worker::Worker;
use crate::worker::io::READ_BUDGET;
use crate::worker_queue::{MESSAGE_OVERHEAD, WorkerMessage};

/// Time that the peer of a closed session has to read the remaining output and close its side.
const LINGER: Duration = Duration::from_secs(2);

/// Freed memory is purged when the evicted connections have held this fraction of the budget. A purge
/// takes too long to follow each small connection.
const PURGE_DIVISOR: u64 = 64;

/// Maximum length of the cause in a log line, in characters.
const CAUSE_CHARS_MAX: usize = 300;

impl<R: BrokerApi> Worker<R> {
    /// Closes the largest connections, on any worker, while they cause memory pressure.
    ///
    /// A connection that is being processed is closed in the next iteration. If it is the innermost
    /// one, the limit is returned, so that the caller can close it sooner.
    pub(super) fn shed(&mut self) -> Option<MemoryLimit> {
        let mut innermost_limit = None;
        while let Some((conn, limit)) = self.table.next_eviction() {
            let is_local = conn.worker == self.table.worker;
            if is_local && !self.processing.contains(&conn.slot) {
                self.processing.push(conn.slot);
                self.evict(conn, limit);
                self.processing.pop();
                continue;
            }

            if is_local && self.processing.last() == Some(&conn.slot) {
                innermost_limit = Some(limit);
            }
            let message = WorkerMessage::Evict(conn, limit);
            self.table.post(usize::from(conn.worker), message, MESSAGE_OVERHEAD);
            self.table.flush_to_worker_queues();
        }
        innermost_limit
    }

    /// Closes the connections with the oldest small incomplete frames while these frames cause
    /// memory pressure. No connection may be in processing.
    pub(super) fn shed_incomplete(&mut self) {
        while let Some(conn) = self.table.next_incomplete_eviction() {
            // The rest of the frame may have arrived while the worker was busy.
            if self.table.slab.find(conn).is_some_and(|connection| !connection.readable) {
                self.evict(conn, MemoryLimit::IncompleteFrames);
            }
        }
    }

    /// Closes a connection of this worker and frees its memory at once.
    pub(super) fn evict(&mut self, conn: ConnId, limit: MemoryLimit) {
        if self.table.slab.find(conn).is_some() {
            self.evict_slot(conn.slot, limit, &mut Outbox::new());
        }
    }

    /// Like [`Self::evict`], for a connection whose output is in `out`.
    pub(super) fn evict_slot(&mut self, slot: u32, limit: MemoryLimit, out: &mut Outbox) {
        let Some(connection) = self.table.slab.get(slot) else { return };
        self.evicted_bytes += u64::from(connection.accounted_bytes);
        if connection.session.is_some() || connection.handshake_stage().is_some() {
            self.close(slot, CloseReason::Memory(limit), out);
        }
        // Do not linger: the pending output would stay in memory until the client reads it.
        self.remove(slot);

        let settings = &self.table.shared.settings;
        if self.evicted_bytes >= settings.budget.limit() / PURGE_DIVISOR {
            self.evicted_bytes = 0;
            (settings.purge_memory)();
        }
    }

    /// Ends the session, logs and counts the reason, and tells the broker once the deferred
    /// requests have run. The socket stays open until the peer has read the remaining output.
    pub(super) fn close(&mut self, slot: u32, reason: CloseReason, out: &mut Outbox) {
        // `Gone` means that there is no connection or session left to close.
        if matches!(reason, CloseReason::Gone) {
            return;
        }

        // Write the session's last output, unless the socket has already failed.
        let is_reset = matches!(reason, CloseReason::Reset(_));
        let is_writable = !is_reset && self.flush(slot, out).is_ok();
        out.buffer().clear();
        out.ready().clear();

        // A session that has panicked is not called again.
        if !matches!(reason, CloseReason::Panicked) {
            self.name_closing_client(slot);
        }

        let conn = self.id(slot);
        let Some(connection) = self.table.slab.get(slot) else { return };
        let session = connection.session.take();
        let reason = effective_reason(reason, session.as_deref());
        connection.buffered = None;
        connection.session_bytes = 0;
        if let Some(transport) = &mut connection.transport {
            // Abandon any handshake that is in progress.
            transport.stage = None;
        }
        connection.close_websocket(&reason);

        if let Some(totals) = self.totals(slot) {
            totals.count_close(reason.label());
        }
        self.log_close(slot, &reason);

        if let Some(session) = session {
            self.end_session(slot, session, &reason, out);
        }
        reset_outbox(out);

        if self.table.is_traced() {
            self.trace_client_close(conn, &reason);
        }
        self.table.clear_state(slot);
        self.stopping.remove(slot);
        // Update the memory charge, now that the session and its buffers are freed.
        self.table.update_memory_charge(slot);

        self.disconnect_after_requests(slot, &reason, is_writable);
    }

    /// Disconnects a connection whose session has ended, at once or after its deferred requests.
    fn disconnect_after_requests(&mut self, slot: u32, reason: &CloseReason, is_writable: bool) {
        let Some(connection) = self.table.slab.get(slot) else { return };
        // Keep the socket open (linger) unless it cannot be written, or the peer has closed and
        // nothing is left to send. A TLS connection always has its `close_notify` left.
        let nothing_left = matches!(reason, CloseReason::PeerClosed)
            && connection.write_buffer.is_none()
            && connection.tls.is_none();
        let socket_close =
            if is_writable && !nothing_left { SocketClose::Linger } else { SocketClose::Immediate };

        match self.table.deferred.get_mut(&slot) {
            Some(deferred) => {
                // `resume_close` disconnects after the last of these requests.
                deferred.socket_close = socket_close;
                self.table.queue(slot);
            }
            None => self.disconnect(slot, socket_close),
        }
    }

    /// Gives a session its last input, dispatches its last requests, and drops it.
    fn end_session(
        &mut self,
        slot: u32,
        mut session: Box<dyn Session>,
        reason: &CloseReason,
        out: &mut Outbox,
    ) {
        self.report_close(slot, reason, out);

        // A session that has panicked is not called again.
        let now = self.now;
        let panicked = matches!(reason, CloseReason::Panicked)
            || catch_unwind(AssertUnwindSafe(|| session.handle(now, Input::End, out))).is_err();
        if panicked {
            out.requests.clear();
        }
        self.dispatch_requests(slot, out);

        // A panic in `Drop` must not stop the worker.
        if catch_unwind(AssertUnwindSafe(|| drop(session))).is_err() {
            let (_, client) = self.table.describe(slot);
            log_client!(ERROR, client, "session panicked while being dropped");
        }
    }

    /// Continues to close a connection whose session has ended with deferred requests. They run
    /// only if `has_turn` is `true`.
    pub(super) fn resume_close(&mut self, slot: u32, has_turn: bool) {
        let finished = if has_turn { self.dispatch_deferred(slot) } else { None };
        match finished {
            Some(deferred) => self.disconnect(slot, deferred.socket_close),
            None => self.table.queue(slot),
        }
    }

    /// Removes a connection from the broker after its last request, and lets its socket linger or
    /// closes it.
    fn disconnect(&mut self, slot: u32, socket_close: SocketClose) {
        let conn = self.id(slot);
        self.broker.on_disconnect(self.now, conn, &mut self.table);
        if let Some(tracing) = &mut self.tracing {
            tracing.on_disconnect(conn);
        }

        if socket_close == SocketClose::Linger {
            self.table.clear_state(slot);
            self.table.update_memory_charge(slot);
            self.table.arm(slot, Some(self.now.instant + LINGER));
            self.linger(slot);
        } else {
            self.remove(slot);
        }
    }

    /// Logs the end of a connection. A disconnect that the server forces is visible at the default
    /// log level.
    fn log_close(&mut self, slot: u32, reason: &CloseReason) {
        let (name, client) = self.table.describe(slot);
        let (is_warning, cause) = match reason {
            CloseReason::Gone => return,
            CloseReason::Closed(close @ (Close::Done | Close::Draining)) => {
                log_client!(DEBUG, client, ?close, "{name} connection closed");
                return;
            }
            CloseReason::PeerClosed => {
                log_client!(DEBUG, client, "{name} connection closed by the peer");
                return;
            }
            CloseReason::Reset(error) => {
                log_client!(DEBUG, client, %error, "{name} connection closed: socket error");
                return;
            }
            CloseReason::Panicked => {
                log_client!(ERROR, client, "{name} connection closed: session panicked");
                return;
            }
            CloseReason::Closed(Close::Violation(text) | Close::Rejected(text))
            | CloseReason::Tls(text) => (false, text.as_str()),
            CloseReason::Closed(Close::Timeout) => (false, "the client timed out"),
            CloseReason::Closed(Close::SessionTakenOver) => {
                (false, "another connection took over the session")
            }
            CloseReason::Slow => {
                (true, "slow consumer: its pending output reached max_pending_bytes")
            }
            CloseReason::Stalled => (true, "slow consumer: it has stopped reading"),
            CloseReason::Memory(MemoryLimit::Budget) => {
                (true, "it held the most memory when memory.budget was nearly used up")
            }
            CloseReason::Memory(MemoryLimit::IncompleteFrames) => {
                (true, "it did not complete a frame when memory.budget was nearly used up")
            }
            CloseReason::Memory(MemoryLimit::TenantQuota) => (
                true,
                "it held the most memory when the memory quota of its tenant was nearly used up",
            ),
        };

        // Two clients with one id can take their session from each other without a pause. That must
        // not suppress the lines about other clients.
        let is_takeover = matches!(reason, CloseReason::Closed(Close::SessionTakenOver));
        let throttle = if is_takeover { &self.takeover_log } else { &self.log };
        let Some(suppressed) = throttle.admit(self.now.unix_ms) else { return };

        // Shorten the text and replace control characters, because it can contain the peer's input.
        let printable = |character: char| if character.is_control() { ' ' } else { character };
        let cause: String = cause.chars().take(CAUSE_CHARS_MAX).map(printable).collect();
        let (_, reason) = CloseLabel::ALL[reason.label() as usize];
        if is_warning {
            log_client!(WARN, client, %reason, suppressed, "{name} connection closed: {cause}");
        } else {
            log_client!(INFO, client, %reason, suppressed, "{name} connection closed: {cause}");
        }
    }

    /// Drives a connection whose session has ended: flushes the remaining output, then discards
    /// input until the peer closes or the linger time expires. Closing immediately would reset the
    /// connection, and the peer could lose the output.
    pub(super) fn linger(&mut self, slot: u32) {
        if self.advance_linger(slot).is_break() {
            self.remove(slot);
        }
    }

    /// Does the reads and writes of a lingering connection. Returns `Break` if it must be removed.
    fn advance_linger(&mut self, slot: u32) -> ControlFlow<()> {
        let Some(connection) = self.table.slab.get(slot) else { return ControlFlow::Continue(()) };
        if std::mem::take(&mut connection.timer_due) {
            return ControlFlow::Break(());
        }

        finish_output(connection, &mut self.tls_buffers)?;
        discard_input(connection, &mut self.read_buffer)?;
        if connection.readable {
            self.table.queue(slot);
        }
        ControlFlow::Continue(())
    }

    /// Closes the socket of a connection whose session has ended, and frees its slot. Any deferred
    /// requests run first.
    pub(super) fn remove(&mut self, slot: u32) {
        let conn = self.id(slot);
        if let Some(mut deferred) = self.take_deferred(slot) {
            while !deferred.requests.is_empty() {
                self.execute_next(conn, &mut deferred.requests);
            }
            // This calls `remove` again, which then finds no deferred requests.
            self.disconnect(slot, SocketClose::Immediate);
            return;
        }

        self.table.clear_state(slot);
        self.stopping.remove(slot);
        self.table.release_memory(slot);
        if let Some(connection) = self.table.slab.remove(slot) {
            self.table.notify_disconnected(conn);
            self.release_admission(connection.admission);
        }
    }
}

/// Writes the remaining output. Once all of it is written, shuts down the sending side. Returns
/// `Break` if the socket has failed.
fn finish_output(connection: &mut Connection, tls_buffers: &mut TlsBuffers) -> ControlFlow<()> {
    if !connection.blocked && !connection.write_closed {
        match connection.finish(tls_buffers) {
            Ok(true) => connection.write_buffer = None,
            Ok(false) => connection.blocked = true,
            Err(_) => return ControlFlow::Break(()),
        }
    }

    if connection.write_buffer.is_none() && !connection.write_closed {
        connection.write_closed = true;
        if connection.socket.shutdown(Shutdown::Write).is_err() {
            return ControlFlow::Break(());
        }
    }
    ControlFlow::Continue(())
}

/// Discards input, up to the read budget. Returns `Break` if the socket has failed, or if the peer
/// has closed (a read of 0 bytes) and no output remains.
fn discard_input(connection: &mut Connection, read_buffer: &mut ReadBuffer) -> ControlFlow<()> {
    let mut budget = READ_BUDGET;
    while connection.readable && budget > 0 {
        match connection.socket.read(read_buffer.prepare(&[])) {
            Ok(0) if connection.write_buffer.is_none() => return ControlFlow::Break(()),
            // The peer has closed its side, but can still read the remaining output.
            Ok(0) => connection.readable = false,
            Ok(count) => budget = budget.saturating_sub(count),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                connection.readable = false;
            }
            Err(_) => return ControlFlow::Break(()),
        }
    }
    ControlFlow::Continue(())
}

/// Returns the reason to report for a close. A peer that the session has asked to leave may just
/// close its socket, and the session's reason then applies.
fn effective_reason(reason: CloseReason, session: Option<&dyn Session>) -> CloseReason {
    if matches!(reason, CloseReason::PeerClosed | CloseReason::Reset(_))
        && let Some(announced) = session.and_then(|session| session.close_reason())
    {
        return CloseReason::Closed(announced);
    }
    reason
}

/// Discards the output and the flags of an ended session, because other connections reuse `out`.
fn reset_outbox(out: &mut Outbox) {
    out.take_pause();
    out.take_deliveries_paused();
    out.take_queued_bytes();
    out.dropped.clear();
    out.buffer().clear();
    out.ready().clear();
    out.client_id = None;
    out.oversized = None;
    out.dropped_publishes.clear();
}
