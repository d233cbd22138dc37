//! `/cluster`: the nodes of a cluster, and operations on them. Every node answers these requests
//! itself.

use std::collections::BTreeMap;
use std::sync::Arc;

use admin_api::{
    Cluster, ClusterAddShardQuery, ClusterDrainQuery, ClusterJoin, ClusterQuery, ClusterReplace,
    ClusterTransfer,
};
use axum::extract::{DefaultBodyLimit, FromRequestParts};
use axum::http::request::Parts;
use cluster::{Operation, OperationError};

use super::prelude::*;
use crate::api::cluster_access::{
    AREA, authorize_change, authorize_read, can_describe, can_see_details,
};
use crate::metrics::collection;
use crate::{ClusterFront, ServerStatus};
use node::cluster::disaster_recovery::inspect_standby;
use node::cluster::problems::{has_faults, hide_faults};
use node::cluster::settings;
use node::cluster::view::describe;

/// Maximum size of a request, which is read before the caller is authenticated.
const BODY_BYTES_MAX: usize = 4096;

define_routes!(
    show, initialize, join, drain, resume, remove, replace, add_shard, remove_shard,
    transfer_leader;
    DefaultBodyLimit::max(BODY_BYTES_MAX)
);

/// A caller that is not authenticated yet, because this node may have no kernel.
struct Caller {
    status: Arc<ServerStatus>,
    parts: Parts,
}

impl FromRequestParts<Arc<ServerStatus>> for Caller {
    type Rejection = HttpError;

    async fn from_request_parts(parts: &mut Parts, status: &Arc<ServerStatus>) -> ApiResult<Self> {
        Ok(Self { status: status.clone(), parts: parts.clone() })
    }
}

/// Returns the cluster as this node sees it, also without a quorum. Like all requests under
/// `/cluster`, it accepts the header `Cluster-Secret` instead of credentials.
#[route(get, "/cluster", AnsweredBy::Node)]
async fn show(
    Caller { status, mut parts }: Caller,
    PlainQuery(ClusterQuery { details }): PlainQuery<ClusterQuery>,
) -> ApiResult<Json<Cluster>> {
    // A standby node has no users with which it could authenticate the caller.
    if status.is_standby() {
        return Err(HttpError::conflict("this is a standby node, which has no admin API").hint(
            "run this command against the primary cluster, which includes its standby, or run \
             `robust-server standby status` on this node",
        ));
    }

    let Some(front) = status.cluster.get() else {
        let cx = ApiContext::from_request_parts(&mut parts, &status).await?;
        let node = cx.require_describe(AREA)?.config.node();
        let id = Some(node.cluster_id.clone());
        return Ok(Json(Cluster { id, node: node.name.clone(), ..Cluster::default() }));
    };

    authorize_read(front, &parts, AREA).await?;
    // An older view could show a node as stoppable although another one has just stopped.
    front.node.refresh_view().await;
    let mut view = front.node.view().borrow().clone();
    if has_faults(&view) && !can_see_details(front, &parts).await {
        hide_faults(Arc::make_mut(&mut view));
    }

    let id = Some(front.services.config.node().cluster_id.clone()).filter(|id| !id.is_empty());
    let mut cluster = describe(&view, front.node.name(), id, &front.services.monitor.alarms);
    if details {
        add_details(&mut cluster, &status, front, &parts).await?;
    }
    Ok(Json(cluster))
}

/// Adds the standby and the comparison of the settings, for which other nodes must be asked.
async fn add_details(
    cluster: &mut Cluster,
    status: &ServerStatus,
    front: &ClusterFront,
    parts: &Parts,
) -> ApiResult<()> {
    let nodes = collection::settings(status, front).await;

    // A node without storage need not know the standby, and the list of any node can be outdated.
    let lists = nodes.values().map(|node| &node.other_site);
    let addresses = lists.max_by_key(|list| list.len()).filter(|list| !list.is_empty());
    let mut standby_nodes = BTreeMap::new();
    if let Some(addresses) = addresses {
        let alarms = &front.services.monitor.alarms;
        let inspection =
            inspect_standby(front.services.config.at_startup(), addresses, alarms).await;
        let (standby, answers) = inspection.map_err(|error| {
            HttpError::new(Code::Internal, format!("failed to ask the standby: {error}"))
        })?;
        cluster.standby = Some(standby);
        standby_nodes = answers;
    }

    let mut comparison = settings::compare(&nodes, &standby_nodes);
    let has_differences = !comparison.differences.is_empty();
    if has_differences && !can_describe(front, parts, super::config::AREA).await {
        for difference in &mut comparison.differences {
            difference.variants.iter_mut().for_each(|variant| variant.value = None);
        }
    }
    cluster.settings = Some(comparison);
    Ok(())
}

/// Authorizes and runs an operation. `change` describes it for the audit log.
async fn execute(caller: Caller, change: String, operation: Operation) -> ApiResult<StatusCode> {
    let Caller { status, mut parts } = caller;
    let Some(front) = status.cluster.get() else {
        ApiContext::from_request_parts(&mut parts, &status).await?.require_alter(AREA)?;
        return Err(HttpError::conflict("this server is a single node")
            .hint("set cluster.listen, cluster.secret and node.name, and restart it"));
    };

    let is_bootstrap = matches!(operation, Operation::Initialize | Operation::Join { .. });
    authorize_change(front, &parts, change, is_bootstrap).await?;

    front.node.execute(operation).await.map_err(|error| {
        let code = match error {
            OperationError::NoLeader => Code::Unavailable,
            OperationError::NotFound(_) => Code::NotFound,
            OperationError::Refused(_) => Code::Conflict,
            OperationError::Pending(_) => Code::Pending,
            OperationError::Failed(_) => Code::UnknownOutcome,
        };
        HttpError::new(code, error.to_string())
    })?;
    Ok(StatusCode::NO_CONTENT)
}

/// Founds a cluster on this node, with the data that it has. A local caller needs no credentials.
#[route(post, "/cluster/init", AnsweredBy::Node)]
async fn initialize(caller: Caller) -> ApiResult<StatusCode> {
    let change = "initialize cluster".to_owned();
    execute(caller, change, Operation::Initialize).await
}

/// Makes this node join the cluster of another node. A local caller needs no credentials.
#[route(post, "/cluster/join", AnsweredBy::Node)]
async fn join(
    caller: Caller,
    Body(ClusterJoin { address }): Body<ClusterJoin>,
) -> ApiResult<StatusCode> {
    let change = format!("join cluster through {address:?}");
    execute(caller, change, Operation::Join { address }).await
}

/// Moves the clients, the leaders and the data shards away from a node. It becomes not ready. The
/// request first waits until the node can be stopped without losing a quorum.
#[route(post, "/cluster/nodes/{name}/drain", AnsweredBy::Node)]
async fn drain(
    caller: Caller,
    Path(node): Path<String>,
    PlainQuery(ClusterDrainQuery { force }): PlainQuery<ClusterDrainQuery>,
) -> ApiResult<StatusCode> {
    let change = format!("drain node {node}{}", if force { " by force" } else { "" });
    execute(caller, change, Operation::Drain { node, force }).await
}

/// Ends the draining of a node.
#[route(post, "/cluster/nodes/{name}/resume", AnsweredBy::Node)]
async fn resume(caller: Caller, Path(node): Path<String>) -> ApiResult<StatusCode> {
    let change = format!("resume node {node}");
    execute(caller, change, Operation::Resume { node }).await
}

/// Moves the data shards away from a node, and removes it from the cluster.
#[route(delete, "/cluster/nodes/{name}", AnsweredBy::Node)]
async fn remove(caller: Caller, Path(node): Path<String>) -> ApiResult<StatusCode> {
    let change = format!("remove node {node}");
    execute(caller, change, Operation::Remove { node }).await
}

/// Replaces a node with one that has joined.
#[route(post, "/cluster/nodes/{name}/replace", AnsweredBy::Node)]
async fn replace(
    caller: Caller,
    Path(old): Path<String>,
    Body(ClusterReplace { with: new }): Body<ClusterReplace>,
) -> ApiResult<StatusCode> {
    let change = format!("replace node {old} with {new}");
    execute(caller, change, Operation::Replace { old, new }).await
}

/// Adds a data shard, and waits until it is active. During a removal, it keeps that shard instead.
#[route(post, "/cluster/shards", AnsweredBy::Node)]
async fn add_shard(
    caller: Caller,
    PlainQuery(ClusterAddShardQuery { confirm }): PlainQuery<ClusterAddShardQuery>,
) -> ApiResult<StatusCode> {
    execute(caller, "add shard".to_owned(), Operation::AddShard { is_confirmed: confirm }).await
}

/// Moves the partitions away from a data shard, and deletes it.
#[route(
    delete,
    "/cluster/shards/{shard}",
    AnsweredBy::Node,
    params(("shard" = u16, Path, description = "The shard's id."))
)]
async fn remove_shard(caller: Caller, Path(shard): Path<String>) -> ApiResult<StatusCode> {
    let shard: u16 = shard.parse().map_err(|_| HttpError::not_found("data shard", &shard))?;
    execute(caller, format!("remove shard {shard}"), Operation::RemoveShard { shard }).await
}

/// Makes another node the leader of a shard.
#[route(post, "/cluster/transfer-leader", AnsweredBy::Node)]
async fn transfer_leader(
    caller: Caller,
    Body(ClusterTransfer { node, shard }): Body<ClusterTransfer>,
) -> ApiResult<StatusCode> {
    let to = node.as_deref().unwrap_or("another node");
    let (change, operation) = match shard {
        0 => (format!("transfer leadership to {to}"), Operation::TransferLeadership { node }),
        _ => (
            format!("transfer leadership of shard {shard} to {to}"),
            Operation::TransferShard { shard, node },
        ),
    };
    execute(caller, change, operation).await
}
