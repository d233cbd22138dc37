//! Publishes that wait for capacity because their protocol cannot report an error to the publisher.
//!
//! The connection is still read, so that its acknowledgements can free the capacity that it waits
//! for. Each connection has a small allowance, beyond which publishes are rejected.

use std::collections::BTreeMap;

use broker_api::{ConnId, Publish, RequestId};

/// Maximum blocked bytes per connection.
const CONN_BYTES_MAX: usize = 64 << 10;
/// Maximum blocked bytes over all connections.
pub(crate) const BYTES_MAX: usize = 64 << 20;
/// Maximum share of the memory budget, in percent. Publishes block at 90 %, and this share must
/// keep usage below 95 %, where the consumers that would free memory can no longer connect.
pub(crate) const SHARE: u64 = 3;
/// Estimated size of a blocked publish without its record.
const OVERHEAD: usize = 128;

/// A blocked publish.
#[derive(Debug)]
pub(crate) struct BlockedPublish {
    /// The position in arrival order.
    pub(crate) sequence: u64,
    pub(crate) request_id: Option<RequestId>,
    pub(crate) publish: Publish,
    bytes: usize,
}

/// All blocked publishes.
#[derive(Debug, Default)]
pub(crate) struct BlockedPublishes {
    /// The publishes of each connection, in arrival order.
    map: BTreeMap<ConnId, BTreeMap<u64, BlockedPublish>>,
    bytes: usize,
    count: usize,
}

impl BlockedPublishes {
    pub(crate) fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub(crate) fn len(&self) -> usize {
        self.count
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns `true` if a connection has blocked publishes, which later ones must not overtake.
    pub(crate) fn contains(&self, conn: ConnId) -> bool {
        self.map.contains_key(&conn)
    }

    /// Adds a publish at its position in arrival order. It must not reference a read buffer.
    /// Returns `false` if a limit would be exceeded.
    pub(crate) fn push(
        &mut self,
        conn: ConnId,
        sequence: u64,
        request_id: Option<RequestId>,
        publish: Publish,
        limit: usize,
    ) -> bool {
        let bytes = publish.record.memory() + publish.to.memory() + OVERHEAD;
        let conn_bytes = self
            .map
            .get(&conn)
            .map_or(0, |publishes| publishes.values().map(|blocked| blocked.bytes).sum());
        if conn_bytes + bytes > CONN_BYTES_MAX || self.bytes + bytes > limit {
            return false;
        }

        self.bytes += bytes;
        self.count += 1;
        self.map
            .entry(conn)
            .or_default()
            .insert(sequence, BlockedPublish { sequence, request_id, publish, bytes });
        true
    }

    /// Takes the oldest publish of the first connection of this worker that has any.
    pub(crate) fn take(&mut self, worker: u16) -> Option<(ConnId, BlockedPublish)> {
        let first = ConnId { worker, slot: 0, generation: 0 };
        let conn = *self.map.range(first..).next()?.0;
        if conn.worker != worker {
            return None;
        }

        let publishes = self.map.get_mut(&conn)?;
        let (_, waiting) = publishes.pop_first()?;
        if publishes.is_empty() {
            self.map.remove(&conn);
        }

        self.bytes -= waiting.bytes;
        self.count -= 1;
        debug_assert!(self.count > 0 || self.bytes == 0, "only blocked publishes count bytes");
        Some((conn, waiting))
    }

    /// Drops the unacknowledged publishes of a closed connection and returns their number.
    pub(crate) fn remove_connection(&mut self, conn: ConnId) -> usize {
        let Some(all) = self.map.remove(&conn) else { return 0 };
        self.bytes -= all.values().map(|waiting| waiting.bytes).sum::<usize>();
        self.count -= all.len();
        all.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use bytes::Bytes;
    use model::record::{Address, Record};

    fn conn(slot: u32) -> ConnId {
        ConnId { worker: 0, slot, generation: 0 }
    }

    fn publish(bytes: usize) -> Publish {
        let record = Record { value: Some(Bytes::from(vec![0; bytes])), ..Record::default() };
        Publish::new(Address::Queue(Bytes::from_static(b"q")), record)
    }

    #[test]
    fn blocked_publishes_are_limited_per_connection_and_keep_order() {
        let mut blocked = BlockedPublishes::default();
        for sequence in 1..=3 {
            let waits = blocked.push(conn(1), sequence, None, publish(20_000), usize::MAX);
            assert!(waits);
        }
        assert!(!blocked.push(conn(1), 4, None, publish(20_000), usize::MAX));
        assert!(blocked.push(conn(2), 5, None, publish(20_000), usize::MAX));
        assert!(!blocked.push(conn(3), 6, None, publish(1), blocked.bytes()));
        assert_eq!(blocked.remove_connection(conn(2)), 1);
        let (_, first) = blocked.take(0).expect("three are blocked");
        let (_, second) = blocked.take(0).expect("two are blocked");
        // Block them again in reverse order.
        for BlockedPublish { sequence, publish, .. } in [second, first] {
            assert!(blocked.push(conn(1), sequence, None, publish, usize::MAX));
        }
        let sequences: Vec<u64> =
            std::iter::from_fn(|| blocked.take(0)).map(|(_, waiting)| waiting.sequence).collect();
        assert!(sequences.is_sorted(), "{sequences:?}");
        assert_eq!((blocked.bytes(), blocked.len()), (0, 0));
    }
}
