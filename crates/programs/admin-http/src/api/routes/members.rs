//! `/members`: the clients of a consumer of any protocol, and the consumers of a client (ADR 139).
//!
//! The broker knows a member by the id of its connection. Its name and address come from the worker that
//! has the connection, as in `/connections`.
//!
//! A *token* is a number that identifies a group member in its requests for records.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use admin_api::{Assignment, Connection, ConsumerKind, ConsumerRef, Member, MemberQuery, Members};
use broker::{ConsumerKey, MemberScope, Membership};
use broker_api::{ConnId, ShardId};
use driver::ConnectionSnapshot;

#[cfg(feature = "standard")]
use super::connections::home;
use super::connections::{self, read_id_on};
use super::lag::key_of;
use super::prelude::*;
use crate::api::encoding::text;
use crate::blocking::spawn_blocking;
use node::monitor::consumer_ref;

/// The area of `admin` grants. A member reveals what the list of connections does.
const AREA: &str = "connections";

define_routes!(list);

/// Lists the members of a consumer, or the memberships of a connection. The list is empty if the caller
/// cannot describe the consumer.
#[route(get, "/members", AnsweredBy::HomeWithConnectionId)]
async fn list(
    cx: ApiContext,
    PlainQuery(query): PlainQuery<MemberQuery>,
) -> ApiResult<Json<Members>> {
    cx.require_describe(AREA)?;
    let MemberQuery { kind, name, stream, partition, connection } = query;
    let is_consumer = kind == Some(ConsumerKind::Consumer);
    if stream.is_some() != is_consumer || (partition.is_some() && !is_consumer) {
        let reason =
            "the kind consumer needs a stream, and only this kind has a stream and a partition";
        return Err(HttpError::invalid(reason));
    }

    let members = match (kind, name, connection) {
        (Some(kind), Some(name), None) => {
            let key = key_of(&ConsumerRef { kind, name, stream, partition });
            find(&cx, MemberScope::Of(key)).await?
        }
        (None, None, Some(id)) => memberships(&cx, &id).await?,
        _ => return Err(HttpError::invalid("specify either kind and name, or connection")),
    };
    Ok(Json(members))
}

/// Returns the memberships of a connection. A member of a share group fetches through other connections
/// than the one that has joined, so its figures come from the list of its group.
async fn memberships(cx: &ApiContext, id: &str) -> ApiResult<Members> {
    let ids = ids_of(cx, id).await?;
    let mut members = find(cx, MemberScope::On(ids)).await?;
    let joined = members
        .items
        .iter_mut()
        .find(|member| member.consumer.kind == ConsumerKind::ShareGroup && member.id.is_some());
    if let Some(member) = joined {
        let group = find(cx, MemberScope::Of(key_of(&member.consumer))).await?;
        if let Some(own) = group.items.into_iter().find(|other| other.id == member.id) {
            *member = own;
        }
    }
    Ok(members)
}

/// Returns the members for the description of a consumer, if the caller can describe connections.
pub(super) async fn of(cx: &ApiContext, key: ConsumerKey) -> ApiResult<Vec<Member>> {
    if !cx.can_describe(AREA) {
        return Ok(Vec::new());
    }
    Ok(find(cx, MemberScope::Of(key)).await?.items)
}

/// Like [`of`], for a group.
pub(super) async fn of_group(
    cx: &ApiContext,
    kind: ConsumerKind,
    name: &str,
) -> ApiResult<Vec<Member>> {
    let name = name.to_owned();
    of(cx, key_of(&ConsumerRef { kind, name, stream: None, partition: None })).await
}

/// Returns the ids that a connection has on this shard and on the tenant's other shards.
#[cfg_attr(
    not(feature = "standard"),
    expect(clippy::unused_async, reason = "a cluster waits here")
)]
async fn ids_of(cx: &ApiContext, id: &str) -> ApiResult<BTreeMap<ShardId, ConnId>> {
    let (shard, conn) = read_id_on(id).ok_or_else(|| HttpError::not_found("connection", id))?;
    // A connection that does not use the tenant's home has no id here.
    if shard != cx.services()?.tenants.shard() {
        return Ok(BTreeMap::new());
    }

    let mut ids = BTreeMap::new();
    ids.insert(shard, conn);
    #[cfg(feature = "standard")]
    for host in cx.broker().hosts() {
        let id = home::id_at(cx, host, conn).await.ok().flatten();
        if let Some((shard, conn)) = id.as_deref().and_then(read_id_on) {
            ids.insert(shard, conn);
        }
    }
    Ok(ids)
}

/// Returns the members in a scope with their connections, highest lag first.
async fn find(cx: &ApiContext, scope: MemberScope) -> ApiResult<Members> {
    let broker = cx.broker().clone();
    let viewer = cx.with_handle(|_, conn| conn);
    let memberships = spawn_blocking(move || broker.members(viewer, &scope)).await?;

    let services = cx.services()?;
    let ids = memberships
        .all
        .iter()
        .filter_map(|membership| Some((membership.shard, membership.member.conn?)));
    let (local, on_other_shards): (BTreeSet<_>, BTreeSet<_>) =
        ids.partition(|(shard, _)| *shard == services.tenants.shard());
    let mut snapshots = BTreeMap::new();
    let mut open_connections = BTreeMap::new();
    for (snapshot, connection) in
        connections::find(services, local.iter().map(|(_, conn)| *conn).collect()).await
    {
        open_connections.insert((services.tenants.shard(), snapshot.conn), connection);
        snapshots.insert(snapshot.conn, snapshot);
    }
    #[cfg(feature = "standard")]
    home::complete(cx, &on_other_shards, &mut open_connections).await;
    #[cfg(not(feature = "standard"))]
    drop(on_other_shards);

    let mut items = merge_members(&memberships.all, &open_connections, &snapshots);
    items.sort_by_key(|member| Reverse((member.lag, member.unacked)));
    Ok(Members { items, is_partial: !memberships.is_complete })
}

/// Describes each client of a consumer once. A client can be known from two sides: listed as a
/// member, and as a receiver that has taken records from the shared consumers of a group. The
/// counts of a receiver are added to the entry of the same client.
fn merge_members(
    memberships: &[Membership],
    open: &BTreeMap<(ShardId, ConnId), Connection>,
    snapshots: &BTreeMap<ConnId, ConnectionSnapshot>,
) -> Vec<Member> {
    let (receivers, listed): (Vec<_>, Vec<_>) =
        memberships.iter().partition(|membership| membership.is_receiver);

    let with_token = |membership: &Membership| {
        let conn = membership.member.conn;
        let connection = conn.and_then(|conn| open.get(&(membership.shard, conn)));
        let snapshot = conn.and_then(|conn| snapshots.get(&conn));
        Some((membership.member.token, view(membership, connection, snapshot)?))
    };

    let mut merged: Vec<(u32, Member)> = listed.into_iter().filter_map(with_token).collect();
    for (token, member) in receivers.into_iter().filter_map(with_token) {
        let same_client = merged.iter_mut().find(|(known_token, known)| {
            *known_token == token && is_same_client(token, known, &member)
        });
        if let Some((_, known)) = same_client {
            add_counts(known, &member);
        } else if member.connection.is_some() {
            merged.push((token, member));
        }
    }
    merged.into_iter().map(|(_, member)| member).collect()
}

/// Returns `true` if two entries with the same `token` describe one client of one consumer.
fn is_same_client(token: u32, one: &Member, other: &Member) -> bool {
    // A client without a token has 0, and only its connection identifies it.
    one.consumer == other.consumer && (token != 0 || one.connection == other.connection)
}

fn add_counts(member: &mut Member, receiver: &Member) {
    if let Some(unacked) = receiver.unacked {
        member.unacked = Some(member.unacked.unwrap_or(0) + unacked);
    }
    member.prefetch = member.prefetch.max(receiver.prefetch);
}

/// Describes a member. Returns `None` for a kind of consumer that the API does not know.
fn view(
    Membership { key, member, lag, .. }: &Membership,
    connection: Option<&Connection>,
    snapshot: Option<&ConnectionSnapshot>,
) -> Option<Member> {
    let mut streams = BTreeMap::<_, BTreeSet<u32>>::new();
    for (stream, partition) in &member.assignment {
        streams.entry(stream).or_default().insert(*partition);
    }
    let assignment = streams.into_iter().map(|(stream, partitions)| Assignment {
        stream: text(stream),
        partitions: partitions.into_iter().collect(),
    });

    let non_empty = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
    Some(Member {
        consumer: consumer_ref(key)?,
        client: non_empty(&member.client)
            .or_else(|| non_empty(&connection?.client))
            .unwrap_or_default(),
        connection: connection.map(|connection| connection.id.clone()),
        protocol: connection.map(|connection| connection.protocol.clone()),
        address: connection
            .and_then(|connection| connection.address.clone())
            .or_else(|| non_empty(&member.host)),
        user: connection.map(|connection| connection.user.clone()),
        id: non_empty(&member.id).or_else(|| consumer_tag(member.number?, snapshot?)),
        assignment: assignment.collect(),
        prefetch: member.prefetch,
        unacked: member.unacked,
        selector: member.selector.clone(),
        blocked: member.is_blocked,
        lag: lag.map(|lag| lag.records),
        lag_is_upper_bound: lag.is_some_and(|lag| lag.is_upper_bound),
    })
}

/// Returns the name by which a client knows one of its queue consumers.
fn consumer_tag(number: u32, snapshot: &ConnectionSnapshot) -> Option<String> {
    let channels = &snapshot.stats.as_ref()?.channels.as_ref()?.channels;
    let mut consumers = channels.iter().flat_map(|channel| &channel.consumers);
    consumers.find(|consumer| consumer.number == number).map(|consumer| consumer.tag.clone())
}
