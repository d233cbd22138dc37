//! Selects the handler of a request by its method and path.

use broker_api::PolicyKind;
use serde_json::{Value, json};

use crate::access::{self, Owner};
use crate::admin::{Admin, GLOBAL, decode, encode};
use crate::backend::{ApiError, ApiResult, Backend, BoxFuture, Request, Response};
use crate::listing::Query;
use crate::permissions::{self, Selection};
use crate::topology::{self, Ends, exchange_name};
use crate::{definitions, features, long_lists, messages, monitoring, policies};

/// The first segments of all paths.
const RESOURCES: &[&str] = &[
    "aliveness-test",
    "bindings",
    "channels",
    "cluster-name",
    "connections",
    "consumers",
    "definitions",
    "deprecated-features",
    "exchanges",
    "feature-flags",
    "federation-links",
    "global-parameters",
    "health",
    "nodes",
    "operator-policies",
    "overview",
    "parameters",
    "permissions",
    "policies",
    "queues",
    "shovels",
    "stream",
    "topic-permissions",
    "user-limits",
    "users",
    "vhost-limits",
    "vhosts",
    "whoami",
];

/// Returns `true` if a path after `/api/` belongs to the management API.
pub fn serves(path: &str) -> bool {
    path.split('/').next().is_some_and(|first| RESOURCES.contains(&first))
}

/// Executes a request as the caller of the backend.
pub fn handle<'a>(backend: &'a dyn Backend, request: Request<'a>) -> BoxFuture<'a, Response> {
    Box::pin(async move { route(Admin(backend), request).await.unwrap_or_else(Response::from) })
}

/// Imports a definitions file as the caller of the backend.
pub fn import<'a>(
    backend: &'a dyn Backend,
    file: &'a Value,
) -> BoxFuture<'a, Result<admin_api::ImportReport, ApiError>> {
    Box::pin(definitions::import(Admin(backend), None, file))
}

async fn route(admin: Admin<'_>, request: Request<'_>) -> ApiResult<Response> {
    let segments: Vec<String> = request.path.trim_end_matches('/').split('/').map(decode).collect();
    let path: Vec<&str> = segments.iter().map(String::as_str).collect();
    let query = Query(request.query);
    let body = match request.body.trim_ascii() {
        [] => json!({}),
        body => serde_json::from_slice(body)
            .map_err(|error| ApiError::invalid(format!("not_json: {error}")))?,
    };

    match (request.method, &path[..]) {
        ("GET" | "HEAD", ["health", "checks", check @ ..]) => {
            monitoring::health(&admin.0.state(), check)
        }
        ("GET" | "HEAD", ["aliveness-test", vhost]) => {
            admin.check_vhost(vhost).await?;
            monitoring::health(&admin.0.state(), &["virtual-hosts"])
        }
        ("GET" | "HEAD", path) => {
            if let Some(response) = Box::pin(long_lists::get(admin, path, query)).await? {
                return Ok(response);
            }
            let unfiltered = match Box::pin(list(admin, path)).await? {
                Some(items) => items.into(),
                None => Box::pin(show(admin, path)).await?,
            };
            query.apply(unfiltered).await.map(Response::from)
        }
        ("PUT", path) => Box::pin(put(admin, path, &body)).await,
        ("POST", path) => Box::pin(post(admin, path, query, &body)).await,
        ("DELETE", path) => Box::pin(delete(admin, path, query)).await.map(Response::from),
        _ => Err(not_allowed()),
    }
}

fn not_allowed() -> ApiError {
    ApiError {
        status: 405,
        reason: "this server does not support the method for this path".to_owned(),
    }
}

fn policy_kind(resource: &str) -> PolicyKind {
    if resource == "operator-policies" { PolicyKind::Operator } else { PolicyKind::User }
}

fn owner(resource: &str) -> Owner {
    if resource == "user-limits" { Owner::User } else { Owner::Vhost }
}

/// Returns the type and the name of a binding's destination. In a path, `kind` is `q` or `e`.
fn destination<'a>(kind: &str, name: &'a str) -> (&'static str, &'a str) {
    if kind == "q" { ("queue", name) } else { ("exchange", exchange_name(name)) }
}

fn ends<'a>(source: &'a str, kind: &str, name: &'a str) -> Ends<'a> {
    Ends { source: Some(exchange_name(source)), destination: Some(destination(kind, name)) }
}

fn selection<'a>(resource: &str, vhost: Option<&'a str>, user: Option<&'a str>) -> Selection<'a> {
    Selection { is_topic: resource == "topic-permissions", vhost, user }
}

fn matching(mut items: Vec<Value>, field: &str, value: &str) -> Vec<Value> {
    items.retain(|item| item[field] == value);
    items
}

fn first(items: Vec<Value>) -> ApiResult<Value> {
    items.into_iter().next().ok_or_else(ApiError::not_found)
}

/// Returns `None` if the path is not that of a list.
async fn list(admin: Admin<'_>, path: &[&str]) -> ApiResult<Option<Vec<Value>>> {
    // The second segment limits a list to one virtual host or user.
    let only = path.get(1).copied();

    Ok(Some(match *path {
        ["queues"] | ["queues", "detailed"] => topology::queues(admin, None).await?,
        ["queues", _] => topology::queues(admin, only).await?,
        ["exchanges"] | ["exchanges", _] => topology::exchanges(admin, only).await?,
        ["bindings"] | ["bindings", _] => topology::bindings(admin, only, Ends::default()).await?,
        ["bindings", _, "e", source, kind @ ("q" | "e"), name] => {
            topology::bindings(admin, only, ends(source, kind, name)).await?
        }
        [resource @ "queues", _, name, "bindings"]
        | [resource @ "exchanges", _, name, "bindings", "destination"] => {
            let kind = if resource == "queues" { "q" } else { "e" };
            let destination = Some(destination(kind, name));
            topology::bindings(admin, only, Ends { source: None, destination }).await?
        }
        ["exchanges", _, name, "bindings", "source"] => {
            let ends = Ends { source: Some(exchange_name(name)), destination: None };
            topology::bindings(admin, only, ends).await?
        }

        ["vhosts"] => access::vhosts(admin, None).await?,
        ["users"] => access::users(admin).await?,
        [resource @ ("vhost-limits" | "user-limits")]
        | [resource @ ("vhost-limits" | "user-limits"), _] => {
            access::limits(admin, owner(resource), only).await?
        }
        [resource @ ("permissions" | "topic-permissions")]
        | ["vhosts", _, resource @ ("permissions" | "topic-permissions")] => {
            permissions::list(admin, selection(resource, only, None)).await?
        }
        ["users", _, resource @ ("permissions" | "topic-permissions")] => {
            permissions::list(admin, selection(resource, None, only)).await?
        }
        [resource @ "topic-permissions", _, user] => {
            let items = permissions::list(admin, selection(resource, only, Some(user))).await?;
            if items.is_empty() {
                return Err(ApiError::not_found());
            }
            items
        }

        [resource @ ("policies" | "operator-policies")]
        | [resource @ ("policies" | "operator-policies"), _] => {
            policies::list(admin, policy_kind(resource), only).await?
        }

        ["nodes"] => monitoring::nodes(admin).await?,
        ["connections"] | ["vhosts", _, "connections"] => {
            monitoring::connections(admin, only).await?
        }
        ["connections", "username", user] => {
            matching(monitoring::connections(admin, None).await?, "user", user)
        }
        ["channels"] | ["vhosts", _, "channels"] => monitoring::channels(admin, only).await?,
        ["connections", name, "channels"] => {
            matching(monitoring::channels(admin, None).await?, "connection_name", name)
        }
        ["consumers"] | ["consumers", _] => monitoring::consumers(admin, only).await?,

        ["feature-flags"] => features::feature_flags(),
        ["deprecated-features"] => features::deprecated_features(),
        ["parameters"] => definitions::parameters(admin, None).await?,
        ["parameters", component] | ["parameters", component, _] => {
            let all = definitions::parameters(admin, path.get(2).copied()).await?;
            matching(all, "component", component)
        }
        ["global-parameters"] => {
            let id = admin.0.state().node.cluster_id.clone();
            vec![json!({ "name": "internal_cluster_id", "value": id })]
        }

        // This server has none of these objects.
        ["federation-links" | "shovels"]
        | ["federation-links" | "shovels", _]
        | ["stream", "connections" | "publishers" | "consumers"]
        | ["stream", "connections" | "publishers" | "consumers", _]
        | ["deprecated-features", "used"] => Vec::new(),
        _ => return Ok(None),
    }))
}

/// Returns the single object at a path.
async fn show(admin: Admin<'_>, path: &[&str]) -> ApiResult<Value> {
    match *path {
        ["overview"] => monitoring::overview(admin).await,
        ["whoami"] => monitoring::whoami(admin).await,
        ["cluster-name"] => Ok(json!({ "name": admin.0.state().node.cluster_name() })),
        ["definitions"] | ["definitions", _] => {
            definitions::export(admin, path.get(1).copied()).await
        }

        ["queues", vhost, name] => monitoring::queue_details(admin, vhost, name).await,
        ["exchanges", vhost, name] => topology::exchange(admin, vhost, name).await,
        ["bindings", vhost, "e", source, kind @ ("q" | "e"), name, key] => {
            let found = topology::find_binding(admin, vhost, ends(source, kind, name), key).await?;
            first(found.into_iter().map(|(view, _)| view).collect())
        }

        ["vhosts", name] => first(access::vhosts(admin, Some(name)).await?),
        ["users", name] => {
            let user = access::user(admin, name).await?;
            Ok(access::user_view(&user, &access::UserLimits::read(admin).await?))
        }
        [resource @ "permissions", vhost, user] => {
            first(permissions::list(admin, selection(resource, Some(vhost), Some(user))).await?)
        }
        [resource @ ("policies" | "operator-policies"), vhost, name] => {
            policies::show(admin.at(vhost, name), policy_kind(resource)).await
        }

        ["nodes", name] => first(matching(monitoring::nodes(admin).await?, "name", name)),
        ["nodes", name, "memory"] => {
            let node = first(matching(monitoring::nodes(admin).await?, "name", name))?;
            Ok(monitoring::node_memory(&node))
        }
        ["connections", name] => {
            first(matching(monitoring::connections(admin, None).await?, "name", name))
        }
        ["channels", name] => monitoring::channel_details(admin, name).await,
        _ => Err(ApiError::not_found()),
    }
}

async fn put(admin: Admin<'_>, path: &[&str], body: &Value) -> ApiResult<Response> {
    match *path {
        ["queues", vhost, name] => topology::put_queue(admin.at(vhost, name), body).await,
        ["exchanges", vhost, name] => topology::put_exchange(admin.at(vhost, name), body).await,
        ["feature-flags", name, "enable"] if features::is_enabled(name) => Ok(().into()),
        ["vhosts", name] => access::put_vhost(admin, name, body).await,
        ["users", name] => access::put_user(admin, name, body).await,
        ["permissions", vhost, user] => permissions::set(admin.at(vhost, user), Some(body)).await,
        ["topic-permissions", vhost, user] => {
            permissions::put_topic(admin.at(vhost, user), body).await
        }
        [resource @ ("policies" | "operator-policies"), vhost, name] => {
            policies::put(admin.at(vhost, name), policy_kind(resource), body).await
        }
        [resource @ ("vhost-limits" | "user-limits"), name, limit] => {
            access::set_limit(admin, owner(resource), name, limit, body).await.map(Response::from)
        }
        _ => Err(not_allowed()),
    }
}

async fn post(
    admin: Admin<'_>,
    path: &[&str],
    query: Query<'_>,
    body: &Value,
) -> ApiResult<Response> {
    match *path {
        ["bindings", vhost, "e", source, kind @ ("q" | "e"), name] => {
            let (kind, name) = destination(kind, name);
            topology::post_binding(admin, vhost, exchange_name(source), kind, name, body).await
        }
        ["exchanges", vhost, name, "publish"] => {
            messages::publish(admin.at(vhost, exchange_name(name)), body).await.map(Response::from)
        }
        ["queues", vhost, name, "get"] => {
            messages::get(admin.at(vhost, name), body).await.map(Response::from)
        }
        ["definitions"] | ["definitions", _] => {
            let report = definitions::import(admin, path.get(1).copied(), body).await?;
            if query.is_set("report") {
                Ok(json!(report).into())
            } else {
                Ok(import_response(&report))
            }
        }
        _ => Err(not_allowed()),
    }
}

/// Answers an import. The response includes the report only if an entry has failed or was skipped.
fn import_response(report: &admin_api::ImportReport) -> Response {
    let mut answer = json!(report);
    match report.failed.first() {
        None if report.skipped.is_empty() => Response::stored(false),
        None => answer.into(),
        Some(first) => {
            answer["error"] = "bad_request".into();
            answer["reason"] = format!("{} {}: {}", first.section, first.name, first.reason).into();
            Response::with_status(400, answer)
        }
    }
}

async fn delete(admin: Admin<'_>, path: &[&str], query: Query<'_>) -> ApiResult<()> {
    match *path {
        ["queues", vhost, name] => topology::delete_queue(admin.at(vhost, name), query).await,
        ["queues", vhost, name, "contents"] => topology::purge(admin, vhost, name).await,
        ["exchanges", vhost, name] => topology::delete_exchange(admin.at(vhost, name), query).await,
        ["bindings", vhost, "e", source, kind @ ("q" | "e"), name, key] => {
            topology::delete_binding(admin, vhost, ends(source, kind, name), key).await
        }
        ["vhosts", name] => access::delete_vhost(admin, name).await,
        ["users", name] => admin.delete(GLOBAL, format!("users/{}", encode(name))).await,
        ["permissions", vhost, user] => {
            permissions::set(admin.at(vhost, user), None).await.map(drop)
        }
        ["topic-permissions", vhost, user] | ["topic-permissions", vhost, user, _] => {
            permissions::delete_topic(admin.at(vhost, user), path.get(3).copied()).await
        }
        [resource @ ("policies" | "operator-policies"), vhost, name] => {
            policies::delete(admin.at(vhost, name), policy_kind(resource)).await
        }
        [resource @ ("vhost-limits" | "user-limits"), name, limit] => {
            access::set_limit(admin, owner(resource), name, limit, &Value::Null).await
        }
        ["connections", name] => monitoring::close_connection(admin, name).await,
        ["connections", "username", user] => monitoring::close_user_connections(admin, user).await,
        _ => Err(not_allowed()),
    }
}
