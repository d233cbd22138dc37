//! The configuration of the running server, and its changes.

use admin_api::{
    Code, ConfigChange, ConfigKey, ConfigReload, ConfigRollback, ConfigValues, Page, PageQuery,
};
use axum::Json;
use driver::read_clocks;

use super::body::{Asked, Body, NoFilter};
use super::list::Window;
use super::{Answer, Caller, Failure, Routes, routes};
use crate::config::{Change, Effect, Place};
use crate::live::{ChangeError, Live, Reloaded};

/// The area of `admin` grants.
const AREA: &str = "config";

pub(super) fn routes() -> Routes {
    Routes::new()
        .routes(routes!(list, change))
        .routes(routes!(reload))
        .routes(routes!(history))
        .routes(routes!(roll_back))
}

/// All keys, in the order of their names.
#[utoipa::path(
    get,
    path = "/config",
    tag = "node",
    params(PageQuery),
    responses((status = 200, body = Page<ConfigKey>))
)]
async fn list(caller: Caller, asked: Asked<NoFilter>) -> Answer<Json<Page<ConfigKey>>> {
    let live = &caller.may_look(AREA)?.live;
    let window = Window::of(asked.page)?;
    let mut keys = live.entries();
    keys.sort_unstable_by(|a, b| a.key.cmp(&b.key));
    Ok(Json(window.page(keys.into_iter(), |entry| &entry.key).map(|entry| ConfigKey {
        live: Effect::of(&entry.key) == Effect::Live,
        key: entry.key,
        value: entry.value,
        next: entry.next,
        from: (entry.place != Place::Default).then(|| entry.place.to_string()),
    })))
}

/// Changes the configuration in the caller's name.
async fn alter(
    caller: &Caller,
    what: String,
    change: impl FnOnce(&Live, &str, i64) -> Result<(), ChangeError> + Send + 'static,
) -> Answer<Json<Vec<ConfigChange>>> {
    let live = caller.may_change(AREA)?.live.clone();
    let deed = caller.begin(what)?;
    let (by, now) = (caller.user().to_owned(), read_clocks().unix_ms);
    let changed = tokio::task::spawn_blocking(move || {
        change(&live, &by, now)?;
        Ok(live.history().pop())
    });
    let changed = changed.await.map_err(|_| Failure::odd())?;
    deed.end(changed.is_err()).await;
    let last = changed.map_err(|error: ChangeError| {
        let code = match &error {
            ChangeError::Invalid(_) | ChangeError::NoSuchKey(_) => Code::Invalid,
            ChangeError::NotLive(_) | ChangeError::Overridden { .. } => Code::Conflict,
            ChangeError::NoSuchChange(_) => Code::NotFound,
            ChangeError::Io(_) => Code::Unavailable,
        };
        Failure::new(code, error.to_string())
    })?;
    Ok(Json(last.into_iter().map(view).collect()))
}

fn view(change: Change) -> ConfigChange {
    let steps = || change.steps.iter();
    ConfigChange {
        number: change.number,
        time_ms: change.unix_ms,
        user: change.by.clone(),
        values: steps().map(|(key, step)| (key.clone(), step.after.clone())).collect(),
        before: steps().map(|(key, step)| (key.clone(), step.before.clone())).collect(),
    }
}

/// Changes values that take effect at once. They go over the configuration file, also after a
/// restart. Answers with the last change.
#[utoipa::path(
    patch,
    path = "/config",
    tag = "node",
    request_body = ConfigValues,
    responses((status = 200, body = Vec<ConfigChange>))
)]
async fn change(
    caller: Caller,
    Body(ConfigValues(values)): Body<ConfigValues>,
) -> Answer<Json<Vec<ConfigChange>>> {
    let keys: Vec<&str> = values.keys().map(String::as_str).collect();
    let what = format!("set {}", keys.join(", "));
    alter(&caller, what, move |live, by, now| live.change(values, by, now)).await
}

/// Loads the configuration file and certificates again, as SIGHUP does. A file that is wrong changes
/// nothing.
#[utoipa::path(
    post,
    path = "/config/reload",
    tag = "node",
    responses((status = 200, body = ConfigReload))
)]
async fn reload(caller: Caller) -> Answer<Json<ConfigReload>> {
    let live = caller.may_change(AREA)?.live.clone();
    let deed = caller.begin("load the configuration again".to_owned())?;
    let reloaded = tokio::task::spawn_blocking(move || live.reload());
    let reloaded = reloaded.await.map_err(|_| Failure::odd())?;
    deed.end(reloaded.is_err()).await;
    let Reloaded { changed, waiting } =
        reloaded.map_err(|error| Failure::invalid(error.to_string()))?;
    Ok(Json(ConfigReload { changed, waiting }))
}

/// Changes made here, the oldest first; the last 1,000 are kept. `match` is about the keys that changed.
#[utoipa::path(
    get,
    path = "/config/history",
    tag = "node",
    params(PageQuery),
    responses((status = 200, body = Page<ConfigChange>))
)]
async fn history(caller: Caller, asked: Asked<NoFilter>) -> Answer<Json<Page<ConfigChange>>> {
    let live = &caller.may_look(AREA)?.live;
    let window = Window::of(asked.page)?;
    let after = window.number_after()?;
    let later = live.history().into_iter().filter(|change| change.number > after);
    let wanted = later.filter(|change| change.steps.keys().any(|key| window.matches(key)));
    Ok(Json(window.first(wanted.map(view), |change| change.number.to_string())))
}

/// Takes changes back, as a change of its own. Answers with the last change.
#[utoipa::path(
    post,
    path = "/config/rollback",
    tag = "node",
    request_body = ConfigRollback,
    responses((status = 200, body = Vec<ConfigChange>))
)]
async fn roll_back(
    caller: Caller,
    Body(ConfigRollback { to }): Body<ConfigRollback>,
) -> Answer<Json<Vec<ConfigChange>>> {
    let what = format!("take the configuration back to change {to}");
    alter(&caller, what, move |live, by, now| live.roll_back(to, by, now)).await
}
