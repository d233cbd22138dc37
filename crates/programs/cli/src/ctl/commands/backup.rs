//! `robust-ctl backup`.

use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::{Value, json};
use ureq::http::Method;

use crate::ctl::command_context::{CommandContext, ListArgs};
use crate::ctl::error::{CliError, ErrorClass};
use crate::ctl::http::Resource;
use crate::ctl::output::table::{Column, bytes, text, time};

/// The interval at which a running operation is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

const BACKUPS: &[Column] = &[
    text("id"),
    time("created_ms"),
    bytes("local_bytes"),
    bytes("object_bytes"),
    bytes("uploaded_bytes"),
    text("lost_objects"),
    text("data_shards").wide(),
    text("error"),
];

/// Subcommands of `backup`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// Back up all data while the server runs. Only new data is uploaded.
    Create {
        /// Upload also the data that earlier backups contain, which repairs it.
        #[arg(long)]
        full: bool,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// List the backups, oldest first.
    #[command(visible_alias = "ls")]
    List(ListArgs),
    /// Read all data of a backup and verify its checksums.
    Verify {
        /// The id of the backup.
        id: String,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Delete a backup, and the data that no other backup needs.
    #[command(visible_alias = "rm")]
    Delete {
        /// The id of the backup.
        id: String,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Show the running operation, or else the last one.
    Status,
}

/// Whether a command waits for its operation.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct WaitArgs {
    /// Return as soon as the operation has started.
    #[arg(long)]
    no_wait: bool,
}

impl BackupCommand {
    /// Runs the subcommand.
    pub(crate) fn run(&self, cx: &CommandContext) -> Result<(), CliError> {
        let (started, wait) = match self {
            Self::List(part) => return cx.list(&Resource::new(["backups"]), part, BACKUPS),
            Self::Status => return cx.show(&operation()),
            Self::Create { full, wait } => {
                let body = json!({ "full": full });
                (cx.api.send(Method::POST, &Resource::new(["backups"]), Some(&body))?, wait)
            }
            Self::Verify { id, wait } => {
                let resource = Resource::new(["backups", id, "verify"]);
                (cx.api.send(Method::POST, &resource, None::<&()>)?, wait)
            }
            Self::Delete { id, wait } => {
                cx.confirm(&format!("delete backup {id}"))?;
                (cx.api.send(Method::DELETE, &Resource::new(["backups", id]), None::<&()>)?, wait)
            }
        };

        let latest = if wait.no_wait { started } else { wait_for(cx, &started)? };
        cx.printer.one(&latest)
    }
}

fn operation() -> Resource {
    Resource::new(["backup-operation"])
}

/// Polls an operation until it has succeeded.
fn wait_for(cx: &CommandContext, started: &Value) -> Result<Value, CliError> {
    loop {
        let current = cx.api.get(&operation())?;
        let identifying_fields = ["kind", "backup", "started_ms"];
        if identifying_fields.iter().any(|field| current[field] != started[field]) {
            let text = "another operation has started, so the outcome of this one is unknown";
            return Err(
                CliError::new(ErrorClass::Conflict, text).hint("run `robust-ctl backup list`")
            );
        }

        if let Some(error) = current["error"].as_str() {
            return Err(CliError::new(ErrorClass::Failed, error));
        }
        if current["state"] == "succeeded" {
            return Ok(current);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
