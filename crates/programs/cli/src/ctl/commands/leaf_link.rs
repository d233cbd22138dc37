//! `robust-ctl link`.

use super::prelude::*;
use crate::ctl::output::table::{Column, bytes, count, text, time};

const LINKS: &[Column] = &[
    text("name"),
    text("role"),
    text("state"),
    text("address"),
    text("tenant").wide(),
    text("user"),
    text("domain").wide(),
    time("connected_ms").wide(),
    count("rtt_micros").wide(),
    count("subscriptions").wide(),
    count("messages_in"),
    count("messages_out"),
    bytes("queued_bytes"),
    count("dropped"),
    count("rejected").wide(),
    text("error"),
];

/// Subcommands of `link`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum LinkCommand {
    /// List the links to leaf nodes and hubs, and the hubs that are not connected.
    List(ListArgs),
}

impl LinkCommand {
    /// Runs the subcommand.
    pub(crate) fn run(&self, cx: &CommandContext) -> CliResult {
        let Self::List(part) = self;
        cx.list(&Resource::new(["links"]), part, LINKS)
    }
}
