//! Copies the schemas of a remote registry with their ids and versions (ADR 152).
//!
//! All subjects are copied, because a record can name any id. That includes soft-deleted versions.

use futures_util::future::BoxFuture;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use schema_registry::ApiError;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use service::task::TaskError;
use ureq::http::{Method, StatusCode};

use crate::Remote;
use crate::input::InputCharge;
use crate::table::http::Endpoint;

/// Maximum size of all remote schemas in bytes.
const SCHEMAS_BYTES_MAX: usize = 32 << 20;
/// The estimated memory of a version without its texts.
const VERSION_BYTES: usize = 256;
/// Confluent's error codes.
const UNKNOWN_SUBJECT: u32 = 40401;
const UNKNOWN_VERSION: u32 = 40402;
const UNKNOWN_SCHEMA: u32 = 40403;
const ALREADY_DELETED: u32 = 40406;

/// The response body of a [`LocalRegistry`].
pub type RegistryReply<'a> = BoxFuture<'a, Result<String, ApiError>>;

/// The schema registry of a tenant, with the permissions of one user.
pub trait LocalRegistry: Sync {
    /// Executes a request of the REST API. `target` is a path and a query.
    fn call(&self, method: Method, target: String, body: String) -> RegistryReply<'_>;
}

/// One version of a remote subject.
struct Version {
    subject: String,
    number: u32,
    id: u64,
    is_deleted: bool,
    /// The JSON object with the schema, its id and its version.
    body: String,
}

impl Version {
    fn failed(&self, error: &ApiError) -> TaskError {
        let Self { subject, number, .. } = self;
        TaskError::failed(format!("copy version {number} of subject {subject:?}"), &error.message)
    }

    /// Registers the version, or checks that the local one is the same.
    async fn import(&self, local: &dyn LocalRegistry) -> Result<(), ApiError> {
        let subject = path("subjects", &self.subject);
        let body = self.body.clone();
        let target = format!("{subject}/versions/{}?deleted=true", self.number);
        let stored = match local.call(Method::GET, target, String::new()).await {
            Err(ApiError { code: UNKNOWN_SUBJECT | UNKNOWN_VERSION, .. }) => {
                let target = format!("{subject}/versions?import=true");
                return local.call(Method::POST, target, body).await.map(drop);
            }
            stored => stored?,
        };

        // The lookup returns the local form of the remote schema, which can be compared as text.
        match local.call(Method::POST, format!("{subject}?deleted=true&import=true"), body).await {
            Ok(equal)
                if field(&equal, "schema") == field(&stored, "schema")
                    && field(&stored, "id") == self.id =>
            {
                Ok(())
            }
            Ok(_) | Err(ApiError { code: UNKNOWN_SCHEMA, .. }) => Err(ApiError::new(
                StatusCode::CONFLICT.as_u16().into(),
                "it has another schema or id here; delete it permanently".to_owned(),
            )),
            Err(error) => Err(error),
        }
    }
}

fn path(collection: &str, subject: &str) -> String {
    format!("/{collection}/{}", utf8_percent_encode(subject, NON_ALPHANUMERIC))
}

fn field(object: &str, name: &str) -> Value {
    serde_json::from_str::<Value>(object).unwrap_or_default()[name].clone()
}

/// Reads a remote resource. Returns `None` if it does not exist.
async fn find<T: DeserializeOwned>(
    remote: &Endpoint<'_>,
    target: &str,
) -> Result<Option<T>, TaskError> {
    let response = remote.get(&format!("{}{target}", remote.remote.path)).await?;
    let failed = |cause: String| remote.error(&format!("read {target}"), cause);
    match response.status {
        StatusCode::OK => serde_json::from_str(&response.body)
            .map_err(|_| failed("the response is invalid or exceeds 1 MiB".to_owned())),
        StatusCode::NOT_FOUND => Ok(None),
        status => Err(failed(format!("HTTP status {status}"))),
    }
}

async fn read<T: DeserializeOwned>(remote: &Endpoint<'_>, target: &str) -> Result<T, TaskError> {
    let missing = || remote.error(&format!("read {target}"), "it does not exist");
    find(remote, target).await?.ok_or_else(missing)
}

/// Returns all versions in the order of their ids, in which a schema follows those that it refers to.
async fn read_versions(
    remote: &Endpoint<'_>,
    charge: &mut InputCharge,
) -> Result<Vec<Version>, TaskError> {
    let mut versions = Vec::new();
    let mut bytes = 0;
    for subject in read::<Vec<String>>(remote, "/subjects?deleted=true").await? {
        let list = path("subjects", &subject) + "/versions";
        let numbers: Vec<u32> = read(remote, &format!("{list}?deleted=true")).await?;
        let active: Vec<u32> = find(remote, &list).await?.unwrap_or_default();
        for number in numbers {
            let found: Value = read(remote, &format!("{list}/{number}?deleted=true")).await?;
            let id = found["id"].as_u64().unwrap_or(0);
            let body = found.to_string();
            bytes += VERSION_BYTES + subject.len() + body.len();
            if bytes > SCHEMAS_BYTES_MAX {
                return Err(remote.error("read the schemas", "they exceed 32 MiB"));
            }
            charge.set(bytes).map_err(|error| remote.error("read the schemas", error))?;
            let is_deleted = !active.contains(&number);
            versions.push(Version { subject: subject.clone(), number, id, is_deleted, body });
        }
    }

    versions.sort_by_key(|version| version.id);
    Ok(versions)
}

/// Copies the versions that `local` lacks, the soft deletions and the compatibility levels. An
/// interrupted call can be repeated.
///
/// # Errors
///
/// Fails if a registry refuses a request, or if an id or a version has another schema here.
pub async fn copy_schemas(remote: &Remote, local: &dyn LocalRegistry) -> Result<(), TaskError> {
    let mut charge = remote.input.charge();
    let remote = &Endpoint::new(remote);
    let versions = read_versions(remote, &mut charge).await?;
    for version in &versions {
        version.import(local).await.map_err(|error| version.failed(&error))?;
    }

    // A version can be deleted only after those that refer to it.
    for version in versions.iter().rev() {
        if !version.is_deleted {
            continue;
        }
        let target = format!("{}/versions/{}", path("subjects", &version.subject), version.number);
        match local.call(Method::DELETE, target, String::new()).await {
            Ok(_) | Err(ApiError { code: ALREADY_DELETED, .. }) => {}
            Err(error) => return Err(version.failed(&error)),
        }
    }

    copy_compatibility_levels(remote, local).await
}

/// Gives each subject the level that applies to it in the remote registry.
async fn copy_compatibility_levels(
    remote: &Endpoint<'_>,
    local: &dyn LocalRegistry,
) -> Result<(), TaskError> {
    let global: Value = read(remote, "/config").await?;
    for subject in read::<Vec<String>>(remote, "/subjects").await? {
        let failed = |error: ApiError| {
            TaskError::failed(format!("copy the config of subject {subject:?}"), error.message)
        };
        let target = path("config", &subject) + "?defaultToGlobal=true";
        let config: Value = find(remote, &target).await?.unwrap_or_default();
        let level = config.get("compatibilityLevel").unwrap_or(&global["compatibilityLevel"]);

        let stored =
            local.call(Method::GET, target.clone(), String::new()).await.map_err(failed)?;
        if field(&stored, "compatibilityLevel") != *level {
            let body = json!({ "compatibility": level }).to_string();
            local.call(Method::PUT, target, body).await.map_err(failed)?;
        }
    }
    Ok(())
}
