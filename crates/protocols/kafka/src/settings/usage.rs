//! How much of its byte rates each client id has used, over all its connections.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;

/// The time for which an unused rate can be saved up, and the longest pause.
const BURST: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(25);
/// Maximum number of client ids whose usage is kept, and the bytes that tell them apart.
const CLIENTS_MAX: usize = 10_000;
const NAME_BYTES_MAX: usize = 256;
/// The estimated memory of one client id.
const CLIENT_BYTES: usize = NAME_BYTES_MAX + 160;

/// The time at which the bytes so far are within a rate.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RateUsage(Option<Instant>);

impl RateUsage {
    /// Counts bytes against a rate in bytes per second, and returns the time to wait.
    pub(crate) fn charge(&mut self, now: Instant, bytes: u64, rate: u64) -> Duration {
        let cost = Duration::from_micros(bytes.saturating_mul(1_000_000) / rate.max(1));
        let earliest = now.checked_sub(BURST).unwrap_or(now);
        let from = self.0.map_or(earliest, |at| at.max(earliest));
        let until = (from + cost.min(BURST + PAUSE_MAX)).min(now + PAUSE_MAX);
        self.0 = Some(until);
        until.saturating_duration_since(now)
    }
}

/// The usage of the client ids that have a rate, in the order of the rates' keys.
#[derive(Debug, Default)]
pub(super) struct ClientUsage {
    /// The client ids that were charged in the current period, and those of the period before.
    current: BTreeMap<Bytes, [RateUsage; 2]>,
    previous: BTreeMap<Bytes, [RateUsage; 2]>,
    period_end: Option<Instant>,
}

impl ClientUsage {
    /// Returns the usage of a client id, or `None` if there is no room for another one.
    pub(super) fn of(
        &mut self,
        now: Instant,
        name: &[u8],
        available_bytes: usize,
    ) -> Option<&mut [RateUsage; 2]> {
        // Start a new period. This forgets the client ids that are still in `previous`: they were
        // idle for a whole period, so their traffic no longer counts against their quotas.
        if self.period_end.is_none_or(|end| end <= now) {
            self.previous = std::mem::take(&mut self.current);
            self.period_end = Some(now + PAUSE_MAX + BURST);
        }

        let name = &name[..name.len().min(NAME_BYTES_MAX)];
        if !self.current.contains_key(name) {
            let has_room = self.len() < CLIENTS_MAX && available_bytes >= CLIENT_BYTES;
            let usage = match self.previous.remove(name) {
                Some(usage) => usage,
                None if has_room => Default::default(),
                None => return None,
            };
            self.current.insert(Bytes::copy_from_slice(name), usage);
        }
        self.current.get_mut(name)
    }

    fn len(&self) -> usize {
        self.current.len() + self.previous.len()
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.len() * CLIENT_BYTES
    }
}
