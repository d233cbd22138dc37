//! Keeps each publisher's messages in publish order on the way to subscribers (ADR 42).
//!
//! A stored message is delivered when its write commits, and writes commit in order. A message that
//! does not wait for a write would overtake them, so it is held while its publisher has writes in
//! flight:
//!
//! ```text
//! published   write 1   held 2   held 3   write 4   held 5
//! delivered   1 on its commit | 2, 3 and 4 on the commit of 4 | 5 when no write is left
//! ```
//!
//! Each worker tracks its own connections without a lock. A publisher without writes in flight has
//! no entry.

use std::collections::VecDeque;

use broker_api::{ConnId, PublishStage};
use hashbrown::HashMap;
use storage::LogId;

use crate::context::sink::ReplyTo;

/// Something that waits until all messages of a publisher were delivered or have failed.
#[derive(Debug)]
pub(crate) enum Successor {
    /// The next connection of the session with this name.
    Session(Box<[u8]>),
    /// A `ShardRequest::AwaitPublishes`.
    Stage(ReplyTo, Box<PublishStage>),
}

/// Identifies a write in flight. It returns to the publisher's worker after the delivery.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WriteTicket {
    pub(crate) conn: ConnId,
    /// The write completes on the same worker as those of the default stream.
    is_ordered: bool,
    /// The size of the held messages that are delivered with the write.
    bytes: usize,
}

/// The publishers of one worker that have writes in flight or held messages.
#[derive(Debug, smart_default::SmartDefault)]
pub(crate) struct PublishOrder<T> {
    publishers: HashMap<ConnId, Publisher<T>>,
    bytes: usize,
    /// Writes of other workers' publishers that this worker has delivered and not yet reported.
    pub(crate) unreported: Vec<WriteTicket>,
}

impl<T> PublishOrder<T> {
    /// Returns the size of the held messages in bytes, including those attached to a write.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns `true` if a message that is delivered now would overtake an earlier one.
    pub(crate) fn must_hold(&self, conn: ConnId) -> bool {
        let is_behind =
            |publisher: &Publisher<T>| publisher.ordered_writes > 0 || !publisher.held.is_empty();
        self.publishers.get(&conn).is_some_and(is_behind)
    }

    /// Returns `true` if messages of the publisher are held and not attached to a write.
    pub(crate) fn has_held(&self, conn: ConnId) -> bool {
        self.bytes > 0
            && self.publishers.get(&conn).is_some_and(|publisher| !publisher.held.is_empty())
    }

    /// Returns `true` if a message of the publisher has not been delivered yet.
    pub(crate) fn is_pending(&self, conn: ConnId) -> bool {
        self.publishers.contains_key(&conn)
    }

    /// Returns the number of the publisher's writes in flight and held messages.
    pub(crate) fn undelivered(&self, conn: ConnId) -> usize {
        self.publishers
            .get(&conn)
            .map_or(0, |publisher| publisher.writes as usize + publisher.held.len())
    }

    /// Holds a message of `bytes` bytes behind the publisher's earlier ones.
    pub(crate) fn hold(&mut self, conn: ConnId, message: T, bytes: usize) {
        self.bytes += bytes;
        self.publishers.entry(conn).or_default().held.push_back((message, bytes));
    }

    /// Registers a write. If it `is_ordered`, the held messages are returned, and the caller must
    /// have them delivered just before the write's own message.
    pub(crate) fn begin_write(&mut self, conn: ConnId, is_ordered: bool) -> (WriteTicket, Vec<T>) {
        let publisher = self.publishers.entry(conn).or_default();
        publisher.writes += 1;
        let mut ticket = WriteTicket { conn, is_ordered, bytes: 0 };
        if !is_ordered {
            return (ticket, Vec::new());
        }
        publisher.ordered_writes += 1;
        ticket.bytes = publisher.held.iter().map(|(_, bytes)| bytes).sum();
        (ticket, publisher.held.drain(..).map(|(message, _)| message).collect())
    }

    /// Notes the log of the ordered write that begins next. Returns that of the publisher's last
    /// one, if it is another log and the write can still be in flight.
    pub(crate) fn switch_ordered_log(&mut self, conn: ConnId, log: LogId) -> Option<LogId> {
        let publisher = self.publishers.entry(conn).or_default();
        let previous = publisher.ordered_log.replace(log)?;
        (previous != log && publisher.ordered_writes > 0).then_some(previous)
    }

    /// Records that the message of a write was delivered, or that the write has failed.
    pub(crate) fn end_write(&mut self, ticket: WriteTicket) {
        let Some(publisher) = self.publishers.get_mut(&ticket.conn) else {
            debug_assert!(false, "a publisher keeps its entry while it has a write in flight");
            return;
        };
        debug_assert!(publisher.writes > 0, "each ticket ends once");

        self.bytes -= ticket.bytes;
        publisher.writes -= 1;
        if ticket.is_ordered {
            publisher.ordered_writes -= 1;
        }
    }

    /// Takes the publisher's oldest held message, unless it still follows a write.
    pub(crate) fn take_ready(&mut self, conn: ConnId) -> Option<T> {
        let publisher =
            self.publishers.get_mut(&conn).filter(|publisher| publisher.ordered_writes == 0)?;
        let (message, bytes) = publisher.held.pop_front()?;
        self.bytes -= bytes;
        Some(message)
    }

    /// Records that a successor waits for this publisher's messages.
    pub(crate) fn add_successor(&mut self, conn: ConnId, successor: Successor) {
        self.publishers.entry(conn).or_default().successors.push(successor);
    }

    /// Removes a publisher whose messages were all delivered, and returns its successors.
    pub(crate) fn remove_if_done(&mut self, conn: ConnId) -> Vec<Successor> {
        if self
            .publishers
            .get(&conn)
            .is_some_and(|publisher| publisher.writes > 0 || !publisher.held.is_empty())
        {
            return Vec::new();
        }
        self.publishers.remove(&conn).map(|publisher| publisher.successors).unwrap_or_default()
    }
}

#[derive(Debug, smart_default::SmartDefault)]
struct Publisher<T> {
    writes: u32,
    ordered_writes: u32,
    /// The log of the last ordered write. It is noted only if the tenant has bucket streams.
    ordered_log: Option<LogId>,
    /// The messages since the last ordered write, each with its size in bytes.
    held: VecDeque<(T, usize)>,
    successors: Vec<Successor>,
}
