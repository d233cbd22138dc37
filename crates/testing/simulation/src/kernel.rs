//! Opens a kernel for each epoch of a node, and closes it some time after the epoch has ended.

use std::sync::Arc;
use std::time::Duration;

use broker::{
    DefaultStream, KernelSlot, OpenError, Protocols, TenantError, TenantOptions, Tenants,
};
use broker_api::{BucketSupport, Durability, Node, Protocol, Seed, ShardId};
use consensus::Leadership;
use consensus::simulation::sleep;
use driver::{ExternalWorkers, Quorum};
use security::TenantName;
use service::ServiceRegistry;
use shard_client::{HandoverAction, HandoverStep};
use storage::Engine;
use tokio::sync::mpsc::unbounded_channel;

use crate::blocking::{self, TurnTakingEngine};
use crate::clock::{self, timeout, wait_until};
use crate::services::Services;
use crate::staging::StreamChoice;
use crate::world::{CLIENT_PORT, PlantedFault, Process, WorkerEvent, WorkerSenders, World};
use crate::{observer, tier};

const TENANT: &str = "acme";

pub(crate) fn protocols() -> Arc<[Box<dyn Protocol>]> {
    Arc::new([
        Box::<mqtt::Mqtt>::default() as Box<dyn Protocol>,
        Box::new(kafka::Kafka),
        Box::<nats::Nats>::default(),
        Box::new(amqp::Amqp),
        Box::new(leafnode::Leafnode(Arc::default())),
    ])
}

pub(crate) fn settings(world: &World) -> Node {
    let topology = world.topology.clone();
    let bucket_support = match world.stream_choice() {
        Some(StreamChoice::All) => BucketSupport::Forced,
        Some(StreamChoice::Switched) => BucketSupport::Optional,
        None => BucketSupport::Unavailable,
    };
    Node { cluster_id: "simulation".to_owned(), topology, bucket_support, ..Node::default() }
}

pub(crate) fn random_seed(world: &World) -> Seed {
    let mut seed = [0; 32];
    seed[..8].copy_from_slice(&world.random().to_le_bytes());
    Seed(seed)
}

fn options(seed: Seed, node: Node, services: Arc<ServiceRegistry>) -> TenantOptions {
    let protocols = protocols();
    TenantOptions {
        node: node.into(),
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
        protocols: Protocols(protocols),
        authenticator: None,
        services: Some(services),
        quota: <_>::default(),
        tenant: TenantName::DEFAULT,
        audit: <_>::default(),
        retained: <_>::default(),
        max_delayed_bytes: None,
        client_history: broker::ClientHistoryOptions::default(),
        statistics_clock: None,
        shared_subscriptions: <_>::default(),
        budget: Arc::default(),
        read_memory: Arc::default(),
        now: clock::now(),
    }
}

fn quorum_of(leadership: Leadership) -> Quorum {
    let observer = leadership.clone();
    Quorum {
        confirm: Arc::new(move |done| leadership.confirm(done)),
        is_present: Arc::new(move || observer.has_quorum()),
    }
}

pub(crate) async fn supervise(
    process: Process,
    shard: ShardId,
    cluster_node: cluster::Node,
    slot: Arc<KernelSlot>,
    workers: WorkerSenders,
) {
    let world = &process.world;
    let node = process.node;
    // As in the server, a data shard gets no kernel while the cluster can still abandon it.
    let is_active = |view: &Arc<cluster::ClusterView>| {
        shard == ShardId::META || view.shard(shard.0).is_some_and(|it| it.is_active)
    };
    cluster_node.view().wait_for(is_active).await.map(drop).expect("the node has the sender");

    let mut epochs = cluster_node.shard_leadership(shard.0);
    let announce = |leadership: Option<Leadership>| {
        let epoch = leadership.as_ref().map(Leadership::epoch);
        world.note(format!("node {node} has the kernel {epoch:?} of {shard:?}"));
        process.replica(shard, |replica| replica.epoch = epoch);
        observer::publish_topology(world);
        for worker in 0..world.workers {
            workers.send(worker, WorkerEvent::Epoch(shard, leadership.clone()));
        }
        ExternalWorkers::set_quorum(&process.local_clients(shard), leadership.map(quorum_of));
    };
    loop {
        let Ok(Some(leadership)) = epochs.wait_for(Option::is_some).await.map(|it| it.clone())
        else {
            return;
        };
        let epoch = Some(leadership.epoch());

        // As in the server, a transfer waits for a kernel that is being opened, and none is opened
        // once it has begun. A planted fault needs leaders that are replaced during their work.
        let mut notice = world.planted.is_none().then(|| leadership.watch_handover());
        let has_transfer_begun = notice.as_ref().is_some_and(|notice| *notice.borrow());
        if has_transfer_begun {
            drop((notice, leadership));
            let _ = epochs.wait_for(|it| it.as_ref().map(Leadership::epoch) != epoch).await;
            continue;
        }

        let registry = Arc::<ServiceRegistry>::default();
        let tenants = match open(&process, &slot, leadership.engine(), registry.clone()).await {
            Ok(tenants) => {
                world.state().shards[shard].kernels += 1;
                announce(Some(leadership.clone()));
                tenants
            }
            Err(OpenError::Storage(error)) => {
                world.note(format!("node {node} failed to open its kernel: {error}"));
                sleep(world.millis(100..200)).await;
                process.enter();
                slot.close();
                release(&process, &slot).await;
                continue;
            }
            Err(error) => return world.fail(format!("node {node} cannot open a kernel: {error}")),
        };
        let services = Services::start(&process, &workers, &tenants, registry);
        tier::start_uploader(&process, shard, leadership.engine());

        if let Some(notice) = &mut notice {
            let is_handover = tokio::select! {
                biased;
                _ = epochs.wait_for(|it| it.as_ref().map(Leadership::epoch) != epoch) => false,
                due = notice.wait_for(|is_due| *is_due) => due.is_ok(),
            };
            if is_handover {
                finish_work(&process, &workers, &leadership, tenants.clone()).await;
            }
        }
        drop((notice, tenants, leadership));
        let _ = epochs.wait_for(|it| it.as_ref().map(Leadership::epoch) != epoch).await;
        if world.planted == Some(PlantedFault::IgnoredEpochEnd) {
            return;
        }
        // No guarantee may depend on how soon the server notices the end of an epoch.
        process.wait_while_paused().await;
        sleep(world.millis(0..world.choose(&[5, 5, 200, 2_500]))).await;
        process.enter();
        slot.close();
        announce(None);
        drop(services);
        release(&process, &slot).await;
    }
}

/// Performs the actions of a planned handover.
async fn finish_work(
    process: &Process,
    workers: &WorkerSenders,
    leadership: &Leadership,
    tenants: Arc<Tenants>,
) {
    let mut is_complete = false;
    for action in HandoverAction::SEQUENCE {
        match action {
            HandoverAction::Call(call) => call(&tenants, process.enter()),
            HandoverAction::CallBlocking(call) => {
                let tenants = tenants.clone();
                let now = process.enter();
                blocking::run(process, &*leadership.engine(), move || call(&tenants, now)).await;
            }
            HandoverAction::Exchange(step) => {
                is_complete = perform(process, workers, tenants.shard(), step).await;
            }
        }
    }
    if is_complete {
        process.world.count("complete handovers");
    }
}

/// Returns `true` if all workers have completed the step in time.
async fn perform(
    process: &Process,
    workers: &WorkerSenders,
    shard: ShardId,
    step: HandoverStep,
) -> bool {
    process.wait_while_paused().await;
    let (done, mut all_done) = unbounded_channel();
    for worker in 0..process.world.workers {
        workers.send(worker, WorkerEvent::Handover(shard, step, done.clone()));
    }
    drop(done);
    let is_complete = timeout(HandoverAction::EXCHANGE_TIMEOUT, all_done.recv()).await.is_some();
    process.wait_while_paused().await;
    is_complete
}

async fn release(process: &Process, slot: &KernelSlot) {
    let is_released = || {
        process.enter();
        slot.release()
    };
    if !wait_until(Duration::from_secs(20), is_released).await {
        process.world.fail(format!("the closed kernel of node {} stays in use", process.node));
    }
}

async fn open(
    process: &Process,
    slot: &Arc<KernelSlot>,
    engine: Arc<dyn Engine>,
    services: Arc<ServiceRegistry>,
) -> Result<Arc<Tenants>, OpenError> {
    let world = &process.world;
    let seed = random_seed(world);
    let node = settings(world);
    let home = world.tenant_home;
    let slot = slot.clone();
    let turn_taking = TurnTakingEngine::start(process, slot.shard(), engine.clone());

    let open = move || {
        let ports = Vec::from_iter(home.map(|_| (CLIENT_PORT, TENANT.into())));
        let options = Box::new(move || options(seed, node.clone(), services.clone()));
        let tenants = slot.open(Arc::new(turn_taking), ports, options)?;
        create_tenant(&tenants, home).map(|()| tenants)
    };
    blocking::run(process, &*engine, open).await
}

/// Creates the clients' tenant on shard 0, if they have one of their own and it does not exist.
fn create_tenant(tenants: &Tenants, home: Option<ShardId>) -> Result<(), OpenError> {
    let Some(home) = home else { return Ok(()) };
    if tenants.shard() != ShardId::META {
        return Ok(());
    }

    match tenants.create_on(TENANT, home) {
        Ok(()) | Err(TenantError::Exists(_)) => Ok(()),
        Err(TenantError::Open(error)) => Err(error),
        Err(error) => panic!("failed to create the tenant: {error}"),
    }
}
