//! Everything that belongs to one kernel: the tenants, authentication, the services and the
//! components of the admin API. A single node opens it once, and a cluster node whenever it becomes
//! the leader (ADR 67).
//!
//! All its tasks run on one runtime. A cluster node ends them by dropping that runtime.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use broker::{DefaultStream, KernelSlot, OptionsFactory, Protocols, TenantOptions, Tenants};
use broker_api::{Seed, ShardId, StreamDeclaration};
use driver::{InjectConnection, LocalClients, Settings, read_clocks};
use security::TenantName;
use service::{ServiceContext, ServiceRegistry};
use storage::Engine;
use tokio::runtime::Handle;

use super::{Server, StartError, random_bytes};
use crate::sys_topics;
use admin_http::{NodeServices, ServerStatus, Services};
use config::LoadedConfig;
use node::auth::AuthService;
use node::monitor::KernelSources;
use node::os::process;
use node::registry::services::RunningServices;
use node::reload::KernelTargets;

/// A recovered kernel.
pub(super) struct Kernel {
    engine: Arc<dyn Engine>,
    shard: ShardId,
    pub(super) auth: Arc<AuthService>,
    pub(super) tenants: Arc<Tenants>,
    registry: Arc<ServiceRegistry>,
}

impl Kernel {
    /// Starts authentication, recovers the tenants from an engine and passes them to the workers.
    /// Blocks.
    pub(super) fn recover(
        server: &Server<'_>,
        slot: &KernelSlot,
        shard: ShardId,
        settings: &Settings,
        engine: Arc<dyn Engine>,
    ) -> Result<Self, StartError> {
        let config = &server.loaded.config;
        let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        #[cfg(feature = "standard")]
        server.state.secrets.prepare(&*engine, shard)?;
        let secret = broker::node_secret(&*engine, random_bytes()?)?;
        let accounts = server.trusted_accounts.clone();
        let auth = AuthService::start(
            cores,
            secret,
            &config.security,
            &config.auth,
            accounts,
            &server.state,
        )?;

        let registry = Arc::<ServiceRegistry>::default();
        let seed = Seed(random_bytes()?);
        let factory = options(
            seed,
            auth.clone(),
            registry.clone(),
            settings.clone(),
            server.state.read_memory.clone(),
            server.loaded,
            server.validated.streams.clone(),
        );
        let tenants = slot.open(engine.clone(), config.security.port_tenants.0.clone(), factory)?;

        server.trusted_accounts.add_kernel(&tenants);
        // Shard 0 has the users, so it stores the password hashes that replace imported ones.
        if shard == ShardId::META {
            auth.store_hashes_in(tenants.first());
        }
        Ok(Self { engine, shard, auth, tenants, registry })
    }

    /// Starts the services on a runtime. The local clients must have their dispatcher.
    pub(super) fn start_services(
        &self,
        server: &Server<'_>,
        local_clients: &Arc<LocalClients>,
        runtime: &Handle,
    ) -> Result<RunningServices, StartError> {
        let context =
            ServiceContext::new(local_clients.clone(), self.tenants.clone(), runtime.clone());
        let running =
            RunningServices::start(context.clone(), &server.loaded.config, &server.state)?;
        self.registry.start(context, running.callable());
        Ok(running)
    }

    /// Starts the uploader and, on shard 0 or a single node, the scheduled backups.
    #[cfg(feature = "standard")]
    fn start_object_storage(
        &self,
        server: &Server<'_>,
        services: &NodeServices,
        context: &ServiceContext,
    ) -> Result<(), StartError> {
        use node::cluster::backup;
        use node::registry::object_storage::start_uploader;

        let current = services.config.current();
        let cluster = server.status.cluster_source();
        let raft_id = cluster.as_ref().and_then(|cluster| cluster.node.raft_cluster_id());
        let stores = &server.state.object_storage;
        start_uploader(stores, &self.engine, self.shard.0, raft_id, &current.config, context)?;

        if self.shard == ShardId::META
            && let Some(source) = backup::source(cluster, &self.engine, stores)
        {
            let cluster_id = services.config.node().cluster_id.clone();
            let monitor = services.monitor.clone();
            backup::start_schedule(&current.config, stores, source, cluster_id, monitor, context);
        }
        Ok(())
    }

    /// Connects the kernel to the running node, makes it available to the HTTP handlers, and starts
    /// its background tasks. `tenants.first()` is the broker of the default tenant.
    pub(super) fn serve(
        &self,
        server: &Server<'_>,
        node: &Arc<NodeServices>,
        status: &Arc<ServerStatus>,
        local_clients: Arc<LocalClients>,
        running: RunningServices,
        workers: &Arc<dyn InjectConnection>,
    ) -> Result<(), StartError> {
        let config = &server.loaded.config;
        let context = running.context.clone();
        #[cfg(feature = "standard")]
        self.start_object_storage(server, node, &context)?;

        // Tell the tenants how much of the node's capacity they share, and monitor them.
        let tenants = self.tenants.clone();
        running.context.spawn(super::tenant_monitor::share_node(node.clone(), tenants.clone()));
        #[cfg(feature = "standard")]
        running.context.spawn(super::tenant_monitor::record_usage(tenants.clone()));
        node.monitor.watch_kernel(&tenants, &running);

        status.set_services(Services {
            node: node.clone(),
            broker: tenants.first().clone(),
            tenants,
            local_clients,
            auth: self.auth.clone(),
            #[cfg(feature = "standard")]
            backup_source: node::cluster::backup::source(
                status.cluster_source(),
                &self.engine,
                &server.state.object_storage,
            ),
            running,
            cluster_id: node.config.node().cluster_id.clone(),
        });

        admin_http::start_history(status, &node.config.current().config);
        #[cfg(feature = "standard")]
        self.registry.add(admin_http::system_service(status));
        self.tenants.first().set_quota(node.config.current().config.quota.quota());

        // Users, tenants and settings are managed only on the metadata shard.
        if self.shard == ShardId::META {
            server.state.imports.start(&context, node.config.node());
            server.trusted_accounts.create_tenants(&self.tenants);
            context.spawn(self.auth.clone().follow_password_file(self.tenants.clone()));
            let engine = self.engine.clone();
            let tenants = self.tenants.clone();
            node.config.set_kernel(Some(KernelTargets { engine, tenants }));
        }

        // Leaf links and the `$SYS` topics run only on the default tenant's home, which is the
        // shard that runs its services.
        if self.tenants.first().is_home() {
            node::leaf_links::connect(config, &context, &server.state, workers)?;
            let engine = self.engine.clone();
            let tenants = self.tenants.clone();
            node.monitor.set_kernel(Some(KernelSources { engine, tenants }));
            if let Some(interval) = config.clients.sys_interval() {
                context.spawn(sys_topics::publish(status.clone(), interval));
            }
        }
        Ok(())
    }
}

impl Drop for Kernel {
    fn drop(&mut self) {
        self.registry.stop();
    }
}

/// Returns the value of a key that limits the use of the disk. A size that the operator has not chosen
/// is reduced to a quarter of the disk, which leaves room for the WAL, merges and other data.
fn fit_to_disk(loaded: &LoadedConfig, key: &'static str, bytes: u64) -> u64 {
    match process::disk(&loaded.config.data_dir) {
        Some((_, size)) if size > 0 && !loaded.source(key).is_chosen() => bytes.min(size / 4),
        Some(_) | None => bytes,
    }
}

/// Returns the settings of the default stream.
fn default_stream(loaded: &LoadedConfig) -> DefaultStream {
    let keys = &loaded.config.default_stream;
    DefaultStream {
        partitions: keys.partitions,
        max_age_ms: keys.max_age.0.map(|span| span.0),
        max_bytes: keys
            .max_bytes
            .0
            .map(|size| fit_to_disk(loaded, "default_stream.max_bytes", size.0)),
        durability: keys.durability,
    }
}

/// Returns a function that builds the options of each tenant's broker.
fn options(
    seed: Seed,
    auth: Arc<AuthService>,
    services: Arc<ServiceRegistry>,
    settings: Settings,
    read_memory: Arc<storage::ReadMemory>,
    loaded: &LoadedConfig,
    streams: Vec<StreamDeclaration>,
) -> OptionsFactory {
    let config = &loaded.config;
    let default_stream = default_stream(loaded);
    let audit = config.audit.options();
    let quota = config.quota.quota();
    let shared_subscriptions = config.clients.shared_subscriptions();
    let retained = config.clients.retained_limits();
    let client_history = broker::ClientHistoryOptions {
        is_persistent: config.history.enabled && config.history.persist,
        max_age_ms: config.history.client_max_age.0,
    };
    let max_delayed_bytes = config
        .limits
        .max_delayed_bytes
        .0
        .map(|size| fit_to_disk(loaded, "limits.max_delayed_bytes", size.0));

    // The broker and the coordinators of each tenant get independent seeds.
    let seeds = AtomicU64::new(0);
    Box::new(move || {
        let next_seed = || seed.derive(seeds.fetch_add(1, Ordering::Relaxed));
        let Settings { protocols, node, budget, .. } = &settings;
        TenantOptions {
            node: node.clone(),
            seed: next_seed(),
            default_stream,
            streams: streams.clone(),
            protocols: Protocols(protocols.clone()),
            builtins: protocols.iter().flat_map(|protocol| protocol.builtins()).collect(),
            coordinators: protocols
                .iter()
                .flat_map(|protocol| protocol.coordinators(next_seed()))
                .chain(node::registry::coordinators())
                .collect(),
            authenticator: Some(auth.clone()),
            services: Some(services.clone()),
            audit,
            quota,
            max_delayed_bytes,
            client_history,
            shared_subscriptions,
            retained,
            tenant: TenantName::DEFAULT,
            budget: budget.clone(),
            read_memory: read_memory.clone(),
            now: read_clocks(),
            statistics_clock: Some(std::time::Instant::now),
        }
    })
}
