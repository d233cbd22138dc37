//! The handlers of the admin API, one module per resource.

mod access_policy;
#[cfg(feature = "standard")]
mod agents;
mod alarms;
mod audit;
#[cfg(feature = "standard")]
mod backups;
mod bans;
#[cfg(feature = "standard")]
mod buckets;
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
mod messages;
mod moves;
mod node;
pub(super) mod offset_resets;
pub(super) mod overview;
#[cfg(feature = "standard")]
mod own_policies;
pub(super) mod pipelines;
mod produce;
#[cfg(feature = "standard")]
mod profile;
mod queue_messages;
mod queues;
mod quotas;
mod record_consumers;
mod records;
mod resource_policies;
#[cfg(feature = "standard")]
mod rocketmq_groups;
mod roles;
mod rules;
#[cfg(feature = "standard")]
mod schemas;
pub(super) mod search;
mod sessions;
mod setup;
#[cfg(feature = "standard")]
mod single_sign_on;
mod sites;
mod storage;
pub(super) mod streams;
mod subject;
mod subject_tree;
mod subjects;
mod subscriptions;
mod tenant;
mod tenants;
mod tokens;
mod trace;
mod transactions;
mod usage;
mod users;
#[cfg(feature = "standard")]
mod workflows;

#[cfg(feature = "standard")]
pub(super) use buckets::nested_names;
#[cfg(feature = "standard")]
pub(super) use connections::{ConnectionScan, client_infos};

use super::context::ApiContext;
use super::error::{ApiResult, HttpError};
#[cfg(feature = "standard")]
use super::openapi::{Routes, path_routes};
#[cfg(not(feature = "standard"))]
use super::openapi_disabled::{Routes, path_routes};

/// Returns the routes of the handlers of one path.
macro_rules! routes {
    ($($handler:ident),+) => {{
        $(let $handler = $crate::erased_handler::erased!($handler);)+
        $crate::api::routes::path_routes!($($handler),+)
    }};
}
use routes;

/// Returns the routes of all resources.
pub(super) fn resources() -> Routes {
    let routes = Routes::new();
    #[cfg(feature = "standard")]
    let routes = routes.merge(cluster::routes());
    #[cfg(feature = "standard")]
    let routes = routes.merge(backups::routes()).merge(daily_usage::routes());
    #[cfg(feature = "standard")]
    let routes =
        routes.merge(mailboxes::routes()).merge(agents::routes()).merge(workflows::routes());
    #[cfg(feature = "standard")]
    let routes = routes.merge(rocketmq_groups::routes());
    #[cfg(feature = "standard")]
    let routes = routes.merge(profile::routes());
    let routes = routes.merge(leaf_links::routes()).merge(imports::routes());
    let routes = routes.merge(pipelines::routes());
    #[cfg(feature = "standard")]
    let routes = routes.merge(connectors::routes());
    #[cfg(feature = "standard")]
    let routes = routes.merge(buckets::routes()).merge(key_values::routes());
    #[cfg(feature = "standard")]
    let routes = routes.merge(own_policies::routes());
    #[cfg(feature = "standard")]
    let routes = routes.merge(schemas::routes());
    #[cfg(feature = "standard")]
    let routes = routes.merge(single_sign_on::routes());
    let routes = routes.merge(sites::routes());
    routes
        .merge(node::routes())
        .merge(login::routes())
        .merge(overview::routes())
        .merge(history::routes())
        .merge(alarms::routes())
        .merge(setup::routes())
        .merge(users::routes())
        .merge(bans::routes())
        .merge(quotas::routes())
        .merge(tokens::routes())
        .merge(roles::routes())
        .merge(access_policy::routes())
        .merge(audit::routes())
        .merge(connections::routes())
        .merge(sessions::routes())
        .merge(subscriptions::routes())
        .merge(streams::routes())
        .merge(moves::routes())
        .merge(events::routes())
        .merge(trace::routes())
        .merge(tenant::routes())
        .merge(tenants::routes())
        .merge(usage::routes())
        .merge(config::routes())
        .merge(records::routes())
        .merge(search::routes())
        .merge(record_consumers::routes())
        .merge(produce::routes())
        .merge(messages::routes())
        .merge(subjects::routes())
        .merge(subject::routes())
        .merge(subject_tree::routes())
        .merge(queues::routes())
        .merge(queue_messages::routes())
        .merge(exchanges::routes())
        .merge(resource_policies::routes())
        .merge(groups::routes())
        .merge(transactions::routes())
        .merge(consumers::routes())
        .merge(lag::routes())
        .merge(members::routes())
        .merge(consumer_configs::routes())
        .merge(offset_resets::routes())
        .merge(storage::routes())
}
