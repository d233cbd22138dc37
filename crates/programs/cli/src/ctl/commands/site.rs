//! `robust-ctl site`.

use std::path::PathBuf;

use super::prelude::*;
use crate::ctl::output::table::{Column, count, text, time};

/// Subcommands of `site`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum SiteCommand {
    /// List the sites of a hub. A site lists itself.
    List {
        /// Show only the sites in this state.
        #[arg(long, value_parser = ["online", "paused", "behind", "failing", "offline"])]
        state: Option<String>,
        /// Show only the sites whose settings from the hub are in this state.
        #[arg(long, value_parser = ["applied", "pending", "rejected"])]
        settings: Option<String>,
        #[command(flatten)]
        part: ListArgs,
    },
    /// Replace the filters, the bandwidth and the pipelines that the hub sets for a group of sites.
    Configure {
        /// The name of the group, or of a single site.
        group: String,
        /// The names of the sites; `*` matches any characters [default: unchanged, or GROUP].
        #[arg(long, value_name = "GLOB", value_delimiter = ',')]
        sites: Vec<String>,
        /// A TOML file with the settings.
        #[arg(long, value_name = "FILE")]
        file: PathBuf,
    },
    /// List the groups of sites.
    Groups(ListArgs),
    /// Delete a group, and remove its settings from its sites.
    DeleteGroup {
        /// The name of the group.
        group: String,
    },
    /// Show a site, with the ranges that its buffer has dropped.
    #[command(visible_aliases = ["get", "info"])]
    Show {
        /// The name of the site.
        name: String,
    },
    /// Make the hub forget an offline site. Its records stay.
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
    count("download.lag").titled("download lag"),
    count("dropped_records"),
    count("gaps"),
    text("settings.state").titled("settings"),
    text("error"),
    text("version").wide(),
    text("settings.group").wide(),
    text("settings.error").titled("settings error").wide(),
    count("uploaded_records").wide(),
    count("installations").wide(),
    time("last_seen_ms").wide(),
];

const GROUPS: &[Column] = &[text("name"), text("sites"), text("version"), text("settings").wide()];

impl SiteCommand {
    /// Runs the subcommand.
    pub(crate) fn run(&self, cx: &CommandContext) -> CliResult {
        let resource_of = |name: &str| Resource::new(["sites", name]);
        let group_resource_of = |name: &str| Resource::new(["site-groups", name]);

        match self {
            Self::List { state, settings, part } => {
                let sites = Resource::new(["sites"])
                    .with("state", state.as_ref())
                    .with("settings", settings.as_ref());
                cx.list(&sites, part, SITES)
            }
            Self::Configure { group, sites, file } => {
                let settings = std::fs::read_to_string(file).map_err(|error| {
                    CliError::local(format!("failed to read {}", file.display()), error)
                })?;
                let body = json!({ "sites": sites, "settings": settings });
                let done = format!("saved site group {group}");
                cx.change(Method::PUT, &group_resource_of(group), Some(&body), &done)
            }
            Self::Groups(part) => cx.list(&Resource::new(["site-groups"]), part, GROUPS),
            Self::DeleteGroup { group } => {
                cx.delete(&group_resource_of(group), &format!("site group {group}"))
            }
            Self::Show { name } => cx.show(&resource_of(name)),
            Self::Delete { name } => cx.delete(&resource_of(name), &format!("site {name}")),
        }
    }
}
