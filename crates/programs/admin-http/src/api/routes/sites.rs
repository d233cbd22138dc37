//! `/sites`: the sites that synchronize with this hub, and this server itself if it is a site.

use admin_api::{
    HIDDEN_DETAILS, MergedSiteSettings, ObjectKind, ObjectRef, PutSiteGroup, Site, SiteFilter,
    SiteGroup, SiteGroupPreview, SiteSettingsChange, SortQuery, SortedPage,
};
use broker::Fields;
use config::{LEAF_LINK_KEYS, ManagedSettings};
use mirror::{CopyError, GroupError, HubSettings, RemoveError, SettingsChange};

use super::prelude::*;
use crate::api::sandbox;

/// The area of `admin` grants.
const AREA: &str = "sites";

const FIELDS: Fields<Site> = Fields {
    name: |site| site.name.as_str().into(),
    figure: |site, field| match field {
        "state" => Some(site.state as u64),
        "backlog_records" => Some(site.backlog_records),
        "dropped_records" => Some(site.dropped_records),
        _ => None,
    },
    bytes: |_| 0,
};

define_routes!(list, show, add, remove, settings, groups, put_group, preview_group, delete_group);

fn unavailable(error: &CopyError) -> HttpError {
    HttpError::new(Code::Unavailable, format!("the state of the sites is unavailable: {error}"))
}

/// Returns the sites of the caller's tenant, ordered by name.
async fn all(cx: &ApiContext) -> ApiResult<Vec<Site>> {
    let replication = &cx.require_describe(AREA)?.running.replication;
    let tenant = cx.broker().tenant();
    let mut sites = replication.hub.sites(tenant).await.map_err(|error| unavailable(&error))?;
    if let Some(own) = replication.own_site()
        && tenant.is_default()
    {
        sites.insert(sites.partition_point(|site| site.name < own.name), own);
    }
    if !cx.can_see_details(AREA) {
        sites.iter_mut().for_each(|site| hide_details(site, tenant.api_name()));
    }
    Ok(sites)
}

/// Removes the sentences of the site's own alarms, which can name any of its objects.
fn hide_details(site: &mut Site, tenant: &str) {
    site.health.hide_details(ObjectRef::new(ObjectKind::Site, tenant, &site.name));
    site.alarms.iter_mut().for_each(|alarm| HIDDEN_DETAILS.clone_into(&mut alarm.message));
}

/// Lists the sites. `sort=-state` begins with the offline and the failing ones.
#[route(get, "/sites", AnsweredBy::Home)]
async fn list(
    cx: ApiContext,
    request: ListQuery<SiteFilter, SortQuery>,
) -> ApiResult<Json<SortedPage<Site>>> {
    let mut sites = all(&cx).await?;
    let paginator = Paginator::sortable(request.page, request.order)?;
    let SiteFilter { state, settings } = request.filter;
    sites.retain(|site| {
        site.name > paginator.after
            && state.is_none_or(|state| site.state == state)
            && (settings.is_none() || site.settings.as_ref().map(|own| own.state) == settings)
    });

    let mut pager = paginator.pager(FIELDS);
    paginator.offer(&mut pager, sites).await?;
    Ok(Json(paginator.finish(pager, |site| site.name.clone(), None)))
}

/// Returns a site.
#[route(get, "/sites/{name}", AnsweredBy::Home)]
async fn show(cx: ApiContext, Path(name): Path<String>) -> ApiResult<Json<Site>> {
    find(&cx, &name).await.map(Json)
}

pub(super) async fn find(cx: &ApiContext, name: &str) -> ApiResult<Site> {
    let found = all(cx).await?.into_iter().find(|site| site.name == name);
    found.ok_or_else(|| HttpError::not_found("site", name))
}

/// Lists a site before its first connection, so that the hub notices if it never connects. It fails
/// if no node has a listener for sites.
#[route(put, "/sites/{name}", AnsweredBy::Home, description = "The site is listed.")]
async fn add(cx: ApiContext, Path(name): Path<String>) -> ApiResult<StatusCode> {
    let hub = &cx.require_alter(AREA)?.running.replication.hub;
    check_listener(&cx, &name)?;
    hub.add(cx.broker().tenant(), &name).await.map_err(|error| group_error(error, &name))?;
    cx.audit(broker::AuditKind::Change, format!("add site {name}"));
    Ok(StatusCode::NO_CONTENT)
}

fn check_listener(cx: &ApiContext, site: &str) -> ApiResult<()> {
    let entries = cx.services()?.config.entries();
    let has_listener = entries
        .iter()
        .any(|entry| LEAF_LINK_KEYS.contains(&entry.key.as_str()) && !entry.value.is_empty());
    if has_listener {
        return Ok(());
    }
    #[cfg(feature = "standard")]
    if let Some(front) = cx.cluster()
        && node::cluster::view::can_accept_leaf_links(&front.node.view().borrow())
    {
        return Ok(());
    }

    let (hub, file) = match cx.status().is_cluster_node() {
        true => ("cluster", "the configuration file of a node"),
        false => ("server", "its configuration file"),
    };
    let message = format!("cannot add site {site}: this {hub} has no listener for sites");
    let key = LEAF_LINK_KEYS[0];
    Err(HttpError::conflict(message)
        .hint(format!("set {key} = [\"0.0.0.0:7422\"] in {file}, and restart it")))
}

/// Returns the settings that result for a site from its groups and from its own settings.
#[route(get, "/sites/{name}/settings", AnsweredBy::Home)]
async fn settings(cx: ApiContext, Path(name): Path<String>) -> ApiResult<Json<MergedSiteSettings>> {
    let hub = &cx.require_describe(AREA)?.running.replication.hub;
    if !mirror::is_site_name(&name) {
        return Err(HttpError::not_found("site", &name));
    }
    let layers = hub.settings_of(cx.broker().tenant(), &name).await;
    Ok(Json(merge(&name, &layers.map_err(|error| unavailable(&error))?)))
}

fn merge(site: &str, of_hub: &HubSettings) -> MergedSiteSettings {
    let (settings, error) = match ManagedSettings::of_site(of_hub, site) {
        Ok(merged) => (merged.to_toml(), None),
        Err(error) => (String::new(), Some(error)),
    };
    let groups = of_hub.layers.iter().map(|layer| layer.group.clone()).collect();
    MergedSiteSettings { site: site.to_owned(), groups, settings, error }
}

/// Makes the hub forget an offline site and its position. The site's records stay.
#[route(delete, "/sites/{name}", AnsweredBy::Home)]
async fn remove(cx: ApiContext, Path(name): Path<String>) -> ApiResult<StatusCode> {
    let hub = &cx.require_alter(AREA)?.running.replication.hub;
    hub.remove(cx.broker().tenant(), &name).await.map_err(|error| match error {
        RemoveError::NotFound => HttpError::not_found("site", &name),
        RemoveError::Online => HttpError::conflict(format!("site {name} is online"))
            .hint("stop the site, or disable its user, before you delete it"),
        RemoveError::Failed(error) => unavailable(&error),
    })?;
    cx.audit(broker::AuditKind::Change, format!("delete site {name}"));
    Ok(StatusCode::NO_CONTENT)
}

/// Lists the groups of sites with their settings.
#[route(get, "/site-groups", AnsweredBy::Home)]
async fn groups(cx: ApiContext, request: ListQuery) -> ApiResult<Json<Page<SiteGroup>>> {
    let hub = &cx.require_describe(AREA)?.running.replication.hub;
    let groups = hub.groups(cx.broker().tenant()).await.map_err(|error| unavailable(&error))?;
    Ok(Json(Paginator::of(request.page)?.page(groups.into_iter(), |group| &group.name)))
}

/// Replaces the settings of a group of sites. An offline site gets them when it returns.
///
/// A site gets the settings of all matching groups, from the least to the most specific one. A group
/// with the name of a site has that site's own settings, which apply last.
#[route(put, "/site-groups/{name}", AnsweredBy::Home, description = "The settings were stored.")]
async fn put_group(
    cx: ApiContext,
    Path(name): Path<String>,
    Body(group): Body<PutSiteGroup>,
) -> ApiResult<StatusCode> {
    cx.require_alter(AREA)?;
    check_settings(&cx, &group).await?;
    change_group(&cx, name, Some(group)).await
}

/// Returns the settings that the sites would get if a group were saved. It changes nothing.
#[route(post, "/site-groups/{name}/preview", AnsweredBy::Home)]
async fn preview_group(
    cx: ApiContext,
    Path(name): Path<String>,
    Body(group): Body<PutSiteGroup>,
) -> ApiResult<Json<SiteGroupPreview>> {
    let hub = &cx.require_alter(AREA)?.running.replication.hub;
    check_settings(&cx, &group).await?;
    let preview = hub.preview_group(cx.broker().tenant(), &name, group).await;
    let preview = preview.map_err(|error| group_error(error, &name))?;

    let mut changes = Vec::new();
    for SettingsChange { site, before, after } in preview.changes {
        changes.push(SiteSettingsChange {
            before: merge(&site, &before),
            after: merge(&site, &after),
        });
        // The layers can be large, and other requests share this thread.
        tokio::task::yield_now().await;
    }
    Ok(Json(SiteGroupPreview { affected_sites: preview.affected_sites as u64, changes }))
}

async fn check_settings(cx: &ApiContext, group: &PutSiteGroup) -> ApiResult<()> {
    let parsed = ManagedSettings::parse(&group.settings).map_err(HttpError::invalid)?;
    for text in parsed.pipelines.values() {
        super::pipelines::compile_in_sandbox(text, &sandbox::slot(cx).await).await?;
    }
    Ok(())
}

/// Deletes a group. Its sites keep the settings of their other groups.
#[route(delete, "/site-groups/{name}", AnsweredBy::Home)]
async fn delete_group(cx: ApiContext, Path(name): Path<String>) -> ApiResult<StatusCode> {
    change_group(&cx, name, None).await
}

/// Runs and audits a change, which completes even if the caller disconnects.
async fn change_group(
    cx: &ApiContext,
    name: String,
    group: Option<PutSiteGroup>,
) -> ApiResult<StatusCode> {
    let hub = cx.require_alter(AREA)?.running.replication.hub.clone();
    let (verb, details) = match &group {
        Some(group) => ("save", format!("sites = {:?}\n{}", group.sites, group.settings)),
        None => ("delete", String::new()),
    };
    let audited = cx.begin_audit(format!("{verb} site group {name}")).with_details(details);

    let tenant = cx.broker().tenant().clone();
    let group_name = name.clone();
    let change = tokio::spawn(async move { hub.change_group(&tenant, &group_name, group).await });
    let result = change.await.map_err(|_| HttpError::internal())?;
    audited.end(result.is_err());

    result.map(|()| StatusCode::NO_CONTENT).map_err(|error| group_error(error, &name))
}

fn group_error(error: GroupError, name: &str) -> HttpError {
    match error {
        GroupError::NotFound => HttpError::not_found("site group", name),
        GroupError::Invalid(reason) => HttpError::invalid(reason),
        GroupError::Failed(error) => unavailable(&error),
    }
}
