//! The confirmations of subscriptions and bindings that wait until the relays for them have started.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use broker_api::ConnId;
use storage::LogId;

use crate::context::sink::ReplyTo;

/// The time after which a client is told that the outcome of its request is unknown.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// Maximum memory of all waiting connections in bytes. Further confirmations fail at once.
const BYTES_MAX: usize = 16 << 20;
/// The estimated memory of a waiting connection, and of each of its confirmations.
const ENTRY_BYTES: usize = 256;

/// A relay that a connection waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct AwaitedRelay {
    pub(crate) log: LogId,
    /// The number of a drain, or `None` if only the start of the relay must be durable.
    pub(crate) drain: Option<u64>,
    /// The offset of the relay log below which the partition must have the records.
    pub(crate) forwarded: u64,
}

#[derive(Debug)]
struct Waiter<T> {
    logs: Vec<AwaitedRelay>,
    confirmations: Vec<(ReplyTo, T)>,
    deadline: Instant,
    /// A log was left out for lack of memory, so nothing can be confirmed.
    is_incomplete: bool,
}

impl<T> Waiter<T> {
    fn memory(&self) -> usize {
        (1 + self.confirmations.len()) * ENTRY_BYTES + size_of_val(&self.logs[..])
    }
}

/// The result of an attempt to hold a confirmation.
#[derive(Debug)]
pub(crate) enum Confirmation<T> {
    Due(T),
    Held,
    Failed,
}

/// The connections that wait for relays. `T` continues a request after the wait.
#[derive(Debug, smart_default::SmartDefault)]
pub(crate) struct Confirmations<T> {
    waiters: BTreeMap<ConnId, Waiter<T>>,
    bytes: usize,
}

impl<T> Confirmations<T> {
    /// Estimates the memory in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.bytes
    }

    pub(crate) fn is_waiting(&self, conn: ConnId) -> bool {
        self.waiters.contains_key(&conn)
    }

    /// Makes the next confirmations of a connection wait for the relays of these logs.
    pub(crate) fn wait_for(&mut self, now: Instant, conn: ConnId, logs: Vec<AwaitedRelay>) {
        let waiter = self.waiters.entry(conn).or_insert_with(|| {
            self.bytes += ENTRY_BYTES;
            Waiter {
                logs: Vec::new(),
                confirmations: Vec::new(),
                deadline: now + WAIT_MAX,
                is_incomplete: false,
            }
        });

        let before = waiter.memory();
        if self.bytes + size_of_val(&logs[..]) > BYTES_MAX {
            // There is no memory to track these relays, so the confirmations fail at the deadline.
            waiter.is_incomplete = true;
        } else {
            waiter.logs.extend(logs);
            waiter.logs.sort_unstable();
            waiter.logs.dedup();
        }
        self.bytes += waiter.memory() - before;
    }

    /// Holds a confirmation if its connection waits.
    pub(crate) fn hold(&mut self, reply_to: ReplyTo, confirmation: T) -> Confirmation<T> {
        let Some(waiter) = self.waiters.get_mut(&reply_to.conn) else {
            return Confirmation::Due(confirmation);
        };
        if waiter.is_incomplete || self.bytes > BYTES_MAX {
            return Confirmation::Failed;
        }
        waiter.confirmations.push((reply_to, confirmation));
        self.bytes += ENTRY_BYTES;
        Confirmation::Held
    }

    /// Takes the confirmations that wait no longer. Those that have failed come without a `T`.
    pub(crate) fn take_due(
        &mut self,
        now: Instant,
        is_awaited: impl Fn(AwaitedRelay) -> bool,
    ) -> Vec<(ReplyTo, Option<T>)> {
        let mut due = Vec::new();
        self.waiters.retain(|_, waiter| {
            debug_assert!(self.bytes >= waiter.memory(), "the total includes every waiter");
            self.bytes -= waiter.memory();
            // Drop the relays that are ready. Stop at the first that is still awaited, because one
            // is enough to keep the connection waiting.
            while waiter.logs.pop_if(|relay| !is_awaited(*relay)).is_some() {}

            let is_started = waiter.logs.is_empty() && !waiter.is_incomplete;
            if !is_started && now < waiter.deadline {
                self.bytes += waiter.memory();
                return true;
            }

            let confirmations = waiter.confirmations.drain(..);
            due.extend(confirmations.map(|(to, next)| (to, is_started.then_some(next))));
            false
        });
        due
    }

    pub(crate) fn remove_connection(&mut self, conn: ConnId) {
        self.bytes -= self.waiters.remove(&conn).map_or(0, |waiter| waiter.memory());
    }
}
