//! The handlers of the admin API, one module per resource.

mod access_policy;
#[cfg(feature = "standard")]
mod agents;
pub(super) mod alarms;
mod audit;
#[cfg(feature = "standard")]
mod backups;
mod bans;
#[cfg(feature = "standard")]
mod buckets;
mod captures;
mod clients;
#[cfg(feature = "standard")]
mod cluster;
mod config;
pub(super) mod connections;
#[cfg(feature = "standard")]
mod connectors;
mod consumer_configs;
pub(super) mod consumers;
#[cfg(feature = "standard")]
pub(super) mod daily_usage;
mod events;
mod exchanges;
pub(super) mod groups;
mod history;
mod imports;
#[cfg(feature = "standard")]
mod key_values;
pub(super) mod lag;
mod leaf_links;
mod login;
#[cfg(feature = "standard")]
pub(super) mod mailboxes;
mod members;
mod message_events;
mod messages;
mod moves;
mod node;
pub(super) mod offset_resets;
pub(super) mod overview;
#[cfg(feature = "standard")]
mod own_policies;
pub(super) mod pipelines;
mod prelude;
mod produce;
#[cfg(feature = "standard")]
mod profile;
mod queue_messages;
mod queues;
mod quotas;
mod receivers;
mod record_consumers;
mod records;
mod resource_policies;
mod retained_deletion;
#[cfg(feature = "standard")]
mod rocketmq_groups;
mod roles;
#[cfg(feature = "standard")]
mod rule_keys;
mod rules;
#[cfg(feature = "standard")]
mod schemas;
pub(super) mod search;
mod sessions;
mod setup;
#[cfg(feature = "standard")]
mod single_sign_on;
mod sites;
pub(super) mod storage;
mod storage_usage;
pub(super) mod streams;
mod subject;
mod subject_tree;
mod subjects;
mod subscriptions;
#[cfg(feature = "standard")]
mod task_events;
mod tenant;
mod tenants;
mod tickets;
pub(super) mod tokens;
mod trace;
mod transactions;
mod usage;
mod users;
#[cfg(feature = "standard")]
mod workflows;

use std::sync::Arc;

use axum::routing::MethodRouter;

#[cfg(feature = "standard")]
pub(super) use buckets::nested_names;
#[cfg(feature = "standard")]
pub(super) use connections::{ConnectionScan, client_infos};

use super::context::ApiContext;
use super::error::{ApiResult, HttpError};
use super::{AnsweredBy, ServerStatus};

/// A handler of the admin API with its declaration.
pub(super) struct Route {
    pub(super) answered_by: AnsweredBy,
    /// The path below `/api/v1`.
    pub(super) path: String,
    pub(super) methods: MethodRouter<Arc<ServerStatus>>,
    /// Builds the route's part of the OpenAPI document.
    #[cfg(feature = "openapi-generator")]
    pub(super) describe: fn() -> utoipa_axum::router::UtoipaMethodRouter,
}

/// Returns the [`Route`] that the attribute of a handler declares.
macro_rules! route_of {
    ($handler:ident) => {
        utoipa_axum::paste! {{
            use utoipa::Path as _;
            use utoipa_axum::PathItemExt as _;

            let handler = $crate::erased_handler::erased!($handler);
            let mut methods = axum::routing::MethodRouter::new();
            for method in [<__path_ $handler>]::methods() {
                methods = methods.on(method.to_method_filter(), handler);
            }

            $crate::api::routes::Route {
                answered_by: [<ANSWERED_BY_ $handler:upper>],
                path: [<__path_ $handler>]::path(),
                methods,
                #[cfg(feature = "openapi-generator")]
                describe: || {
                    // The macro needs a handler of this name, but the document never calls it.
                    let $handler = ();
                    utoipa_axum::routes!($handler)
                },
            }
        }}
    };
}
use route_of;

/// Defines the function `routes` of a module from its handlers, with an optional layer around them.
macro_rules! define_routes {
    ($($(#[$condition:meta])? $handler:ident),+ $(,)? $(; $layer:expr)?) => {
        pub(super) fn routes() -> Vec<$crate::api::routes::Route> {
            let all = [$($(#[$condition])? $crate::api::routes::route_of!($handler),)+];
            $(let all = all.map(|route| $crate::api::routes::Route {
                methods: route.methods.layer($layer),
                ..route
            });)?
            all.into()
        }
    };
}
use define_routes;

/// The OpenAPI tag of a module's operations, and the function that returns its routes.
type Resource = (&'static str, fn() -> Vec<Route>);

pub(super) const RESOURCES: &[Resource] = &[
    #[cfg(feature = "standard")]
    ("cluster", cluster::routes),
    #[cfg(feature = "standard")]
    ("node", backups::routes),
    #[cfg(feature = "standard")]
    ("node", daily_usage::routes),
    #[cfg(feature = "standard")]
    ("agents", mailboxes::routes),
    #[cfg(feature = "standard")]
    ("agents", agents::routes),
    #[cfg(feature = "standard")]
    ("agents", workflows::routes),
    #[cfg(feature = "standard")]
    ("groups", rocketmq_groups::routes),
    #[cfg(feature = "standard")]
    ("node", profile::routes),
    ("connections", leaf_links::routes),
    ("access", imports::routes),
    ("pipelines", pipelines::routes),
    #[cfg(feature = "standard")]
    ("connectors", connectors::routes),
    #[cfg(feature = "standard")]
    ("pipelines", rule_keys::routes),
    #[cfg(feature = "standard")]
    ("objects", buckets::routes),
    #[cfg(feature = "standard")]
    ("key-value", key_values::routes),
    #[cfg(feature = "standard")]
    ("queues", own_policies::routes),
    #[cfg(feature = "standard")]
    ("schemas", schemas::routes),
    #[cfg(feature = "standard")]
    ("access", single_sign_on::routes),
    ("edge", sites::routes),
    ("node", node::routes),
    ("access", login::routes),
    ("node", overview::routes),
    ("node", history::routes),
    ("node", alarms::routes),
    ("access", setup::routes),
    ("access", users::routes),
    ("access", bans::routes),
    ("access", quotas::routes),
    ("access", tokens::routes),
    ("access", tickets::routes),
    ("access", roles::routes),
    ("access", access_policy::routes),
    ("access", audit::routes),
    ("connections", connections::routes),
    ("connections", sessions::routes),
    ("connections", clients::routes),
    ("connections", subscriptions::routes),
    ("streams", streams::routes),
    ("streams", moves::routes),
    ("events", events::routes),
    ("connections", trace::routes),
    ("access", tenant::routes),
    ("access", tenants::routes),
    ("node", usage::routes),
    ("node", config::routes),
    ("streams", records::routes),
    ("streams", search::routes),
    ("streams", record_consumers::routes),
    ("streams", produce::routes),
    ("messages", messages::routes),
    ("streams", subjects::routes),
    ("messages", subject::routes),
    ("messages", receivers::routes),
    ("messages", retained_deletion::routes),
    ("messages", subject_tree::routes),
    ("queues", queues::routes),
    ("queues", queue_messages::routes),
    ("queues", exchanges::routes),
    ("queues", resource_policies::routes),
    ("groups", groups::routes),
    ("groups", captures::routes),
    ("transactions", transactions::routes),
    ("consumers", consumers::routes),
    ("consumers", lag::routes),
    ("consumers", members::routes),
    ("consumers", consumer_configs::routes),
    ("groups", offset_resets::routes),
    ("node", storage::routes),
    ("node", storage_usage::routes),
];

/// Returns the routes of all resources.
pub(super) fn resources() -> impl Iterator<Item = Route> {
    RESOURCES.iter().flat_map(|(_, routes)| routes())
}
