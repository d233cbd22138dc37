//! `/overview`: the load and health of the server, and the traffic of each protocol.

use std::sync::Arc;

use admin_api::{NodeOverview, Overview, ProtocolTraffic};
use axum::Json;
use axum::extract::State;
use driver::read_clocks;
use storage::Health;

use super::storage::health_name;
use super::{ApiContext, ApiResult, Routes, routes};
use crate::ServerStatus;
use crate::metrics::Recording;
use crate::metrics::nodes::{LOCAL_PROTOCOL, NodeMetrics};
use crate::metrics::totals::{self, Totals};
use node::monitor::AlarmKind;

pub(super) fn routes() -> Routes {
    Routes::new().routes(routes!(show))
}

fn traffic(protocol: &str, totals: &Totals) -> ProtocolTraffic {
    let read = |name| totals.of_protocol(name, protocol);
    ProtocolTraffic {
        protocol: protocol.to_owned(),
        connections: read("connections"),
        received_bytes: read("received_bytes_total"),
        sent_bytes: read("sent_bytes_total"),
        published: read("published_messages_total"),
        to_streams: read("published_to_streams_total"),
        to_queues: read("published_to_queues_total"),
        from_live: read("deliveries_live_total"),
        from_streams: read("deliveries_from_streams_total") + read("read_records_total"),
        from_queues: read("deliveries_from_queues_total")
            + read("pulled_total")
            + read("pulls_manual_ack_total"),
    }
}

/// Returns the kinds of the active alarms.
fn alarms(metrics: &Recording) -> Vec<String> {
    let kinds = AlarmKind::ALL.iter().map(|(_, name)| *name);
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

fn node_overview((name, answer): (&String, &Result<NodeMetrics, String>)) -> NodeOverview {
    let value = |name| answer.as_ref().map_or(0, |node| node.metrics.value(name));
    NodeOverview {
        name: name.clone(),
        error: answer.as_ref().err().cloned(),
        alarms: answer.as_ref().map(|node| alarms(&node.metrics)).unwrap_or_default(),
        connections: value("connections"),
        memory_resident_bytes: value("process_resident_memory_bytes"),
        memory_budget_bytes: value("memory_budget_bytes"),
        disk_free_bytes: value("disk_free_bytes"),
    }
}

/// Returns the load and health of the server or of the whole cluster, and the traffic of each
/// protocol.
#[utoipa::path(get, path = "/overview", tag = "node", responses((status = 200, body = Overview)))]
async fn show(
    State(status): State<Arc<ServerStatus>>,
    cx: ApiContext,
) -> ApiResult<Json<Overview>> {
    let services = cx.require_describe("metrics")?;
    let totals = totals::current(&status, services).await;
    // The protocol of links is shown once it is used.
    let shown = services.protocols.iter().copied().filter(|name| {
        node::registry::protocols::serves_clients(name)
            || totals.of_protocol("connections_accepted_total", name) > 0
    });
    let protocols: Vec<_> =
        shown.chain([LOCAL_PROTOCOL]).map(|name| traffic(name, &totals)).collect();
    let (tenants, stats, load) = (&totals.tenants, &totals.tenants.stats, &totals.load);
    let not_ready_reason = status.readiness().err().map(crate::health::NotReady::into_reason);
    let sent = |one: &ProtocolTraffic| one.from_live + one.from_streams + one.from_queues;
    Ok(Json(Overview {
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
            + stats.dropped
            + stats.queue_length_dropped
            + stats.pinned_records_dropped,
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
        memory_resident_bytes: load.value("process_resident_memory_bytes"),
        memory_used_bytes: load.value("memory_used_bytes"),
        memory_budget_bytes: load.value("memory_budget_bytes"),
        storage_bytes: load.value("storage_disk_bytes"),
        disk_free_bytes: load.value("disk_free_bytes"),
        disk_size_bytes: load.value("disk_size_bytes"),
        cpu_seconds: load.sum("process_cpu_seconds_total", &[]),
        protocols,
        nodes: totals.nodes.iter().map(node_overview).collect(),
        missing_nodes: totals.missing_nodes(),
        missing_shards: totals.missing_shards.clone(),
    }))
}
