//! `robust-ctl cluster`.

use std::time::{Duration, Instant};

use super::prelude::*;
use crate::ctl::output::table::{Column, bytes, count, span, text};

/// The time for which a change is awaited without `--timeout`. It can include copying replicas.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(600);
/// The pause before a pending step is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(200);

const NODES: &[Column] = &[
    text("name"),
    text("number").wide(),
    text("address"),
    text("zone"),
    text("roles"),
    text("replica"),
    text("leader"),
    text("online"),
    text("draining"),
    text("stoppable"),
    text("in_sync").wide(),
    text("unreachable").wide(),
    count("lag_entries"),
    span("silent_ms").wide(),
    text("version"),
    text("fault"),
];

const LOAD: &[Column] = &[
    text("name").titled("node"),
    text("leads").titled("leads_shards"),
    count("load.cpu_percent").titled("cpu %"),
    bytes("load.memory_resident_bytes").titled("memory"),
    bytes("load.disk_free_bytes").titled("disk_free"),
    count("load.connections"),
    count("load.published_per_second"),
    count("load.delivered_per_second"),
];

const CATCHING_UP: &[Column] = &[
    text("node").titled("catching_up"),
    text("shard"),
    bytes("remaining_bytes").titled("remaining"),
    span("remaining_ms").titled("time_left"),
];

const WARNINGS: &[Column] = &[text("node"), text("warning")];

const STANDBY_NODES: &[Column] = &[
    text("address").titled("standby_node"),
    text("name"),
    span("lag_ms"),
    bytes("remaining_bytes").titled("remaining"),
    text("fault"),
];

const DIFFERENCES: &[Column] =
    &[text("key").titled("differing_setting"), text("value"), text("nodes")];

const SHARDS: &[Column] = &[
    text("shard"),
    text("state"),
    text("leader"),
    text("nodes"),
    text("planned").wide(),
    count("term").wide(),
    count("lag_entries"),
    count("partitions"),
    bytes("bytes"),
    count("appended_records"),
];

/// Subcommands of `cluster`. They need `admin cluster` grants, or the cluster secret in
/// `ROBUST_CLUSTER_SECRET`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Show the nodes, the shards, the standby and the settings that differ between nodes. It works
    /// without a quorum.
    #[command(visible_aliases = ["show", "list", "ls"])]
    Status,
    /// Found a cluster on the server, with its data. Run it once, on one node with the role meta.
    Init {
        /// Succeed without changes if the server already belongs to a cluster.
        #[arg(long)]
        if_needed: bool,
    },
    /// Make the server join a cluster that is not among its peers.
    Join {
        /// The cluster port of any member, as HOST:PORT.
        address: String,
    },
    /// Move the clients, the leaders and the data shards away from a node, once it can be stopped.
    Drain {
        /// The node name.
        node: String,
        /// Do not wait until the node can be stopped without losing a quorum.
        #[arg(long)]
        force: bool,
    },
    /// End the draining of a node.
    Resume {
        /// The node name.
        node: String,
    },
    /// Move the data shards away from a node, and remove it from the cluster.
    #[command(visible_alias = "rm")]
    Remove {
        /// The node name.
        node: String,
    },
    /// Replace a node with one that has joined, as soon as that has caught up.
    Replace {
        /// The name of the node that leaves.
        old: String,
        /// The name of its successor.
        new: String,
    },
    /// Add a data shard, or keep the one that is being removed. A cluster cannot return to one data
    /// shard, so the second one needs a confirmation.
    AddShard,
    /// Move the partitions away from a data shard, and delete it.
    RemoveShard {
        /// The id of the shard.
        shard: u16,
    },
    /// Make another node the leader of a shard.
    TransferLeader {
        /// The name of a voter [default: one that is in sync].
        node: Option<String>,
        /// The id of the shard.
        #[arg(long, default_value_t = 0)]
        shard: u16,
    },
}

impl ClusterCommand {
    /// Returns the timeout without `--timeout`, if it is not the usual one.
    pub(crate) fn default_timeout(&self) -> Option<Duration> {
        (!matches!(self, Self::Status)).then_some(CHANGE_TIMEOUT)
    }

    /// Runs the subcommand.
    pub(crate) fn run(&self, cx: &CommandContext) -> CliResult {
        // `wait` repeats a request for as long as the server reports the operation as pending.
        let post = |path: &[&str], body: Value, done: &str| {
            let resource = Resource::new(["cluster"].iter().chain(path).copied());
            wait(cx, || cx.change(Method::POST, &resource, Some(&body), done))
        };
        let status = Resource::new(["cluster"]);

        match self {
            Self::Status => show_status(cx),
            Self::AddShard => add_shard(cx, &status),
            Self::RemoveShard { shard } => {
                cx.confirm(&format!("remove shard {shard}"))?;
                let id = shard.to_string();
                let done = format!("removed shard {shard}");
                let resource = Resource::new(["cluster", "shards", &id]);
                wait(cx, || cx.change(Method::DELETE, &resource, None::<&()>, &done))
            }
            Self::Init { if_needed } => {
                if *if_needed && cx.api.get(&status)?["state"] != "uninitialized" {
                    return cx.printer.done("the server already belongs to a cluster");
                }
                cx.api.send(Method::POST, &Resource::new(["cluster", "init"]), Some(&json!({})))?;
                wait(cx, || check_available(cx))?;
                check_joined(&cx.api.get(&status)?)?;
                cx.printer.done("founded the cluster")
            }

            Self::Join { address } => post(
                &["join"],
                json!({ "address": address }),
                &format!("joining through {address}"),
            ),
            Self::Drain { node, force } => {
                let resource = Resource::new(["cluster", "nodes", node, "drain"]);
                let resource = resource.with("force", force.then_some(true));
                let done = format!("draining node {node}");
                wait(cx, || cx.change(Method::POST, &resource, Some(&json!({})), &done))
            }
            Self::Resume { node } => {
                post(&["nodes", node, "resume"], json!({}), &format!("resumed node {node}"))
            }
            Self::Remove { node } => {
                cx.confirm(&format!("remove node {node}"))?;
                let resource = Resource::new(["cluster", "nodes", node]);
                let done = format!("removed node {node}");
                wait(cx, || cx.change(Method::DELETE, &resource, None::<&()>, &done))
            }
            Self::Replace { old, new } => {
                cx.confirm(&format!("replace node {old} with {new}"))?;
                let done = format!("replaced node {old} with {new}");
                post(&["nodes", old, "replace"], json!({ "with": new }), &done)
            }

            Self::TransferLeader { node, shard } => post(
                &["transfer-leader"],
                json!({ "node": node, "shard": shard }),
                "transferred the leadership",
            ),
        }
    }
}

/// Adds a data shard. It asks for a confirmation if that is the second one.
fn add_shard(cx: &CommandContext, status: &Resource) -> CliResult {
    let is_second = cx.api.get(status)?["shards"].as_array().is_some_and(|all| all.len() == 1);
    if is_second {
        cx.printer.note(
            "Several data shards are a preview, and the cluster cannot return to one. Each has \
             three replicas and survives one failure, unless cluster.replication_factor is 5.",
        )?;
        cx.confirm("add a second data shard")?;
    }

    let resource = Resource::new(["cluster", "shards"]).with("confirm", is_second.then_some(true));
    cx.change(Method::POST, &resource, Some(&json!({})), "added a data shard")
}

/// Fails if a node cannot join a new cluster, which then has fewer copies than its operator expects.
fn check_joined(cluster: &Value) -> CliResult {
    let mut problems = Vec::new();
    for node in cluster["nodes"].as_array().into_iter().flatten() {
        if node["replica"] == "none"
            && let Some(fault) = node["fault"].as_str()
        {
            problems.push(format!("node {} cannot join: {fault}", node["name"]));
        }
    }
    if problems.is_empty() {
        return Ok(());
    }

    let text = format!("the cluster is founded, but lacks copies: {}", problems.join("; "));
    Err(CliError::new(ErrorClass::Failed, text).hint(
        "the nodes join by themselves afterwards; check that with `robust-ctl cluster status`",
    ))
}

/// Repeats a step while it is pending, until the timeout. It prints each new reason.
pub(super) fn wait(cx: &CommandContext, step: impl Fn() -> CliResult) -> CliResult {
    let began = Instant::now();
    let mut reason = String::new();
    loop {
        let error = match step() {
            Err(error) if error.is_pending => error,
            // The operation has begun, and can itself have caused an election.
            Err(error) if error.kind == ErrorClass::Unreachable && !reason.is_empty() => error,
            result => return result,
        };
        if began.elapsed() >= cx.api.timeout() {
            return Err(error.hint("repeat the command, or use --timeout to wait longer"));
        }

        if reason != error.message() {
            error.message().clone_into(&mut reason);
            cx.printer.note(&format!("waiting: {reason}"))?;
        }
        std::thread::sleep(RETRY_DELAY);
    }
}

/// Fails with a pending error until the server of a new cluster serves clients.
fn check_available(cx: &CommandContext) -> CliResult {
    let (status, body) = cx.api.page(&Resource::page("/health/available"))?;
    if status == 200 {
        return Ok(());
    }
    let health: Value = serde_json::from_str(&body).unwrap_or_default();
    let reason = health["reason"].as_str().unwrap_or("the health check has failed");
    let text = format!("the cluster is founded, but does not serve clients yet: {reason}");
    let mut error = CliError::new(ErrorClass::Unreachable, text);
    error.is_pending = status == 503;
    Err(error)
}

/// Returns the cluster with its standby and the comparison of its settings.
pub(super) fn fetch_details(cx: &CommandContext) -> CliResult<Value> {
    cx.api.get(&Resource::new(["cluster"]).with("details", Some(true)))
}

/// Prints the cluster, followed by the tables of its nodes, their load, the data shards, the
/// replicas that are catching up, the standby nodes, the settings that differ, and warnings.
fn show_status(cx: &CommandContext) -> CliResult {
    let mut cluster = fetch_details(cx)?;
    if !cx.printer.is_table() {
        return cx.printer.one(&cluster);
    }
    let catching_up = cluster["catching_up"].as_array().cloned().unwrap_or_default();
    if let Some(Value::Array(shards)) = cluster.get_mut("shards") {
        shards.iter_mut().for_each(|shard| summarize_shard(shard, &catching_up));
    }

    let nodes = cluster["nodes"].as_array().cloned().unwrap_or_default();
    let differences = difference_rows(&cluster["settings"]);
    let standby = cluster.get_mut("standby").and_then(Value::as_object_mut);
    let standby_nodes = standby.and_then(|standby| standby.remove("nodes"));
    if let Some(fields) = cluster.as_object_mut() {
        fields.retain(|name, value| name != "standby" || !value.is_null());
        fields.insert("settings".to_owned(), differences.into());
        fields.insert("standby_nodes".to_owned(), standby_nodes.unwrap_or_default());
        let waits = catching_up.iter().filter_map(waiting_warning);
        let warnings = waits.chain(nodes.iter().flat_map(warnings_of));
        fields.insert("node_warnings".to_owned(), warnings.collect());
        fields.insert("load".to_owned(), nodes.into());
    }
    let lists = [
        ("nodes", NODES),
        ("load", LOAD),
        ("shards", SHARDS),
        ("catching_up", CATCHING_UP),
        ("standby_nodes", STANDBY_NODES),
        ("settings", DIFFERENCES),
        ("node_warnings", WARNINGS),
    ];
    cx.print_with_lists(cluster, &lists)
}

/// Returns one row for each value of each setting that differs between nodes.
fn difference_rows(settings: &Value) -> Vec<Value> {
    let mut rows = Vec::new();
    for difference in settings["differences"].as_array().into_iter().flatten() {
        for variant in difference["variants"].as_array().into_iter().flatten() {
            let value = shown_value(variant["value"].as_str());
            rows.push(
                json!({ "key": difference["key"], "value": value, "nodes": variant["nodes"] }),
            );
        }
    }
    rows
}

/// Returns the text for the value of a setting, which the server omits for callers without a grant.
pub(super) fn shown_value(value: Option<&str>) -> &str {
    match value {
        Some("") => "empty",
        Some(value) => value,
        None => "hidden",
    }
}

/// Returns the rows of the table of warnings for one node.
fn warnings_of(node: &Value) -> Vec<Value> {
    let mut rows = Vec::new();
    for (field, summary) in [("stop_risk", "do not stop it now"), ("slowness", "it is slow")] {
        if let Some(reason) = node[field].as_str() {
            rows.push(json!({ "node": node["name"], "warning": format!("{summary}: {reason}") }));
        }
    }
    rows
}

/// Returns the row of the table of warnings for a replica whose shard waits for its records.
fn waiting_warning(catch_up: &Value) -> Option<Value> {
    let warning = format!(
        "shard {} has a quorum, and continues by itself when this node has caught up",
        catch_up["shard"]
    );
    (catch_up["blocks_shard"] == true)
        .then(|| json!({ "node": catch_up["node"], "warning": warning }))
}

/// Adds the fields that the table of shards shows. `catching_up` covers all shards.
fn summarize_shard(shard: &mut Value, catching_up: &[Value]) {
    let own: Vec<_> = catching_up.iter().filter(|it| it["shard"] == shard["id"]).collect();
    let replicas = shard["replicas"].as_array().cloned().unwrap_or_default();
    let faulty_replica = replicas.iter().find(|replica| replica["fault"].is_string());
    let state = if shard["active"] != true {
        "forming".to_owned()
    } else if shard["leader"].is_null() && own.iter().any(|it| it["blocks_shard"] == true) {
        "waiting for records".to_owned()
    } else if shard["leader"].is_null() {
        "no leader".to_owned()
    } else if let Some(replica) = faulty_replica {
        format!("fault on {}", replica["node"].as_str().unwrap_or_default())
    } else if shard["removing"] == true {
        "removing".to_owned()
    } else if !own.is_empty() {
        "catching up".to_owned()
    } else if shard["moving"] == true {
        "moving".to_owned()
    } else if replicas.len() == 1 {
        "only one copy".to_owned()
    } else if replicas.iter().all(|replica| replica["in_sync"] == true) {
        "in sync".to_owned()
    } else {
        "behind".to_owned()
    };

    // The largest lag is unknown if that of any replica is.
    let lag =
        replicas.iter().try_fold(0, |max, replica| Some(replica["lag_entries"].as_u64()?.max(max)));
    let nodes: Vec<_> = replicas.iter().map(|replica| replica["node"].clone()).collect();
    let id = shard["id"].clone();

    if let Some(fields) = shard.as_object_mut() {
        let added = [("shard", id), ("state", state.into()), ("nodes", nodes.into())];
        fields.extend(added.map(|(name, value)| (name.to_owned(), value)));
        fields.insert("lag_entries".to_owned(), lag.into());
    }
}
