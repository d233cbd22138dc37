//! `robust-ctl config`.

use std::collections::BTreeMap;

use super::prelude::*;
use crate::ctl::output::table::{Column, text, time};

/// Subcommands of `config`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// List configuration keys with their values and sources. Dynamic keys can be changed without a
    /// restart.
    List(ListArgs),
    /// Set dynamic keys. The values override the configuration file and persist across restarts.
    Set {
        /// A key and its value, such as node.log_level=debug.
        #[arg(required = true, value_name = "KEY=VALUE", value_parser = assignment)]
        values: Vec<(String, String)>,
    },
    /// Remove overrides, so that the configuration file applies again.
    Unset {
        /// A key.
        #[arg(required = true, value_name = "KEY")]
        keys: Vec<String>,
    },
    /// Allow connectors that are created at run time to use hosts or locations. This adds entries to
    /// security.allowed_hosts and security.allowed_stores.
    Allow(AllowListArgs),
    /// Remove entries from security.allowed_hosts and security.allowed_stores. The connectors that
    /// need them stop, and keep their positions.
    Disallow(AllowListArgs),
    /// Reload the configuration file and certificates, like SIGHUP. Shows the keys that changed and
    /// those that require a restart.
    Reload,
    /// List configuration changes, oldest first.
    History(ListArgs),
    /// Undo all changes after a given one.
    Rollback {
        /// The number of the last change to keep; 0 undoes all changes.
        to: u64,
    },
}

/// Entries of the allow lists.
#[derive(Clone, Debug, Args)]
pub(crate) struct AllowListArgs {
    /// A host such as db.example.com:5432, or a location such as file:///srv/lake or s3://lake.
    #[arg(required = true, value_name = "ENTRY")]
    entries: Vec<String>,
}

const ALLOWED_HOSTS: &str = "security.allowed_hosts";
const ALLOWED_STORES: &str = "security.allowed_stores";

const KEYS: &[Column] =
    &[text("key"), text("value"), text("dynamic"), text("pending_value"), text("source")];
const CHANGES: &[Column] = &[text("number"), time("time_ms"), text("user"), text("values")];

fn assignment(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("expected the form KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}

impl ConfigCommand {
    /// Runs the subcommand.
    pub(crate) fn run(&self, cx: &CommandContext) -> CliResult {
        match self {
            Self::List(part) => cx.list(&Resource::new(["config"]), part, KEYS),
            Self::Set { values } => {
                change(cx, values.iter().map(|(key, value)| (key, Some(value))).collect())
            }
            Self::Unset { keys } => change(cx, keys.iter().map(|key| (key, None)).collect()),
            Self::Allow(AllowListArgs { entries }) => {
                edit_allow_lists(cx, entries, "allowed", add_entry)
            }
            Self::Disallow(AllowListArgs { entries }) => {
                edit_allow_lists(cx, entries, "disallowed", remove_entry)
            }
            Self::Reload => {
                let resource = Resource::new(["config", "reload"]);
                cx.printer.one(&cx.api.send(Method::POST, &resource, None::<&()>)?)
            }
            Self::History(part) => {
                cx.list_formatted(&Resource::new(["config", "history"]), part, CHANGES, |change| {
                    if let Some(values) = change.get_mut("values") {
                        *values = assignments(values);
                    }
                })
            }
            Self::Rollback { to } => {
                let done = format!("rolled back the configuration to change {to}");
                let resource = Resource::new(["config", "rollback"]);
                cx.change(Method::POST, &resource, Some(&json!({ "to": to })), &done)
            }
        }
    }
}

fn change(cx: &CommandContext, values: BTreeMap<&String, Option<&String>>) -> CliResult {
    cx.change(Method::PATCH, &Resource::new(["config"]), Some(&values), "updated the configuration")
}

/// Applies `edit` to the list of each entry, and saves the lists as one change.
fn edit_allow_lists(
    cx: &CommandContext,
    entries: &[String],
    verb: &str,
    edit: fn(&mut Vec<String>, &str) -> CliResult,
) -> CliResult {
    let mut values = BTreeMap::new();
    for key in [ALLOWED_HOSTS, ALLOWED_STORES] {
        let own_entries = Vec::from_iter(entries.iter().filter(|entry| list_of(entry) == key));
        if own_entries.is_empty() {
            continue;
        }

        let mut list = read_list(cx, key)?;
        own_entries.into_iter().try_for_each(|entry| edit(&mut list, entry))?;
        values.insert(key, json!(list).to_string());
    }

    let done = format!("{verb} {}", entries.join(", "));
    cx.change(Method::PATCH, &Resource::new(["config"]), Some(&values), &done)
}

/// Returns the key of the list to which an entry belongs. A path counts as a location, so that the
/// server's error shows the form of its URL.
fn list_of(entry: &str) -> &'static str {
    let is_location =
        ["file:/", "s3:/", "gs:/", "az:/", "/"].iter().any(|start| entry.starts_with(start));
    if is_location { ALLOWED_STORES } else { ALLOWED_HOSTS }
}

fn read_list(cx: &CommandContext, key: &str) -> CliResult<Vec<String>> {
    let page = cx.api.get(&Resource::new(["config"]).with("match", Some(key)))?;
    let value = page.pointer("/items/0/value").and_then(Value::as_str);
    let value =
        value.ok_or_else(|| CliError::local("invalid response", format!("{key} is missing")))?;
    let entries = value.split(',').map(str::trim).filter(|entry| !entry.is_empty());
    Ok(entries.map(str::to_owned).collect())
}

#[expect(clippy::unnecessary_wraps, reason = "it has the signature of `remove_entry`")]
fn add_entry(list: &mut Vec<String>, entry: &str) -> CliResult {
    if list.iter().all(|listed| listed != entry) {
        list.push(entry.to_owned());
    }
    Ok(())
}

/// Fails for an entry that is not listed, because a wider one can still allow its host or location.
fn remove_entry(list: &mut Vec<String>, entry: &str) -> CliResult {
    if list.iter().all(|listed| listed != entry) {
        let key = list_of(entry);
        let error = CliError::new(ErrorClass::NotFound, format!("{key} has no entry {entry}"));
        return Err(error.hint(format!("its entries are {}", json!(list))));
    }
    list.retain(|listed| listed != entry);
    Ok(())
}

/// Formats each override as `KEY=VALUE`, and each removed override as `KEY`.
fn assignments(values: &Value) -> Value {
    let values = values.as_object().into_iter().flatten();
    values
        .map(|(key, value)| value.as_str().map_or(key.clone(), |value| format!("{key}={value}")))
        .collect()
}
