//! `robust-ctl queue`, `space` and `binding`.

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use ureq::http::Method;

use super::call::{CommandContext, ListArgs};
use super::client::Resource;
use super::failure::CliError;
use super::payload::PayloadFormat;
use super::table::{Column, bytes, count, span, text, time};
use super::units::{size, time_limit};

/// What can be done with queues.
#[derive(Clone, Debug, Subcommand)]
pub(super) enum QueueCommand {
    /// List the queues.
    List(ListArgs),
    /// Show a queue.
    Show {
        /// The queue.
        name: String,
    },
    /// Make a queue.
    Create {
        /// What to call it.
        name: String,
        /// It goes with the server.
        #[arg(long)]
        transient: bool,
        /// It goes with its last consumer.
        #[arg(long)]
        auto_delete: bool,
        #[command(flatten)]
        limits: QueueLimits,
    },
    /// Delete a queue and what waits in it.
    Delete {
        /// The queue.
        name: String,
        /// Only if nobody consumes it.
        #[arg(long)]
        if_unused: bool,
        /// Only if no message waits in it.
        #[arg(long)]
        if_empty: bool,
    },
    /// Remove all messages that wait in a queue.
    Purge {
        /// The queue.
        name: String,
    },
    /// Show the next messages of a queue; they stay in it.
    Peek {
        /// The queue.
        name: String,
        /// So many.
        #[arg(long, value_name = "N", default_value_t = 10)]
        limit: u32,
        /// How payloads are shown.
        #[arg(long = "as", value_enum, default_value_t, value_name = "LOOK")]
        format: PayloadFormat,
    },
}

/// What a queue keeps.
#[derive(Clone, Debug, Args)]
pub(super) struct QueueLimits {
    /// Drop the oldest messages beyond this number.
    #[arg(long, value_name = "N")]
    max_messages: Option<u64>,
    /// Drop the oldest messages beyond this size.
    #[arg(long, value_name = "SIZE", value_parser = size)]
    max_bytes: Option<u64>,
    /// Refuse what is beyond these two instead.
    #[arg(long)]
    refuse_when_full: bool,
    /// Drop messages of this age: 1h.
    #[arg(long, value_name = "TIME", value_parser = time_limit)]
    max_age: Option<Value>,
}

/// What can be done with spaces (AMQP exchanges).
#[derive(Clone, Debug, Subcommand)]
pub(super) enum ExchangeCommand {
    /// List the spaces.
    List(ListArgs),
    /// Show a space.
    Show {
        /// The space.
        name: String,
    },
    /// Delete a space and its bindings.
    Delete {
        /// The space.
        name: String,
    },
}

/// What can be done with bindings.
#[derive(Clone, Debug, Subcommand)]
pub(super) enum BindingCommand {
    /// List the bindings.
    List {
        /// Only those that lead to this queue.
        #[arg(long, value_name = "QUEUE")]
        queue: Option<String>,
        #[command(flatten)]
        part: ListArgs,
    },
    /// Lead what is published to matching subjects, through any protocol, to a queue.
    Create {
        /// The queue.
        queue: String,
        /// A topic filter in MQTT's form.
        filter: String,
    },
    /// Delete a binding.
    Delete {
        /// Its id, as the list shows it.
        id: String,
    },
}

const QUEUES: &[Column] = &[
    text("name"),
    count("ready"),
    count("consumers"),
    text("durable"),
    bytes("ready_bytes").wide(),
    text("exclusive").wide(),
    text("auto_delete").wide(),
    count("max_messages").wide(),
    bytes("max_bytes").wide(),
    text("refuse_when_full").wide(),
    span("message_ttl_ms").wide(),
];
const MESSAGES: &[Column] = &[time("time_ms"), text("subject"), text("redelivered"), text("value")];
const EXCHANGES: &[Column] = &[
    text("name"),
    text("kind"),
    text("durable"),
    text("builtin"),
    text("auto_delete").wide(),
    text("internal").wide(),
];
const BINDINGS: &[Column] = &[
    text("id"),
    text("source"),
    text("filter"),
    text("queue"),
    text("space"),
    text("headers").wide(),
    text("durable").wide(),
];

impl QueueCommand {
    /// Does it.
    pub(super) fn run(&self, cx: &CommandContext) -> Result<(), CliError> {
        let at = |name: &str| Resource::new(["queues", name]);
        match self {
            Self::List(part) => cx.list(&Resource::new(["queues"]), part, QUEUES),
            Self::Show { name } => cx.show(&at(name)),
            Self::Create { name, transient, auto_delete, limits } => {
                let body = json!({
                    "durable": !transient,
                    "auto_delete": auto_delete,
                    "max_messages": limits.max_messages,
                    "max_bytes": limits.max_bytes,
                    "refuse_when_full": limits.refuse_when_full,
                    "message_ttl_ms": limits.max_age,
                });
                cx.change(Method::PUT, &at(name), Some(&body), &format!("made queue {name}"))
            }
            Self::Delete { name, if_unused, if_empty } => {
                let only = at(name).with("if_unused", if_unused.then_some(true));
                let only = only.with("if_empty", if_empty.then_some(true));
                cx.delete(&only, &format!("queue {name}"))
            }
            Self::Purge { name } => {
                cx.confirm(&format!("remove all messages of queue {name}"))?;
                cx.purge(&Resource::new(["queues", name, "purge"]), &json!({}), "messages")
            }
            Self::Peek { name, limit, format } => {
                let messages = Resource::new(["queues", name, "messages"]);
                let mut page = cx.api.get(&messages.with("limit", Some(limit)))?;
                let Some(Value::Array(mut items)) = page.get_mut("items").map(Value::take) else {
                    return Err(CliError::local("the answer", "it holds no list"));
                };
                if !cx.printer.is_structured() {
                    for item in &mut items {
                        item["value"] = json!(format.show(&item["value"]));
                    }
                }
                cx.printer.list(&items, MESSAGES)
            }
        }
    }
}

impl ExchangeCommand {
    /// Does it.
    pub(super) fn run(&self, cx: &CommandContext) -> Result<(), CliError> {
        let at = |name: &str| Resource::new(["spaces", name]);
        match self {
            Self::List(part) => cx.list(&Resource::new(["spaces"]), part, EXCHANGES),
            Self::Show { name } => cx.show(&at(name)),
            Self::Delete { name } => cx.delete(&at(name), &format!("space {name}")),
        }
    }
}

impl BindingCommand {
    /// Does it.
    pub(super) fn run(&self, cx: &CommandContext) -> Result<(), CliError> {
        let all = Resource::new(["bindings"]);
        match self {
            Self::List { queue, part } => {
                cx.list(&all.with("queue", queue.as_ref()), part, BINDINGS)
            }
            Self::Create { queue, filter } => {
                let body = json!({ "queue": queue, "filter": filter });
                let done = format!("{filter} leads to queue {queue}");
                cx.change(Method::POST, &all, Some(&body), &done)
            }
            Self::Delete { id } => {
                cx.delete(&Resource::new(["bindings", id]), &format!("binding {id}"))
            }
        }
    }
}
