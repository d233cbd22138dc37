//! `/config`: the configuration of the running server and its history.

use admin_api::{ConfigChange, ConfigKey, ConfigReload, ConfigRollback, ConfigValues};
use driver::read_clocks;

use super::prelude::*;
use crate::blocking::spawn_blocking;
use config::{HistoryEntry, ReloadMode, ValueSource};
use node::reload::{ChangeError, ConfigManager, ReloadResult};

/// The area of `admin` grants.
pub(super) const AREA: &str = "config";

define_routes!(list, change, reload, history, roll_back);

/// Lists all configuration keys, ordered by name.
#[route(get, "/config", AnsweredBy::Meta)]
async fn list(cx: ApiContext, request: ListQuery) -> ApiResult<Json<Page<ConfigKey>>> {
    let manager = &cx.require_describe(AREA)?.config;
    let paginator = Paginator::of(request.page)?;
    let mut keys = manager.entries();
    keys.sort_unstable_by(|a, b| a.key.cmp(&b.key));
    Ok(Json(paginator.page(keys.into_iter(), |entry| &entry.key).map(|entry| ConfigKey {
        dynamic: ReloadMode::of(&entry.key) == ReloadMode::Dynamic,
        common: config::COMMON_KEYS.contains(&entry.key.as_str()),
        key: entry.key,
        value: entry.value,
        description: entry.description.to_owned(),
        pending_value: entry.pending_value,
        source: (entry.source != ValueSource::Default).then(|| entry.source.to_string()),
    })))
}

/// Applies a configuration change on behalf of the caller and audits it. Returns a list with only
/// the newest entry of the history, or an empty one if there is none.
async fn alter(
    cx: &ApiContext,
    action: String,
    details: String,
    change: impl FnOnce(&ConfigManager, &str, i64) -> Result<(), ChangeError> + Send + 'static,
) -> ApiResult<Json<Vec<ConfigChange>>> {
    let manager = cx.require_alter(AREA)?.config.clone();
    let audited = cx.begin_server_audit(action)?.with_details(details);

    let actor = cx.user().to_owned();
    let now = read_clocks().unix_ms;
    let changed = spawn_blocking(move || {
        change(&manager, &actor, now)?;
        Ok(manager.history().pop())
    });
    let changed = changed.await?;
    audited.end(changed.is_err());

    let last = changed.map_err(|error: ChangeError| {
        let code = match &error {
            ChangeError::Invalid(_) | ChangeError::NoSuchKey(_) => Code::Invalid,
            ChangeError::NotDynamic(_) | ChangeError::Overridden { .. } => Code::Conflict,
            ChangeError::NoSuchChange(_) => Code::NotFound,
            ChangeError::Io(_) => Code::Unavailable,
        };
        HttpError::new(code, error.to_string())
    })?;
    Ok(Json(last.into_iter().map(view).collect()))
}

fn view(change: HistoryEntry) -> ConfigChange {
    let steps = || change.steps.iter();
    ConfigChange {
        number: change.number,
        time_ms: change.unix_ms,
        user: change.by.clone(),
        values: steps().map(|(key, step)| (key.clone(), step.after.clone())).collect(),
        before: steps().map(|(key, step)| (key.clone(), step.before.clone())).collect(),
    }
}

/// Changes dynamic keys. The values take effect immediately and override the configuration file,
/// also after a restart. Returns the latest change.
#[route(patch, "/config", AnsweredBy::Meta)]
async fn change(
    cx: ApiContext,
    Body(ConfigValues(values)): Body<ConfigValues>,
) -> ApiResult<Json<Vec<ConfigChange>>> {
    let keys: Vec<&str> = values.keys().map(String::as_str).collect();
    let action = format!("set {}", keys.join(", "));
    // No key that can be changed here has a secret, and a rejected change is not recorded.
    let details = serde_json::to_string(&values).unwrap_or_default();
    alter(&cx, action, details, move |manager, actor, now| manager.change(values, actor, now)).await
}

/// Reloads the configuration file and the certificates, like SIGHUP. An invalid file changes
/// nothing.
#[route(post, "/config/reload", AnsweredBy::Meta)]
async fn reload(cx: ApiContext) -> ApiResult<Json<ConfigReload>> {
    let manager = cx.require_alter(AREA)?.config.clone();
    let audited = cx.begin_server_audit("reload configuration".to_owned())?;
    let reloaded = spawn_blocking(move || manager.reload()).await?;
    audited.end(reloaded.is_err());
    let ReloadResult { changed, requires_restart } =
        reloaded.map_err(|error| HttpError::invalid(error.to_string()))?;
    Ok(Json(ConfigReload { changed, requires_restart }))
}

/// Lists the last 1,000 changes made through the API, oldest first. `match` applies to the changed
/// keys.
#[route(get, "/config/history", AnsweredBy::Meta)]
async fn history(cx: ApiContext, request: ListQuery) -> ApiResult<Json<Page<ConfigChange>>> {
    let manager = &cx.require_describe(AREA)?.config;
    let paginator = Paginator::of(request.page)?;
    let after = paginator.number_after()?;
    let later = manager.history().into_iter().filter(|change| change.number > after);
    let matching = later.filter(|change| change.steps.keys().any(|key| paginator.matches(key)));
    Ok(Json(paginator.first(matching.map(view), |change| change.number.to_string())))
}

/// Rolls the configuration back to an earlier change, as a new change. Returns the latest change.
#[route(post, "/config/rollback", AnsweredBy::Meta)]
async fn roll_back(
    cx: ApiContext,
    Body(ConfigRollback { to }): Body<ConfigRollback>,
) -> ApiResult<Json<Vec<ConfigChange>>> {
    let action = format!("roll back configuration to change {to}");
    alter(&cx, action, String::new(), move |manager, actor, now| manager.roll_back(to, actor, now))
        .await
}
