//! `robust-ctl config`: the configuration of the running server, and its changes.

use std::collections::BTreeMap;

use clap::Subcommand;
use serde_json::{Value, json};
use ureq::http::Method;

use super::call::{CommandContext, ListArgs};
use super::client::Resource;
use super::failure::CliError;
use super::table::{Column, text, time};

/// What can be done with the configuration.
#[derive(Clone, Debug, Subcommand)]
pub(super) enum ConfigCommand {
    /// List the keys with their values, where these are from, and which can be changed here.
    List(ListArgs),
    /// Set values at once. They go over the configuration file, also after a restart.
    Set {
        /// A key and its value, such as node.log=debug.
        #[arg(required = true, value_name = "KEY=VALUE", value_parser = assignment)]
        values: Vec<(String, String)>,
    },
    /// Take back what was set: the configuration file counts again.
    Unset {
        /// A key.
        #[arg(required = true, value_name = "KEY")]
        keys: Vec<String>,
    },
    /// Load the server's configuration file and certificates again, as SIGHUP does; show what
    /// changed, and what waits for the next start.
    Reload,
    /// Show the changes, the oldest first.
    History(ListArgs),
    /// Take back all changes after one of them.
    Rollback {
        /// The number of the last change that is to hold; 0 for none.
        to: u64,
    },
}

const KEYS: &[Column] = &[text("key"), text("value"), text("live"), text("next"), text("from")];
const CHANGES: &[Column] = &[text("number"), time("time_ms"), text("user"), text("values")];

fn assignment(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("it has the form KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}

impl ConfigCommand {
    /// Does it.
    pub(super) fn run(&self, cx: &CommandContext) -> Result<(), CliError> {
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
                let done = format!("the configuration is as after change {to}");
                let resource = Resource::new(["config", "rollback"]);
                cx.change(Method::POST, &resource, Some(&json!({ "to": to })), &done)
            }
        }
    }
}

fn change(cx: &CommandContext, values: BTreeMap<&String, Option<&String>>) -> Result<(), CliError> {
    cx.change(
        Method::PATCH,
        &Resource::new(["config"]),
        Some(&values),
        "the configuration is changed",
    )
}

/// `KEY=VALUE` for each value; a key alone is as the file has it.
fn assignments(values: &Value) -> Value {
    let values = values.as_object().into_iter().flatten();
    values
        .map(|(key, value)| value.as_str().map_or(key.clone(), |value| format!("{key}={value}")))
        .collect()
}
