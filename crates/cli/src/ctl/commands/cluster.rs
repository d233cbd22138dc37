//! `robust-ctl cluster`.

use clap::Subcommand;
use serde_json::{Value, json};
use ureq::http::Method;

use crate::ctl::command_context::CommandContext;
use crate::ctl::error::CliError;
use crate::ctl::http::Resource;
use crate::ctl::output::table::{Column, count, span, text};

const NODES: &[Column] = &[
    text("name"),
    text("number").wide(),
    text("address"),
    text("roles"),
    text("replica"),
    text("leader"),
    text("online"),
    text("draining"),
    text("in_sync").wide(),
    count("lag_entries"),
    span("silent_ms").wide(),
    text("version"),
    text("fault"),
];

/// Subcommands of `cluster`. They need `admin cluster` grants, or the cluster secret in
/// `ROBUST_CLUSTER_SECRET`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Show the leader and the nodes, as the server sees them. It works without a quorum.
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
    /// Move the clients and the leadership away from a node.
    Drain {
        /// The node name.
        node: String,
    },
    /// End the draining of a node.
    Resume {
        /// The node name.
        node: String,
    },
    /// Remove a node from the cluster.
    #[command(visible_alias = "rm")]
    Remove {
        /// The node name.
        node: String,
    },
    /// Replace a node with one that has joined and caught up.
    Replace {
        /// The name of the node that leaves.
        old: String,
        /// The name of its successor.
        new: String,
    },
    /// Make another node the leader. All client connections are closed.
    TransferLeader {
        /// The name of a voter [default: one that is in sync].
        node: Option<String>,
    },
}

impl ClusterCommand {
    /// Runs the subcommand.
    pub(crate) fn run(&self, cx: &CommandContext) -> Result<(), CliError> {
        let post = |path: &[&str], body: Value, done: &str| {
            let resource = Resource::new(["cluster"].iter().chain(path).copied());
            cx.change(Method::POST, &resource, Some(&body), done)
        };
        let status = Resource::new(["cluster"]);
        match self {
            Self::Status => cx.show_with(&status, "nodes", NODES),
            Self::Init { if_needed } => {
                if *if_needed && cx.api.get(&status)?["state"] != "uninitialized" {
                    return cx.printer.done("the server already belongs to a cluster");
                }
                post(&["init"], json!({}), "founded the cluster")
            }
            Self::Join { address } => post(
                &["join"],
                json!({ "address": address }),
                &format!("joining through {address}"),
            ),
            Self::Drain { node } => {
                post(&["nodes", node, "drain"], json!({}), &format!("draining node {node}"))
            }
            Self::Resume { node } => {
                post(&["nodes", node, "resume"], json!({}), &format!("resumed node {node}"))
            }
            Self::Remove { node } => {
                cx.confirm(&format!("remove node {node}"))?;
                let resource = Resource::new(["cluster", "nodes", node]);
                cx.change(Method::DELETE, &resource, None::<&()>, &format!("removed node {node}"))
            }
            Self::Replace { old, new } => {
                cx.confirm(&format!("replace node {old} with {new}"))?;
                let done = format!("replaced node {old} with {new}");
                post(&["nodes", old, "replace"], json!({ "with": new }), &done)
            }
            Self::TransferLeader { node } => {
                post(&["transfer-leader"], json!({ "node": node }), "transferred the leadership")
            }
        }
    }
}
