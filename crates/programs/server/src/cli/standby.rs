//! `robust-server standby`: sets up, shows and promotes a standby cluster (ADR 149).

use clap::Subcommand;
use serde_json::{Value, json};

use super::init::become_owner;
use super::storage::{FormatArgs, OutputFormat, time};
use super::{ConfigArgs, one_line, print};
use config::{Config, ProtocolSection};
use node::cluster::disaster_recovery::{self, NodeStatus, State, Status};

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

fn lag_seconds(node: &NodeStatus) -> Option<f64> {
    node.lag_ms().map(|lag_ms| lag_ms as f64 / 1_000.0)
}

fn show(status: &Status, format: OutputFormat) -> Result<(), String> {
    let state = match status.state() {
        State::Promoting => "promoting",
        State::Copying => "copying",
        State::Interrupted => "interrupted",
        State::Following => "following",
    };
    let copy = status.majority_copy();
    let fields = [
        ("state", json!(state)),
        ("lag_seconds", json!(copy.and_then(lag_seconds))),
        ("complete_until", json!(copy.and_then(NodeStatus::complete_until_ms).map(time))),
        ("fault", json!(status.fault())),
    ];

    if format == OutputFormat::Json {
        let mut object = Value::from_iter(fields);
        object["nodes"] =
            status.nodes.iter().map(|(address, node)| node_json(address, node)).collect();
        return print(&format!("{object:#}\n"));
    }

    for (name, value) in fields.iter().filter(|(_, value)| !value.is_null()) {
        print(&format!("{name:<15} {}\n", value.as_str().unwrap_or(&value.to_string())))?;
    }
    for (address, node) in &status.nodes {
        let text = node.as_ref().map_or_else(|_| "unavailable".to_owned(), node_text);
        print(&format!("node            {address}: {text}\n"))?;
    }
    Ok(())
}

fn node_json(address: &str, node: &Result<NodeStatus, String>) -> Value {
    match node {
        Ok(node) => json!({
            "address": address,
            "name": node.name,
            "lag_seconds": lag_seconds(node),
            "remaining_bytes": node.remaining_bytes,
            "fault": node.fault,
        }),
        Err(fault) => json!({
            "address": address,
            "name": null,
            "lag_seconds": null,
            "remaining_bytes": null,
            "fault": fault,
        }),
    }
}

fn node_text(node: &NodeStatus) -> String {
    let name = &node.name;
    let fault = if node.fault.is_some() { ", and has a fault" } else { "" };
    let remaining = match node.remaining_bytes.div_ceil(1 << 20) {
        0 => String::new(),
        mebibytes => format!(", with {mebibytes} MiB left to copy"),
    };
    match lag_seconds(node) {
        Some(lag) => format!("{name} is {lag:.1} seconds behind{remaining}{fault}"),
        None => format!("{name} has no complete copy yet{remaining}{fault}"),
    }
}

fn promote(config: &Config, is_forced: bool) -> Result<(), String> {
    let failed = |error| format!("failed to promote the standby site: {error}");
    let status = disaster_recovery::promote(config, is_forced).map_err(failed)?;
    let name = &status.name;
    print(&format!("promoted this site; node {name} starts the cluster, and the others join\n"))?;

    let was_forced = status.promotion.as_ref().is_some_and(|promotion| promotion.is_forced);
    match (status.complete_until_ms(), lag_seconds(&status)) {
        (Some(time_ms), Some(lag)) if was_forced => print(&format!(
            "the writes that the old site has acknowledged since {} ({lag:.1} seconds ago) can be \
             missing\n",
            time(time_ms)
        )),
        _ => print("the old site has stopped serving, and no write is missing\n"),
    }
}
