//! The overview, nodes, health checks, connections, channels and consumers.

use std::net::SocketAddr;

use admin_api::{Channel, Connection, Overview, Tenant, TenantTraffic};
use amqp::rules::RABBITMQ_VERSION;
use broker_api::{BlockedReason, ShardId};
use security::DEFAULT_TENANT;
use serde_json::{Value, json};

use crate::access::tags_of;
use crate::admin::{Admin, GLOBAL, extended};
use crate::backend::{ApiError, ApiResult, Response, ServerState};
use crate::stats::{self, Subject, Totals};
use crate::topology;

pub(crate) fn node_name(name: &str) -> String {
    format!("rabbit@{name}")
}

pub(crate) async fn whoami(admin: Admin<'_>) -> ApiResult<Value> {
    let caller = admin.whoami().await?;
    Ok(match &*caller.user {
        "" => json!({ "name": "guest", "tags": ["administrator"] }),
        name => json!({ "name": name, "tags": tags_of(&caller.roles) }),
    })
}

/// Builds the response of `/overview`. Its totals cover the objects that the caller can see.
pub(crate) async fn overview(admin: Admin<'_>) -> ApiResult<Value> {
    let ServerState { node, listeners, .. } = admin.0.state();
    let name = node_name(&node.name);
    let listener = |(protocol, address): (&str, SocketAddr)| {
        json!({
            "node": name, "protocol": protocol, "ip_address": address.ip(), "port": address.port(),
        })
    };
    let listeners: Vec<_> = listeners.into_iter().map(listener).collect();

    let totals = Totals::new(admin).await?;
    let mut sum = TenantTraffic::default();
    for vhost in admin.vhosts(None).await? {
        stats::add(&mut sum, totals.of(&vhost).await?);
    }

    let connections = match admin.can_describe("connections").await? {
        true => open_connections(admin, None).await?,
        false => Vec::new(),
    };
    let channels = || connections.iter().filter_map(|connection| connection.channels.as_ref());
    let object_totals = json!({
        "queues": sum.queues, "exchanges": topology::exchanges(admin, None).await?.len(),
        "connections": connections.len(), "channels": channels().map(|details| details.count).sum::<u64>(),
        "consumers": channels().map(|details| details.consumers).sum::<u64>(),
    });

    Ok(json!({
        "management_version": RABBITMQ_VERSION, "rabbitmq_version": RABBITMQ_VERSION,
        "product_name": "RobustMQ", "product_version": node.version, "erlang_version": "",
        "erlang_full_version": "", "rates_mode": "basic", "cluster_name": node.cluster_id,
        "node": name, "listeners": listeners, "contexts": [], "object_totals": object_totals,
        "message_stats": stats::view(&sum.message_stats, Subject::Queues),
        "queue_totals": stats::queue_totals(&sum),
    }))
}

/// Lists all nodes, starting with the one that answers. In a cluster, that is the leader.
pub(crate) async fn nodes(admin: Admin<'_>) -> ApiResult<Vec<Value>> {
    let overview: Overview = admin.get(GLOBAL, "overview".to_owned()).await?;
    let ServerState { node: local, not_ready, .. } = admin.0.state();
    let topology = local.topology.get().unwrap_or_default();

    let node_view = |name: &String, is_online: bool| {
        let basic_fields = json!({
            "name": node_name(name), "type": "disc", "running": is_online, "partitions": [],
        });
        let reported =
            overview.nodes.iter().find(|node| node.name == *name && node.error.is_none());
        let Some(node) = reported else { return basic_fields };

        let blocked_by = if *name == local.name { not_ready } else { None };
        let has_alarm = |resource: &str, reasons: &[BlockedReason]| {
            node.alarms.iter().any(|alarm| alarm.starts_with(resource))
                || blocked_by.is_some_and(|reason| reasons.contains(&reason))
        };
        let memory_alarm = has_alarm("memory", &[BlockedReason::LowMemory]);
        let disk_alarm = has_alarm("disk", &[BlockedReason::DiskFull, BlockedReason::OverQuota]);

        // `rabbitmqadmin` requires the figures of Erlang's processes, of which there are none.
        let figures = json!({
            "uptime": (overview.time_ms - node.started_ms).max(0),
            "os_pid": node.process_id.to_string(),
            "processors": node.cores, "fd_used": node.open_files, "fd_total": node.open_files_max,
            "mem_used": node.memory_resident_bytes, "mem_limit": node.memory_budget_bytes,
            "disk_free": node.disk_free_bytes, "disk_free_limit": node.disk_alarm_bytes,
            "mem_alarm": memory_alarm, "disk_free_alarm": disk_alarm,
            "sockets_used": node.connections, "being_drained": node.draining, "rates_mode": "basic",
            "rabbitmq_version": RABBITMQ_VERSION, "enabled_plugins": [], "run_queue": 0,
            "proc_total": 0,
        });
        extended(basic_fields, figures)
    };

    let mut views = vec![node_view(&local.name, true)];
    for other in topology.nodes.iter().filter(|other| other.name != local.name) {
        views.push(node_view(&other.name, other.is_online));
    }
    Ok(views)
}

/// Returns the memory breakdown of one of [`nodes`]. `rabbitmqadmin` requires the categories of
/// Erlang's runtime, which are empty here.
pub(crate) fn node_memory(node: &Value) -> Value {
    const EMPTY: &str = "allocated_unused atom binary code connection_channels connection_other \
        connection_readers connection_writers metadata_store metadata_store_ets metrics mgmt_db \
        mnesia msg_index other_ets other_proc plugins queue_procs quorum_ets quorum_queue_procs \
        reserved_unallocated stream_queue_coordinator_procs stream_queue_procs \
        stream_queue_replica_reader_procs";
    let memory = node.get("mem_used").map(|used| {
        let total = json!({ "rss": used, "allocated": used, "erlang": 0 });
        let known = json!({ "strategy": "rss", "other_system": used, "total": total });
        extended(EMPTY.split(' ').map(|category| (category, 0)).collect(), known)
    });
    json!({ "memory": memory })
}

/// Runs the health check that the path after `health/checks` names.
pub(crate) fn health(state: &ServerState, check: &[&str]) -> ApiResult<Response> {
    let require_listener = |test: &dyn Fn(&str, u16) -> bool| {
        let is_found =
            state.listeners.iter().any(|(protocol, address)| test(protocol, address.port()));
        if is_found { None } else { Some("No active listener") }
    };

    let failure = match check {
        ["alarms" | "local-alarms" | "is-in-service" | "ready-to-serve-clients"] => {
            state.not_ready.map(BlockedReason::text)
        }
        // A server that answers has opened all tenants.
        ["virtual-hosts"] => None,
        ["port-listener", wanted] => require_listener(&|_, port| port.to_string() == *wanted),
        ["protocol-listener", "amqp091"] => require_listener(&|protocol, _| protocol == "amqp"),
        ["protocol-listener", wanted] => require_listener(&|protocol, _| protocol == *wanted),
        ["node-is-quorum-critical"] => state.node.topology.get().and_then(|cluster| {
            let is_critical =
                cluster.quorum() > 1 && cluster.nodes.iter().any(|node| node.is_quorum_critical);
            is_critical.then_some("the cluster would lose its quorum if a voter stopped")
        }),
        _ => return Err(ApiError::not_found()),
    };

    Ok(match failure {
        None => json!({ "status": "ok" }).into(),
        Some(reason) => Response::with_status(503, json!({ "status": "failed", "reason": reason })),
    })
}

fn vhost_of(connection: &Connection) -> &str {
    if connection.tenant.is_empty() { DEFAULT_TENANT } else { &connection.tenant }
}

/// Returns the AMQP connections that have completed their handshake.
async fn open_connections(admin: Admin<'_>, only: Option<&str>) -> ApiResult<Vec<Connection>> {
    let mut all: Vec<Connection> =
        admin.list(GLOBAL, "connections?protocol=amqp&channels=true").await?;
    all.retain(|it| it.channels.is_some() && only.is_none_or(|vhost| vhost == vhost_of(it)));
    Ok(all)
}

/// The name ends with the connection id, because two nodes can see the same client address.
fn connection_name(connection: &Connection) -> String {
    let address = connection.address.as_deref().unwrap_or_default();
    format!("{address} -> {}:{}", connection.node, connection.id)
}

/// Returns the fields that connections, channels and consumers share.
fn peer_view(connection: &Connection) -> Value {
    let peer = connection.address.as_ref().and_then(|address| address.parse::<SocketAddr>().ok());
    json!({
        "name": connection_name(connection), "node": node_name(&connection.node),
        "user": if connection.user.is_empty() { "guest" } else { &connection.user },
        "vhost": vhost_of(connection), "peer_host": peer.map(|peer| peer.ip().to_string()),
        "peer_port": peer.map(|peer| peer.port()),
    })
}

/// Describes a connection, or returns `None` if it has not completed its handshake.
pub(crate) fn connection_view(connection: &Connection) -> Option<Value> {
    let details = connection.channels.as_ref()?;
    let protocol = format!("AMQP {}", details.protocol_version.replace('.', "-"));
    let mut view = json!({
        "type": "network", "protocol": protocol, "state": "running", "ssl": connection.encrypted,
        "channels": details.count, "timeout": details.heartbeat_secs,
        "connected_at": connection.connected_at_ms, "recv_oct": connection.received_bytes,
        "send_oct": connection.sent_bytes, "send_pend": connection.pending_bytes,
        "client_properties": { "platform": details.platform, "version": details.version },
    });

    if !connection.client.is_empty() {
        view["user_provided_name"] = json!(connection.client);
        view["client_properties"]["connection_name"] = json!(connection.client);
        if details.protocol_version == "1.0" {
            // Such a connection has the name of its container, unless the client has set another.
            view["container_id"] = json!(connection.client);
        }
    }
    Some(extended(peer_view(connection), view))
}

pub(crate) async fn connections(admin: Admin<'_>, only: Option<&str>) -> ApiResult<Vec<Value>> {
    Ok(open_connections(admin, only).await?.iter().filter_map(connection_view).collect())
}

pub(crate) async fn close_connection(admin: Admin<'_>, name: &str) -> ApiResult<()> {
    let (_, id) = name.rsplit_once(':').ok_or_else(ApiError::not_found)?;
    admin.delete(GLOBAL, format!("connections/{}", crate::admin::encode(id))).await
}

pub(crate) async fn close_user_connections(admin: Admin<'_>, user: &str) -> ApiResult<()> {
    for view in connections(admin, None).await?.into_iter().filter(|view| view["user"] == user) {
        crate::admin::found(close_connection(admin, crate::admin::text(&view, "name")).await)?;
    }
    Ok(())
}

/// Returns the channels of a connection, each with the fields that identify it.
fn channels_of(connection: &Connection) -> impl Iterator<Item = (&Channel, Value)> {
    connection.channels.iter().flat_map(|details| &details.items).map(|channel| {
        let name = connection_name(connection);
        let identity = json!({
            "name": format!("{name} ({})", channel.number), "number": channel.number,
            "connection_name": name,
        });
        (channel, extended(peer_view(connection), identity))
    })
}

pub(crate) fn channel_views(connection: &Connection) -> Vec<Value> {
    let view = |(channel, base): (&Channel, Value)| {
        let view = json!({
            "state": "running", "confirm": channel.confirms, "prefetch_count": channel.prefetch,
            "consumer_count": channel.consumers.len(), "messages_unacknowledged": channel.unacked,
            "messages_unconfirmed": channel.unconfirmed, "connection_details": peer_view(connection),
        });
        stats::with_stats(extended(base, view), &channel.message_stats, Subject::Channel)
    };
    channels_of(connection).map(view).collect()
}

pub(crate) fn consumer_views(connection: &Connection) -> Vec<Value> {
    let mut all = Vec::new();
    for (channel, base) in channels_of(connection) {
        all.extend(channel.consumers.iter().map(|consumer| {
            json!({
                "consumer_tag": consumer.tag, "ack_required": !consumer.no_ack,
                "prefetch_count": channel.prefetch, "channel_details": base,
                "active": consumer.active, "exclusive": consumer.exclusive,
                "arguments": consumer.arguments, "consumer_timeout": consumer.timeout_ms.unwrap_or(0),
                "queue": { "name": consumer.queue, "vhost": vhost_of(connection) },
            })
        }));
    }
    all
}

async fn all_views(
    admin: Admin<'_>,
    only: Option<&str>,
    views: fn(&Connection) -> Vec<Value>,
) -> ApiResult<Vec<Value>> {
    let mut all = Vec::new();
    for connection in open_connections(admin, only).await? {
        all.extend(views(&connection));
        crate::admin::check_count(all.len())?;
    }
    Ok(all)
}

pub(crate) async fn channels(admin: Admin<'_>, only: Option<&str>) -> ApiResult<Vec<Value>> {
    all_views(admin, only, channel_views).await
}

pub(crate) async fn consumers(admin: Admin<'_>, only: Option<&str>) -> ApiResult<Vec<Value>> {
    all_views(admin, only, consumer_views).await
}

/// Returns a queue with its consumers, if the caller can see connections.
pub(crate) async fn queue_details(admin: Admin<'_>, vhost: &str, name: &str) -> ApiResult<Value> {
    let mut queue = topology::queue(admin, vhost, name).await?;
    let mut details = Vec::new();
    if queue["consumers"] != 0 && admin.can_describe("connections").await? {
        details = consumers(admin, Some(vhost)).await?;
        details.retain(|consumer| consumer["queue"]["name"] == name);
    }
    queue["consumer_details"] = details.into();

    // In a cluster, the members of a durable queue are the voters of its shard.
    if let Some(cluster) = admin.0.state().node.topology.get()
        && queue["durable"] == true
        && let Some(home) = home_of(admin, vhost).await?
    {
        let voters = cluster.shard(home).replicas.into_iter().filter(|replica| replica.is_voter);
        let nodes = voters.filter_map(|replica| cluster.node(replica.node));
        queue["members"] = nodes.map(|node| node_name(&node.name)).collect();
    }
    Ok(queue)
}

/// Returns the shard that has the queues of a virtual host, if the caller can see it.
async fn home_of(admin: Admin<'_>, vhost: &str) -> ApiResult<Option<ShardId>> {
    if vhost == DEFAULT_TENANT {
        return Ok(Some(ShardId::DEFAULT_HOME));
    } else if !admin.can_describe("tenants").await? {
        return Ok(None);
    }
    let tenants: Vec<Tenant> = admin.list(GLOBAL, "tenants").await?;
    Ok(tenants.iter().find(|it| it.name == vhost).and_then(|it| it.home_shard).map(ShardId))
}
