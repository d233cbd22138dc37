//! The samples of one resource.
//!
//! ```text
//! series  [newest sample][difference to the next older sample]...
//! sample  [time in ms][value]...      each number is a zigzag varint
//! ```
//!
//! Counters are stored as totals, so the rate between any two samples is exact, and old samples can
//! simply be left out. A sample that equals the newest one is not stored. When a counter starts again,
//! its older totals are shifted to match, so only their wrapping differences have a meaning.

use std::iter::{from_fn, once};

use model::budget::heap_bytes;
use model::packed::{put_varint, take_varint};

use super::figures::Figure;

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;
/// The time that the history covers.
pub(super) const WINDOW_MS: u64 = 7 * DAY_MS;
/// The number of intervals within which one sample per [`COARSE_INTERVALS`] is kept.
const COARSE_AGE_INTERVALS: u64 = 360;
/// The number of recent intervals of which every sample is kept.
const RECENT_INTERVALS: u64 = 30;
/// The number of intervals for which one older sample is kept.
const COARSE_INTERVALS: u64 = 6;

/// The time in milliseconds on a monotonic clock, followed by the values.
pub(super) type Sample = Vec<u64>;

/// Decides which samples are kept.
#[derive(Clone, Copy, Debug)]
pub(super) struct Retention {
    pub(super) interval_ms: u64,
}

impl Retention {
    /// Returns the time between the kept samples of an age.
    fn step_ms(self, age_ms: u64) -> u64 {
        if age_ms <= RECENT_INTERVALS * self.interval_ms {
            return self.interval_ms;
        }
        if age_ms <= COARSE_AGE_INTERVALS * self.interval_ms {
            return self.coarse_ms();
        }
        let step_ms = match age_ms {
            0..HOUR_MS => MINUTE_MS,
            HOUR_MS..DAY_MS => 10 * MINUTE_MS,
            DAY_MS.. => 2 * HOUR_MS,
        };
        step_ms.max(self.coarse_ms())
    }

    /// Returns the time of the sample that is kept before the one at `time_ms`.
    fn previous_ms(self, now_ms: u64, time_ms: u64) -> u64 {
        let step_ms = self.step_ms(now_ms.saturating_sub(time_ms));
        let is_recent = step_ms == self.interval_ms;
        let step_start_ms = if is_recent { time_ms } else { time_ms - time_ms % step_ms };
        step_start_ms.saturating_sub(self.interval_ms)
    }

    /// Returns the shortest time between two samples that are not recent.
    pub(super) fn coarse_ms(self) -> u64 {
        COARSE_INTERVALS * self.interval_ms
    }

    /// Selects the samples to keep, newest first. The last one can be older than the window, because
    /// the first rate needs it.
    fn thin(self, now_ms: u64, samples: impl Iterator<Item = Sample>) -> Vec<Sample> {
        let mut samples = samples.peekable();
        let mut kept = Vec::<Sample>::new();
        while let Some(sample) = samples.next() {
            let time = sample[0];
            let age = now_ms.saturating_sub(time);
            let step = self.step_ms(age);
            let is_recent = age <= RECENT_INTERVALS * self.interval_ms;
            let is_last_of_step = kept.last().is_none_or(|newer| newer[0] / step != time / step);
            // Without the end of an idle period, the activity after it would be spread over it.
            let ends_gap = samples.peek().is_none_or(|older| time - older[0] > step);

            if is_recent || is_last_of_step || ends_gap {
                kept.push(sample);
                if age > WINDOW_MS {
                    break;
                }
            }
        }
        kept
    }
}

/// The samples of one resource. Each must have the same number of values.
#[derive(Debug)]
pub(super) struct Series {
    encoded: Vec<u8>,
    /// The time of the last measurement. The values were those of the newest sample until then.
    pub(super) seen_ms: u64,
    /// Tells the resource from an earlier one of the same name.
    pub(super) id: u64,
    /// The time up to which the samples have been passed to the storage.
    saved_ms: u64,
}

/// The base of the newest sample, whose values are thus encoded in full.
const NO_NEWER_SAMPLE: &[u64] = &[];

/// Appends the difference of a sample to the next newer one.
fn put(out: &mut Vec<u8>, sample: &[u64], newer: &[u64]) {
    for (index, value) in sample.iter().enumerate() {
        let difference = value.wrapping_sub(newer.get(index).copied().unwrap_or(0)).cast_signed();
        put_varint(out, ((difference << 1) ^ (difference >> 63)).cast_unsigned());
    }
}

/// Takes what [`put`] has written, and turns the newer sample into the older one.
fn take(bytes: &mut &[u8], sample: &mut [u64]) {
    for value in sample {
        let zigzag = take_varint(bytes);
        *value = value.wrapping_add((zigzag >> 1) ^ (zigzag & 1).wrapping_neg());
    }
}

fn at_time(time_ms: u64, sample: &[u64]) -> Sample {
    once(time_ms).chain(sample[1..].iter().copied()).collect()
}

impl Series {
    pub(super) fn new(id: u64, sample: &[u64]) -> Self {
        let mut encoded = Vec::new();
        put(&mut encoded, sample, NO_NEWER_SAMPLE);
        Self { encoded, seen_ms: sample[0], id, saved_ms: 0 }
    }

    /// Returns the estimated memory on the heap, in bytes.
    pub(super) fn heap_bytes(&self) -> usize {
        heap_bytes(self.encoded.capacity())
    }

    /// Returns the stored samples, newest first. Each has `length` numbers.
    fn decode(&self, length: usize) -> impl Iterator<Item = Sample> {
        let mut rest = &self.encoded[..];
        let mut sample = vec![0; length];
        from_fn(move || {
            (!rest.is_empty()).then(|| {
                take(&mut rest, &mut sample);
                sample.clone()
            })
        })
    }

    /// Returns the time of the newest sample.
    fn newest_ms(&self) -> u64 {
        let mut time = [0];
        take(&mut &self.encoded[..], &mut time);
        time[0]
    }

    /// Returns the time of the newest sample that is not after `time_ms`, or else of the oldest one,
    /// and the offset at which its encoding ends.
    fn find(&self, length: usize, time_ms: u64) -> (u64, usize) {
        let mut rest = &self.encoded[..];
        let mut sample = vec![0; length];
        loop {
            take(&mut rest, &mut sample);
            if sample[0] <= time_ms || rest.is_empty() {
                return (sample[0], self.encoded.len() - rest.len());
            }
        }
    }

    /// Returns `true` if the values have never changed.
    pub(super) fn is_constant(&self, length: usize) -> bool {
        // Only the last byte of a varint is below 0x80.
        self.encoded.iter().filter(|byte| **byte < 0x80).nth(length).is_none()
    }

    /// Returns the encoding of all samples, and counts them as saved.
    pub(super) fn save_all(&mut self) -> &[u8] {
        self.saved_ms = self.newest_ms();
        &self.encoded
    }

    /// Returns the encoding of the samples that are not saved yet, and counts them as saved. It ends
    /// with one saved sample, at which [`Self::restore`] joins the parts.
    pub(super) fn save_new(&mut self, length: usize) -> Option<&[u8]> {
        if self.newest_ms() <= self.saved_ms {
            return None;
        }
        let (_, end) = self.find(length, self.saved_ms);
        Some(&self.save_all()[..end])
    }

    /// Creates a series from a saved part, and from the result for the parts before it.
    pub(super) fn restore(id: u64, length: usize, part: Vec<u8>, earlier: Option<Self>) -> Self {
        let mut series = Self { encoded: part, seen_ms: 0, id, saved_ms: 0 };
        series.seen_ms = series.newest_ms();
        series.saved_ms = series.seen_ms;

        if let Some(earlier) = earlier {
            let (oldest_ms, _) = series.find(length, 0);
            let (found_ms, end) = earlier.find(length, oldest_ms);
            // Without a common sample, the earlier parts belong to a former resource of this name.
            if found_ms == oldest_ms {
                series.encoded.extend_from_slice(&earlier.encoded[end..]);
            }
        }
        series
    }

    /// Drops the samples that `retention` does not keep.
    pub(super) fn thin(&mut self, length: usize, retention: Retention) {
        let samples = retention.thin(self.newest_ms(), self.decode(length));
        self.encode(&samples, true, Vec::new());
    }

    /// Adds a measurement, and returns `true` if it differs from the previous one. Without `can_grow`,
    /// the oldest samples make room for it.
    pub(super) fn push(
        &mut self,
        sample: Sample,
        figures: &[Figure],
        retention: Retention,
        can_grow: bool,
    ) -> bool {
        if sample[0] <= self.seen_ms {
            return false;
        }

        let newest = self.shift_counters(&sample, figures);
        let seen_ms = std::mem::replace(&mut self.seen_ms, sample[0]);
        if newest[1..] == sample[1..] {
            return false;
        }

        // The values were unchanged until `seen_ms`, so that idle period gets a final sample.
        if seen_ms > newest[0] {
            self.prepend(at_time(seen_ms, &newest), retention, can_grow);
        }
        self.prepend(sample, retention, can_grow);
        true
    }

    /// Lowers the totals of each counter that has started again to its value in `next`, and returns
    /// the newest sample. The older ones follow it, because they are encoded as differences.
    fn shift_counters(&mut self, next: &[u64], figures: &[Figure]) -> Sample {
        let mut rest = &self.encoded[..];
        let mut newest = vec![0; next.len()];
        take(&mut rest, &mut newest);
        let end = self.encoded.len() - rest.len();

        let mut is_shifted = false;
        for (column, figure) in (1..next.len()).zip(figures) {
            if next[column] < newest[column] && figure.is_rate() {
                newest[column] = next[column];
                is_shifted = true;
            }
        }
        if is_shifted {
            let mut bytes = Vec::new();
            put(&mut bytes, &newest, NO_NEWER_SAMPLE);
            self.encoded.splice(..end, bytes);
        }
        newest
    }

    /// Makes `sample` the newest one, and thins out the older ones if the buffer is full.
    fn prepend(&mut self, sample: Sample, retention: Retention, can_grow: bool) {
        let length = sample.len();
        let capacity = self.encoded.capacity();

        // The sample that was the newest is encoded again, as a difference. The rest stays valid.
        let mut rest = &self.encoded[..];
        let mut newest = vec![0; length];
        let mut bytes = Vec::new();
        take(&mut rest, &mut newest);
        put(&mut bytes, &sample, NO_NEWER_SAMPLE);
        put(&mut bytes, &newest, &sample);
        if bytes.len() + rest.len() <= capacity {
            let replaced = self.encoded.len() - rest.len();
            self.encoded.splice(..replaced, bytes);
            return;
        }

        // The buffer is full, which happens after about ten samples.
        let now_ms = sample[0];
        let samples = retention.thin(now_ms, once(sample).chain(self.decode(length)));
        self.encode(&samples, can_grow, bytes);
    }

    /// Encodes samples, newest first, into a new buffer. Without `can_grow`, it drops the oldest ones
    /// that exceed the capacity. `bytes` is scratch space.
    fn encode(&mut self, samples: &[Sample], can_grow: bool, mut bytes: Vec<u8>) {
        let capacity = self.encoded.capacity();
        let mut newer = NO_NEWER_SAMPLE;
        bytes.clear();
        for sample in samples {
            let end = bytes.len();
            put(&mut bytes, sample, newer);
            let is_newest = end == 0;
            if !can_grow && !is_newest && bytes.len() > capacity {
                bytes.truncate(end);
                break;
            }
            newer = sample;
        }

        let capacity = if can_grow { bytes.len() + bytes.len() / 8 } else { capacity };
        self.encoded = Vec::with_capacity(capacity.max(bytes.len()));
        self.encoded.extend(bytes);
    }

    /// Returns the samples of the window, oldest first, including those of idle periods.
    pub(super) fn samples(&self, length: usize, now_ms: u64, retention: Retention) -> Vec<Sample> {
        let step = retention.interval_ms;
        let start_ms = now_ms.saturating_sub(WINDOW_MS);
        let mut newest_first = Vec::<Sample>::new();
        for sample in self.decode(length) {
            // Unchanged measurements were not stored, so the sample is repeated for each of them.
            let mut idle_until_ms = match newest_first.last() {
                None => self.seen_ms,
                Some(newer) if newer[1..] == sample[1..] => newer[0].saturating_sub(step),
                Some(_) => 0,
            };
            while idle_until_ms > sample[0] + step / 2 && idle_until_ms + step >= start_ms {
                newest_first.push(at_time(idle_until_ms, &sample));
                idle_until_ms = retention.previous_ms(now_ms, idle_until_ms);
            }
            newest_first.push(sample);
        }

        let mut samples = retention.thin(now_ms, newest_first.into_iter());
        samples.reverse();
        samples
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RETENTION: Retention = Retention { interval_ms: 10_000 };

    /// Samples one value until a time.
    fn record(until_ms: u64, can_grow: impl Fn(u64) -> bool, value: impl Fn(u64) -> u64) -> Series {
        let mut series = Series::new(0, &[0, value(0)]);
        for time in (10_000..=until_ms).step_by(10_000) {
            series.push(vec![time, value(time)], &[], RETENTION, can_grow(time));
        }
        series
    }

    #[test]
    fn series_keeps_exact_values_of_seven_days_with_less_detail_for_older_times() {
        let value = |time: u64| u64::MAX - time * 7919 % 1_000_003;
        let now_ms = 8 * DAY_MS;
        let samples = record(now_ms, |_| true, value).samples(2, now_ms, RETENTION);
        assert!(samples.iter().all(|sample| sample[1] == value(sample[0])));
        assert!(samples[0][0] < DAY_MS && samples[1][0] >= DAY_MS && samples.len() < 310);

        let gaps: Vec<_> = samples.windows(2).map(|pair| pair[1][0] - pair[0][0]).collect();
        for (age_ms, step_ms) in
            [(HOUR_MS, MINUTE_MS), (DAY_MS, 10 * MINUTE_MS), (WINDOW_MS, 2 * HOUR_MS)]
        {
            let first = samples.partition_point(|sample| sample[0] < now_ms - age_ms);
            assert!(gaps[first..].iter().all(|gap| *gap <= step_ms), "{gaps:?}");
        }
        assert!(gaps.ends_with(&[10_000; 30]), "{gaps:?}");
    }

    #[test]
    fn saved_parts_restore_the_series_across_thinning_idle_times_and_restarted_counters() {
        let counter = [Figure { name: "sent_per_second", protocol: None }];
        let mut series = Series::new(0, &[1, 0]);
        let mut restored = None;
        for round in 1..=3_000_u64 {
            series.push(vec![round * 10_000, (round % 700).min(600)], &counter, RETENTION, true);
            if [0, 3, 6].contains(&(round % 500))
                && let Some(part) = series.save_new(2)
            {
                restored = Some(Series::restore(0, 2, part.to_vec(), restored));
            }
        }

        let restored: Vec<_> = restored.unwrap().decode(2).collect();
        assert!(series.decode(2).all(|sample| restored.contains(&sample)));
        assert_eq!(restored[0][1].wrapping_sub(restored.last().unwrap()[1]), 4 * 600 + 200);
    }

    #[test]
    fn idle_series_does_not_grow_and_has_samples_for_the_whole_hour() {
        let series = record(3 * HOUR_MS, |_| true, |_| 5);
        assert_eq!(series.encoded, [0, 10]);
        let samples = series.samples(2, 3 * HOUR_MS, RETENTION);
        assert!(samples.len() > 80 && samples.iter().all(|sample| sample[1] == 5));
    }

    #[test]
    fn activity_is_not_spread_over_the_idle_period_before_it() {
        let begin_ms = HOUR_MS / 2 + 20_000;
        let series = record(HOUR_MS, |_| true, |time| time.saturating_sub(begin_ms));
        let samples = series.samples(2, HOUR_MS, RETENTION);
        let last_idle = samples.iter().rfind(|sample| sample[1] == 0).unwrap();
        assert!(begin_ms - last_idle[0] <= 60_000, "{last_idle:?}");
    }

    #[test]
    fn series_drops_its_oldest_samples_when_it_cannot_grow() {
        let grown = record(100_000, |_| true, |time| time);
        let series = record(HOUR_MS, |time| time <= 100_000, |time| time);
        assert_eq!(series.heap_bytes(), grown.heap_bytes());
        assert_eq!(series.samples(2, HOUR_MS, RETENTION).last().unwrap(), &[HOUR_MS, HOUR_MS]);
    }
}
