//! `/storage`: statistics of the storage engine and the memory budget.

use admin_api::Storage;
use axum::Json;
use model::budget::MemoryClass;
use storage::Health;

use super::{ApiContext, ApiResult, Routes, routes};

pub(super) fn routes() -> Routes {
    Routes::new().routes(routes!(show))
}

/// Returns the health and statistics of the storage engine.
#[utoipa::path(get, path = "/storage", tag = "node", responses((status = 200, body = Storage)))]
async fn show(cx: ApiContext) -> ApiResult<Json<Storage>> {
    let services = cx.require_describe("storage")?;
    let stats = services.engine.stats();
    let used = MemoryClass::ALL
        .iter()
        .map(|(class, name)| ((*name).to_owned(), services.budget.used_by(*class)));
    Ok(Json(Storage {
        health: health_name(&stats.health).to_owned(),
        disk_bytes: stats.disk_bytes,
        pending_bytes: stats.pending_bytes,
        written_bytes: stats.written_bytes,
        commits: stats.commits,
        syncs: stats.syncs,
        memory_budget_bytes: services.budget.limit(),
        memory_used_bytes: used.collect(),
    }))
}

/// Returns the name of a state of the engine.
pub(super) fn health_name(health: &Health) -> &'static str {
    match health {
        Health::Good => "good",
        Health::Full => "full",
        Health::Poisoned => "poisoned",
    }
}
