//! `/pipeline-keys` and `/connector-keys`: the keys of a definition, which an editor completes and explains.

use admin_api::{RuleKeyDescription, RuleKeys};
use config::{ConnectorConfig, PipelineConfig, TableKeys};

use super::prelude::*;

define_routes!(pipeline_keys, connector_keys);

/// Describes the keys that the definition of a pipeline can have.
#[route(get, "/pipeline-keys", AnsweredBy::Home)]
async fn pipeline_keys(cx: ApiContext) -> ApiResult<Json<RuleKeys>> {
    cx.require_describe("pipelines")?;
    Ok(Json(keys::<PipelineConfig>()))
}

/// Describes the keys that the definition of a connector can have.
#[route(get, "/connector-keys", AnsweredBy::Home)]
async fn connector_keys(cx: ApiContext) -> ApiResult<Json<RuleKeys>> {
    cx.require_describe("connectors")?;
    Ok(Json(keys::<ConnectorConfig>()))
}

fn keys<T: TableKeys>() -> RuleKeys {
    // The request has the name and the tenant, and only the configuration file can name local files.
    let is_usable = |name: &str| !matches!(name, "name" | "tenant") && !name.ends_with("_file");
    let keys = T::ROWS.iter().filter(|key| is_usable(key.name)).map(|key| RuleKeyDescription {
        name: key.name.to_owned(),
        description: key.description.to_owned(),
        expected: key.expected.to_owned(),
    });
    RuleKeys { keys: keys.collect() }
}
