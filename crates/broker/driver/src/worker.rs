//! An I/O worker: a thread that runs an event loop over its sockets, its queue and its timers.

pub(crate) mod acceptor;
mod client_reports;
mod close;
mod event_loop;
mod handshake;
mod io;
mod labels;
mod lame_duck;
#[cfg(feature = "memory-transport")]
mod memory_poll;
mod requests;
mod revocation;
mod scheduler;
#[cfg(feature = "cluster")]
mod shard_connections;
mod trace_hooks;
mod traffic_reports;
mod turns;

use std::sync::Arc;
use std::time::{Duration, Instant};

use broker_api::{Now, Outbox};
use mio::Poll;
use model::budget::MemoryAccount;
use model::log_throttle::LogThrottle;

use crate::broker_access::BrokerApi;
use crate::clock::read_clocks;
use crate::connection_table::ConnectionTable;
use crate::limits::overload::{LoopLatency, OverloadLevel};
use crate::limits::time_slice::{SLICE_MAX, TimeSlice};
use crate::shared::Shared;
use crate::stopping::StoppingConnections;
use crate::telemetry::otel::WorkerTracer;
use crate::transport::read_buffer::ReadBuffer;
use crate::transport::tls::TlsBuffers;
use crate::worker::acceptor::Acceptor;
use crate::worker::scheduler::{Scheduler, TurnTimer};
use crate::worker_queue::{WorkerMessage, WorkerQueues};

/// Maximum number of log lines per second and worker about closed connections and rejected
/// messages.
const LOG_LINES_PER_SECOND: u64 = 100;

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
    tls_handshake_steps: u8,
    /// Reusable outboxes, one per nesting level; see [`Worker::drain_inboxes`].
    outboxes: Vec<Outbox>,
    /// The slots of the connections that are being processed or evicted, the outermost first.
    processing: Vec<u32>,
    acceptor: Option<Acceptor>,
    incoming: Vec<WorkerMessage<R::Completion>>,
    /// The time at which the shutdown started, and then that at which the last session was told.
    draining: Option<Instant>,
    /// `true` once the connections have all the replies that they get before the shutdown.
    is_answered: bool,
    stopping: StoppingConnections,
    lame_duck: Option<Box<lame_duck::LameDuck>>,
    announcement: lame_duck::Announcement,
    revocation: revocation::RevocationScan,
    traffic_rounds: traffic_reports::TrafficRounds,
    scheduler: Scheduler<R::Completion>,
    turn: TurnTimer,
    /// The time slice of the connection that is being processed.
    slice: TimeSlice,
    /// The length of the time slices in this turn, and its upper bound.
    slice_length: Duration,
    slice_max: Duration,
    log: LogThrottle,
    takeover_log: LogThrottle,
    /// The memory of the connections that were closed for it since the last purge, in bytes.
    evicted_bytes: u64,
    /// Derives the random ids under which connections appear in client events.
    connection_ids: std::hash::RandomState,
    started_at_ms: i64,
    latency: LoopLatency,
    /// The time of the iterations that `latency` does not contain yet.
    unrecorded_time: Duration,
    /// The current overload level.
    load: OverloadLevel,
    /// `None` if OpenTelemetry tracing is disabled.
    tracing: Option<WorkerTracer>,
    /// `None` on a single node.
    #[cfg(feature = "cluster")]
    shard_conns: Option<Box<shard_connections::WorkerShardConnections>>,
}

impl<R: BrokerApi> Worker<R> {
    pub(crate) fn new(
        number: u16,
        poll: Poll,
        broker: R,
        worker_queues: Arc<WorkerQueues<R::Completion>>,
        shared: Arc<Shared>,
        mut acceptor: Option<Acceptor>,
    ) -> std::io::Result<Self> {
        if let Some(acceptor) = &mut acceptor {
            acceptor.register(poll.registry())?;
        }

        let tracing = shared.settings.tracer.clone().map(WorkerTracer::new);
        let account = Arc::new(MemoryAccount::new(shared.settings.budget.clone()));
        Ok(Self {
            poll,
            broker,
            table: ConnectionTable::new(number, shared, worker_queues, account),
            now: read_clocks(),
            read_buffer: ReadBuffer::default(),
            tls_buffers: TlsBuffers::default(),
            tls_handshake_steps: 0,
            outboxes: Vec::new(),
            processing: Vec::new(),
            acceptor,
            incoming: Vec::new(),
            draining: None,
            is_answered: false,
            stopping: StoppingConnections::default(),
            lame_duck: None,
            announcement: lame_duck::Announcement::default(),
            revocation: revocation::RevocationScan::new(),
            traffic_rounds: traffic_reports::TrafficRounds::default(),
            scheduler: Scheduler::new(),
            turn: TurnTimer::default(),
            slice: TimeSlice::default(),
            slice_length: SLICE_MAX,
            slice_max: SLICE_MAX,
            log: LogThrottle::new(LOG_LINES_PER_SECOND),
            takeover_log: LogThrottle::new(LOG_LINES_PER_SECOND),
            evicted_bytes: 0,
            connection_ids: std::hash::RandomState::new(),
            started_at_ms: read_clocks().unix_ms,
            latency: LoopLatency::default(),
            unrecorded_time: Duration::ZERO,
            load: OverloadLevel::Normal,
            tracing,
            #[cfg(feature = "cluster")]
            shard_conns: None,
        })
    }
}
