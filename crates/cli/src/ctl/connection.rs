//! `robust-ctl connection`, `session`, `subscription` and `audit`: who is there, and what they did.

use std::time::{Duration, Instant};

use clap::{Args, Subcommand};

use super::call::{CommandContext, ListArgs};
use super::client::Resource;
use super::failure::CliError;
use super::table::{Column, bytes, count, escape, instant, span, text, time};
use super::units;

/// What can be done with connections.
#[derive(Clone, Debug, Subcommand)]
pub(super) enum ConnectionCommand {
    /// List the connections.
    List {
        /// Only those of this protocol.
        #[arg(long, value_name = "NAME")]
        protocol: Option<String>,
        /// Only those of this user.
        #[arg(long, value_name = "NAME")]
        user: Option<String>,
        /// Only those from this IP address.
        #[arg(long, value_name = "IP")]
        address: Option<String>,
        /// Only slow ones: those for which at least so much waits.
        #[arg(long, value_name = "SIZE", value_parser = units::size)]
        min_pending_bytes: Option<u64>,
        #[command(flatten)]
        part: ListArgs,
    },
    /// End a connection; its client may come back.
    #[command(alias = "delete")]
    Kick {
        /// Its id, as the list shows it.
        id: String,
    },
}

/// What can be done with sessions, which outlive connections.
#[derive(Clone, Debug, Subcommand)]
pub(super) enum SessionCommand {
    /// List the sessions.
    List {
        /// Only those of this user.
        #[arg(long, value_name = "NAME")]
        user: Option<String>,
        /// Only those with a connection, or without.
        #[arg(long, value_name = "BOOL")]
        connected: Option<bool>,
        /// Only those that are behind, the slowest first; --limit says how many.
        #[arg(long, conflicts_with = "after")]
        slowest: bool,
        #[command(flatten)]
        part: ListArgs,
    },
    /// Delete a session with its subscriptions and what waits for it; its connection ends.
    #[command(alias = "kick")]
    Delete {
        /// Its id, as the list shows it.
        id: String,
    },
}

/// What can be done with subscriptions.
#[derive(Clone, Debug, Subcommand)]
pub(super) enum SubscriptionCommand {
    /// List the subscriptions.
    List {
        /// Only those of this connection.
        #[arg(long, value_name = "ID")]
        connection: Option<String>,
        /// Only those of this session.
        #[arg(long, value_name = "ID")]
        session: Option<u64>,
        #[command(flatten)]
        part: ListArgs,
    },
    /// Delete a subscription of a session with what waits for it; its client is not told.
    Delete {
        /// Its id, as the list shows it.
        id: String,
    },
}

/// Which events of the audit log are shown.
#[derive(Clone, Debug, Args)]
pub(super) struct AuditArgs {
    /// Only those of this user.
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Only what was done, or what was denied.
    #[arg(long, value_parser = ["done", "denied"])]
    result: Option<String>,
    #[command(flatten)]
    part: ListArgs,
}

/// What a client does, step by step.
#[derive(Clone, Debug, Args)]
pub(super) struct TraceArgs {
    /// Whom to look at: a client id, a user, or a connection's id.
    #[arg(required_unless_present = "filter")]
    client: Option<String>,
    /// Only what is published to these subjects or received from them: a topic filter in MQTT's form.
    /// What Kafka clients produce and fetch shows only without it.
    #[arg(long, value_name = "FILTER")]
    filter: Option<String>,
    /// End after so long, 1h at most.
    #[arg(long = "for", value_name = "TIME", value_parser = units::time, default_value = "5m")]
    duration: Duration,
}

impl TraceArgs {
    /// Shows it until the time is over.
    pub(super) fn run(&self, cx: &CommandContext) -> Result<(), CliError> {
        let resource = Resource::new(["trace"])
            .with("client", self.client.as_ref())
            .with("filter", self.filter.as_ref())
            .with("seconds", Some(self.duration.as_secs().max(1)));
        let end = Instant::now() + self.duration;
        let result = cx.api.lines(&resource, &mut |event| {
            cx.printer.event(&event, || {
                let dropped = match event["missed"].as_u64() {
                    None | Some(0) => String::new(),
                    Some(dropped) => format!("({dropped} left out)\n"),
                };
                let time = event["time_ms"].as_u64().map_or_else(|| "-".to_owned(), instant);
                let text = |key: &str| escape(event[key].as_str().unwrap_or("-"));
                format!("{dropped}{time}  {}  {}\n", text("connection"), text("what"))
            })?;
            Ok(true)
        });
        // The server ends the answer when the time is over.
        if Instant::now() >= end { Ok(()) } else { result }
    }
}

const CONNECTIONS: &[Column] = &[
    text("id"),
    text("protocol"),
    text("user"),
    text("client"),
    text("address"),
    time("since_ms"),
    text("tenant").wide(),
    text("encrypted").wide(),
    bytes("received_bytes").wide(),
    bytes("sent_bytes").wide(),
    bytes("unsent_bytes").wide(),
];
const SESSIONS: &[Column] = &[
    text("id"),
    text("client"),
    text("user"),
    text("connection"),
    count("subscriptions"),
    count("unsettled"),
    count("behind"),
    span("expiry_ms").wide(),
];
const SUBSCRIPTIONS: &[Column] = &[
    text("id"),
    text("filter"),
    text("connection"),
    text("session"),
    text("group"),
    text("space").wide(),
];
const EVENTS: &[Column] = &[
    time("time_ms"),
    text("user"),
    text("what"),
    text("result"),
    count("count"),
    text("address"),
    text("client").wide(),
    text("number").wide(),
];

impl ConnectionCommand {
    /// Does it.
    pub(super) fn run(&self, cx: &CommandContext) -> Result<(), CliError> {
        match self {
            Self::List { protocol, user, address, min_pending_bytes, part } => {
                let resource = Resource::new(["connections"])
                    .with("protocol", protocol.as_ref())
                    .with("user", user.as_ref())
                    .with("address", address.as_ref())
                    .with("unsent", *min_pending_bytes);
                cx.list(&resource, part, CONNECTIONS)
            }
            Self::Kick { id } => {
                cx.delete(&Resource::new(["connections", id]), &format!("connection {id}"))
            }
        }
    }
}

impl SessionCommand {
    /// Does it.
    pub(super) fn run(&self, cx: &CommandContext) -> Result<(), CliError> {
        match self {
            Self::List { user, connected, slowest, part } => {
                let resource = Resource::new(["sessions"])
                    .with("user", user.as_ref())
                    .with("connected", *connected)
                    .with("slowest", slowest.then_some(true));
                cx.list(&resource, part, SESSIONS)
            }
            Self::Delete { id } => {
                cx.delete(&Resource::new(["sessions", id]), &format!("session {id}"))
            }
        }
    }
}

impl SubscriptionCommand {
    /// Does it.
    pub(super) fn run(&self, cx: &CommandContext) -> Result<(), CliError> {
        match self {
            Self::List { connection, session, part } => {
                let resource = Resource::new(["subscriptions"])
                    .with("connection", connection.as_ref())
                    .with("session", *session);
                cx.list(&resource, part, SUBSCRIPTIONS)
            }
            Self::Delete { id } => {
                cx.delete(&Resource::new(["subscriptions", id]), &format!("subscription {id}"))
            }
        }
    }
}

impl AuditArgs {
    /// Shows them.
    pub(super) fn run(&self, cx: &CommandContext) -> Result<(), CliError> {
        let resource = Resource::new(["audit"])
            .with("user", self.user.as_ref())
            .with("result", self.result.as_ref());
        cx.list(&resource, &self.part, EVENTS)
    }
}
