//! Starts the product's mailboxes, sources and edge sync on a kernel.
//!
//! The default tenant is a site, and the named tenant is its hub. They have different homes and a leaf
//! link between them, so every fault can hit either side.

use std::sync::Arc;
use std::time::Duration;

use broker::Tenants;
use broker_api::{SYNC_SERVICE, ShardId};
use bytes::Bytes;
use consensus::simulation::sleep;
use leafnode::{Dialed, LeafLinkEvent, LeafLinks, Leafnode, Login, RemoteOptions, SubjectRules};
use mirror::{Hub, Schedule, Site, SiteSettings, SourceService};
use model::filter::Filter;
use mq9::Mq9;
use mq9::agents::{AgentOptions, OpenedSecret, SecretCipher};
use service::{ServiceContext, ServiceRegistry};
use tokio::sync::mpsc::unbounded_channel;

use crate::network;
use crate::tasks::ServiceTasks;
use crate::world::{CLIENT_PORT, NODES, Port, Process, WorkerEvent, WorkerSenders};

/// The first token of the subjects that the site uploads.
pub(crate) const UPLOADED: &str = "sales";
/// The first token of the subjects that the site downloads.
pub(crate) const DOWNLOADED: &str = "prices";
/// A frame holds only a few messages, so that a backlog takes several.
const FRAME_BYTES: usize = 8 << 10;
/// Wall clocks step by hours, which must expire nothing.
const LONG_TIME: Duration = Duration::from_secs(30 * 24 * 3_600);

/// The services of a kernel. Dropping the value ends them.
pub(crate) struct Services {
    tasks: Arc<ServiceTasks>,
    registry: Arc<ServiceRegistry>,
    links: Arc<LeafLinks>,
}

impl Services {
    /// Starts the services if the run has some and the kernel is the home of a tenant.
    pub(crate) fn start(
        process: &Process,
        workers: &WorkerSenders,
        tenants: &Arc<Tenants>,
        registry: Arc<ServiceRegistry>,
    ) -> Option<Self> {
        let shard = tenants.shard();
        let is_site = shard == ShardId::DEFAULT_HOME;
        let is_home = is_site || process.world.tenant_home == Some(shard);
        if !process.world.has_services || !is_home {
            return None;
        }

        let tasks = ServiceTasks::start(process, workers);
        let context = ServiceContext::new(
            process.local_clients(shard),
            tenants.clone(),
            tasks.runtime.clone(),
        )
        .with_executor(tasks.clone());
        let links = Arc::<LeafLinks>::default();
        let services = Self { tasks, registry: registry.clone(), links: links.clone() };

        let process = process.clone();
        let workers = workers.clone();
        let tenants = tenants.clone();
        context.clone().spawn(async move {
            while !tenants.has_metadata() {
                sleep(Duration::from_millis(20)).await;
            }
            if is_site {
                start_site(&process, &context, &links).await;
                registry.start(context.clone(), vec![SourceService::start(context)]);
                keep_link(&process, &workers, &links).await;
            } else {
                let hub = Hub::new(context.clone(), FRAME_BYTES, None);
                context.spawn(hub.clone().load_all());
                registry.start(context.clone(), vec![hub, start_mailboxes(context)]);
            }
        });

        Some(services)
    }
}

impl Drop for Services {
    fn drop(&mut self) {
        self.registry.stop();
        self.links.reset();
        self.tasks.stop();
    }
}

fn filters_below(token: &str) -> Vec<Filter> {
    vec![Filter::nats(format!("{token}.>").as_bytes()).expect("the filter is valid")]
}

async fn start_site(process: &Process, context: &ServiceContext, links: &LeafLinks) {
    let settings = SiteSettings {
        name: "store".to_owned(),
        up: filters_below(UPLOADED),
        urgent: Vec::new(),
        down: filters_below(DOWNLOADED),
        replies: Vec::new(),
        schedule: Schedule::default(),
        live_first: false,
        bandwidth: None,
        upload_delay: Duration::ZERO,
        flush_interval: Duration::ZERO,
        buffer_bytes: 1 << 30,
        discard_new: false,
        is_managed: false,
    };

    // After a failed start, a server opens its kernel again.
    let site = loop {
        match Site::open(context, settings.clone(), FRAME_BYTES).await {
            Ok(site) => break site,
            Err(error) => process.world.note(format!("the site has failed to start: {error}")),
        }
        sleep(Duration::from_millis(500)).await;
    };
    links.watch(Box::new(move |event| site.on_link(matches!(event, LeafLinkEvent::Up(_)))));
}

/// Connects the site to a random node whenever it has no link.
async fn keep_link(process: &Process, workers: &WorkerSenders, links: &Arc<LeafLinks>) {
    let world = &process.world;
    let shared = SubjectRules::new(Some(&filters_below("shared")), &[]);
    let options = Arc::new(RemoteOptions {
        label: SYNC_SERVICE,
        imports: shared.clone(),
        exports: shared,
        isolate: true,
        ..RemoteOptions::default()
    });

    loop {
        sleep(world.millis(20..500)).await;
        let worker = world.choose_worker();
        let stream = world.next_id();
        let receiver = workers.clone();
        let deliver = move |data| receiver.send(worker, WorkerEvent::Received(stream, data));
        let port = Port::Client(leafnode::NAME, CLIENT_PORT);
        let Some(socket) =
            network::connect(world, Some(process), world.below(NODES), port, deliver)
        else {
            continue;
        };

        let (ended, mut end) = unbounded_channel();
        let dialed = Box::new(Dialed {
            options: options.clone(),
            login: Login::default(),
            greeting: Bytes::new(),
            is_websocket: false,
            on_end: Arc::new(move |end| drop(ended.send(end))),
        });
        workers.send(worker, WorkerEvent::Dialed(stream, socket, Leafnode(links.clone()), dialed));
        if end.recv().await.is_some_and(|end| end.was_up) {
            world.count("lost links of the site");
        }
    }
}

fn start_mailboxes(context: ServiceContext) -> Arc<Mq9> {
    let limits = mq9::mailbox::Limits {
        default_ttl: LONG_TIME,
        mailboxes_per_user: 10,
        bytes_per_user: 1 << 30,
        messages_per_mailbox: 10_000,
        bytes_per_mailbox: 1 << 30,
        groups_per_mailbox: 10,
        hold_timeout: LONG_TIME,
    };
    let no_agents = AgentOptions {
        heartbeat_timeout: LONG_TIME,
        max_agents: 0,
        max_agents_per_user: 0,
        max_tools: 0,
        max_tools_per_user: 0,
        max_tasks: 0,
        max_tasks_per_user: 0,
        max_calls_per_user: 0,
        result_retention: LONG_TIME,
        embedder: None,
        notifier: None,
        cipher: Arc::new(PlainText),
        metrics: Arc::default(),
    };
    Mq9::start(context, limits, no_agents)
}

/// The cipher of a server without a key.
#[derive(Debug)]
struct PlainText;

impl SecretCipher for PlainText {
    fn seal(&self, _: &str, secret: String) -> Result<String, String> {
        Ok(secret)
    }

    fn open(&self, _: &str, stored: &str) -> Result<OpenedSecret, String> {
        Ok(OpenedSecret { secret: stored.to_owned(), is_current: true })
    }
}
