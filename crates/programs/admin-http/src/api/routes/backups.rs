//! `/backups` and `/backup-operation`. One operation runs at a time, in the background.

use std::sync::Arc;

use admin_api::{Backup, BackupOperation, BackupOperationState, NewBackup};
use storage_object::backup::{
    BackupError, BackupKind, BackupRequest, Backups, OperationState, OperationStatus,
};

use super::prelude::*;
use crate::blocking::spawn_blocking;

/// The area of `admin` grants.
const AREA: &str = "backups";

type Started = ApiResult<(StatusCode, Json<BackupOperation>)>;

define_routes!(list, create, remove, verify, operation);

fn configured(cx: &ApiContext) -> Option<Arc<Backups>> {
    cx.status().state.object_storage.backups.clone()
}

fn not_configured() -> HttpError {
    HttpError::new(Code::Conflict, "backups are not configured")
        .hint("set backup.url and restart the server")
}

/// Reads the list of backups from their store. It is empty if none is configured.
async fn all(cx: &ApiContext) -> ApiResult<Vec<Backup>> {
    let Some(backups) = configured(cx) else { return Ok(Vec::new()) };
    let listed = spawn_blocking(move || backups.repository().list()).await;
    let listed = listed.map_err(|_| HttpError::internal())?.map_err(|error| {
        HttpError::new(Code::Unavailable, format!("failed to list the backups: {error}"))
    })?;

    let items = listed.into_iter().map(|(id, summary)| {
        let known = summary.as_ref().ok();
        Backup {
            id,
            created_ms: known.map(|summary| summary.created_ms),
            local_bytes: known.map(|summary| summary.local_bytes),
            object_bytes: known.map(|summary| summary.object_bytes),
            uploaded_bytes: known.map(|summary| summary.uploaded_bytes),
            lost_objects: known.map(|summary| summary.lost_objects),
            data_shards: known.map(|summary| summary.data_shards),
            error: summary.err().map(|error| error.to_string()),
        }
    });
    Ok(items.collect())
}

/// Lists the complete backups, oldest first.
#[route(get, "/backups", AnsweredBy::Meta)]
async fn list(cx: ApiContext, request: ListQuery<NoFilter>) -> ApiResult<Json<Page<Backup>>> {
    cx.require_describe(AREA)?;
    let paginator = Paginator::of(request.page)?;
    let is_listed = |backup: &Backup| backup.id > paginator.after && paginator.matches(&backup.id);
    Ok(Json(paginator.first(all(&cx).await?.into_iter().filter(is_listed), |one| one.id.clone())))
}

/// Starts a backup that contains every message that was acknowledged before this request.
#[route(post, "/backups", AnsweredBy::Meta, status = 202, body = BackupOperation)]
async fn create(cx: ApiContext, Body(options): Body<NewBackup>) -> Started {
    let services = cx.require_alter(AREA)?;
    let source = services.backup_source.clone().ok_or_else(not_configured)?;
    let kind = if options.full { BackupKind::Full } else { BackupKind::Incremental };
    start(&cx, BackupRequest::Create { source, kind, cluster_id: services.cluster_id.clone() })
        .await
}

/// Starts to read all data of a backup and to verify its checksums.
#[route(post, "/backups/{id}/verify", AnsweredBy::Meta, status = 202, body = BackupOperation)]
async fn verify(cx: ApiContext, Path(id): Path<String>) -> Started {
    start(&cx, BackupRequest::Verify(existing(&cx, id).await?)).await
}

/// Starts to delete a backup, and the data that no other backup needs.
#[route(
    delete,
    "/backups/{id}",
    AnsweredBy::Meta,
    responses((status = 202, body = BackupOperation))
)]
async fn remove(cx: ApiContext, Path(id): Path<String>) -> Started {
    start(&cx, BackupRequest::Delete(existing(&cx, id).await?)).await
}

/// Returns the running operation on backups, or else the last one since the server started.
#[route(get, "/backup-operation", AnsweredBy::Meta)]
async fn operation(cx: ApiContext) -> ApiResult<Json<BackupOperation>> {
    cx.require_describe(AREA)?;
    let status = configured(&cx).and_then(|backups| backups.status());
    let none = || HttpError::new(Code::NotFound, "this node has run no operation on backups");
    Ok(Json(view(status.ok_or_else(none)?)))
}

/// Authorizes a change of a backup, and checks that it exists.
async fn existing(cx: &ApiContext, id: String) -> ApiResult<String> {
    cx.require_alter(AREA)?;
    match all(cx).await?.iter().any(|backup| backup.id == id) {
        true => Ok(id),
        false => Err(HttpError::not_found("backup", &id)),
    }
}

async fn start(cx: &ApiContext, request: BackupRequest) -> Started {
    let backups = configured(cx).ok_or_else(not_configured)?;
    let status = backups.start(request, driver::read_clocks().unix_ms).map_err(|error| {
        let is_busy = matches!(error, BackupError::Refused(_));
        HttpError::new(if is_busy { Code::Conflict } else { Code::Unavailable }, error.to_string())
    })?;
    cx.audit_server(format!("{} backup {}", status.kind, status.backup))?;
    Ok((StatusCode::ACCEPTED, Json(view(status))))
}

fn view(status: OperationStatus) -> BackupOperation {
    let OperationStatus { kind, backup, started_ms, bytes, lost_objects, state } = status;
    let (state, error) = match state {
        OperationState::Running => (BackupOperationState::Running, None),
        OperationState::Succeeded => (BackupOperationState::Succeeded, None),
        OperationState::Failed(error) => (BackupOperationState::Failed, Some(error)),
    };
    BackupOperation { kind: kind.to_owned(), backup, started_ms, state, bytes, lost_objects, error }
}
