//! `/trace`: a live trace of a client or of some subjects.

use std::sync::Arc;
use std::time::Duration;

use admin_api::{TRACE_SECONDS, TRACE_SECONDS_MAX, TraceEvent, TraceQuery};
use broker_api::{Notice, ShardId};
use bytes::Bytes;
use driver::{LocalEvent, TraceFilter, read_clocks};
use futures_util::StreamExt as _;
use tokio::time::{Instant, timeout_at};

use super::connections::{ConnectionScan, client_infos, id_on};
use super::prelude::*;
use crate::api::encoding::filter;
use crate::api::ndjson;

/// The area of `admin` grants.
const AREA: &str = "trace";

define_routes!(trace);

/// Traces a client or a filter. Streams one line of JSON per request, error and delivery until the
/// time is over or the caller disconnects. Empty lines are heartbeats. Payloads are omitted.
#[route(
    get,
    "/trace",
    AnsweredBy::HomeWithClientId,
    body = TraceEvent,
    content_type = "application/x-ndjson"
)]
async fn trace(cx: ApiContext, PlainQuery(request): PlainQuery<TraceQuery>) -> ApiResult<Response> {
    let services = cx.require_describe(AREA)?;
    cx.reserve_events()?;
    let seconds = up_to("seconds", request.seconds.unwrap_or(TRACE_SECONDS), TRACE_SECONDS_MAX)?;
    let subjects = request.filter.as_deref().map(filter).transpose()?;
    if request.client.is_none() && subjects.is_none() {
        return Err(HttpError::invalid("specify client, filter or both"));
    }

    let mut action = "trace".to_owned();
    for (kind, name) in [("client", &request.client), ("subject", &request.filter)] {
        if let Some(name) = name {
            action = format!("{action} {kind} {name}");
        }
    }
    cx.audit(broker::AuditKind::Read, action);
    let trace = Arc::new(TraceFilter::new(request.client.as_deref(), subjects));
    cx.client().start_trace(trace.clone());

    let shard = services.tenants.shard();
    let connected = match &request.client {
        Some(client) => trace_open_connections(services, &trace, client).await,
        None => Vec::new(),
    };

    // The response lists those connections first, and then the events until the time is over.
    let time_ms = read_clocks().unix_ms;
    let first = connected.into_iter().filter_map(move |conn| {
        let description = "is connected".to_owned();
        line(shard, driver::TraceEvent { time_ms, conn, description }, 0)
    });
    let end = Instant::now() + Duration::from_secs(seconds.into());
    let events = futures_util::stream::unfold((cx, 0), move |(cx, dropped)| async move {
        let (line, dropped) = next(&cx, end, dropped).await?;
        Some((line, (cx, dropped)))
    });
    Ok(ndjson::response(futures_util::stream::iter(first).chain(events)))
}

/// Adds the connections that a client already has to the trace, and returns them. `client` is a
/// client id, a user name or a connection id.
async fn trace_open_connections(
    services: &crate::Services,
    trace: &TraceFilter,
    client: &str,
) -> Vec<broker_api::ConnId> {
    let shard = services.tenants.shard();
    let mut connected = Vec::new();
    let mut scan = ConnectionScan::all(services);
    while let Some(snapshots) = scan.next().await {
        for (snapshot, (_, info)) in snapshots.iter().zip(client_infos(services, &snapshots)) {
            let names = [info.client, info.user, id_on(shard, snapshot.conn)];
            if names.iter().any(|name| name == client) {
                trace.add(snapshot.conn);
                connected.push(snapshot.conn);
            }
        }
    }
    connected
}

/// Serializes a trace event as one line.
fn line(shard: ShardId, event: driver::TraceEvent, dropped: u64) -> Option<Bytes> {
    let connection = id_on(shard, event.conn);
    let description = event.description;
    ndjson::line(&TraceEvent { time_ms: event.time_ms, connection, description, dropped })
}

/// Returns the next line and the number of dropped events not yet reported. `None` ends the
/// response.
async fn next(cx: &ApiContext, end: Instant, mut dropped: u64) -> Option<(Bytes, u64)> {
    loop {
        let now = Instant::now();
        if now >= end || cx.require_describe(AREA).is_err() {
            return None;
        }

        let Ok(event) = timeout_at(end.min(now + ndjson::HEARTBEAT_INTERVAL), cx.next()).await
        else {
            return Some((ndjson::HEARTBEAT, dropped));
        };
        match event {
            LocalEvent::Dropped(more) => dropped += more,
            LocalEvent::Trace(event) => {
                return Some((line(cx.broker().home(), *event, dropped)?, 0));
            }
            LocalEvent::Notice(Notice::Kicked | Notice::BrokerClosed | Notice::Draining) => {
                return None;
            }
            LocalEvent::Notice(_)
            | LocalEvent::Delivery(_)
            | LocalEvent::Connected(_)
            | LocalEvent::Disconnected(_) => {}
        }
    }
}
