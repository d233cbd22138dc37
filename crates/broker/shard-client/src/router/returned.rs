//! Keeps the order of the writes that pass the home while their partition moves (ADR 148).
//!
//! The home can return a write for the new shard while an earlier one still waits on the old shard.
//! It announces the move first, and the later writes wait for a barrier on the connection's shards.

use broker_api::{ConnId, ShardId, ShardRequest};

use super::ShardRouter;
use super::connection::{OutgoingRequest, Returned, Waiter};
use super::path::Context;

impl ShardRouter {
    /// Handles the queued output of the home, until barriers are in flight.
    pub(super) fn release_returned(&mut self, cx: &mut Context<'_>, conn: ConnId) {
        while let Some(connection) = self.connections.get_mut(conn)
            && connection.move_barriers == 0
        {
            match connection.returned.pop_front() {
                Some(Returned::Move) => self.send_move_barriers(cx, conn),
                Some(Returned::Request(shard, mut outgoing)) => {
                    self.uncharge_waiting(cx, conn, &mut outgoing);
                    self.send_again(cx, shard, conn, *outgoing);
                }
                None => {
                    connection.returned.shrink_to_fit();
                    return self.release_held(cx, conn);
                }
            }
        }
    }

    /// Sends a barrier to each data shard, apart from the home, that can still return a write.
    fn send_move_barriers(&mut self, cx: &mut Context<'_>, conn: ConnId) {
        let Some(connection) = self.connections.get_known(conn) else { return };
        let mut hosts: Vec<_> = self.shards().collect();
        let others = [ShardId::META, connection.home()];
        hosts.retain(|shard| !others.contains(shard) && self.can_return(*shard, connection));

        let Some(connection) = self.connections.get_known_mut(conn) else { return };
        connection.move_barriers = hosts.len();
        for shard in hosts {
            let barrier = ShardRequest::Barrier.into();
            self.send_again(cx, shard, conn, OutgoingRequest::for_waiter(Waiter::Move, barrier));
        }
    }

    /// Sends the queued requests of a closed connection without waiting.
    pub(super) fn flush_returned(&mut self, cx: &mut Context<'_>, conn: ConnId) {
        // The connection can have been refused, and then it was never registered.
        let Some(connection) = self.connections.get_mut(conn) else { return };
        for returned in std::mem::take(&mut connection.returned) {
            if let Returned::Request(shard, mut outgoing) = returned {
                self.uncharge_waiting(cx, conn, &mut outgoing);
                self.send(cx, shard, conn, *outgoing);
            }
        }
    }
}
