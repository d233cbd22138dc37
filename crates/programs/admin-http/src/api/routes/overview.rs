//! `/overview`: the load and health of the server, and the traffic of each protocol.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use admin_api::{Overview, ProtocolTraffic};
use axum::Json;
use axum::extract::State;
use driver::{GuaranteeLabel, ProtocolTotals, read_clocks};

use super::storage::health_name;
use super::{ApiContext, ApiResult, Routes, routes};
use crate::ServerStatus;
use crate::metrics::totals;
use node::monitor::AlarmKind;
use node::os::process;

pub(super) fn routes() -> Routes {
    Routes::new().routes(routes!(show))
}

fn read(counter: &AtomicU64) -> u64 {
    counter.load(Ordering::Relaxed)
}

fn traffic(protocol: &str, totals: &ProtocolTotals) -> ProtocolTraffic {
    ProtocolTraffic {
        protocol: protocol.to_owned(),
        connections: totals.open(),
        received_bytes: read(&totals.received_bytes),
        sent_bytes: read(&totals.sent_bytes),
        published: GuaranteeLabel::ALL.iter().map(|(label, _)| totals.published(*label)).sum(),
        to_streams: read(&totals.published_to_streams),
        to_queues: read(&totals.published_to_queues),
        from_live: read(&totals.deliveries_live),
        from_streams: read(&totals.deliveries_from_streams) + read(&totals.read_records),
        from_queues: read(&totals.deliveries_from_queues)
            + read(&totals.pulled)
            + read(&totals.pulls_manual_ack),
    }
}

/// Returns the load and health of the server, and the traffic of each protocol.
#[utoipa::path(get, path = "/overview", tag = "node", responses((status = 200, body = Overview)))]
async fn show(
    State(status): State<Arc<ServerStatus>>,
    cx: ApiContext,
) -> ApiResult<Json<Overview>> {
    let services = cx.require_describe("metrics")?;
    let tenants = totals::current(&status, services).await;
    let totals = &services.counters.protocols;
    // The protocol of links is shown once it is used.
    let each = services.protocols.iter().zip(totals).filter(|(name, totals)| {
        node::registry::protocols::serves_clients(name) || read(&totals.connections_accepted) > 0
    });
    let mut protocols: Vec<_> = each.map(|(name, totals)| traffic(name, totals)).collect();
    protocols.push(traffic("http", services.local_clients.totals()));
    let (stats, storage) = (tenants.stats, services.storage.stats());
    let (disk_free_bytes, disk_size_bytes) = services.monitor.disk();
    let not_ready_reason = status.readiness().err().map(crate::health::NotReady::into_reason);
    let alarms = AlarmKind::ALL.iter().filter(|(kind, _)| services.monitor.alarms.is_raised(*kind));
    let slow_clients: u64 = totals.iter().map(|totals| read(&totals.dropped_deliveries)).sum();
    let sent = |one: &ProtocolTraffic| one.from_live + one.from_streams + one.from_queues;
    Ok(Json(Overview {
        time_ms: read_clocks().unix_ms,
        started_ms: status.started_ms,
        ready: not_ready_reason.is_none(),
        not_ready_reason,
        storage_health: health_name(&storage.health).to_owned(),
        alarms: alarms.count() as u64,
        messages_in: protocols.iter().map(|one| one.published).sum(),
        bytes_in: stats.bytes_in,
        messages_out: protocols.iter().map(sent).sum(),
        messages_stored: stats.stored,
        messages_dropped: slow_clients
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
        memory_resident_bytes: process::resident_bytes(),
        memory_used_bytes: services.budget.used(),
        memory_budget_bytes: services.budget.limit(),
        storage_bytes: storage.disk_bytes,
        disk_free_bytes,
        disk_size_bytes,
        cpu_seconds: process::cpu_seconds(),
        protocols,
    }))
}
