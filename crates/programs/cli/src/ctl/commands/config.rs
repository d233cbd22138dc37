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

/// Formats each override as `KEY=VALUE`, and each removed override as `KEY`.
fn assignments(values: &Value) -> Value {
    let values = values.as_object().into_iter().flatten();
    values
        .map(|(key, value)| value.as_str().map_or(key.clone(), |value| format!("{key}={value}")))
        .collect()
}
