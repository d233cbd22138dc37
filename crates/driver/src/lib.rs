//! The driver: sockets and clocks for sessions of any protocol, and the way to the broker.
//!
//! ```text
//!  acceptor    on the first worker: takes connections and spreads them over all workers
//!  worker      a thread with its own poll: one turn after the other, no task per connection
//!  connection  socket, session, and what little is kept of it while it is idle
//!  opening     what comes before a session's first input;  tls  encryption beside a socket
//!  passage     what a client comes through besides: a proxy, a WebSocket
//!  room        how many connections there may be
//!  floor       all connections of a worker: what the broker gives goes to their inboxes
//!  load        what is let go when there is too much to do, and in which order
//!  look        what is to be known of connections, for whoever asks
//!  mailbox     what other workers and the engine have for a worker, in batches, one wake-up each
//!  meter       rates that some connections have
//!  tap         what a client does, step by step, for whoever asks
//!  traced      what traces see of requests and deliveries
//!  topics      messages counted by topic
//!  unsent      bytes that a socket did not take yet
//!  callers     who asks without a socket here: the HTTP API
//!  certificate who a certificate is for
//!  trace       what became of a message, for OpenTelemetry
//!  deadlines   one ordered set per worker, moved only when a deadline comes nearer
//! ```
//!
//! A turn: what the sockets and the mailbox hold is fed to sessions, one input at a time; their
//! requests go to the broker at once; what that gives to connections of this worker lies in inboxes
//! until the readers are through, so that a receiver gets it as one slice and one write. Between
//! turns an idle connection holds no buffer.
//!
//! Backpressure: a socket is not read while its session paused, has too many requests in flight, or
//! has more unsent bytes than the high mark. A worker whose neighbour is behind does not read at
//! all. Absent: any knowledge of a protocol.

mod acceptor;
mod callers;
pub mod certificate;
mod connection;
mod counters;
mod deadlines;
mod feed;
mod floor;
mod load;
mod look;
mod mailbox;
mod meter;
mod opening;
pub mod otel;
mod passage;
mod proxy;
mod requests;
mod room;
mod scratch;
mod slab;
mod tap;
mod tls;
mod topics;
mod traced;
mod unsent;
mod worker;

use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use broker::{BrokerEvent, TenantDispatcher, TenantId};
use mio::net::TcpStream;
use model::budget::MemoryBudget;
use model::filter::Filter;
use protocol::{CurrentNode, Protocol};
use rustls::ServerConfig;
use security::IpNet;
use socket2::Socket;
use websocket::HandshakeConfig;

pub use acceptor::ListenerInfo;
pub use callers::{CallError, LocalClient, LocalClients, LocalEvent};
pub use counters::{
    CloseLabel, Counters, GuaranteeLabel, LABELED_COUNTERS, LoginLabel, OutcomeLabel,
    PROTOCOL_COUNTERS, ProtocolTotals, ReasonLabel,
};
use load::{OverloadLevel, WorkerLoads};
pub use look::{ConnectionSnapshot, QUERY_PAGE_SIZE};
use mailbox::{MESSAGE_OVERHEAD, WorkerMessage};
pub use mailbox::{Mailboxes, Polls, mailboxes};
pub use passage::BridgedPeer;
pub use requests::BrokerApi;
use room::ConnectionLimiter;
pub use room::{Admission, ConnectionLimits, PortLimit};
pub use tap::{TraceEvent, TraceFilter};
pub use topics::{Direction, TOPICS_MAX, TopicCounters};
pub use worker::read_clocks;

use otel::Tracer;

/// [`Settings::stalled_max`] of a server.
pub const STALLED_MAX: Duration = Duration::from_secs(300);

/// What the driver is told once.
#[derive(Clone)]
pub struct Settings {
    /// The protocols, in the order in which listeners name them.
    pub protocols: Arc<[Box<dyn Protocol>]>,
    /// What every session knows about the server; of a change those know that begin after it.
    pub node: CurrentNode,
    /// What memory is accounted into.
    pub budget: Arc<MemoryBudget>,
    /// How much there may be.
    pub limits: Arc<ConnectionLimits>,
    /// Ports that take fewer.
    pub port_connections: Arc<[PortLimit]>,
    /// What a new connection that speaks TLS is served with; needed by listeners that do.
    pub tls: Option<Arc<dyn Fn() -> Arc<ServerConfig> + Send + Sync>>,
    /// Who traces messages, if anybody does.
    pub tracer: Option<Arc<Tracer>>,
    /// Proxies that are believed when they say where a client is.
    pub trusted_proxies: Arc<[IpNet]>,
    /// How long a peer may take nothing of what waits for it before it is disconnected.
    pub stalled_max: Duration,
    /// Whether a client of another machine must log in wherever it comes in.
    pub remote_login: bool,
    /// What a request for a WebSocket must be, for each protocol.
    pub websocket: Arc<[HandshakeConfig]>,
    /// Topics whose messages are counted.
    pub topics: Vec<Filter>,
}

impl Settings {
    /// Whether who comes from there is believed when it says where a client is.
    fn is_trusted_proxy(&self, address: IpAddr) -> bool {
        self.trusted_proxies.iter().any(|network| network.contains(address))
    }
}

impl std::fmt::Debug for Settings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Settings").field("bounds", &self.limits).finish_non_exhaustive()
    }
}

/// A listening socket, and what is known of those who come in there.
#[derive(Debug)]
pub struct Listener {
    /// The socket; made non-blocking here.
    pub socket: Socket,
    /// What is known.
    pub info: ListenerInfo,
}

/// What all workers share.
#[derive(Debug)]
struct Shared {
    settings: Settings,
    limiter: ConnectionLimiter,
    draining: AtomicBool,
    counters: Arc<Counters>,
    loads: WorkerLoads,
}

impl Shared {
    fn new(settings: Settings, workers: usize) -> Arc<Self> {
        let counters = Counters::new(settings.protocols.len(), workers, &settings.topics);
        let limiter = ConnectionLimiter::new(settings.limits.clone(), &settings.port_connections);
        Arc::new(Self {
            settings,
            limiter,
            draining: AtomicBool::new(false),
            counters: Arc::new(counters),
            loads: WorkerLoads::new(workers),
        })
    }

    /// Whether those are refused that are let go at this load.
    fn should_shed(&self, threshold: OverloadLevel) -> bool {
        self.loads.highest().max(OverloadLevel::for_new_connection(&self.settings.budget))
            >= threshold
    }

    /// Counts another connection that comes in there; how, or `None` if there is no room for it. One that
    /// begins with a handshake is refused first.
    fn admit(&self, info: ListenerInfo) -> Option<ListenerInfo> {
        let threshold =
            if info.encrypted { OverloadLevel::Handshakes } else { OverloadLevel::Connections };
        let shed = self.should_shed(threshold);
        let admission = if shed { None } else { self.limiter.acquire(info.admission.port) };
        if admission.is_none_or(|admission| admission.over_limit) {
            self.counters.rejected.fetch_add(1, Ordering::Relaxed);
        }
        admission.map(|admission| ListenerInfo { admission, ..info })
    }
}

/// Takes connections whose bytes somebody else carries.
pub trait InjectConnection: Send + Sync {
    /// Gives a worker one end of a pair of sockets, which does not block, at whose other end a client's
    /// bytes come and go; `false` if there are too many connections.
    fn inject(&self, socket: OwnedFd, info: ListenerInfo, client: BridgedPeer) -> bool;

    /// Whether a client may begin with a handshake now; one that may not counts as refused.
    fn accepts_handshake(&self) -> bool;
}

struct ConnectionInjector<C> {
    mailboxes: Arc<Mailboxes<C>>,
    shared: Arc<Shared>,
    /// The next worker's number.
    next: AtomicUsize,
}

impl<C: Send> InjectConnection for ConnectionInjector<C> {
    fn inject(&self, socket: OwnedFd, info: ListenerInfo, client: BridgedPeer) -> bool {
        let Some(info) = self.shared.admit(info) else { return false };
        let worker = self.next.fetch_add(1, Ordering::Relaxed) % self.mailboxes.local_index();
        let stream = TcpStream::from_std(socket.into());
        let message = WorkerMessage::Adopt(stream, info, Some(Box::new(client)));
        self.mailboxes.send(worker, &mut vec![message], MESSAGE_OVERHEAD);
        true
    }

    fn accepts_handshake(&self) -> bool {
        let shed = self.shared.should_shed(OverloadLevel::Handshakes);
        if shed {
            self.shared.counters.rejected.fetch_add(1, Ordering::Relaxed);
        }
        !shed
    }
}

/// The running workers.
#[derive(Debug)]
pub struct Driver<C: Send + 'static> {
    threads: Vec<JoinHandle<()>>,
    mailboxes: Arc<Mailboxes<C>>,
    shared: Arc<Shared>,
}

/// What the engine hands back to the broker of a tenant.
type TenantEvent = (TenantId, BrokerEvent);

impl Driver<TenantEvent> {
    /// Starts workers that serve the broker. They are compiled with this crate, for speed; a server may
    /// be compiled for size.
    ///
    /// # Errors
    ///
    /// See [`Driver::start`].
    pub fn serve(
        settings: Settings,
        mailboxes: (Polls, Arc<Mailboxes<TenantEvent>>),
        brokers: Vec<TenantDispatcher>,
        listeners: Vec<Listener>,
    ) -> io::Result<Self> {
        Self::start(settings, mailboxes, brokers, listeners)
    }
}

impl<C: Send + 'static> Driver<C> {
    /// Starts one worker for each desk; the first one also accepts.
    ///
    /// # Errors
    ///
    /// What the operating system says to a listener or a thread.
    pub fn start<R: BrokerApi<Completion = C>>(
        settings: Settings,
        (polls, mailboxes): (Polls, Arc<Mailboxes<C>>),
        brokers: Vec<R>,
        listeners: Vec<Listener>,
    ) -> io::Result<Self> {
        let shared = Shared::new(settings, brokers.len());
        let mut acceptor = Some(acceptor::Acceptor::new(listeners, mailboxes.local_index())?);
        let mut threads = Vec::new();
        for ((number, poll), broker) in (0_u16..).zip(polls.0).zip(brokers) {
            let worker = worker::Worker::new(
                number,
                poll,
                broker,
                mailboxes.clone(),
                shared.clone(),
                acceptor.take(),
            )?;
            let thread = std::thread::Builder::new()
                .name(format!("worker-{number}"))
                .spawn(move || worker.run())?;
            threads.push(thread);
        }
        Ok(Self { threads, mailboxes, shared })
    }

    /// Counters of all workers.
    pub fn counters(&self) -> Arc<Counters> {
        self.shared.counters.clone()
    }

    /// The way to the workers for connections that somebody else accepts.
    pub fn injector(&self) -> Arc<dyn InjectConnection> {
        let (mailboxes, shared) = (self.mailboxes.clone(), self.shared.clone());
        Arc::new(ConnectionInjector { mailboxes, shared, next: AtomicUsize::new(0) })
    }

    /// Stops accepting, says goodbye to every client and waits until the workers are through: two
    /// seconds at most.
    pub fn drain(self) {
        self.shared.draining.store(true, Ordering::Release);
        self.mailboxes.wake_all();
        for thread in self.threads {
            if thread.join().is_err() {
                tracing::error!("a worker ended by a panic");
            }
        }
    }
}
