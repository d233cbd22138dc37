//! `robust-ctl quota`: what someone may take at most, instead of what everyone may.

use clap::{Args, Subcommand};
use serde_json::{Map, Value};
use ureq::http::Method;

use super::call::{CommandContext, ListArgs};
use super::client::Resource;
use super::failure::CliError;
use super::table::{Column, text};
use super::units::{count_limit, size_limit};

/// What can be done with quotas.
#[derive(Clone, Debug, Subcommand)]
pub(super) enum QuotaCommand {
    /// List the quotas that differ from what holds for everyone.
    List(ListArgs),
    /// Show one.
    Show {
        /// Whose: user:NAME, role:NAME or tenant:NAME.
        id: String,
    },
    /// Say what someone may take; what is not named stays as it is.
    Set {
        /// Whose: user:NAME, role:NAME or tenant:NAME (all its users together).
        id: String,
        #[command(flatten)]
        limits: QuotaLimits,
    },
    /// Let someone take what everyone may.
    Delete {
        /// Whose: user:NAME, role:NAME or tenant:NAME.
        id: String,
    },
}

/// What may be taken. `none` takes a limit away.
#[derive(Clone, Debug, Args)]
pub(super) struct QuotaLimits {
    /// Connections at a time.
    #[arg(long, value_name = "N", value_parser = count_limit)]
    connections: Option<Value>,
    /// Sessions.
    #[arg(long, value_name = "N", value_parser = count_limit)]
    sessions: Option<Value>,
    /// Streams that were made.
    #[arg(long, value_name = "N", value_parser = count_limit)]
    streams: Option<Value>,
    /// Queues that were made.
    #[arg(long, value_name = "N", value_parser = count_limit)]
    queues: Option<Value>,
    /// Bytes in streams that were made; of a tenant, in all that it stores.
    #[arg(long, value_name = "SIZE", value_parser = size_limit)]
    stored_bytes: Option<Value>,
    /// Times that a client connects in a minute.
    #[arg(long, value_name = "N", value_parser = count_limit)]
    connects_per_minute: Option<Value>,
    /// Subscriptions of a connection.
    #[arg(long, value_name = "N", value_parser = count_limit)]
    subscriptions: Option<Value>,
    /// Messages that a connection publishes in a second.
    #[arg(long, value_name = "N", value_parser = count_limit)]
    messages_in_per_second: Option<Value>,
    /// Bytes that a connection sends in a second.
    #[arg(long, value_name = "SIZE", value_parser = size_limit)]
    bytes_in_per_second: Option<Value>,
    /// Messages that a connection is sent in a second.
    #[arg(long, value_name = "N", value_parser = count_limit)]
    messages_out_per_second: Option<Value>,
    /// Bytes that a connection is sent in a second.
    #[arg(long, value_name = "SIZE", value_parser = size_limit)]
    bytes_out_per_second: Option<Value>,
}

const QUOTAS: &[Column] = &[text("id"), text("limits")];

impl QuotaLimits {
    /// What is there, but for what is named.
    fn apply_to(&self, current: &mut Map<String, Value>) {
        let named = [
            ("connections", &self.connections),
            ("sessions", &self.sessions),
            ("streams", &self.streams),
            ("queues", &self.queues),
            ("stored_bytes", &self.stored_bytes),
            ("connects", &self.connects_per_minute),
            ("subscriptions", &self.subscriptions),
            ("messages_in", &self.messages_in_per_second),
            ("bytes_in", &self.bytes_in_per_second),
            ("messages_out", &self.messages_out_per_second),
            ("bytes_out", &self.bytes_out_per_second),
        ];
        for (name, limit) in named {
            match limit {
                Some(Value::Null) => drop(current.remove(name)),
                Some(limit) => drop(current.insert(name.to_owned(), limit.clone())),
                None => {}
            }
        }
    }
}

impl QuotaCommand {
    /// Does it.
    pub(super) fn run(&self, cx: &CommandContext) -> Result<(), CliError> {
        let at = |id: &str| Resource::new(["quotas", id]);
        match self {
            Self::List(part) => cx.list(&Resource::new(["quotas"]), part, QUOTAS),
            Self::Show { id } => cx.show(&at(id)),
            Self::Set { id, limits } => {
                let quota = cx.api.get(&at(id))?;
                let mut current = quota["limits"].as_object().cloned().unwrap_or_default();
                limits.apply_to(&mut current);
                let done = format!("the quota of {id} is set");
                cx.change(Method::PUT, &at(id), Some(&current), &done)
            }
            Self::Delete { id } => cx.delete(&at(id), &format!("the quota of {id}")),
        }
    }
}
