//! The durable state of the coordinator.
//!
//! ```text
//! c [stream]                         -> settings of the topic as JSON
//! f [group] 0 [stream] 0 [queue u32] -> [offset u64][Unix time in ms: i64]; a replaced commit
//! g [group]                          -> settings as JSON
//! l [group] 0 [stream] 0 [queue u32] -> [Unix time of the renewal in ms: i64][client id]
//! o [group] 0 [stream] 0 [queue u32] -> offset u64
//! p [group] 0 [stream]               -> empty; assigned members of the group use POP
//! r [group] 0 [stream] 0 [queue u32] -> empty; no pull has learned of the reset of the offset
//! s [group] 0 [stream]               -> empty; the group has shared consumers on the stream
//! t [id u64]                         -> transaction as JSON
//! u [group] 0 [stream]               -> empty; the group has last run with only other streams
//! ```

use std::collections::BTreeMap;
use std::ops::Bound;

use broker_api::{Effects, GroupOffset, GroupPosition, GroupStart};
use bytes::Bytes;

use crate::commands::Queue;

pub(super) const TOPIC: &[u8] = b"c";
pub(super) const FORMER: &[u8] = b"f";
pub(super) const GROUP: &[u8] = b"g";
pub(super) const LOCK: &[u8] = b"l";
pub(super) const OFFSET: &[u8] = b"o";
pub(super) const POP: &[u8] = b"p";
pub(super) const RESET: &[u8] = b"r";
/// The kinds of rows whose keys start with a group and a stream.
pub(super) const GROUP_STREAM_KINDS: [&[u8]; 6] =
    [FORMER, OFFSET, POP, RESET, STREAM, UNSUBSCRIBED];
pub(super) const STREAM: &[u8] = b"s";
pub(super) const TRANSACTION: &[u8] = b"t";
pub(super) const UNSUBSCRIBED: &[u8] = b"u";
/// The [`broker_api::GroupInfo::kind`] of all groups.
pub(super) const KIND: &str = "rocketmq_group";
/// The memory of a row beyond its key and value, in bytes.
pub(super) const ROW_BYTES: usize = 128;

#[derive(Default)]
pub(super) struct Rows {
    map: BTreeMap<Bytes, Bytes>,
    /// The changes of the current command.
    changes: Vec<(Bytes, Option<Bytes>)>,
    /// The first and the backward commits among these changes.
    starts: Vec<GroupStart>,
}

pub(super) fn key(parts: &[&[u8]]) -> Bytes {
    parts.concat().into()
}

pub(super) fn stream_key(kind: &[u8], group: &str, stream: &str) -> Bytes {
    key(&[kind, group.as_bytes(), b"\0", stream.as_bytes()])
}

pub(super) fn offset_key(group: &str, queue: &Queue) -> Bytes {
    queue_key(OFFSET, group, queue)
}

pub(super) fn queue_key(kind: &[u8], group: &str, Queue { stream, queue }: &Queue) -> Bytes {
    key(&[kind, group.as_bytes(), b"\0", stream.as_bytes(), b"\0", &queue.to_be_bytes()])
}

/// Decodes a row of a committed offset.
pub(super) fn offset_of<'a>((key, value): (&'a Bytes, &'a Bytes)) -> Option<GroupOffset<'a>> {
    let mut parts = key.strip_prefix(OFFSET)?.splitn(3, |byte| *byte == 0);
    let group = parts.next()?;
    let stream = parts.next()?;
    let partition = u32::from_be_bytes(parts.next()?.try_into().ok()?);
    Some(GroupOffset {
        kind: KIND,
        has_consumers: false,
        lifetime: None,
        group,
        stream,
        partition,
        offset: u64::from_be_bytes(value[..].try_into().ok()?),
    })
}

impl Rows {
    pub(super) fn get(&self, key: &[u8]) -> Option<&Bytes> {
        self.map.get(key)
    }

    pub(super) fn len(&self) -> usize {
        self.map.len()
    }

    pub(super) fn with_prefix(&self, prefix: Bytes) -> impl Iterator<Item = (&Bytes, &Bytes)> {
        let rest = self.map.range((Bound::Included(prefix.clone()), Bound::Unbounded));
        rest.take_while(move |(key, _)| key.starts_with(&prefix))
    }

    /// Changes a row in memory only, and returns its old value.
    pub(super) fn apply(&mut self, key: Bytes, value: Option<Bytes>) -> Option<Bytes> {
        match value {
            Some(value) => self.map.insert(key, value),
            None => self.map.remove(&key),
        }
    }

    /// Changes a row, unless it has this value.
    pub(super) fn set(&mut self, key: Bytes, value: Option<Bytes>) {
        let previous = self.apply(key.clone(), value.clone());
        if previous == value {
            return;
        }

        // Offsets are big-endian, so their rows compare as the numbers do.
        if let Some(row) = &value
            && let Some(committed) = offset_of((&key, row))
            && previous.is_none_or(|previous| *row < previous)
        {
            let GroupOffset { kind, group, stream, partition, offset, .. } = committed;
            let position = GroupPosition { stream: key.slice_ref(stream), partition, offset };
            self.starts.push(GroupStart { kind, group: key.slice_ref(group), position });
        }
        self.changes.push((key, value));
    }

    /// Passes the changes of the current command to the broker.
    pub(super) fn flush(&mut self, out: &mut Effects) {
        out.rows.append(&mut self.changes);
        out.starts.append(&mut self.starts);
    }
}
