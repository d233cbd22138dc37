//! The operator's commands, which ask all nodes of a standby cluster.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;

use crate::message::{Description, NodeStatus, Request, Role, majority, refuse};
use crate::peer::{Network, Peer, describe, describe_each, within};

/// The state of a standby cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// Too few nodes have a first copy, or have caught up.
    Copying,
    /// A majority of the nodes follows the primary.
    Following,
    /// Too many nodes are down or have a fault.
    Interrupted,
    /// A promotion has begun.
    Promoting,
}

/// The answers of the nodes of a standby cluster.
#[derive(Clone, Debug)]
pub struct Status {
    /// The address of each node, and its status or the reason why it has none.
    pub nodes: Vec<(String, Result<NodeStatus, String>)>,
    /// The first of these reasons that is a refusal of the cluster secret.
    pub denial: Option<String>,
    /// `true` if no node has answered, not even one that is no standby node.
    pub is_silent: bool,
}

impl Status {
    pub(crate) fn new(addresses: &[String], descriptions: Vec<io::Result<Description>>) -> Self {
        let mut errors = descriptions.iter().filter_map(|answer| answer.as_ref().err());
        let denial = errors.find(|error| error.kind() == io::ErrorKind::PermissionDenied);
        let denial = denial.map(ToString::to_string);
        let is_silent = descriptions.iter().all(Result::is_err);

        let mut names = BTreeSet::new();
        let status_of = |description: io::Result<Description>| {
            let Description { name, role, .. } = description.map_err(|error| error.to_string())?;
            if !names.insert(name.clone()) {
                return Err(format!("another peer has the name \"{name}\" too; change node.name"));
            }
            match role {
                Role::Standby(status) => Ok(status),
                Role::Primary(Some(_)) => Err(promoted_already(&name)),
                Role::Primary(None) | Role::Stopped(_) => {
                    Err(format!("node \"{name}\" is not a standby node"))
                }
            }
        };
        Self {
            nodes: addresses.iter().cloned().zip(descriptions.into_iter().map(status_of)).collect(),
            denial,
            is_silent,
        }
    }

    fn running(&self) -> impl Iterator<Item = &NodeStatus> {
        self.nodes.iter().filter_map(|(_, node)| node.as_ref().ok())
    }

    fn has_majority(&self, is_counted: impl Fn(&NodeStatus) -> bool) -> bool {
        self.running().filter(|node| is_counted(node)).count() >= majority(self.nodes.len())
    }

    /// Returns the state of the whole cluster.
    pub fn state(&self) -> State {
        let has_copy = self.running().any(|node| node.stored.is_some());
        if self.running().next().is_none() {
            State::Interrupted
        } else if self.running().any(|node| node.is_promoting) {
            State::Promoting
        } else if self.has_majority(|node| node.is_current && node.fault.is_none()) {
            State::Following
        } else if !has_copy || self.has_majority(|node| node.fault.is_none()) {
            State::Copying
        } else {
            State::Interrupted
        }
    }

    /// Returns the node with the newest point that a majority has. No promotion loses more.
    pub fn majority_copy(&self) -> Option<&NodeStatus> {
        let mut nodes: Vec<_> = self.running().collect();
        nodes.retain(|node| node.stored.is_some() && !node.is_incomplete);
        nodes.sort_by_key(|node| node.lag_ms());
        nodes.get(majority(self.nodes.len()) - 1).copied()
    }

    /// Returns the different faults of the nodes, or `None` if all run and none has one.
    pub fn fault(&self) -> Option<String> {
        let faults = self.nodes.iter().filter_map(|(_, node)| match node {
            Ok(status) => status.fault.clone(),
            Err(reason) => Some(reason.clone()),
        });
        BTreeSet::from_iter(faults).into_iter().reduce(|all, next| format!("{all}; {next}"))
    }

    /// Returns the addresses of the nodes that could found the new cluster, the best one first.
    fn candidates(&self) -> Vec<&str> {
        let mut copies = Vec::new();
        for (address, node) in &self.nodes {
            if let Ok(node) = node
                && let Some(stored) = &node.stored
            {
                copies.push((address.as_str(), node, &stored.point));
            }
        }

        // A node that has been down for long can have the copy of an earlier cluster.
        copies.sort_by_key(|(_, node, _)| node.lag_ms());
        let Some(&(_, _, newest)) = copies.first() else { return Vec::new() };
        copies.retain(|(_, _, point)| point.cluster.id == newest.cluster.id);

        // A promotion that has begun is continued. Otherwise the entries decide, and not the clocks.
        copies.sort_by_key(|(_, node, point)| Reverse((node.is_promoting, point.indexes())));
        copies.into_iter().map(|(address, ..)| address).collect()
    }
}

fn promoted_already(name: &str) -> String {
    format!("node \"{name}\" has been promoted already")
}

/// Returns the status of the standby cluster whose nodes have these addresses.
///
/// # Errors
///
/// Fails if no standby node answers.
pub async fn status(network: &Arc<dyn Network>, addresses: &[String]) -> io::Result<Status> {
    let status = Status::new(addresses, describe_each(network, addresses).await);
    if status.running().next().is_none() {
        return refuse(status.fault().unwrap_or_default());
    }
    Ok(status)
}

/// What a node of the primary cluster has learned from the standby nodes.
#[derive(Debug)]
pub struct Inspection {
    /// Their status.
    pub status: Status,
    /// The name and the [`crate::StandbyOptions::settings`] of each node that has answered.
    pub settings: Vec<(String, Bytes)>,
}

/// Asks the standby nodes at these addresses for their status and their settings, and waits for at
/// most `limit`.
pub async fn inspect(
    network: &Arc<dyn Network>,
    addresses: &[String],
    limit: Duration,
) -> Inspection {
    let mut calls = Vec::new();
    for address in addresses {
        calls.push(within(&**network, limit, inspect_node(network, address)));
    }

    let mut descriptions = Vec::new();
    let mut settings = Vec::new();
    for answer in join_all(calls).await {
        if let Ok((description, Some(own))) = &answer {
            settings.push((description.name.clone(), own.clone()));
        }
        descriptions.push(answer.map(|(description, _)| description));
    }
    Inspection { status: Status::new(addresses, descriptions), settings }
}

/// Returns the description of a node, and its settings if it is a standby node.
async fn inspect_node(
    network: &Arc<dyn Network>,
    address: &str,
) -> io::Result<(Description, Option<Bytes>)> {
    let (description, mut peer) = describe(network, address, 0, 0).await?;
    let settings = match description.role {
        Role::Standby(_) => Some(peer.call(Request::Settings).await?),
        Role::Primary(_) | Role::Stopped(_) => None,
    };
    Ok((description, settings))
}

/// Promotes the standby cluster whose nodes have these addresses, and returns the last status of
/// the node that founds the new cluster. Unless the promotion is forced, it first stops the primary
/// and copies the last writes.
///
/// # Errors
///
/// Returns a message for the operator. The call can be repeated.
pub async fn promote(
    network: &Arc<dyn Network>,
    addresses: &[String],
    is_forced: bool,
) -> io::Result<NodeStatus> {
    let descriptions = describe_each(network, addresses).await;
    let is_promoted = |node: &&Description| matches!(node.role, Role::Primary(Some(_)));
    if let Some(node) = descriptions.iter().flatten().find(is_promoted) {
        return refuse(promoted_already(&node.name));
    }

    let status = Status::new(addresses, descriptions);
    if status.running().count() < majority(addresses.len()) {
        return refuse(format!(
            "it needs a majority of its nodes: {}; start the missing nodes, or make sure that they \
             are stopped, remove them from cluster.peers and restart the others",
            status.fault().unwrap_or_default()
        ));
    }

    let mut first_error = None;
    for address in status.candidates() {
        let mut node = Peer::connect(network, address).await?;
        match node.call(Request::Check { is_forced }).await {
            Ok(()) => return node.call(Request::Promote { is_forced }).await,
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    first_error.map_or_else(|| refuse("the first copy of the primary site is not complete"), Err)
}
