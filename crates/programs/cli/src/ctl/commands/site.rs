//! `robust-ctl site`.

use clap::Subcommand;

use crate::ctl::command_context::{CommandContext, ListArgs};
use crate::ctl::error::CliError;
use crate::ctl::http::Resource;
use crate::ctl::output::table::{Column, count, text, time};

/// Subcommands of `site`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum SiteCommand {
    /// List the sites of a hub. A site lists itself.
    #[command(visible_alias = "ls")]
    List(ListArgs),
    /// Show a site, with the ranges that its buffer has dropped.
    #[command(visible_aliases = ["get", "info"])]
    Show {
        /// The name of the site.
        name: String,
    },
    /// Make the hub forget an offline site. Its records stay.
    #[command(visible_alias = "rm")]
    Delete {
        /// The name of the site.
        name: String,
    },
}

const SITES: &[Column] = &[
    text("name"),
    text("state"),
    count("backlog_records"),
    time("oldest_unsent_ms"),
    count("dropped_records"),
    count("gaps"),
    text("error"),
    count("uploaded_records").wide(),
    count("installations").wide(),
    time("last_seen_ms").wide(),
];

impl SiteCommand {
    /// Runs the subcommand.
    pub(crate) fn run(&self, cx: &CommandContext) -> Result<(), CliError> {
        let at = |name: &str| Resource::new(["sites", name]);
        match self {
            Self::List(part) => cx.list(&Resource::new(["sites"]), part, SITES),
            Self::Show { name } => cx.show(&at(name)),
            Self::Delete { name } => cx.delete(&at(name), &format!("site {name}")),
        }
    }
}
