//! `/storage`: statistics of the storage engine and the memory budget, damage, and the clock.

use admin_api::{Damage, Storage};
use model::budget::MemoryClass;
use storage::Health;

use super::prelude::*;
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
    Ok(Json(Storage {
        health: health_name(&stats.health).to_owned(),
        disk_bytes: stats.disk_bytes,
        tier: tier(&services.state),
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

    let all = services.tenants.damage();
    let owners = damage_owners(&services.tenants);
    let matching = (1_u64..)
        .zip(all)
        .filter(|(number, damage)| *number > after && paginator.matches(&damage.file));
    let items = matching.map(|(number, damage)| {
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
    Ok(Json(paginator.first(items, |damage| damage.number.to_string())))
}

/// Empties the list of damage, which clears the `storage_damage` alarm, and deletes the quarantined
/// files.
#[route(delete, "/storage/damage", AnsweredBy::Home, description = "The list is empty.")]
async fn clear_damage(cx: ApiContext) -> ApiResult<StatusCode> {
    let tenants = cx.require_alter("storage")?.tenants.clone();
    let cleared = tokio::task::spawn_blocking(move || tenants.clear_damage()).await?;
    cleared.map_err(|reason| {
        HttpError::new(Code::Unavailable, format!("failed to clear the damage: {reason}"))
            .hint("check the disk and the permissions of the data directory")
    })?;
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
    cx.require_alter("storage")?.tenants.accept_clock();
    cx.audit_server("accept the system clock".to_owned())?;

    #[cfg(feature = "standard")]
    if let Some(front) = cx.cluster() {
        let view = front.node.view().borrow().clone();
        let request = node::cluster::messages::AdminRequest::AcceptClock;
        for shard in &view.shards {
            front.ask::<bool>(shard.id, &request).await.map_err(|error| {
                HttpError::new(
                    Code::Unavailable,
                    format!("failed to reach shard {}: {error}", shard.id),
                )
            })?;
        }
    }
    Ok(StatusCode::NO_CONTENT)
}
