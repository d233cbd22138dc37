//! `/tenants`. The default tenant always exists and is not listed.
//!
//! A tenant's home (see the glossary in `ARCHITECTURE.md`) answers its requests by default, and never
//! changes.

use std::time::Duration;

use admin_api::{Tenant, TenantQuery};
use broker::{Change, TenantError, Tenants};
use broker_api::ShardId;
use driver::read_clocks;
use security::{Edit, Grantee, Quota, TenantName};

use super::access_policy;
use super::prelude::*;
use crate::Services;
use crate::blocking::spawn_blocking;
use node::registry::services::is_configured_for;

/// The area of `admin` grants; a tenant is `tenants.NAME`.
const AREA: &str = "tenants";

/// How long a deletion waits for the tenant's clients to disconnect. Any remaining data is removed
/// by the next change of a tenant or at the next start.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(2);

define_routes!(list, put, remove);

/// Lists the tenants, ordered by name.
#[route(get, "/tenants", AnsweredBy::Meta)]
async fn list(cx: ApiContext, request: ListQuery) -> ApiResult<Json<Page<Tenant>>> {
    let tenants = &cx.require_describe(AREA)?.tenants;
    let paginator = Paginator::of(request.page)?;
    let names = tenants.names(&paginator.after, usize::MAX);
    let page = paginator.page(names.into_iter(), TenantName::api_name);
    Ok(Json(page.map(|name| view(tenants, &name))))
}

fn view(tenants: &Tenants, name: &TenantName) -> Tenant {
    let home_shard = tenants.home_of(name).map(|shard| shard.0).filter(|shard| *shard != 0);
    Tenant { name: name.api_name().to_owned(), home_shard }
}

/// Returns the home of a tenant that may exist already. Unless one is requested, a new tenant gets
/// the shard with the fewest homes.
fn choose_home(services: &Services, name: &str, requested: Option<ShardId>) -> ApiResult<ShardId> {
    let tenants = &services.tenants;
    let topology = services.config.node().topology.get();
    let retiring = topology.as_ref().and_then(|topology| topology.retiring);
    let shards = topology.iter().flat_map(|topology| &topology.shards);
    let candidates: Vec<_> = shards.filter(|shard| Some(shard.id) != retiring).collect();
    let conflict = |reason: &str| {
        HttpError::conflict(format!("cannot choose the home of tenant {name:?}: {reason}"))
    };

    let tenant = TenantName::from(name);
    if let Some(home) = tenants.broker(&tenant).map(|broker| broker.home()) {
        if requested.is_some_and(|requested| requested != home) {
            return Err(conflict("it exists on another shard"));
        }
        return Ok(home);
    }
    if let Some(requested) = requested
        && !candidates.iter().any(|shard| shard.id == requested)
    {
        return Err(HttpError::not_found("data shard", &requested.0.to_string()));
    }

    // The pipelines and connectors of the configuration file run at the default tenant's home, so a
    // tenant that one of them names must have the same home.
    let default_home = services.broker.home();
    if is_configured_for(&services.config.current().config, &tenant) {
        if requested.is_some_and(|requested| requested != default_home) {
            return Err(conflict("a configured pipeline or connector waits for it on shard 1"));
        }
        return Ok(default_home);
    }
    if let Some(requested) = requested {
        return Ok(requested);
    }

    let names = tenants.names("", usize::MAX);
    let homes: Vec<_> =
        names.iter().filter_map(|name| tenants.home_of(name)).chain([default_home]).collect();
    let tenant_count = |shard: ShardId| homes.iter().filter(|home| **home == shard).count();
    // The home never changes, so a shard without a leader is the last choice.
    let best =
        candidates.iter().min_by_key(|shard| (shard.leader.is_none(), tenant_count(shard.id)));
    Ok(best.map_or(default_home, |shard| shard.id))
}

/// Changes the tenants on behalf of the caller, audits the change, and waits for the other shards
/// to apply it.
async fn change(
    cx: &ApiContext,
    action: String,
    change: impl FnOnce(&Tenants) -> Result<(), TenantError> + Send + 'static,
) -> ApiResult<()> {
    let services = cx.require_alter(AREA)?;
    let tenants = services.tenants.clone();
    let broker = services.broker.clone();
    let actor = cx.actor();
    let now = read_clocks().unix_ms;

    let changed = spawn_blocking(move || {
        change(&tenants)?;
        broker.record_audit(broker::AuditEvent::done(&actor, now, action));
        Ok(())
    });
    let changed = changed.await?;
    crate::shards::await_applied(&services.broker).await;

    changed.map_err(|error: TenantError| {
        let code = match &error {
            TenantError::Name | TenantError::OfProtocol(_) | TenantError::NoShard(_) => {
                Code::Invalid
            }
            TenantError::NotFound(_) => Code::NotFound,
            TenantError::Exists(_) | TenantError::HasUsers(..) | TenantError::TooMany => {
                Code::Conflict
            }
            TenantError::Open(_) => Code::Unavailable,
        };
        HttpError::new(code, error.to_string())
    })
}

/// Creates a tenant if it does not exist.
#[route(put, "/tenants/{name}", AnsweredBy::Meta)]
async fn put(
    cx: ApiContext,
    Path(name): Path<String>,
    PlainQuery(query): PlainQuery<TenantQuery>,
) -> ApiResult<Json<Tenant>> {
    let home = choose_home(cx.require_alter(AREA)?, &name, query.shard.map(ShardId))?;
    let grantee = Grantee::Tenant(name.clone());
    let Services { tenants, broker: default_tenant, running, .. } = cx.services()?;
    let is_new = tenants.broker(&name.as_str().into()).is_none();
    if is_new && !default_tenant.policy().quota_of(&grantee).is_empty() {
        // The quota remains from a deletion that a shutdown interrupted.
        access_policy::change(&cx, Change::PutQuota(grantee, Quota::default())).await?;
    }

    let created = name.clone();
    change(&cx, format!("put tenant {name}"), move |tenants| {
        // A deleted tenant keeps its name until its data is gone, which waits for its last client.
        tenants.clear_removed()?;
        match tenants.create_on(&created, home) {
            // Without a broker, the name still belongs to such a deleted tenant.
            Err(TenantError::Exists(_)) if tenants.broker(&created.as_str().into()).is_some() => {
                Ok(())
            }
            other => other,
        }
    })
    .await?;

    cx.status().state.imports.on_tenant_created();

    // A configured pipeline or connector can be waiting for this tenant. Its capture makes the
    // broker store the subjects that it reads. Apply it now, so that it misses no message.
    for monitor in running.rules.monitors() {
        monitor.renew_capture();
    }
    // In a cluster, those tasks run at the default tenant's home, and serve only the tenants there.
    #[cfg(feature = "standard")]
    if let Some(front) = cx.cluster()
        && home == default_tenant.home()
    {
        // If this fails, the next leader of that shard applies the captures when it opens.
        let _ =
            front.ask::<bool>(home.0, &node::cluster::messages::AdminRequest::RenewCaptures).await;
    }
    Ok(Json(view(tenants, &name.as_str().into())))
}

/// Deletes a tenant that has no users, with all its data, and closes its connections.
#[route(delete, "/tenants/{name}", AnsweredBy::Meta)]
async fn remove(cx: ApiContext, Path(name): Path<String>) -> ApiResult<StatusCode> {
    let grantee = Grantee::Tenant(name.clone());
    let removed = TenantName::from(name.as_str());
    let rules = cx.services()?.running.rules.clone();
    change(&cx, format!("remove tenant {name}"), move |tenants| {
        tenants.remove(&name)?;
        rules.remove_orphans();

        let mut waited = Duration::ZERO;
        while !tenants.clear_removed()? && waited < DISCONNECT_TIMEOUT {
            const POLL_INTERVAL: Duration = Duration::from_millis(10);
            std::thread::sleep(POLL_INTERVAL);
            waited += POLL_INTERVAL;
        }
        Ok(())
    })
    .await?;

    access_policy::change(&cx, Change::PutQuota(grantee, Quota::default())).await?;
    revoke_grants(&cx, removed).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Removes the roles of a deleted tenant and the grants for it, so that they do not apply to a later
/// tenant of the same name.
async fn revoke_grants(cx: &ApiContext, tenant: TenantName) -> ApiResult<()> {
    access_policy::commit_change(cx, move |broker, actor, now| {
        for user in broker.policy().users_after("") {
            let own = user
                .grants
                .iter()
                .filter(|grant| grant.tenant.as_deref() == Some(tenant.grant_name()));
            let remove: Vec<_> = own.cloned().collect();
            if !remove.is_empty() {
                let edit = Edit::Grants { remove, add: Vec::new() };
                broker.change_policy(Change::Edit(user.name.clone(), edit), actor.clone(), now)?;
            }
        }

        for name in broker.policy().roles_of_tenant(&tenant) {
            // A role that a user of another tenant still has loses its grants instead.
            let emptied =
                Change::PutRole(security::Role { name: name.clone(), grants: Vec::new() });
            let removed = broker.change_policy(Change::RemoveRole(name), actor.clone(), now);
            removed.or_else(|_| broker.change_policy(emptied, actor.clone(), now))?;
        }
        Ok(())
    })
    .await
}
