//! `robust-ctl ban`.

use std::time::Duration;

use super::prelude::*;
use crate::ctl::output::table::{Column, text, time};

/// Subcommands of `ban`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum BanCommand {
    /// List active bans.
    List(ListArgs),
    /// Ban a user, client id or address, and close its connections.
    #[command(visible_alias = "create")]
    Add {
        /// The target: user:NAME, client:NAME or address:ADDRESS[/BITS].
        id: String,
        /// Duration of the ban [default: permanent].
        #[arg(long = "for", value_name = "TIME", value_parser = crate::ctl::units::time)]
        duration: Option<Duration>,
        /// The reason, shown by `ban list`.
        #[arg(long, value_name = "TEXT", default_value = "")]
        reason: String,
    },
    /// Remove a ban.
    #[command(visible_aliases = ["delete", "rm"])]
    Remove {
        /// The target, from `ban list`.
        id: String,
    },
}

const BANS: &[Column] = &[text("id"), time("until_ms"), text("reason")];

impl BanCommand {
    /// Runs the subcommand.
    pub(crate) fn run(&self, cx: &CommandContext) -> CliResult {
        let ban = |id: &str| Resource::new(["bans", id]);
        match self {
            Self::List(part) => cx.list(&Resource::new(["bans"]), part, BANS),
            Self::Add { id, duration, reason } => {
                let seconds = duration.as_ref().map(Duration::as_secs);
                let body = json!({ "expires_in": seconds, "reason": reason });
                cx.change(Method::PUT, &ban(id), Some(&body), &format!("banned {id}"))
            }
            Self::Remove { id } => cx.delete(&ban(id), &format!("the ban of {id}")),
        }
    }
}
