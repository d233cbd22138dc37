//! The I/O layer: owns the sockets and clocks, runs the sessions of any protocol, and connects them
//! to the broker.
//!
//! The modules form layers (see `layers.txt`), highest first:
//!
//! ```text
//!  shard_connections the handle for the shard connections and the leadership of a cluster node
//!  stepped_worker    a worker without a thread, for tests
//!  external_workers  local clients for the workers of the simulation
//!  worker            one thread with its own poll: event loop, accept, handshakes, reads and writes
//!  injector          connections set up elsewhere: QUIC streams and outgoing leaf links
//!  memory_network    connections without sockets, for tests and benchmarks
//!  local_client      in-process broker clients for the HTTP API
//!  connection_table  the connections of one worker; the broker's sink
//!  shared            settings and state shared by all workers
//!  worker_queue      batched messages between threads, with one wake-up per batch
//!  broker_access     the broker as a trait
//!  connection        per-connection state, slab and timers
//!  shard_connection_state
//!                    the commands and reports between that handle and the workers
//!  client_trace      the events behind `robust-ctl trace`
//!  transport         TLS, PROXY protocol, WebSocket state, read and write buffers
//!  limits            connection limits, rate limits, time slices, memory and load shedding
//!  stopping          the wait for replies before the planned end of a connection
//!  telemetry         metrics and OpenTelemetry tracing
//!  round_trip        a test mode that encodes and decodes the broker API
//!  clock             the monotonic clock and the wall clock
//!  websocket         the WebSocket handshake and framing, without I/O
//! ```
//!
//! In each event-loop iteration, a worker feeds socket data and worker queue messages to the
//! sessions, one input at a time, and passes their requests to the broker immediately. The broker's
//! output for this worker's connections collects in inboxes until all reads are done, so that a
//! subscriber receives it as one slice and one write. An idle connection holds no buffer between
//! iterations.
//!
//! Backpressure: a socket is not read while its session is paused, has too many requests in flight,
//! or has too much pending output. A worker stops reading altogether while another worker's queue
//! is congested. A connection whose time slice is used up waits for the next iteration.
//!
//! This crate contains no protocol logic.

mod broker_access;
mod client_trace;
mod clock;
mod connection;
mod connection_table;
#[cfg(feature = "memory-transport")]
mod external_workers;
mod injector;
mod limits;
mod local_client;
#[cfg(feature = "memory-transport")]
mod memory_network;
mod round_trip;
#[cfg(feature = "cluster")]
mod shard_connection_state;
#[cfg(feature = "cluster")]
mod shard_connections;
mod shared;
#[cfg(feature = "memory-transport")]
mod stepped_worker;
mod stopping;
mod telemetry;
mod transport;
pub mod websocket;
mod worker;
mod worker_queue;

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;

use broker::SlotDispatcher;

pub use broker_access::{BrokerApi, NewConnection, WorkerSink};
pub use client_trace::{TraceEvent, TraceFilter};
pub use clock::{expiry_margin_ms, read_clocks, set_expiry_margin, set_wall_clock};
pub use connection::snapshot::{ConnectionSnapshot, QUERY_PAGE_SIZE};
#[cfg(feature = "memory-transport")]
pub use external_workers::{ExternalWorkers, RouterInput};
pub use injector::InjectConnection;
pub use limits::connections::{Admission, ConnectionLimits, PortLimit};
pub use limits::rate_buckets::{RateReport, SharedRates};
pub use local_client::{CallError, LocalClient, LocalClients, LocalEvent, PendingReply};
#[cfg(feature = "memory-transport")]
pub use memory_network::{MemoryClient, MemoryNetwork};
#[cfg(feature = "cluster")]
pub use shard_client::{
    HandoverAction, NodeUploads, UploadCallback, UploadOptions, UploadRoute, UploadStore,
};
#[cfg(feature = "cluster")]
pub use shard_connection_state::{Confirm, PeerDial, Quorum, ShardConnectionStats};
#[cfg(feature = "cluster")]
pub use shard_connections::{DataShard, ShardConnections};
pub use shared::{STALLED_MAX, Settings};
#[cfg(feature = "memory-transport")]
pub use stepped_worker::SteppedWorker;
pub use stopping::StoppingConnections;
pub use telemetry::metrics::{
    CloseLabel, Counters, GuaranteeLabel, LABELED_COUNTERS, LabeledCounter, LoginLabel,
    OutcomeLabel, PROTOCOL_COUNTERS, ProtocolTotals, ReasonLabel,
};
pub use telemetry::otel;
pub use telemetry::topic_metrics::{Direction, TOPICS_MAX, TopicCounters};
pub use transport::certificate;
pub use transport::listener::{Listener, ListenerInfo};
#[cfg(feature = "memory-transport")]
pub use transport::memory::MemoryPeer;
pub use transport::proxy_protocol::{fuzz_proxy_header, proxied_client};
#[cfg(feature = "cluster")]
pub use transport::shard_connection_stream::{CrossZone, ShardConnectionStream};
pub use transport::state::{BridgedPeer, Outgoing, forwarded_client};
pub use transport::tls::{TLS_ON_PLAIN_PORT, TlsProvider, starts_tls_handshake};
pub use worker_queue::{DeliveryQueue, Polls, WorkerQueues, worker_queues};

use broker_access::TenantEvent;
use injector::ConnectionInjector;
use shared::Shared;
use worker::Worker;
use worker::acceptor::Acceptor;

/// The stack of a worker, of which only the used pages take memory. A worker builds the validators of
/// schemas, so it needs more stack than the sandbox that has accepted them (ADR 106).
const STACK_BYTES: usize = 16 << 20;

/// The running workers.
#[derive(Debug)]
pub struct Driver<C: Send + 'static> {
    threads: Vec<JoinHandle<()>>,
    worker_queues: Arc<WorkerQueues<C>>,
    shared: Arc<Shared>,
}

impl Driver<TenantEvent> {
    /// Starts workers that serve the real broker. This function is not generic, so that the workers
    /// are compiled in this crate, which is optimized for speed, and not in the server crate, which
    /// is optimized for size. The listeners accept no connection until [`Driver::start_accepting`].
    ///
    /// # Errors
    ///
    /// See [`Driver::start`].
    pub fn serve(
        settings: Settings,
        worker_queues: (Polls, Arc<WorkerQueues<TenantEvent>>),
        brokers: Vec<SlotDispatcher>,
        listeners: Vec<Listener>,
    ) -> io::Result<Self> {
        Self::start_with(settings, worker_queues, brokers, listeners, Worker::pause_accepting)
    }

    /// Starts the workers of a cluster node. They serve no client until the handle of shard 0 gives
    /// them an epoch or a shard connection, and the answers to `local_clients` wait for a quorum
    /// from now on. The listeners accept no connection until [`Driver::start_accepting`].
    ///
    /// # Errors
    ///
    /// See [`Driver::start`].
    #[cfg(feature = "cluster")]
    pub fn serve_cluster(
        settings: Settings,
        worker_queues: (Polls, Arc<WorkerQueues<TenantEvent>>),
        brokers: Vec<SlotDispatcher>,
        listeners: Vec<Listener>,
        local_clients: &Arc<LocalClients>,
        election_timeout: std::time::Duration,
    ) -> io::Result<(Self, ShardConnections)> {
        let reports = Arc::new(shard_connection_state::ShardConnectionReports::new(brokers.len()));
        let (_, queues) = &worker_queues;
        let shard_conns =
            ShardConnections::new(queues.clone(), reports.clone(), local_clients.clone());

        let router = |(worker, broker)| {
            shard_client::ShardRouter::new(worker, broker, settings.budget.clone())
                .with_election_timeout(election_timeout)
        };
        let routers = (0..).zip(brokers).map(router).collect();

        let prepare = |worker: &mut Worker<shard_client::ShardRouter>| {
            worker.pause_accepting();
            worker.enable_shard_conns(reports.clone())
        };
        Ok((Self::start_with(settings, worker_queues, routers, listeners, prepare)?, shard_conns))
    }
}

impl<C: Send + 'static> Driver<C> {
    /// Starts one worker for each broker interface. The first worker also accepts connections.
    ///
    /// # Errors
    ///
    /// Returns an error if a listener cannot be registered or a thread cannot be spawned.
    pub fn start<R: BrokerApi<Completion = C>>(
        settings: Settings,
        worker_queues: (Polls, Arc<WorkerQueues<C>>),
        brokers: Vec<R>,
        listeners: Vec<Listener>,
    ) -> io::Result<Self> {
        Self::start_with(settings, worker_queues, brokers, listeners, |_| {})
    }

    /// Starts the workers, and calls `prepare` for each before its thread runs.
    fn start_with<R: BrokerApi<Completion = C>>(
        settings: Settings,
        (polls, worker_queues): (Polls, Arc<WorkerQueues<C>>),
        brokers: Vec<R>,
        listeners: Vec<Listener>,
        prepare: impl Fn(&mut Worker<R>),
    ) -> io::Result<Self> {
        let shared = Shared::new(settings, brokers.len());
        // Only the first worker gets the acceptor.
        let mut acceptor = Some(Acceptor::new(listeners, worker_queues.local_index())?);

        let mut threads = Vec::new();
        for ((number, poll), broker) in (0_u16..).zip(polls.0).zip(brokers) {
            let mut worker = Worker::new(
                number,
                poll,
                broker,
                worker_queues.clone(),
                shared.clone(),
                acceptor.take(),
            )?;
            prepare(&mut worker);

            let thread = std::thread::Builder::new()
                .name(format!("worker-{number}"))
                .stack_size(STACK_BYTES)
                .spawn(move || {
                    let _scope = storage::NonBlocking::enter();
                    worker.run();
                })?;
            threads.push(thread);
        }
        Ok(Self { threads, worker_queues, shared })
    }

    /// Lets the workers of a server accept connections.
    pub fn start_accepting(&self) {
        self.shared.is_accept_paused.store(false, Ordering::Relaxed);
        self.worker_queues.wake_all();
    }

    /// Returns the counters of all workers.
    pub fn counters(&self) -> Arc<Counters> {
        self.shared.counters.clone()
    }

    /// Returns a handle for injecting connections that were accepted elsewhere.
    pub fn injector(&self) -> Arc<dyn InjectConnection> {
        Arc::new(ConnectionInjector::new(self.worker_queues.clone(), self.shared.clone()))
    }

    /// Returns a handle for opening connections without sockets.
    #[cfg(feature = "memory-transport")]
    pub fn memory_network(&self) -> MemoryNetwork<C> {
        MemoryNetwork::new(self.worker_queues.clone(), self.shared.clone())
    }

    /// Enters or continues lame duck mode: the workers stop accepting, notify their clients, and
    /// disconnect the `fraction` of them, from 0 to 1. A worker handles only some thousand clients
    /// per iteration, so the caller repeats this call at short intervals.
    pub fn lame_duck(&self, fraction: f64) {
        self.shared.keeps_accepting.store(false, Ordering::Relaxed);
        self.disconnect(fraction);
    }

    /// Like [`Self::lame_duck`], but the workers keep accepting and serve the new clients. `None`
    /// ends it.
    pub fn evacuate(&self, fraction: Option<f64>) {
        self.shared.keeps_accepting.store(true, Ordering::Relaxed);
        match fraction {
            Some(fraction) => self.disconnect(fraction),
            None => {
                self.shared.lame_duck.store(0, Ordering::Relaxed);
                self.worker_queues.wake_all();
            }
        }
    }

    /// Sends [`broker_api::Notice::BrokersChanged`] to every session.
    pub fn announce_brokers(&self) {
        self.shared.broker_changes.fetch_add(1, Ordering::Relaxed);
        self.worker_queues.wake_all();
    }

    fn disconnect(&self, fraction: f64) {
        let step = (fraction.clamp(0.0, 1.0) * shared::LAME_DUCK_STEPS as f64) as usize;
        self.shared.lame_duck.store(step + 1, Ordering::Relaxed);
        self.worker_queues.wake_all();
    }

    /// Stops accepting, notifies every client of the shutdown, and waits for the workers to finish,
    /// which takes at most five seconds for the replies to requests in flight, and two for the output.
    pub fn drain(self) {
        self.shared.draining.store(true, Ordering::Release);
        self.worker_queues.wake_all();
        for thread in self.threads {
            if thread.join().is_err() {
                tracing::error!("I/O worker thread panicked");
            }
        }
        round_trip::RoundTrip::log_counts();
    }
}
