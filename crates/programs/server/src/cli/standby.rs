//! `robust-server standby`: sets up, shows and promotes a standby cluster (ADR 149).

use clap::Subcommand;
use serde_json::json;

use super::init::become_owner;
use super::storage::{FormatArgs, OutputFormat, time};
use super::{ConfigArgs, one_line, print};
use config::{Config, ProtocolSection};
use node::cluster::disaster_recovery::{self, Status};

#[derive(Debug, Subcommand)]
pub(super) enum StandbyCommand {
    /// Make a stopped node a standby node. Its data moves to a subdirectory.
    Init(ConfigArgs),
    /// Show the lag of the running standby site.
    Status {
        #[command(flatten)]
        config: ConfigArgs,
        #[command(flatten)]
        format: FormatArgs,
    },
    /// Stop the primary site, copy its last writes, and make this site the primary.
    Promote {
        /// Confirm that the primary site is stopped, and continue without its last writes.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        config: ConfigArgs,
    },
}

pub(super) fn run(command: StandbyCommand, sections: &[ProtocolSection]) -> Result<(), String> {
    let load = |args: ConfigArgs| {
        let config = args.load(sections).map_err(one_line)?.0.config;
        let unset = "cluster.other_site is not set; use the configuration of a standby node";
        if config.cluster.other_site.is_empty() { Err(unset.to_owned()) } else { Ok(config) }
    };
    match command {
        StandbyCommand::Init(config) => initialize(&load(config)?),
        StandbyCommand::Status { config, format } => {
            show(&disaster_recovery::status(&load(config)?).map_err(one_line)?, format.output)
        }
        StandbyCommand::Promote { force, config } => promote(&load(config)?, force),
    }
}

fn initialize(config: &Config) -> Result<(), String> {
    become_owner(&config.data_dir)?;
    let name = config.data_dir.display();
    let failed = |error| format!("failed to prepare data directory {name}: {error}");
    if let Some(rescued) = disaster_recovery::initialize(config).map_err(failed)? {
        print(&format!("moved the earlier data to {}\n", rescued.display()))?;
    }
    print("this is now a standby node; start it\n")
}

fn lag_seconds(status: &Status) -> Option<f64> {
    status.complete_until_ms.map(|time_ms| (status.now_ms - time_ms) as f64 / 1_000.0)
}

fn show(status: &Status, format: OutputFormat) -> Result<(), String> {
    let state = match status {
        Status { promotion: Some(_), .. } => "promoting",
        Status { complete_until_ms: None, .. } => "copying",
        Status { fault: Some(_), .. } => "interrupted",
        Status { .. } => "following",
    };
    let fields = [
        ("state", json!(state)),
        ("lag_seconds", json!(lag_seconds(status))),
        ("complete_until", json!(status.complete_until_ms.map(time))),
        ("fault", json!(status.fault)),
    ];

    if format == OutputFormat::Json {
        return print(&format!("{:#}\n", serde_json::Value::from_iter(fields)));
    }
    for (name, value) in fields.iter().filter(|(_, value)| !value.is_null()) {
        print(&format!("{name:<15} {}\n", value.as_str().unwrap_or(&value.to_string())))?;
    }
    Ok(())
}

fn promote(config: &Config, is_forced: bool) -> Result<(), String> {
    let failed = |error| format!("failed to promote the standby site: {error}");
    let status = disaster_recovery::promote(config, is_forced).map_err(failed)?;
    print("promoted this site; its nodes now start as a cluster\n")?;

    let was_forced = status.promotion.as_ref().is_some_and(|promotion| promotion.is_forced);
    match (status.complete_until_ms, lag_seconds(&status)) {
        (Some(time_ms), Some(lag)) if was_forced => print(&format!(
            "the writes that the old site has acknowledged since {} ({lag:.1} seconds ago) can be \
             missing\n",
            time(time_ms)
        )),
        _ => print("the old site has stopped serving, and no write is missing\n"),
    }
}
