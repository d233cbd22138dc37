//! `robust-ctl transaction`: the transactions of Kafka producers.

use super::prelude::*;
use crate::ctl::output::table::{Column, span, text, time};

/// Subcommands of `transaction`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum TransactionCommand {
    /// List transactional ids with the state of their latest transaction.
    List(ListArgs),
    /// Show a transaction and its partitions.
    Show {
        /// The transactional id.
        id: String,
    },
    /// Abort an open transaction, so that readers no longer wait for it.
    Abort {
        /// The transactional id.
        id: String,
    },
}

const TRANSACTIONS: &[Column] = &[
    text("id"),
    text("state"),
    time("started_ms"),
    span("timeout_ms"),
    text("producer_id").wide(),
    text("producer_epoch").wide(),
];
const PARTITIONS: &[Column] = &[text("stream"), text("partition")];

impl TransactionCommand {
    /// Runs the subcommand.
    pub(crate) fn run(&self, cx: &CommandContext) -> CliResult {
        match self {
            Self::List(part) => cx.list(&Resource::new(["transactions"]), part, TRANSACTIONS),
            Self::Show { id } => {
                cx.show_with(&Resource::new(["transactions", id]), &[("partitions", PARTITIONS)])
            }
            Self::Abort { id } => {
                cx.confirm(&format!("abort the transaction of {id}"))?;
                let resource = Resource::new(["transactions", id, "abort"]);
                let done = format!("aborted the transaction of {id}");
                cx.change(Method::POST, &resource, None::<&Value>, &done)
            }
        }
    }
}
