//! The replies that connections wait for (ADR 127). Each has a token, and only a client that knows
//! the token can send the reply.

use std::collections::{BTreeMap, BTreeSet};

use broker_api::ConnId;
use model::reached_limits::exceeds;

use crate::commands::Rejection;

/// Maximum number of replies that one connection waits for.
const EXPECTED_MAX: usize = 65_536;

#[derive(Default)]
pub(super) struct Replies {
    /// The connection of each token, and the Unix time in milliseconds at which it expires.
    by_token: BTreeMap<u128, (ConnId, i64)>,
    /// The expiry times and tokens of each connection.
    by_conn: BTreeMap<ConnId, BTreeSet<(i64, u128)>>,
}

impl Replies {
    pub(super) fn len(&self) -> usize {
        self.by_token.len()
    }

    /// Removes the expired tokens of a connection.
    pub(super) fn expire(&mut self, conn: ConnId, now_ms: i64) {
        let Some(tokens) = self.by_conn.get_mut(&conn) else { return };
        while let Some(&(_, token)) = tokens.first().filter(|(until_ms, _)| *until_ms <= now_ms) {
            tokens.pop_first();
            self.by_token.remove(&token);
        }
        if tokens.is_empty() {
            self.by_conn.remove(&conn);
        }
    }

    /// Adds a token. It stays with its first connection, so that no reader of a request can take
    /// the reply.
    pub(super) fn expect(
        &mut self,
        conn: ConnId,
        token: u128,
        until_ms: i64,
    ) -> Result<(), Rejection> {
        if self.by_token.contains_key(&token) {
            return Ok(());
        }
        let tokens = self.by_conn.entry(conn).or_default();
        if exceeds("awaited replies per connection", tokens.len() + 1, EXPECTED_MAX) {
            return Err(Rejection::Limit);
        }
        tokens.insert((until_ms, token));
        self.by_token.insert(token, (conn, until_ms));
        Ok(())
    }

    /// Returns the connection that waits for a reply.
    pub(super) fn receiver(&self, token: u128) -> Option<ConnId> {
        self.by_token.get(&token).map(|(conn, _)| *conn)
    }

    pub(super) fn remove(&mut self, token: u128) {
        if let Some((conn, until_ms)) = self.by_token.remove(&token)
            && let Some(tokens) = self.by_conn.get_mut(&conn)
        {
            tokens.remove(&(until_ms, token));
        }
    }
}
