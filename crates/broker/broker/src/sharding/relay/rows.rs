//! The durable state of an end of the relay.
//!
//! ```text
//! key = [log id: u64][kind: u8][..]        all numbers are big-endian
//!
//! kind 0                                   the position in the other end's log
//! kind 1                                   present while the partition keeps nothing for the home
//! kind 2  [position: u64][count: u64]      a mark: the offset after `count` received records
//! kind 3  [producer id: i64]               the epoch of a transaction that can be open there
//! ```
//!
//! A cursor has the first offset that the other end can still need, and pins the records from it on.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use storage::{CursorState, Engine, LogId, Op};

use crate::context::cursors::cursor_floors;
use crate::context::tables::{SCAN_PAGE_ROWS, table};

const CURSOR: &[u8] = b"\xferelay";

const POSITION: u8 = 0;
const STOPPED: u8 = 1;
const MARK: u8 = 2;
const TRANSACTION: u8 = 3;

/// The offsets that one write of received records has taken.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Mark {
    pub(crate) offsets: Range<u64>,
    /// The position after that write, which identifies the row.
    pub(crate) position: u64,
}

impl Mark {
    pub(crate) fn remove_op(&self, log: LogId) -> Op {
        remove(mark_key(log, self.position, self.offsets.end - self.offsets.start))
    }
}

/// A decoded row.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum RelayRow {
    Position(u64),
    Stopped,
    Mark(Mark),
    /// The producer's id and epoch.
    Transaction(i64, i16),
}

/// Decodes a row, and returns it with its log.
pub(crate) fn decode(key: &[u8], value: &[u8]) -> Option<(LogId, RelayRow)> {
    let number = |bytes: &[u8]| bytes.try_into().ok().map(u64::from_be_bytes);
    let (log, rest) = key.split_at_checked(8)?;
    let row = match rest.split_first()? {
        (&POSITION, []) => RelayRow::Position(number(value)?),
        (&STOPPED, []) => RelayRow::Stopped,
        (&MARK, rest) => {
            let (position, count) = rest.split_at_checked(8)?;
            let end = number(value)?;
            let offsets = end.checked_sub(number(count)?)?..end;
            RelayRow::Mark(Mark { offsets, position: number(position)? })
        }
        (&TRANSACTION, id) => {
            let epoch = i16::from_be_bytes(value.try_into().ok()?);
            RelayRow::Transaction(number(id)?.cast_signed(), epoch)
        }
        _ => return None,
    };
    Some((LogId(number(log)?), row))
}

fn key(log: LogId, kind: u8, rest: &[u8]) -> Bytes {
    [&log.0.to_be_bytes()[..], &[kind], rest].concat().into()
}

fn mark_key(log: LogId, position: u64, count: u64) -> Bytes {
    key(log, MARK, [position, count].map(u64::to_be_bytes).as_flattened())
}

fn put(key: Bytes, value: &[u8]) -> Op {
    Op::Put { table: table::RELAY, key, value: Bytes::copy_from_slice(value) }
}

pub(crate) fn remove(key: Bytes) -> Op {
    Op::Remove { table: table::RELAY, key }
}

pub(crate) fn position_op(log: LogId, position: u64) -> Op {
    put(key(log, POSITION, &[]), &position.to_be_bytes())
}

/// Returns the operation that marks the `count` records that precede it in its write.
pub(crate) fn mark_op(log: LogId, position: u64, count: u64) -> Op {
    Op::PutEnd { log, table: table::RELAY, key: mark_key(log, position, count) }
}

/// Returns the operations that keep the records from `floor` on, or no records.
pub(crate) fn floor_ops(log: LogId, floor: Option<u64>) -> [Op; 2] {
    let state = floor.map(|floor| CursorState { floor, ..CursorState::default() });
    let stopped = key(log, STOPPED, &[]);
    let row = if floor.is_some() { remove(stopped) } else { put(stopped, &[]) };
    [Op::Cursor { name: Bytes::from_static(CURSOR), log, state }, row]
}

/// Returns the operation that stores the epoch of a producer's transaction, or removes it.
pub(crate) fn transaction_op(log: LogId, producer_id: i64, epoch: Option<i16>) -> Op {
    let key = key(log, TRANSACTION, &producer_id.to_be_bytes());
    match epoch {
        Some(epoch) => put(key, &epoch.to_be_bytes()),
        None => remove(key),
    }
}

/// Returns the floor of each log that has a cursor of the relay.
pub(crate) fn stored_floors(engine: &dyn Engine) -> BTreeMap<LogId, u64> {
    cursor_floors(engine, CURSOR)
}

/// Adds the removal of a log's rows. Those of a write in flight are removed at the next start.
pub(crate) fn remove_log(engine: &dyn Engine, log: LogId, ops: &mut Vec<Op>) {
    let prefix = log.0.to_be_bytes();
    // A scan also returns the rows of later logs, so it starts small and grows if it is full.
    let mut limit = 16;
    loop {
        let mut page = engine.scan(table::RELAY, &prefix, limit);
        page.retain(|(key, _)| key.starts_with(&prefix));
        if page.len() < limit || limit >= SCAN_PAGE_ROWS {
            ops.extend(page.into_iter().map(|(key, _)| remove(key)));
            return;
        }
        limit *= 32;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mark_is_decoded_from_its_key_and_end_offset() {
        let mark = Mark { offsets: 7..10, position: 99 };
        let Op::Remove { key, .. } = mark.remove_op(LogId(5)) else { panic!("a removal") };
        assert!(matches!(mark_op(LogId(5), 99, 3), Op::PutEnd { key: put, .. } if put == key));
        assert_eq!(decode(&key, &10_u64.to_be_bytes()), Some((LogId(5), RelayRow::Mark(mark))));
        assert_eq!(decode(&key, &2_u64.to_be_bytes()), None);
    }
}
