//! A single node that runs on the thread of a test.

use std::cell::RefCell;
use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use broker::{Change, DefaultStream, KernelSlot, Protocols, TenantOptions, Tenants};
use broker_api::{Durability, Node, Now, Peer, Protocol, Seed, Session, ShardId};
use driver::{
    BridgedPeer, ConnectionLimits, ListenerInfo, LocalClient, LocalClients, Outgoing, Settings,
    SteppedWorker, read_clocks,
};
use security::{Credential, Identity, TenantName, User};
use service::{Service, ServiceContext, ServiceRegistry};
use storage::Engine;
use storage::memory::MemoryEngine;

use crate::clock::unix_ms;
use crate::connection::Connection;
use crate::engine::FaultyEngine;
use crate::scheduler::{Actor, Tasks, register, run_until_idle};
use crate::users::{PASSWORD, TestAuthenticator};

/// The settings of a [`TestServer`].
#[derive(Clone)]
pub struct Options {
    /// The protocols that clients can use.
    pub protocols: Arc<[Box<dyn Protocol>]>,
    /// The identity and the limits of the server.
    pub node: Node,
    /// Whether clients must authenticate.
    pub requires_auth: bool,
    /// Changes the options of each tenant's broker.
    pub configure: fn(&mut TenantOptions),
}

model::opaque_debug!(Options, node);

impl Options {
    /// Returns the default settings. Servers that are linked need different names.
    pub fn new(name: &str, protocols: Vec<Box<dyn Protocol>>) -> Self {
        let cluster_id = format!("{name:A<22}");
        let node = Node { name: name.to_owned(), cluster_id, ..Node::default() };
        Self { protocols: protocols.into(), node, requires_auth: false, configure: |_| {} }
    }
}

/// A server with one worker and the memory engine. It starts without services.
pub struct TestServer {
    /// The settings. A restart applies any changes.
    pub options: Options,
    data: Arc<dyn Engine>,
    engine: Arc<FaultyEngine>,
    tenants: Arc<Tenants>,
    services: Arc<ServiceRegistry>,
    context: ServiceContext,
    worker: Rc<RefCell<SteppedWorker>>,
    _service_tasks: Rc<Tasks>,
    /// Keeps the timers and tasks of the test between its calls of [`crate::block_on`].
    _test_tasks: Rc<Tasks>,
}

model::opaque_debug!(TestServer, options);

impl TestServer {
    /// Starts a server with the default settings.
    pub fn new(protocols: Vec<Box<dyn Protocol>>) -> Self {
        Self::start(Options::new("test", protocols))
    }

    /// Starts a server without data.
    pub fn start(options: Options) -> Self {
        Self::open(options, Arc::new(MemoryEngine::with_clock(unix_ms)))
    }

    /// Starts a server on an engine that completes each write on the calling thread.
    pub fn open(options: Options, data: Arc<dyn Engine>) -> Self {
        // This comes first, because it switches the thread to virtual time.
        let test_tasks = Tasks::of_test();
        let settings = driver_settings(&options);
        let (polls, queues) = driver::worker_queues(1).expect("file descriptors are available");
        let slot = KernelSlot::new(queues.clone(), 1, ShardId::META);

        let engine = Arc::new(FaultyEngine::new(data.clone()));
        let services = Arc::<ServiceRegistry>::default();
        let factory = tenant_options(settings.clone(), services.clone(), options.configure);
        let tenants = slot.open(engine.clone(), Vec::new(), factory).expect("the brokers open");

        let clients = LocalClients::new(&slot, queues.clone());
        let worker = SteppedWorker::new(settings, (polls, queues), slot.dispatcher(0));
        let worker = register(RefCell::new(worker));

        let tasks = Tasks::start();
        let context = ServiceContext::new(clients.clone(), tenants.clone(), tasks.handle().clone());
        context.spawn(async move { clients.run().await });
        services.start(context.clone(), Vec::new());

        run_until_idle();
        Self {
            options,
            data,
            engine,
            tenants,
            services,
            context,
            worker,
            _service_tasks: tasks,
            _test_tasks: test_tasks,
        }
    }

    /// Like [`Self::crash_and_restart`], but the broker first stores what it has buffered.
    #[must_use]
    pub fn restart(self) -> Self {
        self.engine.release_writes();
        self.tenants.flush(read_clocks());
        self.crash_and_restart()
    }

    /// Ends all connections and tasks at once, and starts a server on the writes that have
    /// completed. The test must start its services again.
    #[must_use]
    pub fn crash_and_restart(self) -> Self {
        let _test_tasks = Tasks::of_test();
        let options = self.options.clone();
        let data = self.data.clone();

        drop(self);
        Self::open(options, data)
    }

    /// Returns the engine, whose writes can be held or failed.
    pub fn engine(&self) -> &FaultyEngine {
        &self.engine
    }

    /// Returns the brokers of all tenants.
    pub fn tenants(&self) -> &Arc<Tenants> {
        &self.tenants
    }

    /// Returns the context with which services start.
    pub fn context(&self) -> ServiceContext {
        self.context.clone()
    }

    /// Lets sessions call a service.
    pub fn add_service(&self, service: Arc<dyn Service>) {
        self.services.add(service);
        run_until_idle();
    }

    /// Creates a tenant.
    pub fn create_tenant(&self, name: &str) {
        self.tenants.create(name).expect("the tenant is new");
        run_until_idle();
    }

    /// Creates or replaces a user with [`PASSWORD`] and grants like `allow all subject **`.
    pub fn put_user(&self, tenant: &str, name: &str, grants: &[&str]) -> Identity {
        self.change_policy(Change::PutUser(User {
            tenant: tenant.into(),
            grants: grants.iter().map(|grant| grant.parse().expect(grant)).collect(),
            credentials: vec![Credential::token("", PASSWORD.as_bytes(), None)],
            ..User::new(name)
        }));
        Identity { tenant: tenant.into(), ..Identity::builtin(name) }
    }

    /// Changes a user, a role, a quota or a ban.
    pub fn change_policy(&self, change: Change) {
        self.tenants.first().change_policy(change, "test", unix_ms()).expect("the change is valid");
        run_until_idle();
    }

    /// Connects a local client that can use every resource of a tenant.
    pub fn client(&self, tenant: &str) -> LocalClient {
        self.context.connect_privileged(&tenant.into(), "test").expect("the tenant exists")
    }

    /// Connects to the protocol with this name.
    pub fn connect(&self, protocol: &str) -> Connection {
        self.open_connection(protocol, None)
    }

    /// Starts the session of a connection that the server has made itself, and returns the other end.
    pub fn dial(
        &self,
        protocol: &str,
        identity: Identity,
        open: impl Fn(Now, Peer) -> Box<dyn Session> + Send + Sync + 'static,
    ) -> Connection {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
        let peer = BridgedPeer {
            remote: address,
            local: address,
            certificate: None,
            first_stream_prefix: None,
            outgoing: Some(Outgoing { identity, is_encrypted: false, open: Arc::new(open) }),
        };
        self.open_connection(protocol, Some(peer))
    }

    fn open_connection(&self, name: &str, bridged: Option<BridgedPeer>) -> Connection {
        let protocol = self.options.protocols.iter().position(|known| known.name() == name);
        let info = ListenerInfo {
            protocol: protocol.expect("the server has the protocol"),
            requires_auth: self.options.requires_auth,
            ..ListenerInfo::default()
        };
        let network = self.worker.borrow().memory_network();
        Connection::open(network, info, bridged)
    }
}

impl Drop for TestServer {
    fn drop(&mut self) {
        // As in a crash, nothing that is dropped afterwards can store anything.
        self.engine.close();
        self.services.stop();
    }
}

impl Actor for RefCell<SteppedWorker> {
    fn run(&self) {
        self.borrow_mut().step();
    }

    fn has_work(&self) -> bool {
        self.borrow().has_work()
    }
}

fn driver_settings(options: &Options) -> Settings {
    let limits = ConnectionLimits {
        max_connections: 10_000.into(),
        max_pending_bytes: (64_usize << 20).into(),
        slow_consumer_bytes: (64_usize << 20).into(),
        max_inflight_requests: 4_096.into(),
        ..ConnectionLimits::default()
    };
    Settings {
        protocols: options.protocols.clone(),
        node: options.node.clone().into(),
        budget: Arc::default(),
        purge_memory: || {},
        limits: Arc::new(limits),
        port_connections: Arc::default(),
        tls: None,
        tracer: None,
        trusted_proxies: Arc::default(),
        stalled_max: driver::STALLED_MAX,
        remote_login: false,
        websocket: Arc::default(),
        topics: Vec::new(),
    }
}

fn tenant_options(
    settings: Settings,
    services: Arc<ServiceRegistry>,
    configure: fn(&mut TenantOptions),
) -> broker::OptionsFactory {
    Box::new(move || {
        let seed = unique_seed();
        let protocols = &settings.protocols;
        let mut options = TenantOptions {
            node: settings.node.clone(),
            seed,
            default_stream: DefaultStream {
                partitions: 1,
                max_age_ms: None,
                max_bytes: None,
                durability: Durability::Durable,
            },
            streams: Vec::new(),
            builtins: protocols.iter().flat_map(|protocol| protocol.builtins()).collect(),
            coordinators: protocols.iter().flat_map(|it| it.coordinators(seed.derive(1))).collect(),
            protocols: Protocols(protocols.clone()),
            authenticator: Some(Arc::new(TestAuthenticator)),
            services: Some(services.clone()),
            quota: <_>::default(),
            tenant: TenantName::DEFAULT,
            audit: <_>::default(),
            retained: <_>::default(),
            max_delayed_bytes: None,
            client_history: broker::ClientHistoryOptions::default(),
            statistics_clock: None,
            shared_subscriptions: <_>::default(),
            budget: settings.budget.clone(),
            read_memory: Arc::default(),
            now: read_clocks(),
        };
        configure(&mut options);
        options
    })
}

/// Returns a new seed, so that no two brokers generate the same ids.
fn unique_seed() -> Seed {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    let mut seed = [0; 32];
    seed[..8].copy_from_slice(&NEXT.fetch_add(1, Ordering::Relaxed).to_le_bytes());
    Seed(seed)
}
