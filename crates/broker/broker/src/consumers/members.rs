//! The clients of a shared consumer, for monitoring (ADR 139).
//!
//! A consumer belongs to no connection. It remembers who has asked for records, and each unacknowledged
//! record has a mark of its last receiver. Neither is stored.

use broker_api::{ConnId, Member};

use super::pending::{Holder, PendingAcks};
use crate::peers::Peers;

/// Maximum number of pulling clients that a shared consumer lists as its members.
const REQUESTERS_MAX: usize = 256;

/// A client that has asked for records.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Requester {
    pub(crate) conn: ConnId,
    /// See [`broker_api::Acquire::member`].
    pub(crate) token: u32,
    /// The number of records in its last request.
    pub(crate) records: u64,
}

/// The clients that have asked one consumer for records, ordered by connection and token.
#[derive(Debug, Default)]
pub(super) struct Requesters(Vec<Requester>);

impl Requesters {
    pub(super) fn memory(&self) -> usize {
        self.0.capacity() * size_of::<Requester>()
    }

    /// Records a request. A new client replaces those whose connections have closed. Returns `true` if
    /// the memory can have changed.
    pub(super) fn add(&mut self, new: Requester, peers: &Peers) -> bool {
        let key = |one: &Requester| (one.conn, one.token);
        if let Ok(at) = self.0.binary_search_by_key(&key(&new), key) {
            self.0[at] = new;
            return false;
        }
        self.0.retain(|one| peers.contains(one.conn));
        if self.0.len() < REQUESTERS_MAX {
            self.0.reserve_exact(1);
            self.0.insert(self.0.partition_point(|one| key(one) < key(&new)), new);
        }
        true
    }

    /// Lists the connected clients of a consumer: those that have asked for records, and the
    /// `subscribers` of a push consumer. `acks` provides their counts of unacknowledged records.
    pub(super) fn describe(
        &self,
        subscribers: Vec<ConnId>,
        acks: Option<&PendingAcks>,
        peers: &Peers,
    ) -> Vec<Member> {
        let unacked_by_holder = acks.and_then(PendingAcks::count_by_holder);
        let pulling = self.0.iter().map(|client| (client.conn, client.token, Some(client.records)));
        // A subscriber has neither a member token nor a prefetch count.
        let subscribed = subscribers.into_iter().map(|conn| (conn, 0, None));

        let mut members = Vec::new();
        for (conn, token, prefetch) in pulling.chain(subscribed) {
            if peers.contains(conn) {
                let holder = Holder::of(conn, token);
                let unacked = unacked_by_holder
                    .as_ref()
                    .map(|counts| counts.get(&holder).copied().unwrap_or(0));
                members.push(Member {
                    conn: Some(conn),
                    token,
                    prefetch,
                    unacked,
                    ..Member::default()
                });
            }
        }
        members
    }
}
