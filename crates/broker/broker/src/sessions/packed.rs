//! An offline session as one short byte string, instead of about ten allocations (ADR 72).
//!
//! The form exists only in memory. Numbers are varints, and strings and lists follow their length.
//!
//! ```text
//! [name][summary][cursors][subscriptions][the other fields]
//! ```
//!
//! The handover of a session is the protocol state and the messages that its last connection has
//! left for the next one. Its epoch is the version of the access policy at that time.

use std::num::NonZero;
use std::ops::Range;

use broker_api::{Expiry, Handover, SubscriptionGroup};
use bytes::Bytes;
use model::filter::Filter;
use model::packed::{put_varint, take_varint};
use model::record::Exchange;
use storage::{CursorState, LogId};

use super::Session;
use super::cursor::SessionCursor;
use super::subscription::StoredSubscription;

/// Maximum number of subscriptions and cursors of a packed session. It bounds the time to unpack.
const ENTRIES_MAX: usize = 64;
/// Maximum memory of the handover, and of the unacknowledged offsets, of a packed session in bytes.
const DELIVERY_STATE_BYTES_MAX: usize = 1024;

/// The facts that passes over all sessions need.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SessionSummary {
    /// See [`Session::attachment_memory`].
    pub(super) attachments: usize,
    /// See [`Session::buffered_memory`].
    pub(super) buffered: usize,
    pub(super) has_cursors: bool,
    /// See [`Session::needs_expiry`].
    pub(super) needs_expiry: bool,
}

impl SessionSummary {
    pub(super) fn of(session: &Session) -> Self {
        Self {
            attachments: session.attachment_memory(),
            buffered: session.buffered_memory(),
            has_cursors: !session.cursors.is_empty(),
            needs_expiry: session.needs_expiry(),
        }
    }
}

/// A session that has no connection, no will and no buffered messages.
#[derive(Debug)]
pub(super) struct PackedSession(Box<[u8]>);

impl PackedSession {
    /// Packs a session, which must then be dropped. Returns `None` and leaves it unchanged if it is
    /// in use or large.
    pub(super) fn take(session: &mut Session) -> Option<Self> {
        let is_in_use =
            session.owner.is_some() || session.waiting.is_some() || session.will.is_some();
        if is_in_use {
            return None;
        }
        let entries = session.subscriptions.len() + session.cursors.len();
        let handover_bytes =
            session.handover.as_deref().map_or(0, |(_, handover)| handover.memory());
        if entries > ENTRIES_MAX || handover_bytes > DELIVERY_STATE_BYTES_MAX {
            return None;
        }
        let summary = SessionSummary::of(session);
        if summary.buffered > DELIVERY_STATE_BYTES_MAX || !session.cursors.values().all(is_idle) {
            return None;
        }

        let mut handover_state = None;
        if let Some(boxed) = session.handover.take() {
            let (epoch, handover) = *boxed;
            let (state, messages) = handover.into_parts();
            if !messages.is_empty() {
                // Messages cannot be packed, so the handover is put back.
                session.handover = Some(Box::new((epoch, Handover::new(state, messages))));
                return None;
            }
            handover_state = Some((epoch, state));
        }

        let mut out = Writer(Vec::with_capacity(256));
        out.session(session, summary, handover_state);
        Some(Self(Box::from(&out.0[..])))
    }

    pub(super) fn name(&self) -> &[u8] {
        Reader(&self.0).slice()
    }

    pub(super) fn summary(&self) -> SessionSummary {
        Reader(&self.0).header().1
    }

    pub(super) fn cursors(&self) -> impl Iterator<Item = (LogId, SessionCursor)> {
        let mut input = Reader(&self.0);
        input.header();
        (0..input.number()).map(move |_| input.cursor())
    }

    /// Decodes the session, in the order in which `Writer::session` has written its fields.
    pub(super) fn unpack(&self) -> Session {
        let mut input = Reader(&self.0);
        let (name, _) = input.header();
        let mut session = Session::new(Box::from(name), Expiry::Never);

        for _ in 0..input.number() {
            let (log, cursor) = input.cursor();
            session.cursors.insert(log, cursor);
        }
        for _ in 0..input.number() {
            session.subscriptions.insert(input.number_as(), input.subscription());
        }

        [session.attached, session.persisted, session.deleted] = input.flags();
        session.user = input.optional(|input| input.text().into());
        session.expiry = input.optional(Reader::number).map_or(Expiry::Never, Expiry::After);
        session.expires_ms = NonZero::new(input.number().cast_signed());
        session.window = input.number_as();
        session.outstanding = input.number_as();
        session.round_robin = input.number_as();
        session.handover = input
            .optional(|input| Box::new((input.number(), Handover::new(input.bytes(), Vec::new()))));
        session
    }
}

/// Returns `true` if a cursor holds no messages and has none in flight.
fn is_idle(cursor: &SessionCursor) -> bool {
    cursor.pending.is_empty()
        && cursor.waiting.is_none()
        && cursor.inflight.is_empty()
        && cursor.persisted.as_ref().is_none_or(|stored| stored.pending.is_empty())
}

/// Encodes a session. The patterns name every field, so that a new one cannot be forgotten.
struct Writer(Vec<u8>);

impl Writer {
    fn number(&mut self, number: impl Into<u64>) {
        put_varint(&mut self.0, number.into());
    }

    fn length(&mut self, length: usize) {
        self.number(length as u64);
    }

    fn slice(&mut self, bytes: &[u8]) {
        self.length(bytes.len());
        self.0.extend_from_slice(bytes);
    }

    fn flags(&mut self, flags: &[bool]) {
        self.number(flags.iter().rev().fold(0, |bits, flag| bits << 1 | u64::from(*flag)));
    }

    fn optional<T>(&mut self, value: Option<T>, put: impl FnOnce(&mut Self, T)) {
        self.flags(&[value.is_some()]);
        if let Some(value) = value {
            put(self, value);
        }
    }

    fn ranges(&mut self, ranges: &[Range<u64>]) {
        self.length(ranges.len());
        for range in ranges {
            self.number(range.start);
            self.number(range.end);
        }
    }

    /// Encodes an offline session. `handover` is the policy epoch and the state of its handover,
    /// which the caller has taken out of it.
    fn session(
        &mut self,
        session: &Session,
        summary: SessionSummary,
        handover: Option<(u64, Bytes)>,
    ) {
        let Session {
            name,
            user,
            expiry,
            attached,
            window,
            outstanding,
            subscriptions,
            cursors,
            round_robin,
            expires_ms,
            persisted,
            deleted,
            owner: _,
            claim: _,
            waiting: _,
            handover: _,
            will: _,
        } = session;

        self.slice(name);
        self.length(summary.attachments);
        self.length(summary.buffered);
        self.flags(&[summary.has_cursors, summary.needs_expiry]);

        self.length(cursors.len());
        for (log, cursor) in cursors.iter() {
            self.cursor(*log, cursor);
        }
        self.length(subscriptions.len());
        for (number, subscription) in subscriptions.iter() {
            self.number(*number);
            self.subscription(subscription);
        }

        self.flags(&[*attached, *persisted, *deleted]);
        self.optional(user.as_deref().map(str::as_bytes), Self::slice);
        let interval_ms = match expiry {
            Expiry::After(ms) => Some(*ms),
            Expiry::Never => None,
        };
        self.optional(interval_ms, Self::number);
        self.number(expires_ms.map_or(0, NonZero::get).cast_unsigned());
        for number in [window, outstanding, round_robin] {
            self.number(*number);
        }
        self.optional(handover, |out, (epoch, state)| {
            out.number(epoch);
            out.slice(&state);
        });
    }

    /// Encodes an idle cursor, in which the omitted fields are empty. See [`is_idle`].
    fn cursor(&mut self, log: LogId, cursor: &SessionCursor) {
        let SessionCursor {
            next,
            caught_up,
            is_sparse,
            persisted,
            flush,
            done,
            returned,
            senders,
            flushing,
            pending: _,
            pending_bytes: _,
            inflight: _,
            waiting: _,
        } = cursor;

        self.number(log.0);
        self.flags(&[*caught_up, *is_sparse]);
        self.number(*next);
        self.number(*flush);
        self.number(*flushing);

        self.optional(persisted.as_ref(), |out, stored| {
            out.number(stored.floor);
            out.ranges(&stored.acked);
        });
        self.ranges(done);
        self.length(returned.len());
        for offset in returned {
            self.number(*offset);
        }
        self.length(senders.len());
        for worker in senders {
            self.number(*worker);
        }
    }

    fn subscription(&mut self, subscription: &StoredSubscription) {
        let StoredSubscription {
            exchange,
            filter,
            group,
            options_blob,
            no_local,
            exclusive,
            since,
        } = subscription;

        // A `Queue` group has no name. The third flag below distinguishes it from no group.
        let (name, is_share) = match group {
            Some(SubscriptionGroup::Named(name)) => (Some(&name[..]), false),
            Some(SubscriptionGroup::Share(name)) => (Some(&name[..]), true),
            Some(SubscriptionGroup::Queue) | None => (None, false),
        };

        self.flags(&[*no_local, *exclusive, group.is_some(), is_share]);
        self.optional(name, Self::slice);
        self.optional(exchange.name().map(str::as_bytes), Self::slice);
        self.slice(&filter.to_bytes());
        self.slice(options_blob);
        self.length(since.len());
        for (log, offset) in since {
            self.number(log.0);
            self.number(*offset);
        }
    }
}

/// Decodes what a [`Writer`] of this process has encoded.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn number(&mut self) -> u64 {
        take_varint(&mut self.0)
    }

    /// Reads a number that was written from a type other than `u64`.
    fn number_as<T: TryFrom<u64> + Default>(&mut self) -> T {
        T::try_from(self.number()).unwrap_or_default()
    }

    fn slice(&mut self) -> &'a [u8] {
        let length = self.number_as();
        let (bytes, rest) = self.0.split_at(length);
        self.0 = rest;
        bytes
    }

    fn bytes(&mut self) -> Bytes {
        Bytes::copy_from_slice(self.slice())
    }

    fn text(&mut self) -> &'a str {
        std::str::from_utf8(self.slice()).expect("the bytes came from a string")
    }

    fn flags<const N: usize>(&mut self) -> [bool; N] {
        let bits = self.number();
        std::array::from_fn(|bit| bits >> bit & 1 == 1)
    }

    fn optional<T>(&mut self, read: impl FnOnce(&mut Self) -> T) -> Option<T> {
        (self.number() == 1).then(|| read(self))
    }

    fn list<T, C: FromIterator<T>>(&mut self, read: impl Fn(&mut Self) -> T) -> C {
        (0..self.number()).map(|_| read(self)).collect()
    }

    fn ranges(&mut self) -> Vec<Range<u64>> {
        self.list(|input| input.number()..input.number())
    }

    /// Reads the name and the summary.
    fn header(&mut self) -> (&'a [u8], SessionSummary) {
        let name = self.slice();
        let attachments = self.number_as();
        let buffered = self.number_as();
        let [has_cursors, needs_expiry] = self.flags();
        (name, SessionSummary { attachments, buffered, has_cursors, needs_expiry })
    }

    fn cursor(&mut self) -> (LogId, SessionCursor) {
        let log = LogId(self.number());
        let [caught_up, is_sparse] = self.flags();
        let cursor = SessionCursor {
            caught_up,
            is_sparse,
            next: self.number(),
            flush: self.number(),
            flushing: self.number_as(),
            persisted: self.optional(|input| CursorState {
                floor: input.number(),
                acked: input.ranges(),
                pending: Vec::new(),
            }),
            done: self.ranges(),
            returned: self.list(Self::number),
            senders: self.list(Self::number_as::<u16>),
            ..SessionCursor::default()
        };
        (log, cursor)
    }

    fn subscription(&mut self) -> StoredSubscription {
        let [no_local, exclusive, has_group, is_share] = self.flags();
        let named = if is_share { SubscriptionGroup::Share } else { SubscriptionGroup::Named };
        let group = self.optional(Self::bytes).map_or(SubscriptionGroup::Queue, named);
        StoredSubscription {
            no_local,
            exclusive,
            group: has_group.then_some(group),
            exchange: self.optional(Self::text).map_or(Exchange::SHARED, Exchange::named),
            filter: Filter::from_bytes(&self.bytes()).expect("the bytes came from a filter"),
            options_blob: self.bytes(),
            since: self.list(|input| (LogId(input.number()), input.number())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn subscription(filter: &'static str, group: Option<SubscriptionGroup>) -> StoredSubscription {
        StoredSubscription {
            exchange: if group.is_some() { Exchange::named("plant") } else { Exchange::SHARED },
            filter: Filter::mqtt(&Bytes::from(filter)).unwrap(),
            no_local: group.is_none(),
            exclusive: group == Some(SubscriptionGroup::Queue),
            group,
            options_blob: Bytes::from("options"),
            since: vec![(LogId(7), 300)],
        }
    }

    #[test]
    fn packed_session_round_trips() {
        let mut session = Session::new(Box::from(&b"device"[..]), Expiry::After(60_000));
        session.user = Some("alice".into());
        session.window = 20;
        session.round_robin = 8;
        session.start_expiry(1_000, None);
        session.handover = Some(Box::new((3, Handover::new(Bytes::from("state"), Vec::new()))));
        let name = || Bytes::from("workers");
        let groups = [SubscriptionGroup::Named(name()), SubscriptionGroup::Share(name())];
        for (number, group) in (1..).zip(groups.into_iter().chain([SubscriptionGroup::Queue])) {
            session.subscriptions.insert(number, subscription("+/temp", Some(group)));
        }
        session.subscriptions.insert(9, subscription("site/#", None));
        let stored = CursorState { floor: 200, acked: vec![202..204, 208..209], pending: vec![] };
        let mut cursor = SessionCursor::restored(&stored);
        cursor.persisted = Some(stored);
        cursor.flush = 5;
        cursor.flushing = 1;
        cursor.returned = [200, 201].into();
        cursor.senders = vec![2];
        session.cursors.insert(LogId(7), cursor);
        session.cursors.insert(LogId(8), SessionCursor::at(u64::MAX));
        let expected = format!("{session:?}");
        let summary = SessionSummary::of(&session);
        let packed = PackedSession::take(&mut session).unwrap();
        assert_eq!(format!("{:?}", packed.unpack()), expected);
        assert_eq!((packed.name(), packed.summary()), (&b"device"[..], summary));
        assert_eq!(packed.cursors().map(|(log, _)| log.0).collect::<Vec<_>>(), [7, 8]);
    }

    #[test]
    fn session_with_deliveries_in_flight_is_not_packed() {
        let mut session = Session::new(Box::default(), Expiry::Never);
        session.cursors.get_or_insert_with(LogId(1), || SessionCursor::at(1)).inflight.insert(0);
        assert!(PackedSession::take(&mut session).is_none());
    }
}
