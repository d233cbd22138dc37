//! The progress of the relay logs, for the publish path. It holds replies until their records are
//! forwarded, and rejects publishes to a log that cannot take more.
//!
//! This state is outside the broker lock. No lock is taken while its own is held.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use broker_api::{Published, RequestError};
use hashbrown::HashMap;
use storage::LogId;

use crate::context::sink::ReplyTo;

/// The size of the records in one relay log that are not forwarded, at which it takes no more.
const BACKLOG_BYTES_MAX: u64 = 256 << 20;
/// Maximum number of replies that wait. Further ones are sent after the first commit.
const HELD_MAX: usize = 1 << 17;
/// The number of sweeps without an acknowledgement after which replies stop waiting.
const STALLED_SWEEPS: u8 = 5;
/// The number of replies for which an empty queue keeps its capacity.
const IDLE_CAPACITY: usize = 64;

/// The reply to a publish whose record is in a relay log.
#[derive(Debug)]
pub(crate) struct HeldReply {
    /// The offset of the record in the relay log.
    pub(crate) offset: u64,
    pub(crate) reply_to: ReplyTo,
    pub(crate) published: Published,
}

#[derive(Debug, Default)]
struct LogProgress {
    /// The partition has the records below this offset.
    forwarded: u64,
    /// The partition is reachable and stores the records that it gets.
    is_flowing: bool,
    stalled_sweeps: u8,
    rejection: Option<RequestError>,
    held: VecDeque<HeldReply>,
}

/// The progress of all relay logs of a tenant.
#[derive(Debug, smart_default::SmartDefault)]
pub(crate) struct ForwardProgress {
    logs: Mutex<HashMap<LogId, LogProgress>>,
    held: AtomicUsize,
    /// The number of logs with a rejection.
    rejecting: AtomicUsize,
    #[default(BACKLOG_BYTES_MAX.into())]
    pub(crate) backlog_bytes_max: AtomicU64,
}

impl ForwardProgress {
    /// Keeps a reply until its record is forwarded. Returns `false` if it must be sent now.
    pub(crate) fn hold(&self, log: LogId, reply: HeldReply) -> bool {
        let mut logs = self.lock();
        let Some(progress) = logs.get_mut(&log) else { return false };
        let is_held = progress.is_flowing
            && reply.offset >= progress.forwarded
            && self.held.load(Ordering::Relaxed) < HELD_MAX;
        if is_held {
            progress.held.push_back(reply);
            self.held.fetch_add(1, Ordering::Relaxed);
        }
        is_held
    }

    /// Records the state of a log's forwarding, and returns the replies that wait no longer.
    pub(crate) fn update(&self, log: LogId, forwarded: u64, is_flowing: bool) -> Vec<HeldReply> {
        let mut logs = self.lock();
        let progress = logs.entry(log).or_default();
        progress.forwarded = forwarded;
        progress.is_flowing = is_flowing;
        progress.stalled_sweeps = 0;
        self.release(progress)
    }

    /// Counts a sweep, and returns the replies that have waited too long.
    pub(crate) fn sweep(&self, log: LogId) -> Vec<HeldReply> {
        let mut logs = self.lock();
        let Some(progress) = logs.get_mut(&log).filter(|progress| !progress.held.is_empty()) else {
            return Vec::new();
        };
        progress.stalled_sweeps += 1;
        progress.is_flowing = progress.stalled_sweeps < STALLED_SWEEPS;
        self.release(progress)
    }

    /// Forgets a deleted log, and returns its replies.
    pub(crate) fn remove(&self, log: LogId) -> Vec<HeldReply> {
        self.set_rejection(log, None);
        let progress = self.lock().remove(&log).unwrap_or_default();
        self.release(&mut LogProgress { is_flowing: false, ..progress })
    }

    /// Takes the replies whose records are forwarded, or all replies if forwarding has stopped.
    fn release(&self, progress: &mut LogProgress) -> Vec<HeldReply> {
        let below = if progress.is_flowing { progress.forwarded } else { u64::MAX };
        let next = || progress.held.pop_front_if(|reply| reply.offset < below);
        let released: Vec<_> = std::iter::from_fn(next).collect();
        if progress.held.is_empty() {
            progress.held.shrink_to(IDLE_CAPACITY);
        }

        let held_before = self.held.fetch_sub(released.len(), Ordering::Relaxed);
        debug_assert!(held_before >= released.len(), "every held reply is counted");
        released
    }

    /// Sets the error of publishes to a log. Returns `true` if it has changed.
    pub(crate) fn set_rejection(&self, log: LogId, rejection: Option<RequestError>) -> bool {
        let mut logs = self.lock();
        let current = &mut logs.entry(log).or_default().rejection;
        if rejection.is_some() {
            self.rejecting.fetch_add(1, Ordering::Relaxed);
        }
        if current.is_some() {
            self.rejecting.fetch_sub(1, Ordering::Relaxed);
        }

        let has_changed = *current != rejection;
        *current = rejection;
        has_changed
    }

    /// Returns `true` if any log rejects publishes.
    pub(crate) fn has_rejections(&self) -> bool {
        self.rejecting.load(Ordering::Relaxed) > 0
    }

    /// Returns `true` if any log is at the limit of its backlog.
    pub(crate) fn has_backlog(&self) -> bool {
        let is_over =
            |progress: &LogProgress| progress.rejection == Some(RequestError::ResourceExhausted);
        self.has_rejections() && self.lock().values().any(is_over)
    }

    pub(crate) fn rejection(&self, log: LogId) -> Option<RequestError> {
        self.lock().get(&log)?.rejection.clone()
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<LogId, LogProgress>> {
        self.logs.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
