//! Durable subscriptions and their table rows.

use broker_api::SubscriptionGroup;
use bytes::Bytes;
use catalog::Stream;
use model::filter::Filter;
use model::record::Exchange;
use storage::{LogId, Op};

use super::Sessions;
use super::cursor::SessionCursor;
use super::memory::subscription_memory;
use crate::context::ids::SessionId;
use crate::context::tables::{session_cursor_name, session_key, table};
use crate::routing::groups::group_key;

/// A durable subscription.
#[derive(Debug)]
pub(crate) struct StoredSubscription {
    pub(crate) exchange: Exchange,
    pub(crate) filter: Filter,
    /// The group of a shared subscription, which consumes from the group's queue.
    pub(crate) group: Option<SubscriptionGroup>,
    pub(crate) options_blob: Bytes,
    /// No Local: messages that the session publishes itself are not delivered to it.
    pub(crate) no_local: bool,
    /// No other exclusive subscription can have the same filter.
    pub(crate) exclusive: bool,
    /// The offset in each log from which the subscription applies, sorted by log.
    pub(crate) since: Vec<(LogId, u64)>,
}

impl StoredSubscription {
    /// Returns the name of the queue behind a shared subscription.
    pub(crate) fn queue(&self) -> Option<Bytes> {
        Some(group_key(self.group.as_ref()?, &self.filter))
    }

    /// Estimates the memory of the subscription in bytes.
    pub(super) fn memory(&self) -> usize {
        let Self { filter, group, options_blob, since, .. } = self;
        subscription_memory(filter, group.as_ref(), options_blob.len(), since.len())
    }

    /// Returns the offset from which the subscription applies in a log, or `None` for all offsets.
    #[inline]
    pub(super) fn start_in(&self, log: LogId) -> Option<u64> {
        let index = self.since.binary_search_by_key(&log, |(entry_log, _)| *entry_log).ok()?;
        let (_, start) = self.since[index];
        Some(start)
    }

    /// Returns `true` if the subscription applies at an offset. A shared one reads no log.
    pub(super) fn wants(&self, log: LogId, offset: u64) -> bool {
        self.group.is_none() && self.start_in(log).is_none_or(|start| start <= offset)
    }
}

impl Sessions {
    /// Returns the durable sessions whose filters overlap one of `filters`.
    pub(crate) fn overlapping(&self, filters: &[Filter]) -> Vec<SessionId> {
        let is_reached = |s: &StoredSubscription| {
            s.group.is_none()
                && s.exchange.is_shared()
                && filters.iter().any(|filter| filter.overlaps(&s.filter))
        };
        let slots = self.map.slots().iter();
        let reached =
            slots.filter(|(_, slot)| slot.inspect(|it| it.subscriptions.values().any(is_reached)));
        reached.map(|(id, _)| *id).collect()
    }

    /// Creates cursors at the start of a new stream for the sessions whose filters overlap it. They
    /// are stored with the stream, so a crash right after its first message loses nothing. Once
    /// `ops` has `limit` entries, the remaining cursors are left to a flush.
    pub(crate) fn open_cursors(
        &mut self,
        stream: &Stream,
        sessions: &[SessionId],
        first: u64,
        limit: usize,
        ops: &mut Vec<Op>,
    ) {
        for &id in sessions {
            // A session that has ended needs no cursors.
            let Some(session) = self.map.get_mut(&id) else { continue };
            let before = session.attachment_memory();
            for log in stream.logs.iter().copied().map(LogId) {
                let cursor = session.cursors.get_or_insert_with(log, || SessionCursor::at(first));
                if ops.len() < limit {
                    let name = session_cursor_name(id);
                    ops.push(Op::Cursor { name, log, state: Some(cursor.state(0)) });
                }
            }
            self.memory.adjust(before, session.attachment_memory());
            self.mark_dirty(id);
        }
    }
}

/// Encodes the row of a durable subscription. An empty group name means a queue subscription.
pub(crate) fn subscription_row(
    id: SessionId,
    number: u32,
    subscription: &StoredSubscription,
) -> (Bytes, Bytes) {
    let name = match &subscription.group {
        Some(SubscriptionGroup::Named(name) | SubscriptionGroup::Share(name)) => &name[..],
        Some(SubscriptionGroup::Queue) | None => b"",
    };

    let mut row = catalog::row::Writer::default()
        .bytes(subscription.exchange.name().unwrap_or_default().as_bytes())
        .bytes(&subscription.filter.to_bytes())
        .flags(&[subscription.group.is_some(), subscription.no_local, subscription.exclusive])
        .bytes(name)
        .bytes(&subscription.options_blob);
    for (log, since) in &subscription.since {
        row = row.number(log.0).number(*since);
    }
    (session_key(id, &number.to_be_bytes()), row.finish())
}

pub(crate) fn remove_subscription_op(session: SessionId, number: u32) -> Op {
    let key = session_key(session, &number.to_be_bytes());
    Op::Remove { table: table::SUBSCRIPTIONS, key }
}

/// The decoded row of a durable subscription.
pub(crate) struct SubscriptionRow {
    pub(crate) session: SessionId,
    pub(crate) number: u32,
    pub(crate) subscription: StoredSubscription,
}

/// Decodes a row that [`subscription_row`] has written. Its key is the session id followed by the
/// number of the subscription.
pub(crate) fn read_subscription(
    key: &[u8],
    value: Bytes,
) -> Result<SubscriptionRow, catalog::row::DecodeError> {
    use catalog::row::{DecodeError, Reader};
    let (id, number) = key.split_at_checked(8).ok_or(DecodeError)?;
    let id = SessionId::from_be_bytes(id.try_into().map_err(|_| DecodeError)?);
    let number = u32::from_be_bytes(number.try_into().map_err(|_| DecodeError)?);

    let mut row = Reader::new(value)?;
    let exchange = row.bytes()?;
    let exchange = match std::str::from_utf8(&exchange).map_err(|_| DecodeError)? {
        "" => Exchange::SHARED,
        name => Exchange::named(name),
    };
    let filter = Filter::from_bytes(&row.bytes()?).map_err(|_| DecodeError)?;
    let [has_group, no_local, exclusive] = row.flags()?;
    let group = row.bytes()?;
    let group = match has_group {
        true if group.is_empty() => Some(SubscriptionGroup::Queue),
        true => Some(SubscriptionGroup::Share(group)),
        false => None,
    };
    let options_blob = row.bytes()?;

    // The rest of the row lists, per log, the offset from which the subscription applies.
    let mut since = Vec::new();
    while !row.is_done() {
        since.push((LogId(row.number()?), row.number()?));
    }
    since.sort_unstable();

    let subscription =
        StoredSubscription { exchange, filter, group, options_blob, no_local, exclusive, since };
    Ok(SubscriptionRow { session: id, number, subscription })
}
