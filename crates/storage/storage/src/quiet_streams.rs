//! Selects the bucket streams whose traffic is not worth an upload.
//!
//! A fixed rate of each shard needs no upload. It goes to the streams that had the least traffic
//! in the previous second. A new stream counts as quiet until it has used that rate alone.

use std::time::{Duration, Instant};

use hashbrown::HashMap;

const WINDOW: Duration = Duration::from_secs(1);

/// Identifies a bucket stream on a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamKey {
    /// The number of its tenant.
    pub tenant: u32,
    /// A number that is unique in that tenant.
    pub stream: u64,
}

#[derive(Debug, Default)]
struct Traffic {
    /// The bytes in the current window.
    bytes: u64,
    /// `true` if quieter streams have used up the rate of the previous window.
    is_busy: bool,
}

/// The recent traffic of the bucket streams of a shard.
#[derive(Debug)]
pub struct QuietStreams {
    bytes_per_window: u64,
    window_end: Option<Instant>,
    /// The streams that were written in this window or the previous one.
    streams: HashMap<StreamKey, Traffic>,
    /// The bytes that were admitted in the current window.
    admitted_bytes: u64,
}

impl QuietStreams {
    /// Creates a selection in which the quietest streams share `bytes_per_second`.
    pub fn new(bytes_per_second: u64) -> Self {
        let streams = HashMap::new();
        Self { bytes_per_window: bytes_per_second, window_end: None, streams, admitted_bytes: 0 }
    }

    /// Counts a payload, and returns `true` if it should not be uploaded.
    pub fn admit(&mut self, stream: StreamKey, bytes: u64, now: Instant) -> bool {
        if self.window_end.is_none_or(|end| now >= end) {
            self.start_window(now);
        }

        let traffic = self.streams.entry(stream).or_default();
        traffic.bytes += bytes;
        // The total has a margin, so that a new busy stream does not displace the quiet ones.
        let is_quiet = !traffic.is_busy
            && traffic.bytes <= self.bytes_per_window
            && self.admitted_bytes + bytes <= 2 * self.bytes_per_window;
        if is_quiet {
            self.admitted_bytes += bytes;
        }
        is_quiet
    }

    fn start_window(&mut self, now: Instant) {
        let was_idle = self.window_end.is_none_or(|end| now >= end + WINDOW);
        self.streams.retain(|_, traffic| traffic.bytes > 0 && !was_idle);
        self.window_end = Some(now + WINDOW);
        self.admitted_bytes = 0;

        let mut quietest_first: Vec<_> = self.streams.iter_mut().collect();
        quietest_first.sort_unstable_by_key(|(stream, traffic)| (traffic.bytes, **stream));
        let mut total = 0;
        for (_, traffic) in quietest_first {
            total += std::mem::take(&mut traffic.bytes);
            traffic.is_busy = total > self.bytes_per_window;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes to streams at their rates in steps of 100 ms, and returns the admitted bytes of each.
    fn admitted(quiet: &mut QuietStreams, now: &mut Instant, rates: &[u64]) -> Vec<u64> {
        let mut admitted = vec![0; rates.len()];
        for _ in 0..10 {
            for (stream, rate) in (0..).zip(rates) {
                if quiet.admit(StreamKey { tenant: 0, stream }, rate / 10, *now) {
                    admitted[stream as usize] += rate / 10;
                }
            }
            *now += WINDOW / 10;
        }
        admitted
    }

    #[test]
    fn the_quietest_streams_get_the_rate() {
        let mut quiet = QuietStreams::new(500);
        let mut now = Instant::now();
        let rates = [10_000, 400, 100, 300];

        admitted(&mut quiet, &mut now, &rates);
        assert_eq!(admitted(&mut quiet, &mut now, &rates), [0, 0, 100, 300]);
    }

    #[test]
    fn a_new_busy_stream_does_not_displace_a_quiet_one() {
        let mut quiet = QuietStreams::new(500);

        assert_eq!(admitted(&mut quiet, &mut Instant::now(), &[1_000, 400]), [500, 400]);
    }

    #[test]
    fn a_stream_is_quiet_again_after_a_quiet_second() {
        let mut quiet = QuietStreams::new(500);
        let mut now = Instant::now();

        admitted(&mut quiet, &mut now, &[10_000]);
        assert_eq!(admitted(&mut quiet, &mut now, &[100]), [0]);
        assert_eq!(admitted(&mut quiet, &mut now, &[100]), [100]);
    }
}
