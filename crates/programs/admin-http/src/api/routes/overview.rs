//! `/overview`: the load and health of the server, and the traffic of each protocol.

use std::sync::Arc;

use admin_api::{NodeCounters, NodeOverview, Overview, ProtocolTraffic};
use driver::read_clocks;
use storage::Health;

use super::prelude::*;
use super::storage::health_name;
use crate::metrics::Recording;
use crate::metrics::nodes::{LOCAL_PROTOCOL, NodeMetrics};
use crate::metrics::totals::{self, Totals};
use crate::{ServerStatus, Services};
use admin_api::AlarmKind;
use node::registry::protocols::{OF_QUEUES, public_name, serves_clients};

// The metrics that count the messages which clients have received, by their source.
const FROM_LIVE: &[&str] = &["deliveries_live_total"];
const FROM_STREAMS: &[&str] = &["deliveries_from_streams_total", "read_records_total"];
const FROM_QUEUES: &[&str] =
    &["deliveries_from_queues_total", "pulled_total", "pulls_manual_ack_total"];

define_routes!(show);

fn traffic(services: &Services, protocol: &str, totals: &Totals) -> ProtocolTraffic {
    let all = services.protocols.iter().copied().chain([LOCAL_PROTOCOL]);
    let listeners: Vec<_> = all.filter(|listener| public_name(listener) == protocol).collect();
    let read = |name| listeners.iter().map(|one| totals.of_protocol(name, one)).sum::<u64>();
    ProtocolTraffic {
        protocol: protocol.to_owned(),
        connections: read("connections"),
        received_bytes: read("received_bytes_total"),
        sent_bytes: read("sent_bytes_total"),
        published: read("published_messages_total"),
        to_streams: read("published_to_streams_total"),
        to_queues: read("published_to_queues_total"),
        from_live: FROM_LIVE.iter().copied().map(read).sum(),
        from_streams: FROM_STREAMS.iter().copied().map(read).sum(),
        from_queues: FROM_QUEUES.iter().copied().map(read).sum(),
    }
}

/// Returns the kinds of the active alarms.
fn alarms(metrics: &Recording) -> Vec<String> {
    let kinds = AlarmKind::ALL.iter().map(|kind| kind.name());
    kinds.filter(|name| metrics.count("alarm", &[("alarm", name)]) > 0).map(str::to_owned).collect()
}

/// Returns the worst state of the storage of any node.
fn storage_health(metrics: &Recording) -> Health {
    match (metrics.value("storage_poisoned"), metrics.value("storage_full")) {
        (0, 0) => Health::Good,
        (0, _) => Health::Full,
        (_, _) => Health::Poisoned,
    }
}

fn node_counters(metrics: &Recording) -> NodeCounters {
    let of_queue_protocol = |name| metrics.count(name, &[("protocol", OF_QUEUES)]);
    NodeCounters {
        queue_connections_opened: of_queue_protocol("connections_accepted_total"),
        queue_connections_closed: of_queue_protocol("connections_closed_total"),
        channels_opened: metrics.value("channels_opened_total"),
        channels_closed: metrics.value("channels_closed_total"),
        queues_declared: metrics.value("queues_declared_total"),
        queues_created: metrics.value("queues_created_total"),
        queues_deleted: metrics.value("queues_deleted_total"),
        log_writes: metrics.value("storage_commits_total"),
        log_written_bytes: metrics.value("storage_written_bytes_total"),
        log_syncs: metrics.value("storage_syncs_total"),
    }
}

fn node_overviews(totals: &Totals) -> Vec<NodeOverview> {
    let mut nodes: Vec<_> = totals.nodes.iter().map(node_overview).collect();
    // Only the nodes of a cluster report the counters of their brokers.
    if let [only] = &mut nodes[..] {
        only.counters.queues_created = totals.tenants.stats.queues_created;
        only.counters.queues_deleted = totals.tenants.stats.queues_deleted;
    }
    nodes
}

/// Returns the health of a node that has not answered.
fn offline(name: &str) -> admin_api::Health {
    let object = admin_api::ObjectRef::node(name);
    let cause = admin_api::Cause::NodeOffline;
    admin_api::Health::of(&admin_api::Problem { object, cause, since_ms: read_clocks().unix_ms })
}

fn node_overview((name, answer): (&String, &Result<NodeMetrics, String>)) -> NodeOverview {
    let value = |name| answer.as_ref().map_or(0, |node| node.metrics.value(name));
    NodeOverview {
        name: name.clone(),
        error: answer.as_ref().err().cloned(),
        health: answer.as_ref().map_or_else(|_| offline(name), |node| node.health.clone()),
        alarms: answer.as_ref().map(|node| alarms(&node.metrics)).unwrap_or_default(),
        connections: value("connections"),
        memory_resident_bytes: value("process_resident_memory_bytes"),
        memory_budget_bytes: value("memory_budget_bytes"),
        disk_free_bytes: value("disk_free_bytes"),
        disk_alarm_bytes: value("disk_alarm_bytes"),
        started_ms: answer.as_ref().map_or(0, |node| node.started_ms),
        process_id: value("process_id"),
        cores: value("process_cores"),
        open_files: value("process_open_fds"),
        open_files_max: value("process_max_fds"),
        draining: value("draining") > 0,
        counters: answer.as_ref().map(|node| node_counters(&node.metrics)).unwrap_or_default(),
    }
}

/// Returns the load and health of the server or of the whole cluster, and the traffic of each
/// protocol.
#[route(get, "/overview", AnsweredBy::Meta)]
async fn show(
    State(status): State<Arc<ServerStatus>>,
    cx: ApiContext,
) -> ApiResult<Json<Overview>> {
    let services = cx.require_describe("metrics")?;
    let mut overview = view(&status, services, &totals::current(&status, services).await);
    if !cx.can_see_details(super::alarms::AREA) {
        for node in &mut overview.nodes {
            node.health.hide_details(admin_api::ObjectRef::node(&node.name));
        }
    }
    Ok(Json(overview))
}

/// Returns the messages that the clients of all protocols have received from one node.
pub(in crate::api) fn delivered(metrics: &Recording) -> u64 {
    [FROM_LIVE, FROM_STREAMS, FROM_QUEUES].concat().iter().map(|name| metrics.value(name)).sum()
}

pub(in crate::api) fn view(
    status: &ServerStatus,
    services: &Services,
    totals: &Totals,
) -> Overview {
    let shown = services.protocols.iter().copied().filter(|name| {
        // A protocol with two listeners is shown once, under its public name.
        let is_public_name = public_name(name) == *name;
        // A protocol that only other servers speak is shown once it is used.
        let was_used = || totals.of_protocol("connections_accepted_total", name) > 0;
        is_public_name && (serves_clients(name) || was_used())
    });
    let protocols: Vec<_> =
        shown.chain([LOCAL_PROTOCOL]).map(|name| traffic(services, name, totals)).collect();

    let tenants = &totals.tenants;
    let stats = &totals.tenants.stats;
    let load = &totals.load;
    let not_ready_reason = status.readiness().err().map(crate::health::NotReady::into_reason);
    let sent = |one: &ProtocolTraffic| one.from_live + one.from_streams + one.from_queues;

    Overview {
        time_ms: read_clocks().unix_ms,
        started_ms: status.started_ms,
        ready: not_ready_reason.is_none(),
        not_ready_reason,
        storage_health: health_name(&storage_health(load)).to_owned(),
        alarms: alarms(load).len() as u64,
        messages_in: protocols.iter().map(|one| one.published).sum(),
        bytes_in: stats.bytes_in,
        messages_out: protocols.iter().map(sent).sum(),
        messages_stored: stats.stored,
        messages_dropped: totals.of_clients("dropped_deliveries_total")
            + totals.of_clients("dropped_publishes_total")
            + stats.dropped
            + stats.queue_length_dropped
            + stats.queue_discarded
            + stats.pinned_records_dropped
            + stats.unroutable_dropped
            + stats.dead_letters_lost,
        messages_unroutable: stats.unroutable_dropped + stats.unroutable_returned,
        connections: protocols.iter().map(|one| one.connections).sum(),
        sessions: stats.sessions,
        subscriptions: stats.subscriptions,
        streams: stats.streams,
        queues: stats.queues,
        retained_messages: stats.retained_messages,
        delayed_messages: stats.delayed_messages,
        delayed_bytes: stats.delayed_bytes,
        queue_ready: tenants.ready,
        queue_pending: tenants.pending,
        consumer_lag: tenants.lag_records,
        consumer_lag_is_upper_bound: tenants.lag_is_upper_bound,
        memory_resident_bytes: load.value("process_resident_memory_bytes"),
        memory_used_bytes: load.value("memory_used_bytes"),
        memory_budget_bytes: load.value("memory_budget_bytes"),
        storage_bytes: load.value("storage_disk_bytes"),
        disk_free_bytes: load.value("disk_free_bytes"),
        disk_size_bytes: load.value("disk_size_bytes"),
        cpu_seconds: load.sum("process_cpu_seconds_total", &[]),
        protocols,
        nodes: node_overviews(totals),
        missing_nodes: totals.missing_nodes(),
        missing_shards: totals.missing_shards.clone(),
    }
}
