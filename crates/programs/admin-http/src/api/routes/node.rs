//! `/version` and `/whoami`.

use std::sync::Arc;

use admin_api::{Version, WhoAmI};

use super::prelude::*;
use crate::ServerStatus;

define_routes!(version, who_am_i);

/// Returns the server's version. No authentication is required.
#[route(get, "/version", AnsweredBy::Node)]
async fn version(State(status): State<Arc<ServerStatus>>) -> Json<Version> {
    Json(Version {
        name: "robust-server".to_owned(),
        version: status.version.to_owned(),
        cluster_id: status
            .node()
            .map(|node| node.config.node().cluster_id.clone())
            .filter(|id| !id.is_empty()),
    })
}

/// Returns the caller's identity, roles and grants.
#[route(get, "/whoami", AnsweredBy::Meta)]
async fn who_am_i(cx: ApiContext) -> ApiResult<Json<WhoAmI>> {
    Ok(Json(cx.describe()))
}
