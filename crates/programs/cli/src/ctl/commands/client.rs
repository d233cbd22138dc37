//! `robust-ctl client`: devices and other clients by name, whether they are connected or not.

use super::connection::{CONNECTIONS, SUBSCRIPTIONS};
use super::prelude::*;
use crate::ctl::output::table::{Column, bytes, count, text, time};

/// Subcommands of `client`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum ClientCommand {
    /// List the clients that have connected or have tried to.
    List(ListArgs),
    /// List the clients that share an id, keep reconnecting, are refused or are denied.
    Problems {
        /// Show only clients with this problem.
        #[arg(long, value_parser = ["shared_id", "reconnecting", "refused", "denied", "too_large", "rejected"])]
        kind: Option<String>,
        #[command(flatten)]
        part: ListArgs,
    },
    /// Show a client with its recent events, their reasons and what to do.
    Show {
        /// The client id, or the name of the connection.
        name: String,
    },
    /// Delete the history of a client. Its session stays.
    Delete {
        /// The client id, or the name of the connection.
        name: String,
    },
}

const CLIENTS: &[Column] = &[
    text("name"),
    text("online"),
    text("protocol"),
    text("user"),
    time("last_event_ms"),
    text("problems"),
];
const MESSAGES: &[Column] = &[time("time_ms"), text("direction"), text("topic"), bytes("bytes")];
const EVENTS: &[Column] = &[
    time("time_ms"),
    text("event"),
    count("count"),
    text("address"),
    text("user").wide(),
    text("reason"),
    text("detail"),
];
const REASONS: &[Column] =
    &[text("reason"), text("explanation"), text("advice").titled("what to do")];

impl ClientCommand {
    /// Runs the subcommand.
    pub(crate) fn run(&self, cx: &CommandContext) -> CliResult {
        match self {
            Self::List(part) => {
                cx.list_formatted(&Resource::new(["clients"]), part, CLIENTS, name_problems)
            }
            Self::Problems { kind, part } => {
                let resource = Resource::new(["client-problems"]).with("kind", kind.as_ref());
                cx.list_formatted(&resource, part, CLIENTS, name_problems)
            }
            Self::Show { name } => show(cx, name),
            Self::Delete { name } => cx.delete(
                &Resource::new(["clients", name]),
                &format!("the history of client {name}"),
            ),
        }
    }
}

/// Replaces the problems of a client by their kinds.
fn name_problems(client: &mut Value) {
    let problems = client["problems"].as_array().into_iter().flatten();
    client["problems"] = problems.map(|problem| problem["kind"].clone()).collect();
}

fn show(cx: &CommandContext, name: &str) -> CliResult {
    let mut client = cx.api.get(&Resource::new(["clients", name]))?;
    if !cx.printer.is_table() {
        return cx.printer.one(&client);
    }

    // Each reason is explained once, below the events.
    let mut reasons: Vec<Value> = Vec::new();
    for event in client["events"].as_array().into_iter().flatten() {
        if reasons.iter().all(|known| known["reason"] != event["reason"]) {
            reasons.push(event.clone());
        }
    }
    client["reasons"] = reasons.into();
    client["backlog"] = client["session"]["lag"].clone();
    name_problems(&mut client);

    let lists = [
        ("connections", CONNECTIONS),
        ("subscriptions", SUBSCRIPTIONS),
        ("messages", MESSAGES),
        ("events", EVENTS),
        ("reasons", REASONS),
    ];
    cx.print_with_lists(client, &lists)
}
