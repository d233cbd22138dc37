//! Publishes that wait for room, because their publisher could not be told of a refusal.
//!
//! Acknowledgements of the same connection are taken meanwhile, so that it can free what it waits
//! for. Each connection has a small part; what goes beyond it is refused.

use std::collections::BTreeMap;

use protocol::{ConnId, Publish, RequestId};

use crate::completion::{BrokerEvent, EventKind};
use crate::desk::BrokerHandle;
use crate::state::BrokerState;
use crate::stats::{add, set};
use crate::turn::RequestContext;

/// Bytes that may wait of one connection.
const CONN_BYTES_MAX: usize = 64 << 10;
/// Bytes that may wait of all connections.
const BYTES_MAX: usize = 64 << 20;
/// Their part of the budget in percent. They wait from 90 % on, and from 95 % on nobody is let in who
/// would make room.
const SHARE: u64 = 3;
/// What a publish takes besides its record.
const OVERHEAD: usize = 128;
/// Publishes that are tried again in one turn.
const BURST: usize = 256;

/// A publish that waits.
#[derive(Debug)]
struct BlockedPublish {
    request_id: Option<RequestId>,
    publish: Publish,
    bytes: usize,
}

/// All that wait.
#[derive(Debug, Default)]
pub(crate) struct BlockedPublishes {
    /// By connection, in the order in which they came.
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

    /// Whether publishes of this connection wait, so that later ones wait behind them.
    pub(crate) fn contains(&self, conn: ConnId) -> bool {
        self.map.contains_key(&conn)
    }

    /// Parks a publish that holds no part of a read buffer, at its place among all; `false` if
    /// there is no room for it.
    fn push(
        &mut self,
        conn: ConnId,
        (sequence, request_id): (u64, Option<RequestId>),
        publish: Publish,
        limit: usize,
    ) -> bool {
        let bytes = publish.record.size() + OVERHEAD;
        let conn_bytes = self.map.get(&conn).map_or(0, |all| all.values().map(|w| w.bytes).sum());
        if conn_bytes + bytes > CONN_BYTES_MAX || self.bytes + bytes > limit {
            return false;
        }
        self.bytes += bytes;
        self.count += 1;
        self.map
            .entry(conn)
            .or_default()
            .insert(sequence, BlockedPublish { request_id, publish, bytes });
        true
    }

    /// Takes out the one that came first of a connection of this worker.
    fn take(&mut self, worker: u16) -> Option<(ConnId, u64, BlockedPublish)> {
        let first = ConnId { worker, slot: 0, generation: 0 };
        let conn = *self.map.range(first..).next()?.0;
        if conn.worker != worker {
            return None;
        }
        let all = self.map.get_mut(&conn)?;
        let (sequence, waiting) = all.pop_first()?;
        if all.is_empty() {
            self.map.remove(&conn);
        }
        self.bytes -= waiting.bytes;
        self.count -= 1;
        Some((conn, sequence, waiting))
    }

    /// A connection is gone, and what it was not told of was not taken; how many.
    pub(crate) fn remove_connection(&mut self, conn: ConnId) -> usize {
        let Some(all) = self.map.remove(&conn) else { return 0 };
        self.bytes -= all.values().map(|waiting| waiting.bytes).sum::<usize>();
        self.count -= all.len();
        all.len()
    }
}

impl BrokerState {
    /// A connection is gone: its publisher sends again what it was not told of, or was promised
    /// nothing.
    pub(crate) fn drop_blocked(&mut self, cx: &RequestContext<'_>, conn: ConnId) {
        let dropped = self.blocked.remove_connection(conn);
        if dropped > 0 {
            add(&cx.shared.counters.publishes_rejected, dropped);
            set(&cx.shared.counters.publishes_blocked, self.blocked.len());
        }
    }
}

impl BrokerHandle {
    /// Parks a publish; `false` if it cannot wait.
    pub(crate) fn block_publish(
        &self,
        cx: &RequestContext<'_>,
        conn: Option<ConnId>,
        (sequence, request_id): (u64, Option<RequestId>),
        publish: Publish,
    ) -> bool {
        let Some(conn) = conn.filter(|_| publish.block_when_full) else { return false };
        let limit = cx.shared.resources.budget.share(SHARE, BYTES_MAX);
        let blocked = &mut self.broker.lock().blocked;
        let waits = blocked.push(conn, (sequence, request_id), publish, limit);
        set(&cx.shared.counters.publishes_blocked, blocked.len());
        waits
    }

    /// Tries what waits again, as long as there is room.
    pub(crate) fn retry_blocked(&mut self, cx: &mut RequestContext<'_>) {
        for _ in 0..BURST {
            if cx.shared.resources.storage_error().is_some() {
                return;
            }
            let taken = {
                let blocked = &mut self.broker.lock().blocked;
                let taken = blocked.take(self.worker);
                set(&cx.shared.counters.publishes_blocked, blocked.len());
                taken
            };
            let Some((conn, sequence, waiting)) = taken else { return };
            self.publish_blocked(cx, conn, (sequence, waiting.request_id), waiting.publish);
        }
        cx.shared.events.post(cx.worker, BrokerEvent(EventKind::RetryBlocked));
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
    fn each_connection_has_its_part_and_keeps_its_order() {
        let mut blocked = BlockedPublishes::default();
        for sequence in 1..=3 {
            let waits = blocked.push(conn(1), (sequence, None), publish(20_000), usize::MAX);
            assert!(waits);
        }
        assert!(!blocked.push(conn(1), (4, None), publish(20_000), usize::MAX));
        assert!(blocked.push(conn(2), (5, None), publish(20_000), usize::MAX));
        assert!(!blocked.push(conn(3), (6, None), publish(1), blocked.bytes()));
        assert_eq!(blocked.remove_connection(conn(2)), 1);
        let (_, first, waiting) = blocked.take(0).expect("three wait");
        let (_, second, other) = blocked.take(0).expect("two wait");
        // Refused again, in the other order.
        for (sequence, publish) in [(second, other.publish), (first, waiting.publish)] {
            assert!(blocked.push(conn(1), (sequence, None), publish, usize::MAX));
        }
        let sequences: Vec<u64> =
            std::iter::from_fn(|| blocked.take(0)).map(|(_, sequence, _)| sequence).collect();
        assert!(sequences.is_sorted(), "{sequences:?}");
        assert_eq!((blocked.bytes(), blocked.len()), (0, 0));
    }
}
