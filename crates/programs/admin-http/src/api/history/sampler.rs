//! Reads the counters of all resources at an interval. It sends no broker request and writes nothing.
//!
//! Each source has a task of its own, so that a silent node or a slow disk delays only one of them.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use broker::{BacklogScope, ConsumerKey, TenantBroker};
use broker_api::ShardId;
use bytes::Bytes;
use config::Config;
use driver::ConnectionSnapshot;
use security::TenantName;
use tokio::task::yield_now;

use super::figures::{self, Kind, values};
use super::series::WINDOW_MS;
use super::{HistoryStore, Key, Measurement, persistence};
use crate::api::routes::connections::ConnectionScan;
use crate::api::routes::overview;
use crate::blocking::spawn_blocking;
use crate::metrics::totals;
use crate::{ServerStatus, Services};

/// The number of resources that are measured while a lock is held.
const PAGE: usize = 128;
/// A source rests for at least this multiple of the time that its last round has taken.
const REST_FACTOR: u32 = 20;
/// The age at which a request measures the server and its nodes anew, so that an open page is current.
const FRESH_MS: u64 = 2_000;

#[derive(Clone, Copy, Debug)]
enum Source {
    /// The server and its nodes.
    Totals,
    Connections,
    /// Streams, queues and sites.
    Resources,
    Consumers,
}

/// Starts to measure a kernel whose services are set, to collect alarms, and to record its history
/// unless that is disabled.
pub fn start_history(status: &Arc<ServerStatus>, config: &Config) {
    let Some(services) = status.services() else { return };
    services.running.context.spawn(estimate_queues(services.tenants.homes()));
    let persists = config.history.enabled && config.history.persist;
    crate::alarms::start_collector(status, persists);
    let rows = crate::history_table::open(&services.tenants, persistence::SAMPLES_ROW, persists);
    if !config.history.enabled {
        return;
    }

    let mut store =
        HistoryStore::new(&config.history, &services.budget, &figures::protocols(services));
    if persists {
        persistence::restore(&mut store, rows, service::now_ms());
    }
    status.history.get_or_init(|| store);
    if persists {
        let has_tier = config.has_tier();
        services.running.context.spawn(persistence::save_regularly(status.clone(), has_tier));
    }

    let mut sources = vec![Source::Resources, Source::Consumers];
    // Shard 0 knows the connections and the figures of all nodes.
    if services.tenants.shard() == ShardId::META {
        sources.extend([Source::Totals, Source::Connections]);
    }
    for source in sources {
        services.running.context.spawn(sample_regularly(status.clone(), source));
    }
}

/// Estimates the sizes of the restored queues one by one, because a kernel that closes waits for one.
async fn estimate_queues(brokers: Vec<Arc<TenantBroker>>) {
    for broker in brokers {
        for name in broker.unmeasured_queues() {
            let broker = broker.clone();
            drop(spawn_blocking(move || broker.estimate_queue(&name)).await);
        }
    }
}

async fn sample_regularly(status: Arc<ServerStatus>, source: Source) {
    let Some((services, store)) = status.services().zip(status.history.get()) else { return };
    let interval = Duration::from_millis(store.retention.interval_ms);
    let longest = Duration::from_millis(store.retention.coarse_ms());

    let mut rest = interval;
    loop {
        tokio::time::sleep(rest).await;
        let began = Instant::now();
        match source {
            Source::Totals => sample_totals(&status, services, store).await,
            Source::Connections => sample_connections(services, store).await,
            Source::Resources => sample_resources(services, store).await,
            Source::Consumers => sample_consumers(&status, services, store).await,
        }
        rest = (began.elapsed() * REST_FACTOR).clamp(interval, longest);
    }
}

/// Measures the server and its nodes, unless that has just been done.
pub(in crate::api) async fn sample_totals(
    status: &ServerStatus,
    services: &Services,
    store: &HistoryStore,
) {
    let mut last_ms = store.totals_ms.lock().await;
    let now_ms = store.now_ms();
    let fresh_ms = FRESH_MS.min(store.retention.interval_ms);
    if last_ms.is_some_and(|last_ms| now_ms - last_ms < fresh_ms) {
        return;
    }

    let totals = totals::current(status, services).await;
    *last_ms = Some(store.now_ms());
    let published = totals.of_clients("published_messages_total");
    if store.published.swap(published, Ordering::Relaxed) != published {
        store.has_activity.store(true, Ordering::Relaxed);
    }

    let of_server = figures::server_values(services, &overview::view(status, services, &totals));
    store.record(Kind::Server, now_ms, [Measurement::new(Key::new(&[]), of_server)]);

    let nodes = totals.nodes.iter().filter_map(|(name, answer)| {
        let of_node = values(figures::NODE, &answer.as_ref().ok()?.metrics);
        Some(Measurement::new(Key::new(&[name.as_bytes()]), of_node))
    });
    store.record(Kind::Node, now_ms, nodes);
    // The history of a node matters most when the node is down.
    store.forget(Kind::Node, now_ms.saturating_sub(WINDOW_MS));
}

async fn sample_connections(services: &Services, store: &HistoryStore) {
    let began_ms = store.now_ms();
    let mut scan = ConnectionScan::all(services);
    let measure = |snapshot: &ConnectionSnapshot| {
        Measurement::new(Key::of_connection(snapshot.conn), values(figures::CONNECTION, snapshot))
    };
    while let Some(page) = scan.next().await {
        store.record(Kind::Connection, store.now_ms(), page.iter().map(measure));
    }
    // A connection is also missing while its node does not answer.
    store.forget(Kind::Connection, began_ms.saturating_sub(store.retention.coarse_ms()));
}

async fn sample_resources(services: &Services, store: &HistoryStore) {
    let began_ms = store.now_ms();
    let mut has_all_streams = true;
    for broker in services.tenants.homes() {
        has_all_streams &= sample_streams(&broker, store).await;
        sample_queues(&broker, store).await;
    }

    let replication = &services.running.replication;
    // Of two sites with the same name, the first one is recorded, which `/sites/{name}` also shows.
    let own_site = replication.own_site().map(|site| (TenantName::DEFAULT, site));
    let sites = own_site.into_iter().chain(replication.hub.loaded_sites());
    let measured = sites.filter_map(|(tenant, site)| {
        let tenant_id = services.tenants.broker(&tenant)?.tenant_id();
        let key = Key::in_tenant(tenant_id, site.name.as_bytes());
        Some(Measurement::new(key, values(figures::SITE, &site)))
    });
    store.record(Kind::Site, store.now_ms(), measured);

    store.forget(Kind::Queue, began_ms);
    store.forget(Kind::Site, began_ms);
    if has_all_streams {
        store.forget(Kind::Stream, began_ms);
    }
}

/// Returns `false` if a stream was not measured, because the shard of a partition has not reported.
async fn sample_streams(broker: &TenantBroker, store: &HistoryStore) -> bool {
    let mut is_complete = true;
    let mut after = Some(Bytes::new());
    while let Some(from) = after {
        let page = broker.stream_samples(&from, PAGE);
        after = page.get(PAGE - 1).map(|last| last.name.clone());
        is_complete &= page.iter().all(|stream| stream.partitions.is_some());
        let measured = page.into_iter().filter_map(|stream| {
            let key = Key::in_tenant(broker.tenant_id(), &stream.name);
            let values = values(figures::STREAM, &stream.partitions?);
            Some(Measurement { key, id: stream.id, values })
        });
        store.record(Kind::Stream, store.now_ms(), measured);
        yield_now().await;
    }
    is_complete
}

async fn sample_queues(broker: &TenantBroker, store: &HistoryStore) {
    let mut after = Some(Bytes::new());
    while let Some(from) = after {
        let page = broker.queue_samples(&from, PAGE);
        after = page.get(PAGE - 1).map(|last| last.summary.status.declaration.name.clone());
        let measured = page.into_iter().map(|queue| Measurement {
            key: Key::in_tenant(broker.tenant_id(), &queue.summary.status.declaration.name),
            id: queue.id,
            values: values(figures::QUEUE, &queue.summary),
        });
        store.record(Kind::Queue, store.now_ms(), measured);
        yield_now().await;
    }
}

async fn sample_consumers(status: &Arc<ServerStatus>, services: &Services, store: &HistoryStore) {
    let began_ms = store.now_ms();
    let mut is_complete = true;
    for broker in services.tenants.homes() {
        let status = status.clone();
        // Counting can wait for the disk and for other shards. A kernel that closes waits for one tenant.
        let sampled = spawn_blocking(move || {
            let Some(store) = status.history.get() else { return false };
            sample_sessions(&broker, store);
            sample_groups(&broker, store)
        });
        is_complete &= sampled.await.unwrap_or(false);
    }

    store.forget(Kind::Session, began_ms);
    // A consumer that is missing from an incomplete round can still exist.
    let grace_ms = if is_complete { 0 } else { WINDOW_MS };
    store.forget(Kind::Consumer, began_ms.saturating_sub(grace_ms));
}

/// Measures the groups and the shared consumers. Returns `false` if some are missing.
fn sample_groups(broker: &TenantBroker, store: &HistoryStore) -> bool {
    let mut measurements = Vec::new();
    let is_complete = broker.backlogs(BacklogScope::default(), &mut |backlog| {
        if let (Kind::Consumer, key) = Key::of_consumer(broker.tenant_id(), &backlog.key) {
            let is_group = backlog.key.partition.is_none();
            measurements
                .push((is_group, Measurement::new(key, values(figures::CONSUMER, &backlog))));
        }
        ControlFlow::Continue(())
    });

    let now_ms = store.now_ms();
    // A group is a sum, which would seem to fall if a part of it were missing.
    for (is_group, measured) in measurements {
        if is_complete || !is_group {
            store.record(Kind::Consumer, now_ms, [measured]);
        }
    }
    is_complete
}

/// Measures the sessions, oldest first, as far as there is room for them.
fn sample_sessions(broker: &TenantBroker, store: &HistoryStore) {
    let kind = Some(ConsumerKey::SESSION);
    let scope = BacklogScope { has_sessions: true, kind, ..BacklogScope::default() };
    broker.backlogs(scope, &mut |backlog| {
        let (kind, key) = Key::of_consumer(broker.tenant_id(), &backlog.key);
        let measured = Measurement::new(key, values(figures::SESSION, &backlog));
        match store.record(kind, store.now_ms(), [measured]) {
            true => ControlFlow::Continue(()),
            false => ControlFlow::Break(()),
        }
    });
}
