//! `robust-ctl quota`: overrides the default limits for a user, role or tenant.

use serde_json::Map;

use super::prelude::*;
use crate::ctl::output::table::{Column, text};
use crate::ctl::units::{count_limit, size_limit};

/// Subcommands of `quota`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum QuotaCommand {
    /// List quotas that override the defaults.
    List(ListArgs),
    /// Show a quota.
    Show {
        /// The owner: user:NAME, role:NAME or tenant:NAME.
        id: String,
    },
    /// Set limits. Omitted limits are unchanged, and `none` restores the default.
    Set {
        /// The owner: user:NAME, role:NAME or tenant:NAME (all of the tenant's users together).
        id: String,
        #[command(flatten)]
        limits: QuotaLimits,
    },
    /// Delete a quota, so that the defaults apply.
    Delete {
        /// The owner: user:NAME, role:NAME or tenant:NAME.
        id: String,
    },
}

/// The limits of a quota. `none` removes a limit.
#[derive(Clone, Debug, Args)]
pub(crate) struct QuotaLimits {
    /// Maximum number of concurrent connections.
    #[arg(long, value_name = "N", value_parser = count_limit)]
    connections: Option<Value>,
    /// Maximum number of sessions.
    #[arg(long, value_name = "N", value_parser = count_limit)]
    sessions: Option<Value>,
    /// Maximum number of owned streams.
    #[arg(long, value_name = "N", value_parser = count_limit)]
    streams: Option<Value>,
    /// Maximum number of owned queues.
    #[arg(long, value_name = "N", value_parser = count_limit)]
    queues: Option<Value>,
    /// Maximum size of owned streams. For a tenant, all stored data counts.
    #[arg(long, value_name = "SIZE", value_parser = size_limit)]
    stored_bytes: Option<Value>,
    /// Maximum memory, for a tenant only. The default is a quarter of the memory budget.
    #[arg(long, value_name = "SIZE", value_parser = size_limit)]
    memory_bytes: Option<Value>,
    /// Maximum number of connects per client and minute.
    #[arg(long, value_name = "N", value_parser = count_limit)]
    connects_per_minute: Option<Value>,
    /// Maximum number of subscriptions per connection.
    #[arg(long, value_name = "N", value_parser = count_limit)]
    subscriptions: Option<Value>,
    /// Maximum number of messages that all connections together can publish per second.
    #[arg(long, value_name = "N", value_parser = count_limit)]
    messages_in_per_second: Option<Value>,
    /// Maximum bytes that all connections together can send per second.
    #[arg(long, value_name = "SIZE", value_parser = size_limit)]
    bytes_in_per_second: Option<Value>,
    /// Maximum number of messages delivered to all connections together per second.
    #[arg(long, value_name = "N", value_parser = count_limit)]
    messages_out_per_second: Option<Value>,
    /// Maximum bytes sent to all connections together per second.
    #[arg(long, value_name = "SIZE", value_parser = size_limit)]
    bytes_out_per_second: Option<Value>,
}

const QUOTAS: &[Column] = &[text("id"), text("limits")];

impl QuotaLimits {
    /// Applies the given limits to `current` and leaves the others unchanged.
    fn apply_to(&self, current: &mut Map<String, Value>) {
        let named = [
            ("connections", &self.connections),
            ("sessions", &self.sessions),
            ("streams", &self.streams),
            ("queues", &self.queues),
            ("stored_bytes", &self.stored_bytes),
            ("memory_bytes", &self.memory_bytes),
            ("connects_per_minute", &self.connects_per_minute),
            ("subscriptions", &self.subscriptions),
            ("messages_in_per_second", &self.messages_in_per_second),
            ("bytes_in_per_second", &self.bytes_in_per_second),
            ("messages_out_per_second", &self.messages_out_per_second),
            ("bytes_out_per_second", &self.bytes_out_per_second),
        ];

        for (name, limit) in named {
            match limit {
                // The argument `none` is parsed as null.
                Some(Value::Null) => drop(current.remove(name)),
                Some(limit) => drop(current.insert(name.to_owned(), limit.clone())),
                None => {}
            }
        }
    }
}

impl QuotaCommand {
    /// Runs the subcommand.
    pub(crate) fn run(&self, cx: &CommandContext) -> CliResult {
        let resource_of = |id: &str| Resource::new(["quotas", id]);
        match self {
            Self::List(part) => cx.list(&Resource::new(["quotas"]), part, QUOTAS),
            Self::Show { id } => cx.show(&resource_of(id)),
            Self::Set { id, limits } => {
                let quota = cx.api.get(&resource_of(id))?;
                let mut current = quota["limits"].as_object().cloned().unwrap_or_default();
                limits.apply_to(&mut current);
                let done = format!("saved the quota of {id}");
                cx.change(Method::PUT, &resource_of(id), Some(&current), &done)
            }
            Self::Delete { id } => cx.delete(&resource_of(id), &format!("the quota of {id}")),
        }
    }
}
