//! The requests of a service import that wait for a response.
//!
//! A request gets the reply subject `_INBOX._R_UNIQUE.TOKEN` in the exporting tenant. The token is
//! the number of the request and a keyed hash of it, so a responder cannot answer other requests.
//! `_R_` lets the permissions of a NATS user name these subjects.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use model::budget::slot_bytes;
use model::filter::Filter;
use model::record::Address;
use model::subject::Subject;
use service::MemoryCharge;

use crate::status::{DropCause, ImportEntry};

/// Maximum number of requests of one import that wait for a response. A further one evicts the oldest.
const PENDING_REQUESTS_MAX: usize = 65_536;

#[derive(Debug)]
struct PendingRequest {
    /// The address of the responses in the importing tenant.
    reply_to: Address,
    /// The time of the request or of its last response.
    active_at: Instant,
    is_answered: bool,
}

impl PendingRequest {
    fn memory(&self) -> usize {
        slot_bytes::<(u64, Self)>() + self.reply_to.memory()
    }
}

/// A bounded table of requests, by ascending number.
#[derive(Debug)]
pub(crate) struct PendingRequests {
    entry: Arc<ImportEntry>,
    /// The canonical form of the inbox, up to the token.
    prefix: String,
    key: RandomState,
    threshold: Duration,
    last_number: u64,
    requests: BTreeMap<u64, PendingRequest>,
    charge: MemoryCharge,
}

impl PendingRequests {
    /// Creates an empty table. Returns `None` if the system has no random numbers.
    pub(crate) fn new(
        entry: Arc<ImportEntry>,
        threshold: Duration,
        charge: MemoryCharge,
    ) -> Option<Self> {
        let high = getrandom::u64().ok()?;
        let low = getrandom::u64().ok()?;
        let prefix = format!("_INBOX/_R_{high:016x}{low:016x}/");
        let key = RandomState::new();
        Some(Self {
            entry,
            prefix,
            key,
            threshold,
            last_number: 0,
            requests: BTreeMap::new(),
            charge,
        })
    }

    /// Returns the filter of all reply subjects.
    pub(crate) fn filter(&self) -> Option<Filter> {
        Filter::mqtt(&format!("{}+", self.prefix).into()).ok()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    /// Adds a request, and returns its number and its reply subject. Returns `None` if the memory
    /// budget has no room.
    pub(crate) fn insert(&mut self, reply_to: Address, now: Instant) -> Option<(u64, Subject)> {
        if self.requests.len() >= PENDING_REQUESTS_MAX
            && let Some(oldest) = self.requests.keys().next().copied()
        {
            let was_answered = self.remove(oldest);
            if was_answered == Some(false) {
                let reason = "too many requests wait for a response";
                self.entry.count_drops(DropCause::Overload, 1, reason);
            }
        }

        let number = self.last_number + 1;
        let name = format!("{}{number:x}-{:x}", self.prefix, self.key.hash_one(number));
        let subject = Subject::from_canonical(name.into()).ok()?;
        let request = PendingRequest { reply_to, active_at: now, is_answered: false };
        self.charge.try_add(request.memory()).ok()?;

        self.last_number = number;
        self.requests.insert(number, request);
        self.report();
        Some((number, subject))
    }

    /// Returns the number of the request that has this reply subject.
    pub(crate) fn number_of(&self, subject: &Subject) -> Option<u64> {
        let token = std::str::from_utf8(subject.as_bytes()).ok()?.strip_prefix(&self.prefix)?;
        let (number, hash) = token.split_once('-')?;
        let number = u64::from_str_radix(number, 16).ok()?;
        (u64::from_str_radix(hash, 16).ok()? == self.key.hash_one(number)).then_some(number)
    }

    /// Records a response, and returns its address unless the request has ended.
    pub(crate) fn answer(&mut self, number: u64, is_last: bool, now: Instant) -> Option<Address> {
        let request = self.requests.get_mut(&number)?;
        if now.saturating_duration_since(request.active_at) >= self.threshold {
            return None;
        }
        request.active_at = now;
        request.is_answered = true;
        let reply_to = request.reply_to.clone();
        if is_last {
            self.remove(number);
        }
        Some(reply_to)
    }

    /// Removes a request, and returns whether it has had a response.
    pub(crate) fn remove(&mut self, number: u64) -> Option<bool> {
        let request = self.requests.remove(&number)?;
        self.charge.release(request.memory());
        self.report();
        Some(request.is_answered)
    }

    /// Removes the requests that have waited for too long, and counts those without a response.
    pub(crate) fn expire(&mut self, now: Instant) {
        let Self { entry, requests, charge, threshold, .. } = self;
        requests.retain(|_, request| {
            let is_kept = now.saturating_duration_since(request.active_at) < *threshold;
            if !is_kept {
                charge.release(request.memory());
                if !request.is_answered {
                    entry.expired.fetch_add(1, Ordering::Relaxed);
                }
            }
            is_kept
        });
        self.report();
    }

    fn report(&self) {
        self.entry.pending.store(self.requests.len() as u64, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use model::budget::{MemoryAccount, MemoryBudget};

    use super::*;
    use crate::{Import, Rejection};

    const THRESHOLD: Duration = Duration::from_secs(10);

    fn table(budget: u64) -> (PendingRequests, Arc<MemoryAccount>, Address) {
        let account = Arc::new(MemoryAccount::new(Arc::new(MemoryBudget::new(budget))));
        let entry = Arc::new(ImportEntry::new(Import::default(), Err(Rejection::NotExported)));
        let table = PendingRequests::new(entry, THRESHOLD, MemoryCharge::new(account.clone()));
        (table.unwrap(), account, Address::Queue("replies".into()))
    }

    #[test]
    fn each_response_restarts_the_time_limit() {
        let (mut table, account, to) = table(1 << 30);
        let start = Instant::now();
        let (answered, _) = table.insert(to.clone(), start).unwrap();
        let (silent, _) = table.insert(to.clone(), start).unwrap();
        assert_eq!(table.answer(answered, false, start + THRESHOLD / 2), Some(to.clone()));
        assert_eq!(table.answer(silent, false, start + THRESHOLD), None);
        assert_eq!(table.answer(answered, false, start + THRESHOLD), Some(to));
        table.expire(start + 2 * THRESHOLD);
        assert_eq!((table.entry.describe().expired_requests, account.usage()), (1, 0));
    }

    #[test]
    fn reply_subject_of_another_request_cannot_be_derived() {
        let (mut table, _, to) = table(1 << 30);
        let (number, subject) = table.insert(to, Instant::now()).unwrap();
        assert!(table.filter().unwrap().matches(&subject));
        assert_eq!(table.number_of(&subject), Some(number));
        let forged = String::from_utf8_lossy(subject.as_bytes()).replace("/1-", "/2-");
        assert_eq!(table.number_of(&Subject::from_canonical(forged.into()).unwrap()), None);
    }

    #[test]
    fn table_is_limited_by_count_and_by_memory() {
        let (mut large, _, to) = table(1 << 30);
        let now = Instant::now();
        assert!((0..=PENDING_REQUESTS_MAX).all(|_| large.insert(to.clone(), now).is_some()));
        let status = large.entry.describe();
        assert_eq!(status.pending_requests, PENDING_REQUESTS_MAX as u64);
        assert_eq!((status.dropped.overload, large.answer(1, true, now)), (1, None));
        let (mut small, ..) = table(10_000);
        assert!((0..1000).any(|_| small.insert(to.clone(), now).is_none()));
    }
}
