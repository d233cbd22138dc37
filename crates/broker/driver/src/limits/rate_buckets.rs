//! The token buckets that all connections of a user or tenant share (ADR 24).
//!
//! Traffic is charged after it has passed, so a bucket can be overdrawn. A connection then waits for
//! the debt at the time of its own charge, which serves the connections in turn.
//!
//! In a cluster, one node has a second set of buckets for the traffic of all nodes. Each node reports
//! its traffic there, and continues with those balances.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use broker::RateLimit;

/// Traffic is reported once it amounts to this many seconds of its rate.
const REPORTED_SECONDS_MIN: f64 = 0.1;

/// Maximum number of owners in one report. The others follow in the next one.
const REPORTED_OWNERS_MAX: usize = 2_048;

/// An owner, its [rates](broker::Quota::rates), and its traffic since the last report.
pub type RateReport = (String, [Option<u64>; 4], [f64; 4]);

/// A limited quantity, in the order of [`broker::Quota::rates`].
#[derive(Clone, Copy, Debug)]
pub(crate) enum Rate {
    MessagesIn,
    BytesIn,
    MessagesOut,
    BytesOut,
}

#[expect(clippy::cast_precision_loss, reason = "rates do not need full precision")]
pub(crate) fn as_f64(number: u64) -> f64 {
    number as f64
}

/// A token bucket whose capacity is one second of its rate.
#[derive(Debug)]
pub(super) struct TokenBucket {
    pub(super) per_second: f64,
    /// Negative while the bucket is overdrawn.
    pub(super) tokens: f64,
    pub(super) updated_at: Instant,
}

impl TokenBucket {
    fn balance(&mut self, now: Instant) -> f64 {
        let since = now.saturating_duration_since(self.updated_at).as_secs_f64();
        self.tokens = (self.tokens + since * self.per_second).min(self.per_second);
        // Each worker reads the clock at its own time.
        self.updated_at = self.updated_at.max(now);
        self.tokens
    }

    /// Takes `amount` tokens and returns the time until the bucket is no longer overdrawn.
    pub(super) fn take(&mut self, now: Instant, amount: f64) -> Duration {
        self.tokens = self.balance(now) - amount;
        Duration::try_from_secs_f64((-self.tokens / self.per_second).max(0.0)).unwrap_or_default()
    }
}

/// The buckets of one quota, indexed by [`Rate`].
#[derive(Debug, Default)]
struct QuotaBuckets {
    rates: [Option<u64>; 4],
    buckets: [Option<TokenBucket>; 4],
    unreported: [f64; 4],
}

impl QuotaBuckets {
    fn set_rates(&mut self, rates: [Option<u64>; 4], now: Instant) {
        let full = |rate: u64| {
            let per_second = as_f64(rate.max(1));
            TokenBucket { per_second, tokens: per_second, updated_at: now }
        };
        if self.rates != rates {
            *self = Self { rates, buckets: rates.map(|rate| rate.map(full)), ..Self::default() };
        }
    }

    fn is_full(&mut self, now: Instant) -> bool {
        self.buckets.iter_mut().flatten().all(|bucket| bucket.balance(now) >= bucket.per_second)
    }

    fn needs_report(&self) -> bool {
        self.buckets.iter().zip(self.unreported).any(|(bucket, amount)| {
            bucket
                .as_ref()
                .is_some_and(|bucket| amount.abs() >= bucket.per_second * REPORTED_SECONDS_MIN)
        })
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The buckets of all quotas that apply to one client.
#[derive(Debug, Default)]
pub(crate) struct ClientBuckets(Vec<Arc<Mutex<QuotaBuckets>>>);

impl ClientBuckets {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Takes `amount` tokens from each quota, and returns the time until none is overdrawn.
    pub(crate) fn take(&self, now: Instant, rate: Rate, amount: f64) -> Duration {
        let waits = self.0.iter().filter_map(|quota| {
            let mut quota = lock(quota);
            let wait = quota.buckets[rate as usize].as_mut()?.take(now, amount);
            quota.unreported[rate as usize] += amount;
            Some(wait)
        });
        waits.max().unwrap_or_default()
    }

    /// Returns the time until no inbound rate is overdrawn.
    pub(crate) fn inbound_debt(&self, now: Instant) -> Duration {
        self.take(now, Rate::MessagesIn, 0.0).max(self.take(now, Rate::BytesIn, 0.0))
    }

    /// Returns the client's part of one second of a rate, if all its connections get the same.
    pub(super) fn equal_part(&self, rate: Rate) -> f64 {
        let parts = self.0.iter().filter_map(|quota| {
            let per_second = lock(quota).buckets[rate as usize].as_ref()?.per_second;
            Some(per_second / as_f64(Arc::strong_count(quota) as u64))
        });
        parts.fold(f64::INFINITY, f64::min)
    }
}

/// The buckets of the users and tenants on one node. A bucket outlives its connections until it is
/// full again, so a client gains nothing by reconnecting.
#[derive(Debug, Default)]
pub struct SharedRates(Mutex<HashMap<Arc<str>, Arc<Mutex<QuotaBuckets>>>>);

impl SharedRates {
    /// Returns the buckets for the limits of a client.
    pub(crate) fn buckets(&self, limits: &[RateLimit], now: Instant) -> ClientBuckets {
        let buckets_of = |limit: &RateLimit| {
            let quota = match &limit.owner {
                Some(owner) => self.of_owner(owner, now),
                None => Arc::default(),
            };
            lock(&quota).set_rates(limit.quota.rates(), now);
            quota
        };
        ClientBuckets(limits.iter().map(buckets_of).collect())
    }

    fn of_owner(&self, owner: &Arc<str>, now: Instant) -> Arc<Mutex<QuotaBuckets>> {
        let mut owners = lock(&self.0);
        if owners.len() == owners.capacity() {
            owners.retain(|_, quota| Arc::strong_count(quota) > 1 || !lock(quota).is_full(now));
            // The free space keeps these scans rare.
            let used = owners.len();
            owners.reserve(used);
        }
        owners.entry(owner.clone()).or_default().clone()
    }

    /// Takes the traffic that this node has not reported yet.
    pub fn take_reports(&self) -> Vec<RateReport> {
        let owners = lock(&self.0);
        let reports = owners.iter().filter_map(|(owner, quota)| {
            let mut quota = lock(quota);
            if !quota.needs_report() {
                return None;
            }
            Some((owner.to_string(), quota.rates, std::mem::take(&mut quota.unreported)))
        });
        reports.take(REPORTED_OWNERS_MAX).collect()
    }

    /// Charges the traffic of a node, and returns the owner's balances.
    pub fn charge_report(&self, (owner, rates, amounts): &RateReport, now: Instant) -> [f64; 4] {
        let quota = self.of_owner(&owner.as_str().into(), now);
        let mut quota = lock(&quota);
        quota.set_rates(*rates, now);
        std::array::from_fn(|index| {
            let Some(bucket) = &mut quota.buckets[index] else { return 0.0 };
            bucket.take(now, amounts[index]);
            bucket.tokens
        })
    }

    /// Continues with the result of [`Self::charge_report`].
    pub fn adopt_balances(&self, owner: &str, balances: [f64; 4], now: Instant) {
        let quota = self.of_owner(&owner.into(), now);
        let QuotaBuckets { buckets, unreported, .. } = &mut *lock(&quota);
        for (index, bucket) in buckets.iter_mut().enumerate() {
            if let Some(bucket) = bucket {
                bucket.tokens = balances[index] - unreported[index];
                bucket.updated_at = now;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use broker::Quota;

    use super::*;

    fn buckets(node: &SharedRates, owner: &str, now: Instant) -> ClientBuckets {
        let quota = Quota { messages_in: Some(100), ..Quota::default() };
        node.buckets(&[RateLimit { owner: Some(owner.into()), quota }], now)
    }

    #[test]
    fn unused_bucket_is_removed_only_without_a_debt() {
        let node = SharedRates::default();
        let now = Instant::now();
        buckets(&node, "busy", now).take(now, Rate::MessagesIn, 300.0);
        for number in 0..1_000 {
            buckets(&node, &number.to_string(), now);
        }
        assert!(lock(&node.0).len() < 10);
        assert_eq!(buckets(&node, "busy", now).inbound_debt(now), Duration::from_secs(2));
    }

    #[test]
    fn three_nodes_share_one_rate() {
        let nodes = <[SharedRates; 3]>::default();
        let start = Instant::now();
        let cluster = SharedRates::default();
        let mut sent = [0; 3];
        let mut resumes_at = [start; 3];
        for ms in 0..60_000 {
            let now = start + Duration::from_millis(ms);
            for (index, node) in nodes.iter().enumerate() {
                if resumes_at[index] <= now {
                    resumes_at[index] =
                        now + buckets(node, "a", now).take(now, Rate::MessagesIn, 1.0);
                    sent[index] += 1;
                }
                if ms % 250 == 0 {
                    for report in node.take_reports() {
                        node.adopt_balances("a", cluster.charge_report(&report, now), now);
                    }
                }
            }
        }
        assert!((5_400..6_600).contains(&sent.iter().sum::<u32>()), "{sent:?}");
        assert!(sent.iter().all(|count| *count > 1_500), "{sent:?}");
    }
}
