//! `/schemas`: the subjects of the schema registry, as a translation to its own API.

use admin_api::{
    NewSchema, SchemaDiff, SchemaDiffQuery, SchemaQuery, SchemaSettings, SchemaSubject,
    SchemaVersion,
};
use axum::http::Method;
use schema_registry::ApiError;
use security::Action;
use serde_json::{Value, json};

use super::prelude::*;
use crate::api::schema_text;
use crate::api::schemas::{RegistryCall, allows, open, run, status_of};
use crate::blocking::spawn_blocking;

define_routes!(list, show, register, configure, remove, compare);

/// Calls the registry at `/{resource}/{subject}{rest}`.
async fn call(
    cx: &ApiContext,
    method: Method,
    resource: &str,
    subject: &str,
    rest: &str,
    body: &Value,
) -> ApiResult<Value> {
    let subject = subject.replace('%', "%25").replace('/', "%2F");
    let path = format!("/{resource}/{subject}{rest}");
    let body = body.to_string().into();
    let result = run(cx, RegistryCall { method, path, query: String::new(), body }).await;

    let text = result.map_err(|ApiError { code, message, .. }| {
        let code = match status_of(code) {
            403 => Code::PermissionDenied,
            404 => Code::NotFound,
            409 => Code::Conflict,
            429 => Code::Limit,
            400..500 => Code::Invalid,
            503 => Code::Unavailable,
            _ => Code::Internal,
        };
        HttpError::new(code, message)
    })?;
    serde_json::from_str(&text).map_err(|_| HttpError::internal())
}

/// Converts the registry's description of a version.
async fn version_of(cx: &ApiContext, name: String, found: &Value) -> ApiResult<SchemaVersion> {
    let versions = call(cx, Method::GET, "subjects", &name, "/versions", &Value::Null).await?;
    let number = |value: &Value| value.as_u64().and_then(|number| u32::try_from(number).ok());
    let format = found["schemaType"].as_str().unwrap_or("AVRO");
    let schema = found["schema"].as_str().unwrap_or_default();
    Ok(SchemaVersion {
        name,
        version: number(&found["version"]).unwrap_or_default(),
        versions: versions.as_array().into_iter().flatten().filter_map(number).collect(),
        id: number(&found["id"]).unwrap_or_default(),
        format: format.to_owned(),
        schema: schema.to_owned(),
        formatted: schema_text::formatted(format, schema),
    })
}

/// Lists the subjects that the caller can describe, ordered by name.
#[route(get, "/schemas", AnsweredBy::Home)]
async fn list(cx: ApiContext, request: ListQuery) -> ApiResult<Json<Page<SchemaSubject>>> {
    let (registry, permissions) = open(&cx).ok_or_else(HttpError::internal)?;
    let state = registry.snapshot();
    let visible =
        state.summaries().filter(|summary| allows(&permissions, Action::Describe, summary.name));
    let page = Paginator::of(request.page)?.page(visible, |summary| summary.name);
    Ok(Json(page.map(|summary| SchemaSubject {
        name: summary.name.to_owned(),
        format: summary.format.to_owned(),
        versions: summary.versions.len() as u64,
        latest: summary.versions.last().copied().unwrap_or_default(),
        id: summary.id,
        compatibility: summary.compatibility.to_owned(),
    })))
}

/// Returns a version of a subject.
#[route(get, "/schemas/{name}", AnsweredBy::Home, name = "The subject's name.")]
async fn show(
    cx: ApiContext,
    Path(name): Path<String>,
    PlainQuery(query): PlainQuery<SchemaQuery>,
) -> ApiResult<Json<SchemaVersion>> {
    find(&cx, &name, query.version).await.map(Json)
}

/// Returns a version of a subject, or the latest one.
async fn find(cx: &ApiContext, name: &str, version: Option<u32>) -> ApiResult<SchemaVersion> {
    let rest = format!("/versions/{}", version.map_or(-1, i64::from));
    let found = call(cx, Method::GET, "subjects", name, &rest, &Value::Null).await?;
    version_of(cx, name.to_owned(), &found).await
}

/// Compares two versions of a subject line by line.
#[route(
    get,
    "/schemas/{name}/diff",
    AnsweredBy::Home,
    name = "The subject's name.",
    body = SchemaDiff
)]
async fn compare(
    cx: ApiContext,
    Path(name): Path<String>,
    PlainQuery(query): PlainQuery<SchemaDiffQuery>,
) -> ApiResult<Response> {
    let new = find(&cx, &name, query.to).await?;
    let previous = new.versions.iter().copied().filter(|number| *number < new.version).max();
    let old = find(&cx, &name, query.from.or(previous).or(Some(new.version))).await?;
    // The permit allows one comparison at a time, also if its caller disconnects.
    let permit = cx.page_permit().await;
    let compared = spawn_blocking(move || {
        let lines = schema_text::diff(&old.formatted, &new.formatted);
        permit.respond(&SchemaDiff { from: old.version, to: new.version, lines })
    });
    compared.await?
}

/// Registers a schema as the next version of a subject, unless the subject already has it.
#[route(post, "/schemas/{name}", AnsweredBy::Home, name = "The subject's name.")]
async fn register(
    cx: ApiContext,
    Path(name): Path<String>,
    Body(new): Body<NewSchema>,
) -> ApiResult<Json<SchemaVersion>> {
    let body = json!({ "schemaType": new.format.to_ascii_uppercase(), "schema": new.schema });
    call(&cx, Method::POST, "subjects", &name, "/versions", &body).await?;
    let found = call(&cx, Method::POST, "subjects", &name, "", &body).await?;
    version_of(&cx, name, &found).await.map(Json)
}

/// Changes the settings of a subject.
#[route(
    patch,
    "/schemas/{name}",
    AnsweredBy::Home,
    name = "The subject's name.",
    description = "The settings were changed."
)]
async fn configure(
    cx: ApiContext,
    Path(name): Path<String>,
    Body(settings): Body<SchemaSettings>,
) -> ApiResult<StatusCode> {
    call(&cx, Method::PUT, "config", &name, "", &json!(settings)).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Deletes a subject or one version. The schemas stay available by id, for stored records.
#[route(
    delete,
    "/schemas/{name}",
    AnsweredBy::Home,
    name = "The subject's name.",
    description = "The versions were deleted."
)]
async fn remove(
    cx: ApiContext,
    Path(name): Path<String>,
    PlainQuery(query): PlainQuery<SchemaQuery>,
) -> ApiResult<StatusCode> {
    let rest = query.version.map(|number| format!("/versions/{number}")).unwrap_or_default();
    call(&cx, Method::DELETE, "subjects", &name, &rest, &Value::Null).await?;
    Ok(StatusCode::NO_CONTENT)
}
