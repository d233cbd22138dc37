//! `/varz`, `/connz`, `/jsz`, `/leafz` and `/healthz` in the JSON shapes of nats-server, so that its tools
//! work unchanged. They describe the clients of the protocol that the registry names.
//!
//! A field without an equivalent is omitted. `/varz` is authorized like `/metrics`, and `/connz`
//! like the list of connections. `/healthz` is open, like the other health probes.

mod jsz;
mod leafz;
mod system;
mod trace;

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, UNIX_EPOCH};

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Json, Router};
use broker::{ClientInfo, PerTenant};
use broker_api::SessionStats;
use driver::{ConnectionSnapshot, read_clocks};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

pub use self::system::system_service;
use super::extract::PlainQuery;
use super::routes::{ConnectionScan, client_infos};
use super::{AnsweredBy, ApiContext, ApiResult, HttpError, RouteGroup, authorize_metrics};
use crate::erased_handler::erased;
use crate::metrics::totals;
use crate::{ServerStatus, Services};
use node::registry::protocols;

/// The number of connections in a response without `limit`, as in nats-server.
const DEFAULT_LIMIT: usize = 1024;
/// Maximum number of streams in a response, and of connections that are kept for sorting.
const LISTED_MAX: usize = 10_000;
/// The shortest time over which the CPU use is averaged.
const CPU_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the route that describes the streams of one tenant. The others cover all tenants.
pub(super) fn stream_routes() -> RouteGroup {
    (AnsweredBy::Home, Router::new().route("/jsz", get(erased!(jsz::show))))
}

pub(super) fn routes() -> [RouteGroup; 4] {
    let cpu_use = Extension(Arc::new(Mutex::new(CpuUse::default())));
    let route = |path, methods| Router::new().route(path, methods);
    [
        (AnsweredBy::DefaultHome, route("/leafz", get(erased!(leafz::show)))),
        (AnsweredBy::Meta, route("/varz", get(erased!(varz)).layer(cpu_use))),
        (AnsweredBy::HomeForSubscriptions, route("/connz", get(erased!(connz)))),
        (AnsweredBy::Meta, route("/healthz", get(erased!(healthz)))),
    ]
}

/// Returns the registry index of the monitored protocol.
fn protocol_index(services: &Services) -> usize {
    let index = services.protocols.iter().position(|name| *name == protocols::MONITORED);
    index.expect("every build has the monitored protocol")
}

/// Returns `true` if a query parameter has a value that Go parses as true.
fn is_set(value: &str) -> bool {
    matches!(value, "1" | "t" | "T" | "true" | "True" | "TRUE")
}

fn timestamp(unix_ms: i64) -> String {
    let time = UNIX_EPOCH + Duration::from_millis(unix_ms.try_into().unwrap_or_default());
    humantime::format_rfc3339_millis(time).to_string()
}

/// Formats milliseconds as in `2d0h5m7s`.
fn uptime(ms: i64) -> String {
    let seconds = ms.max(0) / 1000;
    let minutes = seconds / 60;
    let hours = seconds / 3600;
    let days = seconds / 86_400;
    let parts = [(days / 365, 'y'), (days % 365, 'd'), (hours % 24, 'h'), (minutes % 60, 'm')];
    let larger = parts.into_iter().skip_while(|(count, _)| *count == 0);
    larger.chain([(seconds % 60, 's')]).map(|(count, unit)| format!("{count}{unit}")).collect()
}

/// The CPU use of all nodes between two requests.
#[derive(Debug, Default)]
struct CpuUse {
    /// The time of the last measurement, and the CPU time then.
    last: Option<(Instant, f64)>,
    percent: f64,
}

impl CpuUse {
    /// Returns the use in percent of one core, given the current CPU time.
    fn percent(&mut self, cpu_seconds: f64) -> f64 {
        let now = Instant::now();
        let (since, before) = *self.last.get_or_insert((now, cpu_seconds));
        if now - since >= CPU_INTERVAL {
            let cores = (cpu_seconds - before).max(0.0) / (now - since).as_secs_f64();
            self.percent = (cores * 1000.0).round() / 10.0;
            self.last = Some((now, cpu_seconds));
        }
        self.percent
    }
}

/// The fields of `/varz`. In a cluster, the figures are the sums of all nodes.
#[derive(Debug, Serialize)]
struct Varz {
    /// The identity and the settings, which the protocol describes.
    #[serde(flatten)]
    server: Value,
    port: u16,
    auth_required: bool,
    max_connections: usize,
    start: String,
    now: String,
    uptime: String,
    mem: u64,
    cores: u64,
    cpu: f64,
    connections: u64,
    total_connections: u64,
    routes: u8,
    remotes: u8,
    leafnodes: u8,
    in_msgs: u64,
    out_msgs: u64,
    in_bytes: u64,
    out_bytes: u64,
    slow_consumers: u64,
    stale_connections: u64,
    subscriptions: u64,
    /// The nodes and the shards that have not answered. nats-server has no such fields.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    missing_nodes: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    missing_shards: Vec<u16>,
}

async fn varz(
    State(status): State<Arc<ServerStatus>>,
    Extension(cpu): Extension<Arc<Mutex<CpuUse>>>,
    request: Request,
) -> ApiResult<Json<Varz>> {
    // Authorization is skipped during startup, so this check must come first.
    let services = status.services().ok_or_else(HttpError::not_ready)?;
    authorize_metrics(&mut request.into_parts().0, &status).await?;

    let totals = totals::current(&status, services).await;
    let index = protocol_index(services);
    let now_ms = read_clocks().unix_ms;
    let read = |name| totals.of_protocol(name, protocols::MONITORED);
    let closed = |reason| {
        let labels = [("protocol", protocols::MONITORED), ("reason", reason)];
        totals.load.count("connections_closed_total", &labels)
    };
    let cpu_seconds = totals.load.sum("process_cpu_seconds_total", &[]);
    let cpu = cpu.lock().expect("no panic under this lock").percent(cpu_seconds);

    Ok(Json(Varz {
        server: protocols::monitored_server(&services.config.node()),
        port: services.addresses[index].map_or(0, |address| address.port()),
        auth_required: services.remote_auth_required,
        max_connections: services.config.max_connections(),
        start: timestamp(status.started_ms),
        now: timestamp(now_ms),
        uptime: uptime(now_ms - status.started_ms),
        mem: totals.load.value("process_resident_memory_bytes"),
        cores: totals.load.value("process_cores"),
        cpu,
        connections: read("connections"),
        total_connections: read("connections_accepted_total"),
        routes: 0,
        remotes: 0,
        leafnodes: 0,
        in_msgs: read("published_messages_total"),
        out_msgs: read("deliveries_total"),
        in_bytes: read("received_bytes_total"),
        out_bytes: read("sent_bytes_total"),
        slow_consumers: closed("slow"),
        stale_connections: closed("timeout"),
        subscriptions: totals.tenants.stats.subscriptions,
        missing_nodes: totals.missing_nodes(),
        missing_shards: totals.missing_shards.clone(),
    }))
}

/// The order of `/connz`.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(rename_all = "snake_case")]
enum SortOrder {
    #[default]
    #[serde(alias = "")]
    Cid,
    Start,
    Subs,
    Pending,
    MsgsTo,
    MsgsFrom,
    BytesTo,
    BytesFrom,
    Last,
    Idle,
    Uptime,
}

impl SortOrder {
    /// Returns the key by which the connections are sorted in ascending order.
    fn key(self, connection: &OpenConnection) -> (i128, u64) {
        let OpenConnection { snapshot, stats, .. } = connection;
        let descending = |count: u64| -i128::from(count);
        let key = match self {
            Self::Cid => 0,
            Self::Start => snapshot.connected_at_ms.into(),
            Self::Uptime => (-snapshot.connected_at_ms).into(),
            Self::Idle => stats.last_activity_ms.into(),
            Self::Last => (-stats.last_activity_ms).into(),
            Self::Subs => descending(stats.subscriptions as u64),
            Self::Pending => descending(snapshot.pending_bytes as u64),
            Self::MsgsTo => descending(stats.messages_out),
            Self::MsgsFrom => descending(stats.messages_in),
            Self::BytesTo => descending(snapshot.sent),
            Self::BytesFrom => descending(snapshot.received),
        };
        (key, stats.id)
    }
}

/// The query of `/connz`. The other parameters of nats-server are rejected.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct ConnzQuery {
    sort: SortOrder,
    offset: usize,
    limit: usize,
    cid: Option<u64>,
    /// `true` or `1` adds the user and the account.
    auth: String,
    /// `true` or `1` adds the subjects of the subscriptions.
    subs: String,
}

impl ConnzQuery {
    fn limit(&self) -> usize {
        if self.limit == 0 { DEFAULT_LIMIT } else { self.limit }
    }

    fn check(&self) -> Result<(), String> {
        if self.offset.saturating_add(self.limit()) > LISTED_MAX {
            return Err(format!("offset and limit together must not exceed {LISTED_MAX}"));
        }
        Ok(())
    }
}

#[derive(Debug)]
struct OpenConnection {
    snapshot: ConnectionSnapshot,
    stats: Box<SessionStats>,
    client: PerTenant<ClientInfo>,
}

/// The fields of one connection in `/connz`.
#[derive(Debug, Serialize)]
struct ConnInfo {
    cid: u64,
    kind: &'static str,
    ip: String,
    port: u16,
    start: String,
    last_activity: String,
    uptime: String,
    idle: String,
    pending_bytes: usize,
    in_msgs: u64,
    out_msgs: u64,
    in_bytes: u64,
    out_bytes: u64,
    subscriptions: usize,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    subscriptions_list: Vec<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    lang: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    version: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    authorized_user: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    account: String,
}

impl ConnInfo {
    /// Describes a connection for `/connz`. Its user and tenant stay empty without `with_user`.
    fn new(connection: OpenConnection, now_ms: i64, with_user: bool) -> Self {
        let OpenConnection { snapshot, stats, client } = connection;
        let (tenant, client) = if with_user { client } else { PerTenant::<ClientInfo>::default() };
        let remote = snapshot.remote;
        Self {
            cid: stats.id,
            kind: "Client",
            ip: remote.map(|remote| remote.ip().to_canonical().to_string()).unwrap_or_default(),
            port: remote.map_or(0, |remote| remote.port()),
            start: timestamp(snapshot.connected_at_ms),
            last_activity: timestamp(stats.last_activity_ms),
            uptime: uptime(now_ms - snapshot.connected_at_ms),
            idle: uptime(now_ms - stats.last_activity_ms),
            pending_bytes: snapshot.pending_bytes,
            in_msgs: stats.messages_in,
            out_msgs: stats.messages_out,
            in_bytes: snapshot.received,
            out_bytes: snapshot.sent,
            subscriptions: stats.subscriptions,
            subscriptions_list: Vec::new(),
            name: stats.name,
            lang: stats.language,
            version: stats.version,
            authorized_user: client.user,
            account: tenant.api_name().to_owned(),
        }
    }
}

/// The fields of `/connz`.
#[derive(Debug, Serialize)]
struct Connz {
    server_id: String,
    now: String,
    num_connections: usize,
    total: usize,
    offset: usize,
    limit: usize,
    connections: Vec<ConnInfo>,
}

async fn connz(cx: ApiContext, PlainQuery(query): PlainQuery<ConnzQuery>) -> ApiResult<Response> {
    let services = cx.require_describe("connections")?;
    query.check().map_err(|text| {
        HttpError::invalid(text).hint("GET /api/v1/connections lists all connections")
    })?;
    if query.subs == "detail" {
        return Err(HttpError::invalid("subs=detail is not supported").hint("use subs=1"));
    }

    let permit = cx.page_permit().await;
    let includes = |(tenant, _): &PerTenant<ClientInfo>| cx.includes_tenant(tenant.api_name());
    let connz = list_connections(services, &query, includes, permit.max_bytes()).await;
    permit.respond(&connz)
}

/// Returns the selected connections in order up to the end of the page, and the number of all
/// selected ones.
async fn first_connections(
    services: &Services,
    query: &ConnzQuery,
    includes: impl Fn(&PerTenant<ClientInfo>) -> bool,
) -> (Vec<OpenConnection>, usize) {
    let page_end = query.offset.saturating_add(query.limit());
    let sort_and_cut_at_page_end = |selected: &mut Vec<OpenConnection>| {
        selected.sort_unstable_by_key(|connection| query.sort.key(connection));
        selected.truncate(page_end);
    };

    let protocol = protocol_index(services);
    let mut scan = ConnectionScan::all(services);
    let mut selected = Vec::new();
    let mut total = 0;
    while let Some(mut snapshots) = scan.next().await {
        snapshots.retain(|snapshot| usize::from(snapshot.protocol) == protocol);
        let clients = client_infos(services, &snapshots);
        for (mut snapshot, client) in snapshots.into_iter().zip(clients) {
            let Some(stats) = snapshot.stats.take() else { continue };
            if includes(&client) && query.cid.is_none_or(|cid| cid == stats.id) {
                selected.push(OpenConnection { snapshot, stats, client });
                total += 1;
            }
        }

        // This limits the memory without a sort after every batch.
        if selected.len() > 2 * page_end {
            sort_and_cut_at_page_end(&mut selected);
        }
    }

    sort_and_cut_at_page_end(&mut selected);
    (selected, total)
}

fn subscribed_subjects(services: &Services, connection: &OpenConnection) -> Vec<String> {
    let (tenant, _) = &connection.client;
    let Some(broker) = services.tenants.broker(tenant) else { return Vec::new() };
    let subscriptions = broker.live_subscriptions(connection.snapshot.conn);
    subscriptions.into_iter().filter_map(protocols::monitored_subscription).collect()
}

/// Lists the connections that `includes` selects. The page ends early when its subjects reach
/// `max_bytes`.
async fn list_connections(
    services: &Services,
    query: &ConnzQuery,
    includes: impl Fn(&PerTenant<ClientInfo>) -> bool,
    max_bytes: usize,
) -> Connz {
    let (selected, total) = first_connections(services, query, includes).await;

    let now_ms = read_clocks().unix_ms;
    let with_user = is_set(&query.auth);
    let mut connections = Vec::new();
    let mut bytes = 0;
    for connection in selected.into_iter().skip(query.offset) {
        let subjects = if is_set(&query.subs) {
            subscribed_subjects(services, &connection)
        } else {
            Vec::new()
        };
        bytes += subjects.iter().map(|subject| size_of_val(subject) + subject.len()).sum::<usize>();
        let info = ConnInfo::new(connection, now_ms, with_user);
        connections.push(ConnInfo { subscriptions_list: subjects, ..info });
        if bytes >= max_bytes {
            break;
        }
    }

    Connz {
        server_id: services.cluster_id.clone(),
        now: timestamp(now_ms),
        num_connections: connections.len(),
        total,
        offset: query.offset,
        limit: query.limit(),
        connections,
    }
}

/// Succeeds while the server accepts clients and makes progress, and the default tenant's home has a
/// leader. Charts for nats-server use this path with `js-enabled-only=true` as a liveness probe. A
/// restart brings back neither a leader nor disk space, so these do not fail that probe.
async fn healthz(State(status): State<Arc<ServerStatus>>, request: Request) -> Response {
    let query = request.uri().query().unwrap_or_default();
    let is_liveness_probe = query.split('&').any(|pair| pair == "js-enabled-only=true");
    let missing_leader = match status.cluster.get() {
        Some(front) if !is_liveness_probe => front.check_home_leader().err(),
        Some(_) | None => None,
    };

    let error = status.check_stage().err().or_else(|| status.stall_reason()).or(missing_leader);
    let Some(error) = error else {
        return Json(json!({ "status": "ok" })).into_response();
    };
    let code = StatusCode::SERVICE_UNAVAILABLE;
    let body = json!({ "status": "unavailable", "status_code": code.as_u16(), "error": error });
    (code, Json(body)).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uptime_omits_only_leading_zero_units() {
        let texts = [-5, 59_999, 3_600_000, 172_807_000, 366 * 86_400_000].map(uptime);
        assert_eq!(texts, ["0s", "59s", "1h0m0s", "2d0h0m7s", "1y1d0h0m0s"]);
    }
}
