//! `/storage`: statistics of the storage engine and the memory budget, damage, and the clock.

use admin_api::{Damage, HIDDEN_DETAILS, Storage};
use model::budget::MemoryClass;
use storage::Health;

use super::prelude::*;
use crate::blocking::spawn_blocking;
#[cfg(feature = "standard")]
use node::cluster::messages::AdminRequest;
use node::monitor::damage_owners;
use node::registry::ServerState;

define_routes!(show, list_damage, clear_damage, accept_clock);

/// Returns the health and statistics of the storage engine.
#[route(get, "/storage", AnsweredBy::Meta)]
async fn show(cx: ApiContext) -> ApiResult<Json<Storage>> {
    let services = cx.require_describe("storage")?;
    let stats = services.storage.stats();
    let used = MemoryClass::ALL
        .iter()
        .map(|class| (class.name().to_owned(), services.budget.used_by(*class)));

    let mut tier = tier(&services.state);
    if let Some(fault) = tier.as_mut().and_then(|tier| tier.fault.as_mut())
        && !cx.can_see_details(super::alarms::AREA)
    {
        HIDDEN_DETAILS.clone_into(fault);
    }

    Ok(Json(Storage {
        health: health_name(&stats.health).to_owned(),
        disk_bytes: stats.disk_bytes,
        tier,
        pending_bytes: stats.pending_bytes,
        written_bytes: stats.written_bytes,
        commits: stats.commits,
        syncs: stats.syncs,
        memory_budget_bytes: services.budget.limit(),
        memory_used_bytes: used.collect(),
    }))
}

/// Returns the status of the object tier, if one is configured.
#[cfg(feature = "standard")]
fn tier(state: &ServerState) -> Option<admin_api::ObjectTier> {
    let (tier, store) = state.object_storage.tier.as_ref()?;
    let all = state.object_storage.all_tiers();
    Some(admin_api::ObjectTier {
        url: store.url().to_owned(),
        key_id: store.keys().current_id().map(|id| format!("{id:08x}")),
        backlog_bytes: all.iter().map(|tier| tier.backlog_bytes()).sum(),
        cache_bytes: all.iter().map(|tier| tier.cached_bytes()).sum(),
        fault: state.object_storage.with_shard_faults(tier.fault()),
    })
}

#[cfg(not(feature = "standard"))]
fn tier(_: &ServerState) -> Option<admin_api::ObjectTier> {
    None
}

/// Returns the name of a state of the engine.
pub(super) fn health_name(health: &Health) -> &'static str {
    match health {
        Health::Good => "good",
        Health::Full => "full",
        Health::Poisoned => "poisoned",
    }
}

/// Lists the damage that has been found and not cleared, oldest first. `match` applies to the file.
#[route(get, "/storage/damage", AnsweredBy::Home)]
async fn list_damage(cx: ApiContext, request: ListQuery) -> ApiResult<Json<Page<Damage>>> {
    let services = cx.require_describe("storage")?;
    let paginator = Paginator::of(request.page)?;
    let after = paginator.number_after()?;

    let mut all = damage_of(&services.tenants);
    #[cfg(feature = "standard")]
    for of_shard in
        ask_other_shards::<Vec<Damage>>(&cx, &services.tenants, &AdminRequest::Damage).await?
    {
        all.extend(of_shard);
    }
    all.sort_by_key(|damage| damage.detected_ms);
    if !cx.can_see_details(super::alarms::AREA) {
        let owners = all.iter_mut().filter_map(|damage| damage.owner.as_mut());
        owners.for_each(|owner| HIDDEN_DETAILS.clone_into(owner));
    }

    let numbered = (1..).zip(all).map(|(number, damage)| Damage { number, ..damage });
    let items = numbered.filter(|damage| damage.number > after && paginator.matches(&damage.file));
    Ok(Json(paginator.first(items, |damage| damage.number.to_string())))
}

/// Lists the damage of one shard.
pub(crate) fn damage_of(tenants: &broker::Tenants) -> Vec<Damage> {
    let all = tenants.damage();
    let owners = damage_owners(tenants);
    let items = (1..).zip(all).map(|(number, damage)| {
        let lost = damage.lost.as_ref();
        let owner = |log: storage::LogId| {
            owners.get(&log).cloned().unwrap_or_else(|| format!("log {}", log.0))
        };
        Damage {
            number,
            owner: lost.map(|lost| owner(lost.log)),
            first_offset: lost.map(|lost| lost.offsets.start),
            last_offset: lost.map(|lost| lost.offsets.end - 1),
            certain: lost.map(|lost| lost.is_certain),
            file: damage.file,
            reason: damage.reason,
            detected_ms: damage.detected_ms,
        }
    });
    items.collect()
}

/// Returns the answers of all shards except that of `own`. A single node has no others.
#[cfg(feature = "standard")]
async fn ask_other_shards<T: serde::de::DeserializeOwned>(
    cx: &ApiContext,
    own: &broker::Tenants,
    request: &AdminRequest,
) -> ApiResult<Vec<T>> {
    let Some(front) = cx.cluster() else { return Ok(Vec::new()) };
    let view = front.node.view().borrow().clone();
    let mut shards = vec![broker_api::ShardId::META.0];
    shards.extend(view.shards.iter().filter(|shard| shard.is_active).map(|shard| shard.id));
    shards.retain(|shard| *shard != own.shard().0);

    let mut answers = Vec::new();
    for shard in shards {
        let answer = front.ask(shard, request).await.map_err(|error| {
            HttpError::new(Code::Unavailable, format!("failed to reach shard {shard}: {error}"))
                .hint("repeat the request when `robust-ctl cluster status` shows its leader")
        })?;
        answers.push(answer);
    }
    Ok(answers)
}

/// Empties the list of damage, which clears the `storage_damage` alarm, and deletes the quarantined
/// files.
#[route(delete, "/storage/damage", AnsweredBy::Home, description = "The list is empty.")]
async fn clear_damage(cx: ApiContext) -> ApiResult<StatusCode> {
    let tenants = cx.require_alter("storage")?.tenants.clone();
    let failure = |reason: String| {
        HttpError::new(Code::Unavailable, format!("failed to clear the damage: {reason}"))
            .hint("check the disk and the permissions of the data directory")
    };

    #[cfg(feature = "standard")]
    for cleared in
        ask_other_shards::<Result<(), String>>(&cx, &tenants, &AdminRequest::ClearDamage).await?
    {
        cleared.map_err(failure)?;
    }
    spawn_blocking(move || tenants.clear_damage()).await?.map_err(failure)?;

    cx.audit_server("clear storage damage".to_owned())?;
    Ok(StatusCode::NO_CONTENT)
}

/// Accepts an implausible system clock before its grace period ends, which clears the `clock`
/// alarm. Messages and committed offsets that have expired by that clock are then deleted.
#[route(
    post,
    "/storage/clock/accept",
    AnsweredBy::Meta,
    description = "The server uses the system clock."
)]
async fn accept_clock(cx: ApiContext) -> ApiResult<StatusCode> {
    let tenants = &cx.require_alter("storage")?.tenants;
    tenants.accept_clock();
    cx.audit_server("accept the system clock".to_owned())?;

    #[cfg(feature = "standard")]
    ask_other_shards::<bool>(&cx, tenants, &AdminRequest::AcceptClock).await?;
    Ok(StatusCode::NO_CONTENT)
}
