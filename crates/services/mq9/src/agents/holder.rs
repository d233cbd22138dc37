//! The worker that has the current message of a task, and the moment at which it loses the task
//! (ADR 140). This module only decides; the execution acts.

use std::time::Duration;

use service::Caller;

use super::environment::millis;
use crate::mailbox::{Outcome, Reader};

/// The time for which a task waits for a worker whose connection has closed, in milliseconds.
const RECONNECT_MS: i64 = 3_000;
/// The same time after a restart or a failover, when the workers must first find a server.
const RECOVERY_MS: i64 = 10_000;

/// The reason why a task returns to its mailbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Release {
    /// The worker has disconnected or its lease has ended. Only this counts against the limit.
    Lost,
    /// The delivery has ended for a reason that the task has not caused, such as a deployment.
    Returned,
    /// The worker has asked for another delivery after this time.
    Retry(Duration),
}

#[derive(Debug)]
struct Worker {
    caller: Caller,
    group: Option<String>,
    lease: Option<Duration>,
}

/// The knowledge about the worker of one message. All times are Unix times in milliseconds.
#[derive(Debug, Default)]
pub(super) struct Holder {
    worker: Option<Worker>,
    /// The time of the worker's last fetch, reply or extension.
    seen_ms: i64,
    /// `true` if the worker has claimed the task, and therefore sends heartbeats.
    pub(super) is_claimed: bool,
    /// The time at which the task is released, unless its worker is heard from.
    pub(super) release: Option<(i64, Release)>,
}

impl Holder {
    /// Returns the holder of a task that was claimed before a restart.
    pub(super) fn recovered(now: i64) -> Self {
        let release = Some((now + RECOVERY_MS, Release::Returned));
        Self { worker: None, seen_ms: now, is_claimed: true, release }
    }

    pub(super) fn has_worker(&self) -> bool {
        self.worker.is_some() || self.is_claimed
    }

    /// Records a fetch. Returns `false` if the reader must not get the message, because another
    /// worker knows its reply token.
    /// If that worker seems lost, it also sets `self.release`, so that the task is taken from it.
    pub(super) fn on_fetched(&mut self, reader: Reader<'_>, now: i64) -> bool {
        let Reader { caller, group, lease, .. } = reader;
        let worker_group = self.worker.as_ref().and_then(|worker| worker.group.as_deref());
        // Until a group has fetched the task or a worker has claimed it, the last reader has it.
        if worker_group.is_none() && !self.is_claimed {
            let group = group.map(str::to_owned);
            self.worker = Some(Worker { caller: caller.clone(), group, lease });
            self.seen_ms = now;
            return true;
        }

        // A reader outside the worker's group does not compete for the task. Neither does the
        // worker itself, which gets the same message again if it fetches without a lease.
        let is_other_group = group.is_none() || (worker_group.is_some() && worker_group != group);
        let is_repeated_read = lease.is_none() && self.is_client(caller);
        if is_other_group || is_repeated_read {
            return true;
        }

        // The group is redelivering the message, which suggests that the worker is lost. But a
        // failover can also end the lease of a live worker. A worker that has claimed the task
        // sends heartbeats, so it counts as lost only if those have stopped too.
        let silence_ms = lease.map_or(RECONNECT_MS, |lease| millis(lease) / 2);
        if !self.is_claimed {
            self.release = Some((now, Release::Lost));
        } else if now - self.seen_ms >= silence_ms {
            self.release.get_or_insert((now, Release::Lost));
        }
        false
    }

    /// Records a sign of life, which can come from a new connection of the worker.
    pub(super) fn on_heard(&mut self, caller: &Caller, now: i64) {
        let unknown = || Worker { caller: caller.clone(), group: None, lease: None };
        let worker = self.worker.get_or_insert_with(unknown);
        if self.is_claimed || worker.caller.is_connected() == Some(false) {
            worker.caller = caller.clone();
        }
        self.seen_ms = now;
        self.release = None;
    }

    /// Records the acknowledgement of a leased message.
    pub(super) fn on_settled(&mut self, reader: Reader<'_>, outcome: Outcome, now: i64) {
        let worker = self.worker.as_mut().filter(|own| own.group.as_deref() == reader.group);
        let Some(worker) = worker else { return };
        match outcome {
            Outcome::InProgress => self.on_heard(reader.caller, now),
            Outcome::Retry(_) if self.is_claimed => {}
            Outcome::Retry(_) => *self = Self::default(),
            // The worker has taken the responsibility, and can answer from any connection.
            Outcome::Processed | Outcome::Reject => {
                worker.lease = None;
                self.release = None;
            }
        }
    }

    /// Returns the client whose disconnection releases the task. A fetch without a lease does not
    /// count, because a script can use one connection for each request.
    pub(super) fn watched(&self) -> Option<&Caller> {
        if self.release.is_some() {
            return None;
        }
        let worker = self.worker.as_ref()?;
        (self.is_claimed || worker.lease.is_some()).then_some(&worker.caller)
    }

    /// Schedules the release if the worker's connection has closed.
    pub(super) fn check_connection(&mut self, now: i64) {
        if self.watched().is_some_and(|caller| caller.is_connected() == Some(false)) {
            self.release = Some((now + RECONNECT_MS, Release::Lost));
        }
    }

    fn is_client(&self, caller: &Caller) -> bool {
        self.worker.as_ref().is_some_and(|worker| worker.caller.is_same_client(caller))
    }

    /// Returns `true` if this client has a lease or a claim that has not ended.
    pub(super) fn is_leased_by(&self, caller: &Caller, now: i64) -> bool {
        self.is_client(caller) && self.watched().is_some() && self.is_present(0, now)
    }

    /// Returns `true` for a worker without a lasting connection, such as an MCP client.
    pub(super) fn has_no_connection(&self) -> bool {
        self.worker.as_ref().is_some_and(|worker| worker.caller.is_connected().is_none())
    }

    /// Returns `true` if the worker can still be working, given the last sign of life of its agent.
    pub(super) fn is_present(&self, agent_seen_ms: i64, now: i64) -> bool {
        let Some(Worker { caller, lease, .. }) = &self.worker else { return false };
        let lease_end = |lease| self.seen_ms.max(agent_seen_ms).saturating_add(millis(lease));
        // An HTTP client has no lasting connection, so only a lease shows that it is working.
        caller.is_connected().unwrap_or(lease.is_some())
            && lease.is_none_or(|lease| lease_end(lease) > now)
    }
}
