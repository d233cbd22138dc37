//! `robust-ctl disk`, `damage` and `clock`.

use super::prelude::*;
use crate::ctl::output::table::{Column, text, time};

const DAMAGE: &[Column] = &[
    time("detected_ms"),
    text("owner"),
    text("first_offset"),
    text("last_offset"),
    text("certain"),
    text("file"),
    text("reason"),
];

/// Subcommands of `damage`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum DamageCommand {
    /// List the damaged files and the offsets that were lost.
    List(ListArgs),
    /// Clear the list and its alarm, and delete the quarantined files.
    Clear,
}

/// Subcommands of `clock`.
#[derive(Clone, Copy, Debug, Subcommand)]
pub(crate) enum ClockCommand {
    /// Accept the system clock of the server before the grace period ends.
    Accept,
}

/// Prints the parts of the storage files, followed by their total.
pub(crate) fn disk(cx: &CommandContext) -> CliResult {
    let first = ["stream_bytes", "queue_bytes", "pinned_bytes", "wal_bytes", "reserve_bytes"];
    cx.printer.one_ordered(&cx.api.get(&Resource::new(["storage", "usage"]))?, &first)
}

impl DamageCommand {
    /// Runs the subcommand.
    pub(crate) fn run(&self, cx: &CommandContext) -> CliResult {
        let damage = Resource::new(["storage", "damage"]);
        match self {
            Self::List(part) => cx.list(&damage, part, DAMAGE),
            Self::Clear => cx.delete(&damage, "the list of damage and the quarantined files"),
        }
    }
}

impl ClockCommand {
    /// Runs the subcommand.
    pub(crate) fn run(self, cx: &CommandContext) -> CliResult {
        match self {
            Self::Accept => {
                cx.confirm("accept the system clock and expire data by it")?;
                let accept = Resource::new(["storage", "clock", "accept"]);
                cx.change(Method::POST, &accept, None::<&()>, "accepted the system clock")
            }
        }
    }
}
