//! The state of a group member.

use std::time::Duration;

use bytes::Bytes;
use kafka_codec::Text;
use kafka_codec::messages::JoinGroupRequest;
use kafka_codec::messages::join_group_request::JoinGroupRequestProtocol;

use super::command::ClientIdentity;
use super::context::ReplyTo;
use super::timers::Timer;

/// The estimated memory use of a member, excluding its variable-length fields.
const OVERHEAD_BYTES: usize = 1280;
/// The estimated memory use of a protocol, excluding its name and metadata.
const PROTOCOL_BYTES: usize = 192;
/// The first JoinGroup version with a rebalance timeout. Earlier versions use the session timeout.
const FIRST_WITH_REBALANCE_TIMEOUT: i16 = 1;

/// A JoinGroup request with its sender.
#[derive(Debug)]
pub(super) struct JoinCommand {
    pub(super) waiter: ReplyTo,
    pub(super) client: ClientIdentity,
    pub(super) request: JoinGroupRequest,
}

/// A request of a member whose response is delayed until the rebalance advances.
#[derive(Clone, Copy, Debug)]
pub(super) enum ParkedRequest {
    Join(ReplyTo),
    Sync(ReplyTo),
}

/// A member of a group.
#[derive(Debug, Default)]
pub(super) struct Member {
    /// `group.instance.id` of a static member (KIP-345).
    pub(super) instance: Option<Text>,
    pub(super) client: ClientIdentity,
    pub(super) session_timeout: Duration,
    pub(super) rebalance_timeout: Duration,
    /// The supported protocols and their metadata, in order of preference and without duplicates.
    pub(super) protocols: Vec<(Text, Bytes)>,
    pub(super) assignment: Bytes,
    pub(super) parked: Option<ParkedRequest>,
    /// Whether the member has not yet received a JoinGroup response.
    pub(super) is_new: bool,
    /// Whether the member has received its ID and can therefore rejoin with it.
    pub(super) knows_id: bool,
    /// Whether no SyncGroup request is expected from the member in this generation.
    pub(super) synced: bool,
    pub(super) session: Timer,
}

impl Member {
    pub(super) fn new(join: &JoinCommand) -> Self {
        let request = &join.request;
        let mut member = Self {
            instance: request.group_instance_id.as_ref().map(Text::detached),
            client: join.client.detached(),
            is_new: true,
            synced: true,
            ..Self::default()
        };
        member.update(join);
        member
    }

    /// Updates the timeouts and protocols from a later JoinGroup request of this member.
    pub(super) fn update(&mut self, join: &JoinCommand) {
        let request = &join.request;
        self.client.conn = join.client.conn;
        self.session_timeout = milliseconds(request.session_timeout_ms).unwrap_or_default();
        self.rebalance_timeout = if join.waiter.version >= FIRST_WITH_REBALANCE_TIMEOUT {
            milliseconds(request.rebalance_timeout_ms).unwrap_or(self.session_timeout)
        } else {
            self.session_timeout
        };
        self.protocols = unique(&request.protocols)
            .into_iter()
            .map(|protocol| (protocol.name.detached(), Bytes::copy_from_slice(&protocol.metadata)))
            .collect();
    }

    /// Returns `true` if `protocols` equals the member's current protocols and metadata.
    pub(super) fn matches(&self, protocols: &[JoinGroupRequestProtocol]) -> bool {
        let theirs = unique(protocols);
        let ours = &self.protocols;
        theirs.len() == ours.len()
            && theirs
                .iter()
                .zip(ours)
                .all(|(their, (name, metadata))| their.name == *name && their.metadata == *metadata)
    }

    /// Returns the member's metadata for `protocol`.
    pub(super) fn metadata(&self, protocol: Option<&Text>) -> Bytes {
        let found = self.protocols.iter().find(|(name, _)| Some(name) == protocol);
        found.map(|(_, metadata)| metadata.clone()).unwrap_or_default()
    }

    /// Returns the estimated memory use in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        let protocols: usize = self
            .protocols
            .iter()
            .map(|(name, metadata)| PROTOCOL_BYTES + name.len() + metadata.len())
            .sum();
        OVERHEAD_BYTES
            + self.instance.as_ref().map_or(0, Text::len)
            + self.client.host.len()
            + self.client.id.len()
            + protocols
            + self.assignment.len()
    }
}

fn milliseconds(number: i32) -> Option<Duration> {
    u64::try_from(number).ok().map(Duration::from_millis)
}

/// Removes duplicate protocols, keeping the first one of each name.
fn unique(protocols: &[JoinGroupRequestProtocol]) -> Vec<&JoinGroupRequestProtocol> {
    let mut kept: Vec<&JoinGroupRequestProtocol> = Vec::with_capacity(protocols.len());
    for protocol in protocols {
        if !kept.iter().any(|earlier| earlier.name == protocol.name) {
            kept.push(protocol);
        }
    }
    kept
}
