//! The connections of tenants whose home is a data shard (ADR 89).
//!
//! Shard 0 lists every connection, because all log in there. Only the home knows their consumers and
//! subscriptions, under another id. It finds a connection by its node and its client's address.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use admin_api::{Code, Connection};
use broker_api::{ConnId, ShardId};

use super::{ConnectionScan, channels, client_infos, id_on, read_id_on, view};
use crate::Services;
use crate::api::{ApiContext, ApiResult, HttpError};
use node::cluster::messages::{AdminRequest, ConnectionKey};

fn key_of(connection: &Connection) -> ConnectionKey {
    let Connection { node, protocol, address, .. } = connection;
    ConnectionKey { node: node.clone(), protocol: protocol.clone(), address: address.clone() }
}

/// Describes the connections with these keys, as far as this kernel knows them.
pub(crate) async fn find(services: &Services, keys: Vec<ConnectionKey>) -> Vec<Connection> {
    let mut wanted: HashSet<_> = keys.into_iter().filter(|key| key.address.is_some()).collect();
    let mut found = Vec::new();
    let mut scan = ConnectionScan::all(services);
    while !wanted.is_empty()
        && let Some(snapshots) = scan.next().await
    {
        for (one, client) in snapshots.iter().zip(client_infos(services, &snapshots)) {
            let connection = view(services, one, client);
            if wanted.remove(&key_of(&connection)) {
                let channels = channels(services, one, &connection.tenant.as_str().into());
                found.push(Connection { channels, ..connection });
            }
        }
    }
    found
}

/// Describes those of these connections of this kernel that are open.
pub(crate) async fn find_by_id(services: &Services, ids: &[String]) -> Vec<Connection> {
    let own = ids.iter().filter_map(|id| read_id_on(id));
    let own = own.filter(|(shard, _)| *shard == services.tenants.shard()).map(|(_, conn)| conn);
    super::find(services, own.collect())
        .await
        .into_iter()
        .map(|(_, connection)| connection)
        .collect()
}

/// Adds to `open` the connections that other shards know by the ids `others`. Then it sets the `id`
/// field of each connection to the id under which shard 0 lists it; the map's keys do not change.
/// A shard that does not answer is skipped.
pub(in crate::api) async fn complete(
    cx: &ApiContext,
    others: &BTreeSet<(ShardId, ConnId)>,
    open: &mut BTreeMap<(ShardId, ConnId), Connection>,
) {
    let mut by_shard = BTreeMap::<ShardId, Vec<String>>::new();
    for (shard, conn) in others {
        by_shard.entry(*shard).or_default().push(id_on(*shard, *conn));
    }
    for (shard, ids) in by_shard {
        let answer = send(cx, shard, &AdminRequest::ConnectionsById(ids)).await.unwrap_or_default();
        for connection in answer {
            if let Some(id) = read_id_on(&connection.id) {
                open.insert(id, connection);
            }
        }
    }

    let on_data_shards = open.iter_mut().filter(|((shard, _), _)| *shard != ShardId::META);
    let on_data_shards: Vec<_> = on_data_shards.map(|(_, connection)| connection).collect();
    if on_data_shards.is_empty() {
        return;
    }

    let keys = on_data_shards.iter().map(|connection| key_of(connection)).collect();
    let on_shard_0 = find_on_shard(cx, ShardId::META, keys).await.unwrap_or_default();
    let ids: HashMap<_, _> = on_shard_0.into_iter().map(|one| (key_of(&one), one.id)).collect();
    for connection in on_data_shards {
        if let Some(id) = ids.get(&key_of(connection)) {
            connection.id.clone_from(id);
        }
    }
}

/// Returns the connections with these keys as a shard knows them.
async fn find_on_shard(
    cx: &ApiContext,
    shard: ShardId,
    keys: Vec<ConnectionKey>,
) -> ApiResult<Vec<Connection>> {
    send(cx, shard, &AdminRequest::Connections(keys)).await
}

async fn send(
    cx: &ApiContext,
    ShardId(home): ShardId,
    request: &AdminRequest,
) -> ApiResult<Vec<Connection>> {
    let front = cx.status().cluster.get().ok_or_else(HttpError::internal)?;
    front.ask(home, request).await.map_err(|error| {
        let text = format!("failed to read the connections of shard {home}: {error}");
        HttpError::new(Code::Unavailable, text).hint("`robust-ctl cluster status` shows its state")
    })
}

/// Adds the consumers that only other shards know to the channels of a page.
pub(super) async fn add_consumers(
    cx: &ApiContext,
    mut items: Vec<Connection>,
) -> ApiResult<Vec<Connection>> {
    let tenants = &cx.services()?.tenants;
    let mut by_home = BTreeMap::<ShardId, Vec<&mut Connection>>::new();
    for connection in &mut items {
        if connection.channels.as_ref().is_some_and(|channels| channels.consumers > 0)
            && let Some(broker) = tenants
                .broker(&connection.tenant.as_str().into())
                .filter(|broker| !broker.is_home())
        {
            by_home.entry(broker.home()).or_default().push(connection);
        }
    }

    for (home, connections) in by_home {
        let keys = connections.iter().map(|connection| key_of(connection)).collect();
        // A home without a leader has no consumers, and must not hide the other connections.
        let at_home = find_on_shard(cx, home, keys).await.unwrap_or_default();
        let mut channels_by_key: HashMap<_, _> = at_home
            .into_iter()
            .map(|connection| (key_of(&connection), connection.channels))
            .collect();
        for connection in connections {
            if let Some(channels) = channels_by_key.remove(&key_of(connection)).flatten() {
                connection.channels = Some(channels);
            }
        }
    }
    Ok(items)
}

/// Returns the id that a connection of shard 0 has on another shard, if it uses that shard.
pub(in crate::api) async fn id_at(
    cx: &ApiContext,
    home: ShardId,
    conn: ConnId,
) -> ApiResult<Option<String>> {
    let services = cx.services()?;
    let (snapshots, _) = services.local_clients.list_connections(conn.worker, conn.slot).await;
    let Some(one) = snapshots.first().filter(|one| one.conn == conn) else { return Ok(None) };
    let key = key_of(&view(services, one, Default::default()));
    Ok(find_on_shard(cx, home, vec![key]).await?.pop().map(|found| found.id))
}
