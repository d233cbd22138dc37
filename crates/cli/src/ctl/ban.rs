//! `robust-ctl ban`: who is kept out, whatever the grants say.

use std::time::Duration;

use clap::Subcommand;
use serde_json::json;
use ureq::http::Method;

use super::call::{CommandContext, ListArgs};
use super::client::Resource;
use super::failure::CliError;
use super::table::{Column, text, time};

/// What can be done with bans.
#[derive(Clone, Debug, Subcommand)]
pub(super) enum BanCommand {
    /// List the bans that hold.
    List(ListArgs),
    /// Keep someone out from now on; who is connected is sent away.
    Add {
        /// Who: user:NAME, client:NAME or address:ADDRESS[/BITS].
        id: String,
        /// For so long [default: until the ban is removed].
        #[arg(long = "for", value_name = "TIME", value_parser = super::units::time)]
        duration: Option<Duration>,
        /// Why, for those who read the list.
        #[arg(long, value_name = "TEXT", default_value = "")]
        reason: String,
    },
    /// End a ban.
    #[command(alias = "delete")]
    Remove {
        /// Whose, as the list shows it.
        id: String,
    },
}

const BANS: &[Column] = &[text("id"), time("until_ms"), text("reason")];

impl BanCommand {
    /// Does it.
    pub(super) fn run(&self, cx: &CommandContext) -> Result<(), CliError> {
        let at = |id: &str| Resource::new(["bans", id]);
        match self {
            Self::List(part) => cx.list(&Resource::new(["bans"]), part, BANS),
            Self::Add { id, duration, reason } => {
                let body = json!({ "expires_in": duration.map(|duration| duration.as_secs()), "reason": reason });
                cx.change(Method::PUT, &at(id), Some(&body), &format!("{id} is kept out"))
            }
            Self::Remove { id } => cx.delete(&at(id), &format!("the ban of {id}")),
        }
    }
}
