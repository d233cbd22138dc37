//! Sends the requests about a tenant to the kernel of its home shard (ADR 89).
//!
//! Shard 0 has the login sessions, so it authenticates every request. It passes the identity on in
//! a header, which only a data shard accepts. Clients cannot reach one: their nodes forward to shard 0.

use std::sync::{Arc, Mutex};

use admin_api::{Code, EventQuery};
use axum::extract::{ConnectInfo, FromRequestParts, Query, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue, Uri};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use broker_api::{Notice, ShardId};
use driver::LocalEvent;
use security::Identity;

use super::context::{ApiContext, Authenticated, Delegated};
use super::routes::connections::{home::id_at, read_id_on};
use super::{ApiResult, HttpError, ROOT, cluster_access};
use crate::{ClusterFront, Peer, ServerStatus, Services, front};
use node::cluster::messages::{AdminRequest, HttpClient};

const IDENTITY: HeaderName = HeaderName::from_static("robust-identity");

/// The first path segments of the resources that can be at a tenant's home.
const RESOURCES: &[&str] = &[
    "a2a",
    "access-checks",
    "agent-runs",
    "agent-search",
    "agent-tasks",
    "agent-tools",
    "agent-workflows",
    "agents",
    "bindings",
    "buckets",
    "connections",
    "connectors",
    "connz",
    "consumers",
    "events",
    "exchanges",
    "groups",
    "jsz",
    "kv",
    "lag",
    "leafz",
    "links",
    "mailboxes",
    "mcp",
    "members",
    "messages",
    "moves",
    "pipelines",
    "policies",
    "queues",
    "retained",
    "rocketmq",
    "schema-registry",
    "schemas",
    "sessions",
    "site-groups",
    "sites",
    "storage",
    "streams",
    "subject",
    "subject-tree",
    "subjects",
    "subscriptions",
    "tenant",
    "trace",
    "transactions",
    "views",
];

fn resource(path: &str) -> &str {
    path.strip_prefix(ROOT).unwrap_or(path).split('/').nth(1).unwrap_or_default()
}

/// On shard 0, forwards a request if its tenant has another home. On a data shard, accepts the
/// identity that shard 0 has sent.
pub(super) async fn route(
    State(status): State<Arc<ServerStatus>>,
    request: Request,
    next: Next,
) -> Response {
    let Some((front, services)) = status.cluster.get().zip(status.services()) else {
        return next.run(request).await;
    };
    let (mut parts, body) = request.into_parts();
    if services.tenants.shard() != ShardId::META {
        let Some(identity) = sent_identity(&parts) else {
            return HttpError::unexpected_reply().into_response();
        };
        parts.extensions.insert(Delegated(identity));
    } else if RESOURCES.contains(&resource(parts.uri.path())) {
        let cx = ApiContext::from_request_parts(&mut parts, &status).await;
        let home = cx.as_ref().map_or(ShardId::META, |cx| home_of(cx, services, &parts));
        match cx {
            Ok(cx) if home != ShardId::META => {
                let forwarded = forward(front, cx, home, Request::from_parts(parts, body));
                return forwarded.await.unwrap_or_else(IntoResponse::into_response);
            }
            cx => drop(parts.extensions.insert(Authenticated(Arc::new(Mutex::new(Some(cx)))))),
        }
    }
    next.run(Request::from_parts(parts, body)).await
}

fn sent_identity(parts: &Parts) -> Option<Identity> {
    wire::decode(&STANDARD.decode(parts.headers.get(IDENTITY)?).ok()?.into()).ok()
}

fn home_of(cx: &ApiContext, services: &Services, parts: &Parts) -> ShardId {
    let path = parts.uri.path();
    match resource(path) {
        // Shard 0 lists all connections, but the id of a single one can name another shard.
        "connections" => {
            let named = path.rsplit('/').next().and_then(read_id_on).map(|(shard, _)| shard);
            let topology = services.config.node().topology.get().unwrap_or_default();
            let exists = |shard: &ShardId| topology.shards.iter().any(|known| known.id == *shard);
            named.filter(exists).unwrap_or(ShardId::META)
        }
        // Only the messages are at the home. A browser cannot set a header on a WebSocket, so this
        // route has the tenant in its query.
        "events" => {
            let query = Query::<EventQuery>::try_from_uri(&parts.uri).ok();
            let Some(Query(query)) = query.filter(|query| query.tail.is_some()) else {
                return ShardId::META;
            };
            let named = query.tenant.filter(|name| !name.is_empty());
            let named = named.and_then(|name| services.tenants.broker(&name));
            named.as_ref().unwrap_or(cx.broker()).home()
        }
        // Shard 0 lists all connections, but only the home knows their subscriptions.
        "connz" if !parts.uri.query().is_some_and(|query| query.contains("subs=")) => ShardId::META,
        "storage" if !path.ends_with("/damage") => ShardId::META,
        "leafz" | "links" => ShardId::DEFAULT_HOME,
        _ => cx.broker().home(),
    }
}

/// Replaces the id that shard 0 has given a connection in a query with its id at the home.
async fn translate_connection(cx: &ApiContext, home: ShardId, uri: &mut Uri) -> ApiResult<()> {
    let (prefix, area) = match resource(uri.path()) {
        "members" | "subscriptions" => ("connection=", "connections"),
        "trace" => ("client=", "trace"),
        _ => return Ok(()),
    };
    let mut pairs: Vec<_> = uri.query().unwrap_or_default().split('&').map(str::to_owned).collect();
    let Some(pair) = pairs.iter_mut().find(|pair| pair.starts_with(prefix)) else { return Ok(()) };
    let Some((ShardId::META, conn)) = read_id_on(&pair[prefix.len()..]) else { return Ok(()) };
    cx.require_describe(area)?;
    if let Some(id) = id_at(cx, home, conn).await? {
        *pair = format!("{prefix}{id}");
        let translated = format!("{}?{}", uri.path(), pairs.join("&")).parse();
        *uri = translated.map_err(|_| HttpError::unexpected_reply())?;
    }
    Ok(())
}

async fn forward(
    front: &ClusterFront,
    cx: ApiContext,
    ShardId(home): ShardId,
    mut request: Request,
) -> ApiResult<Response> {
    translate_connection(&cx, ShardId(home), request.uri_mut()).await?;
    let peer = request.extensions().get::<ConnectInfo<Peer>>().map(|info| info.0);
    let Peer { address, encrypted, login_methods, has_cluster_secret, .. } =
        peer.ok_or_else(HttpError::unexpected_reply)?;
    let identity = HeaderValue::try_from(STANDARD.encode(wire::encode(&*cx.actor().identity)));
    request.headers_mut().insert(IDENTITY, identity.map_err(|_| HttpError::unexpected_reply())?);
    let client =
        AdminRequest::Http(HttpClient { address, encrypted, login_methods, has_cluster_secret });
    let stream = front.connect_patiently(home, &client).await.map_err(|error| {
        let text = format!("failed to reach shard {home}, the home of the tenant: {error}");
        HttpError::new(Code::Unavailable, text).hint("`robust-ctl cluster status` shows its state")
    })?;
    // A WebSocket ends with the login session, which only this kernel knows.
    let is_end = |event| matches!(event, LocalEvent::Notice(Notice::Kicked | Notice::BrokerClosed));
    let revoked = async move { while !is_end(cx.next().await) {} };
    let is_safe = request.method().is_safe();
    let response = front::exchange(stream, request, revoked).await;
    response.map_err(|error| cluster_access::leader_lost(is_safe, &error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resource_is_the_first_segment_below_the_root() {
        assert_eq!(resource("/api/v1/streams/orders"), "streams");
        assert_eq!(resource("/schema-registry/subjects"), "schema-registry");
        assert_eq!(resource("/api/v1"), "");
    }
}
