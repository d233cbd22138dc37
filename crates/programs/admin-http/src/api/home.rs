//! Sends a request to the shard that its route declares, usually the tenant's home (ADR 89).
//!
//! Shard 0 has the login sessions, so it authenticates every request. It passes the identity on in
//! a header, which only a data shard accepts. Clients cannot reach one: their nodes forward to shard 0.

use std::sync::{Arc, Mutex};

use admin_api::{Code, EventQuery};
use axum::Router;
use axum::extract::{ConnectInfo, FromRequestParts, Query, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue, Uri};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use broker_api::{Notice, ShardId};
use driver::LocalEvent;
use security::{Identity, TenantName};

use super::context::{ApiContext, Authenticated, Delegated};
use super::routes::connections::{home::id_at, read_id_on};
use super::{AnsweredBy, ApiResult, HttpError, cluster_access};
use crate::{ClusterFront, Peer, ServerStatus, Services, front};
use node::cluster::messages::{AdminRequest, HttpClient};

const IDENTITY: HeaderName = HeaderName::from_static("robust-identity");

/// Adds the layer that brings the requests for these routes to the shard that answers them.
pub(super) fn with_forwarding(
    routes: Router<Arc<ServerStatus>>,
    status: &Arc<ServerStatus>,
    answered_by: AnsweredBy,
) -> Router<Arc<ServerStatus>> {
    routes.route_layer(from_fn_with_state((status.clone(), answered_by), route))
}

/// Shard 0 receives all requests, and forwards those that another shard must answer: usually the
/// tenant's home, which has its queues and sessions. That shard accepts the identity that shard 0
/// has sent.
async fn route(
    State((status, answered_by)): State<(Arc<ServerStatus>, AnsweredBy)>,
    request: Request,
    next: Next,
) -> Response {
    // Only a cluster node whose services have started can forward a request.
    let Some((front, services)) = status.cluster.get().zip(status.services()) else {
        return next.run(request).await;
    };

    let (mut parts, body) = request.into_parts();
    // On a data shard, the request comes from shard 0, which has authenticated the caller.
    if services.tenants.shard() != ShardId::META {
        let Some(identity) = sent_identity(&parts) else {
            return HttpError::internal().into_response();
        };
        parts.extensions.insert(Delegated(identity));
        return next.run(Request::from_parts(parts, body)).await;
    }
    if matches!(answered_by, AnsweredBy::Node | AnsweredBy::Meta) {
        return next.run(Request::from_parts(parts, body)).await;
    }

    // The shard depends on the caller's tenant, which is known only after authentication.
    let cx = ApiContext::from_request_parts(&mut parts, &status).await;
    let home = cx.as_ref().map_or(ShardId::META, |cx| shard_of(answered_by, cx, services, &parts));
    match cx {
        Ok(cx) if home != ShardId::META => {
            let forwarded = forward(front, cx, answered_by, home, Request::from_parts(parts, body));
            forwarded.await.unwrap_or_else(IntoResponse::into_response)
        }
        cx => {
            // The handler takes this result instead of authenticating the caller again.
            parts.extensions.insert(Authenticated(Arc::new(Mutex::new(Some(cx)))));
            next.run(Request::from_parts(parts, body)).await
        }
    }
}

fn sent_identity(parts: &Parts) -> Option<Identity> {
    wire::decode(&STANDARD.decode(parts.headers.get(IDENTITY)?).ok()?.into()).ok()
}

/// Returns the shard that must answer a request.
fn shard_of(
    answered_by: AnsweredBy,
    cx: &ApiContext,
    services: &Services,
    parts: &Parts,
) -> ShardId {
    match answered_by {
        AnsweredBy::Node | AnsweredBy::Meta => ShardId::META,
        AnsweredBy::DefaultHome => ShardId::DEFAULT_HOME,
        AnsweredBy::Home | AnsweredBy::HomeWithConnectionId | AnsweredBy::HomeWithClientId => {
            cx.broker().home()
        }

        // Shard 0 lists all connections, but the id of a single one can name another shard.
        AnsweredBy::ShardOfConnection => {
            let path = parts.uri.path();
            let named = path.rsplit('/').next().and_then(read_id_on).map(|(shard, _)| shard);
            let topology = services.config.node().topology.get().unwrap_or_default();
            let exists = |shard: &ShardId| topology.shards.iter().any(|known| known.id == *shard);
            named.filter(exists).unwrap_or(ShardId::META)
        }

        // Only the messages are at the home. A browser cannot set a header on a WebSocket, so this
        // route has the tenant in its query.
        AnsweredBy::HomeForTail => {
            let query = Query::<EventQuery>::try_from_uri(&parts.uri).ok();
            let Some(Query(query)) = query.filter(|query| query.tail.is_some()) else {
                return ShardId::META;
            };
            let tenant =
                query.tenant.as_deref().map(TenantName::from).filter(|name| !name.is_default());
            let named_broker = tenant.and_then(|name| services.tenants.broker(&name));
            named_broker.as_ref().unwrap_or(cx.broker()).home()
        }

        // Shard 0 lists all connections, but only the home knows their subscriptions.
        AnsweredBy::HomeForSubscriptions => {
            let has_subscriptions = parts.uri.query().is_some_and(|query| query.contains("subs="));
            if has_subscriptions { cx.broker().home() } else { ShardId::META }
        }
    }
}

/// A connection has one id on shard 0, which lists it, and another at its tenant's home. If the
/// query of `uri` has the former, this replaces it with the latter.
async fn translate_connection(
    cx: &ApiContext,
    answered_by: AnsweredBy,
    home: ShardId,
    uri: &mut Uri,
) -> ApiResult<()> {
    let (prefix, area) = match answered_by {
        AnsweredBy::HomeWithConnectionId => ("connection=", "connections"),
        AnsweredBy::HomeWithClientId => ("client=", "trace"),
        AnsweredBy::Node
        | AnsweredBy::Meta
        | AnsweredBy::Home
        | AnsweredBy::DefaultHome
        | AnsweredBy::HomeForTail
        | AnsweredBy::HomeForSubscriptions
        | AnsweredBy::ShardOfConnection => return Ok(()),
    };

    let mut pairs: Vec<_> = uri.query().unwrap_or_default().split('&').map(str::to_owned).collect();
    let Some(pair) = pairs.iter_mut().find(|pair| pair.starts_with(prefix)) else { return Ok(()) };
    let Some((ShardId::META, conn)) = read_id_on(&pair[prefix.len()..]) else { return Ok(()) };

    cx.require_describe(area)?;
    if let Some(id) = id_at(cx, home, conn).await? {
        *pair = format!("{prefix}{id}");
        let translated = format!("{}?{}", uri.path(), pairs.join("&")).parse();
        *uri = translated.map_err(|_| HttpError::internal())?;
    }
    Ok(())
}

/// Sends a request with the caller's identity to the shard `home`, and returns its response.
async fn forward(
    front: &ClusterFront,
    cx: ApiContext,
    answered_by: AnsweredBy,
    ShardId(home): ShardId,
    mut request: Request,
) -> ApiResult<Response> {
    translate_connection(&cx, answered_by, ShardId(home), request.uri_mut()).await?;

    let peer = request.extensions().get::<ConnectInfo<Peer>>().map(|info| info.0);
    let Peer { address, encrypted, login_methods, has_cluster_secret, .. } =
        peer.ok_or_else(HttpError::internal)?;
    let identity = HeaderValue::try_from(STANDARD.encode(wire::encode(&*cx.actor().identity)));
    request.headers_mut().insert(IDENTITY, identity.map_err(|_| HttpError::internal())?);

    let client =
        AdminRequest::Http(HttpClient { address, encrypted, login_methods, has_cluster_secret });
    let stream = front.connect_patiently(home, &client).await.map_err(|error| {
        let text = format!("failed to reach shard {home}, the home of the tenant: {error}");
        HttpError::new(Code::Unavailable, text).hint("`robust-ctl cluster status` shows its state")
    })?;

    // A WebSocket or a stream of events ends with the login session, which only this kernel knows.
    let is_end = |event| matches!(event, LocalEvent::Notice(Notice::Kicked | Notice::BrokerClosed));
    let revoked = async move { while !is_end(cx.next().await) {} };
    let is_safe = request.method().is_safe();
    let response = front::exchange(stream, request, revoked).await;
    response.map_err(|error| cluster_access::leader_lost(is_safe, &error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{ROOT, resources};

    #[test]
    fn node_answers_exactly_the_routes_that_declare_it() {
        for route in resources() {
            let path = route.path;
            let is_local = front::is_answered_locally(&format!("{ROOT}{path}"));
            assert_eq!(is_local, route.answered_by == AnsweredBy::Node, "{path}");
        }
    }
}
