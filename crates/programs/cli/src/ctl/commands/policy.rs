//! `robust-ctl policy`: the policies and operator policies of queues and exchanges.

use serde_json::Map;

use super::prelude::*;
use crate::ctl::output::table::{Column, text};

/// Subcommands of `policy`. `--tenant` selects the virtual host.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum PolicyCommand {
    /// List policies and operator policies.
    List(ListArgs),
    /// Show a policy.
    Show(PolicyId),
    /// Create or replace a policy. It applies to existing queues and exchanges at once.
    Set {
        #[command(flatten)]
        id: PolicyId,
        /// A regular expression for the names of the queues and exchanges.
        pattern: String,
        /// The settings, such as max-length=1000 or dead-letter-exchange=failed.
        #[arg(required = true, value_name = "KEY=VALUE", value_parser = setting)]
        settings: Vec<(String, Value)>,
        /// The types: all, queues, classic_queues, quorum_queues, streams or exchanges.
        #[arg(long, value_name = "TYPE", default_value = "all")]
        apply_to: String,
        /// Among the matching policies, only the one with the highest priority applies.
        #[arg(long, value_name = "N", default_value_t = 0, allow_negative_numbers = true)]
        priority: i64,
    },
    /// Delete a policy.
    Delete(PolicyId),
}

/// Identifies a policy.
#[derive(Clone, Debug, Args)]
pub(crate) struct PolicyId {
    /// The policy name.
    name: String,
    /// Select an operator policy, whose limits apply on top of the other policies.
    #[arg(long)]
    operator: bool,
}

const POLICIES: &[Column] =
    &[text("id"), text("pattern"), text("apply_to"), text("priority"), text("definition")];

/// Parses `KEY=VALUE`. The names of exchanges and routing keys are text even if they are digits.
pub(super) fn setting(text: &str) -> Result<(String, Value), String> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE, such as max-length=1000")?;
    let is_name = key.ends_with("-exchange") || key.ends_with("-key");
    let value = match value.parse::<i64>() {
        Ok(number) if !is_name => Value::from(number),
        Ok(_) | Err(_) => Value::from(value),
    };
    Ok((key.to_owned(), value))
}

impl PolicyCommand {
    /// Runs the subcommand.
    pub(crate) fn run(&self, cx: &CommandContext) -> CliResult {
        let resource_of = |id: &PolicyId| {
            Resource::new(["policies", if id.operator { "operator" } else { "user" }, &id.name])
        };

        match self {
            Self::List(part) => cx.list(&Resource::new(["policies"]), part, POLICIES),
            Self::Show(id) => cx.show(&resource_of(id)),
            Self::Set { id, pattern, settings, apply_to, priority } => {
                let definition: Map<_, _> = settings.iter().cloned().collect();
                let body = json!({
                    "pattern": pattern,
                    "apply_to": apply_to,
                    "priority": priority,
                    "definition": definition,
                });
                cx.change(
                    Method::PUT,
                    &resource_of(id),
                    Some(&body),
                    &format!("saved policy {}", id.name),
                )
            }
            Self::Delete(id) => cx.delete(&resource_of(id), &format!("policy {}", id.name)),
        }
    }
}
