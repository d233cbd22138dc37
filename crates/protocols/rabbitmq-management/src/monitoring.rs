//! The overview, nodes, health checks, connections, channels and consumers.

use std::net::SocketAddr;

use admin_api::{Channel, Connection, NodeOverview, Overview, TenantTraffic};
use amqp::rules::RABBITMQ_VERSION;
use broker_api::{BlockedReason, Node};
use security::{DEFAULT_TENANT, TenantName};
use serde_json::{Value, json};

use crate::access::tags_of;
use crate::admin::{Admin, GLOBAL, extended};
use crate::backend::{ApiError, ApiResult, PROTOCOL, Response, ServerState};
use crate::stats::{self, Subject, Totals};
use crate::{features, topology};

pub(crate) fn node_name(name: &str) -> String {
    format!("rabbit@{name}")
}

pub(crate) async fn whoami(admin: Admin<'_>) -> ApiResult<Value> {
    let caller = admin.whoami().await?;
    let mut view = match &*caller.user {
        "" => json!({ "name": "guest", "tags": ["administrator"] }),
        name => json!({ "name": name, "tags": tags_of(&caller.roles) }),
    };
    view["is_internal_user"] = admin.0.state().is_builtin_user.into();
    Ok(view)
}

/// Returns the state of a virtual host on each node. Every running node serves all of them.
pub(crate) fn node_states(local: &Node) -> Value {
    let mut states = json!({});
    for node in &local.topology.get().unwrap_or_default().nodes {
        states[node_name(&node.name)] = if node.is_online { "running" } else { "nodedown" }.into();
    }
    states[node_name(&local.name)] = "running".into();
    states
}

/// Returns the numbers of connections, channels and queues that some nodes have opened and closed.
fn churn(nodes: &[NodeOverview]) -> Value {
    let sum = |read: fn(&admin_api::NodeCounters) -> u64| -> u64 {
        nodes.iter().map(|node| read(&node.counters)).sum()
    };
    json!({
        "connection_created": sum(|node| node.queue_connections_opened),
        "connection_closed": sum(|node| node.queue_connections_closed),
        "channel_created": sum(|node| node.channels_opened),
        "channel_closed": sum(|node| node.channels_closed),
        "queue_declared": sum(|node| node.queues_declared),
        "queue_created": sum(|node| node.queues_created),
        "queue_deleted": sum(|node| node.queues_deleted),
    })
}

/// Builds the response of `/overview`. Its totals cover the objects that the caller can see.
pub(crate) async fn overview(admin: Admin<'_>) -> ApiResult<Value> {
    let ServerState { node, listeners, .. } = admin.0.state();
    let name = node_name(&node.name);
    let listener = |(protocol, address): (&str, SocketAddr)| {
        json!({
            "node": name, "protocol": protocol, "ip_address": address.ip(), "port": address.port(),
            "tls": false, "socket_opts": {},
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

    let mut view = json!({
        "management_version": RABBITMQ_VERSION, "rabbitmq_version": RABBITMQ_VERSION,
        "product_name": "RobustMQ", "product_version": node.version, "erlang_version": "",
        "erlang_full_version": "", "rates_mode": "basic", "cluster_name": node.cluster_name(),
        "node": name, "listeners": listeners, "contexts": [], "object_totals": object_totals,
        "message_stats": stats::view(&sum.message_stats, Subject::Vhosts),
        "queue_totals": stats::queue_totals(&sum),
    });
    if admin.can_describe("metrics").await? {
        let Overview { nodes, .. } = admin.get(GLOBAL, "overview".to_owned()).await?;
        view["churn_rates"] = churn(&nodes);
    }

    // Statistics are read at each request, so no events wait and no samples are kept.
    let settings = json!({
        "disable_stats": false, "enable_queue_totals": false, "statistics_db_event_queue": 0,
        "sample_retention_policies": { "global": [], "basic": [], "detailed": [] },
        "default_queue_type": "classic", "is_op_policy_updating_enabled": true,
        "exchange_types": features::exchange_types(), "cluster_tags": {}, "node_tags": {},
    });
    Ok(extended(view, settings))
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
            "proc_total": 0, "proc_used": 0, "sockets_total": node.open_files_max,
        });
        let details = json!({
            "mem_calculation_strategy": "rss", "exchange_types": features::exchange_types(),
            "auth_mechanisms": features::auth_mechanisms(), "applications": [], "contexts": [],
            "io_write_count": node.counters.log_writes, "io_sync_count": node.counters.log_syncs,
            "io_write_bytes": node.counters.log_written_bytes,
        });
        [figures, details, churn(std::slice::from_ref(node))]
            .into_iter()
            .fold(basic_fields, extended)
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
        quorum_queue_dlx_procs reserved_unallocated stream_queue_coordinator_procs \
        stream_queue_procs stream_queue_replica_reader_procs";
    let memory = node.get("mem_used").map(|used| {
        let total = json!({ "rss": used, "allocated": used, "erlang": 0 });
        let known = json!({ "strategy": "rss", "other_system": used, "total": total });
        extended(EMPTY.split(' ').map(|category| (category, 0)).collect(), known)
    });
    json!({ "memory": memory })
}

fn missing_home_leader(state: &ServerState) -> Option<&'static str> {
    let cluster = state.node.topology.get()?;
    let home = cluster.shards.iter().find(|shard| shard.id == broker_api::ShardId::DEFAULT_HOME)?;
    home.leader.is_none().then_some("the shard of the default virtual host has no leader")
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
            state.not_ready.map(BlockedReason::text).or_else(|| missing_home_leader(state))
        }
        ["virtual-hosts"] => missing_home_leader(state),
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

    let details = health_details(state, check, failure.is_some());
    Ok(match failure {
        None => extended(details, json!({ "status": "ok" })).into(),
        Some(reason) => {
            let outcome = json!({ "status": "failed", "reason": reason });
            Response::with_status(503, extended(details, outcome))
        }
    })
}

/// Returns the fields that a health check reports besides its outcome.
fn health_details(state: &ServerState, check: &[&str], has_failed: bool) -> Value {
    let ports: Vec<_> = state.listeners.iter().map(|(_, address)| address.port()).collect();
    let protocols: Vec<_> = state.listeners.iter().map(|(protocol, _)| *protocol).collect();
    match check {
        ["port-listener", port] if has_failed => {
            json!({ "missing": port.parse::<u16>().ok(), "ports": ports })
        }
        ["port-listener", port] => json!({ "port": port.parse::<u16>().ok() }),
        ["protocol-listener", wanted] if has_failed => {
            json!({ "missing": [wanted], "protocols": protocols })
        }
        ["protocol-listener", _] => json!({ "protocols": protocols }),
        ["node-is-quorum-critical"] if state.node.topology.get().is_none() => {
            json!({ "reason": "single node cluster" })
        }
        _ => json!({}),
    }
}

fn vhost_of(connection: &Connection) -> &str {
    let tenant = TenantName::from(connection.tenant.as_str());
    let is_default = tenant.is_default() || tenant == TenantName::of_protocol(PROTOCOL);
    if is_default { DEFAULT_TENANT } else { &connection.tenant }
}

fn user_of(connection: &Connection) -> &str {
    if connection.user.is_empty() { "guest" } else { &connection.user }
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
        "user": user_of(connection),
        "vhost": vhost_of(connection), "peer_host": peer.map(|peer| peer.ip().to_string()),
        "peer_port": peer.map(|peer| peer.port()),
    })
}

/// Describes a connection, or returns `None` if it has not completed its handshake.
pub(crate) fn connection_view(connection: &Connection) -> Option<Value> {
    let details = connection.channels.as_ref()?;
    let protocol = format!("AMQP {}", details.protocol_version.replace('.', "-"));
    let local = details.local_address.parse::<SocketAddr>().ok();
    let library = json!({ "platform": details.platform, "version": details.version });
    let mut view = json!({
        "type": "network", "protocol": protocol, "state": "running", "ssl": connection.encrypted,
        "channels": details.count, "timeout": details.heartbeat_secs,
        "connected_at": connection.connected_at_ms, "recv_oct": connection.received_bytes,
        "send_oct": connection.sent_bytes, "send_pend": connection.pending_bytes,
        "client_properties": extended(library, json!(details.client_properties)),
        "frame_max": details.frame_max, "channel_max": details.channel_max,
        "host": local.map(|local| local.ip()), "port": local.map(|local| local.port()),
        "auth_mechanism": details.mechanism, "user_who_performed_action": user_of(connection),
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
            "transactional": channel.transactional, "acks_uncommitted": channel.uncommitted_acks,
            "messages_uncommitted": channel.uncommitted_publishes,
            "user_who_performed_action": user_of(connection),
        });
        stats::with_stats(extended(base, view), &channel.message_stats, Subject::Channel)
    };
    channels_of(connection).map(view).collect()
}

pub(crate) fn consumer_views(connection: &Connection) -> Vec<Value> {
    let mut all = Vec::new();
    for (channel, base) in channels_of(connection) {
        all.extend(channel.consumers.iter().map(|consumer| {
            let activity = match (consumer.single_active, consumer.active) {
                (false, _) => "up",
                (true, true) => "single_active",
                (true, false) => "waiting",
            };
            json!({
                "activity_status": activity,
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

    let exclusive = details.iter().find(|consumer| consumer["exclusive"] == true);
    let active = details.iter().find(|consumer| consumer["activity_status"] == "single_active");
    queue["exclusive_consumer_tag"] = json!(exclusive.map(|consumer| &consumer["consumer_tag"]));
    queue["single_active_consumer_tag"] = json!(active.map(|consumer| &consumer["consumer_tag"]));

    // Only its owner can consume an exclusive queue.
    if queue["exclusive"] == true
        && let Some(consumer) = details.first()
    {
        let channel = &consumer["channel_details"];
        queue["owner_pid_details"] = json!({
            "name": channel["connection_name"], "peer_host": channel["peer_host"],
            "peer_port": channel["peer_port"],
        });
    }
    queue["consumer_details"] = details.into();
    Ok(queue)
}

/// Returns a channel with its consumers.
pub(crate) async fn channel_details(admin: Admin<'_>, name: &str) -> ApiResult<Value> {
    for connection in open_connections(admin, None).await? {
        let found = channel_views(&connection).into_iter().find(|view| view["name"] == name);
        if let Some(mut channel) = found {
            let mut details = consumer_views(&connection);
            details.retain(|consumer| consumer["channel_details"]["name"] == name);
            channel["consumer_details"] = details.into();
            return Ok(channel);
        }
    }
    Err(ApiError::not_found())
}
