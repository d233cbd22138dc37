//! `/connections`: open connections.
//!
//! There is no central connection list. The workers are queried in small batches, so that none of
//! them stalls and idle connections need no extra memory.

#[cfg(feature = "standard")]
pub(crate) mod home;

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use admin_api::{
    Channel, ChannelConsumer, Channels, Connection, ConnectionFilter, ConnectionPart, SortQuery,
    SortedPage,
};
use broker::{ClientInfo, Fields, PerTenant};
use broker_api::{ConnId, ShardId};
use driver::ConnectionSnapshot;
use node::registry::protocols::public_name;
use security::TenantName;

use super::prelude::*;
use crate::Services;

/// The area of `admin` grants.
const AREA: &str = "connections";

define_routes!(list, show, remove);

/// Formats a connection id.
pub(super) fn id_of(conn: ConnId) -> String {
    format!("{}-{}-{}", conn.worker, conn.slot, conn.generation)
}

/// Parses a connection id.
pub(super) fn read_id(id: &str) -> Option<ConnId> {
    let mut parts = id.split('-');
    let conn = ConnId {
        worker: parts.next()?.parse().ok()?,
        slot: parts.next()?.parse().ok()?,
        generation: parts.next()?.parse().ok()?,
    };
    (id_of(conn) == id).then_some(conn)
}

/// Formats the id that a connection has on a shard. Each shard numbers its connections separately,
/// so an id of a data shard ends with the shard.
pub(super) fn id_on(shard: ShardId, conn: ConnId) -> String {
    if shard == ShardId::META { id_of(conn) } else { format!("{}-{}", id_of(conn), shard.0) }
}

/// Parses the result of [`id_on`].
pub(in crate::api) fn read_id_on(id: &str) -> Option<(ShardId, ConnId)> {
    if let Some(conn) = read_id(id) {
        return Some((ShardId::META, conn));
    }
    let (conn, shard) = id.rsplit_once('-')?;
    let shard = ShardId(shard.parse().ok()?);
    let conn = read_id(conn)?;
    (id_on(shard, conn) == id).then_some((shard, conn))
}

/// A batched scan over all connections, ordered by worker and slot.
pub(in crate::api) struct ConnectionScan<'a> {
    services: &'a Services,
    worker: u16,
    slot: u32,
}

impl<'a> ConnectionScan<'a> {
    /// Starts a scan of all connections of all workers.
    pub(in crate::api) fn all(services: &'a Services) -> Self {
        Self::starting_at(services, 0, 0)
    }

    pub(in crate::api) fn starting_at(services: &'a Services, worker: u16, slot: u32) -> Self {
        Self { services, worker, slot }
    }

    /// Returns the next batch, which can be empty, or `None` at the end.
    pub(in crate::api) async fn next(&mut self) -> Option<Vec<ConnectionSnapshot>> {
        if self.worker >= self.services.local_clients.workers() {
            return None;
        }
        let (snapshots, next) =
            self.services.local_clients.list_connections(self.worker, self.slot).await;
        match next {
            Some(slot) => self.slot = slot,
            None => {
                self.worker += 1;
                self.slot = 0;
            }
        }
        Some(snapshots)
    }

    /// Returns the id after which the scan continues, or `None` at the end.
    fn cursor(&self) -> Option<String> {
        if self.worker >= self.services.local_clients.workers() {
            return None;
        }
        let (worker, slot) = match (self.worker, self.slot) {
            (0, 0) => return None,
            (worker, 0) => (worker - 1, u32::MAX),
            (worker, slot) => (worker, slot - 1),
        };
        Some(id_of(ConnId { worker, slot, generation: 0 }))
    }
}

/// Lists the open connections of all tenants, or of the selected tenant. `match` applies to the
/// client id.
#[route(get, "/connections", AnsweredBy::Meta)]
async fn list(
    cx: ApiContext,
    request: ListQuery<ConnectionFilter, SortQuery>,
) -> ApiResult<Json<SortedPage<Connection>>> {
    let services = cx.require_describe(AREA)?;
    let paginator = Paginator::sortable(request.page, request.order)?;
    let with_channels = request.filter.channels == Some(true) || request.filter.each.is_some();
    let SortedPage { items: rows, next, total, matched } =
        scan_page(&cx, &paginator, request.filter).await?;

    // With `each`, a row is a channel or a consumer, so adjacent rows can have the same connection.
    // Describe that connection once, and split the description into its rows afterward.
    let groups: Vec<_> =
        rows.chunk_by(|one, other| Arc::ptr_eq(&one.connection, &other.connection)).collect();
    let mut described = Vec::new();
    for group in &groups {
        let ScannedConnection { snapshot, client } = &*group[0].connection;
        let (tenant, _) = client;
        let channels = if with_channels { channels(services, snapshot, tenant) } else { None };
        described.push(Connection { channels, ..view(services, snapshot, client.clone()) });
    }
    #[cfg(feature = "standard")]
    let described = home::add_consumers(&cx, described).await?;

    let mut items = Vec::new();
    for (group, connection) in groups.into_iter().zip(described) {
        items.extend(split(connection, group));
    }
    Ok(Json(SortedPage { items, next, total, matched }))
}

/// A connection that the scan has selected.
struct ScannedConnection {
    snapshot: ConnectionSnapshot,
    client: PerTenant<ClientInfo>,
}

/// An item of the list: a connection, or the part of it with these indexes.
struct Row {
    connection: Arc<ScannedConnection>,
    channel: Option<usize>,
    consumer: Option<usize>,
}

const FIELDS: Fields<Row> = Fields {
    name: |row| {
        let (_, info) = &row.connection.client;
        info.client.as_str().into()
    },
    figure: |Row { connection, .. }, field| match field {
        "connected_at_ms" => Some(connection.snapshot.connected_at_ms.cast_unsigned()),
        "received_bytes" => Some(connection.snapshot.received),
        "sent_bytes" => Some(connection.snapshot.sent),
        "pending_bytes" => Some(connection.snapshot.pending_bytes as u64),
        _ => None,
    },
    bytes: |_| 0,
};

/// Adds one row for a connection, or one for each of its parts. With `each`, a connection whose
/// session does not report channels gets none.
fn add_rows(
    rows: &mut Vec<Row>,
    connection: &Arc<ScannedConnection>,
    each: Option<ConnectionPart>,
) {
    let row = |channel, consumer| Row { connection: connection.clone(), channel, consumer };
    let details = connection.snapshot.stats.as_ref().and_then(|stats| stats.channels.as_ref());
    match (each, details) {
        (None, _) | (Some(ConnectionPart::Connection), Some(_)) => rows.push(row(None, None)),
        (Some(_), None) => {}
        (Some(ConnectionPart::Channel), Some(details)) => {
            rows.extend((0..details.channels.len()).map(|channel| row(Some(channel), None)));
        }
        (Some(ConnectionPart::Consumer), Some(details)) => {
            for (channel, stats) in details.channels.iter().enumerate() {
                for consumer in 0..stats.consumers.len() {
                    rows.push(row(Some(channel), Some(consumer)));
                }
            }
        }
    }
}

/// Returns a copy of a connection for each of its rows, with only the part of that row.
fn split(mut connection: Connection, rows: &[Row]) -> Vec<Connection> {
    let all_channels = match &mut connection.channels {
        Some(details) if rows[0].channel.is_some() => std::mem::take(&mut details.items),
        _ => return vec![connection; rows.len()],
    };

    let part = |row: &Row| {
        let channel = all_channels.get(row.channel?)?;
        let consumers = match row.consumer {
            Some(index) => vec![channel.consumers.get(index)?.clone()],
            None => channel.consumers.clone(),
        };
        let mut copy = connection.clone();
        let message_stats = channel.message_stats.clone();
        copy.channels.as_mut()?.items.push(Channel { consumers, message_stats, ..*channel });
        Some(copy)
    };
    rows.iter().filter_map(part).collect()
}

/// Scans the connections for one page. With `filter.each`, the rows are parts of connections.
async fn scan_page(
    cx: &ApiContext,
    paginator: &Paginator,
    filter: ConnectionFilter,
) -> ApiResult<SortedPage<Row>> {
    let services = cx.services()?;
    let row_unit = filter.each;
    if row_unit.is_some() && !paginator.is_sorted() {
        return Err(HttpError::invalid("each requires sort; add sort=key"));
    }
    let matcher = ConnectionMatcher::new(services, filter)?;

    let (worker, slot) = match &*paginator.after {
        "" => (0, 0),
        id => {
            let after = read_id(id).ok_or_else(|| HttpError::not_found("connection", id))?;
            (after.worker, after.slot.saturating_add(1))
        }
    };

    let mut scan = ConnectionScan::starting_at(services, worker, slot);
    let mut pager = paginator.pager(FIELDS);
    let mut budget = paginator.budget();
    let mut scan_cursor = None;
    while !pager.is_full()
        && let Some(mut snapshots) = scan.next().await
    {
        snapshots.retain(|snapshot| matcher.matches(snapshot));
        let clients = client_infos(services, &snapshots);
        let mut rows = Vec::new();
        for (snapshot, client) in snapshots.into_iter().zip(clients) {
            let (tenant, info) = &client;
            let is_of_user = matcher.user.as_ref().is_none_or(|user| *user == info.user);
            if is_of_user && cx.includes_tenant(tenant.api_name()) {
                add_rows(&mut rows, &Arc::new(ScannedConnection { snapshot, client }), row_unit);
            }
        }

        paginator.offer(&mut pager, rows).await?;
        budget.spend(driver::QUERY_PAGE_SIZE);
        // A sorted page depends on all connections, so its scan cannot end early.
        if !paginator.is_sorted() && budget.is_spent() {
            scan_cursor = scan.cursor();
            break;
        }
    }

    Ok(paginator.finish(pager, |last| id_of(last.connection.snapshot.conn), scan_cursor))
}

/// Returns a connection, with its channels if it has any.
#[route(get, "/connections/{id}", AnsweredBy::ShardOfConnection)]
async fn show(cx: ApiContext, Path(id): Path<String>) -> ApiResult<Json<Connection>> {
    let services = cx.require_describe(AREA)?;
    let local_id = read_id_on(&id).filter(|(shard, _)| *shard == services.tenants.shard());
    let wanted = local_id.into_iter().map(|(_, conn)| conn).collect();

    let mut items = Vec::new();
    for (snapshot, connection) in find(services, wanted).await {
        if cx.includes_tenant(&connection.tenant) {
            let channels = channels(services, &snapshot, &connection.tenant.as_str().into());
            items.push(Connection { channels, ..connection });
        }
    }
    #[cfg(feature = "standard")]
    let items = home::add_consumers(&cx, items).await?;
    items.into_iter().next().map(Json).ok_or_else(|| HttpError::not_found("connection", &id))
}

/// Describes those of these connections that are open.
pub(super) async fn find(
    services: &Services,
    mut wanted: BTreeSet<ConnId>,
) -> Vec<(ConnectionSnapshot, Connection)> {
    let mut found = Vec::new();
    wanted.retain(|conn| conn.worker < services.local_clients.workers());
    while let Some(&first) = wanted.first() {
        let (batch, next) = services.local_clients.list_connections(first.worker, first.slot).await;
        for snapshot in batch {
            if wanted.remove(&snapshot.conn) {
                found.push(snapshot);
            }
        }

        // The batch has covered this worker's slots up to `next`, or all of them for `None`. A
        // wanted connection in that range that was not found has closed.
        let is_after_batch =
            |conn: &ConnId| next.is_some_and(|next| conn.slot >= next && conn.slot > first.slot);
        wanted.retain(|conn| conn.worker != first.worker || is_after_batch(conn));
    }

    let clients = client_infos(services, &found);
    let describe = |(snapshot, client)| {
        let connection = view(services, &snapshot, client);
        (snapshot, connection)
    };
    found.into_iter().zip(clients).map(describe).collect()
}

/// Disconnects a client. To prevent it from reconnecting, disable its user or ban it.
#[route(
    delete,
    "/connections/{id}",
    AnsweredBy::ShardOfConnection,
    description = "The connection is being closed."
)]
async fn remove(cx: ApiContext, Path(id): Path<String>) -> ApiResult<StatusCode> {
    let services = cx.require_alter(AREA)?;
    let not_found = || HttpError::not_found("connection", &id);
    let local_id = read_id_on(&id).filter(|(shard, _)| *shard == services.tenants.shard());
    let (_, conn) = local_id.ok_or_else(not_found)?;

    let (snapshots, _) = services.local_clients.list_connections(conn.worker, conn.slot).await;
    let found = snapshots.get(..1).filter(|found| found[0].conn == conn).ok_or_else(not_found)?;
    let client = client_infos(services, found).pop();
    let (_, info) =
        client.filter(|(tenant, _)| cx.includes_tenant(tenant.api_name())).ok_or_else(not_found)?;

    cx.audit(
        broker::AuditKind::Change,
        format!("kick connection {id} of client {:?}", info.client),
    );
    services.broker.kick(conn);
    Ok(StatusCode::NO_CONTENT)
}

/// Returns the indexes of the listeners of a protocol.
fn listener_indexes(services: &Services, protocol: &str) -> ApiResult<Vec<u16>> {
    let mut indexes = Vec::new();
    for (index, listener) in (0..).zip(&services.protocols) {
        if *listener == protocol || public_name(listener) == protocol {
            indexes.push(index);
        }
    }

    if indexes.is_empty() {
        let text = format!("protocol {protocol:?} is unknown or not included in this build");
        return Err(HttpError::invalid(text));
    }
    Ok(indexes)
}

/// A parsed connection filter.
struct ConnectionMatcher {
    /// The indexes of the protocol's listeners.
    protocol: Option<Vec<u16>>,
    address: Option<IpAddr>,
    user: Option<String>,
    min_pending_bytes: u64,
}

impl ConnectionMatcher {
    fn new(services: &Services, filter: ConnectionFilter) -> ApiResult<Self> {
        let ConnectionFilter { protocol, user, address, min_pending_bytes, channels: _, each: _ } =
            filter;
        let protocol = protocol.map(|name| listener_indexes(services, &name)).transpose()?;
        let address = address
            .map(|text| {
                text.parse()
                    .map_err(|_| HttpError::invalid(format!("{text:?} is not a valid IP address")))
            })
            .transpose()?;
        Ok(Self { protocol, address, user, min_pending_bytes: min_pending_bytes.unwrap_or(0) })
    }

    fn matches(&self, snapshot: &ConnectionSnapshot) -> bool {
        snapshot.pending_bytes as u64 >= self.min_pending_bytes
            && self.protocol.as_ref().is_none_or(|numbers| numbers.contains(&snapshot.protocol))
            && self.address.is_none_or(|address| {
                snapshot.remote.is_some_and(|remote| remote.ip().to_canonical() == address)
            })
    }
}

/// Returns the tenant, user and name of each connection. The broker knows the name only if the client
/// has logged in with it or has a session.
pub(in crate::api) fn client_infos(
    services: &Services,
    snapshots: &[ConnectionSnapshot],
) -> Vec<PerTenant<ClientInfo>> {
    let conns: Vec<_> = snapshots.iter().map(|snapshot| (snapshot.tenant, snapshot.conn)).collect();
    let mut clients = services.tenants.client_infos(&conns);
    for (snapshot, (_, info)) in snapshots.iter().zip(&mut clients) {
        if let Some(stats) = snapshot.stats.as_ref().filter(|stats| !stats.name.is_empty()) {
            info.client.clone_from(&stats.name);
        }
    }
    clients
}

fn view(
    services: &Services,
    snapshot: &ConnectionSnapshot,
    (tenant, info): PerTenant<ClientInfo>,
) -> Connection {
    let protocol = services.protocols.get(usize::from(snapshot.protocol)).copied();
    let library =
        snapshot.stats.as_ref().map(|stats| format!("{} {}", stats.language, stats.version));
    Connection {
        id: id_on(services.tenants.shard(), snapshot.conn),
        node: snapshot
            .node
            .as_deref()
            .map_or_else(|| services.config.node().name.clone(), str::to_owned),
        protocol: public_name(protocol.unwrap_or_default()).to_owned(),
        tenant: tenant.api_name().to_owned(),
        user: info.user,
        client: info.client,
        library: library.unwrap_or_default().trim().to_owned(),
        address: snapshot.remote.map(|remote| remote.to_string()),
        encrypted: snapshot.encrypted,
        connected_at_ms: snapshot.connected_at_ms,
        received_bytes: snapshot.received,
        sent_bytes: snapshot.sent,
        pending_bytes: snapshot.pending_bytes as u64,
        channels: None,
    }
}

/// Combines the channels that a session reports with the queues of its consumers. Returns `None` if
/// the session reports no channels, or if its tenant does not exist.
pub(super) fn channels(
    services: &Services,
    snapshot: &ConnectionSnapshot,
    tenant: &TenantName,
) -> Option<Channels> {
    let stats = snapshot.stats.as_ref()?;
    let details = stats.channels.as_ref()?;
    let queues: HashMap<_, _> =
        services.tenants.broker(tenant)?.consumed_queues(snapshot.conn).into_iter().collect();

    let consumer = |consumer: &broker_api::ConsumerStats| {
        let queue = queues.get(&consumer.number)?;
        Some(ChannelConsumer {
            tag: consumer.tag.clone(),
            queue: String::from_utf8_lossy(&queue.name).into_owned(),
            no_ack: consumer.no_ack,
            active: queue.is_active,
            single_active: queue.is_single_active,
            exclusive: queue.is_exclusive,
            timeout_ms: consumer.timeout_ms,
            arguments: node::registry::protocols::arguments_json(&consumer.arguments),
        })
    };
    let channel = |channel: &broker_api::ChannelStats| Channel {
        number: channel.number,
        confirms: channel.confirms,
        prefetch: channel.prefetch,
        unacked: channel.unacked,
        unconfirmed: channel.unconfirmed,
        transactional: channel.transactional,
        uncommitted_publishes: channel.uncommitted_publishes,
        uncommitted_acks: channel.uncommitted_acks,
        message_stats: super::tenant::message_stats(&channel.meter),
        consumers: channel.consumers.iter().filter_map(consumer).collect(),
    };

    Some(Channels {
        platform: stats.language.clone(),
        version: stats.version.clone(),
        protocol_version: details.protocol_version.clone(),
        heartbeat_secs: details.heartbeat_secs,
        frame_max: details.frame_max,
        channel_max: details.channel_max,
        mechanism: details.mechanism.clone(),
        local_address: details.local_address.clone(),
        client_properties: node::registry::protocols::arguments_json(&details.client_properties),
        count: details.count,
        consumers: stats.subscriptions as u64,
        items: details.channels.iter().map(channel).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_id_round_trips() {
        let conn = ConnId { worker: 1, slot: 22, generation: 3 };
        assert_eq!(read_id("1-22-3"), Some(conn));
        for other in ["", "1", "1-2", "1-2-3-4", "01-2-3", "a-2-3", "+1-2-3", "1-2-99999999999"] {
            assert_eq!(read_id(other), None, "{other}");
        }
        assert_eq!(read_id_on("1-22-3"), Some((ShardId::META, conn)));
        assert_eq!(read_id_on("1-22-3-4"), Some((ShardId(4), conn)));
        assert_eq!(read_id_on("1-22-3-0"), None);
    }
}
