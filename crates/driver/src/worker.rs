//! An I/O worker: a thread that runs an event loop over its sockets, its mailbox and its timers.

pub(crate) mod acceptor;
mod event_loop;
mod handshake;
mod io;
mod trace_hooks;

use std::sync::Arc;
use std::time::Instant;

use mio::Poll;
use protocol::{Now, Outbox};

use crate::broker_api::BrokerApi;
use crate::clock::read_clocks;
use crate::connection_table::ConnectionTable;
use crate::limits::overload::{LoopLatency, OverloadLevel};
use crate::mailbox::{Mailboxes, WorkerMessage};
use crate::shared::Shared;
use crate::telemetry::otel::WorkerTracer;
use crate::transport::read_buffer::ReadBuffer;
use crate::transport::tls::TlsBuffers;
use crate::worker::acceptor::Acceptor;

/// One I/O thread.
#[derive(Debug)]
pub(crate) struct Worker<R: BrokerApi> {
    poll: Poll,
    broker: R,
    table: ConnectionTable<R::Completion>,
    now: Now,
    read_buffer: ReadBuffer,
    tls_buffers: TlsBuffers,
    /// Number of TLS handshake steps in this iteration.
    handshakes: u8,
    /// Reusable outboxes, one per nesting level; see [`Worker::drain_inboxes`].
    outboxes: Vec<Outbox>,
    depth: u8,
    acceptor: Option<Acceptor>,
    incoming: Vec<WorkerMessage<R::Completion>>,
    /// The time at which the shutdown started.
    draining: Option<Instant>,
    /// The time of the last scan for slow consumers.
    shed: Option<Instant>,
    latency: LoopLatency,
    /// The current overload level.
    load: OverloadLevel,
    /// `None` if OpenTelemetry tracing is disabled.
    tracing: Option<WorkerTracer>,
}

impl<R: BrokerApi> Worker<R> {
    pub(crate) fn new(
        number: u16,
        poll: Poll,
        broker: R,
        mailboxes: Arc<Mailboxes<R::Completion>>,
        shared: Arc<Shared>,
        mut acceptor: Option<Acceptor>,
    ) -> std::io::Result<Self> {
        if let Some(acceptor) = &mut acceptor {
            acceptor.register(poll.registry())?;
        }
        let tracing = shared.settings.tracer.clone().map(WorkerTracer::new);
        Ok(Self {
            poll,
            broker,
            table: ConnectionTable::new(number, shared, mailboxes),
            now: read_clocks(),
            read_buffer: ReadBuffer::default(),
            tls_buffers: TlsBuffers::default(),
            handshakes: 0,
            outboxes: Vec::new(),
            depth: 0,
            acceptor,
            incoming: Vec::new(),
            draining: None,
            shed: None,
            latency: LoopLatency::default(),
            load: OverloadLevel::Normal,
            tracing,
        })
    }
}
