//! The replicas of shard 0 that an operator has removed. Each has a row in that shard.
//!
//! A replica asks to join until it has its first entry. One that is removed before that, or before
//! its next report, would otherwise be added again.

use std::io;

use bytes::Bytes;
use consensus::{Leadership, NodeId};

use crate::state::NodeState;
use crate::table::{TABLE, put_row};

/// The fault of a node whose replica has been removed.
pub(crate) const REMOVED: &str =
    "its replica has been removed; empty the data directory to join again";

fn key(id: NodeId) -> Bytes {
    format!("removed/{id}").into()
}

/// Commits that a replica must not join again. This has no effect while it is still a member.
pub(crate) async fn record(state: &NodeState, id: NodeId) -> io::Result<()> {
    let engine = state.leadership.borrow().as_ref().map(Leadership::engine);
    let engine = engine.ok_or_else(|| io::Error::other("this node no longer leads"))?;
    put_row(&*engine, key(id), Bytes::new()).await
}

/// Returns `true` if this node leads, and the replica has been removed.
pub(crate) fn is_removed(state: &NodeState, id: NodeId) -> bool {
    let engine = state.leadership.borrow().as_ref().map(Leadership::engine);
    engine.is_some_and(|engine| engine.get(TABLE, &key(id)).is_some())
        && state.shard.as_ref().is_some_and(|shard| shard.status().member(id).is_none())
}
